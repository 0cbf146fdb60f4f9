"""`on_dead_letter` runs before the original is settled, and its failures stop nothing."""

import attrs
import pytest
import trio

from actors import BatchSubscription, Subscription, open_runtime
from links.memory import MemoryBroker
from links.testing.conformance.runner import CheckContext, Recorder
from settlement import Ack, DeadLetter, Policy, Retry
from tests.support.every_transport import stack, transport
from tests.support.waiting import PATIENCE

__all__ = ["stack", "transport"]

POLICY = Policy(max_attempts=1, dead_letter="dead")


async def decide(delivery):
    if delivery.message == "raises":
        raise KeyError("no customer")
    return {"retries": Retry(), "gives up": DeadLetter("unwanted"), "works": Ack()}[delivery.message]


async def decide_all(batch):
    return [await decide(each) for each in batch]


@pytest.mark.slow
@pytest.mark.parametrize("batches", [False, True])
async def test_every_decoded_dead_letter_is_announced_with_its_cause(transport, batches):
    causes, bodies = {}, [b"raises", b"retries", b"gives up", b"\xff"]

    async def announce(delivery, cause):
        causes[delivery.message] = cause.error_type, cause.reason[:11]
        await trio.lowlevel.checkpoint()
        raise OSError("the pager is down")

    async with transport as harness:
        harness.capabilities = attrs.evolve(harness.capabilities, patience=60)
        context = CheckContext(harness, "announce")
        name, dead, broker = await context.stored(*bodies, b"works"), await context.queue(), harness.broker()
        policy = Policy(max_attempts=5, dead_letter=dead, on_error=Retry())
        options = {"decode": bytes.decode, "policy": policy, "name": "q"}
        options |= {"on_dead_letter": announce, **({"size": 3} if batches else {})}
        kind, handler = (BatchSubscription, decide_all) if batches else (Subscription, decide)
        letters = Recorder(context)
        async with open_runtime(
            kind(harness.source(broker, name), handler, **options), context.subscription(broker, dead, letters)
        ) as runtime:
            await runtime.wait_for("q", acked=1, dead_lettered=4, within=PATIENCE)
            await letters.sees(*bodies)
    assert causes == {
        "raises": ("KeyError", "'no custome"),
        "retries": ("", "the handler"),
        "gives up": ("", "unwanted"),
    }


@pytest.mark.parametrize("grace", [5, 60])
async def test_a_call_that_hangs_ends_at_its_limit_or_leaves_the_message_for_another_call(
    autojump_clock, caplog, grace
):
    broker, called = MemoryBroker(), trio.Event()
    broker.fill("jobs", [b"gives up"])

    async def hang(_delivery, _cause):
        called.set()
        await trio.sleep_forever()

    source = broker.queue("jobs", lease=3)
    async with open_runtime(
        Subscription(source, decide, decode=bytes.decode, policy=POLICY, on_dead_letter=hang), grace=grace
    ):
        await called.wait()
    assert (len(broker.ready("dead")), [each.attempt for each in broker.store("jobs").ready()]) == (
        (1, []) if grace > 30 else (0, [1])
    )
    assert ("cancelled after 30 s" in caplog.text) == (grace > 30)


@pytest.mark.parametrize("function", [print, decide, "notify"])
def test_an_unsuitable_function_is_refused(function):
    with pytest.raises(TypeError, match=r"async function of \(delivery, cause\)"):
        Subscription(MemoryBroker().queue("jobs"), decide, on_dead_letter=function)


async def test_an_error_during_its_cancellation_does_not_stop_the_runtime(autojump_clock, caplog):
    broker = MemoryBroker()
    broker.fill("q", [b"gives up"])
    called = trio.Event()

    async def keep_connection():
        try:
            await trio.sleep_forever()
        finally:
            raise OSError("the pager did not close")

    async def announce(delivery, cause):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_connection)
            called.set()
            await trio.sleep_forever()

    subscription = Subscription(broker.queue("q"), decide, decode=bytes.decode, policy=POLICY, on_dead_letter=announce)
    async with open_runtime(subscription, grace=1) as runtime:
        await called.wait()

    assert runtime.ledger("q").unsettled == 1
    assert "the pager did not close" in caplog.text
