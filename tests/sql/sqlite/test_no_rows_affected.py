"""Statements that affect no rows: a lost lease must be distinguished from a write that a trigger suppressed."""

from pathlib import Path
from typing import Any

import pytest
import trio

from links.errors import LeaseLost, NotApplied, OperationFailed, PublishNotAccepted
from links.sql import Lease
from settlement.sql import Delay, Finish, MoveToGroup, MoveToTable, PutBack
from tests.support.sqlite_fixtures import Database, attached, bodies, finish, open_link, settlement_for, until

pytestmark = [pytest.mark.sqlite, pytest.mark.slow]

RAISE_IGNORE = "SELECT RAISE(IGNORE);"


def ignore(database: Database, what: str, table: str = "jobs", *, when: str = "1", do: str = "") -> None:
    """Create a trigger that runs `do` and then suppresses the statement `what`."""
    database.run(f"CREATE TRIGGER deaf BEFORE {what} ON {table} WHEN {when} BEGIN {do} {RAISE_IGNORE} END")


@pytest.mark.parametrize(
    ("action", "what"),
    [
        (Finish(), "DELETE"),
        (PutBack(count=False), "UPDATE"),
        (Delay(5.0, count=False), "UPDATE"),
        (MoveToTable("dead"), "DELETE"),
    ],
    ids=str,
)
async def test_a_suppressed_settlement_is_not_applied(action: Any, what: str, tmp_path: Path) -> None:
    """The lease is still held, so the settlement succeeds once the trigger is gone."""
    database = Database(tmp_path / "q.db").create()
    database.add(b"a", b"b")
    async with open_link(database.broker().queue(database.table())) as link:
        one, other = await link.receive(2)
        ignore(database, what, when="OLD.id = 1")
        before = database.rows()
        verdicts = await link.settle([settlement_for(one, action), settlement_for(other, Finish())])
        assert isinstance(verdicts[0], NotApplied)
        assert "a trigger suppressed" in str(verdicts[0])
        assert verdicts[1] is None
        assert (database.rows(), database.rows("dead")) == (before[:1], [])
        database.run("DROP TRIGGER deaf")
        assert await link.settle([settlement_for(one, action)]) == [None]


