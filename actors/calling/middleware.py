"""Wraps a subscription's handler in its middleware, none of which can acknowledge a message without its writes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from typing import Any, cast

from actors.reporting.calls import keeping_context
from actors.subscription import AnyHandler, AnySubscription, BatchSubscription, Middleware
from settlement.delivery import Delivery
from settlement.outcomes import UNDONE, Retry, per_delivery


def with_middleware(subscription: AnySubscription) -> AnyHandler:
    """Return a subscription's handler, wrapped in its middleware.

    Without middleware, most sources leave the handler as it is.
    """
    source = subscription.source
    batches = isinstance(subscription, BatchSubscription)
    handler: AnyHandler = source.guarded(subscription.handler)
    for middleware in reversed(subscription.middleware):
        handler = keeping_context(handler)
        layer = partial(_call_for_batch, middleware, handler) if batches else partial(middleware, handler)
        handler = source.guarded(layer)
    return handler


async def _call_for_batch(middleware: Middleware, handler: AnyHandler, batch: Any) -> object:
    """Call one middleware with a batch, without letting it acknowledge a delivery whose writes were rolled back.

    Such a delivery keeps the outcome `UNDONE`, unless the middleware has certainly had it handled again.

    Ids need not be unique. If the middleware passes on a copy, that may stand for any of the deliveries with its id.
    """
    given = _items(batch)
    undone = set[int]()
    positions = defaultdict[object, list[int]](list)
    for n, each in enumerate(given):
        positions[id(each)].append(n)
        positions[_delivery_id(each)].append(n)

    async def call_next(argument: Any) -> object:
        found = [positions.get(id(each)) or positions[_delivery_id(each)] for each in _items(argument)]
        result = await handler(argument)
        for candidates, outcome in zip(found, per_delivery(result, len(found)), strict=False):
            if outcome is UNDONE:
                undone.update(candidates)
            elif len(candidates) == 1:
                undone.difference_update(candidates)
        return result

    result = await middleware(call_next, batch)
    if not undone:
        return result
    # The padding retries the deliveries for which the middleware has returned no outcome.
    outcomes = [*per_delivery(result, len(given)), *[Retry()] * len(given)]
    return [UNDONE if n in undone else outcomes[n] for n in range(len(given))]


def _items(batch: Any) -> Sequence[object]:
    """Return a copy of a batch's items, or nothing if it is not a list or tuple.

    Middleware may pass on something other than a list of deliveries, and may change a list that it was given.
    """
    return [*cast("Sequence[object]", batch)] if isinstance(batch, list | tuple) else ()


def _delivery_id(item: object) -> str | None:
    return item.id if isinstance(item, Delivery) else None
