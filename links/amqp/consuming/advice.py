"""Warnings about subscription settings that can lose or multiply messages on a particular broker."""

from __future__ import annotations

import math
from collections.abc import Iterator
from enum import Enum
from typing import Final

from links.amqp.consuming.holding import WAIT_ELSEWHERE
from links.amqp.consuming.restrictions import ArtemisLimit
from links.amqp.vendors.rabbitmq import Peer, QueueInfo
from settlement.amqp import Delays
from settlement.backoff import Backoff
from settlement.delays import Copies, Hold, Native, Scheduled
from settlement.outcomes import Drop, RetryAfter
from settlement.policy import Policy, RetryDecision

_SAFE_DELAYS: Final = "pass delays=Hold(…) or delays=Stored(…) to avoid that, or delays=Copies() to accept it"
COPIES_IN_MEMORY: Final = f"delayed retries wait in memory, so a crash loses them; {_SAFE_DELAYS}"
SAFE_OVERFLOW: Final = "declare the queue with x-overflow reject-publish or a dead-letter exchange"
_ISOLATION_DELIVERIES: Final = 2
"""The deliveries beyond `max_attempts` that a message needs if it kills its process.

It is delivered once to be handled alone, and once more to be dead-lettered.
"""
_BRIEF_DELAY: Final = 60.0
"""The longest delay, in seconds, that a job holds without a warning. An app's default settings stay below it."""
_NO_LIMIT: Final = "set max-delivery-attempts to -1 for the queue's address"
_BROKER_J_DELAYS: Final = "pass delays=Hold(…) or delays=Stored(…)"
_REQUEUES: Final = "Qpid Broker-J requeues a rejected message, so"
_ENDLESSLY: Final = "is redelivered at once, and without end unless the queue has maximumDeliveryAttempts"
DROP_REQUEUES: Final = (
    f"{_REQUEUES} a message that is counted as dropped {_ENDLESSLY}; instead of Drop(), use DeadLetter() to keep the "
    "message or Ack() to discard it"
)


class CopyNeed(Enum):
    """When a subscription publishes retry copies. Each value completes the sentence "It does so if …"."""

    CERTAIN = "a message is retried"
    ON_DELAY = "a handler returns RetryAfter"
    UNCOUNTED = "a message arrives without a delivery count"
    FREE_RETRY = "a breaker or RetryAfter(counted=False) returns a message"


def retries(policy: Policy) -> bool:
    """Return whether a policy ever returns a message to its queue."""
    return policy.retry_decision(1) is RetryDecision.BACK


def copy_need(peer: Peer, policy: Policy, delays: Delays, *, default_delays: bool, counted: bool) -> CopyNeed | None:
    """Return when a subscription publishes retry copies, or None if it never does.

    Args:
        peer: The broker.
        policy: The subscription's policy.
        delays: The source's setting.
        default_delays: Whether `delays` was left at its default. Choosing it is a sign that delays are used.
        counted: Whether the broker counts the attempts.
    """
    if not retries(policy):
        return None
    capped = policy.max_attempts is not None
    if capped and not counted:
        return CopyNeed.CERTAIN
    if not isinstance(delays, Hold | Native):
        backs_off = any(isinstance(each, Backoff | RetryAfter) for each in policy.actions)
        return CopyNeed.ON_DELAY if default_delays and not backs_off else CopyNeed.CERTAIN
    return CopyNeed.UNCOUNTED if capped and not peer.is_rabbitmq else None


def held_delay_warning(longest: float, hold: Hold, *, is_chosen: bool) -> str | None:
    """Return a warning if a job's `longest` delay is too long to be held. `is_chosen` means the user set `hold`."""
    waits = f"its retries wait up to {longest:g} s"
    if longest > hold.max_delay:
        remedy = f"raise Hold(max_delay=…), or {WAIT_ELSEWHERE}" if is_chosen else WAIT_ELSEWHERE
        return (
            f"{waits}, but this queue's are held in the worker for at most {hold.max_delay:g} s, so a job can use up "
            f"its attempts early; {remedy}"
        )
    if longest > _BRIEF_DELAY and not is_chosen:
        return (
            f"{waits}, and this queue's are held in the worker, so about {hold.max_held} failing jobs stop all others "
            f"for that long; {WAIT_ELSEWHERE}"
        )
    return None


def early_cause(peer: Peer) -> str:
    """Return the likely reason why a broker has delivered a message that it was asked to delay."""
    clock = "this worker's clock is behind the broker's"
    if peer.is_rabbitmq:
        return f"Probably {clock}, or the cluster still has a node older than RabbitMQ 4.3"
    if peer.is_activemq_classic:
        return "Probably the broker lacks schedulerSupport, or the clocks of the workers differ"
    return f"Probably {clock}"


