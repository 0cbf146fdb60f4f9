"""Handler transactions that run on a connection of their own, separately from the row's claim.

The row is not locked unless the handler locks it, so its lease is still renewed. The ack is applied in the handler's
transaction: the writes commit only with it, and anything uncertain is rolled back.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final, Protocol, TypeAlias, TypeVar

import trio

from links.abc import Settlement, Verdict, log, log_fields
from links.errors import (
    LeaseLost,
    LinkError,
    NotApplied,
    OperationFailed,
    SettlementUnknown,
    TransactionUsageError,
)
from links.sql.engine.dialect import Dialect
from links.sql.engine.lease import RESULT_UNKNOWN
from links.sql.engine.locks import WRITES_DISCARDED, is_lock_wait, lock_lost, transaction_ended, unconfirmed
from links.sql.engine.polling import SettleDeadline
from links.sql.engine.pool import PooledTransaction, TransactionPool, held, let_go
from links.sql.engine.session import (
    Disconnected,
    Failure,
    Session,
    SessionError,
    Statement,
    StatementFailed,
    TimedOut,
    caused_by,
)
from links.sql.table import Table
from settlement.delivery import Delivery
from settlement.ledger import FinalStatus

T = TypeVar("T")
Callback: TypeAlias = Callable[[FinalStatus], Awaitable[None]]
_ROLLED_BACK: Final = "the handler's writes were rolled back"
_SAVEPOINT: Final = "SAVEPOINT settling"


class ClaimHandle:
    """Connects a delivery to its claim. A later claim of the same row has another handle."""

    __slots__ = ("callbacks", "forgiven", "owner", "row_id", "unfinished_record")

    def __init__(self, owner: TransactionOwner, row_id: Any = None) -> None:
        self.owner, self.row_id = owner, row_id
        self.callbacks: list[tuple[Callback, str]] | None = None
        """See `after_transaction`. None until the handler begins a transaction."""
        self.forgiven = False
        """Whether the database has failed the handler's transaction, so that a retry uses no attempt."""
        self.unfinished_record = False
        """Whether the transaction has an inbox record whose handler has not returned `Ack`."""

    async def enter_block(self, delivery: Delivery[Any]) -> Any:
        """See `TransactionOwner.enter_block`."""
        try:
            connection = await self.owner.enter_block(delivery, self)
        except OperationFailed:
            self.forgiven = self.forgiven or self.callbacks is None  # no statement of the handler can be the cause
            raise
        if self.callbacks is None:
            self.callbacks, self.forgiven = [], False
        return connection


class TransactionOwner(Protocol):
    """Provides the transactions of deliveries."""

    @property
    def dialect(self) -> Dialect:
        """The database of the transactions."""
        ...

    @property
    def table(self) -> Table[Any]:
        """The table that has a row for each delivery."""
        ...

    async def enter_block(self, delivery: Delivery[Any], handle: ClaimHandle) -> Any:
        """Return the handler's connection. Raises as `links.sql.transaction`. Cancellation: no block is open."""
        ...

    def exit_block(self, handle: ClaimHandle) -> None:
        """Invalidate the handler's connection, if it has one."""
        ...

    def is_settling(self, handle: ClaimHandle) -> bool:
        """Return whether the transaction is being ended, which the limits of its connection bound."""
        ...


def handle_of(delivery: Delivery[Any]) -> Any:
    """Return the `ClaimHandle` of a delivery from a SQL queue."""
    return delivery._handle  # noqa: SLF001 # pyright: ignore[reportPrivateUsage] -- the transport's own handle


def not_in_flight(delivery: Delivery[Any]) -> TransactionUsageError:
    """Return the error for a transaction that is requested too late."""
    return TransactionUsageError(
        f"{delivery.source!r}: delivery {delivery.id} is no longer in flight; use transaction(delivery) only while its "
        "handler is running"
    )


def block_already_open(delivery: Delivery[Any]) -> TransactionUsageError:
    """Return the error for nested or concurrent blocks."""
    return TransactionUsageError(
        f"{delivery.source!r}: delivery {delivery.id} already has an open transaction(delivery) block; use that "
        "block's connection"
    )


def check_one_delivery(dialect: Dialect, limit: int) -> None:
    """Raise `ValueError` if a handler transaction would keep a link's other deliveries from being settled."""
    if dialect.single_writer and limit != 1:
        raise ValueError(
            f"transaction(delivery) locks the whole {dialect.title} database, so only one delivery may be in "
            f"flight, but this subscription allows {limit}; use a Subscription with concurrency=1 and a "
            "queue without limit="
        )


