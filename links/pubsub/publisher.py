"""Publishes to one topic; a message is confirmed when the service has given it an id."""

from __future__ import annotations

from collections.abc import Mapping

from links.abc import Publisher
from links.pubsub.base_broker import ConnectingBroker
from links.pubsub.codec import fields
from links.pubsub.wire import raw
from settlement.delivery import NO_HEADERS, OutgoingMessage

__all__ = ["PubSubPublisher"]

_MESSAGE = raw("PubsubMessage")


class PubSubPublisher(Publisher):
    """Made by `PubSubBroker.publisher`. Headers are attributes, a key is an ordering key.

    What many tasks publish at once goes by few requests; of one key one request is under way at a time, so that its
    messages stand in the order in which they were published. Where one of a key fails, those that waited behind it fail
    too; what is published after that goes on.
    """

    def __init__(self, broker: ConnectingBroker, name: str, topic: str) -> None:
        self.broker = self._broker = broker
        self.name = name
        self.topic = topic

    def __repr__(self) -> str:
        return f"<PubSubPublisher to {self.name!r} on {self.broker.name}>"

    async def publish(self, body: bytes, headers: Mapping[str, bytes] = NO_HEADERS, *, key: str | None = None) -> str:
        """Publish a message; returns the service's id of it, when the service has it.

        Raises as `links.abc.Publisher.publish`: `PublishNotAccepted` also for what no message may be, before anything
        is sent (https://cloud.google.com/pubsub/quotas#resource_limits). Cancellation: it was published or not.
        """
        return await self.send(OutgoingMessage(body, headers, key))

    async def send(self, letter: OutgoingMessage) -> str:
        """Publish a letter; as `publish`."""
        parts = fields(letter, self.name)
        message = _MESSAGE(data=parts.data, attributes=parts.attributes, ordering_key=parts.ordering_key)
        await self._broker.until_up()
        with self._broker.life.guest():
            return await self._broker.sender.publish(self.topic, message)
