"""`create` and `check` cover the tables of job sets, on every database."""

import re

import pytest

from tests.support.command import call
from tests.support.own_tables import everywhere

pytestmark = pytest.mark.slow

SHOP = """
from actors import App, Job
from links.sql import SqlBroker

app = App(SqlBroker({url!r}))
app.add(Job("part", int, member=True), Job("finish", int, closing=True))
"""


@everywhere
def test_the_list_of_tables_is_created_once_and_missed_by_an_app_that_only_publishes(site, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "shop.py").write_text(SHOP.format(url=site.url))
    script = call("create shop:app --dry-run").stdout
    assert len(re.findall(r"CREATE TABLE IF NOT EXISTS \W?job_set_tables", script)) == 1

    call("create shop:app")
    call("check shop:app --strict")
    assert site.run("SELECT * FROM job_set_tables") == []

    site.run("DROP TABLE job_set_tables")
    assert call("check shop:app", 1).stdout.count("on table 'job_set_tables', which `trio-settlement create`") == 2
    call("create shop:app")
    call("check shop:app --strict")
