"""Leases on SQLite: extension, cancellation and a locked database file."""

import sqlite3
import threading
from collections.abc import Awaitable, Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing

from links.errors import NotApplied, OperationFailed, SettlementUnknown
from links.sql import Lease, SqlQueue
from links.sql.model.timing import TIMING
from links.sql.sqlite import statements
from tests.support.sql_links import attached, bodies, finish, open_link
from tests.support.sqlite_fixtures import Database, Gate, WriteLockHolder
from tests.support.virtual_clock import VirtualClock
from tests.support.waiting import until
from tests.support.wall_clock import now, since

pytestmark = [pytest.mark.sqlite, pytest.mark.slow]


@pytest.fixture
def gate(monkeypatch: pytest.MonkeyPatch) -> Gate:
    return Gate(monkeypatch)


# --- the lease


async def test_an_extended_row_is_not_claimed_by_another_link(
    virtual_clock: VirtualClock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The test advances the wall clock, so the lease can be too long for a stall to end it."""
    database = Database(tmp_path / "q.db").create()
    database.add(b"body")
    real = statements.now
    queue = database.broker().queue(database.table(), claim=Lease(30.0))
    other = database.broker(0.02).queue(database.table())
    async with open_link(queue) as link, open_link(other) as rival:
        received = await link.receive(1)
        for ahead in range(20, 120, 20):
            monkeypatch.setattr(statements, "now", lambda ahead=ahead: real() + ahead * 1_000_000)
            with trio.move_on_after(0.1):
                raise AssertionError(bodies(await rival.receive(1)))
            assert await link.extend(received) == []
        assert await link.settle(finish(received)) == [None]


async def test_lease_deadlines_use_monotonic_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Tokens stay valid when the wall clock jumps by a day."""
    database = Database(tmp_path / "q.db").create()
    database.add(b"a")
    real = statements.now
    async with open_link(database.broker().queue(database.table(), claim=Lease(30.0))) as link:
        (received,) = await link.receive(1)
        for jump in (86_400, -86_400):
            monkeypatch.setattr(statements, "now", lambda jump=jump: real() + jump * 1_000_000)
            started, before = trio.current_time(), now()
            assert await link.extend([received]) == []
            assert received.expires is not None
            assert started + 30 <= received.expires <= trio.current_time() + 30
            assert since(before, received.token[1] - jump - 30)
        assert await link.settle(finish([received])) == [None]


async def test_a_settlement_waits_for_an_extension_in_flight(gate: Gate, tmp_path: Path) -> None:
    """The settlement must use the token that the extension wrote."""
    database = Database(tmp_path / "q.db").create()
    database.add(b"a")
    broker = database.broker()
    verdicts: list[Any] = []
    async with open_link(broker.queue(database.table())) as link:
        received = await link.receive(1)

        async def settle() -> None:
            verdicts.extend(await link.settle(finish(received)))

        gate.shut()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(broker.publisher("jobs").publish, b"b")
            await until(lambda: gate.entered)  # so the next two calls could share a transaction
            nursery.start_soon(link.extend, received)
            await trio.testing.wait_all_tasks_blocked()
            nursery.start_soon(settle)
            await trio.testing.wait_all_tasks_blocked()
            assert await link.extend(received) == []  # a row that is being settled is skipped
            gate.open()
    assert verdicts == [None]
    assert [row["payload"] for row in database.rows()] == [b"b"]


async def test_an_extension_cancelled_in_flight_still_updates_the_token(gate: Gate, tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    database.add(b"a")
    async with open_link(database.broker().queue(database.table())) as link:
        (received,) = await link.receive(1)
        expires = received.expires
        gate.shut()
        with trio.CancelScope() as scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(link.extend, [received])
                await until(lambda: gate.entered)
                scope.cancel()
        assert received.expires == expires
        gate.open()
        assert await link.settle(finish([received])) == [None]
    assert database.rows() == []


# --- cancellation


async def claim_and_cancel(queue: SqlQueue[bytes], gate: Gate) -> None:
    async with open_link(queue) as link:
        with trio.CancelScope() as scope:
            async with trio.open_nursery() as nursery:
                gate.shut()
                nursery.start_soon(link.receive, 2)
                await until(lambda: gate.entered)
                scope.cancel()
                gate.open()
        assert [(row["attempt"], row["locked_until"]) for row in link_rows(queue)] == [(1, None), (1, None)]


def link_rows(queue: SqlQueue[bytes]) -> list[dict[str, Any]]:
    return Database(Path(queue.broker.name.removeprefix("sqlite:///"))).rows()


async def test_a_claim_cancelled_in_flight_releases_its_rows(gate: Gate, tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    database.add(b"a", b"b")
    await claim_and_cancel(database.broker().queue(database.table()), gate)


async def test_a_claim_cancelled_before_it_starts_is_withdrawn(
    virtual_clock: VirtualClock, gate: Gate, tmp_path: Path
) -> None:
    """The claim is queued after another transaction and never reaches the database."""
    database = Database(tmp_path / "q.db").create()
    broker = database.broker()
    async with open_link(broker.queue(database.table())) as link:
        virtual_clock.stuck = gate.holds
        gate.shut()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(broker.publisher("jobs").publish, b"a")
            await until(lambda: gate.entered)
            with trio.move_on_after(0.05):
                await link.receive(2)
            gate.open()
        await until(database.rows)
        assert (database.row()["attempt"], database.row()["locked_until"]) == (1, None)


@pytest.mark.parametrize("delay", [0.0, 0.0002, 0.0005, 0.001, 0.002])
async def test_cancellation_at_any_moment_leaves_no_row_leased(delay: float, tmp_path: Path) -> None:
    """Rows that were never delivered keep their attempt count."""
    database = Database(tmp_path / "q.db").create()
    database.add(*[b"%d" % number for number in range(30)])
    broker = database.broker(0.01)
    delivered: dict[str, int] = {}
    finished = 0
    async with broker.connect():
        for _ in range(6):
            with trio.move_on_after(0.004 + delay):
                async with attached(broker.queue(database.table())) as link:
                    while True:
                        received = await link.receive(2)
                        for each in received:
                            each.started = True
                            delivered[each.delivery.id] = each.delivery.attempt
                        finished += (await link.settle(finish(received[:1]))).count(None)
            assert not [row for row in database.rows() if row["locked_until"] is not None]
    rows = database.rows()
    assert len(rows) == 30 - finished
    assert [row["attempt"] for row in rows] == [delivered.get(str(row["id"]), 0) + 1 for row in rows]


async def test_a_settlement_is_shielded(gate: Gate, tmp_path: Path) -> None:
    """A settlement that is cancelled during its transaction still returns its result."""
    database = Database(tmp_path / "q.db").create()
    database.add(b"a")
    verdicts: list[Any] = []
    async with open_link(database.broker().queue(database.table())) as link:
        received = await link.receive(1)
        gate.shut()

        async def settle() -> None:
            verdicts.extend(await link.settle(finish(received)))

        with trio.CancelScope() as scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(settle)
                await until(lambda: gate.entered)
                scope.cancel()
                threading.Timer(0.05, gate.open).start()
    assert verdicts == [None]
    assert database.rows() == []


async def test_cancelling_broker_and_link_together_releases_the_leases(tmp_path: Path) -> None:
    """The attempt stays counted only if a handler started."""
    database = Database(tmp_path / "q.db").create()
    database.add(b"a", b"b")
    with trio.CancelScope() as scope:
        async with open_link(database.broker().queue(database.table())) as link:
            received = await link.receive(2)
            received[0].started = True
            scope.cancel()
            await trio.sleep_forever()
    assert [(row["attempt"], row["locked_until"]) for row in database.rows()] == [(2, None), (1, None)]


async def test_the_connection_stays_open_until_its_links_have_closed(
    virtual_clock: VirtualClock, tmp_path: Path
) -> None:
    database = Database(tmp_path / "q.db").create()
    database.add(b"a")
    with trio.CancelScope() as scope:
        async with open_link(database.broker().queue(database.table())) as link:
            await link.receive(1)
            scope.cancel()
            with trio.CancelScope(shield=True):
                await trio.sleep(0.2)
    assert database.row()["locked_until"] is None


async def test_a_failed_release_on_close_logs_one_warning(
    virtual_clock: VirtualClock, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The file stays locked for the whole close timeout, so the leases are left to expire."""
    database = Database(tmp_path / "q.db").create()
    database.add(b"a", b"b")
    broker = database.broker()
    async with broker.connect(close_timeout=1.0):
        queue = broker.queue(database.table(), claim=Lease(2.0))
        with trio.fail_after(5):
            async with attached(queue, close_timeout=0.2) as link:
                await link.receive(2)
                lock_holder = WriteLockHolder(database)
                lock_holder.__enter__()
        assert [record.message for record in caplog.records] == [
            (
                "test: could not release 2 row(s) before closing; they will be redelivered at the latest when their "
                "leases expire, within 2 s"
            )
        ]
        lock_holder.__exit__()
    assert len(database.rows()) == 2


async def test_closing_interrupts_a_long_running_statement(tmp_path: Path) -> None:
    """The thread must not keep using a closed connection. The row is unchanged."""
    database = Database(tmp_path / "q.db").create()
    database.run(
        "CREATE TRIGGER slow BEFORE DELETE ON jobs BEGIN SELECT count(*) FROM "
        "(WITH RECURSIVE n(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM n WHERE x < 4000000000) SELECT x FROM n); END"
    )
    database.add(b"a")
    broker = database.broker()

    def is_locked() -> bool:
        with closing(sqlite3.connect(database.path, timeout=0)) as other:
            try:
                other.execute("BEGIN IMMEDIATE")
            except sqlite3.OperationalError:
                return True
        return False

    async def settle() -> None:
        (verdict,) = await link.settle(finish(received))
        assert isinstance(verdict, SettlementUnknown)

    async with broker.connect(close_timeout=0.05), attached(broker.queue(database.table()), close_timeout=0.05) as link:
        received = await link.receive(1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(settle)
            await until(is_locked)
            nursery.cancel_scope.cancel()
    await until(lambda: not is_locked())
    database.run("INSERT INTO dead (payload) VALUES ('the lock is free')")
    assert database.row()["payload"] == b"a"


async def test_a_settlement_that_times_out_is_unknown(virtual_clock: VirtualClock, gate: Gate, tmp_path: Path) -> None:
    """The link waits for the longest time that a statement may take, and still processes the thread's late result."""
    database = Database(tmp_path / "q.db").create()
    database.add(b"a", b"b")
    broker = database.broker()
    queue = broker.queue(database.table(), claim=Lease(1.0))
    async with broker.connect(), attached(queue, close_timeout=0.2) as link:
        received = await link.receive(1)
        virtual_clock.stuck = gate.holds
        gate.shut()
        (verdict,) = await link.settle(finish(received))
        assert isinstance(verdict, SettlementUnknown)
        gate.open()
        (following,) = await link.receive(1)
        assert following.delivery.body == b"b"
        assert await link.settle(finish([following])) == [None]
        database.add(b"c")
    assert [(row["payload"], row["locked_until"]) for row in database.rows()] == [(b"c", None)]


# --- a locked file


async def test_stop_withdraws_a_claim_that_is_waiting_for_the_lock(virtual_clock: VirtualClock, tmp_path: Path) -> None:
    """The claim either never starts or is released. `receive` blocks until it is cancelled."""
    database = Database(tmp_path / "q.db").create()
    database.add(b"a")
    async with open_link(database.broker().queue(database.table())) as link:
        with trio.move_on_after(0.5) as scope:
            async with trio.open_nursery() as nursery:
                with WriteLockHolder(database):
                    nursery.start_soon(link.receive, 1)
                    await trio.sleep(0.15)
                    link.stop()
                await trio.sleep_forever()
        assert scope.cancelled_caught
        await until(lambda: database.row()["locked_until"] is None)
        assert (database.row()["attempt"], database.row()["locked_until"]) == (1, None)


@pytest.mark.parametrize("method", ["receive", "extend", "settle", "give_back"])
async def test_operations_wait_for_a_locked_file(virtual_clock: VirtualClock, method: str, tmp_path: Path) -> None:
    """The caller never sees SQLite's "database is locked" error."""
    database = Database(tmp_path / "q.db").create()
    database.add(b"a", b"b")
    results: list[Any] = []
    async with open_link(database.broker().queue(database.table())) as link:
        received = await link.receive(1)
        calls: dict[str, Callable[[], Awaitable[Any]]] = {
            "receive": lambda: link.receive(1),
            "extend": lambda: link.extend(received),
            "settle": lambda: link.settle(finish(received)),
            "give_back": lambda: link.give_back(received),
        }

        async def call() -> None:
            results.append(await calls[method]())

        with trio.fail_after(10):
            async with trio.open_nursery() as nursery:
                with WriteLockHolder(database):
                    nursery.start_soon(call)
                    await trio.sleep(0.3)
                    assert results == []
                    assert database.rows()[0]["locked_until"] == received[0].token[1]
        expected = {"extend": [], "settle": [None], "give_back": None}
        assert bodies(results[0]) == [b"b"] if method == "receive" else results[0] == expected[method]


async def test_a_lock_timeout_fails_the_operation_but_not_the_link(
    virtual_clock: VirtualClock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(TIMING, "locked_database", 0.3)
    database = Database(tmp_path / "q.db").create()
    database.add(b"a", b"b")
    broker = database.broker()
    async with broker.connect(), attached(broker.queue(database.table()), close_timeout=1.0) as link:
        received = await link.receive(1)
        with WriteLockHolder(database):
            for call in (link.receive(1), link.extend(received)):
                with pytest.raises(OperationFailed, match="another connection has kept the database locked") as caught:
                    await call
                assert "database is locked" not in repr(caught.getrepr())
            (verdict,) = await link.settle(finish(received))
            assert isinstance(verdict, NotApplied)
            assert "database is locked" not in str(verdict)
        assert [row["id"] for row in database.rows()] == [1, 2]
        with trio.fail_after(5):
            others = await link.receive(2)
        assert bodies(others) == [b"b"]
        assert await link.settle(finish([*received, *others])) == [None, None]
