"""With its defaults, a source loses no message to a failure, a shutdown, or the broker's own delivery limit."""

import uuid
from contextlib import asynccontextmanager
from random import Random

import attrs
import pytest
import trio

pytest.importorskip("proton", reason="python-qpid-proton is not installed")

from actors import App, Job, Subscription, connected, open_runtime
from links.amqp import AT_MOST_ONCE, AmqpBroker, EmbeddedBroker, Topic
from links.amqp.publisher import Encoded
from settlement import Copies, Hold, Policy, Retry, RetryAfter, Scheduled
from settlement.policy import KEEP
from tests.faults.amqp_history import virtual_wall
from tests.servers import shared
from tests.support.amqp_fixtures import Handler, Hanging, take
from tests.support.availability import skip_if_unavailable
from tests.support.rabbitmq_fixtures import DEFAULT_VERSION, rabbit_of, version_marks
from tests.support.waiting import PATIENCE, until

pytestmark = pytest.mark.amqp

MALFORMED = b"\x00\x53\x75\xa0\x09x"
"""A message whose body is shorter than its size says, so that no copy of it can carry a header."""
BEYOND_THE_LIMIT = 25


@attrs.frozen
class Place:
    """A queue and its dead-letter queue, with the broker's default settings."""

    url: str
    reader_url: str
    """Logs in as a user who may not publish."""
    name: str
    dead: str


def on(*servers):
    marks = {each: [] if each == "artemis" else version_marks(each.partition("-")[0]) for each in servers}
    cases = [pytest.param(each, marks=[pytest.mark.servers, pytest.mark.every_case, *marks[each]]) for each in servers]
    return pytest.mark.parametrize("place", cases, indirect=True)


with_limits = on("4.3-quorum", "4.0-quorum", "artemis")
everywhere = on("4.3-quorum", "4.3-classic", "4.0-quorum", "4.0-classic", "artemis")


@pytest.fixture
async def place(request):
    if request.param == "artemis":
        with skip_if_unavailable("artemis"):
            url = shared.addresses("artemis")[0]
        name = f"queue-{uuid.uuid4().hex}"
        async with connected(broker := AmqpBroker(url)):
            await broker.publisher(name).check_access()
        yield Place(url, url.replace("guest:", "reader:"), name, f"{name}.dead")
        return
    with rabbit_of(*request.param.split("-")) as rabbit:
        reader = f"{rabbit.user}-reader"
        await rabbit.put_user(reader, reader, permission=f"^{rabbit.user}")  # which leaves out amq.default
        name = f"{rabbit.user}-orders"
        await rabbit.declare(name)
        await rabbit.declare(f"{name}.dead")
        yield Place(rabbit.url, rabbit.url.replace(rabbit.user, reader), name, f"{name}.dead")


@pytest.fixture
def short_keep():
    """Make an undecodable message return without the wait of a minute."""
    delay = KEEP.delay
    object.__setattr__(KEEP, "delay", 0.01)
    yield
    object.__setattr__(KEEP, "delay", delay)


async def publish(place, body=b"1"):
    async with connected(broker := AmqpBroker(place.url)):
        await broker.publisher(place.name).publish(body)


async def next_in(place, queue):
    async with connected(broker := AmqpBroker(place.url)):
        (delivery,) = await take(broker, queue, 1)
    return delivery


def warnings_in(caplog):
    return [each.getMessage() for each in caplog.records if each.levelname == "WARNING"]


def refuse(_):
    raise ValueError


# --- start-up


@on("4.3-quorum", "4.3-classic", "artemis")
@pytest.mark.parametrize("max_attempts", [None, 5, 30])
async def test_the_defaults_warn_only_of_retries_that_are_held_for_long(place, max_attempts, caplog, request):
    policy = Policy(max_attempts=max_attempts, dead_letter=max_attempts and place.dead)
    async with open_runtime(Subscription(AmqpBroker(place.url).queue(place.name), Handler(), policy=policy)):
        pass
    holds_long = max_attempts == 30 and "classic" in request.node.name
    assert ["held in the worker" in each for each in warnings_in(caplog)] == [True] * holds_long


@pytest.mark.servers
async def test_a_short_queue_is_not_refused():
    with rabbit_of(DEFAULT_VERSION, "classic") as rabbit:
        name, broker, handler = await rabbit.queue({"x-max-length": 5}), AmqpBroker(rabbit.url), Handler()
        async with open_runtime(Subscription(broker.queue(name), handler)):
            await broker.publisher(name).publish(b"1")
            await handler.has(b"1")


