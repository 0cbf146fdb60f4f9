"""SQLite's generated statements and time encodings."""

# ruff: noqa: S608 -- the statements are compared, not executed

import sqlite3
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from links.sql import Lease, Table
from links.sql.connections.runner import run_blocking
from links.sql.model.session import StatementFailed
from links.sql.model.statements import QueueSpec
from links.sql.sqlite.catalog import SqliteCatalog
from links.sql.sqlite.session import SqliteSession
from links.sql.sqlite.statements import LAST, TIMES, LeaseStatements, from_now, quote

pytestmark = pytest.mark.sqlite

FULL: dict[str, Any] = {
    "payload": "body",
    "group": "grp",
    "priority": "prio",
    "partition_key": "lane",
    "retry_after": "due",
    "attempt": "tries",
    "processed_at": "done",
    "locked_until": "lease",
    "headers": "heads",
}
EVERY_ROLE: Table[bytes] = Table("jobs", id="id", **FULL)
MINIMAL: Table[bytes] = Table("jobs", id="id", payload="body", locked_until="lease")
Build = Callable[..., LeaseStatements]


@pytest.fixture
def build(tmp_path: Path) -> Build:
    """Return a function that creates a table, by default from its `ddl`, and builds its statements."""

    def statements(table: Table[Any], script: str | None = None) -> LeaseStatements:
        with closing(sqlite3.connect(tmp_path / "q.db")) as connection:
            connection.executescript(script or table.ddl("sqlite"))
        with closing(SqliteSession(tmp_path / "q.db", "test", durable=False)) as session:
            run_blocking(session.open())
            schema = run_blocking(SqliteCatalog().describe(session, table.name))
        assert schema is not None
        return LeaseStatements(QueueSpec(table, None, Lease(30.0), "test", None, {}), schema)

    return statements


def test_a_check_that_raced_with_a_schema_change_is_not_reused(tmp_path: Path) -> None:
    """Reusing it would read the schema that SQLite has since freed, which can crash the process."""
    with (
        closing(sqlite3.connect(tmp_path / "q.db", isolation_level=None)) as other,
        closing(SqliteSession(tmp_path / "q.db", "test", durable=False)) as session,
    ):
        other.execute("CREATE TABLE jobs (id INTEGER PRIMARY KEY, old)")
        run_blocking(session.open())
        other.execute("ALTER TABLE jobs RENAME COLUMN old TO new")
        check = partial(SqliteCatalog().dry_run, session, "SELECT old FROM jobs", {}, custom=False)
        run_blocking(check())  # EXPLAIN does not notice the change
        session.query("SELECT * FROM jobs")
        with pytest.raises(StatementFailed, match="no such column: old"):
            run_blocking(check())


# --- generated SQL

UPDATE = "UPDATE OR ABORT `jobs` AS j SET"
UNLEASED = "(`lease` IS NULL OR `lease` <= %(now_REAL)s)"
BODY = "CASE WHEN %(largest_body)s < LENGTH(j.`body`) THEN NULL ELSE j.`body` END"
SAME_LEASE = "WHERE `id` = %(id)s AND `lease` = %(token)s"
STILL_HELD = f"{SAME_LEASE} AND `tries` IS %(attempt)s"


def test_the_claim_filters_and_orders_by_every_configured_role(build: Build) -> None:
    statements = build(EVERY_ROLE)
    assert statements.claim == (
        f"SELECT j.`id`, COALESCE(NULLIF(j.`tries`, 0), 1) + 1, {BODY}, j.`heads`, j.`lane` FROM `jobs` AS j "
        f"WHERE `grp` = %(group)s AND `done` IS NULL AND `due` <= %(now_REAL)s AND {UNLEASED} "
        "ORDER BY j.`prio`, j.`due`, j.`id` LIMIT %(limit)s"
    )
    assert (
        statements.take
        == f"{UPDATE} `lease` = %(until)s, `tries` = COALESCE(NULLIF(j.`tries`, 0), 1) + 1 WHERE `id` = %(ids)s"
    )


def test_nullable_columns_are_left_out_of_order_by(build: Build) -> None:
    """A row whose retry_after is NULL is due."""
    text = build(EVERY_ROLE, f"CREATE TABLE jobs (id UNIQUE, {' REAL, '.join(FULL.values())})").claim
    assert "`id` IS NOT NULL AND (`due` IS NULL OR `due` <= %(now_REAL)s)" in text
    assert "ORDER BY j.`id` LIMIT" in text


