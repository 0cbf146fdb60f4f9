"""Checks what a handler has returned, and gives each delivery of the call its part of that."""

from __future__ import annotations

from actors.delivery.endings import HandlerError, Results
from actors.subscription import AnySubscription, BatchSubscription
from settlement.outcomes import Ack, Outcome, is_outcome, no_outcome, per_delivery


def results_of(result: object, count: int, subscription: AnySubscription) -> Results | HandlerError:
    """Return an outcome for each of the `count` deliveries of a call, or an error if its result is none.

    A wrong number of outcomes fails the call, because nothing tells which delivery each of them is meant for.
    """
    results = per_delivery(result, count) if isinstance(subscription, BatchSubscription) else [result]
    if len(results) != count:
        if all(each is None or is_outcome(each) for each in results):
            error = TypeError(
                f"{subscription.name}: the handler returned {len(results)} outcome(s) for a batch of {count}, so none "
                "of them is applied; return one outcome per delivery, or a single one for all"
            )
            return HandlerError(error, {})
        results = [result] * count  # It is the result of the whole batch's work, and not a list of outcomes.

    invalid: TypeError | None = None  # The first invalid result stands for all, so that a batch is logged once.
    checked: list[Outcome | TypeError] = []
    for each in results:
        if each is None:
            checked.append(Ack())
        elif is_outcome(each):
            checked.append(each)
        else:
            invalid = invalid or no_outcome(each, subscription.name)
            checked.append(invalid)
    return Results(checked)
