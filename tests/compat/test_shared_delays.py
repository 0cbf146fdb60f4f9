"""Workers of the previous release and of today share a job on a broker, and finish what the other has delayed."""

import os
import subprocess
import sys
import uuid
from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio

from actors import App, Job
from settlement import RetryAfter
from tests.promises import limits
from tests.promises.application import Journal
from tests.promises.conftest import server  # noqa: F401 -- a fixture
from tests.promises.test_scenarios import TRANSPORTS
from tests.support.releases import PREVIOUS_RELEASE, unpack
from tests.support.waiting import PATIENCE, until

pytestmark = [pytest.mark.servers, pytest.mark.slow, pytest.mark.every_case]

BROKERS = ("rabbitmq 4.3 quorum", "rabbitmq 4.3 classic", "artemis", "pubsub")
DELAY = 0.5
RELEASE_WORKER = f"""
import sys, trio
from actors import App, Job
from settlement import RetryAfter

url, name, journal = sys.argv[1:]
if url.startswith("pubsub://"):
    from links.pubsub import PubSubBroker
    broker = PubSubBroker("shop", emulator=url.removeprefix("pubsub://"))
else:
    from links.amqp import AmqpBroker
    broker = AmqpBroker(url)
app = App(broker, close_timeout={PATIENCE})

@app.handle(Job(name, str), concurrency=2)
async def handle(delivery):
    message = delivery.message
    fails = message.startswith("for-today") or (message.startswith("for-both") and delivery.attempt == 1)
    with open(journal, "a") as file:
        file.write(f"{{'failed' if fails else 'finished'}} {{message}}\\n")
    return RetryAfter({DELAY}, counted=delivery.attempt == 1) if fails else None

async def main():
    async with app.open():
        await trio.lowlevel.wait_readable(0)

trio.run(main)
"""


@asynccontextmanager
async def release_worker(url, job, journal, program=RELEASE_WORKER):
    """Run a worker of the previous release, which drains at the end of the block."""
    command = [sys.executable, "-c", program, url, job.name, journal.path]
    environment = {**os.environ, "PYTHONPATH": str(unpack(PREVIOUS_RELEASE))}
    run = partial(trio.run_process, command, cwd=journal.path.parent, env=environment, stdin=subprocess.PIPE)
    async with trio.open_nursery() as nursery:
        process = await nursery.start(run)
        yield
        await process.stdin.aclose()
        nursery.cancel_scope.deadline = trio.current_time() + PATIENCE
    assert process.returncode == 0


def numbered(group, count=3):
    return [f"{group}-{number}" for number in range(count)]


@pytest.mark.costly
@pytest.mark.parametrize("transport", [pytest.param(name, marks=TRANSPORTS[name]) for name in BROKERS])
async def test_each_version_finishes_what_the_other_has_delayed(transport, server, tmp_path):  # noqa: F811
    """A message fails until it reaches the version that it is for. One that is for both fails on its first attempt."""
    journal = Journal(tmp_path / "journal")
    job = Job(f"shared_{uuid.uuid4().hex[:12]}", str)
    published = []

    async def handle(delivery):
        message = delivery.message
        fails = message.startswith("for-release") or (message.startswith("for-both") and delivery.attempt == 1)
        journal.write("failed" if fails else "finished", message)
        return RetryAfter(DELAY, counted=delivery.attempt == 1) if fails else None

    async def publish(group, *, with_delayed):
        messages = numbered(group)
        await app.publish_many(job, messages)
        if with_delayed and not limits.CANNOT_DELAY.applies_to(transport):
            messages.append(f"{group}-delayed")
            await app.publish(job, messages[-1], delay=DELAY)
        published.extend(messages)
        return messages

    async def until_all(event, messages):
        await until(lambda: set(messages) <= set(journal.subjects(event)), explain=journal.events)

    async with server.serving():
        await server.prepare(job)
        app = App(server.broker(), close_timeout=PATIENCE)
        app.handle(job, concurrency=2)(handle)
        async with app.open(create=True):
            await until_all("failed", await publish("for-release", with_delayed=False))
        async with app.open(consume=False):
            await publish("for-release-later", with_delayed=True)
        for_release = list(published)

        await server.expire_leases([job])
        async with release_worker(server.url, job, journal):
            await until_all("finished", for_release)
            async with app.open(consume=False):
                await until_all("failed", await publish("for-today", with_delayed=False))
            async with app.open():
                await until_all("finished", await publish("for-both", with_delayed=True))

        await server.expire_leases([job])
        async with app.open():
            await until_all("finished", published)
        await until(lambda: server.count(job.name) == 0)
        assert server.dead_letters(job) == 0
    assert sorted(journal.subjects("finished")) == sorted(published)
