"""Whether a subscription is paused, and when its rate limit allows the next delivery. This outlives link sessions."""

from __future__ import annotations

import math

import trio

__all__ = ["Throttle"]

CATCH_UP = 0.01
"""Seconds of unused rate that are carried over. Timers fire late, which would otherwise lower a high rate."""


class Throttle:
    """The pause switch and rate limit of one subscription. Its backlog enforces both."""

    def __init__(self, rate: float | None = None) -> None:
        self.paused = False
        self.changed = trio.Event()
        """Set and replaced when `paused` changes."""
        self.next_start = -math.inf
        self._interval = 0.0 if rate is None else 1 / rate

    def set_paused(self, paused: bool) -> None:
        """Pause or resume."""
        self.paused = paused
        changed, self.changed = self.changed, trio.Event()
        changed.set()

    def count_delivery(self) -> None:
        """Count one delivery against the rate."""
        self.next_start = max(self.next_start, trio.current_time() - CATCH_UP) + self._interval
