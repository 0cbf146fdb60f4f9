"""Publishing to Pub/Sub: many messages by few requests, keys in their order, and what fails fails alone."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest
import trio
import trio.testing

from links.errors import ConnectionBroken, LinkBroken, NotConnected, PublishNotAccepted
from links.pubsub import EmbeddedPubSub, PubSubBroker
from links.pubsub.ack_results import Failure
from links.pubsub.connection import CallFailed
from links.pubsub.embedded import store
from tests.support.pubsub_fixtures import PROJECT, full, make, new_name, restarting, until

pytestmark = [pytest.mark.pubsub, pytest.mark.servers]


@pytest.fixture
def requests(embedded: EmbeddedPubSub, monkeypatch: pytest.MonkeyPatch) -> list[list[bytes]]:
    """The bodies of each request that the store was given."""
    seen = list[list[bytes]]()
    publish = embedded.service.store.publish

    def noted(name: str, messages: Sequence[Any], now: float) -> list[str]:
        seen.append([message.data for message in messages])
        return publish(name, messages, now)

    monkeypatch.setattr(embedded.service.store, "publish", noted)
    return seen


async def test_ids_are_returned_and_requests_are_shared(address: str, requests: list[list[bytes]]) -> None:
    """P-6.2: 500 tasks at once, each with the id of its own message; few requests."""
    broker, name = PubSubBroker(PROJECT, emulator=address), new_name()
    ids = dict[bytes, str]()
    async with broker.connect():
        await make(broker, name)
        publisher = broker.publisher(name)

        async def publish(body: bytes) -> None:
            ids[body] = await publisher.publish(body)

        async with trio.open_nursery() as nursery:
            for number in range(500):
                nursery.start_soon(publish, b"%d" % number)
    assert len(set(ids.values())) == 500
    sent = [body for request in requests for body in request]
    assert [ids[body] for body in sent] == sorted(ids.values(), key=int)  # the service numbers as they come
    assert len(requests) <= 10


async def test_a_key_keeps_its_order(address: str, requests: list[list[bytes]]) -> None:
    """DESIGN 6: one request under way for a key, however many tasks publish; another key does not wait."""
    broker, name = PubSubBroker(PROJECT, emulator=address), new_name()
    async with broker.connect():
        await make(broker, name)
        publisher = broker.publisher(name)
        for number in range(10):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_publish, publisher, b"a%d" % number, "a")
                nursery.start_soon(_publish, publisher, b"b%d" % number, "b")
    sent = [body for request in requests for body in request]
    for key in (b"a", b"b"):
        assert [body for body in sent if body.startswith(key)] == [key + b"%d" % number for number in range(10)]


async def _publish(publisher: Any, body: bytes, key: str) -> None:
    await publisher.publish(body, key=key)


async def test_messages_of_a_key_stand_in_the_order_of_the_calls(address: str, requests: list[list[bytes]]) -> None:
    """Also of calls that many tasks make in one moment."""
    broker, name, called = PubSubBroker(PROJECT, emulator=address), new_name(), list[bytes]()
    async with broker.connect():
        await make(broker, name)

        async def publish(body: bytes) -> None:
            called.append(body)
            await broker.publisher(name).publish(body, key="k")

        for start in range(0, 100, 10):
            async with trio.open_nursery() as nursery:
                for number in range(start, start + 10):
                    nursery.start_soon(publish, b"%d" % number)
    assert [body for request in requests for body in request] == called


async def test_an_answer_without_ids(embedded: EmbeddedPubSub, address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nobody knows what it means; the broker is none the worse for it."""
    broker, name = PubSubBroker(PROJECT, emulator=address), new_name()
    async with broker.connect():
        await make(broker, name)
        with monkeypatch.context() as patch:
            patch.setattr(embedded.service.store, "publish", lambda *_: [])
            for key in (None, "k"):
                with pytest.raises(LinkBroken, match="0 IDs for 1 messages; the message may or may not have been"):
                    await broker.publisher(name).publish(b"x", key=key)
        assert await broker.publisher(name).publish(b"x", key="k")


