"""Connections to PostgreSQL that are ended, mute or refused: the call under way pays for it, and no delivery."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator
from types import SimpleNamespace
from typing import Any

import psycopg
import pytest
import trio
from psycopg.conninfo import conninfo_to_dict
from trio.testing import MockClock

from actors import Subscription, open_runtime
from links.errors import ConnectionBroken, LinkBroken, LinkRefused, OperationFailed, SettlementUnknown
from links.sql import AdvisoryLock, SqlBroker
from links.sql.jobs import Job
from links.sql.postgres import writer
from links.sql.postgres.dialect import PostgresDialect
from links.sql.postgres.trio_connection import TrioConnection
from links.sql.postgres.turn import PostgresTurn
from settlement import Ack, Delivery, Policy, Retry
from tests.support.postgres_tables import PostgresTables
from tests.support.sqlite_fixtures import attached, bodies, broker_of, open_link, order, until

pytestmark = [pytest.mark.postgres, pytest.mark.servers]

OURS = "FROM pg_stat_activity WHERE application_name = 'trio-settlement' AND datname = current_database()"


def ours(tables: PostgresTables) -> set[int]:
    """The server's processes of our connections."""
    return {pid for (pid,) in tables.run(f"SELECT pid {OURS}")}


def end_all(tables: PostgresTables) -> int:
    """End every connection of ours, as an administrator or a failover does; how many there were."""
    return len(tables.run(f"SELECT pg_terminate_backend(pid) {OURS}"))


@contextlib.asynccontextmanager
async def breaking(monkeypatch: pytest.MonkeyPatch, statement: str, *, before: bool) -> AsyncGenerator[None, None]:
    """The next statement that begins so loses its connection: before it is sent, or its answer is lost."""
    usual: Any = TrioConnection.execute
    broken = False

    async def execute(connection: TrioConnection, query: Any, *arguments: Any, **more: Any) -> Any:
        nonlocal broken
        if broken or not (query if isinstance(query, str) else query.decode()).startswith(statement):
            return await usual(connection, query, *arguments, **more)
        broken = True
        if not before:
            await usual(connection, query, *arguments, **more)
        other = await TrioConnection.open(connection.info.dsn)
        await usual(other, b"SELECT pg_terminate_backend(%s)", [connection.info.backend_pid])
        other.finish()
        while True:
            await usual(connection, b"SELECT 1")

    monkeypatch.setattr(TrioConnection, "execute", execute)
    yield
    assert broken, f"no {statement} came"


async def test_the_connections_are_ended_again_and_again(database: str) -> None:
    """DESIGN 4: a pooled connection of the lease form breaks: handlers, leases and queued settlements go on."""
    tables = PostgresTables(database).create()
    tables.add(*[b"%d" % number for number in range(30)])
    seen: list[bytes] = []

    async def handler(delivery: Delivery[bytes]) -> None:
        seen.append(delivery.body)
        await trio.sleep(0.05)

    queue = tables.broker().queue(tables.table())
    async with open_runtime(Subscription(queue, handler, concurrency=4)) as runtime:
        ended = 0
        with trio.fail_after(30):
            while tables.rows():
                ended += end_all(tables)
                await trio.sleep(0.5)
        assert ended
        await until(lambda: not runtime.ledger("jobs").in_flight)  # the last answer may not have been read yet
        ledger = runtime.ledger("jobs")
        assert ledger.acked + ledger.unknown + ledger.superseded == ledger.received
        assert ledger.acked >= len(seen) - ledger.unknown
    assert {*seen} == {b"%d" % number for number in range(30)}


async def test_an_idle_connection_was_ended(database: str) -> None:
    """The next call goes by another one, and is none the worse for it."""
    tables = PostgresTables(database).create()
    queue = tables.broker().queue(tables.table())
    tables.add(b"a")
    async with open_link(queue) as link:
        (received,) = await link.receive(1)
        before = ours(tables)
        assert end_all(tables)
        await until(lambda: before.isdisjoint(ours(tables)))  # else a publish may be under way when its one ends
        with trio.fail_after(10):
            assert list(await link.settle([order(queue, received, Ack())])) == [None]
            await broker_of(queue).publisher(tables.table()).publish(b"b")
            assert bodies(await link.receive(1)) == [b"b"]


