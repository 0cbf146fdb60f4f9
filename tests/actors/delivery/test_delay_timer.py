"""Retry copies survive reconnects, are published early at shutdown, and are lost only if the close timeout expires."""

import logging
from collections.abc import Sequence

import pytest
import trio

from actors import Subscription, open_runtime
from links.abc import Settlement, Verdict
from links.errors import LinkBroken, PublishNotAccepted
from links.memory import MemoryBroker
from settlement import Ack, Copies, Delivery, RetryAfter
from tests.actors.doubles import (
    HANGS,
    Clock,
    ScriptedBroker,
    ScriptedLink,
    ScriptedQueue,
    acked,
    answers,
    ledger_counts,
    numbered,
    stored,
)


def publish_times(broker: ScriptedBroker) -> list[float]:
    return sorted(time for time, _, _ in broker.published)


async def test_each_copy_is_published_when_it_is_due(autojump_clock: Clock) -> None:
    broker = ScriptedBroker()
    queue = ScriptedQueue(broker, numbered(4))
    outcomes = [RetryAfter(delay) for delay in (50.0, 1.0, 20.0, 0.0)]
    async with open_runtime(Subscription(queue, answers(*outcomes))) as runtime:
        await trio.sleep(60.0)
    assert publish_times(broker) == [0.0, 1.0, 20.0, 50.0]
    assert ledger_counts(runtime.ledger("q")) == {"received": 4, "delayed": 4, "owed": 4, "published": 4}


async def test_copies_survive_link_and_connection_failures(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(3))
    queue = broker.queue("q", delays=Copies())
    async with open_runtime(Subscription(queue, answers(*[RetryAfter(50.0)] * 3))) as runtime:
        await trio.sleep(1.0)
        for _ in range(2):
            broker.sever("q")
            await trio.sleep(10.0)
            broker.sever_connection()
            await trio.sleep(10.0)
        assert runtime.statistics()["q"].waiting == 3
        broker.fill("q", [b"3"])
        await trio.sleep(20.0)
        await broker.until_empty("q")
    assert ledger_counts(runtime.ledger("q")) == {"received": 7, "delayed": 3, "acked": 4, "owed": 3, "published": 3}


async def test_settlement_waits_for_copy_capacity(autojump_clock: Clock) -> None:
    broker = ScriptedBroker()
    queue = ScriptedQueue(broker, numbered(5), copies=2)
    async with open_runtime(Subscription(queue, answers(then=RetryAfter(10.0)), concurrency=5)) as runtime:
        await trio.sleep(5.0)
        assert len(queue.settled) == 2
        assert runtime.statistics()["q"].waiting == 2
        assert runtime.ledger("q").in_flight == 3
        await trio.sleep(10.0)
        assert len(queue.settled) == 4
        await trio.sleep(20.0)
    assert publish_times(broker) == [10.0, 10.0, 20.0, 20.0, 30.0]
    assert runtime.ledger("q").published == 5


@pytest.mark.parametrize("concurrency", [1, 5])
async def test_a_delivery_waiting_for_capacity_stays_unsettled_after_the_grace_period(
    concurrency: int, autojump_clock: Clock
) -> None:
    broker = ScriptedBroker()
    queue = ScriptedQueue(broker, numbered(5), copies=2)
    async with open_runtime(
        Subscription(queue, answers(then=RetryAfter(100.0)), concurrency=concurrency), grace=10.0
    ) as runtime:
        await trio.sleep(5.0)
    ledger = runtime.ledger("q")
    assert (ledger.received, ledger.delayed, ledger.released + ledger.unsettled) == (5, 2, 3)
    assert ledger.unsettled == min(concurrency, 3)
    assert (ledger.owed, ledger.published, ledger.lost) == (2, 2, 0)


