"""Queue messages by ordering key, so that each key has at most one message in flight. No I/O.

Pub/Sub sends a key's messages in order. After a nack or an expired lease, it redelivers that message and all later ones
(https://cloud.google.com/pubsub/docs/ordering). The later messages stay queued and leased until then. If the redelivery
does not arrive in time, the key continues without it, so a key is never blocked permanently.
"""

from __future__ import annotations

import heapq
from collections import OrderedDict, deque
from typing import Final, Generic, TypeVar

import attrs

__all__ = ["ORDER_WAIT", "Lanes"]

T = TypeVar("T")

ORDER_WAIT: Final = 60.0
"""Seconds to wait for a redelivery, in addition to the subscription's retry backoff."""


@attrs.frozen
class _Awaited:
    """Reserves the queue position of an expected redelivery until `deadline`."""

    until: float


@attrs.define(eq=False)
class _Lane(Generic[T]):
    """The messages of one ordering key."""

    waiting: OrderedDict[str, T | _Awaited] = attrs.Factory(OrderedDict[str, "T | _Awaited"])
    """Keyed by message ID, in delivery order."""
    in_hand: str | None = None

    @property
    def ready(self) -> bool:
        return (
            self.in_hand is None and bool(self.waiting) and not isinstance(next(iter(self.waiting.values())), _Awaited)
        )


class Lanes(Generic[T]):
    """One queue per ordering key.

    Times are seconds on any monotonic clock. `wait` is how long a key waits for an expected redelivery.
    """

    def __init__(self, wait: float = ORDER_WAIT) -> None:
        self.wait = wait
        self._lanes: dict[str, _Lane[T]] = {}
        self._ready = deque[str]()
        """Keys that may have a message ready, oldest first."""
        self._awaiting: list[tuple[float, str]] = []
        """A heap of placeholder deadlines and their keys. Entries remain after the redelivery arrives."""
        self._size = 0

    def __len__(self) -> int:
        """Return the number of queued messages."""
        return self._size

    def arrived(self, key: str, message: str, item: T) -> T | None:
        """Queue a message. If an earlier delivery of it is queued, replace and return that delivery."""
        lane = self._lanes.setdefault(key, _Lane())
        before = self._put(lane, message, item)
        if message == lane.in_hand:  # redelivered after a lost lease, so it precedes the queued messages
            lane.waiting.move_to_end(message, last=False)
        self._look(key, lane)
        return before

    def take(self, room: int, now: float) -> list[T]:
        """Return up to `limit` messages, at most one per key, and mark them in flight."""
        while self._awaiting and self._awaiting[0][0] <= now:
            self._go_on(heapq.heappop(self._awaiting)[1], now)
        taken: list[T] = []
        while self._ready and len(taken) < room:
            lane = self._lanes.get(self._ready.popleft())
            if lane is not None and lane.ready:
                lane.in_hand, item = lane.waiting.popitem(last=False)
                assert not isinstance(item, _Awaited), "the queue is ready"  # noqa: S101 -- internal invariant
                self._size -= 1
                taken.append(item)
        return taken

    def ended(self, key: str, message: str, now: float, *, again: bool) -> None:
        """Release the key of an in-flight message. With `expect_redelivery`, the key waits for that message."""
        lane = self._lanes.get(key)
        if lane is None or lane.in_hand != message:
            return
        lane.in_hand = None
        if again and message not in lane.waiting:
            self._await(key, lane, message, now)
            lane.waiting.move_to_end(message, last=False)
        self._look(key, lane)

    def lost(self, key: str, message: str, now: float) -> T | None:
        """Replace a message whose lease was lost with a placeholder. Return it, or None if it was not queued."""
        lane = self._lanes.get(key)
        item = lane.waiting.get(message) if lane is not None else None
        if lane is None or item is None or isinstance(item, _Awaited):
            return None
        self._await(key, lane, message, now)
        return item

    def waiting(self) -> list[T]:
        """Return all queued messages, grouped by key and in order."""
        lanes = self._lanes.values()
        return [item for lane in lanes for item in lane.waiting.values() if not isinstance(item, _Awaited)]

    def behind(self) -> list[T]:
        """Return the queued messages whose key is waiting for a redelivery."""
        if not self._awaiting:
            return []
        lanes = [lane for lane in self._lanes.values() if lane.in_hand is None and not lane.ready]
        return [item for lane in lanes for item in lane.waiting.values() if not isinstance(item, _Awaited)]

    def wakes(self) -> float | None:
        """Return the earliest placeholder deadline, at which `take` must be called again, or None."""
        return self._awaiting[0][0] if self._awaiting else None

    def _await(self, key: str, lane: _Lane[T], message: str, now: float) -> None:
        self._put(lane, message, _Awaited(now + self.wait))
        heapq.heappush(self._awaiting, (now + self.wait, key))

    def _put(self, lane: _Lane[T], message: str, item: T | _Awaited) -> T | None:
        """Replace the message's entry or append a new one. Return the replaced message, if any."""
        before = lane.waiting.get(message)
        lane.waiting[message] = item
        self._size += (not isinstance(item, _Awaited)) - (before is not None and not isinstance(before, _Awaited))
        return None if isinstance(before, _Awaited) else before

    def _go_on(self, key: str, now: float) -> None:
        lane = self._lanes.get(key)
        if lane is None:
            return
        for each in [
            message for message, item in lane.waiting.items() if isinstance(item, _Awaited) and item.until <= now
        ]:
            del lane.waiting[each]
        self._look(key, lane)

    def _look(self, key: str, lane: _Lane[T]) -> None:
        if lane.ready:
            self._ready.append(key)
        elif not lane.waiting and lane.in_hand is None:
            del self._lanes[key]
