"""The decision table of `links.amqp`: everything that decides the fate of an AMQP 1.0 delivery lives here.

This file knows no broker and no clock. *Counted* means that the delivery carries a header section, so that the broker
counts its redeliveries; D is the dead letter; a *copy* is the letter as it arrived, its retry-count header set to the
attempt of the delivery that is copied, so that a copy and a redelivery count alike.

At least once:

| outcome | below the cap, or none | cap reached with D, or D without a cap | cap reached without D |
|---|---|---|---|
| `Ack` | accepted | accepted | accepted |
| `Drop` | rejected | rejected | rejected |
| `Retry` | modified; capped but not counted: publish a copy, then accepted | publish to D, then accepted | rejected |
| `RetryAfter(d)` | see `delays` | as `Retry`; d is ignored | as `Retry`; d is ignored |
| `DeadLetter` | publish to D, then accepted | publish to D, then accepted | no such policy |

| `delays` | `RetryAfter(d)` below the cap, or none |
|---|---|
| `Copies()` | rejected, wait d, publish a copy: a stop before that loses the message |
| `Hold(n, max_delay)` | wait d or max_delay, then modified; capped but not counted: publish a copy, then accepted |
| `Native()` | modified, to be delivered after d; capped but not counted: wait d, publish a copy, then accepted |
| `Scheduled(annotation)` | publish a copy that the broker keeps for d, then accepted |
| `Stored(queue)` | publish a copy to the table, which keeps it for d, then accepted |

`Native` and `Scheduled` cut d to `LONGEST`, with a warning: their annotations are milliseconds in 64 bits.

Where a drain ends before a step that stands before the verb succeeded, *modified* is said instead.

At most once every delivery was accepted on arrival, and nothing more can be said of it. What needs saying is refused
(and the message is gone), what can be published is published after:

| outcome | below the cap, or none | cap reached with D, or D without a cap | cap reached without D |
|---|---|---|---|
| `Ack`, `Drop` | refused | refused | refused |
| `Retry` | refused; capped but not counted: publish a copy | publish to D | refused |
| `RetryAfter(d)` | wait d (or let `Scheduled`, `Stored` keep it), publish a copy | publish to D | refused |
| `DeadLetter` | publish to D | publish to D | no such policy |
"""
# DESIGN 6

from __future__ import annotations

from enum import Enum
from typing import Any, Final, TypeAlias

import attrs

from settlement.attempts import RETRY_HEADER, copied_headers
from settlement.delays import Copies, Hold, Native, Scheduled, Stored
from settlement.delivery import Delivery, Destination, OutgoingMessage
from settlement.ledger import FinalStatus
from settlement.outcomes import Ack, Drop, Retry, RetryAfter, as_optional_seconds
from settlement.plans import CapReached, DelayIgnored, Notice, Plan, Publish, Step, Unsayable, Wait, dead_letter_notice
from settlement.policy import DeadLetter, Ending, Policy, RetryDecision

__all__ = [
    "AT_LEAST_ONCE",
    "AT_MOST_ONCE",
    "LONGEST",
    "Accepted",
    "Delays",
    "Facts",
    "Modified",
    "Rejected",
    "Settle",
    "Verb",
    "decide",
]


@attrs.frozen
class Accepted:
    """The message leaves the queue."""

    #

    def __str__(self) -> str:
        return "accepted"


@attrs.frozen
class Modified:
    """The message is ready again; its delivery-count grows by one.

    Said with delivery-failed true and undeliverable-here false, never as *released*.

    Attributes:
        deliver_after: Seconds from now, for the annotation `x-opt-delivery-time` (`Native`); None: no annotation.
    """

    #

    deliver_after: float | None = attrs.field(default=None, converter=as_optional_seconds)

    def __str__(self) -> str:
        return "modified" if self.deliver_after is None else f"modified, due in {self.deliver_after:g} s"


@attrs.frozen
class Rejected:
    """The message leaves the queue, into the broker's own dead letter if that has one; no error condition."""

    #

    def __str__(self) -> str:
        return "rejected"


Verb: TypeAlias = Accepted | Modified | Rejected
Delays: TypeAlias = Copies | Hold | Native | Scheduled | Stored


class Settle(Enum):
    """When a delivery is settled.

    Attributes:
        AT_LEAST_ONCE: After the handler, by its outcome.
        AT_MOST_ONCE: Accepted on arrival, before the handler.
    """

    AT_LEAST_ONCE = "at least once"
    AT_MOST_ONCE = "at most once"


