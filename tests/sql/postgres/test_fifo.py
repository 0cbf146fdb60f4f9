"""FIFO groups on PostgreSQL: the guard lock, connection loss and the cost of a claim."""

# ruff: noqa: S608 -- the SQL is built from test constants

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from typing import Any

import psycopg
import pytest
import trio

from links.errors import LinkRefused
from links.sql.consuming.claims import ClaimRequest
from links.sql.locks.row_locks import RowLockClaim
from links.sql.model.timing import TIMING
from links.sql.postgres.claims import PostgresLeases
from links.sql.postgres.session import PostgresSession
from settlement import Ack
from settlement.ledger import FinalStatus
from settlement.sql import Delay, Lease, RowLock
from tests.faults.schedule import sized
from tests.sql.postgres.internals import open_store
from tests.support.fifo_tables import FifoTable, Losses, linked, nothing, some
from tests.support.sql_links import order
from tests.support.waiting import until

pytestmark = [pytest.mark.postgres, pytest.mark.servers]

LIBRARY_SESSIONS = "FROM pg_stat_activity WHERE application_name = 'trio-settlement' AND datname = current_database()"
STRATEGIES = ("lease", "row lock")
PARAMETERS = {"group": "g", "lease": 1.0, "skip": [], "held": [], "limit": 1}


@pytest.fixture
def fifo(request: pytest.FixtureRequest, database: str) -> FifoTable:
    return FifoTable.of(getattr(request, "param", "lease"), None, database)


def claimer(fifo: FifoTable) -> AbstractAsyncContextManager[tuple[Any, PostgresSession]]:
    return open_store(fifo.url, fifo.table(), Lease(fifo.lease) if fifo.leased else RowLock(), "g")


async def try_guard(store: Any, session: PostgresSession, group: str = "g") -> bool:
    return (await session.execute(store.queue.statements.guard, {"group": group})).value


# --- two claimers, step by step


def pause_before_guard(store: PostgresLeases, statements: str) -> None:
    """Make the claim wait for advisory lock 77 after it takes its snapshot and before it tries the guard."""
    sql = store.queue.statements
    gate = "WITH gate AS MATERIALIZED (SELECT pg_advisory_lock_shared(77))"
    guard = sql.guard.removeprefix("SELECT ")
    if statements == "two":
        sql.guard = f"{gate} SELECT {guard} FROM gate"
        return
    key = guard[guard.index("pg_try") : guard.index("::text, true)")]
    sql.guard = "SELECT true"
    sql.claim = sql.claim.replace("WITH ", f"{gate}, held AS MATERIALIZED (SELECT {key} AS so FROM gate), ", 1)
    sql.claim = sql.claim.replace(sql.guarded, "(SELECT so FROM held)")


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
                found.extend(await two.claim(second, ClaimRequest(1)))

            async with trio.open_nursery() as nursery:
                nursery.start_soon(claim)
                await until(lambda: fifo.run("SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND NOT granted"))
                fifo.add(b"urgent", rank=0)
                (row,) = await one.claim(first, ClaimRequest(1))
                assert row.payload == b"urgent"
                gate.execute("SELECT pg_advisory_unlock(77)")
        assert fifo.run("SELECT count(*) FROM jobs WHERE locked_until > clock_timestamp()") == [(in_flight,)]
    assert [row.payload for row in found] == ([b"a"] if in_flight == 2 else [])


async def test_the_guard_is_scoped_to_its_transaction(fifo: FifoTable) -> None:
    """A claim that does not hold the guard finds nothing."""
    fifo.add(b"a")
    async with claimer(fifo) as (one, first), claimer(fifo) as (two, second):
        async with first.atomic():
            assert await try_guard(one, first, "g")
            assert not await try_guard(two, second, "g")
            assert await try_guard(two, second, "h")
            assert await two.claim(second, ClaimRequest(1)) is None
        assert (await second.execute(two.queue.statements.claim, PARAMETERS)).rows == []
        assert [row.payload for row in await two.claim(second, ClaimRequest(1))] == [b"a"]


async def test_a_busy_guard_during_settlement_is_retried_without_a_poll(
    fifo: FifoTable, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The guard's holder saw a row in flight, so the queue would stall unless the settling consumer tried again."""
    monkeypatch.setattr(TIMING, "fifo_guard", (0.05,) * 200)
    fifo.add(b"a", b"b")
    queue = fifo.queue(poll_interval=3600.0)
    async with linked(queue) as link, claimer(fifo) as (other, connection):
        received = await some(link)
        async with trio.open_nursery() as nursery, connection.atomic():
            assert await try_guard(other, connection, "g")
            nursery.start_soon(link.settle, [order(queue, received, Ack())])
            await until(lambda: fifo.left() == [b"b"], within=30)
        assert (await some(link)).delivery.body == b"b"


async def test_a_row_lock_claim_retries_a_busy_guard_without_a_poll(
    database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The guard's holder may have checked before the row existed."""
    fifo = FifoTable.of("row lock", None, database)
    fifo.add(b"a")
    found: list[Any] = []
    async with claimer(fifo) as (store, session), claimer(fifo) as (_, other):

        async def claim() -> None:
            found.extend((await RowLockClaim(session, store).claim(ClaimRequest(1))).rows)

        paused, released = trio.Event(), trio.Event()

        async def pause(_: float) -> None:
            paused.set()
            await released.wait()

        monkeypatch.setattr(session, "sleep", pause)
        with trio.fail_after(30):
            async with trio.open_nursery() as nursery:
                async with other.atomic():
                    assert await try_guard(store, other)
                    nursery.start_soon(claim)
                    await paused.wait()
                released.set()
    assert [row.payload for row in found] == [b"a"]


async def test_a_row_with_an_uncommitted_renewal_counts_as_in_flight(fifo: FifoTable) -> None:
    """The lease appears expired to other sessions until the renewal commits."""
    fifo.add(b"a", rank=1)
    fifo.lease = 0.5
    async with claimer(fifo) as (one, first), claimer(fifo) as (two, second):
        (row,) = await one.claim(first, ClaimRequest(1))
        fifo.add(b"urgent", rank=0)
        one.duration = 30.0
        async with first.atomic():
            (token,) = (await one.extend(first, [row.token])).values()
            await fifo.until_over()
            assert await two.claim(second, ClaimRequest(1)) == []
        assert await two.claim(second, ClaimRequest(1)) == []
        assert [*await one.settle(first, [Delay(0, count=False, refund=True)], [token])] == [0]
        assert [row.payload for row in await two.claim(second, ClaimRequest(1))] == [b"urgent"]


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
    async with claimer(fifo) as (store, session):
        assert await pages_read(store, session) < 40
        if fifo.leased:
            (row,) = await store.claim(session, ClaimRequest(1))
            fifo.run("INSERT INTO jobs (payload, grp, prio) SELECT '', 'g', -1 FROM generate_series(1, 10000)")
            assert await store.claim(session, ClaimRequest(1)) == []
            assert await pages_read(store, session) < 40
            assert [*await store.settle(session, [Delay(0, count=False, refund=True)], [row.token])] == [0]


async def pages_read(store: Any, session: PostgresSession) -> int:
    """Return the number of pages that a claim reads, and check that it uses no sequential scan."""
    statements = store.queue.statements
    claim = statements.claim if statements.locked_until else statements.lock_next
    async with session.atomic(discard=True):
        assert await try_guard(store, session)
        (plan,) = (await session.execute(f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {claim}", PARAMETERS)).value
    assert "Seq Scan" not in str(plan)
    return int(plan["Plan"]["Shared Hit Blocks"]) + int(plan["Plan"]["Shared Read Blocks"])
