"""Warns when tasks keep the event loop busy for so long that a lease renewal is missed, and names the one to blame."""

from __future__ import annotations

import math
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from typing import Final

import trio

from links.abc import log, log_fields

__all__ = ["BlockingWatch"]

REPEAT_AFTER: Final = 300.0
"""Seconds before the same subscription is named again."""


class BlockingWatch(trio.abc.Instrument):
    """Times the steps of all tasks. `subscriptions` has the name for each subscription's own task."""

    def __init__(self, shortest_lease: float, subscriptions: Mapping[trio.lowlevel.Task, str]) -> None:
        self._lease = shortest_lease
        self._threshold = shortest_lease / 3  # the usual time between renewals
        self._subscriptions = subscriptions
        self._now = trio.lowlevel.current_clock().current_time
        self._step_began = self._now()
        self._busy = self._longest = 0.0
        """The total and the longest duration of the steps since the loop last looked at its timers."""
        self._slowest: trio.lowlevel.Task | None = None
        self._warned: dict[str | None, float] = {}

    @contextmanager
    def installed(self) -> Generator[None, None, None]:
        """Watch the event loop during the block."""
        trio.lowlevel.add_instrument(self)
        try:
            yield
        finally:
            trio.lowlevel.remove_instrument(self)

    def before_task_step(self, task: trio.lowlevel.Task) -> None:  # noqa: ARG002 -- trio passes it
        """Start timing."""
        self._step_began = self._now()

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        """Stop timing."""
        duration = self._now() - self._step_began
        self._busy += duration
        if duration > self._longest:
            self._longest, self._slowest = duration, task

    def before_io_wait(self, timeout: float) -> None:  # noqa: ARG002, ASYNC109 -- trio passes it
        """Warn if the steps since the last call took too long."""
        if self._busy > self._threshold and self._slowest is not None:
            self._warn(self._slowest)
        self._busy = self._longest = 0.0
        self._slowest = None

    def _warn(self, task: trio.lowlevel.Task) -> None:
        name = self._subscription_of(task)
        if self._now() - self._warned.get(name, -math.inf) < REPEAT_AFTER:
            return
        self._warned[name] = self._now()
        log.warning(
            "%s blocked the event loop for %.1f s. Leases of %g s are not renewed meanwhile, so another consumer may "
            "handle the same messages. Move blocking code to actors.in_thread or trio.to_thread.run_sync",
            f"the task {task.name!r}" if name is None else f"{name}: a handler or decoder",
            *(self._busy, self._lease),
            extra=log_fields(name),
        )

    def _subscription_of(self, task: trio.lowlevel.Task) -> str | None:
        while task not in self._subscriptions:
            if task.parent_nursery is None:
                return None
            task = task.parent_nursery.parent_task
        return self._subscriptions[task]
