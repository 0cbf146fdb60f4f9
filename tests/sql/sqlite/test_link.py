"""Claiming rows on SQLite: selection, order, polling and prefetching."""

from pathlib import Path
from typing import Any

import pytest
import trio

from links.abc import Link, Received
from links.errors import NotApplied
from links.sql import Lease, Table
from settlement.attempts import RETRY_HEADER
from settlement.sql import Delay, PutBack
from tests.support.sql_links import bodies, finish, open_link, settlement_for
from tests.support.sqlite_fixtures import TIMES, Database, Gate, seconds, stored
from tests.support.virtual_clock import VirtualClock
from tests.support.waiting import PATIENCE, until
from tests.support.wall_clock import now, since

pytestmark = pytest.mark.sqlite


@pytest.fixture
def gate(monkeypatch: pytest.MonkeyPatch) -> Gate:
    return Gate(monkeypatch)


# --- the claim


@pytest.mark.parametrize("times", TIMES)
async def test_the_claim_writes_expiry_and_attempt(times: str, tmp_path: Path) -> None:
    """The row stores the incremented attempt, and the delivery reports the previous value."""
    database = Database(tmp_path / "q.db", times).create()
    database.add(b"body")
    before, clock = now(), trio.current_time()
    async with open_link(database.broker().queue(database.table(), claim=Lease(30.0))) as link:
        (received,) = await link.receive(3)
        row = database.row()
        assert received.token == (1, row["locked_until"], 2)
    assert since(before, seconds(row["locked_until"]) - 30)
    assert (received.delivery.attempt, received.delivery.redelivery_count) == (1, 0)
    assert (received.delivery.id, received.delivery.source, received.delivery.key) == ("1", "jobs", None)
    assert received.expires is not None
    assert clock + 30 <= received.expires <= trio.current_time() + 30


