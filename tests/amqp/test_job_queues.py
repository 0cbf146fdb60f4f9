"""The queues of jobs on each broker, and what `trio-settlement create` makes there."""

import uuid

import proton
import pytest
import trio

from actors import Subscription, connected, open_runtime
from actors.admin import check, depth
from links.amqp import AmqpBroker, Topic
from links.errors import LinkRefused, PublishNotAccepted
from settlement import Ack, Copies, DeadLetter, Drop, Hold, Policy, Retry, RetryAfter
from tests.servers import activemq, broker_j, shared
from tests.support.amqp_fixtures import Handler, declare, raw_of, take
from tests.support.availability import skip_if_unavailable
from tests.support.job_queues import create, job
from tests.support.rabbitmq_fixtures import rabbit_of, shapes, version_marks
from tests.support.waiting import PATIENCE

pytestmark = [pytest.mark.amqp, pytest.mark.servers]


def case(server, *values):
    long = [pytest.mark.long] * (server in ("activemq", "broker-j"))
    return pytest.param(server, *values, marks=version_marks(server) if server[0].isdigit() else long)


def on(*servers):
    return pytest.mark.parametrize("server", [case(each) for each in servers])


@pytest.fixture
def name():
    return f"job-{uuid.uuid4().hex}"


@pytest.fixture
def url(server, name):
    if not server[0].isdigit():
        with skip_if_unavailable(server):
            addresses = shared.addresses(server)
        yield addresses[0]
        return
    with rabbit_of(server, "quorum") as rabbit:
        rabbit.deletes(name, f"{name}.dead")
        yield rabbit.url


@pytest.fixture
def broker(url):
    return AmqpBroker(url)


@pytest.mark.parametrize(
    ("server", "existing", "kept_by"),
    [
        case("4.3", None, "broker"),
        case("4.3", {"x-max-length": 500, "x-overflow": "reject-publish"}, "broker"),
        case("4.3", {"x-max-length": 500}, "worker"),
        case("4.3", {"x-max-length-bytes": 500_000}, "worker"),
        case("4.3", {"x-queue-type": "classic"}, "worker"),
        case("4.2", None, "worker"),
        case("4.0", None, "worker"),
        case("artemis", None, "broker"),
        case("artemis", {"ring-size": 500}, "worker"),
        case("artemis", {"last-value-key": "sku"}, "worker"),
        case("activemq", None, "broker"),
    ],
    ids=str,
)
@pytest.mark.every_case
async def test_the_broker_keeps_a_delayed_message_where_that_is_safe(broker, name, existing, kept_by):
    """A worker keeps it unsettled, and does not stop for that: ten are more than the credit of one handler."""
    delayed = [b"%d" % number for number in range(10)]
    handler = Handler({body: [RetryAfter(500)] for body in delayed})
    subscription, publisher = job(broker, name, handler)
    if existing is not None:
        await declare(broker, name, existing)
    await create(subscription)
    if existing is None:
        assert await check(subscription) == []
    async with open_runtime(subscription):
        for body in delayed:
            await publisher.publish(body)
        await handler.has(*delayed)
    async with connected(broker):
        await publisher.publish(b"last")
        expected = [b"last"] if kept_by == "broker" else [*delayed, b"last"]
        assert sorted(each.body for each in await take(broker, name, len(expected))) == expected


@on("4.3")
async def test_a_worker_that_holds_no_delays_leaves_the_backlog_to_others(broker, name):
    started = trio.Event()

    async def busy(_delivery):
        started.set()
        await finish.wait()

    finish = trio.Event()
    subscription, publisher = job(broker, name, busy)
    await create(subscription)
    async with open_runtime(subscription):
        for _ in range(10):
            await publisher.publish(b"work")
        await started.wait()
        ready = (await depth(subscription.source)).ready
        finish.set()
    assert ready == 8


