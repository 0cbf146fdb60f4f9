"""Due times and priorities on brokers keep their stored format. Messages that carry them can wait for years."""

import pytest

from actors import App, Job
from links import due_times
from settlement import RetryAfter
from settlement.amqp_jobs import amqp_priority
from settlement.due_times import DUE_HEADER, encode_due, time_left
from tests.promises.servers import PubSub
from tests.support.waiting import PATIENCE

NOW = 1_700_000_000.0


def test_a_due_time_is_a_header_with_decimal_milliseconds_since_the_epoch():
    assert DUE_HEADER == "x-settlement-due"
    assert encode_due(NOW + 1.5) == b"1700000001500"
    assert time_left(b"1700000001500", NOW) == 1.5


@pytest.mark.parametrize(("of_job", "on_amqp"), [(None, 4), (0, 4), (4, 0), (-5, 9), (-27, 31)])
def test_a_priority_keeps_its_level_on_amqp(of_job, on_amqp):
    assert amqp_priority(of_job) == on_amqp


@pytest.mark.pubsub
@pytest.mark.servers
async def test_a_retry_on_pubsub_waits_in_a_labelled_subscription_with_its_due_time_and_its_attempt(monkeypatch):
    server = PubSub(monkeypatch)
    monkeypatch.setattr(due_times, "wall_time", lambda: NOW)
    job = Job("emails", int)

    async def handle(_delivery):
        return RetryAfter(7200)

    async with server.serving():
        app = App(server.broker(), close_timeout=PATIENCE)
        app.handle(job)(handle)
        async with app.open(create=True) as runtime:
            await app.publish(job, 7)
            await runtime.wait_for("emails", delayed=1, within=PATIENCE)
        subscription = server._embedded.service.store.subscription("projects/shop/subscriptions/emails.wait")
        (message,) = [entry.message for entry in subscription._entries.values()]
    assert subscription.config.topic == "projects/shop/topics/emails.wait"
    assert dict(subscription.config.labels) == {"trio-settlement": "wait"}
    assert message.data == b"7"
    assert message.attributes["x-settlement-due"] == "1700007200000"
    assert message.attributes["x-ruststream-retry-count"] == "1"
