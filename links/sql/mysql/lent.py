"""The connection that `links.sql.transaction` yields on MySQL and MariaDB."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

import pymysql
import trio

from links.errors import TransactionUsageError
from links.sql.mysql.codes import is_undone
from links.sql.mysql.session import MysqlSession
from links.sql.mysql.trio_session import TrioSession

__all__ = ["HANDLING", "HandlerConnection", "lending"]

HANDLING: Final = "handling"
"""The savepoint behind which a handler writes."""

_ENDS: Final = re.compile(
    r"(?:\s|/\*.*?\*/|--\s[^\n]*\n|\#[^\n]*\n)*"
    r"(?:COMMIT\b|ROLLBACK\b(?!\s+(?:WORK\s+)?TO\b)|BEGIN\b|START\s+TRANSACTION\b|SET\s+.*\bautocommit\b|XA\b)",
    re.IGNORECASE | re.DOTALL,
)
"""What ends a transaction by its name; what does so besides, such as DDL, is found out by the settlement."""


def lending(session: MysqlSession) -> list[str]:
    """What is said before a handler has the session: its settings are the user's own, and a transaction is always open.

    Without autocommit, what it writes behind a deadlock, by which the server rolls all back, is not committed at once.
    """
    return [f"SET SESSION {session.server.theirs}, autocommit = 0", f"SAVEPOINT {HANDLING}"]


class HandlerConnection:
    """A connection that runs statements in the handler transaction, one at a time, in a worker thread.

    The session has the server's default time zone, SQL mode and lock wait timeout. Its isolation level is READ
    COMMITTED unless `RowLock(isolation)` specifies another.
    """

    def __init__(self, connection: TrioSession, before: HandlerConnection | None = None) -> None:
        """Wrap a session. `before` is the connection from the previous block of the same transaction, if any."""
        self._connection = connection
        self._over = False
        self._lock = trio.Lock()
        self.undone: bool = before is not None and before.undone
        """The server has rolled the transaction back."""

    def end(self) -> None:
        """Invalidate this object. The library calls this when the `transaction` block ends."""
        self._over = True

    async def execute(
        self, statement: str, parameters: Sequence[Any] | Mapping[str, Any] = ()
    ) -> list[tuple[Any, ...]]:
        """Execute one statement in the handler transaction.

        Avoid DDL: it commits implicitly, so the settlement fails with `TransactionEnded` and the delivery's final
        status is unknown.

        Args:
            statement: SQL with `%s` or `%(name)s` placeholders.
            parameters: The values for the placeholders.

        Returns:
            All result rows, as tuples of the values that PyMySQL returns.

        Raises:
            pymysql.MySQLError: The statement failed and changed nothing. The transaction continues, unless a deadlock
                (error 1213) rolled it back.
            TransactionUsageError: The `transaction` block has ended, or the statement explicitly begins or ends a
                transaction.

        Cancellation:
            The statement is killed and the connection is closed, which rolls back the transaction and releases its
            locks.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        if self._over:
            raise TransactionUsageError(
                "connection used outside its `async with transaction(delivery)` block, or after the delivery ended"
            )
        if _ENDS.match(statement):
            raise TransactionUsageError(
                "a handler connection cannot begin or end a transaction; return Ack() to commit, or another outcome "
                "to roll back"
            )
        if self.undone:
            raise pymysql.OperationalError(
                1213,
                "a deadlock rolled back the handler transaction; no further statements can run in it. "
                "Let this error propagate or return Retry()",
            )
        async with self._lock:
            try:
                return await self._connection.run(lambda session: session.execute(statement, parameters))
            except pymysql.MySQLError as error:
                self.undone = self.undone or is_undone(error)
                raise


# Released names; see docs/compatibility.md.
LentConnection = HandlerConnection
