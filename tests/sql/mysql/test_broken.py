"""Connections that end, rows and tables that others lock, on MySQL and MariaDB: what is in hand goes on."""

from __future__ import annotations

import gc
import os
import select
import ssl
import time
import warnings
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from typing import Any

import pymysql
import pytest
import trio

from actors import Subscription, open_runtime
from links.errors import ConnectionBroken, LeaseLost, NotApplied
from links.sql import AdvisoryLock, Lease, RowLock
from links.sql.mysql.lease import MysqlLease
from links.sql.mysql.row_lock import RowLockPin
from links.sql.mysql.session import _OURS, MysqlSession
from links.sql.mysql.url import parse
from links.sql.rows import Token
from settlement import Delivery, Outcome, Policy, Retry
from settlement.sql import ClaimStrategy, Finish
from tests.support.mysql_fixtures import Mysqls, connect
from tests.support.mysql_tables import MysqlTables
from tests.support.sqlite_fixtures import bodies, broker_of, open_link, settlement_for, until

pytestmark = [pytest.mark.mysql, pytest.mark.servers]

FORMS = [Lease(30.0), RowLock(), AdvisoryLock("job-{id}")]
forms = pytest.mark.parametrize("claim", FORMS, ids=["lease", "row lock", "advisory"])
OURS = "SELECT ID FROM information_schema.PROCESSLIST WHERE DB = DATABASE() AND ID <> CONNECTION_ID()"


def kill(tables: MysqlTables) -> int:
    """All that are connected; how many were. Somebody else's who has just left may be among those that were found."""
    ended = 0
    for (number,) in tables.run(OURS):
        with suppress(pymysql.OperationalError):  # it has ended meanwhile
            tables.run(f"KILL {number}")
            ended += 1
    return ended


async def test_a_lease_outlives_its_connections(mysql_database: str) -> None:
    """DESIGN 4: the call in flight alone is lost; what is held is settled on the next connection."""
    tables = MysqlTables(mysql_database).create()
    tables.add(b"a", b"b")
    queue = tables.broker().queue(tables.table())
    async with open_link(queue) as link:
        received = await link.receive(2)
        assert kill(tables) >= 2
        assert list(await link.extend(received)) == []
        assert kill(tables) > 0
        assert list(await link.settle([settlement_for(each, Finish()) for each in received])) == [None, None]
        assert kill(tables) > 0
        await broker_of(queue).publisher(tables.table()).publish(b"c")
        with trio.fail_after(30):
            assert bodies(await link.receive(1)) == [b"c"]


@forms
async def test_a_service_whose_connections_are_killed(claim: ClaimStrategy, mysql_database: str) -> None:
    """In each form: while handlers run; the rows come again, and all are handled."""
    tables = MysqlTables(mysql_database, leased=isinstance(claim, Lease)).create()
    tables.add(*[b"%d" % number for number in range(6)])
    seen: list[bytes] = []
    gate = trio.Event()

    async def handler(delivery: Delivery[bytes]) -> None:
        seen.append(delivery.body)
        await gate.wait()

    queue = tables.broker().queue(tables.table(), claim=claim)
    async with open_runtime(Subscription(queue, handler, concurrency=2, name="jobs")) as runtime:
        await until(lambda: len(seen) == 2)
        kill(tables)
        if not isinstance(claim, Lease):  # the claim has ended, so its handler is cancelled, and another one called
            await until(lambda: len(seen) >= 4, 20)
        gate.set()
        await until(lambda: tables.rows() == [], 30)
        await until(lambda: runtime.ledger("jobs").acked == 6)


