"""`insert` and `Outbox.record` through SQLAlchemy, Django and a handler's connection."""

import asyncio
from contextlib import closing, suppress
from functools import partial

import attrs
import psycopg
import pymysql
import pytest
import sqlalchemy
import trio
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from actors import Job, Subscription, open_runtime
from links.errors import PublishNotAccepted, TransactionUsageError
from links.sql import AdvisoryLock, Outbox, SqlBroker, Table, cancel, insert, insert_many, replace, transaction
from links.sql.model.timing import TIMING
from settlement import Ack, Policy, Retry
from tests.support.outbox_fixtures import BOTH, RECORDS, FakePublisher, made
from tests.support.programs import python
from tests.support.waiting import until

pytestmark = pytest.mark.slow

JOBS = Table.standard("jobs")
MAILS = Table("mails", id="id", payload="body", headers="100% :v0", retry_after="due")
"""One column's name looks like placeholders."""
DJANGO = f"""
import sys
from urllib.parse import urlsplit
from django.conf import settings
from django.db import connection, transaction
from links.errors import PublishNotAccepted
from links.memory import MemoryBroker
from links.sql import Outbox, OutboxTable, SqlBroker, Table, insert, insert_many

url = urlsplit(sys.argv[1])
engine = dict(sqlite="sqlite3", mariadb="mysql").get(url.scheme, url.scheme)
if engine == "mysql":
    import pymysql
    pymysql.install_as_MySQLdb()
login = dict(NAME=url.path[1:], HOST=url.hostname, PORT=url.port, USER=url.username, PASSWORD=url.password)
settings.configure(DEBUG=True, DATABASES=dict(default=dict(ENGINE="django.db.backends." + engine, **login)))
mails = Table("mails", **{MAILS.roles})
outbox = Outbox(OutboxTable("outbox", **{RECORDS.roles}), SqlBroker(sys.argv[1]))
outbox.register("orders", MemoryBroker().publisher("orders"))
for body in (b"undone", b"\\xff"):
    with transaction.atomic():
        try:
            insert(connection, mails.renamed("missing"), body)
        except PublishNotAccepted as error:
            assert "trio-settlement create" in str(error), error
        assert insert(connection, mails, body, dict(x=b"1"), delay=5, id=7)
        key = outbox.record(connection, "orders", body)
        insert_many(connection, mails.renamed("dead_mails"), [body] * 2, dict(x=b"1"), delay=5)
        transaction.set_rollback(body == b"undone")
for _ in range(2):
    connection.close()
    connection.ensure_connection()
    connection.queries_log.clear()
    insert(connection, Table.standard("jobs"), b"known")
assert len(connection.queries) == 1, connection.queries
print(key)
"""


@pytest.fixture(params=BOTH)
def tables(request, tmp_path):
    tables = made(request.param, tmp_path, request).create()
    tables.run(*JOBS.ddl_statements(request.param), *MAILS.ddl_statements(request.param))
    return tables


@pytest.fixture
def outbox(tables):
    outbox = tables.outbox()
    outbox.register("orders", FakePublisher())
    return outbox


def engine_url(tables):
    return tables.url.replace(":", "+pysqlite:" if tables.lite else "+pymysql:" if tables.mysql else "+psycopg:", 1)


def engine_for(tables):
    return sqlalchemy.create_engine(engine_url(tables), poolclass=sqlalchemy.NullPool)


def insert_mail(connection, body):
    return insert(connection, MAILS, body, {"x": b"1"}, delay=5, id=7)


def insert_two(connection, body):
    return insert_many(connection, MAILS.renamed("dead_mails"), [body] * 2, {"x": b"1"}, delay=5)


def assert_committed(tables, key, many=0):
    assert tables.run("SELECT body FROM dead_mails") == [(b"\xff",)] * many
    assert tables.run("SELECT id, body FROM mails") == [(7, b"\xff")]
    assert tables.rows() == [(key, "orders", b"\xff", False)]


def scoped_session(engine):
    return orm.scoped_session(orm.sessionmaker(engine))


@pytest.mark.parametrize("connect", [sqlalchemy.Engine.connect, orm.Session, scoped_session])
def test_sqlalchemy(tables, outbox, connect):
    with closing(connect(engine_for(tables))) as connection:
        for body, end in ((b"undone", connection.rollback), (b"\xff", connection.commit)):
            assert insert_mail(connection, body) is True
            insert_two(connection, body)
            key = outbox.record(connection, "orders", body)
            end()
        with pytest.raises(sqlalchemy.exc.IntegrityError):
            insert(connection, MAILS, b"again", id=7)
    assert_committed(tables, key, 2)


