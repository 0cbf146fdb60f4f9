"""Whose dead letters a pass takes, what a replay keeps, and when a pass admits that it is incomplete."""

import json
import sqlite3
from contextlib import closing, nullcontext
from datetime import UTC, datetime, timedelta
from functools import partial

import pytest
import trio

from actors import Subscription, connected, open_runtime
from actors.admin import DeadLetters, Filter, depth
from links.amqp import AmqpBroker, Metadata, Topic
from links.amqp.vendors.artemis import artemis_management
from links.memory import MemoryBroker
from settlement import DeadLetter, Drop, FailureRecord, Hold, Policy
from tests.servers import activemq, java
from tests.support.amqp_fixtures import Hanging
from tests.support.availability import skip_if_unavailable
from tests.support.dead_letter_app import on, queues, subscribe
from tests.support.pubsub_fixtures import create_subscription
from tests.support.rabbitmq_fixtures import Rabbit, node
from tests.support.waiting import PATIENCE

RABBITS = ("4.3-quorum", "4.3-classic", "4.0-quorum")


async def manage(site, *request):
    async with artemis_management(site.broker.connection) as client:
        return await client.call(*request)


async def declare(site, name, arguments):
    """Replace a RabbitMQ queue."""
    async with site.broker.management() as client:
        kind = (await client.queue(site.dead.name if name != site.dead.name else site.queue.name)).kind
        await client.delete(name)
        await client.declare(name, kind=kind, arguments=arguments)


