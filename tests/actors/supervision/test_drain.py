"""Draining: which deliveries are finished or released, and how long it takes when operations hang."""

import logging
from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing

from actors import BatchSubscription, Runtime, Subscription, open_runtime
from actors.events import Attached, Event
from links.abc import SettlementMode
from links.memory import MemoryBroker
from settlement import Ack, Copies, Delivery, Policy, Retry, RetryAfter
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


@pytest.mark.parametrize("settles", SettlementMode)
async def test_handlers_that_finish_within_the_grace_period_settle_normally(
    settles: SettlementMode, autojump_clock: Clock
) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(4))
    queue = broker.queue("q", settles=settles)
    async with open_runtime(Subscription(queue, answers(taking=9.0), concurrency=4), grace=10.0) as runtime:
        await trio.sleep(1.0)
    assert ledger_counts(runtime.ledger("q")) == {"received": 4, "acked": 4}
    assert trio.current_time() == 9.0


async def test_the_grace_period_may_end_while_a_worker_is_idle(autojump_clock: Clock) -> None:
    class SlowToStop(ScriptedQueue):
        @asynccontextmanager
        async def attach(self, *arguments, **options):
            async with super().attach(*arguments, **options) as link:
                receive = link.receive

                async def receive_slowly(limit):
                    try:
                        return await receive(limit)
                    finally:
                        with trio.CancelScope(shield=True):
                            await trio.sleep(2.0)

                link.receive = receive_slowly
                yield link

    queue = SlowToStop(ScriptedBroker(), numbered(2), limit=4)
    async with open_runtime(Subscription(queue, answers(), concurrency=2), grace=1.0) as runtime:
        await trio.sleep(5.0)
    assert ledger_counts(runtime.ledger("q")) == {"received": 2, "acked": 2}


async def test_unstarted_deliveries_are_released_immediately(autojump_clock: Clock) -> None:
    queue = ScriptedQueue(ScriptedBroker(), numbered(4), limit=4)
    async with open_runtime(Subscription(queue, answers(taking=10.0))) as runtime:
        await trio.sleep(1.0)
        runtime.drain()
        await trio.testing.wait_all_tasks_blocked()
        assert sorted(queue.released) == numbered(4)[1:]
        assert ledger_counts(runtime.ledger("q")) == {"received": 4, "released": 3, "in_flight": 1}
    assert ledger_counts(runtime.ledger("q")) == {"received": 4, "released": 3, "acked": 1}


async def test_a_released_delivery_uses_no_attempt(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(3))
    attempts: list[int] = []

    async def handler(delivery: Delivery[bytes]) -> None:
        attempts.append(delivery.attempt)
        await trio.sleep(1.0)

    for _ in range(3):
        async with open_runtime(Subscription(broker.queue("q", limit=3), handler)):
            await trio.sleep(0.5)
    assert attempts == [1, 1, 1]