AT_LEAST_ONCE = Settle.AT_LEAST_ONCE
AT_MOST_ONCE = Settle.AT_MOST_ONCE

_COPIES = Copies()

LONGEST: Final = 9e15
"""Seconds that an annotation of a delay, or of the time when it is over, can say; 285 million years."""


@attrs.frozen
class Facts:
    """What the source is like; the same for each of its deliveries.

    Raises `ValueError` for `Hold` or `Native` at most once: what was accepted on arrival cannot be held.

    Attributes:
        address: Where copies go: the subscription's own address.
        delays: Who keeps a message while `RetryAfter(delay)` runs; `Copies()` by default.
        settle: When a delivery is settled; at least once by default.
        retry_header: The header that counts copies; a name of 1 character or more.
    """

    address: str | Destination
    delays: Delays = _COPIES
    settle: Settle = AT_LEAST_ONCE
    retry_header: str = RETRY_HEADER

    def __attrs_post_init__(self) -> None:
        if self.settle is AT_MOST_ONCE and isinstance(self.delays, Hold | Native):
            raise ValueError(
                f"delays={self.delays!r} needs an unsettled delivery, but AT_MOST_ONCE settles on arrival; use "
                "Copies, Scheduled or Stored"
            )


_ACK: Plan[Verb] = Plan(FinalStatus.ACKED, Accepted())
_DROP: Plan[Verb] = Plan(FinalStatus.DROPPED, Rejected())
_RETRY: Plan[Verb] = Plan(FinalStatus.RETRIED, Modified())
_REFUSED_ACK: Plan[Verb] = Plan(FinalStatus.REFUSED, None, notice=Unsayable("Ack"))
_REFUSED_DROP: Plan[Verb] = Plan(FinalStatus.REFUSED, None, notice=Unsayable("Drop"))
_REFUSED_RETRY: Plan[Verb] = Plan(FinalStatus.REFUSED, None, notice=Unsayable("Retry"))


def decide(outcome: Ending, delivery: Delivery[Any], facts: Facts, policy: Policy) -> Plan[Verb]:
    """What `outcome` means for `delivery`; pure."""
    if facts.settle is AT_MOST_ONCE:
        return _at_most_once(outcome, delivery, facts, policy)
    match outcome:
        case Ack():
            return _ACK
        case Drop():
            return _DROP
        case DeadLetter():
            return _dead_letter(delivery, policy, is_retry=False)
        case Retry() | RetryAfter():
            match policy.retry_decision(delivery.attempt):
                case RetryDecision.DEAD_LETTER:
                    return _dead_letter(delivery, policy, is_retry=True)
                case RetryDecision.DISCARD:
                    return Plan(FinalStatus.DROPPED, Rejected(), notice=CapReached(delivery.attempt, None))
                case RetryDecision.BACK if isinstance(outcome, RetryAfter):
                    return _delayed_retry(outcome.delay, delivery, facts, policy)
                case RetryDecision.BACK if _needs_copy(delivery, policy):
                    return _publish_then_accept(FinalStatus.RETRIED, Publish(_copy(delivery, facts), facts.address))
                case RetryDecision.BACK:
                    return _RETRY


def _delayed_retry(delay: float, delivery: Delivery[Any], facts: Facts, policy: Policy) -> Plan[Verb]:
    match facts.delays:
        case Copies():
            copy = _copy(delivery, facts)
            return Plan(FinalStatus.DELAYED, Rejected(), after=(Wait(delay), Publish(copy, facts.address)))
        case Hold(max_delay=max_delay):
            wait = Wait(min(delay, max_delay))
            notice = (
                DelayIgnored(delay, f"the delay exceeds Hold(max_delay={max_delay:g})", max_delay)
                if delay > max_delay
                else None
            )
            if _needs_copy(delivery, policy):
                return _publish_then_accept(
                    FinalStatus.DELAYED, wait, Publish(_copy(delivery, facts), facts.address), notice=notice
                )
            return Plan(FinalStatus.DELAYED, Modified(), before=(wait,), instead=Modified(), notice=notice)
        case Native():
            if _needs_copy(delivery, policy):
                return _publish_then_accept(
                    FinalStatus.DELAYED, Wait(delay), Publish(_copy(delivery, facts), facts.address)
                )
            clamped, notice = _clamp_delay(delay)
            return Plan(FinalStatus.DELAYED, Modified(clamped), notice=notice)
        case Scheduled():
            clamped, notice = _clamp_delay(delay)
            return _publish_then_accept(
                FinalStatus.DELAYED, Publish(_copy(delivery, facts, clamped), facts.address), notice=notice
            )
        case Stored(queue):
            return _publish_then_accept(FinalStatus.DELAYED, Publish(_copy(delivery, facts, delay), queue))


