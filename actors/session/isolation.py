"""Tells a message that kills the process from those that were only in flight with it.

A crash leaves no evidence but the attempt count, which rises for every message that the link held. A *suspect* is a
delivery one past the retry limit. It is not enough to run a suspect's handler alone, because another crash would also
count against prefetched messages. So the link releases its suspects uncounted, finishes its other work, and attaches
again with room for one delivery. A message that is two past the limit has therefore failed alone.
"""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager
from typing import Any, Final

import trio

from actors.supervision.drain import Drain
from links.abc import Received, log, log_fields
from settlement.policy import Policy

__all__ = ["WIND_DOWN", "HandlerCrashed", "Isolation"]

QUIET: Final = 1.0
"""Seconds without a suspect after which isolation ends. Doubled after each isolation that received none."""
MAX_QUIET: Final = 8.0
WIND_DOWN: Final = 10.0
"""Seconds for which held delays and failing settlements can postpone the next session, once all handlers are done."""
LOCK_TIMEOUT: Final = 60.0
"""Seconds to wait for the isolation of other subscriptions, which may be stuck or depend on this one."""

_LOCK = trio.lowlevel.RunVar[trio.Lock]("isolation")


class HandlerCrashed(Exception):
    """The cause of a dead letter whose isolated delivery was never settled. It is reported, but never raised."""


class Isolation:
    """Decides when a link actor changes between normal and isolated link sessions."""

    def __init__(self, subscription: str, policy: Policy, drain: Drain) -> None:
        self.active = False
        """Whether the session holds only one delivery at a time."""
        self.needed = False
        """Whether a normal session has received a suspect, so that the next one must be isolated."""
        self._name, self._policy, self._drain = subscription, policy, drain
        self._quiet = QUIET
        self._saw_suspect = False

    @asynccontextmanager
    async def session(self) -> AsyncGenerator[None, None]:
        """Run an isolated session in the block, after those of other subscriptions. Cancellation: no effect."""
        lock = _LOCK.get(trio.Lock())
        _LOCK.set(lock)
        try:
            await self._acquire(lock)
            self.active, self.needed, self._saw_suspect = True, False, False
            yield
        finally:
            self.active = False
            if lock.statistics().owner is trio.lowlevel.current_task():
                lock.release()
        self._quiet = QUIET if self._saw_suspect else min(self._quiet * 2, MAX_QUIET)
        log.info("%s: crash isolation has ended", self._name, extra=log_fields(self._name))

    async def _acquire(self, lock: trio.Lock) -> None:
        """Wait for the lock, but not beyond `LOCK_TIMEOUT` or the start of a drain."""

        async def give_up() -> None:
            await self._drain.unless_requested(LOCK_TIMEOUT)
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(give_up)
            await lock.acquire()
            nursery.cancel_scope.cancel()

    def before_receive(self, intake: trio.CancelScope) -> None:
        """In an isolated session, arrange for `intake` to end unless another suspect arrives soon."""
        if self.active:
            intake.deadline = min(intake.deadline, trio.current_time() + self._quiet)

    def screen(self, batch: Sequence[Received[Any]], intake: trio.CancelScope) -> bool:
        """Mark the deliveries that have failed alone. Return True if this session must end because of a suspect."""
        limit = self._policy.max_attempts
        if limit is None:
            return False
        for received in batch:
            delivery = received.delivery
            if delivery.attempt <= limit or not (overrun := self._policy.overrun(delivery)):
                continue
            if self.active:
                self._saw_suspect = True
                intake.deadline = math.inf if overrun == 1 else trio.current_time() + self._quiet
            if overrun > 1:
                received.unreadable = HandlerCrashed(
                    f"attempt {delivery.attempt} exceeds max_attempts={limit} and the one extra attempt in isolation, "
                    "so the message probably kills its process; the handler was not called again"
                )
            elif self.active:
                log.warning(
                    "%s: delivery %s is past max_attempts=%d, probably after a crash, so it is handled alone; if this "
                    "attempt does not finish either, the message will be dead-lettered",
                    *(self._name, delivery.id, limit),
                    extra=log_fields(self._name, delivery),
                )
            else:
                self.needed = True
        return self.needed

    def count_before_suspect(self, waiting: Sequence[Received[Any]]) -> int:
        """Return how many of these deliveries an ending session still handles. A claim is not split."""
        for index, received in enumerate(waiting if self.needed else ()):
            if self._policy.overrun(received.delivery) == 1:
                return index if received.claim is None else [each.claim for each in waiting].index(received.claim)
        return 0
