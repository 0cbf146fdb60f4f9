"""Tells a message that kills the process from those that were only in flight with it.

A crash leaves no evidence but the attempt count, which rises for every message that the link held. A *suspect* is a
delivery one past the retry limit. It is handled while its subscription holds no other message, not even a prefetched
one. A message that is two past the limit has therefore failed alone.

A session that receives a suspect stops receiving, and continues in one of two ways:

* If it can change links at once, it releases the suspect uncounted, and the next session has room for one delivery.
* Otherwise it keeps the suspect, releases the rest, and handles the suspect when the running handlers have finished.
  Released earlier, the suspect would go from worker to worker and stop each of them.

At concurrency 1 it is always the first, which keeps the order of the messages and delays none.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any, Final

import attrs
import trio

from actors.reporting.recorder import LedgerRecorder
from links.abc import Received, log, log_fields
from settlement.policy import Policy

__all__ = ["QUIET", "WIND_DOWN", "Isolation", "Split", "split"]

QUIET: Final = 1.0
"""Seconds without a suspect after which isolation ends. Doubled after each isolation that received none."""
MAX_QUIET: Final = 8.0
WIND_DOWN: Final = 10.0
"""Seconds for which held delays and failing settlements can postpone what comes next, once all handlers are done."""
LOCK_TIMEOUT: Final = 60.0
"""Seconds to wait for the isolation of other subscriptions, which may be stuck or depend on this one."""
REPORT_AFTER: Final = 10.0
"""Seconds for which a suspect waits before the subscription is degraded."""
OPERATION: Final = "crash isolation"


@attrs.define(eq=False)
class _Turns:
    """What the subscriptions of a process share. `current` is a new object for each turn that gets the lock."""

    lock: trio.Lock = attrs.Factory(trio.Lock)
    current: object = attrs.Factory(object)


_TURNS = trio.lowlevel.RunVar[_Turns]("isolation")


@attrs.frozen
class Split:
    """What a session does with its unstarted deliveries, now that a suspect is among them.

    Attributes:
        handle: Those to handle as usual.
        keep: The suspects to keep until the running handlers have finished.
        release: Those to release now.
    """

    handle: Sequence[Received[Any]] = ()
    keep: Sequence[Received[Any]] = ()
    release: Sequence[Received[Any]] = ()


def split(waiting: Sequence[Received[Any]], policy: Policy, *, concurrency: int, busy: bool) -> Split:
    """Choose one of the two ways. `busy` is whether a handler is running."""
    suspects = {each: index for index, each in enumerate(waiting) if policy.overrun(each.delivery) == 1}
    first, ahead = next(iter(suspects.items()), (None, 0))
    if concurrency > 1 and (busy or ahead):
        return Split(keep=[*suspects], release=[each for each in waiting if each not in suspects])
    if first is not None and first.claim is not None:  # the deliveries of a claim are handled together
        ahead = [each.claim for each in waiting].index(first.claim)
    return Split(handle=waiting[:ahead], release=waiting[ahead:])


class Isolation:
    """What one subscription remembers from one isolation to the next."""

    def __init__(self, recorder: LedgerRecorder, policy: Policy) -> None:
        self.quiet = QUIET
        """Seconds for which a session with room for one delivery waits for a suspect."""
        self._name = recorder.subscription
        self._recorder = recorder
        self._policy = policy
        self._saw_suspect = False
        self._outwaited: object = None
        """The turn of another subscription for which this one has stopped waiting."""

    @asynccontextmanager
    async def turn(self) -> AsyncGenerator[None, None]:
        """Run the block after the isolation of the other subscriptions in this process. Cancellation: no effect."""
        _TURNS.set(turns := _TURNS.get(_Turns()))
        lock = turns.lock
        self._saw_suspect = False
        try:
            if not (lock.locked() and turns.current is self._outwaited):  # or one long job would stop every queue
                with trio.move_on_after(LOCK_TIMEOUT):
                    await self.wait_for(lock.acquire, "another subscription of this process has handled its own")
                if lock.statistics().owner is trio.lowlevel.current_task():
                    turns.current = object()
                else:
                    self._outwaited = turns.current
            yield
        finally:
            if lock.statistics().owner is trio.lowlevel.current_task():
                lock.release()
        self.quiet = QUIET if self._saw_suspect else min(self.quiet * 2, MAX_QUIET)
        log.info("%s: crash isolation has ended", self._name, extra=log_fields(self._name))

    async def wait_for(self, wait: Callable[[], Awaitable[None]], until: str) -> None:
        """Call `wait`, with the subscription degraded if that takes long. Cancellation: the report is withdrawn."""

        async def report() -> None:
            await trio.sleep(REPORT_AFTER)
            problem = (
                f"a message is past its retry limit and must be handled alone, so nothing is received until {until}"
            )
            self._recorder.degrade(OPERATION, problem, self, retrying=False)

        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(report)
                await wait()
                nursery.cancel_scope.cancel()
            self._recorder.recover(OPERATION)
        finally:
            self._recorder.withdraw(OPERATION, self)

    def found(self, received: Received[Any]) -> None:
        """Note a delivery past the retry limit during a turn, and warn if its handler is about to be called."""
        self._saw_suspect = True
        if self._policy.overrun(delivery := received.delivery) == 1:
            log.warning(
                "%s: delivery %s is past max_attempts=%d, probably after a crash, so it is handled alone; if this "
                "attempt does not finish either, the message will be dead-lettered",
                self._name,
                delivery.id,
                self._policy.max_attempts,
                extra=log_fields(self._name, delivery),
            )
