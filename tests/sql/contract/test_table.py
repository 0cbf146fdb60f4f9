"""`links.sql` without a database: table descriptions, generated SQL, headers and times."""

# ruff: noqa: S608 -- the statements are compared, not executed

import json
from typing import Any

import pytest

from links.sql import AdvisoryLock, Lease, RowLock, SqlBroker, Table
from links.sql.headers import dump, dump_row, load, load_row
from links.sql.sqlite.statements import SqliteStatements, insert, quote, quote_table
from links.sql.sqlite.times import ENCODERS, LAST, later
from settlement import Policy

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


# --- the table


def test_a_column_cannot_have_two_roles() -> None:
    with pytest.raises(
        ValueError, match="'id' of 'jobs' is used for both id and payload; each role needs a separate column"
    ):
        Table("jobs", id="id", payload="id")


@pytest.mark.parametrize("name", ["", "a.b.c", ".jobs", "jobs.", "a..b", "jo\0bs"])
def test_a_table_name_has_one_or_two_parts(name: str) -> None:
    with pytest.raises(ValueError, match=r"'table' or 'schema\.table'"):
        Table(name, id="id")


def test_an_empty_column_name_is_refused() -> None:
    with pytest.raises(ValueError, match="headers must be a non-empty column name"):
        Table("jobs", id="id", headers="")
    with pytest.raises(ValueError, match="id must be a non-empty column name"):
        Table("jobs", id=None)  # type: ignore[call-overload]


def test_a_generated_column_must_have_a_role() -> None:
    assert Table("jobs", id="id", payload="body", generated=["id"]).generated == {"id"}
    with pytest.raises(
        ValueError, match=r"generated may only list columns that have a role in 'jobs', not \['other'\]"
    ):
        Table("jobs", id="id", generated=["other"])


def test_tables_compare_by_value_and_keep_their_roles_when_renamed() -> None:
    assert minimal() == minimal()
    assert minimal().renamed("dead") == minimal("dead")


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


# --- headers and rows


def test_headers_round_trip_byte_for_byte() -> None:
    headers = {f"h{number}": bytes([number, 255 - number]) for number in range(21)}
    headers |= {"empty": b"", "text": "ünï".encode(), '"quoted"': b"\x00\n"}
    assert len(headers) == 24
    assert load(dump(headers)) == headers


def test_headers_from_other_producers_are_read_leniently() -> None:
    """NULL means no headers, and a value that is not a string is kept as JSON."""
    assert load(None) == load("") == {}
    assert load('{"n": 1, "o": {"a": []}, "z": null}') == {"n": b"1", "o": b'{"a": []}', "z": b"null"}
    assert load(b'{"a": "b"}') == {"a": b"b"}


@pytest.mark.parametrize("column", ["[1]", "no json", '{"a": {"base64": "?"}}', b"\xff", "3"])
def test_invalid_headers_raise_value_error(column: str | bytes) -> None:
    with pytest.raises(ValueError, match=r"."):
        load(column)


def test_a_row_is_a_json_object() -> None:
    """In row mode, this lets the body of a delivery be published again as a row."""
    row = {"id": 1, "x": 0.5, "s": "ä", "raw": b"\xff", "none": None}
    assert json.loads(dump_row(row))["raw"] == {"base64": "/w=="}
    assert load_row(dump_row(row)) == row
    for body in (b"[]", b'{"a": []}', b"\xff"):
        with pytest.raises(ValueError, match=r"."):
            load_row(body)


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


# --- brokers and queues, before any I/O


@pytest.mark.parametrize(
    "url",
    [
        "",
        "orders.db",
        "sqlite:orders.db",
        "sqlite://",
        "sqlite:///",
        "sqlite://host/orders.db",
        "sqlite:///:memory:",
        "sqlite:///orders/",
        "sqlite:///orders.db?mode=ro",
        "oracle://user:secret@host/db",
    ],
)
def test_an_invalid_url_is_rejected_without_showing_credentials(url: str) -> None:
    with pytest.raises(ValueError, match=r"sqlite:///relative/path\.db") as caught:
        SqlBroker(url)
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize("interval", [0, -1, float("nan"), float("inf")])
def test_a_poll_interval_is_above_zero(interval: float) -> None:
    with pytest.raises(ValueError, match="poll_interval must be"):
        SqlBroker("sqlite:///orders.db", poll_interval=interval)
    with pytest.raises(ValueError, match="poll_interval must be"):
        SqlBroker("sqlite:///orders.db").queue(minimal(), poll_interval=interval)


def test_construction_does_no_io() -> None:
    broker = SqlBroker("sqlite:////nowhere/at/all.db")
    queue = broker.queue(minimal())
    publisher = broker.publisher("jobs")
    assert repr(broker) == "<SqlBroker sqlite:////nowhere/at/all.db>"
    assert repr(queue) == "<SqlQueue 'jobs' on sqlite:////nowhere/at/all.db>"
    assert repr(publisher) == "<SqlPublisher to 'jobs' on sqlite:////nowhere/at/all.db>"
    assert (queue.name, queue.lease, list(queue.brokers())) == ("jobs", 30.0, [broker])


