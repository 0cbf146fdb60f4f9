"""Decide which waiting jobs an executor runs next on a server. No I/O; callers pass the current time.

One batch runs at a time, which lets jobs collect and share round trips. A job gets another connection only if it
would otherwise wait too long: it has already waited for `PATIENCE`, or every running batch has taken that long.

Tables that are locked could occupy all connections. So once `CROWDED` batches are running, a further one first checks
that its table is not locked. If it is, its jobs wait in the queue instead of on the server.
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Sequence
from typing import Final, Protocol, TypeVar

from links.sql.model.operation import Lane
from links.sql.model.timing import TIMING

MAX_BATCHES: Final = 6
CROWDED: Final = 4
PATIENCE: Final = 3
"""It is counted in ticks of a task, so that a blocked event loop does not look like a slow server."""
_MAX_MERGED: Final = 200
_LOCK_CHECKS_APART: Final = 10
"""The fewest ticks between two checks of a locked table. With more tables than that, there is one check per tick."""


class Waiting(Protocol):
    """A job that has not started, and its age."""

    lane: Lane
    ticks: int


class Running(Waiting, Protocol):
    """A batch, with the lane of its first job. It is `stalled` if it is known or expected to take long."""

    stalled: bool


W = TypeVar("W", bound=Waiting)


class SlowTables:
    """What recent batches have shown about their tables."""

    def __init__(self) -> None:
        self._stalled_at: dict[str | None, float] = {}
        self._quick_again: dict[str | None, set[Hashable]] = {}
        """For each table, the merge keys of the batches that were quick just after its latest stall."""
        self.locked: dict[str | None, int] = {}
        """For each table that was found locked, the ticks until it is checked again."""

    def stalled(self, table: str | None, now: float) -> None:
        """Note that a batch has ended after more than `PATIENCE`."""
        self._stalled_at[table] = now
        self._quick_again[table] = set()

    def was_quick(self, lane: Lane, now: float) -> None:
        """Note that a batch has ended within `PATIENCE`."""
        if self.seems_slow(lane, now):
            self._quick_again[lane.table].add(lane.merge_key)

    def seems_slow(self, lane: Lane, now: float) -> bool:
        """Return whether a job's table has just been stalled, and no job of its kind has been quick since."""
        return self.since_stall(lane.table, now) <= TIMING.tick and lane.merge_key not in self._quick_again[lane.table]

    def found_locked(self, table: str | None, now: float) -> None:
        """Note that a batch did not begin, because its table is locked."""
        self.stalled(table, now)
        self.locked[table] = max(_LOCK_CHECKS_APART, len(self.locked))

    def tick(self) -> None:
        """Let one tick pass."""
        self.locked = {table: ticks - 1 for table, ticks in self.locked.items() if ticks > 1}

    def since_stall(self, table: str | None, now: float) -> float:
        """Return the seconds since a table was last stalled."""
        return now - self._stalled_at.get(table, -math.inf)

    def expects_stall(self, table: str | None, now: float) -> bool:
        """Return whether a table was stalled so recently that it probably still is."""
        return self.since_stall(table, now) < TIMING.spare_connection


def _waits_its_turn(lane: Lane, running: Sequence[Running]) -> bool:
    return lane.row is not None and any(batch.lane.row == lane.row for batch in running)


def may_start(job: Waiting, pending: Sequence[Waiting], running: Sequence[Running], slow: SlowTables) -> bool:
    """Return whether one of the pending jobs may start beside the running batches."""
    if not running:
        return True
    lane = job.lane
    if len(running) >= MAX_BATCHES or (len(running) >= CROWDED and lane.table in slow.locked):
        return False
    if _waits_its_turn(lane, running):
        return False
    # Only the first in line may overlap, or the others might never find both connections free.
    if lane.overlaps and job is pending[0] and [each.lane.overlaps for each in running] == [True]:
        return True
    if job.ticks < PATIENCE and not all(batch.stalled for batch in running):
        return False
    # Two that overlap count as one, so that the table's leases can still be renewed.
    overlapping = [batch.lane.overlaps for batch in running if batch.lane.table == lane.table]
    return overlapping.count(False) + any(overlapping) < lane.share


def next_job(pending: Sequence[Waiting], running: Sequence[Running], slow: SlowTables) -> int | None:
    """Return the index of the first job that may start, if any."""
    in_a_hurry = all(batch.stalled for batch in running)
    refused: set[tuple[str | None, int]] = set()
    for index, job in enumerate(pending):
        if (kind := (job.lane.table, job.lane.share)) not in refused and not _waits_its_turn(job.lane, running):
            if may_start(job, pending, running, slow):
                return index
            refused.add(kind)
        if job.ticks < PATIENCE and not in_a_hurry:  # nor have those behind it waited for long
            break
    return None


def batch_from(index: int, pending: Sequence[W], running: Sequence[Running], slow: SlowTables, now: float) -> list[W]:
    """Return a job and the later ones that merge with it. Slow ones stay apart, since together they could time out."""
    jobs, lane = [pending[index]], pending[index].lane
    table, key = lane.table, lane.merge_key
    if key is None or slow.seems_slow(lane, now):
        return jobs
    # A batch that is merely running is no sign of a slow table: under a backlog, there always is one.
    if any(batch.lane.merge_key == key and batch.ticks >= PATIENCE for batch in running):
        return jobs
    stalled = {batch.lane.table for batch in running if batch.ticks >= PATIENCE}

    def may_stall(table: str | None) -> bool:
        return table in stalled or slow.expects_stall(table, now)

    for job in pending[index + 1 :]:
        other = job.lane
        if other.merge_key == key:
            alike = other.table == table or not (may_stall(table) or may_stall(other.table))
            if alike and not _waits_its_turn(other, running):
                jobs.append(job)
        elif lane.ordered and other.table == table:
            break
        if len(jobs) == _MAX_MERGED:
            break
    return jobs
