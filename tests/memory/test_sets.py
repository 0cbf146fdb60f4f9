"""What is particular to job sets in memory. `tests/promises/test_job_sets.py` has what they do on every transport."""

import pytest
import trio

from actors import App, Job
from actors.admin import SetProgress
from links.errors import PublishNotAccepted
from links.memory import MemoryBroker
from settlement import DeadLetter, OutgoingMessage, RetryAfter
from tests.support.waiting import until

pytestmark = pytest.mark.memory

PART = Job("part", int, member=True)
WAITING = SetProgress(waiting=1, failed=0)
FAILED = SetProgress(waiting=0, failed=1)


async def test_a_member_counts_once_while_it_moves_to_the_dead_letters_and_back(autojump_clock):
    broker = MemoryBroker()
    app = App(broker)
    outcomes = [DeadLetter(), RetryAfter(3600)]

    @app.handle(PART)
    async def part(_delivery):
        return outcomes.pop(0)

    broker.slow_settlements("part", 2)
    broker.slow_settlements("part.dead", 2)
    async with app.open(), trio.open_nursery() as nursery:
        await app.publish(PART, 1, member_of="album")
        await until(lambda: broker.ready("part.dead"))
        assert broker.unsettled("part") == 1
        assert await app.job_set("album").progress() == FAILED
        await broker.until_empty("part")

        nursery.start_soon(app.dead_letters(PART).replay)
        await until(lambda: not outcomes)
        assert broker.unsettled("part.dead") == 1
        assert await app.job_set("album").progress() == WAITING


async def test_a_copy_in_another_queue_is_no_member(autojump_clock):
    broker = MemoryBroker()
    app = App(broker)

    @app.handle(PART)
    async def part(delivery):
        await broker.publisher("audit").send(OutgoingMessage.of(delivery))

    async with app.open() as runtime:
        await app.publish(PART, 1, member_of="album")
        await runtime.wait_for(PART.name, acked=1)
        assert await app.job_set("album").progress() == SetProgress(waiting=0, failed=0)

    assert [each.member_of for each in broker.ready("audit")] == [None]


async def test_a_publisher_checks_the_name_of_a_set():
    broker = MemoryBroker()
    publisher = broker.publisher("part")

    async with broker.connect():
        with pytest.raises(PublishNotAccepted, match="member_of must have 1 to 255 characters"):
            await publisher.publish(b"1", member_of="")
        with pytest.raises(PublishNotAccepted, match="member_of must have 1 to 255 characters"):
            await publisher.publish_unique("key", b"1", member_of="")
        with pytest.raises(PublishNotAccepted, match="message 2 of 2: member_of must be a str"):
            await publisher.publish_many([OutgoingMessage(b"1", member_of="album"), OutgoingMessage(b"2", member_of=7)])

    assert broker.ready("part") == []