# --- delays


@on("4.3-quorum", "4.3-classic", "4.2-classic", "artemis")
async def test_a_delayed_retry_counts_without_a_retry_limit(place):
    await publish(place)
    handler = Handler({b"1": [RetryAfter(0.01)] * 2})
    async with open_runtime(Subscription(AmqpBroker(place.url).queue(place.name), handler)):
        await handler.has(b"1", b"1", b"1")
    assert [each.attempt for each in handler.deliveries] == [1, 2, 3]


@everywhere
async def test_a_retry_keeps_its_due_time_and_its_attempt_through_a_shutdown(place):
    handler = Handler({b"1": [RetryAfter(1.5)]})
    policy = Policy(max_attempts=3, dead_letter=place.dead)
    await publish(place)
    first, second = (Subscription(AmqpBroker(place.url).queue(place.name), handler, policy=policy) for _ in range(2))
    async with open_runtime(first) as runtime:
        await runtime.wait_for(place.name, delayed=1, within=PATIENCE)
    async with open_runtime(second):
        await handler.has(b"1", b"1")  # After a stall as long as the delay, the first runtime may have run the retry.
    assert [each.attempt for each in handler.deliveries] == [1, 2]
    assert handler.times[1] - handler.times[0] >= 1.45


@everywhere
@pytest.mark.parametrize("outcome", [Retry(), RetryAfter(0.01), RetryAfter(0.01, counted=False)], ids=str)
async def test_a_consumer_that_may_not_publish_still_retries(place, outcome):
    handler = Handler({b"1": [outcome] * BEYOND_THE_LIMIT})
    await publish(place)
    async with open_runtime(Subscription(AmqpBroker(place.reader_url).queue(place.name), handler)) as runtime:
        await runtime.wait_for(place.name, acked=1, within=PATIENCE)
    assert len(handler.deliveries) == BEYOND_THE_LIMIT + 1


# --- the broker's delivery limit


@with_limits
@pytest.mark.parametrize("action", [Retry(), RetryAfter(0.01)], ids=str)
async def test_a_job_gets_its_attempts_and_becomes_a_dead_letter(place, action):
    app, attempts = App(AmqpBroker(place.url)), []

    @app.handle(Job(place.name, int), max_attempts=BEYOND_THE_LIMIT, on_error=action)
    async def fail(delivery):
        attempts.append(delivery.attempt)
        raise ConnectionError

    await publish(place)
    async with app.open() as runtime:
        await runtime.wait_for(place.name, dead_lettered=1, within=PATIENCE)
    assert attempts == [*range(1, BEYOND_THE_LIMIT + 1)]
    assert (await next_in(place, place.dead)).body == b"1"


@on("4.3-quorum", "artemis")
async def test_lost_connections_do_not_reach_the_limit(place):
    handler = Hanging()
    policy = Policy(max_attempts=2 * BEYOND_THE_LIMIT, dead_letter=place.dead)
    await publish(place)
    for calls in range(1, BEYOND_THE_LIMIT + 1):
        broker = AmqpBroker(place.url)
        async with open_runtime(Subscription(broker.queue(place.name), handler, policy=policy), grace=0):
            await handler.has(*[b"1"] * calls)
            broker.connection.client.abort("as if the process had died")
    assert (await next_in(place, place.name)).body == b"1"


@everywhere
@pytest.mark.usefixtures("short_keep")
async def test_an_undecodable_message_outlasts_the_limit(place):
    await publish(place)
    source = AmqpBroker(place.url).queue(place.name)
    calls = []

    def decode(body):
        calls.append(body)
        raise ValueError

    async with open_runtime(Subscription(source, Handler(), decode=decode)):
        await until(lambda: len(calls) > BEYOND_THE_LIMIT)
    kept = await next_in(place, place.name)
    assert (kept.body, kept.attempt) == (b"1", 1)


# --- a lower retry limit


