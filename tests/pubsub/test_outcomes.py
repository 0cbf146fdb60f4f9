"""What each outcome means on Pub/Sub, as the service sees it."""

from __future__ import annotations

import logging

import pytest
import trio

from actors import Subscription, open_runtime
from actors.events import Event, NoticeIssued
from links.pubsub import EmbeddedPubSub, PubSubBroker
from settlement import Drop, Policy, Retry, RetryAfter
from settlement.plans import DelayBeyondLease
from tests.support.pubsub_fixtures import PROJECT, Handler, full, make, new_name, until

pytestmark = [pytest.mark.pubsub, pytest.mark.servers]


async def test_what_drop_means_hangs_on_the_cap(service: str) -> None:
    """K-112, P-2.3, P-2.4, P-3.1: below the cap that an operator has set `Drop` consumes; at it, it dead-letters."""
    broker = PubSubBroker(PROJECT, emulator=service)
    dead, name = new_name("dead"), new_name()
    handler = Handler({b"early": [Drop()], b"late": [Retry()] * 4 + [Drop()]})
    buried = Handler()
    async with broker.connect():
        await make(broker, dead)
        policy = {"dead_letter_topic": full("topic", dead), "max_delivery_attempts": 5}
        await make(broker, name, dead_letter_policy=policy)
        async with open_runtime(
            Subscription(broker.subscription(name), handler), Subscription(broker.subscription(dead), buried)
        ) as runtime:
            for body in (b"early", b"late"):
                await broker.publisher(name).publish(body)
            await buried.sees(1)
            await handler.sees(6)  # the service may send the other one later
        late = [each for each in handler.seen if each.body == b"late"]
        assert buried.bodies == [b"late"]
        assert [each.attempt for each in late] == [1, 2, 3, 4, 5]
        assert [each.redelivery_count for each in late] == [0, 1, 2, 3, 4]
        assert late[-1].headers["pubsub-delivery-attempt"] == b"5"
        ledger = runtime.ledger(name)
        assert (ledger.dropped, ledger.retried, ledger.balanced) == (2, 4, True)


async def test_a_policy_that_may_not_be_read(
    embedded: EmbeddedPubSub, address: str, caplog: pytest.LogCaptureFixture
) -> None:
    """K-113, P-3.2: one warning, and `Drop` acknowledges."""
    broker = PubSubBroker(PROJECT, emulator=address)
    dead, name = new_name("dead"), new_name()
    async with broker.connect():
        await make(broker, dead)
        policy = {"dead_letter_topic": full("topic", dead), "max_delivery_attempts": 5}
        await make(broker, name, dead_letter_policy=policy)
        embedded.faults.denied.add("GetSubscription")
        handler = Handler({b"x": [Retry()] * 4 + [Drop()]})
        with caplog.at_level(logging.WARNING):
            async with open_runtime(Subscription(broker.subscription(name), handler)):
                await broker.publisher(name).publish(b"x")
                await handler.sees(5)
                embedded.end_streams()  # the policy is looked at again, and nothing is said again
                await broker.publisher(name).publish(b"y")
                await handler.sees(6)
        warnings = [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]
        assert len(warnings) == 1
        assert "roles/pubsub.viewer" in warnings[0]
    assert (embedded.size(full("subscription", name)), embedded.size(full("subscription", dead))) == (0, 0)


async def test_a_delay_is_kept_and_one_beyond_the_lease_is_refused(address: str) -> None:
    """K-114, P-2.5, P-2.6: not before d; d equal to max_lease is fine; above it is one error, and comes at once."""
    broker = PubSubBroker(PROJECT, emulator=address)
    name, told = new_name(), list[Event]()
    handler = Handler({b"later": [RetryAfter(0.3)], b"never": [RetryAfter(60.5)], b"edge": [RetryAfter(60.0)]})
    async with broker.connect():
        await make(broker, name)
        source = broker.subscription(name, max_lease=60.0)
        async with open_runtime(
            Subscription(source, handler, name="held", concurrency=3), observers=[told.append], grace=0.0
        ) as runtime:
            for body in (b"later", b"never", b"edge"):
                await broker.publisher(name).publish(body)
            await handler.sees(5)
        notices = [event.notice for event in told if isinstance(event, NoticeIssued)]
        assert notices == [DelayBeyondLease(60.5, 60.0)]
        first, again = (time for time, body in zip(handler.times, handler.bodies, strict=True) if body == b"later")
        assert again - first >= 0.3
        assert handler.bodies.count(b"never") == 2
        ledger = runtime.ledger("held")
        assert (ledger.delayed, ledger.retried, ledger.acked) == (2, 1, 2)


async def test_what_is_held_counts(embedded: EmbeddedPubSub, address: str) -> None:
    """K-115, P-2.5: held messages keep their places under max_outstanding, and a drain ends their hold at once."""
    broker = PubSubBroker(PROJECT, emulator=address)
    name = new_name()
    bodies = [b"%d" % number for number in range(5)]
    handler = Handler({body: [RetryAfter(600.0)] for body in bodies})
    async with broker.connect():
        await make(broker, name)
        async with open_runtime(
            Subscription(broker.subscription(name, max_outstanding=3), handler), grace=600.0
        ) as runtime:
            for body in bodies:
                await broker.publisher(name).publish(body)
            await handler.sees(3)
            assert (len(handler.seen), embedded.unsettled(full("subscription", name))) == (3, 3)
            runtime.drain()
            with trio.fail_after(60):  # far less than the hold and the grace
                await runtime.finished()
        assert runtime.ledger(name).delayed == 3
    assert embedded.size(full("subscription", name)) == 5
    await until(lambda: embedded.unsettled(full("subscription", name)) == 0)


async def test_a_declared_cap(embedded: EmbeddedPubSub, address: str) -> None:
    """P-3.5, P-3.8, P-2.10: the declaration sets the service's policy, which counts and moves."""
    broker = PubSubBroker(PROJECT, emulator=address)
    dead, name = new_name("dead"), new_name()
    handler, buried = Handler({b"poison": [Retry()] * 20}), Handler()
    async with broker.connect():
        await make(broker, dead)
        await make(broker, name, ack_deadline_seconds=20)
        policy = Policy(max_attempts=6, dead_letter=dead)
        async with open_runtime(
            Subscription(broker.subscription(name), handler, policy=policy),
            Subscription(broker.subscription(dead), buried),
        ):
            await broker.publisher(name).publish(b"poison", {"colour": b"red"})
            await buried.sees(1)
            assert buried.seen[0].headers["colour"] == b"red"
        assert len(handler.seen) == 6
    config = embedded.service.store.subscription(full("subscription", name)).config
    assert config.dead_letter_policy.max_delivery_attempts == 6
    assert config.dead_letter_policy.dead_letter_topic == full("topic", dead)
    assert config.ack_deadline_seconds == 20  # nothing else was touched
