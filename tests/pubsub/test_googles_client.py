"""Google's own client gets along with the embedded service as with Google's emulator: the same checks pass on both."""

from __future__ import annotations

import queue
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Any

import pytest
import trio
from google.api_core.exceptions import AlreadyExists, InvalidArgument, NotFound
from google.cloud import pubsub_v1
from google.cloud.pubsub_v1.subscriber.exceptions import AcknowledgeError, AcknowledgeStatus

from tests.support.pubsub_fixtures import full, new_name

pytestmark = [pytest.mark.pubsub, pytest.mark.servers]

WAIT = 20.0
"""Seconds within which something that must happen has happened."""


class Google:
    """Its clients, of one service."""

    def __init__(self) -> None:
        options = pubsub_v1.types.PublisherOptions(enable_message_ordering=True)
        self.publisher: Any = pubsub_v1.PublisherClient(publisher_options=options)
        self.subscriber: Any = pubsub_v1.SubscriberClient()

    def make(self, **options: Any) -> str:
        """A topic and a subscription of one name."""
        name = new_name()
        self.publisher.create_topic(name=full("topic", name))
        request = {"name": full("subscription", name), "topic": full("topic", name), **options}
        self.subscriber.create_subscription(request=request)
        return name

    def publish(self, name: str, body: bytes, **attributes: str) -> str:
        return str(self.publisher.publish(full("topic", name), body, **attributes).result(WAIT))

    @contextmanager
    def pulling(self, name: str, callback: Callable[[Any], None]) -> Generator[None, None, None]:
        future = self.subscriber.subscribe(full("subscription", name), callback=callback)
        try:
            yield
            assert not future.done(), future.exception()
        finally:
            future.cancel()
            future.result(WAIT)

    def close(self) -> None:
        self.publisher.stop()
        self.subscriber.close()


@pytest.fixture
def in_thread(monkeypatch: pytest.MonkeyPatch) -> Callable[[str, Callable[[Google], None]], Any]:
    """Run a check with Google's clients, beside the service's loop."""

    async def run(address: str, check: Callable[[Google], None]) -> None:
        monkeypatch.setenv("PUBSUB_EMULATOR_HOST", address)

        def checked() -> None:
            google = Google()
            try:
                check(google)
            finally:
                google.close()

        await trio.to_thread.run_sync(checked)

    return run


async def test_a_round_trip(service: str, in_thread: Any) -> None:
    """What it publishes it gets, with attributes; a nack brings a message again, an acknowledgement does not."""

    def check(google: Google) -> None:
        name, seen = google.make(), queue.Queue[Any]()
        with google.pulling(name, seen.put):
            number = google.publish(name, b"one", colour="blue")
            first = seen.get(timeout=WAIT)
            assert (first.message_id, first.data, dict(first.attributes)) == (number, b"one", {"colour": "blue"})
            first.nack()
            again = seen.get(timeout=WAIT)
            assert (again.message_id, again.ack_id != first.ack_id) == (number, True)
            again.ack()
            google.publish(name, b"two")
            marker = seen.get(timeout=WAIT)
            assert marker.data == b"two"
            marker.ack()
        assert seen.empty()

    await in_thread(service, check)


async def test_many_messages(service: str, in_thread: Any) -> None:
    """100 messages, each once."""

    def check(google: Google) -> None:
        name, seen = google.make(), queue.Queue[bytes]()

        def callback(message: Any) -> None:
            seen.put(message.data)
            message.ack()

        with google.pulling(name, callback):
            bodies = [b"%d" % number for number in range(100)]
            for future in [google.publisher.publish(full("topic", name), body) for body in bodies]:
                future.result(WAIT)
            assert sorted(seen.get(timeout=WAIT) for _ in bodies) == sorted(bodies)
        assert seen.empty()

    await in_thread(service, check)


async def test_an_ordering_key(service: str, in_thread: Any) -> None:
    """Messages of one key come in their order."""

    def check(google: Google) -> None:
        name, seen = google.make(enable_message_ordering=True), queue.Queue[bytes]()

        def callback(message: Any) -> None:
            seen.put(message.data)
            message.ack()

        bodies = [b"%d" % number for number in range(20)]
        for future in [google.publisher.publish(full("topic", name), body, ordering_key="k") for body in bodies]:
            future.result(WAIT)
        with google.pulling(name, callback):
            assert [seen.get(timeout=WAIT) for _ in bodies] == bodies

    await in_thread(service, check)


async def test_exactly_once(service: str, in_thread: Any) -> None:
    """An acknowledgement is confirmed, and a second one of the same id is refused."""

    def check(google: Google) -> None:
        name, seen = google.make(enable_exactly_once_delivery=True), queue.Queue[Any]()
        with google.pulling(name, seen.put):
            google.publish(name, b"once")
            message = seen.get(timeout=WAIT)
            assert message.ack_with_response().result(WAIT) is AcknowledgeStatus.SUCCESS
            with pytest.raises(AcknowledgeError) as refused:
                message.ack_with_response().result(WAIT)
            assert refused.value.error_code is AcknowledgeStatus.INVALID_ACK_ID

    await in_thread(service, check)


