"""`postgres-inbox*`, `postgres-transaction*`: handlers that insert one row for each message, in a transaction."""

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

import psycopg
import trio

from actors import App, Job
from benchmarks.drive import drive, drive_batches, until_finished
from benchmarks.postgres.peers import NOTES, pgqueuer_writing
from benchmarks.postgres.rounds import TABLE, check, fill, leased, postgresql
from benchmarks.rounds import BODY, WORKERS, Comparison, Peer
from benchmarks.stopwatch import Stopwatch, Timing
from links.memory import MemoryBroker
from links.sql import Inbox, InboxTable, SqlBroker, transaction
from links.sql.postgres.trio_connection import TrioConnection
from settlement import Ack, Delivery, Outcome

SEEN = InboxTable.standard("seen")
RECORD = b"INSERT INTO seen (consumer, message_id) VALUES (%s, %s) ON CONFLICT DO NOTHING"
NOTE = b"INSERT INTO notes VALUES (%s)"
BATCH_NOTES = b"INSERT INTO notes SELECT unnest(%b::bytea[])"
SIZE, AT_ONCE = 100, 2
TAKE_NOTE = Job("take_note", str)


def _create(url: str) -> None:
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute(
            f"DROP TABLE IF EXISTS seen, notes, take_note, dead_take_note; {NOTES}; {SEEN.ddl('postgresql')}".encode()
        )


def _check_notes(url: str, count: int) -> None:
    with psycopg.connect(url) as connection:
        assert connection.execute(b"SELECT count(*) FROM notes").fetchone() == (count,)


async def write(delivery: Delivery[Any]) -> Outcome:
    """Insert the body."""
    async with transaction(delivery) as connection:
        await connection.execute(NOTE, [delivery.body])
    return Ack()


async def write_batch(batch: Sequence[Delivery[bytes]]) -> Outcome:
    """Insert all bodies with one statement."""
    async with transaction(batch) as connection:
        await connection.execute(BATCH_NOTES, [[delivery.body for delivery in batch]])
    return Ack()


def inbox(url: str, count: int, *, batches: bool = False) -> Timing:
    """Consume a memory queue through an inbox, so that the database is the only server."""
    _create(url)
    memory, stopwatch = MemoryBroker(), Stopwatch()
    memory.fill("orders", [BODY] * count)
    tracked = partial(Inbox(SEEN, SqlBroker(url)).tracked, consumer="billing", id=lambda delivery: delivery.id)
    if batches:
        trio.run(drive_batches, memory.queue("orders"), count, SIZE, stopwatch, tracked(write_batch), AT_ONCE)
    else:
        trio.run(drive, memory.queue("orders"), count, WORKERS, stopwatch, tracked(write))
    _check_notes(url, count)
    return stopwatch.timing(count)


def bare(url: str, count: int) -> Timing:
    """Run the same two inserts in one transaction, with a connection for each task."""
    _create(url)
    numbers, stopwatch = iter(range(count)), Stopwatch()

    async def work() -> None:
        connection = await TrioConnection.open(url)
        for number in numbers:
            await connection.execute(b"BEGIN")
            if (await connection.execute(RECORD, ["billing", str(number)])).rowcount:
                await connection.execute(NOTE, [BODY])
            await connection.execute(b"COMMIT")
        connection.finish()

    async def main() -> None:
        stopwatch()
        async with trio.open_nursery() as nursery:
            for _ in range(WORKERS):
                nursery.start_soon(work)
        stopwatch()

    trio.run(main)
    _check_notes(url, count)
    return stopwatch.timing(count)


def leased_rows(url: str, count: int, *, batches: bool = False) -> Timing:
    """Consume a leased table, and commit each insert with its acknowledgement."""
    _create(url)
    fill(url, TABLE, count)
    stopwatch = Stopwatch()
    if batches:
        trio.run(drive_batches, leased(url), count, SIZE, stopwatch, write_batch, AT_ONCE)
    else:
        trio.run(drive, leased(url), count, WORKERS, stopwatch, write)
    check(url)
    _check_notes(url, count)
    return stopwatch.timing(count)


def in_app(url: str, count: int) -> Timing:
    """Do the same for the job of an `App`, whose only option is its concurrency."""
    _create(url)
    app = App(SqlBroker(url))
    app.handle(TAKE_NOTE, concurrency=WORKERS)(write)
    stopwatch = Stopwatch()

    async def main() -> None:
        async with app.open(consume=False, create=True):
            await app.publish_many(TAKE_NOTE, [BODY.decode()] * count)
        async with app.open() as runtime:
            stopwatch()
            await until_finished(runtime, TAKE_NOTE.name, count)
            stopwatch()

    trio.run(main)
    _check_notes(url, count)
    return stopwatch.timing(count)


def comparisons(*, quick: bool) -> Iterator[Comparison]:
    count, rounds = (2_500, 3) if quick else (10_000, 7)
    with postgresql() as (url, versions):
        peers = [Peer("postgres-inbox", "minimal loop", partial(bare, url, count))]
        yield Comparison(partial(inbox, url, count), peers, rounds, budget=40.0, versions=versions)
        peers = [Peer("postgres-inbox-batch", "minimal loop", partial(bare, url, count))]
        yield Comparison(partial(inbox, url, count, batches=True), peers, rounds, budget=40.0, versions=versions)
        peers = [Peer("postgres-transaction-batch", "pgqueuer", partial(pgqueuer_writing, url, count, SIZE))]
        yield Comparison(partial(leased_rows, url, count, batches=True), peers, rounds, budget=40.0, versions=versions)
        peer = partial(pgqueuer_writing, url, count, once=True)
        peers = [
            Peer("postgres-transaction", "pgqueuer, 8 jobs at a time", partial(peer, WORKERS, WORKERS)),
            Peer("postgres-transaction-unlimited", "pgqueuer, no limit", partial(peer, 10)),  # its default batch
        ]
        yield Comparison(partial(leased_rows, url, count), peers, rounds, budget=40.0, versions=versions)
        peers = [Peer("postgres-transaction-app", "pgqueuer, 8 jobs at a time", partial(peer, WORKERS, WORKERS))]
        yield Comparison(partial(in_app, url, count), peers, rounds, budget=40.0, versions=versions)
