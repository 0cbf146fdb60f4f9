"""The recipe of docs/job-status.md, on PostgreSQL. The tests supply the reader's own module, `documents`."""

import sys
from types import SimpleNamespace

import psycopg
import pytest
import trio

from actors.admin import Filter
from links.sql import Table
from tests.docs.recipe_workers import crashing, edited, in_either_transaction, two_workers, wait_for_the_crash
from tests.support.manual_pages import Page
from tests.support.waiting import PATIENCE, block_until, until

pytestmark = [pytest.mark.postgres, pytest.mark.servers]

PAGE = Page("job-status")
(RECIPE,) = PAGE.blocks("python")
ONE_ATTEMPT = edited(RECIPE, "concurrency=4", "concurrency=4, max_attempts=1")

DOCUMENTS = """
async def render(report_id):
    if report_id.startswith("bad"):
        raise ValueError(report_id)
    return f"/{report_id}.pdf"
"""


@pytest.fixture
def connection(database, monkeypatch):
    monkeypatch.setenv("DATABASE_URL", database)
    with psycopg.connect(database, autocommit=True) as connection:
        yield connection


@pytest.fixture
def load(connection, monkeypatch):
    """Return a function that loads the recipe and creates its tables."""

    def load(code, render=None):
        monkeypatch.setitem(sys.modules, "documents", SimpleNamespace(render=render))
        names = {}
        exec(code, names)  # noqa: S102 -- our own page
        connection.execute(Table.standard("make_report", unique_key=True).ddl("postgresql"))
        connection.execute(PAGE.blocks("sql")[0])
        return SimpleNamespace(**names)

    return load


async def test_each_status_of_the_table(connection, load):
    seen = []
    failures = [ValueError(), ValueError()]

    async def render(report_id):
        seen.append(service.status(connection, report_id))
        if failures:
            raise failures.pop()
        return "/a.pdf"

    async def work_until(**counts):
        async with service.app.open() as runtime:
            await runtime.wait_for("make_report", within=PATIENCE, **counts)
        seen.append(service.status(connection, "a"))

    service = load(ONE_ATTEMPT, render)
    assert service.status(connection, "a") == "unknown"
    for _ in ("the first request", "a new request"):
        service.request_report(connection, "a")
        assert service.status(connection, "a") == "waiting"
        await work_until(dead_lettered=1)

    await service.app.dead_letters(service.MAKE_REPORT).replay(Filter(), limit=1)
    assert service.status(connection, "a") == "waiting"
    await work_until(acked=1)
    assert seen == ["running", "failed", "running", "failed", "running", "finished"]


async def test_a_job_is_never_unknown_while_it_moves_between_the_tables(connection, load):
    async def render(report_id):
        raise ValueError(report_id)

    seen = set()
    replayed = trio.Event()

    def watch():
        while not replayed.is_set():
            trio.from_thread.check_cancelled()
            seen.add(service.status(connection, "a"))

    service = load(ONE_ATTEMPT, render)
    service.request_report(connection, "a")
    async with service.app.open() as runtime, trio.open_nursery() as nursery:
        nursery.start_soon(trio.to_thread.run_sync, watch)
        await until(lambda: "failed" in seen)
        for count in range(1, 21):
            await runtime.wait_for("make_report", dead_lettered=count, within=PATIENCE)
            await service.app.dead_letters(service.MAKE_REPORT).replay()
        replayed.set()
    assert "unknown" not in seen


@in_either_transaction(RECIPE)
def test_two_workers_and_a_crash(code, connection, load, tmp_path):
    service = load(RECIPE)
    expected = {f"good-{number}": "finished" for number in range(30)}
    expected |= {f"bad-{number}": "failed" for number in range(5)}
    for report_id in expected:
        service.request_report(connection, report_id)
    connection.execute("UPDATE make_report SET attempt = 5 WHERE unique_key LIKE 'bad%'")  # as after four failures

    def statuses():
        found = {report_id: service.status(connection, report_id) for report_id in expected}
        assert "unknown" not in found.values()
        return found

    (tmp_path / "documents.py").write_text(DOCUMENTS)
    with two_workers(tmp_path, crashing(code, "delivery.message == 'good-10'")) as workers:
        survivor = wait_for_the_crash(workers)
        connection.execute("UPDATE make_report SET locked_until = NULL")  # instead of waiting for the leases
        block_until(lambda: statuses() == expected, survivor, explain=statuses)
