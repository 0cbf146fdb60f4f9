"""The link of a fair job's in-memory queue."""

from __future__ import annotations

from collections.abc import Sequence

import trio

from links.abc import Lost, Received, SettlementMode
from links.memory.link import MemoryLink
from links.memory.store import MemoryStore
from settlement.key_limits import pace_of
from settlement.limits import Limit


class FairLink(MemoryLink):
    """A link that receives from its queue's keys in turn, and within `key_limit` for each key if that is given."""

    def __init__(
        self, store: MemoryStore, lost: Lost, *, lease: float | None, settles: SettlementMode, key_limit: Limit | None
    ) -> None:
        super().__init__(store, lost, lease=lease, settles=settles)
        self._key_limit = key_limit
        self._turns = store.by_key()

    def _claim(self, limit: int) -> Sequence[Received[bytes]]:
        now = trio.current_time()
        messages = self.store.by_key().take_in_turn(limit, self, self._key_limit, now)
        if not messages:
            return ()
        deliveries = self._deliver(messages)
        if self._key_limit is not None:
            start_by = now + pace_of(self._key_limit).grace
            for received in deliveries:
                received.start_by = start_by
        return deliveries

    def _next_claim(self) -> float:
        if self.stopped:
            return super()._next_claim()
        return min(super()._next_claim(), self._turns.next_offer)
