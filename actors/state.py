"""The state of a subscription, and the one function that decides it.

A subscription has a state and the cause that led to it. Whether it is attached follows from those two, and whether it
is ready also from its connection. `RunningSubscription.update_state` collects the `Facts` whenever one changes, calls
`decide`, and carries out the result. docs/architecture.md draws `TRANSITIONS`.
"""

from collections.abc import Mapping
from enum import Enum, StrEnum, auto
from typing import Final, NamedTuple

from settlement.circuit import Phase


class SubscriptionState(StrEnum):
    """What a subscription is doing. Each member is also a string, such as `"winding down"`.

    Attributes:
        ATTACHING: It has no link that can receive, and is attaching one or waiting to try again. Handlers whose leases
            are still valid go on.
        CONSUMING: It receives messages and starts handlers.
        WINDING_DOWN: It finishes its work before a pause, an open breaker, crash isolation or a stop.
        ISOLATING: It handles a message alone, because the message may have crashed a process.
        PAUSED: It starts no handler until it is resumed.
        BREAKER_OPEN: Its `Breaker` lets it start no handler, except for a probe from time to time.
        STOPPED: It has been drained or cancelled, or has failed.
    """

    ATTACHING = "attaching"
    CONSUMING = "consuming"
    WINDING_DOWN = "winding down"
    ISOLATING = "isolating"
    PAUSED = "paused"
    BREAKER_OPEN = "breaker open"
    STOPPED = "stopped"


class Cause(Enum):
    """Why a subscription entered its state. The value is `Statistics.reason`."""

    STARTING = "the runtime is starting"
    FAILED = "the link failed"
    RESUMED = "it was resumed"
    DETACHED = "it is changing to a new link"
    RECEIVING = "the link is attached"
    RECOVERING = "its breaker is raising the concurrency again"
    TRIPPING = "its breaker opened, and it is finishing its work"
    PAUSING = "it was paused, and is finishing its work"
    SUSPECT = "a message must be handled alone, once running handlers have finished"
    LIMITED = "it is returning messages that have waited long for a limit"
    DRAINING = "the runtime is draining"
    ALONE = "a message is past its retry limit, probably after a crash"
    PAUSED = "it was paused"
    PAUSED_ATTACHED = "it was paused, and keeps its link and prefetched messages"
    TRIPPED = "its breaker is waiting for the next probe"
    TRIPPED_ATTACHED = "its breaker is waiting for the next probe, and it keeps its link and prefetched messages"
    PROBING = "its breaker lets it try one delivery"
    STOPPED = "it has stopped"


_ATTACHING, _CONSUMING, _WINDING_DOWN, _ISOLATING, _PAUSED, _OPEN, _STOPPED = SubscriptionState
_RUNNING: Final = (_ATTACHING, _CONSUMING, _WINDING_DOWN, _ISOLATING, _PAUSED, _OPEN)

TRANSITIONS: Final[Mapping[Cause, tuple[tuple[SubscriptionState, ...], SubscriptionState]]] = {
    Cause.STARTING: ((), _ATTACHING),
    Cause.FAILED: (_RUNNING, _ATTACHING),
    Cause.RESUMED: ((_PAUSED,), _ATTACHING),
    Cause.DETACHED: ((_WINDING_DOWN, _ISOLATING, _PAUSED, _OPEN), _ATTACHING),
    Cause.RECEIVING: ((_ATTACHING, _CONSUMING, _WINDING_DOWN, _PAUSED, _OPEN), _CONSUMING),
    Cause.RECOVERING: ((_ATTACHING, _WINDING_DOWN, _PAUSED, _OPEN), _CONSUMING),
    Cause.TRIPPING: ((_ATTACHING, _CONSUMING, _WINDING_DOWN, _ISOLATING, _OPEN), _WINDING_DOWN),
    Cause.PAUSING: ((_ATTACHING, _CONSUMING, _WINDING_DOWN, _ISOLATING, _OPEN), _WINDING_DOWN),
    Cause.SUSPECT: ((_ATTACHING, _CONSUMING, _WINDING_DOWN, _PAUSED, _OPEN), _WINDING_DOWN),
    Cause.LIMITED: ((_ATTACHING, _CONSUMING, _WINDING_DOWN, _PAUSED, _OPEN), _WINDING_DOWN),
    Cause.DRAINING: (_RUNNING, _WINDING_DOWN),
    Cause.ALONE: ((_ATTACHING, _WINDING_DOWN, _PAUSED, _OPEN), _ISOLATING),
    Cause.PAUSED: ((_ATTACHING, _WINDING_DOWN, _PAUSED, _OPEN), _PAUSED),
    Cause.PAUSED_ATTACHED: ((_ATTACHING, _CONSUMING, _WINDING_DOWN, _ISOLATING, _OPEN), _PAUSED),
    Cause.TRIPPED: ((_ATTACHING, _WINDING_DOWN, _PAUSED), _OPEN),
    Cause.TRIPPED_ATTACHED: (_RUNNING, _OPEN),
    Cause.PROBING: (_RUNNING, _OPEN),
    Cause.STOPPED: (_RUNNING, _STOPPED),
}
"""For each cause, the states in which it can occur and the state to which it leads."""


