"""Blocking handlers."""

import threading

import pytest
import trio

from actors import BatchSubscription, Subscription, in_thread, open_runtime
from links.memory import MemoryBroker
from settlement import Ack, Drop, Policy
from tests.support.waiting import PATIENCE


def queue(count):
    broker = MemoryBroker()
    broker.fill("jobs", [b"job"] * count)
    return broker.queue("jobs")


async def test_only_concurrency_limits_the_threads():
    trio.to_thread.current_default_thread_limiter().total_tokens = 1
    barrier = threading.Barrier(4, timeout=60)

    def meet(delivery):
        if barrier.wait() == 0:
            raise ValueError

    async with open_runtime(
        Subscription(queue(4), in_thread(meet), concurrency=4, policy=Policy(on_error=Drop()))
    ) as r:
        assert (await r.wait_for("jobs", received=4, in_flight=0)).acked == 3


async def test_a_batch_handler_returns_its_outcomes():
    async with open_runtime(BatchSubscription(queue(2), in_thread(lambda _: [Ack(), Drop()]), size=2, wait=60)) as r:
        ledger = await r.wait_for("jobs", received=2, in_flight=0)
    assert (ledger.acked, ledger.dropped) == (1, 1)


@pytest.mark.parametrize(
    ("drain", "check", "status"),
    [(False, False, "acked"), (False, True, "dropped"), (True, False, "acked"), (True, True, "unsettled")],
)
async def test_a_cancelled_thread_is_waited_for(mock_clock, drain, check, status):
    entered = trio.Event()

    def work(delivery):
        trio.from_thread.run_sync(entered.set)
        with pytest.raises(trio.Cancelled):
            trio.from_thread.run(trio.sleep_forever)
        if check:
            # trio passes the cancellation to this thread only once the task waits for it again.
            trio.from_thread.run_sync(lambda: None)
            trio.from_thread.check_cancelled()

    subscription = Subscription(queue(1), in_thread(work), within=1, policy=Policy(on_error=Drop()))
    async with open_runtime(subscription, grace=0) as runtime:
        await entered.wait()
        runtime.drain() if drain else mock_clock.jump(2)
        assert getattr(await runtime.wait_for("jobs", in_flight=0), status) == 1


async def test_a_handler_that_goes_on_after_its_thread_does_not_hold_up_a_drain(mock_clock):
    entered, left = trio.Event(), trio.Event()

    def work(delivery):
        trio.from_thread.run_sync(entered.set)
        with pytest.raises(trio.Cancelled):
            trio.from_thread.run(trio.sleep_forever)

    async def handler(delivery):
        await in_thread(work)(delivery)
        left.set()
        await trio.sleep_forever()

    source = queue(1)
    async with open_runtime(Subscription(source, handler), grace=0, close_timeout=5) as runtime:
        await entered.wait()
        runtime.drain()
        await left.wait()
        mock_clock.autojump_threshold = 0.05
        with trio.fail_after(10.1):
            await runtime.finished()
    assert [each.attempt for each in source.broker.store("jobs").ready()] == [1]


async def test_a_thread_of_a_task_in_an_outer_nursery_is_not_the_workers():
    """It neither keeps the next handler from being cancelled, nor is interrupted or waited for by the drain."""
    entered, hanging, may_end, results = trio.Event(), trio.Event(), threading.Event(), []

    def background(delivery):
        trio.from_thread.run_sync(entered.set)
        was_released = may_end.wait(PATIENCE)
        trio.from_thread.check_cancelled()
        results.append(was_released)

    async def handler(delivery):
        if not entered.is_set():
            outer.start_soon(in_thread(background), delivery)
            await entered.wait()
            return
        hanging.set()
        await trio.sleep_forever()

    async with trio.open_nursery() as outer:
        async with open_runtime(Subscription(queue(2), handler), grace=0) as runtime:
            await hanging.wait()
        may_end.set()
    assert (results, runtime.ledger("jobs").acked, runtime.ledger("jobs").unsettled) == ([True], 1, 1)


@pytest.mark.parametrize("handler", [trio.sleep, lambda: None, None])
def test_a_wrong_function_is_refused(handler):
    with pytest.raises(TypeError, match="synchronous function of one argument"):
        in_thread(handler)
