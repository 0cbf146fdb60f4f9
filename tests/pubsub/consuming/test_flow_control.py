"""The default prefetch follows the handlers, and healthy messages keep their attempts."""

import pytest
import trio

from actors import Subscription, connected, open_runtime
from links.pubsub import PubSubBroker
from links.pubsub.consuming.flow_control import FlowControl
from links.pubsub.consuming.outstanding import Outstanding
from links.pubsub.embedded import service as embedded_service
from settlement import Policy, RetryAfter
from tests.support.pubsub_fixtures import PROJECT, Handler, create_subscription, full_name, new_name, publish_numbers
from tests.support.waiting import until

pytestmark = [pytest.mark.pubsub, pytest.mark.servers]


async def backlog(address, count):
    broker, name = PubSubBroker(PROJECT, emulator=address), new_name()
    async with connected(broker):
        await create_subscription(broker, name)
        await create_subscription(broker, f"{name}-dead")
        await publish_numbers(broker, name, count)
    return name


def consumer(address, name, handler, **options):
    source = PubSubBroker(PROJECT, emulator=address).subscription(name)
    return Subscription(source, handler, policy=Policy(max_attempts=5, dead_letter=f"{name}-dead"), **options)


@pytest.mark.parametrize(("messages", "calls"), [(500, 2), pytest.param(2000, 60, marks=pytest.mark.long)])
async def test_restarts_dead_letter_no_healthy_message(embedded, address, messages, calls):
    name = await backlog(address, messages)
    for _ in range(10):
        handler = Handler(duration=0.05)
        async with open_runtime(consumer(address, name, handler)):
            await handler.wait_for_calls(calls)
    assert embedded.size(full_name("subscription", f"{name}-dead")) == 0


async def test_a_second_consumer_shares_the_backlog(address):
    name, first, second = await backlog(address, 200), Handler(duration=0.2), Handler()
    async with open_runtime(consumer(address, name, first)):
        await first.wait_for_calls(1)
        async with open_runtime(consumer(address, name, second)):
            await second.wait_for_calls(60)


@pytest.mark.long
async def test_an_equally_slow_second_consumer_gets_its_share(address):
    name, first, second = await backlog(address, 2000), Handler(duration=0.03), Handler(duration=0.03)
    async with open_runtime(consumer(address, name, first)):
        await first.wait_for_calls(1)
        async with open_runtime(consumer(address, name, second)):
            await until(lambda: len(first.seen) + len(second.seen) >= 2000, within=300)
    assert min(len(first.seen), len(second.seen)) >= 600


async def test_held_delays_do_not_stall_consumption(address):
    name = await backlog(address, 1000)
    handler = Handler({b"%d" % number: [RetryAfter(600)] for number in range(1000)})
    with trio.CancelScope() as scope:
        async with open_runtime(consumer(address, name, handler)):
            await handler.wait_for_calls(1000)
            scope.cancel()
    assert len(set(handler.bodies)) == 1000


@pytest.mark.parametrize("max_outstanding", [None, 55])
async def test_held_delays_do_not_stall_a_service_that_counts_per_client(
    embedded, address, monkeypatch, max_outstanding
):
    """Google describes `client_id` as transferring a stream's state, which may include its outstanding messages."""
    consumers, deliver, new_consumer = {}, embedded.service._deliver, embedded_service.Consumer

    async def per_client(first, context):
        consumer = consumers.setdefault(first.client_id, new_consumer(0, first.max_outstanding_bytes))
        consumer.max_messages = first.max_outstanding_messages
        monkeypatch.setattr(embedded_service, "Consumer", lambda *_: consumer)
        await deliver(first, context)

    monkeypatch.setattr(embedded.service, "_deliver", per_client)
    name = await backlog(address, 30)
    handler = Handler({b"%d" % number: [RetryAfter(600)] for number in range(30)})
    source = PubSubBroker(PROJECT, emulator=address).subscription(name, max_outstanding=max_outstanding)
    async with open_runtime(Subscription(source, handler), grace=0) as runtime:
        await handler.wait_for_calls(30)
        embedded.end_streams()
        await until(lambda: not embedded.service.streams)
        await publish_numbers(source.broker, name, 20)
        await until(lambda: runtime.ledger(name).acked == 20)


def test_the_prefetch_survives_streams_that_start_slowly():
    outstanding = Outstanding("orders", lease=60, messages=1000, size=10**9, retry_header="retries")
    flow = FlowControl(outstanding, limit=1000, max_bytes=10**9, slots=16)
    assert flow.start_stream(0.0)[0] == 32
    flow.record_response(2.0, delivered=True)
    flow.record_handled(160, 2.5)
    assert flow.should_replace_stream(2.5)
    assert flow.start_stream(2.6)[0] == 32 + 160
    assert not flow.should_replace_stream(4.5), "the handlers are idle only because the stream is starting"
    flow.record_response(4.6, delivered=True)
    flow.record_handled(800, 5.0)
    assert not flow.should_replace_stream(5.0), "another start would cost more than it gains"
    flow.record_handled(800, 11.0)
    assert flow.should_replace_stream(11.0)


@pytest.mark.long
@pytest.mark.timeout(900)
async def test_ten_minutes_with_a_slow_handler_use_up_no_attempts(service):
    name, handler, dead = await backlog(service, 2000), Handler(duration=1), Handler()
    watcher = Subscription(PubSubBroker(PROJECT, emulator=service).subscription(f"{name}-dead"), dead)
    with trio.CancelScope() as scope:
        async with open_runtime(consumer(service, name, handler), watcher):
            await until(lambda: len(handler.seen) >= 600, within=850)
            scope.cancel()
    assert dead.seen == []
    assert {delivery.attempt for delivery in handler.seen} == {1}
