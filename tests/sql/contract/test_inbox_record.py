"""`InboxTable.record` on each kind of connection."""

import asyncio
import enum
import sqlite3
import time
import uuid
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing
from functools import partial

import attrs
import psycopg
import pymysql
import pytest
import sqlalchemy
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from links.errors import LinkRefused, OperationFailed, TransactionUsageError
from links.sql import InboxTable, SqlBroker, transaction
from tests.support.inbox_fixtures import SEEN, every_database
from tests.support.mysql_fixtures import connect
from tests.support.programs import python
from tests.support.sql_databases import application_connection, blocked, dialect_of, run_script
from tests.support.sql_variants import backends
from tests.support.waiting import PATIENCE

pytestmark = pytest.mark.slow

OWN = InboxTable("own", consumer="c", message_id="m")
DJANGO = """
import sys
from functools import partial
from urllib.parse import urlsplit
from django.conf import settings
from django.db import connection, transaction
from links.errors import TransactionUsageError
from links.sql import InboxTable

url = urlsplit(sys.argv[1])
engine = dict(sqlite="sqlite3", mariadb="mysql").get(url.scheme, url.scheme)
if engine == "mysql":
    import pymysql
    pymysql.install_as_MySQLdb()
login = dict(NAME=url.path[1:], HOST=url.hostname, PORT=url.port, USER=url.username, PASSWORD=url.password)
settings.configure(DEBUG=True, DATABASES=dict(default=dict(ENGINE="django.db.backends." + engine, **login)))
record = partial(InboxTable.standard("seen").record, connection, consumer="billing")
try:
    record(id="outside")
except TransactionUsageError as error:
    print(error)
for undone in (True, False):
    with transaction.atomic():
        connection.queries_log.clear()
        assert record(id="a") is True
        assert undone or len(connection.queries) == 1, connection.queries
        assert record(id="a") is False
        connection.cursor().execute("INSERT INTO notes VALUES ('after')")
        if undone:
            transaction.set_rollback(True)
    connection.close()
"""


def record(connection, id="a", table=SEEN, consumer="billing"):  # noqa: A002
    return table.record(connection, consumer=consumer, id=id)


def engine_url(shop):
    return shop.url.replace(":", shop.backend.choose(postgres="+psycopg:", mysql="+pymysql:", sqlite=":"), 1)


def engine_for(shop, **options):
    return sqlalchemy.create_engine(engine_url(shop), poolclass=sqlalchemy.NullPool, **options)


def open_connection(shop, **options):
    opener = shop.backend.choose(postgres=psycopg.connect, mysql=connect, sqlite=sqlite3.connect)
    return closing(opener(shop.url.removeprefix("sqlite:///"), **options))


def exact(shop, length=20):
    return f"{'varbinary' if shop.backend.mysql else 'varchar'}({length})"


@every_database
def test_a_record_commits_with_the_transaction_and_a_duplicate_leaves_that_usable(shop):
    engine = engine_for(shop)
    kinds = {
        "driver": partial(application_connection, shop.backend),
        "connection": engine.connect,
        "session": partial(orm.Session, engine),
        "scoped": lambda: closing(orm.scoped_session(orm.sessionmaker(engine))),
    }
    for kind, opened in kinds.items():
        with opened() as connection:
            for end in (connection.rollback, connection.commit):
                assert [record(connection, each) for each in (kind, kind, f"{kind}!")] == [True, False, True]
                end()
    assert shop.records() == sorted(kind + mark for kind in kinds for mark in ("", "!"))


@pytest.mark.costly
@every_database
def test_django(shop, tmp_path):
    ran = python(tmp_path, "-c", DJANGO, shop.url)
    assert ran.returncode == 0, ran.stderr
    assert "atomic()" in ran.stdout
    assert (shop.records(), shop.notes()) == (["a"], ["after"])


async def record_twice(connection, name):
    with pytest.raises(TransactionUsageError, match="not awaited"):
        bool(record(connection, name))
    assert [await record(connection, name) for _ in range(2)] == [True, False]