class LinkPool(TransactionPool):
    """The connections for the handlers of a link that has at most `limit` deliveries in flight."""

    def __init__(self, dialect: Dialect, limit: int) -> None:
        super().__init__(dialect)
        self.limit = limit


class InboxTransaction(PooledTransaction):
    """The transaction that an inbox has begun for a delivery. It is its own `TransactionOwner`."""

    def __init__(self, pool: TransactionPool, table: Table[Any], delivery: Delivery[Any]) -> None:
        super().__init__(pool)
        self.dialect, self.table, self._delivery = pool.dialect, table, delivery
        self._handling = False
        self._callbacks: list[tuple[Callback, str]] = []

    async def call(self, handler: Callable[[Delivery[Any]], Awaitable[T]]) -> T:
        """Call a handler, in which `transaction(delivery)` uses this transaction. Cancellation: call `abort`."""
        token, self._handling = self.hold(), True
        try:
            return await handler(self._delivery)
        finally:
            self._handling = False
            self.exit()
            let_go(token)

    def handle_for(self, delivery: Delivery[Any]) -> ClaimHandle | None:
        """Return a handle if this is the delivery's transaction. Middleware may have replaced its message."""
        ours = self._delivery
        if (delivery.source, delivery.id) != (ours.source, ours.id) or handle_of(delivery) is not handle_of(ours):
            return None
        handle = ClaimHandle(self)
        handle.callbacks = self._callbacks
        return handle

    async def enter_block(self, delivery: Delivery[Any], handle: ClaimHandle) -> Any:
        await trio.lowlevel.checkpoint_if_cancelled()
        if not self._handling:
            raise not_in_flight(delivery)
        if self._connection is not None:
            raise block_already_open(delivery)
        return self.connection()

    def exit_block(self, handle: ClaimHandle) -> None:
        self.exit()

    def is_settling(self, handle: ClaimHandle) -> bool:
        return self.is_open and not self._handling

    async def ended(self, status: FinalStatus) -> None:
        """Run the `after_transaction` callbacks. Cancellation: the rest are not run."""
        while self._callbacks:
            callback, _ = self._callbacks.pop()
            await callback(status)


def transaction_handle(delivery: Delivery[Any]) -> ClaimHandle | None:
    """Return the handle of the transaction in which a delivery's handler writes: an inbox's, or else its own."""
    for each in reversed(held()):
        if isinstance(each, InboxTransaction) and (handle := each.handle_for(delivery)):
            return handle
    own = handle_of(delivery)
    return own if isinstance(own, ClaimHandle) else None


