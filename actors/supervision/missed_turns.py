"""What happens to a job that is too late for most of the turns that its limits give it.

A late start could exceed a rate, so the turn is given up, as `settlement.spacing` explains. A worker can be that late
every time, for example while the threads of another job compete for the interpreter. The job would then start nothing,
although nothing fails and no limit is full. So it may start one call late after a few misses, and it is degraded.
"""

from __future__ import annotations

from typing import Final

import trio

from actors.reporting.recorder import LedgerRecorder

__all__ = ["MissedTurns"]

PERIOD: Final = 10.0
"""The seconds over which misses are compared with starts."""
_SEVERAL: Final = 3
"""The number of misses that a single stall of the worker does not explain."""
_EXTRA_GRACE: Final = 2.0
_OPERATION: Final = "starting messages in their turns"


class MissedTurns:
    """Counts how often a job gives up turns because it is late. The turns that it gives up at once are one *miss*.

    The job is degraded after a period with more misses than starts, until a better period ends.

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
        """Judge each period that follows a miss. Cancellation: the report is withdrawn."""
        try:
            while True:
                await self._has_missed.wait()
                while await self._is_next_period_bad():
                    self._report()
                self._has_missed = trio.Event()
                self._recorder.recover(_OPERATION)
        finally:
            self._recorder.withdraw(_OPERATION, self)

    async def _is_next_period_bad(self) -> bool:
        self._misses = 0
        self._starts = 0
        await trio.sleep(PERIOD)
        return self._misses >= _SEVERAL and self._misses > self._starts

    def _report(self) -> None:
        problem = (
            f"this worker was too late for limit {self._limit!r} {self._misses} times in {PERIOD:g} s, and started "
            f"only {self._starts} message(s); the others wait without using attempts. Check whether the worker or the "
            "database is overloaded, and give handlers that compute for long a worker of their own"
        )
        self._recorder.degrade(_OPERATION, problem, self)
