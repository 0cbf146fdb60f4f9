"""A consumer empties its queue without publishing to it, and respects the settings by which a queue loses messages."""

import json
import uuid
from contextlib import suppress
from urllib.parse import urlsplit

import pytest
import trio

from actors import Subscription, connected, open_runtime
from actors.admin import DeadLetters
from links.amqp import AmqpBroker
from links.amqp.vendors.artemis import ArtemisManagement, artemis_management
from links.errors import LinkBroken, LinkRefused, PublishNotAccepted
from settlement import Breaker, Copies, DeadLetter, Hold, Native, Policy, Retry, RetryAfter, Scheduled
from tests.servers import rabbitmq, shared
from tests.support.amqp_fixtures import Handler, declare, take
from tests.support.availability import skip_if_unavailable
from tests.support.faulty_network import faulty_network
from tests.support.job_queues import job
from tests.support.rabbitmq_fixtures import DEFAULT_VERSION, shapes
from tests.support.waiting import PATIENCE, until

pytestmark = [pytest.mark.amqp, pytest.mark.servers]

FREE = RetryAfter(0.01, counted=False)
SCHEDULED = Scheduled("x-opt-delivery-delay")


def three_attempts(dead_letter):
    return Policy(max_attempts=3, dead_letter=dead_letter)


def failing():
    """Return a handler with every kind of retry, and the attempts that it must see under a retry limit of 3."""
    script = {b"bad": [Retry()] * 3, b"free": [FREE] * 3, b"late": [RetryAfter(0.01)] * 2, b"good": []}
    return Handler(script), {b"bad": [1, 2, 3], b"free": [1, 1, 1, 1], b"late": [1, 2, 3], b"good": [1]}


def attempts(handler):
    return {body: [each.attempt for each in handler.of(body)] for body in handler.bodies if body != b"filler"}


async def full_queue(rabbit, broker, bodies):
    """Return a queue with these messages that refuses all others, as if a producer took every free place."""
    name = await rabbit.queue({"x-overflow": "reject-publish"})
    for body in bodies:
        await broker.publisher(name).publish(body)
    await rabbit.put_policy(f"^{name}$", {"max-length": 0})
    with suppress(PublishNotAccepted), trio.fail_after(PATIENCE):
        while True:
            await broker.publisher(name).publish(b"filler")
    return name


@shapes(kind="classic")
@pytest.mark.parametrize("delays", [Hold(5), Copies(), SCHEDULED], ids=lambda each: type(each).__name__)
@pytest.mark.every_case
async def test_retries_need_no_room_in_the_queue(rabbit, delays, caplog):
    broker, (handler, expected) = AmqpBroker(rabbit.url, durable=True), failing()
    async with connected(broker):
        name, policy = (
            await full_queue(rabbit, broker, expected),
            three_attempts(await rabbit.queue()),
        )
        source = broker.queue(name, delays=delays, credit=1, count="copies")
        async with open_runtime(Subscription(source, handler, policy=policy)) as runtime:
            await handler.has(*(body for body, each in expected.items() for _ in each))
            await runtime.wait_for(name, dead_lettered=1, within=PATIENCE)
    assert attempts(handler) == expected
    assert "copies cannot be published" in caplog.text


@shapes("4.3", "classic")
async def test_a_breaker_gets_past_a_bad_message_at_the_head_of_a_full_queue(rabbit):
    broker, handled, calls = AmqpBroker(rabbit.url, durable=True), set(), []

    async def ship(delivery):
        calls.append(delivery.body)
        if len(calls) < 8 or delivery.body == b"bad":
            raise ConnectionError
        handled.add(delivery.body)

    healthy = {b"%d" % number for number in range(5)}
    async with connected(broker):
        name, policy = (
            await full_queue(rabbit, broker, [b"bad", *healthy]),
            three_attempts(await rabbit.queue()),
        )
        source, breaker = broker.queue(name, delays=Hold(1)), Breaker(ConnectionError, after=2, wait=0.02, max_wait=0.5)
        async with open_runtime(Subscription(source, ship, policy=policy, breaker=breaker)):
            await until(lambda: handled >= healthy)


