"""The connection that `links.sql.transaction` yields on PostgreSQL."""

from __future__ import annotations

from collections.abc import Generator
from typing import Any, TypeVar

from links.errors import TransactionUsageError
from links.sql.postgres.psycopg_internals import Ready, Wait, force_autocommit
from links.sql.postgres.trio_connection import TrioConnection

__all__ = ["HandlerConnection"]

R = TypeVar("R")


class HandlerConnection(TrioConnection):
    """A `psycopg.AsyncConnection` that runs on trio, inside the handler transaction.

    The handler's outcome commits or rolls back, so `commit`, `rollback` and `close` are not allowed. The connection and
    its cursors can run statements only until the `links.sql.transaction` block ends.
    """

    _over = False

    @classmethod
    def of(cls, connection: TrioConnection) -> HandlerConnection:
        """Wrap the session of `connection` in a new object that can be invalidated. Called by the library."""
        lent = cls(connection.pgconn)
        lent.lock = connection.lock  # a statement that somebody forgot is waited for by the settlement
        force_autocommit(lent)  # psycopg sends no BEGIN: there is a transaction
        lent.prepare_threshold = None  # names of prepared statements would meet those of the other object
        return lent

    def end(self) -> None:
        """Invalidate this object. The library calls this when the `transaction` block ends."""
        self._over = True

    async def wait(self, gen: Generator[Wait, Ready, R], interval: float = 0.0, timeout: float | None = None) -> R:  # noqa: ASYNC109 -- psycopg's signature
        """Run a psycopg operation on trio. psycopg calls this for every statement.

        Raises:
            TransactionUsageError: The `transaction` block has ended.

        Cancellation:
            The statement is cancelled on the server. If it does not stop in time, the connection is closed.
        """
        if self._over:
            gen.close()
            raise TransactionUsageError(
                "connection used outside its `async with transaction(delivery)` block, or after the delivery ended"
            )
        return await super().wait(gen, interval, timeout)

    async def commit(self) -> None:
        """Raise `TransactionUsageError`. Return `Ack` from the handler to commit."""
        raise TransactionUsageError("commit() is not allowed on a handler connection; return Ack() to commit")

    async def rollback(self) -> None:
        """Raise `TransactionUsageError`. Return an outcome other than `Ack` to roll back."""
        raise TransactionUsageError(
            "rollback() is not allowed on a handler connection; return an outcome other than Ack() to roll back"
        )

    async def close(self) -> None:
        """Raise `TransactionUsageError`. The library closes the connection."""
        raise TransactionUsageError("close() is not allowed on a handler connection; the library closes it")

    def __del__(self, *_: Any) -> None:
        """Suppress psycopg's warning about an unclosed connection, because this object does not own the session."""


# Released names; see docs/compatibility.md.
LentConnection = HandlerConnection