async def test_a_dead_letter(service: str, in_thread: Any) -> None:
    """K-32, as the client sees it: after five nacks the message is on the dead-letter topic, and says where from."""

    def check(google: Google) -> None:
        dead, seen, buried = google.make(), queue.Queue[int](), queue.Queue[Any]()
        policy = {"dead_letter_topic": full("topic", dead), "max_delivery_attempts": 5}
        name = google.make(dead_letter_policy=policy)

        def refuse(message: Any) -> None:
            seen.put(message.delivery_attempt)
            message.nack()

        def bury(message: Any) -> None:
            message.ack()
            buried.put(message)

        with google.pulling(name, refuse), google.pulling(dead, bury):
            google.publish(name, b"poison", colour="red")
            message = buried.get(timeout=WAIT)
        assert [seen.get(timeout=WAIT) for _ in range(5)] == [1, 2, 3, 4, 5]
        assert seen.empty()
        assert message.attributes["colour"] == "red"
        assert message.attributes["CloudPubSubDeadLetterSourceSubscription"] == name
        assert message.attributes["CloudPubSubDeadLetterSourceDeliveryCount"] == "5"

    await in_thread(service, check)


async def test_refusals(service: str, in_thread: Any) -> None:
    """What is not there, is there already, or may not be so."""

    def check(google: Google) -> None:
        name = google.make()
        with pytest.raises(AlreadyExists):
            google.publisher.create_topic(name=full("topic", name))
        with pytest.raises(AlreadyExists):
            google.subscriber.create_subscription(name=full("subscription", name), topic=full("topic", name))
        with pytest.raises(NotFound):
            google.publish(new_name(), b"x")
        with pytest.raises(NotFound):
            google.subscriber.get_subscription(subscription=full("subscription", new_name()))
        with pytest.raises(InvalidArgument):
            google.publisher.create_topic(name=full("topic", "1"))
        with pytest.raises(InvalidArgument):
            google.publish(name, b"")
        missing = google.subscriber.subscribe(full("subscription", new_name()), callback=print)
        with pytest.raises(NotFound):
            missing.result(WAIT)

    await in_thread(service, check)


async def test_a_pull(service: str, in_thread: Any) -> None:
    """By single calls: pull, extend, acknowledge, change, delete."""

    def check(google: Google) -> None:
        name = google.make(ack_deadline_seconds=10)
        where = full("subscription", name)
        google.publish(name, b"one")
        (received,) = google.subscriber.pull(subscription=where, max_messages=5).received_messages
        google.subscriber.modify_ack_deadline(subscription=where, ack_ids=[received.ack_id], ack_deadline_seconds=0)
        (again,) = google.subscriber.pull(subscription=where, max_messages=5).received_messages
        assert again.message.data == b"one"
        google.subscriber.acknowledge(subscription=where, ack_ids=[again.ack_id])
        changed = google.subscriber.update_subscription(
            subscription={"name": where, "ack_deadline_seconds": 30}, update_mask={"paths": ["ack_deadline_seconds"]}
        )
        assert changed.ack_deadline_seconds == 30
        assert list(google.publisher.list_topic_subscriptions(topic=full("topic", name))) == [where]
        google.subscriber.delete_subscription(subscription=where)
        google.publisher.delete_topic(topic=full("topic", name))
        with pytest.raises(NotFound):
            google.publisher.get_topic(topic=full("topic", name))

    await in_thread(service, check)


@pytest.mark.parametrize("exactly_once", [False, True])
async def test_the_embedded_service_takes_nacks_and_acks_on_the_stream(address, in_thread, exactly_once):
    def check(google):
        name = google.make(enable_exactly_once_delivery=exactly_once, enable_message_ordering=True)
        requests = queue.SimpleQueue()

        def send(**fields):
            requests.put(pubsub_v1.types.StreamingPullRequest(**fields))

        google.publish(name, b"first", ordering_key="key")
        google.publish(name, b"second", ordering_key="key")
        send(subscription=full("subscription", name), stream_ack_deadline_seconds=600, max_outstanding_messages=1)
        stream = google.subscriber.streaming_pull(requests=iter(requests.get, None), timeout=60)
        confirmed = []

        def receive():
            for response in stream:
                confirmed.extend(response.modify_ack_deadline_confirmation.ack_ids)
                confirmed.extend(response.acknowledge_confirmation.ack_ids)
                yield from response.received_messages

        received = receive()
        try:
            first = next(received)
            send(modify_deadline_ack_ids=[first.ack_id], modify_deadline_seconds=[0])
            again = next(received)
            send(ack_ids=[again.ack_id])
            second = next(received)
        finally:
            requests.put(None)
            stream.cancel()
        assert [each.message.data for each in (first, again, second)] == [b"first", b"first", b"second"]
        assert confirmed == ([first.ack_id, again.ack_id] if exactly_once else [])

    await in_thread(address, check)