def state_after(cause: Cause) -> SubscriptionState:
    """Return the state to which a cause leads."""
    _, state = TRANSITIONS[cause]
    return state


def is_attached(cause: Cause) -> bool:
    """Return whether the subscription has a link that has not failed."""
    return state_after(cause) not in (_ATTACHING, _STOPPED) and not is_suspended(cause)


def is_ready(cause: Cause, *, connected: bool) -> bool:
    """Return whether the subscription has a link, is paused, or has none although nothing has failed."""
    by_choice = cause in (Cause.RESUMED, Cause.DETACHED, Cause.TRIPPED)
    return is_attached(cause) or cause is Cause.PAUSED or (by_choice and connected)


def is_suspended(cause: Cause) -> bool:
    """Return whether the subscription waits without a link, for a resume or for its breaker."""
    return cause in (Cause.PAUSED, Cause.TRIPPED)


class LinkState(Enum):
    """Why a subscription has no usable link.

    Attributes:
        NONE: It has had none yet, or has closed the last one on purpose.
        FAILED: The last one, or its connection, has failed.
        STOPPED: It will attach no more.
    """

    NONE = auto()
    FAILED = auto()
    STOPPED = auto()


class Activity(Enum):
    """What a link session does, unless a pause, the breaker or a drain overrides it.

    Attributes:
        RECEIVING: It handles messages as usual.
        SUSPECT: It has met a message that must be handled alone, and lets the running handlers finish.
        ALONE: It handles such a message.
    """

    RECEIVING = auto()
    SUSPECT = auto()
    ALONE = auto()


class SessionEnd(Enum):
    """Why a link session stops receiving, if it does not fail.

    Attributes:
        DRAINED: The runtime is draining.
        PAUSED: The subscription was paused.
        TRIPPED: The breaker opened.
        PROBED: It had room for one delivery, for a probe, and the breaker needs no more probes.
        SUSPECT: It released a suspect, so the next session must have room for only one delivery.
        ISOLATED: It has no more suspects to handle.
        LIMITED: A limit has kept its deliveries waiting for long, and they have no leases.
    """

    DRAINED = auto()
    PAUSED = auto()
    TRIPPED = auto()
    PROBED = auto()
    SUSPECT = auto()
    ISOLATED = auto()
    LIMITED = auto()


class SessionFacts(NamedTuple):
    """What an attached link session reports.

    Attributes:
        activity: What it does.
        for_probe: Whether it has room for one delivery, because it was attached for a probe.
        can_detach: Whether its link can give back its prefetched deliveries without harm.
        end: Why it has stopped receiving, if it has.
        cannot_receive: Whether its link is failing, and stays attached only because it keeps its leases.
    """

    activity: Activity
    for_probe: bool
    can_detach: bool
    end: SessionEnd | None
    cannot_receive: bool = False


