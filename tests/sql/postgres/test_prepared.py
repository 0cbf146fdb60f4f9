"""Prepared statements reuse their plans, and are prepared again after a schema change or deallocation."""

from typing import Any, cast

import attrs
import pytest
import trio

import links.sql
from actors import Subscription, open_runtime
from links.errors import OperationFailed
from links.sql.model.session import StatementFailed
from links.sql.model.timing import TIMING
from links.sql.postgres.psycopg_internals import Adapters
from links.sql.postgres.session import temporary_session
from links.sql.postgres.trio_connection import TrioConnection
from links.sql.postgres.url import parse
from settlement import Delivery
from settlement.sql import Finish, MoveToTable, PutBack
from tests.support.postgres_tables import PostgresTables
from tests.support.sql_links import broker_of, open_link, settlement_for
from tests.support.sql_variants import record_calls
from tests.support.waiting import until

pytestmark = [pytest.mark.postgres, pytest.mark.servers]

REPETITIONS = 8
"""More than psycopg's prepare threshold of five executions."""


async def test_prepared_statements_keep_working_after_dead_lettering(database: str) -> None:
    tables = PostgresTables(database).create()
    queue = tables.broker().queue(tables.table())
    async with open_link(queue) as link:
        for _ in range(3):
            tables.add(b"dead", *[b"done"] * REPETITIONS)
            for number in range(REPETITIONS + 1):
                (received,) = await link.receive(1)
                action = Finish() if number else MoveToTable("dead")
                assert list(await link.extend([received])) == []
                assert list(await link.settle([settlement_for(received, action)])) == [None]
    assert tables.rows() == []
    assert len(tables.rows("dead")) == 3


@pytest.mark.parametrize("whole", [False, True], ids=["payload", "row mode"])
async def test_a_claim_is_prepared_again_after_a_column_type_changes(whole: bool, database: str) -> None:
    tables = PostgresTables(database).create()
    table: Any = tables.table()
    if whole:
        table = attrs.evolve(table, payload=None)
    queue = tables.broker().queue(table)
    tables.add(b"body")
    async with open_link(queue) as link:
        for kind in ("varchar(9)", "text", "bytea USING lane::bytea", "text USING 'k'"):
            for _ in range(REPETITIONS):
                (received,) = await link.receive(1)
                assert received.unreadable is None
                assert list(await link.extend([received])) == []
                assert list(await link.settle([settlement_for(received, PutBack(count=False))])) == [None]
            tables.run(f"ALTER TABLE jobs ALTER lane TYPE {kind}")
        (received,) = await link.receive(1)
        assert received.delivery.key == "k"


async def test_a_deallocated_statement_is_sent_again(database: str) -> None:
    """A pooler may deallocate prepared statements."""
    tables = PostgresTables(database).create()
    # A listener's check for room could still be using a connection when the test writes to it.
    queue = tables.broker(listen_notify=False).queue(tables.table())
    async with open_link(queue) as link:
        publisher = broker_of(queue).publisher(tables.table())
        connections: Any = broker_of(queue)._database.connections
        for _ in range(2):
            for number in range(REPETITIONS):
                await publisher.publish(b"body")
                (received,) = await link.receive(1)
                assert list(await link.extend([received])) == []
                assert list(await link.settle([settlement_for(received, Finish())])) == [None]
                assert received.delivery.attempt == 1, number
            for runner in (*connections.queues._pool.idle, *connections.queues._pool.lent):
                runner.session.connection.pgconn.exec_(b"DEALLOCATE ALL")
    assert tables.rows() == []


async def test_a_missing_statement_for_the_schema_fails_only_one_claim(database: str, monkeypatch) -> None:
    """A proxy may have deallocated it."""
    monkeypatch.setattr(TIMING, "schema_cache", 0.0)
    tables = PostgresTables(database).create()
    tables.add(*[b"body"] * 3 * REPETITIONS)
    queue = links.sql.SqlBroker(database, listen_notify=False).queue(tables.table())
    async with open_link(queue) as link:
        for _ in range(REPETITIONS):
            await link.receive(1)
        for runner in broker_of(queue).database.connections.queues._pool.idle:
            runner.session.connection.pgconn.exec_(b"DEALLOCATE ALL")
        with pytest.raises(OperationFailed, match="does not exist"):
            await link.receive(1)
        assert await link.receive(1)


