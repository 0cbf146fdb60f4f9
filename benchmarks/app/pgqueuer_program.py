"""pgqueuer with an entry point for each job, on one asyncpg connection; see `benchmarks.app.programs`."""

from __future__ import annotations

import asyncio
import json
from dataclasses import asdict
from typing import Any

import asyncpg
import uvloop
from pgqueuer import AsyncpgDriver, PgQueuer, Queries

from benchmarks.app.messages import EMAIL, Email, job_names
from benchmarks.sql import program


async def fill(url: str, count: int, *, jobs: int) -> None:
    queries = Queries(AsyncpgDriver(await asyncpg.connect(url)))
    await queries.install()
    await queries.optimize_autovacuum()
    body = json.dumps(asdict(EMAIL)).encode()
    await queries.enqueue(job_names(jobs) * (count // jobs), [body] * count, [0] * count)


async def work(url: str, *, jobs: int, warm_up: int, concurrency: int, seconds: float = 0) -> None:
    async def handle(job: Any) -> None:
        Email(**json.loads(job.payload))
        progress.tick()
        if seconds:
            await asyncio.sleep(seconds)

    progress = program.serve(warm_up)
    worker = PgQueuer(AsyncpgDriver(await asyncpg.connect(url)))
    for name in job_names(jobs):
        worker.entrypoint(name)(handle)
    largest_batch = concurrency // 2  # pgqueuer refuses a larger one
    await worker.run(batch_size=largest_batch, max_concurrent_tasks=concurrency)


if __name__ == "__main__":
    uvloop.run(program.run(fill, work))
