"""The example and SQL of docs/sqlite.md."""

import sqlite3
from contextlib import closing

import pytest

from tests.support.manual_pages import Page, attach_with_dead_letter, statements

PAGE = Page("sqlite")

pytestmark = pytest.mark.sqlite


@pytest.mark.servers
def test_example(tmp_path):
    assert PAGE.run(tmp_path) == "shipping a lamp\n"


async def test_sql_matches_ddl_and_attaches_without_warnings(tmp_path, caplog):
    table, (sql,) = PAGE.load()["ORDERS"], PAGE.blocks("sql")
    assert statements(table.ddl("sqlite")) == statements(sql)
    with closing(sqlite3.connect(tmp_path / "orders.db")) as connection:
        connection.executescript(sql)
    await attach_with_dead_letter(f"sqlite:///{tmp_path}/orders.db", table)
    assert caplog.records == []