@pytest.fixture(scope="module")
def own_node():
    with skip_if_unavailable("RabbitMQ"), rabbitmq.running_server(DEFAULT_VERSION) as server:
        yield server


@pytest.mark.long
@pytest.mark.parametrize("delays", [Native(), Hold(1), Copies()], ids=lambda each: type(each).__name__)
async def test_a_consumer_that_starts_during_an_alarm_empties_its_queue(own_node, delays):
    if isinstance(delays, Native) and DEFAULT_VERSION != "4.3":
        pytest.skip("needs RabbitMQ 4.3")
    name, broker, (handler, expected) = uuid.uuid4().hex, AmqpBroker(own_node.url, durable=True), failing()
    for each in (name, f"{name}.dead"):
        await declare(broker, each, {"x-delivery-limit": -1})
    async with connected(broker):
        for body in (b"bad", b"free", b"late", b"good"):
            await broker.publisher(name).publish(body)
    await trio.to_thread.run_sync(lambda: own_node.set_alarm(on=True))
    source, policy = broker.queue(name, delays=delays, credit=1), three_attempts(f"{name}.dead")
    async with open_runtime(Subscription(source, handler, policy=policy)) as runtime:
        try:
            await runtime.wait_for(name, acked=3, within=PATIENCE)
            await handler.has(b"bad", b"bad", b"bad")
            await until(lambda: "alarm" in str(runtime.health().problems))
        finally:
            with trio.move_on_after(PATIENCE, shield=True):
                await trio.to_thread.run_sync(lambda: own_node.set_alarm(on=False))
        await runtime.wait_for(name, dead_lettered=1, within=PATIENCE)
        await until(lambda: not runtime.health().problems)
    assert attempts(handler) == expected


@shapes("4.3", "quorum")
async def test_restarts_during_which_a_dead_letter_cannot_be_published_look_like_no_crash(rabbit):
    name, broker = await rabbit.queue(), AmqpBroker(rabbit.url, durable=True)
    handler, dead = Handler({b"m": [Retry()] * 4}), f"{name}.dead"
    policy = Policy(max_attempts=1, dead_letter=dead, record_failure=True)
    subscription = Subscription(broker.queue(name, delays=Hold(1)), handler, policy=policy)
    async with connected(broker):
        await broker.publisher(name).publish(b"m")
        for restart in range(1, 4):
            async with open_runtime(subscription, grace=0) as runtime:
                await handler.has(*[b"m"] * restart)
                await until(lambda: "publishing to" in str(runtime.health().problems))
        await rabbit.declare(dead)
        async with open_runtime(subscription):
            (letter,) = await take(broker, dead, 1)
    assert attempts(handler) == {b"m": [1] * 4}
    assert b"HandlerCrashed" not in b"".join(letter.headers.values())


@shapes("4.3", "quorum")
@pytest.mark.parametrize("limit", ["x-max-length", "x-max-length-bytes"])
async def test_a_queue_that_drops_its_head_gets_no_native_delay(rabbit, limit, caplog):
    """The limit is never reached here, because that would freeze the shared node if the library did ask for a delay."""
    name, broker = await rabbit.queue({limit: 10_000}), AmqpBroker(rabbit.url, durable=True)
    handler = Handler({b"m": [RetryAfter(0.01), RetryAfter(500)]})
    async with connected(broker):
        async with open_runtime(Subscription(broker.queue(name, delays=Native()), handler)) as runtime:
            await broker.publisher(name).publish(b"m")
            await runtime.wait_for(name, delayed=2, within=PATIENCE)
        assert [each.body for each in await take(broker, name, 1)] == [b"m"]
    assert attempts(handler) == {b"m": [1, 2]}
    assert "cannot have Native delays" in caplog.text


