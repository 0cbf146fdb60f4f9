"""Routing headers, keepalive and heartbeats agree with Google's client and message definitions."""

import asyncio
import re
from contextlib import suppress

import grpc
import pytest
import trio
from google.api_core.exceptions import AlreadyExists
from google.auth.credentials import AnonymousCredentials
from google.pubsub_v1 import PublisherClient, SubscriberClient
from google.pubsub_v1.services.subscriber.transports import SubscriberGrpcTransport

from actors import Subscription, connected, open_runtime
from links.pubsub import EmbeddedPubSub, PubSubBroker
from links.pubsub.connections import connection, wire
from links.pubsub.connections.wire import STREAMING_PULL
from links.pubsub.consuming import reader
from settlement import Policy, Retry
from tests.support.pubsub_fixtures import PROJECT, Handler, create_subscription, full_name, publish_numbers
from tests.support.waiting import until

pytestmark = [pytest.mark.pubsub, pytest.mark.servers]

ROUTING = "x-goog-request-params"


def repeat_with_googles_client(address, method, request):
    kind = PublisherClient if "Topic" in method or method == "Publish" else SubscriberClient
    with grpc.insecure_channel(address) as channel:
        client = kind(transport=kind.get_transport_class("grpc")(channel=channel))
        call = getattr(client, re.sub(r"\B([A-Z])", r"_\1", method).lower())
        with suppress(AlreadyExists):
            call(request=request, retry=None)


async def test_routing_headers_equal_those_of_googles_client(embedded, monkeypatch):
    calls, handle = {}, embedded.service._handle

    async def record(name, method, request, context):
        calls[name] = request, dict(context.invocation_metadata())[ROUTING]
        return await handle(name, method, request, context)

    monkeypatch.setattr(embedded.service, "_handle", record)
    async with embedded.serve() as address:
        broker, name = PubSubBroker(PROJECT, emulator=address), "a+b%c~d.e"
        source, policy = broker.subscription(name, create_with_topic=name), Policy(max_attempts=5, dead_letter="dead")
        async with connected(broker):
            await create_subscription(broker, name)
            async with open_runtime(Subscription(source, Handler({b"x": [Retry()]}), policy=policy)) as runtime:
                await broker.publisher(name).publish(b"x")
                await until(lambda: runtime.ledger(name).acked)
            await broker.publisher(name).check_access()
        methods = {each.path.split("/")[-1] for each in vars(wire).values() if isinstance(each, wire.Method)}
        for method in methods - {"StreamingPull"}:
            request, ours = calls.pop(method)
            await trio.to_thread.run_sync(repeat_with_googles_client, address, method, request)
            assert calls[method][1] == ours


async def test_channel_options_include_those_of_googles_client(address):
    theirs = {}

    def channel(target, *, options, **_):
        theirs.update(options)
        return grpc.insecure_channel(target)

    SubscriberGrpcTransport(host=address, credentials=AnonymousCredentials(), channel=channel).close()
    assert "grpc.keepalive_time_ms" in theirs
    assert theirs.items() <= set(connection._OPTIONS)


async def test_an_idle_stream_sends_heartbeats_and_is_answered(embedded, address, monkeypatch):
    streams, responses = [], []
    serve, receive = embedded.service._deliver, reader.Reader._deliver

    async def record(first, context):
        streams.append((first.protocol_version, dict(context.invocation_metadata())[ROUTING]))
        await serve(first, context)

    monkeypatch.setattr(embedded.service, "_deliver", record)
    monkeypatch.setattr(reader.Reader, "_deliver", lambda self, each: responses.append(each) or receive(self, each))
    monkeypatch.setattr(reader, "_HEARTBEAT", 0.01)
    source = PubSubBroker(PROJECT, emulator=address).subscription("orders", create_with_topic="orders")
    async with open_runtime(Subscription(source, Handler())):
        await until(lambda: len(responses) >= 3, within=25)
    assert streams == [(1, "subscription=projects/shop/subscriptions/orders")]


@pytest.mark.parametrize("field", ["protocol_version", "max_outstanding_messages", "max_outstanding_bytes"])
async def test_fields_of_the_first_request_are_refused_in_later_ones(address, field):
    broker, name = PubSubBroker(PROJECT, emulator=address), full_name("subscription", "orders")

    async def stream():
        call = broker.connection.stream(broker.connection.channel, STREAMING_PULL, name)
        await call.write(STREAMING_PULL.request(subscription=name, stream_ack_deadline_seconds=10))
        await call.write(STREAMING_PULL.request())  # not answered without a protocol version
        await call.write(STREAMING_PULL.request(**{field: 1}))
        await call.read()

    async with connected(broker):
        await create_subscription(broker, "orders")
        with pytest.raises(grpc.aio.AioRpcError, match="INVALID_ARGUMENT"):
            await broker.connection.bridge.run(stream())


async def test_default_streams_start_silently_send_small_responses_and_end(fast_clock):
    embedded, name = EmbeddedPubSub(), full_name("subscription", "orders")

    async def open_stream():
        call = broker.connection.stream(broker.connection.channel, STREAMING_PULL, name)
        await call.write(STREAMING_PULL.request(subscription=name, stream_ack_deadline_seconds=600))
        return call, asyncio.ensure_future(call.initial_metadata())

    async with embedded.serve() as address, connected(broker := PubSubBroker(PROJECT, emulator=address)):
        run, sizes = fast_clock.at_normal_speed(broker.connection.bridge.run), []
        await create_subscription(broker, "orders")
        call, headers = await run(open_stream())
        await until(lambda: embedded.service.streams)
        await trio.sleep(1)
        assert not headers.done()
        await publish_numbers(broker, "orders", 250)
        while sum(sizes) < 250:
            sizes.append(len((await run(call.read())).received_messages))
        assert max(sizes) == 100
        fast_clock.jump(90)
        with pytest.raises(grpc.aio.AioRpcError, match="UNAVAILABLE"):
            await run(call.read())
