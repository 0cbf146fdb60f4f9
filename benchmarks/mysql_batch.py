"""`mysql-batch-100-SERVER`: a `BatchSubscription` against a minimal loop that leases 100 rows at a time."""

from __future__ import annotations

from functools import partial

import trio

from benchmarks.drive import drive_batches
from benchmarks.mysql_lease import STRATEGY
from benchmarks.mysql_rounds import LOOP, TARGET, check, servers
from benchmarks.result import Result
from benchmarks.rounds import compared
from benchmarks.stopwatch import Stopwatch, Timing

SIZE = 100


def batches(url: str, count: int) -> Timing:
    """Consume through a `BatchSubscription`."""
    STRATEGY.fill(url, count)
    stopwatch = Stopwatch()
    trio.run(drive_batches, STRATEGY.queue(url), count, SIZE, stopwatch)
    check(url)
    return stopwatch.timing(count)


def run(*, quick: bool) -> list[Result]:
    """On each server, interleaved rounds, medians."""
    results: list[Result] = []
    count = 5_000 if quick else 20_000
    with servers() as urls:
        for kind, url in urls.items():
            mine, theirs = partial(batches, url, count), partial(STRATEGY.bare, url, count, 1, limit=SIZE)
            case = f"mysql-batch-{SIZE}-{kind}"
            results.append(compared(case, LOOP, mine, theirs, 3 if quick else 7, target=TARGET))
    return results
