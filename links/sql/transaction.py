"""Handler transactions, which commit a handler's writes together with its `Ack`."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Any

from links.abc import log, log_fields
from links.errors import TransactionUsageError
from links.sql.engine.handler_tx import ClaimHandle, handle_of
from settlement.delivery import Delivery

_UNAWAITED = "insert(…) or Outbox.record(…) was never awaited and wrote nothing; await it inside the transaction block"


@asynccontextmanager
async def transaction(delivery: Delivery[Any]) -> AsyncGenerator[Any, None]:
    """Give a handler a connection whose writes commit together with the delivery's `Ack`.

    Leaving the block does not commit. The writes commit when the row is acknowledged, in the same transaction. Any
    other outcome, an exception or a cancellation rolls them back::

        async def ship(delivery: Delivery[bytes]) -> Outcome:
            async with links.sql.transaction(delivery) as connection:
                await connection.execute("INSERT INTO shipments (body) VALUES (%s)", [delivery.body])
            return Ack()

    The connection depends on the database:

    * On PostgreSQL it is a `psycopg.AsyncConnection`. Use `connection.transaction()` for savepoints. `commit`,
      `rollback` and `close` raise `TransactionUsageError`.
    * On MySQL and MariaDB it has one method, `await execute(statement, parameters)`, which returns a list of rows.
      Avoid DDL, which commits implicitly. A deadlock rolls back all writes, and the message is redelivered.
    * On SQLite it has the same `execute` method. The whole database is locked from the start of the first block until
      settlement, so the subscription must have `concurrency=1`.

    With `RowLock`, the handler shares the transaction that locks the row. With `Lease`, the first block begins a
    transaction on a separate connection, and the lease is still renewed. If the handler's SQL ends the transaction, the
    settlement fails with `TransactionEnded` and the delivery's final status is unknown.

    Args:
        delivery: The delivery that the handler received.

    Yields:
        The connection. Using it after the block raises `TransactionUsageError`.

    Raises:
        ValueError: The delivery is not from a SQL queue, is part of a batch claimed with `RowLock` or `AdvisoryLock`,
            or is from a SQLite subscription that allows several deliveries in flight.
        TransactionUsageError: The delivery is no longer in flight, or already has an open block. Also raised at the
            end of the block if an `insert` or `Outbox.record` on the connection was not awaited.
        OperationFailed: No connection could be opened, or a SQLite database stayed locked for 10 seconds.

    Cancellation:
        If the handler is cancelled, its writes are rolled back and the delivery stays unsettled.
    """
    handle = handle_of(delivery)
    if not isinstance(handle, ClaimHandle):
        raise ValueError(
            f"delivery {delivery.id} of {delivery.source!r} has no transaction: it did not come from a SQL queue table"
        )
    connection = await handle.owner.enter_block(delivery, handle)
    handle.callbacks = handle.callbacks or []
    try:
        yield connection
    finally:
        handle.owner.exit_block(handle)
        for insert in (forgotten := connection.unawaited()):
            insert.close()
        if forgotten:  # also logged, because the block may be ending with an exception that the handler catches
            log.error("%s: delivery %s: %s", delivery.source, delivery.id, _UNAWAITED, extra=log_fields(None, delivery))
    if forgotten:
        raise TransactionUsageError(_UNAWAITED)
