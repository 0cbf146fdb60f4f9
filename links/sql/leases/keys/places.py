"""Let the jobs that share a limit take turns at each key. This does no I/O, and is given times by `time.monotonic`.

The worker that frees a slot learns of it first, and would always take it again. So a job that has room for a message,
and finds its key held back by the rate or by another job, stores a *place* in that key's line. No job starts a message
while another has an earlier place, and a job that starts one gives up its own.

A job's workers may stop, pause or become busy while it has a place. If it leaves its turn unused for a short while, the
next job deletes that place. Places decide only the order. The limit is exact without them.
"""

import math
from collections.abc import Container, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from links.sql.model.key_limit_statements import Place
from settlement.key_limits import KeyUse, allowance
from settlement.limits import Limit

_SHORTEST_PAUSE: Final = 1 / 64
_LONGEST_PAUSE: Final = 1 / 4
"""The most seconds between two looks at a key for which a job has a place. Not every database announces a free slot."""
_PATIENCE: Final = 3 * _LONGEST_PAUSE
"""The seconds for several looks at a key. After that, an unused turn is given up, and a lost race is forgotten."""
_REMEMBERED: Final = 1000


class Review(NamedTuple):
    """What a job does about some keys for which it has a message.

    Attributes:
        allowed: The keys whose messages may start.
        joining: The keys for which it stores a place.
        abandoned: The places of other jobs that it deletes, by key.
        again_at: When it looks at each key again, unless the key waits for its next time.
    """

    allowed: set[Any]
    joining: list[Any]
    abandoned: dict[Any, Place]
    again_at: dict[Any, float]


class Places:
    """What one link remembers about the lines of its keys."""

    def __init__(self) -> None:
        self._first: dict[Any, None] = {}
        """The keys that are allowed a message because this job's place is the first."""
        self._yielding: dict[Any, tuple[tuple[str, float], float]] = {}
        """By key, which place of another job this link has seen with a turn to use, and since when."""
        self._missing: dict[Any, tuple[float, float]] = {}
        """By key, the first and the latest time in a row that a claim got no message although its search allowed it."""

    def review(
        self, limit: Limit, uses: Mapping[Any, KeyUse], lines: Mapping[Any, Sequence[Place]], now: float, late: float
    ) -> Review:
        """Decide about some keys, given their places in order. A job looks at a key `late` seconds after its time."""
        review = Review(set(), [], {}, {})
        for key, use in uses.items():
            line = lines.get(key, ())
            own = next((place for place in line if place.is_own), None)
            has_room = any(allowance(limit, use, 1))
            if has_room and line and not line[0].is_own:
                if self._yielded_for(key, line[0], now) > _PATIENCE + late:
                    review.abandoned[key] = line[0]
            else:
                self._yielding.pop(key, None)
                if has_room:
                    review.allowed.add(key)
                    if own is not None:
                        self._first[key] = None
                    continue
                if not (line or use.elsewhere or use.wait):  # This job holds all the slots, and no other wants one.
                    continue

            if own is None:
                review.joining.append(key)
            if not use.wait:
                review.again_at[key] = _next_look(0.0 if own is None or key in review.abandoned else own.age, now)
        _forget_oldest(self._first)
        _forget_oldest(self._yielding)
        return review

    def _yielded_for(self, key: Any, first: Place, now: float) -> float:
        """Return for how many seconds this link has seen a place with a turn to use."""
        place = first.table, first.since
        seen, since = self._yielding.get(key, (place, now))
        if seen != place:
            since = now
        self._yielding[key] = place, since
        return now - since

    def missed(self, allowed: Iterable[Any], served: Container[Any], now: float) -> dict[Any, float]:
        """Return when to look again at each key that a search has allowed, but that its claim has not `served`.

        Another job may have come between the two. This one then has no place yet, and would wait for its next poll.
        The pauses grow while a key keeps being missed, as when another transaction has locked its rows.
        """
        again_at: dict[Any, float] = {}
        for key in allowed:
            if key in served:
                self._missing.pop(key, None)
                continue
            first, latest = self._missing.get(key, (now, now))
            if now - latest > _PATIENCE:  # The look that followed found nothing to claim, so this is a new race.
                first = now
            self._missing[key] = first, now
            again_at[key] = _next_look(now - first, now)
        _forget_oldest(self._missing)
        return again_at

    def used(self, started: Iterable[Any]) -> list[Any]:
        """Return and forget those keys of some claimed rows for which this job has a place to give up."""
        keys = [key for key in dict.fromkeys(started) if key in self._first]
        for key in keys:
            del self._first[key]
        return keys


def _forget_oldest(remembered: dict[Any, Any]) -> None:
    while len(remembered) > _REMEMBERED:
        del remembered[next(iter(remembered))]


def _next_look(waited: float, now: float) -> float:
    """Return when to look at a key again. The times are multiples of a power of two, so that keys share their polls."""
    pause = 2.0 ** math.floor(math.log2(min(max(waited / 4, _SHORTEST_PAUSE), _LONGEST_PAUSE)))
    return (math.floor(now / pause) + 1) * pause