@shapes("4.3", "quorum")
@pytest.mark.parametrize(
    ("delays", "limit"),
    [
        *((each, {"x-max-length": 10}) for each in (Native(), Hold(2), Copies(), "job")),
        *((each, {"x-max-length-bytes": 12_000}) for each in (Native(), "job")),
    ],
    ids=str,
)
@pytest.mark.every_case
async def test_more_retries_than_a_queue_may_hold_survive_a_shutdown(rabbit, delays, limit, caplog):
    """The producer never fills the queue, so only the retries could."""
    name, broker = await rabbit.queue(limit), AmqpBroker(rabbit.url, durable=True)
    await rabbit.declare(dead := f"{name}.dead")
    bodies = [b"%1000d" % number for number in range(20)]
    handler = Handler({body: [RetryAfter(500)] * 3 for body in bodies})
    if delays == "job":
        subscription, _ = job(broker, name, handler, max_attempts=3)
    else:
        subscription = Subscription(broker.queue(name, delays=delays), handler, policy=three_attempts(dead))
    async with connected(broker):
        async with open_runtime(subscription, grace=0) as runtime:
            for body in bodies:
                await broker.publisher(name).publish(body)
                await handler.has(body)
            await runtime.wait_for(name, dead_lettered=15, within=PATIENCE)
            assert "do not wait" in str(runtime.health().problems)
        left = [*await take(broker, name, 5), *await take(broker, dead, 15)]
    assert sorted(each.body for each in left) == bodies
    assert [len(handler.of(body)) for body in bodies] == [1] * 5 + [3] * 15
    assert "Hold" not in caplog.text


@shapes("4.3", "quorum")
@pytest.mark.parametrize("delays", [Native(), Hold(11)], ids=lambda each: type(each).__name__)
async def test_retries_that_could_overflow_a_queue_need_a_dead_letter_queue(rabbit, delays):
    source = AmqpBroker(rabbit.url).queue(await rabbit.queue({"x-max-length": 10}), delays=delays)
    with pytest.raises(LinkRefused, match=r"x-max-length 10.*set max_attempts and dead_letter"):
        async with open_runtime(Subscription(source, Handler())):
            pass


async def assert_a_pause_stays_attached(url, name):
    """It does so also after the loss of its connection, but then takes no messages until the resume."""
    server = urlsplit(url)
    async with faulty_network(server.hostname, server.port) as network:
        source = AmqpBroker(network.url(url), durable=True).queue(name, delays=Hold(1))
        async with open_runtime(Subscription(source, handler := Handler())) as runtime:
            runtime.pause()
            await until(lambda: runtime.statistics()[name].state == "paused")
            assert runtime.statistics()[name].attached
            network.cut()
            await until(lambda: (now := runtime.statistics()[name]).restarts == 1 and now.state == "paused")
            assert runtime.statistics()[name].attached
            await source.broker.publisher(name).publish(b"m")
            assert runtime.ledger(name).received == 0
            runtime.resume()
            await runtime.wait_for(name, acked=1, within=PATIENCE)
    assert attempts(handler) == {b"m": [1]}


@shapes("4.3", "quorum")
async def test_a_pause_lets_no_queue_expire(rabbit):
    await assert_a_pause_stays_attached(rabbit.url, await rabbit.queue({"x-expires": 600_000}))


@shapes("4.3", "quorum")
@pytest.mark.parametrize("limit", ["x-max-length", "x-max-length-bytes"])
@pytest.mark.every_case
async def test_a_pause_returns_nothing_to_a_queue_that_drops_its_head(rabbit, limit):
    name = await rabbit.queue({limit: 600_000})
    async with open_runtime(Subscription(AmqpBroker(rabbit.url).queue(name, delays=Hold(1)), Handler())) as runtime:
        runtime.pause()
        await until(lambda: runtime.statistics()[name].state == "paused")
        assert runtime.statistics()[name].attached


