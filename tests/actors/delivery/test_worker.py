"""Workers: concurrency, in-flight limits, ordering and cancelled handlers."""

import logging
import math
from collections.abc import Callable
from typing import Any

import pytest
import trio

from actors import Subscription, open_runtime
from actors.events import Recorded
from links.abc import SettlementMode
from links.memory import MemoryBroker
from settlement import Ack, Copies, Delivery, Outcome, Policy, Retry, RetryAfter
from settlement.ledger import Ended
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
from tests.faults.schedule import sized


@pytest.mark.parametrize("concurrency", [1, 3, 16])
async def test_concurrency_is_reached_but_not_exceeded(concurrency: int, autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(50))
    running, peak = 0, 0

    async def handler(delivery: Delivery[bytes]) -> None:
        nonlocal running, peak
        running += 1
        peak = max(peak, running)
        await trio.sleep(1.0)
        running -= 1

    async with open_runtime(Subscription(broker.queue("q"), handler, concurrency=concurrency)) as runtime:
        await broker.until_empty("q")
    assert peak == concurrency
    assert trio.current_time() == math.ceil(50 / concurrency)
    assert acked(runtime) == 50


@pytest.mark.slow
@pytest.mark.parametrize("outcome", [Ack(), Retry(), RetryAfter(1.0)])
@pytest.mark.parametrize(("concurrency", "limit"), [(1, 1), (1, 5), (4, 4), (8, 20)])
async def test_the_in_flight_limit_is_never_exceeded(
    concurrency: int, limit: int, outcome: Outcome, autojump_clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The limit also bounds the contents of the unbounded internal channels."""
    broker = MemoryBroker()
    count = limit + sized(fast=5, full=30, long=100)
    broker.fill("q", numbered(count))
    channels: list[trio.MemorySendChannel[Any]] = []
    peak = 0
    make: Any = trio.open_memory_channel

    class RecordingChannelFactory:
        def __getitem__(self, _: object) -> Callable[[float], object]:
            def open_channel(size: float) -> object:
                assert size == math.inf
                ends = make(size)
                channels.append(ends[0])
                return ends

            return open_channel

    monkeypatch.setattr(trio, "open_memory_channel", RecordingChannelFactory())

    async def handler(delivery: Delivery[bytes]) -> Outcome:
        nonlocal peak
        peak = max([peak, *(channel.statistics().current_buffer_used for channel in channels)])
        await trio.sleep(0.01)
        return outcome if delivery.attempt < 3 else Ack()

    queue = broker.queue("q", limit=limit)
    async with open_runtime(Subscription(queue, handler, concurrency=concurrency)) as runtime:
        await broker.until_empty("q")
    assert len(channels) >= 2
    assert peak <= limit
    assert broker.most_unsettled("q") == limit
    assert acked(runtime) == count


@pytest.mark.parametrize("iteration", range(sized(fast=3, full=10, long=30)))
async def test_arrival_order_at_concurrency_1(iteration: int, autojump_clock: Clock) -> None:
    """Each delivery is settled before the next handler call starts."""
    broker = MemoryBroker()
    broker.slow_settlements("q", 0.5)
    handled: list[bytes] = []

    async def handler(delivery: Delivery[bytes]) -> None:
        assert acked_before == handled
        await trio.sleep(0.1)
        handled.append(delivery.body)

    acked_before: list[bytes] = []

    def observer(event: object) -> None:
        if isinstance(event, Recorded) and isinstance(event.entry, Ended):
            acked_before.extend(delivery.body for delivery in event.deliveries)

    async with open_runtime(Subscription(broker.queue("q", limit=1 + iteration % 8), handler), observers=[observer]):
        for body in numbered(12):
            broker.fill("q", [body])
            if iteration % 2:
                await trio.sleep(0.3)
        await broker.until_empty("q")
    assert handled == numbered(12)


@pytest.mark.parametrize("iteration", range(sized(fast=3, full=10, long=10)))
async def test_deliveries_are_taken_in_arrival_order(iteration: int, autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(40))
    started: list[bytes] = []

    async def handler(delivery: Delivery[bytes]) -> None:
        started.append(delivery.body)
        await trio.sleep(int(delivery.body) % 7)

    async with open_runtime(Subscription(broker.queue("q", limit=30), handler, concurrency=4)):
        await broker.until_empty("q")
    # Workers that become free in the same scheduler tick may start in any order.
    assert all(abs(started.index(body) - index) < 4 for index, body in enumerate(numbered(40)))


@pytest.mark.parametrize(("concurrency", "expected"), [(1, [0.0, 11.0, 22.0, 33.0]), (2, [0.0, 0.0, 1.0, 1.0])])
async def test_a_worker_waits_for_its_settlement_only_at_concurrency_1(
    concurrency: int, expected: list[float], autojump_clock: Clock
) -> None:
    queue = ScriptedQueue(ScriptedBroker(), numbered(4), settling=10.0)
    started: list[float] = []

    async def handler(delivery: Delivery[bytes]) -> None:
        started.append(trio.current_time())
        await trio.sleep(1.0)

    async with open_runtime(Subscription(queue, handler, concurrency=concurrency), grace=100.0):
        await trio.sleep(45.0)
    assert started == expected


async def test_an_in_flight_slot_is_freed_only_after_settlement(autojump_clock: Clock) -> None:
    queue = ScriptedQueue(ScriptedBroker(), numbered(30), settling=10.0, limit=3)
    async with open_runtime(Subscription(queue, answers(taking=1.0), concurrency=3), grace=100.0) as runtime:
        await trio.sleep(15.0)
        assert runtime.ledger("q").received == 6
        await trio.sleep(10.0)
        assert runtime.ledger("q").received == 9
    assert queue.peak == 3


async def test_ready_settlements_are_sent_together(autojump_clock: Clock) -> None:
    queue = ScriptedQueue(ScriptedBroker(), numbered(60), settling=1.0, limit=20)
    async with open_runtime(Subscription(queue, answers(), concurrency=20)) as runtime:
        await trio.sleep(10.0)
    assert acked(runtime) == 60


# --- cancelled handlers


async def test_a_handler_that_swallows_cancelled_settles_nothing(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x", b"y"])
    started: list[bytes] = []

    async def handler(delivery: Delivery[bytes]) -> Outcome:
        started.append(delivery.body)
        try:
            await trio.sleep_forever()
        except trio.Cancelled:
            return Ack()

    with trio.move_on_after(1.0):
        async with open_runtime(Subscription(broker.queue("q"), handler)) as runtime:
            await trio.sleep_forever()
    assert ledger_counts(runtime.ledger("q")) == {"received": 2, "unsettled": 2}
    assert stored(broker, "q") == [b"x", b"y"]
    assert started == [b"x"]


@pytest.mark.parametrize("concurrency", [1, 2])
async def test_a_handler_that_swallows_cancelled_after_the_grace_period_settles_nothing(
    concurrency: int, autojump_clock: Clock
) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x"])

    async def handler(delivery: Delivery[bytes]) -> Outcome:
        try:
            await trio.sleep_forever()
        except trio.Cancelled:
            return Ack()

    async with open_runtime(Subscription(broker.queue("q"), handler, concurrency=concurrency), grace=3.0) as runtime:
        await trio.sleep(1.0)
    assert trio.current_time() == 4.0
    assert ledger_counts(runtime.ledger("q")) == {"received": 1, "unsettled": 1}


async def test_an_error_grouped_with_cancelled_is_logged(
    autojump_clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x"])

    async def child() -> None:
        try:
            await trio.sleep_forever()
        finally:
            raise KeyError("while cancelled")

    async def handler(delivery: Delivery[bytes]) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(child)
            await trio.sleep_forever()

    async with open_runtime(Subscription(broker.queue("q"), handler), grace=3.0) as runtime:
        await trio.sleep(1.0)
    assert ledger_counts(runtime.ledger("q")) == {"received": 1, "unsettled": 1}
    with trio.move_on_after(2.0) as scope:
        async with open_runtime(Subscription(broker.queue("q"), handler)) as runtime:
            await trio.sleep_forever()
    assert scope.cancelled_caught
    assert ledger_counts(runtime.ledger("q")) == {"received": 1, "unsettled": 1}
    assert [record.levelno for record in caplog.records].count(logging.ERROR) == 2


async def test_an_error_raised_instead_of_cancelled_is_logged(
    autojump_clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x"])

    async def handler(delivery: Delivery[bytes]) -> None:
        try:
            await trio.sleep_forever()
        finally:
            raise KeyError("while cancelled")

    async with open_runtime(Subscription(broker.queue("q"), handler), grace=3.0) as runtime:
        await trio.sleep(1.0)
    assert ledger_counts(runtime.ledger("q")) == {"received": 1, "unsettled": 1}
    assert "failed while it was being cancelled" in caplog.text


async def test_cancel_scopes_inside_a_handler_do_not_affect_its_outcome(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x"])

    async def handler(delivery: Delivery[bytes]) -> Outcome:
        with trio.move_on_after(1.0):
            await trio.sleep_forever()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.sleep_forever)
            nursery.cancel_scope.cancel()
        return Ack()

    async with open_runtime(Subscription(broker.queue("q"), handler)) as runtime:
        await broker.until_empty("q")
    assert acked(runtime) == 1


async def test_handlers_without_a_checkpoint_do_not_starve_other_tasks(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(500))

    async def handler(delivery: Delivery[bytes]) -> None:
        pass

    async with open_runtime(Subscription(broker.queue("q"), handler, concurrency=8)) as runtime:
        await broker.until_empty("q")
    assert acked(runtime) == 500


async def test_no_handler_starts_after_cancellation(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(20))
    started: list[bytes] = []
    scope = trio.CancelScope()

    async def handler(delivery: Delivery[bytes]) -> None:
        started.append(delivery.body)
        scope.cancel()

    with scope:
        async with open_runtime(Subscription(broker.queue("q", limit=20), handler)) as runtime:
            await trio.sleep_forever()
    assert ledger_counts(runtime.ledger("q")) == {"received": 20, "unsettled": 20}
    assert started == [b"0"]


# --- SettlementMode.ALONE


async def test_in_alone_mode_workers_settle_concurrently(autojump_clock: Clock) -> None:
    queue = ScriptedQueue(ScriptedBroker(), numbered(8), settles=SettlementMode.ALONE, settling=1.0, limit=4)
    async with open_runtime(Subscription(queue, answers(), concurrency=4)) as runtime:
        await trio.sleep(2.5)
    assert acked(runtime) == 8
    assert trio.current_time() == 2.5
    assert queue.peak == 4


async def test_alone_mode_supports_dead_letters_and_retry_copies(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(40))
    policy = Policy(max_attempts=3, dead_letter="dead")

    async def handler(delivery: Delivery[bytes]) -> Outcome:
        return (Ack(), Retry(), RetryAfter(2.0), Retry())[int(delivery.body) % 4]

    queue = broker.queue("q", settles=SettlementMode.ALONE, delays=Copies())
    async with open_runtime(Subscription(queue, handler, concurrency=4, policy=policy)) as runtime:
        await trio.sleep(60.0)
    ledger = runtime.ledger("q")
    assert (ledger.acked, ledger.dead_lettered, ledger.owed, ledger.published) == (10, 30, 20, 20)
    assert len(stored(broker, "dead")) == 30


@pytest.mark.parametrize("when", ["waiting", "running", "settling"])
async def test_in_alone_mode_a_dedicated_connection_failure_affects_only_its_delivery(
    when: str, autojump_clock: Clock
) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(3))
    broker.slow_settlements("q", 1.0)
    cancelled: list[bytes] = []

    async def handler(delivery: Delivery[bytes]) -> None:
        try:
            await trio.sleep(5.0)
        except trio.Cancelled:
            cancelled.append(delivery.body)
            raise

    queue = broker.queue("q", settles=SettlementMode.ALONE, limit=2)
    async with open_runtime(Subscription(queue, handler), grace=60.0) as runtime:
        await trio.sleep(1.0 if when != "settling" else 5.5)
        assert broker.sever_delivery("q", "2" if when == "waiting" else "1")
        await broker.until_empty("q")
        assert runtime.statistics()["q"].restarts == 0
    ledger = runtime.ledger("q")
    assert cancelled == ([b"0"] if when == "running" else [])
    assert (ledger.received, ledger.acked) == (4, 3)
    assert ledger.unknown == (when == "settling")
    assert ledger.unsettled == (when != "settling")


# --- at most once


async def test_at_most_once_sends_no_settlement_and_warns_once_per_outcome_type(
    autojump_clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    queue = ScriptedQueue(ScriptedBroker(), numbered(6), at_most_once=True)
    handler = answers(Ack(), Retry(), Ack(), Retry(), Ack(), Ack())
    async with open_runtime(Subscription(queue, handler)) as runtime:
        await trio.sleep(5.0)
    assert ledger_counts(runtime.ledger("q")) == {"received": 6, "refused": 6}
    assert queue.settled == []
    assert sorted(record.args[2].split()[0] for record in caplog.records if record.levelno == logging.WARNING) == [  # type: ignore[index,union-attr]
        "Ack()",
        "Retry()",
    ]


async def test_at_most_once_records_cancelled_and_unstarted_deliveries_as_refused(autojump_clock: Clock) -> None:
    queue = ScriptedQueue(ScriptedBroker(), numbered(3), at_most_once=True, limit=3)
    async with open_runtime(Subscription(queue, answers(taking=HANGS)), grace=2.0) as runtime:
        await trio.sleep(1.0)
    assert ledger_counts(runtime.ledger("q")) == {"received": 3, "refused": 3}


async def test_at_most_once_still_publishes_retry_copies(autojump_clock: Clock) -> None:
    broker = ScriptedBroker()
    queue = ScriptedQueue(broker, numbered(2), at_most_once=True)
    async with open_runtime(Subscription(queue, answers(then=RetryAfter(4.0)))) as runtime:
        await trio.sleep(10.0)
    assert ledger_counts(runtime.ledger("q")) == {"received": 2, "delayed": 2, "owed": 2, "published": 2}
    assert sorted((time, message.body) for time, _, message in broker.published) == [(4.0, b"0"), (4.0, b"1")]


async def test_at_most_once_frees_the_slot_when_the_handler_ends(autojump_clock: Clock) -> None:
    queue = ScriptedQueue(ScriptedBroker(), numbered(10), at_most_once=True, limit=2)
    async with open_runtime(Subscription(queue, answers(taking=1.0), concurrency=2)) as runtime:
        await trio.sleep(3.5)
        assert runtime.ledger("q").received == 8
