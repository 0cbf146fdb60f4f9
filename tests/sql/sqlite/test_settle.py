"""The effect of each settlement on a SQLite row, checked column by column for all three time types."""

import sqlite3
from pathlib import Path
from typing import Any

import pytest
import trio

from links.abc import Settlement
from links.errors import LeaseLost, NotApplied
from links.sql import Lease, SqlBroker, Table
from links.sql.sqlite import times
from settlement import Ack, DeadLetter, Drop, Policy, Retry, RetryAfter
from settlement.attempts import RETRY_HEADER
from settlement.policy import Ending
from settlement.sql import Delay, Finish, MoveToGroup, MoveToTable, PutBack
from tests.support.sqlite_fixtures import (
    TIMES,
    Database,
    attached,
    bodies,
    now,
    open_link,
    order,
    seconds,
    settlement_for,
    since,
    stored,
    until,
)
from tests.support.virtual_clock import VirtualClock

pytestmark = pytest.mark.sqlite

FRESH = {"id": 1, "payload": b"body", "headers": None, "lane": None, "retry_after": 0, "locked_until": None}
"""The row as it was inserted, without the columns that only some tables have."""


def fresh(database: Database, **changes: Any) -> dict[str, Any]:
    row = {**FRESH, "retry_after": "1970-01-01T00:00:00.000000Z" if database.times == "TEXT" else 0}
    if database.counts:
        row["attempt"] = 1
    if database.grouped:
        row["grp"] = "mail"
    if database.marks:
        row["processed_at"] = None
    return row | changes


async def settle(database: Database, outcome: Ending, policy: Policy | None = None) -> float:
    """Insert, claim and settle one row. Return the time just before the claim."""
    group = "mail" if database.grouped else None
    database.add(b"body", group=group)
    queue = database.broker().queue(database.table(), group=group, claim=Lease(30.0))
    before = now()
    async with open_link(queue) as link:
        (received,) = await link.receive(1)
        assert await link.settle([order(queue, received, outcome, policy)]) == [None]
    return before


def bodies_of(database: Database, table: str) -> list[bytes]:
    return [body for (body,) in database.run(f"SELECT payload FROM {table}")]  # noqa: S608


# --- outcomes


@pytest.mark.parametrize("times", TIMES)
@pytest.mark.parametrize("outcome", [Ack(), Drop("a poison message leaves")])
async def test_finish_marks_the_row(outcome: Ending, times: str, tmp_path: Path) -> None:
    """`Ack` and `Drop` set `processed_at`, clear the lease and change nothing else."""
    database = Database(tmp_path / "q.db", times, marks=True).create()
    before = await settle(database, outcome)
    row = database.row()
    assert since(before, seconds(row["processed_at"]))
    assert row == fresh(database, attempt=2, processed_at=row["processed_at"])
    assert type(row["processed_at"]) is {"REAL": float, "INTEGER": int, "TEXT": str}[times]