class HandlerTransaction(PooledTransaction):
    """A transaction that commits with a row's settlement. If `settle` or `undo` is cancelled, call `abandon`."""

    def __init__(self, pool: LinkPool) -> None:
        super().__init__(pool)
        self._limit = pool.limit
        self._committing = False
        self._refused_since: float | None = None
        self.judged = False
        """Whether it was `interrupted`, and that has been forgiven or not."""
        self.waited = False
        """Whether its settlement has given up on a lock or on the server, which is no fault of the message."""
        self.holds_row = False
        """Whether the latest renewal found the delivery's row locked, and so left the stored lease as it was."""

    async def enter(self) -> Any:
        """Return a connection for the handler. The first call begins the transaction. Cancellation: no effect."""
        if self.is_open:
            await trio.lowlevel.checkpoint_if_cancelled()
        else:
            check_one_delivery(self.pool.dialect, self._limit)
            try:
                await self.begin()
            except SessionError as error:
                raise OperationFailed(f"cannot begin the handler transaction: {error}") from error.__cause__
        if self.pool.dialect.single_writer:
            self.hold()
        return self.connection()

    async def settle(
        self, ack: Callable[[Any], Awaitable[None]], *first: Statement, keep: bool = True, quick: str | None = None
    ) -> Verdict:
        """Keep or undo the handler's writes and run `first` in the same round trip. Then run `ack` and commit.

        `quick` is a statement that has the effect of `ack` or else fails. It is tried first, together with COMMIT.
        Only after `NotApplied` is the transaction still open.
        """
        runner = self._runner
        if runner is None or runner.session.is_lost():
            self.abort()
            return LeaseLost(f"the handler transaction lost its connection; {_ROLLED_BACK}")
        if runner.session.statement_running:
            self.abort()
            return LeaseLost(f"a statement was still running when the handler returned, so {_ROLLED_BACK}")
        try:
            verdict = await runner.run_own(partial(self._commit, runner.session, ack, *first, keep=keep, quick=quick))
        except Disconnected as error:
            verdict, self.waited = lock_lost(_ROLLED_BACK, error), isinstance(error, TimedOut)
            if self._committing:
                verdict = None if runner.session.committed else unconfirmed("COMMIT", error)
        if not isinstance(verdict, NotApplied):
            self._release()
        return verdict

    async def _commit(
        self, session: Session, ack: Callable[[Any], Awaitable[None]], *first: Statement, keep: bool, quick: str | None
    ) -> Verdict:
        verdict: Verdict
        try:
            if quick is None or self._refused_since or session.transaction_failed:
                intact = await session.leave_handler(*first, _SAVEPOINT, keep=keep)
            elif (intact := await self._commit_quickly(session, quick)) and session.committed:
                return None
            verdict = await self._ack(session, ack) if intact else transaction_ended()
            if verdict is None:
                self._committing = True
                await session.commit()
                await session.clean()
                return None
        except StatementFailed as error:
            verdict = caused_by(LeaseLost(str(error)), error)
            if self._committing:
                verdict = None if session.committed else lock_lost(f"COMMIT failed and {_ROLLED_BACK}", error)
        if not isinstance(verdict, NotApplied):
            await session.rollback()
            await session.clean()
        return verdict

    async def _commit_quickly(self, session: Session, quick: str) -> bool:
        """Return False if the handler has ended the transaction. If `quick` fails, it is open again afterwards."""
        self._committing, intact = True, True
        try:
            intact = await session.commit_handler(_SAVEPOINT, quick)
        except StatementFailed:
            if session.committed or not session.in_transaction:
                raise
        self._committing = session.committed
        if intact and not session.committed:
            await session.batch(f"ROLLBACK TO {_SAVEPOINT}")
        return intact

    async def _ack(self, session: Session, ack: Callable[[Any], Awaitable[None]]) -> Verdict:
        try:
            await ack(session)
        except (StatementFailed, LinkError) as error:
            failure = error
        else:
            return None
        aborted = isinstance(failure, StatementFailed) and Failure.TX_ABORTED in failure.failure
        if aborted or isinstance(failure, LeaseLost) or not session.refused_ack_timeout:
            return caused_by(LeaseLost(f"{failure}; {_ROLLED_BACK}"), failure)
        self._refused_since = self._refused_since or time.monotonic()
        if time.monotonic() > self._refused_since + session.refused_ack_timeout:
            self.waited = is_lock_wait(failure)
            return caused_by(LeaseLost(f"{failure}; {WRITES_DISCARDED}"), failure)
        await session.batch(f"ROLLBACK TO {_SAVEPOINT}", f"RELEASE {_SAVEPOINT}")
        await session.enter_handler()
        message = f"{failure}; the handler's writes stay uncommitted while the settlement is retried"
        return caused_by(NotApplied(message), failure)

    async def undo(self) -> Verdict:
        """Discard the writes. Returns a verdict only if the handler has ended the transaction itself."""
        return None if await self.rollback() else transaction_ended()

    def abandon(self) -> Verdict:
        """Close the connection, which rolls back. Returns a verdict only if COMMIT may have been sent."""
        self.abort()
        return SettlementUnknown(f"COMMIT was interrupted; {RESULT_UNKNOWN}") if self._committing else None


def after_transaction(delivery: Delivery[Any], callback: Callback, warning: str) -> bool:
    """Arrange for `callback` to get the delivery's final status once its settlement is known to have committed.

    The callback must not raise; `warning` is logged if it times out. Returns False, and arranges nothing, if the
    handler has begun no transaction.
    """
    handle = transaction_handle(delivery)
    if handle is None or handle.callbacks is None:
        return False
    handle.callbacks.append((callback, warning))
    return True


async def run_callbacks(
    settlements: Sequence[Settlement], verdicts: Sequence[Verdict], deadline: SettleDeadline, subscription: str
) -> None:
    """Run the `after_transaction` callbacks of the committed settlements.

    Cancellation: shielded within `deadline`, like the settlement, so that the caller can still report its verdicts.
    """
    for settlement, verdict in zip(settlements, verdicts, strict=True):
        callbacks = handle_of(settlement.received.delivery).callbacks
        while callbacks and verdict is None:
            callback, warning = callbacks.pop()
            deadline.restart()
            if not await deadline.run(partial(callback, settlement.plan.line)):
                log.warning(
                    "%s: the database did not respond within %.1f s",
                    warning,
                    deadline.waited,
                    extra=log_fields(subscription, settlement.received.delivery),
                )