async def test_a_short_wait_timeout(
    mysql_database: str, server_default: Callable[[str], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The library's sessions override it, so the server does not end them while they are idle."""
    server_default("wait_timeout = 60")
    timeouts: set[int] = set()
    opened = MysqlSession.open

    def recording(session: MysqlSession) -> None:
        opened(session)
        timeouts.add(session.say("SELECT @@wait_timeout")[0].rows[0][0])

    monkeypatch.setattr(MysqlSession, "open", recording)
    async with MysqlTables(mysql_database).broker().connect():
        assert timeouts == {365 * 86400}


@forms
async def test_a_row_that_somebody_has_locked(claim: ClaimStrategy, mysql_database: str) -> None:
    """It is passed over, and waits for nobody; the others are handled meanwhile."""
    tables = MysqlTables(mysql_database, leased=isinstance(claim, Lease)).create()
    tables.add(b"locked", *[b"%d" % number for number in range(5)])
    seen: list[bytes] = []

    async def handler(delivery: Delivery[bytes]) -> None:
        seen.append(delivery.body)

    queue = tables.broker().queue(tables.table(), claim=claim)
    with connect(mysql_database, autocommit=False) as other, other.cursor() as cursor:
        cursor.execute("SELECT * FROM jobs WHERE id = 1 FOR UPDATE")
        async with open_runtime(Subscription(queue, handler, concurrency=2, name="jobs")) as runtime:
            if not isinstance(claim, AdvisoryLock):  # whose claim counts the attempt, and waits for that
                await until(lambda: runtime.ledger("jobs").acked == 5)
                assert b"locked" not in seen
            other.rollback()
            await until(lambda: runtime.ledger("jobs").acked == 6, 20)


async def test_a_settlement_and_a_renewal_beside_a_locked_row(
    mysql_database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The others are said at once; the locked one is *not applied*, and is ours still; nobody waits for its lock."""
    endless = _OURS.replace("innodb_lock_wait_timeout = 1,", "innodb_lock_wait_timeout = 3600,")
    assert endless != _OURS
    monkeypatch.setattr("links.sql.mysql.session._OURS", endless)  # a statement that waits would never return
    tables = MysqlTables(mysql_database).create()
    tables.add(b"a", b"b", b"c")
    async with open_link(tables.broker().queue(tables.table())) as link:
        received = await link.receive(3)
        with connect(mysql_database, autocommit=False) as other, other.cursor() as cursor:
            cursor.execute("SELECT * FROM jobs WHERE id = 2 FOR UPDATE")
            assert list(await link.extend(received)) == []
            verdicts = list(await link.settle([settlement_for(each, Finish()) for each in received]))
            assert [verdicts[0], verdicts[2]] == [None, None]
            assert isinstance(verdicts[1], NotApplied)
            assert "another transaction has locked the row" in str(verdicts[1])
            other.rollback()
        assert list(await link.settle([settlement_for(received[1], Finish())])) == [None]
    assert tables.rows() == []


async def test_a_lease_that_somebody_else_has_now(mysql_database: str) -> None:
    """S-3.2: superseded, and the row is untouched."""
    tables = MysqlTables(mysql_database).create()
    tables.add(b"a")
    async with open_link(tables.broker().queue(tables.table())) as link:
        received = await link.receive(1)
        tables.run("UPDATE jobs SET locked_until = UTC_TIMESTAMP(6) + INTERVAL 1 HOUR, attempt = 3")
        before = tables.row()
        (verdict,) = await link.settle([settlement_for(received[0], Finish())])
        assert isinstance(verdict, LeaseLost)
        assert tables.row() == before


async def test_an_advisory_claim_that_fails_keeps_no_lock(
    mysql_database: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Its statements fail by no fault of the row, behind GET_LOCK, and its connection lives on: the row is free."""
    tables = MysqlTables(mysql_database, leased=False).create()
    tables.run("CREATE TABLE refusing AS SELECT 1 AS one")
    why = "SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1290, MESSAGE_TEXT = 'not today'"
    body = f"BEGIN IF EXISTS (SELECT 1 FROM refusing) THEN {why}; END IF; END"  # noqa: S608 -- literals
    tables.run(f"CREATE TRIGGER say BEFORE UPDATE ON jobs FOR EACH ROW {body}")
    tables.add(b"a")
    done = trio.Event()

    async def handler(delivery: Delivery[bytes]) -> None:
        assert delivery.body == b"a"
        done.set()

    queue = tables.broker().queue(tables.table(), claim=AdvisoryLock("job-{id}"))
    async with open_runtime(Subscription(queue, handler, name="jobs")):
        await until(lambda: "not today" in caplog.text)
        tables.run("DELETE FROM refusing")
        with trio.fail_after(30):
            await done.wait()


@pytest.mark.parametrize("claim", FORMS[:2], ids=["lease", "row lock"])
async def test_a_move_while_the_tables_are_altered(claim: ClaimStrategy, mysql_database: str) -> None:
    """DESIGN 6: a column that has come since the last look goes with the row, and the look costs no claim."""
    tables = MysqlTables(mysql_database, leased=isinstance(claim, Lease)).create()
    tables.add(b"a")

    async def handler(_: Delivery[bytes]) -> Outcome:
        with connect(mysql_database) as other, other.cursor() as cursor:
            for name in ("jobs", "dead") if isinstance(claim, Lease) else ("dead",):  # a row lock bars the other one
                cursor.execute(f"ALTER TABLE {name} ADD COLUMN late VARCHAR(9) DEFAULT 'here'")
        return Retry()

    policy = Policy(max_attempts=1, dead_letter="dead")
    queue = tables.broker().queue(tables.table(), claim=claim)
    async with open_runtime(Subscription(queue, handler, name="jobs", policy=policy)) as runtime:
        await until(lambda: runtime.ledger("jobs").dead_lettered == 1, 20)
    assert tables.rows() == []
    row = tables.row("dead")
    assert (row["payload"], row["late"]) == (b"a", "here")


async def test_a_process_with_many_files(mariadb_database: str) -> None:
    """A descriptor above 1023 is beyond select()."""
    resource = pytest.importorskip("resource", reason="not on Windows")
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft < 2000 and hard >= 2000:
        resource.setrlimit(resource.RLIMIT_NOFILE, (2000, hard))
    tables = MysqlTables(mariadb_database, leased=False).create()
    tables.add(b"a", b"b")
    with ExitStack() as stack:
        for _ in range(1030):
            stack.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        async with open_link(tables.broker().queue(tables.table())) as link:
            received = await link.receive(1)
            assert list(await link.settle([settlement_for(received[0], Finish())])) == [None]
    assert len(tables.rows()) == 1


async def test_advisory_keys_beyond_the_servers_names(mysql_database: str) -> None:
    """S-2.7: long ones, and characters of four bytes; rows of one key are never in work at once."""
    tables = MysqlTables(mysql_database, leased=False).create()
    keys = ["\N{PILE OF POO}" * 3, "\N{PILE OF POO}" * 90, "k" * 90, "\N{SNOWMAN}", "plain"]
    for key in keys * 2:
        tables.run("INSERT INTO jobs (payload, lane) VALUES (%s, %s)", key.encode(), key)
    seen: list[bytes] = []
    gate = trio.Event()

    async def handler(delivery: Delivery[bytes]) -> None:
        seen.append(delivery.body)
        await gate.wait()

    queue = tables.broker().queue(tables.table(), claim=AdvisoryLock("{lane}"))
    async with open_runtime(Subscription(queue, handler, concurrency=8, name="jobs")) as runtime:
        await until(lambda: len(seen) >= 5, 20)
        await trio.sleep(0.15)  # several polls
        assert sorted(seen) == sorted(key.encode() for key in keys)
        gate.set()
        await until(lambda: runtime.ledger("jobs").acked == 10, 20)


def test_a_call_that_is_interrupted_before_its_tls_handshake(mysqls: Mysqls, monkeypatch: pytest.MonkeyPatch) -> None:
    """As a cancellation does it, at any moment: Python's ssl forgets a socket that is not connected any more."""
    session = MysqlSession(parse(mysqls.url("mysql") + "mysql"))
    wrap: Any = ssl.SSLContext.wrap_socket

    def interrupted(context: Any, link: Any, **names: Any) -> Any:
        session.interrupt()
        asked = select.poll()
        asked.register(link, 0)
        end = time.monotonic() + 0.5
        while time.monotonic() < end and not any(what & select.POLLERR for _, what in asked.poll(0)):
            time.sleep(0.01)  # until the server's answer finds nobody
        return wrap(context, link, **names)

    monkeypatch.setattr(ssl.SSLContext, "wrap_socket", interrupted)
    with warnings.catch_warnings(record=True) as left:
        warnings.simplefilter("always")
        with pytest.raises(ConnectionBroken):
            session.open()
        gc.collect()
    assert session.closed
    assert [str(each.message) for each in left if each.category is ResourceWarning] == []


async def test_somebody_else_had_the_row_before_it_was_locked_again(
    mysql_database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """DESIGN 3.8: a refused verb frees the row for a moment; whoever counts it then has it, and we do not."""
    tables = MysqlTables(mysql_database, leased=False).create()
    tables.add(b"a")
    tables.run(
        "CREATE TRIGGER no BEFORE DELETE ON jobs FOR EACH ROW SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'not today'"
    )
    between: list[str] = []
    roll_back = RowLockPin._roll_back  # pyright: ignore[reportPrivateUsage]

    def rolled_back(self: RowLockPin, session: MysqlSession) -> None:
        roll_back(self, session)
        if between:
            tables.run(between.pop())

    monkeypatch.setattr(RowLockPin, "_roll_back", rolled_back)
    async with open_link(tables.broker().queue(tables.table())) as link:
        (received,) = await link.receive(1)
        (verdict,) = await link.settle([settlement_for(received, Finish())])
        assert type(verdict) is NotApplied  # nobody came
        between.append("UPDATE jobs SET attempt = attempt + 1")
        (verdict,) = await link.settle([settlement_for(received, Finish())])
        assert type(verdict) is LeaseLost
        assert "the row could not be locked again" in str(verdict)
    assert tables.row()["attempt"] == 2


async def test_a_row_that_was_claimed_for_a_place_that_is_taken_still(
    mysql_database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """DESIGN 3.8: it is put back at once and uncounted, though others lock it for moments; so no try is spent."""
    tables = MysqlTables(mysql_database).create()
    tables.add(b"a", b"b")
    seen: list[tuple[bytes, int]] = []
    missed: list[Sequence[Token]] = []
    let_go = MysqlLease.let_go

    def let_go_at_last(self: MysqlLease, session: MysqlSession, tokens: Sequence[Token], *, counted: bool) -> set[int]:
        if not counted and len(missed) < 3:  # as if others had it locked
            missed.append(tokens)
            return set()
        return let_go(self, session, tokens, counted=counted)

    async def handler(delivery: Delivery[bytes]) -> None:
        seen.append((delivery.body, delivery.attempt))
        if delivery.body == b"a":
            cursor.execute("SELECT 1 FROM jobs WHERE id = 1 FOR UPDATE")  # so its verb is not applied now

    monkeypatch.setattr(MysqlLease, "let_go", let_go_at_last)
    queue = tables.broker().queue(tables.table())
    with connect(mysql_database, autocommit=False) as other, other.cursor() as cursor:
        async with open_runtime(Subscription(queue, handler, name="jobs")) as runtime:
            await until(lambda: len(missed) == 3)
            row = "SELECT attempt, locked_until FROM jobs WHERE id = 2"
            await until(lambda: tables.run(row) == [(1, None)])
            other.rollback()
            await until(lambda: runtime.ledger("jobs").acked == 2, 20)
    assert seen == [(b"a", 1), (b"b", 1)]
