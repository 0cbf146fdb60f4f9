"""Keep a message that kills its process from taking others to Pub/Sub's delivery limit. No I/O.

A crash adds a delivery to every message that the process held, and they return together. A deploy leaves the same
trace, so a high count only makes a message a *suspect*. `actors.supervision.isolation` does not suit Pub/Sub, because
it releases the other messages, and each release would count too.

Instead, the suspects of a process take turns, while other messages are handled as usual. They go in the order of their
names, which is reversed with each delivery. Suppose that B kills the process. At the 13th delivery the order is A, B,
C, so A is acknowledged. At the 14th it is C, B. From then on B is the only suspect, until Pub/Sub moves it.

A message needs one turn per process. If its retries took turns too, the first names could keep the others waiting.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final, NamedTuple

import trio

_GATHERING: Final = 1.0
"""Seconds for which the first suspect waits for those that return with it."""
_LONGEST_TURN: Final = 600.0
"""Seconds after which the next suspect starts anyway, because a job may be paused or stuck."""


class Suspect(NamedTuple):
    """A message, or all messages of an ordering key, which share a turn.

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


class Turns:
    """The suspects of all jobs in one process. Callers pass the current time."""

    def __init__(self) -> None:
        self.current: Suspect | None = None
        self._waiting: dict[Suspect, Callable[[], None]] = {}
        self._next_turn = math.inf
        self._gathering = False
        self._most_deliveries = 0
        """The highest count among the suspects that were gathered. It decides the direction."""

    def join(self, suspect: Suspect, deliveries: int, start: Callable[[], None], now: float) -> None:
        """Add a suspect. `start` is called when it has the turn."""
        if self.current is None and not self._waiting:
            self._gathering = True
            self._most_deliveries = 0
            self._next_turn = now + _GATHERING
        if self._gathering:
            self._most_deliveries = max(self._most_deliveries, deliveries)
        self._waiting[suspect] = start

    def leave(self, suspect: Suspect, now: float) -> None:
        """Remove a suspect, and pass on the turn if it has it."""
        self._waiting.pop(suspect, None)
        if suspect == self.current:
            self.current = None
            self._next_turn = now
            self.advance(now)

    def advance(self, now: float) -> None:
        """Start the next turn if it is due. Call this about every second."""
        if not self._waiting or now < self._next_turn:
            return
        if self._most_deliveries % 2:
            self.current = min(self._waiting)
        else:
            self.current = max(self._waiting)
        self._gathering = False
        self._next_turn = now + _LONGEST_TURN
        start = self._waiting.pop(self.current)
        start()


_TURNS = trio.lowlevel.RunVar[Turns]("pubsub suspects")


def shared_turns() -> Turns:
    """Return the turns of the current `trio.run`."""
    turns = _TURNS.get(Turns())
    _TURNS.set(turns)
    return turns
