"""An inbox, which makes a handler's writes take effect once per message on any transport.

The record of a message is inserted first, in the transaction in which the handler then writes. Its unique key makes a
concurrent copy wait. The transaction commits before the broker is told, so a message that is acknowledged has a record,
and a message with a record is acknowledged without calling the handler.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from functools import partial, wraps
from itertools import count
from typing import Any, Final, Generic, TypeVar

import trio

from links.abc import PROBLEMS, CleanupLimit, Source, keep_open, log, log_fields, resources_of, with_resources
from links.errors import LinkError, LinkRefused, OperationFailed, TransactionEnded
from links.sql.broker import SqlBroker
from links.sql.engine.handler_tx import ClaimHandle, InboxTransaction, check_one_delivery, handle_of
from links.sql.engine.inbox_ids import MessageId, Unstorable, as_text, text_problem
from links.sql.engine.inbox_store import InboxStore
from links.sql.engine.outages import FORGIVEN, is_passing, wait_until
from links.sql.engine.session import Failure, Session, SessionError, StatementFailed
from links.sql.table import InboxTable
from links.sql.tracking import check_handler, check_name
from settlement.callables import sync_call_problem
from settlement.delivery import Delivery
from settlement.ledger import FinalStatus
from settlement.outcomes import SKIPPED, WAITED, Ack, Drop, Outcome, Retry, RetryAfter

T = TypeVar("T")
_NOT_CALLED: Final = "the handler was not called, nothing was written, and the subscription's policy decides"
_NO_TRANSACTION: Final = (
    "transactions do not begin within half of the time limit, so messages are postponed without using attempts; check "
    "that the database responds, that the table is not locked, and that pool_size is large enough"
)
_LINGER: Final = 10.0


class Inbox:
    """A table that records which messages each consumer has handled, so that a duplicate has no effect.

    Wrap a handler with `tracked`, and write through `transaction(delivery)`::

        inbox = Inbox(InboxTable.standard("inbox"), SqlBroker(url))
        handler = inbox.tracked(bill, consumer="billing", id=lambda delivery: delivery.message.event_id)

    A runtime opens the broker and checks the table at start-up. Creating an inbox does no I/O.

    Args:
        table: The inbox table's definition.
        broker: The broker of the database that contains both this table and the data that handlers write.

    Raises:
        TypeError: `table` is not an `InboxTable`, or `broker` is not a `SqlBroker`.
    """

    def __init__(self, table: InboxTable, broker: SqlBroker) -> None:
        if not isinstance(table, InboxTable):
            raise TypeError(f"table must be an InboxTable, not {type(table).__name__}")
        if not isinstance(broker, SqlBroker):
            raise TypeError(f"broker must be a SqlBroker, not {type(broker).__name__}")
        self.table, self.broker = table, broker

    def __repr__(self) -> str:
        return f"<Inbox {self.table.name!r} on {self.broker.name}>"

    def tracked(
        self,
        handler: Callable[[Delivery[T]], Awaitable[Outcome | None]],
        *,
        consumer: str,
        id: Callable[[Delivery[T]], MessageId],  # noqa: A002 -- the message's id
    ) -> Callable[[Delivery[T]], Awaitable[Outcome | None]]:
        """Wrap a handler so that what it writes through `transaction(delivery)` commits once per message.

        The wrapper begins a transaction and inserts the message's record. If the record exists, it returns `Ack`
        without calling the handler. Otherwise the record and the handler's writes commit if the handler returns `Ack`
        or None, before the broker is told. Any other outcome or an exception rolls both back.

        While the database is unavailable, the wrapper waits and the subscription is degraded. If the connection is lost
        before the commit, it calls the handler again with the same delivery, at most twice, so the handler must not
        modify `delivery.message`. A delivery from a queue table of the same database uses its own transaction instead,
        which commits with the row's acknowledgement.

        If a message has no usable id, or its transaction cannot commit, the wrapper raises `OperationFailed` and the
        subscription's policy decides.

        Args:
            handler: An async function that takes one delivery and returns an outcome. Batches are not supported.
            consumer: A name shared by all handlers, in any process, of which only one may handle each message.
            id: A synchronous function that returns the id that all copies of a message share, and no other message
                has: text, UTF-8 bytes, an integer or a UUID, of at most 255 characters. It is stored as text.

        Returns:
            A handler for a `Subscription`.

        Raises:
            TypeError: `handler` is not an async function, or `id` is not a synchronous function of one argument.
            ValueError: `consumer` is empty, too long or not valid text, or `handler` already has an inbox.

        Cancellation:
            If the handler is cancelled, the transaction is rolled back. A commit that has begun may still take effect,
            and the redelivery is then skipped.
        """
        check_handler(handler)
        check_name(consumer, "consumer")
        if problem := text_problem(consumer):
            raise ValueError(f"consumer {problem}")
        if not callable(id) or sync_call_problem(id, "delivery"):
            raise TypeError(f"id must be a synchronous function that returns the id of a delivery, not {id!r}")
        if resources_of(handler):
            raise ValueError("handler already has an inbox, and can write in only one transaction; remove one")
        tracker = _Consumer(self, handler, consumer, id)

        @wraps(handler, updated=())
        async def tracked(delivery: Delivery[T]) -> Outcome | None:
            return await tracker.handle(delivery)

        return with_resources(tracked, [tracker])


def _time_left() -> float:
    return max(trio.current_effective_deadline() - trio.current_time(), 0.0)


def _batch_refused() -> TypeError:
    return TypeError(
        "inbox.tracked(…) does not support a BatchSubscription, because each message needs a transaction of its own; "
        "use a Subscription with a higher concurrency"
    )


class _Interrupted(Exception):
    """The transaction has ended because of the database. Its `__cause__` is the error, if the handler raised one."""


class _Consumer(Generic[T]):
    """One tracked handler. It is the `Resource` through which the runtime and the tools find the inbox."""

    def __init__(
        self,
        inbox: Inbox,
        handler: Callable[[Delivery[T]], Awaitable[Outcome | None]],
        consumer: str,
        id_of: Callable[[Delivery[T]], MessageId],
    ) -> None:
        self.broker, self.table = inbox.broker, inbox.table
        self._handler, self._id_of, self._database = handler, id_of, inbox.broker.database
        self._store = InboxStore(self._database.dialect.catalog, inbox.table, consumer)
        self._name, self._records = f"inbox {inbox.table.name!r}", inbox.table.queue_table
        self._running: dict[str, trio.Event] = {}
        """For each id that is being handled, an event that is set when that ends."""

    def review(self, source: Source[Any], limit: int, *, batches: bool) -> None:
        """See `Resource.review`."""
        if batches:
            raise _batch_refused()
        dialect = self._database.dialect
        if isinstance(source.broker, SqlBroker) and dialect.names_same_tables(source.broker.database.dialect):
            check_one_delivery(dialect, limit)

    async def check(self) -> None:
        """See `Resource.check`."""
        await self._database.call(self._store.validate, self.broker.name, table=self.table.name)

    async def handle(self, delivery: Delivery[T]) -> Outcome | None:
        """See `Inbox.tracked`."""
        if isinstance(delivery, list):  # a wrapper has hidden this handler from `review`
            raise _batch_refused()
        try:
            return await self._in_turn(delivery, self._message_id(delivery))
        except Unstorable as error:
            raise OperationFailed(
                f"{self._name} cannot record the id of delivery {delivery.id}: {error}; {_NOT_CALLED}; make id=… "
                "return a short text that identifies every message"
            ) from error.__cause__

    async def _in_turn(self, delivery: Delivery[T], message_id: str) -> Outcome | None:
        """Wait for other copies in this process here, and not on the server.

        If the machine vanished, the server would give the record to one waiting session after another, and take the
        full time to notice each.
        """

        async def until_free() -> None:
            while message_id in self._running:
                await self._running[message_id].wait()

        since = trio.current_time() if message_id in self._running else None
        if since is not None and not await self._in_time(delivery, until_free, since):
            return WAITED
        handle, self._running[message_id] = handle_of(delivery), trio.Event()
        try:
            if isinstance(handle, ClaimHandle) and self._database.dialect.names_same_tables(handle.owner.dialect):
                return await self._in_own_transaction(delivery, handle, message_id)
            return await self._in_pool(delivery, message_id, since)
        finally:
            self._running.pop(message_id).set()

    async def _in_time(self, delivery: Delivery[T], wait: Callable[[], Awaitable[None]], since: float | None) -> bool:
        """Wait for at most half of the time that was left at `since`, or is left now. Return whether that sufficed."""
        if (deadline := trio.current_effective_deadline()) == math.inf:
            await wait()
            return True
        now = trio.current_time()
        end = wait_until(now if since is None else since, deadline)
        # Stopping a statement on a silent connection must not take the rest of the time.
        with CleanupLimit(max(deadline - now, 0) / 8).applied(), trio.move_on_at(end):
            await wait()
            return True
        self._log_postponed(delivery, "its transaction did not begin within half of the time limit")
        return False

    def _message_id(self, delivery: Delivery[T]) -> str:
        try:
            value = self._id_of(delivery)
        except Exception as error:
            raise Unstorable(f"the function raised {type(error).__name__}") from error
        return as_text(value)

    def _log_postponed(self, delivery: Delivery[T], reason: object) -> None:
        log.warning(
            "%s: delivery %s has no transaction, and will be tried again without using an attempt: %s",
            *(self._name, delivery.id, reason),
            extra=log_fields(None, delivery),
        )

    def _postponed(self, delivery: Delivery[T], handle: ClaimHandle, reason: object) -> Outcome:
        """Return a row to its queue, which plans the retry of a `forgiven` handle without an attempt."""
        self._log_postponed(delivery, reason)
        handle.forgiven = True
        return Retry()

    def _rejected(self, delivery: Delivery[T], error: SessionError) -> OperationFailed:
        return OperationFailed(
            f"{self._name} rejected the record of delivery {delivery.id}: {error}; {_NOT_CALLED}; check the table's "
            "constraints and triggers"
        )

    # --- on a connection from the broker's pool

    async def _in_pool(self, delivery: Delivery[T], message_id: str, since: float | None) -> Outcome | None:
        keep_open(self.broker)
        for losses in count():
            current = InboxTransaction(self._database.pool, self._records, delivery)
            try:
                begin = partial(
                    self._database.patiently, partial(self._begin, current, delivery, message_id), self._name
                )
                problems = PROBLEMS.get()
                if not await self._in_time(delivery, begin, None if losses else since):
                    self._database.probe()
                    if problems is not None:  # until the message has had the time to return, and to wait again
                        problems.linger(self._name, _NO_TRANSACTION, _LINGER + 2 * _time_left())
                    return WAITED
                if problems is not None:
                    problems.recover(self._name)
                return await self._call(current, delivery, message_id) if current.is_open else SKIPPED
            except _Interrupted as error:
                if losses >= FORGIVEN:
                    raise OperationFailed(
                        f"{self._name}: delivery {delivery.id} lost its transaction {losses + 1} times in a row, so "
                        f"this counts as its own failure and the subscription's policy decides: {error}; look for what "
                        "ends its connection in the server's log"
                    ) from error.__cause__
                log.warning(
                    "%s: delivery %s lost its transaction, and is handled again unless that has committed: %s",
                    *(self._name, delivery.id, error),
                    extra=log_fields(None, delivery),
                )
            finally:
                current.abort()
        raise AssertionError("unreachable")

    async def _begin(self, current: InboxTransaction, delivery: Delivery[T], message_id: str) -> None:
        """Raises `OperationFailed` if only this record is rejected, although the table has just been checked."""
        for checked in (False, True):
            try:
                await current.begin(partial(self._store.record, message_id))
            except StatementFailed as error:
                if isinstance(error, Unstorable) or is_passing(error):
                    raise
                self._store.invalidate()
                if checked:
                    raise self._rejected(delivery, error) from error.__cause__
            else:
                return

    async def _call(self, current: InboxTransaction, delivery: Delivery[T], message_id: str) -> Outcome | None:
        """Call the handler and end its transaction. Raises `_Interrupted`. Cancellation: call `abort`."""
        outcome: Outcome | None = None
        failure: Exception | None = None
        try:
            outcome = await current.call(self._handler)
        except Exception as error:  # noqa: BLE001 -- raised after the rollback
            failure = error
        acked = failure is None and (outcome is None or isinstance(outcome, Ack))
        if (acked or failure is not None or isinstance(outcome, Retry | RetryAfter)) and current.interrupted:
            raise _Interrupted("the connection was lost or became read-only") from failure
        if not await (self._commit(current, delivery) if acked else current.rollback()):
            await self._ended_by_handler(delivery, message_id, failure)
        if failure is not None:
            raise failure
        dropped = isinstance(outcome, Drop)
        await current.ended(FinalStatus.ACKED if acked else FinalStatus.DROPPED if dropped else FinalStatus.RETRIED)
        return outcome

    async def _commit(self, current: InboxTransaction, delivery: Delivery[T]) -> bool:
        try:
            return await current.commit()
        except SessionError as error:
            if is_passing(error):
                raise _Interrupted(f"COMMIT failed: {error}") from error.__cause__
            raise OperationFailed(
                f"{self._name}: the transaction of delivery {delivery.id} cannot commit: {error}; nothing was written, "
                "and the subscription's policy decides"
            ) from error.__cause__

    async def _ended_by_handler(self, delivery: Delivery[T], message_id: str, failure: Exception | None) -> None:
        """Delete a record that may have committed with only some of the writes, and raise `TransactionEnded`."""
        record = "is not recorded, so a redelivery repeats them"
        try:
            await self._database.call(partial(self._store.delete, message_id), "DELETE", table=self.table.name)
        except LinkError as error:
            record = f"may be recorded, so that a redelivery is skipped ({error})"
        raise TransactionEnded(
            f"{self._name}: the handler of delivery {delivery.id} ended its transaction itself, so some of its writes "
            f"may be committed; the message {record}; do not run statements that commit or roll back, such as DDL on "
            "MySQL, inside transaction(delivery)"
        ) from failure

    # --- in the transaction of a queue table's delivery

    async def _in_own_transaction(self, delivery: Delivery[T], handle: ClaimHandle, message_id: str) -> Outcome | None:
        """The settlement ends the transaction. The row returns if that fails, so there is no need to wait here."""

        async def record(session: Session) -> bool:
            if handle.unfinished_record:  # middleware is calling the handler again
                await self._store.undo(session)
                handle.unfinished_record = False
            return await self._store.record(message_id, session)

        try:
            connection = await handle.enter_block(delivery)
        except OperationFailed as error:
            return self._postponed(delivery, handle, error)
        problems, stale = PROBLEMS.get(), self._store.checked
        try:
            handle.unfinished_record = await connection.runner.run_own(partial(record, connection.runner.session))
        except Unstorable:
            raise
        except LinkRefused as error:
            if problems is not None:
                problems.degrade(self._name, error, self)
            return self._postponed(delivery, handle, error)
        except SessionError as error:
            if isinstance(error, StatementFailed) and not is_passing(error):
                self._store.invalidate()
                if not (stale and error.failure & (Failure.SCHEMA_CHANGED | Failure.DENIED)):
                    raise self._rejected(delivery, error) from error.__cause__
            return self._postponed(delivery, handle, error)
        finally:
            handle.owner.exit_block(handle)
        if problems is not None:
            problems.recover(self._name)
        outcome = await self._handler(delivery) if handle.unfinished_record else SKIPPED
        if outcome is None or isinstance(outcome, Ack):
            handle.unfinished_record = False
        return outcome