@pytest.mark.parametrize("before", [True, False])
async def test_amid_a_settlement(database: str, monkeypatch: pytest.MonkeyPatch, *, before: bool) -> None:
    """DESIGN 3.8: it is said again; what touched nothing then may have been said before, so it is unknown, not lost."""
    tables = PostgresTables(database).create()
    queue = tables.broker().queue(tables.table())
    tables.add(b"a", b"b")
    async with open_link(queue) as link:
        received = await link.receive(2)
        link.stop()  # so no claim goes with it: what is lost of both, tests/sql/postgres/test_lost_replies.py has
        async with breaking(monkeypatch, "WITH held", before=before):
            with trio.fail_after(10):
                verdicts = await link.settle([order(queue, each, Ack()) for each in received])
        assert [type(verdict) for verdict in verdicts] == [type(None) if before else SettlementUnknown] * 2
        assert tables.rows() == []


@pytest.mark.parametrize("counts", [True, False])
async def test_amid_a_renewal(database: str, monkeypatch: pytest.MonkeyPatch, *, counts: bool) -> None:
    """DESIGN 6, SQL: after an unknown renewal the tokens are read back by id and attempt; no lease is given up."""
    tables = PostgresTables(database, counts=counts).create()
    queue = tables.broker().queue(tables.table())
    tables.add(b"a")
    async with open_link(queue) as link:
        (received,) = await link.receive(1)
        old = received.token
        async with breaking(monkeypatch, "WITH held", before=False):
            with trio.fail_after(10):
                lost = await link.extend([received])
        if counts:
            assert list(lost) == []
            assert received.token != old
            assert list(await link.settle([order(queue, received, Ack())])) == [None]
        else:
            assert list(lost) == [received]  # nothing tells whose lease it is


