"""What a release stored in SQLite is consumed whole by today's code. `stored_data.py` wrote the dumps."""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from actors import Subscription, connected, open_runtime
from links.memory import MemoryBroker
from links.sql import Outbox, OutboxPublisher, SqlBroker
from settlement import Delivery, FailFast, Letter, Policy, Stored
from tests.compat.stored_data import BINARY, DEAD_JOBS, DELAYS, HEADERS, JOBS, OUTBOX, until

pytestmark = pytest.mark.sqlite

STRICT = Policy(on_undecodable=FailFast())
OUTBOX_ID = "x-ruststream-outbox-id"


@pytest.fixture(params=sorted((Path(__file__).parent / "data").glob("*.sql")), ids=lambda path: path.stem)
def database(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[sqlite3.Connection]:
    with closing(sqlite3.connect(tmp_path / "db", timeout=30)) as connection:
        connection.executescript(request.param.read_text())
        yield connection


@pytest.fixture
def broker(database: sqlite3.Connection, tmp_path: Path) -> SqlBroker:
    return SqlBroker(f"sqlite:///{tmp_path}/db")


async def consume(source: Any, count: int) -> dict[bytes, tuple[dict[str, bytes], str | None, int]]:
    """Return the headers, key and attempt of each message, by its body."""
    seen = {}

    async def handler(delivery: Delivery[bytes]) -> None:
        seen[delivery.body] = dict(delivery.headers), delivery.key, delivery.attempt

    async with open_runtime(Subscription(source, handler, policy=STRICT)):
        await until(lambda: len(seen) >= count)
    return seen


async def test_queue_rows(broker: SqlBroker, database: sqlite3.Connection) -> None:
    assert await consume(broker.queue(JOBS), 3) == {
        BINARY: (HEADERS, "k", 1),
        b"inserted": ({}, None, 1),
        b"retried": (HEADERS, "k", 2),
    }
    assert database.execute("SELECT payload FROM jobs WHERE processed_at IS NULL").fetchall() == [(b"not due",)]


async def test_dead_letters(broker: SqlBroker) -> None:
    assert await consume(broker.queue(DEAD_JOBS), 1) == {b"dead": (HEADERS, "k", 3)}


@pytest.mark.parametrize("sent_by", ["the release", "republish"])
async def test_outbox_records(sent_by: str, broker: SqlBroker, database: sqlite3.Connection) -> None:
    seen: list[Delivery[bytes]] = []

    async def handler(delivery: Delivery[bytes]) -> None:
        seen.append(delivery)

    sent = [Letter(BINARY, {**HEADERS, OUTBOX_ID: b"2"}, "k"), Letter(b"plain", {OUTBOX_ID: b"3"})]
    memory, outbox = MemoryBroker(), Outbox(OUTBOX, broker)
    outbox.register("orders", memory.publisher("orders"))
    async with connected(broker), open_runtime(Subscription(memory.queue("orders"), outbox.tracked(handler))):
        if sent_by == "republish":
            assert await outbox.republish() == 2
        else:
            for message in sent:
                await memory.publisher("orders").send(message)
        await until(lambda: len(seen) == 2)

    for delivery, message in zip(seen, sent, strict=True):
        assert (delivery.body, delivery.key) == (message.body, message.key)
        assert message.headers.items() <= delivery.headers.items()
    assert database.execute("SELECT count(*), count(processed_at) FROM outbox").fetchone() == (3, 3)


async def test_an_outbox_publisher_takes_its_released_arguments() -> None:
    async def record(name: str, message: Letter) -> int:
        return 7

    memory = MemoryBroker()
    async with connected(memory):
        await OutboxPublisher("orders", memory.publisher("orders"), record, OUTBOX_ID).publish(b"a")
    assert [message.headers for message in memory.ready("orders")] == [{OUTBOX_ID: b"7"}]


@pytest.mark.amqp
async def test_stored_delays(broker: SqlBroker, database: sqlite3.Connection) -> None:
    pytest.importorskip("proton")
    from links.amqp import AmqpBroker, EmbeddedBroker  # noqa: PLC0415 -- the other tests run without this extra

    server = EmbeddedBroker()
    source = AmqpBroker("amqp://localhost", connect=server.connect).queue("orders", delays=Stored(broker.queue(DELAYS)))
    async with server.running():
        seen = await consume(source, 1)

    headers, key, attempt = seen.pop(BINARY)
    assert HEADERS.items() <= headers.items()
    assert (key, attempt, seen) == ("k", 2, {})
    assert database.execute("SELECT id FROM delays").fetchall() == [(1,)]  # not due yet


async def test_wake_makes_a_queue_poll_at_once(broker: SqlBroker, database: sqlite3.Connection) -> None:
    async def handler(delivery: Delivery[bytes]) -> None: ...

    async with open_runtime(Subscription(broker.queue(JOBS, poll_interval=3600), handler, concurrency=8)) as runtime:
        await until(lambda: runtime.ledger("jobs").acked == 3)
        with database:
            database.execute("UPDATE jobs SET retry_after = 0")
        broker.wake("jobs", None)
        await until(lambda: runtime.ledger("jobs").acked == 4)
