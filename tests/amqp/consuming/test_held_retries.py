"""The retries that a job holds survive their return to a bounded RabbitMQ queue."""

import pytest

from actors import App, Job, connected
from links.amqp import AmqpBroker
from links.amqp.connections.connection import AmqpConnection
from links.errors import LinkBroken
from settlement import RetryAfter
from tests.support.amqp_fixtures import take
from tests.support.rabbitmq_fixtures import shapes
from tests.support.waiting import until

pytestmark = [pytest.mark.amqp, pytest.mark.servers]

BATCH = 10
MOST = 200


class FailingJob:
    """An app whose only job has no retry limit, and delays every message."""

    def __init__(self, rabbit, name):
        self.name = name
        self.broker = AmqpBroker(rabbit.url)
        self.job = Job("hooks", str, source=self.broker.queue(name))
        self.app = App(self.broker, grace=0.01)
        self.published = 0
        self.calls = 0

        @self.app.handle(self.job, max_attempts=None, dead_letter=None, record_failure=False)
        async def fail(_delivery):
            self.calls += 1
            return RetryAfter(300)

    async def fill(self, runtime):
        """Publish for as long as the worker keeps up, so that only its retries could overflow the queue."""

        def is_full():
            return "have reached the limit" in str(runtime.health())

        while self.published < MOST and not is_full():
            await self.app.publish_many(self.job, ["x" * 1000] * BATCH)
            self.published += BATCH
            await until(lambda: self.calls == self.published or is_full())

    async def assert_nothing_is_lost(self):
        async with connected(self.broker):
            assert len(await take(self.broker, self.name, self.published)) == self.published


@pytest.mark.parametrize(
    "limit",
    [{"x-max-length": 150}, {"x-max-length-bytes": 60_000}, {"x-max-length": 5000, "x-max-length-bytes": 60_000}],
    ids=str,
)
async def test_a_job_holds_no_more_than_its_queue_takes_back(rabbit, limit):
    worker = FailingJob(rabbit, await rabbit.queue(limit))
    async with worker.app.open() as runtime:
        await worker.fill(runtime)
        await worker.app.publish_many(worker.job, ["x"] * BATCH)
        worker.published += BATCH
        assert (await rabbit.depth(worker.name)).ready > 0
    await worker.assert_nothing_is_lost()


@shapes("4.3", "classic")
async def test_a_limit_applies_although_the_first_lookup_has_failed(rabbit, monkeypatch, caplog):
    async def time_out(_connection, _name):
        raise LinkBroken("no answer")

    caplog.set_level("INFO")
    look_up = AmqpConnection.queue
    monkeypatch.setattr(AmqpConnection, "queue", time_out)
    monkeypatch.setattr("links.amqp.consuming.queue_type_probe.LOOKUP_RETRY_INTERVAL", 0.05)
    worker = FailingJob(rabbit, await rabbit.queue({"x-max-length-bytes": 60_000}))
    async with worker.app.open() as runtime:
        monkeypatch.setattr(AmqpConnection, "queue", look_up)
        await until(lambda: "is a classic queue" in caplog.text)
        await worker.fill(runtime)
    await worker.assert_nothing_is_lost()


@shapes(kind="classic")
@pytest.mark.parametrize("limit", [{"max-length": 50}, {"max-length-bytes": 50_000}], ids=str)
async def test_a_policy_with_reject_publish_takes_back_more_than_its_limit(rabbit, limit):
    """This is the manual's advice for the limits that a job cannot see."""
    await rabbit.put_policy(f"^{rabbit.user}", {**limit, "overflow": "reject-publish"})
    worker = FailingJob(rabbit, await rabbit.queue())
    async with worker.app.open() as runtime:
        await worker.fill(runtime)
    assert worker.published == MOST
    await worker.assert_nothing_is_lost()
