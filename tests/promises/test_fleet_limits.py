"""A limit without keys holds for two workers and two jobs, and costs no attempt, on any transport."""

import pytest
import trio

from actors import App, Limit
from links.sql import SqlBroker
from settlement import RetryAfter
from tests.promises.test_scenarios import on_every_transport, tasks
from tests.support.waiting import PATIENCE, until

pytestmark = pytest.mark.servers

VENDOR = Limit("vendor", concurrency=2, rate=200)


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


async def has(app, fact):
    return getattr((await app._limit_store.use())[VENDOR.name], fact)
