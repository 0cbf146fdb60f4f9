"""When a queue is worth a look: at once after a wake or a full claim, at a known due time, or at the next poll."""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable, Hashable
from typing import TypeAlias

import trio

from settlement.sql import Custom, Delay, MoveToGroup, MoveToTable, PutBack, Verb

__all__ = ["Tell", "Wakes", "wake_for"]

Tell: TypeAlias = Callable[[str, str | None], None]
"""Wake the queue of this table, and of this group where it is not None."""

_MOST_TIMES = 10_000
"""How many due times are remembered; the poll finds what was due at others."""
_ROUNDING = 1.0
"""Seconds by which a stored due time may differ from ours: a column of whole seconds rounds up."""
_HANDOVER_POLLS = 2.5
_MAX_HANDOVER = 5.0
"""A handover lasts this many poll intervals, and at most this many seconds."""


class Wakes:
    """One queue's reasons to look, on trio's clock. `poll`: seconds between two looks without a reason.

    `before`: those of the link before this one: what that has delayed is due all the same.

    `handover`: skip a row that this process delayed for a short while after it is due, so that other processes can
    claim it first. Otherwise a process that cannot handle the row would win it every time: no other knows its due time.
    """

    def __init__(self, poll: float, before: Wakes | None = None, *, handover: bool = False) -> None:
        self._poll = poll
        self._handover = min(_HANDOVER_POLLS * poll, _MAX_HANDOVER) if handover else 0.0
        self._handovers: dict[Hashable, float] = {}
        """The due time of each row that is to be left to others."""
        self._due = trio.Event()
        self._due.set()
        self._times: list[float] = [] if before is None else before._times  # noqa: SLF001 -- ours
        self._waiting: trio.CancelScope | None = None

    def wake(self) -> None:
        """There may be something now."""
        self._due.set()

    def wake_at(self, moment: float) -> None:
        """There will be something at that time."""
        if len(self._times) < _MOST_TIMES:
            heapq.heappush(self._times, moment)
            if self._waiting is not None:
                self._waiting.deadline = min(self._waiting.deadline, moment)

    def delayed(self, row: Hashable, seconds: float) -> None:
        """Schedule a poll for the row with this id, which this process has just delayed."""
        due = trio.current_time() + seconds
        if self._handover and len(self._handovers) < _MOST_TIMES:
            self._handovers[row] = due
        self.wake_at(due + self._handover)
        self.wake_at(due + self._handover + _ROUNDING)

    def left_to_others(self) -> list[Hashable]:
        """Return the ids of the rows that a claim must skip now because of `handover`."""
        if not self._handovers:
            return []
        now = trio.current_time()
        self._handovers = {row: due for row, due in self._handovers.items() if now < due + self._handover}
        return [row for row, due in self._handovers.items() if due - _ROUNDING <= now]

    def rouse(self) -> None:
        """Whoever waits shall look around: no reason to look into the queue."""
        if self._waiting is not None:
            self._waiting.cancel()

    def look(self) -> None:
        """Somebody looks now: what is woken from here on is another reason."""
        if self._due.is_set():
            self._due = trio.Event()
        now = trio.current_time()
        while self._times and self._times[0] <= now:
            heapq.heappop(self._times)

    async def until_due(self) -> None:
        """Wait for a reason, the next poll, or to be roused. Does not yield where there is a reason already.

        Cancellation: nothing was done.
        """
        if self._due.is_set():
            return
        deadline = trio.current_time() + self._poll * random.uniform(0.8, 1.2)  # noqa: S311 -- spread, not secrecy
        if self._times:
            deadline = min(deadline, self._times[0])
        with trio.CancelScope(deadline=deadline) as scope:
            self._waiting = scope
            try:
                await self._due.wait()
            finally:
                self._waiting = None


def wake_for(verb: Verb, row: Hashable, table: str, wakes: Wakes, tell: Tell) -> None:
    """What this verb, said of a row of `table`, is a reason for: a look at this queue, or at another one."""
    match verb:
        case Delay(seconds) | Custom(delay=float(seconds)):
            wakes.delayed(row, seconds)
        case PutBack() | Custom(event="retry"):
            wakes.wake()
        case MoveToGroup(group) | Custom(event="dead_letter", group=str(group)):
            tell(table, group)
        case MoveToTable(other):
            tell(other, None)
        case _:
            pass
