"""Released names of `links.amqp` refer to the same objects as the current names."""

from __future__ import annotations

import pytest

pytest.importorskip("proton", reason="python-qpid-proton is not installed")

from links.amqp import AmqpBroker, EmbeddedBroker, Queue, Raw
from links.amqp.embedded.exchange import ClientDisposition, SaidByClient
from settlement import OutgoingMessage

pytestmark = pytest.mark.amqp


async def test_released_attributes() -> None:
    """Each alias returns the same value as its replacement."""
    embedded = EmbeddedBroker()
    broker = AmqpBroker("amqp://localhost", connect=embedded.connect)
    async with embedded.running(), broker.connect():
        assert broker.life is broker.connection
        assert broker.life.connection is broker.connection.client
    assert broker.letters(Queue("orders")) is broker.send_queue(Queue("orders"))
    assert embedded.said is embedded.dispositions
    assert SaidByClient is ClientDisposition
    assert Queue("orders").is_place_of(Raw("/queues/orders"))


async def test_released_publisher_keyword() -> None:
    """The publisher's methods accept the released name of `message`."""
    embedded = EmbeddedBroker(max_message=1000)
    broker = AmqpBroker("amqp://localhost", connect=embedded.connect)
    publisher, oversized = broker.publisher("orders"), OutgoingMessage(bytes(2000))
    async with embedded.running(), broker.connect():
        await publisher.send(letter=OutgoingMessage(b"order"))
        assert publisher.encoded(letter=oversized) == publisher.encoded(message=oversized)
        assert publisher.excess(letter=oversized) is not None
    assert [message.body for message in embedded.ready("orders")] == [b"order"]
