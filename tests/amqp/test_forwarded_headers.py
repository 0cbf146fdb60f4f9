"""Passing `delivery.headers` on leaves out the read-only entries, and does not disturb other mappings."""

import sqlite3
from contextlib import closing

import pytest

pytest.importorskip("proton", reason="python-qpid-proton is not installed")

from actors import connected
from links.amqp import Metadata
from links.sql import Table, insert
from tests.support.amqp_fixtures import on_brokers, take

pytestmark = [pytest.mark.amqp, on_brokers("embedded")]


async def round_trip(backend, headers, **options):
    name, broker = await backend.queue(), backend.broker()
    async with connected(broker):
        await broker.publisher(name).publish(b"m", headers, **options)
        [delivery] = await take(broker, name, 1)
    return delivery


async def test_insert_needs_no_column_for_read_only_headers(backend, clock):
    delivery = await round_trip(backend, {}, metadata=Metadata(subject="paid"))
    table = Table("jobs", id="id", payload="payload", locked_until="locked_until")
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.executescript(table.ddl("sqlite"))
        insert(connection, table, delivery.body, delivery.headers)
        assert connection.execute("SELECT payload FROM jobs").fetchall() == [(b"m",)]


@pytest.mark.parametrize("lookup", [dict.get, dict.__getitem__])
async def test_a_dictionary_with_attribute_access_is_published(backend, clock, lookup):
    class Attributes(dict):
        __getattr__ = lookup

    delivery = await round_trip(backend, Attributes(tenant=b"north"))
    assert delivery.headers == {"tenant": b"north"}
