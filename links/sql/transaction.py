"""The blocks in which the application's statements run: a handler's transaction, or one of its own."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any, Protocol

from links.abc import keep_open, log, log_fields
from links.errors import LinkBroken, OperationFailed, TransactionUsageError
from links.sql.engine.database import Database
from links.sql.engine.handler_tx import transaction_handle
from links.sql.engine.pool import PooledTransaction, let_go
from links.sql.engine.runner import BlockScoped
from links.sql.engine.session import SessionError, StatementFailed
from settlement.delivery import Delivery

_UNAWAITED = "insert(…) or Outbox.record(…) was never awaited and wrote nothing; await it inside the transaction block"


class SqlConnection(Protocol):
    """What the connection from `SqlBroker.transaction` or `transaction` can do on every database.

    Statements have the driver's placeholders: `?` or `:name` on SQLite, and otherwise `%s` or `%(name)s`. A failed
    statement raises the driver's error. On PostgreSQL the object is also a `psycopg.AsyncConnection`, to which
    `isinstance` narrows it.
    """

    async def execute(self, statement: str, parameters: Sequence[Any] | Mapping[str, Any] = ..., /) -> object:
        """Execute one statement. The result depends on the database, so use `fetch` to read rows.

        Cancellation:
            The statement is interrupted, which can roll back the transaction.
        """
        ...

    async def fetch(
        self, statement: str, parameters: Sequence[Any] | Mapping[str, Any] = ..., /
    ) -> list[tuple[Any, ...]]:
        """Execute one statement, and return its rows as tuples.

        Cancellation:
            As for `execute`.
        """
        ...


@asynccontextmanager
async def transaction(delivery: Delivery[Any]) -> AsyncGenerator[Any, None]:
    """Give a handler a connection whose writes commit together with the delivery's `Ack`.

    Leaving the block does not commit. The writes commit when the row is acknowledged, in the same transaction. Any
    other outcome, an exception or a cancellation rolls them back::

        async def ship(delivery: Delivery[bytes]) -> Outcome:
            async with links.sql.transaction(delivery) as connection:
                await connection.execute("INSERT INTO shipments (body) VALUES (%s)", [delivery.body])
            return Ack()

    In a handler that `Inbox.tracked` wraps, this is the inbox's transaction, whatever the delivery's transport.

    The connection is a `SqlConnection`. What else it can do depends on the database:

    * On PostgreSQL it is a `psycopg.AsyncConnection`. Use `connection.transaction()` for savepoints. `commit`,
      `rollback` and `close` raise `TransactionUsageError`.
    * On MySQL and MariaDB `await execute(statement, parameters)` returns a list of rows.
      Avoid DDL, which commits implicitly. A deadlock rolls back all writes, and the message is redelivered.
    * On SQLite `execute` does the same. The whole database is locked from the start of the first block until
      settlement, so the subscription must have `concurrency=1`.

    With `RowLock`, the handler shares the transaction that locks the row. With `Lease`, the first block begins a
    transaction on a separate connection, and the lease is still renewed. If the handler's SQL ends the transaction, the
    settlement fails with `TransactionEnded` and the delivery's final status is unknown.

    Args:
        delivery: The delivery that the handler received.

    Yields:
        The connection. Using it after the block raises `TransactionUsageError`.

    Raises:
        ValueError: The delivery has neither a SQL queue nor an inbox, is part of a batch claimed with `RowLock` or
            `AdvisoryLock`, or is from a SQLite subscription that allows several deliveries in flight.
        TransactionUsageError: The delivery is no longer in flight, or already has an open block. Also raised at the
            end of the block if an `insert` or `Outbox.record` on the connection was not awaited.
        OperationFailed: No connection could be opened, or a SQLite database stayed locked for 10 seconds.

    Cancellation:
        If the handler is cancelled, its writes are rolled back and the delivery stays unsettled.
    """
    handle = transaction_handle(delivery)
    if handle is None:
        raise ValueError(
            f"delivery {delivery.id} of {delivery.source!r} has no transaction: it did not come from a SQL queue "
            "table; wrap the handler with Inbox.tracked(…), or use broker.transaction()"
        )
    connection = await handle.enter_block(delivery)
    try:
        yield connection
    finally:
        handle.owner.exit_block(handle)
        if forgotten := _close_unawaited(connection):  # the block may be ending with an exception that is caught
            log.error("%s: delivery %s: %s", delivery.source, delivery.id, _UNAWAITED, extra=log_fields(None, delivery))
    if forgotten:
        raise TransactionUsageError(_UNAWAITED)


def _close_unawaited(connection: BlockScoped) -> bool:
    for insert in (forgotten := connection.unawaited()):
        insert.close()
    return bool(forgotten)


@asynccontextmanager
async def own_transaction(database: Database) -> AsyncGenerator[SqlConnection, None]:
    """See `SqlBroker.transaction`."""
    current, name = PooledTransaction(database.pool), database.dialect.name
    keep_open(database.broker)
    try:
        try:
            await database.patiently(current.begin, "broker.transaction()")
        except SessionError as error:
            raise OperationFailed(f"{name}: cannot begin a transaction: {error}") from error.__cause__
        connection, token = current.connection(), current.hold()
        try:
            try:
                yield connection
            finally:
                current.exit()
                let_go(token)
                forgotten = _close_unawaited(connection)
            if forgotten:
                raise TransactionUsageError(_UNAWAITED)
        except Exception:
            await current.rollback()  # noqa: ASYNC120 -- a cancellation rolls back too
            raise
        await _commit(current, name)
    finally:
        current.abort()


async def _commit(current: PooledTransaction, name: str) -> None:
    if current.is_lost:
        raise OperationFailed(f"{name}: the connection was lost before COMMIT; nothing was written, so try again")
    try:
        intact = await current.commit()
    except StatementFailed as error:
        raise OperationFailed(f"{name}: cannot commit: {error}; nothing was written") from error.__cause__
    except SessionError as error:
        raise LinkBroken(
            f"{name}: the connection was lost during COMMIT: {error}; the writes may or may not have been committed, "
            "so look for them before repeating them"
        ) from error.__cause__
    if not intact:
        raise TransactionUsageError(
            f"{name}: a statement ended the transaction, so some of its writes may be committed; do not run statements "
            "that commit or roll back, such as DDL on MySQL, inside broker.transaction()"
        )
