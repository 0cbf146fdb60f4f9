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
"""The seconds between two comparisons of misses with starts."""
_SEVERAL: Final = 3
"""The number of misses that a single stall of the worker does not explain."""
_EXTRA_GRACE: Final = 2.0
_OPERATION: Final = "starting messages in their turns"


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
