"""Cancellation, Ctrl-C and crashes stop the runtime in bounded time, settle nothing and hide no error."""

# ruff: noqa: PT012 -- the exception is raised when the block exits

import signal

import pytest
import trio

from actors import HandlerFailed, LinkGaveUp, Runtime, Subscription, open_runtime
from links.abc import SettlementMode
from links.memory import MemoryBroker
from links.memory.log import Returned
from settlement import Ack, Copies, Delivery, FailFast, Policy, Retry, RetryAfter
from tests.actors.doubles import HANGS, Clock, ScriptedBroker, ScriptedQueue, answers, ledger_counts, numbered, stored
from tests.faults.schedule import sized


@pytest.mark.slow
@pytest.mark.parametrize("hanging", ["settling", "extending", "detaching", "publishing", "closing", "all"])
@pytest.mark.parametrize("settles", SettlementMode)
async def test_cancellation_takes_at_most_two_close_timeouts(
    hanging: str, settles: SettlementMode, autojump_clock: Clock
) -> None:
    broker = ScriptedBroker()
    queue = ScriptedQueue(broker, numbered(6), lease=9.0, settles=settles, limit=6)
    handler = answers(RetryAfter(100.0), Ack(), taking=2.0)
    with trio.CancelScope() as scope:
        async with open_runtime(Subscription(queue, handler, concurrency=2), close_timeout=4.0) as runtime:
            await trio.sleep(2.5)
            for call in ("settling", "extending", "detaching"):
                if hanging in (call, "all"):
                    setattr(queue, call, HANGS)
            for call in ("publishing", "closing"):
                if hanging in (call, "all"):
                    setattr(broker, call, HANGS)
            await trio.sleep(2.0)
            scope.cancel()
    assert scope.cancelled_caught
    assert trio.current_time() <= 4.5 + 2 * 4.0
    assert runtime.ledger("q").received == 6


async def test_connections_stay_open_for_the_retry_copies_of_interrupted_settlements(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(3))
    broker.slow_settlements("q", HANGS)
    with trio.move_on_after(1.0):
        async with open_runtime(
            Subscription(broker.queue("q", delays=Copies()), answers(then=RetryAfter(9.0)), concurrency=3)
        ) as runtime:
            await trio.sleep_forever()
    ledger = runtime.ledger("q")
    assert ledger.unknown >= 1
    assert (ledger.owed, ledger.published) == (ledger.unknown, ledger.unknown)


@pytest.mark.parametrize("iteration", range(sized(fast=5, full=25, long=25)))
async def test_cancelling_a_busy_service_loses_no_message(iteration: int, autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(60))
    policy = Policy(max_attempts=3, dead_letter="dead")
    for call in (broker.slow_settlements, broker.slow_publishes):
        call("q", 0.05)
    broker.slow_publishes("dead", 0.05)

    async def handler(delivery: Delivery[bytes]) -> Ack | Retry | RetryAfter:
        await trio.sleep(0.11)
        return (Ack(), Retry(), RetryAfter(0.3), RetryAfter(40.0))[int(delivery.body) % 4]

    queue = broker.queue(
        "q", delays=Copies(), lease=10.0, settles=SettlementMode.TOGETHER if iteration % 2 else SettlementMode.ALONE
    )
    with trio.move_on_after(0.083 * (iteration + 1)):
        async with open_runtime(Subscription(queue, handler, policy=policy, concurrency=1 + iteration % 5)) as runtime:
            await trio.sleep_forever()
    ledger = runtime.ledger("q")
    assert ledger.lost == 0
    found = {*stored(broker, "q"), *stored(broker, "dead")}
    assert 60 - ledger.acked - ledger.unknown <= len(found) <= 60 - ledger.acked


async def test_a_crash_in_a_sibling_task_leaves_deliveries_unsettled(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(3))

    async def sibling() -> None:
        await trio.sleep(2.0)
        raise ZeroDivisionError

    with pytest.raises(ExceptionGroup) as caught:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(sibling)
            async with open_runtime(Subscription(broker.queue("q"), answers(taking=60.0))) as runtime:
                await trio.sleep_forever()
    assert [type(error) for error in caught.value.exceptions] == [ZeroDivisionError]
    assert runtime.ledger("q").unsettled == runtime.ledger("q").received == 2
    assert trio.current_time() == 2.0


