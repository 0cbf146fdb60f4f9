"""Have a release write each kind of data that it stores to SQLite, and dump the database as SQL.

    PYTHONPATH=path/to/release python tests/compat/stored_data.py > tests/compat/data/RELEASE.sql

Run it with the clock set to the past, as tests/compat/README.md shows.
Never regenerate the dump of a release with newer code. The tests import the table descriptions from here.

Format 1 is what 3d93e6e writes. Format 2, from e3fbd54, adds standard tables, `dead_at`, failure records, outbox
receipts and the broker of a stored delay. Format 3, from 7aeceff, adds inbox records, the ids that `forward` makes,
unique keys, priorities, ordered tables and schedule ticks. Format 4, from a6c91892, adds what an `App` stores: the
tables of its jobs, their JSON bodies, dead letters and ticks. Format 5, from version 0.4.0, adds the cause of a retry
and the table of paused jobs. Format 6, from version 0.5.0, adds job sets, limits, fair tables and the worker in a
failure record. Format 7, from version 0.6.0, adds tracked jobs, Django's tasks, the header `x-settlement-fields` and
the latest starts under a rate for each key. It also has what a killed worker leaves behind: running messages that were
cancelled, replaced or deleted, and a job set whose cancellation is not complete.
"""

import socket
import sqlite3
import subprocess
import sys
import tempfile
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from itertools import combinations
from pathlib import Path
from types import SimpleNamespace
from uuid import UUID

import attrs
import pydantic
import trio

import actors
import actors.admin
import links.sql
from actors import Subscription, connected, open_runtime
from links.memory import MemoryBroker
from links.sql import Outbox, OutboxTable, SqlBroker, Table, forward, insert
from settlement import Ack, DeadLetter, Drop, Policy, Retry, RetryAfter, Stored

HEADERS = {"text": "grüße".encode(), "binary": b"\xff\x00\xfe", "empty": b"", "json": b'{"base64": "AA=="}'}
BINARY = bytes(range(256))
CENTURY = 100 * 365 * 86400.0

_COLUMNS = {role: role for role in ("id", "payload", "headers", "attempt", "retry_after", "locked_until")}
JOBS = Table("jobs", **_COLUMNS, partition_key="partition_key", processed_at="processed_at")
DEAD_JOBS = JOBS.renamed("dead_jobs")
DELAYS = Table("delays", **_COLUMNS)
OUTBOX = OutboxTable(
    "outbox",
    **{role: role for role in ("id", "name", "payload", "sent_at", "headers", "partition_key", "processed_at")},
)


async def until(condition) -> None:
    with trio.fail_after(30):
        while not condition():
            await trio.sleep(0.005)


async def write_queue_rows(url: str, database: sqlite3.Connection) -> None:
    outcomes = {b"done": Ack(), b"dead": Retry(), b"retried": RetryAfter(5.0)}

    async def handler(delivery):
        return outcomes[delivery.body]

    database.executescript(JOBS.ddl("sqlite"))
    broker = SqlBroker(url)
    unrecorded = {"record_failure": False} if hasattr(Table, "standard") else {}  # Format 1 has no such option.
    publisher, policy = broker.publisher(JOBS), Policy(max_attempts=2, dead_letter="dead_jobs", **unrecorded)
    async with open_runtime(Subscription(broker.queue(JOBS), handler, policy=policy)) as runtime:
        for body in outcomes:
            await publisher.publish(body, HEADERS, key="k")
        await until(lambda: runtime.ledger("jobs").delayed and runtime.ledger("jobs").dead_lettered)
    async with connected(broker):
        await publisher.publish(BINARY, HEADERS, key="k")
        await publisher.publish(b"not due", due=datetime(2200, 1, 1, tzinfo=UTC))
    insert(database, JOBS, b"inserted")
    database.commit()


