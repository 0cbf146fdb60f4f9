"""Listing, replaying and deleting on every transport."""

from datetime import UTC, datetime, timedelta

import pytest
import trio

from actors import Subscription, open_runtime
from actors.admin import DeadLetters, Filter, check, depth
from links.abc import Depth
from links.amqp import Metadata
from links.errors import LinkBroken
from links.memory import MemoryBroker
from links.pubsub.connections.wire import CREATE_SUBSCRIPTION
from settlement import DeadLetter, FailureRecord, OutgoingMessage, Retry
from settlement.attempts import RETRY_HEADER
from tests.support.dead_letter_app import ack, on, queues, subscribe
from tests.support.pubsub_fixtures import create_subscription, full_name
from tests.support.waiting import until

NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)


async def reject(delivery):
    return Retry() if delivery.attempt < 2 else DeadLetter(f"no {delivery.body.decode()}")


@pytest.mark.slow
async def test_list_show_delete_and_replay(site, kind):
    async with open_runtime(site.subscription(reject)) as runtime:
        for body in (b"lamp", b"sofa", b"desk"):
            await site.broker.publisher(site.queue.name).publish(body, {"shop": b"x", RETRY_HEADER: b"1"}, key="k")
        await until(lambda: runtime.ledger(site.queue.name).dead_lettered == 3)
    letters = site.letters(idle=60)
    found = {each.body: each for each in await letters.list(limit=3)}
    assert (found[b"sofa"].failure.reason, found[b"sofa"].failure.attempts) == ("no sofa", 2)
    assert (await letters.show(found[b"desk"].id)).body == b"desk"
    dry = await letters.delete(Filter(), dry_run=True, limit=3)
    assert (dry.matched, dry.done) == (3, 0)
    assert (await letters.delete(Filter(reason="sofa"), limit=1)).done == 1
    assert (await letters.replay(limit=2)).done == 2

    replayed = await site.take(2)
    assert replayed.keys() == {b"lamp", b"desk"}
    for delivery in replayed.values():
        assert (delivery.attempt, delivery.key, delivery.headers["shop"]) == (1, "k", b"x")
        assert not [name for name in delivery.headers if name.startswith(("x-failure", RETRY_HEADER))]
    assert await site.letters(idle=0.3).list() == []


@pytest.mark.slow
@on("memory", "sqlite", "amqp", "4.3-quorum", "4.3-classic", "artemis")
async def test_listing_uses_no_attempts(site):
    await site.fill(2)
    letters = site.letters(idle=60)
    assert await letters.warnings(replay=True) == []
    for _ in range(23):  # more than the brokers' default limits
        assert len(await letters.list(limit=2)) == 2
    assert [each.attempt for each in (await site.take(2, site.dead)).values()] == [1, 1]


@on("4.0-quorum", "activemq")
async def test_a_warning_comes_before_a_read_that_counts(site, caplog):
    await site.fill(1)
    logged = []
    await site.letters(idle=60).scan(lambda _: logged.append(caplog.text), limit=1)
    assert "up a delivery attempt" in logged[0]


@pytest.mark.long
async def test_a_replay_ends_although_its_messages_fail_again(site):
    await site.fill(250)
    async with open_runtime(site.subscription(reject, concurrency=20)) as runtime:
        assert (await site.letters(idle=5).replay(rate=200)).done == 250
        await until(lambda: runtime.ledger(site.queue.name).dead_lettered >= 250)
    assert len({each.body for each in await site.letters(idle=5).list(limit=None)}) == 250


async def test_check_and_depth_consume_nothing(site, kind):
    await site.broker.publisher(site.queue.name).publish(b"a")
    findings = await check(site.subscription())
    assert {each.level for each in findings} <= ({"warning"} if site.url.startswith("amqp") else set())
    unknown = kind in ("amqp", "activemq", "pubsub", "emulator")
    assert (await depth(site.queue)).ready == (None if unknown else 1)
    assert (await site.take(1))[b"a"].attempt == 1


@on("sqlite", "4.3-quorum", "pubsub")
async def test_check_reports_every_missing_queue(site):
    missing, present = queues(site.url, "absent", site.queue.name)
    findings = await check(subscribe(missing, site.dead.name), subscribe(present, "nowhere"))
    first, second = (each.text for each in findings if each.level == "error")
    assert "absent" in first
    assert "nowhere" in second


