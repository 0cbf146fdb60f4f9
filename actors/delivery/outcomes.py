"""Asks the policy and the transport what becomes of a delivery, and reports their answers. Nothing here waits."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextvars import copy_context
from datetime import UTC, datetime
from types import MappingProxyType
from typing import Any

import attrs

from actors.calling.event_loops import name_remedy
from actors.errors import HandlerCrashed, HandlerFailed
from actors.reporting.calls import CALL_REPORT
from actors.reporting.process import this_process
from actors.reporting.recorder import CONSEQUENCES, LedgerRecorder
from actors.subscription import AnySubscription, OfJob
from links.abc import Received, log, log_fields
from links.errors import Unavailable
from links.runtime import unpublished, with_retry_cause
from settlement.circuit import Charge
from settlement.delivery import Delivery
from settlement.failures import FailureRecord, failure_of, retry_cause
from settlement.groups import leaves
from settlement.ledger import FinalStatus
from settlement.outcomes import WAITED, DeadLetter, Retry, RetryAfter, no_outcome
from settlement.plans import DelayIgnored, Plan, counted_anyway
from settlement.policy import DEFAULT_FAIL_FAST, DEFAULT_RETRY, Answer, Ending, FailFast

_LOGGED_IDS = 5
"""The most delivery ids that a log line lists for a batch."""
_RETRYING = (FinalStatus.RETRIED, FinalStatus.DELAYED)
_NO_CHARGES: Mapping[Received[Any], Charge] = MappingProxyType({})
_UNDECODABLE = "it cannot be decoded: fix the decoder or the message, or change on_undecodable in the Policy"
_SPARED = "the service may be down, so the message will be tried again without using an attempt"
COMMITTING = "committing the handler's writes"
_BROKEN_POLICY = "fix the Policy function (on_error, on_undecodable or failures) that raised or returned a wrong value"


@attrs.define(eq=False)
class Handled:
    """A delivery with the outcome that its handler or the policy chose.

    Attributes:
        received: The delivery.
        ending: The outcome.
        cause: The exception, if the policy chose the outcome.
        plan: The plan for the outcome, if already computed.
        postponed: Whether the message is to be postponed for the outcome's delay, which needs no plan.
        before_breaker: The policy's answer, if the breaker has replaced it.
    """

    received: Received[Any]
    ending: Ending
    cause: Exception | None = None
    plan: Plan[Any] | None = None
    postponed: bool = False
    before_breaker: Answer | None = None


class Outcomes:
    """Turns the results and exceptions of one link session's handlers into outcomes and plans.

    `read` works as `Decoder.read`, and `tentative` as `PreSettlement.tentative`. `refunds` is `Source.refunds`.
    Failures are passed in from the worker's own task, because they go to its `CALL_REPORT`.
    """

    def __init__(
        self,
        subscription: AnySubscription,
        recorder: LedgerRecorder,
        read: Callable[[Received[Any]], Delivery[Any] | Exception],
        tentative: Callable[[Plan[Any]], bool],
        *,
        refunds: bool,
    ) -> None:
        self._subscription = subscription
        self._recorder = recorder
        self._source = subscription.source
        self._policy = subscription.policy
        self._breaker = subscription.breaker
        self._read = read
        self._tentative = tentative
        self._refunds = refunds
        self.records_retries = isinstance(subscription, OfJob) and self._policy.record_failure
        """Whether `decide` adds the cause to the plan of a retry."""

    def plan(self, ending: Ending, delivery: Delivery[Any]) -> Plan[Any]:
        """Return the transport's plan for an outcome. Every outcome that is not postponed gets its plan here.

        An option that changes outcomes therefore belongs here. One outcome may be passed more than once, or may never
        be carried out, so this must have no effect. `decide` adds what is recorded.
        """
        return self._source.decide(ending, delivery, self._policy)

    def decode(self, received: Received[Any]) -> Delivery[Any] | Handled:
        """Return the decoded delivery, or the policy's outcome if decoding fails. Raises `HandlerFailed`."""
        result = self._read(received)
        if not isinstance(result, Exception):
            return result
        if type(result) is HandlerCrashed:
            return Handled(received, DeadLetter(), result)
        stage = "decoding or serial_by" if getattr(self._subscription, "serial_by", None) else "decoding"
        (handled,) = self.apply_policy(self._policy.undecodable, [received], result, stage, _UNDECODABLE, called=False)
        return handled

    def apply_policy(
        self,
        policy: Callable[[Delivery[Any], Exception], Answer],
        batch: Sequence[Received[Any]],
        error: Exception,
        stage: str = "the handler",
        advice: str | None = None,
        *,
        charges: Mapping[Received[Any], Charge] = _NO_CHARGES,
        called: bool = True,
    ) -> list[Handled]:
        """Return the policy's outcome for each delivery, and log the error once, in the handler's context.

        `called` is whether the handler was called. Raises `HandlerFailed` on `FailFast`.
        """
        name = self._subscription.name
        name_remedy(error)
        report = CALL_REPORT.get()
        if called:
            report.fail(error)
        self._recorder.deliveries_failed(len(batch), error)

        outcomes: list[Handled] = []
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
                outcomes.append(Handled(received, answer, error, postponed=True, before_breaker=chosen))
                continue
            plan = self.plan(answer, delivery)
            outcomes.append(Handled(received, answer, error, plan))
            if answer is DEFAULT_RETRY and self._policy.max_attempts is not None:
                self._recorder.rapid_retries.failed(delivery, self._policy.max_attempts)

        report.handler_context().run(
            log.error,
            "%s: %s failed for %s; %s",
            name,
            stage,
            describe(batch),
            _consequences(outcomes),
            exc_info=error,
            extra=fields_of(self._subscription.name, batch),
        )
        return outcomes

    def failed(
        self, batch: Sequence[Received[Any]], error: Exception, charges: Mapping[Received[Any], Charge]
    ) -> list[Handled]:
        """Return the outcomes for a handler's exception, which the breaker may have judged. Raises `HandlerFailed`."""
        if missing_connections(error):
            CALL_REPORT.get().fail(error)
            return self._postponed(batch, WAITED.delay, leaves(error)[0])
        return self.apply_policy(self._policy.failed, batch, error, charges=charges)

    def invalid_result(self, batch: Sequence[Received[Any]], result: object) -> list[Handled]:
        """Return the outcomes for a handler's result that is not an outcome. Raises `HandlerFailed`."""
        error = no_outcome(result, self._subscription.name)
        if isinstance(self._subscription, OfJob) and self._policy.dead_letter is not None:
            answer = DeadLetter("the handler ran to its end, so it was not called again")
            return self.apply_policy(lambda _delivery, _error: answer, batch, error)
        return self.apply_policy(self._policy.failed, batch, error)

    def after_rollback(self, received: Received[Any]) -> list[Handled]:
        """Return the outcome that replaces an `Ack` that the link has rolled back. Raises `HandlerFailed`."""
        verdict = received.rolled_back
        received.rolled_back = None
        if verdict is None:
            return []
        if verdict.failure is None:
            CALL_REPORT.get().fail(verdict)
            return self._postponed([received], verdict.delay, verdict)
        return self.apply_policy(self._policy.failed, [received], verdict.failure, COMMITTING)

    def _postponed(self, batch: Sequence[Received[Any]], delay: float, reason: object) -> list[Handled]:
        """Log a warning, and return outcomes that retry these deliveries after `delay` without using an attempt."""
        CALL_REPORT.get().handler_context().run(
            log.warning,
            "%s: %s will be tried again without using an attempt: %s",
            self._subscription.name,
            describe(batch),
            reason,
            extra=fields_of(self._subscription.name, batch),
        )
        return [Handled(received, RetryAfter(delay, counted=False), postponed=True) for received in batch]

    def _after_breaker(self, received: Received[Any], answer: Answer, charge: Charge | None) -> tuple[Answer, bool]:
        """Adjust the policy's answer to an exception for the breaker. Also return whether no attempt is to be used."""
        if self._breaker is None or charge is None:
            return answer, False
        wait = self._breaker.wait
        if answer is DEFAULT_FAIL_FAST:  # the user has declared that this exception is no bug
            answer = RetryAfter(wait)
        if isinstance(answer, Retry | RetryAfter):
            retry = self.plan(answer, received.delivery)
            if charge.spares(retry.line):
                delay = answer.delay if isinstance(answer, RetryAfter) else 0
                return RetryAfter(max(wait, delay), counted=False), True
        return answer, False

    def checked(self, handled: Handled) -> Handled:
        """Treat a dead letter without a destination as an exception from the handler. Raises `HandlerFailed`."""
        if type(handled.ending) is not DeadLetter or self._policy.dead_letter is not None:
            return handled
        error = TypeError(
            f"{self._subscription.name}: the handler returned {handled.ending}, which requires Policy(dead_letter=...)"
        )
        return self.apply_policy(self._policy.failed, [handled.received], error)[0]

    def decide(self, handled: Handled) -> Plan[Any]:
        """Return the plan for an outcome, and report it unless a refused publish could still change it."""
        delivery = handled.received.delivery
        plan = handled.plan or self.plan(handled.ending, delivery)
        if not self._refunds and isinstance(handled.ending, RetryAfter) and not handled.ending.counted:
            plan = counted_anyway(plan, "this transport cannot give an attempt back")
        if self.records_retries and plan.line in _RETRYING:
            cause = retry_cause(delivery, handled.cause, datetime.now(UTC), **this_process())
            plan = with_retry_cause(self._source, plan, cause)
        if plan.plain:
            return plan
        if self._policy.record_failure and plan.line is FinalStatus.DEAD_LETTERED:
            failure = failure_of(delivery, handled.ending, handled.cause, datetime.now(UTC), **this_process())
            plan = self._source.with_failure_record(plan, failure)
        if not self._tentative(plan):
            self._recorder.decided(delivery, plan, handled.ending, handled.cause)
        return plan

    def conclude(self, handled: Handled, plan: Plan[Any], published: bool) -> Plan[Any]:
        """Report and return the final form of a plan that depended on whether its publish was accepted."""
        delivery = handled.received.delivery
        if not published:
            plan = unpublished(self._source, plan, delivery, self._policy)
        self._recorder.decided(delivery, plan, handled.ending, handled.cause)
        return plan

    def dead_letter(self, handled: Handled) -> tuple[Delivery[Any], FailureRecord] | None:
        """Return the arguments of `on_dead_letter`, if the outcome makes a dead letter of a decodable message."""
        if handled.postponed:
            return None
        handled.plan = handled.plan or self.plan(handled.ending, handled.received.delivery)
        if handled.plan.line is not FinalStatus.DEAD_LETTERED:
            return None
        delivery = self._read(handled.received)
        if isinstance(delivery, Exception):
            return None
        return delivery, failure_of(delivery, handled.ending, handled.cause, datetime.now(UTC), **this_process())


