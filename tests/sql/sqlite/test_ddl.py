"""`Table.ddl` and the claim index on SQLite: the query plan, and how much work a claim does."""

# ruff: noqa: S608 -- the SQL is built from test constants

from __future__ import annotations

import itertools
import sqlite3
import time
from collections.abc import Generator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
from links.sql.jobs import Passing
from links.sql.sqlite.lease import SqliteLease
from links.sql.sqlite.plans import unserved
from links.sql.sqlite.schema import read_schema

from links.sql import SqlBroker, Table
from settlement.sql import AdvisoryLock
from tests.faults.schedule import sized
from tests.support.sqlite_fixtures import Database, attached, open_link

pytestmark = [pytest.mark.sqlite, pytest.mark.slow]

OPTIONAL = {
    "payload": "body",
    "group": "group",
    "priority": "rank",
    "partition_key": "lane",
    "retry_after": "due",
    "attempt": "attempt",
    "processed_at": "done",
    "headers": "headers",
}
ORDERING = ("group", "priority", "retry_after", "processed_at")
SUBSETS = [
    [role for role, included in zip(ORDERING, chosen, strict=True) if included]
    for chosen in itertools.product((False, True), repeat=4)
]


def make_table(roles: list[str], name: str = "jobs") -> Table[Any]:
    columns: dict[str, Any] = {role: OPTIONAL[role] for role in roles}
    return Table(name, id="id", locked_until="lock", **columns)


def create_database(path: Path, text: str) -> Database:
    database = Database(path / "q.db")
    with closing(sqlite3.connect(database.path)) as connection:
        connection.executescript(text)
    return database


# --- the script


def test_the_script_has_commented_columns_an_index_and_a_dead_letter_table(tmp_path: Path) -> None:
    table = Table("orders", id="id", payload="body", retry_after="due", locked_until="lock", processed_at="order")
    text = table.ddl("sqlite")
    queue, index, dead = text.split("\n\n")
    assert queue == (
        "-- queue table\n"
        "CREATE TABLE IF NOT EXISTS orders (\n"
        "    -- ids are never reused, so a row can keep its id in the dead-letter table\n"
        "    id INTEGER PRIMARY KEY AUTOINCREMENT,\n"
        "    -- earliest delivery time in Unix seconds, now by default (must be NOT NULL to affect the order)\n"
        "    due REAL NOT NULL DEFAULT (julianday('now') * 86400.0 - 210866760000.0),\n"
        "    -- lease expiry in Unix seconds (NULL or in the past if the row is not leased)\n"
        "    lock REAL,\n"
        "    -- when the row was finished, in Unix seconds (NULL until then)\n"
        '    "order" REAL,\n'
        "    -- the message body (last, so that the other columns can be read without it)\n"
        "    body BLOB NOT NULL\n"
        ");"
    )
    assert index.endswith('CREATE INDEX IF NOT EXISTS orders_due ON orders (due, id) WHERE "order" IS NULL;')
    assert dead.startswith("-- dead-letter table")
    assert "CREATE TABLE IF NOT EXISTS dead_orders (" in dead
    create_database(tmp_path, text)


@pytest.mark.parametrize("written", ["jobs", '"Group"', '"a b"', "rank_of"])
def test_names_are_quoted_only_when_necessary(written: str) -> None:
    assert f"CREATE TABLE IF NOT EXISTS {written} (" in make_table([], written.strip('"')).ddl("sqlite")


def test_a_table_without_locked_until_supports_advisory_locks() -> None:
    table = Table("jobs", id="id", payload="body", retry_after="due", attempt="attempt")
    text = table.ddl("sqlite")
    assert "attempt INTEGER" in text
    assert "leased" not in text
    queue = SqlBroker("sqlite:///jobs.db").queue(table, claim=AdvisoryLock("job-{id}"))
    assert queue.lease is None


# --- the index


@contextmanager
def opened(database: Database) -> Generator[sqlite3.Connection, None, None]:
    with closing(sqlite3.connect(database.path, isolation_level=None)) as connection:
        yield connection


def plan_of(database: Database, table: Table[Any]) -> tuple[str | None, list[str]]:
    """Return the library's index warning, if any, and SQLite's query plan for the claim statement."""
    with opened(database) as connection:
        schema: Any = read_schema(connection, table.name)
        values: dict[str, int] = dict.fromkeys(("now", "due", "group", "room"), 0)
        plan = connection.execute(f"EXPLAIN QUERY PLAN {schema.statements(table).claim}", values).fetchall()
        return unserved(connection, table, schema.statements(table)), [row[3] for row in plan]


INDEXES = [
    (["retry_after"], "(due, id)", None),
    (["retry_after"], "(due)", None),
    (["retry_after"], "(due, body)", "reads and sorts"),
    (["retry_after"], "(lock)", "reads and sorts"),
    (["retry_after"], "(due, id) WHERE lock IS NULL", "reads and sorts"),
    (["retry_after", "processed_at"], "(due, id)", "scans finished rows"),
    (["retry_after", "processed_at"], "(due, id) WHERE done IS NOT NULL", "reads and sorts"),
    (["retry_after", "processed_at"], "(due, id) WHERE done IS NULL", None),
    (["retry_after", "processed_at"], "(done, due)", None),
    (["processed_at"], "(id) WHERE done IS NULL", None),
    (["processed_at"], "(due)", "scans finished rows"),
    (["priority", "retry_after", "processed_at"], "(rank, due)", "scans finished rows"),
    (["priority", "retry_after", "processed_at"], "(rank, due) WHERE done IS NULL", None),
    (["priority", "retry_after"], "(due, id)", "reads and sorts"),
    (["group", "retry_after"], '("group", due, id)', None),
    (["group", "retry_after"], "(due, id)", "scans the rows of other groups"),
    (["group", "retry_after"], '("group")', "reads and sorts"),
    (["group"], "(id)", "scans the rows of other groups"),
    (["group", "priority"], '("group", rank)', None),
    ([], "(due)", None),
]


