"""What is created and changed at the service: only what is asked for."""

from __future__ import annotations

from typing import Any

import pytest
import trio

from actors import Subscription, open_runtime
from links.pubsub import EmbeddedPubSub, PubSubBroker
from settlement import Drop, Policy, Retry
from tests.support.pubsub_fixtures import PROJECT, Handler, full, make, new_name, until

pytestmark = [pytest.mark.pubsub, pytest.mark.servers]


async def test_topic_and_subscription_are_created_once(service: str) -> None:
    """K-116, P-1.4, P-3.7: by four that start at once, with the dead-letter topic; then a message goes round."""
    name, dead = new_name(), new_name("dead")
    handler = Handler()

    async def run(number: int, *, task_status: trio.TaskStatus[None]) -> None:
        source = PubSubBroker(PROJECT, emulator=service).subscription(name, create_with_topic=name)
        policy = Policy(max_attempts=7, dead_letter=dead)
        async with open_runtime(Subscription(source, handler, name=str(number), policy=policy)) as runtime:
            task_status.started()
            await runtime.finished()

    async with trio.open_nursery() as nursery:
        async with trio.open_nursery() as starting:
            for number in range(4):
                starting.start_soon(nursery.start, run, number)
        broker = PubSubBroker(PROJECT, emulator=service)
        async with broker.connect():
            await broker.publisher(name).publish(b"round", key="k")
            await broker.publisher(dead).publish(b"there is a topic")
        await handler.sees(1)
        nursery.cancel_scope.cancel()
    assert handler.bodies == [b"round"]


async def test_nothing_declared_touches_nothing(embedded: EmbeddedPubSub, address: str) -> None:
    """P-3.7: the subscription's settings are read, and stay."""
    broker, name, dead = PubSubBroker(PROJECT, emulator=address), new_name(), new_name("dead")
    async with broker.connect():
        await make(broker, dead)
        policy = {"dead_letter_topic": full("topic", dead), "max_delivery_attempts": 9}
        await make(broker, name, dead_letter_policy=policy, ack_deadline_seconds=33)
        embedded.faults.denied |= {"CreateTopic", "CreateSubscription", "UpdateSubscription"}
        before = _config(embedded, name).SerializeToString()
        async with open_runtime(Subscription(broker.subscription(name), Handler())):
            pass
        assert _config(embedded, name).SerializeToString() == before


def _config(embedded: EmbeddedPubSub, name: str) -> Any:
    return embedded.service.store.subscription(full("subscription", name)).config


async def test_a_policy_that_is_removed_under_us(
    embedded: EmbeddedPubSub, address: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Seen within a stream's life: from then on `Drop` acknowledges."""
    broker, name, dead = PubSubBroker(PROJECT, emulator=address), new_name(), new_name("dead")
    handler = Handler({b"x": [Retry()] * 5 + [Drop()]})
    async with broker.connect():
        await make(broker, dead)
        policy = {"dead_letter_topic": full("topic", dead), "max_delivery_attempts": 5}
        await make(broker, name, dead_letter_policy=policy)
        async with open_runtime(Subscription(broker.subscription(name), handler)):
            _config(embedded, name).ClearField("dead_letter_policy")
            embedded.end_streams()
            await until(lambda: "changed from 5 to unlimited" in caplog.text)
            await broker.publisher(name).publish(b"x")
            await handler.sees(6)
        assert embedded.size(full("subscription", name)) == 0
        assert embedded.size(full("subscription", dead)) == 0


async def test_a_subscription_that_is_deleted_under_us(embedded: EmbeddedPubSub, address: str) -> None:
    """Its link's life ends, the subscription is *degraded*; created again, it works again."""
    broker, name, handler = PubSubBroker(PROJECT, emulator=address), new_name(), Handler()
    async with broker.connect():
        await make(broker, name)
        async with open_runtime(Subscription(broker.subscription(name), handler, name="here")) as runtime:
            config = _config(embedded, name)
            embedded.service.store.delete_subscription(full("subscription", name))
            await until(lambda: runtime.statistics()["here"].degraded)
            assert "NOT_FOUND" in str(runtime.statistics()["here"].degraded)
            embedded.service.store.create_subscription(config)
            await broker.publisher(name).publish(b"again")
            await handler.sees(1)
            await until(lambda: not runtime.statistics()["here"].degraded)
