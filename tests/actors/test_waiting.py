"""`Runtime.wait_for` and `Runtime.wait_until`."""

import pytest
import trio

from actors import HandlerFailed, Subscription, open_runtime
from links.memory import MemoryBroker


def jobs(*bodies):
    async def work(delivery):
        await trio.sleep(int(delivery.body))

    broker = MemoryBroker()
    broker.fill("jobs", bodies)
    return Subscription(broker.queue("jobs"), work, concurrency=4)


async def test_each_waiter_returns_at_the_moment_of_its_state(autojump_clock):
    seen = []

    async def wait(counts):
        seen.append(((await runtime.wait_for("jobs", **counts)).acked, trio.current_time()))

    async with open_runtime(jobs(b"3", b"7", b"11")) as runtime, trio.open_nursery() as nursery:
        for counts in ({"received": 3, "in_flight": 0}, {"acked": 2}, {"acked": 1}):
            nursery.start_soon(wait, counts)
    assert seen == [(1, 3), (2, 7), (3, 11)]
    assert (await runtime.wait_for("jobs", acked=1)).acked == 3


async def test_a_timeout_shows_the_ledger_and_leaves_no_observer(autojump_clock):
    async with open_runtime(jobs(b"1")) as runtime:
        with pytest.raises(trio.TooSlowError, match="5 s passed before the ledger reached acked=2: 1 received = 1 ack"):
            await runtime.wait_for("jobs", acked=2, within=5)
        assert not runtime._dispatch


async def test_a_condition_is_not_polled(autojump_clock):
    times = set()
    async with open_runtime(jobs(b"9")) as runtime:
        with trio.move_on_after(3600):
            await runtime.wait_until(lambda: times.add(trio.current_time()))
    assert times == {0, 9}


async def test_a_drain_ends_the_wait(autojump_clock):
    async with open_runtime(jobs()) as runtime:
        runtime.drain()
        with pytest.raises(RuntimeError, match="stopped before the ledger reached acked=1"):
            await runtime.wait_for("jobs", acked=1)


async def test_a_failure_of_the_runtime_is_the_only_error(autojump_clock):
    with pytest.RaisesGroup(HandlerFailed):
        async with open_runtime(jobs(b"not a number")) as runtime:
            await runtime.wait_for("jobs", acked=1)


async def test_mistakes_are_refused(autojump_clock):
    async with open_runtime(jobs()) as runtime:
        for error, text, call in [
            (TypeError, "at least one count", lambda: runtime.wait_for("jobs")),
            (TypeError, "no count named 'ack'.*in_flight", lambda: runtime.wait_for("jobs", ack=1)),
            (ValueError, "0 or more", lambda: runtime.wait_for("jobs", acked=-1)),
            (KeyError, "available: jobs", lambda: runtime.wait_for("job", acked=1)),
            (TypeError, "such as a lambda", lambda: runtime.wait_until(False)),
            (TypeError, "is async", lambda: runtime.wait_until(runtime.finished)),
        ]:
            with pytest.raises(error, match=text):
                await call()
