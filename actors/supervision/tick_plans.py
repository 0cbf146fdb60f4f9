"""Decides which ticks of a schedule to publish and to cancel. No I/O; callers pass the times and what the queue holds.

Processes share nothing but the ticks' unique keys. A *rival* is a future tick of the same name at another time, which
another definition of the schedule has published. Whether that definition still runs anywhere is not stored, so:

* A process that finds a rival when it starts is the newer one. It *leads*: it cancels rivals as soon as it sees them.
* Any other process gives way. After `_GIVE_WAY` it offers its own tick again, which a leader would cancel. If the
  tick stays for as long again, no leader is left, as after a rollback, and the process leads.
* Whoever leads, a process restores its tick just before it is due, when only a process that starts would cancel it.
  So a wrong guess about who is newer costs no tick, and each definition ticks for as long as a process has it.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from datetime import datetime
from typing import Final

import attrs

from actors.schedule import Schedule

_LAST_LOOK, _RESTORE, _SAFE = 10.0, 15.0, 20.0
"""The seconds before a tick at which its process looks, from which it restores the tick, and from which others don't
cancel it."""
_GIVE_WAY: Final = 120.0
_LEAD: Final = 600.0
"""The seconds without a rival after which a process no longer counts as the newer one."""
_SHORTEST_PAUSE = 4.0
_LONGEST_PAUSE = 256.0
MOST_COUNTED: Final = 1000


@attrs.frozen
class TickPlan:
    """What to do after a look at the queue.

    Attributes:
        publish: The tick to publish, if any.
        cancel: The ticks to cancel after that.
        skipped: A tick that has passed while an earlier one was unfinished, if any.
        missed: The ticks that have passed before this process could publish them.
        wake: When to look again, by the caller's clock.
    """

    publish: datetime | None
    cancel: list[datetime]
    skipped: list[datetime]
    missed: list[datetime]
    wake: float


class TickPlanner:
    """What one process knows about the next tick of one schedule. Numbers are times by the caller's own clock."""

    def __init__(self, schedule: Schedule) -> None:
        self._schedule = schedule
        self._tick: datetime | None = None
        self._stored = self._held_back = False
        self._tick_since = self._due = self._quiet_since = 0.0
        self._disputed_since = math.inf
        self._leads_until = -math.inf

    def offered(self, clock: float, *, written: bool) -> None:
        """Note the result of publishing the tick. One that was not written is either there already or too late."""
        self._stored = written or clock < self._due

    def plan(self, unfinished: Collection[datetime] | None, now: datetime, clock: float) -> TickPlan:
        """Decide from the queue's ticks, or None if it cannot list them, and its time, which was read after them."""
        schedule = self._schedule
        previous = self._tick
        if unfinished is None:
            unfinished = [previous] if previous and self._stored else []
        tick = previous
        skipped = list[datetime]()
        missed = list[datetime]()
        if tick is None or tick <= now:
            if previous is not None:
                missed = ticks_between(schedule, previous, now)
                if not self._stored and previous not in unfinished:
                    (skipped if self._held_back else missed).insert(0, previous)
            tick = self._tick = schedule.next_tick(now)
            self._stored = False
            self._tick_since = clock
        remaining = (tick - now).total_seconds()
        self._due = clock + remaining
        if self._stored and tick not in unfinished:  # a newer process may have cancelled it
            self._disputed_since, self._leads_until = math.inf, -math.inf
        self._stored = tick in unfinished

        # If the queue's clock was set back, this definition's next tick is an earlier one.
        rivals = [each for each in unfinished if now < each != tick and each != schedule.next_tick(now)]
        if rivals or previous is None:
            self._quiet_since = clock
        self._disputed_since = min(self._disputed_since, clock) if rivals else math.inf
        disputed = clock - self._disputed_since
        leads = previous is None or clock < self._leads_until or disputed >= 2 * _GIVE_WAY
        if leads and rivals:
            self._leads_until = clock + _LEAD
        cancel = [each for each in rivals if leads and (previous is None or (each - now).total_seconds() > _SAFE)]

        wanted = not self._stored and (not rivals or leads or disputed >= _GIVE_WAY or remaining <= _RESTORE)
        self._held_back = not schedule.overlap and any(each < tick and each not in cancel for each in unfinished)
        wake = self._next_look(clock, remaining)
        if wanted and self._held_back:
            wanted = False
            waited = clock - self._tick_since
            if remaining > min(0.2, waited / 4):
                wake = min(wake, clock + min(remaining / 2, max(waited, 1.0)))
        elif wanted and not schedule.overlap and tick != previous:
            wanted, wake = False, clock  # an earlier tick may have come between the list and the time
        return TickPlan(tick if wanted else None, cancel, skipped, missed, wake)

    def _next_look(self, clock: float, remaining: float) -> float:
        """Look often after start-up and while there are rivals, and rarely once a deployment has settled."""
        pause = min(max((clock - self._quiet_since) / 4, _SHORTEST_PAUSE), _LONGEST_PAUSE)
        return min(aligned(clock, pause), self._due - _LAST_LOOK if remaining > _RESTORE else self._due)


def aligned(clock: float, pause: float) -> float:
    """Return a time within `pause`. Schedules with similar pauses get the same one, and so share a look."""
    step = 2.0 ** math.floor(math.log2(pause))
    return (clock // step + 1) * step


def ticks_between(schedule: Schedule, after: datetime, until: datetime) -> list[datetime]:
    """Return the ticks after one time and up to another, but no more than `MOST_COUNTED`."""
    ticks: list[datetime] = []
    while len(ticks) < MOST_COUNTED and (after := schedule.next_tick(after)) <= until:
        ticks.append(after)
    return ticks
