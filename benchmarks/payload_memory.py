"""`payload-memory-DATABASE`: the growth of a consumer's peak memory, against the bytes in flight.

Target: at most 3 times those bytes, which is a ratio of 0.33. The figure hardly varies, so there is one round, in a
new process. A table takes up to 240 MB.
"""

from __future__ import annotations

import re
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Final

import psycopg
import trio

from benchmarks import mysql_rounds, postgres_rounds
from benchmarks.drive import drive
from benchmarks.postgres_rounds import TABLE
from benchmarks.rounds import Comparison, Peer
from links.sql import SqlBroker
from settlement import Ack, Delivery, Outcome

SIZE: Final = 5_000_000
CONCURRENCY: Final = 16
COUNT: Final = 48


def _megabytes(field: str) -> float:
    (kibibytes,) = re.findall(rf"{field}:\s+(\d+)", Path("/proc/self/status").read_text())
    return int(kibibytes) * 1024 / 1e6


def consume(url: str) -> float:
    """Return the megabytes by which resident memory grows. Each handler waits until all the others have a message."""
    waiting = trio.lowlevel.ParkingLot()

    async def handle(delivery: Delivery[bytes]) -> Outcome:
        assert len(delivery.body) == SIZE
        if len(waiting) < CONCURRENCY - 1:
            await waiting.park()
        else:
            waiting.unpark_all()
        return Ack()

    queue, before = SqlBroker(url).queue(TABLE), _megabytes("VmRSS")
    trio.run(drive, queue, COUNT, CONCURRENCY, time.monotonic, handle)
    return _megabytes("VmHWM") - before


def _comparison(
    kind: str, url: str, execute: Callable[[str], object], body: str, versions: dict[str, str]
) -> Comparison:
    def measure() -> float:
        execute("INSERT INTO jobs (body) VALUES " + ", ".join([f"({body})"] * COUNT))  # noqa: S608 -- constants
        return float(subprocess.check_output([sys.executable, "-m", __name__, url]))  # noqa: S603 -- this module

    peer = Peer(f"payload-memory-{kind}", "the payloads in flight", lambda: CONCURRENCY * SIZE / 1e6)
    return Comparison(measure, [peer], 1, "MB", versions=versions)


def comparisons(*, quick: bool) -> Iterator[Comparison]:  # noqa: ARG001 -- always quick
    with tempfile.TemporaryDirectory() as folder, closing(sqlite3.connect(f"{folder}/jobs.db")) as file:
        file.executescript(TABLE.ddl("sqlite"))
        url, versions = f"sqlite:///{folder}/jobs.db", {"SQLite": sqlite3.sqlite_version}
        yield _comparison("sqlite", url, file.executescript, f"zeroblob({SIZE})", versions)
    with postgres_rounds.postgresql() as (url, versions), psycopg.connect(url, autocommit=True) as connection:
        postgres_rounds.fill(url, TABLE, 0)
        body = f"repeat('x', {SIZE})::bytea"
        yield _comparison("postgres", url, lambda sql: connection.execute(sql.encode()), body, versions)
    for kind, url, versions in mysql_rounds.servers():
        mysql_rounds.execute(url, TABLE.ddl("mysql").partition(";")[0])
        yield _comparison(kind, url, partial(mysql_rounds.execute, url), f"REPEAT('x', {SIZE})", versions)


if __name__ == "__main__":
    print(consume(sys.argv[1]))
