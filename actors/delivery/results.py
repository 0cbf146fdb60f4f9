"""Checks what a handler has returned, and gives each delivery of the call its part of that."""

from __future__ import annotations

from collections.abc import Sequence

from actors.delivery.endings import Results
from actors.reporting.calls import CALL_REPORT
from actors.reporting.recorder import LedgerRecorder
from actors.subscription import AnySubscription, BatchSubscription
from links.abc import log, log_fields
from settlement.outcomes import Ack, Outcome, Retry, is_outcome, no_outcome, per_delivery


def results_of(result: object, count: int, subscription: AnySubscription, recorder: LedgerRecorder) -> Results:
    """Return an outcome for each of the `count` deliveries of a call, or an error if its result is none."""
    is_batch = isinstance(subscription, BatchSubscription)
    invalid: TypeError | None = None  # The first invalid result stands for all, so that a batch is logged once.
    checked: list[Outcome | TypeError] = []
    for each in _of_batch(result, count, subscription, recorder) if is_batch else [result]:
        if each is None:
            checked.append(Ack())
        elif is_outcome(each):
            checked.append(each)
        else:
            invalid = invalid or no_outcome(each, subscription.name)
            checked.append(invalid)
    return Results(checked)


def _of_batch(result: object, count: int, subscription: AnySubscription, recorder: LedgerRecorder) -> Sequence[object]:
    """Turn a batch handler's result into exactly `count` results. Deliveries that it leaves out are retried."""
    if len(results := per_delivery(result, count)) == count:
        return results
    if not all(each is None or is_outcome(each) for each in results):
        return [result] * count  # It is the result of the whole batch's work, and not a short list of outcomes.
    missing = max(count - len(results), 0)
    error = TypeError(f"the handler returned {len(results)} outcome(s) for a batch of {count}")
    report = CALL_REPORT.get()
    report.fail(error)
    recorder.deliveries_failed(missing, error)
    report.handler_context().run(
        log.error,
        "%s: %s. Deliveries without an outcome are retried and extra outcomes are ignored; return one outcome per "
        "delivery, or a single one for all",
        subscription.name,
        error,
        extra=log_fields(subscription.name),
    )
    return [*results[:count], *[Retry()] * missing]
