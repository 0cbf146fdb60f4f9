"""Decides when queues may be counted. No I/O; callers pass the times.

On a table, a count scans rows, and goes on in the server after a timeout. The time spent counting is therefore limited
for each queue, for each table and in total. The limits take hold gradually, because a count that has merely met a lock
says little about the next one.

After a count, a queue *rests* for 100 times as long as the count took, but at least for the interval, and for 16
intervals after a failure. The rest is cut to twice the previous count and rest together, or at first to two intervals.
Besides that, counting may take 5% of the time on one table, and 10% in total, once a reserve is used up.

For example, with an interval of 15 s, a queue whose counts take 1 s rests for 30 s, then 62 s, and from then on 100 s.
After one count of 0.01 s, it is back at 15 s. If a table with many queues is locked, three counts time out after 5 s
each. That is 5 s more than its reserve of 10 s, so the fourth starts 100 s after the first.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Hashable
from typing import Final

TIMEOUT: Final = 5.0
"""The seconds after which counting the messages of a queue is abandoned."""
_REST: Final = 100
"""A queue whose counts stay slow rests for this many times their duration."""
_MAX_BACKOFF: Final = 16
"""A queue whose counts keep failing rests for this many intervals."""


class _Budget:
    """Limits the counting of queues to a `share` of the elapsed time, which it may exceed by `reserve` seconds."""

    def __init__(self, *, share: float, reserve: float) -> None:
        self._share = share
        self._reserve = reserve
        self._within_share_at = -math.inf
        """The time at which the seconds spent on counting so far will no longer exceed the allowed share."""

    @property
    def available_at(self) -> float:
        return self._within_share_at - self._reserve / self._share

    def spend(self, start: float, seconds: float) -> None:
        self._within_share_at = max(self._within_share_at, start) + seconds / self._share


class CountPacer:
    """Spaces out one runtime's counts of its queues by their cost. A queue rests for at least `interval` seconds."""

    def __init__(self, interval: float) -> None:
        self._interval = interval
        self._periods: dict[Hashable, float] = {}
        """For each queue, the duration of its latest count plus that of the rest after it."""
        self._total = _Budget(share=0.1, reserve=3 * TIMEOUT)
        # This is less, so that a locked table cannot use up the total, however many queues it holds.
        self._tables = defaultdict[Hashable, _Budget](lambda: _Budget(share=0.05, reserve=2 * TIMEOUT))

    @property
    def earliest(self) -> float:
        """The time before which no count may start."""
        return self._total.available_at

    def earliest_for(self, table: Hashable) -> float:
        """Return the time before which no queue of this table may be counted."""
        return self._tables[table].available_at

    def counted(self, queue: Hashable, table: Hashable, start: float, end: float, *, failed: bool) -> float:
        """Note that a queue was counted from `start` to `end`, and return when its next count is due."""
        took = end - start
        self._total.spend(start, took)
        self._tables[table].spend(start, took)
        rest = max(self._interval, _REST * took)
        if failed:
            rest = max(rest, _MAX_BACKOFF * self._interval)
        rest = min(rest, 2 * self._periods.get(queue, self._interval))
        self._periods[queue] = took + rest
        return end + rest
