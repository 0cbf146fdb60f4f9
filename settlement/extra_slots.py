"""How many slots a job gets beyond its concurrency, so that quick handlers need not wait for the database.

The extra slots hold the jobs that are finished but not committed, and those that are claimed but not started. A crash
repeats the former and delays the latter, so there are only as many as the handlers fill in a few round trips.

Callers pass the measured times.
"""

import math
from typing import Final

MOST: Final = 63
"""The most extra slots. With one handler, a crash therefore repeats at most 64 jobs."""
MOST_BYTES: Final = 1536 * 2**10
"""The most bytes that the bodies in the extra slots may have together.

A worker's memory grows by about twice as much, because the driver and the decoder make copies.
"""
_SURPRISE: Final = 4
"""How many times its share of `MOST_BYTES` a body may have. Bodies that merely vary should not cost the slots."""
PATIENCE: Final = 0.1
"""The seconds between two looks for a job that is still waiting to start. So none waits for more than twice as long."""
WARM_UP: Final = 20
"""How many calls are made without extra slots at first, and after each reason to give them up."""
_TRIPS: Final = 4
"""For how many round trips the extra slots keep the handlers busy."""
_LONGEST_WORK: Final = PATIENCE / 2
_WORTH_TAKING: Final = 0.2
"""How long a round trip must be, as a share of a call, for extra slots to be worth their smaller batches."""
_WORTH_KEEPING: Final = 0.05
"""The same once there are extra slots. It is lower, because smaller batches have shorter round trips."""
_WEIGHT: Final = 0.2
"""The weight of the latest measurement in an average."""


def largest_body(extra: int) -> int | None:
    """Return the most bytes of a body that may be claimed while there are `extra` slots, or None for no limit.

    The number of slots follows from earlier bodies, so a run of large ones after small ones could otherwise fill all.
    """
    return _SURPRISE * MOST_BYTES // extra if extra else None


class ExtraSlots:
    """The number of extra slots of one link session, whose job has `concurrency` handlers.

    Attributes:
        count: The number of extra slots.
        work: The seconds of handlers' time that they stand for.
        reserve: How many waiting jobs keep the handlers busy during one settlement.
    """

    def __init__(self, concurrency: int) -> None:
        self.count = 0
        self.work = 0.0
        self.reserve = 0
        self._concurrency = concurrency
        self._call = 0.0
        self._trip = 0.0
        self._body = 1.0
        self._warming: float = WARM_UP

    def note_calls(self, count: int, seconds: float) -> None:
        """Note that `count` calls have ended, which took `seconds` together."""
        self._call += (seconds / count - self._call) * _WEIGHT
        self._warming -= count

    def note_trip(self, seconds: float) -> None:
        """Note how long a settlement has taken."""
        self._trip += (seconds - self._trip) * _WEIGHT

    def note_bodies(self, count: int, size: int) -> None:
        """Note that `count` bodies have arrived, with `size` bytes together. Large ones count at once."""
        mean = max(size / count, 1)
        self._body = max(mean, self._body + (mean - self._body) * _WEIGHT)

    def choose(self, *, has_backlog: bool) -> None:
        """Set the number of slots. It grows only while the queue has a backlog, and at most doubles each time."""
        call = max(self._call, 1e-6)
        is_worthwhile = self._trip >= call * (_WORTH_KEEPING if self.count else _WORTH_TAKING)
        if self._warming > 0 or call > _LONGEST_WORK or not is_worthwhile:
            self.count = 0
            return
        self.work = self._concurrency * min(_TRIPS * self._trip, _LONGEST_WORK)
        allowed = 2 * self.count + self._concurrency if has_backlog else self.count
        self.count = min(math.ceil(self.work / call), allowed, MOST, int(MOST_BYTES / self._body))
        self.reserve = min(math.ceil(self._concurrency * self._trip / call), self.count // 2)

    def rest(self) -> None:
        """Have no extra slots until the next backlog, so that a burst is shared with other workers."""
        self.count = 0

    def give_up(self, *, for_good: bool = False) -> None:
        """Have no extra slots for the next `WARM_UP` calls, or for the rest of the session."""
        self.count = 0
        self._warming = math.inf if for_good else max(self._warming, WARM_UP)