@backends("postgres lease")
def test_async_connections_and_a_forgotten_await(shop):
    async def write():
        engine = create_async_engine(engine_url(shop), poolclass=sqlalchemy.NullPool)
        async with AsyncSession(engine) as session, session.begin():
            await record_twice(session, "session")
        async with engine.begin() as connection:
            await record_twice(connection, "connection")
        async with await psycopg.AsyncConnection.connect(shop.url) as driver:
            await record_twice(driver, "driver")
            assert await asyncio.gather(record(driver, "driver")) == [False]  # as a task
            async with driver.pipeline():
                with pytest.raises(ValueError, match="pipeline mode"):
                    record(driver)

    asyncio.run(write())
    assert shop.records() == ["connection", "driver", "session"]


@every_database
async def test_records_are_shared_with_tracked_handlers_and_purged(shop):
    key, kind = uuid.uuid4(), enum.Enum("Kind", {"A": "enum"}, type=str)
    broker = SqlBroker(shop.url)

    async def handler(delivery):
        await shop.write(delivery)
        async with transaction(delivery) as connection:
            await record_twice(connection, "in handler")

    async with broker.connect():
        async with broker.transaction() as connection:
            await record_twice(connection, "'\\%s :a 😀")
            assert [await record(connection, each) for each in (7, key, kind.A, "é".encode())] == [True] * 4
        known = ["'\\%s :a 😀", "7", str(key), "enum", "é", "in handler"]
        await shop.consume(shop.tracked(handler), b"new", *map(str.encode, known))
        assert (shop.notes(), shop.dead()) == (["new"], [])
        with application_connection(shop.backend) as connection:
            assert [record(connection, each) for each in ("new", *known)] == [False] * 7
            assert [record(connection, each) for each in ("NEW", "new ", "e")] == [True] * 3
            assert record(connection, "new", consumer="audit")
        stamps = [shop.backend.to_seconds(each) for (each,) in shop.backend.run("SELECT processed_at FROM seen")]
        assert stamps == pytest.approx([time.time()] * 7, abs=600)
        assert await broker.purge(SEEN, older_than=600) == 0
        assert await broker.purge(SEEN, older_than=0) == 7


@every_database
def test_a_concurrent_copy_waits_for_the_first(shop, monkeypatch):
    monkeypatch.setenv("PGAPPNAME", "trio-settlement")  # for `blocked`

    def copy(name):
        with application_connection(shop.backend) as connection:
            connection.cursor().execute("BEGIN" if shop.backend.sqlite else "SELECT * FROM seen")
            return record(connection, name)

    with ThreadPoolExecutor(1) as threads, application_connection(shop.backend) as first:
        for end, expected in (("commit", False), ("rollback", True)):
            assert record(first, end)
            second, deadline = threads.submit(copy, end), time.monotonic() + PATIENCE
            # SQLite does not show who is waiting.
            while not wait([second], 0.1).done and not shop.backend.sqlite and not blocked(shop.backend):
                assert time.monotonic() < deadline
            assert not second.done(), second.result()
            getattr(first, end)()
            assert second.result(PATIENCE) is expected


@every_database
def test_autocommit_is_refused_outside_a_transaction(shop):
    options = {"isolation_level": None} if shop.backend.sqlite else {"autocommit": True}
    engine = engine_for(shop, isolation_level="AUTOCOMMIT")
    with open_connection(shop, **options) as driver, orm.Session(engine) as session, session.begin():
        for connection in (driver, session):
            with pytest.raises(TransactionUsageError, match="autocommit"):
                record(connection)
        driver.cursor().execute("BEGIN")
        assert record(driver)
        driver.rollback()
    sqlalchemy.event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("BEGIN"))
    with engine.connect() as connection:
        assert record(connection)
        connection.exec_driver_sql("ROLLBACK")
    assert shop.records() == []


