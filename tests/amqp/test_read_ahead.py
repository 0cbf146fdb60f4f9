"""On RabbitMQ, the credit of a job follows what its handlers consume, within what its queue allows."""

import uuid

import attrs
import pytest
import trio

from actors import connected, open_runtime
from actors.admin import depth
from links.abc import Settlement
from links.amqp import AmqpBroker
from links.amqp.engine.events import State
from settlement import Ack, Breaker, Hold, Policy, RetryAfter
from tests.support.amqp_fixtures import WAIT_TIMEOUT, backends, declare, never_lost
from tests.support.amqp_trace import BEGIN, DISPOSITION, FLOW, ReceiverTrace
from tests.support.job_queues import create, job
from tests.support.rabbitmq_fixtures import shapes

pytestmark = [pytest.mark.amqp, pytest.mark.servers]

SLOW_CREDIT = 2
HOARD = 3 * SLOW_CREDIT + 12
"""What a stalled handler may keep: the credit that is not worth taking back, and what the runtime has received."""


class Worker:
    """Handles numbered messages at once, except that it stalls at those in `stalls` until `resume`."""

    def __init__(self, rabbit, broker=None):
        self.broker = broker or AmqpBroker(rabbit.url)
        self.name = f"job-{uuid.uuid4().hex}"
        self.failures = set()
        rabbit.deletes(self.name, f"{self.name}.dead")
        self.stalls, self.seen, self.published = set(), [], 0
        self.stalled, self._resumed = trio.Event(), trio.Event()

    async def prepare(self, count, arguments=None, **options):
        await declare(self.broker, self.name, arguments or {})
        source = self.broker.queue(self.name, **options)
        self.subscription, self._publisher = job(self.broker, self.name, self._handle, source)
        await create(self.subscription)
        async with connected(self.broker):
            await self.publish(count)

    async def publish(self, count):
        await self._publisher.publish_many([b"%d" % (self.published + each) for each in range(count)])
        self.published += count

    async def _handle(self, delivery):
        self.seen.append((int(delivery.body), delivery.attempt))
        if int(delivery.body) in self.stalls:
            self.stalled.set()
            await self._resumed.wait()
        if int(delivery.body) in self.failures:
            raise ConnectionError

    def resume(self):
        self._resumed.set()
        self.stalled, self._resumed = trio.Event(), trio.Event()

    async def held(self):
        """Return how many messages the broker has given to the stalled handler's link, including the current one."""
        await self.stalled.wait()
        return self.published - (len(self.seen) - 1) - (await depth(self.subscription.source)).ready

    async def until_held(self, condition):
        with trio.fail_after(WAIT_TIMEOUT):
            while not condition(await self.held()):
                await trio.sleep(0.02)

    async def finish(self, runtime):
        self.resume()
        await runtime.wait_for(self.name, acked=self.published, within=WAIT_TIMEOUT)
        assert self.seen == [(number, 1) for number in range(self.published)]


@pytest.mark.parametrize(
    "rabbit", [("4.3", "quorum"), pytest.param(("4.3", "classic"), marks=pytest.mark.long)], ids="-".join, indirect=True
)
async def test_handlers_that_slow_down_give_the_surplus_back_in_order(rabbit):
    """The second stall comes while the queue still has messages that the first one released."""
    worker = Worker(rabbit)
    worker.stalls = {400, 480}
    await worker.prepare(1000)
    async with open_runtime(worker.subscription) as runtime:
        await worker.until_held(lambda held: held <= HOARD)
        worker.resume()
        await worker.until_held(lambda held: held <= HOARD)
        await worker.finish(runtime)
    assert runtime.ledger(worker.name).received == worker.published


@shapes("4.3", "quorum")
async def test_credit_that_a_burst_has_left_does_not_hoard_slow_messages(rabbit):
    worker = Worker(rabbit)
    worker.stalls = {200}
    await worker.prepare(200, delays=Hold(50))
    async with open_runtime(worker.subscription) as runtime:
        await runtime.wait_for(worker.name, acked=200, within=WAIT_TIMEOUT)
        await worker.publish(100)
        await worker.until_held(lambda held: held <= HOARD)
        await worker.finish(runtime)


def hold_writes_until_a_drain(backend, monkeypatch):
    """Make the broker read the next frames at once, as a busy one does. It then applies the drain after the others."""
    for wire in backend.wires:
        held = bytearray()

        async def send_all(data, held=held, send=wire.stream.send_all):
            held.extend(data)
            if any(flow.drain for flow in backend.trace(FLOW, ours=True)):
                await send(bytes(held))
                held.clear()

        monkeypatch.setattr(wire.stream, "send_all", send_all)


