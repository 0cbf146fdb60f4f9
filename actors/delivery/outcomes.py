"""Turns the ending of a handler call into a plan for each of its deliveries. Nothing here waits.

`Outcomes.decide` is the only way in. It takes three steps:

1. It finds the outcome. That is the handler's result if it is valid. Otherwise the policy chooses one, which a breaker
   may replace, and the failure is logged.
2. It asks the transport for the outcome's plan.
3. It adds the record of a failure to the plan.

An option that changes outcomes belongs in `_plan`, through which every outcome passes.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextvars import copy_context
from datetime import UTC, datetime
from types import MappingProxyType
from typing import Any, Final

from actors.calling.event_loops import name_remedy
from actors.delivery.endings import Decision, HandlerError, NotCommitted, Undecodable
from actors.errors import HandlerCrashed, HandlerFailed
from actors.reporting.calls import CALL_REPORT, describe, fields_of
from actors.reporting.process import this_process
from actors.reporting.recorder import CONSEQUENCES, LedgerRecorder
from actors.subscription import AnySubscription, BatchSubscription, OfJob
from links.abc import Received, Settlement, log, log_fields
from links.errors import RolledBack
from links.runtime import with_retry_cause
from settlement.circuit import Charge
from settlement.delivery import Delivery
from settlement.failures import failure_of, retry_cause
from settlement.groups import leaves
from settlement.ledger import FinalStatus
from settlement.outcomes import (
    SKIPPED,
    UNDONE,
    WAITED,
    Ack,
    DeadLetter,
    Retry,
    RetryAfter,
    is_outcome,
    is_postponement,
    no_outcome,
    per_delivery,
)
from settlement.plans import DelayIgnored, Plan, counted_anyway
from settlement.policy import DEFAULT_FAIL_FAST, DEFAULT_RETRY, Answer, Ending, FailFast

_ACK: Final = Ack()
_RETRYING: Final = (FinalStatus.RETRIED, FinalStatus.DELAYED)
_NO_CHARGES: Final[Mapping[Received[Any], Charge]] = MappingProxyType({})
_UNDECODABLE = "it cannot be decoded: fix the decoder or the message, or change on_undecodable in the Policy"
_SPARED = "the service may be down, so the message will be tried again without using an attempt"
_BROKEN_POLICY = "fix the Policy function (on_error, on_undecodable or failures) that raised or returned a wrong value"


class Outcomes:
    """Decides what becomes of the deliveries of one subscription."""

    def __init__(self, subscription: AnySubscription, recorder: LedgerRecorder) -> None:
        self._subscription = subscription
        self._recorder = recorder
        self._source = subscription.source
        self._policy = subscription.policy
        self._records_retries = isinstance(subscription, OfJob) and self._policy.record_failure

    def decide(self, batch: Sequence[Received[Any]], ending: object) -> Sequence[Settlement | Decision]:
        """Return what becomes of each delivery of a call, in their order.

        Call this in the worker's own task, because a failure goes to its `CALL_REPORT`.

        Args:
            batch: The deliveries of the call.
            ending: The handler's result, or one of the failures in `actors.delivery.endings`.

        Raises:
            HandlerFailed: If the policy answers `FailFast`, or one of its functions fails.
        """
        if ending is None or (type(ending) is Ack and ending is not SKIPPED):
            # Nearly every call ends so, and nothing is added to the plan of an ack.
            decided: list[Settlement | Decision] = []
            for received in batch:
                plan = self._plan(_ACK, received.delivery)
                decided.append(Settlement(received, plan) if plan.plain else Decision(received, _ACK, plan))
            return decided
        if type(ending) is Undecodable:
            return self._after_decoding(batch, ending.error)
        if type(ending) is HandlerError:
            return self._after_exception(batch, ending)
        if type(ending) is NotCommitted:
            return self._after_rollback(batch, ending.verdict)
        return [*map(_simplified, self._after_result(batch, ending))]

    # --- finding the outcome

    def _after_result(self, batch: Sequence[Received[Any]], result: object) -> list[Decision]:
        """Take the outcomes that the handler has returned. The policy replaces those that are invalid."""
        decisions: dict[Received[Any], Decision] = {}
        invalid: dict[Received[Any], object] = {}
        for received, each in zip(batch, self._per_delivery(result, len(batch)), strict=True):
            outcome = _ACK if each is None else each
            if not is_outcome(outcome):
                invalid[received] = outcome
            elif is_postponement(outcome) or outcome is UNDONE:
                decisions[received] = Decision(received, outcome, None)
            elif type(outcome) is DeadLetter and self._policy.dead_letter is None:
                name = self._subscription.name
                error = TypeError(f"{name}: the handler returned {outcome}, which requires Policy(dead_letter=...)")
                (decisions[received],) = self._apply_policy(self._policy.failed, [received], error)
            else:
                decisions[received] = self._planned(received, outcome)
        if invalid:
            for decision in self._after_invalid_result([*invalid], next(iter(invalid.values()))):
                decisions[decision.received] = decision
        return [decisions[received] for received in batch]

    def _per_delivery(self, result: object, count: int) -> Sequence[object]:
        """Turn a handler's result into exactly `count` results. Deliveries that a batch leaves out are retried."""
        if not isinstance(self._subscription, BatchSubscription):
            return [result]
        if len(results := per_delivery(result, count)) == count:
            return results
        if isinstance(self._subscription, OfJob) and not all(each is None or is_outcome(each) for each in results):
            return [result] * count  # It is the result of the whole batch's work, and not a short list of outcomes.
        name = self._subscription.name
        missing = max(count - len(results), 0)
        error = TypeError(f"the handler returned {len(results)} outcome(s) for a batch of {count}")
        report = CALL_REPORT.get()
        report.fail(error)
        self._recorder.deliveries_failed(missing, error)
        report.handler_context().run(
            log.error,
            "%s: %s. Deliveries without an outcome are retried and extra outcomes are ignored; return one outcome per "
            "delivery, or a single one for all",
            name,
            error,
            extra=log_fields(name),
        )
        return [*results[:count], *[Retry()] * missing]

    def _after_invalid_result(self, batch: Sequence[Received[Any]], result: object) -> list[Decision]:
        error = no_outcome(result, self._subscription.name)
        if isinstance(self._subscription, OfJob) and self._policy.dead_letter is not None:
            answer = DeadLetter("the handler ran to its end, so it was not called again")
            return self._apply_policy(lambda _delivery, _error: answer, batch, error)
        return self._apply_policy(self._policy.failed, batch, error)

    def _after_decoding(self, batch: Sequence[Received[Any]], error: Exception) -> list[Decision]:
        if type(error) is HandlerCrashed:
            return [self._planned(received, DeadLetter(), error) for received in batch]
        stage = "decoding or serial_by" if getattr(self._subscription, "serial_by", None) else "decoding"
        return self._apply_policy(self._policy.undecodable, batch, error, stage, _UNDECODABLE, called=False)

    def _after_exception(self, batch: Sequence[Received[Any]], failure: HandlerError) -> list[Decision]:
        if failure.missing_connections:
            return self._postponed(batch, WAITED.delay, failure.error)
        return self._apply_policy(self._policy.failed, batch, failure.error, charges=failure.charges)

    def _after_rollback(self, batch: Sequence[Received[Any]], verdict: RolledBack) -> list[Decision]:
        if verdict.failure is None:
            return self._postponed(batch, verdict.delay, verdict)
        return self._apply_policy(self._policy.failed, batch, verdict.failure, "committing the handler's writes")

    def _postponed(self, batch: Sequence[Received[Any]], delay: float, error: Exception) -> list[Decision]:
        """Put deliveries off for `delay` without using an attempt, because none of them is to blame for the error."""
        report = CALL_REPORT.get()
        report.fail(error)
        report.handler_context().run(
            log.warning,
            "%s: %s will be tried again without using an attempt: %s",
            self._subscription.name,
            describe(batch),
            leaves(error)[0],
            extra=fields_of(self._subscription.name, batch),
        )
        return [Decision(received, RetryAfter(delay, counted=False), None) for received in batch]

    def _apply_policy(
        self,
        policy: Callable[[Delivery[Any], Exception], Answer],
        batch: Sequence[Received[Any]],
        error: Exception,
        stage: str = "the handler",
        advice: str | None = None,
        *,
        charges: Mapping[Received[Any], Charge] = _NO_CHARGES,
        called: bool = True,
    ) -> list[Decision]:
        """Ask the policy for each delivery's outcome, and log the error once, in the handler's context.

        `called` is whether the handler was called. Raises `HandlerFailed`.
        """
        name = self._subscription.name
        name_remedy(error)
        report = CALL_REPORT.get()
        if called:
            report.fail(error)
        self._recorder.deliveries_failed(len(batch), error)

        decisions: list[Decision] = []
        for received in batch:
            delivery = received.delivery
            try:
                chosen = copy_context().run(policy, delivery, error)
            except Exception as failure:
                raise HandlerFailed(name, delivery, advice=_BROKEN_POLICY) from failure
            answer, postponed = self._after_breaker(received, chosen, charges.get(received))
            self._recorder.handler_raised(delivery, error, answer)
            if isinstance(answer, FailFast):
                raise HandlerFailed(name, delivery, advice=advice) from error
            if postponed:
                decisions.append(Decision(received, answer, None, error, before_breaker=chosen))
                continue
            decisions.append(self._planned(received, answer, error))
            if answer is DEFAULT_RETRY and self._policy.max_attempts is not None:
                self._recorder.rapid_retries.failed(delivery, self._policy.max_attempts)

        report.handler_context().run(
            log.error,
            "%s: %s failed for %s; %s",
            name,
            stage,
            describe(batch),
            _consequences(decisions),
            exc_info=error,
            extra=fields_of(name, batch),
        )
        return decisions

    def _after_breaker(self, received: Received[Any], answer: Answer, charge: Charge | None) -> tuple[Answer, bool]:
        """Adjust the policy's answer to an exception for the breaker. Also return whether no attempt is to be used."""
        breaker = self._subscription.breaker
        if breaker is None or charge is None:
            return answer, False
        if answer is DEFAULT_FAIL_FAST:  # the user has declared that this exception is no bug
            answer = RetryAfter(breaker.wait)
        if isinstance(answer, Retry | RetryAfter):
            retry = self._plan(answer, received.delivery)
            if charge.spares(retry.line):
                delay = answer.delay if isinstance(answer, RetryAfter) else 0
                return RetryAfter(max(breaker.wait, delay), counted=False), True
        return answer, False

    # --- making the plan

    def _plan(self, outcome: Ending, delivery: Delivery[Any]) -> Plan[Any]:
        """Return the transport's plan for an outcome. This must have no effect, because the plan may be discarded."""
        return self._source.decide(outcome, delivery, self._policy)

    def _planned(self, received: Received[Any], outcome: Ending, cause: Exception | None = None) -> Decision:
        """Return the decision for an outcome, with its plan and whatever is recorded with the message."""
        source = self._source
        delivery = received.delivery
        plan = self._plan(outcome, delivery)
        if isinstance(outcome, RetryAfter) and not outcome.counted and not source.refunds:
            plan = counted_anyway(plan, "this transport cannot give an attempt back")

        failure = None
        if plan.line in _RETRYING and self._records_retries:
            plan = with_retry_cause(source, plan, retry_cause(delivery, cause, datetime.now(UTC), **this_process()))
        elif plan.line is FinalStatus.DEAD_LETTERED:
            failure = failure_of(delivery, outcome, cause, datetime.now(UTC), **this_process())
            if self._policy.record_failure:
                plan = source.with_failure_record(plan, failure)
        return Decision(received, outcome, plan, cause, failure)


