"""The steps of docs/schedules-keys-priorities.md for giving an existing job priorities and unique keys."""

import re

import pytest

from actors import Job
from tests.support.programs import python
from tests.support.sql_variants import backends

APP = """
from actors import App, Job
from links.sql import SqlBroker

app = App(SqlBroker({url!r}))
app.handle(Job("embed", int, priority=True, unique_key=True))(print)
"""


@pytest.mark.slow
@pytest.mark.costly
@backends("lease")
async def test_the_steps_end_with_the_right_indexes(site, tmp_path):
    await site.broker().create(Job("embed", int))
    (tmp_path / "shop.py").write_text(APP.format(url=site.url))

    def output(*command):
        done = python(tmp_path, "-m", "actors.cli", *command, "shop:app")
        return done.stdout + done.stderr

    columns = re.findall(r'^ +(["`]?(?:priority|unique_key)\b.*?),?$', output("create", "--dry-run"), re.MULTILINE)
    for table in ("dead_embed", "embed"):
        for column in dict.fromkeys(columns):
            site.run(f"ALTER TABLE {table} ADD {column}")
    site.run("CREATE UNIQUE INDEX embed_unique ON embed (unique_key)")
    (statement,) = re.findall(r"CREATE INDEX .*", output("check"))
    site.run(statement)
    site.run("DROP INDEX embed_due" + (" ON embed" if site.backend.mysql else ""))
    assert "0 error(s), 0 warning(s)" in output("check")
