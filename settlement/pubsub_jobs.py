"""Decide how the outcomes of an app's job are settled on Pub/Sub.

Pub/Sub counts every delivery, also one that a deploy interrupts or that was only prefetched. If its service agent
lacks two roles, it counts none. Its count therefore cannot be a job's retry limit, and there are two counts:

* The workers count *attempts*, which only failures use. At `max_attempts` the worker publishes the dead letter.
* Pub/Sub counts *deliveries*. Its *delivery limit* is `max_attempts` plus 20, but at most 100. It ends a message that
  kills every process. `links.pubsub.jobs.link` keeps such a message from taking others with it.

A retry of up to a minute sends nothing to Pub/Sub. The link *keeps* the message leased, and hands it out as a new
delivery after the delay. For a longer one, a copy with the due time and the attempt is published to the job's *wait
topic*, and the original is acknowledged. A drain does the same with the messages that it has kept.

A *relay* in each worker reads the wait topic's subscription. It nacks a message until its last minute, and that
subscription's retry policy delays each redelivery. It then keeps the message, and publishes it to the job when it is
due. The job's own subscription could not do this, because it allows at most 100 deliveries.

For example, with `max_attempts=3` and a handler that always raises:

=======  =====  ======================================================================  =============
Attempt  Delay  What happens                                                            Ledger
=======  =====  ======================================================================  =============
1        30 s   The message is kept. A deploy at 10 s publishes a copy, due 20 s later.  delayed
2        1 h    The relay has returned the copy. Another one goes to the wait topic.    delayed
3               The relay has returned that too, and it is published as a dead letter.  dead-lettered
=======  =====  ======================================================================  =============

Without a usable wait topic, every retry is kept, for at most `max_lease`. A restart then forgets its delay and its
count, and so does a crash in any case. A kept message holds its ordering key, but occupies no handler.
"""

from __future__ import annotations

from typing import Any, Final, TypeAlias

import attrs

from settlement.attempts import RETRY_HEADER, header_count
from settlement.backoff import Backoff
from settlement.delivery import Delivery, Destination, OutgoingMessage
from settlement.due_times import DUE_HEADER, LONGEST_DELAY, encode_due
from settlement.ledger import FinalStatus
from settlement.outcomes import Ack, DeadLetter, Drop, Outcome, RetryAfter
from settlement.plans import CapReached, DelayIgnored, Plan, Publish, Step, Wait
from settlement.policy import Policy, RetryDecision
from settlement.pubsub import CAP_RANGE, Acknowledge, Facts, Nack

LONGEST_KEEP: Final = 60.0
"""The most seconds for which a worker keeps a retry that could wait in the wait topic."""
LONGEST_EARLY_KEEP: Final = 86_400.0
"""The most seconds for which a job without a wait topic keeps an early message. Its retention runs out meanwhile."""
_CLOCK_DIFFERENCE: Final = 600.0
"""The most seconds by which a message may be early and still be kept. A relay with another clock would return it."""
_RETURN_PAUSE: Final = 5.0
"""Seconds before a message that is earlier still goes to the wait topic, so that it cannot go round quickly."""
_RENEW_AFTER: Final = 0.25
"""The part of the wait subscription's retention after which a waiting message is replaced with a new copy."""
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


@attrs.frozen
class Renew:
    """The relay's step that replaces a waiting message with a copy, whose retention begins anew."""


@attrs.frozen
class Waiting:
    """Where a job's messages can wait on the server.

    Attributes:
        topic: The wait topic.
        now: The present time, in seconds since the Unix epoch.
    """

    topic: Destination
    now: float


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


def carried_attempt(delivery: Delivery[Any]) -> int:
    """Return the attempt that a message brings along. Only one that has a due time brings any but the first."""
    if DUE_HEADER not in delivery.headers:
        return 1
    return header_count(delivery.headers) + 1


def waiting_copy(delivery: Delivery[Any], attempt: int, due: float) -> OutgoingMessage:
    """Return the copy of a message that gets `attempt` at the time `due`, in seconds since the Unix epoch."""
    headers = {**delivery.headers, DUE_HEADER: encode_due(due), RETRY_HEADER: b"%d" % (attempt - 1)}
    return OutgoingMessage(delivery.body, headers, delivery.key)


def decide(
    outcome: Outcome,
    delivery: Delivery[Any],
    facts: Facts,
    policy: Policy,
    topic: str,
    *,
    retry_policy: Backoff | None,
    waiting: Waiting | None = None,
) -> Plan[JobAction]:
    """Turn an outcome into a plan. `topic` takes the dead letters, and `waiting` the long retries.

    Pub/Sub applies the subscription's `retry_policy` only after a nack, so here it is the shortest wait of a failure.
    """
    if isinstance(outcome, Ack):
        return _ACK
    if isinstance(outcome, Drop):
        return _DROP
    if isinstance(outcome, DeadLetter):
        return _dead_letter(delivery, facts, topic)
    if isinstance(outcome, RetryAfter) and not outcome.counted:
        return _delayed(delivery, outcome.delay, delivery.attempt, facts, waiting)
    if policy.retry_decision(delivery.attempt) is not RetryDecision.BACK:
        return attrs.evolve(_dead_letter(delivery, facts, topic), notice=CapReached(delivery.attempt, topic))
    shortest = 0.0
    if retry_policy is not None:
        shortest = min(retry_policy(delivery).delay, facts.max_lease)
    if isinstance(outcome, RetryAfter):
        return _delayed(delivery, max(outcome.delay, shortest), delivery.attempt + 1, facts, waiting)
    return attrs.evolve(_delayed(delivery, shortest, delivery.attempt + 1, facts, waiting), line=FinalStatus.RETRIED)