@pytest.mark.parametrize("tables", BOTH[1:2], indirect=True)
def test_an_async_sqlalchemy_session(tables, outbox):
    async def write():
        engine = create_async_engine(engine_url(tables), poolclass=sqlalchemy.NullPool)
        async with AsyncSession(engine) as session, session.begin():
            assert await insert_mail(session, b"\xff") is True
            await insert_two(session, b"\xff")
            await insert_many(session, MAILS, [])
            with pytest.warns(RuntimeWarning, match="'links.sql.insert' was never awaited"):
                insert_mail(session, b"forgotten")
            return await outbox.record(session, "orders", b"\xff")

    assert_committed(tables, asyncio.run(write()), 2)


def writes_before_create(tables):
    """Return each kind of write to a table that is named `missing`, as a function of the connection."""
    job = Job("missing", int, unique_key=True)
    outbox = Outbox(attrs.evolve(RECORDS, table="missing"), SqlBroker(tables.url))
    outbox.register("orders", FakePublisher())
    return [
        lambda connection: insert(connection, job, 1),
        lambda connection: insert(connection, job, 1, delay=5, return_id=True),
        lambda connection: insert(connection, job, 1, unique_key="k"),
        lambda connection: insert(connection, job, 1, id=7),
        lambda connection: insert(connection, Job("missing", int, member=True), 1, member_of="set"),
        lambda connection: insert(connection, Table("missing", id="id"), {"total": 1}),
        lambda connection: insert_many(connection, job, [1, 2]),
        lambda connection: insert_many(connection, job, [1, 2], delay=5),
        lambda connection: replace(connection, job, "k", 1),
        lambda connection: cancel(connection, job, "k"),
        lambda connection: outbox.record(connection, "orders", b"a"),
    ]


def names_the_missing_table():
    return pytest.raises(PublishNotAccepted, match=r"no table 'missing'.*trio-settlement create")


@pytest.mark.parametrize("through", ["driver", "sqlalchemy"])
def test_a_write_before_create_names_the_table_and_leaves_the_transaction_usable(tables, through):
    with engine_for(tables).connect() as opened:
        connection = opened if through == "sqlalchemy" else opened.connection.driver_connection
        insert(connection, JOBS, b"kept")
        for write in writes_before_create(tables):
            with names_the_missing_table():
                write(connection)
        connection.commit()
        tables.run(*JOBS.renamed("missing").ddl_statements(tables.url.partition(":")[0]))
        assert insert(connection, Job("missing", int), 1, delay=5, id=7)
    assert tables.run("SELECT body FROM jobs") == [(b"kept",)]


async def test_a_write_before_create_names_the_table_in_one_of_our_transactions(tables):
    broker = SqlBroker(tables.url)
    async with broker.connect(), broker.transaction() as connection:
        for write in writes_before_create(tables):
            with names_the_missing_table():
                await write(connection)
        await insert(connection, JOBS, b"kept")
    assert tables.run("SELECT body FROM jobs") == [(b"kept",)]


@pytest.mark.parametrize("tables", BOTH[1:2], indirect=True)
def test_a_write_before_create_names_the_table_in_an_async_session(tables):
    async def write_all():
        engine = create_async_engine(engine_url(tables), poolclass=sqlalchemy.NullPool)
        async with AsyncSession(engine) as session, session.begin():
            for write in writes_before_create(tables):
                with names_the_missing_table():
                    await write(session)
            await insert(session, JOBS, b"kept", id=7)

    asyncio.run(write_all())
    assert tables.run("SELECT body FROM jobs") == [(b"kept",)]


@pytest.mark.parametrize("notify", [True, None])
def test_a_known_table_takes_one_statement_in_each_sqlalchemy_transaction(tables, notify):
    engine, statements = engine_for(tables), []
    sqlalchemy.event.listen(engine, "before_cursor_execute", lambda *event: statements.append(event[2]))
    for _ in range(2):
        statements.clear()
        with orm.Session(engine) as session, session.begin():
            insert(session, Job("jobs", int), 1, delay=5, notify=notify)
    assert len(statements) == 1
    assert tables.run("SELECT body FROM jobs") == [(b"1",)] * 2


@pytest.mark.parametrize("tables", BOTH[1:], indirect=True)
async def test_a_known_table_takes_one_statement_in_each_of_our_transactions(tables, monkeypatch):
    broker, statements = SqlBroker(tables.url), []
    async with broker.connect():
        for _ in range(2):
            async with broker.transaction() as connection:
                with monkeypatch.context() as patch:
                    for driver, name in ((psycopg.AsyncCursor, "execute"), (pymysql.cursors.Cursor, "execute")):
                        patch.setattr(driver, name, recording(getattr(driver, name), statements))
                    statements.clear()
                    await insert(connection, JOBS, b"a")
    assert len(statements) == 1