async def write_outbox_records(url: str, database: sqlite3.Connection) -> None:
    async def handler(delivery):
        return Ack()

    memory, outbox = MemoryBroker(), Outbox(OUTBOX, SqlBroker(url))
    database.executescript(outbox.ddl())
    publisher = outbox.register("orders", memory.publisher("orders"))
    async with connected(outbox.broker), open_runtime(Subscription(memory.queue("orders"), outbox.tracked(handler))):
        await publisher.publish(b"processed")
        await memory.until_empty("orders")
    outbox.record(database, "orders", BINARY, HEADERS, key="k")
    outbox.record(database, "orders", b"plain")
    database.commit()


async def write_stored_delays(url: str, database: sqlite3.Connection) -> None:
    from links.amqp import AmqpBroker, EmbeddedBroker  # noqa: PLC0415 -- the other tests run without this extra

    async def handler(delivery):
        return RetryAfter(5.0 if delivery.body == BINARY else CENTURY)

    database.executescript(DELAYS.ddl("sqlite"))
    server = EmbeddedBroker()
    broker = AmqpBroker("amqp://localhost", connect=server.connect)
    source = broker.queue("orders", delays=Stored(SqlBroker(url).queue(DELAYS)))
    async with server.running(), open_runtime(Subscription(source, handler)) as runtime:
        for body in (b"not due", BINARY):
            await broker.publisher("orders").publish(body, HEADERS, key="k")
        await until(lambda: runtime.ledger("orders").delayed == 2)


# --- format 2

REASON = "no \N{GRINNING FACE} in stock"
RECEIPTS = attrs.evolve(OUTBOX, table="receipts")
OWNED_DELAYS = DELAYS.renamed("owned_delays")


def standard_queues() -> dict[str, Table[bytes]]:
    """Return a table for each `dead_letter`: another table, and a column."""
    return {
        "dead_tasks": Table.standard("tasks"),
        "dead_at": attrs.evolve(Table.standard("marked"), dead_at="dead_at"),
    }


def consumers(outbox: Outbox, memory: MemoryBroker, handler) -> list[Subscription]:
    """Return a consumer with a given name, and one without, whose receipt early releases derive from its handler's."""

    async def ship(delivery):
        await handler(delivery)

    ship.__module__, ship.__qualname__ = "shop", "ship"
    return [
        Subscription(memory.queue("invoices"), outbox.tracked(handler, consumer="billing")),
        Subscription(memory.queue("orders"), outbox.tracked(ship)),
    ]


async def write_failure_records(url: str, database: sqlite3.Connection) -> None:
    async def handler(delivery):
        if delivery.body == BINARY:
            return DeadLetter(REASON)
        raise KeyError("sku")

    broker = SqlBroker(url)
    for dead_letter, table in standard_queues().items():
        await broker.create(table)
        policy = Policy(max_attempts=2, dead_letter=dead_letter, on_error=Retry(), record_failure=True)
        async with open_runtime(Subscription(broker.queue(table), handler, policy=policy)) as runtime:
            await broker.publisher(table).publish(BINARY, HEADERS, key="k")
            await broker.publisher(table).publish(b"raised")
            await runtime.wait_for(table.name, dead_lettered=2)
        async with connected(broker):
            await broker.publisher(table).publish(b"waiting", HEADERS, key="k")


async def write_receipts(url: str, database: sqlite3.Connection) -> None:
    async def handler(delivery):
        return None

    memory, outbox = MemoryBroker(), Outbox(RECEIPTS, SqlBroker(url))
    database.executescript(outbox.ddl())
    publishers = [outbox.register(name, memory.publisher(name)) for name in ("invoices", "orders")]
    async with connected(outbox.broker), open_runtime(*consumers(outbox, memory, handler)):
        for publisher in publishers:
            await publisher.publish(BINARY, HEADERS, key="k")
            await memory.until_empty(publisher.name)


async def write_owned_delays(url: str, database: sqlite3.Connection) -> None:
    from links.amqp import AmqpBroker, EmbeddedBroker  # noqa: PLC0415 -- the other tests run without this extra

    async def handler(delivery):
        return RetryAfter(5.0)

    database.executescript(OWNED_DELAYS.ddl("sqlite"))
    server = EmbeddedBroker()
    broker = AmqpBroker("amqp://localhost", connect=server.connect, identity="shop")
    source = broker.queue("orders", delays=Stored(SqlBroker(url).queue(OWNED_DELAYS)))
    async with server.running(), open_runtime(Subscription(source, handler)) as runtime:
        await broker.publisher("orders").publish(BINARY, HEADERS, key="k")
        await runtime.wait_for("orders", delayed=1)


