"""Remember, between one link's claims, which keys of an ordered table are served next.

Only a key's first row, its *head*, may be claimed, and a key with many rows must not starve the others. So the heads
that queries have found wait here for their turns. `keyed_claims` runs the queries, and reports what has happened.
`fair_turns` adapts this to a fair table.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import islice
from typing import Any, Final, NamedTuple

from links.sql.leases.key_laps import KeyLaps
from links.sql.leases.store import HeadsClaimed
from links.sql.model.key_statements import KeyStatements, Rows
from links.sql.model.timing import TIMING

_REMEMBERED: Final = 1000
"""For how many claimed rows a link remembers the key, to look for its next row. A lap finds the other keys."""
_CHECKS_PER_REPORT: Final = 3
"""How often a key's first row that seems locked is checked again within `TIMING.stall_report`."""


class Head(NamedTuple):
    """The first row of a key, which is the only one of that key that may be claimed."""

    id: Any
    key: Any


class KeyTurns:
    """The keys that wait for their turns. It does no I/O, and is given times by `time.monotonic`.

    Its size does not depend on the number of keys. Heads can be left to lease during a lap, after its end, or while
    laps pause.
    """

    def __init__(self) -> None:
        self.laps: Final = KeyLaps()
        self._heads: dict[Any, Any] = {}
        """By id, the keys of the rows to claim next. Another consumer may have taken them since they were read."""
        self._keyless = False
        self._served: dict[Any, Any] = {}
        """By id, the keys of the rows that this link has claimed. They are looked up again while laps pause."""
        self._uncontended_until = -math.inf
        self._suspect: Head | None = None
        self._next_suspect_check = -math.inf

    # --- what to do next

    @property
    def has_heads(self) -> bool:
        """Whether any head that has been read is waiting for its turn."""
        return bool(self._heads)

    @property
    def has_keyless(self) -> bool:
        """Whether rows without a key are ready. Their turn follows those of the heads."""
        return self._keyless

    @property
    def is_idle(self) -> bool:
        """Whether every key that has been read has had its turn, and no lap through the keys is under way."""
        return not (self._heads or self._keyless or self.laps.is_under_way)

    def is_uncontended(self, now: float) -> bool:
        """Return whether a settlement may claim its key's next row, because no other key seems to need a turn."""
        return now < self._uncontended_until

    @property
    def suspect(self) -> Head | None:
        """A key's first row that a claim has missed, and that another transaction may have locked."""
        return self._suspect

    def suspect_to_check(self, now: float) -> Head | None:
        """Return `suspect` if it is time to check whether that row is locked."""
        return self._suspect if now >= self._next_suspect_check else None

    def may_skip_search(self, now: float) -> bool:
        """Return whether a claim would begin by leasing heads that have been read, so that a settlement can do that."""
        return self.has_heads and not self.laps.must_peek_first and self.suspect_to_check(now) is None

    def take_freed(self, in_flight: Callable[[Any], bool]) -> list[Any]:
        """Return and forget up to a page of the keys whose claimed rows are no longer in flight, the earliest first."""
        ended = [*islice((row_id for row_id in self._served if not in_flight(row_id)), KeyStatements.PAGE)]
        return [*dict.fromkeys(self._served.pop(row_id) for row_id in ended)]

    def offer(self, excludes: Callable[[Any], bool]) -> dict[Any, Any]:
        """Return up to a page of the rows to claim next, as keys by id. Excluded rows lose their turn."""
        heads = dict(islice(self._heads.items(), KeyStatements.PAGE))
        for row_id in [*filter(excludes, heads)]:
            del heads[row_id], self._heads[row_id]
        return heads

    # --- what a search has found

    def search_began(self) -> None:
        """Note that a claim is looking for keys, which may find some that need a turn."""
        self._uncontended_until = -math.inf

    def every_key_served(self, now: float) -> None:
        """Note that a claim has left no key waiting for its turn."""
        self._uncontended_until = now + TIMING.key_search

    def heads_found(self, found: Iterable[Sequence[Any]], excludes: Callable[[Any], bool]) -> int:
        """Queue the claimable heads among the (key, head id) rows that a query has found, and return their number."""
        heads = {row_id: key for key, row_id, *_ in found if row_id is not None and not excludes(row_id)}
        self._heads |= heads
        return len(heads)

    def page_read(self, page: Rows, after: Any, excludes: Callable[[Any], bool], started: float, now: float) -> None:
        """Continue the lap, or begin one, with a page of keys that was read between `started` and `now`.

        `after` is the key after which the next page begins, or None if this page ends the lap.
        """
        page = self.laps.page_arrived(page)
        waiting = len(page) - self.heads_found(page, excludes)
        if waiting:
            self.laps.keys_were_waiting(waiting, (now - started) * waiting / len(page))
        self.laps.page_ended(after, now)

    def keyless_checked(self, *, ready: bool) -> None:
        """Note whether a query has found a row without a key that can be claimed."""
        self._keyless = ready

    def suspect_check_began(self, now: float) -> None:
        """Note that a claim is checking `suspect`. Even if that fails, the next check waits."""
        self._next_suspect_check = now + TIMING.stall_report / _CHECKS_PER_REPORT

    def suspect_was_not_locked(self) -> None:
        """Note that no lock keeps `suspect` from being claimed."""
        self._suspect = None

    # --- whose turn has come

    def keyless_turn_began(self) -> None:
        """Note that a claim is leasing rows without a key. That ends their turn, even if it fails."""
        self._keyless = False

    def single_turn_began(self, row_id: Any) -> None:
        """Note that a claim is leasing one head by itself. That ends its key's turn, even if it fails."""
        self._heads.pop(row_id, None)

    def tried(self, heads: Mapping[Any, Any], claimed: HeadsClaimed) -> None:
        """End the turns of the keys whose heads a claim has tried, and note a head that seems to be locked."""
        for row_id in claimed.tried:
            self._heads.pop(row_id, None)
        won = {row.id for row in claimed.rows}
        self.served({row_id: heads[row_id] for row_id in claimed.tried if row_id in won})

        if self._suspect is not None and self._suspect.id in won:
            self._suspect = None
        if self._suspect is None:
            for row_id in claimed.guarded:
                if row_id not in won:
                    self._suspect = Head(row_id, heads[row_id])
                    break

    def turns_unused(self, keys: Mapping[Any, Any]) -> None:
        """Put keys first in line again, given by the ids of their heads, which were leased but got no slot."""
        self._heads = {**keys, **self._heads}

    def served(self, keys: Mapping[Any, Any]) -> None:
        """Remember the keys of claimed rows, by id."""
        self._served |= keys
        excess = max(len(self._served) - _REMEMBERED, 0)
        for row_id in [*islice(self._served, excess)]:
            del self._served[row_id]
