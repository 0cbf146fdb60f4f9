"""Keep the line of an ordered table's keys, as `key_turns` describes.

Only a key's first row, its *head*, may be claimed. So the line holds the heads that queries have found.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import islice
from typing import Any, Final, NamedTuple

from links.sql.leases.key_turns import KeyTurns
from links.sql.leases.store import HeadsClaimed
from links.sql.model.key_statements import KeyStatements
from links.sql.model.timing import TIMING

_CHECKS_PER_REPORT: Final = 3
"""How often a key's first row that seems locked is checked again within `TIMING.stall_report`."""


class Head(NamedTuple):
    """The first row of a key, which is the only one of that key that may be claimed."""

    id: Any
    key: Any


class OrderedTurns(KeyTurns):
    """The heads of an ordered table that wait for their turns."""

    def __init__(self) -> None:
        super().__init__()
        self._heads: dict[Any, Any] = {}
        """By id, the keys of the rows to claim next. Another consumer may have taken them since they were read."""
        self._uncontended_until = -math.inf
        self._suspect: Head | None = None
        self._next_suspect_check = -math.inf

    # --- what to do next

    @property
    def in_line(self) -> int:
        return len(self._heads)

    @property
    def may_merge_poll(self) -> bool:
        # Only a claim of its own learns that a head is no longer locked.
        return super().may_merge_poll and self._suspect is None

    def is_uncontended(self, now: float) -> bool:
        return now < self._uncontended_until

    @property
    def suspect(self) -> Head | None:
        """A key's first row that a claim has missed, and that another transaction may have locked."""
        return self._suspect

    def suspect_to_check(self, now: float) -> Head | None:
        """Return `suspect` if it is time to check whether that row is locked."""
        return self._suspect if now >= self._next_suspect_check else None

    def may_skip_search(self, now: float) -> bool:
        return super().may_skip_search(now) and self.suspect_to_check(now) is None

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
        heads = {row_id: key for key, row_id, *_ in found if row_id is not None and not excludes(row_id)}
        self._heads |= heads
        return len(heads)

    def suspect_check_began(self, now: float) -> None:
        """Note that a claim is checking `suspect`. Even if that fails, the next check waits."""
        self._next_suspect_check = now + TIMING.stall_report / _CHECKS_PER_REPORT

    def suspect_was_not_locked(self) -> None:
        """Note that no lock keeps `suspect` from being claimed."""
        self._suspect = None

    # --- whose turn has come

    def single_turn_began(self, row_id: Any) -> None:
        """Note that a claim is leasing one head by itself. That ends its key's turn, even if it fails."""
        self._heads.pop(row_id, None)

    def tried(self, heads: Mapping[Any, Any], claimed: HeadsClaimed) -> None:
        """End the turns of the keys whose heads a claim has tried, and note a head that seems to be locked."""
        for row_id in claimed.tried:
            self._heads.pop(row_id, None)

        won = {row.id for row in claimed.rows}
        if self._suspect is not None and self._suspect.id in won:
            self._suspect = None
        if self._suspect is None:
            for row_id in claimed.guarded:
                if row_id not in won:
                    self._suspect = Head(row_id, heads[row_id])
                    break

    def turns_unused(self, keys: Mapping[Any, Any]) -> None:
        self._heads = {**keys, **self._heads}