@pytest.mark.parametrize("iteration", range(10))
async def test_nothing_is_received_after_a_drain_starts(iteration: int, autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    async with open_runtime(Subscription(broker.queue("q"), answers(), concurrency=2)) as runtime:
        await trio.testing.wait_all_tasks_blocked()
        broker.fill("q", numbered(3))
        runtime.drain()
        await runtime.finished()
    assert len(stored(broker, "q")) + acked(runtime) == 3
    assert runtime.ledger("q").received in (0, 3)


async def test_handlers_are_cancelled_after_the_grace_period(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(3))
    queue = broker.queue("q", limit=3)
    async with open_runtime(Subscription(queue, answers(taking=HANGS), concurrency=2), grace=7.0) as runtime:
        await trio.sleep(1.0)
    assert trio.current_time() == 8.0
    assert ledger_counts(runtime.ledger("q")) == {"received": 3, "released": 1, "unsettled": 2}
    assert stored(broker, "q") == numbered(3)


async def test_a_zero_grace_period_still_completes_pending_settlements(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(2))
    broker.slow_settlements("q", 2.0)
    async with open_runtime(
        Subscription(broker.queue("q", limit=2), answers(taking=1.0), concurrency=1), grace=0.0
    ) as runtime:
        await trio.sleep(2.0)
    assert ledger_counts(runtime.ledger("q")) == {"received": 2, "acked": 1, "released": 1}


async def test_settlements_may_finish_after_the_grace_period(autojump_clock: Clock) -> None:
    queue = ScriptedQueue(ScriptedBroker(), numbered(3), settling=6.0, limit=3)
    async with open_runtime(
        Subscription(queue, answers(taking=0.5), concurrency=3), grace=2.0, close_timeout=9.0
    ) as runtime:
        await trio.sleep(1.0)
    assert ledger_counts(runtime.ledger("q")) == {"received": 3, "acked": 3}


@pytest.mark.slow
@pytest.mark.parametrize("hanging", ["settling", "extending", "releasing", "detaching", "publishing", "closing", "all"])
@pytest.mark.parametrize("settles", SettlementMode)
async def test_a_drain_ends_in_bounded_time_whatever_hangs(
    hanging: str, settles: SettlementMode, autojump_clock: Clock
) -> None:
    """The bound is `grace`, plus one `close_timeout` for final attempts and one for closing."""
    broker = ScriptedBroker()
    queue = ScriptedQueue(broker, numbered(6), lease=30.0, settles=settles, limit=6)
    handler = answers(RetryAfter(1.0), Ack(), taking=2.0)
    subscription = Subscription(queue, handler, concurrency=2)
    async with open_runtime(subscription, grace=20.0, close_timeout=4.0) as runtime:
        await trio.sleep(1.0)
        for call in ("settling", "extending", "releasing", "detaching"):
            if hanging in (call, "all"):
                setattr(queue, call, HANGS)
        for call in ("publishing", "closing"):
            if hanging in (call, "all"):
                setattr(broker, call, HANGS)
    assert trio.current_time() <= 1.0 + 20.0 + 2 * 4.0
    assert runtime.ledger("q").received == 6


@pytest.mark.parametrize("concurrency", [1, 3])
async def test_a_drain_during_startup_makes_run_report_started_and_return(
    concurrency: int, autojump_clock: Clock
) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    broker.break_attaches("r", 10**6)
    runtime = Runtime(
        Subscription(broker.queue("q"), answers(), concurrency=concurrency), Subscription(broker.queue("r"), answers())
    )

    async def drain_later() -> None:
        await trio.sleep(20.0)
        runtime.drain()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(drain_later)
        await nursery.start(runtime.run)
        assert trio.current_time() == 20.0
        await runtime.finished()
    assert trio.current_time() == 20.0
    assert ledger_counts(runtime.ledger("q")) == {}


async def test_a_drain_before_run_makes_it_report_started_and_return(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    runtime = Runtime(Subscription(broker.queue("q"), answers()))
    runtime.drain()
    async with trio.open_nursery() as nursery:
        await nursery.start(runtime.run)
        await runtime.finished()
    assert trio.current_time() == 0.0
    assert stored(broker, "q") == [b"x"]


async def test_a_runtime_drained_during_startup_does_not_log_that_it_is_consuming(
    autojump_clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    runtime = Runtime(Subscription(MemoryBroker().queue("q"), answers()))
    runtime.drain()
    await runtime.run()
    assert "consuming from" not in caplog.text
    assert "draining" in caplog.text


@pytest.mark.parametrize("fault", ["sever", "sever_connection"])
async def test_a_link_that_fails_during_a_drain_is_not_restarted(fault: str, autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(2))
    async with open_runtime(Subscription(broker.queue("q"), answers(taking=10.0), concurrency=2)) as runtime:
        await trio.sleep(1.0)
        runtime.drain()
        await trio.sleep(1.0)
        if fault == "sever":
            broker.sever("q")
        else:
            broker.sever_connection()
        await runtime.finished()
    assert trio.current_time() < 3.0
    assert ledger_counts(runtime.ledger("q")) == {"received": 2, "unsettled": 2}
    assert stored(broker, "q") == numbered(2)


@pytest.mark.parametrize("fault", ["sever", "sever_connection", "refuse"])
async def test_a_drain_does_not_wait_for_a_detached_link(fault: str, autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    async with open_runtime(Subscription(broker.queue("q"), answers())) as runtime:
        broker.break_connects(10**6)
        broker.break_attaches("q", 10**6)
        if fault == "refuse":
            broker.refuse("q")
        if fault == "sever_connection":
            broker.sever_connection()
        else:
            broker.sever("q")
        await trio.sleep(100.0)
    assert trio.current_time() == 100.0
    assert ledger_counts(runtime.ledger("q")) == {}


async def test_a_drain_that_starts_while_disconnected_reconnects_for_pending_copies(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    async with open_runtime(
        Subscription(broker.queue("q", delays=Copies()), answers(RetryAfter(5.0))), grace=30.0
    ) as runtime:
        await trio.sleep(1.0)
        broker.break_connects(3)
        broker.sever_connection()
        await trio.lowlevel.checkpoint()
        runtime.drain()
        await runtime.finished()
        assert trio.current_time() == pytest.approx(5.0)
    assert runtime.ledger("q").published == 1


async def test_a_drain_ends_all_subscriptions(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    for name in "abc":
        broker.fill(name, [b"x"])
    async with open_runtime(
        *(
            Subscription(broker.queue(name), answers(taking=after))
            for name, after in zip("abc", (3, 8, 99), strict=True)
        ),
        grace=10.0,
    ) as runtime:
        await trio.sleep(1.0)
    assert trio.current_time() == 11.0
    assert [runtime.ledger(name).acked for name in "abc"] == [1, 1, 0]
    assert runtime.ledger("c").unsettled == 1


async def test_a_handler_may_publish_during_a_drain(autojump_clock: Clock) -> None:
    here, there = MemoryBroker("here"), MemoryBroker("there")
    here.fill("q", [b"x"])

    async def handler(delivery: Delivery[bytes]) -> None:
        await trio.sleep(5.0)
        await there.publisher("out").publish(b"done")

    async with open_runtime(
        Subscription(here.queue("q"), handler), Subscription(there.queue("idle"), answers())
    ) as runtime:
        await trio.sleep(1.0)
    assert acked(runtime) == 1
    assert stored(there, "out") == [b"done"]


async def test_a_batch_that_is_still_filling_is_released(autojump_clock: Clock) -> None:
    queue = ScriptedQueue(ScriptedBroker(), numbered(3))

    async def handler(batch: list[Delivery[bytes]]) -> None:
        raise AssertionError(batch)

    async with open_runtime(BatchSubscription(queue, handler, size=5, wait=100.0)) as runtime:
        await trio.sleep(1.0)
    assert trio.current_time() == 1.0
    assert sorted(queue.released) == numbered(3)
    assert ledger_counts(runtime.ledger("q")) == {"received": 3, "released": 3}


async def test_a_handler_may_start_a_drain_and_still_settle(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(5))

    async def handler(delivery: Delivery[bytes]) -> None:
        if delivery.body == b"2":
            runtime.drain()
        await trio.sleep(1.0)

    async with open_runtime(Subscription(broker.queue("q", limit=1), handler)) as runtime:
        await runtime.finished()
    assert ledger_counts(runtime.ledger("q")) == {"received": 3, "acked": 3}


async def test_cancellation_ends_a_drain_immediately(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(2))
    with trio.move_on_after(5.0):
        async with open_runtime(Subscription(broker.queue("q"), answers(taking=60.0)), grace=600.0) as runtime:
            await trio.sleep(1.0)
    assert trio.current_time() == 5.0
    assert ledger_counts(runtime.ledger("q")) == {"received": 2, "released": 1, "unsettled": 1}


@pytest.mark.slow
@pytest.mark.parametrize("moment", [0.0, 0.5, 1.0, 2.0, 3.7, 10.0])
async def test_draining_a_busy_service_neither_loses_nor_duplicates_messages(
    moment: float, autojump_clock: Clock
) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(100))
    policy = Policy(max_attempts=3, dead_letter="dead")

    async def handler(delivery: Delivery[bytes]) -> Ack | Retry | RetryAfter:
        await trio.sleep(0.3)
        return (Ack(), Retry(), RetryAfter(1.0), RetryAfter(40.0))[int(delivery.body) % 4]

    queue = broker.queue("q", delays=Copies(), lease=10.0)
    async with open_runtime(Subscription(queue, handler, policy=policy, concurrency=8), grace=5.0) as runtime:
        await trio.sleep(moment)
    ledger = runtime.ledger("q")
    assert (ledger.lost, ledger.unknown) == (0, 0)
    found = [*stored(broker, "q"), *stored(broker, "dead")]
    assert len(found) == len(set(found)) == 100 - ledger.acked


@pytest.mark.parametrize("pending", [False, True])
async def test_a_drain_reconnects_only_if_copies_are_pending(pending: bool, autojump_clock: Clock) -> None:
    near, far = MemoryBroker("near"), MemoryBroker("far")
    near.fill("long", [b"x"])
    if pending:
        far.fill("q", [b"x"])
    attached: list[float] = []

    def observer(event: Event) -> None:
        if isinstance(event, Attached) and event.name == "far":
            attached.append(trio.current_time())

    async with open_runtime(
        Subscription(far.queue("q", delays=Copies()), answers(RetryAfter(30.0))),
        Subscription(near.queue("long"), answers(taking=50.0)),
        grace=60.0,
        observers=[observer],
    ) as runtime:
        await trio.sleep(1.0)
        runtime.drain()
        await trio.sleep(1.0)
        far.sever_connection()
        await runtime.finished()
    assert trio.current_time() == 50.0
    assert len(attached) == 1 + pending
    assert runtime.ledger("q").published == pending
