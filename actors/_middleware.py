"""Wraps a subscription's handler in its middleware, none of which can acknowledge a message without its writes."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, cast

from actors.subscription import AnyHandler, AnySubscription, BatchSubscription, Middleware
from links.abc import guarded
from settlement.delivery import Delivery
from settlement.outcomes import UNDONE, Retry, per_delivery

__all__ = ["with_middleware"]


def with_middleware(subscription: AnySubscription) -> AnyHandler:
    """Return the function that the runtime calls. Without middleware, most sources leave the handler as it is."""
    source, batches = subscription.source, isinstance(subscription, BatchSubscription)
    handler: AnyHandler = guarded(source, subscription.handler)
    for middleware in reversed(subscription.middleware):
        layer = partial(_call_for_batch, middleware, handler) if batches else partial(middleware, handler)
        handler = guarded(source, layer)
    return handler


async def _call_for_batch(middleware: Middleware, handler: AnyHandler, batch: Any) -> object:
    """Keep `UNDONE` as the outcome of a delivery, unless the middleware has had it handled again."""
    given, undone = _ids(batch), set[str | None]()

    async def call_next(argument: Any) -> object:
        ids, result = _ids(argument), await handler(argument)
        for each, outcome in zip(ids, per_delivery(result, len(ids)), strict=False):
            (undone.add if outcome is UNDONE else undone.discard)(each)
        return result

    result = await middleware(call_next, batch)
    if not undone:
        return result
    outcomes = [*per_delivery(result, len(given)), *[Retry()] * len(given)]
    return [UNDONE if each in undone else outcome for each, outcome in zip(given, outcomes, strict=False)]


def _ids(batch: Any) -> list[str | None]:
    """Middleware may pass on something other than a list of deliveries."""
    items = cast("Sequence[object]", batch) if isinstance(batch, list | tuple) else ()
    return [each.id if isinstance(each, Delivery) else None for each in items]
