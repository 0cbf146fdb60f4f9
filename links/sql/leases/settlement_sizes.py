"""How many leased rows share a turn of a settlement. They are not renewed meanwhile, so it must be short."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import Final, TypeVar

from links.sql.model.timing import TIMING
from settlement.sql import Custom, MoveToTable, RecordFailure, SettlementAction

K = TypeVar("K")
IN_TRANSACTION: Final = (MoveToTable, Custom, RecordFailure)
"""The actions that take more than one statement."""
_FIRST: Final = 250
_MIN: Final = 100
"""A statement may be slow however few rows it has."""
_MAX: Final = 5000
"""A table that has been quick may become slow."""
_MAX_MOVED: Final = 1000


class SettlementSizes:
    """Keeps a size for each type of action, because a trigger can make a DELETE slow while an UPDATE is quick."""

    rows_per_move = 64
    """How many dead letters share a transaction. It follows how long they take, which triggers and payloads decide."""

    def __init__(self, lease: float) -> None:
        self._lease = lease
        self._sizes: dict[type[SettlementAction], int] = {}
        self._slow: set[type[SettlementAction]] = set()

    def size(self, kind: type[SettlementAction]) -> int:
        """Return how many actions of one type may share a turn."""
        return self.rows_per_move if issubclass(kind, IN_TRANSACTION) else self._sizes.get(kind, _FIRST)

    def turn(self, actions: Mapping[K, SettlementAction]) -> Mapping[K, SettlementAction]:
        """Return the first actions of each type that may share a turn."""
        if len(actions) <= min(self.rows_per_move, _MIN):
            return actions
        room = {kind: self.size(kind) for kind in {*map(type, actions.values())}}
        if len(actions) <= min(room.values()):
            return actions
        turn: dict[K, SettlementAction] = {}
        for key, action in actions.items():
            if room[type(action)]:
                room[type(action)] -= 1
                turn[key] = action
        return turn

    def fit(self, actions: Collection[SettlementAction]) -> bool:
        """Return whether all of these single-statement actions may share a round trip."""
        if len(actions) <= _MIN:
            return True
        return sum(rows / self.size(kind) for kind, rows in Counter(map(type, actions)).items()) <= 1

    def are_slow(self, actions: Iterable[SettlementAction]) -> bool:
        """Return whether such actions last took so long that rows claimed with them would have to be released."""
        return bool(self._slow) and not self._slow.isdisjoint(map(type, actions))

    def record(self, actions: Iterable[SettlementAction], seconds: float) -> None:
        """Adapt to the time that these took together, aiming at an eighth of the lease. Any type may have taken all.

        Of single-statement actions, pass only those that were applied: skipping a row is quick in any table.
        """
        kinds = [*map(type, actions)]
        for kind in {*kinds}:
            fitting = int(min(kinds.count(kind) * self._lease / 8 / max(seconds, 1e-6), _MAX))
            if seconds > self._lease / 4:
                self._slow.add(kind)
                self._sizes[kind] = max(fitting, _MIN)
            else:
                self._slow.discard(kind)
                self._sizes[kind] = max(fitting, self._sizes.get(kind, _FIRST))

    def record_move(self, actions: Collection[SettlementAction], seconds: float) -> None:
        """Like `record`, for dead letters that took a transaction of their own."""
        self.record(actions, seconds)
        if seconds > 2 * TIMING.settlement_slice:
            self.rows_per_move = max(min(self.rows_per_move, len(actions)) // 2, 1)
        elif seconds < TIMING.settlement_slice / 4 and len(actions) >= self.rows_per_move:
            self.rows_per_move = min(4 * self.rows_per_move, _MAX_MOVED)
