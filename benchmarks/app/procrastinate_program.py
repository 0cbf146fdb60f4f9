"""procrastinate with one task and its default settings; see `benchmarks.app.programs`."""

from __future__ import annotations

import asyncio
import logging
from dataclasses import asdict
from typing import Any

import uvloop
from procrastinate import App, PsycopgConnector

from benchmarks.app.messages import EMAIL, Email, job_names
from benchmarks.sql import program


async def fill(url: str, count: int, *, jobs: int) -> None:
    (name,) = job_names(jobs)
    async with App(connector=PsycopgConnector(conninfo=url)).open_async() as app:
        await app.schema_manager.apply_schema_async()
        await app.configure_task(name).batch_defer_async(*[asdict(EMAIL)] * count)


async def work(url: str, *, jobs: int, warm_up: int, seconds: float = 0) -> None:
    (name,) = job_names(jobs)
    app = App(connector=PsycopgConnector(conninfo=url))

    @app.task(name=name)
    async def handle(**fields: Any) -> None:
        Email(**fields)
        progress.tick()
        if seconds:
            await asyncio.sleep(seconds)

    progress = program.serve(warm_up)
    async with app.open_async():
        await app.run_worker_async()


if __name__ == "__main__":
    logging.disable(logging.WARNING)  # it warns about an app in the main module
    uvloop.run(program.run(fill, work))