# --- format 3

INBOX_IDS = {b"text": "Grüße \N{GRINNING FACE} ", b"bytes": "ü".encode(), b"integer": 7, b"UUID": UUID(int=0xABC)}
FAR_AHEAD = datetime(2200, 1, 1, tzinfo=UTC)


def job_table(name: str) -> Table[bytes]:
    return Table.standard(name, priority=True, unique_key=True)


def billed(broker: SqlBroker, handler, consumer: str = "billing"):
    """Put a handler behind the inbox. A message's id is its header `event-id`, or else its entry in `INBOX_IDS`."""
    inbox = links.sql.Inbox(links.sql.InboxTable.standard("seen"), broker)
    return inbox.tracked(
        handler, consumer=consumer, id=lambda each: each.headers.get("event-id") or INBOX_IDS[each.body]
    )


def schedules(publisher) -> list:
    """Return schedules whose next ticks are the same on any day before `FAR_AHEAD`."""

    class Distant(actors.Schedule):
        def next_tick(self, after):
            return super().next_tick(max(after, FAR_AHEAD))

    return [
        Distant("report", "0 3 * * *", publisher, lambda tick: tick.isoformat().encode(), zone="Europe/Berlin"),
        Distant("poll", 7000.5, publisher, BINARY, HEADERS, priority=1),
    ]


async def write_inbox_records(url: str, database: sqlite3.Connection) -> None:
    async def handler(delivery):
        return None

    async def relay(delivery):
        await forward(memory.publisher("payments"), id_header="event-id")(delivery)
        return RetryAfter(60.0)  # the row stays, as after a crash

    broker, memory, table = SqlBroker(url), MemoryBroker(), Table.standard("outgoing")
    await broker.create(table)
    await broker.create(links.sql.InboxTable.standard("seen"))
    memory.fill("payments", list(INBOX_IDS))
    payments = Subscription(memory.queue("payments"), billed(broker, handler))
    async with open_runtime(payments, Subscription(broker.queue(table), relay)) as runtime:
        await broker.publisher(table).publish(BINARY, HEADERS, key="k")
        await runtime.wait_for("payments", acked=len(INBOX_IDS) + 1)


async def write_keys_and_priorities(url: str, database: sqlite3.Connection) -> None:
    broker = SqlBroker(url)
    keyed, ranked = broker.publisher(job_table("keyed")), broker.publisher(job_table("ranked"))
    await broker.create(keyed.table)
    await broker.create(ranked.table)
    async with connected(broker):
        await keyed.publish_unique("Kept \N{SNOWMAN}", BINARY, HEADERS, key="k")
        await keyed.replace("replaced", b"old", due=FAR_AHEAD)
        for body, priority in ((b"last", 5), (b"second", None), (b"first", -1), (b"third", 0)):
            await ranked.publish(body, priority=priority)
    insert(database, keyed.table, b"unwanted", unique_key="cancelled")
    database.commit()


async def write_ordered_rows(url: str, database: sqlite3.Connection) -> None:
    async def handler(delivery):
        return RetryAfter(60.0 if delivery.key == "a" else CENTURY)

    broker, table = SqlBroker(url), Table.standard("postings", ordered=True)
    await broker.create(table)
    async with open_runtime(Subscription(broker.queue(table), handler)) as runtime:
        for body in ("b1", "b2", "a1", "a2", "a3"):
            await broker.publisher(table).publish(body.encode(), key=body[0])
        await runtime.wait_for("postings", delayed=2)


async def write_ticks(url: str, database: sqlite3.Connection) -> None:
    broker, table = SqlBroker(url), job_table("ticks")
    await broker.create(table)
    async with open_runtime(schedules=schedules(broker.publisher(table))):
        await until(lambda: database.execute("SELECT count(*) FROM ticks").fetchall() == [(2,)])


# --- format 4


class Shipping(Enum):
    EXPRESS = "express"


