"""Publishes that have piled up during a pause share statements once the server answers again."""

import psycopg
import pytest
import trio

from actors import App, Job
from links.sql import SqlBroker

pytestmark = [pytest.mark.postgres, pytest.mark.servers]

EVENTS = Job("events", int)
COUNT = 1000
PAUSE = 1.0


async def test_publishes_share_transactions_after_their_table_was_locked(database):
    app = App(SqlBroker(database))
    app.add(EVENTS)
    async with app.open(create=True, consume=False):
        with psycopg.connect(database, autocommit=True) as other:
            await app.publish(EVENTS, 0)
            async with trio.open_nursery() as nursery:
                with other.transaction():
                    other.execute("LOCK TABLE events")
                    for number in range(1, COUNT):
                        nursery.start_soon(app.publish, EVENTS, number)
                    await trio.sleep(PAUSE)
            rows, transactions = other.execute("SELECT count(*), count(DISTINCT xmin::text) FROM events").fetchone()
    assert rows == COUNT
    assert transactions < COUNT / 10