@shapes("4.3", "quorum")
async def test_a_delivery_count_from_another_queue_is_no_crash(rabbit):
    repair, dead = await rabbit.queue(), await rabbit.queue()
    name = await rabbit.queue(
        {"x-delivery-limit": 5, "x-dead-letter-exchange": "", "x-dead-letter-routing-key": repair}
    )
    broker = AmqpBroker(rabbit.url, durable=True)
    first = Subscription(broker.queue(name, delays=Hold(1)), Handler({b"m": [Retry()] * 9}))
    second = Subscription(broker.queue(repair, delays=Hold(1)), Handler(), policy=three_attempts(dead))
    async with open_runtime(first, second) as runtime:
        await broker.publisher(name).publish(b"m")
        await runtime.wait_for(repair, acked=1, within=PATIENCE)


# --- Artemis


@pytest.fixture
def artemis():
    with skip_if_unavailable("artemis"):
        return AmqpBroker(shared.addresses("artemis")[0], durable=True)


async def test_a_pause_does_not_let_artemis_purge_a_queue(artemis):
    await declare(artemis, name := uuid.uuid4().hex, {"purge-on-no-consumers": True})
    await assert_a_pause_stays_attached(shared.addresses("artemis")[0], name)


@pytest.mark.parametrize("delays", [SCHEDULED, Copies()], ids=lambda each: type(each).__name__)
@pytest.mark.parametrize("settings", [{"last-value-key": "item"}, {"ring-size": 100}], ids=str)
async def test_artemis_gets_no_copy_that_could_displace_another_message(artemis, settings, delays):
    await declare(artemis, name := uuid.uuid4().hex, settings)
    handler, expected = failing()
    subscription = Subscription(artemis.queue(name, delays=delays), handler, policy=three_attempts(f"{name}.dead"))
    async with open_runtime(subscription) as runtime:
        for body in expected:
            await artemis.publisher(name).publish(body, {"item": body})
        await runtime.wait_for(name, acked=3, dead_lettered=1, within=PATIENCE)
    assert attempts(handler) == expected
    assert not [each for each in handler.deliveries if artemis.retry_header in each.headers]
    if "last-value-key" in settings:  # which can lose a message that is returned to it
        assert not [each for each in handler.deliveries if each.redelivery_count]


@pytest.mark.parametrize("policy", ["FAIL", pytest.param("BLOCK", marks=pytest.mark.long)])
async def test_retries_need_no_room_in_an_artemis_address(artemis, policy):
    """The one message fills the address, also while it is in flight."""
    name, handler = uuid.uuid4().hex, Handler({b"m": [RetryAfter(0.01), FREE]})
    async with connected(producer := AmqpBroker(shared.addresses("artemis")[0], durable=True)):
        async with artemis_management(producer.connection) as client:
            settings = {"maxSizeMessages": 1, "addressFullMessagePolicy": policy}
            await client.call("broker", "addAddressSettings", name, json.dumps(settings))
        await producer.publisher(name).publish(b"m")
    async with open_runtime(Subscription(artemis.queue(name, delays=SCHEDULED), handler)) as runtime:
        await runtime.wait_for(name, acked=1, within=PATIENCE)
    assert attempts(handler) == {b"m": [1, 2, 2]}


async def test_every_sender_reaches_an_artemis_queue_that_is_named_unlike_its_address(artemis):
    name, dead = uuid.uuid4().hex, uuid.uuid4().hex
    for each in (name, dead):
        await declare(artemis, each, {"address": f"{each}-address"})
    handler = Handler({b"m": [RetryAfter(0.01), DeadLetter()]})
    async with open_runtime(Subscription(artemis.queue(name, delays=SCHEDULED), handler, policy=three_attempts(dead))):
        await artemis.publisher(name).publish(b"m")
        assert [each.body for each in await take(artemis, dead, 1)] == [b"m"]


