"""The link for the lock strategies.

It has one `Slot` for each concurrent claim. A claim has one row, or up to a batch of rows. While the queue is empty,
one slot polls and the others wait. While it has rows, they all claim concurrently.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final, Protocol, TypeVar, cast

import trio

from links._runtime import LINK
from links.abc import Lost, Received, Settlement, Verdict, log, log_fields
from links.errors import (
    ConnectionBroken,
    LeaseLost,
    LinkBroken,
    LinkError,
    LinkRefused,
    NotApplied,
    OperationFailed,
    SettlementUnknown,
    TransactionEnded,
)
from links.sql.connections.connector import Connector
from links.sql.connections.writes import End, Finished, Transaction
from links.sql.consuming.claims import ClaimRequest, ClaimResult
from links.sql.consuming.handler_transactions import (
    INCOMPLETE,
    ClaimHandle,
    acks_with_writes,
    attach,
    by_transaction,
    check_one_call,
    handle_of,
    not_in_flight,
    reserve_block,
    run_callbacks,
    verdict_for,
)
from links.sql.consuming.link import LinkContext, SqlLink
from links.sql.consuming.set_aside import SetAside, Step
from links.sql.consuming.settle_deadline import SettleDeadline
from links.sql.consuming.verdicts import RESULT_UNKNOWN, lock_lost
from links.sql.locks.holder import CONNECTION_CLOSED, LockHolder
from links.sql.locks.progress import DeadLetterRefused, Progress
from links.sql.locks.requests import Joined, Request
from links.sql.model.codec import ClaimedRow, UnreadableHeaders, any_large
from links.sql.model.session import caused_by
from links.sql.model.timing import TIMING, backoff
from links.sql.table import Table
from settlement.delivery import Delivery
from settlement.ledger import FinalStatus
from settlement.sql import SettlementAction

R = TypeVar("R")
_AFTER_CONFLICT: Final = 0.01
"""How long a row is skipped at first if only a conflict prevented its settlement."""
_CLAIMING: Final = "claiming on a dedicated connection"
_UNLOCKED: Final = "the row could not be locked again after a commit or rollback; another consumer may have claimed it"
_UNSETTLED: Final = Step.DEAD_LETTER, Step.SETTLE
_MAX_FAILURES: Final = 5
"""How many claims must fail in a row, on connections that work, before the link does."""
_LARGE_CLAIMS: Final = 3
"""How many claims of large rows run at once. A driver holds several copies of a row while it reads it."""


class SlotOwner(Protocol):
    """What a `Slot` needs from the `LockLink` that runs it."""

    context: LinkContext
    aside: SetAside
    close_timeout: float
    size: int

    async def until_turn(self, slot: Slot) -> ClaimRequest:
        """Wait until this slot should claim. Call `end_turn` afterwards. Cancellation: no effect."""
        ...

    def end_turn(self, slot: Slot) -> None:
        """Note that a slot's claim has returned."""
        ...

    def next_request(self, slot: Slot) -> ClaimRequest | None:
        """Return the request for a claim that directly follows a settlement, or None if there should be none."""
        ...

    def claimed(self, slot: Slot, request: ClaimRequest, result: ClaimResult) -> dict[Received[Any], ClaimedRow]:
        """Turn a slot's new rows into deliveries, and let the next slot claim."""
        ...

    def ended(self, received: Received[Any]) -> None:
        """Note that a row's lock has been released, which may free other rows with the same key."""
        ...

    def lose(self, deliveries: Sequence[Received[Any]], reason: str) -> None:
        """Report locks that ended unexpectedly, except for the rows that nobody has received yet."""
        ...

    def set_aside(self, row_id: Any, cause: Exception, *, transient: bool) -> None:
        """Skip a row for a while, because its settlement failed and it is claimable again."""
        ...

    def fail(self, error: LinkError) -> None:
        """Make `receive` raise."""
        ...

    def report(self, problem: LinkError | None, started: float) -> None:
        """Note the result of a claim. If none works and no row is held, the link fails, so that it is restarted."""
        ...


