"""What is to happen when. Pure: who has a clock asks."""

from __future__ import annotations

import heapq
from collections.abc import Callable
from itertools import count

__all__ = ["Timetable"]


class Timetable:
    """Calls that are due at some time, in seconds."""

    def __init__(self) -> None:
        self._due: list[tuple[float, int, Callable[[float], None]]] = []
        self._numbers = count()

    def at(self, time: float, call: Callable[[float], None]) -> None:
        """Make this call at that time, or soon after; it is told when that is."""
        heapq.heappush(self._due, (time, next(self._numbers), call))

    def tick(self, now: float) -> None:
        """Make the calls that are due."""
        while self._due and self._due[0][0] <= now:
            heapq.heappop(self._due)[2](now)

    def next_time(self) -> float | None:
        """When `tick` is to be called at the latest; None: nothing is due."""
        return self._due[0][0] if self._due else None
