"""The examples of docs/custom-sql.md."""

from datetime import UTC, datetime

import pytest

from actors import App, Job
from links.sql import SqlBroker, Table
from settlement import Retry
from tests.support.manual_pages import Page
from tests.support.waiting import PATIENCE

PAGE = Page("custom-sql")
NEWEST_FIRST = "shipping a chair\nshipping a lamp\n"


@pytest.mark.postgres
@pytest.mark.servers
def test_example(database, tmp_path, monkeypatch):
    monkeypatch.setenv("DATABASE_URL", database)
    assert PAGE.run(tmp_path) == NEWEST_FIRST


@pytest.mark.sqlite
@pytest.mark.servers
def test_example_works_on_sqlite_without_the_locking_clause(tmp_path, monkeypatch):
    monkeypatch.setenv("DATABASE_URL", "sqlite:///orders.db")
    page = Page("custom-sql")
    page.text = page.text.replace("FOR UPDATE SKIP LOCKED", "")
    assert page.run(tmp_path) == NEWEST_FIRST


@pytest.mark.sqlite
async def test_the_retry_statement_sends_a_row_to_the_back_and_its_attempt_is_counted(tmp_path):
    names = {}
    exec(PAGE.blocks("py")[0], names)  # noqa: S102 -- our own page
    broker = SqlBroker(tmp_path / "shop.db")
    job = Job("ship_order", str, source=broker.queue(Table.standard("ship_order"), custom=names["RETRY_LAST"]))
    app = App(broker)
    calls = []

    @app.handle(job)
    async def ship(delivery):
        calls.append((delivery.message, delivery.attempt))
        return Retry() if len(calls) == 1 else None

    async with app.open(consume=False, create=True):
        await app.publish(job, "lamp", due=datetime(2020, 1, 1, tzinfo=UTC))
        await app.publish(job, "chair", due=datetime(2020, 1, 2, tzinfo=UTC))
    async with app.open() as runtime:
        await runtime.wait_for("ship_order", acked=2, within=PATIENCE)
    assert calls == [("lamp", 1), ("chair", 1), ("lamp", 2)]