@every_database
def test_bad_arguments_and_unsuitable_tables_write_nothing(shop):
    text = exact(shop)
    folding = shop.backend.choose(postgres="char(20)", mysql="varchar(20)", sqlite="text COLLATE NOCASE")
    with application_connection(shop.backend) as connection:
        ids = {
            None: "missing",
            "": "empty",
            1.5: "float",
            True: "bool",
            b"\xff": "UTF-8",
            "\0": "NUL",
            "x" * 256: "256",
        }
        for value, problem in ids.items():
            with pytest.raises(ValueError, match=f"nothing was recorded.*the id.*{problem}"):
                record(connection, value)
            with pytest.raises(ValueError, match=r"nothing was recorded.*consumer"):
                record(connection, consumer=value)
        for columns, problem in {
            "": "no such table.*makes it only for a handler that Inbox.tracked wraps",
            f"c {text}, m {text}": "no unique key",
            f"c {text}, m {folding}, UNIQUE (c, m)": "different texts can count as equal",
        }.items():
            run_script(shop.backend, "DROP TABLE IF EXISTS own;" + (columns and f"CREATE TABLE own ({columns})"))
            with pytest.raises(LinkRefused, match=f"'own'.*nothing was recorded.*{problem}"):
                record(connection, table=OWN)
            assert record(connection, problem)
            connection.commit()
    assert (len(shop.records()), shop.backend.run("SELECT * FROM own")) == (3, [])


@every_database
def test_a_record_that_would_be_changed_or_suppressed_is_an_error(shop):
    trigger = "CREATE TRIGGER t BEFORE INSERT ON own FOR EACH ROW " + shop.backend.choose(
        postgres="EXECUTE FUNCTION f()",
        mysql="SET NEW.m = IF(NEW.m = 'bad', 'other', NEW.m)",
        sqlite="WHEN NEW.m = 'bad' BEGIN SELECT RAISE(IGNORE); END",
    )
    if shop.backend.postgres:
        body = "BEGIN RETURN CASE WHEN NEW.m <> 'bad' THEN NEW END; END"
        shop.backend.run(f"CREATE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS $${body}$$")
    run_script(shop.backend, f"CREATE TABLE own (c {exact(shop)}, m {exact(shop, 5)}, UNIQUE (c, m)); {trigger}")
    with open_connection(shop, **({"sql_mode": "", "autocommit": False} if shop.backend.mysql else {})) as connection:
        assert [record(connection, "12345", OWN) for _ in range(2)] == [True, False]
        with pytest.raises(OperationFailed, match="trigger"):
            record(connection, "bad", OWN)
        if not shop.backend.sqlite:  # it ignores a declared length
            with pytest.raises(ValueError, match="column 'm' holds 5"):
                record(connection, "54321 ", OWN)


@backends("mariadb lease", "mysql lease", long=())
def test_mysql_settings_change_no_record(shop):
    no_decoders = {kind: each for kind, each in pymysql.converters.conversions.items() if not isinstance(kind, int)}
    settings = [{"charset": "latin1"}, {"use_unicode": False}, {"conv": no_decoders}, {"sql_mode": "ANSI_QUOTES"}]
    for options in settings:
        with open_connection(shop, autocommit=False, cursorclass=pymysql.cursors.DictCursor, **options) as connection:
            assert [record(connection, "é😀") for _ in range(2)] == [options is settings[0], False]
            connection.commit()
    with application_connection(shop.backend) as connection:
        assert record(connection, "a")
        connection.commit()
        shop.backend.run("ALTER TABLE seen MODIFY message_id varchar(255) COLLATE utf8mb4_general_ci")
        for error in (OperationFailed, LinkRefused):
            with pytest.raises(error, match="equal"):
                record(connection, "A")
    assert shop.records() == ["a", "é😀"]


@every_database
def test_sqlalchemy_finds_the_table_through_binds_and_schemas_and_then_needs_one_statement(shop):
    table = InboxTable("in'\"`% :box?", consumer="select", message_id=":consumer", processed_at="a;b")
    run_script(shop.backend, table.ddl(dialect_of(shop.backend)))
    engine, statements = engine_for(shop), []
    translated = engine.execution_options(schema_translate_map={"app": sqlalchemy.inspect(engine).default_schema_name})
    sqlalchemy.event.listen(engine, "before_cursor_execute", lambda *arguments: statements.append(arguments[2]))
    binds = {sqlalchemy.Table(table.name, sqlalchemy.MetaData(schema="app")): translated}
    elsewhere = sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool)
    with orm.Session(elsewhere, binds=binds) as session, session.begin():
        for name in "ab":
            statements.clear()
            assert record(session, name, attrs.evolve(table, name=f"app.{table.name}"))
    assert len(statements) == 1
    with application_connection(shop.backend) as connection:
        assert [record(connection, name, table) for name in "abc"] == [False, False, True]