@pytest.mark.parametrize(
    ("roles", "index", "why"), INDEXES, ids=lambda value: "+".join(value) if isinstance(value, list) else None
)
async def test_a_missing_index_is_logged_with_a_statement_that_fixes_it(
    roles: list[str], index: str, why: str | None, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    table = make_table([*roles, "payload"])
    columns = [
        "id INTEGER PRIMARY KEY",
        '"group" TEXT',
        "rank INTEGER NOT NULL DEFAULT 0",
        "due REAL NOT NULL DEFAULT 0",
    ]
    database = Database(tmp_path / "q.db")
    database.run(f"CREATE TABLE jobs ({', '.join(columns)}, body, lock REAL, done REAL)")
    database.run(f'CREATE INDEX "an index (of jobs)" ON jobs {index}')
    queue = database.broker().queue(table, group="mail" if table.group else None)
    async with queue.broker.connect():
        async with attached(queue):
            warnings = [record.message for record in caplog.records]
        if why is None:
            assert warnings == []
            return
        (line,) = warnings
        assert line.startswith(f"subscription 'test', table 'jobs': each claim {why}")
        caplog.clear()
        database.run(line[line.index("CREATE INDEX") :])
        async with attached(queue):
            assert caplog.records == []


@pytest.mark.parametrize(("column", "role"), [("rank", "priority"), ("due", "retry_after")])
async def test_a_nullable_ordering_column_logs_a_warning(
    column: str, role: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    database = Database(tmp_path / "q.db")
    database.run(
        "CREATE TABLE jobs (id INTEGER PRIMARY KEY, body, lock REAL, rank INTEGER DEFAULT 0, due REAL DEFAULT 0)"
    )
    async with open_link(database.broker().queue(make_table([role, "payload"]))):
        pass
    (record,) = caplog.records
    assert f"column '{column}' ({role}) is nullable, so it is ignored when ordering the queue" in record.message
    assert ("claims cannot use an index on it" in record.message) == (role == "retry_after")


@pytest.mark.parametrize("analyzed", [False, True])
@pytest.mark.parametrize("roles", SUBSETS, ids="+".join)
def test_claim_cost_does_not_grow_with_the_table(roles: list[str], analyzed: bool, tmp_path: Path) -> None:
    """The table has the recommended index, and contains finished rows and rows of other groups."""
    table = make_table([*roles, "payload", "attempt"])
    steps: list[int] = []
    for count in (100, sized(fast=2_000, full=2_000, long=20_000)):
        path = tmp_path / str(count)
        path.mkdir()
        database = create_database(path, table.ddl("sqlite"))
        fill(database, table, count, analyzed=analyzed)
        warning, plan = plan_of(database, table)
        assert warning is None, plan
        assert not any("TEMP B-TREE" in step for step in plan)
        steps.append(steps_of_a_claim(database, table))
    assert steps[1] <= 1.5 * steps[0] + 50, steps


def test_claim_cost_is_unchanged_at_a_hundred_thousand_rows(tmp_path: Path) -> None:
    roles = max(SUBSETS, key=len)
    table = make_table([*roles, "payload", "attempt"])
    steps: list[int] = []
    for count in (100, 100_000):
        path = tmp_path / str(count)
        path.mkdir()
        database = create_database(path, table.ddl("sqlite"))
        fill(database, table, count, analyzed=False)
        steps.append(steps_of_a_claim(database, table))
    assert steps[1] <= 1.5 * steps[0] + 50, steps


def fill(database: Database, table: Table[Any], count: int, *, analyzed: bool) -> None:
    values = {"body": "x'00'"}
    if table.group:
        values['"group"'] = "CASE i % 3 WHEN 0 THEN 'mail' ELSE 'other' END"
    if table.priority:
        values["rank"] = "i % 5"
    if table.processed_at:  # all but the last fifty are finished
        values["done"] = f"CASE WHEN i <= {count} - 50 THEN 1.0e9 END"
    database.run(
        f"WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {count}) "
        f"INSERT INTO jobs ({', '.join(values)}) SELECT {', '.join(values.values())} FROM n"
    )
    if analyzed:
        database.run("ANALYZE")


def steps_of_a_claim(database: Database, table: Table[Any]) -> int:
    """Count SQLite VM instructions, in tens, for three claims. Unlike a timing, this is independent of load."""
    steps = 0

    def count() -> int:
        nonlocal steps
        steps += 1
        return 0

    with opened(database) as connection:
        names: dict[str, Any] = {"subscription": "test", "beside": NotImplemented}
        prepared = SqliteLease(connection, table, "mail" if table.group else None, lease=30.0, **names)
        connection.execute("BEGIN IMMEDIATE")
        connection.set_progress_handler(count, 10)
        for _ in range(3):
            assert len(prepared.claim(connection, time.time_ns() // 1000 + 1_000_000, 5, Passing({}, frozenset()))) == 5
        connection.set_progress_handler(None, 10)
        connection.execute("ROLLBACK")
    return steps
