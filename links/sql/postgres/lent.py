"""A connection as it is lent to a handler: psycopg's own in all but its end."""

from __future__ import annotations

from collections.abc import Generator
from typing import Any, TypeVar

from links.errors import TransactionUsageError
from links.sql.postgres.psycopg_internals import Ready, Wait, force_autocommit
from links.sql.postgres.trio_connection import TrioConnection

__all__ = ["LentConnection"]

R = TypeVar("R")


class LentConnection(TrioConnection):
    """The same connection to the server, under an object of its own, so that cursors die with it. Made by `of`."""

    _over = False

    @classmethod
    def of(cls, connection: TrioConnection) -> LentConnection:
        """Lend this one."""
        lent = cls(connection.pgconn)
        lent.lock = connection.lock  # a statement that somebody forgot is waited for by the settlement
        force_autocommit(lent)  # psycopg sends no BEGIN: there is a transaction
        lent.prepare_threshold = None  # names of prepared statements would meet those of the other object
        return lent

    def end(self) -> None:
        """It is lent no more; a plain call."""
        self._over = True

    async def wait(self, gen: Generator[Wait, Ready, R], interval: float = 0.0, timeout: float | None = None) -> R:  # noqa: ASYNC109 -- psycopg's signature
        """As `TrioConnection.wait`. Raises `TransactionUsageError` when it is lent no more."""
        if self._over:
            gen.close()
            raise TransactionUsageError(
                "connection used outside its `async with transaction(delivery)` block, or after the delivery ended"
            )
        return await super().wait(gen, interval, timeout)

    async def commit(self) -> None:
        """Raises `TransactionUsageError`: the handler's outcome commits."""
        raise TransactionUsageError("commit() is not allowed on a handler connection; return Ack() to commit")

    async def rollback(self) -> None:
        """Raises `TransactionUsageError`: the handler's outcome rolls back."""
        raise TransactionUsageError(
            "rollback() is not allowed on a handler connection; return an outcome other than Ack() to roll back"
        )

    async def close(self) -> None:
        """Raises `TransactionUsageError`: it is the link's."""
        raise TransactionUsageError("close() is not allowed on a handler connection; the library closes it")

    def __del__(self, *_: Any) -> None:
        """Nothing: psycopg would warn of a connection that was not closed."""
