"""The example and SQL of docs/mysql.md."""

import pytest

from tests.support.manual_pages import Page, attach_with_dead_letter, statements

PAGE = Page("mysql")

pytestmark = [pytest.mark.mysql, pytest.mark.servers]


def test_example(mysql_database, tmp_path):
    assert PAGE.run(tmp_path, mysql_database) == "shipping a lamp\n"


async def test_sql_matches_ddl_and_attaches_without_warnings(mysql_database, caplog):
    names, (sql,) = PAGE.load(), PAGE.blocks("mysql")
    table = names["ORDERS"]
    assert statements(table.ddl("mysql")) == statements(table.ddl("mariadb")) == statements(sql)
    for _ in range(2):
        await names["SqlBroker"](mysql_database).create(names["ORDERS"])
    await attach_with_dead_letter(mysql_database, table)
    assert caplog.records == []