def _simplified(decision: Decision) -> Settlement | Decision:
    """Reduce the decision for a returned outcome to a settlement, if sending that is all that is left to do."""
    outcome = decision.outcome
    slows_down = isinstance(outcome, RetryAfter) and outcome.slow_down is not None
    is_reported = decision.cause is not None or outcome is SKIPPED
    if decision.plan is None or not decision.plan.plain or slows_down or is_reported:
        return decision
    return Settlement(decision.received, decision.plan)


def _consequences(decisions: Sequence[Decision]) -> str:
    """Describe what happens to failed deliveries, with the delay that applies."""
    texts: dict[FinalStatus | None, str] = {}
    delays: list[float] = []
    for decision in decisions:
        if (plan := decision.plan) is None:
            texts[None] = _SPARED
            continue
        texts[plan.line] = CONSEQUENCES[plan.line]
        if plan.line is FinalStatus.DELAYED and isinstance(decision.outcome, RetryAfter):
            delays.append(plan.notice.kept if isinstance(plan.notice, DelayIgnored) else decision.outcome.delay)
    if delays:
        shortest = _format_delay(min(delays))
        longest = _format_delay(max(delays))
        span = shortest if shortest == longest else f"{shortest} to {longest}"
        texts[FinalStatus.DELAYED] = f"the message will be retried in {span} s"
    return " or ".join(texts.values())


def _format_delay(seconds: float) -> str:
    decimals = 1 if seconds >= 1 else 3
    return f"{round(seconds, decimals):.12g}"