async def test_amid_a_claim(database: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """S-2.10: that call has failed; rows that it may have leased come back when their lease ends."""
    tables = PostgresTables(database).create()
    queue = tables.broker().queue(tables.table(), claim=None)
    tables.add(b"a")
    async with open_link(queue) as link:
        async with breaking(monkeypatch, "WITH due", before=False):
            with pytest.raises(OperationFailed, match="'test'"):
                await link.receive(1)
        assert tables.row()["locked_until"] is not None
        tables.run("UPDATE jobs SET locked_until = clock_timestamp()")
        with trio.fail_after(10):
            (received,) = await link.receive(1)
        assert received.delivery.attempt == 2


@pytest.mark.parametrize("before", [True, False])
async def test_amid_a_publish(database: str, monkeypatch: pytest.MonkeyPatch, *, before: bool) -> None:
    """DESIGN 2: it may be there or not, the error says so, and it is never sent again by itself."""
    tables = PostgresTables(database).create()
    broker = tables.broker()
    async with broker.connect():
        publisher = broker.publisher(tables.table())
        async with breaking(monkeypatch, "INSERT", before=before):
            with pytest.raises(LinkBroken, match="may or may not have been committed"):
                await publisher.publish(b"a")
        await publisher.publish(b"b")
        assert [row["payload"] for row in tables.rows()] == ([b"b"] if before else [b"a", b"b"])


async def test_what_may_have_been_published_needs_no_poll(database: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """S-9.1: the row is there, and only the answer was lost: this process's queue looks at once."""
    tables = PostgresTables(database).create()
    queue = tables.broker(poll_interval=3600.0).queue(tables.table())
    publisher = broker_of(queue).publisher(tables.table())
    async with open_link(queue) as link:
        await publisher.publish(b"first")
        assert bodies(await link.receive(2)) == [b"first"]
        async with breaking(monkeypatch, "INSERT", before=False):
            with pytest.raises(LinkBroken, match="may or may not have been committed"):
                await publisher.publish(b"a")
        with trio.fail_after(10):
            assert bodies(await link.receive(1)) == [b"a"]


async def test_while_an_advisory_queue_is_attached(database: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """DESIGN 4: a session of its own has ended, the life of the connections has not: the link does not wait for one."""
    tables = PostgresTables(database, leased=False).create()
    tables.add(b"a")
    broker = tables.broker()

    async def handler(_: Delivery[bytes]) -> None: ...

    subscription = Subscription(broker.queue(tables.table(), claim=AdvisoryLock("job-{id}")), handler, name="jobs")
    async with broker.connect():
        async with breaking(monkeypatch, "SELECT pg_backend_pid()", before=True):
            with trio.fail_after(10):
                async with open_runtime(subscription) as runtime:
                    await until(lambda: runtime.ledger("jobs").acked == 1)
        assert broker.lives == 1


async def test_while_a_dead_letter_is_looked_up(database: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """DESIGN 4: its life is over by then, and the next one has never stood: the link waits for one that does."""
    tables = PostgresTables(database).create()
    queue = tables.broker().queue(tables.table())
    namesake = SqlBroker("postgresql://elsewhere/db").publisher(tables.table())  # is it the same one? It is asked
    first, ended = trio.CancelScope(), trio.Event()

    async def life(*, task_status: trio.TaskStatus[None]) -> None:
        with first:
            await queue.broker.run(task_status=task_status)
        ended.set()

    async def fails(_: PostgresDialect) -> TrioConnection:
        raise ConnectionBroken("not now")

    async def weather() -> None:
        first.cancel()
        await ended.wait()
        with monkeypatch.context() as outage:
            outage.setattr(PostgresDialect, "connect", fails)
            with pytest.raises(ConnectionBroken, match="not now"):
                await queue.broker.run()

    monkeypatch.setattr(PostgresDialect, "is_one_with", lambda *_: trio.from_thread.run(weather))
    with trio.fail_after(20), queue.broker.opened():
        async with trio.open_nursery() as nursery:
            await nursery.start(life)

            async def later() -> None:
                await ended.wait()
                await trio.testing.wait_all_tasks_blocked(0.2)  # the link is at it
                await queue.broker.run()

            nursery.start_soon(later)
            async with attached(queue, policy=Policy(max_attempts=2, dead_letter=namesake)):
                assert queue.broker.lives == 2
            nursery.cancel_scope.cancel()


async def test_a_look_that_breaks_when_the_life_is_over(database: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """DESIGN 4: whatever comes together, attaching ends in weather: a `OperationFailed` would be a bug to the
    runtime.
    """
    tables = PostgresTables(database).create()
    queue = tables.broker().queue(tables.table())

    async def attach() -> None:
        async with queue.broker.connect():
            queues: Any = broker_of(queue).life.queues

            async def carry_out(job: Job) -> None:
                await trio.lowlevel.checkpoint()
                job.fail(OperationFailed("its connection broke"))
                queues.error = ConnectionBroken("over")

            monkeypatch.setattr(queues, "carry_out", carry_out)
            with pytest.raises(LinkBroken, match="its connection broke"):
                async with attached(queue):
                    raise AssertionError
            await trio.sleep_forever()

    with trio.fail_after(10), pytest.raises(ConnectionBroken, match="over"):
        await attach()


async def test_no_other_connection_comes(postgres: str, database: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The life is over then: its links break, and what is held comes back when its lease ends."""
    monkeypatch.setattr(writer, "RECONNECT", 0.5)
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

    with pytest.raises(BaseExceptionGroup) as caught:
        await out_of_reach()
    assert caught.group_contains(ConnectionBroken, match="the connection was lost and reconnecting failed")


@pytest.mark.parametrize(
    ("change", "why"),
    [
        ({"user": "nobody_here"}, 'role "nobody_here" does not exist'),
        ({"path": "no_such_database"}, 'database "no_such_database" does not exist'),
    ],
)
async def test_a_server_that_says_no(database: str, change: dict[str, str], why: str) -> None:
    """DESIGN 4: at start-up that is a refusal, with the server's own words and no password."""
    parts = conninfo_to_dict(database)
    user, path = change.get("user", parts["user"]), change.get("path", parts["dbname"])
    url = f"postgresql://{user}:secret@{parts['host']}:{parts['port']}/{path}"
    broker = SqlBroker(url)
    with pytest.raises(LinkRefused, match=why) as caught:
        async with broker.connect():
            pass
    assert "secret" not in f"{caught.value}{broker!r}"


async def test_a_server_that_takes_no_writes(database: str) -> None:
    """DESIGN 4: a standby is refused at start-up, with the way out."""
    tables = PostgresTables(database).create()
    name = conninfo_to_dict(database)["dbname"]
    tables.run(f'ALTER DATABASE "{name}" SET default_transaction_read_only = on')
    with pytest.raises(LinkRefused, match="the server is read-only"):
        async with tables.broker().connect():
            pass


async def test_nobody_listens_there() -> None:
    """DESIGN 4: an outage is weather, also at start-up; the error names where it was."""
    broker = SqlBroker("postgresql://me:secret@127.0.0.1:1/db")
    with pytest.raises(ConnectionBroken, match=r"127\.0\.0\.1:1/db") as caught:
        async with broker.connect():
            pass
    assert "secret" not in str(caught.value)


class Mute:
    """A connection whose server answers so many statements, and no more. No server is in it."""

    info = SimpleNamespace(server_version=160000)

    def __init__(self, answers: int) -> None:
        self.answers = answers
        self.finished = 0

    async def execute(self, *_: object, **__: object) -> Any:
        if not self.answers:
            await trio.sleep_forever()
        self.answers -= 1
        return self

    async def fetchone(self) -> tuple[bool]:
        return (True,)

    def finish(self) -> None:
        self.finished += 1


async def test_a_server_that_is_mute_behind_the_login(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """DESIGN 4: that is weather, and tried again; else all that use the broker would wait for ever."""
    connection = Mute(0)

    async def opened(_: str) -> Mute:
        return connection

    monkeypatch.setattr(TrioConnection, "open", opened)
    with trio.fail_after(60), pytest.raises(ConnectionBroken, match="elsewhere/db: timed out"):
        await PostgresDialect("postgresql://elsewhere/db").connect()
    assert connection.finished == 1


@pytest.mark.parametrize("answers", [0, 1, 2])
async def test_a_server_that_is_mute_when_it_is_an_outboxs_turn(autojump_clock: MockClock, answers: int) -> None:
    """DESIGN 4: the same, before there is the lock or behind it: `Outbox.run` goes on, and tries it anew."""
    connection: Any = Mute(answers)

    async def connect() -> Any:
        return connection

    turn = PostgresTurn(connect, "outbox")
    with trio.fail_after(60):
        if answers < 2:
            with pytest.raises(ConnectionBroken, match="timed out"):
                await turn.tried()
        else:
            assert await turn.tried()
            assert not await turn.holds()
    assert connection.finished == 1


async def test_a_statement_that_hangs_ends_by_itself(database: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A claim that waits for a lock of the whole table is cancelled on the server, and the next one finds the row."""
    tables = PostgresTables(database).create()
    queue = tables.broker().queue(tables.table())
    tables.add(b"a")
    async with open_link(queue) as link:
        with psycopg.connect(database) as other:
            other.execute(b"LOCK TABLE jobs IN ACCESS EXCLUSIVE MODE")
            with monkeypatch.context() as hasty:
                hasty.setattr(writer, "STATEMENT", 0.5)
                with pytest.raises(OperationFailed, match="did not respond within"):
                    await link.receive(1)
        with trio.fail_after(10):
            assert bodies(await link.receive(1)) == [b"a"]
        assert tables.run(f"SELECT count(*) {OURS}") == [(2,)]


async def test_a_publish_that_gets_no_answer_may_be_there_or_not(
    database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """DESIGN 2: a statement that was cancelled took effect or not, so nobody says that it was not accepted."""
    tables = PostgresTables(database).create()
    broker = tables.broker()
    async with broker.connect():
        publisher = broker.publisher(tables.table())
        await publisher.publish(b"a")
        with psycopg.connect(database) as other:
            other.execute(b"LOCK TABLE jobs IN ACCESS EXCLUSIVE MODE")
            with monkeypatch.context() as hasty:
                hasty.setattr(writer, "STATEMENT", 0.5)
                with pytest.raises(LinkBroken, match="may or may not have been committed"):
                    await publisher.publish(b"b")
        await publisher.publish(b"c")
    assert [row["payload"] for row in tables.rows()] == [b"a", b"c"]
