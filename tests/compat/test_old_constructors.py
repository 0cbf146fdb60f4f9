"""`SqlQueue` and `SqlPublisher` can still be constructed as in bb138da."""

import sqlite3
from contextlib import closing

import pytest
import trio

from actors import Subscription, open_runtime
from links.sql import Lease, SqlBroker, SqlPublisher, SqlQueue, Table

pytestmark = pytest.mark.sqlite


async def test_the_constructors_accept_a_broker(tmp_path):
    table = Table("jobs", id="id", payload="body", locked_until="locked_until")
    with closing(sqlite3.connect(tmp_path / "jobs.db")) as connection:
        connection.executescript(table.ddl("sqlite"))
    broker = SqlBroker(f"sqlite:///{tmp_path}/jobs.db")
    queue = SqlQueue(broker, table, None, claim=Lease(), limit=None, poll_interval=1.0)
    send, receive = trio.open_memory_channel(1)
    with trio.fail_after(60):
        async with open_runtime(Subscription(queue, send.send)) as runtime:
            await SqlPublisher(broker=broker, table=table, group=None).publish(b"job")
            assert (await receive.receive()).body == b"job"
    assert runtime.ledger("jobs").acked == 1
