"""Warnings about subscription settings that can lose or multiply messages on a particular broker."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from links.amqp.rabbitmq import Peer, QueueInfo

__all__ = ["COPIES_IN_MEMORY", "startup_warnings"]

_SAFE_DELAYS: Final = "pass delays=Hold(…) or delays=Stored(…) to avoid that, or delays=Copies() to accept it"
COPIES_IN_MEMORY: Final = f"delayed retries wait in memory, so a crash loses them; {_SAFE_DELAYS}"
_ARTEMIS_DELIVERY_LIMIT: Final = 10


def startup_warnings(
    peer: Peer, info: QueueInfo | None, *, default_delays: bool, republishes: bool, broker_attempts: int | None
) -> Iterator[str]:
    """Yield the warnings for an at-least-once subscription.

    Args:
        peer: The broker.
        info: The RabbitMQ queue, if known.
        default_delays: Whether `delays` was left at its default.
        republishes: Whether a retry can publish a copy.
        broker_attempts: The retry limit, if there is one and the broker counts the attempts.
    """
    dead_letter = None if info is None else info.dead_letter
    if default_delays and (dead_letter or peer.is_activemq):
        yield (
            "RetryAfter rejects the original and publishes a copy, so each delay can also send the message to "
            f"{dead_letter or 'the dead-letter queue of the broker'}, and multiplies it if it is routed back; "
            f"{_SAFE_DELAYS}"
        )
    if republishes and info is not None and dead_letter and "x-dead-letter-routing-key" not in info.arguments:
        yield (
            f"retry copies have the routing key {info.name!r}, so dead-letter {dead_letter} discards them unless a "
            "binding matches that key; add such a binding, or declare the queue with x-dead-letter-routing-key"
        )
    if peer.is_artemis and (broker_attempts or 0) > _ARTEMIS_DELIVERY_LIMIT:
        yield (
            f"by default Artemis removes a message after {_ARTEMIS_DELIVERY_LIMIT} deliveries, before "
            f"max_attempts={broker_attempts} is reached; pass count='copies', or raise max-delivery-attempts on the "
            "broker and ignore this warning"
        )
