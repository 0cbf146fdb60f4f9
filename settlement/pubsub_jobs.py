"""Decide how the outcomes of an app's job are settled on Pub/Sub.

Pub/Sub counts every delivery, also one that a deploy interrupts or that was only prefetched. If its service agent
lacks two roles, it counts none. Its count therefore cannot be a job's retry limit, and there are two counts:

* The process counts *attempts*, which only failures use. A retry sends nothing to Pub/Sub. The link keeps the message
  leased, and hands it out as a new delivery after the delay. At `max_attempts` the process publishes the dead letter.
* Pub/Sub counts *deliveries*. Its *delivery limit* is `max_attempts` plus 20, but at most 100. It ends a message that
  kills every process. `links.pubsub.suspects` keeps such a message from taking others with it.

For example, with `max_attempts=3` and a handler that always raises:

==========  =======  ====================================================  =============
Deliveries  Attempt  What happens                                          Ledger
==========  =======  ====================================================  =============
1           1        The message is kept for its delay.                    delayed
1           2        It is kept again. A deploy nacks it during the wait.  delayed
2           1        The new process knows of no failure, and keeps it.    delayed
2           2        It is kept, but its lease is lost during the wait.    delayed
3           3        The process remembers it, and publishes it as dead.   dead-lettered
==========  =======  ====================================================  =============

A failing job can thus get more attempts than its limit. A kept message holds its ordering key, but occupies no handler.
"""

from __future__ import annotations

from typing import Any, Final, TypeAlias

import attrs

from settlement.backoff import Backoff
from settlement.delivery import Delivery, OutgoingMessage
from settlement.ledger import FinalStatus
from settlement.outcomes import Ack, DeadLetter, Drop, RetryAfter
from settlement.plans import CapReached, DelayIgnored, Plan, Publish
from settlement.policy import Ending, Policy, RetryDecision
from settlement.pubsub import CAP_RANGE, Acknowledge, Facts, Nack

SPARE_DELIVERIES: Final = 20
"""How far the delivery limit is above `max_attempts`. More would allow more deploys, but also more crashes."""
_TRUSTED_DELIVERIES: Final = 12
"""How often a message may be delivered, as by deploys, before it is suspected of killing processes."""


@attrs.frozen
class Keep:
    """The settlement action that sends nothing: the link keeps the message leased, and hands it out again.

    Attributes:
        delay: The seconds until the link hands the message out again.
        attempt: The attempt of that next delivery.
    """

    delay: float
    attempt: int

    def __str__(self) -> str:
        return f"kept for {self.delay:g} s"


@attrs.frozen
class GiveUp:
    """The settlement action that nacks a message now and whenever it returns, to bring it to the delivery limit."""

    def __str__(self) -> str:
        return "nacked up to the delivery limit"


JobAction: TypeAlias = Acknowledge | Nack | Keep | GiveUp

_ACK: Final[Plan[JobAction]] = Plan(FinalStatus.ACKED, Acknowledge())
_DROP: Final[Plan[JobAction]] = Plan(FinalStatus.DROPPED, Acknowledge())


def delivery_limit(max_attempts: int) -> int:
    """Return the limit for the dead-letter policy of a job's subscription."""
    return min(max_attempts + SPARE_DELIVERIES, CAP_RANGE[-1])


def deliveries(delivery: Delivery[Any]) -> int:
    """Return how often Pub/Sub has delivered a message, or 0 if it does not count."""
    if delivery.redelivery_count is None:
        return 0
    return delivery.redelivery_count + 1


def is_suspect(delivery: Delivery[Any], limit: int | None) -> bool:
    """Return whether a message has come so often that it may be killing processes. `limit` is None if unknown."""
    trusted = _TRUSTED_DELIVERIES
    if limit is not None:
        trusted = min(trusted, limit // 2)
    return deliveries(delivery) > trusted


def decide(
    outcome: Ending, delivery: Delivery[Any], facts: Facts, policy: Policy, topic: str, *, retry_policy: Backoff | None
) -> Plan[JobAction]:
    """Turn an outcome into a plan. `topic` takes the dead letters.

    Pub/Sub applies the subscription's `retry_policy` only after a nack, so here it is the shortest wait of a failure.
    """
    if isinstance(outcome, Ack):
        return _ACK
    if isinstance(outcome, Drop):
        return _DROP
    if isinstance(outcome, DeadLetter):
        return _dead_letter(delivery, facts, topic)
    if isinstance(outcome, RetryAfter) and not outcome.counted:
        return _delayed(outcome.delay, delivery.attempt, facts)
    if policy.retry_decision(delivery.attempt) is not RetryDecision.BACK:
        return attrs.evolve(_dead_letter(delivery, facts, topic), notice=CapReached(delivery.attempt, topic))
    shortest = 0.0
    if retry_policy is not None:
        shortest = min(retry_policy(delivery).delay, facts.max_lease)
    if isinstance(outcome, RetryAfter):
        return _delayed(max(outcome.delay, shortest), delivery.attempt + 1, facts)
    return Plan(FinalStatus.RETRIED, Keep(shortest, delivery.attempt + 1))


def decide_unpublished(delivery: Delivery[Any], facts: Facts, topic: str) -> Plan[JobAction]:
    """Return the plan for a dead letter that this process could not publish, so that Pub/Sub has to move it."""
    if deliveries(delivery) == facts.cap:
        return Plan(FinalStatus.DEAD_LETTERED, Nack(), notice=CapReached(delivery.attempt, topic))
    return Plan(FinalStatus.RETRIED, GiveUp())


def _delayed(delay: float, attempt: int, facts: Facts) -> Plan[JobAction]:
    if delay <= facts.max_lease:
        return Plan(FinalStatus.DELAYED, Keep(delay, attempt))
    notice = DelayIgnored(delay, "no delay can be longer than the source's max_lease", facts.max_lease)
    return Plan(FinalStatus.DELAYED, Keep(facts.max_lease, attempt), notice=notice)


def _dead_letter(delivery: Delivery[Any], facts: Facts, topic: str) -> Plan[JobAction]:
    # Pub/Sub never moves a message whose deliveries it does not count. And unless the limit is known, the later
    # messages of its key would go on waiting for it after the move.
    is_uncounted = not deliveries(delivery)
    would_strand_key = delivery.key is not None and facts.cap is None
    has_outlived_limit = deliveries(delivery) > (facts.cap or CAP_RANGE[-1])
    required = is_uncounted or would_strand_key or has_outlived_limit
    step = Publish(OutgoingMessage.of(delivery), topic, required=required)
    return Plan(FinalStatus.DEAD_LETTERED, Acknowledge(), before=(step,), instead=Nack())
