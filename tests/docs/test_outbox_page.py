"""The examples of docs/outbox.md, on every database."""

from unittest.mock import ANY

import pytest
import trio

from links.memory import MemoryBroker
from links.sql import Outbox, Table, insert
from settlement import Ack, Retry
from tests.support.manual_pages import Page, statements
from tests.support.outbox_fixtures import BOTH, FINGERPRINT, made
from tests.support.waiting import until

pytestmark = pytest.mark.slow


PAGE = Page("outbox")


@pytest.fixture
def tables(dialect, tmp_path, request):
    return made(dialect, tmp_path, request)


@pytest.mark.sqlite
@pytest.mark.servers
def test_examples(tmp_path):
    assert PAGE.run(tmp_path, block=0) == "relayed 1\n"
    assert PAGE.run(tmp_path, block=1) == "a hat was sold\n"


@pytest.mark.parametrize("dialect", BOTH)
async def test_the_ddl_can_be_repeated_and_its_table_is_accepted(tables):
    outbox = Outbox(PAGE.load()["RECORDS"], tables.broker())
    outbox.register("orders", MemoryBroker().publisher("orders"))
    for _ in range(2):
        tables.run(*outbox.ddl_statements())
    async with outbox.broker.connect():
        assert await outbox.republish() == 0


@pytest.mark.parametrize("dialect", BOTH)
async def test_retried_and_dead_lettered_records_are_marked(tables):
    names, memory = PAGE.load(), MemoryBroker()
    outbox, sell = Outbox(names["RECORDS"], tables.broker()), names["sell"]
    tables.run("CREATE TABLE sales (item text)", *outbox.ddl_statements())
    calls = []

    async def handle(delivery):
        await trio.lowlevel.checkpoint()
        calls.append((delivery.body, delivery.attempt))
        return Retry() if delivery.body == b"poison" or delivery.attempt == 1 else Ack()

    async def produce(outbox, connection):
        await sell(outbox, connection)
        with tables.connection() as other:
            poison = outbox.record(other, "orders", b"poison")
        await outbox.send(poison)
        await until(lambda: [marked for *_, marked in tables.rows()] == [True, True])
        await outbox.register("news", memory.publisher("news")).publish(b"we have hats")

    names.update(handle=handle, sell=produce)
    with tables.connection() as connection:
        await names["main"](outbox, memory, connection)
    (news,) = memory.store("news").ready()
    assert dict(news.headers) == {"x-ruststream-outbox-id": b"3", FINGERPRINT: ANY}
    assert sorted(calls) == [(b"a hat was sold", 1), (b"a hat was sold", 2), *[(b"poison", n) for n in range(1, 6)]]
    assert len(memory.store("dead").ready()) == 1
    assert tables.run("SELECT item FROM sales") == [("hat",)]


@pytest.mark.parametrize("dialect", BOTH)
async def test_relay_publishes_only_committed_rows(tables, dialect):
    names, memory = PAGE.load(), MemoryBroker()
    table = Table.standard(names["SALES"].name)
    tables.run(*statements(table.ddl(dialect)))
    with tables.connection() as connection:
        insert(connection, names["SALES"], "rolled back")
        connection.rollback()
    await names["relay"](tables.broker(), memory.publisher("orders"))
    (message,) = memory.store("orders").ready()
    assert (message.body, dict(message.headers)) == (b'"hat"', {"event-id": ANY, "x-origin-of-event-id": ANY})
    assert tables.run("SELECT count(*) FROM outgoing") == [(0,)]
