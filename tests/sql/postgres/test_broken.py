"""Terminated, unresponsive and refused connections: the current call may fail, but no message is lost."""

import contextlib
import copy
from collections.abc import AsyncGenerator
from typing import Any

import psycopg
import pytest
import trio
from psycopg.conninfo import conninfo_to_dict

from actors import Subscription, open_runtime
from links.errors import ConnectionBroken, LinkBroken, LinkRefused, OperationFailed
from links.sql import AdvisoryLock, SqlBroker
from links.sql.connections.submissions import Submission
from links.sql.model.session import Disconnected
from links.sql.model.timing import TIMING
from links.sql.postgres.dialect import PostgresDialect
from links.sql.postgres.session import PostgresSession
from settlement import Delivery, Policy, Retry
from tests.support.postgres_tables import PostgresTables
from tests.support.sql_links import attached, bodies, broker_of, open_link, order
from tests.support.waiting import PATIENCE, until

pytestmark = [pytest.mark.postgres, pytest.mark.servers]

LIBRARY_SESSIONS = "FROM pg_stat_activity WHERE application_name = 'trio-settlement' AND datname = current_database()"


def terminate_all(tables: PostgresTables) -> int:
    """Terminate the library's connections, as a failover would, and return how many there were."""
    return len(tables.run(f"SELECT pg_terminate_backend(pid) {LIBRARY_SESSIONS}"))


@contextlib.asynccontextmanager
async def breaking(monkeypatch: pytest.MonkeyPatch, statement: str) -> AsyncGenerator[None]:
    """Terminate the connection instead of running the next batch that contains `statement`."""
    original = PostgresSession.batch
    broken = False

    async def batch(session: PostgresSession, *statements: Any) -> Any:
        nonlocal broken
        if broken or statement not in str(statements):
            return await original(session, *statements)
        broken = True
        return await original(session, "SELECT pg_terminate_backend(pg_backend_pid())")

    monkeypatch.setattr(PostgresSession, "batch", batch)
    yield
    assert broken, f"no {statement} statement was executed"


async def test_leased_deliveries_survive_repeated_connection_loss(database: str) -> None:
    tables = PostgresTables(database).create()
    tables.add(*[b"%d" % number for number in range(30)])
    seen: list[bytes] = []

    async def handler(delivery: Delivery[bytes]) -> None:
        seen.append(delivery.body)
        await trio.sleep(0.05)

    queue = tables.broker().queue(tables.table())
    async with open_runtime(Subscription(queue, handler, concurrency=4)) as runtime:
        ended = 0
        with trio.fail_after(PATIENCE):
            while tables.rows():
                ended += terminate_all(tables)
                await trio.sleep(0.5)
        assert ended
        await until(lambda: not runtime.ledger("jobs").in_flight)  # The last reply may still be unread.
        ledger = runtime.ledger("jobs")
        assert ledger.acked + ledger.unknown + ledger.superseded == ledger.received
        assert ledger.acked >= len(seen) - ledger.unknown
    assert {*seen} == {b"%d" % number for number in range(30)}


