"""Decide how long an outbox record waits between republishes. No I/O; callers pass the current time."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from operator import itemgetter


class RepublishBackoff:
    """Makes a record wait for as long as it has already been republished, which doubles the wait each time.

    Ids ascend, so one entry serves a whole range of records.

    Args:
        shortest: The wait that applies anyway, in seconds.
        longest: The limit of the wait.
    """

    def __init__(self, shortest: float, longest: float) -> None:
        self._shortest = shortest
        self._longest = longest
        self._ranges: list[tuple[int, float]] = []
        """The last id of each range, and when its records were first republished."""

    def delays(self, ids: Sequence[int], now: float) -> dict[float, list[int]]:
        """Note that records were republished, and group them by the seconds to wait beyond `shortest`."""
        ranges = self._ranges
        groups = dict[float, list[int]]()
        at_limit = bisect_left(ranges, now - self._longest, key=itemgetter(1))
        del ranges[: max(at_limit - 1, 0)]  # they all wait equally long, so the last stands for the others
        if ids and (not ranges or max(ids) > ranges[-1][0]):
            ranges.append((max(ids), now))
        for record_id in ids:
            _, since = ranges[bisect_left(ranges, record_id, key=itemgetter(0))]
            groups.setdefault(max(min(now - since, self._longest) - self._shortest, 0.0), []).append(record_id)
        return groups