class Slot:
    """A task that claims rows with one `LockHolder`, and serves requests for them. It is their `TransactionOwner`."""

    def __init__(self, link: SlotOwner, holder: LockHolder) -> None:
        self._link, self.holder = link, holder
        self.claim = object()
        """Identifies the claim whose rows it holds."""
        self.claiming: object = None
        """Identifies the running claim."""
        self._rows: dict[Received[Any], ClaimedRow] = {}
        self._requests: deque[Request] = deque()
        self._changed = trio.lowlevel.ParkingLot()
        self._transaction: Transaction | None = None
        """That of a handler. The rows of a split batch take turns, and their requests wait until it has ended."""
        self._members: Sequence[Received[Any]] = ()
        self._ending: Request | None = None
        """Asks to end the transaction: to commit it with these acks or, without any, to roll it back."""
        self._stopped = self._monitored = False
        self._monitor: trio.CancelScope | None = None
        self._serving: trio.CancelScope | None = None
        self._deadline = math.inf

    # --- called by the link

    def submit(self, request: Request) -> Request:
        """Queue a request."""
        if not (self._requests or self._ending):
            self._deadline = math.inf
        self._requests.append(request)
        self._wake()
        return request

    def end_transaction(self, acks: Mapping[Received[Any], SettlementAction | None]) -> Request | None:
        """Invalidate the handler's connection, and return the request that ends its transaction, if it has one."""
        if self._transaction is not None and self._ending is None:
            if not self._requests:
                self._deadline = math.inf
            self._transaction.cut_short()
            self._ending = Request(acks)
            self._wake()
        return self._ending

    def has(self, current: Transaction | None) -> bool:
        """Return whether a transaction has not ended."""
        return current is not None and current is self._transaction

    def undo(self, deliveries: Iterable[Received[Any]]) -> None:
        """Roll back the handler's writes, if they belong to any of these deliveries."""
        if self._transaction and any(self.has(handle_of(each.delivery).transaction) for each in deliveries):
            self.end_transaction({})

    def _wake(self) -> None:
        if self._stopped:
            self._drop_requests()
        elif self._monitor is not None:
            self._monitor.cancel()
        else:
            self._changed.unpark_all()

    def hurry(self) -> None:
        """Give the requests so far one close timeout. After that they are interrupted, which closes the connection."""
        self.end_transaction({})
        self._deadline = min(self._deadline, trio.current_time() + self._link.close_timeout)
        if self._serving is not None:
            self._serving.deadline = min(self._serving.deadline, self._deadline)

    @property
    def busy_with(self) -> object:
        """Identifies the running claim or request, if there is one."""
        return self.claiming or self._serving

    @property
    def holds_rows(self) -> bool:
        """Whether a claim has not ended."""
        return bool(self._rows)

    @property
    def unmonitored(self) -> bool:
        """Whether rows are held, and a lost connection would go unnoticed."""
        return bool(self._rows) and not self._monitored

    def monitor(self, claim: object) -> None:
        """Start monitoring the connection, if this claim still lasts."""
        if self.claim is claim and self._rows:
            self._monitored = True
            self._changed.unpark_all()

    # --- called by handlers

    @property
    def dialect(self) -> Connector:
        return self._link.context.connections.dialect

    @property
    def table(self) -> Table[Any]:
        return self._link.context.spec.table

    @property
    def isolation(self) -> str | None:
        return self.holder.isolation

    @property
    def _in_block(self) -> bool:
        return self._transaction is not None and self._transaction.in_block

    async def enter_block(self, delivery: Delivery[Any], batch: Sequence[ClaimHandle] | None) -> Transaction:
        handle: ClaimHandle = handle_of(delivery)
        if (current := handle.transaction) is None:
            current = await self._new_transaction(delivery, batch)
        if not self.has(current) or self._ending is not None:
            raise not_in_flight(delivery)
        reserve_block(current, delivery)
        try:
            while self._monitor is not None:
                self._monitor.cancel()
                await self._changed.park()
            if not (current.in_block and await current.enter()):
                raise not_in_flight(delivery)
        except BaseException:
            self.exit_block(current)
            raise
        return current

    async def _new_transaction(self, delivery: Delivery[Any], batch: Sequence[ClaimHandle] | None) -> Transaction:
        if batch is None and self._link.size > 1:
            raise ValueError(
                f"{delivery.source!r}: transaction(delivery) is not available in a batch handler with RowLock or "
                "AdvisoryLock, because the rows of a batch share one transaction; use transaction(batch)"
            )
        check_one_call(self.dialect, self._link.context.limit, self._link.size)
        handle: ClaimHandle = handle_of(delivery)
        while handle.transaction is None:
            held = {handle_of(received.delivery): received for received in self._rows}
            members = [held[each] for each in batch or [handle] if each in held]
            if len(members) < len(batch or [handle]) or self.is_settling(handle):
                raise not_in_flight(delivery)
            if self._transaction is not None or self._requests:
                await self._changed.park()
            else:
                self._transaction, self._members = self.holder.new_transaction(), members
                attach(members, self._transaction)
        return handle.transaction

    def exit_block(self, current: Transaction) -> None:
        current.exit()
        if not self.has(current):  # it has ended meanwhile
            current.abort()
        self._changed.unpark_all()

    def is_settling(self, handle: ClaimHandle) -> bool:
        requests = [*self._requests, *([self._ending] if self._ending else [])]
        return any(handle_of(each.delivery) is handle for request in requests for each in request.actions)

    # --- the slot's task

    async def run(self) -> None:
        """Claim and serve. Cancellation: rows that no handler has seen are released, within one close timeout."""
        try:
            while True:
                await self._claim()
                await self._hold()
        finally:
            self._stopped = True

    async def _claim(self) -> None:
        link, pause = self._link, 0.0
        while not self._rows:
            self.holder.rest()
            request, found, self.claiming = await link.until_turn(self), ClaimResult(), object()
            problem: LinkError | None = None
            started = trio.current_time()
            try:
                found = await self.holder.claim(request)
            except LinkRefused as error:
                link.fail(problem := error)
            except (ConnectionBroken, OperationFailed) as error:
                problem = error
            finally:
                self.claiming = None
                link.end_turn(self)
                self._start_holding(request, found)
            link.report(problem, started)
            if pause := 0.0 if problem is None else backoff(pause, 0.05, 5.0):
                await trio.sleep(pause)

    def _start_holding(self, request: ClaimRequest, found: ClaimResult) -> None:
        self._drop_transaction()
        self._monitored, self.claim = False, object()
        self._rows = self._link.claimed(self, request, found)

    async def _hold(self) -> None:
        try:
            while self._rows:
                if self._in_block and self._monitored:
                    await self._watch_block()
                elif self._ending is not None:
                    await self._finish(self._ending)
                elif self._requests and self._transaction is None:
                    await self._serve(self._next_request())
                elif self._monitored:
                    await self._watch()
                else:
                    await self._changed.park()
        finally:
            self._drop_requests()
            rows = {row: received.counts for received, row in self._rows.items()}
            for received in [*self._rows]:
                self._end(received)
            if self._serving is not None:  # it was cancelled, so the state of the transaction is unknown
                self.holder.close()
            elif not (self._in_block or all(rows.values())):
                with trio.move_on_after(self._link.close_timeout, shield=True):
                    if self._transaction is not None:
                        await self._transaction.finish(keep=False)
                    await self.holder.release(rows, last=True)
            self._drop_transaction()

    def _next_request(self) -> Request:
        """Join waiting settlements. Under row locks, each commit must lock the rest of the batch again."""
        requests = self._requests
        if len(requests) > 1 and self._link.size > 1:
            joined = Joined()
            while requests and joined.add(requests[0]):
                requests.popleft()
            if joined.actions:
                requests.appendleft(joined)
        return requests[0]

    async def _watch(self) -> None:
        with trio.CancelScope() as self._monitor:
            reason = await self.holder.until_lost()
            self.holder.close()
            self._lose([*self._rows], reason)
        self._monitor = None
        self._changed.unpark_all()

    async def _watch_block(self) -> None:
        """Poll, because only the handler may wait for the connection's socket."""
        with trio.move_on_after(TIMING.tick):
            await self._changed.park()
        if self._in_block and self.holder.is_lost():
            self.holder.close()
            self._lose([*self._rows], "the connection was closed")

    def _drop_requests(self) -> None:
        ending, self._ending = self._ending, None
        if ending is not None:
            ending.finish()
        while self._requests:
            self._requests.popleft().finish()

    def _drop_transaction(self) -> None:
        current, self._transaction, self._members = self._transaction, None, ()
        if current is not None:
            current.abort()
        if self._changed:
            self._changed.unpark_all()

    async def _finish(self, request: Request) -> None:
        """End the handler's transaction. Cancellation: the result is unknown; the caller must close the connection."""
        current, members = cast("Transaction", self._transaction), [x for x in self._members if x in self._rows]
        acks = {self._rows[each]: action for each in members if (action := request.actions.get(each))}
        keep = bool(acks) and len(acks) == len(self._members)
        request.verdicts.update((each, _interrupted()) for each in members if each in request.actions)
        finished: Finished | None = None
        lost: Sequence[ClaimedRow] = [*self._rows.values()]
        with trio.CancelScope(deadline=self._deadline) as self._serving:
            finished = await current.finish(keep=keep, settlement=self.holder.settling(acks) if keep else None)
            held = finished.end in (End.ROLLED_BACK, End.FAILED, End.REFUSED)
            over = set[ClaimedRow]() if held else {self._rows[each] for each in members}
            lost = await self.holder.resume([*over], [row for row in lost if row not in over])
        interrupted, self._serving = self._serving.cancelled_caught, None
        finished = finished or current.abandon()
        if interrupted:
            self.holder.close()
        self._conclude(request, finished if keep or finished.end is End.BY_HANDLER else INCOMPLETE, members, {*lost})
        attach([each for each in members if not (current.has_writes and each in self._rows)], None)
        self._ending = None
        self._drop_transaction()
        request.finish()

    def _conclude(
        self, request: Request, finished: Finished, members: Sequence[Received[Any]], lost: set[ClaimedRow]
    ) -> None:
        """Give verdicts to the settlements that the end of a transaction has decided, and report the rows it lost."""
        carried: Collection[Received[Any]] = request.actions
        if finished.end is End.BY_HANDLER:
            carried, lost = request.settling, {*lost, *map(self._rows.__getitem__, members)}
        decided = [each for each in members if each in carried]
        verdict = verdict_for(finished, decided, self._link.aside) if decided else None
        reason = "the connection was closed" if (closed := self.holder.is_lost()) else _UNLOCKED
        for received in members:
            row, result = self._rows[received], verdict
            if row in lost and received in request.settling and received not in carried:
                result = LeaseLost(reason)
            elif received not in carried:
                continue
            elif row in lost and isinstance(verdict, NotApplied):
                result = lock_lost(reason, verdict)
            if isinstance(result, LeaseLost | TransactionEnded):
                self._link.set_aside(row.id, result, transient=closed and finished.end is not End.BY_HANDLER)
            if not isinstance(result, NotApplied):
                self._end(received)
            request.verdicts[received] = result
        self._lose([received for received, row in self._rows.items() if row in lost], reason)

    async def _serve(self, request: Request) -> None:
        """Cancellation: the result is unknown, and the caller must close the connection."""
        held = {received: self._rows[received] for received in request.actions if received in self._rows}
        actions = {row: action for received, row in held.items() if (action := request.actions[received])}
        released = {self._rows.pop(received): received for received, row in held.items() if row not in actions}
        then = self._link.next_request(self) if actions and len(actions) == len(self._rows) else None
        progress, finished = Progress(actions, [row for row in self._rows.values() if row not in actions]), False
        try:
            with trio.CancelScope(deadline=self._deadline) as self._serving:
                if released:
                    await self.holder.release({row: x.counts for row, x in released.items()}, last=not self._rows)
                if actions:
                    await self.holder.settle(progress, then)
                finished = True
        finally:  # also if the slot stops
            if not finished:
                progress.end_claim(_interrupted())
            request.verdicts = {received: progress.verdicts.get(row) for received, row in held.items()}
        self._serving = None
        if not finished:
            self.holder.close()
        self._after_settlement(request, progress, interrupted=not finished)
        self._requests.popleft().finish()
        if self._changed:  # a handler is waiting for its turn
            self._changed.unpark_all()
        if progress.claimed is not None and then is not None:
            self._drop_requests()
            self._start_holding(then, progress.claimed)

    def _after_settlement(self, request: Request, progress: Progress, *, interrupted: bool) -> None:
        for received, verdict in request.verdicts.items():
            if verdict is not None and (isinstance(verdict, LeaseLost) or progress.timed_out):
                self._link.set_aside(received.token.id, verdict, transient=progress.transient)
            if not isinstance(verdict, NotApplied):
                self._end(received)
        if progress.lost:
            reason = "the row could not be locked again after part of its batch was settled"
            if interrupted:
                reason = "the connection was closed because a settlement, release or rollback was interrupted"
            elif self.holder.is_lost():
                reason = "the connection was closed while another part of its batch was being settled"
            self._lose([received for received, row in self._rows.items() if row in progress.lost], reason)

    def _end(self, received: Received[Any]) -> None:
        self._rows.pop(received, None)
        self._link.ended(received)

    def _lose(self, deliveries: Sequence[Received[Any]], reason: str) -> None:
        for received in deliveries:
            self._end(received)
        self._link.lose(deliveries, reason)


