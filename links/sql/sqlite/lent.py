"""The connection that `links.sql.transaction` yields on SQLite."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, TypeAlias

import trio

from links.errors import TransactionUsageError

__all__ = ["Execute", "HandlerConnection"]

Execute: TypeAlias = Callable[[str, Sequence[Any] | Mapping[str, Any]], Awaitable[list[tuple[Any, ...]]]]


class HandlerConnection:
    """A connection that runs statements in the handler transaction, one at a time, in a worker thread."""

    def __init__(self, execute: Execute) -> None:
        self._execute = execute
        self._over = False

    def end(self) -> None:
        """Invalidate this object. The library calls this when the `transaction` block ends."""
        self._over = True

    async def execute(
        self, statement: str, parameters: Sequence[Any] | Mapping[str, Any] = ()
    ) -> list[tuple[Any, ...]]:
        """Execute one statement in the handler transaction.

        Args:
            statement: SQL with `?` or `:name` placeholders.
            parameters: The values for the placeholders.

        Returns:
            All result rows, as tuples of the values that `sqlite3` returns. Text that is not valid UTF-8 is returned as
            bytes.

        Raises:
            sqlite3.Error: The statement failed. The transaction continues unless SQLite rolled it back.
            ValueError: A value cannot be bound.
            TransactionUsageError: The `transaction` block has ended, or the statement is BEGIN, COMMIT or ROLLBACK.

        Cancellation:
            The statement is interrupted, and the transaction can no longer be used.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        if self._over:
            raise TransactionUsageError(
                "connection used outside its `async with transaction(delivery)` block, or after the delivery ended"
            )
        return await self._execute(statement, parameters)


# Released names; see docs/compatibility.md.
LentConnection = HandlerConnection
