"""`postgres-batch-100-*`, `postgres-single-100-*`: lease 100 rows at a time, against peers that do the same.

Target ratios against pgqueuer: 2 for batches, 1.2 for single deliveries.
"""

from __future__ import annotations

from functools import partial

import trio

from benchmarks.drive import drive_batches
from benchmarks.postgres_peers import workers
from benchmarks.postgres_rounds import TABLE, check, consume_table, fill, leased
from benchmarks.result import Result
from benchmarks.rounds import compared
from benchmarks.stopwatch import Stopwatch, Timing
from tests.servers.postgres import server

SIZE = 100


def batches(url: str, count: int) -> Timing:
    """Consume through a `BatchSubscription`."""
    fill(url, TABLE, count)
    stopwatch = Stopwatch()
    trio.run(drive_batches, leased(url), count, SIZE, stopwatch)
    check(url)
    return stopwatch.timing(count)


def singles(url: str, count: int) -> Timing:
    """Consume with 8 handlers that each take one message at a time."""
    return consume_table(url, leased(url, limit=SIZE), count, 8)


def run(*, quick: bool) -> list[Result]:
    """Interleaved rounds, medians."""
    results: list[Result] = []
    count, rounds = 10_000, 3 if quick else 7
    with server() as url:
        for name, side in workers("postgres-batch-100", ("pgqueuer",)).items():
            for case, own in (("batch", batches), ("single", singles)):
                mine, theirs = partial(own, url, count), partial(side, url, count)
                results.append(compared(f"postgres-{case}-100-{name}", name, mine, theirs, rounds))
    return results
