"""The library takes the file's write lock only in order to write."""

import sqlite3
from contextlib import closing

import pytest
import trio

from actors import App, Job
from links.sql import AdvisoryLock, SqlBroker, Table
from links.sql.sqlite.session import SqliteSession
from tests.support.sql_variants import record_calls
from tests.support.waiting import PATIENCE, until

pytestmark = pytest.mark.sqlite

ORDERS = Job("orders", int)


def connect(path):
    return closing(sqlite3.connect(path, isolation_level=None, timeout=0))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["plain", "ordered", "advisory"])
async def test_an_idle_worker_takes_no_write_lock(tmp_path, monkeypatch, kind):
    path = tmp_path / "shop.db"
    broker = SqlBroker(path, poll_interval=0.01)
    roles = {"id": "id", "payload": "body", "attempt": "attempt", "retry_after": "due"}
    options = {
        "plain": {},
        "ordered": {"ordered": True},
        "advisory": {"source": broker.queue(Table("orders", **roles), claim=AdvisoryLock("order-{id}"))},
    }
    job = Job("orders", int, **options[kind])
    app = App(broker)
    app.handle(job)(lambda _: None)
    run_combined = SqliteSession.run_combined
    attempts = []

    async def with_another_writer(session, operation):
        async def then_try_to_lock():
            await operation()
            with connect(path) as other:
                try:
                    other.execute("BEGIN IMMEDIATE")
                except sqlite3.OperationalError as error:
                    attempts.append(str(error))
                else:
                    attempts.append("free")

        return await run_combined(session, then_try_to_lock)

    async with app.open(create=True) as runtime:
        await app.publish(job, 1)
        await runtime.wait_for("orders", acked=1, within=PATIENCE)
        await app.publish(job, 2, delay=3600)
        monkeypatch.setattr(SqliteSession, "run_combined", with_another_writer)
        await until(lambda: len(attempts) >= 5)
    assert set(attempts) == {"free"}


async def test_a_claim_reads_again_if_another_writer_commits_before_its_first_write(tmp_path, monkeypatch):
    path = tmp_path / "shop.db"
    app = App(SqlBroker(path, poll_interval=0.01))
    handled = []
    app.handle(ORDERS)(lambda delivery: handled.append((delivery.message, delivery.attempt)))
    write_many = SqliteSession.write_many

    def overtaken(*arguments):
        monkeypatch.setattr(SqliteSession, "write_many", write_many)
        with connect(path) as other:
            other.execute("UPDATE orders SET due = due + 3600 WHERE id = 1")
        return write_many(*arguments)

    async with app.open(create=True, consume=False):
        await app.publish_many(ORDERS, [1, 2])
    monkeypatch.setattr(SqliteSession, "write_many", overtaken)
    async with app.open() as runtime:
        await runtime.wait_for("orders", acked=1, within=PATIENCE)
    assert handled == [(2, 1)]


async def test_a_transaction_that_begins_immediate_can_read_and_then_write_while_jobs_flow(tmp_path, monkeypatch):
    path = tmp_path / "shop.db"
    app = App(SqlBroker(path))
    app.add(ORDERS)
    async with app.open(create=True, consume=False):
        with connect(path) as web:
            web.execute("BEGIN IMMEDIATE")
            web.execute("SELECT count(*) FROM orders").fetchall()
            tries = record_calls(monkeypatch, SqliteSession, "run_combined")
            async with trio.open_nursery() as nursery:
                for number in range(3):
                    nursery.start_soon(app.publish, ORDERS, number)
                await until(lambda: len(tries) >= 3)
                web.execute("CREATE TABLE visits (number INTEGER)")
                web.execute("COMMIT")
            assert web.execute("SELECT count(*) FROM orders").fetchall() == [(3,)]
