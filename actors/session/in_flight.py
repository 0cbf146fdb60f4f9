"""The deliveries of one link session that have no final status yet, and the capacity that they occupy.

The actors of a session share this table and update it synchronously, so cancellation cannot come between an event and
its ledger entry. Only the methods of `InFlight` change a delivery's state:

=====================  =====================================================================
`take`                 It waits in the backlog.
`start`, `hand_over`   A worker has it, then perhaps the pre-settlement or the retrier.
`restart`              It is to be handled again, and counts as not started.
`sending`              Its settlement is on the way to the broker.
`roll_back`            The link has undone that settlement, and the worker must choose another.
`sent`                 That settlement awaits confirmation, so the delivery is only counted.
`ended` and the like   It has a final status. `close` ends whatever remains of the session.
=====================  =====================================================================
"""

from __future__ import annotations

import math
from collections.abc import Callable, KeysView, Sequence
from typing import Any, Protocol

import trio

from actors.messages import AwaitingConfirmation, Republish
from actors.reporting.recorder import LedgerRecorder
from actors.supervision.delay_timer import DelayTimer
from links.abc import Link, Received, Settlement
from links.errors import RolledBack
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


def _without_keys(_batch: Sequence[Received[Any]]) -> None:
    pass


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
        self.claim_size = 1
        """How many slots must be free, so that the link need not divide the deliveries of a `Received.claim`."""
        self._states: dict[Received[Any], Holder | Settlement | None] = {}
        """The state of each delivery: None in the backlog, then its holder, then the settlement that was sent."""
        self.open: KeysView[Received[Any]] = self._states.keys()
        """The deliveries that have no final status yet, except for those that only await confirmation."""
        self._unconfirmed: dict[AwaitingConfirmation, None] = {}
        self._unconfirmed_count = 0
        self.default_status = default_status
        self.needs_confirmation = False
        """The value of `Link.proves`."""
        self.last_attempt = math.inf
        """The policy's `max_attempts`."""
        self._forget: Callable[[Received[Any]], None]
        self._will_handle_again: Callable[[Received[Any]], None]
        self.now = trio.lowlevel.current_clock().current_time
        """Twice as fast as `trio.current_time`, which matters for each delivery. It also works in other threads."""
        self.last_arrival = self.last_freed = self.now()
        """When a delivery last arrived, and when one last gave up its slot other than by being released."""
        self._recorder = recorder
        self._timer = timer
        self._reserved: set[Received[Any]] = set()
        self._hold_capacity = None if held is None else trio.Semaphore(held)
        self._held: set[Received[Any]] = set()
        self.aside: set[Received[Any]] = set()
        """The deliveries that do not count towards the limit. Neither a pause nor a drain waits for them."""
        self.uncertain: set[Received[Any]] = set()
        """Those whose settlement is being retried, but may have been applied. See `NotApplied.uncertain`."""
        self._changed: trio.Event | None = None
        self._awaited: dict[Received[Any], trio.Event] = {}
        self.free_keys: Callable[[Sequence[Received[Any]]], None] = _without_keys
        """Lets the deliveries start that wait for the `serial_by` keys of these. A second call has no effect."""

    def bind(self, link: Link[Any]) -> None:
        """Note the session's link, once it is attached."""
        self.needs_confirmation, self._forget = link.proves, link.forget
        self._will_handle_again = link.will_handle_again

    def count(self) -> int:
        """Return the number of deliveries that have no final status yet. Any thread may call this."""
        return len(self._states) + self._unconfirmed_count

    # --- slots

    def take(self, batch: Sequence[Received[Any]]) -> None:
        """Add deliveries that the link has just received."""
        self.taken += len(batch)
        self._states.update(dict.fromkeys(batch))
        self._recorder.received(batch)
        self.last_arrival = self.now()
        self._wake()

    @property
    def free_slots(self) -> int:
        """How many more deliveries the link may receive. It may receive none unless a whole claim fits."""
        free = self.limit + len(self.aside) - self.taken
        return free if free >= self.claim_size else 0

    async def wait_for_slots(self) -> int:
        """Wait for a free slot, and return the number of free slots. Cancellation: no effect."""
        while not (free := self.free_slots):
            await self.changed()
        return free

    async def changed(self) -> None:
        """Wait until a slot is taken, freed or added. Cancellation: no effect."""
        if self._changed is None:
            self._changed = trio.Event()
        await self._changed.wait()

    def _wake(self) -> None:
        if self._changed is not None:
            self._changed.set()
            self._changed = None

    def grow(self, slots: int, maximum: int) -> None:
        """If no slot is free, add `slots` more, up to a limit of `maximum`."""
        if self.limit < maximum and not self.free_slots:
            self.limit = min(self.limit + slots, maximum)
            self._wake()

    def set_aside(self, received: Received[Any], *, keep_key: bool = False) -> None:
        """Stop counting a delivery towards the limit, unless `MAX_SET_ASIDE` others have been set aside."""
        if len(self.aside) < MAX_SET_ASIDE:
            self.aside.add(received)
            if not keep_key:
                self.free_keys([received])
            self._wake()

    def free(self, batch: Sequence[Received[Any]], *, released: bool = False) -> None:
        """Free the slots of deliveries that are no longer being processed. Call this once per delivery."""
        self.taken -= len(batch)
        self.free_keys(batch)
        if self.aside:
            self.aside.difference_update(batch)
        if self.uncertain:
            self.uncertain.difference_update(batch)
        if not released:
            self.last_freed = self.now()
        self._wake()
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

    # --- who has a delivery

    def start(self, received: Received[Any], worker: Holder) -> None:
        """Note that a worker is about to call the handler."""
        self._states[received] = worker
        received.started = True

    def restart(self, batch: Sequence[Received[Any]]) -> None:
        """Undo `start`, for deliveries that are about to return to the backlog. Revoked ones are unaffected."""
        for received in batch:
            if received in self._states:
                self._states[received], received.started = None, False
                self._will_handle_again(received)
        self._wake()  # a pause may be waiting for them

    def interrupt(self) -> None:
        """Note that a drain's grace period is over. That costs no message its last attempt, even in its settlement."""
        for received in self._states:
            received.interrupted = received.delivery.attempt >= self.last_attempt

    def hand_over(self, received: Received[Any], holder: Holder) -> bool:
        """Give a delivery to another holder. Return False if it has been revoked."""
        if received not in self._states:
            return False
        self._states[received] = holder
        return True

    def sending(self, settlement: Settlement) -> None:
        """Note that a settlement is about to be passed to the link."""
        self._states[settlement.received] = settlement

    def roll_back(self, received: Received[Any], verdict: RolledBack) -> None:
        """Return a delivery to the worker that waits for its commit."""
        self._states[received], received.rolled_back = None, verdict
        self._will_handle_again(received)
        self.unblock_worker(received)

    def sent(self, status: FinalStatus, batch: Sequence[Received[Any]]) -> AwaitingConfirmation:
        """Note that settlements await confirmation, except for deliveries that the broker has revoked meanwhile."""
        take = self._states.pop
        batch = [received for received in batch if take(received, _GONE) is not _GONE]
        sent = AwaitingConfirmation(status, len(batch), batch if self._recorder.observed else [])
        self._unconfirmed[sent] = None
        self._unconfirmed_count += sent.count
        for received in batch:
            received.sent_with = sent
        return sent

    def unsent(self) -> list[Received[Any]]:
        """Return the deliveries whose settlement has not been sent."""
        return [received for received, state in self._states.items() if not isinstance(state, Settlement)]

    # --- final statuses

    def end_unsettled(self, batch: Sequence[Received[Any]]) -> list[Received[Any]]:
        """End the deliveries that the caller will give back, and return them without any that were revoked."""
        still_open = [received for received in batch if received in self._states]
        self.ended(self.default_status, still_open)
        return still_open

    def ended(self, status: FinalStatus, batch: Sequence[Received[Any]]) -> None:
        """Record the final status of these deliveries. If it says "not settled", the `uncertain` ones are unknown."""
        for received in batch:
            del self._states[received]
        if self.uncertain and status in (FinalStatus.SUPERSEDED, self.default_status):
            self._recorder.ended(FinalStatus.UNKNOWN, [each for each in batch if each in self.uncertain])
            batch = [each for each in batch if each not in self.uncertain]
        self._recorder.ended(status, batch)

    def confirm(self, sent: AwaitingConfirmation, status: FinalStatus | None = None) -> None:
        """Record confirmed settlements. With `status`, record that instead, because no confirmation will come."""
        del self._unconfirmed[sent]
        self._unconfirmed_count -= sent.count
        observed, sent.observed = sent.observed, []  # they refer to `sent`
        self._recorder.ended(status or sent.status, [each for each in observed if each.sent_with is sent], sent.count)

    def abandon(self, received: Received[Any], status: FinalStatus | None = None) -> None:
        """End a delivery without settling it, and free all the capacity that it holds."""
        if received in self._states:
            self._end_without_settlement(self.default_status if status is None else status, received)
        self.release(received)
        self.end_hold(received)
        self.free([received])

    def lose(self, status: FinalStatus, received: Received[Any]) -> bool:
        """End a delivery that the broker has revoked, and cancel its holder, which then frees the slot.

        Return False if the delivery has already ended, or if the reply to its settlement will decide its status.
        """
        if (sent := received.sent_with) in self._unconfirmed:
            received.sent_with = None
            sent.count -= 1
            self._unconfirmed_count -= 1
            self._recorder.ended(status, [received])
            return True
        if received not in self._states:
            return False
        holder = self._states[received]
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
        holder = self._states[received]
        if holder is not None and (isinstance(holder, Settlement) or not holder.cancel(received)):
            return False
        self._end_without_settlement(FinalStatus.SUPERSEDED, received)
        return True

    def _end_without_settlement(self, status: FinalStatus, received: Received[Any]) -> None:
        self.ended(status, [received])
        self._forget(received)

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
        sent = [settlement for settlement in self._states.values() if isinstance(settlement, Settlement)]
        for settlement in sent:
            if settlement.plan.after and settlement.received in self._reserved:
                # without a reservation, the copy is already with the delay timer
                self.republish(settlement)
        for received in list(self._reserved):
            self.release(received)
        for unconfirmed in [*self._unconfirmed]:
            self.confirm(unconfirmed, FinalStatus.UNKNOWN)
        self.ended(FinalStatus.UNKNOWN, [settlement.received for settlement in sent])
        self.ended(self.default_status, list(self._states))
        self.free_keys = _without_keys  # the backlog may refer to this table
