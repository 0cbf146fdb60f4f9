"""On every transport, `serial_by` handles each key in order and different keys concurrently."""

from collections import defaultdict

import attrs
import pytest
import trio

from actors import Subscription, open_runtime
from links.abc import SettlementMode
from links.testing.conformance.runner import CheckContext
from settlement import Drop, Policy, RetryAfter
from tests.support.every_transport import embedded_pubsub, stack, transport
from tests.support.waiting import PATIENCE

__all__ = ["stack", "transport"]


@pytest.mark.slow
async def test_a_key_that_is_held_up_delays_only_its_own_messages(transport):
    """The first message of `a` ends only after all of `b`, one of which is delayed."""
    arrived, started, running = defaultdict(list), defaultdict(list), set()
    others_done, done = trio.Event(), set()

    def key_of(delivery):
        arrived[delivery.body[:1]].append(delivery.body)
        return delivery.body[:1]

    async def handle(delivery):
        key = delivery.body[:1]
        assert key not in running
        running.add(key)
        started[key].append(delivery.body)
        await trio.lowlevel.checkpoint()
        if key == b"a":
            await others_done.wait()
        running.remove(key)
        if delivery.body == b"b1" and started[key].count(b"b1") == 1:
            return RetryAfter(0.05)
        done.add(delivery.body)
        if len(done) == 4:
            others_done.set()
        return None

    async with transport as harness:
        harness.capabilities = attrs.evolve(harness.capabilities, patience=PATIENCE)
        context = CheckContext(harness, "ordering")
        name = await context.stored(*(b"%c%d" % (key, number) for key in b"ab" for number in range(4)))
        source = harness.source(harness.broker(), name)
        options = {"name": "q", "concurrency": 2, "serial_by": key_of, "policy": Policy(on_undecodable=RetryAfter(1))}
        if source.settles is SettlementMode.ALONE:
            with pytest.raises(ValueError, match="serial_by cannot be used with row locks or advisory locks"):
                Subscription(source, handle, **options)
            return
        async with open_runtime(Subscription(source, handle, **options)) as runtime:
            await runtime.wait_for("q", acked=8, within=PATIENCE)
        await context.remains(name)
    assert started == arrived


@pytest.mark.pubsub
@pytest.mark.servers
async def test_health_says_when_one_key_has_filled_the_prefetch_of_pubsub():
    async def handle(_delivery):
        await trio.sleep(0.05)

    async with embedded_pubsub() as harness:
        name = await CheckContext(harness, "ordering").stored(*[b"a"] * 150)
        options = {"concurrency": 2, "serial_by": type, "stuck_after": 0.5, "policy": Policy(on_undecodable=Drop())}
        async with open_runtime(Subscription(harness.source(harness.broker(), name), handle, **options)) as runtime:
            with trio.fail_after(PATIENCE):
                await runtime.wait_until(lambda: "Raise the source's limit" in str(runtime.health().problems))