def missing_connections(error: Exception) -> list[Unavailable]:
    """Return a handler's errors if it has failed only because the library could not give it connections."""
    found = [each for each in leaves(error) if isinstance(each, Unavailable)]
    return found if len(found) == len(leaves(error)) else []


def _consequences(outcomes: Sequence[Handled]) -> str:
    """Describe what happens to failed deliveries, with the delay that applies."""
    texts: dict[FinalStatus | None, str] = {}
    delays: list[float] = []
    for handled in outcomes:
        if (plan := handled.plan) is None:
            texts[None] = _SPARED
            continue
        texts[plan.line] = CONSEQUENCES[plan.line]
        if plan.line is FinalStatus.DELAYED and isinstance(handled.ending, RetryAfter):
            delays.append(plan.notice.kept if isinstance(plan.notice, DelayIgnored) else handled.ending.delay)
    if delays:
        shortest = _format_delay(min(delays))
        longest = _format_delay(max(delays))
        span = shortest if shortest == longest else f"{shortest} to {longest}"
        texts[FinalStatus.DELAYED] = f"the message will be retried in {span} s"
    return " or ".join(texts.values())


def _format_delay(seconds: float) -> str:
    decimals = 1 if seconds >= 1 else 3
    return f"{round(seconds, decimals):.12g}"


def describe(batch: Sequence[Received[Any]]) -> str:
    """Name one delivery, or the first few of a batch, for a log line."""
    if len(batch) == 1:
        return f"delivery {batch[0].delivery.id} (attempt {batch[0].delivery.attempt})"
    more = f" and {len(batch) - _LOGGED_IDS} more" if len(batch) > _LOGGED_IDS else ""
    return f"deliveries {', '.join(received.delivery.id for received in batch[:_LOGGED_IDS])}{more}"


def fields_of(name: str, batch: Sequence[Received[Any]]) -> dict[str, object]:
    """Return the `extra` of a log line about these deliveries."""
    return log_fields(name, batch[0].delivery if len(batch) == 1 else None)
