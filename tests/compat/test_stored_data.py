"""What a release stored in SQLite is consumed whole by today's code. `stored_data.py` wrote the dumps."""

import json
import os
import sqlite3
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from datetime import datetime
from pathlib import Path
from typing import Any

import pydantic
import pytest
import trio
from prometheus_client import CollectorRegistry

from actors import App, Job, NoResult, Schedule, Subscription, Ticket, TrackedJob, connected, open_runtime
from actors.admin import DeadLetters, Filter
from actors.monitoring.metrics import Metrics
from links.errors import PublishNotAccepted
from links.memory import MemoryBroker
from links.sql import Outbox, OutboxPublisher, SqlBroker, Table, forward, insert, status
from settlement import Delivery, FailFast, OutgoingMessage, Policy, Stored
from tests.compat.stored_data import (
    ALBUM,
    BINARY,
    CANCELLED_BOOK,
    CENTURY,
    DEAD_JOBS,
    DELAYS,
    HEADERS,
    HOST,
    INBOX_IDS,
    JOBS,
    ORDER,
    OUTBOX,
    OWNED_DELAYS,
    REASON,
    RECEIPTS,
    REFUND,
    SWITCHES,
    TASKS_PROGRAM,
    UPDATE,
    Address,
    album_jobs,
    billed,
    book_jobs,
    charges_job,
    consumers,
    job_table,
    limited_jobs,
    mailbox_limit,
    newsletters_job,
    partial_jobs,
    reports_job,
    schedule_digests,
    schedules,
    shop_jobs,
    standard_queues,
    syncs_job,
    tracked_job,
)
from tests.support.programs import ROOT
from tests.support.waiting import PATIENCE, until

pytestmark = [pytest.mark.sqlite, pytest.mark.slow]

STRICT = Policy(on_undecodable=FailFast())
OUTBOX_ID = "x-ruststream-outbox-id"
DUMPS = {path.stem: path for path in sorted((Path(__file__).parent / "data").glob("*.sql"))}
FORMATS = {"3d93e6e": 1, "e3fbd54": 2, "7aeceff": 3, "a6c91892": 4, "0f9a1884": 5, "8757b064": 6}
"""The format of each older dump. The other dumps have every kind of data."""
SHOP = shop_jobs()
ALBUMS = album_jobs()
BOOKS = book_jobs()
PARTIAL = partial_jobs()


def since_format(number: int) -> pytest.MarkDecorator:
    """Run a test only on the dumps that have what this format added."""
    dumps = [name for name in DUMPS if FORMATS.get(name, number) >= number]
    return pytest.mark.parametrize("database", dumps, indirect=True)