def recording(function, calls):
    def call(*arguments, **options):
        calls.append(arguments)
        return function(*arguments, **options)

    return call


def test_a_changed_column_fails_at_most_one_insert(tables):
    engine = engine_for(tables)
    with engine.begin() as connection:
        insert(connection, JOBS, b"{}")
    declared = "JSON NOT NULL" if tables.mysql else "jsonb NOT NULL" if not tables.lite else "TEXT"
    tables.run("ALTER TABLE jobs DROP COLUMN body", "DELETE FROM jobs", f"ALTER TABLE jobs ADD COLUMN body {declared}")
    with suppress(sqlalchemy.exc.DBAPIError), engine.connect() as connection:
        insert(connection, JOBS, b"{}")
    with engine.begin() as connection:
        insert(connection, JOBS, b"{}")
    assert len(tables.run("SELECT id FROM jobs")) == 1


@pytest.mark.parametrize("tables", BOTH[2:], indirect=True)
def test_a_change_that_causes_no_error_is_noticed_in_time(tables, monkeypatch):
    engine, keyed = engine_for(tables), Table.standard("keyed", unique_key=True)
    tables.run(*keyed.ddl_statements(tables.url.partition(":")[0]))
    with engine.begin() as connection:
        insert(connection, keyed, b"a", unique_key="k")
    ((index,),) = {each[2:3] for each in tables.run("SHOW INDEX FROM keyed WHERE Column_name = 'unique_key'")}
    tables.run(f"DROP INDEX `{index}` ON keyed")
    monkeypatch.setattr(TIMING, "known_table", 0.0)
    with engine.begin() as connection, pytest.raises(PublishNotAccepted, match="lacks a unique index"):
        insert(connection, keyed, b"b", unique_key="k")


def models(*names):
    """Return an abstract base class and a model for each table name."""
    base = type("Base", (orm.declarative_base(),), {"__abstract__": True})
    key = partial(sqlalchemy.Column, sqlalchemy.Integer, primary_key=True)
    return base, [type(name, (base,), {"__tablename__": name, "id": key()}) for name in names]


@pytest.mark.parametrize("default", [False, True], ids=["no default", "another default"])
@pytest.mark.parametrize("keys", ["models", "tables", "base"])
def test_a_session_with_binds_uses_the_tables_own(tables, outbox, keys, default):
    elsewhere = sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool)
    (base, ours), (other, _models) = models("mails", "outbox"), models("customers")
    chosen = {"models": ours, "tables": [each.__table__ for each in ours], "base": [base]}[keys]
    binds = {other: elsewhere, **dict.fromkeys(chosen, engine_for(tables))}
    with orm.Session(elsewhere if default else None, binds=binds) as session:
        for body, end in ((b"undone", session.rollback), (b"\xff", session.commit)):
            assert insert_mail(session, body)
            key = outbox.record(session, "orders", body)
            end()
    assert_committed(tables, key)


def test_a_table_without_a_bind_needs_a_session_with_one_database(tables, outbox):
    _, (customer, invoice) = models("customers", "invoices")
    engine, elsewhere = engine_for(tables), sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool)
    with orm.Session(binds={customer: engine, invoice: elsewhere}) as session:
        with pytest.raises(ValueError, match=r"'mails'.*nothing was inserted.*bind_arguments"):
            insert_mail(session, b"refused")
        assert insert_mail(session.connection(bind_arguments={"mapper": customer}), b"undone")
    with orm.Session(binds={customer: engine, invoice: engine}) as session, session.begin():
        assert insert_mail(session, b"\xff")
        key = outbox.record(session, "orders", b"\xff")
    assert_committed(tables, key)


@pytest.mark.parametrize("schema", [None, "logical"])
@pytest.mark.parametrize("connect", [sqlalchemy.Engine.connect, orm.Session])
def test_the_schema_is_translated(tables, connect, schema):
    """The tables are in the connection's default schema, which is found only by its translated name."""
    engine = engine_for(tables)
    actual = sqlalchemy.inspect(engine).default_schema_name
    if schema is None:

        @sqlalchemy.event.listens_for(engine, "connect")
        def hide(connection, _):
            if tables.mysql:
                connection.select_db("information_schema")
            else:
                connection.execute("CREATE TEMPORARY TABLE mails (other int)")
                connection.execute("CREATE TEMPORARY TABLE outbox (other int)")

    prefix = f"{schema}." if schema else ""
    outbox = Outbox(attrs.evolve(RECORDS, table=f"{prefix}outbox"), SqlBroker(tables.url))
    outbox.register("orders", FakePublisher())
    with connect(engine.execution_options(schema_translate_map={schema: actual})) as connection:
        assert insert(connection, MAILS.renamed(f"{prefix}mails"), b"\xff", delay=5, id=7)
        key = outbox.record(connection, "orders", b"\xff")
        connection.commit()
    assert_committed(tables, key)


