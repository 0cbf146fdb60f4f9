"""The number of pages that a claim or settlement reads does not grow with the table.

The tests EXPLAIN the library's statements, because timings are unreliable on a busy machine. Autovacuum is off.
"""

from collections.abc import Callable
from typing import Any

import psycopg
import pytest

from links.sql import Lease, RowLock, Table
from links.sql.consuming.claims import ClaimRequest
from links.sql.postgres.claims import _token_arrays
from settlement.sql import Delay, Finish
from tests.sql.postgres.internals import open_store
from tests.support.postgres_tables import PostgresTables

pytestmark = [pytest.mark.postgres, pytest.mark.servers, pytest.mark.slow]

MANY = pytest.mark.parametrize("many", [20_000, pytest.param(1_000_000, marks=pytest.mark.long)])
STRATEGIES = pytest.mark.parametrize("leased", [True, False], ids=["lease", "row lock"])
FEW = 1_000
CLAIM_LIMIT = 100
"""Rows per lease claim. A row-lock claim takes one row."""


def table(*, leased: bool, marks: bool = True) -> Table[bytes]:
    return Table(
        "jobs",
        id="id",
        payload="payload",
        retry_after="due",
        attempt="attempt",
        processed_at="done" if marks else None,
        locked_until="lock" if leased else None,
    )


def fill(tables: PostgresTables, rows: int, **columns: str) -> None:
    """Insert `rows` rows, which are due unless `columns` overrides that."""
    given = {"payload": "'a'", "due": "now() - interval '1 h' + n * interval '1 us'", **columns}
    names, values = ", ".join(given), ", ".join(given.values())
    tables.run(f"INSERT INTO jobs ({names}) SELECT {values} FROM generate_series(1, {rows}) n")  # noqa: S608


def vacuum(tables: PostgresTables) -> None:
    tables.run("VACUUM ANALYZE jobs")


def create_tables(database: str, queue: Table[bytes]) -> PostgresTables:
    """Create the table from the library's recommended DDL."""
    tables = PostgresTables(database)
    with psycopg.connect(database, autocommit=True) as connection:
        connection.execute(queue.ddl("postgresql").encode())
    tables.run("ALTER TABLE jobs SET (autovacuum_enabled = off)")
    return tables


def pages(database: str, statement: str, values: dict[str, Any]) -> int:
    """Return the number of pages that the statement reads, and roll it back.

    Index scans are forced so that the counts for small and large tables are comparable.
    """
    with psycopg.connect(database) as connection:
        for way in ("seqscan", "bitmapscan", "hashjoin", "mergejoin"):
            connection.execute(f"SET LOCAL enable_{way} = off".encode())
        explain = b"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) " + statement.encode()
        row = connection.execute(explain, values).fetchone()
        connection.rollback()
    assert row is not None
    plan = row[0][0]["Plan"]
    return int(plan["Shared Hit Blocks"] + plan["Shared Read Blocks"])


async def page_counts(database: str, queue: Table[bytes]) -> dict[str, int]:
    """Return the page counts for claims, settlements and lease renewal."""
    claim = {"group": None, "skip": [], "limit": 1, "lease": 60.0, "last_attempt": None, "largest_body": None}
    async with open_store(database, queue, Lease(60.0) if queue.locked_until else RowLock()) as (store, session):
        statements = store.queue.statements
        if queue.locked_until is None:
            found = {"claim of 1": pages(database, statements.lock_next, claim)}
            row_id = (await session.execute(statements.lock_next, claim)).value
            for name in ("finish", "delay"):
                found[name] = pages(database, getattr(statements, name), {"ids": [row_id], "delay": 1.0})
        else:
            found = {
                f"claim of {limit}": pages(database, statements.claim, claim | {"limit": limit, "wanted": limit})
                for limit in (1, CLAIM_LIMIT)
            }
            tokens = [row.token for row in await store.claim(session, ClaimRequest(CLAIM_LIMIT))]
            for name in ("finish", "extend"):
                found[name] = pages(database, getattr(statements, name), _token_arrays(tokens) | {"lease": 60.0})
            await store.settle(session, [Delay(0, count=False, refund=True)] * len(tokens), tokens)
    return found


def assert_bounded(small: dict[str, int], large: dict[str, int]) -> None:
    """Check that no page count has more than doubled."""
    assert small.keys() == large.keys()
    assert {name: (small[name], count) for name, count in large.items() if count > 2 * small[name]} == {}


@pytest.mark.costly
@STRATEGIES
@MANY
async def test_page_counts_do_not_grow_with_ready_finished_or_delayed_rows(
    many: int, leased: bool, database: str, report_measurement: Callable[[str], None]
) -> None:
    queue = table(leased=leased)
    tables = create_tables(database, queue)
    fill(tables, FEW)
    vacuum(tables)
    small = await page_counts(database, queue)
    for name, columns in (
        ("ready", {}),
        ("finished", {"done": "now()"}),
        ("delayed", {"due": "now() + interval '1 day' + n * interval '1 s'"}),
    ):
        fill(tables, many, **columns)
        vacuum(tables)
        large = await page_counts(database, queue)
        report_measurement(f"{many:,} {name} more: pages {small} -> {large}")
        assert_bounded(small, large)


@STRATEGIES
@MANY
async def test_only_the_first_claim_reads_unvacuumed_rows(
    many: int, leased: bool, database: str, report_measurement: Callable[[str], None]
) -> None:
    """The first claim marks the index entries of deleted rows as dead. VACUUM restores the original cost."""
    queue = table(leased=leased, marks=False)
    tables = create_tables(database, queue)
    fill(tables, many + FEW)
    vacuum(tables)
    small = await page_counts(database, queue)
    tables.run("DELETE FROM jobs WHERE id <= %s", many)
    first = await page_counts(database, queue)
    second = await page_counts(database, queue)
    report_measurement(f"after {many:,} deletions: pages {small} -> {first}, then {second}")
    assert first["claim of 1"] > second["claim of 1"]
    assert second["claim of 1"] < many / 100, "dead index entries should not cause heap reads"
    vacuum(tables)
    assert_bounded(small, await page_counts(database, queue))


async def test_claims_and_settlements_of_all_sizes_share_few_plans_and_lock_only_their_rows(database: str) -> None:
    queue = table(leased=True, marks=False)
    tables = create_tables(database, queue)
    fill(tables, 3 * FEW)
    vacuum(tables)
    async with open_store(database, queue, Lease(60.0)) as (store, session):
        for size in [*range(1, 20), 63, 64] * 2:
            tokens = [row.token for row in await store.claim(session, ClaimRequest(size))]
            assert len(tokens) == size
            await store.settle(session, [Finish()] * size, tokens)
        prepared = "SELECT count(*) FROM pg_prepared_statements WHERE statement ~ '^WITH (due|held)'"
        assert (await session.execute(prepared)).value == 4
        assert (await session.execute("SELECT count(*) FROM jobs WHERE xmax::text <> '0'")).value == 0