async def route(site, kind, name, to, **arguments):
    """Make the broker move the dead letters of a queue."""
    if kind == "artemis":
        await manage(site, "broker", "createQueue", json.dumps({"name": to, "routing-type": "ANYCAST"}), True)
        await manage(site, "broker", "addAddressSettings", name, json.dumps({"deadLetterAddress": to}))
    else:
        await declare(site, name, {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": to, **arguments})


async def until_ready(source, count):
    with trio.fail_after(PATIENCE):
        while (await depth(source)).ready != count:  # noqa: ASYNC110 -- the broker has no event for it
            await trio.sleep(0.02)


async def fail(site, name, *, to=None, record=True):
    """Give up on one message: reject it, or with `to` publish it there."""

    async def handle(delivery):
        return DeadLetter("no") if to else Drop("no")

    policy = Policy(dead_letter=to, record_failure=record) if to else Policy()
    async with open_runtime(Subscription(site.broker.queue(name, delays=Hold(1)), handle, policy=policy)) as runtime:
        await runtime.wait_for(name, **{"dead_lettered" if to else "dropped": 1})


async def origins(site, count):
    await until_ready(site.dead, count)
    return {each.body: each.origin for each in await site.letters().list(Filter(any_origin=True))}


@on(*RABBITS, "artemis")
async def test_the_latest_failure_decides_whose_dead_letter_it_is(site, kind):
    ours, dead = site.queue.name, site.dead.name
    theirs, feeder = f"{ours}-theirs", f"{ours}-feeder"
    for name, to in ((ours, dead), (theirs, dead), (feeder, ours)):
        await route(site, kind, name, to)
    journeys = {
        b"rejected": [(ours, None)],
        b"theirs": [(theirs, None)],
        b"rejected twice": [(feeder, None), (ours, None)],
        b"rejected, then published": [(feeder, None), (ours, dead)],
        b"published, then rejected": [(ours, theirs), (theirs, None)],
    }
    for body, journey in journeys.items():
        await site.broker.publisher(journey[0][0]).publish(body)
        for name, to in journey:
            await fail(site, name, to=to)
    expected = {body: journey[-1][0] for body, journey in journeys.items()}
    assert await origins(site, 5) == expected

    assert (await site.letters().delete(Filter(contains=b"theirs"))).done == 0
    report = await site.letters().replay()
    assert (report.done, report.foreign, report.incomplete) == (3, 2, None)
    assert await origins(site, 2) == {body: name for body, name in expected.items() if name == theirs}
    for delivery in (await site.take(3)).values():
        assert not [name for name in Metadata.of(delivery).annotations if "death" in name or "ORIG" in name]


@on("4.3-quorum", "artemis")
async def test_an_inherited_death_is_no_origin_without_a_failure_record_either(site, kind):
    feeder = f"{site.queue.name}-feeder"
    await route(site, kind, feeder, site.queue.name)
    await site.broker.publisher(feeder).publish(b"a")
    await fail(site, feeder)
    await fail(site, site.queue.name, to=site.dead.name, record=False)
    assert await origins(site, 1) == {b"a": None}


@on(*RABBITS)
async def test_a_queue_that_only_delays_is_not_the_origin_and_the_route_survives(site, kind):
    ours, wait, start = site.queue.name, f"{site.queue.name}-wait", datetime.now(UTC) - timedelta(seconds=1)
    await route(site, kind, wait, site.dead.name, **{"x-message-ttl": 1})
    await declare(site, ours, {"x-dead-letter-exchange": "amq.direct", "x-dead-letter-routing-key": wait})
    async with site.broker.management() as client:
        await client.bind(wait, "amq.direct", wait)
        await client.bind(ours, "amq.topic", f"{ours}.*")
    for body, to in ((b"rejected", None), (b"published", wait)):
        await site.broker.publisher(Topic("amq.topic")).publish(body, routing_key=f"{ours}.paid")
        await fail(site, ours, to=to)
    await site.broker.publisher(wait).publish(b"expired")
    assert await origins(site, 3) == {b"rejected": ours, b"published": ours, b"expired": wait}

    raw = DeadLetters(subscribe(site.broker.raw(f"/queues/{ours}"), site.dead.name))
    assert (await raw.replay(Filter(before=start))).done == 0
    report = await raw.replay(Filter(since=start))
    assert (report.done, report.incomplete) == (2, None)
    for metadata in map(Metadata.of, (await site.take(2)).values()):
        assert (metadata.exchange, metadata.routing_key) == ("amq.topic", f"{ours}.paid")


@on("artemis")
async def test_the_queues_of_one_artemis_address_are_told_apart(site, kind):
    address = site.queue.name
    await route(site, kind, address, site.dead.name)
    for name in ("billing", "audit"):
        queue = {"name": f"{address}-{name}", "address": address, "routing-type": "MULTICAST"}
        await manage(site, "broker", "createQueue", json.dumps(queue))
    await site.broker.publisher(Topic(address)).publish(b"amqp")
    billing, audit = (f"{address}::{address}-{name}" for name in ("billing", "audit"))
    for name in (billing, audit):
        await fail(site, name)
        await manage(site, f"queue.{name.partition('::')[2]}", "sendMessage", {}, 3, "core", True, "guest", "guest")
        await fail(site, name)
    await until_ready(site.dead, 4)
    for name in (billing, f"{address}-billing"):
        found = await DeadLetters(subscribe(site.broker.queue(name), site.dead.name)).list()
        assert [each.origin for each in found] == [billing] * 2


@on("pubsub")
async def test_pubsub_attributes_count_unless_they_are_inherited(site):
    now = datetime.now(UTC)
    earlier = now - timedelta(hours=1)
    moved = {
        "CloudPubSubDeadLetterSourceSubscription": b"theirs",
        "CloudPubSubDeadLetterSourceTopicPublishTime": earlier.isoformat().encode(),
    }
    for body, time in ((b"published last", now), (b"moved last", earlier)):
        record = FailureRecord("", "", 1, site.queue.name, time)
        await site.broker.publisher(site.dead.name).publish(body, {**moved, **record.headers})
    recent = Filter(any_origin=True, since=now - timedelta(minutes=30))
    found = await site.letters(idle=30).list(recent, limit=2)
    assert {each.body: each.origin for each in found} == {b"published last": site.queue.name, b"moved last": "theirs"}


@pytest.mark.parametrize("limit", ["length", "bytes"])
@on(*RABBITS, "artemis")
async def test_a_replay_stops_at_a_full_queue_and_goes_on_as_it_drains(site, kind, limit):
    name = site.queue.name
    if kind == "artemis":
        settings = {"defaultRingSize": 8} if limit == "length" else {"maxSizeBytes": 12000, "pageSizeBytes": 1000}
        policy = {"addressFullMessagePolicy": "PAGE" if limit == "length" else "DROP"}
        await manage(site, "broker", "addAddressSettings", name, json.dumps(settings | policy))
    else:
        await declare(site, name, {"x-max-length": 8} if limit == "length" else {"x-max-length-bytes": 9000})
    await site.fill(30, b" " * 1000)
    await until_ready(site.dead, 30)
    first = await site.letters(idle=0.1).replay()
    second = await site.letters(idle=0.1).replay()
    assert (0 < first.done <= 10, first.failed, second.done) == (True, 0, 0)
    assert "no room" in first.incomplete
    assert ((await depth(site.queue)).ready, await site.letters().count()) == (first.done, 30 - first.done)
    # A replay leaves room for all that a consumer may hold, which by default is more than this tiny queue takes.
    subscription = subscribe(site.broker.queue(name, delays=Hold(1)), site.dead.name)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(site.take, 30)
        rest = await DeadLetters(subscription, idle=30).replay()
        assert (rest.done, rest.incomplete) == (30 - first.done, None)


async def bound(site, kind, length):
    if kind == "artemis":
        await manage(site, "broker", "addAddressSettings", site.queue.name, json.dumps({"defaultRingSize": length}))
    else:
        await declare(site, site.queue.name, {"x-max-length": length})


@on("4.3-quorum", "4.3-classic", "artemis")
async def test_a_second_replay_to_a_bounded_queue_sends_nothing(site, kind):
    await bound(site, kind, 50)
    await site.fill(40)
    running = trio.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(partial(site.letters().replay, rate=0.01, progress=lambda _: running.set()))
        await running.wait()
        second = await site.letters().replay()
        nursery.cancel_scope.cancel()
    assert (second.done, "another consumer" in second.incomplete) == (0, True)


@pytest.mark.parametrize("limit", [{"x-max-length": 20}, {"x-max-length-bytes": 24_000}], ids=["length", "bytes"])
@on("4.3-quorum", "4.3-classic")
async def test_a_replay_leaves_room_for_what_a_consumer_may_return(site, limit, caplog):
    await declare(site, site.queue.name, limit)
    await site.fill(60, b" " * 1000)
    await until_ready(site.dead, 60)
    source = site.broker.queue(site.queue.name, delays=Hold(100))
    subscription = Subscription(source, Hanging(), policy=Policy(max_attempts=3, dead_letter=site.dead.name))
    async with open_runtime(subscription, grace=0):
        report = await DeadLetters(subscription, idle=0.2).replay()
    assert 10 <= report.done <= 22
    await until_ready(site.queue, report.done)
    assert ("discards some when a shutdown" in caplog.text) == ("x-max-length" in limit)
    assert "max_attempts is not set" not in caplog.text


@pytest.mark.parametrize("setting", [{"purge-on-no-consumers": True}, {"filter-string": "a = 1"}])
@on("artemis")
async def test_the_originals_stay_if_artemis_routes_their_copies_nowhere(site, setting):
    await manage(
        site, "broker", "createQueue", json.dumps({"name": site.queue.name, "routing-type": "ANYCAST", **setting})
    )
    await site.fill(3)
    report = await site.letters().replay()
    assert report.failed in (1, 2, 3)  # the replay stops after the first page, which has those that had arrived
    assert (report.done, f"lost {report.failed}" in report.incomplete) == (0, True)
    await until_ready(site.dead, 3)


@on("artemis")
async def test_a_queue_that_is_named_without_its_address_is_reached(site):
    queue = {"name": site.queue.name, "address": f"{site.queue.name}-address", "routing-type": "ANYCAST"}
    await manage(site, "broker", "createQueue", json.dumps(queue))
    await site.fill(3)
    assert (await site.letters().replay()).done == 3
    await until_ready(site.queue, 3)


@pytest.mark.parametrize("policy", ["FAIL", "BLOCK"])
@on("artemis")
async def test_a_replay_stops_at_an_address_that_would_refuse_or_block(site, policy):
    settings = {"maxSizeMessages": 5, "addressFullMessagePolicy": policy}
    await manage(site, "broker", "addAddressSettings", site.queue.name, json.dumps(settings))
    await site.fill(30)
    report = await site.letters(idle=0.1).replay()
    assert (report.done, report.failed, "no room" in report.incomplete) == (5, 0, True)


@on("4.3-quorum")
async def test_a_limit_that_a_policy_sets_is_noticed_before_the_originals_are_removed(site):
    rabbit = Rabbit(node("4.3"), "quorum")
    try:
        await rabbit.put_policy(f"^{site.queue.name}$", {"max-length": 5})
        await declare(site, site.queue.name, {})  # a new queue has the policy from the start
        await site.fill(30)
        report = await site.letters().replay()
    finally:
        rabbit.leave()
    assert "policy" in report.incomplete
    assert (await depth(site.queue)).ready <= 5
    await until_ready(site.dead, 30 - report.done)
    assert report.done <= 5


@pytest.mark.parametrize("moved", [False, True])
@on(*RABBITS, "artemis")
async def test_reading_some_keeps_the_order_of_a_key(site, kind, moved):
    if "quorum" in kind:
        await declare(site, site.dead.name, {"x-delivery-limit": -1})
    entrance = f"{site.queue.name}-in" if moved else site.dead.name
    if moved:
        await route(site, kind, entrance, site.dead.name)
    bodies = [b"%03d" % number for number in range(250)]
    for body in bodies:
        await site.broker.publisher(entrance).publish(body, {"message-id": body}, key="k")
    if moved:

        async def drop(delivery):
            return Drop("no")

        async with open_runtime(Subscription(site.broker.queue(entrance, delays=Hold(1)), drop)):
            await until_ready(site.dead, 250)
    letters, everything = site.letters(), Filter(any_origin=True)
    await letters.list(everything, limit=220)
    await letters.show("001")
    await letters.replay(everything, dry_run=True, limit=7)
    await letters.delete(Filter(ids=["003"], any_origin=True), limit=1)
    (unconnected,) = queues(site.url, site.queue.name)
    with trio.CancelScope() as scope:
        await DeadLetters(subscribe(unconnected, site.dead.name)).scan(lambda _: scope.cancel(), everything)
    assert scope.cancelled_caught
    await letters.replay(everything, limit=5)
    await letters.replay(everything)
    handled = await DeadLetters(subscribe(site.dead, site.queue.name)).list(everything, limit=None)
    assert [each.body for each in handled] == [body for body in bodies if body != b"003"]


@pytest.mark.slow
@on("sqlite", "pubsub")
async def test_a_key_waits_behind_its_message_that_was_refused(site, kind):
    if kind == "sqlite":
        with closing(sqlite3.connect(site.url.removeprefix("sqlite:///"))) as connection:
            refuse = "WHEN NEW.payload = CAST('refused' AS BLOB) BEGIN SELECT RAISE(ABORT, 'no'); END"
            connection.execute(f"CREATE TRIGGER no BEFORE INSERT ON {site.queue.name} {refuse}")
    source = site.dead if kind == "sqlite" else MemoryBroker().queue("dead")
    letters, publisher = site.letters(source=source), source.broker.publisher(source.name)
    async with connected(publisher.broker) if kind == "pubsub" else nullcontext():
        await publisher.publish(b"first", key="k")
        await publisher.publish(b"refused", {"not UTF-8": b"\xff"} if kind == "pubsub" else {}, key="k")
        for _ in range(201):
            await publisher.publish(b"later", key="k")
        await publisher.publish(b"other", key="j")
    report = await letters.replay()
    assert (report.done, report.failed, report.incomplete) == (2, 202, None)
    assert "same key" in report.errors[1]
    assert [each.body for each in await letters.list(limit=2)] == [b"refused", b"later"]


@on("4.3-quorum", "artemis", "pubsub")
async def test_a_pass_is_incomplete_where_the_broker_delays_what_was_read(site, kind):
    source = site.dead
    if kind == "pubsub":
        delay = {"minimum_backoff": {"seconds": 600}, "maximum_backoff": {"seconds": 600}}
        await create_subscription(site.broker, "delaying", retry_policy=delay)
        source = site.dead = site.broker.subscription("delaying")
    elif kind == "artemis":
        await manage(site, "broker", "addAddressSettings", source.name, json.dumps({"redeliveryDelay": 600_000}))
    else:
        await declare(site, source.name, {"x-delayed-retry-type": "all", "x-delayed-retry-min": 600_000})
    await site.fill(2)
    assert len(await site.letters(idle=30).list(limit=2)) == 2
    report = await site.letters(idle=0.2).replay()
    assert (report.done, bool(report.incomplete)) == (0, True)


@on("memory", "4.3-quorum", "artemis")
async def test_a_pass_is_incomplete_while_another_holds_messages(site):
    await site.fill(1)
    holding = trio.Event()

    async def hold(delivery):
        holding.set()
        await trio.sleep_forever()

    async with open_runtime(Subscription(site.dead, hold), grace=0):
        await holding.wait()
        assert "another consumer" in (await site.letters().replay()).incomplete


@pytest.mark.amqp
@pytest.mark.servers
@pytest.mark.long
async def test_without_permission_to_manage_artemis_a_replay_says_what_it_cannot_know():
    rights = [
        f'-Dbrokerconfig.securityRoles."activemq.management".amq.{each}=true' for each in ("send", "createAddress")
    ]
    with (
        skip_if_unavailable("artemis"),
        activemq.running_server("artemis", java_options=(*java.QUICK_START, *rights)) as server,
    ):
        broker = AmqpBroker(server.url, durable=True)
        async with broker.connect():
            await broker.publisher("dead").publish(b"a")
            letters = DeadLetters(subscribe(broker.queue("orders"), "dead"), idle=5)
            (warning,) = await letters.warnings(replay=True)
            report = await letters.replay()
    assert "cannot read the limits of 'orders'" in warning
    assert (report.done, "did not count 'dead'" in report.incomplete) == (1, True)
