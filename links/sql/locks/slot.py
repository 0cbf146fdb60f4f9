"""One of the concurrent claims of a `LockLink`, which keeps its rows locked until they are settled."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, Final, Protocol, cast

import trio

from links.abc import Received
from links.errors import (
    ConnectionBroken,
    LeaseLost,
    LinkError,
    LinkRefused,
    NotApplied,
    OperationFailed,
    SettlementUnknown,
    TransactionEnded,
)
from links.sql.connections.connector import Connector
from links.sql.connections.transactions import End, Finished, Transaction
from links.sql.consuming.claims import ClaimRequest, ClaimResult
from links.sql.consuming.handler_transactions import (
    INCOMPLETE,
    ClaimHandle,
    attach,
    check_one_call,
    handle_of,
    not_in_flight,
    reserve_block,
    verdict_for,
)
from links.sql.consuming.link import LinkContext
from links.sql.consuming.set_aside import SetAside
from links.sql.consuming.verdicts import RESULT_UNKNOWN, lock_lost
from links.sql.locks.holder import LockHolder
from links.sql.locks.progress import Progress
from links.sql.locks.requests import Joined, Request
from links.sql.model.codec import ClaimedRow
from links.sql.model.timing import TIMING, backoff
from links.sql.table import Table
from settlement.delivery import Delivery
from settlement.sql import SettlementAction

_UNLOCKED: Final = "the row could not be locked again after a commit or rollback; another consumer may have claimed it"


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
        self._link = link
        self.holder = holder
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
                self._transaction = self.holder.new_transaction()
                self._members = members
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
        link = self._link
        pause = 0.0
        while not self._rows:
            self.holder.rest()
            request = await link.until_turn(self)
            found = ClaimResult()
            self.claiming = object()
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
        with trio.move_on_after(TIMING.recheck):
            await self._changed.park()
        if self._in_block and self.holder.is_lost():
            self.holder.close()
            self._lose([*self._rows], "the connection was closed")

    def _drop_requests(self) -> None:
        ending = self._ending
        self._ending = None
        if ending is not None:
            ending.finish()
        while self._requests:
            self._requests.popleft().finish()

    def _drop_transaction(self) -> None:
        current = self._transaction
        self._transaction = None
        self._members = ()
        if current is not None:
            current.abort()
        if self._changed:
            self._changed.unpark_all()

    async def _finish(self, request: Request) -> None:
        """End the handler's transaction. Cancellation: the result is unknown; the caller must close the connection."""
        current = cast("Transaction", self._transaction)
        members = [x for x in self._members if x in self._rows]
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
        interrupted = self._serving.cancelled_caught
        self._serving = None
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
            carried = request.settling
            lost = {*lost, *map(self._rows.__getitem__, members)}
        decided = [each for each in members if each in carried]
        verdict = verdict_for(finished, decided, self._link.aside) if decided else None
        reason = "the connection was closed" if (closed := self.holder.is_lost()) else _UNLOCKED
        for received in members:
            row = self._rows[received]
            result = verdict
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
        progress = Progress(actions, [row for row in self._rows.values() if row not in actions])
        finished = False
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


def _interrupted() -> SettlementUnknown:
    return SettlementUnknown(f"connection closed during settlement; {RESULT_UNKNOWN}")
