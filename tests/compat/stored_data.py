"""Have a release write queue rows, outbox records and stored delays to SQLite, and dump the database as SQL.

    PYTHONPATH=path/to/release python tests/compat/stored_data.py > tests/compat/data/RELEASE.sql

Run it with the clock set to the past, as docs/compatibility.md shows.
Never regenerate the dump of a release with newer code. The tests import the table descriptions from here.
"""

import sqlite3
import sys
import tempfile
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import trio

from actors import Subscription, connected, open_runtime
from links.memory import MemoryBroker
from links.sql import Outbox, OutboxTable, SqlBroker, Table, insert
from settlement import Ack, Policy, Retry, RetryAfter, Stored

HEADERS = {"text": "grüße".encode(), "binary": b"\xff\x00\xfe", "empty": b"", "json": b'{"base64": "AA=="}'}
BINARY = bytes(range(256))
CENTURY = 100 * 365 * 86400.0

_COLUMNS = {role: role for role in ("id", "payload", "headers", "attempt", "retry_after", "locked_until")}
JOBS = Table("jobs", **_COLUMNS, partition_key="partition_key", processed_at="processed_at")
DEAD_JOBS = JOBS.renamed("dead_jobs")
DELAYS = Table("delays", **_COLUMNS)
OUTBOX = OutboxTable(
    "outbox",
    **{role: role for role in ("id", "name", "payload", "sent_at", "headers", "partition_key", "processed_at")},
)


async def until(condition) -> None:
    with trio.fail_after(30):
        while not condition():
            await trio.sleep(0.005)


async def write_queue_rows(url: str, database: sqlite3.Connection) -> None:
    outcomes = {b"done": Ack(), b"dead": Retry(), b"retried": RetryAfter(5.0)}

    async def handler(delivery):
        return outcomes[delivery.body]

    database.executescript(JOBS.ddl("sqlite"))
    broker = SqlBroker(url)
    publisher, policy = broker.publisher(JOBS), Policy(max_attempts=2, dead_letter="dead_jobs")
    async with open_runtime(Subscription(broker.queue(JOBS), handler, policy=policy)) as runtime:
        for body in outcomes:
            await publisher.publish(body, HEADERS, key="k")
        await until(lambda: runtime.ledger("jobs").delayed and runtime.ledger("jobs").dead_lettered)
    async with connected(broker):
        await publisher.publish(BINARY, HEADERS, key="k")
        await publisher.publish(b"not due", due=datetime(2200, 1, 1, tzinfo=UTC))
    insert(database, JOBS, b"inserted")
    database.commit()


async def write_outbox_records(url: str, database: sqlite3.Connection) -> None:
    async def handler(delivery):
        return Ack()

    memory, outbox = MemoryBroker(), Outbox(OUTBOX, SqlBroker(url))
    database.executescript(outbox.ddl())
    publisher = outbox.register("orders", memory.publisher("orders"))
    async with connected(outbox.broker), open_runtime(Subscription(memory.queue("orders"), outbox.tracked(handler))):
        await publisher.publish(b"processed")
        await memory.until_empty("orders")
    outbox.record(database, "orders", BINARY, HEADERS, key="k")
    outbox.record(database, "orders", b"plain")
    database.commit()


async def write_stored_delays(url: str, database: sqlite3.Connection) -> None:
    from links.amqp import AmqpBroker, EmbeddedBroker  # noqa: PLC0415 -- the other tests run without this extra

    async def handler(delivery):
        return RetryAfter(5.0 if delivery.body == BINARY else CENTURY)

    database.executescript(DELAYS.ddl("sqlite"))
    server = EmbeddedBroker()
    broker = AmqpBroker("amqp://localhost", connect=server.connect)
    source = broker.queue("orders", delays=Stored(SqlBroker(url).queue(DELAYS)))
    async with server.running(), open_runtime(Subscription(source, handler)) as runtime:
        for body in (b"not due", BINARY):
            await broker.publisher("orders").publish(body, HEADERS, key="k")
        await until(lambda: runtime.ledger("orders").delayed == 2)


def main() -> None:
    with tempfile.TemporaryDirectory() as folder, closing(sqlite3.connect(Path(folder, "db"))) as database:
        for write in (write_queue_rows, write_outbox_records, write_stored_delays):
            trio.run(write, f"sqlite:///{folder}/db", database)
        sys.stdout.writelines(f"{line}\n" for line in database.iterdump())


if __name__ == "__main__":
    main()
