"""The link of a `MemoryQueue`.

A link owns its unsettled deliveries. It has no task, and `end` closes it synchronously. A late settlement for an
earlier delivery of a message has no effect, because that delivery is no longer in `unsettled`.
"""

from collections.abc import Sequence
from typing import NoReturn

import trio

from links.abc import LINK, Link, Lost, Received, Settlement, SettlementMode, Verdict
from links.errors import LeaseLost, LinkError, MessageCancelled, NotApplied, OperationFailed, SettlementUnknown
from links.memory.log import Delivered, Settled, SettlementFailed
from links.memory.message import MemoryMessage
from links.memory.store import MemoryStore
from links.memory.turns import Turns
from settlement.delivery import new_delivery
from settlement.ledger import FinalStatus
from settlement.memory import Accept, PutBack, Reject
from settlement.tickets import Tracked

_ACCEPT = Accept


class MemoryLink(Link[bytes]):
    """A link to an in-memory queue, created by `MemoryQueue.attach`."""

    counts_crashes = True
    releases_freely = True
    tracked: Tracked | None = None
    """The tracked job that the link consumes, if any."""

    def __init__(self, store: MemoryStore, lost: Lost, *, lease: float | None, settles: SettlementMode) -> None:
        self.store = store
        self.lost = lost
        self.lease = lease
        self.keeps_leases = lease is not None
        self.settles = settles
        self.unsettled: dict[Received[bytes], MemoryMessage] = {}
        self.stopped = False
        self._end_reason: tuple[type[LinkError], str] | None = None
        self._ended = trio.Event()
        self._has_failed_call = False
        """Whether a call has failed since `receive` last found the queue empty."""
        self.forgotten: set[Received[bytes]] = set()
        """Unsettled deliveries that the caller has abandoned. They do not count as in flight."""
        self._settling: set[Received[bytes]] = set()
        """Deliveries whose settlement is in progress."""
        self._severed: set[Received[bytes]] = set()
        """Deliveries whose dedicated connection was lost before the settlement."""
        self._severed_while_settling: set[Received[bytes]] = set()
        """Deliveries whose dedicated connection was lost during the settlement."""

    # --- the Link interface

    async def receive(self, limit: int) -> Sequence[Received[bytes]]:
        """Wait for up to `limit` messages; see `links.abc.Link.receive`. Concurrent calls are allowed.

        Raises:
            ValueError: If `limit` is less than 1.

        Cancellation:
            No message is consumed, because there is no checkpoint between taking messages and returning them.
        """
        if limit < 1:
            raise ValueError(f"limit must be a whole number, 1 or more, not {limit!r}")
        await trio.lowlevel.checkpoint()
        store = self.store
        while True:
            self._check()
            self._check_call()
            if store.delayed or store.leases:
                store.process_due()
            if not self.stopped and (deliveries := self._claim(limit)):
                return deliveries
            if self._has_failed_call and self.keeps_leases:
                self._has_failed_call = False
                self.degraded(LINK, None)
            with trio.move_on_at(self._next_claim()):
                await store.changed.park()

    async def peek(self) -> bool | None:
        """Return whether a message is ready. Cancellation: no effect."""
        await trio.lowlevel.checkpoint()
        self.store.process_due()
        return self._has_ready()

    async def until_used(self) -> None:
        """In an app's test, wait until something happens to an empty queue. Cancellation: no effect."""
        store = self.store
        if store.broker.is_tested and store.is_empty and not store.faults.broken_calls:
            await store.changed.park()

    def stop(self) -> None:
        """Stop delivering messages. A pending `receive` keeps waiting until it is cancelled."""
        self.stopped = True

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Verdict]:
        """Apply settlement actions; see `links.abc.Link.settle`.

        Cancellation:
            Nothing is settled, because the actions are applied after any simulated latency.
        """
        store = self.store
        faults = self.store.faults
        if faults.slow_settlements:
            await self._settle_slowly(settlements, faults.slow_settlements)
        else:
            await trio.lowlevel.checkpoint_if_cancelled()
        if self._end_reason is not None:
            self._check()
        if store.leases:
            store.process_due()
        if store.turns is not None:
            _store_slow_downs(store.turns, settlements)

        if faults.broken_calls:
            faults.broken_calls -= 1
            return [self._unknown(settlement) for settlement in settlements]
        if faults.refused_settlements:
            return [self._maybe_refused(settlement) for settlement in settlements]

        verdicts: list[Verdict] = [None] * len(settlements)
        release = self.unsettled.pop
        turns = store.turns
        # Without a log or a history to write, a key to free or a set to end, releasing an accepted message is enough.
        is_recorded = store.log is not None or store.tickets is not None
        plain = not is_recorded and not store.unique and not store.has_had_members and store.order is None
        put_back = False
        for index, settlement in enumerate(settlements):
            message = release(settlement.received, None)
            if message is None:
                verdicts[index] = self._not_held(settlement.received)
                continue
            if turns is not None:
                turns.free_slot(message)
            if message.is_withdrawn:
                verdicts[index] = self._end_withdrawn(message, settlement)
            elif plain and type(settlement.plan.verb) is _ACCEPT:
                pass
            elif self._apply(message, settlement.plan.verb):
                put_back = True

        if self.forgotten:
            self.forgotten.difference_update(settlement.received for settlement in settlements)
        if put_back or turns is not None or store.emptied:
            store.wake()
        return verdicts

    async def until_broken(self) -> NoReturn:
        """Wait until the link ends, and raise the error that ended it.

        Cancellation:
            Has no effect on the link.
        """
        await self._ended.wait()
        self._check()
        raise AssertionError("unreachable: _check() raises once the link has ended")

    async def extend(self, held: Sequence[Received[bytes]]) -> Sequence[Received[bytes]]:
        """Renew each lease for its full duration from now; see `links.abc.Link.extend`.

        Cancellation:
            The previous expiry times still apply.
        """
        if self.lease is None:
            raise NotImplementedError(f"{self.store.name!r} has no lease to extend; create the queue with lease=...")
        if self.store.faults.slow_extensions:
            await self._simulate_latency(self.store.faults.slow_extensions)
        else:
            await trio.lowlevel.checkpoint()
        self._check()
        self._check_call()
        self.store.process_due()

        expires = trio.current_time() + self.lease
        lost: list[Received[bytes]] = []
        for received in held:
            if received not in self.unsettled:
                lost.append(received)
                continue
            if received.expires is not None and received.expires <= trio.current_time():  # already expired
                self.store.track_leases([received], expires, self)
            received.expires = expires
        return lost

    def forget(self, received: Received[bytes]) -> None:
        """Abandon a delivery. It is requeued when its lease expires or the link closes.

        If the runtime has marked it as `Received.lapsed`, it is requeued now, without using an attempt. If it was
        cancelled, it is removed now.
        """
        if received in self.unsettled and (received.lapsed or self.unsettled[received].is_withdrawn):
            message = self.release(received)
            why = "cancelled" if message.is_withdrawn else "lease not renewed"
            self.store.return_unsettled(message, why, counted=False)
            self.store.wake()
        elif received in self.unsettled:
            self.forgotten.add(received)
            if self.is_lapsed(received):
                self.store.lapse(received, self)
                self.store.wake()

    def is_lapsed(self, received: Received[bytes]) -> bool:
        """Return whether this link still holds the delivery although its lease has expired."""
        expires = received.expires
        return received in self.unsettled and expires is not None and expires <= trio.current_time()

    async def give_back(self, unsettled: Sequence[Received[bytes]]) -> None:
        """Requeue deliveries now. Each counts as an attempt if `Received.counts` says so.

        Cancellation:
            The deliveries are requeued anyway.
        """
        for received in unsettled:
            if received in self.unsettled:
                self.store.return_unsettled(self.release(received), "given back", counted=received.counts)
        self.store.wake()
        await trio.lowlevel.checkpoint()

    # --- called by the broker and the queue

    def end(self, kind: type[LinkError], why: str, *, orderly: bool = False) -> None:
        """Close the link and requeue its unsettled deliveries.

        Args:
            kind: The class of the error that later calls raise.
            why: The reason, for that error and for the broker's log.
            orderly: True for a clean detach, in which `Received.counts` decides what is an attempt. Otherwise all are.
        """
        if self._end_reason is not None:
            return
        self._end_reason = (kind, why)
        self._ended.set()
        for received, message in [*self.unsettled.items()]:
            self.store.return_unsettled(message, why, counted=received.counts or not orderly)
            self.release(received)
        self.store.links.remove(self)
        self.store.wake()

    def sever(self, received: Received[bytes]) -> None:
        """Simulate the loss of a delivery's dedicated connection: requeue the message and call `lost`."""
        if received in self._settling:
            self._severed_while_settling.add(received)
        else:
            self._severed.add(received)
        self.store.return_unsettled(self.release(received), "its connection broke")
        self.store.wake()
        self.lost(received, FinalStatus.UNSETTLED)

    def release(self, received: Received[bytes]) -> MemoryMessage:
        """Remove a delivery from this link and return its message, without requeueing it."""
        self.forgotten.discard(received)
        message = self.unsettled.pop(received)
        if self.store.turns is not None:
            self.store.turns.free_slot(message)
        return message

    # --- internals

    def _claim(self, limit: int) -> Sequence[Received[bytes]]:
        """Take up to `limit` messages from the queue, and return their deliveries. There may be none."""
        return self._deliver(self.store.take(limit, self)) if self._has_ready() else ()

    def _has_ready(self) -> bool:
        store = self.store
        has_ready = store.fresh or store.returned or (store.turns is not None and store.turns.lines)
        return bool(has_ready or (store.lapsed and store.claimable(self)))

    def _next_claim(self) -> float:
        """Return when a claim may next succeed, unless the queue changes before."""
        return self.store.next_time()

    def _check(self) -> None:
        """Raise the error that ended this link, if it has ended."""
        if self._end_reason is not None:
            kind, why = self._end_reason
            raise kind(f"{self.store.name!r} on {self.store.broker.name}: {why}")

    def _check_call(self) -> None:
        """Raise `OperationFailed` if `MemoryBroker.break_calls` has asked for another failure."""
        faults = self.store.faults
        if faults.broken_calls:
            faults.broken_calls -= 1
            self._has_failed_call = True
            raise OperationFailed(
                f"{self.store.name!r} on {self.store.broker.name}: operation failed (injected by break_calls)"
            )

    async def _settle_slowly(self, settlements: Sequence[Settlement], seconds: float) -> None:
        settling = {settlement.received for settlement in settlements}
        self._settling |= settling
        try:
            await self._simulate_latency(seconds, settling)
        finally:
            self._settling -= settling

    async def _simulate_latency(self, seconds: float, settling: set[Received[bytes]] | None = None) -> None:
        """Sleep for `seconds`, or until an injected fault interrupts the call."""
        deadline = trio.current_time() + seconds
        faults = self.store.faults
        await trio.lowlevel.checkpoint()
        while trio.current_time() < deadline and self._end_reason is None and not faults.broken_calls:
            if settling and settling <= self._severed_while_settling:
                return
            with trio.move_on_at(deadline):
                await self.store.changed.park()

    def _deliver(self, messages: Sequence[MemoryMessage]) -> Sequence[Received[bytes]]:
        store = self.store
        unsettled = self.unsettled
        source = store.name
        expires = None if self.lease is None else trio.current_time() + self.lease
        deliveries: list[Received[bytes]] = []
        for message in messages:
            body = message.body
            delivery = new_delivery(
                body,
                body,
                message.headers,
                message.attempt,
                message.count,
                source,
                message.id,
                message.key,
                None,
                message.member_of,
                message.after,
                0 if message.failure is None else message.failure.attempts,
            )
            received = Received(delivery, message, expires)
            received.unique_key = message.unique_key
            unsettled[received] = message
            deliveries.append(received)
        if store.tickets is not None:
            store.tickets.note_claims(store, deliveries, self.tracked)
        if expires is not None:
            store.track_leases(deliveries, expires, self)
        held = len(unsettled) - len(self.forgotten)
        if held > store.most_unsettled:  # noqa: PLR1730 -- `max` would add a call to every receive
            store.most_unsettled = held
        if store.log is not None:
            store.log.extend(Delivered(source, message.id, message.attempt) for message in messages)
        return deliveries

    def _apply(self, message: MemoryMessage, action: object) -> bool:
        """Apply a settlement action to a released message, and return whether it was requeued."""
        match action:
            case PutBack(delay):
                if action.failure is not None:
                    message.failure = action.failure
                self.store.requeue(message, delay=delay, counted=action.counted)
            case Accept():
                self.store.note_end(message, "finished")
            case Reject():
                self.store.note_end(message, "dropped")
            case _:
                raise TypeError(f"links.memory settles with Accept, PutBack or Reject, not {action!r}")
        if self.store.log is not None:
            self.store.log.append(Settled(self.store.name, message.id, action))
        return isinstance(action, PutBack)

    def _end_withdrawn(self, message: MemoryMessage, settlement: Settlement) -> Verdict:
        """Settle a released message that must not return, unless that would retry or dead-letter it."""
        line = settlement.plan.line
        is_refused = line is FinalStatus.DEAD_LETTERED and self.store.is_replaced(message)
        is_deleted = message.tracked is not None and message.tracked.is_deleted
        if not (is_refused or is_deleted or isinstance(settlement.plan.verb, PutBack)):
            self._apply(message, settlement.plan.verb)
            return None
        self.store.return_unsettled(message, "cancelled")
        self.store.wake()
        return MessageCancelled(f"message {message.id} of {self.store.name!r} was cancelled, deleted or replaced")

    def _not_held(self, received: Received[bytes]) -> Verdict:
        """Return the error for the settlement of a delivery that this link no longer holds."""
        name = self.store.name
        broker = self.store.broker.name
        what = f"message {received.delivery.id} of {name!r} on {broker}"
        if received in self._severed_while_settling:
            self._severed_while_settling.discard(received)
            return SettlementUnknown(f"{what}: connection lost during settlement; the message may be redelivered")
        if received in self._severed:
            self._severed.discard(received)
            return NotApplied(f"{what}: connection lost before settlement; the message will be redelivered")
        return LeaseLost(f"{what} is no longer held by this link; the settlement had no effect")

    def _maybe_refused(self, settlement: Settlement) -> Verdict:
        """Refuse a settlement if `MemoryBroker.refuse_settlements` has asked for another refusal, or else apply it."""
        received = settlement.received
        faults = self.store.faults
        if received not in self.unsettled:
            return self._not_held(received)
        if not faults.refused_settlements:
            self._release_and_apply(settlement)
            return None
        faults.refused_settlements -= 1
        if self.store.log is not None:
            self.store.log.append(SettlementFailed(self.store.name, received.delivery.id, "refused"))
        return NotApplied(
            f"message {received.delivery.id} of {self.store.name!r}: settlement refused (injected by "
            "refuse_settlements); the message stays unsettled"
        )

    def _unknown(self, settlement: Settlement) -> Verdict:
        """Simulate an interrupted settlement: apply it or not, at random, and return `SettlementUnknown`."""
        received = settlement.received
        if received not in self.unsettled:
            self._severed_while_settling.discard(received)
            self._severed.discard(received)
        elif self.store.broker.fault_rng.random() < 0.5:  # noqa: PLR2004 -- even odds
            self._release_and_apply(settlement)
        else:
            self._leave_unsettled(received, "call broken")
        return SettlementUnknown(
            f"message {received.delivery.id} of {self.store.name!r}: settlement interrupted (injected by "
            "break_calls); the message may be redelivered"
        )

    def _release_and_apply(self, settlement: Settlement) -> None:
        message = self.release(settlement.received)
        if message.is_withdrawn:
            self._end_withdrawn(message, settlement)
        else:
            self._apply(message, settlement.plan.verb)
        self.store.wake()

    def _leave_unsettled(self, received: Received[bytes], why: str) -> None:
        if self.store.log is not None:
            self.store.log.append(SettlementFailed(self.store.name, received.delivery.id, why))
        self.forget(received)  # requeues it immediately if the lease has already expired


def _store_slow_downs(turns: Turns, settlements: Sequence[Settlement]) -> None:
    """Move the next times of the keys that handlers have slowed down, even if a settlement then fails."""
    for settlement in settlements:
        received = settlement.received
        if received.slow_down > 0:
            turns.slow_down(received.delivery.key, trio.current_time() + received.slow_down)
