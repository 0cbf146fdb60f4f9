"""Finished rows that an old snapshot keeps slow down few claims, hide no row for long, and are named in health."""

from contextlib import closing

import psycopg
import pytest
import trio

from actors import Subscription, open_runtime
from links.sql import SqlBroker, Table
from links.sql.model.timing import TIMING
from links.sql.postgres import old_snapshots
from links.sql.postgres.old_snapshots import UnvacuumedRows
from settlement import Ack, Retry
from tests.support.sql_variants import Backend, backends, record_calls, serving
from tests.support.waiting import PATIENCE, until

FINISHED = 20_000
READ = (
    "SELECT seq_tup_read + (SELECT sum(idx_tup_read) FROM pg_stat_user_indexes WHERE relname = 'jobs') "
    "FROM pg_stat_user_tables WHERE relname = 'jobs'"
)
OURS = "SELECT FROM pg_stat_activity WHERE application_name = 'trio-settlement' AND datname = current_database()"


@pytest.fixture
def backend(variant, request, monkeypatch):
    monkeypatch.setattr(TIMING, "stall_report", 0.2)
    return Backend.of(variant, 1, request).create()


@pytest.fixture
def report(backend):
    """An open transaction, whose snapshot is older than many finished rows."""
    with psycopg.connect(backend.tables.url) as connection:
        connection.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        connection.execute("SELECT 1")
        backend.run("INSERT INTO jobs (payload) SELECT 'done' FROM generate_series(1, ?)", FINISHED)
        backend.run("DELETE FROM jobs")
        connection.execute("SELECT pg_sleep(%s)", [TIMING.blamed_snapshot])
        yield connection


@pytest.fixture
def vacuum(backend):
    """A slow VACUUM of another table. It has a snapshot too, but that keeps no row."""
    backend.run("CREATE TABLE big AS SELECT repeat('x', 500) FROM generate_series(1, 30000)")
    with closing(psycopg.connect(backend.tables.url, autocommit=True)) as connection:
        connection.execute("SET vacuum_cost_delay = 100; SET vacuum_cost_limit = 1")
        connection.pgconn.send_query(b"VACUUM big")
        running = "SELECT 1 FROM pg_stat_progress_vacuum WHERE relid = 'big'::regclass"
        trio.run(until, lambda: backend.run(running))
        backend.run("INSERT INTO dead (payload) VALUES ('a later transaction')")
        yield
        backend.run(f"SELECT pg_terminate_backend({connection.info.backend_pid})")


def queue_of(backend):
    return SqlBroker(backend.tables.url, poll_interval=600).queue(backend.table(), claim=backend.claim)


@pytest.mark.costly
@backends("postgres")
async def test_most_claims_do_not_read_the_finished_rows(backend, report):
    async def handle(_):
        pass

    backend.add(*[b"a"] * 300)
    before = backend.run(READ)[0][0]
    async with serving(backend, handle, queue=queue_of(backend)) as (runtime, _):
        await runtime.wait_for("billing", acked=300, within=PATIENCE)
    await until(lambda: not backend.run(OURS))  # sessions report their statistics as they end
    assert FINISHED < backend.run(READ)[0][0] - before < 300 * FINISHED / 4


@backends("postgres")
async def test_rows_behind_the_start_are_found_without_a_regular_poll(backend, report, monkeypatch):
    moves, handled = record_calls(monkeypatch, UnvacuumedRows, "_move"), []

    async def handle(delivery):
        handled.append(delivery.body)
        return Retry() if handled == [b"retried"] else Ack()

    queue = queue_of(backend)
    async with serving(backend, handle, queue=queue, concurrency=2) as (runtime, _):
        await until(lambda: moves, within=30)
        await queue.broker.publisher(backend.table()).publish_many([b"retried", b"a"])
        await runtime.wait_for("billing", acked=2, within=30)
        backend.run("INSERT INTO jobs (payload, retry_after) VALUES ('late', now() - interval '1 day')")
        queue.broker.wake("jobs", None)
        await runtime.wait_for("billing", acked=3, within=30)
    assert sorted(handled) == [b"a", b"late", b"retried", b"retried"]


@backends("postgres lease", "postgres row lock")
async def test_health_names_the_transaction_until_it_ends(backend, vacuum, report, monkeypatch, caplog):
    async def handle(_):
        pass

    monkeypatch.setattr(TIMING, "old_snapshot", 0.0)
    async with serving(backend, handle) as (runtime, _):
        await until(lambda: "old snapshot" in str(runtime.health().problems))
        assert f"the transaction of process {report.info.backend_pid} holds" in str(runtime.health().problems)
        assert runtime.health().ready
        runtime.pause("billing")
        await until(lambda: not runtime.statistics()["billing"].attached)
        runtime.resume("billing")
        await until(lambda: "old snapshot" in str(runtime.health().problems))
        assert "'removing finished rows' is over" not in caplog.text
        report.commit()
        await until(lambda: not runtime.health().degraded)


@backends("postgres lease", "postgres row lock")
async def test_health_follows_the_transaction_while_a_queue_is_idle_beside_another(backend, request, monkeypatch):
    async def handle(_):
        pass

    broker, other = backend.broker(), Table.standard("other")
    await broker.create(other)
    billing = Subscription(broker.queue(backend.table(), claim=backend.claim), handle, name="billing")
    monkeypatch.setattr(TIMING, "old_snapshot", 0.0)
    scans = record_calls(monkeypatch, UnvacuumedRows, "_scan")
    async with open_runtime(billing, Subscription(broker.queue(other), handle)) as runtime:
        await broker.publisher(backend.table()).publish(b"before the finished rows")
        await runtime.wait_for("billing", acked=1, within=PATIENCE)
        await until(lambda: scans)
        report = request.getfixturevalue("report")
        await broker.publisher(backend.table()).publish(b"before the next scan is due")
        await runtime.wait_for("billing", acked=2, within=PATIENCE)
        await until(lambda: "old snapshot" in str(runtime.health().problems))
        report.commit()
        await until(lambda: not runtime.health().degraded)


@backends("postgres lease")
async def test_a_failed_look_does_not_end_the_report(backend, report, monkeypatch, caplog):
    async def handle(_):
        pass

    monkeypatch.setattr(TIMING, "old_snapshot", 0.0)
    monkeypatch.setattr(TIMING, "dead_row_check", 0.1)
    async with serving(backend, handle) as (runtime, _):
        await until(lambda: "old snapshot" in str(runtime.health().problems))
        monkeypatch.setattr(old_snapshots, "_ENTRIES_READ", "SELECT 1 / 0")
        scans = record_calls(monkeypatch, UnvacuumedRows, "_scan")
        await until(lambda: len(scans) > 4)
        assert "old snapshot" in str(runtime.health().problems)
        assert "'removing finished rows' is over" not in caplog.text
