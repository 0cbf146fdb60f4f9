"""The examples of docs/ordering.md."""

import re
import sqlite3
from contextlib import closing

import pytest

from actors import App, Job
from links.sql import AdvisoryLock, SqlBroker
from settlement import RetryAfter
from tests.support.manual_pages import Page
from tests.support.sql_links import attached
from tests.support.waiting import PATIENCE

PAGE = Page("ordering")


@pytest.mark.slow
@pytest.mark.parametrize("block", [pytest.param(0, marks=pytest.mark.sqlite), 1], ids=["ordered", "serial_by"])
def test_a_program_prints_what_the_page_says(block, tmp_path):
    assert PAGE.run(tmp_path, block=block) == PAGE.blocks("text")[block]


@pytest.mark.sqlite
async def test_the_fifo_table_attaches_and_refuses_unsupported_options(tmp_path, caplog):
    names = {}
    exec(PAGE.blocks("python")[2], names)  # noqa: S102 -- our own page
    table, broker = names["PAYMENTS"], SqlBroker(tmp_path / "payments.db")
    with closing(sqlite3.connect(tmp_path / "payments.db")) as connection:
        connection.executescript(table.ddl("sqlite"))

    async with broker.connect(), attached(broker.queue(table, group="alice")):
        pass

    assert caplog.records == []
    with pytest.raises(ValueError, match="limit must be 1"):
        broker.queue(table, group="alice", limit=2)
    with pytest.raises(ValueError, match="put the group in the key"):
        broker.queue(table, group="alice", claim=AdvisoryLock("alice"))


@pytest.mark.sqlite
async def test_a_job_is_a_fifo_group_that_waits_for_a_retry_if_the_due_time_is_nullable(tmp_path, caplog):
    names = {}
    exec(PAGE.blocks("python")[2], names)  # noqa: S102 -- our own page
    table = names["PAYMENTS"]
    script, changes = re.subn(r"(\bdue\W+REAL) NOT NULL", r"\1", table.ddl("sqlite"))
    assert changes == 1
    with closing(sqlite3.connect(tmp_path / "payments.db")) as connection:
        connection.executescript(script)
    job = Job("refunds", int, table=table)
    app = App(SqlBroker(tmp_path / "payments.db"))
    calls = []

    @app.handle(job)
    async def refund(delivery):
        calls.append(delivery.message)
        return RetryAfter(0.1) if len(calls) == 1 else None

    async with app.open(consume=False):
        await app.publish_many(job, [1, 2])
    async with app.open() as runtime:
        await runtime.wait_for("refunds", acked=2, within=PATIENCE)
    assert calls == [1, 1, 2]
    assert "is nullable" in caplog.text