async def test_a_claim_is_not_planned_each_time(database: str) -> None:
    """Planning reads the ends of an index, which costs more than the claim itself if there are many dead rows."""
    tables = PostgresTables(database).create()
    tables.run("INSERT INTO jobs (payload) SELECT '' FROM generate_series(1, 5000)")
    tables.run("ANALYZE jobs")
    tables.run("DELETE FROM jobs WHERE id <= 4000")
    # A listener's check for room borrows a connection, and the claims would move to that one when it comes back.
    async with open_link(tables.broker(listen_notify=False).queue(tables.table())) as link:
        for _ in range(2 * REPETITIONS):
            received = await link.receive(3)
            assert list(await link.settle([settlement_for(each, Finish()) for each in received])) == [None] * 3
        query = "SELECT custom_plans, generic_plans FROM pg_prepared_statements WHERE statement LIKE '%due AS MAT%'"
        connection: TrioConnection = [*cast("Any", link)._submissions.executor._pool.idle][-1].session.connection
        ((custom_plans, generic_plans),) = await (await connection.execute(query.encode())).fetchall()
    assert custom_plans == 5, "PostgreSQL uses custom plans for the first five executions"
    assert generic_plans > 0


async def test_a_row_lock_claim_is_prepared(database: str) -> None:
    """The claim is part of a multi-statement query, so it uses PREPARE, which is repeated after DEALLOCATE."""
    tables = PostgresTables(database, leased=False).create()
    calls: list[bytes] = []
    plans: list[Any] = []

    async def handler(delivery: Delivery[bytes]) -> None:
        calls.append(delivery.body)
        async with links.sql.transaction(delivery) as connection:
            query = "SELECT sum(custom_plans), sum(generic_plans) FROM pg_prepared_statements"
            plans.append(await (await connection.execute(query)).fetchone())
            if len(calls) % 20 == 0:
                await connection.execute("DEALLOCATE ALL")

    async with open_runtime(Subscription(tables.broker().queue(tables.table()), handler, name="jobs")) as runtime:
        for number in range(50):
            tables.add(b"%d" % number)
            await until(lambda: runtime.ledger("jobs").acked == len(calls) == number + 1)  # noqa: B023 -- called now
            if number == 35:
                # Use a thread, because ALTER TABLE waits for any claim in progress.
                await trio.to_thread.run_sync(tables.run, "ALTER TABLE jobs ALTER lane TYPE varchar(9)")
    assert calls == [b"%d" % number for number in range(50)]
    assert tables.rows() == []
    assert max(custom_plans for custom_plans, _ in plans) == 5
    assert max(generic_plans for _, generic_plans in plans) > 5


@pytest.mark.parametrize("grouped", [False, True])
async def test_a_prepared_claim_accepts_special_characters_in_the_group(grouped: bool, database: str) -> None:
    tables = PostgresTables(database, leased=False, grouped=grouped).create()
    group = """it's 100 %(limit)s of $1 \\ "x" """ if grouped else None
    queue = tables.broker().queue(tables.table(), group=group)
    for number in range(6):
        tables.add(b"%d" % number)
    if grouped:
        tables.run("UPDATE jobs SET grp = %s", group)
    seen: list[bytes] = []

    async def handler(delivery: Delivery[bytes]) -> None:
        seen.append(delivery.body)

    async with open_runtime(Subscription(queue, handler, name="jobs")) as runtime:
        await until(lambda: runtime.ledger("jobs").acked == 6)
    assert seen == [b"%d" % number for number in range(6)]


async def test_a_pipeline_gives_each_statement_its_own_result(database: str) -> None:
    """Also when a statement repeats in a pipeline, after an error, and when a parameter changes its type."""
    sql = "SELECT 100 / %(n)s::numeric"
    async with temporary_session(parse(database)) as session:
        for numbers in ((1, 2), (4, 0), (5, 2**40), (0.5, 10)) * 4:
            try:
                results = await session.pipeline(*((sql, {"n": each}) for each in numbers))
            except StatementFailed:
                assert 0 in numbers
            else:
                assert [float(each.value) for each in results] == pytest.approx([100 / each for each in numbers])


async def test_a_session_does_not_keep_its_rows(database: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise each connection would hold a copy of the payloads that it claimed last."""
    async with temporary_session(parse(database)) as session:
        loaded = record_calls(monkeypatch, Adapters, "load")
        assert (await session.execute("SELECT %(n)s::int", {"n": 7})).value == 7
        assert [call[-1].ntuples for call in loaded] == [0]


async def test_a_failure_leaves_prepared_statements_usable_and_their_number_bounded(database: str, monkeypatch) -> None:
    """The failures come before, during and after the round trips that prepare and deallocate."""
    monkeypatch.setattr("links.sql.postgres.pipeline._MAX_KNOWN", 3)
    async with temporary_session(parse(database)) as session:
        for failing in range(10):
            for use in range(10):
                statements = ("SELECT 1 / %(n)s", {"n": int(use != failing)}), (f"SELECT {failing}", {})
                if use == failing:
                    with pytest.raises(StatementFailed, match="division by zero"):
                        await session.pipeline(*statements)
                else:
                    assert [each.value for each in await session.pipeline(*statements)] == [1, failing]
        assert (await session.batch("SELECT count(*) FROM pg_prepared_statements"))[0].value == 3