@on("4.3-quorum", "4.0-quorum", "artemis")
async def test_a_lower_retry_limit_gives_a_last_call(place):
    handler = Handler({b"1": [RetryAfter(0.01)] * 3 + [RetryAfter(0.5)]})
    await publish(place)
    for max_attempts, ending in ((10, {"delayed": 4}), (2, {"acked": 1})):
        policy = Policy(max_attempts=max_attempts, dead_letter=place.dead)
        source = AmqpBroker(place.url).queue(place.name)
        async with open_runtime(Subscription(source, handler, policy=policy)) as runtime:
            await runtime.wait_for(place.name, **ending, within=PATIENCE)
    assert [each.attempt for each in handler.deliveries] == [1, 2, 3, 4, 5]


# --- where a copy is no help


@asynccontextmanager
async def embedded(product=None, **options):
    server = EmbeddedBroker()
    if product is not None:
        server.settings = attrs.evolve(server.settings, properties={"product": product})
    with virtual_wall():
        async with server.running():
            yield server, AmqpBroker("amqp://localhost", connect=server.connect, **options)


@pytest.mark.parametrize("options", [{}, {"delays": Copies()}, {"settle": AT_MOST_ONCE}], ids=str)
@pytest.mark.parametrize("product", [None, "Another broker"])
async def test_the_subscribers_of_a_topic_do_not_multiply_an_undecodable_message(autojump_clock, options, product):
    async with embedded(product) as (_, broker):
        both = [Subscription(broker.topic("news", **options), Handler(), decode=refuse, name=name) for name in "ab"]
        async with open_runtime(*both) as runtime:
            await broker.publisher(Topic("news")).publish(b"1")
            await trio.sleep(5.5 * KEEP.delay)
            expected = 1 if "settle" in options else 6
            assert [runtime.ledger(name).received for name in "ab"] == [expected] * 2


async def test_the_retries_of_a_topic_stay_with_their_subscriber(autojump_clock):
    failing, other = Handler({b"1": [Retry(), RetryAfter(1), Retry()]}), Handler()
    policy = Policy(max_attempts=3, dead_letter="dead")
    async with (
        embedded(durable=False) as (_, broker),  # Such a message has no delivery count.
        open_runtime(
            Subscription(broker.topic("news"), failing, policy=policy, name="failing"),
            Subscription(broker.topic("news"), other, name="other"),
        ) as runtime,
    ):
        await broker.publisher(Topic("news")).publish(b"1")
        await runtime.wait_for("failing", dead_lettered=1, within=PATIENCE)
    assert ([each.attempt for each in failing.deliveries], other.bodies) == ([1, 2, 3], [b"1"])


@pytest.mark.parametrize("product", [None, "Another broker"])
async def test_a_malformed_message_returns_without_using_a_delivery(autojump_clock, product):
    async with embedded(product) as (_, broker):
        async with open_runtime(Subscription(broker.queue("orders"), Handler())) as runtime:
            await broker.publisher("orders").send(Encoded(MALFORMED))
            await trio.sleep(5.5 * KEEP.delay)
            assert runtime.ledger("orders").received == 6
        async with connected(broker):
            (kept,) = await take(broker, "orders", 1)
    assert kept.attempt == 1


# --- faults


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("delays", [None, Hold(3), Scheduled("x-opt-delivery-delay")], ids=str)
async def test_every_message_ends_through_lost_connections_and_shutdowns(autojump_clock, delays, seed):
    rng, handled = Random(seed), set()  # noqa: S311
    bodies = {b"%d" % number for number in range(20)}

    async def handle(delivery):
        await trio.sleep(rng.uniform(0, 1))
        outcome = rng.choice([None, Retry(), RetryAfter(5), RetryAfter(5), RetryAfter(2, counted=False)])
        if outcome is None:
            handled.add(delivery.body)
        return outcome

    async with embedded(durable=bool(seed % 2)) as (server, broker):
        async with connected(broker):
            for body in sorted(bodies):
                await broker.publisher("orders").publish(body)
        policy = Policy(max_attempts=5, dead_letter="dead")
        subscription = Subscription(broker.queue("orders", delays=delays), handle, policy=policy, concurrency=3)
        for _ in range(8):
            async with open_runtime(subscription, grace=rng.choice([0, 5])):
                await trio.sleep(rng.uniform(0, 3))
                if rng.random() < 0.5:
                    server.peers[-1].sever()
                    await trio.sleep(rng.uniform(0, 1))
        async with open_runtime(subscription):
            await trio.sleep(300)
        assert (len(server.ready("orders")), server.delayed("orders")) == (0, 0)
        assert handled | {each.body for each in server.ready("dead")} == bodies