class Facts(NamedTuple):
    """Everything that a subscription's next state depends on, besides the cause of its present one.

    Attributes:
        link: The attached session, or why there is none.
        started: Whether the runtime's start-up is complete.
        draining: Whether a drain has begun.
        paused: Whether a pause has been requested.
        phase: The breaker's phase.
        postpones: Whether the latest link could return messages uncounted, so that an open breaker needs no link.
        needs_consumer: Whether the latest link's queue can lose messages without a link, so that it attaches again
            even during a pause.
    """

    link: SessionFacts | LinkState
    started: bool
    draining: bool
    paused: bool
    phase: Phase
    postpones: bool
    needs_consumer: bool


class Decision(NamedTuple):
    """A subscription's next state, and what it must do about it.

    Attributes:
        cause: The cause, which determines the state.
        interrupt: Without a link: whether to abandon the wait or the attach that is under way.
        end_now: With a link: why to stop receiving at once, if at all.
        end_when_finished: With a link: why to stop once the started deliveries are settled, if at all. A stopped link
            cannot receive again, so stopping earlier would make a resume wait for the slowest handler.
    """

    cause: Cause
    interrupt: bool = False
    end_now: SessionEnd | None = None
    end_when_finished: SessionEnd | None = None


def decide(previous: Cause, facts: Facts) -> Decision:
    """Decide a subscription's next state."""
    if previous is Cause.STOPPED or facts.link is LinkState.STOPPED:
        return Decision(Cause.STOPPED)
    if isinstance(facts.link, SessionFacts):
        return _with_link(facts, facts.link)
    if facts.link is LinkState.FAILED and previous is not Cause.FAILED and not is_suspended(previous):
        return Decision(Cause.FAILED)
    if facts.draining:
        return Decision(previous, interrupt=True)

    suspension = None
    if facts.paused:
        suspension = Cause.PAUSED
    elif _is_tripped(facts):
        suspension = Cause.TRIPPED
    # Start-up must attach every link once, even that of a paused subscription.
    if suspension is not None and facts.started and not facts.needs_consumer:
        return Decision(suspension, interrupt=suspension is not previous)
    if is_suspended(previous):
        return Decision(Cause.RESUMED if previous is Cause.PAUSED else Cause.DETACHED, interrupt=True)
    return Decision(Cause.DETACHED if is_attached(previous) else previous)


def _is_tripped(facts: Facts) -> bool:
    """Return whether the breaker is open, and the subscription can wait for it without a link."""
    return facts.phase is Phase.OPEN and facts.postpones


def _with_link(facts: Facts, session: SessionFacts) -> Decision:
    """Decide the next state of a subscription that has a link, and whether its session must end."""
    if facts.draining:
        if session.end is SessionEnd.DRAINED:
            return Decision(Cause.DRAINING)
        return Decision(Cause.DRAINING, end_now=SessionEnd.DRAINED)

    now = None
    if session.for_probe and session.end is None and facts.phase is not Phase.PROBING:
        now = SessionEnd.TRIPPED if facts.phase is Phase.OPEN else SessionEnd.PROBED

    later = None
    if facts.paused and session.can_detach:
        later = SessionEnd.PAUSED
    elif _is_tripped(facts):
        later = SessionEnd.TRIPPED

    cause = Cause.FAILED if session.cannot_receive else _cause(facts, session.activity, later or now or session.end)
    return Decision(cause, end_now=now, end_when_finished=later)


def _cause(facts: Facts, activity: Activity, end: SessionEnd | None) -> Cause:
    if end is SessionEnd.PAUSED:
        return Cause.PAUSING
    if end is SessionEnd.TRIPPED:
        return Cause.TRIPPING
    if facts.paused:
        return Cause.PAUSED_ATTACHED
    if facts.phase is Phase.OPEN:
        return Cause.TRIPPED_ATTACHED
    if facts.phase is Phase.PROBING or end is SessionEnd.PROBED:
        return Cause.PROBING
    if activity is not Activity.RECEIVING:
        return Cause.SUSPECT if activity is Activity.SUSPECT else Cause.ALONE
    if end is SessionEnd.LIMITED:
        return Cause.LIMITED
    return Cause.RECOVERING if facts.phase is Phase.RECOVERING else Cause.RECEIVING
