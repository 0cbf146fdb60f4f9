"""`forward` publishes the rows of a queue table to another transport, unchanged."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import trio

from actors import HandlerFailed, Subscription, connected, open_runtime
from links.errors import PublishNotAccepted
from links.memory import MemoryBroker
from links.sql import forward
from settlement import Policy, RetryAfter
from settlement.delivery import OutgoingMessage
from tests.support.mysql_tables import MysqlTables
from tests.support.outbox_fixtures import BOTH
from tests.support.postgres_tables import PostgresTables
from tests.support.sqlite_fixtures import Database, until


@pytest.fixture(params=BOTH)
def tables(request: pytest.FixtureRequest, tmp_path: Path) -> Any:
    if request.param == "sqlite":
        return Database(tmp_path / "q.db", marks=True).create()
    if request.param in {"mariadb", "mysql"}:
        return MysqlTables(request.getfixturevalue("mysql_databases")(request.param), marks=True).create()
    return PostgresTables(request.getfixturevalue("database"), marks=True).create()


async def test_body_headers_key_and_order_are_preserved(tables: Any) -> None:
    broker, memory = tables.broker(), MemoryBroker()
    to = memory.publisher("orders")
    relay = Subscription(broker.queue(tables.table()), forward(to))
    async with memory.connect(), open_runtime(relay) as runtime:
        producer = broker.publisher(tables.table())
        await producer.publish(b"\x00a", {"x": b"\xff", "y": b"1"}, key="lane")
        await producer.publish(b"b")
        await until(lambda: runtime.ledger("jobs").acked == 2)
    (a, b) = memory.store("orders").ready()
    assert (a.body, dict(a.headers), a.key) == (b"\x00a", {"x": b"\xff", "y": b"1"}, "lane")
    assert (b.body, dict(b.headers), b.key) == (b"b", {}, None)
    assert all(row["processed_at"] is not None for row in tables.rows())


async def test_a_refused_publish_follows_the_error_policy_and_keeps_the_row(tables: Any) -> None:
    memory = MemoryBroker()
    to = memory.publisher("orders")
    sent: list[bytes] = []
    original = to.send

    async def send(message: OutgoingMessage) -> None:
        sent.append(message.body)
        if len(sent) == 1:
            raise PublishNotAccepted("full")
        await original(message)

    to.send = send  # type: ignore[method-assign]
    tables.add(b"a")
    async with memory.connect():
        with pytest.raises(ExceptionGroup) as raised:
            async with open_runtime(Subscription(tables.broker().queue(tables.table()), forward(to))):
                await trio.sleep_forever()
        (failed,) = raised.value.exceptions
        assert isinstance(failed, HandlerFailed)
        assert isinstance(failed.__cause__, PublishNotAccepted)
        (row,) = tables.rows()
        assert row["processed_at"] is None
        tables.run("UPDATE jobs SET locked_until = NULL")
        policy = Policy(on_error=RetryAfter(0.0))
        again = Subscription(tables.broker().queue(tables.table()), forward(to), policy=policy)
        async with open_runtime(again) as runtime:
            await until(lambda: runtime.ledger("jobs").acked == 1)
    assert sent == [b"a", b"a"]


@pytest.mark.amqp
@pytest.mark.sqlite
async def test_forwarding_to_amqp_preserves_body_and_headers(tmp_path: Path) -> None:
    pytest.importorskip("proton", reason="python-qpid-proton is not installed")
    from links.amqp import AmqpBroker, EmbeddedBroker  # noqa: PLC0415 -- may not be installed

    database = Database(tmp_path / "q.db").create()
    broker, embedded = database.broker(), EmbeddedBroker()
    async with embedded.running():
        amqp = AmqpBroker("amqp://localhost", connect=embedded.connect)
        relay = Subscription(broker.queue(database.table()), forward(amqp.publisher("orders")))
        async with connected(amqp), open_runtime(relay) as runtime:
            await broker.publisher(database.table()).publish(b"\x00a", {"x": b"1"})
            await until(lambda: runtime.ledger("jobs").acked == 1)
        (message,) = embedded.ready("orders")
    assert (message.body, message.headers["x"]) == (b"\x00a", b"1")


def test_the_destination_must_be_a_publisher() -> None:
    with pytest.raises(
        TypeError, match=r"publisher must be a Publisher, as returned by broker.publisher\(…\), not 'orders'"
    ):
        forward("orders")  # type: ignore[arg-type]


@pytest.mark.parametrize("open_broker", [connected, MemoryBroker.connect])
async def test_a_program_may_open_the_destination_after_the_first_message(open_broker, autojump_clock) -> None:
    source, destination = MemoryBroker(), MemoryBroker()
    source.fill("in", [b"first"])
    publisher = destination.publisher("out")
    async with open_runtime(Subscription(source.queue("in"), forward(publisher))) as runtime:
        await runtime.wait_for("in", acked=1)
        async with open_broker(destination):
            await publisher.publish(b"second")
    assert len(destination.ready("out")) == 2
    assert not destination.is_open
