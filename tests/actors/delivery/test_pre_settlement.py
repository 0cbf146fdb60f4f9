"""The `before` steps of a plan (holds and dead-letter publishes) run while the delivery is unsettled."""

import logging
from typing import Any

import pytest
import trio

from actors import Subscription, open_runtime
from links.abc import SettlementMode
from links.errors import PublishNotAccepted
from links.memory import MemoryBroker
from settlement import Ack, Copies, Delivery, OutgoingMessage, Plan, Policy, Publish, Retry, RetryAfter, Wait
from settlement.ledger import FinalStatus
from settlement.outcomes import Outcome
from tests.actors.doubles import (
    HANGS,
    Clock,
    ScriptedBroker,
    ScriptedQueue,
    acked,
    answers,
    ledger_counts,
    numbered,
    stored,
)

DEAD = Policy(max_attempts=1, dead_letter="dead")


def held(outcome: Outcome, delivery: Delivery[Any], _: Policy) -> Plan[str]:
    """Plan a hold for `RetryAfter`, as `Hold` does, and a dead letter for `Retry`."""
    match outcome:
        case RetryAfter(delay):
            return Plan(FinalStatus.DELAYED, "put back", before=(Wait(delay),), instead="put back")
        case Retry():
            publish = Publish(OutgoingMessage.of(delivery), "dead")
            return Plan(FinalStatus.DEAD_LETTERED, "accept", before=(publish,), instead="put back")
        case _:
            return Plan(FinalStatus.ACKED, "accept")


async def test_a_closed_dead_letter_queue_stalls_and_degrades_the_subscription(autojump_clock: Clock) -> None:
    """The publish is never skipped, and the handler is not called again."""
    broker = MemoryBroker()
    broker.fill("q", numbered(3))
    broker.close("dead")
    calls: list[bytes] = []

    async def handler(delivery: Delivery[bytes]) -> Retry:
        calls.append(delivery.body)
        return Retry()

    async with open_runtime(Subscription(broker.queue("q", limit=2), handler, policy=DEAD)) as runtime:
        await trio.sleep(300.0)
        assert calls == [b"0"]
        assert broker.unsettled("q") == 2
        await trio.sleep(31.0)
        why, stuck = runtime.statistics()["q"].degraded
        assert "dead" in why
        assert stuck.startswith("progress")
        broker.reopen("dead")
        await broker.until_empty("q")
        assert runtime.statistics()["q"].degraded == ()
    assert stored(broker, "dead") == numbered(3)
    assert ledger_counts(runtime.ledger("q")) == {"received": 3, "dead_lettered": 3}


@pytest.mark.parametrize("settles", SettlementMode)
async def test_a_drain_requeues_with_a_warning_if_the_dead_letter_queue_stays_closed(
    settles: SettlementMode, autojump_clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(2))
    broker.close("dead")
    queue = broker.queue("q", settles=settles)
    async with open_runtime(
        Subscription(queue, answers(then=Retry()), policy=DEAD, concurrency=2), grace=10.0, close_timeout=4.0
    ) as runtime:
        await trio.sleep(100.0)
    assert 110.0 <= trio.current_time() <= 118.0
    assert ledger_counts(runtime.ledger("q")) == {"received": 2, "retried": 2}
    assert stored(broker, "q") == numbered(2)
    warnings = [record for record in caplog.records if "still failing at shutdown" in record.message]
    assert [record.levelno for record in warnings] == [logging.WARNING] * 2


async def test_a_drain_publishes_to_a_dead_letter_queue_that_reopens_in_time(autojump_clock: Clock) -> None:
    """The publish is retried during the grace period and once more when it ends."""
    for reopened in (5.0, 10.0):
        broker = MemoryBroker()
        broker.fill("q", [b"x"])
        broker.close("dead")
        async with trio.open_nursery() as nursery:

            async def reopen(broker: MemoryBroker = broker, after: float = reopened) -> None:
                await trio.sleep(1.0 + after - 0.001)
                broker.reopen("dead")

            nursery.start_soon(reopen)
            async with open_runtime(
                Subscription(broker.queue("q"), answers(then=Retry()), policy=DEAD), grace=10.0
            ) as (runtime):
                await trio.sleep(1.0)
        assert ledger_counts(runtime.ledger("q")) == {"received": 1, "dead_lettered": 1}