async def test_keyboard_interrupt_bypasses_the_policy_and_leaves_the_delivery_unsettled(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x"])

    async def handler(delivery: Delivery[bytes]) -> None:
        raise KeyboardInterrupt

    policy = Policy(on_error=Retry())
    with pytest.raises(BaseExceptionGroup) as caught:
        async with open_runtime(Subscription(broker.queue("q"), handler, policy=policy)) as runtime:
            await trio.sleep_forever()
    assert [type(error) for error in caught.value.exceptions] == [KeyboardInterrupt]
    assert ledger_counts(runtime.ledger("q")) == {"received": 1, "unsettled": 1}


def test_the_library_installs_no_signal_handler() -> None:
    before = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    during: dict[int, object] = {}

    async def main() -> None:
        async with open_runtime(Subscription(MemoryBroker().queue("q"), answers())):
            during[signal.SIGTERM] = signal.getsignal(signal.SIGTERM)

    trio.run(main)
    assert during[signal.SIGTERM] == before[signal.SIGTERM]
    assert {number: signal.getsignal(number) for number in before} == before


async def test_fail_fast_stops_immediately_and_leaves_all_deliveries_unsettled(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(4))
    with pytest.raises(ExceptionGroup) as caught:
        async with open_runtime(
            Subscription(
                broker.queue("q"),
                answers(ZeroDivisionError(), taking=1.0),
                concurrency=1,
                policy=Policy(max_attempts=9, dead_letter="dead", on_error=FailFast()),
            ),
            Subscription(broker.queue("r"), answers(taking=60.0)),
        ) as runtime:
            broker.fill("r", [b"x"])
            await trio.sleep_forever()
    assert [type(error) for error in caught.value.exceptions] == [HandlerFailed]
    assert runtime.ledger("q").unsettled == 2
    assert runtime.ledger("r").unsettled == 1
    assert trio.current_time() == 1.0


async def test_retry_copies_are_published_when_the_runtime_fails(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(2))
    queue = broker.queue("q", delays=Copies())
    with pytest.raises(ExceptionGroup):
        async with open_runtime(
            Subscription(queue, answers(RetryAfter(60.0), ZeroDivisionError(), taking=1.0))
        ) as runtime:
            await trio.sleep_forever()
    assert ledger_counts(runtime.ledger("q")) == {
        "received": 2,
        "delayed": 1,
        "unsettled": 1,
        "owed": 1,
        "published": 1,
    }


async def test_a_connection_that_gives_up_stops_the_runtime_and_loses_retry_copies(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    with pytest.raises(ExceptionGroup) as caught:
        async with open_runtime(
            Subscription(broker.queue("q", delays=Copies()), answers(RetryAfter(9999.0)))
        ) as runtime:
            await trio.sleep(1.0)
            broker.break_connects(10**6)
            broker.sever_connection()
            await trio.sleep_forever()
    (error,) = caught.value.exceptions
    assert isinstance(error, LinkGaveUp)
    assert error.name == broker.name
    assert ledger_counts(runtime.ledger("q")) == {"received": 1, "delayed": 1, "owed": 1, "lost": 1}
    assert trio.current_time() < 660.0


@pytest.mark.slow
async def test_the_ledger_balances_at_every_moment(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(50))
    checks = 0

    def balanced(_: object = None) -> None:
        nonlocal checks
        checks += 1
        ledger = runtime.ledger("q")
        assert ledger.balanced, f"{ledger.deliveries}; {ledger.copies}"

    async def handler(delivery: Delivery[bytes]) -> Ack | RetryAfter:
        balanced()
        await trio.sleep(0.1)
        balanced()
        return RetryAfter(0.1) if delivery.attempt < 3 else Ack()

    queue = broker.queue("q", delays=Copies(), lease=10.0)
    runtime = Runtime(Subscription(queue, handler, concurrency=5), observers=[balanced])
    with trio.move_on_after(4.0):
        await runtime.run()
    assert checks > 500


@pytest.mark.parametrize("concurrency", [1, 2])
async def test_cancellation_uses_no_attempt_of_an_unstarted_delivery(concurrency: int, autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(4))
    policy = Policy(max_attempts=3, dead_letter="dead", isolate_crashes=False)  # isolation releases messages too
    attempts: dict[bytes, list[int]] = {body: [] for body in numbered(4)}
    healthy = False

    async def handler(delivery: Delivery[bytes]) -> Retry | None:
        attempts[delivery.body].append(delivery.attempt)
        if not healthy:
            await trio.sleep_forever()
        return None if delivery.body < b"2" or delivery.attempt == 3 else Retry()

    subscription = Subscription(broker.queue("q", limit=4), handler, policy=policy, concurrency=concurrency)
    for _ in range(3):
        with trio.move_on_after(1.0):
            async with open_runtime(subscription) as runtime:
                await trio.sleep_forever()
        assert ledger_counts(runtime.ledger("q")) == {"received": 4, "unsettled": 4}
    healthy = True
    async with open_runtime(subscription) as runtime:
        await broker.until_empty("q")
    started = numbered(4)[:concurrency]
    assert attempts == {body: [1, 2, 3, 4] if body in started else [1, *([2, 3] * (body >= b"2"))] for body in attempts}
    assert stored(broker, "dead") == []
    returned = [entry for entry in broker.log or () if isinstance(entry, Returned)]
    assert {(entry.id, entry.counted) for entry in returned} == {
        (str(number), number <= concurrency) for number in range(1, 5)
    }