def test_a_table_that_the_translated_schema_lacks_is_shared(tables, outbox):
    empty = "temp" if tables.lite else "mysql" if tables.mysql else "information_schema"
    with orm.Session(engine_for(tables).execution_options(schema_translate_map={None: empty})) as session:
        assert insert_mail(session, b"\xff")
        key = outbox.record(session, "orders", b"\xff")
        session.commit()
    assert_committed(tables, key)


@pytest.mark.sqlite
def test_an_engine_or_a_connection_to_another_kind_of_database_is_refused():
    engine = sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool)
    outbox = Outbox(RECORDS, SqlBroker("dbname=shop"))
    outbox.register("orders", FakePublisher())
    for wrong in (engine, orm.sessionmaker(engine)):
        with pytest.raises(TypeError, match="session or connection"):
            insert_mail(wrong, b"")
    with engine.connect() as connection, pytest.raises(TypeError, match="must be a psycopg connection"):
        outbox.record(connection, "orders", b"")


@pytest.mark.costly
@pytest.mark.servers
def test_django(tables, tmp_path):
    ran = python(tmp_path, "-c", DJANGO, tables.url)
    assert ran.returncode == 0, ran.stderr
    assert_committed(tables, int(ran.stdout), 2)


async def consume_one(broker, handler, claim=None, on_error=None):
    queue = broker.queue(attrs.evolve(JOBS, locked_until=None) if claim else JOBS, claim=claim, poll_interval=0.02)
    async with open_runtime(Subscription(queue, handler, policy=Policy(on_error=on_error))) as runtime:
        await broker.publisher(JOBS).publish(b"a")
        await until(lambda: runtime.ledger("jobs").acked)


@pytest.mark.parametrize("claim", [None, AdvisoryLock("{id}")], ids=["lease", "advisory"])
async def test_a_handlers_inserts_commit_only_with_its_ack(tables, outbox, claim):
    keys = []

    async def handler(delivery):
        body, outcome = (b"\xff", Ack()) if keys else (b"undone", Retry())
        async with transaction(delivery) as connection:
            with trio.move_on_after(0):
                await insert_mail(connection, b"cancelled")
            assert await insert_mail(connection, body) is True
            await insert_two(connection, body)
            keys.append(await outbox.record(connection, "orders", body))
        return outcome

    await consume_one(outbox.broker, handler, claim)
    assert_committed(tables, keys[1], 2)


async def test_a_forgotten_await_fails_the_handler(tables, outbox, caplog):
    errors = []

    async def handler(delivery):
        with suppress(KeyError):
            async with transaction(delivery) as connection:
                if delivery.attempt == 1:
                    outbox.record(connection, "orders", b"a")
                    await insert_mail(connection, b"undone")
                elif delivery.attempt > 2:
                    insert_mail(connection, b"a")
                if delivery.attempt == 4:
                    caplog.clear()
                    raise KeyError
            insert_mail(connection, b"after the block")

    await consume_one(outbox.broker, handler, on_error=lambda _, error: errors.append(error) or Retry())
    assert [type(error) for error in errors] == [TransactionUsageError] * 3
    assert ["never awaited" in str(error) for error in errors] == [True, False, True]
    assert "never awaited" in caplog.text
    assert tables.run("SELECT id FROM mails") == tables.rows() == []


@pytest.mark.parametrize("tables", BOTH[1:2], indirect=True)
def test_insert_many_with_a_driver_that_sends_no_types(tables):
    class Untyped(psycopg.adapt.Dumper):
        def dump(self, obj):
            return str(obj).encode()

    table = Table.standard("ranked", priority=True)
    tables.run(table.ddl("postgresql"))
    with engine_for(tables).begin() as connection:
        connection.connection.driver_connection.adapters.register_dumper(int, Untyped)
        connection.dialect.driver = "pg8000"
        insert_many(connection, table, [b"a", b"b"], priority=5)
        insert_many(connection, attrs.evolve(table, payload=None), [{"body": b"", "priority": each} for each in (6, 7)])
    assert tables.run("SELECT priority FROM ranked ORDER BY id") == [(5,), (5,), (6,), (7,)]


def test_long_lists_do_not_fill_the_statement_cache_of_sqlalchemy(tables):
    cache = {}
    sizes = set()
    with engine_for(tables).execution_options(compiled_cache=cache).begin() as connection:
        for length in (60, 61, 62):
            rows = [{"body": b"", "attempt": number} for number in range(length)]
            insert_many(connection, attrs.evolve(JOBS, payload=None), rows)
            insert_many(connection, JOBS, [b""] * length)
            sizes.add(len(cache))
    assert len(sizes) == 1
