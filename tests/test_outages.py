"""On every transport, an outage behind a breaker and a bad message in a batch dead-letter nothing that is healthy.

An outage here lasts for a number of calls instead of a time. That number exceeds a quorum queue's delivery limit.
"""

from collections import Counter

import attrs
import pytest
import trio

from actors import BatchSubscription, Subscription, open_runtime
from actors.events import Degraded, Recorded
from links.abc import SettlementMode
from links.testing.conformance.runner import CheckContext, Recorder
from settlement import Breaker, Policy, RetryAfter
from settlement.ledger import Ended, FinalStatus
from tests.support.every_transport import ArtemisHarness, embedded_pubsub, stack, transport
from tests.support.waiting import PATIENCE

__all__ = ["stack", "transport"]

pytestmark = pytest.mark.slow

OUTAGE = 30
"""The calls that fail."""


@attrs.define
class Service:
    down_for: int
    calls: list = attrs.Factory(list)
    done: list = attrs.Factory(list)
    lost_locks: list = attrs.Factory(list)
    """The bodies of the messages that lost their locks after they were done, and so may be handled again.

    Settling part of a batch unlocks its other rows for a moment, in which another claim can take them.
    """

    async def handle(self, delivery):
        await self.handle_batch([delivery])

    async def handle_batch(self, batch):
        await trio.lowlevel.checkpoint()
        self.calls.append([(each.body, each.attempt) for each in batch])
        if len(self.calls) <= self.down_for or any(each.body.startswith(b"bad") for each in batch):
            raise ConnectionError
        self.done += [each.body for each in batch]

    def note_lost_locks(self, event):
        # A delivery that loses its lock is superseded if its ack was already submitted, and unsettled otherwise.
        # The ledger's totals would excuse too much, because they do not say which messages were done.
        match event:
            case Recorded("q", Ended(FinalStatus.SUPERSEDED | FinalStatus.UNSETTLED), deliveries):
                self.lost_locks += [each.body for each in deliveries if each.body in self.done]

    def last_attempt(self, *bodies):
        return max(attempt for call in self.calls for body, attempt in call if body in bodies)


async def consume(transport, bodies, service, *, size=1, observer=None, **options):
    """Run until each message is acknowledged or dead-lettered, and return the bodies of the dead letters."""
    async with transport as harness:
        harness.capabilities = attrs.evolve(harness.capabilities, patience=PATIENCE)
        context = CheckContext(harness, "outage")
        name, dead, broker = await context.stored(*bodies), await context.queue(), harness.broker()
        options |= {"name": "q", "policy": Policy(max_attempts=5, dead_letter=dead, on_error=RetryAfter(0.05))}
        source = harness.source(broker, name)
        if size == 1:
            subscription = Subscription(source, service.handle, **options)
        else:
            subscription = BatchSubscription(source, service.handle_batch, size=size, wait=0.1, **options)
        dead_letters = Recorder(context)
        if isinstance(harness, ArtemisHarness):  # its limit is 10, and it takes a second to end each probe's session
            service.down_for = min(service.down_for, 16)
        subscriptions = [subscription, context.subscription(broker, dead, dead_letters)]
        observers = [service.note_lost_locks] if source.settles is SettlementMode.ALONE else []
        observers += [observer] if observer else []
        async with open_runtime(*subscriptions, observers=observers) as runtime:
            await runtime.wait_for("q", acked=len(bodies) - bodies.count(b"bad"), within=PATIENCE)
            await dead_letters.sees(*[b"bad"] * bodies.count(b"bad"))
        assert runtime.statistics()["q"].restarts == 0
        await context.remains(name)
        return dead_letters.bodies


def breaker():
    return Breaker(on=ConnectionError, wait=0.02, max_wait=0.04)


@pytest.mark.costly
async def test_an_outage_dead_letters_only_the_bad_message(transport):
    healthy, service = [b"%d" % n for n in range(40)], Service(OUTAGE)
    assert await consume(transport, [b"bad", *healthy], service, concurrency=4, breaker=breaker()) == [b"bad"]
    assert sorted(service.done) == sorted(healthy)
    assert service.last_attempt(*healthy) <= 3, "one failure, and one release where the broker counts that"
    assert service.last_attempt(b"bad") >= 5


@pytest.mark.costly
async def test_probes_use_no_attempts_of_the_only_two_messages(transport):
    service = Service(OUTAGE + 15)
    assert await consume(transport, [b"a", b"b"], service, breaker=breaker()) == []
    assert service.last_attempt(b"a", b"b") <= 3


async def test_the_only_message_neither_opens_the_breaker_nor_uses_its_attempts(transport):
    service, events = Service(12), []
    assert await consume(transport, [b"a"], service, breaker=breaker(), observer=events.append) == []
    assert service.last_attempt(b"a") <= 2
    assert not any(isinstance(event, Degraded) for event in events)


@pytest.mark.costly
async def test_long_rounds_of_probes_use_no_attempts(transport):
    healthy, service = [b"%d" % n for n in range(40)], Service(OUTAGE)
    assert await consume(transport, healthy, service, breaker=Breaker(ConnectionError, wait=0.02, max_wait=1)) == []
    assert sorted(service.done) == sorted(healthy)
    assert service.last_attempt(*healthy) <= 3


@pytest.mark.pubsub
@pytest.mark.servers
async def test_probes_get_past_more_bad_messages_than_pubsub_has_prefetched():
    service = Service(0)
    async with embedded_pubsub() as harness:
        name = await CheckContext(harness, "outage").stored(*(b"bad %d" % n for n in range(20)), b"good")
        source, rounds = harness.source(harness.broker(), name), Breaker(ConnectionError, wait=0.02, max_wait=1)
        async with open_runtime(Subscription(source, service.handle, name="q", breaker=rounds)) as runtime:
            await runtime.wait_for("q", acked=1, within=PATIENCE)
    assert service.done == [b"good"]


@pytest.mark.parametrize("outage", [0, 10])
async def test_a_bad_message_does_not_fail_its_batch(transport, outage):
    healthy, service = [b"%d" % n for n in range(19)], Service(outage)
    bodies, options = [*healthy[:2], b"bad", *healthy[2:]], {}
    if outage:  # If the bad message is the last to fail, no success exposes it, and only the patience ends its retries.
        options["breaker"] = Breaker(on=ConnectionError, wait=0.02, max_wait=0.04, patience=10)
    assert await consume(transport, bodies, service, size=5, concurrency=2, isolate_failures=True, **options) == [
        b"bad"
    ]
    assert set(service.done) == set(healthy)
    assert Counter(service.done) <= Counter(healthy + service.lost_locks)
    assert service.last_attempt(*healthy) <= (3 if outage else 1)