@pytest.mark.parametrize("settles", SettlementMode)
async def test_a_drain_requeues_within_the_close_timeout_if_the_publish_hangs(
    settles: SettlementMode, autojump_clock: Clock
) -> None:
    queue = ScriptedQueue(ScriptedBroker(publishing=HANGS), [b"x"], planner=held, settles=settles)
    async with open_runtime(Subscription(queue, answers(Retry())), grace=10.0, close_timeout=4.0) as runtime:
        await trio.sleep(1.0)
    assert 11.0 <= trio.current_time() <= 15.0
    assert ledger_counts(runtime.ledger("q")) == {"received": 1, "retried": 1}
    assert queue.settled == [(b"x", "put back")]


async def test_held_deliveries_keep_their_in_flight_slot_but_free_the_worker(autojump_clock: Clock) -> None:
    queue = ScriptedQueue(ScriptedBroker(), numbered(10), planner=held, limit=4)
    started: list[float] = []

    async def handler(delivery: Delivery[bytes]) -> RetryAfter:
        started.append(trio.current_time())
        return RetryAfter(100.0)

    async with open_runtime(Subscription(queue, handler)) as runtime:
        await trio.sleep(50.0)
        assert started == [0.0] * 4
        assert runtime.ledger("q").in_flight == 4
        await trio.sleep(100.0)
        assert started == [0.0] * 4 + [100.0] * 4
    assert queue.peak == 4
    assert ledger_counts(runtime.ledger("q")) == {"received": 8, "delayed": 8}


async def test_a_drain_settles_held_deliveries_immediately(autojump_clock: Clock) -> None:
    queue = ScriptedQueue(ScriptedBroker(), numbered(3), planner=held)
    async with open_runtime(Subscription(queue, answers(then=RetryAfter(1000.0)))) as runtime:
        await trio.sleep(5.0)
    assert trio.current_time() == 5.0
    assert ledger_counts(runtime.ledger("q")) == {"received": 3, "delayed": 3}


@pytest.mark.slow
async def test_a_held_delivery_keeps_its_lease(autojump_clock: Clock) -> None:
    queue = ScriptedQueue(ScriptedBroker(), [b"x"], planner=held, lease=9.0)
    async with open_runtime(Subscription(queue, answers(RetryAfter(200.0)))) as runtime:
        await trio.sleep(150.0)
        queue.extending = HANGS
        await trio.sleep(20.0)
        assert ledger_counts(runtime.ledger("q")) == {"received": 1, "superseded": 1}
        await trio.sleep(100.0)
    assert queue.settled == []


@pytest.mark.parametrize("settles", SettlementMode)
async def test_cancellation_leaves_held_deliveries_unsettled(settles: SettlementMode, autojump_clock: Clock) -> None:
    queue = ScriptedQueue(ScriptedBroker(), numbered(2), planner=held, settles=settles)
    with trio.move_on_after(5.0):
        async with open_runtime(Subscription(queue, answers(then=RetryAfter(100.0)))) as runtime:
            await trio.sleep_forever()
    assert ledger_counts(runtime.ledger("q")) == {"received": 2, "unsettled": 2}
    assert queue.settled == []


async def test_a_link_failure_cancels_dead_lettering_and_the_handler_runs_again(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(4))
    broker.close("dead")
    async with open_runtime(
        Subscription(broker.queue("q"), answers(then=Retry()), policy=Policy(dead_letter="dead"), concurrency=4)
    ) as runtime:
        await trio.sleep(5.0)
        broker.sever("q")
        await trio.sleep(5.0)
        broker.reopen("dead")
        await broker.until_empty("q")
    assert ledger_counts(runtime.ledger("q")) == {"received": 8, "unsettled": 4, "dead_lettered": 4}
    assert sorted(stored(broker, "dead")) == numbered(4)


async def test_an_unconfirmed_dead_letter_is_published_again(autojump_clock: Clock) -> None:
    """A duplicate is better than a loss."""
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    broker.lose_confirmations("dead", 1)
    async with open_runtime(Subscription(broker.queue("q"), answers(Retry()), policy=DEAD)) as runtime:
        await broker.until_empty("q")
    assert stored(broker, "dead") == [b"x", b"x"]
    assert ledger_counts(runtime.ledger("q")) == {"received": 1, "dead_lettered": 1}


