"""The deliveries of one link session that have no final status yet, and the capacity that they occupy.

The actors of a session share this table and update it synchronously, so cancellation cannot come between an event and
its ledger entry. `InFlight.close` records whatever remains when the session ends.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol

import trio

from actors.messages import Republish
from actors.reporting.recorder import LedgerRecorder
from actors.supervision.delay_timer import DelayTimer
from links.abc import Received, Settlement
from settlement.ledger import FinalStatus

__all__ = ["Holder", "InFlight"]

MAX_SET_ASIDE = 1000
"""Each of these deliveries stays in memory, and has its lease renewed and its settlement retried."""
_GONE: Any = object()


class Holder(Protocol):
    """The component that is currently processing a delivery."""

    def cancel(self, received: Received[Any]) -> bool:
        """Stop processing the delivery. Return False if its settlement was already submitted."""
        ...


class InFlight:
    """The in-flight table. `default_status` is the final status of a delivery that is never settled."""

    def __init__(
        self,
        limit: int,
        recorder: LedgerRecorder,
        timer: DelayTimer,
        default_status: FinalStatus,
        held: int | None = None,
    ) -> None:
        self.limit = limit
        self.taken = 0
        self.open: dict[Received[Any], Holder | Settlement | None] = {}
        """The state of each delivery: None in the backlog, then its holder, then the settlement that was sent."""
        self.default_status = default_status
        self.needs_confirmation = False
        """The value of `Link.proves`."""
        self.forget: Callable[[Received[Any]], None]
        """The link's `forget` method."""
        self._recorder = recorder
        self._timer = timer
        self._reserved: set[Received[Any]] = set()
        self._hold_capacity = None if held is None else trio.Semaphore(held)
        self._held: set[Received[Any]] = set()
        self.aside: set[Received[Any]] = set()
        """The deliveries that do not count towards the limit. Neither a pause nor a drain waits for them."""
        self._parked: trio.Event | None = None
        self._awaited: dict[Received[Any], trio.Event] = {}

    # --- slots

    def take(self, batch: Sequence[Received[Any]]) -> None:
        """Add deliveries that the link has just received."""
        self.taken += len(batch)
        self.open.update(dict.fromkeys(batch))
        self._recorder.received(batch)

    async def wait_for_slots(self) -> int:
        """Wait for a free slot, and return the number of free slots. Cancellation: no effect."""
        while self.taken >= self.limit + len(self.aside):
            self._parked = trio.Event()
            await self._parked.wait()
        return self.limit + len(self.aside) - self.taken

    def grow(self, slots: int, maximum: int) -> None:
        """If every slot is taken, add `slots` more, up to a limit of `maximum`."""
        if self.limit <= self.taken - len(self.aside) < maximum:
            self.limit = min(self.limit + slots, maximum)
            self.free(())

    def set_aside(self, received: Received[Any]) -> None:
        """Stop counting a delivery towards the limit, unless `MAX_SET_ASIDE` others have been set aside."""
        if len(self.aside) < MAX_SET_ASIDE:
            self.aside.add(received)
            self.free(())

    def free(self, batch: Sequence[Received[Any]]) -> None:
        """Free the slots of deliveries that are no longer being processed. Call this once per delivery."""
        self.taken -= len(batch)
        if self.aside:
            self.aside.difference_update(batch)
        if self._parked is not None:
            self._parked.set()
            self._parked = None
        if self._awaited:
            for received in batch:
                self.unblock_worker(received)

    def unblock_worker(self, received: Received[Any]) -> None:
        """Let the worker that waits for this delivery continue, even if the delivery keeps its slot."""
        if (event := self._awaited.pop(received, None)) is not None:
            event.set()

    def unblocked(self, received: Received[Any]) -> trio.Event:
        """Return an event that a later `free` or `unblock_worker` of this delivery sets."""
        event = self._awaited[received] = trio.Event()
        return event

    # --- final statuses

    def ended(self, status: FinalStatus, batch: Sequence[Received[Any]]) -> None:
        """Record the final status of these deliveries."""
        for received in batch:
            del self.open[received]
        self._recorder.ended(status, batch)

    def confirm(self, status: FinalStatus, batch: Sequence[Received[Any]]) -> None:
        """Record confirmed settlements, except for deliveries that the broker revoked before confirming."""
        take = self.open.pop
        self._recorder.ended(status, [received for received in batch if take(received, _GONE) is not _GONE])

    def abandon(self, received: Received[Any], status: FinalStatus | None = None) -> None:
        """End a delivery without settling it, and free all the capacity that it holds."""
        if received in self.open:
            self._end_without_settlement(self.default_status if status is None else status, received)
        self.release(received)
        self.end_hold(received)
        self.free([received])

    def lose(self, status: FinalStatus, received: Received[Any]) -> bool:
        """End a delivery that the broker has revoked, and cancel its holder, which then frees the slot.

        Return False if the delivery has already ended, or if the reply to its settlement will decide its status.
        """
        if received not in self.open:
            return False
        holder = self.open[received]
        if isinstance(holder, Settlement):
            if self.needs_confirmation:  # sent, but revoked before it was confirmed
                self.ended(status, [received])
            return self.needs_confirmation
        self._end_without_settlement(status, received)
        if holder is not None:
            holder.cancel(received)
        return True

    def expire(self, received: Received[Any]) -> bool:
        """Supersede a delivery whose lease has expired by the local clock, and cancel its holder.

        Return False if its settlement was already submitted. The broker then decides whether the lease still holds.
        """
        holder = self.open[received]
        if holder is not None and (isinstance(holder, Settlement) or not holder.cancel(received)):
            return False
        self._end_without_settlement(FinalStatus.SUPERSEDED, received)
        return True

    def _end_without_settlement(self, status: FinalStatus, received: Received[Any]) -> None:
        self.ended(status, [received])
        self.forget(received)

    # --- deliveries held unsettled during a delay

    async def hold(self, received: Received[Any]) -> None:
        """Reserve capacity to hold a delivery, if the source limits that. Cancellation: nothing is reserved."""
        if self._hold_capacity is not None:
            await self._hold_capacity.acquire()
            self._held.add(received)

    def end_hold(self, received: Received[Any]) -> None:
        """Release the capacity that `hold` reserved, if any."""
        if received in self._held and self._hold_capacity is not None:
            self._held.remove(received)
            self._hold_capacity.release()

    # --- retry copies

    async def reserve(self, received: Received[Any]) -> None:
        """Reserve capacity for a retry copy. Cancellation: nothing is reserved."""
        await self._timer.reserve()
        self._reserved.add(received)

    def release(self, received: Received[Any]) -> None:
        """Release the capacity that `reserve` reserved, if any."""
        if received in self._reserved:
            self._reserved.remove(received)
            self._timer.release()

    def republish(self, settlement: Settlement) -> None:
        """Send the retry copy to the delay timer, because the original has been settled or may have been."""
        self._reserved.remove(settlement.received)
        self._timer.republish(Republish(settlement.received.delivery, settlement.plan.after))

    def close(self) -> None:
        """Record all remaining deliveries. Unanswered settlements are unknown, so their retry copies are published."""
        sent = [settlement for settlement in self.open.values() if isinstance(settlement, Settlement)]
        for settlement in sent:
            if settlement.plan.after and settlement.received in self._reserved:
                # without a reservation, the copy is already with the delay timer
                self.republish(settlement)
        for received in list(self._reserved):
            self.release(received)
        self.ended(FinalStatus.UNKNOWN, [settlement.received for settlement in sent])
        self.ended(self.default_status, list(self.open))