def decide_early(delivery: Delivery[Any], left: float, waiting: Waiting | None) -> Plan[JobAction] | None:
    """Return the plan for a message that arrives `left` seconds before it is due, or None if it cannot wait so long."""
    attempt = delivery.attempt
    if waiting is not None and left > _CLOCK_DIFFERENCE:
        copy = waiting_copy(delivery, attempt, waiting.now + left)
        steps: tuple[Step, ...] = (Wait(_RETURN_PAUSE), Publish(copy, waiting.topic, optional=True))
        return Plan(FinalStatus.DELAYED, Acknowledge(), before=steps, instead=Keep(_CLOCK_DIFFERENCE, attempt))
    if left > LONGEST_EARLY_KEEP:
        return None
    return Plan(FinalStatus.DELAYED, Keep(left, attempt))


def decide_waiting(left: float, age: float, retention: float, *, has_backoff: bool) -> Keep | Nack | Renew | None:
    """Decide what the relay does with a message of the wait subscription. None means that it is due.

    Args:
        left: The seconds until the message is due.
        age: The seconds since it was published to the wait topic.
        retention: The age at which Pub/Sub deletes it.
        has_backoff: Whether the subscription delays the redelivery after a nack. If not, nacks would be a busy loop.
    """
    if left <= 0:
        return None
    if age > _RENEW_AFTER * retention:
        return Renew()
    if left > LONGEST_KEEP and has_backoff:
        return Nack()
    return Keep(min(left, LONGEST_KEEP), attempt=1)


def decide_uncopied(plan: Plan[JobAction], why: str, now: float) -> Plan[JobAction]:
    """Return the plan for a retry whose copy the wait topic has not taken. `plan` was to publish that copy."""
    keep = plan.instead
    step = plan.before[-1]
    assert isinstance(keep, Keep), "the plan is not that of a retry"  # noqa: S101 -- internal invariant
    assert isinstance(step, Publish), "the plan publishes no copy"  # noqa: S101 -- internal invariant
    wanted = int(step.letter.headers[DUE_HEADER]) / 1000 - now
    if wanted <= keep.delay + 1:
        return Plan(plan.line, keep)
    return Plan(plan.line, keep, notice=DelayIgnored(round(wanted), why, keep.delay))


def decide_unpublished(delivery: Delivery[Any], facts: Facts, topic: str) -> Plan[JobAction]:
    """Return the plan for a dead letter that this process could not publish, so that Pub/Sub has to move it."""
    if deliveries(delivery) == facts.cap:
        return Plan(FinalStatus.DEAD_LETTERED, Nack(), notice=CapReached(delivery.attempt, topic))
    return Plan(FinalStatus.RETRIED, GiveUp())


def _delayed(
    delivery: Delivery[Any], delay: float, attempt: int, facts: Facts, waiting: Waiting | None
) -> Plan[JobAction]:
    keep = Keep(min(delay, facts.max_lease), attempt)
    notice = None
    if waiting is None or delay <= LONGEST_KEEP:
        if delay > facts.max_lease:
            notice = DelayIgnored(delay, "no delay can be longer than the source's max_lease", facts.max_lease)
        return Plan(FinalStatus.DELAYED, keep, notice=notice)

    if delay > LONGEST_DELAY:
        notice = DelayIgnored(delay, "no delay can be longer than ten years", LONGEST_DELAY)
    copy = waiting_copy(delivery, attempt, waiting.now + min(delay, LONGEST_DELAY))
    step = Publish(copy, waiting.topic, optional=True)
    return Plan(FinalStatus.DELAYED, Acknowledge(), before=(step,), instead=keep, notice=notice)


def _dead_letter(delivery: Delivery[Any], facts: Facts, topic: str) -> Plan[JobAction]:
    # Pub/Sub never moves a message whose deliveries it does not count. And unless the limit is known, the later
    # messages of its key would go on waiting for it after the move.
    is_uncounted = not deliveries(delivery)
    would_strand_key = delivery.key is not None and facts.cap is None
    has_outlived_limit = deliveries(delivery) > (facts.cap or CAP_RANGE[-1])
    required = is_uncounted or would_strand_key or has_outlived_limit
    message = OutgoingMessage.of(delivery)
    if DUE_HEADER in message.headers:
        headers = {name: value for name, value in message.headers.items() if name != DUE_HEADER}
        message = attrs.evolve(message, headers=headers)
    step = Publish(message, topic, required=required)
    return Plan(FinalStatus.DEAD_LETTERED, Acknowledge(), before=(step,), instead=Nack())
