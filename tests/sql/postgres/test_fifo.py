"""FIFO groups on PostgreSQL: the guard lock, connection loss and the cost of a claim."""

# ruff: noqa: S608 -- the SQL is built from test constants

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Any

import psycopg
import pytest
import trio
from links.sql.jobs import Passing
from links.sql.postgres.lease import PostgresLease
from links.sql.postgres.row_lock import PostgresRowLock, RowLockPin

from links.errors import LinkRefused
from links.sql.postgres import lease, row_lock
from links.sql.postgres.dialect import PostgresDialect
from links.sql.postgres.trio_connection import TrioConnection
from settlement import Ack
from settlement.ledger import FinalStatus
from settlement.sql import Lease, RowLock
from tests.faults.schedule import sized
from tests.support.fifo_tables import FifoTable, Losses, linked, nothing, some
from tests.support.sqlite_fixtures import order, until

pytestmark = [pytest.mark.postgres, pytest.mark.servers]

LIBRARY_SESSIONS = "FROM pg_stat_activity WHERE application_name = 'trio-settlement' AND datname = current_database()"
STRATEGIES = ("lease", "row lock")


@pytest.fixture
def fifo(request: pytest.FixtureRequest, database: str) -> FifoTable:
    return FifoTable.of(getattr(request, "param", "lease"), None, database)


@asynccontextmanager
async def claimer(fifo: FifoTable) -> AsyncGenerator[tuple[PostgresLease, TrioConnection], None]:
    """Yield a leased queue and a connection, so that a test can run one statement at a time."""
    connect = PostgresDialect(fifo.url).connect
    connection = await connect()
    try:
        prepared = PostgresLease(fifo.table(), "g", Lease(fifo.lease), subscription="test", connect=connect)
        await prepared.look(connection)
        yield prepared, connection
    finally:
        connection.finish()


def skip_nothing() -> Passing:
    return Passing({}, frozenset())


# --- two claimers, step by step


def pause_before_guard(prepared: PostgresLease, statements: str) -> None:
    """Make the claim wait for advisory lock 77 after it takes its snapshot and before it tries the guard."""
    texts = prepared.texts
    gate = "WITH gate AS MATERIALIZED (SELECT pg_advisory_lock_shared(77))"
    guard = texts.guard.removeprefix("SELECT ")
    if statements == "two":
        texts.guard = f"{gate} SELECT {guard} FROM gate"
        return
    key = guard[guard.index("pg_try") : guard.index("::text, true)")]
    texts.guard = "SELECT true"
    texts.claim = texts.claim.replace("WITH ", f"{gate}, held AS MATERIALIZED (SELECT {key} AS so FROM gate), ", 1)
    texts.claim = texts.claim.replace(prepared.texts.guarded, " AND (SELECT so FROM held)")


@pytest.mark.parametrize(("statements", "in_flight"), [("two", 1), ("one", 2)])
async def test_a_claim_takes_its_snapshot_after_the_guard(fifo: FifoTable, statements: str, in_flight: int) -> None:
    """If guard and claim were one statement, a stale snapshot would put two rows of a group in flight.

    While the second consumer waits, a row is inserted at the head and the first consumer claims it.
    """
    fifo.add(b"a", rank=1)
    found: list[Any] = []
    async with claimer(fifo) as (one, first), claimer(fifo) as (two, second):
        pause_before_guard(two, statements)
        with psycopg.connect(fifo.url, autocommit=True) as gate:
            gate.execute("SELECT pg_advisory_lock(77)")

            async def claim() -> None:
                found.extend(await two.claim(second, 1, skip_nothing()))

            async with trio.open_nursery() as nursery:
                nursery.start_soon(claim)
                await until(lambda: fifo.run("SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND NOT granted"))
                fifo.add(b"urgent", rank=0)
                (row,) = await one.claim(first, 1, skip_nothing())
                assert row[3] == b"urgent"
                gate.execute("SELECT pg_advisory_unlock(77)")
        assert fifo.run("SELECT count(*) FROM jobs WHERE locked_until > clock_timestamp()") == [(in_flight,)]
    assert [row[3] for row in found] == ([b"a"] if in_flight == 2 else [])