@pytest.fixture
def silent(monkeypatch):
    """A list that makes Artemis's management time out for as long as it is not empty."""
    reasons, describe = ["overloaded"], ArtemisManagement.describe

    async def describe_unless_silent(client, name):
        if reasons:
            raise LinkBroken("no answer within 10 s")
        return await describe(client, name)

    monkeypatch.setattr(ArtemisManagement, "describe", describe_unless_silent)
    monkeypatch.setattr("links.amqp.connections.connection.LOOKUP_RETRY_INTERVAL", 0.0)
    monkeypatch.setattr("links.amqp.consuming.queue_type_probe.LOOKUP_RETRY_INTERVAL", 0.05)
    return reasons


async def test_nothing_is_published_to_artemis_until_it_has_named_the_address(artemis, silent):
    await declare(artemis, name := uuid.uuid4().hex, {"address": f"{uuid.uuid4().hex}-address"})
    async with connected(artemis):
        with pytest.raises(PublishNotAccepted, match=r"no answer.*was not sent"):
            await artemis.publisher(name).publish(b"refused")
        silent.clear()
        await artemis.publisher(name).publish(b"m")
        assert [each.body for each in await take(artemis, name, 1)] == [b"m"]


async def test_a_consumer_assumes_the_worst_until_artemis_has_described_its_queue(artemis, silent, caplog):
    caplog.set_level("INFO")
    name, handler = uuid.uuid4().hex, Handler({body: [RetryAfter(0.01)] for body in (b"early", b"late")})
    await declare(artemis, name, {})
    producer = artemis.publisher(f"{name}::{name}")
    async with open_runtime(Subscription(artemis.queue(name, delays=SCHEDULED), handler)) as runtime:
        await producer.publish(b"early")
        await runtime.wait_for(name, acked=1, within=PATIENCE)
        runtime.pause()
        await until(lambda: runtime.statistics()[name].state == "paused")
        assert runtime.statistics()[name].attached
        runtime.resume()
        silent.clear()
        await until(lambda: "are known now" in caplog.text)
        await producer.publish(b"late")
        await runtime.wait_for(name, acked=2, within=PATIENCE)
    assert [each.body for each in handler.deliveries if artemis.retry_header in each.headers] == [b"late"]


async def test_a_replay_does_not_ignore_limits_after_a_lookup_that_may_succeed_later(artemis, silent):
    subscription, _ = job(artemis, name := uuid.uuid4().hex, Handler())
    async with connected(artemis):
        await declare(artemis, dead := f"{name}.dead", {})
        await artemis.publisher(f"{dead}::{dead}").publish(b"m")
        with pytest.raises(LinkBroken, match="no answer"):
            await DeadLetters(subscription).replay()
        silent.clear()
        assert (await DeadLetters(subscription).replay()).done == 1


@pytest.mark.parametrize("user", ["unmanaged", "permanent", "guest"])
@pytest.mark.every_case
async def test_a_user_who_cannot_ask_artemis_publishes_with_a_warning(artemis, user, monkeypatch, caplog):
    if user == "guest":
        monkeypatch.setattr("links.amqp.vendors.artemis._ADDRESS", "renamed.management")
        monkeypatch.setattr("links.amqp.vendors.artemis._RESPONSE_WAIT", 0.1)
        monkeypatch.setattr("links.amqp.vendors.artemis._ECHO_WAIT", PATIENCE)  # A late echo would count as none.
    name, broker = uuid.uuid4().hex, AmqpBroker(shared.addresses("artemis")[0].replace("guest:", f"{user}:"))
    async with connected(broker):
        await broker.publisher(name).publish(b"m")
        assert [each.body for each in await take(broker, name, 1)] == [b"m"]
    assert "cannot ask Artemis" in caplog.text
