"""`sqlite-lease-CONCURRENCY`: leases against minimal loops and other libraries.

Target ratios: trio loop 0.8 at concurrency 10 and 0.7 at 32, huey 2, firm-queue 5.
"""

from __future__ import annotations

import sqlite3
import statistics
import tempfile
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path

import trio

from benchmarks.drive import drive
from benchmarks.result import Result
from benchmarks.sqlite_peers import peers
from links.sql import Lease, SqlBroker, Table

TABLE = Table("jobs", id="id", payload="body", attempt="attempt", locked_until="locked_until", generated=("id",))
LEASE = 30.0

CLAIM = """UPDATE jobs SET locked_until = :expiry, attempt = coalesce(attempt, 1) + 1 WHERE id IN (
    SELECT id FROM jobs WHERE locked_until IS NULL OR locked_until <= :now ORDER BY id LIMIT :limit)
    RETURNING id, locked_until, attempt, body"""
SETTLE = "DELETE FROM jobs WHERE id = :id AND locked_until = :token AND attempt = :attempt"


def create_database(folder: Path, count: int) -> Path:
    """Create a database with `count` rows of 100 bytes."""
    path = Path(tempfile.mkdtemp(dir=folder)) / "jobs.db"
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute(
            "CREATE TABLE jobs (id INTEGER PRIMARY KEY, body BLOB NOT NULL, attempt INTEGER NOT NULL DEFAULT 1,"
            " locked_until REAL)"
        )
        connection.executemany("INSERT INTO jobs (body) VALUES (?)", ((b"x" * 100,) for _ in range(count)))
        connection.commit()
    return path


def connect(path: Path) -> sqlite3.Connection:
    """Connect with the same durability as the library's consumer."""
    connection = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
    connection.execute("PRAGMA synchronous = NORMAL")
    return connection


def claim(connection: sqlite3.Connection, limit: int) -> list[tuple[int, float, int, bytes]]:
    """Lease up to `limit` rows."""
    now = time.time()
    connection.execute("BEGIN IMMEDIATE")
    rows = connection.execute(CLAIM, {"now": now, "expiry": now + LEASE, "limit": limit}).fetchall()
    connection.execute("COMMIT")
    return rows


def settle(connection: sqlite3.Connection, rows: list[tuple[int, float, int, bytes]]) -> None:
    """Delete the rows whose lease is unchanged."""
    connection.execute("BEGIN IMMEDIATE")
    for key, token, attempt, _ in rows:
        connection.execute(SETTLE, {"id": key, "token": token, "attempt": attempt})
    connection.execute("COMMIT")


async def peer(path: Path, limit: int) -> float:
    """Seconds for the loop of two thread calls."""

    async def handler(_body: bytes) -> None:
        await trio.lowlevel.checkpoint()

    with closing(connect(path)) as connection:
        start = time.perf_counter()
        while rows := await trio.to_thread.run_sync(claim, connection, limit):
            for row in rows:
                await handler(row[3])
            await trio.to_thread.run_sync(settle, connection, rows)
        elapsed = time.perf_counter() - start
    _check(path)
    return elapsed


def one_thread(path: Path, limit: int) -> float:
    """Seconds for the same loop without trio."""
    with closing(connect(path)) as connection:
        start = time.perf_counter()
        while rows := claim(connection, limit):
            settle(connection, rows)
        elapsed = time.perf_counter() - start
    _check(path)
    return elapsed


async def ours(path: Path, count: int, limit: int) -> float:
    """Seconds for the runtime."""
    queue = SqlBroker(f"sqlite:///{path}").queue(TABLE, claim=Lease(LEASE))
    elapsed = await drive(queue, count, limit, time.perf_counter)
    _check(path)
    return elapsed


def _check(path: Path) -> None:
    with closing(sqlite3.connect(path)) as connection:
        assert connection.execute("SELECT count(*) FROM jobs").fetchone() == (0,)


def run(*, quick: bool) -> list[Result]:
    """Each size, the peers, interleaved rounds, medians."""
    results: list[Result] = []
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        for limit, count in ((1, 3_000), (10, 20_000), (32, 20_000)):
            rounds = 5 if quick else 11
            rate: Callable[[float], float] = partial(_rate, count)
            trios: list[tuple[float, float]] = []
            alone: list[float] = []
            for _ in range(rounds):
                mine = rate(trio.run(ours, create_database(folder, count), count, limit))
                theirs = rate(trio.run(peer, create_database(folder, count), limit))
                trios.append((mine, theirs))
                alone.append(rate(one_thread(create_database(folder, count), limit)))
            results.append(
                Result(
                    case=f"sqlite-lease-{limit}",
                    ours=statistics.median(mine for mine, _ in trios),
                    peer=statistics.median(theirs for _, theirs in trios),
                    peer_name=f"a trio loop of two thread calls: claim {limit}, settle {limit}",
                    ratio=statistics.median(mine / theirs for mine, theirs in trios),
                    unit="messages per second",
                    aside=f"the loop inside one thread: {statistics.median(alone):.1f} messages per second",
                )
            )
        results += _against_peers(folder, 5 if quick else 11)
    return results


def _against_peers(folder: Path, rounds: int) -> list[Result]:
    count = 300
    results: list[Result] = []
    for name, side in peers().items():
        pairs: list[tuple[float, float]] = []
        for _ in range(rounds):
            mine = _rate(count, trio.run(ours, create_database(folder, count), count, 10))
            with tempfile.TemporaryDirectory(dir=folder) as own:
                pairs.append((mine, _rate(count, side(Path(own), count))))
        results.append(
            Result(
                case=f"sqlite-lease-10-{name}",
                ours=statistics.median(mine for mine, _ in pairs),
                peer=statistics.median(theirs for _, theirs in pairs),
                peer_name=name,
                ratio=statistics.median(mine / theirs for mine, theirs in pairs),
                unit="messages per second",
            )
        )
    return results


def _rate(count: int, seconds: float) -> float:
    return count / seconds