@on("artemis")
@pytest.mark.parametrize("durable", [True, False])
async def test_messages_and_retry_copies_are_durable_unless_that_is_declined(url, name, durable):
    broker, handler = AmqpBroker(url, durable=durable), Handler({b"foreign": [RetryAfter(0.01)]})
    subscription, publisher = job(broker, name, handler)
    async with open_runtime(subscription), connected(other := AmqpBroker(url, durable=False)):
        await publisher.publish(b"ours")
        await other.publisher(name).publish(b"foreign")
        await handler.has(b"ours", b"foreign", b"foreign")
    for delivery in (*handler.of(b"ours"), handler.of(b"foreign")[1]):
        message = proton.Message()
        message.decode(raw_of(delivery))
        assert message.durable is durable


@on("4.3")
async def test_a_dropped_job_is_no_dead_letter(broker, name):
    subscription, publisher = job(broker, name, Handler({b"spam": [Drop()]}))
    await create(subscription)
    async with open_runtime(subscription) as runtime:
        await publisher.publish(b"spam")
        await runtime.wait_for(name, dropped=1, within=PATIENCE)
    plain = Subscription(broker.queue(name, delays=Hold(1)), Handler({b"rejected": [Drop()]}))
    async with open_runtime(plain):
        await publisher.publish(b"rejected")
        assert [each.body for each in await take(broker, f"{name}.dead", 1)] == [b"rejected"]


@on("4.3")
async def test_a_job_keeps_the_options_of_its_own_source(broker, name):
    for delays, warns in (({}, False), ({"delays": Hold(1, max_delay=0.01)}, True)):
        subscription, publisher = job(broker, name, handler := Handler(), broker.queue(name, credit=1, **delays))
        await create(subscription)
        assert ["raise Hold(max_delay" in each.text for each in await check(subscription)] == [True] * warns
        async with open_runtime(subscription):
            await publisher.publish(b"one")
            await handler.has(b"one")
            plan = subscription.source.decide(RetryAfter(1), handler.deliveries[0], subscription.policy)
        assert (plan.notice is not None) == warns


@on("4.3", "4.0")
@pytest.mark.parametrize("missing", ["", ".dead"])
async def test_a_missing_queue_ends_the_start_up_and_is_not_created(broker, name, missing):
    subscription, _ = job(broker, name, Handler())
    await declare(broker, name if missing else f"{name}.dead", {"x-delivery-limit": -1})
    for _ in range(2):
        with pytest.raises(LinkRefused, match=f"'{name}{missing}'.*trio-settlement create"):
            async with open_runtime(subscription):
                pass


@on("artemis")
async def test_a_job_needs_no_permission_to_manage_artemis(broker, url, name, caplog):
    subscription, _ = job(AmqpBroker(url.replace("guest:", "reader:")), name, handler := Handler())
    async with open_runtime(subscription), connected(broker):
        await job(broker, name, handler)[1].publish(b"one")
        await handler.has(b"one")
    assert not [each for each in caplog.records if each.levelname == "WARNING"]


# --- create


@on("4.3", "4.2", "4.0")
async def test_rabbitmq_gives_up_only_after_the_library_and_keeps_the_message(broker, name):
    await create(job(broker, name, Handler(), max_attempts=25)[0])
    handler = Handler({b"poison": [Retry()] * 100})
    async with open_runtime(Subscription(broker.queue(name, delays=Hold(1)), handler)):
        await broker.publisher(name).publish(b"poison")
        assert [each.body for each in await take(broker, f"{name}.dead", 1)] == [b"poison"]
        async with broker.management() as client:
            assert (await client.queue(f"{name}.dead")).delivery_limit is None
    assert len(handler.deliveries) > 25


