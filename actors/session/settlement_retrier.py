"""Retries settlements that the broker did not apply, for example because of a constraint or a trigger.

The delivery keeps its lease, and its handler is not called again. It also keeps its slot, unless the link sets
`NotApplied.frees_slot`. The waits do not grow during an outage, and a drain shortens them.

Cancellation: waiting deliveries are left unsettled, as they are when the grace period ends.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import attrs
import trio

from actors.reporting.recorder import LedgerRecorder
from actors.session.in_flight import InFlight
from actors.supervision.drain import DRAIN_RETRY_DELAY, Drain
from links.abc import Received, Settlement
from links.errors import NotApplied

__all__ = ["SettlementRetrier"]

FIRST_WAIT = 1.0
"""The seconds before the first retry of a settlement."""
LONGEST_WAIT = 60.0
"""The longest wait between retries of a settlement, in seconds. The wait doubles until it reaches this."""

OPERATION = "settling"
"""The name under which failures appear in `Statistics.degraded`."""


@attrs.define
class _Retry:
    """A settlement that is to be sent again at `due`, after a wait of `wait` seconds, perhaps for an `outage`."""

    settlement: Settlement
    due: float
    wait: float
    outage: bool


class SettlementRetrier:
    """The task of a link session that sends settlements again if the broker did not apply them."""

    def __init__(
        self,
        settle: Callable[[Sequence[Settlement]], Awaitable[None]],
        in_flight: InFlight,
        recorder: LedgerRecorder,
        drain: Drain,
    ) -> None:
        self._settle = settle
        self._in_flight = in_flight
        self._capacity = in_flight.capacity
        self._recorder = recorder
        self._drain = drain
        self._retries: dict[Received[Any], _Retry] = {}
        self._changed = trio.Event()
        self._closed = self._ended = False

    def is_in_outage(self, received: Received[Any]) -> bool:
        """Return whether the previous try of a delivery's settlement has failed because of an outage."""
        previous = self._retries.get(received)
        return previous is not None and previous.outage

    def add(self, settlement: Settlement, error: NotApplied) -> float:
        """Schedule a retry, and return the seconds until it is due."""
        received = settlement.received
        previous = self._retries.get(settlement.received)
        wait = FIRST_WAIT if previous is None or error.outage else min(2 * previous.wait, LONGEST_WAIT)
        if self._drain.requested.is_set():
            wait = min(wait, DRAIN_RETRY_DELAY)
        self._retries[received] = _Retry(settlement, trio.current_time() + wait, wait, error.outage)
        self._in_flight.hand_over(received, self)
        if not received.commits:  # otherwise the worker is needed if the commit fails
            self._capacity.unblock_worker(received)
        if not self._ended:  # a link can shield a settlement from the end of its session
            self._recorder.degrade(OPERATION, error, self)
        self._wake()
        return wait

    def cancel(self, received: Received[Any]) -> bool:  # noqa: ARG002 -- required by `Holder`
        """Return False, because a submitted settlement cannot be cancelled.

        If the delivery has been revoked, the retrying task frees its slot.
        """
        self._wake()
        return False

    def close(self) -> None:
        """Let `run` return once no retry is waiting."""
        self._closed = True
        self._wake()

    async def run(self) -> None:
        """Run until closed and empty. Raises the link's errors."""
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._watch_drain)
                await self._retry_when_due()
                nursery.cancel_scope.cancel()
        finally:
            self._ended = True
            self._recorder.withdraw(OPERATION, self)

    async def _retry_when_due(self) -> None:
        while self._retries or not self._closed:
            self._abandon_stale()
            due = [each.settlement for each in self._retries.values() if each.due <= trio.current_time()]
            if due:
                await self._retry(due)
            elif self._retries or not self._closed:
                next_due = min((each.due for each in self._retries.values()), default=math.inf)
                with trio.CancelScope(deadline=next_due):
                    await self._changed.wait()

    async def _retry(self, due: list[Settlement]) -> None:
        tried = [(settlement.received, self._retries[settlement.received]) for settlement in due]
        await self._settle(due)
        for received, previous in tried:
            if self._retries.get(received) is previous:  # it was not added again
                del self._retries[received]
        if not self._retries:
            self._recorder.recover(OPERATION)

    def _abandon_stale(self) -> None:
        """Give up the retries that are no longer wanted, and leave their deliveries unsettled.

        That applies to revoked deliveries, after `close` to those that were set aside, and after the grace period to
        all.
        """
        over = self._drain.grace_over.is_set()
        in_flight = self._in_flight
        if over and self._retries:
            in_flight.interrupt()  # the link actor may not have woken yet
        unwanted = self._capacity.aside if self._closed else ()
        stale = [each for each in self._retries if over or each not in in_flight.open or each in unwanted]
        for received in stale:
            del self._retries[received]
            self._in_flight.abandon(received)
        if not self._retries:
            self._recorder.withdraw(OPERATION, self)

    async def _watch_drain(self) -> None:
        await self._drain.requested.wait()
        soon = trio.current_time() + DRAIN_RETRY_DELAY
        for each in self._retries.values():
            each.due = min(each.due, soon)
        self._wake()
        await self._drain.grace_over.wait()
        self._wake()

    def _wake(self) -> None:
        changed = self._changed
        self._changed = trio.Event()
        changed.set()
