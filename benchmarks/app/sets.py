"""`app-sets-*`: the members and closing jobs of job sets, against as many messages of plain jobs, on PostgreSQL."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any, Final

from benchmarks.app.backlog import WORK, NewDatabase, finished
from benchmarks.app.messages import job_names
from benchmarks.app.postgres import emptied
from benchmarks.app.programs import APP_WITH_SETS
from benchmarks.postgres.rounds import postgresql
from benchmarks.rounds import Comparison, Peer

SETS: Final = {10: 1_000, 10_000: 2}
"""The number of sets in a backlog, by the number of members in each."""
WORKLOADS: Final = {"": {"concurrency": 100, "seconds": WORK}, "-empty": {"concurrency": 16, "seconds": 0}}
"""The settings of `app-work-100` and of `app-trio`, by the suffix of the case."""


def rate(new_database: NewDatabase, *, sets: int, size: int, plain: bool, **options: Any) -> float:
    """Return the handler calls per second, from the first one until both jobs' tables are empty.

    There is no warm-up, because the plain side would spend it on its second job, whose messages are ready at once.
    """
    count = sets * (size + 1)
    with new_database() as database:
        APP_WITH_SETS.run("fill", database.url, sets=sets, size=size, plain=plain)
        database.analyze(job_names(2))
        with APP_WITH_SETS.worker("work", database.url, size=size, plain=plain, **options) as worker:
            worker.signal()
            ended = finished(database, APP_WITH_SETS, [worker], count, jobs=2)
            return float(count / (ended - worker.progress()["began"]))


def comparisons(*, quick: bool) -> Iterator[Comparison]:
    with postgresql() as (url, versions):
        for suffix, options in WORKLOADS.items():
            for size, sets in SETS.items():
                side = partial(rate, partial(emptied, url), sets=sets // 2 if quick else sets, size=size, **options)
                peer = Peer(f"app-sets-{size}{suffix}", "ours, plain jobs", partial(side, plain=True))
                yield Comparison(partial(side, plain=False), [peer], 3 if quick else 5, budget=25, versions=versions)