def is_broker_j(peer: Peer) -> bool:
    """Return whether the broker is Qpid Broker-J, which treats *rejected* as a failed delivery."""
    return "Broker-J" in peer.product


def broker_j_warnings(policy: Policy, delays: Delays | None) -> Iterator[str]:
    """Yield a warning for each setting of an at-least-once subscription that does not work on Broker-J.

    `delays` is None if the policy never retries.
    """
    if isinstance(delays, Scheduled):
        yield f"Qpid Broker-J ignores the annotation of Scheduled(…), so retries do not wait; {_BROKER_J_DELAYS}"
    if isinstance(delays, Copies):
        yield (
            f"{_REQUEUES} with delays=Copies(), the default, each RetryAfter returns the original at once and also "
            f"publishes a copy, which multiplies the message; {_BROKER_J_DELAYS}"
        )
    if policy.dead_letter is None and policy.max_attempts is not None:
        yield f"{_REQUEUES} a message that reaches max_attempts={policy.max_attempts} {_ENDLESSLY}; set dead_letter"
    if any(isinstance(each, Drop) for each in policy.actions):
        yield DROP_REQUEUES


def overflow_warning(max_length: float, prefetch: int, *, includes_hold: bool) -> str | None:
    """Return a warning if requeuing a link's prefetched messages would overflow a queue that then discards some."""
    if prefetch <= max_length:
        return None
    settings = "credit or Hold(…)" if includes_hold else "concurrency or credit"
    return (
        f"this link receives up to {prefetch} messages at once, but the queue has x-max-length {max_length}, so "
        f"RabbitMQ discards some when a shutdown returns them; lower {settings}, or {SAFE_OVERFLOW}"
    )


def startup_warnings(peer: Peer, info: QueueInfo | None, *, default_delays: bool, republishes: bool) -> Iterator[str]:
    """Yield the warnings for an at-least-once subscription.

    Args:
        peer: The broker.
        info: The RabbitMQ queue, if known.
        default_delays: Whether `delays` was left at its default.
        republishes: Whether a retry can publish a copy.
    """
    dead_letter = None if info is None else info.dead_letter
    if default_delays and (dead_letter or peer.is_activemq):
        yield (
            "RetryAfter rejects the original and publishes a copy, so each delay can also send the message to "
            f"{dead_letter or 'the dead-letter queue of the broker'}, and multiplies it if it is routed back; "
            f"{_SAFE_DELAYS}"
        )
    if republishes and info is not None and dead_letter and "x-dead-letter-routing-key" not in info.arguments:
        yield (
            f"retry copies have the routing key {info.name!r}, so dead-letter {dead_letter} discards them unless a "
            "binding matches that key; add such a binding, or declare the queue with x-dead-letter-routing-key"
        )


def artemis_retry_warning(limit: ArtemisLimit, policy: Policy) -> str | None:
    """Return a warning if retries would reach Artemis's delivery limit before the policy's `max_attempts`."""
    if policy.max_attempts is None or policy.max_attempts <= limit.deliveries:
        return None
    return (
        f"{limit}, before max_attempts={policy.max_attempts} is reached; pass count='copies', or make sure that "
        f"max-delivery-attempts is at least {policy.max_attempts}"
    )


def artemis_crash_warning(limit: ArtemisLimit, policy: Policy, obstacle: str | None) -> str | None:
    """Return a warning if a job that kills its process can make Artemis remove the healthy jobs in flight with it.

    `obstacle` says why the source cannot isolate such a job, and is None if it can.
    """
    if limit.deliveries == math.inf:
        return None
    danger = f"{limit}, and a crash counts for every message in flight"
    unprotected = f"{danger}. A job that kills its process can take healthy jobs with it"
    if policy.isolate_crashes:
        if obstacle is not None:
            return f"{unprotected}, because {obstacle}; to keep them in the queue, {_NO_LIMIT}"
        if policy.max_attempts is None or policy.dead_letter is None:
            return f"{unprotected}; set both max_attempts and dead_letter, or {_NO_LIMIT}"
        needed = policy.max_attempts + _ISOLATION_DELIVERIES
        if needed > limit.deliveries:
            return (
                f"{danger}. With max_attempts={policy.max_attempts}, it takes {needed} deliveries to dead-letter a job "
                "that kills its process and spare the others; lower max_attempts, or make sure that "
                f"max-delivery-attempts is at least {needed}"
            )
    if limit.discards:
        return f"{danger}; configure a dead-letter-address, or {_NO_LIMIT}"
    return None
