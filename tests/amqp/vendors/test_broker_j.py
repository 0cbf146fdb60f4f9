"""Qpid Broker-J, which requeues a rejected message: every outcome, the warnings, and the settings that they advise."""

import uuid

import attrs
import pytest
import trio

from actors import Subscription, connected, open_runtime
from actors.admin import DeadLetters, check
from links.amqp import AT_MOST_ONCE, AmqpBroker, Metadata, Topic
from links.errors import LinkRefused, PublishNotAccepted
from links.testing import CHECKS, Capabilities
from settlement import (
    Ack,
    Copies,
    DeadLetter,
    Drop,
    FailFast,
    Hold,
    Native,
    Policy,
    Retry,
    RetryAfter,
    Scheduled,
    Stored,
)
from tests.servers import broker_j, shared
from tests.support.amqp_fixtures import Handler, take
from tests.support.availability import skip_if_unavailable
from tests.support.conformance import ProxiedHarness, conforms
from tests.support.sqlite_fixtures import Database
from tests.support.waiting import PATIENCE, until

pytestmark = [pytest.mark.amqp, pytest.mark.servers, pytest.mark.long]

NEED_REJECTED = (
    "books_balance",
    "drop_does_not_bring_it_again",
    "drop_drops_for_good",
    "each_element_is_settled_for_itself",
    "half_a_cap",
    "settling_out_of_order",
)
"""The conformance checks that expect *rejected* to remove a message."""


@attrs.define
class BrokerJ(ProxiedHarness):
    server: broker_j.Server
    capabilities: Capabilities = Capabilities()

    def broker(self, *, durable=True):
        return AmqpBroker(self.routed(self.server.url), durable=durable)

    def source(self, broker, name, *, lease=None):
        assert lease is None
        return broker.queue(name, delays=Hold(100))

    async def prepare(self, name):
        self.server.declare(name)

    def queue(self, **attributes):
        name = uuid.uuid4().hex
        self.server.declare(name, **attributes)
        return name

    async def holds(self, name, count):
        await until(lambda: self.server.messages(name) == count)


@pytest.fixture
def qpid():
    with skip_if_unavailable("Qpid Broker-J"):
        return BrokerJ(broker_j.Server(*shared.addresses("broker-j")))


def about_broker_j(texts):
    return [each for each in texts if "Broker-J" in each]


@pytest.mark.parametrize("case", [each for each in CHECKS if not str(each).endswith(NEED_REJECTED)], ids=str)
async def test_conformance(qpid, case):
    await conforms(case, qpid, url=qpid.server.url, impossible=("F-3", "F-4"))


@pytest.mark.parametrize("durable", [True, False])
@pytest.mark.parametrize("delays", ["default", "hold", "stored"])
async def test_the_advised_settings_keep_the_limit_without_a_warning(qpid, delays, durable, tmp_path, caplog):
    broker, name, dead = qpid.broker(durable=durable), qpid.queue(), qpid.queue()
    stored = Stored(Database(tmp_path / "db").create().queue())
    source = broker.queue(name, delays={"default": None, "hold": Hold(5), "stored": stored}[delays])
    script = {b"fails": [RetryAfter(0.01), Retry(), RetryAfter(0.01), Retry()], b"spam": [DeadLetter()]}
    handler = Handler(script)
    subscription = Subscription(source, handler, policy=Policy(max_attempts=4, dead_letter=dead))
    assert not about_broker_j(each.text for each in await check(subscription))
    async with open_runtime(subscription) as runtime:
        for body in (b"fails", b"spam", b"good"):
            await broker.publisher(name).publish(body)
        await runtime.wait_for(name, acked=1, dead_lettered=2, within=PATIENCE)
    await qpid.holds(name, 0)
    await qpid.holds(dead, 2)
    assert [each.attempt for each in handler.of(b"fails")] == [1, 2, 3, 4]
    assert len(handler.deliveries) == 6
    assert not about_broker_j(caplog.messages)
    assert (await DeadLetters(subscription).replay(limit=2)).done == 2
    await qpid.holds(name, 2)
    await qpid.holds(dead, 0)


@pytest.mark.parametrize("annotation", ["x-opt-delivery-time", "x-opt-delivery-delay"])
async def test_a_scheduled_copy_waits_in_the_worker(qpid, annotation):
    broker, name = qpid.broker(), qpid.queue(holdOnPublishEnabled=True)
    handler, source = Handler({b"m": [RetryAfter(0.5)]}), broker.queue(name, delays=Scheduled(annotation))
    async with open_runtime(Subscription(source, handler)):
        await broker.publisher(name).publish(b"m")
        await handler.has(b"m", b"m")
    assert handler.times[1] - handler.times[0] >= 0.45


