"""A limit without keys holds for two workers and two jobs, and costs no attempt, on any transport."""

import signal
import sys

import pytest
import trio

from actors import App, Limit
from links.memory import MemoryBroker
from links.sql import SqlBroker
from settlement import RetryAfter
from tests.promises import limits
from tests.promises.test_scenarios import on_every_transport, tasks
from tests.promises.waiting_worker import ONLY_ONE
from tests.support.availability import IMPOSSIBLE
from tests.support.programs import ROOT
from tests.support.waiting import PATIENCE, until

pytestmark = pytest.mark.servers

VENDOR = Limit("vendor", concurrency=2, rate=200)


def skip_if_releases_count(transport):
    if transport == "rabbitmq 4.2 quorum":
        pytest.skip(IMPOSSIBLE + "a release counts towards the delivery limit here, so the worker keeps its messages")


@on_every_transport()
async def test_two_workers_keep_to_a_limit_and_to_its_slow_down(server, shop, tmp_path):
    running = []
    seen = []
    attempts = []
    is_full = trio.Event()

    async def call(delivery):
        running.append(delivery)
        seen.append(len(running))
        attempts.append(delivery.attempt)
        if len(running) == VENDOR.concurrency:
            is_full.set()
        await is_full.wait()
        await trio.sleep(0.01)
        running.remove(delivery)

    def worker(job, handler):
        app = App(server.broker(), limits=SqlBroker(tmp_path / "limits.db").limits())
        app.handle(job, concurrency=4, limited_by=VENDOR)(handler)
        return app

    mails = worker(shop.mails, call)
    images = worker(shop.images, call)
    async with mails.open(create=True) as first, images.open(create=True) as second:
        await mails.publish_many(shop.mails, tasks("mail", 8))
        await images.publish_many(shop.images, tasks("image", 8))
        await first.wait_for(shop.mails.name, acked=8, within=PATIENCE)
        await second.wait_for(shop.images.name, acked=8, within=PATIENCE)
    assert max(seen) == VENDOR.concurrency
    assert attempts == [1] * 16

    refused = worker(shop.mails, lambda _: RetryAfter(600, slow_down=VENDOR))
    async with refused.open():
        await refused.publish_many(shop.mails, tasks("late mail", 1))
        await until(lambda: has(refused, "slow_down"))
    async with images.open() as runtime:
        await images.publish_many(shop.images, tasks("late image", 1))
        await until(lambda: has(images, "waiting"))
        assert not runtime.health().degraded
    assert len(attempts) == 16


@pytest.mark.long
@pytest.mark.slow
@on_every_transport()
async def test_a_job_that_waits_for_a_limit_uses_no_attempt_in_five_kills(transport, server, shop, tmp_path):
    if limits.ENDS_WITH_ITS_PROCESS.applies_to(transport):
        pytest.skip(IMPOSSIBLE + limits.ENDS_WITH_ITS_PROCESS.sentence)
    skip_if_releases_count(transport)
    url = f"sqlite:///{tmp_path}/limits.db"
    app = App(MemoryBroker(), limits=SqlBroker(url).limits())
    began = trio.Event()
    may_end = trio.Event()
    attempts = []

    @app.handle(shop.mails, limited_by=ONLY_ONE)
    async def hold_the_slot(_delivery):
        began.set()
        await may_end.wait()

    async with shop.app.open(consume=False, create=True):
        await shop.app.publish_many(shop.images, tasks("image", 6))
    async with app.open(create=True):
        await app.publish_many(shop.mails, tasks("mail", 1))
        await until(began.is_set)
        command = [sys.executable, "-m", "tests.promises.waiting_worker", server.url, shop.images.name, url]
        for _ in range(5):
            assert (await trio.run_process(command, cwd=ROOT, check=False)).returncode == -signal.SIGKILL
            await server.expire_leases([shop.images])
        may_end.set()

    last = App(server.broker())
    last.handle(shop.images, max_attempts=1)(lambda delivery: attempts.append(delivery.attempt))
    async with last.open() as runtime:
        await runtime.wait_for(shop.images.name, acked=6, within=PATIENCE)
    assert attempts == [1] * 6


@on_every_transport()
async def test_a_busy_worker_that_must_wait_leaves_all_other_messages_in_the_queue(transport, server, shop, tmp_path):
    if transport in ("pubsub", "rabbitmq 4.2 classic"):
        pytest.skip(IMPOSSIBLE + "a crash uses no attempt here, so the worker keeps its messages")
    skip_if_releases_count(transport)
    busy = App(server.broker(), limits=SqlBroker(tmp_path / "limits.db").limits(), grace=0)
    starts = []
    is_stuck = trio.Event()

    @busy.handle(shop.images, concurrency=4, limited_by=ONLY_ONE)
    async def work_and_get_stuck(_delivery):
        starts.append(trio.current_time())
        if starts[-1] > starts[0] + 1:
            is_stuck.set()
            await trio.sleep_forever()
        await trio.sleep(0.01)

    other = App(server.broker())
    attempts = []
    other.handle(shop.images, concurrency=4)(lambda delivery: attempts.append(delivery.attempt))
    async with busy.open(create=True):
        await busy.publish_many(shop.images, tasks("image", 200))
        await until(is_stuck.is_set)
        async with other.open():
            await until(lambda: len(starts) + len(attempts) == 200, explain=lambda: (len(starts), len(attempts)))
    assert set(attempts) == {1}


async def has(app, fact):
    return getattr((await app._limit_store.use())[VENDOR.name], fact)
