"""Publishes that have piled up during a pause share statements once the server answers again."""

import psycopg
import pytest
import trio

from actors import App, Job
from links.sql import SqlBroker

pytestmark = [pytest.mark.postgres, pytest.mark.servers]

EVENTS = Job("events", int)
COUNT = 600
PAUSE = 1.0
SLOW_STATEMENTS = """
CREATE FUNCTION linger() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_sleep(0.01); RETURN NULL; END $$;
CREATE TRIGGER linger AFTER INSERT ON events FOR EACH STATEMENT EXECUTE FUNCTION linger()
"""
"""Stands in for a network, so that the count of transactions does not grow with the speed of the machine."""


async def test_publishes_share_transactions_after_their_table_was_locked(database):
    app = App(SqlBroker(database))
    app.add(EVENTS)
    async with app.open(create=True, consume=False):
        with psycopg.connect(database, autocommit=True) as other:
            other.execute(SLOW_STATEMENTS)
            await app.publish(EVENTS, 0)
            async with trio.open_nursery() as nursery:
                with other.transaction():
                    other.execute("LOCK TABLE events")
                    for number in range(1, COUNT):
                        nursery.start_soon(app.publish, EVENTS, number)
                    await trio.sleep(PAUSE)
            rows, transactions = other.execute("SELECT count(*), count(DISTINCT xmin::text) FROM events").fetchone()
    assert rows == COUNT
    assert transactions < COUNT / 4