def test_sqlite_has_no_row_locks() -> None:
    with pytest.raises(ValueError, match=r"Lease\(seconds\) or AdvisoryLock.*SQLite has no row locks"):
        SqlBroker("sqlite:///jobs.db").queue(minimal(), claim=RowLock())


def test_advisory_locks_are_rejected_for_a_table_with_locked_until() -> None:
    broker = SqlBroker("sqlite:///jobs.db")
    with pytest.raises(
        ValueError, match=r"claim must be Lease\(seconds\), not AdvisoryLock.*other consumers may hold leases"
    ):
        broker.queue(minimal(), claim=AdvisoryLock("job-{id}"))
    assert broker.queue(Table("jobs", id="id"), claim=AdvisoryLock("job-{id}")).lease is None


def test_leases_need_a_locked_until_column() -> None:
    with pytest.raises(ValueError, match=r"Lease\(…\) needs a locked_until column"):
        SqlBroker("sqlite:///jobs.db").queue(Table("jobs", id="id"), claim=Lease(5.0))


def test_the_default_claim_strategy_depends_on_locked_until() -> None:
    broker = SqlBroker("sqlite:///jobs.db")
    assert broker.queue(minimal(), claim=None).lease == 30.0
    with pytest.raises(ValueError, match=r"'jobs' has no locked_until column, and SQLite has no row locks"):
        broker.queue(Table("jobs", id="id"))


def test_a_group_is_required_with_a_group_column_and_rejected_without() -> None:
    broker = SqlBroker("sqlite:///jobs.db")
    grouped = minimal(group="grp")
    assert broker.queue(grouped, group="mail").name == "mail"
    with pytest.raises(ValueError, match="'jobs' has no group column"):
        broker.queue(minimal(), group="mail")
    with pytest.raises(ValueError, match="'jobs' has a group column"):
        broker.queue(grouped)
    with pytest.raises(ValueError, match="'jobs' has a group column"):
        broker.publisher(grouped)


def test_the_limit_defaults_to_concurrency_times_batch_size() -> None:
    broker = SqlBroker("sqlite:///jobs.db")
    assert broker.queue(minimal()).limit(8, 5) == 40
    assert broker.queue(minimal(), limit=7).limit(8) == 7
    with pytest.raises(ValueError, match="limit must be"):
        broker.queue(minimal(), limit=0)


def test_a_retry_limit_needs_an_attempt_column_and_a_separate_destination() -> None:
    queue = SqlBroker("sqlite:///jobs.db").queue(minimal(attempt="tries"))
    queue.check(Policy(max_attempts=3, dead_letter="dead"))
    with pytest.raises(ValueError, match="max_attempts"):
        queue.check(Policy(max_attempts=3))
    with pytest.raises(ValueError, match=r"'table' or 'schema\.table'"):
        queue.check(Policy(max_attempts=3, dead_letter="a.b.c"))
    for itself in ("jobs", "Jobs", "main.jobs"):  # all name the same table
        with pytest.raises(ValueError, match="must not be the subscription's own queue 'jobs'"):
            queue.check(Policy(max_attempts=3, dead_letter=itself))
    groups = SqlBroker("sqlite:///jobs.db").queue(minimal(group="grp", attempt="tries"), group="mail")
    groups.check(Policy(max_attempts=3, dead_letter="Mail"))  # group names are case-sensitive
    with pytest.raises(ValueError, match="must not be the subscription's own queue 'mail'"):
        groups.check(Policy(max_attempts=3, dead_letter="mail"))
    with pytest.raises(ValueError, match="no attempt column"):
        SqlBroker("sqlite:///jobs.db").queue(minimal()).check(Policy(max_attempts=3, dead_letter="dead"))


def test_a_publisher_name_must_match_exactly_one_registered_queue_or_table() -> None:
    broker = SqlBroker("sqlite:///jobs.db")
    with pytest.raises(ValueError, match=r"'jobs' must match exactly one .* matches 0 .known names: none yet."):
        broker.publisher("jobs")
    broker.table(minimal())
    assert broker.publisher("jobs").name == "jobs"
    grouped = minimal("mails", group="grp")
    broker.queue(grouped, group="mail")
    assert broker.publisher("mail").name == "mail"
    with pytest.raises(ValueError, match=r"'other' must match .*'jobs', 'mail'"):
        broker.publisher("other")
    with pytest.raises(ValueError, match="has a group column, so it cannot be registered"):
        broker.table(grouped)
    broker.queue(grouped.renamed("letters"), group="mail")
    with pytest.raises(ValueError, match="'mail' must match exactly one queue or table on this broker, but matches 2"):
        broker.publisher("mail")