async def test_connection_loss_while_attaching_an_advisory_queue(
    database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only a dedicated connection is lost, so the link must not wait for the broker to reconnect."""
    tables = PostgresTables(database, leased=False).create()
    tables.add(b"a")
    broker = tables.broker()

    async def handler(_: Delivery[bytes]) -> None: ...

    subscription = Subscription(broker.queue(tables.table(), claim=AdvisoryLock("job-{id}")), handler, name="jobs")
    async with broker.connect():
        async with breaking(monkeypatch, "SELECT pg_backend_pid()"):
            with trio.fail_after(PATIENCE):
                async with open_runtime(subscription) as runtime:
                    await until(lambda: runtime.ledger("jobs").acked == 1)
        assert broker.connection_count == 1


async def test_broker_restart_while_resolving_the_dead_letter_table(
    database: str, postgres: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first reconnect fails, and the link waits for one that succeeds."""
    tables = PostgresTables(database).create()
    queue = tables.broker().queue(tables.table())
    namesake = SqlBroker(postgres).publisher(tables.table())  # Triggers `is_same_database`.
    first, ended = trio.CancelScope(), trio.Event()

    async def run_broker(*, task_status: trio.TaskStatus[None]) -> None:  # noqa: ASYNC128 -- passed on
        with first:
            await queue.broker.run(task_status=task_status)
        ended.set()

    async def fails(_: PostgresDialect, **__: bool) -> None:
        raise ConnectionBroken("not now")

    async def stop_and_fail_to_reconnect() -> None:
        first.cancel()
        await ended.wait()
        with monkeypatch.context() as outage:
            outage.setattr(PostgresDialect, "connect", fails)
            with pytest.raises(ConnectionBroken, match="not now"):
                await queue.broker.run()

    monkeypatch.setattr(
        PostgresDialect, "is_same_database", lambda *_: trio.from_thread.run(stop_and_fail_to_reconnect)
    )
    with trio.fail_after(PATIENCE), queue.broker.opened():
        async with trio.open_nursery() as nursery:
            await nursery.start(run_broker)

            async def later() -> None:
                await ended.wait()
                await trio.testing.wait_all_tasks_blocked(0.2)  # Let the link start waiting.
                await queue.broker.run()

            nursery.start_soon(later)
            async with attached(queue, policy=Policy(max_attempts=2, dead_letter=namesake)):
                assert queue.broker.connection_count == 2
            nursery.cancel_scope.cancel()


async def test_a_failed_schema_check_during_disconnect_raises_link_broken(
    database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The runtime would treat `OperationFailed` from `attach` as a bug."""
    tables = PostgresTables(database).create()
    queue = tables.broker().queue(tables.table())

    async def attach() -> None:
        async with queue.broker.connect():
            queues: Any = broker_of(queue)._database.connections.queues

            async def execute(job: Submission[Any]) -> None:
                await trio.lowlevel.checkpoint()
                job.finish(Disconnected("its connection broke"))
                queues._stop(ConnectionBroken("over"))

            monkeypatch.setattr(queues, "execute", execute)
            with pytest.raises(LinkBroken, match="its connection broke"):
                async with attached(queue):
                    raise AssertionError
            await trio.sleep_forever()

    with trio.fail_after(10), pytest.raises(ConnectionBroken, match="over"):
        await attach()


async def test_the_broker_fails_if_it_cannot_reconnect(
    postgres: str, database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(TIMING, "reconnect", 0.5)
    tables = PostgresTables(database).create()
    queue = tables.broker().queue(tables.table())
    tables.add(b"a")
    name = conninfo_to_dict(database)["dbname"]
    server = PostgresTables(postgres)

    async def out_of_reach() -> None:
        async with open_link(queue) as link:
            (received,) = await link.receive(1)
            server.run(f'ALTER DATABASE "{name}" ALLOW_CONNECTIONS off')
            server.run("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = %s", name)
            await link.settle([order(queue, received, Retry())])
            await trio.sleep(PATIENCE)

    with pytest.raises(ConnectionBroken, match="the connection was lost and reconnecting failed"):
        await out_of_reach()


@pytest.mark.parametrize(
    ("change", "why"),
    [
        ({"user": "nobody_here"}, 'role "nobody_here" does not exist'),
        ({"path": "no_such_database"}, 'database "no_such_database" does not exist'),
    ],
)
async def test_a_rejected_login_is_refused_without_leaking_the_password(
    database: str, change: dict[str, str], why: str
) -> None:
    parts = conninfo_to_dict(database)
    user, path = change.get("user", parts["user"]), change.get("path", parts["dbname"])
    url = f"postgresql://{user}:secret@{parts['host']}:{parts['port']}/{path}"
    broker = SqlBroker(url)
    with pytest.raises(LinkRefused, match=why) as caught:
        async with broker.connect():
            pass
    assert "secret" not in f"{caught.value}{broker!r}"


async def test_a_read_only_server_is_refused_at_startup(database: str) -> None:
    tables = PostgresTables(database).create()
    name = conninfo_to_dict(database)["dbname"]
    tables.run(f'ALTER DATABASE "{name}" SET default_transaction_read_only = on')
    with pytest.raises(LinkRefused, match="the server is read-only"):
        async with tables.broker().connect():
            pass


async def test_an_unreachable_server_is_a_transient_failure(closed_port: int) -> None:
    broker = SqlBroker(f"postgresql://me:secret@127.0.0.1:{closed_port}/db")
    with pytest.raises(ConnectionBroken, match=rf"127\.0\.0\.1:{closed_port}/db") as caught:
        async with broker.connect():
            pass
    assert "secret" not in str(caught.value)


async def test_connecting_times_out_if_the_server_hangs_after_login(
    database: str, hang_on: Any, monkeypatch: Any
) -> None:
    """Without a timeout, every user of the broker would wait forever."""
    monkeypatch.setattr(TIMING, "statement", 0.5)  # a broker refuses a mock clock
    sessions = hang_on("SELECT")
    with (
        trio.fail_after(60),
        pytest.raises(ConnectionBroken, match=f"{conninfo_to_dict(database)['dbname']}: timed out"),
    ):
        async with SqlBroker(database).connect():
            pass
    assert [session.closed for session in sessions] == [True]


@pytest.mark.parametrize("acquired", [False, True])
async def test_the_outbox_mutex_times_out_if_the_server_hangs(
    database: str, hang_on: Any, mock_clock: Any, *, acquired: bool
) -> None:
    """The timeout applies before and after the lock is acquired, so that `Outbox.run` can retry."""
    sessions = hang_on("SHOW transaction_isolation" if acquired else "pg_try_advisory_xact_lock")
    mutex = PostgresDialect(database).mutex("outbox", "outbox")
    with trio.fail_after(60):
        if acquired:
            assert await mutex.try_acquire()
            assert not await mutex.is_held()
        else:
            with pytest.raises(ConnectionBroken, match="timed out"):
                await mutex.try_acquire()
    assert [session.closed for session in sessions] == [True]


async def test_a_blocked_claim_times_out(database: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """No statement stays on the server, and the next claim finds the row."""
    tables = PostgresTables(database).create()
    queue = tables.broker(listen_notify=False).queue(tables.table())
    tables.add(b"a")
    async with open_link(queue) as link:
        with psycopg.connect(database) as other:
            other.execute(b"LOCK TABLE jobs IN ACCESS EXCLUSIVE MODE")
            with monkeypatch.context() as patch:
                patch.setattr(TIMING, "lock_round", 0.1)
                # Only the wait for the lock gets the short limit. A stalled try would exceed it with another error.
                impatient = copy.copy(TIMING)
                impatient.statement = 1.5
                patch.setattr("links.sql.connections.executor.TIMING", impatient)
                with pytest.raises(OperationFailed, match="lock on table 'jobs'"):
                    await link.receive(1)
        with trio.fail_after(10):
            assert bodies(await link.receive(1)) == [b"a"]
        assert tables.run(f"SELECT count(*) {LIBRARY_SESSIONS}") == [(2,)]


async def test_a_publish_that_times_out_has_an_unknown_result(database: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A cancelled statement may have taken effect, so `PublishNotAccepted` would be wrong."""
    tables = PostgresTables(database).create()
    broker = tables.broker()
    async with broker.connect():
        publisher = broker.publisher(tables.table())
        await publisher.publish(b"a")
        with psycopg.connect(database) as other:
            other.execute(b"LOCK TABLE jobs IN ACCESS EXCLUSIVE MODE")
            with monkeypatch.context() as patch:
                patch.setattr(TIMING, "statement", 0.5)
                patch.setattr(TIMING, "first_lock_wait", 600.0)  # so that the lock stands for a slow server
                with pytest.raises(LinkBroken, match="may or may not have been committed"):
                    await publisher.publish(b"b")
        await publisher.publish(b"c")
    assert [row["payload"] for row in tables.rows()] == [b"a", b"c"]
