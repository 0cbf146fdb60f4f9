"""The deliveries of one link session that have no final status yet.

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

from collections.abc import Iterable, KeysView, Sequence
from typing import Any, Protocol

from actors.delivery.capacity import Capacity
from actors.delivery.messages import AwaitingConfirmation
from actors.reporting.recorder import LedgerRecorder
from links.abc import Link, Received, Settlement
from links.errors import RolledBack
from settlement.ledger import FinalStatus

_GONE: Any = object()
"""The default for looking up a delivery that has left the table. None will not do, because it is a state."""


class Holder(Protocol):
    """The component that is currently processing a delivery."""

    def cancel(self, received: Received[Any]) -> bool:
        """Stop processing the delivery. Return False if that cannot be done, as after its settlement was submitted."""
        ...


class InFlight:
    """The table of a link session's deliveries that have no final status yet, and of who has each.

    `default_status` is the final status of a delivery that is never settled.
    """

    def __init__(
        self,
        link: Link[Any],
        capacity: Capacity,
        recorder: LedgerRecorder,
        default_status: FinalStatus,
    ) -> None:
        self.capacity = capacity
        self.default_status = default_status
        self.needs_confirmation = link.proves
        self._link = link
        self._recorder = recorder
        self._states: dict[Received[Any], Holder | Settlement | None] = {}
        """The state of each delivery: None in the backlog, then its holder, then the settlement that was sent."""
        self.open: KeysView[Received[Any]] = self._states.keys()
        """The deliveries that have no final status yet, except for those that only await confirmation."""
        self.uncertain: set[Received[Any]] = set()
        """The deliveries whose settlement is being retried, but may have been applied. See `NotApplied.uncertain`."""
        self.cancelled: set[Received[Any]] = set()
        """The deliveries that were cancelled during their handler's call. They stay in flight until that has ended."""
        self._unconfirmed: dict[AwaitingConfirmation, None] = {}
        """The groups of settlements that await the broker's confirmation, as an ordered set."""
        self._unconfirmed_count = 0

    def count(self) -> int:
        """Return the number of deliveries that have no final status yet. Any thread may call this."""
        return len(self._states) + self._unconfirmed_count

    @property
    def is_sending(self) -> bool:
        """Whether the settlement of any delivery is on the way to the broker."""
        return any(isinstance(state, Settlement) for state in self._states.values())

    # --- who has a delivery

    def take(self, batch: Sequence[Received[Any]]) -> None:
        """Add deliveries that the link has just received."""
        self._states.update(dict.fromkeys(batch))
        self.capacity.take(len(batch))
        self._recorder.received(batch)

    def start(self, received: Received[Any], worker: Holder) -> None:
        """Note that a worker is about to call the handler."""
        self._states[received] = worker
        received.started = True

    def restart(self, batch: Sequence[Received[Any]]) -> None:
        """Mark deliveries as not started, before they return to the backlog. Revoked ones are unaffected."""
        for received in batch:
            if received in self._states:
                self._states[received] = None
                received.started = False
                self._link.will_handle_again(received)
        self.capacity.wake()  # a pause may be waiting for them

    def interrupt(self) -> None:
        """Note that a drain's grace period is over, and mark the deliveries whose attempts are to be given back."""
        self.spare(self._states)

    def spare(self, deliveries: Iterable[Received[Any]]) -> None:
        """Note that these deliveries are cut short through no fault of theirs, so their attempts may be given back."""
        for received in deliveries:
            received.interrupted = True

    def abort_transactions(self) -> None:
        """Have the link roll back the handlers' transactions that a cancelled or failed session will never commit.

        Closing the link does that too. But it comes after the settlements that are being sent, which may be waiting for
        the locks of these transactions, as every write does on SQLite.
        """
        for received in self.unsent():
            if received.commits:
                self._link.settlement_deferred(received)

    def hand_over(self, received: Received[Any], holder: Holder) -> bool:
        """Give a delivery to another holder. Return False if it has been revoked."""
        if received not in self._states:
            return False
        self._states[received] = holder
        return True

    def sending(self, settlements: Sequence[Settlement]) -> None:
        """Note that these settlements are about to be passed to the link."""
        for settlement in settlements:
            self._states[settlement.received] = settlement

    def roll_back(self, received: Received[Any], verdict: RolledBack) -> None:
        """Return a delivery to the worker that waits for its commit."""
        self._states[received] = None
        received.rolled_back = verdict
        self._link.will_handle_again(received)
        self.capacity.unblock_worker(received)

    def sent(self, status: FinalStatus, batch: Sequence[Received[Any]]) -> AwaitingConfirmation:
        """Note that settlements await confirmation, except for deliveries that the broker has revoked meanwhile."""
        take = self._states.pop
        batch = [received for received in batch if take(received, _GONE) is not _GONE]
        if self.uncertain:
            self.uncertain.difference_update(batch)
        sent = AwaitingConfirmation(status, len(batch), batch if self._recorder.observed else [])
        self._unconfirmed[sent] = None
        self._unconfirmed_count += sent.count
        for received in batch:
            received.sent_with = sent
        return sent

    def holder_of(self, received: Received[Any]) -> Holder | None:
        """Return who is processing a delivery, unless it is in the backlog, is being settled or has ended."""
        holder = self._states.get(received)
        return None if isinstance(holder, Settlement) else holder

    def being_sent(self) -> list[Received[Any]]:
        """Return the deliveries whose settlement is on the way to the broker."""
        return [received for received, state in self._states.items() if isinstance(state, Settlement)]

    def unsent(self) -> list[Received[Any]]:
        """Return the deliveries whose settlement has not been sent."""
        return [received for received, state in self._states.items() if not isinstance(state, Settlement)]

    # --- final statuses

    def end_unsettled(self, batch: Sequence[Received[Any]]) -> list[Received[Any]]:
        """End deliveries without a settlement, and return those that the caller must give back.

        That leaves out those that were revoked, and those that have lapsed, which the link releases when it can.
        """
        for received in batch:
            if received.lapsed and received in self._states:
                self._end_without_settlement(FinalStatus.SUPERSEDED, received)
        still_open = [received for received in batch if received in self._states]
        if self.default_status is FinalStatus.UNSETTLED:  # At most once, a message cannot be handed back.
            self.ended(FinalStatus.RELEASED, [received for received in still_open if not received.started])
        self.ended(self.default_status, [received for received in still_open if received in self._states])
        return still_open

    def ended(self, status: FinalStatus, batch: Sequence[Received[Any]]) -> None:
        """Record the final status of these deliveries.

        If the status means that they were not settled, those in `uncertain` are recorded as unknown instead. Those in
        `cancelled` are recorded as such, unless their handlers have succeeded nevertheless.
        """
        for received in batch:
            del self._states[received]
        if self.cancelled and (cancelled := self.cancelled.intersection(batch)):
            self.cancelled -= cancelled
            if status is not FinalStatus.ACKED:
                self._recorder.ended(FinalStatus.CANCELLED, [each for each in batch if each in cancelled])
                batch = [each for each in batch if each not in cancelled]
        if self.uncertain and status in (FinalStatus.SUPERSEDED, self.default_status):
            self._recorder.ended(FinalStatus.UNKNOWN, [each for each in batch if each in self.uncertain])
            self._recorder.ended(status, [each for each in batch if each not in self.uncertain])
        else:
            self._recorder.ended(status, batch)
        if self.uncertain:
            self.uncertain.difference_update(batch)

    def confirm(self, sent: AwaitingConfirmation, status: FinalStatus | None = None) -> None:
        """Record confirmed settlements. With `status`, record that instead, because no confirmation will come."""
        del self._unconfirmed[sent]
        self._unconfirmed_count -= sent.count
        observed = [each for each in sent.observed if each.sent_with is sent]
        sent.observed = []  # The deliveries refer to `sent`, so the list would make a reference cycle.
        self._recorder.ended(status or sent.status, observed, sent.count)

    def abandon(self, received: Received[Any], status: FinalStatus | None = None) -> None:
        """End a delivery without settling it, and free all the capacity that it holds."""
        if received in self._states:
            self._end_without_settlement(self.default_status if status is None else status, received)
        self.capacity.cancel_copy(received)
        self.capacity.end_hold(received)
        self.capacity.free([received])

    def lose(self, status: FinalStatus, received: Received[Any]) -> bool:
        """End a delivery that the broker has revoked, and cancel its holder, which then frees the slot.

        Return False if the delivery has already ended, or if the reply to its settlement will decide its status.
        """
        sent = received.sent_with
        if sent in self._unconfirmed:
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

    def expire(self, received: Received[Any], *, lapses: bool) -> bool:
        """Supersede a delivery whose lease has expired by the local clock, and cancel its holder.

        With `lapses`, it is marked as `Received.lapsed`, so that the link can return it without using an attempt.
        Return False if it has ended, or if its settlement was submitted. The broker then decides about the lease.
        """
        if received not in self._states:
            return False
        holder = self._states[received]
        if isinstance(holder, Settlement):
            return False
        if holder is not None and not holder.cancel(received):
            return False
        received.lapsed = lapses
        self._end_without_settlement(FinalStatus.SUPERSEDED, received)
        return True

    def _end_without_settlement(self, status: FinalStatus, received: Received[Any]) -> None:
        self.ended(status, [received])
        self._link.forget(received)

    def close(self) -> None:
        """Record all remaining deliveries. Unanswered settlements are unknown, so their retry copies are published."""
        sent = [settlement for settlement in self._states.values() if isinstance(settlement, Settlement)]
        self.capacity.close(sent)
        for unconfirmed in [*self._unconfirmed]:
            self.confirm(unconfirmed, FinalStatus.UNKNOWN)
        self.ended(FinalStatus.UNKNOWN, [settlement.received for settlement in sent])
        self.ended(self.default_status, list(self._states))
