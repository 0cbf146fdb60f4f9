"""Keep the line of a fair table's keys, as `key_turns` describes.

A claim takes rows by key, so the line holds only the keys. Besides a search, two things can put a key in line:

* For a short while after a search has seen every key with work, a key whose row is being settled goes to the back of
  the line. A few busy keys then need no search for each row.
* A key that waits for its limit's next time is looked up when that has come, even while laps pause.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import islice
from operator import itemgetter
from typing import Any, Final

from links.sql.leases.key_turns import KeyTurns
from links.sql.model.key_statements import KeyStatements

_WITHOUT_SEARCH: Final = 0.25
"""For how many seconds after a search keys get further turns without another. A new key may wait this much longer."""
_NEXT_TIMES: Final = 1000
"""How many of the earliest next times a link remembers. A lap finds the keys of the others."""
_BETWEEN_CLEAN_UPS: Final = 10.0
"""The seconds between two looks for stored next times that have long passed."""


class FairTurns(KeyTurns):
    """The keys of a fair table that wait for their turns."""

    def __init__(self) -> None:
        super().__init__()
        self._line: dict[Any, None] = {}
        self._repeats_until = -math.inf
        self._next_times: dict[Any, float] = {}
        """By key, when it is expected to be allowed a row again."""
        self._times_come: dict[Any, None] = {}
        """The keys whose next times have come, and that have been neither served nor looked up since."""
        self._next_clean_up = -math.inf

    # --- what to do next

    @property
    def in_line(self) -> int:
        return len(self._line)

    def is_uncontended(self, now: float) -> bool:
        return now < self._repeats_until and not self.has_keyless and not self.laps.is_under_way

    def offer(self) -> list[Any]:
        """Return up to a page of the keys whose turn is next."""
        return [*islice(self._line, KeyStatements.PAGE)]

    def take_freed(self, excludes: Callable[[Any], bool]) -> list[Any]:
        come = [*islice(self._times_come, KeyStatements.PAGE)]
        for key in come:
            del self._times_come[key]
        return [*dict.fromkeys((*come, *super().take_freed(excludes)))]

    @property
    def first_next_time(self) -> float | None:
        """The earliest time at which a waiting key is expected to be allowed a row, or None if none is known."""
        return min(self._next_times.values(), default=None)

    def needs_clean_up(self, now: float) -> bool:
        """Return whether it is time to delete the stored next times that have long passed."""
        return now >= self._next_clean_up

    # --- what has happened

    def heads_found(self, found: Iterable[Sequence[Any]], excludes: Callable[[Any], bool]) -> int:
        keys = {row[0]: None for row in found if row[1] is not None}
        self._line |= keys
        return len(keys)

    def every_key_seen(self, now: float) -> None:
        """Note that a search has just put every key with work in line, as far as it can know them."""
        self._repeats_until = now + _WITHOUT_SEARCH

    def settling(self, ids: Iterable[Any], now: float) -> None:
        """Put the keys of rows that are being settled at the back of the line, if no search is due."""
        if not self.is_uncontended(now):
            return
        for row_id in ids:
            key, _ = self._served.get(row_id, (None, None))
            if key is not None and self._next_times.get(key, now) <= now:
                self._line.setdefault(key)

    def turns_ended(self, keys: Iterable[Any]) -> None:
        """Take keys out of the line, because a claim has tried them."""
        for key in keys:
            self._line.pop(key, None)
            self._times_come.pop(key, None)

    def turns_unused(self, keys: Mapping[Any, Any]) -> None:
        self._line = dict.fromkeys(keys.values()) | self._line

    def expect(self, key: Any, when: float) -> None:
        """Note that a key may be allowed a row at a later time. Of two such times, the earlier counts."""
        self._next_times[key] = min(when, self._next_times.get(key, math.inf))
        if len(self._next_times) > 2 * _NEXT_TIMES:
            self._next_times = dict(heapq.nsmallest(_NEXT_TIMES, self._next_times.items(), key=itemgetter(1)))

    def time_passed(self, now: float) -> None:
        """Stop waiting for the next times that have come. The next search has to look at their keys."""
        for key in [key for key, when in self._next_times.items() if when <= now]:
            del self._next_times[key]
            self._times_come[key] = None
        for key in [*islice(self._times_come, max(len(self._times_come) - _NEXT_TIMES, 0))]:
            del self._times_come[key]

    def clean_up_ended(self, now: float, *, more: bool) -> None:
        """Note that a claim has tried to delete stored next times, and whether it has left `more` to delete."""
        self._next_clean_up = now if more else now + _BETWEEN_CLEAN_UPS
