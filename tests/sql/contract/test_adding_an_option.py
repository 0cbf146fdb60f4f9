"""`create` adds the nullable columns and the indexes that a job's existing tables lack, on every database."""
# ruff: noqa: S608 -- the names in the statements are the test's own

import logging
import re
import sqlite3
from contextlib import closing

import attrs
import pymysql
import pytest
import trio

from actors import App, Job, TrackedJob
from actors.admin import Filter, check
from links.errors import ConnectionBroken, LinkError, LinkRefused, PublishNotAccepted
from links.sql import SqlBroker, Table, insert, status
from links.sql.model.timing import TIMING
from links.sql.mysql.session import MysqlSession
from settlement import DeadLetter
from tests.docs.test_privileges import user
from tests.sql.contract.test_alembic import structure
from tests.support.command import call, objects
from tests.support.outbox_fixtures import BOTH, RecordTables, made
from tests.support.waiting import PATIENCE, until

pytestmark = pytest.mark.slow

PLAIN = Job("work", int)
TRACKED = TrackedJob("work", int, result=int)
EVERYTHING = TrackedJob("work", int, result=int, fair=True, unique_key=True, member=True)
CREATE = "trio-settlement create"
SHOP = """
from actors import App, Job, TrackedJob
from links.sql import SqlBroker

app = App(SqlBroker({url!r}))
app.handle({job})(print)
"""
on_servers = pytest.mark.parametrize("tables", BOTH[1:], indirect=True)
on_postgres = pytest.mark.parametrize("tables", BOTH[1:2], indirect=True)


@pytest.fixture(params=BOTH)
def tables(request, tmp_path):
    """A database with the tables of the plain job."""
    tables = made(request.param, tmp_path, request)
    tables.run(*Table.standard("work").ddl_statements(request.param))
    return tables


