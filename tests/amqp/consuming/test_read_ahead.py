"""On RabbitMQ, the credit of a job follows what its handlers consume, within what its queue allows."""

import uuid

import attrs
import pytest
import trio

from actors import App, Job, connected, open_runtime
from actors.admin import depth
from links.abc import Settlement
from links.amqp import AmqpBroker
from links.amqp.consuming.holding import HeldDeliveries, HoldLimit
from links.amqp.engine.events import State
from links.amqp.engine.handles import Arrival
from settlement import Ack, Breaker, DeadLetter, FinalStatus, Hold, Policy, RetryAfter
from settlement.amqp import Kept
from settlement.plans import Plan
from settlement.prefetch import MIB
from tests.support.amqp_fixtures import declare, never_lost, on_brokers
from tests.support.amqp_trace import BEGIN, DISPOSITION, FLOW, ReceiverTrace
from tests.support.job_queues import create, job
from tests.support.rabbitmq_fixtures import shapes
from tests.support.waiting import PATIENCE, until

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

    async def publish(self, count, size=0):
        await self._publisher.publish_many([b"%*d" % (size, self.published + each) for each in range(count)])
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
        async def is_met():
            return condition(await self.held())

        await until(is_met)

    async def finish(self, runtime):
        self.resume()
        await runtime.wait_for(self.name, acked=self.published, within=PATIENCE)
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
        await runtime.wait_for(worker.name, acked=200, within=PATIENCE)
        await worker.publish(100)
        await worker.until_held(lambda held: held <= HOARD)
        await worker.finish(runtime)


@shapes("4.3", "quorum")
async def test_deploys_keep_the_order_while_the_queue_has_returned_messages(rabbit, monkeypatch):
    """The first worker has returned them itself. The second one finds them there."""
    monkeypatch.setattr("links.amqp.consuming.link.DRAIN_TIMEOUT", PATIENCE)
    worker = Worker(rabbit)
    worker.stalls = {60, 62}
    await worker.prepare(200)
    for _ in worker.stalls:
        async with open_runtime(worker.subscription) as runtime:
            await worker.until_held(lambda held: held <= HOARD)
            runtime.drain()
            worker.resume()
    remaining = worker.published - len(worker.seen)
    async with open_runtime(worker.subscription) as runtime:
        await runtime.wait_for(worker.name, acked=remaining, within=PATIENCE)
    assert worker.seen == [(number, 1) for number in range(worker.published)]


@shapes("4.3", "quorum")
async def test_failures_do_not_raise_the_credit(rabbit, monkeypatch):
    monkeypatch.setattr("settlement.prefetch.HORIZON", 1000)
    worker = Worker(rabbit)
    worker.failures = set(range(30))
    worker.stalls = {30}
    await worker.prepare(100)
    policy = attrs.evolve(worker.subscription.policy, on_error=RetryAfter(300))
    async with open_runtime(attrs.evolve(worker.subscription, policy=policy), grace=0) as runtime:
        await runtime.wait_for(worker.name, delayed=30, within=PATIENCE)
        assert await worker.held() <= SLOW_CREDIT


@on_brokers("4.3-quorum")
async def test_a_kept_message_is_not_given_back_with_the_surplus(backend):
    """Only the link knows its attempt."""
    name = await backend.queue()
    broker = backend.broker()
    queue = broker.job_queue(name, None)
    source = queue.source
    async with broker.connect(), source.attach("q", never_lost, 5, limit=source.limit(1)) as link:
        await queue.publisher.publish_many([b"%d" % number for number in range(100)])
        for _ in range(30):
            (received,) = await link.receive(1)
            await link.settle([Settlement(received, source.decide(Ack(), received.delivery, Policy()))])
        (kept,) = await link.receive(1)
        await link.settle([Settlement(kept, Plan(FinalStatus.RETRIED, Kept(0, counted=True)))])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(link.until_broken)
            await until(lambda: any(each.state[0] == State.RELEASED for each in backend.trace(DISPOSITION, ours=True)))
            (again,) = await link.receive(1)
            nursery.cancel_scope.cancel()
    assert again.delivery.body == kept.delivery.body
    assert again.delivery.attempt == 2


@shapes("4.3", "quorum")
async def test_credit_that_small_messages_have_earned_fetches_few_large_ones(rabbit, monkeypatch):
    fitting = 4
    monkeypatch.setattr("settlement.prefetch.HORIZON", 1000)
    monkeypatch.setattr("settlement.prefetch.MAX_BYTES", fitting * MIB)
    worker = Worker(rabbit)
    worker.stalls = {53}
    await worker.prepare(50)
    async with open_runtime(worker.subscription) as runtime:
        await runtime.wait_for(worker.name, acked=50, within=PATIENCE)
        await worker.publish(15, size=MIB)
        assert await worker.held() <= SLOW_CREDIT + fitting
        await worker.finish(runtime)


@shapes("4.3", "classic")
@pytest.mark.parametrize(("limit", "size"), [(1000, 1), (40, 50_000)], ids=["messages", "bytes"])
@pytest.mark.every_case
async def test_held_retries_let_other_jobs_pass_until_health_reports_their_limit(rabbit, limit, size, monkeypatch):
    monkeypatch.setattr("links.amqp.consuming.holding.MAX_BYTES", 2_000_000)
    broker = AmqpBroker(rabbit.url)
    hooks = Job(f"job-{uuid.uuid4().hex}", str)
    app = App(broker)
    rabbit.deletes(hooks.name, f"{hooks.name}.dead")
    await declare(broker, hooks.name, {"x-queue-type": "classic"})

    @app.handle(hooks)
    async def call(delivery):
        return Ack() if delivery.message == "healthy" else RetryAfter(300)

    async with app.open(create=True) as runtime:
        await app.publish_many(hooks, ["x" * size] * (limit - 1) + ["healthy"])
        await runtime.wait_for(hooks.name, acked=1, within=PATIENCE)
        assert not runtime.health().degraded
        await app.publish_many(hooks, ["x" * size] * 20)
        await until(lambda: "delays=Stored" in str(runtime.health()))
        assert (await depth(broker.queue(hooks.name))).ready >= 15


