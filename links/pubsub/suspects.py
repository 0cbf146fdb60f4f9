"""Keep a message that kills its process from taking others to Pub/Sub's delivery limit. No I/O.

A crash adds a delivery to every message that the process held, and they return together. A deploy leaves the same
trace, so a high count only makes a message a *suspect*. `actors.supervision.isolation` does not suit Pub/Sub, because
it releases the other messages, and each release would count too.

Instead, a process *isolates* its suspects from each other: it handles one at a time, while other messages are handled
as usual. They go in the order of their names, which is reversed with each delivery. Suppose that B kills the process.
At the 13th delivery the order is A, B, C, so A is acknowledged. At the 14th it is C, B. From then on B is the only
suspect, until Pub/Sub moves it.

A message is isolated once per process. If its retries were too, the first names could keep the others waiting.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final, NamedTuple

import trio

_GATHERING: Final = 1.0
"""Seconds for which the first crash suspect waits, so that those redelivered with it can be sorted with it."""
_LONGEST_ISOLATION: Final = 600.0
"""Seconds after which the next crash suspect starts even if the current one, perhaps paused or stuck, is not done."""


class Suspect(NamedTuple):
    """A message that may be crashing its process, or all such messages of an ordering key, which are one suspect.

    Attributes:
        source: The name of the subscription.
        name: The message ID or the key.
        link: Tells apart the links that one process has to the subscription.
        is_key: Whether `name` is a key.
    """

    source: str
    name: str
    link: int
    is_key: bool = False


class SuspectQueue:
    """Lets the crash suspects of all jobs in one process run one at a time. Callers pass the current time."""

    def __init__(self) -> None:
        self.current: Suspect | None = None
        """The only crash suspect that may be handled now, if any."""
        self._waiting: dict[Suspect, Callable[[], None]] = {}
        self._next_start = math.inf
        self._gathering = False
        self._most_deliveries = 0
        """The highest delivery count of the suspects that arrived together. If it is odd, low names go first."""

    def join(self, suspect: Suspect, deliveries: int, start: Callable[[], None], now: float) -> None:
        """Queue a crash suspect. `start` is called when it may be handled."""
        if self.current is None and not self._waiting:
            self._gathering = True
            self._most_deliveries = 0
            self._next_start = now + _GATHERING
        if self._gathering:
            self._most_deliveries = max(self._most_deliveries, deliveries)
        self._waiting[suspect] = start

    def leave(self, suspect: Suspect, now: float) -> None:
        """Remove a crash suspect. If it is the current one, start the next."""
        self._waiting.pop(suspect, None)
        if suspect == self.current:
            self.current = None
            self._next_start = now
            self.advance(now)

    def advance(self, now: float) -> None:
        """Start the next crash suspect if it is due. Call this about every second."""
        if not self._waiting or now < self._next_start:
            return
        if self._most_deliveries % 2:
            self.current = min(self._waiting)
        else:
            self.current = max(self._waiting)
        self._gathering = False
        self._next_start = now + _LONGEST_ISOLATION
        start = self._waiting.pop(self.current)
        start()


_QUEUE = trio.lowlevel.RunVar[SuspectQueue]("pubsub suspects")


def shared_suspect_queue() -> SuspectQueue:
    """Return the queue of crash suspects that all links of the current `trio.run` share."""
    queue = _QUEUE.get(SuspectQueue())
    _QUEUE.set(queue)
    return queue
