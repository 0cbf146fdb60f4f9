"""A worker process of the previous release and a current worker share a job on Pub/Sub."""

import os
import sys
from functools import partial

import pytest
import trio

from links.pubsub import EmbeddedPubSub
from settlement import Retry, RetryAfter
from tests.support.pubsub_clock import calendar  # noqa: F401 -- a fixture
from tests.support.pubsub_jobs import Shop
from tests.support.releases import PREVIOUS_RELEASE, unpack
from tests.support.waiting import until

pytestmark = [pytest.mark.pubsub, pytest.mark.servers]

WORKER = """
import sys, trio
from actors import App, Job
from links.pubsub import PubSubBroker
from settlement import Retry

app = App(PubSubBroker("shop", emulator=sys.argv[1]))

@app.handle(Job("orders", int), concurrency=2)
async def handler(delivery):
    print(delivery.message, flush=True)
    while not await trio.Path("go").exists():
        await trio.sleep(0.02)
    return Retry() if delivery.message % 4 == 0 else None

async def main():
    async with app.open():
        await trio.sleep(120)

trio.run(main)
"""
DAY = 86_400
PUBLISHER = f"""
import sys, trio
from actors import App, Job
from links.pubsub import PubSubBroker

app = App(PubSubBroker("shop", emulator=sys.argv[1]))
job = Job("orders", int)
app.add(job)

async def main():
    async with app.open(consume=False):
        await app.publish(job, 3, delay={DAY})

trio.run(main)
"""


@pytest.mark.parametrize("release_first", [True, False])
async def test_both_finish_jobs(tmp_path, release_first):
    embedded = EmbeddedPubSub()
    output = tmp_path / "calls"
    go = tmp_path / "go"

    async def handler(delivery):
        await until(go.exists)
        return Retry() if delivery.message % 4 == 0 else None

    async def start_release():
        environment = {**os.environ, "PYTHONPATH": str(unpack(PREVIOUS_RELEASE))}
        command = [sys.executable, "-c", WORKER, address]
        with output.open("w") as file:
            await nursery.start(partial(trio.run_process, command, cwd=tmp_path, env=environment, stdout=file))
        await until(output.read_text)

    async with embedded.serve() as address, trio.open_nursery() as nursery:
        shop = Shop(embedded, address)
        shop.handle(handler, concurrency=2)
        await shop.publish(range(40))
        if release_first:
            await start_release()
        async with shop.app.open():
            await until(lambda: shop.calls)
            if not release_first:
                await start_release()
            go.touch()
            await until(lambda: not shop.size("orders"))
        called = [*map(int, output.read_text().split()), *(message for message, _ in shop.calls)]
        for number in range(40):
            if number % 4:
                assert called.count(number) == 1
            else:
                assert called.count(number) >= 5
        assert shop.size("orders.dead") == 10
        assert shop.policy == (25, "orders.dead")
        nursery.cancel_scope.cancel()


async def test_each_version_runs_the_delayed_jobs_of_the_other_and_none_early(calendar, tmp_path):  # noqa: F811
    embedded = EmbeddedPubSub()
    output = tmp_path / "calls"
    (tmp_path / "go").touch()
    environment = {**os.environ, "PYTHONPATH": str(unpack(PREVIOUS_RELEASE))}
    run = partial(trio.run_process, cwd=tmp_path, env=environment)

    async def handler(delivery):
        pass

    async with embedded.serve() as address:
        shop = Shop(embedded, address)
        shop.handle(handler)
        async with shop.app.open(consume=False, create=True):
            await shop.app.publish(shop.job, 1, delay=1)
            await shop.app.publish(shop.job, 2, delay=2 * DAY)
        async with trio.open_nursery() as nursery:
            with output.open("w") as file:
                await nursery.start(partial(run, [sys.executable, "-c", WORKER, address], stdout=file))  # noqa: ASYNC111 -- the child inherits it
            await until(lambda: not shop.size("orders"))
            nursery.cancel_scope.cancel()
        assert (output.read_text().split(), shop.size("orders.wait")) == (["1"], 1)

        await run([sys.executable, "-c", PUBLISHER, address])
        assert shop.size("orders.wait") == 2
        calendar.advance(3 * DAY)
        async with shop.app.open():
            await until(lambda: len(shop.calls) == 2)
        assert sorted(shop.calls) == [(2, 1), (3, 1)]


async def test_the_release_returns_and_handles_what_waits_in_the_wait_topic(calendar, tmp_path):  # noqa: F811
    embedded = EmbeddedPubSub()
    output = tmp_path / "calls"
    (tmp_path / "go").touch()

    async def handler(delivery):
        return RetryAfter(DAY + 1)

    # Today's worker runs a day in the past, so that only the release can see the retries come due.
    calendar.advance(-DAY)
    async with embedded.serve() as address, trio.open_nursery() as nursery:
        shop = Shop(embedded, address)
        shop.handle(handler, max_attempts=50)
        await shop.publish([1, 2, 3])
        async with shop.app.open():
            await until(lambda: not shop.size("orders"))
        assert shop.size("orders.wait") == 3
        calendar.advance(DAY)

        environment = {**os.environ, "PYTHONPATH": str(unpack(PREVIOUS_RELEASE))}
        command = [sys.executable, "-c", WORKER, address]
        with output.open("w") as file:
            await nursery.start(partial(trio.run_process, command, cwd=tmp_path, env=environment, stdout=file))  # noqa: ASYNC111 -- the child has its own copy
        await until(lambda: not shop.size("orders.wait") and not shop.size("orders"))
        assert set(output.read_text().split()) == {"1", "2", "3"}
        nursery.cancel_scope.cancel()