async def test_a_dead_letter_waits_for_another_broker_to_reconnect(autojump_clock: Clock) -> None:
    here, there = MemoryBroker("here"), MemoryBroker("there")
    here.fill("q", [b"x"])
    policy = Policy(max_attempts=1, dead_letter=there.publisher("dead"))
    async with open_runtime(Subscription(here.queue("q"), answers(Retry(), taking=5.0), policy=policy)) as runtime:
        there.break_connects(8)
        there.sever_connection()
        await here.until_empty("q")
        assert runtime.statistics()["q"].restarts == 0
    assert trio.current_time() > 10.0
    assert ledger_counts(runtime.ledger("q")) == {"received": 1, "dead_lettered": 1}
    assert stored(there, "dead") == [b"x"]


@pytest.mark.slow
async def test_a_drain_requeues_if_the_dead_letter_broker_stays_down(autojump_clock: Clock) -> None:
    here, there = MemoryBroker("here"), MemoryBroker("there")
    here.fill("q", [b"x"])
    policy = Policy(max_attempts=1, dead_letter=there.publisher("dead"))
    async with open_runtime(
        Subscription(here.queue("q"), answers(Retry(), taking=5.0), policy=policy), grace=10.0, close_timeout=4.0
    ) as runtime:
        there.break_connects(10**6)
        there.sever_connection()
        await trio.sleep(20.0)
    assert trio.current_time() <= 38.0
    assert ledger_counts(runtime.ledger("q")) == {"received": 1, "retried": 1}


async def test_above_concurrency_1_a_refused_dead_letter_does_not_block_other_deliveries(autojump_clock: Clock) -> None:
    broker = ScriptedBroker()
    broker.errors = [PublishNotAccepted("no")] * 10**4
    queue = ScriptedQueue(broker, numbered(20), planner=held, limit=4)
    async with open_runtime(Subscription(queue, answers(Retry()), concurrency=2), grace=1.0) as runtime:
        await trio.sleep(60.0)
        assert acked(runtime) == 19


@pytest.mark.slow
async def test_a_mix_of_dead_letters_and_retry_copies_loses_no_message(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(60))
    policy = Policy(max_attempts=3, dead_letter="dead")

    async def handler(delivery: Delivery[bytes]) -> Ack | Retry | RetryAfter:
        return (Ack(), Retry(), RetryAfter(3.0))[int(delivery.body) % 3]

    async with open_runtime(
        Subscription(broker.queue("q", delays=Copies(), lease=5.0), handler, policy=policy, concurrency=8)
    ) as runtime:
        await trio.sleep(30.0)
    ledger = runtime.ledger("q")
    assert (ledger.acked, ledger.retried, ledger.delayed, ledger.dead_lettered) == (20, 40, 40, 40)
    assert (ledger.owed, ledger.published) == (40, 40)
    assert len(stored(broker, "dead")) == 40


@pytest.mark.usefixtures("longest_backoff")
async def test_a_drain_reconnects_to_publish_a_pending_dead_letter(autojump_clock: Clock) -> None:
    here, there = MemoryBroker("here"), MemoryBroker("there")
    here.fill("q", [b"x"])
    there.close("dead")
    policy = Policy(max_attempts=1, dead_letter=there.publisher("dead"))
    async with open_runtime(Subscription(here.queue("q"), answers(Retry()), policy=policy), grace=15.0) as runtime:
        await trio.sleep(2.0)
        runtime.drain()
        await trio.sleep(0.1)
        there.reopen("dead")
        there.sever_connection()
        await runtime.finished()
    assert trio.current_time() < 5.0
    assert ledger_counts(runtime.ledger("q")) == {"received": 1, "dead_lettered": 1}
    assert stored(there, "dead") == [b"x"]


@pytest.mark.parametrize("settles", SettlementMode)
async def test_a_publish_in_progress_at_the_end_of_the_grace_period_is_the_last_attempt(
    settles: SettlementMode, autojump_clock: Clock
) -> None:
    broker = ScriptedBroker(publishing=8.0)
    broker.errors = [PublishNotAccepted("no")] * 100
    queue = ScriptedQueue(broker, [b"x"], planner=held, settling=2.0, settles=settles)
    async with open_runtime(Subscription(queue, answers(Retry())), grace=10.0, close_timeout=12.0) as runtime:
        await trio.sleep(1.0)
    assert len(broker.errors) == 98  # attempts start at 0 s and 8.1 s; a third would last until 22.1 s
    assert 18.0 < trio.current_time() < 18.2
    assert queue.settled == [(b"x", "put back")]
    assert ledger_counts(runtime.ledger("q")) == {"received": 1, "retried": 1}
