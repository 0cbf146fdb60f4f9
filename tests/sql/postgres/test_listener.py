"""LISTEN/NOTIFY wakes consumers in other processes, and delivery continues if it fails."""

import asyncio
import contextlib
import time
import uuid
from collections.abc import AsyncGenerator, Generator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any
from urllib.parse import urlsplit, urlunsplit

import psycopg
import pytest
import trio

from actors import App, Job
from links.errors import ConnectionBroken, LinkBroken, LinkRefused
from links.sql import SqlBroker, SqlQueue
from links.sql.model.timing import TIMING
from links.sql.postgres import listener, notifier
from links.sql.postgres.notifier import payload
from settlement import RetryAfter
from tests.servers.pgbouncer import pgbouncer
from tests.support.faulty_network import faulty_network
from tests.support.postgres_tables import PostgresTables
from tests.support.sql_links import attached, bodies, broker_of, finish, open_link, order
from tests.support.waiting import PATIENCE, until

pytestmark = [pytest.mark.postgres, pytest.mark.servers]

VALID_URL = "postgresql://me:secret@host/db"
NEVER = 600.0
"""A poll interval so long that no test can find a row by polling."""
LISTENERS = "FROM pg_stat_activity WHERE query LIKE 'LISTEN%' AND state = 'idle' AND datname = current_database()"


def broker(tables: PostgresTables, **given: Any) -> SqlBroker:
    return SqlBroker(tables.url, poll_interval=NEVER, listen_notify=True, **given)


async def assert_receives(link: Any, *expected: bytes) -> None:
    """Receive and settle the expected bodies, in order."""
    with trio.fail_after(10):
        for body in expected:
            received = await link.receive(1)
            assert bodies(received) == [body]
            assert list(await link.settle(finish(received))) == [None]


async def listening(tables: PostgresTables, count: int = 1) -> None:
    """Wait until `count` sessions are listening."""
    await until(lambda: tables.run(f"SELECT count(*) {LISTENERS}") == [(count,)])


async def assert_idle(link: Any) -> None:
    """Let the link poll, and check that it delivers nothing."""
    with trio.move_on_after(0.15) as scope:
        await link.receive(1)
    assert scope.cancelled_caught


async def idles_with_no_poll_due(link: Any) -> bool:
    """A poll that is still queued when `assert_idle` ends stays due, and would find a row that nobody announces."""
    await assert_idle(link)
    return not link._schedule._due


@asynccontextmanager
async def notified(url: str, channel: str, least: int = 0) -> AsyncGenerator[list[str]]:
    """Collect the payloads sent on `channel`. On exit, wait for `least` of them and briefly for any more."""
    payloads: list[str] = []

    def collect() -> None:
        end = time.monotonic() + 10
        while True:
            payloads.extend(each.payload for each in connection.notifies(timeout=0.5))
            if len(payloads) >= least or time.monotonic() > end:
                return

    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute(f'LISTEN "{channel}"'.encode())
        yield payloads
        await trio.to_thread.run_sync(collect)


# --- from process to process


@pytest.mark.parametrize("leased", [True, False], ids=["lease", "row lock"])
async def test_a_publish_by_another_broker_wakes_the_consumer(database: str, leased: bool) -> None:
    tables = PostgresTables(database, leased=leased).create()
    producer = broker(tables)
    async with open_link(broker(tables).queue(tables.table())) as link, producer.connect():
        await listening(tables)
        await assert_idle(link)
        publisher = producer.publisher(tables.table())
        for body in (b"a", b"b"):
            await publisher.publish(body)
            await assert_receives(link, body)
        await publisher.publish_many([b"c", b"d"])
        await assert_receives(link, b"c", b"d")


async def test_a_notification_wakes_its_group_or_all_groups_if_empty(database: str) -> None:
    tables = PostgresTables(database, grouped=True).create()
    service, producer = broker(tables), broker(tables)
    queues = [service.queue(tables.table(), group=name) for name in ("one", "two")]
    async with service.connect(), producer.connect(), attached(queues[0]) as one, attached(queues[1]) as two:
        await listening(tables)
        await assert_idle(one)
        await until(partial(idles_with_no_poll_due, two))
        tables.add(b"unheard", group="two")
        await producer.publisher(tables.table(), group="one").publish(b"a")
        await assert_receives(one, b"a")
        await assert_idle(two)
        tables.add(b"b", group="one")
        tables.run("SELECT pg_notify('jobs', '')")
        await assert_receives(one, b"b")
        await assert_receives(two, b"unheard")


