"""The warning for a plain publish that a broker restart would lose."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import trio

from links.abc import log
from links.amqp.addresses import Address
from links.amqp.connections.connection import AmqpConnection
from links.amqp.vendors.rabbitmq import persists_by_default
from links.errors import ConnectionBroken, LinkBroken, LinkRefused

LOOKUP_TIMEOUT: Final = 5.0
"""Seconds to wait for a queue's type before warning without it."""


class DurabilityCheck:
    """Warns once that a restart could lose published messages, for a broker whose user did not choose `durable`."""

    def __init__(self, broker_name: str) -> None:
        self._broker_name = broker_name
        self._checked: set[Address] = set()
        self._warned = False

    async def check(self, connection: AmqpConnection, address: Address) -> None:
        """Warn unless `address` is known to persist a message without a header section.

        Only the first call for a RabbitMQ queue waits, to read the queue's type. A failed lookup raises nothing.

        Cancellation: warns as for an unknown type, so that a slow lookup cannot time out one publish after another.
        """
        if self._warned or address in self._checked:
            return
        peer = connection.peer
        if peer.is_embedded or persists_by_default(peer, None):  # `durable=True` would change nothing
            return
        self._checked.add(address)
        kind = None
        try:
            kind = await _queue_type(connection, address)
        finally:
            if not persists_by_default(peer, kind):
                self._warn(address)

    def _warn(self, address: Address) -> None:
        if not self._warned:
            self._warned = True
            log.warning(
                "messages published to %r on %s are not marked durable and may be lost when the broker restarts; "
                "pass durable=True to AmqpBroker to keep them, or durable=False to accept that",
                address.name,
                self._broker_name,
            )


async def _queue_type(connection: AmqpConnection, address: Address) -> str | None:
    """Return the type of the RabbitMQ queue at `address`, or None if it is unknown."""
    name = address.queue(connection.peer)
    if name is not None and connection.peer.is_rabbitmq:
        with trio.move_on_after(LOOKUP_TIMEOUT), suppress(ConnectionBroken, LinkBroken, LinkRefused):
            return (await connection.queue(name)).kind
    return None
