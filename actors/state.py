"""The state of a subscription. Every state, and every change between two of them, is defined in this file.

A subscription has a state and the cause that led to it. Whether it is attached, and whether it is ready, follow from
those two. docs/architecture.md draws `TRANSITIONS`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from enum import Enum, StrEnum
from typing import Final

__all__ = ["TRANSITIONS", "Cause", "StateMachine", "SubscriptionState", "is_attached", "is_ready", "state_after"]


class SubscriptionState(StrEnum):
    """What a subscription is doing. Each member is also a string, such as `"winding down"`.

    Attributes:
        ATTACHING: It has no link, and is attaching one or waiting to try again.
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
    Cause.SUSPECT: ((_CONSUMING, _WINDING_DOWN, _PAUSED, _OPEN), _WINDING_DOWN),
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
    return TRANSITIONS[cause][1]


def is_attached(cause: Cause) -> bool:
    """Return whether the subscription has a link."""
    return state_after(cause) not in (_ATTACHING, _STOPPED) and cause not in (Cause.PAUSED, Cause.TRIPPED)


def is_ready(cause: Cause, *, connected: bool) -> bool:
    """Return whether the subscription has a link, is paused, or has none although nothing has failed."""
    by_choice = cause in (Cause.RESUMED, Cause.DETACHED, Cause.TRIPPED)
    return is_attached(cause) or cause is Cause.PAUSED or (by_choice and connected)


class StateMachine:
    """The only writer of one subscription's state. Other threads may read `cause`, which determines the rest."""

    def __init__(self, changed: Callable[[SubscriptionState, str], None]) -> None:
        self.cause = Cause.STARTING
        self._changed = changed

    def enter(self, cause: Cause) -> None:
        """Make a transition and report it, unless `cause` is the current one."""
        if cause is self.cause:
            return
        sources, target = TRANSITIONS[cause]
        if state_after(self.cause) not in sources:
            raise AssertionError(f"a subscription cannot change from {self.cause} to {cause}; this is a bug")
        self.cause = cause
        self._changed(target, cause.value)