@pytest.mark.parametrize("outcome", [Ack(), Drop()])
async def test_finish_deletes_the_row_without_a_processed_at_column(outcome: Ending, tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    await settle(database, outcome)
    assert database.rows() == []


@pytest.mark.parametrize("times", TIMES)
@pytest.mark.parametrize("counts", [True, False], ids=["attempt", "no attempt"])
async def test_retry_frees_the_row(counts: bool, times: str, tmp_path: Path) -> None:
    """The claim has already counted the attempt, and `retry_after` is unchanged."""
    database = Database(tmp_path / "q.db", times, counts=counts, grouped=True, marks=True).create()
    await settle(database, Retry())
    assert database.row() == fresh(database, **({"attempt": 2} if counts else {}))


@pytest.mark.parametrize("times", TIMES)
@pytest.mark.parametrize("counts", [True, False], ids=["attempt", "no attempt"])
async def test_retry_after_sets_the_due_time(counts: bool, times: str, tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db", times, counts=counts).create()
    before = await settle(database, RetryAfter(90.5))
    row = database.row()
    assert since(before, seconds(row["retry_after"]) - 90.5)
    assert row == fresh(database, retry_after=row["retry_after"], **({"attempt": 2} if counts else {}))


async def test_retry_after_without_its_column_is_a_retry(tmp_path: Path) -> None:
    """The delay cannot be stored, so the row is released immediately and the plan carries a notice."""
    database = Database(tmp_path / "q.db").create()
    database.add(b"body")
    queue = database.broker().queue(database.table(retry_after=None))
    async with open_link(queue) as link:
        (received,) = await link.receive(1)
        settlement = order(queue, received, RetryAfter(90))
        assert settlement.plan.notice is not None
        assert await link.settle([settlement]) == [None]
    assert database.row() == fresh(database, attempt=2)


@pytest.mark.parametrize("times", TIMES)
async def test_retry_limit_moves_the_row_to_a_group(times: str, tmp_path: Path) -> None:
    """Each claim increments the attempt, so the column is 4 after three attempts."""
    database = Database(tmp_path / "q.db", times, grouped=True, marks=True).create()
    database.add(b"body", group="mail")
    queue = database.broker().queue(database.table(), group="mail")
    policy = Policy(max_attempts=3, dead_letter="dead mail")
    attempts = []
    async with open_link(queue) as link:
        for _ in range(3):
            (received,) = await link.receive(1)
            attempts.append(received.delivery.attempt)
            assert await link.settle([order(queue, received, Retry(), policy)]) == [None]
    assert attempts == [1, 2, 3]
    assert database.row() == fresh(database, attempt=4, grp="dead mail")


@pytest.mark.parametrize("times", TIMES)
@pytest.mark.parametrize("marks", [True, False], ids=["marks", "deletes"])
async def test_retry_limit_moves_the_row_to_a_table(marks: bool, times: str, tmp_path: Path) -> None:
    """The row keeps its values, has no lease and is not marked as finished."""
    database = Database(tmp_path / "q.db", times, marks=marks).create()
    database.run(
        "INSERT INTO jobs (payload, headers, lane, retry_after, attempt) VALUES (?, ?, ?, ?, 3)",
        *(b"body", '{"a": "b"}', "k", stored(1_000_000_000.25, times)),
    )
    queue = database.broker().queue(database.table())
    async with open_link(queue) as link:
        (received,) = await link.receive(1)
        policy = Policy(max_attempts=3, dead_letter="dead")
        assert received.delivery.attempt == 3
        assert await link.settle([order(queue, received, RetryAfter(5), policy)]) == [None]
    assert database.rows() == []
    assert database.row("dead") == fresh(
        database, headers='{"a": "b"}', lane="k", retry_after=stored(1_000_000_000.25, times), attempt=4
    )


async def test_dead_letter_moves_the_row_before_the_retry_limit(tmp_path: Path) -> None:
    """The destination may be qualified with a schema."""
    database = Database(tmp_path / "q.db").create()
    await settle(database, DeadLetter(), Policy(max_attempts=9, dead_letter="main.dead"))
    assert (database.rows(), database.row("dead")["attempt"]) == ([], 2)


@pytest.mark.parametrize("times", TIMES)
async def test_closing_releases_an_unsettled_row(times: str, tmp_path: Path) -> None:
    """The attempt stays counted because a handler started."""
    database = Database(tmp_path / "q.db", times, marks=True).create()
    database.add(b"body")
    async with open_link(database.broker().queue(database.table())) as link:
        (received,) = await link.receive(1)
        received.started = True
        assert database.row()["locked_until"] is not None
    assert database.row() == fresh(database, attempt=2)


async def test_a_generated_column_is_not_copied(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    for table in ("jobs", "dead"):
        database.run(f"ALTER TABLE {table} ADD COLUMN size INTEGER GENERATED ALWAYS AS (length(payload)) VIRTUAL")
    await settle(database, DeadLetter(), Policy(max_attempts=9, dead_letter="dead"))
    assert database.row("dead")["size"] == 4


# --- the token


ACTIONS = [Finish(), PutBack(count=False), Delay(5.0, count=False), MoveToTable("dead")]


@pytest.mark.parametrize("times", TIMES)
@pytest.mark.parametrize("action", ACTIONS, ids=str)
@pytest.mark.parametrize("counts", [True, False], ids=["attempt", "no attempt"])
async def test_a_stale_token_changes_nothing(
    virtual_clock: VirtualClock, action: Any, times: str, counts: bool, tmp_path: Path
) -> None:
    """The lease has expired, and another link has claimed the row."""
    database = Database(tmp_path / "q.db", times, counts=counts).create()
    database.add(b"body")
    early, late = database.broker(), database.broker()
    first = early.queue(database.table(), claim=Lease(0.05))
    second = late.queue(database.table(), claim=Lease(30.0))
    async with open_link(first) as link, open_link(second) as other:
        (lost,) = await link.receive(1)
        with trio.fail_after(20):
            (kept,) = await other.receive(1)
        before = database.row()
        (verdict,) = await link.settle([settlement_for(lost, action)])
        assert isinstance(verdict, LeaseLost)
        assert (database.row(), database.rows("dead")) == (before, [])
        assert kept.delivery.attempt == (2 if counts else 1)
        assert await other.settle([settlement_for(kept, Finish())]) == [None]
    assert database.rows() == []


async def test_a_stale_token_cannot_move_a_row_to_a_group(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db", grouped=True).create()
    database.add(b"body", group="mail")
    async with open_link(database.broker().queue(database.table(), group="mail")) as link:
        (received,) = await link.receive(1)
        database.run("UPDATE jobs SET attempt = attempt + 1")
        before = database.row()
        (verdict,) = await link.settle([settlement_for(received, MoveToGroup("dead"))])
        assert isinstance(verdict, LeaseLost)
        assert database.row() == before


async def test_an_expired_lease_can_be_settled_until_the_row_is_reclaimed(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    database.add(b"body")
    async with open_link(database.broker().queue(database.table(), claim=Lease(0.02))) as link:
        (received,) = await link.receive(1)
        await until(lambda: now() > received.token[1])
        assert await link.settle([settlement_for(received, Finish())]) == [None]
    assert database.rows() == []


async def test_successive_claims_have_different_tokens(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This holds even if the clock does not advance between claims."""
    database = Database(tmp_path / "q.db", counts=False).create()
    database.add(b"body")
    queue = database.broker().queue(database.table())
    tokens = set()
    noon = times.now()
    monkeypatch.setattr(times, "now", lambda: noon)
    async with open_link(queue) as link:
        for _ in range(20):
            (received,) = await link.receive(1)
            tokens.add(received.token)
            assert await link.settle([settlement_for(received, PutBack(count=False))]) == [None]
    assert len(tokens) == 20


async def test_the_error_names_action_row_queue_and_table(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    database.add(b"body")
    async with open_link(database.broker().queue(database.table())) as link:
        (received,) = await link.receive(1)
        database.run("DELETE FROM jobs")
        (verdict,) = await link.settle([settlement_for(received, Finish())])
    assert "Finish of row 1 of 'jobs', table 'jobs'" in str(verdict)


# --- a settlement that fails


async def test_a_failed_settlement_does_not_affect_other_rows(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    database.run("CREATE UNIQUE INDEX once ON dead (lane)")
    database.run("INSERT INTO dead (id, lane) VALUES (99, 'taken')")
    for lane in ("a", "taken", "b"):
        database.run("INSERT INTO jobs (payload, lane) VALUES ('x', ?)", lane)
    async with open_link(database.broker().queue(database.table())) as link:
        received = await link.receive(3)
        verdicts = await link.settle([settlement_for(each, MoveToTable("dead")) for each in received])
        assert [type(verdict) for verdict in verdicts] == [type(None), NotApplied, type(None)]
        assert isinstance(verdicts[1], NotApplied)
        assert isinstance(verdicts[1].__cause__, sqlite3.IntegrityError)
        assert database.row()["locked_until"] == received[1].token[1]
    assert [row["lane"] for row in database.rows("dead")] == ["a", "b", "taken"]
    assert (database.row()["lane"], database.row()["attempt"]) == ("taken", 2)


async def test_a_failed_settlement_can_be_retried(virtual_clock: VirtualClock, tmp_path: Path) -> None:
    """Meanwhile the row stays leased and is not redelivered, and later rows are delivered."""
    database = Database(tmp_path / "q.db").create()
    database.add(b"bad", b"good")
    async with open_link(database.broker().queue(database.table(), claim=Lease(0.6))) as link:
        (bad,) = await link.receive(1)
        (verdict,) = await link.settle([settlement_for(bad, MoveToTable("nowhere"))])
        assert isinstance(verdict, NotApplied)
        assert bodies(await link.receive(5)) == [b"good"]
        for _ in range(4):
            await trio.sleep(0.2)
            assert await link.extend([bad]) == []
        with trio.move_on_after(0.3):
            raise AssertionError(await link.receive(5))
        database.run("CREATE TABLE nowhere AS SELECT * FROM dead")
        assert await link.settle([settlement_for(bad, MoveToTable("nowhere"))]) == [None]
    assert bodies_of(database, "nowhere") == [b"bad"]


async def test_bulk_finish_reports_only_the_lost_row(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    database.add(b"a", b"lost", b"b")
    async with open_link(database.broker().queue(database.table())) as link:
        received = await link.receive(3)
        database.run("UPDATE jobs SET locked_until = locked_until + 1 WHERE payload = ?", b"lost")
        verdicts = await link.settle([settlement_for(each, Finish()) for each in received])
        assert [type(verdict) for verdict in verdicts] == [type(None), LeaseLost, type(None)]
    assert [row["payload"] for row in database.rows()] == [b"lost"]


async def test_bulk_finish_keeps_the_leases_of_rejected_rows(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db", marks=True).create()
    database.run("CREATE UNIQUE INDEX one_a_time ON jobs (processed_at)")
    database.add(b"a", b"b", b"c")
    async with open_link(database.broker().queue(database.table())) as link:
        received = await link.receive(3)
        verdicts = await link.settle([settlement_for(each, Finish()) for each in received])
        assert [type(verdict) for verdict in verdicts] == [type(None), NotApplied, NotApplied]
        held = [(row["processed_at"] is None, row["locked_until"]) for row in database.rows()]
        assert held == [(False, None), (True, received[1].token[1]), (True, received[2].token[1])]


async def test_a_rollback_by_a_trigger_does_not_affect_other_rows(tmp_path: Path) -> None:
    """The statement that caused the rollback is retried in a separate transaction."""
    database = Database(tmp_path / "q.db").create()
    database.run(
        "CREATE TRIGGER veto BEFORE DELETE ON jobs WHEN old.payload = 'no' BEGIN SELECT RAISE(ROLLBACK, 'veto'); END"
    )
    for payload in ("yes", "no", "also"):
        database.run("INSERT INTO jobs (payload) VALUES (?)", payload)
    async with open_link(database.broker().queue(database.table())) as link:
        received = await link.receive(3)
        verdicts = await link.settle([settlement_for(each, Finish()) for each in received])
        assert [verdict is None for verdict in verdicts] == [True, False, True]
        assert "veto" in str(verdicts[1])
    assert database.row()["payload"] == "no"


async def test_a_move_is_atomic(tmp_path: Path) -> None:
    """The copy is rolled back if the original cannot be deleted."""
    database = Database(tmp_path / "q.db").create()
    database.run("CREATE TRIGGER keep BEFORE DELETE ON jobs BEGIN SELECT RAISE(ABORT, 'kept'); END")
    database.add(b"a")
    async with open_link(database.broker().queue(database.table())) as link:
        (verdict,) = await link.settle([settlement_for(each, MoveToTable("dead")) for each in await link.receive(1)])
        assert isinstance(verdict, NotApplied)
    assert (database.row()["payload"], database.rows("dead")) == (b"a", [])


async def test_nothing_to_settle(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    async with open_link(database.broker().queue(database.table())) as link:
        nothing: list[Settlement] = []
        assert await link.settle(nothing) == []


# --- malformed and unusual rows


async def test_a_null_payload_or_invalid_headers_make_a_row_unreadable(tmp_path: Path) -> None:
    """The attempt is still read, and the row can be finished."""
    database = Database(tmp_path / "q.db").create()
    database.run("INSERT INTO jobs (payload, attempt) VALUES (NULL, 2)")
    database.run("INSERT INTO jobs (payload, headers) VALUES ('x', '[broken')")
    async with open_link(database.broker().queue(database.table()), Policy(on_undecodable=Drop())) as link:
        null, headers = await link.receive(2)
        assert isinstance(null.unreadable, ValueError)
        assert isinstance(headers.unreadable, ValueError)
        assert (null.delivery.attempt, null.delivery.body, headers.delivery.body) == (2, b"", b"x")
        assert await link.settle([settlement_for(null, Finish()), settlement_for(headers, Finish())]) == [None, None]
    assert database.rows() == []


@pytest.mark.parametrize("odd", ["5", "0", "0.5", "'7'", "'[1]'", "x'ff'", "'" + "[" * 100_000 + "'"])
async def test_an_unreadable_row_does_not_affect_other_rows(odd: str, tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db")
    database.run("CREATE TABLE jobs (id INTEGER PRIMARY KEY, payload BLOB, headers JSON, locked_until REAL)")
    for headers in ("NULL", odd, "NULL"):
        database.run(f"INSERT INTO jobs (payload, headers) VALUES ('p', {headers})")  # noqa: S608
    table = Table("jobs", id="id", payload="payload", headers="headers", locked_until="locked_until")
    async with open_link(database.broker().queue(table), Policy(on_undecodable=Drop())) as link:
        received = await link.receive(3)
        assert [each.unreadable is None for each in received] == [True, False, True]
        assert await link.settle([settlement_for(each, Finish()) for each in received]) == [None] * 3
    assert database.rows() == []


@pytest.mark.parametrize("row_mode", [False, True])
async def test_a_non_integer_attempt_makes_a_row_unreadable(row_mode: bool, tmp_path: Path) -> None:
    """The attempt is then taken from the retry header, and the row can be settled."""
    database = Database(tmp_path / "q.db").create()
    for attempt in (1, 1.5, 1e400):
        database.run(
            "INSERT INTO jobs (payload, headers, attempt) VALUES ('x', ?, ?)", f'{{"{RETRY_HEADER}": "4"}}', attempt
        )
    table: Table[Any] = database.table()
    if row_mode:
        table = Table("jobs", id="id", headers="headers", attempt="attempt", locked_until="locked_until")
    async with open_link(database.broker().queue(table)) as link:
        received = await link.receive(3)
        assert [each.unreadable is None for each in received] == [True, False, False]
        assert [each.delivery.attempt for each in received] == [1, 5, 5]
        assert await link.settle([settlement_for(each, Finish()) for each in received]) == [None] * 3
    assert database.rows() == []


async def test_ids_of_mixed_types_can_be_settled(tmp_path: Path) -> None:
    """One id column holds a number, text, a BLOB and invalid UTF-8."""
    database = Database(tmp_path / "q.db")
    database.run("CREATE TABLE jobs (id DEFAULT (random()) UNIQUE, payload BLOB, locked_until REAL)")
    for key in ("2.5", "'ä'", "x'00ff'", "cast(x'ff61' AS TEXT)", "NULL"):
        database.run(f"INSERT INTO jobs VALUES ({key}, 'p', NULL)")  # noqa: S608
    table = Table("jobs", id="id", payload="payload", locked_until="locked_until")
    async with open_link(database.broker().queue(table)) as link:
        received = await link.receive(10)
        assert [each.delivery.id for each in received] == ["2.5", "ä", "\\xffa", "00ff"]
        assert await link.settle([settlement_for(each, PutBack(count=False)) for each in received]) == [None] * 4
        received = await link.receive(10)
        assert not await link.extend(received)
        assert await link.settle([settlement_for(each, Finish()) for each in received]) == [None] * 4
    assert database.run("SELECT id FROM jobs") == [(None,)]


async def test_row_mode_delivers_the_row_as_it_was_before_the_claim(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    database.add(b"\xff")
    queue = SqlBroker(f"sqlite:///{database.path}").queue(
        Table("jobs", id="id", attempt="attempt", locked_until="locked_until")
    )
    async with open_link(queue) as link:
        (received,) = await link.receive(1)
        row: dict[str, Any] = received.delivery.message
        assert row == fresh(database, payload=b"\xff")
        assert b'"payload": {"base64": "/w=="}' in received.delivery.body


async def test_two_queues_of_one_broker_settle_concurrently(tmp_path: Path) -> None:
    """The links share transactions, but each receives its own results."""
    database = Database(tmp_path / "q.db", grouped=True).create()
    for group in ("a", "b"):
        database.add(*[b"%d" % number for number in range(50)], group=group)
    broker = database.broker()
    seen: dict[str, list[bytes]] = {"a": [], "b": []}

    async def consume(group: str) -> None:
        async with attached(broker.queue(database.table(), group=group)) as link:
            while len(seen[group]) < 50:
                received = await link.receive(3)
                seen[group] += [each.delivery.body for each in received]
                assert not any(await link.settle([settlement_for(each, Finish()) for each in received]))

    async with broker.connect():
        with trio.fail_after(20):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(consume, "a")
                nursery.start_soon(consume, "b")
    assert seen["a"] == seen["b"] == [b"%d" % number for number in range(50)]
    assert database.rows() == []