@pytest.fixture(params=DUMPS)
def database(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[sqlite3.Connection]:
    with closing(sqlite3.connect(tmp_path / "db", timeout=30)) as connection:
        connection.executescript(DUMPS[request.param].read_text())
        yield connection


@pytest.fixture
def broker(database: sqlite3.Connection, tmp_path: Path) -> SqlBroker:
    return SqlBroker(f"sqlite:///{tmp_path}/db")


async def consume(source: Any, count: int) -> dict[bytes, tuple[dict[str, bytes], str | None, int]]:
    """Return the headers, key and attempt of each message, by its body."""
    seen = {}

    async def handler(delivery: Delivery[bytes]) -> None:
        seen[delivery.body] = dict(delivery.headers), delivery.key, delivery.attempt

    async with open_runtime(Subscription(source, handler, policy=STRICT)):
        await until(lambda: len(seen) >= count)
    return seen


async def test_queue_rows(broker: SqlBroker, database: sqlite3.Connection) -> None:
    assert await consume(broker.queue(JOBS), 3) == {
        BINARY: (HEADERS, "k", 1),
        b"inserted": ({}, None, 1),
        b"retried": (HEADERS, "k", 2),
    }
    assert database.execute("SELECT payload FROM jobs WHERE processed_at IS NULL").fetchall() == [(b"not due",)]


async def test_dead_letters(broker: SqlBroker) -> None:
    assert await consume(broker.queue(DEAD_JOBS), 1) == {b"dead": (HEADERS, "k", 3)}


@pytest.mark.parametrize("sent_by", ["the release", "republish"])
async def test_outbox_records(sent_by: str, broker: SqlBroker, database: sqlite3.Connection) -> None:
    seen: list[Delivery[bytes]] = []

    async def handler(delivery: Delivery[bytes]) -> None:
        seen.append(delivery)

    sent = [OutgoingMessage(BINARY, {**HEADERS, OUTBOX_ID: b"2"}, "k"), OutgoingMessage(b"plain", {OUTBOX_ID: b"3"})]
    memory, outbox = MemoryBroker(), Outbox(OUTBOX, broker)
    outbox.register("orders", memory.publisher("orders"))
    async with connected(broker), open_runtime(Subscription(memory.queue("orders"), outbox.tracked(handler))):
        if sent_by == "republish":
            assert await outbox.republish() == 2
        else:
            for message in sent:
                await memory.publisher("orders").send(message)
        await until(lambda: len(seen) == 2)

    for delivery, message in zip(seen, sent, strict=True):
        assert (delivery.body, delivery.key) == (message.body, message.key)
        assert message.headers.items() <= delivery.headers.items()
    assert database.execute("SELECT count(*), count(processed_at) FROM outbox").fetchone() == (3, 3)


async def test_an_outbox_publisher_takes_its_released_arguments() -> None:
    async def record(name: str, message: OutgoingMessage) -> int:
        return 7

    memory = MemoryBroker()
    async with connected(memory):
        await OutboxPublisher("orders", memory.publisher("orders"), record, OUTBOX_ID).publish(b"a")
    assert [message.headers for message in memory.ready("orders")] == [{OUTBOX_ID: b"7"}]


@pytest.mark.amqp
async def test_stored_delays(broker: SqlBroker, database: sqlite3.Connection) -> None:
    pytest.importorskip("proton")
    from links.amqp import AmqpBroker, EmbeddedBroker  # noqa: PLC0415 -- the other tests run without this extra

    server = EmbeddedBroker()
    source = AmqpBroker("amqp://localhost", connect=server.connect).queue("orders", delays=Stored(broker.queue(DELAYS)))
    async with server.running():
        seen = await consume(source, 1)

    headers, key, attempt = seen.pop(BINARY)
    assert HEADERS.items() <= headers.items()
    assert (key, attempt, seen) == ("k", 2, {})
    assert database.execute("SELECT id FROM delays").fetchall() == [(1,)]  # not due yet


async def test_wake_makes_a_queue_poll_at_once(broker: SqlBroker, database: sqlite3.Connection) -> None:
    async def handler(delivery: Delivery[bytes]) -> None: ...

    async with open_runtime(Subscription(broker.queue(JOBS, poll_interval=3600), handler, concurrency=8)) as runtime:
        await until(lambda: runtime.ledger("jobs").acked == 3)
        with database:
            database.execute("UPDATE jobs SET retry_after = 0")
        broker.wake("jobs", None)
        await until(lambda: runtime.ledger("jobs").acked == 4)


@since_format(2)
@pytest.mark.parametrize("dead_letter", standard_queues())
async def test_dead_letters_with_failure_records(dead_letter: str, broker: SqlBroker) -> None:
    async def handler(delivery: Delivery[bytes]) -> None: ...

    table = standard_queues()[dead_letter]
    assert await consume(broker.queue(table), 1) == {b"waiting": (HEADERS, "k", 1)}

    policy = Policy(max_attempts=2, dead_letter=dead_letter, record_failure=True)
    dead = DeadLetters(Subscription(broker.queue(table), handler, policy=policy))
    failures = {each.body: each.failure for each in await dead.list()}
    assert {body: (each.error_type, each.attempts, each.source, each.time.year) for body, each in failures.items()} == {
        BINARY: ("", 1, table.name, 2020),
        b"raised": ("KeyError", 2, table.name, 2020),
    }
    assert (failures[BINARY].reason, "sku" in failures[b"raised"].reason) == (REASON, True)

    assert (await dead.replay()).done == 2
    assert await consume(broker.queue(table), 2) == {BINARY: (HEADERS, "k", 1), b"raised": ({}, None, 1)}
    assert await dead.list() == []


@since_format(2)
async def test_only_the_consumer_with_a_receipt_skips_a_message(broker: SqlBroker) -> None:
    """The copies have no fingerprints, which depend on the database's file."""
    handled = []

    async def handler(delivery: Delivery[bytes]) -> None:
        handled.append(delivery.source)

    memory, outbox = MemoryBroker(), Outbox(RECEIPTS, broker)
    for name in ("invoices", "orders"):
        outbox.register(name, memory.publisher(name))
    audit = Subscription(memory.queue("audit"), outbox.tracked(handler, name="orders", consumer="audit"))
    async with connected(broker), open_runtime(*consumers(outbox, memory, handler), audit):
        assert await outbox.republish() == 0
        for name, key in (("invoices", b"1"), ("orders", b"2"), ("audit", b"2")):
            await memory.publisher(name).publish(BINARY, {**HEADERS, OUTBOX_ID: key}, key="k")
            await memory.until_empty(name)
    assert handled == ["orders", "audit"]  # The consumer of "orders" has no name.


@since_format(2)
@pytest.mark.amqp
@pytest.mark.parametrize(
    ("table", "identity"), [(DELAYS, "amqp://localhost:5672"), (OWNED_DELAYS, "shop")], ids=["URL", "identity"]
)
async def test_a_stored_delay_goes_only_to_its_broker(
    table: Any, identity: str, broker: SqlBroker, database: sqlite3.Connection, caplog: pytest.LogCaptureFixture
) -> None:
    pytest.importorskip("proton")
    from links.amqp import AmqpBroker, EmbeddedBroker  # noqa: PLC0415 -- the other tests run without this extra

    async def handler(delivery: Delivery[bytes]) -> None: ...

    def source(identity: str | None) -> Any:
        amqp = AmqpBroker("amqp://localhost:5673", connect=server.connect, identity=identity)
        return amqp.queue("orders", delays=Stored(broker.queue(table)))

    server = EmbeddedBroker()
    async with server.running():
        async with open_runtime(Subscription(source(None), handler)):
            await until(lambda: f"was stored for broker {identity!r}" in caplog.text)
        with database:
            database.execute(f"UPDATE {table.name} SET retry_after = 0 WHERE attempt > 1")  # noqa: S608 -- a constant
        headers, key, attempt = (await consume(source(identity), 1))[BINARY]
    assert HEADERS.items() <= headers.items()
    assert (key, attempt) == ("k", 2)


@since_format(3)
@pytest.mark.parametrize(("consumer", "expected"), [("billing", [b"new"]), ("audit", [*INBOX_IDS, b"new", BINARY])])
async def test_only_the_consumer_with_an_inbox_record_skips_a_message(
    consumer: str, expected: list[bytes], broker: SqlBroker
) -> None:
    """The last message is a row that the release has forwarded, but not finished."""
    handled = []

    async def handler(delivery: Delivery[bytes]) -> None:
        handled.append(delivery.body)

    memory = MemoryBroker()
    memory.fill("payments", [*INBOX_IDS, OutgoingMessage(b"new", {"event-id": b"8"})])
    relay = forward(memory.publisher("payments"), id_header="event-id")
    async with open_runtime(
        Subscription(memory.queue("payments"), billed(broker, handler, consumer)),
        Subscription(broker.queue(Table.standard("outgoing")), relay),
    ) as runtime:
        await until(lambda: runtime.ledger("payments").acked == len(INBOX_IDS) + 2)
    assert handled == expected


@since_format(3)
async def test_unique_keys(broker: SqlBroker, database: sqlite3.Connection) -> None:
    publisher = broker.publisher(job_table("keyed"))
    async with connected(broker):
        assert not await publisher.publish_unique("Kept \N{SNOWMAN}", b"duplicate")
        await publisher.replace("replaced", b"new")
        assert await publisher.cancel("cancelled")
    assert await consume(broker.queue(publisher.table), 2) == {BINARY: (HEADERS, "k", 1), b"new": ({}, None, 1)}
    assert database.execute("SELECT body FROM keyed").fetchall() == []


@since_format(3)
async def test_priorities(broker: SqlBroker) -> None:
    table = job_table("ranked")
    async with connected(broker):
        await broker.publisher(table).publish(b"new", priority=1)
    assert list(await consume(broker.queue(table), 5)) == [b"first", b"second", b"third", b"new", b"last"]


@since_format(3)
async def test_order_by_key(broker: SqlBroker, database: sqlite3.Connection, caplog: pytest.LogCaptureFixture) -> None:
    """The first row of each key was retried, and so is due after the others. That of "b" is not due yet."""
    seen = await consume(broker.queue(Table.standard("postings", ordered=True)), 3)
    assert list(seen.items()) == [(b"a1", ({}, "a", 2)), (b"a2", ({}, "a", 1)), (b"a3", ({}, "a", 1))]
    assert database.execute("SELECT body FROM postings ORDER BY id").fetchall() == [(b"b1",), (b"b2",)]
    assert "index" not in caplog.text.lower()


@since_format(3)
async def test_a_stored_tick_is_not_doubled(broker: SqlBroker, database: sqlite3.Connection) -> None:
    publisher, looks = broker.publisher(job_table("ticks")), []
    stored, current_time = database.execute("SELECT * FROM ticks").fetchall(), publisher.current_time

    async def noting() -> datetime:
        looks.append(await current_time())
        return looks[-1]

    publisher.current_time = noting
    often = Schedule("often", 0.05, publisher)  # its looks show that the others have had theirs
    async with open_runtime(schedules=[*schedules(publisher), often]):
        await until(lambda: len(looks) >= 4)
    with database:
        database.execute("DELETE FROM ticks WHERE unique_key LIKE 'often@%'")
    assert database.execute("SELECT * FROM ticks").fetchall() == stored
    with database:
        database.execute("UPDATE ticks SET due = 0")
    assert await consume(broker.queue(publisher.table), 2) == {
        b"2200-01-01T03:00:00+01:00": ({}, None, 1),
        BINARY: (HEADERS, None, 1),
    }


def recording(app: App, job: Job, **options: Any) -> list[tuple[Any, dict[str, bytes], str | None, int]]:
    """Give a job a handler, and return the list to which it adds each message with its headers, key and attempt."""
    seen = []

    @app.handle(job, **options)
    async def record(delivery: Delivery[Any]) -> None:
        seen.append((delivery.message, dict(delivery.headers), delivery.key, delivery.attempt))

    return seen


@since_format(4)
async def test_the_jobs_of_an_app(
    broker: SqlBroker, database: sqlite3.Connection, caplog: pytest.LogCaptureFixture
) -> None:
    expected = {
        SHOP.orders: [(ORDER, HEADERS, "k", 1)],
        SHOP.refunds: [(REFUND, {}, None, 1)],
        SHOP.exports: [("first", {}, None, 1), ("last", {}, None, 1)],
        SHOP.entries: [("a1", {}, "a", 2), ("a2", {}, "a", 1)],
        SHOP.emails: [("welcome", {}, None, 1)],
        SHOP.texts: [("one", {}, None, 1), ("two", {}, None, 1)],
        SHOP.digests: [
            (datetime.fromisoformat("2020-01-01T03:00:00+01:00"), {}, None, 1),
            (datetime.fromisoformat("2020-01-02T00:00:00Z"), HEADERS, None, 1),
        ],
    }
    schema = database.execute("SELECT sql FROM sqlite_master").fetchall()
    app = App(broker)
    seen = {job: recording(app, job) for job in expected}
    async with app.open(consume=False):
        assert not await app.publish(SHOP.exports, "duplicate", unique_key="kept")
    async with app.open(create=True) as runtime:
        for job, messages in expected.items():
            await runtime.wait_for(job.name, acked=len(messages), within=PATIENCE)
    assert seen == expected
    assert database.execute('SELECT body FROM "Data-Exports"').fetchall() == [(b'"not due"',)]
    assert database.execute("SELECT sql FROM sqlite_master").fetchall() == schema
    assert not caplog.text


@since_format(4)
async def test_a_job_becomes_tracked_with_its_waiting_messages_and_dead_letters(
    broker: SqlBroker, database: sqlite3.Connection
) -> None:
    job = TrackedJob("orders", type(ORDER))
    app = App(broker)
    seen = recording(app, job)
    async with app.open(create=True) as runtime:
        await runtime.wait_for("orders", acked=1, within=PATIENCE)
        assert (await app.dead_letters(job).replay(Filter())).done == 1
        await runtime.wait_for("orders", acked=2, within=PATIENCE)
        tickets = [job.ticket(text) for (text,) in database.execute("SELECT ticket FROM done_orders")]
        statuses = [await app.status(ticket) for ticket in tickets]
    assert seen == [(ORDER, HEADERS, "k", 1), (ORDER, HEADERS, "dead", 1)]
    assert [(each.state, each.message) for each in statuses] == [("finished", ORDER)] * 2


@since_format(4)
def test_a_message_is_still_written_as_the_same_json(database: sqlite3.Connection) -> None:
    """Workers of the release, and programs in other languages, read what today's code publishes."""
    order, refund = database.execute("SELECT orders.body, refunds.body FROM orders, refunds").fetchone()
    assert json.loads(SHOP.orders.encode(ORDER)) == json.loads(order)
    assert json.loads(SHOP.refunds.encode(REFUND)) == json.loads(refund)


@since_format(4)
@pytest.mark.parametrize(("job", "message"), [(SHOP.orders, ORDER), (SHOP.emails, "bounced")], ids=["table", "group"])
async def test_the_dead_letters_of_an_app(job: Job, message: object, broker: SqlBroker) -> None:
    app = App(broker)
    seen = recording(app, job)
    dead = DeadLetters(app.subscription(job))
    (letter,) = await dead.list()
    assert (letter.failure.error_type, letter.failure.attempts, letter.failure.time.year) == ("KeyError", 5, 2020)

    assert (await dead.replay()).done == 1
    async with app.open() as runtime:
        await runtime.wait_for(job.name, acked=2, within=PATIENCE)  # the other one was waiting
    assert (message, HEADERS, "dead", 1) in seen
    assert await dead.list() == []


@since_format(4)
async def test_an_app_publishes_the_same_ticks_as_the_release(
    broker: SqlBroker, database: sqlite3.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Under another unique key, a tick would run twice after an upgrade."""

    def ticks() -> list[tuple[Any, ...]]:
        return database.execute("SELECT unique_key, due, body, headers FROM digests ORDER BY due").fetchall()

    recorded_at = datetime.fromisoformat("2020-01-01T00:00:01Z")
    monkeypatch.setattr("links.sql.sqlite.statements.now", lambda: int(recorded_at.timestamp()) * 1_000_000)
    stored = ticks()
    with database:
        database.execute("DELETE FROM digests")
    app = App(broker)
    schedule_digests(app, SHOP.digests)
    async with app.open():
        await until(lambda: len(ticks()) == 2)
    assert ticks() == stored


@since_format(5)
async def test_the_cause_of_a_retry_reaches_the_operator_but_not_the_handler(broker: SqlBroker) -> None:
    job = charges_job()
    app = App(broker)
    seen = recording(app, job)
    (waiting,) = await app.jobs(job).list()
    assert waiting.state == "retrying"
    assert waiting.failure.error_type == "ValueError"
    assert REASON in waiting.failure.reason
    assert waiting.failure.attempts == 1
    assert waiting.failure.time.year == 2020

    await app.jobs(job).run_now(Filter(ids=[waiting.id]))
    async with app.open():
        await until(lambda: seen)
    assert seen == [("declined", HEADERS, "k", 2)]


@since_format(5)
async def test_a_paused_job_waits_until_it_is_resumed(broker: SqlBroker) -> None:
    pauses = broker.pauses()
    paused = await pauses.paused()
    assert {name: since.year for name, since in paused.items()} == {"Data-Exports": 2020}

    app = App(broker, pauses=pauses)
    exports = recording(app, SHOP.exports)
    texts = recording(app, SHOP.texts)
    async with app.open():
        await until(lambda: len(texts) == 2)
    assert exports == []

    assert await pauses.resume(SHOP.exports)
    async with app.open():
        await until(lambda: len(exports) == 2)


@since_format(6)
async def test_nested_sets_close_after_their_members(broker: SqlBroker) -> None:
    """The app of the closing jobs learns only from the stored data which table has the members."""
    closer = App(broker)
    albums = recording(closer, ALBUMS.albums)
    archives = recording(closer, ALBUMS.archives)
    progress = await closer.job_set(ALBUM).progress()
    assert progress.waiting == 1
    assert progress.failed == 1
    assert (await closer.job_set("archive").progress()).waiting == 1
    assert [each.state for each in await closer.jobs(ALBUMS.albums).list()] == ["parked"]

    worker = App(broker)
    photos = recording(worker, ALBUMS.photos)
    async with worker.open():
        await until(lambda: photos)
    async with closer.open():
        await until(lambda: archives)
    assert photos == [("retried", {}, None, 2)]
    assert albums == [("inner", HEADERS, "k", 1)]
    assert archives == [("outer", {}, None, 1)]


@since_format(6)
async def test_cancelling_a_set_reaches_its_nested_set(broker: SqlBroker, database: sqlite3.Connection) -> None:
    app = App(broker)
    app.add(*vars(ALBUMS).values())
    await app.job_set("archive").cancel()
    left = database.execute("SELECT body FROM photos UNION SELECT body FROM albums UNION SELECT body FROM archives")
    assert left.fetchall() == []


@since_format(6)
async def test_a_dead_member_names_its_worker_and_returns_to_its_set(broker: SqlBroker) -> None:
    app = App(broker)
    recording(app, ALBUMS.photos)
    dead = DeadLetters(app.subscription(ALBUMS.photos))
    (letter,) = await dead.list()
    assert letter.failure.host == HOST

    await dead.replay()
    progress = await app.job_set(ALBUM).progress()
    assert progress.waiting == 2
    assert progress.failed == 0


@since_format(6)
async def test_a_limit_stays_slowed_down_until_an_operator_ends_that(
    broker: SqlBroker, database: sqlite3.Connection
) -> None:
    def seconds_left() -> float | None:
        return registry.get_sample_value(
            "trio_settlement_limit_wait_seconds", {"subscription": job.name, "limit": "crm"}
        )

    job, limit = limited_jobs().contacts
    registry = CollectorRegistry()
    app = App(broker, instruments=[Metrics(registry=registry, depth_interval=0.05)])
    seen = recording(app, job, limited_by=[limit])
    async with app.open() as runtime:
        await until(lambda: runtime.health().limited and seconds_left() is not None)
        assert seconds_left() > CENTURY / 2
        assert seen == []
        with database:
            database.execute("UPDATE job_limits SET version = 0 WHERE name = 'crm'")
        await until(lambda: len(seen) == 4)


@since_format(6)
async def test_a_key_stays_slowed_down_while_the_others_are_served(
    broker: SqlBroker, database: sqlite3.Connection, caplog: pytest.LogCaptureFixture
) -> None:
    job, limit = limited_jobs().uploads
    app = App(broker)
    seen = recording(app, job, limited_by=[limit])
    async with app.open():
        await until(lambda: len(seen) >= 3)
    assert sorted(message for message, *_ in seen) == ["a 1", "a 2", "b 1"]
    assert database.execute("SELECT partition_key FROM uploads").fetchall() == [("slow",), ("slow",)]
    assert not caplog.text


def tickets_of(database: sqlite3.Connection, job: TrackedJob) -> dict[str, Ticket]:
    """Return the tickets that the release has given out for a job, by their messages."""
    rows = database.execute("SELECT message, id FROM tickets WHERE job = ?", [job.name])
    return {message: job.ticket(text) for message, text in rows}


def states_of(database: sqlite3.Connection, job: TrackedJob) -> dict[str, str]:
    """Return the state of each of the release's tickets that is still known, by its message."""
    statuses = {message: status(database, ticket) for message, ticket in tickets_of(database, job).items()}
    return {message: each.state for message, each in statuses.items() if each}


def resuming(app: App, job: TrackedJob) -> dict[str, tuple[Ticket, int | None, int]]:
    """Give a tracked job a handler, and return where it notes the ticket, progress and attempt of each message."""
    seen = {}

    @app.handle(job)
    async def resume(delivery: Delivery[str]) -> object:
        seen[delivery.message] = delivery.ticket, delivery.progress, delivery.attempt
        return ORDER

    return seen


@since_format(7)
@pytest.mark.parametrize(
    ("message", "expected"),
    [
        ("new", ("waiting", 0, None, None, None)),
        ("retried", ("waiting", 1, 2, None, "KeyError")),
        ("finished", ("finished", 1, 2, ORDER, None)),
        ("failed", ("failed", 1, 2, None, "")),
        ("dropped", ("dropped", 1, 2, None, None)),
        ("cancelled", ("cancelled", 1, 2, None, None)),
    ],
)
async def test_the_status_of_a_tracked_job(
    message: str, expected: tuple[Any, ...], broker: SqlBroker, database: sqlite3.Connection
) -> None:
    job = reports_job()
    app = App(broker)
    app.add(job)
    async with app.open(consume=False):
        found = await app.status(tickets_of(database, job)[message])
    error_type = found.failure and found.failure.error_type
    assert (found.state, found.attempts, found.progress, found.result, error_type) == expected
    assert found.message == message
    assert found.published_at.year == 2020
    assert (found.started_at and found.started_at.year) == (2020 if found.attempts else None)
    assert (found.ended_at and found.ended_at.year) == (2020 if found.has_ended else None)


@since_format(7)
async def test_only_a_finished_job_has_a_result(broker: SqlBroker, database: sqlite3.Connection) -> None:
    job = reports_job()
    tickets = tickets_of(database, job)
    app = App(broker)
    app.add(job)
    async with app.open(consume=False):
        with trio.fail_after(PATIENCE):
            assert await app.result(tickets["finished"]) == ORDER
            for message, cause in {"failed": REASON, "dropped": "was dropped", "cancelled": "was cancelled"}.items():
                with pytest.raises(NoResult, match=cause):
                    await app.result(tickets[message])


@since_format(7)
async def test_a_retry_and_a_replay_keep_their_ticket_and_progress(
    broker: SqlBroker, database: sqlite3.Connection
) -> None:
    job = reports_job()
    tickets = tickets_of(database, job)
    app = App(broker)
    seen = resuming(app, job)
    assert (await app.dead_letters(job).replay()).done == 1
    async with app.open() as runtime:
        await runtime.wait_for(job.name, acked=3, within=PATIENCE)
    assert seen == {
        "new": (tickets["new"], None, 1),
        "retried": (tickets["retried"], 2, 2),
        "failed": (tickets["failed"], 2, 1),
    }
    assert [status(database, tickets[message]).result for message in seen] == [ORDER] * 3


@since_format(7)
async def test_a_unique_key_leads_to_the_stored_ticket_which_cancels_its_job(
    broker: SqlBroker, database: sqlite3.Connection
) -> None:
    job = reports_job()
    app = App(broker)
    app.add(job)
    async with app.open(consume=False):
        ticket = await app.publish(job, "duplicate", unique_key="kept")
        assert (ticket.id, ticket.is_new) == (tickets_of(database, job)["new"].id, False)
        assert await app.cancel(ticket)
    assert states_of(database, job)["new"] == "cancelled"


@since_format(7)
async def test_the_history_expires_but_a_dead_letter_stays(broker: SqlBroker, database: sqlite3.Connection) -> None:
    job = reports_job(keep=86400)
    assert len(states_of(database, job)) == 6
    app = App(broker)
    resuming(app, job)
    async with app.open():
        await until(lambda: states_of(database, job) == {"new": "finished", "retried": "finished", "failed": "failed"})


@since_format(7)
async def test_a_killed_workers_job_goes_on_unless_it_was_being_cancelled(
    broker: SqlBroker, database: sqlite3.Connection
) -> None:
    job = tracked_job("renders")
    app = App(broker)
    seen = resuming(app, job)
    async with app.open():
        await until(lambda: database.execute("SELECT id FROM renders").fetchall() == [])
    assert seen == {"running": (tickets_of(database, job)["running"], 1, 2)}
    assert states_of(database, job) == {"running": "finished", "cancelling": "cancelled"}


@since_format(7)
async def test_a_killed_workers_message_does_not_return_if_it_was_replaced_cancelled_or_deleted(
    broker: SqlBroker, database: sqlite3.Connection
) -> None:
    job = syncs_job()
    app = App(broker)
    seen = recording(app, job)
    async with app.open():
        await until(lambda: database.execute("SELECT id FROM syncs").fetchall() == [])
    assert sorted((message, attempt) for message, *_, attempt in seen) == [("replacement", 1), ("running", 2)]
    assert await app.dead_letters(job).list() == []


@since_format(7)
async def test_workers_complete_the_cancellation_of_a_set(broker: SqlBroker, database: sqlite3.Connection) -> None:
    def is_complete() -> bool:
        jobs = "SELECT id FROM pages UNION SELECT id FROM chapters UNION SELECT id FROM books"
        marks = "SELECT id FROM job_set_tables WHERE kind = 'cancelled'"
        return database.execute(f"{jobs} UNION {marks}").fetchall() == []

    app = App(broker)
    pages = resuming(app, BOOKS.pages)
    chapters = recording(app, BOOKS.chapters)
    books = recording(app, BOOKS.books)
    async with app.open():
        await until(is_complete)
        await app.publish(BOOKS.books, "again", after=CANCELLED_BOOK)
        await until(is_complete)
    assert (list(pages), chapters, [message for message, *_ in books]) == (["kept"], [], ["other", "again"])
    assert states_of(database, BOOKS.pages) == {"running": "cancelled", "removed": "cancelled", "kept": "finished"}


@since_format(7)
@pytest.mark.parametrize("name", [CANCELLED_BOOK, "chapter"], ids=["outer", "nested"])
async def test_a_cancelled_set_refuses_members_until_a_caller_completes_the_cancellation(
    name: str, broker: SqlBroker, database: sqlite3.Connection
) -> None:
    app = App(broker)
    app.add(*vars(BOOKS).values())
    async with app.open(consume=False):
        with pytest.raises(PublishNotAccepted, match="cancelled"):
            await app.publish(BOOKS.pages, "refused", member_of=name)
        with trio.fail_after(PATIENCE):
            await app.job_set(CANCELLED_BOOK).cancel()
        await app.publish(BOOKS.pages, "accepted", member_of=name)
    assert states_of(database, BOOKS.pages) == {"running": "cancelled", "removed": "cancelled", "kept": "waiting"}


@since_format(7)
async def test_unset_fields_arrive_unset(broker: SqlBroker) -> None:
    app = App(broker)
    updates = recording(app, PARTIAL.updates)
    switches = recording(app, PARTIAL.switches)
    async with app.open():
        await until(lambda: updates and switches)
    ((update, headers, *_),) = updates
    assert (update.model_dump(exclude_unset=True), headers) == ({"email": None, "address": {"city": "Köln"}}, HEADERS)
    ((models, headers, *_),) = switches
    assert ([each.model_fields_set for each in models], headers) == ([each.model_fields_set for each in SWITCHES], {})


@since_format(7)
def test_the_fields_header_is_still_written_the_same(database: sqlite3.Connection) -> None:
    """Workers of the release read what today's code publishes."""
    insert(database, PARTIAL.updates, UPDATE, HEADERS)
    stored, written = (json.loads(headers) for (headers,) in database.execute("SELECT headers FROM updates"))
    assert written == stored


@since_format(7)
async def test_a_message_whose_field_was_renamed_becomes_a_dead_letter(broker: SqlBroker) -> None:
    class Renamed(pydantic.BaseModel):
        name: str | None = None
        email: str | None = None
        residence: Address | None = None

    job = Job("updates", Renamed)
    app = App(broker)
    seen = recording(app, job)
    async with app.open() as runtime:
        await until(lambda: seen or runtime.ledger(job.name).dead_lettered)
    assert seen == []
    (letter,) = await app.dead_letters(job).list()
    assert "renamed" in letter.failure.reason


@since_format(7)
async def test_a_key_waits_after_its_latest_start_until_the_rate_is_raised(
    broker: SqlBroker, database: sqlite3.Connection
) -> None:
    """No rate is low enough to hold from 2020 until today, so the stored starts are moved to yesterday."""
    age = time.time() - datetime.fromisoformat("2020-01-02T00:00:00Z").timestamp()
    with database:
        database.execute("UPDATE job_limits_keys SET next_at = next_at + ? WHERE queue LIKE '%: started%'", [age])
    job = newsletters_job()
    app = App(broker)
    seen = recording(app, job, limited_by=[mailbox_limit()])
    async with app.open():
        await until(lambda: seen)
        await app.publish(job, "later", key="new")  # When this has run, the other keys have had their turns.
        await until(lambda: any(message == "later" for message, *_ in seen))
    assert [key for _, _, key, _ in seen] == ["unused", "new"]

    app = App(broker)
    seen = recording(app, job, limited_by=[mailbox_limit(rate=1)])
    async with app.open():
        await until(lambda: len(seen) == 2)
    assert {key for _, _, key, _ in seen} == {"used", None}


@since_format(7)
def test_djangos_tasks(database: sqlite3.Connection, tmp_path: Path) -> None:
    pytest.importorskip("django")
    program = [sys.executable, TASKS_PROGRAM, "read", tmp_path / "db"]
    output = subprocess.check_output(program, env={**os.environ, "PYTHONPATH": str(ROOT)}, timeout=2 * PATIENCE)
    before, after = json.loads(output)

    ended = {
        "priority": 0,
        "run_after": None,
        "years": dict.fromkeys(("enqueued", "started", "last_attempted", "finished"), 2020),
        "workers": [f"{HOST}:7"],
    }
    assert before["successful"] == {
        **ended,
        "status": "SUCCESSFUL",
        "call": ["greet", ["Ada"], {"times": 2}],
        "errors": [],
        "value": {"greetings": ["Grüße, Ada", "Grüße, Ada"]},
    }
    assert before["failed"] == {
        **ended,
        "status": "FAILED",
        "call": ["fail", [], {}],
        "errors": [["builtins.KeyError", "KeyError: 'sku'\n"]],
        "value": None,
    }
    assert before["ready"] == {
        "priority": 5,
        "run_after": "2020-01-02T00:00:00+00:00",
        "years": {"enqueued": 2020},
        "workers": [],
        "status": "READY",
        "call": ["greet", ["Bob"], {"times": 1}],
        "errors": [],
        "value": None,
    }
    assert after["ready"]["value"] == {"greetings": ["Grüße, Bob"]}
    assert after["successful"] == before["successful"]