@dataclass
class Order:
    """A message that msgspec converts, with the types that JSON has no form of its own for."""

    id: UUID
    placed: datetime
    valid_for: timedelta
    prices: dict[int, Decimal]
    shipping: Shipping
    signature: bytes
    notes: tuple[str | None, ...]


class Refund(pydantic.BaseModel):
    """A message that pydantic converts."""

    order_id: UUID = pydantic.Field(alias="orderId")
    amount: Decimal
    day: date


ORDER = Order(
    id=UUID(int=0xABC),
    placed=datetime.fromisoformat("2019-12-31T23:59:59.000001+01:00"),
    valid_for=timedelta(days=1, seconds=0.5),
    prices={7: Decimal("19.90")},
    shipping=Shipping.EXPRESS,
    signature=b"\xff\x00\xfe",
    notes=(REASON, None),
)
REFUND = Refund(orderId=ORDER.id, amount=Decimal("0.10"), day=date(2019, 12, 31))


def shop_jobs() -> SimpleNamespace:
    shared = attrs.evolve(Table.standard("notices"), group="queue")
    return SimpleNamespace(
        orders=actors.Job("orders", Order),
        refunds=actors.Job("refunds", Refund),
        exports=actors.Job("Data-Exports", str, unique_key=True, priority=True),
        entries=actors.Job("entries", str, ordered=True),
        emails=actors.Job("emails", str, table=shared),
        texts=actors.Job("texts", str, table=shared),
        digests=actors.Job("digests", datetime, unique_key=True),
    )


def schedule_digests(app, job) -> None:
    """Add one schedule that is named after its job, and one with a name of its own."""
    app.schedule(job, "0 3 * * *", lambda tick: tick, zone="Europe/Berlin")
    app.schedule(job, timedelta(days=1), lambda tick: tick, name="daily", headers=HEADERS)


async def write_failed_jobs(url: str, database: sqlite3.Connection) -> None:
    async def fail(delivery):
        raise KeyError("sku")

    async def postpone(delivery):
        return RetryAfter(60.0)

    jobs = shop_jobs()
    app = actors.App(SqlBroker(url))
    app.handle(jobs.orders, on_error=Retry())(fail)
    app.handle(jobs.emails, on_error=Retry())(fail)
    app.handle(jobs.entries)(postpone)
    async with app.open(create=True) as runtime:
        await app.publish(jobs.orders, ORDER, headers=HEADERS, key="dead")
        await app.publish(jobs.emails, "bounced", headers=HEADERS, key="dead")
        await app.publish_many(jobs.entries, ["a1", "a2"], key=lambda entry: entry[0])
        await runtime.wait_for("orders", dead_lettered=1, within=30)
        await runtime.wait_for("emails", dead_lettered=1, within=30)
        await runtime.wait_for("entries", delayed=1, within=30)


async def write_waiting_jobs(url: str, database: sqlite3.Connection) -> None:
    jobs = shop_jobs()
    app = actors.App(SqlBroker(url))
    app.add(*vars(jobs).values())
    schedule_digests(app, jobs.digests)
    async with app.open(create=True):
        await app.publish(jobs.orders, ORDER, headers=HEADERS, key="k")
        await app.publish(jobs.exports, "last", priority=5, unique_key="kept")
        await app.publish(jobs.exports, "first", priority=-1, delay=60)
        await app.publish(jobs.exports, "not due", due=FAR_AHEAD)
        await app.publish(jobs.emails, "welcome")
        await until(lambda: database.execute("SELECT count(*) FROM digests").fetchall() == [(2,)])
    insert(database, jobs.refunds, REFUND)
    links.sql.insert_many(database, jobs.texts, ["one", "two"])
    database.commit()


# --- format 5


def charges_job():
    return actors.Job("charges", str)


async def write_retry_causes(url: str, database: sqlite3.Connection) -> None:
    async def fail(delivery):
        raise ValueError(REASON)

    job = charges_job()
    app = actors.App(SqlBroker(url))
    app.handle(job, on_error=RetryAfter(CENTURY))(fail)
    async with app.open(create=True) as runtime:
        await app.publish(job, "declined", headers=HEADERS, key="k")
        await runtime.wait_for("charges", delayed=1, within=30)