def test_the_claim_omits_conditions_for_absent_roles(build: Build) -> None:
    statements = build(MINIMAL)
    assert statements.claim == (
        f"SELECT j.`id`, {BODY} FROM `jobs` AS j WHERE 1 = 1 AND {UNLEASED} ORDER BY j.`id` LIMIT %(limit)s"
    )
    assert statements.take == f"{UPDATE} `lease` = %(until)s WHERE `id` = %(ids)s"


def test_row_mode_selects_every_column(build: Build) -> None:
    table = Table("jobs", id="id", locked_until="lease", attempt="tries")
    text = build(table, "CREATE TABLE jobs (id, a, lease REAL, tries)").claim
    assert text.startswith(
        "SELECT j.`id`, COALESCE(NULLIF(j.`tries`, 0), 1) + 1, j.`id`, j.`a`, j.`lease`, j.`tries` FROM"
    )


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("finish", f"{UPDATE} `lease` = NULL, `done` = %(now_REAL)s"),
        ("put_back", f"{UPDATE} `lease` = NULL"),
        ("refund", f"{UPDATE} `lease` = NULL, `tries` = j.`tries` - 1"),
        ("delay", f"{UPDATE} `lease` = NULL, `due` = %(delay)s"),
        ("regroup", f"{UPDATE} `lease` = NULL, `grp` = %(to)s"),
        ("extend", f"{UPDATE} `lease` = %(until)s"),
        ("delete", "DELETE FROM `jobs`"),
    ],
)
def test_every_settlement_checks_id_lease_expiry_and_attempt(build: Build, name: str, text: str) -> None:
    assert getattr(build(EVERY_ROLE), name) == f"{text} {STILL_HELD}"


def test_without_processed_at_finish_deletes(build: Build) -> None:
    """The table has no attempt column either, so only the id and the lease expiry are checked."""
    statements = build(MINIMAL)
    assert statements.finish == f"DELETE FROM `jobs` {SAME_LEASE}"
    assert statements.refund == f"{UPDATE} `lease` = NULL {SAME_LEASE}"
    assert (statements.delay, statements.regroup) == ("", "")


def test_an_insert_names_its_columns_or_uses_the_defaults(build: Build) -> None:
    schema = build(MINIMAL).schema
    assert schema.insert(["id", "body"], "VALUES (1, 2)") == "INSERT OR ABORT INTO `jobs` (`id`, `body`) VALUES (1, 2)"
    assert schema.insert([], "VALUES ()") == "INSERT OR ABORT INTO `jobs` DEFAULT VALUES"


def test_identifiers_are_quoted_with_backticks(build: Build) -> None:
    """SQLite can mistake a double-quoted name for a string, but never a name in backticks."""
    assert quote("a`b") == "`a``b`"
    assert build(Table("main.a`b%", id="id", locked_until="lease")).schema.sql == "`main`.`a``b%%`"


# --- times


def test_times_are_encoded_by_declared_type() -> None:
    """REAL is Unix seconds, INTEGER is Unix microseconds, and TEXT is ISO 8601 in UTC with six decimals."""
    moment = 1_796_000_000_000_001
    assert TIMES["REAL"].encode(moment) == 1796000000.000001
    assert TIMES["INTEGER"].encode(moment) == moment
    assert TIMES["TEXT"].encode(moment) == "2026-11-30T00:53:20.000001Z"
    assert TIMES["TEXT"].encode(1_796_000_000_000_000) == "2026-11-30T00:53:20.000000Z"


@pytest.mark.parametrize("times", TIMES)
def test_encoded_times_keep_microsecond_order(times: str) -> None:
    """The tokens of successive claims must differ."""
    moment = 1_796_000_000_123_456
    encode: Any = TIMES[times].encode
    assert encode(moment) < encode(moment + 1) < encode(moment + 2)


def test_a_delay_is_never_early_and_never_overflows(monkeypatch: pytest.MonkeyPatch) -> None:
    """Delays are rounded up to a microsecond and clamped to the end of the year 9999."""
    monkeypatch.setattr("links.sql.sqlite.statements.now", lambda: 10)
    assert from_now(0.0000001) == 11
    assert from_now(0) == 10
    assert from_now(1e300) == LAST
    assert TIMES["TEXT"].encode(LAST) == "9999-12-31T23:59:59.999999Z"
