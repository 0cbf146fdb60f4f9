"""Which messages are marked durable, and the warning for those that are not."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

import attrs
import pytest
import trio
from trio.abc import Clock

pytest.importorskip("proton", reason="python-qpid-proton is not installed")

from actors import Subscription, connected, open_runtime
from links.amqp import AmqpBroker, EmbeddedBroker, Raw
from links.amqp.connections.durability import LOOKUP_TIMEOUT
from links.amqp.wire.sections import split
from links.memory import MemoryBroker
from links.sql import Outbox, OutboxTable, forward
from settlement import OutgoingMessage, Policy, Retry, RetryAfter, Stored
from tests.support.amqp_fixtures import Backend, Handler, on_brokers, put, rabbits, raw_of, take
from tests.support.rabbitmq_fixtures import Rabbit, shapes
from tests.support.sqlite_fixtures import Database

pytestmark = [pytest.mark.amqp, pytest.mark.slow]

DATA = b"\x00\x53\x75\xa0\x01x"
TRANSIENT = b"\x00\x53\x70\xc0\x09\x03\x42\x50\x07\x70\x00\x0f\x42\x40" + DATA
"""Not durable, priority 7, a ttl of 1,000 s."""

each_setting = pytest.mark.parametrize("durable", [None, True, False])
transient_by_default = on_brokers("embedded-tcp", "4.3-classic")


async def next_is_durable(broker: AmqpBroker, queue: str) -> bool:
    (delivery,) = await take(broker, queue, 1)
    assert delivery.body == b"x"
    return split(raw_of(delivery)).durable


@each_setting
@transient_by_default
async def test_forwarded_row(backend: Backend, tmp_path: Path, durable: bool | None) -> None:
    name, broker, database = await backend.queue(), backend.broker(durable=durable), Database(tmp_path / "db").create()
    database.add(b"x")
    async with connected(broker), open_runtime(Subscription(database.queue(), forward(broker.publisher(name)))):
        assert await next_is_durable(broker, name) is (durable is not False)


@each_setting
@transient_by_default
async def test_outbox_record_sent_and_resent(backend: Backend, tmp_path: Path, durable: bool | None) -> None:
    name, broker, database = await backend.queue(), backend.broker(durable=durable), Database(tmp_path / "db").create()
    outbox = Outbox(
        OutboxTable("outbox", id="id", name="name", payload="payload", sent_at="sent_at"), database.broker()
    )
    with closing(sqlite3.connect(database.path)) as connection:
        connection.executescript(outbox.ddl())
    publisher = outbox.register("orders", broker.publisher(name))
    async with connected(broker), connected(outbox.broker):
        await publisher.publish(b"x")
        database.run("UPDATE outbox SET sent_at = 0")
        await outbox.republish()
        assert [split(raw_of(each)).durable for each in await take(broker, name, 2)] == [durable is not False] * 2


@each_setting
@transient_by_default
@pytest.mark.parametrize("origin", ["amqp", "sql", "memory"])
async def test_dead_letter(backend: Backend, tmp_path: Path, origin: str, durable: bool | None) -> None:
    dead, broker = await backend.queue(), backend.broker(durable=durable)
    if origin == "sql":
        database = Database(tmp_path / "db").create()
        source = database.queue()
        publisher = source.broker.publisher(database.table())
    else:
        name, other = await backend.queue(), backend.broker(durable=False) if origin == "amqp" else MemoryBroker()
        source, publisher = other.queue(name), other.publisher(name)
    policy = Policy(max_attempts=1, dead_letter=broker.publisher(dead))
    async with open_runtime(Subscription(source, Handler({b"x": [Retry()]}), policy=policy)):
        await publisher.publish(b"x")
        assert await next_is_durable(broker, dead) is (durable is not False)


@on_brokers("embedded", "4.3-classic")
async def test_dead_letter_made_durable_keeps_priority_and_loses_ttl(backend: Backend, clock: Clock | None) -> None:
    name, dead, broker = await backend.queue(), await backend.queue(), backend.broker()
    policy = Policy(max_attempts=1, dead_letter=dead)
    async with open_runtime(Subscription(broker.queue(name), Handler({b"x": [Retry()]}), policy=policy)):
        await put(broker, name, TRANSIENT)
        (delivery,) = await take(broker, dead, 1)
    message = split(raw_of(delivery))
    assert (message.durable, message.priority, message.ttl) == (True, 7, None)


@each_setting
@transient_by_default
@pytest.mark.parametrize("stored", [False, True], ids=["Copies", "Stored"])
async def test_retry_copy(backend: Backend, tmp_path: Path, stored: bool, durable: bool | None) -> None:
    name, broker, handler = await backend.queue(), backend.broker(durable=durable), Handler({b"x": [RetryAfter(0.01)]})
    options = {"delays": Stored(Database(tmp_path / "db").create().queue(poll=0.01))} if stored else {}
    async with open_runtime(Subscription(broker.queue(name, **options), handler)):
        await put(broker, name, TRANSIENT)
        await handler.has(b"x", b"x")
    copy = handler.deliveries[1]
    assert (copy.attempt, split(raw_of(copy)).durable) == (2, stored if durable is None else durable)


# --- the warning


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [message for message in caplog.messages if "durable=True" in message]


def pretending(product: str, **options: bool | None) -> tuple[EmbeddedBroker, AmqpBroker]:
    server = EmbeddedBroker()
    server.settings = attrs.evolve(server.settings, properties={"product": product, "version": "4.2.0"})
    return server, AmqpBroker("amqp://localhost", connect=server.connect, **options)


@rabbits
async def test_plain_publishes_warn_once_if_a_restart_would_lose_them(
    backend: Backend, caplog: pytest.LogCaptureFixture
) -> None:
    names, broker = [await backend.queue(), await backend.queue()], backend.broker()
    async with broker.connect():
        async with trio.open_nursery() as nursery:
            for name in names * 2:
                nursery.start_soon(broker.publisher(name).publish, b"x")
        persisted = backend.shape.endswith("quorum") or await next_is_durable(broker, names[0])
    assert len(warnings(caplog)) == (0 if persisted else 1)


@pytest.mark.servers
@shapes(version="4.3", kind="classic")
async def test_publish_to_an_exchange_warns(rabbit: Rabbit, caplog: pytest.LogCaptureFixture) -> None:
    name, broker = await rabbit.queue(), AmqpBroker(rabbit.url)
    async with broker.connect(), broker.management() as management:
        await management.bind(name, "amq.direct", name)
        await broker.publisher(Raw(f"/exchanges/amq.direct/{name}")).publish(b"x")
    (warning,) = warnings(caplog)
    assert f"'/exchanges/amq.direct/{name}' on {broker.name}" in warning


@each_setting
async def test_other_brokers_warn_unless_the_user_chose(
    autojump_clock: Clock, caplog: pytest.LogCaptureFixture, durable: bool | None
) -> None:
    server, broker = pretending("Another broker", durable=durable)
    async with server.running(), broker.connect():
        await broker.publisher("orders").send(OutgoingMessage(b"x", durable=True))
        assert not warnings(caplog)
        await broker.publisher("orders").publish(b"x")
    assert len(warnings(caplog)) == (durable is None)


@pytest.mark.parametrize("timeout", [1.0, 60.0], ids=["cancelled", "timed out"])
async def test_unanswered_queue_lookup_warns_and_delays_one_publish_only(
    autojump_clock: Clock, caplog: pytest.LogCaptureFixture, timeout: float
) -> None:
    server, broker = pretending("RabbitMQ")
    async with server.running(), broker.connect():
        with trio.move_on_after(timeout):
            await broker.publisher("orders").publish(b"1")
        await broker.publisher("orders").publish(b"2")
        assert trio.current_time() == pytest.approx(min(timeout, LOOKUP_TIMEOUT), abs=0.1)
    assert [message.body for message in server.ready("/queues/orders")] == [b"1", b"2"]
    assert len(warnings(caplog)) == 1