@pytest.mark.costly
@shapes("4.3", "classic")
@pytest.mark.parametrize("overflow", [{}, {"x-dead-letter-exchange": "amq.direct"}], ids=["discards", "moves"])
@pytest.mark.parametrize("limit", [{"x-max-length": 220}, {"x-max-length-bytes": 1_100_000}], ids=str)
async def test_a_replay_passes_more_through_a_bounded_queue_than_it_holds(rabbit, limit, overflow):
    broker = AmqpBroker(rabbit.url)
    hooks = Job(f"job-{uuid.uuid4().hex}", str)
    app = App(broker)
    rabbit.deletes(hooks.name, f"{hooks.name}.dead")
    await declare(broker, hooks.name, {"x-queue-type": "classic", **limit, **overflow})
    outcome = DeadLetter()

    @app.handle(hooks)
    async def call(delivery):
        return outcome

    async with app.open(create=True) as runtime:
        for total in (125, 250):
            await app.publish_many(hooks, ["x" * 5000] * 125)
            await runtime.wait_for(hooks.name, dead_lettered=total, within=PATIENCE)
        outcome = Ack()
        report = await app.dead_letters(hooks).replay()
        assert not report.incomplete
        await runtime.wait_for(hooks.name, acked=250, within=PATIENCE)


@shapes("4.3", "classic")
async def test_a_job_reports_that_its_own_hold_is_full(rabbit):
    broker = AmqpBroker(rabbit.url)
    name = f"job-{uuid.uuid4().hex}"
    hooks = Job(name, str, source=broker.queue(name, delays=Hold(2)))
    app = App(broker, grace=0.01)
    rabbit.deletes(name, f"{name}.dead")
    calls = []

    @app.handle(hooks, concurrency=2)
    async def call(delivery):
        calls.append(delivery)
        return RetryAfter(300)

    async with app.open(create=True) as runtime:
        await app.publish_many(hooks, ["x"] * 10)
        await until(lambda: "reached the limit of 2 messages" in str(runtime.health()))
    assert len(calls) < 10


def test_the_report_of_held_retries_does_not_flap_at_the_limit():
    reasons = []
    held = HeldDeliveries(lambda: HoldLimit(20, MIB), lambda _operation, reason: reasons.append(reason))
    arrivals = [Arrival(None, None, b"x", settled=False) for _ in range(20)]
    for arrival in arrivals * 2:
        held.discard(arrival)
        held.add(arrival)
    assert len(reasons) == 1
    for arrival in arrivals:
        held.discard(arrival)
    assert reasons[1:] == [None]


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


@on_brokers("4.3-quorum")
@pytest.mark.parametrize("ending", ["drain", "pause", "breaker"])
@pytest.mark.parametrize("options", [{}, {"credit": 60}], ids=["reading ahead", "fixed credit"])
@pytest.mark.every_case
async def test_a_stop_returns_prefetched_messages_in_order_and_uncounted(backend, ending, options, monkeypatch):
    """The link has credit left, with which the queue would send it the first released messages again."""
    monkeypatch.setattr("settlement.prefetch.HORIZON", 1000)  # so that the handlers are quick on any machine
    monkeypatch.setattr("links.amqp.consuming.link.DRAIN_TIMEOUT", PATIENCE)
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
        await runtime.wait_for(worker.name, acked=49, within=PATIENCE)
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
        await runtime.wait_for(worker.name, acked=50, within=PATIENCE)
        await worker.publish(50)
        assert await worker.held() <= most
        await worker.finish(runtime)


@on_brokers("4.3-quorum")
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
            assert has_unmistakable_request(backend)


@on_brokers("4.3-quorum")
async def test_no_reply_to_an_earlier_flow_can_confirm_a_settlement_whose_credit_was_granted_before(backend):
    """A subscription asks for further messages while a delivery waits for its retry copy."""
    name = await backend.queue()
    broker = backend.broker()
    source = broker.queue(name)
    async with broker.connect(), source.attach("q", never_lost, 5, limit=1) as link:
        await broker.publisher(name).publish_many([b"waits", b"next"])
        (waiting,) = await link.receive(1)
        await link.receive(1)
        await link.settle([Settlement(waiting, source.decide(Ack(), waiting.delivery, Policy()))])
        await link.proved()
        assert has_unmistakable_request(backend)


def has_unmistakable_request(backend):
    """Return whether the client has raised the link's limit or begun a session since its latest disposition."""
    frames = backend.trace(DISPOSITION, FLOW, BEGIN, ours=True)
    last = max(index for index, each in enumerate(frames) if each.code == DISPOSITION)
    return frames[-1].code == BEGIN or limit(frames[last:], frames[last]) > limit(frames[:last], frames[last])


def limit(frames, disposition):
    """Return the highest limit that these frames give to the link of a disposition."""
    flows = [each for each in frames if each.code == FLOW and each.channel == disposition.channel]
    return max((each.delivery_count + each.link_credit for each in flows if each.link_credit is not None), default=0)
