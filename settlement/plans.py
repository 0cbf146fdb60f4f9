"""A decision is a value: what is done before the one thing that is said to the broker, that thing, what is done after.

Who carries it out: *before* belongs to the delivery, a task of its own walks it while lease and place
are kept; the *verb* belongs to the link's life, the settler says it; *after* belongs to the subscription and outlives
lives.
"""
# DESIGN 0.3

from __future__ import annotations

from typing import Generic, TypeAlias, TypeVar

import attrs

from settlement.delivery import Destination, OutgoingMessage, name_of
from settlement.ledger import FinalStatus
from settlement.outcomes import as_seconds

__all__ = [
    "CapReached",
    "DelayBeyondLease",
    "DelayIgnored",
    "NoRetryLimit",
    "Notice",
    "Outlived",
    "Plan",
    "Publish",
    "Step",
    "TooLong",
    "Unsaid",
    "Unsayable",
    "Wait",
]

V_co = TypeVar("V_co", covariant=True)


@attrs.frozen
class Wait:
    """Let `seconds` pass. A drain cuts it short.

    Attributes:
        seconds: 0 or more.
    """

    # DESIGN 4

    seconds: float = attrs.field(converter=as_seconds)


@attrs.frozen
class Publish:
    """Publish `letter` to `to`, and go on when the broker has confirmed it.

    Attributes:
        letter: What is published.
        to: A name on the delivery's own broker, or a publisher of another one.
    """

    letter: OutgoingMessage
    to: str | Destination


Step: TypeAlias = Wait | Publish


@attrs.frozen
class CapReached:
    """The delivery was the last that `max_attempts` allows: a warning, once per delivery.

    Attributes:
        attempt: Of this delivery.
        to: Where it goes; None where the broker's own policy decides.
    """

    # C-3.5

    attempt: int
    to: str | None

    def __str__(self) -> str:
        reached = f"retry limit (max_attempts) reached on attempt {self.attempt}"
        if self.to is not None:
            return f"{reached}; moving the message to the dead-letter destination {self.to!r}"
        return (
            f"{reached}; the message is rejected and deleted, unless the broker itself dead-letters it; "
            "set Policy(dead_letter=...) to keep such messages"
        )


@attrs.frozen
class DelayIgnored:
    """`RetryAfter(delay)` cannot be kept here and becomes a plain retry, or is cut to `kept` seconds.

    Attributes:
        delay: Seconds that were asked for.
        why: In words.
        kept: Seconds that are kept; 0: none.
    """

    # S-3.5

    delay: float
    why: str
    kept: float = 0.0

    def __str__(self) -> str:
        if self.kept:
            return f"RetryAfter({self.delay:g}) shortened to {self.kept:g} s: {self.why}"
        return f"RetryAfter({self.delay:g}) cannot be honored, so the message is retried immediately: {self.why}"


@attrs.frozen
class DelayBeyondLease:
    """A delay above `max_lease`: an error, nacked at once instead.

    Attributes:
        requested: Seconds that were asked for.
        lease: Seconds of `max_lease`.
    """

    # P-2.6

    requested: float
    lease: float

    def __str__(self) -> str:
        return (
            f"RetryAfter({self.requested:g}) is longer than max_lease={self.lease:g}, so the message is nacked "
            "without that delay; raise max_lease or use a shorter delay"
        )


@attrs.frozen
class TooLong:
    """A copy or a dead letter is longer than its broker takes: the original goes back to its queue instead.

    Attributes:
        to: The address.
        length: Bytes.
        most: Bytes that the broker takes.
    """

    to: str
    length: int
    most: int

    def __str__(self) -> str:
        return (
            f"cannot republish the message to {self.to!r}: {self.length} bytes exceed the broker's limit of "
            f"{self.most}; the original returns to its queue; raise the broker's limit, or return Drop() for such "
            "messages"
        )


@attrs.frozen
class Unsayable:
    """At most once: the outcome cannot be said, the message was let go on arrival.

    Attributes:
        outcome: The outcome's name, such as `Retry`.
    """

    #

    outcome: str

    def __str__(self) -> str:
        return (
            f"{self.outcome}() has no effect: in at-most-once mode the message was removed from the broker on arrival; "
            "use settle=AT_LEAST_ONCE if the handler's outcome should decide"
        )


# Released names; see docs/compatibility.md.
Unsaid = Unsayable


@attrs.frozen
class Outlived:
    """The service goes on delivering well above the cap: its dead-letter policy has no effect.

    Attributes:
        attempt: Of this delivery.
        cap: What the service's dead-letter policy allows.
    """

    # DESIGN 6, Pub/Sub

    attempt: int
    cap: int

    def __str__(self) -> str:
        return (
            f"Pub/Sub has not dead-lettered the message: this is attempt {self.attempt}, and the dead-letter policy "
            f"allows {self.cap}; give the Pub/Sub service agent roles/pubsub.publisher on the dead-letter topic and "
            "roles/pubsub.subscriber on the subscription"
        )


@attrs.frozen
class NoRetryLimit:
    """A notice that a retry became a dead letter, because the policy sets `dead_letter` but not `max_attempts`.

    Attributes:
        to: The name of the dead-letter destination.
    """

    to: str

    def __str__(self) -> str:
        return (
            f"moving the message to the dead-letter destination {self.to!r} without retrying it, because the policy "
            "sets dead_letter but not max_attempts; set Policy(max_attempts=...) to allow retries"
        )


Notice: TypeAlias = CapReached | NoRetryLimit | DelayIgnored | DelayBeyondLease | TooLong | Unsayable | Outlived
"""Something about a plan that the runtime logs and reports to observers. `str(notice)` is the log text."""


def dead_letter_notice(attempt: int, max_attempts: int | None, to: str | Destination) -> Notice:
    """Return the notice that explains why a retry goes to the dead-letter destination `to`."""
    return NoRetryLimit(name_of(to)) if max_attempts is None else CapReached(attempt, name_of(to))


@attrs.frozen
class Plan(Generic[V_co]):
    """What one outcome means on one transport for one delivery.

    Attributes:
        line: The line of the ledger that the delivery ends in, once the verb was said.
        verb: The one thing that is said to the broker; None: nothing is (at most once).
        before: Steps before the verb, in order: while they are walked, lease and place are kept.
        after: Steps after it, in order: they outlive the link's life.
        instead: Said (and booked *retried*) where a drain ends before a step of `before` succeeded; set whenever
            `before` is.
        notice: What a log line must say of it.
        plain: Nothing but a verb, and nothing to tell anybody.
    """

    line: FinalStatus
    verb: V_co | None
    before: tuple[Step, ...] = ()
    after: tuple[Step, ...] = ()
    instead: V_co | None = None
    notice: Notice | None = None
    plain: bool = attrs.field(init=False, repr=False, eq=False)

    def __attrs_post_init__(self) -> None:
        is_reported = self.notice is not None or self.line in (FinalStatus.DROPPED, FinalStatus.DEAD_LETTERED)
        object.__setattr__(self, "plain", not (self.before or self.after or is_reported))

    def __str__(self) -> str:
        """The plan in words, as README's table has it."""
        action = "no settlement" if self.verb is None else str(self.verb)
        return " → ".join([*map(_step, self.before), action, *map(_step, self.after)])


def _step(step: Step) -> str:
    if isinstance(step, Wait):
        return f"wait {step.seconds:g} s"
    delay = step.letter.deliver_after
    return f"publish to {name_of(step.to)}" + ("" if delay is None else f", due in {delay:g} s")
