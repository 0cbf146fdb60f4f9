"""Schema changes while a link is attached: rows are never read or settled with a stale schema."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

from actors import Runtime, Subscription, open_runtime
from links.abc import Link
from links.errors import LinkRefused, NotApplied, PublishNotAccepted
from links.sql import SqlQueue, Table
from settlement import Ack, Delivery, Outcome, Policy, Retry
from settlement.delivery import OutgoingMessage
from settlement.sql import Delay, Finish, MoveToTable, PutBack, Verb
from tests.support.sqlite_fixtures import (
    Database,
    attached,
    broker_of,
    finish,
    now,
    open_link,
    order,
    settlement_for,
    since,
    until,
)

pytestmark = [pytest.mark.sqlite, pytest.mark.slow]

ROLES = {
    "payload": "body",
    "headers": "heads",
    "partition_key": "lane",
    "group": "grp",
    "priority": "prio",
    "retry_after": "due",
    "attempt": "tries",
    "processed_at": "done",
    "locked_until": "lease",
}
CREATE = (
    "(id INTEGER PRIMARY KEY AUTOINCREMENT, body BLOB, heads TEXT, lane TEXT, grp TEXT, "
    "prio INTEGER NOT NULL DEFAULT 0, due REAL NOT NULL DEFAULT 0, "
    "tries INTEGER NOT NULL DEFAULT 1, done REAL, lease REAL)"
)
POLICY = Policy(max_attempts=1, dead_letter="dead")


def make_table(name: str = "jobs", *without: str, **roles: Any) -> Table[bytes]:
    given: dict[str, Any] = {**ROLES, **roles}
    return Table(name, id="id", **{role: column for role, column in given.items() if role not in without})


@asynccontextmanager
async def fresh_link(
    path: Path, table: Table[Any] | None = None, policy: Policy = POLICY, group: str | None = None
) -> AsyncGenerator[tuple[Database, SqlQueue[Any], Link[Any]], None]:
    """Create `jobs` and `dead`, and attach a link that has not claimed anything yet."""
    database = Database(path / "q.db")
    for name in ("jobs", "dead"):
        database.run(f"CREATE TABLE {name} {CREATE}")
    queue = database.broker().queue(table or make_table("jobs", "group"), group=group)
    async with queue.broker.connect(), attached(queue, policy=policy) as link:
        yield database, queue, link


@pytest.mark.parametrize("how", ["RENAME COLUMN {0} TO other", "DROP COLUMN {0}"])
@pytest.mark.parametrize("column", ROLES.values())
async def test_a_removed_column_fails_the_claim(how: str, column: str, tmp_path: Path) -> None:
    """The error names the column. No row changes, including rows in other groups and rows not yet due."""
    async with fresh_link(tmp_path, make_table(), Policy(), "mail") as (database, _, link):
        database.run("INSERT INTO jobs (body, grp) VALUES ('x', 'mail'), ('y', ?), ('z', 'paper')", column)
        database.run("INSERT INTO jobs (body, grp, due) VALUES ('later', 'mail', ?)", now() + 1000)
        database.run(f"ALTER TABLE jobs {how.format(column)}")
        before = database.rows()
        role = next(role for role, name in ROLES.items() if name == column)
        with pytest.raises(
            LinkRefused, match=f"subscription 'test', table 'jobs': there is no column '{column}' for the role {role}"
        ):
            await link.receive(10)
        assert database.rows() == before


async def test_a_renamed_id_column_fails_claim_and_settlement(tmp_path: Path) -> None:
    """SQLite can read an unknown quoted name as a string, which equals itself and so matches every row."""
    async with fresh_link(tmp_path) as (database, _, link):
        database.run("INSERT INTO jobs (body) VALUES ('a'), ('b'), ('c')")
        (received,) = await link.receive(1)
        database.run("ALTER TABLE jobs RENAME COLUMN id TO number")
        before = database.run("SELECT * FROM jobs")
        with pytest.raises(LinkRefused, match="there is no column 'id' for the role id"):
            await link.receive(3)
        (verdict,) = await link.settle([settlement_for(received, Finish())])
        assert isinstance(verdict, NotApplied)
        assert "there is no column 'id' for the role id" in str(verdict)
        assert database.run("SELECT * FROM jobs") == before


@pytest.mark.parametrize("action", [Finish(), PutBack(count=False), Delay(5.0, count=False), MoveToTable("dead")])
@pytest.mark.parametrize("column", ["body", "due", "done", "tries", "lease"])
async def test_a_settlement_on_an_altered_table_is_not_applied(action: Verb, column: str, tmp_path: Path) -> None:
    async with fresh_link(tmp_path) as (database, _, link):
        database.run("INSERT INTO jobs (body) VALUES ('a'), ('b')")
        (received,) = await link.receive(1)
        database.run(f"ALTER TABLE jobs RENAME COLUMN {column} TO other")
        before = (database.rows(), database.rows("dead"))
        (verdict,) = await link.settle([settlement_for(received, action)])
        assert isinstance(verdict, NotApplied)
        assert f"there is no column '{column}'" in str(verdict)
        with pytest.raises(LinkRefused, match="there is no column"):
            await link.extend([received])
        assert (database.rows(), database.rows("dead")) == before


async def test_a_column_added_to_both_tables_is_copied(tmp_path: Path) -> None:
    """The column order of the two tables may differ."""
    async with fresh_link(tmp_path) as (database, queue, link):
        database.run("INSERT INTO jobs (body) VALUES ('before')")
        (before,) = await link.receive(1)
        for text in ("dead ADD COLUMN note TEXT", "dead ADD COLUMN customer TEXT", "jobs ADD COLUMN customer TEXT"):
            database.run(f"ALTER TABLE {text}")
        database.run("UPDATE jobs SET customer = 'ACME'")
        database.run("INSERT INTO jobs (body, customer) VALUES ('after', 'Bell')")
        (after,) = await link.receive(1)
        assert await link.settle([order(queue, each, Retry(), POLICY) for each in (before, after)]) == [None, None]
        assert database.run("SELECT body, customer FROM dead ORDER BY id") == [("before", "ACME"), ("after", "Bell")]


async def test_a_column_added_only_to_the_queue_prevents_the_move(tmp_path: Path) -> None:
    """The move would lose its value. The error names the missing column."""
    async with fresh_link(tmp_path) as (database, queue, link):
        database.run("INSERT INTO jobs (body) VALUES ('x')")
        (received,) = await link.receive(1)
        database.run("ALTER TABLE jobs ADD COLUMN customer TEXT DEFAULT 'ACME'")
        (verdict,) = await link.settle([order(queue, received, Retry(), POLICY)])
        assert isinstance(verdict, NotApplied)
        with pytest.raises(LinkRefused, match="dead-letter table 'dead': there is no writable column 'customer'"):
            await link.receive(1)
        assert (len(database.rows()), database.rows("dead")) == (1, [])


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("DROP TABLE dead", "dead-letter table 'dead': there is no such table"),
        ("ALTER TABLE dead RENAME TO graves", "dead-letter table 'dead': there is no such table"),
        ("ALTER TABLE dead RENAME COLUMN body TO what", "dead-letter table 'dead': there is no writable column 'body'"),
        ("ALTER TABLE dead ADD COLUMN why TEXT NOT NULL DEFAULT ''", None),
        ("CREATE TABLE another (x)", None),
        ("CREATE INDEX whatever ON jobs (body)", None),
    ],
)
async def test_the_dead_letter_table_is_inspected_again(text: str, reason: str | None, tmp_path: Path) -> None:
    """The link survives a compatible change. An incompatible one is refused before any row has to move."""
    async with fresh_link(tmp_path) as (database, queue, link):
        database.run(text)
        database.run("INSERT INTO jobs (body) VALUES ('x')")
        if reason is not None:
            with pytest.raises(LinkRefused, match=reason):
                await link.receive(1)
            return
        (received,) = await link.receive(1)
        assert await link.settle([order(queue, received, Retry(), POLICY)]) == [None]
        assert [row["body"] for row in database.rows("dead")] == ["x"]


async def test_a_recreated_table_is_used_with_its_new_schema(tmp_path: Path) -> None:
    """The new table has different time types and a different column order."""
    started = now()
    async with fresh_link(tmp_path, make_table("jobs", "group", "priority"), Policy()) as (database, _, link):
        database.run("INSERT INTO jobs (body) VALUES ('old')")
        (old,) = await link.receive(1)
        database.run("DROP TABLE jobs")
        with pytest.raises(LinkRefused, match="table 'jobs': there is no such table"):
            await link.receive(1)
        database.run(
            "CREATE TABLE jobs (lease INTEGER, done TEXT, due INTEGER NOT NULL DEFAULT 0, tries INT DEFAULT 1, lane, "
            "heads, body, id INTEGER PRIMARY KEY AUTOINCREMENT)"
        )
        database.run("INSERT INTO jobs (body) VALUES ('new'), ('newer')")
        (newer,) = await link.receive(2)  # the other row is skipped while `old` holds the same id
        assert since(started, newer.token[1] / 1e6 - 30)
        verdicts = await link.settle([settlement_for(old, Finish()), settlement_for(newer, Finish())])
        assert (type(verdicts[0]).__name__, verdicts[1:]) == ("LeaseLost", [None])
        (new,) = await link.receive(2)
        before = now()
        assert await link.settle([settlement_for(new, Delay(7.0, count=False))]) == [None]
        (due,), (done,) = database.run("SELECT due FROM jobs WHERE id = 1") + database.run(
            "SELECT done FROM jobs WHERE id = 2"
        )
        assert (since(before, due / 1e6 - 7), done.endswith("Z")) == (True, True)


async def test_row_mode_includes_an_added_column(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db")
    database.run("CREATE TABLE jobs (id INTEGER PRIMARY KEY, a, lease REAL)")
    database.run("INSERT INTO jobs (a) VALUES (1), (2)")
    async with open_link(database.broker().queue(Table("jobs", id="id", locked_until="lease"))) as link:
        (first,) = await link.receive(1)
        database.run("ALTER TABLE jobs ADD COLUMN b DEFAULT 'more'")
        (second,) = await link.receive(1)
        assert [each.delivery.message for each in (first, second)] == [
            {"id": 1, "a": 1, "lease": None},
            {"id": 2, "a": 2, "lease": None, "b": "more"},
        ]
        assert await link.settle(finish([first, second])) == [None, None]


async def test_a_publisher_follows_schema_changes(tmp_path: Path) -> None:
    table = make_table("jobs", "group", "priority")
    async with fresh_link(tmp_path, table, Policy()) as (database, queue, _):
        publisher = broker_of(queue).publisher(table)
        await publisher.publish(b"before", headers={"a": b"b"})
        database.run("DROP TABLE jobs")
        with pytest.raises(PublishNotAccepted, match="there is no table 'jobs'"):
            await publisher.publish(b"nowhere")
        database.run(f"CREATE TABLE jobs {CREATE.replace('due REAL', 'due INTEGER')}")
        before = now()
        await publisher.send(OutgoingMessage(b"later", deliver_after=50.0))
        (row,) = database.rows()
        assert isinstance(row["due"], int)
        assert since(before, row["due"] / 1e6 - 50)
        database.run("ALTER TABLE jobs RENAME COLUMN body TO what")
        with pytest.raises(PublishNotAccepted, match="table 'jobs' has no column 'body'"):
            await publisher.publish(b"nowhere")
        database.run("ALTER TABLE jobs RENAME COLUMN what TO body")
        await publisher.publish(b"again")
        assert [row["body"] for row in database.rows()] == [b"later", b"again"]


async def test_a_subscription_is_degraded_until_a_missing_column_is_restored(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db")
    database.run(f"CREATE TABLE jobs {CREATE}")
    database.run("CREATE INDEX jobs_due ON jobs (prio, due, id) WHERE done IS NULL")
    calls: list[bytes] = []

    async def handler(delivery: Delivery[bytes]) -> Outcome:
        calls.append(delivery.body)
        return Ack()

    queue = database.broker(0.02).queue(make_table("jobs", "group"))
    async with open_runtime(Subscription(queue, handler, name="billing")) as runtime:
        database.run("ALTER TABLE jobs RENAME COLUMN body TO payload")
        database.run("INSERT INTO jobs (payload) VALUES ('precious')")
        await until(lambda: "no column 'body'" in str(degraded(runtime)))
        assert (calls, database.rows()[0]["done"]) == ([], None)
        database.run("ALTER TABLE jobs RENAME COLUMN payload TO body")
        with trio.fail_after(20):
            await until(lambda: runtime.ledger("billing").acked == 1, within=10)
    assert calls == [b"precious"]


def degraded(runtime: Runtime) -> object:
    return runtime.statistics()["billing"]