def _at_most_once(outcome: Ending, delivery: Delivery[Any], facts: Facts, policy: Policy) -> Plan[Verb]:
    match outcome:
        case Ack():
            return _REFUSED_ACK
        case Drop():
            return _REFUSED_DROP
        case DeadLetter():
            return _dead_letter_after(delivery, policy, is_retry=False)
        case Retry() | RetryAfter():
            match policy.retry_decision(delivery.attempt):
                case RetryDecision.DEAD_LETTER:
                    return _dead_letter_after(delivery, policy, is_retry=True)
                case RetryDecision.DISCARD:
                    return Plan(FinalStatus.REFUSED, None, notice=CapReached(delivery.attempt, None))
                case RetryDecision.BACK if isinstance(outcome, RetryAfter):
                    return _delayed_copy(outcome.delay, delivery, facts)
                case RetryDecision.BACK if _needs_copy(delivery, policy):
                    return Plan(FinalStatus.RETRIED, None, after=(Publish(_copy(delivery, facts), facts.address),))
                case RetryDecision.BACK:
                    return _REFUSED_RETRY


def _delayed_copy(delay: float, delivery: Delivery[Any], facts: Facts) -> Plan[Verb]:
    notice: DelayIgnored | None = None
    after: tuple[Step, ...]
    match facts.delays:
        case Scheduled():
            clamped, notice = _clamp_delay(delay)
            after = (Publish(_copy(delivery, facts, clamped), facts.address),)
        case Stored(queue):
            after = (Publish(_copy(delivery, facts, delay), queue),)
        case _:
            after = Wait(delay), Publish(_copy(delivery, facts), facts.address)
    return Plan(FinalStatus.DELAYED, None, after=after, notice=notice)


def _clamp_delay(delay: float) -> tuple[float, DelayIgnored | None]:
    """The delay as an annotation can say it, and the word that it was cut."""
    if delay <= LONGEST:
        return delay, None
    return LONGEST, DelayIgnored(delay, "the delay does not fit in a 64-bit AMQP annotation", LONGEST)


def _needs_copy(delivery: Delivery[Any], policy: Policy) -> bool:
    """Would *modified* leave the attempt as it is, so that a cap were never reached?"""
    return policy.max_attempts is not None and delivery.redelivery_count is None


def _copy(delivery: Delivery[Any], facts: Facts, deliver_after: float | None = None) -> OutgoingMessage:
    headers = copied_headers(delivery.headers, delivery.attempt, facts.retry_header)
    # A retry copy returns to the same queue, so it needs no more durability than its original had.
    return attrs.evolve(OutgoingMessage.of(delivery, deliver_after=deliver_after), headers=headers, durable=False)


def _publish_then_accept(status: FinalStatus, *before: Step, notice: DelayIgnored | None = None) -> Plan[Verb]:
    """Publish, then *accept*: a rejected original would be stored a second time by the broker's own policy."""
    return Plan(status, Accepted(), before=before, instead=Modified(), notice=notice)


def _dead_letter(delivery: Delivery[Any], policy: Policy, *, is_retry: bool) -> Plan[Verb]:
    step, notice = _dead_letter_step(delivery, policy, is_retry=is_retry)
    return Plan(FinalStatus.DEAD_LETTERED, Accepted(), before=(step,), instead=Modified(), notice=notice)


def _dead_letter_after(delivery: Delivery[Any], policy: Policy, *, is_retry: bool) -> Plan[Verb]:
    step, notice = _dead_letter_step(delivery, policy, is_retry=is_retry)
    return Plan(FinalStatus.DEAD_LETTERED, None, after=(step,), notice=notice)


def _dead_letter_step(delivery: Delivery[Any], policy: Policy, *, is_retry: bool) -> tuple[Publish, Notice | None]:
    if policy.dead_letter is None:
        raise ValueError("DeadLetter() requires Policy(dead_letter=...)")
    notice = dead_letter_notice(delivery.attempt, policy.max_attempts, policy.dead_letter) if is_retry else None
    return Publish(OutgoingMessage.of(delivery), policy.dead_letter), notice
