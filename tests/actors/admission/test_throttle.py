"""Pausing and rate limits, in virtual time. tests/monitoring/test_transports.py covers the other transports."""

import math
import random
from itertools import pairwise

import pytest
import trio

from actors import BatchSubscription, Runtime, Subscription, open_runtime
from links.memory import MemoryBroker
from settlement import Copies, RetryAfter
from tests.actors.doubles import answers, ledger_counts, numbered


class Calls:
    def __init__(self, duration=0):
        self.duration, self.times, self.seen = duration, [], []

    async def __call__(self, delivery):
        self.times.append(trio.current_time())
        self.seen.append(delivery)
        await trio.sleep(self.duration)


def queue(count, **options):
    broker = MemoryBroker()
    broker.fill("q", numbered(count))
    return broker.queue("q", **options)


@pytest.mark.parametrize("lease", [None, 3])
async def test_a_pause_finishes_running_handlers_and_releases_the_rest(lease, autojump_clock):
    source, calls = queue(6, lease=lease), Calls(10)
    async with open_runtime(Subscription(source, calls, concurrency=2), grace=1) as runtime:
        await trio.sleep(1)
        runtime.pause("q")
        await trio.sleep(3600)
        statistics = runtime.statistics()["q"]
        assert (statistics.paused, statistics.attached, runtime.health().ready) == (True, False, True)
        assert (runtime.ledger("q").acked, len(source.broker.ready("q"))) == (2, 4)
        runtime.resume("q")
        assert runtime.health().ready
        await source.broker.until_empty("q")
    assert sorted((each.body, each.attempt) for each in calls.seen) == [(body, 1) for body in numbered(6)]


async def test_a_resume_does_not_wait_for_a_slow_handler(autojump_clock):
    source, calls = queue(1), Calls(100)
    async with open_runtime(Subscription(source, calls, concurrency=2)) as runtime:
        await trio.sleep(1)
        runtime.pause()
        source.broker.fill("q", [b"next"])
        await trio.sleep(1)
        runtime.resume()
        await source.broker.until_empty("q")
    assert calls.times == [0, 2]


@pytest.mark.parametrize(("action", "returned_at_once"), [("pause", 0), ("drain", 1)])
async def test_only_a_drain_returns_messages_before_a_slow_handler_ends(action, returned_at_once, autojump_clock):
    source = queue(2)
    async with open_runtime(Subscription(source, Calls(100), concurrency=2, rate=0.1), grace=200) as runtime:
        await trio.sleep(1)
        getattr(runtime, action)()
        await trio.sleep(50)
        assert len(source.broker.ready("q")) == returned_at_once
        await trio.sleep(100)
        assert (runtime.ledger("q").acked, len(source.broker.ready("q"))) == (1, 1)


async def test_one_subscription_can_start_and_drain_paused(autojump_clock):
    source = queue(3)
    runtime = Runtime(Subscription(source, Calls()), Subscription(source, Calls(), name="other"))
    runtime.pause("q")
    with pytest.raises(KeyError, match="available: q, other"):
        runtime.pause("typo")
    async with trio.open_nursery() as nursery:
        await nursery.start(runtime.run)
        await trio.sleep(1)
        runtime.drain()
    assert (runtime.ledger("q").received, runtime.ledger("other").acked, trio.current_time()) == (0, 3, 1)


async def test_calls_from_a_thread_apply_in_order():
    async with open_runtime(Subscription(queue(0), Calls())) as runtime:
        await trio.to_thread.run_sync(lambda: (runtime.pause(), runtime.resume(), runtime.pause()))
        assert runtime.statistics()["q"].paused


async def test_a_paused_subscription_recovers_from_an_outage_and_publishes_its_copies(autojump_clock):
    source = queue(1, delays=Copies())
    async with open_runtime(Subscription(source, answers(RetryAfter(30)))) as runtime:
        await trio.sleep(1)
        runtime.pause()
        await trio.sleep(1)
        source.broker.sever_connection()
        await trio.sleep(60)
        assert (runtime.health().problems, len(source.broker.ready("q"))) == ((), 1)


@pytest.mark.slow
@pytest.mark.parametrize("rate", [None, 10])
@pytest.mark.parametrize("seed", range(4))
async def test_random_pauses_use_no_attempts_or_restarts(seed, rate, autojump_clock):
    source, calls, rng = queue(40), Calls(0.2), random.Random(seed)  # noqa: S311 -- not a secret
    async with open_runtime(Subscription(source, calls, concurrency=3, rate=rate)) as runtime:
        for _ in range(30):
            runtime.pause()
            before = len(calls.seen)
            await trio.sleep(rng.choice([0, 0.05, 1]))
            assert len(calls.seen) == before
            runtime.resume()
            await trio.sleep(rng.choice([0, 0.05, 0.2]))
        await source.broker.until_empty("q")
    assert ([each.attempt for each in calls.seen], runtime.statistics()["q"].restarts) == ([1] * 40, 0)
    assert rate is None or min(b - a for a, b in pairwise(calls.times)) > 0.089


@pytest.mark.parametrize(("lease", "duration", "most_unsettled"), [(3, 0, 1), (3, 25, 3), (None, 0, 1), (None, 25, 3)])
async def test_a_rate_spaces_calls_and_prefetches_only_what_it_can_keep(
    lease, duration, most_unsettled, autojump_clock
):
    source, calls = queue(10, lease=lease), Calls(duration)
    async with open_runtime(Subscription(source, calls, concurrency=8, rate=0.1, within=duration + 1)) as runtime:
        await source.broker.until_empty("q")
    assert calls.times == pytest.approx(range(0, 100, 10), abs=0.011)
    assert ledger_counts(runtime.ledger("q")) == {"received": 10, "acked": 10}
    assert source.broker.most_unsettled("q") == most_unsettled


async def test_batches_stay_whole_and_count_by_their_size(autojump_clock):
    source, calls = queue(12), Calls()
    async with open_runtime(BatchSubscription(source, calls, size=4, concurrency=2, rate=2)):
        await source.broker.until_empty("q")
    assert [len(batch) for batch in calls.seen] == [4, 4, 4]
    assert calls.times == pytest.approx([0, 2, 4], abs=0.011)


async def test_a_drain_does_not_wait_for_the_rate(autojump_clock):
    source = queue(3)
    async with open_runtime(Subscription(source, Calls(), rate=0.001)):
        await trio.sleep(1)
    assert (trio.current_time(), len(source.broker.ready("q"))) == (1, 2)


@pytest.mark.parametrize("rate", [0, -1, math.nan, math.inf, True, "10/s"])
def test_an_invalid_rate_is_refused(rate):
    with pytest.raises(ValueError, match="deliveries per second"):
        Subscription(queue(0), Calls(), rate=rate)


async def test_deliveries_that_the_broker_took_back_do_not_use_up_the_rate(autojump_clock):
    broker, starts = MemoryBroker(), []

    async def handle(_delivery):
        starts.append(trio.current_time())

    broker.fill("q", [b"%d" % number for number in range(9)])
    async with open_runtime(Subscription(broker.queue("q", lease=3, limit=9), handle, rate=0.1)) as runtime:
        await trio.sleep(1)
        broker.expire("q")
        await runtime.wait_for("q", acked=9, within=1000)
    assert runtime.ledger("q").superseded == 1
    assert starts == pytest.approx([*range(0, 90, 10)], abs=0.1)
