"""On every transport, a job's calls are in the job log, and its dead letter names the worker until it is replayed."""

import os
import socket

import pytest

from actors import App, Job
from settlement import DeadLetter
from tests.promises.application import HEALTHY, Task
from tests.promises.test_scenarios import on_every_transport
from tests.support.waiting import PATIENCE

pytestmark = [pytest.mark.servers, pytest.mark.costly]


@on_every_transport()
async def test_a_job_is_traced_through_a_dead_letter_and_a_replay(server, shop, caplog):
    app = App(server.broker())
    unique_key = "order é 7" if "unique_key" in app.broker.job_options else None
    job = Job(shop.mails.name, Task, unique_key=unique_key is not None)
    seen = []

    @app.handle(job)
    async def handle(delivery):
        seen.append(delivery)
        return DeadLetter("no stock") if len(seen) == 1 else None

    async with app.open(create=True, log_jobs=True) as runtime:
        await app.publish(job, Task("lamp", HEALTHY), unique_key=unique_key)
        await runtime.wait_for(job.name, dead_lettered=1, within=PATIENCE)
        (letter,) = await app.dead_letters(job).list(limit=1)
        await app.dead_letters(job).replay(limit=1)
        await runtime.wait_for(job.name, acked=1, within=PATIENCE)

    assert (letter.failure.host, letter.failure.pid) == (socket.gethostname(), os.getpid())
    assert [name for name in seen[1].headers if name.startswith("x-failure")] == []
    records = [each for each in caplog.records if each.name == "trio_settlement.jobs"]
    assert records[0].unique_key == unique_key
    lines = [(each.delivery_id, each.outcome) for each in records]
    assert lines == [(seen[0].id, "dead_lettered"), (seen[1].id, "acked")]
