"""An app on Artemis loses no job silently to an existing queue or address that has the job's name."""

import uuid

import pytest

from actors import App, Job
from actors.admin import DeadLetters, check
from links.amqp import AmqpBroker
from links.errors import LinkRefused, PublishNotAccepted
from settlement import DeadLetter, OutgoingMessage, RetryAfter
from tests.servers import activemq, shared
from tests.support.amqp_fixtures import declare
from tests.support.availability import skip_if_unavailable
from tests.support.waiting import PATIENCE, until

pytestmark = [pytest.mark.amqp, pytest.mark.servers]

LOSSY = {
    "filter": {"filter-string": "color = 'red'"},
    "not durable": {"durable": False},
    "purge-on-no-consumers": {"purge-on-no-consumers": True},
}


class Shop:
    """An app whose job is retried once, and then becomes a dead letter."""

    def __init__(self, *, own_source=False):
        with skip_if_unavailable("artemis"):
            url, self.counts_url = shared.addresses("artemis")
        self.broker = AmqpBroker(url)
        self.name = f"job-{uuid.uuid4().hex}"
        self.dead = f"{self.name}.dead"
        self.job = Job(self.name, int, source=self.broker.queue(self.name) if own_source else None)
        self.app = App(self.broker)

        @self.app.handle(self.job)
        async def fail(delivery):
            return RetryAfter(0.01) if delivery.attempt == 1 else DeadLetter()

    def size(self, queue):
        return activemq.counts(self.counts_url, queue).messages

    async def findings(self, level):
        return [each.text for each in await check(self.app.subscription(self.job)) if each.level == level]

    async def assert_refused(self, reason):
        with pytest.raises(LinkRefused, match=reason):
            async with self.app.open():
                pass
        assert await self.findings("error")


@pytest.mark.parametrize("routing_type", ["ANYCAST", "MULTICAST"])
async def test_another_queue_of_the_address_gets_no_jobs_retries_or_dead_letters(routing_type):
    shop = Shop()
    for name in (shop.name, shop.dead):
        await declare(shop.broker, name, {})
        await declare(shop.broker, f"{name}-theirs", {"address": name, "routing-type": routing_type})
    async with shop.app.open() as runtime:
        await shop.app.publish_many(shop.job, range(4))
        await runtime.wait_for(shop.name, dead_lettered=4, within=PATIENCE)
    await until(lambda: shop.size(shop.dead) == 4)
    assert shop.size(f"{shop.name}-theirs") == 0


async def test_an_address_that_divides_the_jobs_among_other_queues_is_refused(caplog):
    shop = Shop()
    for suffix in "ab":
        await declare(shop.broker, f"{shop.name}-{suffix}", {"address": shop.name})
    await shop.assert_refused("divides its messages")
    async with shop.app.open(consume=False):
        await shop.app.publish(shop.job, 1)
    assert "divides its messages" in caplog.text


async def test_a_subscriber_of_a_topic_with_the_jobs_name_is_not_taken_for_its_queue():
    shop = Shop()
    settings = {"routing-type": "MULTICAST", "enabled": False, **LOSSY["filter"]}
    for name in (shop.name, shop.dead):
        await declare(shop.broker, f"{name}-theirs", {"address": name, **settings})
    async with shop.app.open(consume=False):  # Artemis refuses a worker until a message has created the queue.
        await shop.app.publish(shop.job, 1)
    async with shop.app.open() as runtime:
        await runtime.wait_for(shop.name, dead_lettered=1, within=PATIENCE)


async def test_a_disabled_queue_confirms_no_job_and_takes_no_replay():
    shop = Shop()
    await declare(shop.broker, shop.name, {"enabled": False})
    async with shop.app.open(consume=False):
        with pytest.raises(PublishNotAccepted, match="is disabled"):
            await shop.app.publish(shop.job, 1)
        await shop.broker.publisher(shop.dead).send(OutgoingMessage(b"1", durable=True))
    report = await DeadLetters(shop.app.subscription(shop.job), idle=0.2).replay()
    assert (report.done, report.failed) == (0, 1)
    assert shop.size(shop.dead) == 1


@pytest.mark.parametrize("settings", [{"enabled": False}, LOSSY["purge-on-no-consumers"]], ids=["disabled", "purged"])
async def test_a_dead_letter_queue_that_keeps_nothing_is_refused(settings):
    shop = Shop()
    await declare(shop.broker, shop.dead, settings)
    await shop.assert_refused("would discard the dead letters")


@pytest.mark.parametrize("loss", ["filter", "not durable"])
async def test_a_dead_letter_queue_that_may_lose_some_gets_a_warning(loss):
    shop = Shop()
    await declare(shop.broker, shop.dead, LOSSY[loss])
    [warning] = await shop.findings("warning")
    assert loss in warning


@pytest.mark.parametrize("own_source", [False, True])
@pytest.mark.parametrize("loss", LOSSY)
async def test_a_queue_that_may_lose_jobs_gets_a_warning_unless_it_was_chosen(loss, own_source, caplog):
    shop = Shop(own_source=own_source)
    await declare(shop.broker, shop.name, LOSSY[loss])
    expected = 0 if own_source else 1
    async with shop.app.open(consume=False):
        await shop.app.publish_many(shop.job, [1, 2])
    assert caplog.text.count("Artemis discards the messages") == expected
    warnings = [each for each in await shop.findings("warning") if "Artemis discards the messages" in each]
    assert [loss in each for each in warnings] == [True] * expected
