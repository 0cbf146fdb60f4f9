"""The `app` cases that consume a backlog on PostgreSQL."""

from __future__ import annotations

from collections.abc import Generator, Iterator
from contextlib import contextmanager
from functools import partial

import psycopg

from benchmarks.app import busy_jobs
from benchmarks.app.backlog import WORK, Database, rate
from benchmarks.app.programs import APP, PGQUEUER, PROCRASTINATE
from benchmarks.postgres.rounds import postgresql
from benchmarks.rounds import Comparison, Peer


@contextmanager
def emptied(url: str) -> Generator[Database, None, None]:
    """Drop every table of the database, and yield it."""
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute(b"DROP SCHEMA public CASCADE; CREATE SCHEMA public")
        yield Database(
            url,
            query=lambda query: connection.execute(query.encode()).fetchall(),
            analyze=lambda tables: connection.execute(f"ANALYZE {', '.join(tables)}; CHECKPOINT".encode()),
        )


def comparisons(*, quick: bool) -> Iterator[Comparison]:
    divisor = 4 if quick else 1
    with postgresql() as (url, versions):
        new_database = partial(emptied, url)
        compare = partial(Comparison, rounds=3 if quick else 5, budget=40, versions=versions)

        yield busy_jobs.throughput("app-jobs-postgres", new_database, versions, far=True, quick=quick, library=PGQUEUER)
        yield busy_jobs.pickup(new_database, versions, quick=quick)

        side = partial(rate, new_database, count=8_000 // divisor, concurrency=16)
        for runs_on in ("trio", "asyncio", "threads"):
            peer = Peer(f"app-{runs_on}", PGQUEUER.name, partial(side, PGQUEUER))
            yield compare(partial(side, APP, runs_on=runs_on), [peer])

        side = partial(rate, new_database, count=1_600 // divisor)
        yield compare(partial(side, APP), [Peer("app-defaults", PROCRASTINATE.name, partial(side, PROCRASTINATE))])

        side = partial(rate, new_database, count=200 // divisor, seconds=WORK)
        yield compare(partial(side, APP), [Peer("app-work-default", PROCRASTINATE.name, partial(side, PROCRASTINATE))])

        side = partial(rate, new_database, count=16_000 // divisor, concurrency=100, seconds=WORK)
        yield compare(partial(side, APP), [Peer("app-work-100", PGQUEUER.name, partial(side, PGQUEUER))])
