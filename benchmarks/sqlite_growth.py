"""`sqlite-growth-ROWS`: time per claim in a large indexed table, against a table of 1,000 rows.

The temporary files take up to 100 MB. Target ratio: 0.5.
"""

from __future__ import annotations

import sqlite3
import statistics
import tempfile
import time
from contextlib import closing
from pathlib import Path
from typing import Final

import trio

from benchmarks.drive import never_lost
from benchmarks.result import Result
from links.abc import Received
from links.sql import Lease, SqlBroker, Table

TABLE = Table(
    "jobs",
    id="id",
    payload="body",
    attempt="attempt",
    locked_until="locked_until",
    retry_after="due",
    generated=("id",),
)
SIZES: Final = (1_000, 10_000, 100_000, 1_000_000)
CLAIMS: Final = 50


def create_database(folder: Path, count: int) -> Path:
    """Create a database with `count` due rows of 20 bytes."""
    path = folder / f"{count}.db"
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute(
            "CREATE TABLE jobs (id INTEGER PRIMARY KEY AUTOINCREMENT, body BLOB NOT NULL,"
            " attempt INTEGER NOT NULL DEFAULT 1, due REAL NOT NULL DEFAULT 0, locked_until REAL)"
        )
        connection.execute("CREATE INDEX jobs_due ON jobs (due, id)")
        connection.executemany("INSERT INTO jobs (body) VALUES (?)", ((b"x" * 20,) for _ in range(count)))
        connection.commit()
    return path


async def claims(path: Path) -> float:
    """Return the median microseconds per claim of 10 rows, and release the rows."""
    broker = SqlBroker(f"sqlite:///{path}")
    elapsed: list[float] = []
    held: list[Received[bytes]] = []
    async with (
        broker.connect(),
        broker.queue(TABLE, claim=Lease(300.0)).attach("growth", never_lost, 5.0, limit=10 * CLAIMS) as link,
    ):
        for _ in range(CLAIMS):
            start = time.perf_counter()
            held += await link.receive(10)
            elapsed.append(time.perf_counter() - start)
        await link.give_back(held)
    return statistics.median(elapsed) * 1e6


def run(*, quick: bool) -> list[Result]:
    """Each size against the smallest, interleaved rounds, medians."""
    rounds = 1 if quick else 3
    results: list[Result] = []
    with tempfile.TemporaryDirectory() as name:
        paths = [create_database(Path(name), size) for size in SIZES]
        for size, path in zip(SIZES[1:], paths[1:], strict=True):
            pairs = [(trio.run(claims, path), trio.run(claims, paths[0])) for _ in range(rounds)]
            results.append(
                Result(
                    case=f"sqlite-growth-{size}",
                    ours=statistics.median(mine for mine, _ in pairs),
                    peer=statistics.median(theirs for _, theirs in pairs),
                    peer_name=f"the same with {SIZES[0]} rows",
                    ratio=statistics.median(theirs / mine for mine, theirs in pairs),
                    unit="µs per claim of 10",
                )
            )
    return results
