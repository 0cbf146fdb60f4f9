"""Handler transactions, which commit a handler's writes together with its `Ack`."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any, Protocol, TypeAlias, runtime_checkable

import trio

from links.abc import Settlement, Verdict, log, log_fields
from links.sql.patience import Patience
from settlement.delivery import Delivery
from settlement.ledger import FinalStatus

__all__ = ["Callbacks", "Lends", "after_transaction", "run_callbacks", "transaction"]


Callbacks: TypeAlias = list[tuple[Callable[[FinalStatus], Awaitable[None]], str]]
"""The callbacks given to `after_transaction`, each with its warning."""


@runtime_checkable
class Lends(Protocol):
    """The handle of a delivery that has a transaction."""

    callbacks: Callbacks | None
    """None until the handler begins its transaction."""

    async def lend(self, delivery: Delivery[Any]) -> Any:
        """The connection, for its handler. Raises `TransactionUsageError`; `ValueError`, `OperationFailed` where
        there is none.

        Cancellation: nothing is lent.
        """
        ...

    def take_back(self) -> None:
        """It is lent no more; a plain call, and nothing where it was not."""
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
        TransactionUsageError: The delivery is no longer in flight, or already has an open block.
        OperationFailed: No connection could be opened, or a SQLite database stayed locked for 10 seconds.

    Cancellation:
        If the handler is cancelled, its writes are rolled back and the delivery stays unsettled.
    """
    handle = _handle(delivery)
    if not isinstance(handle, Lends):
        raise ValueError(
            f"delivery {delivery.id} of {delivery.source!r} has no transaction: it did not come from a SQL queue table"
        )
    connection = await handle.lend(delivery)
    handle.callbacks = handle.callbacks or []
    try:
        yield connection
    finally:
        handle.take_back()


def after_transaction(
    delivery: Delivery[Any], callback: Callable[[FinalStatus], Awaitable[None]], warning: str
) -> bool:
    """Arrange for `callback` to get the delivery's final status once its settlement is known to have committed.

    The callback must not raise; `warning` is logged if it times out. Returns False, and arranges nothing, if the
    handler has begun no transaction.
    """
    handle = _handle(delivery)
    if not isinstance(handle, Lends) or handle.callbacks is None:
        return False
    handle.callbacks.append((callback, warning))
    return True


async def run_callbacks(
    settlements: Sequence[Settlement], verdicts: Sequence[Verdict], deadline: Patience, subscription: str
) -> None:
    """Run the `after_transaction` callbacks of the committed settlements, in the time that the settlement has left.

    Cancellation: shielded within `deadline`, like the settlement, so that the caller can still report its verdicts.
    """
    for settlement, verdict in zip(settlements, verdicts, strict=True):
        callbacks: Callbacks | None = _handle(settlement.received.delivery).callbacks
        while callbacks and verdict is None:
            callback, warning = callbacks.pop()
            if not await _run_shielded(callback, settlement.plan.line, deadline):
                log.warning(
                    "%s: the database did not respond within %.1f s",
                    warning,
                    deadline.waited,
                    extra=log_fields(subscription, settlement.received.delivery),
                )


async def _run_shielded(
    callback: Callable[[FinalStatus], Awaitable[None]], status: FinalStatus, deadline: Patience
) -> bool:
    """Tell whether the callback finished before the deadline. Cancellation: as `Patience.until`."""
    done, scope = trio.Event(), trio.CancelScope(shield=True)

    async def run() -> None:
        with scope:
            await callback(status)
            done.set()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(run)
        try:
            await deadline.until(done)
        finally:
            scope.cancel()
    return done.is_set()


def _handle(delivery: Delivery[Any]) -> Any:
    return delivery._handle  # noqa: SLF001 # pyright: ignore[reportPrivateUsage] -- the transport's own handle
