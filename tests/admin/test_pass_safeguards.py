"""What a pass over a link does for slow brokers: it renews leases, awaits confirmations, and sends a key in turn."""

from functools import partialmethod

import pytest
import trio

from actors import Subscription, open_runtime
from actors.admin import DeadLetters, Filter
from links.abc import ConnectionState
from links.amqp.consuming.link import AmqpLink
from links.errors import LinkBroken
from links.memory import MemoryBroker
from links.memory.link import MemoryLink
from links.memory.publisher import MemoryPublisher
from settlement import OutgoingMessage
from tests.support.dead_letter_app import ack, on, subscribe


async def test_a_pass_that_outlasts_the_lease_keeps_what_it_holds(autojump_clock, monkeypatch):
    monkeypatch.setattr(MemoryBroker, "queue", partialmethod(MemoryBroker.queue, lease=10))  # also for the pass
    broker = MemoryBroker()
    broker.fill("dead", [b"kept", b"a", b"b"])
    broker.slow_publishes("jobs", 100)
    letters = DeadLetters(subscribe(broker.queue("jobs"), "dead"))

    async def compete():
        await trio.sleep(1)
        async with open_runtime(Subscription(broker.queue("dead"), ack)) as runtime:
            await trio.sleep(50)
            assert runtime.ledger("dead").acked == 0

    async with trio.open_nursery() as nursery:
        nursery.start_soon(compete)
        report = await letters.replay(Filter(where=lambda each: each.body != b"kept"))
    assert (report.done, report.incomplete) == (2, None)
    assert [each.body for each in broker.ready("dead")] == [b"kept"]


async def test_a_slow_copy_is_not_overtaken_by_a_later_one_with_its_key(autojump_clock, monkeypatch):
    send = MemoryPublisher.send

    async def send_slowly(self, message):
        await trio.sleep(10 - int(message.body))
        return await send(self, message)

    monkeypatch.setattr(MemoryPublisher, "send", send_slowly)
    broker = MemoryBroker()
    broker.fill("dead", [OutgoingMessage(body, key="k") for body in (b"1", b"2", b"3")])
    assert (await DeadLetters(subscribe(broker.queue("jobs"), "dead")).replay()).done == 3
    assert [each.body for each in broker.ready("jobs")] == [b"1", b"2", b"3"]


@on("4.3-quorum")
async def test_a_removal_that_the_broker_does_not_confirm_is_not_reported_as_done(site, monkeypatch):
    async def unconfirmed(self):
        raise LinkBroken("no confirmation")

    await site.fill(1)
    monkeypatch.setattr(AmqpLink, "proved", unconfirmed)
    reports = []
    with pytest.raises(LinkBroken, match="no confirmation"):
        await site.letters().delete(Filter(), progress=reports.append)
    assert {each.done for each in reports} == {0}


async def test_a_cancelled_pass_releases_its_messages_before_it_disconnects(autojump_clock, monkeypatch):
    broker, states = MemoryBroker(), []
    broker.fill("dead", [b"a"])

    async def give_back_slowly(self, held):
        await trio.sleep(1)
        states.append(broker.state)

    monkeypatch.setattr(MemoryLink, "give_back", give_back_slowly)
    with trio.CancelScope() as scope:
        await DeadLetters(subscribe(broker.queue("jobs"), "dead")).scan(lambda _: scope.cancel())
    assert (scope.cancelled_caught, states, broker.is_open) == (True, [ConnectionState.UP], False)


async def test_an_interrupted_replay_reports_the_messages_that_may_be_in_both_queues(autojump_clock):
    broker = MemoryBroker()
    broker.fill("dead", [OutgoingMessage(body, key="k") for body in (b"1", b"2", b"3")])
    broker.slow_publishes("jobs", 10)
    reports = []
    with trio.move_on_after(15):
        await DeadLetters(subscribe(broker.queue("jobs"), "dead")).replay(progress=reports.append)

    assert broker.ready("jobs")
    assert len(broker.ready("dead")) == 3
    assert "a further 3 may be both in the queue and among the dead letters" in reports[-1].incomplete


def test_the_ids_of_a_filter_may_come_from_a_generator():
    assert Filter(ids=(str(number) for number in (1, 2))).ids == {"1", "2"}