def _hurry(slots: Iterable[Slot]) -> None:
    for slot in slots:
        slot.hurry()


def _interrupted() -> SettlementUnknown:
    return SettlementUnknown(f"connection closed during settlement; {RESULT_UNKNOWN}")


class LockLink(SqlLink[R]):
    """Consumes a queue with locks. `lost` is told of locks that were lost."""

    def __init__(self, context: LinkContext, new_holder: Callable[[], LockHolder], lost: Lost) -> None:
        super().__init__(context)
        self._lost, self.close_timeout = lost, context.close_timeout
        self.size = min(context.size, context.limit)
        self._slots = [Slot(self, new_holder()) for _ in range(context.limit // self.size)]
        self._slot_of: dict[Received[R], Slot] = {}
        self._ready: deque[Received[R]] = deque()
        self._scope = trio.CancelScope(shield=True)
        self._receivers, self._idle_slots, self._monitor, self._closer = (trio.lowlevel.ParkingLot() for _ in range(4))
        self._empty = True
        """Whether the latest claim found nothing."""
        self._large = False
        """Whether the latest rows included a large one."""
        self._poller: Slot | None = None
        self._running_claims = 0
        self._error: LinkError | None = None
        self._failures, self._failing_since = 0, math.inf
        """The number of claims that have failed in a row, and when the first of them began."""

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the slots, and finally close their connections.

        Cancellation: shielded until `aclose`, because a cancelled handler may still be working on a locked row.
        """
        task_status.started()
        await trio.lowlevel.checkpoint_if_cancelled()
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    for slot in self._slots:
                        nursery.start_soon(slot.run)
                    await self._monitor_long_claims()
        finally:
            for slot in self._slots:
                slot.holder.close()

    async def _monitor_long_claims(self) -> None:
        while True:
            claims = [(slot, slot.claim) for slot in self._slots if slot.unmonitored]
            if not claims:
                await self._monitor.park()
                continue
            await trio.sleep(TIMING.watch)
            for slot, claim in claims:
                slot.monitor(claim)

    async def receive(self, limit: int) -> Sequence[Received[R]]:
        """Return rows that slots have claimed. Cancellation: they stay available.

        The rows of one claim stay together, unless that claim alone exceeds `limit`. Otherwise two handlers would share
        it, and the first settlement would unlock the other handler's rows for a moment.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        while not self._ready:
            if self._error is not None:
                raise type(self._error)(str(self._error)) from self._error.__cause__
            await self._receivers.park()
        ready = self._ready
        count = min(limit, len(ready))
        if count < len(ready) and (divided := ready[count].claim) is not ready[0].claim:
            while ready[count - 1].claim is divided:
                count -= 1
        return [ready.popleft() for _ in range(count)]

    def stop(self) -> None:
        self._stopped = True
        self._release([*self._ready])
        self._ready.clear()

    def _running(self) -> set[Any]:
        return {slot.busy_with for slot in self._slots} - {None}

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Verdict]:
        """Apply each settlement through its row's slot. Cancellation: shielded for one close timeout."""
        deadline = SettleDeadline(self.close_timeout)
        actions: dict[Received[Any], Any] = {each.received: each.plan.verb for each in settlements}
        slots = self._by_slot(actions)
        requests: list[Request] = []
        results: dict[Received[Any], Verdict] = {}
        for current, group in by_transaction(settlements).items():
            slot: Slot = handle_of(group[0].received.delivery).owner
            acks = {each.received: actions.pop(each.received) for each in acks_with_writes(current, group)}
            if slot.has(current) and (ending := slot.end_transaction(acks)):
                ending.settling = {each.received for each in group}
                requests.append(ending)
                if ending.actions is acks:
                    continue
            if held := [each for each in acks if each in self._slot_of]:  # their writes were rolled back earlier
                results.update(dict.fromkeys(held, verdict_for(INCOMPLETE, held, self.aside)))
        for slot, deliveries in slots.items():
            if own := {each: actions[each] for each in deliveries if each in actions}:
                requests.append(slot.submit(Request(own)))
        for request in requests:
            await request.wait(partial(_hurry, slots))
            results.update(request.verdicts)
        verdicts = [self._verdict(each, results) for each in settlements]
        await run_callbacks(settlements, verdicts, deadline, self.name)
        return verdicts

    def _verdict(self, settlement: Settlement, results: Mapping[Received[Any], Verdict]) -> Verdict:
        received, action = settlement.received, settlement.plan.verb
        if received not in results:
            return LeaseLost(f"{self.name!r}: row {received.delivery.id}: {CONNECTION_CLOSED}")
        verdict, row_id = results[received], received.token.id
        if verdict is None and self.aside:
            for step in _UNSETTLED:
                self.aside.discard(step, [row_id])
        if action is not None and (verdict is None or isinstance(verdict, SettlementUnknown)):
            self._schedule.settled(action, row_id, self.context.spec.table.name, self.context.wake)
        return verdict

    def _by_slot(self, deliveries: Iterable[Received[R]]) -> dict[Slot, list[Received[R]]]:
        grouped: dict[Slot, list[Received[R]]] = {}
        for received in deliveries:
            if (slot := self._slot_of.get(received)) is not None:
                grouped.setdefault(slot, []).append(received)
        return grouped

    def _release(self, deliveries: Iterable[Received[R]]) -> list[Request]:
        requests: list[Request] = []
        for slot, held in self._by_slot(deliveries).items():
            slot.undo(held)
            requests.append(slot.submit(Request(dict.fromkeys(held))))
        return requests

    def forget(self, received: Received[R]) -> None:
        self._release([received])

    def _undo(self, received: Received[R], *, at_once: bool) -> None:
        if (slot := self._slot_of.get(received)) is not None:
            slot.undo([received])

    async def give_back(self, unsettled: Sequence[Received[R]]) -> None:
        """Release rows. Cancellation: they are released anyway."""
        for request in self._release(unsettled):
            await request.done.wait()

    async def aclose(self) -> None:
        """Release all rows, and end `run`. Cancellation: shielded for one close timeout."""
        self.stop()
        with trio.move_on_after(self.close_timeout, shield=True):
            while self._slot_of or self._running_claims:
                await self.give_back([*self._slot_of])
                if self._running_claims:  # they may count attempts that must be restored
                    await self._closer.park()
        self._scope.cancel()

    # --- called by the slots

    async def until_turn(self, slot: Slot) -> ClaimRequest:
        """Wait until this slot should claim. Call `end_turn` afterwards. Cancellation: no effect."""
        while (
            self._stopped
            or (self._empty and self._poller is not None)
            or (self._large and self._running_claims >= _LARGE_CLAIMS)
        ):
            await self._idle_slots.park()
        if self._empty:
            self._poller = slot
            await self._schedule.until_due()  # all slots are cancelled together
            self._schedule.polling()
        self._running_claims += 1
        return self._request(self._claim_limit, self._held_by_others(slot), large=self._large)

    def end_turn(self, slot: Slot) -> None:
        """Note that a slot's claim has returned."""
        if self._poller is slot:
            self._poller = None
        self._running_claims -= 1
        self._closer.unpark_all()

    def next_request(self, slot: Slot) -> ClaimRequest | None:
        """Return the request for a claim that directly follows a settlement, or None if there should be none."""
        separate = self._stopped or self._empty or self._large or self._claim_limit < self.size
        return None if separate else self._request(self.size, self._held_by_others(slot))

    @property
    def _claim_limit(self) -> int:
        """The size of the next claim.

        It is 1 for a while after a row that could not be settled becomes due. Otherwise a row that fails at COMMIT
        would block the rows that are claimed with it forever.
        """
        if self.size == 1 or not self.aside:
            return self.size
        now, rows = trio.current_time(), (row for step in _UNSETTLED for row in self.aside.rows(step).values())
        due = (row.until <= now < row.until + max(row.pause, TIMING.unsettled_first) for row in rows)
        return 1 if any(due) else self.size

    def _held_by_others(self, slot: Slot) -> set[Any]:
        """Claims skip these, because their locks lapse for a moment after a failed settlement."""
        return {received.token.id for received, holder in self._slot_of.items() if holder is not slot}

    def claimed(self, slot: Slot, request: ClaimRequest, result: ClaimResult) -> dict[Received[Any], ClaimedRow]:
        """Turn a slot's new rows into deliveries, and let the next slot claim."""
        rows = result.rows
        found = {self.context.reader.read(row, None, ClaimHandle(slot, row.id)): row for row in rows}
        meanwhile = request._replace(held={*request.held, *self._held_by_others(slot)}) if self.aside else request
        unreadable = self._note_claim(meanwhile, result, found)
        self._empty = len(unreadable) == len(rows)
        if self._idle_slots:  # checking costs less than unparking nobody
            self._idle_slots.unpark()
        if not rows:
            if not self._held_by_others(slot).issuperset(
                request.held
            ):  # a row, and perhaps its key, was freed meanwhile
                self._schedule.wake()
            return found
        self._large = any_large(found)
        if self._poller is not None and not self._empty:
            self._schedule.wake()
        if self._monitor:
            self._monitor.unpark()
        for received in found:
            received.claim = slot.claim
            self._slot_of[received] = slot
        if unwanted := found if self._stopped else unreadable:
            self._release(unwanted)
        self._ready.extend(received for received in found if received not in unwanted)
        self._receivers.unpark()
        return found

    def ended(self, received: Received[R]) -> None:
        """Note that a row's lock has been released, which may free other rows with the same key."""
        self._slot_of.pop(received, None)
        if isinstance(received.unreadable, UnreadableHeaders) and received.token.id not in self.aside.rows(Step.CLAIM):
            return  # claiming at once would find the same row again
        if self._empty or self._poller is not None:
            self._schedule.wake()

    def lose(self, deliveries: Sequence[Received[R]], reason: str) -> None:
        """Report locks that ended unexpectedly, except for the rows that nobody has received yet."""
        unreceived = set(self._ready).intersection(deliveries)
        self._ready = deque(each for each in self._ready if each not in unreceived)
        if not (lost := [each for each in deliveries if each not in unreceived]):
            return
        first, others = lost[0].delivery, len(lost) - 1
        which = f"{first.id} and {others} more, so the messages" if others else f"{first.id}, so the message"
        message = "%s: lost the lock on delivery %s will be redelivered: %s"
        log.warning(message, self.name, which, reason, extra=log_fields(self.name, first))
        for received in lost:
            self._lost(received, FinalStatus.UNSETTLED)

    def set_aside(self, row_id: Any, cause: Exception, *, transient: bool) -> None:
        """Skip a row for a while, because its settlement failed and it is claimable again."""
        first = _AFTER_CONFLICT if transient else TIMING.unsettled_first
        if isinstance(cause, DeadLetterRefused):
            self.aside.add(Step.DEAD_LETTER, {row_id: cause}, first)
        else:  # a single failure is not reported, because the row may have been deleted
            self.aside.add(Step.SETTLE, {row_id: cause}, first, quiet=TIMING.unsettled_first)

    def fail(self, error: LinkError) -> None:
        """Make `receive` raise."""
        self._error = self._error or error
        self._receivers.unpark_all()

    def report(self, problem: LinkError | None, started: float) -> None:
        """Note the result of a claim. If none works and no row is held, the link fails, so that it is restarted."""
        if problem is None:
            if self._failures:
                self._failures, self._failing_since = 0, math.inf
                self.degraded(_CLAIMING, None)
            self.degraded(LINK, None)
            return
        self._schedule.wake()  # the poll did not happen
        self.degraded(_CLAIMING, str(problem))
        self._failures, self._failing_since = self._failures + 1, min(self._failing_since, started)
        seconds = trio.current_time() - self._failing_since
        hopeless = isinstance(problem, ConnectionBroken) or self._failures >= _MAX_FAILURES
        if hopeless and seconds >= TIMING.reconnect and not any(slot.holds_rows for slot in self._slots):
            self.fail(caused_by(LinkBroken(f"claims have failed for {seconds:.0f} s: {problem}"), problem.__cause__))