@on("4.3-quorum")
async def test_dead_letters_that_rabbitmq_moved(site):
    name = site.queue.name
    async with site.broker.management() as client:
        await client.delete(name)
        routing = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": site.dead.name, "x-delivery-limit": 0}
        await client.declare(name, arguments=routing)
    letters = DeadLetters(subscription := Subscription(site.queue, reject))
    async with open_runtime(subscription):
        await site.broker.publisher(name).publish(b"a", metadata=Metadata(subject="s", priority=7))
        while not await letters.count():
            await trio.sleep(0.05)
    assert (await letters.replay()).done == 1
    (delivery,) = (await site.take(1)).values()
    assert (delivery.attempt, delivery.headers["subject"], delivery.headers["priority"]) == (1, b"s", b"7")
    assert not [name for name in delivery.headers if "death" in name]


@on("pubsub")
async def test_pubsub_warns_of_retry_limits_fan_out_and_ordering(site):
    limit = {"dead_letter_topic": full_name("topic", site.dead.name), "max_delivery_attempts": 5}
    await create_subscription(site.broker, "kept", enable_message_ordering=True, dead_letter_policy=limit)
    other = {"name": full_name("subscription", "other"), "topic": full_name("topic", site.queue.name)}
    await site.broker.connection.call(CREATE_SUBSCRIPTION, CREATE_SUBSCRIPTION.request(**other))
    moved = {"CloudPubSubDeadLetterSourceSubscription": site.queue.name.encode()}
    for body in (b"a", b"b"):
        await site.broker.publisher("kept").publish(body, moved, key="k")
    letters = site.letters(source=site.broker.subscription("kept"), idle=0.3)
    reading, replaying = await letters.warnings(replay=True)
    assert "delivery attempt" in reading
    assert "every subscription" in replaying
    while not (report := await letters.replay(dry_run=True)).scanned:
        pass
    assert "ordering key" in report.incomplete
    await site.letters(source=site.broker.subscription("kept"), idle=60).replay(limit=2)
    assert [set(each.headers) for each in (await site.take(2)).values()] == [{"x-replay-id"}] * 2


@on("sqlite", "4.3-quorum")
async def test_replay_to_another_transport(site):
    await site.fill(3)
    memory = MemoryBroker()
    letters = DeadLetters(subscribe(memory.queue("jobs"), site.broker.publisher(site.dead.name)))
    assert (await letters.replay()).done == 3
    assert sorted(each.body for each in memory.ready("jobs")) == [b"0", b"1", b"2"]
    assert await letters.count() == 0


def in_memory(messages, **options):
    broker = MemoryBroker()
    broker.fill("dead", messages)
    return broker, DeadLetters(subscribe(broker.queue("jobs"), "dead"), **options)


@pytest.mark.parametrize(
    ("conditions", "expected"),
    [
        ({}, b"abc"),
        ({"any_origin": True}, b"abcd"),
        ({"ids": []}, b""),
        ({"ids": ["1", "3"]}, b"ac"),
        ({"error_type": "OSError"}, b"a"),
        ({"reason": "own"}, b"ab"),
        ({"since": NOON}, b"b"),
        ({"before": NOON}, b"a"),
        ({"contains": b"b"}, b"b"),
        ({"headers": {"h": b"1"}}, b"c"),
        ({"key": "k"}, b"c"),
        ({"where": lambda message: message.body > b"a", "reason": "down"}, b"b"),
    ],
)
async def test_filters(conditions, expected):
    broker, letters = in_memory(
        [
            OutgoingMessage(b"a", FailureRecord("OSError", "down", 5, "jobs", NOON - timedelta(1)).headers),
            OutgoingMessage(b"b", FailureRecord("", "down", 5, "jobs", NOON).headers),
            OutgoingMessage(b"c", {"h": b"1"}, "k"),
            OutgoingMessage(b"d", FailureRecord("OSError", "down", 5, "mail", NOON).headers),
        ]
    )
    await letters.replay(Filter(**conditions))
    assert b"".join(sorted(each.body for each in broker.ready("jobs"))) == expected
    assert len(broker.ready("dead")) == 4 - len(expected)


