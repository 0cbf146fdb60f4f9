"""An operator's pause costs a job no attempt, on any transport."""

import pytest

from actors import App
from links.sql import SqlBroker
from tests.promises.test_scenarios import on_every_transport, tasks
from tests.support.waiting import PATIENCE

pytestmark = pytest.mark.servers


@on_every_transport()
async def test_workers_that_start_during_a_pause_leave_the_job_alone(shop, tmp_path, monkeypatch):
    monkeypatch.setattr("actors.admission.pauses.INTERVAL", 0.05)
    pauses = SqlBroker(tmp_path / "pauses.db").pauses()
    app = App(shop.app.broker, pauses=pauses)
    attempts = []
    app.handle(shop.mails)(lambda delivery: attempts.append(delivery.attempt))
    app.handle(shop.images)(lambda _: None)
    async with app.open(consume=False, create=True):
        await app.publish_many(shop.mails, tasks("mail", 3))
    await pauses.pause(shop.mails)

    for image in tasks("image", 2):
        async with app.open() as runtime:
            await app.publish(shop.images, image)
            await runtime.wait_for(shop.images.name, acked=1, within=PATIENCE)
            assert runtime.health().ready
    assert attempts == []

    async with app.open() as runtime:
        await pauses.resume(shop.mails)
        await runtime.wait_for(shop.mails.name, acked=3, within=PATIENCE)
    assert attempts == [1, 1, 1]
