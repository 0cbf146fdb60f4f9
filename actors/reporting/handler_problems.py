"""What the library's own code inside a handler, such as an inbox, can report; see `links.abc.Problems`."""

from __future__ import annotations

import trio

from actors.reporting.recorder import LedgerRecorder

__all__ = ["HandlerProblems"]


class HandlerProblems:
    """Passes reports to a subscription's recorder. The nursery times those that outlast their handler call."""

    def __init__(self, recorder: LedgerRecorder, nursery: trio.Nursery) -> None:
        self.degrade, self.withdraw, self.recover = recorder.degrade, recorder.withdraw, recorder.recover
        self._recorder, self._nursery = recorder, nursery
        self._timers: dict[str, trio.CancelScope] = {}
        self._closed = False

    def linger(self, operation: str, reason: object, seconds: float) -> None:
        """See `Problems.linger`."""
        if self._closed:
            return
        self.degrade(operation, self._recorder.degraded.get(operation, reason), self)
        if operation not in self._timers:
            self._timers[operation] = trio.CancelScope()
            self._nursery.start_soon(self._expire, operation)
        self._timers[operation].deadline = trio.current_time() + seconds

    async def _expire(self, operation: str) -> None:
        try:
            with self._timers[operation]:
                await trio.sleep_forever()
        finally:
            del self._timers[operation]
            self.withdraw(operation, self)

    def close(self) -> None:
        """Withdraw the reports that linger."""
        self._closed = True
        for timer in self._timers.values():
            timer.cancel()