async def write_pauses(url: str, database: sqlite3.Connection) -> None:
    pauses = SqlBroker(url).pauses()
    database.executescript(pauses.ddl("sqlite"))
    await pauses.pause(shop_jobs().exports)


# --- format 6

ALBUM = "Album \N{SNOWMAN}"
HOST = "worker-1"


def album_jobs() -> SimpleNamespace:
    return SimpleNamespace(
        photos=actors.Job("photos", str, member=True),
        albums=actors.Job("albums", str, member=True, closing=True),
        archives=actors.Job("archives", str, closing=True),
    )


def limited_jobs() -> SimpleNamespace:
    """Return two jobs, each paired with its limit."""
    return SimpleNamespace(
        contacts=(actors.Job("contacts", str), actors.Limit("crm", concurrency=2, rate=100)),
        uploads=(actors.Job("uploads", str, fair=True), actors.Limit("tenant", concurrency=1, per_key=True)),
    )


async def write_job_sets(url: str, database: sqlite3.Connection) -> None:
    """Leave a set inside another one. It has a member that waits and a member that has failed."""

    async def handler(delivery):
        return DeadLetter(REASON) if delivery.message == "broken" else RetryAfter(60.0)

    jobs = album_jobs()
    app = actors.App(SqlBroker(url))
    for job in vars(jobs).values():
        app.handle(job)(handler)
    async with app.open(create=True) as runtime:
        await app.publish_many(jobs.photos, ["broken", "retried"], member_of=ALBUM)
        await app.publish(jobs.albums, "inner", after=ALBUM, member_of="archive", headers=HEADERS, key="k")
        await app.publish(jobs.archives, "outer", after="archive")
        await runtime.wait_for("photos", dead_lettered=1, delayed=1, within=30)


async def write_slow_downs(url: str, database: sqlite3.Connection) -> None:
    """Slow down a limit without keys, and the key "slow" of another limit. Leave messages that are ready."""
    for job, limit in vars(limited_jobs()).values():

        async def refuse(delivery, limit=limit):
            return RetryAfter(CENTURY, counted=False, slow_down=limit)

        app = actors.App(SqlBroker(url))
        app.handle(job, limited_by=[limit])(refuse)
        async with app.open(create=True) as runtime:
            await app.publish(job, "refused", key="slow")
            await runtime.wait_for(job.name, delayed=1, within=30)
        async with app.open(consume=False):
            await app.publish_many(job, ["slow 1", "a 1", "a 2", "b 1"], key=lambda message: message.split()[0])


# --- format 7

CANCELLED_BOOK = "Book \N{SNOWMAN}"
TASKS_PROGRAM = Path(__file__).with_name("stored_tasks.py")


def tracked_job(name: str, **options):
    """Return a job whose history has not expired when the tests read it."""
    return actors.TrackedJob(name, str, **{"result": Order, "progress": int, "keep": CENTURY, **options})


def reports_job(**options):
    return tracked_job("reports", unique_key=True, **options)


def syncs_job():
    return actors.Job("syncs", str, unique_key=True)


def book_jobs() -> SimpleNamespace:
    return SimpleNamespace(
        pages=tracked_job("pages", member=True),
        chapters=actors.Job("chapters", str, member=True, closing=True),
        books=actors.Job("books", str, closing=True),
    )


def newsletters_job():
    return actors.Job("newsletters", str, fair=True)


def mailbox_limit(rate: float = 1e-8):
    """Return a limit that by default has the lowest rate, which is about one start in three years."""
    return actors.Limit("mailbox", rate=rate, per_key=True)


class Address(pydantic.BaseModel):
    street: str | None = None
    city: str | None = None


class Update(pydantic.BaseModel):
    """A partial update, in which a field that is unset differs from one that is None."""

    name: str | None = None
    email: str | None = None
    address: Address | None = None