@pytest.mark.parametrize(
    ("options", "policy", "advice"),
    [
        ({}, {"max_attempts": 4, "dead_letter": ...}, None),
        ({"delays": Copies()}, {"max_attempts": 4, "dead_letter": ...}, "leave delays at its default"),
        ({"delays": Hold(1)}, {"max_attempts": 4, "dead_letter": Drop()}, "max_attempts=4"),
        ({"delays": Hold(1)}, {}, None),
        ({"delays": Hold(1)}, {"on_undecodable": Drop()}, "instead of Drop()"),
        ({"delays": Hold(1)}, {"dead_letter": ..., "on_error": Drop()}, "instead of Drop()"),
        ({"delays": Hold(1)}, {"dead_letter": ..., "failures": {KeyError: Drop()}}, "instead of Drop()"),
        ({"delays": Hold(1)}, {"on_undecodable": FailFast()}, None),
        ({}, {"dead_letter": ...}, None),
        ({"settle": AT_MOST_ONCE}, {"max_attempts": 4, "dead_letter": Drop()}, None),
    ],
    ids=str,
)
async def test_start_up_and_check_warn_of_settings_that_reject(qpid, caplog, options, policy, advice):
    name = qpid.queue()
    policy = Policy(**{key: qpid.queue() if value is ... else value for key, value in policy.items()})
    first, second = (Subscription(qpid.broker().queue(name, **options), Handler(), policy=policy) for _ in range(2))
    checked = [each.text for each in await check(first)]
    async with open_runtime(second):
        pass
    for texts in (checked, caplog.messages):
        assert [advice in each for each in about_broker_j(texts)] == ([True] if advice else [])


async def test_drop_requeues_with_one_warning_and_ack_discards(qpid, caplog):
    broker, name = qpid.broker(), qpid.queue()
    handler, policy = Handler({b"m": [Drop(), Drop(), Ack()]}), Policy(max_attempts=9, dead_letter=qpid.queue())
    async with open_runtime(Subscription(broker.queue(name, delays=Hold(1)), handler, policy=policy)) as runtime:
        await broker.publisher(name).publish(b"m")
        await runtime.wait_for(name, dropped=2, acked=1, within=PATIENCE)
    await qpid.holds(name, 0)
    assert ["instead of Drop()" in each for each in about_broker_j(caplog.messages)] == [True]


async def test_the_queue_s_own_limit_ends_a_drop(qpid):
    broker, dead = qpid.broker(), qpid.queue()
    name = qpid.queue(maximumDeliveryAttempts=3, alternateBinding={"destination": dead})
    handler = Handler({b"m": [Drop()] * 9})
    async with open_runtime(Subscription(broker.queue(name, delays=Hold(1)), handler)):
        await broker.publisher(name).publish(b"m")
        await qpid.holds(dead, 1)
    assert handler.bodies == [b"m"] * 3


async def test_copies_multiply_a_message(qpid):
    broker, name, handler = qpid.broker(), qpid.queue(), Handler({b"m": [RetryAfter(0.01)]})
    async with open_runtime(Subscription(broker.queue(name, delays=Copies()), handler)) as runtime:
        await broker.publisher(name).publish(b"m")
        await runtime.wait_for(name, acked=2, within=PATIENCE)


async def test_at_most_once_removes_the_message(qpid):
    broker, name, handler = qpid.broker(), qpid.queue(), Handler({b"m": [Drop()]})
    async with open_runtime(Subscription(broker.queue(name, settle=AT_MOST_ONCE), handler)):
        await broker.publisher(name).publish(b"m")
        await handler.has(b"m")
        await qpid.holds(name, 0)
    assert handler.bodies == [b"m"]


async def test_a_dead_letter_keeps_its_metadata(qpid):
    broker, name, dead = qpid.broker(), qpid.queue(), qpid.queue()
    sent = Metadata(subject="paid", priority=7, correlation_id=uuid.uuid4())
    async with open_runtime(
        Subscription(broker.queue(name), Handler({b"m": [Retry()]}), policy=Policy(dead_letter=dead))
    ):
        await broker.publisher(name).publish(b"m", metadata=sent)
        found = Metadata.of(*await take(broker, dead, 1))
    assert (found.subject, found.priority, found.correlation_id) == ("paid", 7, sent.correlation_id)


async def test_an_exchange_is_a_topic(qpid):
    broker, first, second = qpid.broker(), Handler(), Handler()
    one, two = (broker.topic("amq.fanout", delays=Hold(1)) for _ in range(2))
    async with open_runtime(Subscription(one, first, name="one"), Subscription(two, second, name="two")):
        await broker.publisher(Topic("amq.fanout")).publish(b"m")
        await first.has(b"m")
        await second.has(b"m")


async def test_rabbitmq_features_are_refused(qpid):
    broker, name = qpid.broker(), qpid.queue()
    with trio.fail_after(PATIENCE):
        async with connected(broker):
            with pytest.raises(PublishNotAccepted, match="routing_key requires RabbitMQ"):
                await broker.publisher(Topic("amq.topic")).publish(b"m", routing_key="k")
            with pytest.raises(LinkRefused, match="requires a quorum queue"):
                async with open_runtime(Subscription(broker.queue(name, delays=Native()), Handler())):
                    pass


async def test_check_reports_a_missing_dead_letter_queue(qpid):
    broker = qpid.broker()
    subscriptions = [
        Subscription(broker.queue(qpid.queue(), delays=Hold(1)), Handler(), policy=Policy(dead_letter=dead))
        for dead in ("nowhere", qpid.queue())
    ]
    [error] = [each.text for each in await check(*subscriptions) if each.level == "error"]
    assert "cannot publish dead letters to 'nowhere'" in error
