"""A `Job` on a queue table: where it is stored, and the calls that take one in place of its table."""

import attrs
import psycopg
import pytest

from actors import App, Job, Subscription, open_runtime
from links.memory import MemoryBroker
from links.sql import SqlBroker, Table, cancel, insert, insert_many, insert_statement, replace
from settlement import DeadLetter, Policy
from tests.support.outbox_fixtures import BOTH, made
from tests.support.waiting import PATIENCE

pytestmark = pytest.mark.slow


@attrs.frozen
class Email:
    to: str


@pytest.fixture(params=BOTH)
def tables(request, tmp_path):
    return made(request.param, tmp_path, request)


def own(**roles):
    return Table("own", id="id", payload="body", attempt="attempt", locked_until="lease", **roles)


@pytest.mark.parametrize(
    ("options", "dead", "recorded"),
    [
        ({"unique_key": True, "priority": True}, "dead_mail", True),
        ({"table": own()}, "dead_own", False),
        ({"table": own(headers="headers", group="queue")}, "own WHERE queue = 'mail.dead'", True),
        ({"table": own(headers="headers", group="queue", dead_at="died")}, "own WHERE died IS NOT NULL", True),
    ],
    ids=["standard", "no-headers", "group", "dead_at"],
)
async def test_what_is_created_for_a_job_keeps_its_dead_letters(tables, options, dead, recorded):
    async def reject(delivery):
        return DeadLetter(delivery.message.to)

    job, broker = Job("mail", Email, **options), tables.broker()
    queue = broker.job_queue(job.name, job.source, **job.options)
    policy = Policy(max_attempts=5, dead_letter=queue.dead_letter)
    subscription = Subscription(queue.source, reject, name=job.name, decode=job.decode, policy=policy)
    for creation in broker.creations(queue.source, policy):
        await creation.run()
    async with open_runtime(subscription) as runtime:
        await queue.publisher.publish(job.encode(Email("ada")))
        await runtime.wait_for("mail", dead_lettered=1, within=PATIENCE)
    (letter,) = tables.run(f"SELECT * FROM {dead}")  # noqa: S608
    assert ("x-failure-reason" in repr(letter)) == recorded


@pytest.mark.parametrize("kind", ["standard", "shared", "source", "rows"])
async def test_inserted_messages_reach_the_handler_of_the_job(tables, kind):
    async def handle(delivery):
        seen.append(delivery.message.to)

    broker, seen = tables.broker(), []
    table = own(unique_key="once", group="queue") if kind != "standard" else Table.standard("mail", unique_key=True)
    await broker.create(table)
    if kind == "rows":
        tables.run(
            "ALTER TABLE own DROP COLUMN body",
            "ALTER TABLE own ADD `to` text".replace("`", "`" if tables.mysql else '"'),
        )
        table = attrs.evolve(table, payload=None)
    options = {"unique_key": True} if kind == "standard" else {"table": table}
    job = Job("mail", Email, **({"source": broker.queue(table, group="other")} if kind == "source" else options))
    with tables.connection() as connection:
        assert [insert(connection, job, Email(to), unique_key=to) for to in "aabc"] == [True, False, True, True]
        replace(connection, job, "b", Email("B"))
        assert [cancel(connection, job, "c") for _ in range(2)] == [True, False]
        insert_many(connection, job, map(Email, "dé"))
        dialect = tables.url.partition(":")[0]
        style = "named" if tables.lite else "pyformat"
        connection.cursor().execute(*insert_statement(dialect, job, Email("e"), unique_key="e", style=style))
    source = broker.job_queue(job.name, job.source, **job.options).source
    async with open_runtime(Subscription(source, handle, name="mail", decode=job.decode)) as runtime:
        await runtime.wait_for("mail", acked=5, within=PATIENCE)
    assert (sorted(seen), tables.run(f"SELECT id FROM {table.name}")) == (["B", "a", "d", "e", "é"], [])  # noqa: S608


@pytest.mark.sqlite
def test_the_dead_letter_table_is_in_the_schema_of_the_queue():
    queue = SqlBroker("sqlite:///unused.db").job_queue("mail", None, table=Table.standard("app.mail"))
    assert queue.dead_letter == "app.dead_mail"


MAIL, KEYED = Job("mail", Email), Job("mail", Email, unique_key=True)
ADA = Email("ada")


