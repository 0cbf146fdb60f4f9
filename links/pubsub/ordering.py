"""Ordering keys: which message may be handed over, so that each key has one handler at a time. Pure.

The service sends the messages of a key in order, and after a nack, or a lease that ended, that one and all later ones
again (https://cloud.google.com/pubsub/docs/ordering). Until then the later ones wait here, under their leases. A key
never stops for good: where the one that is awaited does not come, it goes on without.
"""
# DESIGN 6; P-5.5

from __future__ import annotations

import heapq
from collections import OrderedDict, deque
from typing import Final, Generic, TypeVar

import attrs

__all__ = ["ORDER_WAIT", "Lanes"]

T = TypeVar("T")

ORDER_WAIT: Final = 60.0
"""Seconds in which a message that is to come again comes, where no policy of the subscription delays it."""


@attrs.frozen
class _Awaited:
    """In the place of a message that is to come again; `until`: then the key goes on without."""

    until: float


@attrs.define(eq=False)
class _Lane(Generic[T]):
    """One key's."""

    waiting: OrderedDict[str, T | _Awaited] = attrs.Factory(OrderedDict[str, "T | _Awaited"])
    """By the message's id, in the order in which they are to be handed over."""
    in_hand: str | None = None

    @property
    def ready(self) -> bool:
        return (
            self.in_hand is None and bool(self.waiting) and not isinstance(next(iter(self.waiting.values())), _Awaited)
        )


class Lanes(Generic[T]):
    """What waits for its turn, by ordering key; `message`: its id.

    Times are seconds, of any clock that does not step. `wait`: for which the later messages of a key wait for one that
    is to come again.
    """

    def __init__(self, wait: float = ORDER_WAIT) -> None:
        self.wait = wait
        self._lanes: dict[str, _Lane[T]] = {}
        self._ready = deque[str]()
        """Keys that may be ready, in the order in which they became so."""
        self._awaiting: list[tuple[float, str]] = []
        """A heap: when to go on without one that is awaited; some have come."""
        self._size = 0

    def __len__(self) -> int:
        """How many wait."""
        return self._size

    def arrived(self, key: str, message: str, item: T) -> T | None:
        """A message was received; gives the copy of the same message that waited, whose place it takes."""
        lane = self._lanes.setdefault(key, _Lane())
        before = self._put(lane, message, item)
        if message == lane.in_hand:  # its lease was lost: it comes before all that were behind it
            lane.waiting.move_to_end(message, last=False)
        self._look(key, lane)
        return before

    def take(self, room: int, now: float) -> list[T]:
        """Up to `room` messages of as many keys, which are in hand now."""
        while self._awaiting and self._awaiting[0][0] <= now:
            self._go_on(heapq.heappop(self._awaiting)[1], now)
        taken: list[T] = []
        while self._ready and len(taken) < room:
            lane = self._lanes.get(self._ready.popleft())
            if lane is not None and lane.ready:
                lane.in_hand, item = lane.waiting.popitem(last=False)
                assert not isinstance(item, _Awaited), "the lane is ready"  # noqa: S101 -- an invariant of ours
                self._size -= 1
                taken.append(item)
        return taken

    def ended(self, key: str, message: str, now: float, *, again: bool) -> None:
        """A message that was in hand is no more; `again`: it comes once more, and the later ones wait for it."""
        lane = self._lanes.get(key)
        if lane is None or lane.in_hand != message:
            return
        lane.in_hand = None
        if again and message not in lane.waiting:
            self._await(key, lane, message, now)
            lane.waiting.move_to_end(message, last=False)
        self._look(key, lane)

    def lost(self, key: str, message: str, now: float) -> T | None:
        """The lease of one that waits was lost: its place stays, for it comes again. None: it did not wait."""
        lane = self._lanes.get(key)
        item = lane.waiting.get(message) if lane is not None else None
        if lane is None or item is None or isinstance(item, _Awaited):
            return None
        self._await(key, lane, message, now)
        return item

    def waiting(self) -> list[T]:
        """All that wait, key by key, each key's in its order."""
        lanes = self._lanes.values()
        return [item for lane in lanes for item in lane.waiting.values() if not isinstance(item, _Awaited)]

    def behind(self) -> list[T]:
        """Those that wait for one that is to come again."""
        if not self._awaiting:
            return []
        lanes = [lane for lane in self._lanes.values() if lane.in_hand is None and not lane.ready]
        return [item for lane in lanes for item in lane.waiting.values() if not isinstance(item, _Awaited)]

    def wakes(self) -> float | None:
        """When `take` should be called again at the latest, though nothing has arrived or ended; None: never."""
        return self._awaiting[0][0] if self._awaiting else None

    def _await(self, key: str, lane: _Lane[T], message: str, now: float) -> None:
        self._put(lane, message, _Awaited(now + self.wait))
        heapq.heappush(self._awaiting, (now + self.wait, key))

    def _put(self, lane: _Lane[T], message: str, item: T | _Awaited) -> T | None:
        """At its own place, else behind all; what was there."""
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