async def test_the_guard_is_scoped_to_its_transaction(fifo: FifoTable) -> None:
    """A claim that does not hold the guard finds nothing."""
    fifo.add(b"a")
    async with claimer(fifo) as (one, first), claimer(fifo) as (two, second):
        async with first.transaction():
            assert await one.rows(first, one.texts.guard, {"group": "g"}) == [(True,)]
            assert await two.rows(second, two.texts.guard, {"group": "g"}) == [(False,)]
            assert await two.rows(second, two.texts.guard, {"group": "h"}) == [(True,)]
            assert await two.claim(second, 1, skip_nothing()) == []
        values = {"group": "g", "lease": 1.0, "over": [], "held": [], "room": 1}
        assert await two.rows(second, two.texts.claim, values) == []
        assert [row[3] for row in await two.claim(second, 1, skip_nothing())] == [b"a"]


async def test_a_busy_guard_during_settlement_is_retried_without_a_poll(
    fifo: FifoTable, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The guard's holder saw a row in flight, so the queue would stall unless the settling consumer tried again."""
    monkeypatch.setattr(lease, "_PAUSES", (0.05,) * 200)
    fifo.add(b"a", b"b")
    queue = fifo.queue(poll_interval=3600.0)
    async with linked(queue) as link, claimer(fifo) as (other, connection):
        received = await some(link)
        async with trio.open_nursery() as nursery, connection.transaction():
            assert await other.rows(connection, other.texts.guard, {"group": "g"}) == [(True,)]
            nursery.start_soon(link.settle, [order(queue, received, Ack())])
            await until(lambda: fifo.left() == [b"b"])
        assert (await some(link)).delivery.body == b"b"


async def test_a_row_lock_claim_retries_a_busy_guard_without_a_poll(
    database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The guard's holder may have checked before the row existed."""
    monkeypatch.setattr(row_lock, "_BUSY", 3.0)  # The other transaction must end within this time.
    fifo = FifoTable.of("row lock", None, database)
    fifo.add(b"a")
    connect = PostgresDialect(fifo.url).connect
    prepared = PostgresRowLock(fifo.table(), "g", RowLock(), subscription="test", connect=connect)
    other = await connect()
    await prepared.look(other)
    holder = RowLockPin(prepared)
    found: list[Any] = []

    async def claim() -> None:
        found.extend(await holder.claim(skip_nothing(), 1))

    try:
        async with trio.open_nursery() as nursery, other.transaction():
            assert await prepared.rows(other, prepared.texts.guard, {"group": "g"}) == [(True,)]
            nursery.start_soon(claim)
            await until(lambda: fifo.run(f"SELECT 1 {LIBRARY_SESSIONS} AND query = 'ROLLBACK' AND state = 'idle'"))
        assert [row[3] for row in found] == [b"a"]
    finally:
        holder.close()
        other.finish()


async def test_a_row_with_an_uncommitted_renewal_counts_as_in_flight(fifo: FifoTable) -> None:
    """The lease appears expired to other sessions until the renewal commits."""
    fifo.add(b"a", rank=1)
    fifo.lease = 0.5
    async with claimer(fifo) as (one, first), claimer(fifo) as (two, second):
        ((key, token, count, *_),) = await one.claim(first, 1, skip_nothing())
        fifo.add(b"urgent", rank=0)
        one.claim_form = Lease(30.0)
        async with first.transaction():
            assert len(await one.extend(first, [(key, token, count)])) == 1
            await fifo.until_over()
            assert await two.claim(second, 1, skip_nothing()) == []
        assert await two.claim(second, 1, skip_nothing()) == []
        assert await one.let_go(first, [(key, *one_token(fifo))], counted=True) == {0}
        assert [row[3] for row in await two.claim(second, 1, skip_nothing())] == [b"urgent"]


def one_token(fifo: FifoTable) -> tuple[Any, ...]:
    ((until_, count),) = fifo.run("SELECT locked_until, attempt FROM jobs WHERE locked_until IS NOT NULL")
    return str(until_), count


# --- ordering


@pytest.mark.parametrize("fifo", ["row lock"], indirect=True)
async def test_connection_loss_preserves_the_order(fifo: FifoTable) -> None:
    """Another consumer receives the same row, with its attempt count unchanged."""
    fifo.add(b"a", b"b", rank=1)
    losses = Losses()
    async with linked(fifo.queue(), losses) as first:
        received = await some(first)
        async with linked(fifo.queue()) as second:
            fifo.add(b"c", rank=1)
            await nothing(second)
            first.stop()
            fifo.run(f"SELECT pg_terminate_backend(pid) {LIBRARY_SESSIONS} AND state = 'idle in transaction'")
            again = await some(second)
            await until(lambda: losses.reported == [(b"a", FinalStatus.UNSETTLED)])
            assert (again.delivery.body, again.delivery.attempt) == (b"a", received.delivery.attempt)


async def test_a_blank_padded_group_column_is_refused(fifo: FifoTable) -> None:
    """The guard is keyed by the group name. char(n) treats different names as equal, so a group could have two
    guards.
    """
    fifo.run("ALTER TABLE jobs ALTER grp TYPE char(9)")
    with pytest.raises(
        LinkRefused, match=r"column 'grp' \(group\) is bpchar, which can treat different names as equal"
    ):
        async with linked(fifo.queue()):
            pass


# --- what a claim reads


@pytest.mark.parametrize("analyzed", [False, True])
@pytest.mark.parametrize("fifo", STRATEGIES, indirect=True)
async def test_a_claim_reads_few_pages_of_a_large_table(fifo: FifoTable, analyzed: bool) -> None:
    count = sized(fast=33_000, full=33_000, long=110_000)
    rows = f"SELECT '', CASE WHEN n % 11 = 0 THEN 'g' ELSE 'g' || n % 50 END FROM generate_series(1, {count}) n"
    fifo.run(f"INSERT INTO jobs (payload, grp) {rows}")
    if analyzed:
        fifo.run("ANALYZE jobs")
    connect = PostgresDialect(fifo.url).connect
    connection = await connect()
    names: dict[str, Any] = {"subscription": "test", "connect": connect}
    prepared: PostgresLease | PostgresRowLock
    if fifo.leased:
        prepared = PostgresLease(fifo.table(), "g", Lease(30.0), **names)
    else:
        prepared = PostgresRowLock(fifo.table(), "g", RowLock(), **names)
    try:
        await prepared.look(connection)
        assert await pages_read(prepared, connection) < 40
        if isinstance(prepared, PostgresLease):
            (row,) = await prepared.claim(connection, 1, skip_nothing())
            fifo.run("INSERT INTO jobs (payload, grp, prio) SELECT '', 'g', -1 FROM generate_series(1, 10000)")
            assert await prepared.claim(connection, 1, skip_nothing()) == []
            assert await pages_read(prepared, connection) < 40
            assert await prepared.let_go(connection, [(row[0], row[1], row[2])], counted=False) == {0}
    finally:
        connection.finish()


async def pages_read(prepared: PostgresLease | PostgresRowLock, connection: TrioConnection) -> int:
    """Return the number of pages that a claim reads, and check that it uses no sequential scan."""
    values = {"group": "g", "lease": 1.0, "over": [], "held": [], "room": 1}
    async with connection.transaction(force_rollback=True):
        assert await prepared.rows(connection, prepared.texts.guard, values) == [(True,)]
        explain = f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {prepared.texts.claim}"
        (((plan,),),) = await prepared.rows(connection, explain, values)
    assert "Seq Scan" not in str(plan)
    return int(plan["Plan"]["Shared Hit Blocks"]) + int(plan["Plan"]["Shared Read Blocks"])
