"""An operator's calls reach every row while other writes of the same process fail.

On SQLite they share a transaction with those writes, so they are rolled back and run again.
"""

import pytest
import trio

from actors import App, Job
from actors.admin import Filter
from links.errors import PublishNotAccepted
from tests.support.sql_variants import Backend, backends

pytestmark = pytest.mark.slow

ORDERS = Job("orders", int)
REFUSED = Job("refused", int)
NUMBERS = list(range(12))


@pytest.fixture
def backend(variant, request):
    return Backend.of(variant, 1, request)


async def keep_failing(app):
    while True:  # until it is cancelled
        with pytest.raises(PublishNotAccepted):
            await app.publish(REFUSED, 1)


@pytest.mark.costly
@backends("lease", long=())
async def test_no_page_is_skipped(backend, monkeypatch):
    monkeypatch.setattr("links.sql.admin.browser._PAGE", 2)
    monkeypatch.setattr("links.sql.admin.browser._SORTED", 5)
    monkeypatch.setattr("links.sql.admin.jobs._STRETCH", 2)
    app = App(backend.broker())
    app.add(ORDERS, REFUSED)
    async with app.open(consume=False, create=True), trio.open_nursery() as nursery:
        backend.run("CREATE UNIQUE INDEX one_row_only ON refused (attempt)")
        await app.publish(REFUSED, 1)
        for number in NUMBERS:
            await app.publish(ORDERS, number)
        backend.run("INSERT INTO dead_orders SELECT * FROM orders")
        backend.run("DELETE FROM orders")
        for _ in range(4):
            nursery.start_soon(keep_failing, app)

        dead = app.dead_letters(ORDERS)
        waiting = app.jobs(ORDERS)
        assert [int(each.body) for each in await dead.list()] == NUMBERS
        assert (await dead.replay(limit=8)).done == 8
        assert (await dead.delete(Filter())).done == 4
        assert [int(each.body) for each in await waiting.list()] == NUMBERS[:8]
        assert (await waiting.delete(Filter())).done == 8
        nursery.cancel_scope.cancel()