async def test_suppressed_marking_and_group_moves_are_not_applied(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db", grouped=True, marks=True).create()
    database.add(b"a", b"b", group="mail")
    async with open_link(database.broker().queue(database.table(), group="mail")) as link:
        one, other = await link.receive(2)
        ignore(database, "UPDATE")
        verdicts = await link.settle([settlement_for(one, Finish()), settlement_for(other, MoveToGroup("dead"))])
        assert [type(each) for each in verdicts] == [NotApplied, NotApplied]
        assert [row["grp"] for row in database.rows()] == ["mail", "mail"]


async def test_a_suppressed_dead_letter_insert_keeps_the_original(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    database.add(b"a")
    ignore(database, "INSERT", "dead")
    async with open_link(database.broker().queue(database.table())) as link:
        (received,) = await link.receive(1)
        (verdict,) = await link.settle([settlement_for(received, MoveToTable("dead"))])
        assert isinstance(verdict, NotApplied)
    assert (database.row()["payload"], database.rows("dead")) == (b"a", [])


async def test_writes_of_a_suppressing_trigger_are_rolled_back(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    database.run("CREATE TABLE audit (id)")
    database.add(b"a")
    ignore(database, "DELETE", do="INSERT INTO audit VALUES (OLD.id);")
    async with open_link(database.broker().queue(database.table())) as link:
        received = await link.receive(1)
        for _ in range(3):
            (verdict,) = await link.settle(finish(received))
            assert isinstance(verdict, NotApplied)
    assert database.run("SELECT * FROM audit") == []


@pytest.mark.parametrize(
    "change",
    [
        "UPDATE jobs SET id = 77",
        "UPDATE jobs SET attempt = 9",
        "UPDATE jobs SET locked_until = NULL",
        "UPDATE jobs SET locked_until = locked_until + 1",
        "DELETE FROM jobs",
    ],
)
async def test_settling_a_changed_row_reports_lease_lost(change: str, tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    database.add(b"a")
    async with open_link(database.broker(poll_interval=3600.0).queue(database.table())) as link:
        received = await link.receive(2)
        database.run(change)
        before = database.rows()
        for action in (Finish(), PutBack(count=False), MoveToTable("dead")):
            (verdict,) = await link.settle([settlement_for(received[0], action)])
            assert isinstance(verdict, LeaseLost)
            assert "changed by another connection" in str(verdict)
        assert (database.rows(), database.rows("dead")) == (before, [])


async def test_extend_reports_a_changed_row_as_lost(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    database.add(b"a", b"b")
    async with open_link(database.broker().queue(database.table())) as link:
        one, other = await link.receive(2)
        database.run("UPDATE jobs SET attempt = 9 WHERE id = 1")
        assert await link.extend([one, other]) == [one]
        assert await link.settle(finish([other])) == [None]


@pytest.mark.parametrize("raises", ["IGNORE", "ABORT, 'no'", "ROLLBACK, 'no'"])
async def test_a_failed_extension_does_not_affect_other_rows(raises: str, tmp_path: Path) -> None:
    """The row keeps its old lease, and the link reports that it is degraded."""
    database = Database(tmp_path / "q.db").create()
    database.add(b"a", b"b")
    reports: list[tuple[str, str | None]] = []
    async with open_link(database.broker().queue(database.table(), claim=Lease(30.0))) as link:
        link.degraded = lambda what, why: reports.append((what, why))
        one, other = await link.receive(2)
        before = [(each.token, each.expires) for each in (one, other)]
        database.run(f"CREATE TRIGGER deaf BEFORE UPDATE ON jobs WHEN OLD.id = 1 BEGIN SELECT RAISE({raises}); END")
        await trio.sleep(0.01)
        assert await link.extend([one, other]) == []
        assert (one.token, one.expires) == before[0]
        assert other.token != before[1][0]
        assert "row 1" in (reports[-1][1] or "")
        with pytest.raises(OperationFailed):
            await link.extend([one])
        database.run("DROP TRIGGER deaf")
        assert await link.extend([one, other]) == []
        assert reports[-1] == ("extending leases", None)
        assert await link.settle(finish([one, other])) == [None, None]


async def test_a_failed_release_does_not_affect_other_rows(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """The error names the row, and closing logs how many rows remain leased."""
    database = Database(tmp_path / "q.db").create()
    database.add(b"a", b"b", b"c")
    broker = database.broker()
    async with broker.connect(), attached(broker.queue(database.table())) as link:
        received = await link.receive(3)
        ignore(database, "UPDATE", when="OLD.id = 1")
        with pytest.raises(OperationFailed, match="row 1: the lease was not released"):
            await link.give_back(received[:2])
        await until(lambda: database.rows()[1]["locked_until"] is None)
    assert [row["locked_until"] is None for row in database.rows()] == [False, True, True]
    assert "could not release 1 row(s)" in caplog.text


# --- publishing


async def test_a_suppressed_publish_is_not_accepted(tmp_path: Path) -> None:
    """The trigger's writes to other tables are rolled back."""
    database = Database(tmp_path / "q.db").create()
    database.run("CREATE TABLE audit (id)")
    broker = database.broker()
    publisher = broker.publisher(database.table())
    full = "(SELECT count(*) FROM jobs) >= 2"
    ignore(database, "INSERT", when=full, do="INSERT INTO audit VALUES (1);")
    async with broker.connect():
        await publisher.publish(b"1")
        with pytest.raises(PublishNotAccepted, match="message 2 of 2: table 'jobs': no row was written"):
            await publisher.publish_many([b"2", b"3"])
        assert await publisher.publish_once(7, b"2")
        with pytest.raises(PublishNotAccepted, match="no row was written"):
            await publisher.publish(b"3")
        with pytest.raises(PublishNotAccepted, match="no row was written"):
            await publisher.publish_once(8, b"3")
        assert database.run("SELECT * FROM audit") == []
        database.run("DROP TRIGGER deaf")
        assert not await publisher.publish_once(7, b"again")
        assert await publisher.publish_once(8, b"3")
    assert [row["payload"] for row in database.rows()] == [b"1", b"2", b"3"]


@pytest.mark.parametrize("poison", ["surrogate", "constraint"])
async def test_publish_many_identifies_the_failed_message(poison: str, tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    database.run("CREATE UNIQUE INDEX one ON jobs (payload)")
    broker = database.broker()
    messages: list[Any] = [b"1", b"2", b"3"]
    messages[2] = b"1" if poison == "constraint" else "no bytes"
    async with broker.connect():
        with pytest.raises(PublishNotAccepted, match=r"'jobs', message 3 of 3: "):
            await broker.publisher(database.table()).publish_many(messages)
    assert database.rows() == []


async def test_a_suppressed_publish_does_not_affect_others_in_its_transaction(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    broker = database.broker()
    publisher = broker.publisher(database.table())
    ignore(database, "INSERT", when="NEW.payload = 'no'")
    refused: list[PublishNotAccepted] = []

    async def publish(body: bytes) -> None:
        try:
            await publisher.publish(body)
        except PublishNotAccepted as error:
            refused.append(error)

    database.run("DROP TRIGGER deaf")
    ignore(database, "INSERT", when="NEW.payload = x'6e6f'")
    async with broker.connect(), trio.open_nursery() as nursery:
        for body in (b"a", b"no", b"b", b"no", b"c"):
            nursery.start_soon(publish, body)
    assert len(refused) == 2
    async with open_link(database.broker().queue(database.table())) as link:
        assert sorted(bodies(await link.receive(9))) == [b"a", b"b", b"c"]


# --- statements that fail halfway


FAIL = "CREATE TRIGGER no AFTER {} ON jobs WHEN NEW.payload = x'61' BEGIN SELECT RAISE(FAIL, 'no'); END"
"""RAISE(FAIL) keeps what its statement has done so far."""


@pytest.mark.parametrize("action", [PutBack(count=False), Delay(5.0, count=False)], ids=str)
async def test_a_settlement_that_fails_halfway_keeps_the_lease(action: Any, tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    database.add(b"a")
    async with open_link(database.broker().queue(database.table())) as link:
        (one,) = await link.receive(1)
        before = database.rows()
        database.run(FAIL.format("UPDATE"))
        (verdict,) = await link.settle([settlement_for(one, action)])
        assert isinstance(verdict, NotApplied)
        with pytest.raises(OperationFailed, match="no"):
            await link.extend([one])
        assert database.rows() == before
        database.run("DROP TRIGGER no")
        assert await link.settle([settlement_for(one, action)]) == [None]


async def test_a_claim_that_fails_halfway_leaves_its_row_free(tmp_path: Path) -> None:
    """The skipped row is not leased, and its attempt is not counted."""
    database = Database(tmp_path / "q.db").create()
    database.add(b"a")
    before = database.rows()
    database.run(FAIL.format("UPDATE"))
    database.add(b"b", b"c")
    async with open_link(database.broker().queue(database.table())) as link:
        assert bodies(await link.receive(3)) == [b"b", b"c"]
        assert database.rows()[:1] == before
        (skipped,) = [each for each in database.rows() if each["id"] == 1]
        assert (skipped["locked_until"], skipped["attempt"]) == (None, 1)


async def test_a_publish_that_fails_halfway_leaves_no_row(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    database.run(FAIL.format("INSERT"))
    broker = database.broker()
    async with broker.connect():
        with pytest.raises(PublishNotAccepted, match="no"):
            await broker.publisher(database.table()).publish(b"a")
        await broker.publisher(database.table()).publish(b"b")
    assert [row["payload"] for row in database.rows()] == [b"b"]


async def test_a_trigger_keeps_its_own_conflict_clause(tmp_path: Path) -> None:
    """The library's statements do not override an INSERT OR REPLACE inside a trigger."""
    database = Database(tmp_path / "q.db").create()
    database.run("CREATE TABLE tally (what TEXT PRIMARY KEY, id)")
    for table, what in (("jobs", "INSERT"), ("jobs", "UPDATE"), ("dead", "INSERT")):
        tally = f"INSERT OR REPLACE INTO tally VALUES ('{table} {what}', NEW.id);"  # noqa: S608
        database.run(f"CREATE TRIGGER {table}_{what} AFTER {what} ON {table} BEGIN {tally} END")
    queue = database.broker().queue(database.table())
    async with open_link(queue) as link:
        await queue.broker.publisher("jobs").publish(b"a")
        await queue.broker.publisher("jobs").publish(b"b")
        received = await link.receive(2)
        assert bodies(received) == [b"a", b"b"]
        assert await link.extend(received) == []
        assert await link.settle([settlement_for(each, MoveToTable("dead")) for each in received]) == [None, None]
    assert database.run("SELECT * FROM tally ORDER BY what") == [
        ("dead INSERT", 2),
        ("jobs INSERT", 2),
        ("jobs UPDATE", 2),
    ]