async def test_a_lease_is_renewed_while_waiting_for_capacity(autojump_clock: Clock) -> None:
    """If the lease is lost during the wait, no copy is published."""
    broker = ScriptedBroker()
    queue = ScriptedQueue(broker, numbered(2), copies=1, lease=9.0)
    async with open_runtime(Subscription(queue, answers(then=RetryAfter(60.0)), concurrency=2)) as runtime:
        await trio.sleep(40.0)
        assert ledger_counts(runtime.ledger("q")) == {
            "received": 2,
            "delayed": 1,
            "in_flight": 1,
            "owed": 1,
            "waiting": 1,
        }
        queue.extending = HANGS
        await trio.sleep(60.0)
    assert ledger_counts(runtime.ledger("q")) == {
        "received": 2,
        "delayed": 1,
        "superseded": 1,
        "owed": 1,
        "published": 1,
    }


async def test_a_drain_waits_for_copies_due_within_the_grace_period(
    autojump_clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    """The others are published early when the grace period ends, with a single log line."""
    broker = ScriptedBroker()
    queue = ScriptedQueue(broker, numbered(4))
    delays = [RetryAfter(delay) for delay in (8.0, 100.0, 200.0, 3.0)]
    async with open_runtime(Subscription(queue, answers(*delays)), grace=10.0) as runtime:
        await trio.sleep(1.0)
    assert publish_times(broker) == [3.0, 8.0, 11.0, 11.0]
    assert trio.current_time() == 11.0
    assert ledger_counts(runtime.ledger("q")) == {"received": 4, "delayed": 4, "owed": 4, "published": 4}
    assert len([record for record in caplog.records if "before they are due" in record.message]) == 1


async def test_a_drain_ends_when_the_last_copy_is_published(autojump_clock: Clock) -> None:
    broker = ScriptedBroker()
    queue = ScriptedQueue(broker, [b"x"])
    async with open_runtime(Subscription(queue, answers(RetryAfter(4.0))), grace=60.0):
        await trio.sleep(1.0)
    assert trio.current_time() == 4.0


@pytest.mark.parametrize("error", [PublishNotAccepted("closed"), LinkBroken("no confirmation")])
async def test_a_failed_publish_is_retried_with_backoff(error: LinkBroken, autojump_clock: Clock) -> None:
    broker = ScriptedBroker()
    broker.errors = [error] * 6
    queue = ScriptedQueue(broker, [b"x"])
    async with open_runtime(Subscription(queue, answers(RetryAfter(1.0)))) as runtime:
        await trio.sleep(1.2)
        (why,) = runtime.statistics()["q"].degraded
        assert "republishing to q" in why
        await trio.sleep(20.0)
        assert runtime.statistics()["q"].degraded == ()
    assert len(broker.published) == 1
    assert broker.published[0][0] > 4.0
    assert ledger_counts(runtime.ledger("q")) == {"received": 1, "delayed": 1, "owed": 1, "published": 1}


@pytest.mark.slow
async def test_the_copies_that_were_refused_follow_the_first_that_gets_through(autojump_clock: Clock) -> None:
    broker = ScriptedBroker()
    broker.errors = [PublishNotAccepted("full")] * 200
    queue = ScriptedQueue(broker, numbered(10))
    async with open_runtime(Subscription(queue, answers(then=RetryAfter(1.0)))):
        await trio.sleep(1000)
    first, *_, last = publish_times(broker)
    assert last - first < 1


async def test_a_copy_without_a_confirmation_is_published_twice(autojump_clock: Clock) -> None:
    """A duplicate is better than a loss. The ledger counts the copy once."""
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    broker.lose_confirmations("q", 1)
    async with open_runtime(Subscription(broker.queue("q", delays=Copies()), answers(RetryAfter(1.0)))) as runtime:
        await trio.sleep(30.0)
    assert ledger_counts(runtime.ledger("q")) == {"received": 3, "delayed": 1, "acked": 2, "owed": 1, "published": 1}


@pytest.mark.parametrize("end", ["drain", "cancel"])
async def test_copies_are_logged_as_lost_when_the_close_timeout_expires(
    end: str, autojump_clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    broker = ScriptedBroker(publishing=HANGS)
    queue = ScriptedQueue(broker, numbered(3))
    with trio.CancelScope() as scope:
        async with open_runtime(
            Subscription(queue, answers(then=RetryAfter(100.0))), grace=10.0, close_timeout=4.0
        ) as runtime:
            await trio.sleep(1.0)
            if end == "cancel":
                scope.cancel()
    assert ledger_counts(runtime.ledger("q")) == {"received": 3, "delayed": 3, "owed": 3, "lost": 3}
    assert trio.current_time() == (15.0 if end == "drain" else 5.0)
    assert [record.levelno for record in caplog.records if "lost" in record.message] == [logging.ERROR]


async def test_cancellation_publishes_all_copies_immediately(autojump_clock: Clock) -> None:
    broker = ScriptedBroker(publishing=0.5)
    queue = ScriptedQueue(broker, numbered(40), limit=40)
    with trio.move_on_after(1.0):
        async with open_runtime(Subscription(queue, answers(then=RetryAfter(100.0)), concurrency=8)) as runtime:
            await trio.sleep_forever()
    assert ledger_counts(runtime.ledger("q")) == {"received": 40, "delayed": 40, "owed": 40, "published": 40}
    assert trio.current_time() < 6.0


@pytest.mark.slow
async def test_cancellation_retries_a_failed_copy_without_waiting_for_its_backoff(autojump_clock: Clock) -> None:
    broker = ScriptedBroker()
    queue = ScriptedQueue(broker, [b"x"])
    broker.errors = [PublishNotAccepted("closed")] * 1000
    with trio.CancelScope() as scope:
        async with open_runtime(Subscription(queue, answers(RetryAfter(1.0)))) as runtime:
            await trio.sleep(100.0)
            before = len(broker.errors)
            while len(broker.errors) == before:
                await trio.sleep(0.1)
            broker.errors = []  # the backoff is now longer than the close timeout
            scope.cancel()
    assert ledger_counts(runtime.ledger("q")) == {"received": 1, "delayed": 1, "owed": 1, "published": 1}


async def test_a_copy_refused_until_the_close_timeout_is_lost(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    with trio.move_on_after(3.0):
        async with open_runtime(
            Subscription(broker.queue("q", delays=Copies()), answers(RetryAfter(50.0))), close_timeout=4.0
        ) as runtime:
            await trio.sleep(1.0)
            broker.close("q")
            await trio.sleep_forever()
    assert ledger_counts(runtime.ledger("q")) == {"received": 1, "delayed": 1, "owed": 1, "lost": 1}
    assert trio.current_time() <= 11.0


async def test_a_drain_reconnects_to_publish_pending_copies(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(3))
    async with open_runtime(
        Subscription(broker.queue("q", delays=Copies()), answers(then=RetryAfter(20.0))), grace=30.0
    ) as runtime:
        await trio.sleep(1.0)
        runtime.drain()
        await trio.sleep(1.0)
        broker.break_connects(3)
        broker.sever_connection()
        await runtime.finished()
        assert trio.current_time() == pytest.approx(20.0)
    assert ledger_counts(runtime.ledger("q")) == {"received": 3, "delayed": 3, "owed": 3, "published": 3}


@pytest.mark.slow
async def test_a_drain_publishes_the_copy_of_a_hanging_settlement(autojump_clock: Clock) -> None:
    for iteration in range(10):
        broker = ScriptedBroker()
        queue = ScriptedQueue(broker, [b"x"], settling=HANGS)
        start = trio.current_time()
        async with open_runtime(Subscription(queue, answers(RetryAfter(1.0))), grace=3.0, close_timeout=2.0) as runtime:
            await trio.sleep(1.0)
        assert trio.current_time() - start <= 8.0, iteration
        ledger = runtime.ledger("q")
        assert (ledger.unknown, ledger.owed, ledger.published) == (1, 1, 1)


@pytest.mark.slow
async def test_waiting_copies_never_exceed_max_waiting(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(200))
    peak = 0

    async def handler(delivery: Delivery[bytes]) -> Ack | RetryAfter:
        nonlocal peak
        peak = max(peak, runtime.statistics()["q"].waiting)
        return RetryAfter(1.0) if delivery.attempt < 3 else Ack()

    queue = broker.queue("q", delays=Copies(max_waiting=7), limit=20)
    async with open_runtime(Subscription(queue, handler, concurrency=10)) as runtime:
        while acked(runtime) < 200:
            await trio.sleep(1.0)
    assert peak == 7
    assert runtime.ledger("q").published == 400
    assert stored(broker, "q") == []


async def test_a_link_failure_frees_the_capacity_reserved_by_unsent_settlements(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(3))
    broker.slow_settlements("q", HANGS)

    async def handler(delivery: Delivery[bytes]) -> RetryAfter:
        await trio.sleep(1.0 if delivery.body == b"0" else 2.0)
        return RetryAfter(1000.0)

    queue = broker.queue("q", delays=Copies(max_waiting=3), limit=3)
    async with open_runtime(Subscription(queue, handler, concurrency=3)) as runtime:
        await trio.sleep(3.0)
        assert runtime.ledger("q").in_flight == 3
        broker.slow_settlements("q", 0.0)
        broker.sever("q")
        await trio.sleep(30.0)
        ledger = runtime.ledger("q")
        # The interrupted settlement still needs its copy, which leaves capacity for two of the three redeliveries.
        assert (ledger.unknown, ledger.unsettled, ledger.delayed, ledger.in_flight) == (1, 2, 2, 1)
        assert ledger.waiting == 3


async def test_a_copy_scheduled_after_the_close_timeout_is_recorded_as_lost(autojump_clock: Clock) -> None:
    """A link that outlives the delay timer must not fail on a closed channel."""

    class UncancellableLink(ScriptedLink):
        async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Verdict]:
            with trio.CancelScope(shield=True):
                await trio.sleep(60.0)
            await trio.lowlevel.checkpoint()
            return [None for _ in settlements]

    queue = ScriptedQueue(ScriptedBroker(), [b"x"], link=UncancellableLink)
    async with open_runtime(Subscription(queue, answers(RetryAfter(9.0))), grace=1.0, close_timeout=2.0) as runtime:
        await trio.sleep(1.0)
    assert ledger_counts(runtime.ledger("q")) == {"received": 1, "unknown": 1, "owed": 1, "lost": 1}


@pytest.mark.usefixtures("longest_backoff")
@pytest.mark.parametrize("reopened", [0.5, 4.4])
@pytest.mark.parametrize("closed", [2.0, 30.0, 300.0])
async def test_copies_are_published_if_the_queue_reopens_within_the_close_timeout(
    closed: float, reopened: float, autojump_clock: Clock
) -> None:
    """This holds however long the backoff has grown."""
    broker = MemoryBroker()
    broker.fill("q", numbered(3))

    async def handler(delivery: Delivery[bytes]) -> RetryAfter:
        broker.close("q")
        await trio.lowlevel.checkpoint()
        return RetryAfter(1.0)

    queue = broker.queue("q", delays=Copies())
    async with open_runtime(Subscription(queue, handler), grace=5.0, close_timeout=5.0) as runtime:
        await trio.sleep(closed)
        runtime.drain()
        await trio.sleep(5.0 + reopened)
        assert runtime.ledger("q").waiting == 3
        broker.reopen("q")
        await runtime.finished()
    assert trio.current_time() <= closed + 10.0
    assert ledger_counts(runtime.ledger("q")) == {"received": 3, "delayed": 3, "owed": 3, "published": 3}
    assert sorted(stored(broker, "q")) == numbered(3)


@pytest.mark.slow
@pytest.mark.usefixtures("longest_backoff")
@pytest.mark.parametrize("back", [1.0, 9.4])
@pytest.mark.parametrize("away", [10.0, 100.0, 300.0])
async def test_copies_are_published_if_the_broker_returns_within_the_close_timeout(
    away: float, back: float, autojump_clock: Clock
) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(3))
    queue = broker.queue("q", delays=Copies())
    async with open_runtime(
        Subscription(queue, answers(then=RetryAfter(5.0))), grace=5.0, close_timeout=5.0
    ) as runtime:
        await trio.sleep(1.0)
        broker.refuse_connection()
        broker.sever_connection()
        await trio.sleep(away)
        runtime.drain()
        await trio.sleep(back)
        assert runtime.ledger("q").waiting == 3
        broker.admit_connection()
        await runtime.finished()
    assert trio.current_time() <= 1.0 + away + 10.0
    assert ledger_counts(runtime.ledger("q")) == {"received": 3, "delayed": 3, "owed": 3, "published": 3}
    assert sorted(stored(broker, "q")) == numbered(3)