@pytest.mark.parametrize("tables", BOTH[:1], indirect=True)
async def test_a_mistake_is_refused_before_anything_is_written(tables):
    await tables.broker().create(Table.standard("mail", unique_key=True, priority=True))
    broker = tables.broker()
    elsewhere = Job("mail", Email, broker=MemoryBroker())
    with tables.connection() as connection:
        for error, text, call in [
            (TypeError, "Email", lambda: insert(connection, MAIL, MAIL.encode(ADA))),
            (TypeError, "Email", lambda: replace(connection, KEYED, "a", "ada")),
            (TypeError, "message 2001 ", lambda: insert_many(connection, MAIL, [ADA] * 2000 + ["ada"])),
            (TypeError, "iterable", lambda: insert_many(connection, MAIL, ADA)),
            (TypeError, "iterable", lambda: insert_many(connection, Job("mail", str), "ada")),
            (TypeError, "app.publish", lambda: insert(connection, elsewhere, ADA)),
            (ValueError, "group", lambda: insert(connection, MAIL, ADA, group="mail")),
            (ValueError, "Job.…, unique_key=True", lambda: insert(connection, MAIL, ADA, unique_key="a")),
            (ValueError, "Job.…, unique_key=True", lambda: replace(connection, MAIL, "a", ADA)),
            (ValueError, "Job.…, unique_key=True", lambda: cancel(connection, MAIL, "a")),
            (ValueError, "Job.…, priority=True", lambda: insert(connection, KEYED, ADA, priority=0)),
            (ValueError, "Job.…, priority=True", lambda: insert_many(connection, MAIL, [ADA], priority=1)),
            (ValueError, "Job.…, priority=True", lambda: insert_statement("sqlite", MAIL, ADA, priority=1)),
            (TypeError, "Email", lambda: insert_statement("sqlite", MAIL, "ada")),
            (TypeError, "pass a Job", lambda: insert(connection, "mail", ADA)),
            (TypeError, "not str(?!.*pass a Job)", lambda: insert(connection, Job("mail", Email, table="mail"), ADA)),
            (TypeError, "use SQLAlchemy", lambda: cancel(object(), KEYED, "a")),
            (ValueError, "job.source", lambda: broker.queue(Job("mail", Email, source=broker.queue(MAIL)))),
        ]:
            with pytest.raises(error, match=text):
                call()
    assert tables.run("SELECT id FROM mail") == []


@pytest.mark.parametrize("tables", BOTH[1:2], indirect=True)
def test_a_job_notifies_by_default_and_a_table_does_not(tables):
    table, heard = Table.standard("mail", unique_key=True), []
    tables.run(table.ddl("postgresql"))
    with psycopg.connect(tables.url, autocommit=True) as connection:
        connection.add_notify_handler(heard.append)
        connection.execute("LISTEN mail")  # a session gets its own notifications before its statement ends
        for to, body, default in ((KEYED, ADA, True), (table, b"", False)):
            for options in ({}, {"notify": not default}):
                heard.clear()
                insert(connection, to, body, **options)
                replace(connection, to, "a", body, **options)
                insert_many(connection, to, [body, body], **options)
                assert len(heard) == 3 * options.get("notify", default)


@pytest.mark.parametrize("table", [None, own(group="queue")], ids=["standard", "shared"])
async def test_a_broker_takes_a_job_for_its_table(tables, table):
    async def handle(delivery):
        assert delivery.message == ADA

    job = Job("mail", Email, table=table)
    broker = tables.broker()
    await broker.create(job)
    broker.table(job)
    publishers = [broker.publisher("mail"), broker.publisher(job)]
    queue = broker.queue(job, poll_interval=3600)
    async with open_runtime(Subscription(queue, handle, decode=job.decode)) as runtime:
        for publisher in publishers:
            await publisher.publish(job.encode(ADA))
        await runtime.wait_for("mail", acked=2, within=PATIENCE)
        with tables.connection() as connection:
            insert(connection, job, ADA, notify=False)
        broker.wake(job)
        await runtime.wait_for("mail", acked=3, within=PATIENCE)


@pytest.mark.parametrize("roles", [{}, {"group": "queue"}, {"group": "queue", "dead_at": "died"}], ids=str)
async def test_purging_a_job_spares_its_waiting_messages(tables, roles):
    table = own(retry_after="due", processed_at="done", **roles)
    job = Job("mail", str, table=table)
    broker = tables.broker()
    await broker.create(job)
    kind = "datetime(6)" if tables.mysql else "timestamptz"
    long_ago = "REAL DEFAULT 1000000000" if tables.lite else f"{kind} DEFAULT '2001-01-01'"
    for name in ["own"] if roles else ["own", "dead_own"]:
        tables.run(f"ALTER TABLE {name} ADD since {long_ago}")
    app = App(broker)

    @app.handle(job)
    async def handle(delivery):
        return DeadLetter("no") if delivery.message == "dead" else None

    async with app.open() as runtime:
        await app.publish(job, "waiting", delay=3600)
        await app.publish_many(job, ["finished", "dead"])
        await runtime.wait_for("mail", acked=1, dead_lettered=1, within=PATIENCE)
        if table.dead_at:
            with pytest.raises(ValueError, match="dead_since='died'"):
                await broker.purge(job, older_than=0, dead_since="since")
        assert await broker.purge(job, older_than=0, dead_since=table.dead_at or "since") == 1
        assert await broker.purge(job, older_than=0) == 1
    assert tables.run("SELECT body FROM own") == [(b'"waiting"',)]
