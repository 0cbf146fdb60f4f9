"""Fills the batches of a `BatchSubscription`, one at a time, for all its workers.

Deliveries stay in the backlog until their batch starts. So idle workers do not compete for them, and a pause or a drain
finds every unstarted delivery in one place.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any
from weakref import WeakSet

import trio

from actors.session.backlog import Backlog
from links.abc import Received

__all__ = ["BatchCollector"]


class BatchCollector:
    """Hands out batches of `size` deliveries, or a smaller one after a free worker has waited for `wait` seconds."""

    def __init__(self, backlog: Backlog, size: int, wait: float) -> None:
        self._backlog = backlog
        self._size = size
        self._wait = wait
        self._due = math.inf
        """When the batch that is being filled starts even if it is not full."""
        self._alone = WeakSet[Received[Any]]()
        """The deliveries of failed batches, each of which must be handled in a batch of its own."""

    @property
    def filling(self) -> int:
        """The number of deliveries in a batch that only waits for more of them, or 0 if there is no such batch."""
        count = len(self._backlog)
        return count if math.isfinite(self._due) and count < self._size else 0

    def skip_wait(self) -> None:
        """Start the batch that is being filled, if there is one, without waiting for more deliveries."""
        if self._due < math.inf:
            self._due = -math.inf
            self._backlog.wake()

    def split(self, batch: Sequence[Received[Any]]) -> None:
        """Hand out these deliveries again, before all others, and each in a batch of its own."""
        self._alone.update(batch)
        self._backlog.put_first(batch)

    async def next_batch(self) -> list[Received[Any]]:
        """Wait for a batch, which is empty once the backlog has ended. Cancellation: no delivery is taken."""
        backlog = self._backlog
        while True:
            filling = self._is_filling()
            if not filling and (first := backlog.take()) is not None:
                self._due = math.inf
                return self._complete([first])
            if backlog.ended:
                return []
            with trio.move_on_at(self._due if filling else math.inf):
                await backlog.park()

    def _is_filling(self) -> bool:
        """Return whether the next batch should wait for more deliveries, and start its timer if so.

        The deliveries of one claim arrive together, so their batch cannot grow.
        """
        backlog = self._backlog
        if backlog.first is None:
            self._due = math.inf
            return False
        if len(backlog) >= self._size or backlog.first.claim is not None or backlog.closed:
            return False
        if backlog.first in self._alone:
            return False
        now = trio.current_time()
        if self._due == math.inf:
            # Half of the time that a limit allows is left for getting a worker and the other limits' shares.
            self._due = now + min(self._wait, (backlog.start_by() - now) / 2)
        return now < self._due

    def _complete(self, batch: list[Received[Any]]) -> list[Received[Any]]:
        """Add waiting deliveries to a batch that has only its first, and return the batch."""
        backlog = self._backlog
        claim = batch[0].claim
        alone = self._alone or None
        if alone is not None and batch[0] in alone:
            return batch
        while len(batch) < self._size:
            if alone is not None and backlog.first in alone:
                break
            if (received := backlog.take_from_claim(claim)) is None:
                break
            batch.append(received)
        return batch