@pytest.fixture
def shop(tables, tmp_path, monkeypatch):
    """A function that writes the module `shop`, given the declaration of its job."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    return lambda job: (tmp_path / "shop.py").write_text(SHOP.format(url=tables.url, job=job))


def shape(tables):
    """Describe the tables, apart from the order of their columns."""
    found = structure(tables)
    return {name: (sorted(columns, key=lambda each: each["name"]), *rest) for name, (columns, *rest) in found.items()}


async def assert_as_if_new(tables, job):
    """Check that the tables are those that `create` makes for a job that had none. This empties them."""
    completed = shape(tables)
    tables.run(*(f"DROP TABLE {name}" for name in completed))
    await tables.broker().create(job)
    assert completed == shape(tables)


def run_script(tables, script):
    with tables.connection() as connection:
        if not tables.lite and not tables.mysql:
            connection.autocommit = True
        for statement in re.sub("--.*", "", script).split(";")[:-1]:
            connection.cursor().execute(statement)


async def create_by_app(url, job, **options):
    app = App(SqlBroker(url))
    app.handle(job, **options)(lambda _: None)
    async with app.open(create=True, consume=False):
        return app


@pytest.mark.parametrize(
    "job",
    [EVERYTHING, Job("work", int, ordered=True), Job("work", int, closing=True)],
    ids=["tracked, fair, unique member", "ordered", "closing"],
)
async def test_several_starts_at_once_give_a_job_the_tables_of_a_new_one_and_keep_its_rows(tables, job):
    tables.run("INSERT INTO work (body) VALUES ('1')", "INSERT INTO dead_work (id, body) VALUES (9, '2')")
    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(create_by_app, tables.url, job)
    assert tables.run("SELECT work.id, dead_work.id FROM work, dead_work") == [(1, 9)]
    await assert_as_if_new(tables, job)


async def test_a_busy_worker_goes_on_and_its_dead_letters_can_be_replayed_as_tracked_jobs(tables, caplog):
    old = App(SqlBroker(tables.url, poll_interval=0.05))
    published = []
    handled = []

    @old.handle(PLAIN, concurrency=4)
    async def reject_some(delivery):
        if delivery.message % 2:
            return DeadLetter("odd")
        handled.append(delivery.message)
        return None

    async def publish():
        while not stop.is_set():
            await old.publish(PLAIN, len(published))
            published.append(len(published))
            await trio.sleep(0.005)

    stop = trio.Event()
    async with old.open() as runtime:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(publish)
            await runtime.wait_for("work", dead_lettered=2, within=PATIENCE)
            await tables.broker().create(EVERYTHING)
            await runtime.wait_for("work", dead_lettered=len(published) // 2 + 3, within=PATIENCE)
            stop.set()
        await runtime.wait_for("work", acked=len(published[::2]), dead_lettered=len(published[1::2]), within=PATIENCE)
    assert [
        each.message for each in caplog.records if each.levelno >= logging.WARNING and "odd" not in each.message
    ] == []

    new = App(tables.broker())

    @new.handle(EVERYTHING, concurrency=4)
    async def accept(delivery):
        handled.append(delivery.message)
        return 0

    assert [each.text for each in await check(new.subscription(EVERYTHING)) if each.level == "error"] == []
    async with new.open() as runtime:
        await new.dead_letters(EVERYTHING).replay(Filter())
        await runtime.wait_for("work", acked=len(published[1::2]), within=PATIENCE)
    assert sorted(handled) == published
    assert tables.run("SELECT count(DISTINCT ticket) FROM done_work") == [(len(published[1::2]),)]


@on_servers
async def test_a_long_transaction_stops_create_but_not_the_queue(tables, monkeypatch):
    app = App(tables.broker())
    app.handle(PLAIN)(lambda _: DeadLetter("no"))
    monkeypatch.setattr(TIMING, "altering", (0.05, 0.05))
    async with app.open() as runtime:
        with tables.connection() as long:
            long.cursor().execute("SELECT * FROM work")
            with pytest.raises(ConnectionBroken, match=r"ticket.* table 'work'"):
                await tables.broker().create(TRACKED)
            assert tables.run("SELECT ticket FROM dead_work") == []
            await app.publish(PLAIN, 1)
            await runtime.wait_for("work", dead_lettered=1, within=PATIENCE)
    await create_by_app(tables.url, TRACKED)
    await assert_as_if_new(tables, TRACKED)


@on_postgres
@pytest.mark.parametrize("interruption", ["cancelled", "timed out"])
async def test_an_index_is_built_beside_writers_and_an_interrupted_build_is_repeated(tables, interruption, monkeypatch):
    fair = Job("work", int, fair=True)
    invalid = "SELECT 1 FROM pg_index WHERE NOT indisvalid"
    with tables.connection() as long:
        insert(long, PLAIN, 1)
        if interruption == "timed out":
            monkeypatch.setattr(TIMING, "altering", (0.01, 0.01))
            monkeypatch.setattr(TIMING, "locked_database", 0.1)
            with pytest.raises(ConnectionBroken, match="work_turns"):
                await tables.broker().create(fair)
            monkeypatch.undo()
        else:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(tables.broker().create, fair)
                await until(lambda: tables.run(invalid))
                tables.run("SET lock_timeout = '1s'", "INSERT INTO work (body) VALUES ('2')")
                nursery.cancel_scope.cancel()
        assert tables.run(invalid)
    await create_by_app(tables.url, fair)
    assert not tables.run(invalid)
    await assert_as_if_new(tables, fair)


@pytest.mark.postgres
@pytest.mark.servers
async def test_several_processes_can_add_to_a_table_through_a_pooler(database, pooled, monkeypatch):
    """A concurrent build waits for each transaction in which it sees a snapshot, so the mutex's must take none.

    The processes ask for the mutex and check it without pausing, so that the build would see any that they took.
    """
    monkeypatch.setattr(TIMING, "recheck", 0)
    monkeypatch.setattr(TIMING, "heartbeat", 0)
    tables = RecordTables(database)
    await tables.broker().create(PLAIN)
    with trio.fail_after(PATIENCE):
        async with trio.open_nursery() as nursery:
            for _ in range(8):
                nursery.start_soon(SqlBroker(pooled).create, EVERYTHING)
    assert {RecordTables(pooled).run("SHOW lock_timeout")[0] for _ in range(8)} == {("0",)}
    await assert_as_if_new(tables, EVERYTHING)


@pytest.mark.parametrize("tables", BOTH[2:], indirect=True)
async def test_a_unique_index_that_a_concurrent_write_has_spoiled_is_built_again(tables, monkeypatch):
    """MySQL does this to about one build in twenty on a busy queue."""

    def send(session, statements):
        if failures and any("CREATE UNIQUE INDEX" in each for each in statements):
            raise failures.pop()
        return usual(session, statements)

    usual = MysqlSession.send
    failures = [pymysql.OperationalError(1859, "Duplicate entry for key 'work_unique'")]
    monkeypatch.setattr(MysqlSession, "send", send)
    await tables.broker().create(EVERYTHING)
    assert not failures
    await assert_as_if_new(tables, EVERYTHING)


async def test_repeated_keys_keep_the_unique_index_from_being_built_until_they_are_gone(tables):
    unique = Job("work", int, unique_key=True)
    tables.run("DROP TABLE work")
    statements = Table.standard("work", unique_key=True).ddl_statements(tables.url.partition(":")[0])
    tables.run(re.sub(r",\s+UNIQUE \(.*?\)", "", statements[0]))
    tables.run("INSERT INTO work (body, unique_key) VALUES ('1', 'a'), ('2', 'a')")
    with pytest.raises(LinkRefused, match="work_unique"):
        await create_by_app(tables.url, unique)
    tables.run("UPDATE work SET unique_key = NULL WHERE id = 2")
    await create_by_app(tables.url, unique)
    await assert_as_if_new(tables, unique)


@on_servers
async def test_privileges_are_needed_only_if_something_is_missing_and_the_refusal_has_the_sql(tables):
    statements = Table.standard("work", tracked=True).ddl_statements(tables.url.partition(":")[0])
    tables.run(*(each for each in statements if "done_work" in each))
    grants = [("SELECT, INSERT, UPDATE, DELETE", name) for name in ("work", "dead_work", "done_work")]
    with user(tables, grants) as url:
        with pytest.raises(LinkRefused, match="dead_work") as refusal:
            await create_by_app(url, TRACKED)
        run_script(tables, str(refusal.value).partition("run: ")[2])
        await create_by_app(url, TRACKED)
        await SqlBroker(url).create(TRACKED)
    await assert_as_if_new(tables, TRACKED)


def test_priorities_need_the_printed_statements_and_then_get_their_index(tables, shop):
    shop('Job("work", int, priority=True, unique_key=True)')
    before = shape(tables)
    assert CREATE in call("check shop:app", 1).output
    statements = re.findall(r"ALTER TABLE .*?;", call("create shop:app", 3).stderr)
    assert shape(tables) == before
    assert ["dead_work" in each for each in statements] == [True, False]
    tables.run(*statements)
    assert "work_due2" in call("create shop:app").stdout
    tables.run("DROP INDEX work_due" + (" ON work" if tables.mysql else ""))
    call("check shop:app --strict")


@pytest.mark.sqlite
def test_the_sql_is_printed_for_a_sqlite_file_that_only_another_program_has_opened(tmp_path, monkeypatch):
    with closing(sqlite3.connect(tmp_path / "new.db")) as connection:
        connection.executescript(Table.standard("work").ddl("sqlite"))
    (tmp_path / "shop.py").write_text(SHOP.format(url="sqlite:///new.db", job='TrackedJob("work", int)'))
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)

    assert "done_work" in call("create shop:app --sql").stdout


@pytest.mark.parametrize("by_hand", [False, True])
def test_the_command_says_what_it_has_added_or_prints_the_sql(tables, shop, by_hand):
    shop('TrackedJob("work", int, fair=True, unique_key=True, member=True)')
    before = shape(tables)
    script = call("create shop:app --sql").stdout
    assert shape(tables) == before
    if by_hand:
        run_script(tables, script)
    else:
        added = re.findall(r"added .*", call("create shop:app").stdout)
        assert [each.split()[-1] for each in added if "progress" in each] == ["'dead_work'", "'work'"]
        assert any("work_turns" in each for each in added)
    assert call("create shop:app --sql").stdout == ""
    assert [each["added"] for each in objects("create shop:app")] == [[], []]
    trio.run(assert_as_if_new, tables, EVERYTHING)


@pytest.mark.parametrize("name", ["done_work", "dead_work", "work"])
async def test_an_unrelated_table_is_refused_and_nothing_is_changed(tables, name):
    tables.run(f"DROP TABLE IF EXISTS {name}", f"CREATE TABLE {name} (id integer PRIMARY KEY, state text)")
    before = shape(tables)
    with pytest.raises(LinkRefused, match=f"'{name}'"):
        await create_by_app(tables.url, TRACKED)
    assert shape(tables) == before


async def test_a_table_that_the_application_has_described_is_left_alone(tables):
    before = shape(tables)
    keyed = Table.standard("work", unique_key=True, ordered=True)
    for own in (attrs.evolve(keyed, headers=None), attrs.evolve(keyed, generated=["id"])):
        await tables.broker().create(own)
    assert shape(tables) == before


async def test_a_missing_dead_letter_table_gets_the_new_columns_too(tables):
    tables.run("DROP TABLE dead_work")
    await tables.broker().create(EVERYTHING)
    await assert_as_if_new(tables, EVERYTHING)


async def test_another_table_for_dead_letters_gains_the_column_but_no_unique_index(tables):
    await tables.broker().create(Job("rejects", int))
    await create_by_app(tables.url, Job("work", int, unique_key=True), dead_letter="rejects")
    for name in ("rejects", "dead_rejects", "dead_work"):
        tables.run(f"INSERT INTO {name} (id, body, unique_key) VALUES (1, '1', 'a'), (2, '2', 'a')")


async def test_until_create_has_run_each_use_of_a_tracked_job_says_so_and_changes_nothing(tables):
    tables.run("INSERT INTO work (body) VALUES ('1')")
    ticket = TRACKED.ticket("01900000-0000-7000-8000-000000000000")
    for use in (lambda connection: insert(connection, TRACKED, 2), lambda connection: status(connection, ticket)):
        with pytest.raises(Exception, match=CREATE), tables.connection() as connection:
            use(connection)
    app = App(tables.broker())
    app.handle(TRACKED)(lambda _: 0)
    async with app.open(consume=False):
        with pytest.raises(PublishNotAccepted, match=CREATE):
            await app.publish(TRACKED, 2)
        with pytest.raises(LinkError, match=CREATE):
            await app.status(ticket)
        with pytest.raises(LinkError, match=CREATE):
            await app.cancel(ticket)
        with pytest.raises(LinkRefused, match=f"'ticket'.*{CREATE}"):
            async with worker(tables):
                pass
        assert tables.run("SELECT id, attempt FROM work") == [(1, 1)]

        await tables.broker().create(Table.standard("work", tracked=True))
        assert (await app.status(await app.publish(TRACKED, 2))).state == "waiting"


def test_a_test_on_a_database_adds_what_its_jobs_need(tables):
    app = App(tables.broker())
    app.handle(TRACKED)(lambda delivery: delivery.message)
    with app.testing(broker=tables.broker()) as test:
        with tables.connection() as connection:
            insert(connection, TRACKED, 1)
        test.finished()
        assert tables.run("SELECT state FROM done_work") == [("finished",)]


def worker(tables):
    app = App(tables.broker())
    app.handle(TRACKED)(lambda _: 0)
    return app.open()


@pytest.mark.sqlite
def test_the_definition_for_a_migration_carries_no_messages(tmp_path):
    table = Table.standard("work", tracked=True)
    broker = SqlBroker(tmp_path / "unused.db")
    for use in (broker.queue, broker.publisher, lambda table: App(broker).handle(Job("work", int, table=table))(print)):
        with pytest.raises(TypeError, match="TrackedJob"):
            use(table)
