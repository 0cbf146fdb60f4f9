"""`postgres-publish-1-*`, `postgres-publish-many-*`: publish 1 or 1,000 messages per transaction from one task."""

from __future__ import annotations

from functools import partial

import trio

from benchmarks.postgres_peers import publishers
from benchmarks.postgres_rounds import TABLE, check, fill
from benchmarks.result import Result
from benchmarks.rounds import BODY, compared
from benchmarks.stopwatch import Stopwatch, Timing
from links.sql import SqlBroker
from tests.servers.postgres import server

PEERS = ("procrastinate", "pgqueuer")


def ours(url: str, count: int, size: int) -> Timing:
    """Publish `count` messages, `size` per call."""
    fill(url, TABLE, 0)
    stopwatch = Stopwatch()
    trio.run(_ours, url, count, size, stopwatch)
    check(url, count)
    return stopwatch.timing(count)


async def _ours(url: str, count: int, size: int, stopwatch: Stopwatch) -> None:
    broker = SqlBroker(url)
    publisher = broker.publisher(TABLE)
    async with broker.connect():
        stopwatch()
        if size == 1:
            for _ in range(count):
                await publisher.publish(BODY)
        else:
            for _ in range(count // size):
                await publisher.publish_many([BODY] * size)
        stopwatch()


def run(*, quick: bool) -> list[Result]:
    """One by one and in bulk, interleaved rounds, medians."""
    results: list[Result] = []
    with server() as url:
        for case, count, size in (("1", 2_000, 1), ("many", 10_000, 1_000)):
            for name, side in publishers(f"postgres-publish-{case}", PEERS).items():
                mine, theirs = partial(ours, url, count, size), partial(side, url, count, size)
                results.append(compared(f"postgres-publish-{case}-{name}", name, mine, theirs, 3 if quick else 7))
    return results
