"""A failed batch is handled one by one. tests/test_outages.py repeats the main promise on every transport."""

from itertools import pairwise

import attrs
import pytest
import trio

from actors import BatchSubscription, HandlerFailed, open_runtime
from actors.events import HandlerRaised
from links.memory import MemoryBroker
from settlement import Policy, Retry, RetryAfter

ONE_ATTEMPT = Policy(max_attempts=1, dead_letter="dead")


@attrs.define
class Batches:
    """A queue whose handler fails, or hangs, for any batch with the message `x`."""

    bodies: str
    hangs: bool = False
    broker: MemoryBroker = attrs.Factory(MemoryBroker)
    calls: list = attrs.Factory(list)
    times: list = attrs.Factory(list)

    def subscription(self, **options):
        self.broker.fill("q", [each.encode() for each in self.bodies])
        options = {"size": 3, "policy": ONE_ATTEMPT, "decode": bytes.decode, **options}
        return BatchSubscription(self.broker.queue("q"), self.handle, **options)

    async def handle(self, batch):
        self.calls.append("".join(each.message for each in batch))
        self.times.append(trio.current_time())
        await trio.sleep(1000 if self.hangs and "x" in self.calls[-1] else 1)
        if any(each.message == "x" for each in batch):
            raise ValueError("bad row")

    def left(self, name):
        return [(each.body.decode(), each.attempt) for each in self.broker.store(name).ready()]


@pytest.mark.parametrize("hangs", [False, True])
async def test_each_delivery_of_a_failed_batch_is_handled_alone_and_in_order(hangs, autojump_clock, caplog):
    batches, events = Batches("axbcde", hangs), []
    async with open_runtime(batches.subscription(within=10), observers=[events.append]) as runtime:
        await runtime.wait_for("q", acked=5, dead_lettered=1, within=60)
    assert batches.calls == ["axb", "a", "x", "b", "cde"]
    assert [event.delivery.body for event in events if isinstance(event, HandlerRaised)] == [b"x"]
    assert runtime.ledger("q").received == 6
    (warning,) = (each for each in caplog.records if "each is now handled alone" in each.message)
    assert isinstance(warning.exc_info[1], trio.TooSlowError if hangs else ValueError)


async def test_without_the_option_the_policy_applies_to_the_whole_batch(autojump_clock):
    batches = Batches("axb")
    async with open_runtime(batches.subscription(isolate_failures=False)) as runtime:
        await runtime.wait_for("q", dead_lettered=3, within=60)
    assert batches.calls == ["axb"]


@pytest.mark.parametrize("outcome", [Retry(), RetryAfter(5)])
async def test_an_outcome_for_the_whole_batch_is_obeyed(outcome, autojump_clock):
    async def handle(_batch):
        await trio.lowlevel.checkpoint()
        return outcome

    broker = MemoryBroker()
    broker.fill("q", [b"a", b"b"])
    subscription = BatchSubscription(broker.queue("q"), handle, size=2, policy=ONE_ATTEMPT, isolate_failures=True)
    async with open_runtime(subscription) as runtime:
        await runtime.wait_for("q", dead_lettered=2, within=60)


async def test_fail_fast_names_the_bad_message(autojump_clock):
    with pytest.RaisesGroup(HandlerFailed) as caught:
        async with open_runtime(Batches("axb").subscription(policy=Policy())):
            await trio.sleep(60)
    assert caught.value.exceptions[0].delivery.body == b"x"


@pytest.mark.parametrize("stop", ["drain", "pause"])
@pytest.mark.parametrize(("at", "left"), [(0.5, "abx"), (1.5, "bx")])
async def test_a_drain_or_a_pause_releases_the_rest_uncounted(stop, at, left, autojump_clock):
    batches = Batches("abx")
    async with open_runtime(batches.subscription()) as runtime:
        await trio.sleep(at)
        getattr(runtime, stop)()
        await trio.sleep(60)
        assert batches.left("q") == [(each, 1) for each in left]


async def test_idle_workers_share_the_single_calls(autojump_clock):
    batches = Batches("axb")
    async with open_runtime(batches.subscription(concurrency=3)) as runtime:
        await runtime.wait_for("q", acked=2, dead_lettered=1, within=60)
    assert batches.times == [0, 1, 1, 1]


async def test_single_calls_obey_the_rate_limit(autojump_clock):
    batches = Batches("axb")
    async with open_runtime(batches.subscription(concurrency=3, rate=0.1)) as runtime:
        await runtime.wait_for("q", acked=2, dead_lettered=1, within=600)
    assert [round(later - earlier) for earlier, later in pairwise(batches.times)] == [30, 10, 10]


def test_the_option_must_be_a_bool():
    with pytest.raises(ValueError, match="isolate_failures must be True or False"):
        Batches("").subscription(isolate_failures="yes")
