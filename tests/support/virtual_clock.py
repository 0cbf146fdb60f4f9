"""A trio clock for SQLite tests: waiting takes no real time, and a stalled machine uses up no timeout."""

import itertools
import math
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
import trio

from links.sql.sqlite import statements
from tests.support.waiting import Pace


class VirtualClock(trio.abc.Clock):
    """Stands still while a task or thread works, then jumps to the next deadline. SQLite's leases follow it.

    trio's `autojump_clock` does not know about threads, so it would time out every database call.
    """

    pace = Pace(limit=30)

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.stuck: Callable[[], int] = lambda: 0
        """Counts the threads that the test keeps blocked. Time passes while only those are left."""
        self._now = 1.0  # a job that was sent at 0 counts as not sent
        self._threads = 0
        self._start_thread, self._run_sync = trio.lowlevel.start_thread_soon, trio.to_thread.run_sync
        microseconds = itertools.count(statements.now())
        monkeypatch.setattr(statements, "now", lambda: next(microseconds) + round(self._now * 1e6))
        monkeypatch.setattr(trio.lowlevel, "start_thread_soon", self._counted_start)
        monkeypatch.setattr(trio.to_thread, "run_sync", self._counted_run)
        monkeypatch.setattr("links.sql.sqlite.session._BUSY_TIMEOUT", 0)

    def start_clock(self) -> None:
        pass

    def current_time(self) -> float:
        return self._now

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """Called by trio when no task can run."""
        if deadline > self._now and (deadline == math.inf or self._threads > self.stuck()):
            return 0.005
        self._now = max(self._now, deadline)
        return 0

    def _counted_start(self, call: Callable[[], Any], deliver: Callable[[Any], None]) -> None:
        token = trio.lowlevel.current_trio_token()

        def delivered(outcome: Any) -> None:
            deliver(outcome)
            with suppress(trio.RunFinishedError):
                token.run_sync_soon(self._ended)

        self._threads += 1
        self._start_thread(call, delivered)

    async def _counted_run(self, *args: Any, **kwargs: Any) -> Any:
        self._threads += 1
        try:
            return await self._run_sync(*args, **kwargs)
        finally:
            self._ended()

    def _ended(self) -> None:
        self._threads -= 1
