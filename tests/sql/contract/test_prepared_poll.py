"""The poll of many tables is planned once, and its plan suits tables that grow."""

import pytest

from links.sql.model.session import StatementFailed
from tests.support.sql_databases import holding
from tests.support.sql_variants import backends

on_postgres = backends("postgres lease")
LONG = 30.0
FOUND = ("SELECT %(text)s::text", {"text": "100% 'text' %(wanted)s"})
EMPTY = ("SELECT id FROM jobs LIMIT 1", {})
PREPARED = "SELECT name FROM pg_prepared_statements WHERE statement LIKE 'SELECT 0 WHERE%'"


@pytest.fixture
async def session(backend):
    runner = await backend.broker().database.dialect.connect()
    yield runner.session
    runner.close()


async def prepared(session):
    (found,) = await session.batch(PREPARED)
    return found.rows


@on_postgres
async def test_one_statement_serves_any_of_its_queries_and_runs_no_other(session):
    queries = [FOUND, EMPTY, FOUND, ("SELECT 1 / count(*) FROM jobs", {})]
    assert await session.which_have_rows(LONG, queries, {0, 1}) == [0]
    (first,) = await prepared(session)
    assert await session.which_have_rows(LONG, [*queries], {1, 2}) == [2]
    assert await prepared(session) == [first]
    assert await session.which_have_rows(LONG, queries[1:], {0, 1}) == [1]
    (second,) = await prepared(session)
    assert second != first


@on_postgres
async def test_it_gives_up_on_a_locked_table_whether_it_is_prepared_or_not(backend, session):
    (settings,) = await session.batch("SHOW ALL")
    for _ in range(2):
        with holding(backend, "jobs"), pytest.raises(StatementFailed, match="statement timeout"):
            await session.which_have_rows(0.05, [FOUND, EMPTY], {0, 1})
        assert await session.which_have_rows(LONG, [FOUND, EMPTY], {0, 1}) == [0]
    assert await session.batch("SHOW ALL") == [settings]


@on_postgres
async def test_a_plan_for_an_empty_table_does_not_scan_it(backend, session):
    backend.run("VACUUM ANALYZE jobs")
    await session.which_have_rows(LONG, [("SELECT id FROM jobs WHERE id < 0 ORDER BY id LIMIT 1", {})], {0})
    ((name,),) = await prepared(session)
    _, plan = await session.batch("SET LOCAL plan_cache_mode = force_generic_plan", f"EXPLAIN EXECUTE {name}('1')")
    assert "Seq Scan" not in str(plan.rows)
