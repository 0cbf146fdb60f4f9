"""The deliveries that wait for a worker, and the workers that wait for a delivery.

A memory channel would wake one task per delivery. Here each woken worker wakes the next only while work remains, so
handlers that never block share one task switch. With `Link.spreads`, one worker is woken per delivery instead, so that
their settlements fall into one batch.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable
from typing import Any

import trio

from links.abc import Received

__all__ = ["Backlog"]

MAX_WAKING = 2
"""The most workers that are being woken at a time, without `Link.spreads`."""


class Backlog:
    """A FIFO queue, bounded only by the link's in-flight limit."""

    def __init__(self, *, spreads: bool) -> None:
        self._ready: deque[Received[Any]] = deque()
        self._lot = trio.lowlevel.ParkingLot()
        self._max_waking = math.inf if spreads else MAX_WAKING
        self._woken = 0
        """Workers that were unparked but have not run yet. Cancellation cannot intervene between the two."""
        self._closed = False

    def __len__(self) -> int:
        return len(self._ready)

    def put(self, batch: Iterable[Received[Any]]) -> None:
        """Append deliveries without blocking."""
        self._ready.extend(batch)
        self._wake()

    def take(self) -> Received[Any] | None:
        """Return the next delivery, or None if there is none."""
        ready = self._ready
        if not ready:
            return None
        received = ready.popleft()
        if self._woken < self._max_waking and ready and self._lot:
            self._wake()
        return received

    def take_from_claim(self, claim: object) -> Received[Any] | None:
        """Return the next delivery if it belongs to `claim`."""
        return self.take() if self._ready and self._ready[0].claim is claim else None

    async def receive(self) -> Received[Any] | None:
        """Wait for the next delivery; return None once closed and empty. Cancellation: no delivery is taken."""
        while (received := self.take()) is None:
            if self._closed:
                return None
            await self._lot.park()
            self._woken -= 1
        return received

    def take_all(self) -> list[Received[Any]]:
        """Remove and return all waiting deliveries."""
        rest = [*self._ready]
        self._ready.clear()
        return rest

    def close(self) -> None:
        """Signal that no more deliveries will arrive."""
        self._closed = True
        self._woken += len(self._lot.unpark_all())

    def _wake(self) -> None:
        more = min(len(self._ready), self._max_waking) - self._woken
        if more > 0:
            self._woken += len(self._lot.unpark(count=more))
