"""Delayed and bulk publishing."""

from datetime import timedelta

import pytest
import trio

from actors import Subscription, open_runtime
from links.errors import LinkBroken, PublishNotAccepted
from links.memory import MemoryBroker
from settlement import OutgoingMessage

pytestmark = pytest.mark.memory


async def test_messages_arrive_after_their_delays(autojump_clock):
    broker, seen = MemoryBroker(), []
    publisher = broker.publisher("jobs")

    async def handle(delivery):
        seen.append((delivery.body, trio.current_time()))

    async with open_runtime(Subscription(broker.queue("jobs"), handle)):
        await publisher.publish(b"d", delay=timedelta(minutes=1))
        await publisher.publish_many([b"a", OutgoingMessage(b"c", deliver_after=5), b"b"])
        with pytest.raises(ValueError, match="delay"):
            await publisher.publish(b"never", delay=-1)
        await broker.until_empty("jobs")
    assert seen == [(b"a", 0), (b"b", 0), (b"c", 5), (b"d", 60)]


async def test_publish_many_stores_all_or_none(autojump_clock):
    broker = MemoryBroker()
    publisher = broker.publisher("jobs")
    broker.slow_publishes("jobs", 2)
    broker.lose_confirmations("jobs")
    async with broker.connect():
        await publisher.publish_many([])
        with pytest.raises(PublishNotAccepted, match="message 2 of 2"):
            await publisher.publish_many([b"valid", "text"])
        with trio.move_on_after(1):
            await publisher.publish_many([b"cancelled"])
        with pytest.raises(LinkBroken):
            await publisher.publish_many([b"a", b"b"])
    assert [message.body for message in broker.ready("jobs")] == [b"a", b"b"]
