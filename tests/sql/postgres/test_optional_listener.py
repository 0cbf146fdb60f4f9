"""By default, notifications are used where they cost nothing else, and given up quietly elsewhere."""

import logging
import uuid
from contextlib import ExitStack
from urllib.parse import urlsplit

import psycopg
import pytest
import trio

from actors import Subscription, connected, open_runtime
from links.sql import RowLock, SqlBroker, Table, insert, replace
from links.sql.model.timing import TIMING
from links.sql.postgres import listener
from links.sql.postgres.notifier import pause_after
from tests.servers.pgbouncer import pgbouncer
from tests.support.postgres_tables import PostgresTables
from tests.support.waiting import PATIENCE, until

pytestmark = [pytest.mark.postgres, pytest.mark.servers]

JOBS = Table.standard("jobs", unique_key=True)
OURS = "FROM pg_stat_activity WHERE application_name = 'trio-settlement' AND datname = current_database()"


async def accept(_):
    pass


@pytest.fixture
async def run(database, caplog):
    caplog.set_level(logging.INFO, "trio_settlement")
    await SqlBroker(database).create(JOBS)
    return PostgresTables(database).run


@pytest.fixture
def limited(database, run, monkeypatch):
    """Return the URL of a role that may have so many connections. A limit of 14 stands for a large one."""
    monkeypatch.setattr(listener, "_SMALLEST_LIMIT", 14)
    name, url = f"test_{uuid.uuid4().hex[:12]}", urlsplit(database)
    run(f"CREATE ROLE {name} LOGIN")
    run(f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {name}")

    def with_limit(limit):
        run(f"ALTER ROLE {name} CONNECTION LIMIT {limit}")
        return url._replace(netloc=f"{name}@{url.hostname}:{url.port}").geturl()

    yield with_limit
    run(f"DROP OWNED BY {name}")
    run(f"DROP ROLE {name}")


def listeners(run):
    return run(f"SELECT count(*) {OURS} AND query LIKE 'LISTEN%'")[0][0]


def warnings(caplog):
    return [each.message for each in caplog.records if each.levelno >= logging.WARNING and "consumers" in each.message]


def payloads(connection):
    """Return the notifications so far. They arrive in the order of their commits."""
    connection.execute("NOTIFY jobs, 'end'")
    found = []
    for each in connection.notifies(timeout=30):
        if each.payload == "end":
            return found
        found.append(each.payload)
    raise AssertionError("a notification was lost")


async def test_a_publisher_has_no_listener_and_announces_its_last_row_when_it_closes(database, run, monkeypatch):
    monkeypatch.setattr(TIMING, "notification", 600.0)
    monkeypatch.setattr(TIMING, "longest_notification", 600.0)
    with psycopg.connect(database, autocommit=True) as connection:
        connection.execute("LISTEN jobs")
        async with connected(broker := SqlBroker(database)):
            for _ in range(20):
                await broker.publisher(JOBS).publish(b"a")
            await until(lambda: run(f"SELECT count(*) {OURS}") == [(2,)])
            assert payloads(connection) == [""]
        assert payloads(connection) == [""]


def test_notifications_pause_for_longer_only_if_a_publisher_had_to_wait():
    assert pause_after(0.005, hindered=False, failed=False) == TIMING.notification
    assert pause_after(0.005, hindered=True, failed=False) == 0.1
    assert pause_after(30, hindered=True, failed=False) == TIMING.longest_notification


async def test_an_application_notifies_only_if_it_asks_and_commits_a_row(database, run):
    with psycopg.connect(database, autocommit=True) as listening, psycopg.connect(database) as connection:
        listening.execute("LISTEN jobs")
        insert(connection, JOBS, b"a", unique_key="k")
        insert(connection, JOBS, b"skipped", unique_key="k", notify=True)
        connection.commit()
        insert(connection, JOBS, b"rolled back", notify=True)
        connection.rollback()
        assert payloads(listening) == []
        replace(connection, JOBS, "k", b"b", notify=True)
        connection.commit()
        assert payloads(listening) == [""]


async def test_tables_whose_names_are_too_long_for_a_channel_are_woken_too(database, run):
    run(f"CREATE SCHEMA {'s' * 62}")
    tables, broker = [Table.standard(f"{'s' * 62}.{name}") for name in "ab"], SqlBroker(database, poll_interval=600)
    for table in tables:
        await broker.create(table)
    async with open_runtime(*(Subscription(broker.queue(table), accept) for table in tables)) as runtime:
        await until(lambda: listeners(run), within=30)
        async with connected(producer := SqlBroker(database)):
            for table in tables:
                await producer.publisher(table).publish(b"a")
                await runtime.wait_for(table.name, acked=1, within=30)


@pytest.mark.parametrize("direct", [False, True])
async def test_behind_a_pooler_only_a_direct_url_listens(database, run, caplog, direct):
    with pgbouncer(database) as pooled:
        broker = SqlBroker(pooled, poll_interval=600 if direct else 0.05, direct_url=database if direct else None)
        async with open_runtime(Subscription(broker.queue(JOBS), accept)) as runtime:
            await until(lambda: listeners(run) if direct else "points to a connection pooler" in caplog.text)
            async with connected(producer := SqlBroker(pooled)):
                await producer.publisher(JOBS).publish(b"a")
            await runtime.wait_for("jobs", acked=1, within=PATIENCE)
            assert (listeners(run), runtime.health().degraded, warnings(caplog)) == (direct, False, [])


async def test_a_tight_connection_limit_gets_no_listener(limited, run, caplog):
    broker = SqlBroker(limited(13), poll_interval=0.05)
    async with open_runtime(Subscription(broker.queue(JOBS), accept)) as runtime:
        await until(lambda: "few connections to spare" in caplog.text)
        run("INSERT INTO jobs (body) VALUES ('a')")
        await runtime.wait_for("jobs", acked=1, within=PATIENCE)
        assert (listeners(run), warnings(caplog)) == (0, [])


async def test_the_listener_leaves_while_other_programs_need_connections(limited, run, caplog, monkeypatch):
    monkeypatch.setattr(TIMING, "room_check", 0.3)
    monkeypatch.setattr(listener, "RECONNECT_PAUSES", (0.05, 0.1))
    url = limited(14)
    async with open_runtime(Subscription(SqlBroker(url).queue(JOBS), accept)):
        await until(lambda: run(f"SELECT count(*) {OURS}") == [(3,)])
        with ExitStack() as stack:
            for _ in range(3):
                stack.enter_context(psycopg.connect(url))
            await until(lambda: "few connections to spare" in caplog.text)
            await until(lambda: run(f"SELECT count(*) {OURS}") == [(2,)])
        await until(lambda: "can receive notifications (LISTEN) again" in caplog.text)
    assert warnings(caplog) == []


@pytest.mark.parametrize("workers", [1, 2])
async def test_handlers_that_need_every_connection_get_those_of_all_listeners(
    limited, run, caplog, monkeypatch, workers
):
    """The second worker is idle, so it is never refused a connection itself."""
    monkeypatch.setattr(TIMING, "room_check", 600.0)
    monkeypatch.setattr(TIMING, "reconnect_interval", 30.0)  # allow for slow machines
    started, release, url = [], trio.Event(), limited(14 + 2 * workers)

    async def hold(delivery):
        started.append(delivery.id)
        await release.wait()

    broker, unleased = SqlBroker(url), Table("jobs", id="id", payload=JOBS.payload, generated=["id"])
    busy = Subscription(broker.queue(unleased, claim=RowLock()), hold, concurrency=14)
    idle = [Subscription(SqlBroker(url).queue(JOBS.renamed("dead_jobs")), accept) for _ in range(workers - 1)]
    async with open_runtime(busy, *idle) as runtime:
        await until(lambda: listeners(run) == workers, within=30)
        await broker.publisher(unleased).publish_many([b"a"] * 14)
        await until(lambda: len(started) == 14, within=30)
        release.set()
        await runtime.wait_for("jobs", acked=14, within=30)
    assert "too many connections" not in caplog.text


async def test_rows_that_a_pause_releases_wake_another_worker(database, run):
    release = trio.Event()

    async def hold(_):
        await release.wait()

    run("INSERT INTO jobs (body) VALUES ('a'), ('b')")
    first, second = (SqlBroker(database, poll_interval=600).queue(JOBS, limit=2) for _ in range(2))
    async with open_runtime(Subscription(first, hold)) as pausing:
        await until(lambda: pausing.ledger("jobs").received == 2, within=30)
        async with open_runtime(Subscription(second, accept)) as other:
            await until(lambda: listeners(run) == 2, within=30)
            await trio.sleep(0.1)  # let the poll that follows LISTEN end
            pausing.pause("jobs")
            release.set()
            await other.wait_for("jobs", acked=1, within=30)