async def test_a_key_that_failed_goes_on(
    embedded: EmbeddedPubSub, address: str, requests: list[list[bytes]], monkeypatch: pytest.MonkeyPatch
) -> None:
    """P-6.3: the error is raised, what waited behind it is not sent, and the next publish of that key is."""
    broker, name = PubSubBroker(PROJECT, emulator=address), new_name()
    async with broker.connect():
        await make(broker, name)
        publisher = broker.publisher(name)
        embedded.faults.fail("Publish", "PERMISSION_DENIED")
        errors = dict[bytes, str]()

        async def publish(body: bytes) -> None:
            try:
                await publisher.publish(body, key="k")
            except PublishNotAccepted as error:
                errors[body] = str(error)

        call, under_way, go_on = broker.life.call, trio.Event(), trio.Event()

        async def slow(*arguments: Any, **options: Any) -> Any:
            under_way.set()
            await go_on.wait()
            return await call(*arguments, **options)

        monkeypatch.setattr(broker.life, "call", slow)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(publish, b"first")
            await under_way.wait()
            nursery.start_soon(publish, b"behind")
            await trio.testing.wait_all_tasks_blocked()
            go_on.set()
        assert "roles/pubsub.publisher" in errors[b"first"]
        assert "earlier message with ordering key 'k' failed" in errors[b"behind"]
        assert requests == []
        assert await publisher.publish(b"next", key="k")
        assert requests == [[b"next"]]


async def test_one_that_the_service_refuses_harms_no_other(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A schema, say, refuses the whole request: the others are sent all the same, each once."""
    broker, name = PubSubBroker(PROJECT, emulator=address), new_name()
    monkeypatch.setattr(store, "wrong", lambda data, *_: "no schema has it" if data == b"7" else None)
    refused = list[bytes]()
    async with broker.connect():
        await make(broker, name)
        publisher = broker.publisher(name)

        async def publish(body: bytes) -> None:
            try:
                await publisher.publish(body)
            except PublishNotAccepted:
                refused.append(body)

        async with trio.open_nursery() as nursery:
            for number in range(20):
                nursery.start_soon(publish, b"%d" % number)
    assert refused == [b"7"]


async def test_the_connection_ends_while_the_one_that_is_refused_is_looked_for(
    address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each publisher is told, and the broker goes on."""
    broker, name, told = PubSubBroker(PROJECT, emulator=address), new_name(), list[str]()

    async def call(_: Any, request: Any, **__: Any) -> Any:
        if len(request.messages) > 1:
            raise CallFailed(Failure("INVALID_ARGUMENT"))
        raise ConnectionBroken("gone")

    async def publish(body: bytes) -> None:
        with pytest.raises(NotConnected) as caught:
            await broker.publisher(name).publish(body)
        told.append(str(caught.value))

    async with broker.connect():
        monkeypatch.setattr(broker.life, "call", call)
        async with trio.open_nursery() as nursery:
            for body in (b"1", b"2"):
                nursery.start_soon(publish, body)
    assert told == ["gone; the message was not published"] * 2


async def test_weather(embedded: EmbeddedPubSub, address: str) -> None:
    """An answer that is lost is a `LinkBroken`, and nothing is sent again by itself."""
    broker, name = PubSubBroker(PROJECT, emulator=address), new_name()
    async with broker.connect():
        await make(broker, name)
        publisher = broker.publisher(name)
        embedded.faults.fail("Publish", "UNAVAILABLE", carried_out=True)
        with pytest.raises(LinkBroken, match="may or may not have been published"):
            await publisher.publish(b"once")
        assert embedded.size(full("subscription", name)) == 1
    with pytest.raises(NotConnected):
        await publisher.publish(b"closed")


async def test_a_service_that_starts_again(embedded: EmbeddedPubSub) -> None:
    """While nobody is there `publish` waits, and it goes on when the service is back."""
    async with restarting(embedded) as (address, service):
        broker, name = PubSubBroker(PROJECT, emulator=address), new_name()
        async with broker.connect(), trio.open_nursery() as nursery:
            await make(broker, name)
            await broker.publisher(name).publish(b"before")
            await service.away()
            nursery.start_soon(broker.publisher(name).publish, b"meanwhile")
            await until(lambda: broker.life.channel.get_state().name == "TRANSIENT_FAILURE")
            assert embedded.size(full("subscription", name)) == 1
            service.back()
            await until(lambda: embedded.size(full("subscription", name)) == 2)