async def test_a_null_attempt_counts_as_one(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db")
    database.run("CREATE TABLE jobs (id INTEGER PRIMARY KEY, p BLOB, attempt INTEGER, locked_until REAL)")
    database.run("INSERT INTO jobs (p) VALUES ('x')")
    table = Table("jobs", id="id", payload="p", attempt="attempt", locked_until="locked_until")
    async with open_link(database.broker().queue(table)) as link:
        (received,) = await link.receive(1)
        assert received.delivery.attempt == 1
        assert database.row()["attempt"] == 2


async def test_the_retry_header_is_used_without_an_attempt_column(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db", counts=False).create()
    database.run("INSERT INTO jobs (payload, headers) VALUES ('x', ?)", f'{{"{RETRY_HEADER}": "4"}}')
    async with open_link(database.broker().queue(database.table())) as link:
        (received,) = await link.receive(1)
    assert (received.delivery.attempt, received.delivery.redelivery_count) == (5, None)


@pytest.mark.parametrize("times", TIMES)
async def test_only_due_unleased_unfinished_rows_are_claimed(times: str, tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db", times, grouped=True, marks=True, retries="").create()
    past, future = stored(now() - 5, times), stored(now() + 500, times)
    for group, due, done, lease, payload in [
        ("mail", None, None, None, b"null is due"),
        ("mail", past, None, past, b"due, and its lease has passed"),
        ("mail", future, None, None, b"not due"),
        ("mail", past, past, None, b"finished"),
        ("mail", past, None, future, b"leased"),
        ("else", past, None, None, b"another group's"),
    ]:
        database.run(
            "INSERT INTO jobs (grp, retry_after, processed_at, locked_until, payload) VALUES (?, ?, ?, ?, ?)",
            group,
            due,
            done,
            lease,
            payload,
        )
    async with open_link(database.broker().queue(database.table(), group="mail")) as link:
        assert bodies(await link.receive(10)) == [b"null is due", b"due, and its lease has passed"]


async def test_rows_are_ordered_by_priority_then_retry_after_then_id(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db")
    database.run(
        "CREATE TABLE jobs (id INTEGER PRIMARY KEY, p BLOB, prio INTEGER NOT NULL, due REAL NOT NULL, lease REAL)"
    )
    for key, prio, due in [(1, 2, 1.0), (2, 1, 2.0), (3, 1, 1.0), (5, 1, 1.0), (4, 1, 1.0), (6, 0, 9.0)]:
        database.run("INSERT INTO jobs VALUES (?, ?, ?, ?, NULL)", key, b"%d" % key, prio, due)
    table = Table("jobs", id="id", payload="p", priority="prio", retry_after="due", locked_until="lease")
    async with open_link(database.broker().queue(table)) as link:
        assert bodies(await link.receive(4)) == [b"6", b"3", b"4", b"5"]
        assert bodies(await link.receive(4)) == [b"2", b"1"]


@pytest.mark.slow
async def test_two_brokers_never_get_the_same_row(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    database.add(*[b"%d" % number for number in range(200)])
    seen: list[list[bytes]] = [[], []]

    async def consume(found: list[bytes], nursery: trio.Nursery) -> None:
        async with open_link(database.broker(0.02).queue(database.table())) as link:
            while True:
                received = await link.receive(7)
                found += bodies(received)
                assert not any(await link.settle(finish(received)))
                if len(seen[0]) + len(seen[1]) >= 200:
                    nursery.cancel_scope.cancel()

    with trio.fail_after(PATIENCE):
        async with trio.open_nursery() as nursery:
            for found in seen:
                nursery.start_soon(consume, found, nursery)
    assert sorted(map(int, [*seen[0], *seen[1]])) == list(range(200))
    assert database.rows() == []


# --- polling and waking


async def test_an_empty_queue_is_polled(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    async with open_link(database.broker(poll_interval=0.05).queue(database.table())) as link:
        with trio.fail_after(20):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(trio.to_thread.run_sync, database.add, b"late")
                assert bodies(await link.receive(1)) == [b"late"]


async def test_publishing_through_the_same_broker_wakes_the_link(virtual_clock: VirtualClock, tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db", grouped=True).create()
    broker = database.broker(poll_interval=3600.0)
    async with open_link(broker.queue(database.table(), group="mail")) as link:
        with trio.move_on_after(0.1):
            await link.receive(1)
        with trio.fail_after(5):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(broker.publisher("mail").publish, b"now")
                assert bodies(await link.receive(1)) == [b"now"]


async def test_retried_and_delayed_rows_wake_the_link_when_due(virtual_clock: VirtualClock, tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    database.add(b"body")
    async with open_link(database.broker(poll_interval=3600.0).queue(database.table())) as link:
        with trio.fail_after(10):
            (first,) = await link.receive(2)
            await link.settle([settlement_for(first, PutBack(count=False))])
            (second,) = await link.receive(2)
            started = trio.current_time()
            await link.settle([settlement_for(second, Delay(0.2, count=False))])
            (third,) = await link.receive(2)
            assert trio.current_time() >= started + 0.2
    assert [each.delivery.attempt for each in (first, second, third)] == [1, 2, 3]


async def test_an_earlier_due_time_shortens_the_current_wait(virtual_clock: VirtualClock, tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    database.add(b"body")
    found: list[Received[Any]] = []

    async def receive(link: Link[bytes]) -> None:
        found.extend(await link.receive(1))

    async with open_link(database.broker(poll_interval=3600.0).queue(database.table())) as link:
        (first,) = await link.receive(2)
        with trio.fail_after(10):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(receive, link)
                await trio.sleep(0.1)
                await link.settle([settlement_for(first, Delay(0.1, count=False))])
    assert bodies(found) == [b"body"]


async def test_a_row_delayed_before_a_reconnect_wakes_the_next_link(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    database.add(b"body")
    queue = database.broker(poll_interval=3600.0).queue(database.table())
    async with open_link(queue) as link:
        assert await link.settle([settlement_for((await link.receive(2))[0], Delay(0.5, count=False))]) == [None]
    async with open_link(queue) as link:
        with trio.fail_after(20):
            assert bodies(await link.receive(2)) == [b"body"]


# --- prefetching


async def count_transactions(link: Link[bytes], gate: Gate, count: int, limit: int) -> int:
    """Receive and finish `count` rows, and return the number of transactions used."""
    gate.entered = 0
    done = 0
    while done < count:
        received = await link.receive(limit)
        assert not any(await link.settle(finish(received)))
        done += len(received)
    return gate.entered


@pytest.mark.parametrize("limit", [1, 5])
async def test_a_settlement_and_the_next_claim_share_a_transaction(limit: int, gate: Gate, tmp_path: Path) -> None:
    """Only the first claim needs a separate transaction."""
    database = Database(tmp_path / "q.db").create()
    database.add(*[b"%d" % number for number in range(20)])
    async with open_link(database.broker().queue(database.table())) as link:
        assert await count_transactions(link, gate, 20, limit) == 20 // limit + 1
    assert database.rows() == []


async def test_nothing_is_prefetched_after_a_partial_claim(tmp_path: Path) -> None:
    """The queue was empty, so the link waits for the next poll or wake-up."""
    database = Database(tmp_path / "q.db").create()
    database.add(b"0")
    async with open_link(database.broker().queue(database.table())) as link:
        received = await link.receive(2)
        database.add(b"1")
        await link.settle(finish(received))
        assert database.row()["locked_until"] is None


async def test_prefetching_fills_only_the_slots_that_settlements_freed(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    database.add(*[b"%d" % number for number in range(20)])
    async with open_link(database.broker().queue(database.table())) as link:
        received = await link.receive(6)
        await link.settle(finish(received[:2]))
        await link.settle(finish(received[2:3]))
        locked = [row for row in database.rows() if row["locked_until"] is not None]
        assert len(locked) == 6
        assert bodies(await link.receive(2)) == [b"6", b"7"]
        assert bodies(await link.receive(2)) == [b"8"]


async def test_stop_releases_prefetched_rows_and_restores_their_attempt(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    database.add(*[b"%d" % number for number in range(4)])
    async with open_link(database.broker().queue(database.table())) as link:
        received = await link.receive(2)
        await link.settle(finish(received))
        assert [row["attempt"] for row in database.rows()] == [2, 2]
        link.stop()
        await until(lambda: all(row["locked_until"] is None for row in database.rows()), within=30)
        assert [row["attempt"] for row in database.rows()] == [1, 1]


async def test_nothing_is_claimed_after_stop(virtual_clock: VirtualClock, tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    database.add(*[b"%d" % number for number in range(4)])
    async with open_link(database.broker(0.02).queue(database.table())) as link:
        received = await link.receive(2)
        link.stop()
        await link.settle(finish(received))
        with trio.move_on_after(0.1):
            await link.receive(2)
        assert [(row["attempt"], row["locked_until"]) for row in database.rows()] == [(1, None), (1, None)]


async def test_closing_releases_prefetched_rows(tmp_path: Path) -> None:
    """Their attempt is restored, but that of a started delivery stays counted."""
    database = Database(tmp_path / "q.db").create()
    database.add(*[b"%d" % number for number in range(3)])
    async with open_link(database.broker().queue(database.table())) as link:
        received = await link.receive(2)
        received[1].started = True
        await link.settle(finish(received[:1]))
    rows = [(row["id"], row["attempt"], row["locked_until"]) for row in database.rows()]
    assert rows == [(2, 2, None), (3, 1, None)]


async def test_a_stale_prefetched_row_is_claimed_again(virtual_clock: VirtualClock, tmp_path: Path) -> None:
    """A row needs three quarters of its lease left, so that the lease can be extended in time."""
    database = Database(tmp_path / "q.db").create()
    database.add(b"0", b"1")
    async with open_link(database.broker().queue(database.table(), claim=Lease(0.4))) as link:
        await link.settle(finish(await link.receive(1)))
        await trio.sleep(0.15)
        requested_at = trio.current_time()
        with trio.fail_after(5):
            (received,) = await link.receive(1)
        assert received.expires is not None
        assert received.expires >= requested_at + 0.4
        assert (received.delivery.body, received.delivery.attempt) == (b"1", 1)


async def test_a_partial_prefetch_wakes_a_waiting_receiver(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    database.add(b"0", b"1", b"2")
    found: list[bytes] = []

    async def receive(link: Link[bytes]) -> None:
        found.extend(bodies(await link.receive(1)))

    async with open_link(database.broker(poll_interval=3600.0).queue(database.table())) as link:
        received = await link.receive(2)
        with trio.fail_after(20):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(link.settle, finish(received))
                await trio.lowlevel.checkpoint()
                nursery.start_soon(receive, link)
    assert found == [b"2"]


async def test_a_failed_settlement_frees_no_slot_for_prefetching(tmp_path: Path) -> None:
    """Two of three settlements fail, so only one row is claimed."""
    database = Database(tmp_path / "q.db").create()
    database.add(*[b"%d" % number for number in range(9)])
    database.run("CREATE TRIGGER t BEFORE DELETE ON jobs WHEN OLD.id < 3 BEGIN SELECT RAISE(ABORT, 'no'); END")
    async with open_link(database.broker().queue(database.table())) as link:
        received = await link.receive(3)
        await link.settle(finish(received))
        assert [row["id"] for row in database.rows() if row["locked_until"] is not None] == [1, 2, 4]
        await link.settle(finish(received[:2]))
        assert [row["id"] for row in database.rows() if row["locked_until"] is not None] == [1, 2, 4]


async def test_a_failed_settlement_does_not_consume_a_wake_up(tmp_path: Path) -> None:
    """No claim ran, so the next free slot must be filled without waiting for a poll."""
    database = Database(tmp_path / "q.db").create()
    database.add(b"0", b"1", b"2")
    database.run("CREATE TRIGGER t BEFORE DELETE ON jobs WHEN OLD.id = 1 BEGIN SELECT RAISE(ABORT, 'no'); END")
    async with open_link(database.broker(poll_interval=3600.0).queue(database.table())) as link:
        kept, lost = await link.receive(2)
        (verdict,) = await link.settle(finish([kept]))
        assert isinstance(verdict, NotApplied)
        database.run("UPDATE jobs SET attempt = 9 WHERE id = 2")
        assert await link.extend([kept, lost]) == [lost]
        with trio.fail_after(20):
            assert bodies(await link.receive(1)) == [b"2"]