async def test_a_schema_is_part_of_the_channel(database: str) -> None:
    """The channel is the qualified table name without `public`, and may contain special characters."""
    tables = PostgresTables(database).create()
    name = 'odd "%s" schema.Jobs%'
    tables.run('CREATE SCHEMA "odd ""%s"" schema"')
    tables.run('CREATE TABLE "odd ""%s"" schema"."Jobs%" (LIKE jobs INCLUDING ALL)')
    service, producer = broker(tables), broker(tables)
    async with service.connect(), producer.connect():
        for here, there in ((name, name), ("jobs", "public.jobs")):
            async with attached(service.queue(tables.table(here))) as link:
                await assert_idle(link)
                await producer.publisher(tables.table(there)).publish(b"a")
                await assert_receives(link, b"a")


async def test_a_queue_attached_later_receives_notifications(database: str) -> None:
    tables = PostgresTables(database).create()
    service, producer = broker(tables), broker(tables)
    async with service.connect(), producer.connect(), attached(service.queue(tables.table())) as first:
        await listening(tables)
        for _ in range(2):  # Cover reattaching too.
            async with attached(service.queue(tables.table("dead"))) as second:
                await assert_idle(second)
                await producer.publisher(tables.table("dead")).publish(b"a")
                await assert_receives(second, b"a")
        await producer.publisher(tables.table()).publish(b"b")
        await assert_receives(first, b"b")
        assert tables.run(f"SELECT count(*) {LISTENERS}") == [(1,)]  # All channels share one connection.


async def test_one_notification_for_many_rows(database: str) -> None:
    """`publish_many` notifies once, and concurrent publishes share notifications without leaving a row unannounced."""
    tables = PostgresTables(database).create()
    producer = broker(tables)
    async with producer.connect(), open_link(broker(tables).queue(tables.table())) as link:
        await listening(tables)
        await assert_idle(link)
        publisher = producer.publisher(tables.table())
        async with notified(database, "jobs", 1) as payloads:
            await publisher.publish_many([b"%d" % number for number in range(100)])
        assert payloads == [""]
        async with notified(database, "jobs", 1) as payloads, trio.open_nursery() as nursery:
            for number in range(100, 200):
                nursery.start_soon(publisher.publish, b"%d" % number)
        assert 1 <= len(payloads) <= 3
        found: list[bytes] = []
        with trio.fail_after(10):
            while len(found) < 200:
                received = await link.receive(7)
                found += bodies(received)
                await link.settle(finish(received))
    assert sorted(map(int, found)) == list(range(200))


