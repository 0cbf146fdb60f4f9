"""`insert` and `Outbox.record` through SQLAlchemy, Django and a handler's connection."""

import asyncio
from contextlib import closing, suppress

import attrs
import pytest
import sqlalchemy
import trio
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from actors import Subscription, open_runtime
from links.errors import TransactionUsageError
from links.sql import AdvisoryLock, Outbox, SqlBroker, Table, insert, transaction
from settlement import Ack, Policy, Retry
from tests.support.outbox_fixtures import BOTH, RECORDS, FakePublisher, made
from tests.support.programs import python
from tests.support.sqlite_fixtures import until

pytestmark = pytest.mark.slow

JOBS = Table.standard("jobs")
MAILS = Table("mails", id="id", payload="body", headers="100% :v0", retry_after="due")
"""One column's name looks like placeholders."""
DJANGO = f"""
import sys
from urllib.parse import urlsplit
from django.conf import settings
from django.db import connection, transaction
from links.memory import MemoryBroker
from links.sql import Outbox, OutboxTable, SqlBroker, Table, insert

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
        for expected in (True, False):
            assert insert(connection, mails, body, dict(x=b"1"), delay=5, id=7, once=True) is expected
        key = outbox.record(connection, "orders", body)
        transaction.set_rollback(body == b"undone")
print(key)
"""


@pytest.fixture(params=BOTH)
def tables(request, tmp_path):
    tables = made(request.param, tmp_path, request).create()
    tables.run(*JOBS.ddl_statements(request.param), MAILS.ddl_statements(request.param)[0])
    return tables


@pytest.fixture
def outbox(tables):
    outbox = tables.outbox()
    outbox.register("orders", FakePublisher())
    return outbox


def engine_url(tables):
    return tables.url.replace(":", "+pysqlite:" if tables.lite else "+pymysql:" if tables.mysql else "+psycopg:", 1)


def insert_mail(connection, body):
    return insert(connection, MAILS, body, {"x": b"1"}, delay=5, id=7, once=True)


def assert_committed(tables, key):
    assert tables.run("SELECT id, body FROM mails") == [(7, b"\xff")]
    assert tables.rows() == [(key, "orders", b"\xff", False)]


def scoped_session(engine):
    return orm.scoped_session(orm.sessionmaker(engine))


@pytest.mark.parametrize("connect", [sqlalchemy.Engine.connect, orm.Session, scoped_session])
def test_sqlalchemy(tables, outbox, connect):
    with closing(connect(sqlalchemy.create_engine(engine_url(tables), poolclass=sqlalchemy.NullPool))) as connection:
        for body, end in ((b"undone", connection.rollback), (b"\xff", connection.commit)):
            assert [insert_mail(connection, body) for _ in range(2)] == [True, False]
            key = outbox.record(connection, "orders", body)
            end()
        with pytest.raises(sqlalchemy.exc.IntegrityError):
            insert(connection, MAILS, b"again", id=7)
    assert_committed(tables, key)


@pytest.mark.parametrize("tables", BOTH[1:2], indirect=True)
def test_an_async_sqlalchemy_session(tables, outbox):
    async def write():
        engine = create_async_engine(engine_url(tables), poolclass=sqlalchemy.NullPool)
        async with AsyncSession(engine) as session, session.begin():
            assert [await insert_mail(session, b"\xff") for _ in range(2)] == [True, False]
            return await outbox.record(session, "orders", b"\xff")

    assert_committed(tables, asyncio.run(write()))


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


@pytest.mark.servers
def test_django(tables, tmp_path):
    ran = python(tmp_path, "-c", DJANGO, tables.url)
    assert ran.returncode == 0, ran.stderr
    assert_committed(tables, int(ran.stdout))


async def consume_one(broker, handler, claim=None, on_error=None):
    queue = broker.queue(attrs.evolve(JOBS, locked_until=None) if claim else JOBS, claim=claim, poll_interval=0.02)
    async with open_runtime(Subscription(queue, handler, policy=Policy(on_error=on_error))) as runtime:
        await broker.publisher(JOBS).publish(b"a")
        await until(lambda: runtime.ledger("jobs").acked, 60)


@pytest.mark.parametrize("claim", [None, AdvisoryLock("{id}")], ids=["lease", "advisory"])
async def test_a_handlers_inserts_commit_only_with_its_ack(tables, outbox, claim):
    keys = []

    async def handler(delivery):
        body, outcome = (b"\xff", Ack()) if keys else (b"undone", Retry())
        async with transaction(delivery) as connection:
            with trio.move_on_after(0):
                await insert_mail(connection, b"cancelled")
            assert [await insert_mail(connection, body) for _ in range(2)] == [True, False]
            keys.append(await outbox.record(connection, "orders", body))
        return outcome

    await consume_one(outbox.broker, handler, claim)
    assert_committed(tables, keys[1])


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
