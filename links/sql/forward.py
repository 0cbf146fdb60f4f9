"""A handler that relays messages to a publisher of any transport."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from links.abc import Publisher
from settlement.delivery import Delivery, OutgoingMessage
from settlement.outcomes import Ack, Outcome

__all__ = ["forward"]


def forward(publisher: Publisher) -> Callable[[Delivery[Any]], Awaitable[Outcome]]:
    """Return a handler that publishes each delivery with its body, headers and key unchanged.

    For example, to relay a queue table to AMQP::

        relay = forward(amqp.publisher("orders"))
        Subscription(broker.queue(ORDERS), relay, policy=Policy(on_error=RetryAfter(5.0)))

    The handler returns `Ack` once the destination has confirmed the message. If publishing raises an error, such as
    `PublishNotAccepted` or `LinkBroken`, the subscription's policy decides the outcome. While the destination is
    reconnecting, the handler waits and the row stays claimed. AMQP messages are durable unless that broker was created
    with `durable=False`. In row mode, the body is the row as a JSON object.

    Delivery is at least once: a crash, cancellation or lost connection between the confirmation and the settlement
    causes a duplicate. With `concurrency=1`, messages keep their order unless they are retried.

    Args:
        publisher: The destination.

    Returns:
        A handler for a `Subscription`.

    Raises:
        TypeError: `publisher` is not a `Publisher`.

    Cancellation:
        If the handler is cancelled, the row stays in the queue. The message may already have been published.
    """
    if not isinstance(publisher, Publisher):
        raise TypeError(f"publisher must be a Publisher, as returned by broker.publisher(…), not {publisher!r}")

    async def forwarded(delivery: Delivery[Any]) -> Outcome:
        await publisher.send(OutgoingMessage(delivery.body, delivery.headers, delivery.key, durable=True))
        return Ack()

    return forwarded
