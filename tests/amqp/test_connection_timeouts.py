"""links.amqp.connection: a peer that does not answer holds up nobody for ever."""

from __future__ import annotations

import logging
from contextlib import suppress

import attrs
import pytest
import trio
import trio.testing

pytest.importorskip("proton", reason="python-qpid-proton is not installed")

from actors import Subscription, open_runtime
from links.amqp import AmqpBroker, EmbeddedBroker
from links.amqp.engine.events import Condition
from links.amqp.wire.frames import BEGIN, Frames
from links.errors import PublishNotAccepted
from settlement import Delivery, FailFast, Policy

pytestmark = pytest.mark.amqp

END = 0x17


def rabbit_like() -> EmbeddedBroker:
    """Publishers try each address in a session of its own first."""
    embedded = EmbeddedBroker()
    embedded.settings = attrs.evolve(embedded.settings, properties={"product": "RabbitMQ", "version": "4.3.6"})
    return embedded


async def handler(_: Delivery[bytes]) -> None:
    await trio.lowlevel.checkpoint()


async def test_a_mute_management_is_waited_for_once(
    autojump_clock: trio.testing.MockClock, caplog: pytest.LogCaptureFixture
) -> None:
    """DESIGN 6, Counting: where the type of a queue cannot be read there is one warning for it, and work goes on."""
    embedded = rabbit_like()  # it takes /management for a queue, and answers nothing
    broker = AmqpBroker("amqp://localhost", connect=embedded.connect, durable=False)
    async with embedded.running():
        began = trio.current_time()
        subscriptions = [
            Subscription(broker.queue(name), handler, policy=Policy(on_undecodable=FailFast()))
            for name in ("a", "b", "c")
        ]
        async with open_runtime(*subscriptions):
            assert 10.0 <= trio.current_time() - began < 11.0
    said = [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]
    assert sorted(text.partition(":")[0] for text in said) == [f"subscription {name!r}" for name in ("a", "b", "c")]
    assert all("cannot read the type" in text for text in said)
    fields = [vars(record)["subscription"] for record in caplog.records if record.levelno == logging.WARNING]
    assert sorted(fields) == ["a", "b", "c"]


async def test_a_link_of_a_publisher_that_is_never_answered_is_given_up(autojump_clock: trio.testing.MockClock) -> None:
    """The message is nowhere but with the user, and the next one to that address does not wait for it."""
    embedded = EmbeddedBroker(idle_timeout=0.0)
    broker = AmqpBroker("amqp://localhost", connect=embedded.connect, heartbeat=1000.0)
    async with embedded.running(), broker.connect():
        embedded.peers[0].freeze()
        began = trio.current_time()
        with pytest.raises(
            PublishNotAccepted,
            match="did not answer the request to begin a session within 30 s; the message was not sent",
        ):
            await broker.publisher("orders").publish(b"x")
        assert trio.current_time() - began == pytest.approx(30.0, abs=0.5)
        embedded.peers[0].thaw()
        await broker.publisher("orders").publish(b"y")
    assert len(embedded.ready("orders")) == 1


async def test_a_copy_keeps_the_user_id_of_who_is_logged_in_now(autojump_clock: trio.testing.MockClock) -> None:
    """DESIGN 6: no user-id that is not ours; with several hosts, who we are is a matter of the connection."""
    embedded = EmbeddedBroker(users={"anna": "1", "otto": "2"})
    broker = AmqpBroker(["amqp://anna:1@localhost", "amqp://otto:2@localhost"], connect=embedded.connect, durable=False)
    async with embedded.running():
        for user in (b"anna", b"otto", b"anna"):
            async with broker.connect():
                assert broker.user == user


class Losing(trio.abc.Stream):
    """A stream to a peer that loses a begin, the first or second one, and so passes over what is said behind it."""

    def __init__(self, stream: trio.abc.Stream, which: int) -> None:
        self.stream = stream
        self._which = which
        self._begun = 0
        self._lost: int | None = None

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        data = bytes(data)
        for frame in Frames().feed(data):  # whole ones
            if frame.code == BEGIN:
                self._begun += 1
                if self._begun == self._which:
                    self._lost = frame.channel
                elif self._lost == frame.channel:  # it is used again
                    self._lost = None
            if frame.channel == self._lost and BEGIN <= frame.code <= END:
                data = data.replace(frame.raw, b"", 1)
        await self.stream.send_all(data)

    async def wait_send_all_might_not_block(self) -> None:
        await self.stream.wait_send_all_might_not_block()

    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        return await self.stream.receive_some(max_bytes)

    async def aclose(self) -> None:
        await self.stream.aclose()


@pytest.mark.parametrize("patience", [1.0, 60.0])
@pytest.mark.parametrize("which", [1, 2], ids=["where an address is tried", "where publishers are"])
async def test_a_begin_that_was_lost_is_waited_for_once(
    autojump_clock: trio.testing.MockClock, which: int, patience: float
) -> None:
    """As RabbitMQ 4.0.5 may lose one: who comes next has a session of his own, however long the first one waited."""
    embedded = rabbit_like()

    async def connect() -> trio.abc.Stream:
        return Losing(await embedded.connect(), which)

    broker = AmqpBroker("amqp://localhost", connect=connect, durable=False)
    async with embedded.running(), broker.connect():
        publisher = broker.publisher("orders")
        with trio.move_on_after(patience), suppress(PublishNotAccepted):
            await publisher.publish(b"x")
        with trio.fail_after(10):
            await publisher.publish(b"y")
        assert [letter.body for letter in embedded.ready("/queues/orders")] == [b"y"]


async def test_a_refusal_that_nobody_waits_for_is_not_the_next_addresss(autojump_clock: trio.testing.MockClock) -> None:
    """It ends the session in which the address was tried, as RabbitMQ's does: the next one is tried in another."""
    embedded = rabbit_like()
    embedded.refuses_by_session = True
    embedded.refuse("/queues/gone", Condition("amqp:not-found", "no queue 'gone'"))
    broker = AmqpBroker("amqp://localhost", connect=embedded.connect, durable=False)
    async with embedded.running(), broker.connect():
        embedded.peers[0].freeze()
        with trio.move_on_after(1):
            await broker.publisher("gone").publish(b"x")
        embedded.peers[0].thaw()
        await broker.publisher("orders").publish(b"y")
        assert [letter.body for letter in embedded.ready("/queues/orders")] == [b"y"]
