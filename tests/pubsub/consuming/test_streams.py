"""Stream limits, stream identity, shutdown order and overdue redeliveries."""

import asyncio

import pytest
import trio

from actors import Subscription, connected, open_runtime
from links.pubsub import PubSubBroker
from links.pubsub.connections.wire import PUBLISH
from links.pubsub.embedded import server
from settlement import Policy, Retry
from tests.support.pubsub_fixtures import PROJECT, Handler, create_subscription, full_name, publish_numbers
from tests.support.waiting import PATIENCE, until

pytestmark = [pytest.mark.pubsub, pytest.mark.servers]


async def test_a_hundred_streams_leave_room_for_acks(embedded, monkeypatch):
    monkeypatch.setattr(server, "_OPTIONS", (*server._OPTIONS, ("grpc.max_concurrent_streams", 100)))
    async with embedded.serve() as address:
        broker = PubSubBroker(PROJECT, emulator=address)
        async with connected(broker):
            names = [await create_subscription(broker, f"tenant-{number}") for number in range(100)]
            async with open_runtime(*(Subscription(broker.subscription(name), Handler()) for name in names)) as runtime:
                await until(lambda: embedded.service.streams == 100)
                with trio.fail_after(PATIENCE):
                    await broker.publisher(names[0]).publish(b"x")
                await until(lambda: runtime.ledger(names[0]).acked)


async def test_successive_streams_share_a_client_id(embedded, address, monkeypatch):
    ids, deliver = [], embedded.service._deliver

    async def record(first, context):
        ids.append(first.client_id)
        await deliver(first, context)

    monkeypatch.setattr(embedded.service, "_deliver", record)
    embedded.faults.stream_lifetime = 0.05
    source = PubSubBroker(PROJECT, emulator=address).subscription("orders", create_with_topic="orders")
    async with open_runtime(Subscription(source, Handler())):
        await until(lambda: len(ids) > 1)
    assert ids[0] == ids[1] != ""


async def test_drain_costs_one_attempt_if_the_half_close_is_heeded_late(embedded, address, monkeypatch):
    read = embedded.service._read_requests

    async def late(first, context, confirmations, event):
        await read(first, context, confirmations, event)
        await asyncio.sleep(0.3)
        event.set()

    monkeypatch.setattr(embedded.service, "_read_requests", late)
    monkeypatch.setattr(
        "links.pubsub.consuming.link._STREAM_CLOSE_TIMEOUT", 20
    )  # so that a busy machine is not too late
    broker, handler = PubSubBroker(PROJECT, emulator=address), Handler()
    source = broker.subscription("orders", create_with_topic="orders", max_outstanding=10)
    policy = Policy(max_attempts=50, dead_letter="dead")
    slow = Subscription(source, Handler(duration=600), policy=policy)
    async with open_runtime(slow, grace=0.3, close_timeout=60) as runtime, trio.open_nursery() as nursery:
        nursery.start_soon(publish_numbers, broker, "orders", 5)
        with trio.fail_after(60):
            while runtime.ledger("orders").received < 5:  # so that the drain can overtake the worker
                await trio.lowlevel.checkpoint()
        runtime.drain()
    async with open_runtime(Subscription(source, handler, policy=policy)):
        await handler.wait_for_calls(5)
    assert {delivery.attempt for delivery in handler.seen} == {2}


@pytest.mark.parametrize("readable", [True, False])
async def test_later_messages_never_overtake_a_late_redelivery(fast_clock, embedded, address, readable):
    broker, handler = PubSubBroker(PROJECT, emulator=address), Handler({b"a": [Retry()]})
    async with connected(broker):
        await create_subscription(broker, "orders", enable_message_ordering=True)
        if not readable:
            embedded.faults.denied.add("GetSubscription")
        async with open_runtime(Subscription(broker.subscription("orders"), handler)):
            store = embedded.service.store
            backoff = store.subscription(full_name("subscription", "orders")).config.retry_policy
            backoff.minimum_backoff.seconds = backoff.maximum_backoff.seconds = 70  # unknown to the link
            messages = [{"data": body, "ordering_key": "k"} for body in (b"a", b"b")]
            await broker.connection.call(
                PUBLISH, PUBLISH.request(topic=full_name("topic", "orders"), messages=messages)
            )
            await handler.wait_for_calls(3)
    assert handler.bodies == [b"a", b"a", b"b"]
