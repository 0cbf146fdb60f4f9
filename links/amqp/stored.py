"""Copies that wait as rows of a queue table (`Stored`): the whole message as it will go out, and whither. Pure, but for
`StoringPublisher.send`.

The payload is the message, encoded: its sections spliced as in any copy, its retry count set. One header of the row
says the address: `amqp-queue`, `amqp-topic` or `amqp-raw`, with the name. `amqp-broker` holds the broker's URLs without
credentials, and `amqp-broker-identity` its `identity`, if it has one. Any process with the same store and the same
broker may publish the row.
"""

from __future__ import annotations

from typing import Any, Final

import attrs

from links.abc import Publisher
from links.amqp.addresses import Address, Queue, Raw, Topic
from links.amqp.base_broker import ConnectingBroker
from links.amqp.publisher import AmqpPublisher, Encoded
from links.amqp.urls import parse
from links.amqp.wire.sections import walk
from links.amqp.wire.values import Undecodable
from links.errors import PublishNotAccepted
from settlement.delivery import Delivery, OutgoingMessage
from settlement.plans import TooLong

__all__ = ["StoringPublisher", "address_of", "check_broker", "letter_of"]

_KINDS: Final[dict[str, type[Address]]] = {"amqp-queue": Queue, "amqp-topic": Topic, "amqp-raw": Raw}
_BROKER: Final = "amqp-broker"
_IDENTITY: Final = "amqp-broker-identity"


class StoringPublisher(Publisher):
    """Stores letters to one address. `into`: the store; `to`: who will publish them; `identity`: of its broker."""

    def __init__(self, into: Publisher, to: AmqpPublisher, identity: str | None = None) -> None:
        self.broker, self.name = into.broker, into.name
        self._into, self._to = into, to
        kind = next(name for name, each in _KINDS.items() if type(to.address) is each)
        self._headers = {kind: to.address.name.encode(), _BROKER: to.broker.name.encode()}
        if identity is not None:
            self._headers[_IDENTITY] = identity.encode()

    def __repr__(self) -> str:
        return f"<StoringPublisher to {self.name!r} on {self.broker.name}, for {self._to.name!r}>"

    async def send(self, letter: OutgoingMessage) -> None:
        """Store one letter for its `deliver_after`; returns when that is committed.

        Raises as the store's publisher, and `PublishNotAccepted` where AMQP cannot carry the letter.

        Cancellation: it was stored or not.
        """
        try:
            raw = self._to.encoded(_at_once(letter))
        except ValueError as mistake:
            raise PublishNotAccepted(f"{self._to.name!r}: {mistake}; the message was not stored") from None
        await self._into.send(OutgoingMessage(raw, self._headers, deliver_after=letter.deliver_after))

    def excess(self, letter: OutgoingMessage) -> TooLong | None:
        """As `AmqpPublisher.excess`: what could never be forwarded is not stored."""
        return self._to.excess(_at_once(letter))


def _at_once(letter: OutgoingMessage) -> OutgoingMessage:
    """The letter as it goes out when its time has come."""
    return attrs.evolve(letter, deliver_after=None, durable=True)


def check_broker(delivery: Delivery[Any], broker: ConnectingBroker) -> None:
    """Raise `ValueError` if a row was stored for another broker.

    Identities decide if both sides have one; otherwise one URL in common is enough. A row without an identity can be
    adopted by using its URLs as the identity. Rows from earlier releases name no broker and are accepted by any.
    """
    urls, identity = (delivery.headers.get(name, b"").decode() for name in (_BROKER, _IDENTITY))
    owner = identity or urls
    if not owner or owner == broker.identity:
        return
    if not (identity and broker.identity) and broker.connects_to_any([parse(url) for url in urls.split(", ") if url]):
        return
    raise ValueError(
        f"the delayed message was stored for broker {owner!r}, not {broker.identity or broker.name!r}, so it stays in "
        f"the table. If both are the same broker, pass identity={owner!r} to AmqpBroker; otherwise give each broker "
        "its own table or group"
    )


def address_of(delivery: Delivery[Any]) -> Address:
    """Where a row's message goes. Raises `ValueError` for a row that does not say it, or says it twice."""
    said = [name for name in _KINDS if name in delivery.headers]
    if len(said) != 1:
        raise ValueError(
            f"the row is not a stored retry copy: it must have exactly one of the headers {', '.join(_KINDS)}"
        )
    return _KINDS[said[0]](delivery.headers[said[0]].decode())


def letter_of(delivery: Delivery[Any]) -> OutgoingMessage:
    """A row's message. Raises `ValueError` for what is none: a peer would break the connection at it."""
    try:
        walk(delivery.body)
    except Undecodable as error:
        raise ValueError(f"the row's payload is not an AMQP message: {error}") from None
    if not delivery.body:
        raise ValueError("the row's payload is not an AMQP message: it is empty")
    return Encoded(delivery.body, durable=True)
