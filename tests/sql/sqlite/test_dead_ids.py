"""Dead letters whose id is already in use in the dead-letter table."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import trio

from actors import Subscription, open_runtime
from links.errors import NotApplied
from links.sql import SqlBroker, Table
from settlement import Delivery, Outcome, Policy, Retry
from settlement.sql import MoveToTable
from tests.support.sqlite_fixtures import Database, open_link, settlement_for, until

pytestmark = pytest.mark.sqlite

MOVE = MoveToTable("dead")
OTHERS = "body BLOB, lock REAL, tries INTEGER NOT NULL DEFAULT 1"


def make_table(name: str = "jobs", **roles: Any) -> Table[bytes]:
    return Table(name, id="id", payload="body", locked_until="lock", attempt="tries", **roles)


def make_database(path: Path, jobs: str, dead: str) -> Database:
    database = Database(path / "q.db")
    database.run(f"CREATE TABLE jobs (id {jobs}, {OTHERS})")
    database.run(f"CREATE TABLE dead ({OTHERS}, id {dead})")
    return database


async def move_all(database: Database) -> list[Any]:
    """Claim all rows, move them to the dead-letter table and return the results."""
    async with open_link(database.broker().queue(make_table())) as link:
        return [*await link.settle([settlement_for(each, MOVE) for each in await link.receive(10)])]


@pytest.mark.parametrize("key", ["INTEGER PRIMARY KEY", "INTEGER PRIMARY KEY AUTOINCREMENT"])
async def test_a_conflicting_id_is_replaced_by_the_database(
    key: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The existing row is unchanged, and one warning gives both ids."""
    database = make_database(tmp_path, "INTEGER PRIMARY KEY", key)
    database.run("INSERT INTO dead (id, body) VALUES (1, 'before'), (7, 'far')")
    database.run("INSERT INTO jobs (body) VALUES ('taken'), ('free')")
    assert await move_all(database) == [None, None]
    assert database.rows() == []
    dead = [(row["id"], row["body"], row["tries"], row["lock"]) for row in database.rows("dead")]
    assert sorted(dead) == [
        (1, "before", 1, None),
        (2, "free", 2, None),
        (7, "far", 1, None),
        (8, "taken", 2, None),
    ]
    (record,) = [record for record in caplog.records if record.levelname == "WARNING"]
    assert record.message == (
        "subscription 'test', table 'jobs': row 1 was given the new id 8 in the dead-letter table 'dead', because "
        "its id was already in use there; use AUTOINCREMENT in the queue table to avoid reusing ids"
    )


async def test_a_conflicting_id_is_replaced_by_the_column_default(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    key = "TEXT PRIMARY KEY DEFAULT (lower(hex(randomblob(8))))"
    database = make_database(tmp_path, key, key)
    database.run("INSERT INTO dead (id, body) VALUES ('a', 'before')")
    database.run("INSERT INTO jobs (id, body) VALUES ('a', 'after')")
    assert await move_all(database) == [None]
    (new,) = [row["id"] for row in database.rows("dead") if row["body"] == "after"]
    assert len(new) == 16
    assert f"row a was given the new id {new} in the dead-letter table" in caplog.text


@pytest.mark.parametrize("key", ["TEXT PRIMARY KEY", "INT PRIMARY KEY NOT NULL", "TEXT PRIMARY KEY DEFAULT 'a'"])
async def test_the_move_fails_if_no_new_id_can_be_generated(key: str, tmp_path: Path) -> None:
    database = make_database(tmp_path, "TEXT PRIMARY KEY", key)
    name = "1" if "INT" in key else "a"
    database.run("INSERT INTO dead (id, body) VALUES (?, 'before')", name)
    database.run("INSERT INTO jobs (id, body) VALUES (?, 'after')", name)
    (verdict,) = await move_all(database)
    assert isinstance(verdict, NotApplied)
    assert "UNIQUE constraint failed: dead.id" in str(verdict)
    assert [row["body"] for row in database.rows("dead")] == ["before"]
    assert [row["body"] for row in database.rows()] == ["after"]


@pytest.mark.parametrize("constraint", ["CHECK (body <> 'bad')", "UNIQUE (body)"])
async def test_other_constraint_failures_are_not_treated_as_id_conflicts(constraint: str, tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db")
    database.run(f"CREATE TABLE jobs (id INTEGER PRIMARY KEY, {OTHERS})")
    database.run(f"CREATE TABLE dead (id INTEGER PRIMARY KEY, {OTHERS}, {constraint})")
    if constraint.startswith("UNIQUE"):
        database.run("INSERT INTO dead (id, body) VALUES (1, 'bad')")
    database.run("INSERT INTO jobs (body) VALUES ('bad'), ('bad')")
    before = (len(database.rows()), database.rows("dead"))
    assert [type(verdict) for verdict in await move_all(database)] == [NotApplied, NotApplied]
    assert (len(database.rows()), database.rows("dead")) == before


async def test_the_copy_is_rolled_back_if_a_trigger_suppresses_the_delete(tmp_path: Path) -> None:
    database = make_database(tmp_path, "INTEGER PRIMARY KEY", "INTEGER PRIMARY KEY")
    database.run("CREATE TRIGGER stay BEFORE DELETE ON jobs BEGIN SELECT RAISE(IGNORE); END")
    database.run("INSERT INTO jobs (body) VALUES ('x')")
    (verdict,) = await move_all(database)
    assert isinstance(verdict, NotApplied)
    assert "a trigger suppressed the row's DELETE, so its move to the dead-letter table was rolled back" in str(verdict)
    assert (len(database.rows()), database.rows("dead")) == (1, [])


async def test_the_row_is_kept_if_a_trigger_suppresses_the_copy(tmp_path: Path) -> None:
    database = make_database(tmp_path, "INTEGER PRIMARY KEY", "INTEGER PRIMARY KEY")
    database.run("CREATE TRIGGER never BEFORE INSERT ON dead BEGIN SELECT RAISE(IGNORE); END")
    database.run("INSERT INTO jobs (body) VALUES ('x')")
    (verdict,) = await move_all(database)
    assert verdict is not None
    assert (len(database.rows()), database.rows("dead")) == (1, [])


async def test_two_queues_can_share_a_dead_letter_table(tmp_path: Path) -> None:
    """Both queues number their rows from 1."""
    database = Database(tmp_path / "q.db")
    for name in ("mails", "faxes", "dead"):
        database.run(f"CREATE TABLE {name} (id INTEGER PRIMARY KEY AUTOINCREMENT, {OTHERS})")
    broker = SqlBroker(f"sqlite:///{database.path}", poll_interval=0.02)
    calls: list[tuple[bytes, int]] = []

    async def handler(delivery: Delivery[bytes]) -> Outcome:
        calls.append((delivery.body, delivery.attempt))
        return Retry()

    tables = [make_table(name) for name in ("mails", "faxes")]
    policy = Policy(max_attempts=2, dead_letter="dead")
    payloads = [f"{table.name} {number}".encode() for table in tables for number in range(3)]
    async with open_runtime(
        *(Subscription(broker.queue(table), handler, policy=policy) for table in tables)
    ) as runtime:
        for table in tables:
            await broker.publisher(table).publish_many(
                [each for each in payloads if each.startswith(table.name.encode())]
            )
        with trio.fail_after(20):
            await until(lambda: sum(runtime.ledger(table.name).dead_lettered for table in tables) == 6, within=10)
    assert sorted(row["body"] for row in database.rows("dead")) == sorted(payloads)
    assert sorted(calls) == sorted((payload, attempt) for payload in payloads for attempt in (1, 2))