@backends("4.3-quorum")
@pytest.mark.parametrize("ending", ["drain", "pause", "breaker"])
@pytest.mark.parametrize("options", [{}, {"credit": 60}], ids=["reading ahead", "fixed credit"])
@pytest.mark.every_case
async def test_a_stop_returns_prefetched_messages_in_order_and_uncounted(backend, ending, options, monkeypatch):
    """The link has credit left, with which the queue would send it the first released messages again."""
    monkeypatch.setattr("settlement._prefetch.HORIZON", 1000)  # so that the handlers are quick on any machine
    monkeypatch.setattr("links.amqp.link.DRAIN_TIMEOUT", WAIT_TIMEOUT)
    worker = Worker(backend.rabbit, backend.broker())
    worker.stalls = {100}
    await worker.prepare(150, **options)
    subscription = worker.subscription
    if ending == "breaker":
        worker.failures = {100}
        breaker = Breaker(on=ConnectionError, after=1, wait=300)
        policy = attrs.evolve(subscription.policy, on_error=RetryAfter(300))
        subscription = attrs.evolve(subscription, breaker=breaker, policy=policy)
    async with connected(worker.broker), open_runtime(subscription) as runtime:
        await worker.until_held(lambda held: held == 50)
        hold_writes_until_a_drain(backend, monkeypatch)
        if ending != "breaker":
            getattr(runtime, ending)()
        worker.resume()
        await backend.until_ready(worker.name, 49)
    async with open_runtime(worker.subscription) as runtime:
        await runtime.wait_for(worker.name, acked=49, within=WAIT_TIMEOUT)
    frames = list(ReceiverTrace(backend.trace, backend.address(worker.name)))
    assert worker.seen == [(number, 1) for number in range(150)]
    drained = next(each for each in frames if each.code == FLOW and each.drain and not each.ours)
    released = next(each for each in frames if each.code == DISPOSITION and each.state[0] == State.RELEASED)
    assert frames.index(drained) < frames.index(released)


@shapes("4.3", "quorum")
@pytest.mark.parametrize(
    ("arguments", "options", "most"),
    [
        ({"x-max-length": 60, "x-overflow": "reject-publish"}, {}, 30),
        ({"x-max-length": 500}, {}, SLOW_CREDIT),
        ({"x-max-length": 500, "x-dead-letter-exchange": ""}, {}, SLOW_CREDIT),
        ({"x-max-length-bytes": 500_000, "x-overflow": "reject-publish"}, {}, SLOW_CREDIT),
        ({"x-expires": 600_000}, {}, SLOW_CREDIT),
        ({}, {"credit": 4}, 4),
    ],
    ids=str,
)
@pytest.mark.every_case
async def test_the_credit_keeps_to_the_limits_of_the_queue_and_the_source(rabbit, arguments, options, most):
    worker = Worker(rabbit)
    worker.stalls = {50}
    await worker.prepare(50, arguments, **options)
    async with open_runtime(worker.subscription) as runtime:
        await runtime.wait_for(worker.name, acked=50, within=WAIT_TIMEOUT)
        await worker.publish(50)
        assert await worker.held() <= most
        await worker.finish(runtime)


@backends("4.3-quorum")
async def test_no_reply_to_an_earlier_flow_can_confirm_a_settlement_whose_credit_is_postponed(backend):
    """After each disposition, the request either raises the link's limit or begins a session."""
    name, broker = await backend.queue(), backend.broker()
    queue = broker.job_queue(name, None)
    source = queue.source
    async with broker.connect(), source.attach("q", never_lost, 5, limit=source.limit(1)) as link:
        await queue.publisher.publish_many([b"x"] * 30)
        for _ in range(30):
            (received,) = await link.receive(1)
            await link.settle([Settlement(received, source.decide(Ack(), received.delivery, Policy()))])
            await link.proved()
            frames = backend.trace(DISPOSITION, FLOW, BEGIN, ours=True)
            last = max(index for index, each in enumerate(frames) if each.code == DISPOSITION)
            assert frames[-1].code == BEGIN or limit(frames[last:], frames[last]) > limit(frames[:last], frames[last])


def limit(frames, disposition):
    """Return the highest limit that these frames give to the link of a disposition."""
    flows = [each for each in frames if each.code == FLOW and each.channel == disposition.channel]
    return max((each.delivery_count + each.link_credit for each in flows if each.link_credit is not None), default=0)
