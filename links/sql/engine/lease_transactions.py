"""Handler transactions under leases, each on a connection that it borrows from a pool."""

from __future__ import annotations

import time
import weakref
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, cast

import trio

from links.abc import Received, Settlement, Verdict
from links.errors import LeaseLost, NotApplied, SettlementUnknown
from links.sql.engine.codec import Token
from links.sql.engine.handler_tx import (
    ClaimHandle,
    HandlerTransaction,
    LinkPool,
    block_already_open,
    handle_of,
    not_in_flight,
)
from links.sql.engine.lease import (
    LeaseStore,
    settle_in_transaction,
)
from links.sql.engine.leased_rows import LeasedRows
from links.sql.engine.outages import Losses
from links.sql.engine.polling import SettleDeadline
from settlement.delivery import Delivery
from settlement.ledger import FinalStatus
from settlement.sql import Finish


class LeaseTransactions:
    """The `TransactionOwner` of a lease link."""

    def __init__(self, pool: LinkPool, store: LeaseStore[Any, Any], rows: LeasedRows, losses: Losses) -> None:
        self._pool, self._store, self._rows, self._losses = pool, store, rows, losses
        self.dialect, self.table = pool.dialect, store.queue.table
        self.active: dict[ClaimHandle, HandlerTransaction] = {}
        self._in_block: dict[ClaimHandle, HandlerTransaction] = {}
        self.deliveries = weakref.WeakSet[Received[Any]]()
        """Those whose handlers have had a transaction."""
        self.refund: Callable[[Received[Any]], None]
        """Releases a row and restores its attempt. The link sets it."""

    async def enter_block(self, delivery: Delivery[Any], handle: ClaimHandle) -> Any:
        received = self._rows.held.get(handle.row_id)
        if received is None or handle_of(received.delivery) is not handle or received in self._rows.settling:
            raise not_in_flight(delivery)
        if handle in self._in_block:
            raise block_already_open(delivery)
        current = self._in_block[handle] = self.active.setdefault(handle, HandlerTransaction(self._pool))
        self.deliveries.add(received)
        try:
            if self._pool.dialect.single_writer:  # the settlement would wait for an extension that waits for our lock
                await self._rows.until_extended([received])
            connection = await current.enter()
            if self.active.get(handle) is not current:
                raise not_in_flight(delivery)
        except BaseException:
            if self.active.get(handle) is not current:  # settled or forgotten meanwhile
                current.abort()
            elif not current.is_open:
                del self.active[handle]
            self.exit_block(handle)
            raise
        return connection

    def exit_block(self, handle: ClaimHandle) -> None:
        if (current := self._in_block.pop(handle, None)) is not None:
            current.exit()
            if current.interrupted and not current.judged:
                current.judged, handle.forgiven = True, self._losses.forgive(handle.row_id, time.monotonic())
            if self.active.get(handle) is not current:
                current.abort()

    def is_settling(self, handle: ClaimHandle) -> bool:
        return any(handle_of(each.delivery) is handle for each in self._rows.settling)

    def needs_extension(self, received: Received[Any]) -> bool:
        """Return False if the handler's transaction locks the database, so that nobody else can claim the row."""
        current = self.active.get(handle_of(received.delivery)) if self._pool.dialect.single_writer else None
        if current is not None and current.is_open:
            received.expires = trio.current_time() + self._store.duration
        return current is None

    def is_open(self, received: Received[Any]) -> bool:
        """Return whether a delivery's handler has begun a transaction that has not ended."""
        return (current := self.active.get(handle_of(received.delivery))) is not None and current.is_open

    def extended(self, received: Received[Any], token: Token, *, self_locked: bool) -> None:
        """Note the result of `Extend` for a delivery."""
        if current := self.active.get(handle_of(received.delivery)):
            current.holds_row = self_locked
        received.token = token

    async def end(self, settlements: Sequence[Settlement], deadline: SettleDeadline) -> dict[Received[Any], Verdict]:
        """Commit the transactions that were acked, and roll back the others.

        Returns the verdicts of the deliveries that need no further settlement. Cancellation: shielded within
        `deadline`.
        """
        ending = {each: found for each in settlements if (found := self.active.get(handle_of(each.received.delivery)))}
        # These settlements are part of their handlers' transactions.
        joined = {each for each, current in ending.items() if each.plan.line is FinalStatus.ACKED and current.is_open}
        verdicts: dict[Settlement, Verdict] = {}

        async def end(each: Settlement, current: HandlerTransaction) -> None:
            token, schema = each.received.token, self._store.queue.statements.schema
            settle = partial(settle_in_transaction, self._store, token, cast("Any", each.plan.verb))
            if each not in joined and current.holds_row:
                # The stored lease may have expired. After a rollback, another consumer could claim the row first.
                relock = schema.exists(self._store.queue.table.id) + schema.skip_locked, {"id": token.id}
                verdict = await current.settle(settle, relock, keep=False)
                if verdict is None or isinstance(verdict, SettlementUnknown):
                    joined.add(each)
                    verdicts[each] = verdict
                    return
            if each in joined:
                quick = self._store.finish_or_fail(token) if type(each.plan.verb) is Finish else None
                verdicts[each] = await current.settle(settle, quick=quick)
            else:
                verdicts[each] = await current.undo()

        for each in ending:
            self.exit_block(handle_of(each.received.delivery))
        if ending:
            await deadline.run(*(partial(end, *each) for each in ending.items()), patient=True)
        late = "the link was closed before the handler transaction reached COMMIT; its writes were rolled back"
        for each, current in ending.items():
            if each not in verdicts:
                verdicts[each] = current.abandon() or (LeaseLost(late) if each in joined else None)
            if isinstance(verdicts[each], NotApplied):
                continue
            self.active.pop(handle_of(each.received.delivery), None)
            if not current.judged:
                self._losses.forget(each.received.token.id)
            if verdicts[each] is not None:  # the lease may still be ours
                self._rows.abandon([each.received])
                if current.waited:
                    self.refund(each.received)
            elif each in joined:
                self._rows.remove(each.received)
        return {each.received: verdict for each, verdict in verdicts.items() if each in joined or verdict is not None}

    def undo(self, received: Received[Any]) -> None:
        """Abort a delivery's transaction, unless its lock must protect the row until the settlement."""
        if (current := self.active.get(handle_of(received.delivery))) and not current.holds_row:
            self.discard(received)

    def discard(self, received: Received[Any]) -> None:
        """Abort a delivery's transaction, as soon as its handler has left the block."""
        handle = handle_of(received.delivery)
        if (current := self.active.pop(handle, None)) is not None and handle not in self._in_block:
            current.abort()

    def close(self) -> None:
        """Abort all transactions."""
        for current in {*self.active.values(), *self._in_block.values()}:
            current.abort()
        self.active.clear()
        self._in_block.clear()
        self._pool.close()
