"""A handler's writes, in a transaction that ends with its row: they commit with its `Ack`, and with nothing else."""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any, Protocol, TypeAlias, runtime_checkable

import trio

from links.abc import Settlement, Verdict
from links.sql.patience import Patience
from settlement.delivery import Delivery
from settlement.ledger import FinalStatus

__all__ = ["Callbacks", "Lends", "after_transaction", "run_callbacks", "transaction"]

_log = logging.getLogger("trio_settlement")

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
    """Lend the connection of this delivery's transaction to its handler, for the block.

        async def ship(delivery: Delivery[bytes]) -> Outcome:
            async with links.sql.transaction(delivery) as connection:
                await connection.execute("INSERT INTO shipments (body) VALUES (%s)", [delivery.body])
            return Ack()

    What is written there is committed by the handler's `Ack`, in one transaction with the row's own end; by any other
    outcome, a failure or a cancellation it is undone. Everything behind the block raises `TransactionUsageError`.

    PostgreSQL: a `psycopg.AsyncConnection`; savepoints are `connection.transaction()`. Neither commit nor rollback nor
    close works on it (`TransactionUsageError`); a handler that ends the transaction by SQL is found out when its
    outcome is
    said: *unknown*, `TransactionEnded`. Under a row lock it is the transaction that holds the row. Beside a lease it is
    one of its own, on a connection of its own, from the first block on; the lease goes on being renewed.

    MySQL and MariaDB: a connection with one method, `await execute(sql, parameters)`, which gives a list of rows; else
    as on PostgreSQL. DDL ends the transaction, and is found out so. A deadlock undoes all of it; the row comes back.

    SQLite: a connection with one method, `await execute(sql, parameters)`, which gives a list of rows. The whole file
    is locked from the first block until the outcome was said, so it takes concurrency 1.

    Raises `ValueError` for a delivery of another transport, and on SQLite where more than one may be in hand;
    `TransactionUsageError` outside the handler, and where it is lent already; `OperationFailed` where the server
    gives no
    connection for it, or others keep the file locked for 10 s.

    Cancellation: what was written is undone with the delivery.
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


async def run_callbacks(settlements: Sequence[Settlement], verdicts: Sequence[Verdict], deadline: Patience) -> None:
    """Run the `after_transaction` callbacks of the committed settlements, in the time that the settlement has left.

    Cancellation: shielded within `deadline`, like the settlement, so that the caller can still report its verdicts.
    """
    for settlement, verdict in zip(settlements, verdicts, strict=True):
        callbacks: Callbacks | None = _handle(settlement.received.delivery).callbacks
        while callbacks and verdict is None:
            callback, warning = callbacks.pop()
            if not await _run_shielded(callback, settlement.plan.line, deadline):
                _log.warning("%s: the database did not respond within %.1f s", warning, deadline.waited)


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
