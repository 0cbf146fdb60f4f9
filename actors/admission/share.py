"""One job's share of one limit without keys: what it may start, and what it asks for next. This does no I/O.

`settlement.shares` explains slots and turns. All times here are on trio's clock.

A late start could exceed a rate, so a job that is late gives up its turn, as `settlement.spacing` explains. A worker
can be that late every time, for example while the threads of another job compete for the interpreter. The job would
then start nothing, although nothing fails and no limit is full. So `MissedTurns` lets it start one call late after a
few misses, and the job is degraded.
"""

from __future__ import annotations

import math
from collections import deque
from typing import Final, NamedTuple

import attrs
import trio

from actors.reporting.recorder import LedgerRecorder
from settlement.limits import Limit
from settlement.shares import HORIZON, Grant, Wish, grace_of
from settlement.spacing import turns_per_second

PERIOD: Final = 10.0
"""The seconds between two comparisons of misses with starts."""
_SEVERAL: Final = 3
"""The number of misses that a single stall of the worker does not explain."""
_EXTRA_GRACE: Final = 2.0
_OPERATION: Final = "starting messages in their turns"
FRESH: Final = 0.8
"""For how many seconds after a limit's state was read a share lets calls start.

So a slow-down reaches every process within a second, and nothing starts for longer without the limits' database.
"""


class MissedTurns:
    """Counts how often a job gives up turns because it is late. The turns that it gives up at once are one *miss*.

    The job is degraded while it has several misses, and at least as many as it has starts.

    Attributes:
        extra_grace: The seconds by which the job's next call may be later than its limits usually allow.
    """

    def __init__(self, recorder: LedgerRecorder) -> None:
        self.extra_grace = 0.0
        self._recorder = recorder
        self._limit = ""
        self._misses_in_a_row = 0
        self._misses = 0
        self._starts = 0
        self._has_missed = trio.Event()

    def count_miss(self, limit: str) -> None:
        """Note that the job has given up turns of a limit, although nothing else kept a message from starting."""
        self._limit = limit
        self._misses += 1
        self._misses_in_a_row += 1
        if self._misses_in_a_row >= _SEVERAL:
            self.extra_grace = _EXTRA_GRACE
        self._has_missed.set()

    def count_start(self) -> None:
        """Note that a message is about to start."""
        self._starts += 1
        self._misses_in_a_row = 0
        self.extra_grace = 0.0

    async def run(self) -> None:
        """Watch the job after each first miss. Cancellation: the report is withdrawn."""
        try:
            while True:
                await self._has_missed.wait()
                while (seconds := await self._until_shown_to_be_late()) is not None:
                    self._report(seconds)
                self._has_missed = trio.Event()
                self._recorder.recover(_OPERATION)
        finally:
            self._recorder.withdraw(_OPERATION, self)

    async def _until_shown_to_be_late(self) -> float | None:
        """Count afresh, and return the seconds that it took to find the job late. Return None if it is not.

        A very slow worker gets to only one or two turns in a period, so this can take several.
        """
        self._misses = 0
        self._starts = 0
        began = trio.current_time()
        while self._misses < _SEVERAL:
            misses_before = self._misses
            await trio.sleep(PERIOD)
            if self._misses == misses_before or self._misses < self._starts:
                return None
        return trio.current_time() - began

    def _report(self, seconds: float) -> None:
        problem = (
            f"this worker was too late for limit {self._limit!r} {self._misses} times in {seconds:.0f} s, and started "
            f"only {self._starts} message(s); the others wait without using attempts. Check whether the worker or the "
            "database is overloaded, and give handlers that compute for long a worker of their own"
        )
        self._recorder.degrade(_OPERATION, problem, self)


class Demand(NamedTuple):
    """What a job would start if its shares allowed that.

    Attributes:
        calls: The calls that could start at once.
        messages: The messages of those calls.
        has_work: Whether any message is waiting, if only for a worker.
    """

    calls: int = 0
    messages: int = 0
    has_work: bool = False


@attrs.define
class _Run:
    """The turns that are left of a run. The first is at `start`, and each may be used for `grace` seconds."""

    start: float
    messages: int
    grace: float


