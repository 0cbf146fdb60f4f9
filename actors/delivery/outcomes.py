"""Turns the ending of a handler call into a plan for each of its deliveries.

`Outcomes.make_plans` is the only way in, and it takes two steps:

1. It chooses the outcome. That is the handler's result if it is valid. Otherwise the policy chooses one, which a
   breaker may replace.
2. It asks the transport for the outcome's plan, and adds the record of a failure to it.

Nothing here waits, logs or counts. An option that changes outcomes belongs here, because every plan is made here.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextvars import copy_context
from datetime import UTC, datetime
from typing import Any, Final

from actors.delivery.endings import Decision, HandlerError, NotCommitted, Results, Stage, Undecodable
from actors.errors import HandlerCrashed
from actors.reporting.process import this_process
from actors.subscription import AnySubscription, OfJob
from links.abc import Received, Settlement
from settlement.circuit import Charge
from settlement.delivery import Delivery
from settlement.failures import failure_of, retry_cause
from settlement.ledger import FinalStatus
from settlement.outcomes import (
    SKIPPED,
    WAITED,
    Ack,
    DeadLetter,
    Retry,
    RetryAfter,
    is_outcome,
    is_postponement,
    no_outcome,
)
from settlement.plans import Plan, counted_anyway
from settlement.policy import DEFAULT_FAIL_FAST, Answer, Ending, FailFast

_ACK: Final = Ack()
_RETRYING: Final = (FinalStatus.RETRIED, FinalStatus.DELAYED)


class Outcomes:
    """Decides what becomes of the deliveries of one subscription."""

    def __init__(self, subscription: AnySubscription) -> None:
        self._subscription = subscription
        self._source = subscription.source
        self._policy = subscription.policy
        self._records_retries = isinstance(subscription, OfJob) and self._policy.record_failure

    def make_plans(self, batch: Sequence[Received[Any]], ending: object) -> list[Settlement | Decision]:
        """Return what becomes of each delivery of a call, in their order.

        Args:
            batch: The deliveries of the call.
            ending: The handler's result, or one of the endings in `actors.delivery.endings`.
        """
        if ending is None or (type(ending) is Ack and ending is not SKIPPED):
            # Nearly every call ends so, and neither step has anything to add to an ack.
            decided: list[Settlement | Decision] = []
            for received in batch:
                plan = self._plan(_ACK, received.delivery)
                decided.append(Settlement(received, plan) if plan.plain else Decision(received, _ACK, plan=plan))
            return decided
        decisions = self._choose(batch, ending)
        return [self._with_plan(decision) for decision in decisions]

    # --- choosing the outcome

    def _choose(self, batch: Sequence[Received[Any]], ending: object) -> list[Decision]:
        policy = self._policy
        if type(ending) is Undecodable:
            if type(ending.error) is HandlerCrashed:
                return [Decision(received, DeadLetter(), ending.error) for received in batch]
            return [self._ask(policy.undecodable, received, ending.error, Stage.DECODING) for received in batch]

        if type(ending) is HandlerError:
            if ending.missing_connections:
                return _postponed(batch, WAITED.delay, ending.error)
            return [
                self._after_breaker(self._ask(policy.failed, received, ending.error), ending.charges.get(received))
                for received in batch
            ]

        if type(ending) is NotCommitted:
            verdict = ending.verdict
            if verdict.failure is None:
                return _postponed(batch, verdict.delay, verdict)
            return [self._ask(policy.failed, received, verdict.failure, Stage.COMMITTING) for received in batch]

        return self._of_results(batch, ending.each if type(ending) is Results else [ending] * len(batch))

    def _of_results(self, batch: Sequence[Received[Any]], results: Sequence[object]) -> list[Decision]:
        """Take the outcomes that the handler has returned, and replace those that are invalid."""
        name = self._subscription.name
        policy = self._policy
        invalid: TypeError | None = None  # The first invalid result stands for all, so that a batch is logged once.
        decisions: list[Decision] = []
        for received, result in zip(batch, results, strict=True):
            if result is None:
                decision = Decision(received, _ACK)
            elif not is_outcome(result):
                invalid = invalid or no_outcome(result, name)
                decision = self._ask(self._after_invalid_result, received, invalid)
            elif type(result) is DeadLetter and policy.dead_letter is None:
                error = TypeError(f"{name}: the handler returned {result}, which requires Policy(dead_letter=...)")
                decision = self._ask(policy.failed, received, error)
            else:
                decision = Decision(received, result, postponed=is_postponement(result))
            decisions.append(decision)
        return decisions

    def _after_invalid_result(self, delivery: Delivery[Any], error: Exception) -> Answer:
        if isinstance(self._subscription, OfJob) and self._policy.dead_letter is not None:
            return DeadLetter("the handler ran to its end, so it was not called again")
        return self._policy.failed(delivery, error)

    def _ask(
        self,
        policy: Callable[[Delivery[Any], Exception], Answer],
        received: Received[Any],
        error: Exception,
        stage: Stage = Stage.HANDLER,
    ) -> Decision:
        """Ask the policy, whose functions are the application's, and so may fail or set context variables."""
        try:
            return Decision(received, copy_context().run(policy, received.delivery, error), error, stage)
        except Exception as failure:  # noqa: BLE001 -- it is raised once the first error has been counted
            return Decision(received, FailFast(), error, stage, policy_error=failure)

    def _after_breaker(self, decision: Decision, charge: Charge | None) -> Decision:
        """Postpone a delivery instead of retrying it, if the breaker does not hold it responsible for its failure."""
        breaker = self._subscription.breaker
        if breaker is None or charge is None:
            return decision
        chosen = decision.outcome
        if chosen is DEFAULT_FAIL_FAST:  # the user has declared that this exception is no bug
            decision.outcome = RetryAfter(breaker.wait)
        retry = decision.outcome
        if isinstance(retry, Retry | RetryAfter) and charge.spares(self._plan(retry, decision.received.delivery).line):
            delay = retry.delay if isinstance(retry, RetryAfter) else 0
            decision.outcome = RetryAfter(max(breaker.wait, delay), counted=False)
            decision.postponed = True
            decision.before_breaker = chosen
        return decision

    # --- making the plan

    def _plan(self, outcome: Ending, delivery: Delivery[Any]) -> Plan[Any]:
        """Return the transport's plan for an outcome. This must have no effect, because the plan may be discarded."""
        return self._source.decide(outcome, delivery, self._policy)

    def _with_plan(self, decision: Decision) -> Settlement | Decision:
        """Add the plan to a decision. Return a settlement instead if sending that is all that is left to do."""
        outcome = decision.outcome
        if decision.postponed or isinstance(outcome, FailFast):
            return decision
        source = self._source
        delivery = decision.received.delivery
        plan = self._plan(outcome, delivery)
        if isinstance(outcome, RetryAfter) and not outcome.counted and not source.refunds:
            plan = counted_anyway(plan, "this transport cannot give an attempt back")

        if plan.line in _RETRYING and self._records_retries:
            cause = retry_cause(delivery, decision.cause, datetime.now(UTC), **this_process())
            plan = source.with_retry_cause(plan, cause)
        elif plan.line is FinalStatus.DEAD_LETTERED:
            decision.record = failure_of(delivery, outcome, decision.cause, datetime.now(UTC), **this_process())
            if self._policy.record_failure:
                plan = source.with_failure_record(plan, decision.record)

        slows_down = isinstance(outcome, RetryAfter) and outcome.slow_down is not None
        if plan.plain and decision.cause is None and not slows_down and outcome is not SKIPPED:
            return Settlement(decision.received, plan)
        decision.plan = plan
        return decision


def _postponed(batch: Sequence[Received[Any]], delay: float, error: Exception) -> list[Decision]:
    outcome = RetryAfter(delay, counted=False)
    return [Decision(received, outcome, error, Stage.WAITING, postponed=True) for received in batch]