Switches = pydantic.create_model("Switches", **dict.fromkeys("abcdefghi", (int, 0)))
UPDATE = Update(email=None, address=Address(city="Köln"))
SWITCHES = [Switches(**dict.fromkeys(names, 1)) for count in (3, 4) for names in combinations("abcdefghi", count)]
"""These set so many different fields that the header is compressed, and continues in a second one."""


def partial_jobs() -> SimpleNamespace:
    return SimpleNamespace(updates=actors.Job("updates", Update), switches=actors.Job("switches", list[Switches]))


def keep_tickets(database: sqlite3.Connection, job, tickets: dict) -> None:
    """Store the ids of tickets, which are random, by their messages. An application would keep them in a table too."""
    database.execute("CREATE TABLE IF NOT EXISTS tickets (job TEXT, message TEXT, id TEXT)")
    for message, ticket in tickets.items():
        database.execute("INSERT INTO tickets VALUES (?, ?, ?)", (job.name, message, ticket.id))
    database.commit()


@asynccontextmanager
async def killed_worker(app, job, database: sqlite3.Connection):
    """Run an app whose handler of `job` hangs, and yield the list of the messages that it has begun.

    The database is left as it was at the end of the block, as if the worker had been killed then.
    """
    begun, is_killed = [], trio.Event()

    @app.handle(job, concurrency=8)
    async def hang(delivery):
        begun.append(delivery.message)
        if isinstance(job, actors.TrackedJob):
            actors.set_progress(delivery, 1)
        with trio.CancelScope(shield=True):  # Otherwise the worker would carry out a cancellation.
            await is_killed.wait()
        return Ack()

    with closing(sqlite3.connect(":memory:")) as snapshot:
        async with app.open(create=True):
            try:
                yield begun
                database.backup(snapshot)
            finally:
                is_killed.set()
        snapshot.backup(database)


async def until_progress_is_stored(app, *tickets) -> None:
    with trio.fail_after(30):
        for ticket in tickets:
            while (await app.status(ticket)).progress is None:
                await trio.sleep(0.005)


async def write_tracked_jobs(url: str, database: sqlite3.Connection) -> None:
    """Leave a job for each way of ending, one that waits for its retry, and one that has not begun."""
    outcomes = {"finished": ORDER, "failed": DeadLetter(REASON), "dropped": Drop()}

    async def handler(delivery):
        actors.set_progress(delivery, 2)
        if delivery.message == "cancelled":
            await trio.sleep_forever()
        if delivery.message == "retried":
            raise KeyError("sku")
        return outcomes[delivery.message]

    job = reports_job()
    app = actors.App(SqlBroker(url))
    app.handle(job, concurrency=8, on_error=RetryAfter(60.0))(handler)
    async with app.open(create=True) as runtime:
        messages = (*outcomes, "cancelled", "retried")
        tickets = {each: await app.publish(job, each, headers=HEADERS, key="k") for each in messages}
        tickets["new"] = await app.publish(job, "new", unique_key="kept", delay=60)
        await until_progress_is_stored(app, tickets["cancelled"])
        await app.cancel(tickets["cancelled"])
        await runtime.wait_for("reports", acked=1, dead_lettered=1, dropped=1, delayed=1, within=30)
    keep_tickets(database, job, tickets)


async def write_interrupted_tracked_jobs(url: str, database: sqlite3.Connection) -> None:
    """Leave two running jobs. One has a request to cancel it, which its worker has not carried out."""
    job = tracked_job("renders")
    app = actors.App(SqlBroker(url))
    async with killed_worker(app, job, database):
        tickets = {each: await app.publish(job, each) for each in ("cancelling", "running")}
        await until_progress_is_stored(app, *tickets.values())
        links.sql.cancel(database, tickets["cancelling"])
        database.commit()
    keep_tickets(database, job, tickets)


async def write_withdrawn_messages(url: str, database: sqlite3.Connection) -> None:
    """Leave running messages that were replaced, cancelled by their unique key or deleted, and one that was not."""
    job = syncs_job()
    app = actors.App(SqlBroker(url))
    async with killed_worker(app, job, database) as begun:
        for message in ("replaced", "cancelled", "deleted", "running"):
            await app.publish(job, message, key=message, unique_key=message)
        await until(lambda: len(begun) == 4)
        links.sql.replace(database, job, "replaced", "replacement", delay=60)
        links.sql.cancel(database, job, "cancelled")
        database.commit()
        await app.jobs(job).delete(actors.admin.Filter(key="deleted"), running=True)