@pytest.mark.slow
@pytest.mark.parametrize("rate", [0.5, 50])
async def test_rate_limit_and_order(rate, autojump_clock):
    bodies = [b"%d" % number for number in range(200)]
    broker, letters = in_memory(OutgoingMessage(body, key="k") for body in bodies)
    await letters.replay(rate=rate)
    assert trio.current_time() == pytest.approx(200 / rate, rel=0.03)
    assert [each.body for each in broker.ready("jobs")] == bodies


async def test_the_original_stays_unless_its_copy_is_confirmed():
    broker, letters = in_memory([b"a"] * 300)
    broker.close("jobs")
    report = await letters.replay()
    assert (report.done, report.failed, len(broker.ready("dead"))) == (0, 100, 300)
    assert "closed" in report.errors[0]
    broker.reopen("jobs")
    broker.lose_confirmations("jobs")
    with pytest.raises(LinkBroken):
        await letters.replay()
    assert (len(broker.ready("jobs")), len(broker.ready("dead"))) == (100, 201)


@pytest.mark.slow
async def test_cancelled_replays_lose_nothing(autojump_clock):
    broker, letters = in_memory(b"%d" % number for number in range(1000))
    broker.slow_publishes("jobs", 1)
    broker.slow_settlements("dead", 1)
    for moment in (0, 0.5, 1, 1.5, 2, 2.5, 3, 3.5, 100):
        with trio.move_on_after(moment):
            await letters.replay()
        assert len({each.body for each in (*broker.ready("jobs"), *broker.ready("dead"))}) == 1000
    assert await depth(broker.queue("dead")) == Depth(0, 0, 0)


async def test_holding_is_bounded_and_reported():
    broker, letters = in_memory([b"a"] * 30, max_held=10)
    assert "max_held" in (await letters.replay(Filter(contains=b"b"))).incomplete
    assert (await letters.replay()).done == 30
    assert broker.most_unsettled("dead") == 10


async def test_a_place_decides_between_queues_of_one_name(caplog):
    records = {place: FailureRecord("", "", 1, "jobs", NOON, place).headers for place in ("jobs", "theirs.jobs", "")}
    broker, letters = in_memory(OutgoingMessage(place.encode(), record) for place, record in records.items())
    assert (await letters.replay()).foreign == 1
    assert [(each.body, dict(each.headers)) for each in broker.ready("jobs")] == [(b"jobs", {}), (b"", {})]
    assert "unknown origin" not in caplog.text
    broker.fill("dead", [b"a", b"b"])
    await letters.list()
    assert caplog.text.count("unknown origin") == 1


@on("memory", "4.3-quorum", "pubsub")
async def test_a_new_failure_record_leaves_no_earlier_place(site):
    async with open_runtime(site.subscription(reject)) as runtime:
        earlier = FailureRecord("", "", 1, "mail", NOON, "theirs.mail")
        await site.broker.publisher(site.queue.name).publish(b"a", earlier.headers)
        await runtime.wait_for(site.queue.name, dead_lettered=1)
    (message,) = await site.letters(idle=60).list(Filter(any_origin=True), limit=1)
    assert (message.origin, message.failed_at) == (site.queue.name, message.failure.time)
    assert "x-failure-place" not in message.headers


async def test_a_filter_that_cannot_be_applied_is_logged(caplog):
    foreign = OutgoingMessage(b"b", FailureRecord("", "", 1, "mail", NOON.replace(tzinfo=None)).headers)
    _, letters = in_memory([b"a", foreign])
    assert (await letters.delete(Filter(before=NOON, where=lambda each: each.failure.attempts))).undecided == 1
    assert "left out 1 dead letters that lack" in caplog.text


async def test_mistakes():
    broker, letters = in_memory([b"a"])
    with pytest.raises(ValueError, match="no dead_letter"):
        await DeadLetters(Subscription(broker.queue("jobs"), ack)).list()
    with pytest.raises(ValueError, match="own queue"):
        DeadLetters(Subscription(broker.queue("jobs"), ack), source=broker.queue("jobs"))
    with pytest.raises(ValueError, match="collection of strings"):
        Filter(ids="12")
    with pytest.raises(ValueError, match="rate"):
        await letters.replay(rate=0)
    with pytest.raises(TypeError, match="Filter"):
        await letters.delete("1")