async def test_a_lone_publish_notifies_once_before_it_has_read_its_result(
    database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(TIMING, "notification", 0.0)
    tables = PostgresTables(database).create()
    parts = urlsplit(database)
    async with (
        faulty_network(parts.hostname or "", parts.port or 5432) as network,
        (producer := SqlBroker(network.url(database))).connect(),
    ):
        publisher = producer.publisher(tables.table())
        async with notified(database, "jobs", 1) as payloads:
            await publisher.publish(b"a")  # This also reads the table's schema.
        assert payloads == [""]
        async with trio.open_nursery() as nursery:
            async with notified(database, "jobs", 1) as payloads:
                network.freeze_to_client()
                nursery.start_soon(publisher.publish, b"b")
            assert payloads == [""]
            assert [row["payload"] for row in tables.rows()] == [b"a", b"b"]
            network.thaw()


GREET = Job("greet", str)


@pytest.mark.parametrize("loop", ["trio", "asyncio"])
async def test_each_publish_of_another_app_wakes_a_worker(
    database: str, loop: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(TIMING, "notification", 0.0)
    worker = App(SqlBroker(database, poll_interval=NEVER))
    greeted = []

    @worker.handle(GREET)
    async def greet(delivery):
        greeted.append(delivery.message)

    async def publish(sleep):
        web = App(SqlBroker(database))
        async with web.open(consume=False):
            for name in ("Ada", "Bo", "Cy"):
                await web.publish(GREET, name)
                deadline = time.monotonic() + PATIENCE
                while name not in greeted and time.monotonic() < deadline:
                    await sleep(0.01)

    async with worker.open(create=True):
        await listening(PostgresTables(database))
        if loop == "trio":
            await publish(trio.sleep)
        else:
            await trio.to_thread.run_sync(asyncio.run, publish(asyncio.sleep))
        assert greeted == ["Ada", "Bo", "Cy"]


async def test_a_cancelled_publish_does_not_fail_the_next(database: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TIMING, "notification", 0.0)
    parts = urlsplit(database)
    await SqlBroker(database).create(GREET)
    count = partial(PostgresTables(database).run, "SELECT count(*) FROM greet")
    async with faulty_network(parts.hostname or "", parts.port or 5432) as network:
        app = App(SqlBroker(network.url(database)))
        async with app.open(consume=False):
            await app.publish(GREET, "Ada")
            network.freeze_to_client()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(app.publish, GREET, "Bo")
                await until(lambda: count() == [(2,)])
                nursery.cancel_scope.cancel()
                network.thaw()
            await app.publish(GREET, "Cy")
    assert count() == [(3,)]


async def test_settlement_sends_no_notification(database: str) -> None:
    """A retry, delay or move wakes only this process. Other processes find the row by polling."""
    tables = PostgresTables(database).create()
    queue = broker(tables).queue(tables.table())
    tables.add(b"a")
    async with open_link(queue) as link, notified(database, "jobs") as payloads:
        (received,) = await link.receive(1)
        await link.settle([order(queue, received, RetryAfter(0.1))])
        await assert_receives(link, b"a")
    assert payloads == []


async def test_notifications_can_be_turned_off(database: str) -> None:
    tables = PostgresTables(database).create()
    queue = SqlBroker(database, poll_interval=NEVER, listen_notify=False).queue(tables.table())
    async with open_link(queue), notified(database, "jobs") as payloads:
        await broker_of(queue).publisher(tables.table()).publish(b"a")
        ours = "FROM pg_stat_activity WHERE application_name = 'trio-settlement' AND datname = current_database()"
        assert tables.run(f"SELECT count(*) {ours}") == [(2,)]
    assert payloads == []


# --- failures


@pytest.fixture
def restricted(database: str) -> Generator[str]:
    """Yield the URL of a role that can use the tables but cannot call `pg_notify`, which announces groups."""
    name = f"test_{uuid.uuid4().hex[:12]}"
    run = PostgresTables(database, grouped=True).create().run
    run(f"CREATE ROLE {name} LOGIN")
    run(f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {name}")
    run("REVOKE EXECUTE ON FUNCTION pg_notify FROM PUBLIC")
    parts = urlsplit(database)
    yield urlunsplit(parts._replace(netloc=f"{name}@{parts.netloc.rpartition('@')[2]}"))
    run(f"DROP OWNED BY {name}")
    run(f"DROP ROLE {name}")


async def test_a_failed_notification_does_not_fail_the_publish(
    database: str, restricted: str, caplog: pytest.LogCaptureFixture
) -> None:
    """The failure and the recovery are each logged once."""
    tables = PostgresTables(database, grouped=True)
    producer = broker(PostgresTables(restricted))
    async with producer.connect():
        publisher = producer.publisher(tables.table(), group="one")
        for body in (b"a", b"b"):
            await publisher.publish(body)
        await until(lambda: caplog.messages)
        tables.run("GRANT EXECUTE ON FUNCTION pg_notify TO PUBLIC")
        await publisher.publish(b"c")
        await until(lambda: len(caplog.messages) == 2)
    assert [row["payload"] for row in tables.rows()] == [b"a", b"b", b"c"]
    failed, again = caplog.messages
    assert (
        "cannot send notifications (NOTIFY); consumers find new rows by polling until this recovers: permission denied"
    ) in failed
    assert again.endswith("can send notifications (NOTIFY) again")


@pytest.mark.parametrize(
    "fault", ["SELECT pg_advisory_xact_lock(1)", "SELECT pg_terminate_backend(pg_backend_pid())"], ids=["lock", "loss"]
)
async def test_a_publish_is_confirmed_and_announced_although_the_notification_behind_it_fails(
    database: str, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    faults = [(fault, {})]
    notification = notifier.notification
    monkeypatch.setattr(notifier, "notification", lambda *queue: faults.pop() if faults else notification(*queue))
    tables = PostgresTables(database).create()
    with psycopg.connect(database, autocommit=True) as other:
        other.execute("SELECT pg_advisory_lock(1)")
        async with (producer := SqlBroker(database)).connect(), notified(database, "jobs", 1) as payloads:
            row_id = await producer.publisher(tables.table()).publish(b"a", return_id=True)
    assert payloads == [""]
    assert [(str(row["id"]), row["payload"]) for row in tables.rows()] == [(row_id, b"a")]


async def test_a_terminated_listener_reconnects_and_triggers_a_poll(
    database: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The poll finds rows inserted while the listener was disconnected."""
    monkeypatch.setattr(listener, "RECONNECT_PAUSES", (0.2, 0.4))
    tables = PostgresTables(database).create()
    async with open_link(broker(tables).queue(tables.table())) as link:
        for _ in range(2):
            await listening(tables)
            await assert_idle(link)
            assert len(tables.run(f"SELECT pg_terminate_backend(pid) {LISTENERS}")) == 1
            tables.add(b"a")  # Sends no notification.
            await assert_receives(link, b"a")
    ended, again, *more = caplog.messages
    assert "cannot receive notifications (LISTEN)" in ended
    assert again.endswith("can receive notifications (LISTEN) again")
    assert len(more) == 2


async def test_the_listener_backs_off_after_repeated_terminations(
    database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listener, "RECONNECT_PAUSES", (0.1, 3600.0))
    tables = PostgresTables(database).create()
    queue = SqlBroker(database, poll_interval=0.1, listen_notify=True).queue(tables.table())
    async with open_link(queue) as link:
        await listening(tables)
        ended: set[int] = set()
        began = trio.current_time()
        with psycopg.connect(database, autocommit=True) as connection:

            def terminate_listener() -> int:
                rows = connection.execute(f"SELECT pid, pg_terminate_backend(pid) {LISTENERS}".encode()).fetchall()
                ended.update(row[0] for row in rows)
                return len(ended)

            await until(lambda: terminate_listener() >= 4)
            assert trio.current_time() - began >= 0.8 * (0.1 + 0.2 + 0.4)  # each pause has 20% of jitter
        tables.add(b"a")
        await assert_receives(link, b"a")


async def test_the_heartbeat_detects_a_frozen_connection(database: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener, "RECONNECT_PAUSES", (0.1, 0.2))
    monkeypatch.setattr(TIMING, "heartbeat", 0.2)
    monkeypatch.setattr(TIMING, "unanswered", 2.0)
    tables = PostgresTables(database).create()
    parts = urlsplit(database)
    async with faulty_network(parts.hostname or "", parts.port or 5432) as network:
        queue = broker(tables, direct_url=network.url(database)).queue(tables.table())
        async with open_link(queue) as link:
            await assert_idle(link)
            tables.add(b"heard")
            tables.run("SELECT pg_notify('jobs', '')")
            await assert_receives(link, b"heard")
            network.freeze()
            tables.add(b"a")
            tables.run("SELECT pg_notify('jobs', '')")
            before = network.connections
            await until(lambda: network.connections > before, within=10)
            network.thaw()
            await assert_receives(link, b"a")


async def test_the_listener_does_not_keep_a_failed_broker_running(
    postgres: str, database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(TIMING, "reconnect", 0.5)
    name, server = urlsplit(database).path.lstrip("/"), PostgresTables(postgres)
    producer = broker(PostgresTables(database).create())

    async def out_of_reach() -> None:
        async with producer.connect():
            server.run(f'ALTER DATABASE "{name}" ALLOW_CONNECTIONS off')
            server.run("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = %s", name)
            while True:
                with contextlib.suppress(LinkBroken):
                    await producer.publisher(PostgresTables(database).table()).publish(b"a")

    with trio.fail_after(20), pytest.raises(ConnectionBroken, match="reconnecting failed"):
        await out_of_reach()


async def test_only_the_first_connect_requires_the_listener(database: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """After a reconnect, the queues poll until the listener recovers."""
    monkeypatch.setattr(listener, "RECONNECT_PAUSES", (0.1, 0.2))
    tables = PostgresTables(database).create()
    parts = urlsplit(database)
    async with faulty_network(parts.hostname or "", parts.port or 5432) as network:
        queue = broker(tables, direct_url=network.url(database)).queue(tables.table())
        network.refuse()
        with pytest.raises(ConnectionBroken):
            async with open_link(queue):
                pass
        network.admit()
        async with open_link(queue):
            await listening(tables)
        network.refuse()
        async with open_link(queue) as link:
            await assert_idle(link)
            await broker_of(queue).publisher(tables.table()).publish(b"a")
            await assert_receives(link, b"a")
            network.admit()
            await listening(tables)
            await assert_idle(link)
            tables.run("INSERT INTO jobs (payload) VALUES ('b')")
            tables.run("SELECT pg_notify('jobs', '')")
            await assert_receives(link, b"b")


async def test_the_listener_recovers_from_an_undecodable_payload(postgres: str) -> None:
    """In a SQL_ASCII database, any session can send invalid UTF-8, which breaks the listening connection."""
    name = f"test_{uuid.uuid4().hex[:12]}"
    server = PostgresTables(postgres)
    server.run(f"CREATE DATABASE {name} ENCODING 'SQL_ASCII' TEMPLATE template0")
    try:
        tables = PostgresTables(urlunsplit(urlsplit(postgres)._replace(path=f"/{name}"))).create()
        async with open_link(broker(tables).queue(tables.table())) as link:
            await listening(tables)
            await assert_idle(link)
            tables.add(b"a")
            tables.run("SELECT pg_notify('jobs', convert_from('\\xff', 'SQL_ASCII'))")
            await assert_receives(link, b"a")
    finally:
        server.run(f"DROP DATABASE {name} WITH (FORCE)")


async def test_connections_close_on_exit_and_on_cancelled_startup(
    database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    tables = PostgresTables(database).create()
    ours = "FROM pg_stat_activity WHERE application_name = 'trio-settlement' AND datname = current_database()"
    queue = broker(tables).queue(tables.table())
    async with open_link(queue):
        await listening(tables)
        assert tables.run(f"SELECT count(*) {ours}") == [(3,)]
    await until(lambda: tables.run(f"SELECT count(*) {ours}") == [(0,)], within=30)

    monkeypatch.setattr(listener, "PROBE_TIMEOUT", 60.0)
    other = urlunsplit(urlsplit(database)._replace(path="/postgres"))
    with trio.move_on_after(0.5) as scope:
        async with broker(tables, direct_url=other).connect():
            pass
    assert scope.cancelled_caught
    await until(lambda: tables.run(f"SELECT count(*) {ours}") == [(0,)], within=30)


# --- start-up


async def test_a_direct_url_to_another_database_is_refused(database: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the listener would silently receive nothing."""
    monkeypatch.setattr(listener, "PROBE_TIMEOUT", 0.5)
    tables = PostgresTables(database).create()
    other = urlunsplit(urlsplit(database)._replace(path="/postgres"))
    with pytest.raises(LinkRefused, match=r"did not arrive at direct_url .* must point to the same database"):
        async with broker(tables, direct_url=other).connect():
            pass


@pytest.mark.parametrize(("statement", "connections"), [("LISTEN", 3), ("NOTIFY", 4), ("UNLISTEN", 4)])
async def test_a_probe_timeout_at_startup_is_a_transient_failure(
    database: str, hang_on: Any, statement: str, connections: int
) -> None:
    sessions = hang_on(statement)
    with trio.fail_after(60), pytest.raises(ConnectionBroken, match="timed out"):
        async with broker(PostgresTables(database), direct_url=database).connect():
            pass
    assert [session.closed for session in sessions] == [True] * connections


async def test_an_unreachable_direct_url_is_a_transient_failure(database: str, closed_port: int) -> None:
    tables = PostgresTables(database).create()
    with pytest.raises(ConnectionBroken, match=rf"127\.0\.0\.1:{closed_port}/db") as caught:
        async with broker(tables, direct_url=f"postgresql://me:secret@127.0.0.1:{closed_port}/db").connect():
            pass
    assert "secret" not in str(caught.value)


async def test_listening_through_a_pooler_requires_direct_url(
    database: str, pooled: str, postgres: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`direct_url` may point to the server or to a pooler in session mode."""
    tables = PostgresTables(pooled).create()
    with pytest.raises(LinkRefused, match=r"points to a connection pooler; pass .* SqlBroker.* direct_url=…"):
        async with broker(tables).connect():
            pass
    with monkeypatch.context() as patch:
        patch.setattr(listener, "PROBE_TIMEOUT", 2.0)
        with pytest.raises(LinkRefused, match="directly or through a pooler in session mode"):
            async with broker(tables, direct_url=pooled).connect():
                pass
    with pgbouncer(postgres, pool_mode="session") as url:
        for direct in (database, urlunsplit(urlsplit(database)._replace(netloc=urlsplit(url).netloc))):
            producer = broker(tables, direct_url=direct)
            queue = broker(tables, direct_url=direct).queue(tables.table())
            async with open_link(queue) as link, producer.connect():
                await assert_idle(link)
                await producer.publisher(tables.table()).publish(b"a")
                await assert_receives(link, b"a")


async def test_a_table_name_too_long_for_a_channel_is_refused(database: str) -> None:
    """The limit is 63 bytes, including the schema."""
    tables = PostgresTables(database).create()
    fits, long = f"{'s' * 31}.{'t' * 31}", f"{'s' * 31}.{'t' * 32}"
    tables.run(f"CREATE SCHEMA {'s' * 31}")
    for name in (fits, long):
        tables.run(f"CREATE TABLE {name} (LIKE jobs INCLUDING ALL)")
    service = broker(tables)
    async with service.connect():
        async with attached(service.queue(tables.table(fits))) as link:
            await assert_idle(link)
            await service.publisher(tables.table(fits)).publish(b"a")
            await assert_receives(link, b"a")
        with pytest.raises(LinkRefused, match=f"subscription 'test', table '{long}': .* 63 bytes"):
            async with attached(service.queue(tables.table(long))):
                pass
        other: SqlQueue[bytes] = SqlBroker(database).queue(tables.table(long))
        async with open_link(other):
            pass


@pytest.mark.parametrize(
    ("url", "given", "why"),
    [
        ("sqlite:///q.db", {"listen_notify": True}, "listen_notify must be False for SQLite.*poll_interval"),
        ("sqlite:///q.db", {"direct_url": "sqlite:///q.db"}, "direct_url must be None for SQLite"),
        (
            VALID_URL,
            {"direct_url": "mysql://me:secret@host/db"},
            "direct_url must be 'postgresql",
        ),
        (
            VALID_URL,
            {"direct_url": "postgresql://me:secret@host:port"},
            "direct_url must .* port is not valid",
        ),
        (VALID_URL, {"direct_url": "postgresql://secret:%zz@host/db"}, "direct_url must be"),
    ],
)
def test_invalid_options_are_rejected_without_leaking_the_password(url: str, given: dict[str, Any], why: str) -> None:
    with pytest.raises(ValueError, match=why) as caught:
        SqlBroker(url, **given)
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize(
    ("group", "expected"),
    [(None, ""), ("", ""), ("mail", "mail"), ("ö" * 3999, "ö" * 3999), ("ö" * 4000, ""), ("x" * 7999, "x" * 7999)],
)
def test_the_payload_is_the_group_name_if_it_fits(group: str | None, expected: str) -> None:
    """A payload must be shorter than 8000 bytes. For longer names it is empty, which wakes every group."""
    assert payload(group) == expected