class Share:
    """The share of a job that runs up to `concurrency` calls, each with up to `size` messages.

    Attributes:
        limit: The limit.
        running: The job's handler calls in progress.
        is_stored: Whether the store may have a record of this share.
        is_steady: Whether the latest answer has left it the slots that it had, and it needs no turns.
        awaits_turn: Whether the job needs nothing but a turn to start a call. Only then does a lost turn count as
            missed.
    """

    def __init__(self, limit: Limit, concurrency: int, size: int, missed_turns: MissedTurns) -> None:
        self.limit = limit
        self.running = 0
        self.is_stored = False
        self.is_steady = False
        self.awaits_turn = False
        self._missed_turns = missed_turns
        self._concurrency = concurrency
        self._size = size
        self._valid_until = -math.inf
        self._wish = Wish()
        self._is_contested = False
        self._is_slowed = False

        self._slots = 0
        self._held = 0
        """The slots that the store keeps for this share. They exceed `_slots` while some are being given back."""
        self._peak = 0
        """The most calls that have run at once since the latest wish."""
        self._measured_since = 0.0
        self._call_seconds = 0.0
        """The ends of calls less their beginnings, each in seconds after `_measured_since`."""
        self._got_slots = True
        """Whether the latest wish for slots was met, so that asking for more at once is worth a renewal."""

        self._step = 0.0 if limit.rate is None else 1 / turns_per_second(limit.rate)
        self._runs: deque[_Run] = deque()
        self._got_turns = True
        """Whether the latest wish for turns was met."""
        self._pace = 0
        """How many turns the job is expected to use between two renewals."""
        self._used = 0
        """How many turns it has used since the latest wish."""
        self._has_lapsed = False
        """Whether a turn has passed unused since the latest wish."""
        self._is_latest_run_unused = False

    # --- starting calls

    def room(self, now: float, ahead: float = 0.0) -> float:
        """Return how many messages may start now, or with turns that come within `ahead` seconds."""
        if now >= self._valid_until:
            return 0
        room = math.inf
        if self.limit.concurrency is not None:
            room = max(self._slots - self.running, 0) * self._size
        if self._step:
            room = min(room, self._turns_by(now, now + ahead))
        return room

    def has_slot(self, now: float) -> bool:
        """Return whether a call may start now, as far as anything but the rate is concerned."""
        return now < self._valid_until and (self.limit.concurrency is None or self.running < self._slots)

    def _turns_by(self, now: float, time: float) -> int:
        """Return the number of messages whose calls may start by `time`."""
        self._drop_lapsed(now)
        messages = 0
        for run in self._runs:
            if run.start <= time:
                calls = math.floor((time - run.start) / (self._step * self._size)) + 1
                messages += min(run.messages, calls * self._size)
        return messages

    def _drop_lapsed(self, now: float) -> None:
        has_lapsed = False
        now -= self._missed_turns.extra_grace
        while self._runs and (late := now - self._runs[0].grace - self._runs[0].start) > 0:
            has_lapsed = True
            self._advance(math.ceil(late / self._step))
        if has_lapsed:
            self._has_lapsed = True
            self._note_given_up()

    def _note_given_up(self) -> None:
        if self.awaits_turn:
            self.awaits_turn = False  # The job must try again to miss again, because it may now be busy otherwise.
            self._missed_turns.count_miss(self.limit.name)

    def _advance(self, messages: int) -> None:
        run = self._runs[0]
        run.start += messages * self._step
        run.messages -= messages
        if run.messages <= 0:
            self._runs.popleft()

    @property
    def next_turn(self) -> float:
        """The time of the first granted turn, or infinity."""
        return self._runs[0].start if self._runs else math.inf

    def is_ready(self, now: float) -> bool:
        """Return whether a call may start now, or only has to wait for a turn that has been granted."""
        return self.room(now, 2 * HORIZON + FRESH) > 0

    def use_turn(self) -> None:
        """Count one message against the rate. `room` must have allowed it."""
        if self._runs:
            self._used += 1
            if len(self._runs) == 1:
                self._is_latest_run_unused = False
            self._advance(1)

    def call_began(self, now: float) -> None:
        """Occupy a slot."""
        self._call_seconds -= now - self._measured_since
        self.running += 1
        self.awaits_turn = False
        self._peak = max(self._peak, self.running)

    def call_ended(self, now: float) -> None:
        """Free a slot. The share keeps it until the next renewal."""
        self._call_seconds += now - self._measured_since
        self.running -= 1

    def stop(self) -> None:
        """Start nothing until the next answer, because of a slow-down."""
        self._valid_until = -math.inf
        self._runs.clear()

    # --- renewing

    @property
    def spare_slots(self) -> float:
        """How many more calls the job can expect slots for. Without any slot, it is waiting for its first."""
        if self._got_slots or self.limit.concurrency is None:
            return math.inf
        return max(self._slots - self.running, 0) if self._slots else 1

    @property
    def spare_calls(self) -> float:
        """How many more calls this limit is likely to allow soon. The job asks its other limits for no more."""
        if not self._step:
            return self.spare_slots
        return min(self.spare_slots, max(math.ceil(self._granted_turns / self._size), 1))

    @property
    def _granted_turns(self) -> int:
        return sum(run.messages for run in self._runs)

    def is_urgent(self, demand: Demand, now: float, *, is_ending: bool) -> bool:
        """Return whether to renew at once, to get more or to give something back. `is_ending` is true in a drain."""
        if self._is_slowed and self.is_stored and not is_ending:
            return False
        if self.is_stored and (self._is_contested or is_ending):
            is_in_use = (self.running or demand.has_work) and not is_ending
            if self._held > max(self.running, self._slots if is_in_use else 0):
                return True
        if not demand.calls:
            return False
        if not self.is_stored:
            return True
        if self.limit.concurrency is not None and self.running >= self._slots:
            return self._got_slots and self._slots < self._concurrency
        self._drop_lapsed(now)
        return bool(self._step) and self._got_turns and not self._runs

    def wish(self, demand: Demand, now: float, *, is_ending: bool) -> Wish:
        """Give up what is no longer needed, and return the next wish. Call `granted` with the answer, if one comes."""
        has_run = self._peak > 0
        # The job may only be between two calls, unless it has run out of work while others wait.
        is_done = is_ending or (self._is_contested and not (self.running or demand.has_work))
        wanted = self.running + demand.calls
        if demand.calls:
            wanted += self.running  # Only a few messages are fetched ahead, so there may be more.
        wanted = min(max(wanted, 0 if is_done else self._peak), self._concurrency)
        self._peak = self.running
        waits = demand.calls > 0 and not self.room(now)

        in_use = 0
        if self.limit.concurrency is None:
            wanted = int(demand.calls > 0 or (self._used > 0 and not is_done))
        else:
            self._slots = min(self._slots, wanted)
            in_use = max(self.running, self._slots)
        if not wanted or not (demand.calls or self._used):
            self._runs.clear()
        messages = self._wanted_turns(demand, now) if self._step and wanted else 0
        self._used = 0
        self._has_lapsed = False
        returns_run = self._is_latest_run_unused and not self._runs
        self._wish = Wish(
            in_use, wanted, messages, self._size, has_run, waits, returns_run, self._take_mean_running(now)
        )
        self.is_stored = self.is_stored or bool(in_use or wanted)
        return self._wish

    def _take_mean_running(self, now: float) -> float:
        """Return how many calls have run on average since this was last called.

        The present number would be too low, because a renewal often follows the end of a call.
        """
        elapsed = now - self._measured_since
        mean = self.running + self._call_seconds / elapsed if elapsed > 0 else self.running
        self._measured_since = now
        self._call_seconds = 0.0
        return round(mean, 2)

    def _wanted_turns(self, demand: Demand, now: float) -> int:
        """Return how many more turns to ask for. Turns that lapse are lost to everyone, so the number grows slowly."""
        self._drop_lapsed(now)
        if self._has_lapsed or not demand.has_work:
            self._pace = self._used
        elif self._used:
            most = math.ceil(HORIZON / self._step)
            self._pace = min(max(self._pace, self._used) + max(self._pace // 4, 1), most)
        if not demand.has_work:
            return 0
        at_once = min(demand.messages, self.spare_slots * self._size)
        messages = max(int(max(at_once, self._pace)) - self._granted_turns, 0)
        if demand.messages >= self._size:
            return math.ceil(messages / self._size) * self._size
        return messages

    def granted(self, grant: Grant, read_at: float, lateness: float, *, is_contested: bool, is_slowed: bool) -> None:
        """Take the answer to the latest wish. The store may have decided it `lateness` seconds before `read_at`."""
        wish = self._wish
        self.is_stored = bool(wish.in_use or wish.slots)
        self._is_contested = is_contested
        self._is_slowed = is_slowed
        self.is_steady = not self._step and 0 < grant.slots == self._slots == self._held
        if self.limit.concurrency is not None:
            self._slots = grant.slots
            self._held = max(grant.slots, wish.in_use)
        self._got_slots = grant.slots >= wish.slots
        self._got_turns = grant.messages >= wish.messages
        self._valid_until = read_at - lateness + FRESH
        if grant.messages and self.limit.rate is not None:
            grace = grace_of(self.limit.rate, lateness)
            if grace + self._missed_turns.extra_grace > 0:
                self._runs.append(_Run(read_at + grant.delay, grant.messages, grace))
            else:
                self._note_given_up()
            self._is_latest_run_unused = True
        if is_slowed:
            self.stop()
