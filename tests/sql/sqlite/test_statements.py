"""SQLite's generated statements and time encodings."""

# ruff: noqa: S608 -- the statements are compared, not executed

from typing import Any

import pytest
from links.sql.sqlite.times import ENCODERS, LAST, later

from links.sql import Table
from links.sql.sqlite.statements import SqliteStatements, insert, quote, quote_table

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
COLUMNS = ("id", *FULL.values())


def minimal(name: str = "jobs", group: str | None = None, attempt: str | None = None) -> Table[bytes]:
    return Table(name, id="id", payload="body", locked_until="lease", group=group, attempt=attempt)


# --- generated SQL


def test_the_claim_filters_and_orders_by_every_configured_role() -> None:
    statements = SqliteStatements(Table("jobs", id="id", **FULL), COLUMNS, {"lease", "done"})
    assert statements.claim == (
        "SELECT `id`, COALESCE(`tries`, 1) + 1, `body`, `heads`, `lane` FROM `jobs` "
        "WHERE `grp` = :group AND `due` <= :due AND `done` IS NULL "
        "AND (`lease` IS NULL OR `lease` <= :now) ORDER BY `prio`, `due`, `id` LIMIT :room"
    )
    assert statements.take == "UPDATE OR ABORT `jobs` SET `lease` = :expiry, `tries` = :attempt WHERE `id` = :id"


def test_nullable_columns_are_left_out_of_order_by() -> None:
    """A row whose retry_after is NULL is due."""
    text = SqliteStatements(Table("jobs", id="id", **FULL), COLUMNS, {"lease", "done", "due", "prio", "id"}).claim
    assert "(`due` IS NULL OR `due` <= :due)" in text
    assert "AND `id` IS NOT NULL ORDER BY `id` LIMIT" in text


def test_the_claim_omits_conditions_for_absent_roles() -> None:
    statements = SqliteStatements(minimal(), ("id", "body", "lease"), {"lease"})
    assert statements.claim == (
        "SELECT `id`, NULL, `body`, NULL, NULL FROM `jobs` "
        "WHERE (`lease` IS NULL OR `lease` <= :now) ORDER BY `id` LIMIT :room"
    )
    assert statements.take == "UPDATE OR ABORT `jobs` SET `lease` = :expiry WHERE `id` = :id"


def test_row_mode_selects_every_column() -> None:
    table = Table("jobs", id="id", locked_until="lease", attempt="tries")
    text = SqliteStatements(table, ("id", "a", "lease", "tries"), {"lease"}).claim
    assert text.startswith("SELECT `id`, COALESCE(`tries`, 1) + 1, NULL, NULL, NULL, `id`, `a`, `lease`, `tries` FROM")


UPDATE = "UPDATE OR ABORT `jobs` SET"
STILL_HELD = "WHERE `id` = :id AND `lease` = :token AND `tries` = :attempt"


@pytest.mark.parametrize(
    ("event", "text"),
    [
        ("finish", f"{UPDATE} `lease` = NULL, `done` = :finished {STILL_HELD}"),
        ("release", f"{UPDATE} `lease` = NULL {STILL_HELD}"),
        ("give_back", f"{UPDATE} `lease` = NULL, `tries` = `tries` - 1 {STILL_HELD}"),
        ("delay", f"{UPDATE} `lease` = NULL, `due` = :due {STILL_HELD}"),
        ("regroup", f"{UPDATE} `lease` = NULL, `grp` = :to {STILL_HELD}"),
        ("extend", f"{UPDATE} `lease` = :expiry {STILL_HELD}"),
        ("delete", f"DELETE FROM `jobs` {STILL_HELD}"),
        ("holds", f"SELECT 1 FROM `jobs` {STILL_HELD}"),
    ],
)
def test_every_settlement_checks_id_lease_expiry_and_attempt(event: str, text: str) -> None:
    assert getattr(SqliteStatements(Table("jobs", id="id", **FULL), COLUMNS, {"lease"}), event) == text


def test_without_processed_at_finish_deletes() -> None:
    """The table has no attempt column either, so only the id and the lease expiry are checked."""
    statements = SqliteStatements(minimal(), ("id", "body", "lease"), {"lease"})
    assert statements.finish == "DELETE FROM `jobs` WHERE `id` = :id AND `lease` = :token"
    assert statements.give_back == f"{UPDATE} `lease` = NULL WHERE `id` = :id AND `lease` = :token"
    assert (statements.delay, statements.regroup) == ("", "")


def test_the_dead_letter_copy_names_its_columns_and_clears_the_lease() -> None:
    statements = SqliteStatements(minimal("main.jobs"), ("id", "body", "LEASE"), {"lease"})
    assert statements.copy("dead", ("id", "body", "LEASE")) == (
        "INSERT OR ABORT INTO `dead` (`id`, `body`, `LEASE`) SELECT `id`, `body`, NULL FROM `main`.`jobs` "
        "WHERE `id` = :id AND `lease` = :token"
    )


def test_insert_binds_values_and_once_ignores_an_existing_id() -> None:
    assert insert("jobs", ["a", "b"]) == "INSERT OR ABORT INTO `jobs` (`a`, `b`) VALUES (:v0, :v1)"
    assert insert("jobs", ["a"], once="id").endswith("VALUES (:v0) ON CONFLICT (`id`) DO NOTHING")
    assert insert("jobs", []) == "INSERT OR ABORT INTO `jobs` DEFAULT VALUES"


def test_identifiers_are_quoted_with_backticks() -> None:
    """SQLite can mistake a double-quoted name for a string, but never a name in backticks."""
    assert quote("a`b") == "`a``b`"
    assert quote_table("my`schema.select") == "`my``schema`.`select`"


# --- times


def test_times_are_encoded_by_declared_type() -> None:
    """REAL is Unix seconds, INTEGER is Unix microseconds, and TEXT is ISO 8601 in UTC with six decimals."""
    moment = 1_796_000_000_000_001
    assert ENCODERS["REAL"](moment) == 1796000000.000001
    assert ENCODERS["INTEGER"](moment) == moment
    assert ENCODERS["TEXT"](moment) == "2026-11-30T00:53:20.000001Z"
    assert ENCODERS["TEXT"](1_796_000_000_000_000) == "2026-11-30T00:53:20.000000Z"


@pytest.mark.parametrize("times", ENCODERS)
def test_encoded_times_keep_microsecond_order(times: str) -> None:
    """The tokens of successive claims must differ."""
    moment = 1_796_000_000_123_456
    encode: Any = ENCODERS[times]
    assert encode(moment) < encode(moment + 1) < encode(moment + 2)


def test_a_delay_is_never_early_and_never_overflows() -> None:
    """Delays are rounded up to a microsecond and clamped to the end of the year 9999."""
    assert later(10, 0.0000001) == 11
    assert later(10, 0) == 10
    assert later(10, 1e300) == LAST
    assert ENCODERS["TEXT"](LAST) == "9999-12-31T23:59:59.999999Z"