async def write_cancelled_sets(url: str, database: sqlite3.Connection) -> None:
    """Leave a cancelled set whose nested set still has a running member, and a set that is not cancelled."""
    jobs = book_jobs()
    app = actors.App(SqlBroker(url))
    app.add(jobs.chapters, jobs.books)
    async with killed_worker(app, jobs.pages, database), trio.open_nursery() as nursery:
        tickets = {
            "running": await app.publish(jobs.pages, "running", member_of="chapter"),
            "removed": await app.publish(jobs.pages, "removed", member_of="chapter", delay=60),
            "kept": await app.publish(jobs.pages, "kept", member_of="other book", delay=60),
        }
        await app.publish(jobs.chapters, "inner", after="chapter", member_of=CANCELLED_BOOK)
        await app.publish(jobs.books, "outer", after=CANCELLED_BOOK)
        await app.publish(jobs.books, "other", after="other book")
        await until_progress_is_stored(app, tickets["running"])
        nursery.start_soon(app.job_set(CANCELLED_BOOK).cancel)
        await until(lambda: links.sql.status(database, tickets["removed"]).has_ended)
        nursery.cancel_scope.cancel()  # The call would wait for the running member.
    keep_tickets(database, jobs.pages, tickets)


async def write_unset_fields(url: str, database: sqlite3.Connection) -> None:
    jobs = partial_jobs()
    app = actors.App(SqlBroker(url))
    app.add(*vars(jobs).values())
    async with app.open(create=True, consume=False):
        await app.publish(jobs.updates, UPDATE, headers=HEADERS)
        await app.publish(jobs.switches, SWITCHES)


async def write_latest_starts(url: str, database: sqlite3.Connection) -> None:
    """Use up the rate of the key "used", and that of the messages without a key. Leave messages that are ready."""

    async def handler(delivery):
        return None

    job = newsletters_job()
    app = actors.App(SqlBroker(url))
    app.handle(job, limited_by=[mailbox_limit()])(handler)
    async with app.open(create=True) as runtime:
        for key in ("used", None):
            await app.publish(job, "sent", key=key)
        await runtime.wait_for(job.name, acked=2, within=30)
    async with app.open(consume=False):
        for key in ("used", None, "unused"):
            await app.publish(job, "waiting", key=key)


async def write_django_tasks(url: str, database: sqlite3.Connection) -> None:
    command = [sys.executable, TASKS_PROGRAM, "write", url.removeprefix("sqlite:///")]
    await trio.run_process(command, stdout=subprocess.DEVNULL)  # This program's output is the dump.


def main() -> None:
    socket.gethostname = lambda: HOST  # The dump should not depend on the machine that records it.
    writers = [write_queue_rows, write_outbox_records, write_stored_delays]
    if hasattr(Table, "standard"):
        writers += [write_failure_records, write_receipts, write_owned_delays]
    if hasattr(links.sql, "Inbox"):
        writers += [write_inbox_records, write_keys_and_priorities, write_ordered_rows, write_ticks]
    if hasattr(actors, "App"):
        writers += [write_failed_jobs, write_waiting_jobs]
    if hasattr(SqlBroker, "pauses"):
        writers += [write_retry_causes, write_pauses]
    if hasattr(actors, "Limit"):
        writers += [write_job_sets, write_slow_downs]
    if hasattr(actors, "TrackedJob"):
        writers += [write_tracked_jobs, write_interrupted_tracked_jobs, write_withdrawn_messages, write_cancelled_sets]
        writers += [write_unset_fields, write_latest_starts, write_django_tasks]
    with tempfile.TemporaryDirectory() as folder, closing(sqlite3.connect(Path(folder, "db"))) as database:
        for write in writers:
            trio.run(write, f"sqlite:///{folder}/db", database)
        sys.stdout.writelines(f"{line}\n" for line in database.iterdump())


if __name__ == "__main__":
    main()