@on("4.3", "4.0")
@pytest.mark.parametrize("dead_letter", [None, "name", "publisher"])
async def test_the_queue_of_a_plain_subscription_neither_loses_nor_multiplies_copies(broker, name, dead_letter, caplog):
    to = {None: None, "name": f"{name}.dead", "publisher": broker.publisher(f"{name}.dead")}[dead_letter]
    handler = Handler({b"late": [RetryAfter(0.01)], b"bad": [DeadLetter() if to else Ack()]})
    policy = Policy(max_attempts=5 if to else None, dead_letter=to, on_undecodable=Drop())
    subscription = Subscription(broker.queue(name, delays=Copies()), handler, policy=policy)
    assert await create(subscription) == [("queue", f"{name}.dead")] * bool(to) + [("queue", name)]
    async with open_runtime(subscription):
        assert not [each for each in caplog.records if each.levelname == "WARNING"]
        await broker.publisher(name).publish(b"late")
        await handler.has(b"late", b"late")
        if to:
            await broker.publisher(name).publish(b"bad")
            assert [each.body for each in await take(broker, f"{name}.dead", 1)] == [b"bad"]


@on("4.3", "4.0")
async def test_create_leaves_an_existing_queue_as_it_is(broker, name):
    await declare(broker, name, {"x-queue-type": "classic", "x-max-length": 7})
    async with connected(broker), broker.management() as client:
        await broker.publisher(name).publish(b"kept")
        before = await client.queue(name)
        for _ in range(2):
            await create(job(broker, name, Handler())[0])
        assert (await client.queue(name), await client.count(name)) == (before, 1)


@shapes("4.3", "quorum")
async def test_a_created_queue_refuses_messages_at_a_limit_that_only_a_policy_sets(rabbit, name):
    """A job cannot see that limit, and its `Native` delays would freeze a queue that drops its head."""
    rabbit.deletes(name, f"{name}.dead")
    await rabbit.put_policy(f"^{name}$", {"max-length": 2})
    subscription, publisher = job(broker := AmqpBroker(rabbit.url), name, Handler())
    await create(subscription)

    async def fill():
        for _ in range(100):  # the limit is not exact
            await publisher.publish(b"one")

    async with connected(broker):
        with pytest.raises(PublishNotAccepted, match="rejected"):
            await fill()


@on("artemis", "activemq")
async def test_activemq_creates_the_queues(broker, name, server):
    await create(job(broker, name, Handler())[0])
    assert all(activemq.exists(shared.addresses(server)[1], each) for each in (name, f"{name}.dead"))


@on("artemis")
async def test_create_does_not_guess_the_kind_of_an_artemis_address(broker, name):
    assert await create(Subscription(broker.topic(name), Handler())) == []
    assert broker.creations(broker.publisher(Topic(name)), None) == []
    subscription = Subscription(broker.queue(f"{name}-address::{name}"), Handler())
    with pytest.raises(ValueError, match="anycast or multicast; create it with the broker's own tools"):
        await create(subscription)
    await declare(broker, name, {"address": f"{name}-address"})
    await create(subscription)


@on("broker-j")
async def test_a_broker_that_creates_no_queues_says_so_and_then_carries_the_job(broker, name, server):
    handler = Handler({b"late": [RetryAfter(0.01)], b"spam": [Drop()]})
    subscription, publisher = job(broker, name, handler)
    with pytest.raises(ValueError, match="cannot be created from here"):
        await create(subscription)
    for each in (name, f"{name}.dead"):
        broker_j.Server(*shared.addresses(server)).declare(each)
    await create(subscription)
    assert await check(subscription) == []
    async with open_runtime(subscription) as runtime:
        await publisher.publish(b"spam")
        await publisher.publish(b"late")
        await runtime.wait_for(name, acked=1, within=PATIENCE)
    assert handler.bodies == [b"spam", b"late", b"late"]


@on("4.3")
async def test_create_warns_of_a_stream_that_has_a_needed_name(broker, name, caplog):
    await declare(broker, f"{name}.dead", {"x-queue-type": "stream"})
    await create(job(broker, name, Handler())[0])
    assert f"'{name}.dead' is a RabbitMQ stream" in caplog.text
