"""The examples of docs/ordering.md."""

import sqlite3
from contextlib import closing

import pytest

from links.sql import AdvisoryLock, SqlBroker
from tests.support.manual_pages import Page
from tests.support.sql_links import attached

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
