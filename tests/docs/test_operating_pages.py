"""The programs of docs/monitoring.md and docs/dead-letters.md, and the figures of docs/running-the-database.md."""

import re

import pytest
import trio

from actors import App, Job
from links.sql import Table, transaction
from links.sql.model.timing import TIMING
from tests.docs.processes import succeed
from tests.support.manual_pages import Page
from tests.support.outbox_fixtures import BOTH, made
from tests.support.waiting import until

PROGRAMS = [
    pytest.param(code, output, id=f"{page}-{number}")
    for page in ("monitoring", "dead-letters")
    for number, (code, output) in enumerate(
        re.findall(r"```python\n(.*?)```(?:\n\n```text\n(.*?)```)?", Page(page).text, re.DOTALL), 1
    )
]


@pytest.mark.servers
@pytest.mark.parametrize(("code", "output"), PROGRAMS)
def test_a_program_prints_what_the_page_shows(code, output, tmp_path):
    assert succeed(tmp_path, "-c", code) == output


@pytest.mark.postgres
@pytest.mark.servers
async def test_a_replay_with_sql_keeps_the_message_and_resets_its_attempt(tmp_path, request):
    tables = made("postgresql", tmp_path, request)
    await tables.broker().create(Table.standard("orders"))
    tables.run("""INSERT INTO dead_orders (body, attempt, headers, partition_key) VALUES ('a', 6, '{"h": "1"}', 'k')""")
    tables.run(*Page("dead-letters").blocks("sql"))
    assert tables.run("SELECT body, attempt, headers, partition_key FROM orders") == [(b"a", 1, {"h": "1"}, "k")]
    assert tables.run("SELECT * FROM dead_orders") == []


@pytest.mark.parametrize("dialect", BOTH[1:])
async def test_a_worker_keeps_the_stated_number_of_connections(dialect, tmp_path, request, monkeypatch):
    tables, job, started, finish = made(dialect, tmp_path, request), Job("orders", int), [], trio.Event()
    monkeypatch.setattr(TIMING, "spare_connection", 0.2)
    app = App(tables.broker())
    sessions = "pg_stat_activity WHERE datname = current_database() AND application_name = 'trio-settlement'"
    if tables.mysql:
        sessions = "information_schema.processlist WHERE db = database() AND id <> connection_id()"
    formula = re.search(r"needs `(.*?)`", Page("running-the-database").text)[1]
    stated = eval(formula, {"handlers": 3, "pool": 1}) - tables.mysql  # noqa: S307 -- our own page

    def count():
        return tables.run(f"SELECT count(*) FROM {sessions}")[0][0]  # noqa: S608 -- constants

    @app.handle(job, concurrency=3)
    async def handle(delivery):
        async with transaction(delivery):
            started.append(delivery)
            await finish.wait()

    async with app.open(create=True):
        for number in range(3):
            await app.publish(job, number)
        async with app.broker.transaction():
            await until(lambda: len(started) == 3)
            await until(lambda: count() in (stated - 1, stated))  # publishing needs its own only now and then
        finish.set()
        await until(lambda: count() == 2 - tables.mysql)
