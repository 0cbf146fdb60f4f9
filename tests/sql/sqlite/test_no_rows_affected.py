"""Statements that affect no rows: a lost lease must be distinguished from a write that a trigger suppressed."""

from pathlib import Path
from typing import Any

import pytest
import trio

from links.errors import NotApplied, OperationFailed, PublishNotAccepted
from settlement.sql import Delay, MoveToTable, PutBack
from tests.support.sql_links import attached, bodies, finish, open_link, settlement_for
from tests.support.sqlite_fixtures import Database
from tests.support.waiting import until

pytestmark = [pytest.mark.sqlite, pytest.mark.slow]

RAISE_IGNORE = "SELECT RAISE(IGNORE);"


def ignore(database: Database, what: str, table: str = "jobs", *, when: str = "1", do: str = "") -> None:
    """Create a trigger that runs `do` and then suppresses the statement `what`."""
    database.run(f"CREATE TRIGGER deaf BEFORE {what} ON {table} WHEN {when} BEGIN {do} {RAISE_IGNORE} END")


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


async def test_a_failed_release_does_not_affect_other_rows(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """The error names the row, and closing logs how many rows remain leased."""
    database = Database(tmp_path / "q.db").create()
    database.add(b"a", b"b", b"c")
    broker = database.broker()
    async with broker.connect(), attached(broker.queue(database.table())) as link:
        received = await link.receive(3)
        ignore(database, "UPDATE", when="OLD.id = 1")
        with pytest.raises(OperationFailed, match=r"releasing rows for 'test', row 1: .*a trigger suppressed"):
            await link.give_back(received[:2])
        await until(lambda: database.rows()[1]["locked_until"] is None, within=30)
    assert [row["locked_until"] is None for row in database.rows()] == [False, True, True]
    assert "could not release 1 row(s)" in caplog.text


# --- publishing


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
