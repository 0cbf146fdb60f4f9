"""Several statements in one string, sent as one message by the simple protocol, with their values written into it.

https://www.postgresql.org/docs/current/protocol-flow.html#PROTOCOL-FLOW-MULTI-STATEMENT. psycopg's cursor hands over
what came when all has come; here each answer is heard when it comes, so a COMMIT is known although what follows waits.

Cancellation: what runs is cancelled on the server, and took effect or not, but for what was heard.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Generator, Sequence
from typing import Any

from psycopg import AsyncClientCursor, errors
from psycopg.pq import ExecStatus

from links.sql.postgres.protocol import flush, next_result
from links.sql.postgres.psycopg_internals import Ready, Wait, error_of, rows_of
from links.sql.postgres.trio_connection import TrioConnection
from links.sql.postgres.values import literal

__all__ = ["bound", "results"]

_PLACE = re.compile(r"%\((\w+)\)s|%%")


def _unheard(_: bytes) -> None: ...


def bound(connection: TrioConnection, text: str, values: dict[str, Any]) -> str:
    """The statement with its values written into it: here where they are plain, for psycopg takes its time for each."""
    literals = {name: literal(value) for name, value in values.items()}
    if None in literals.values():
        return AsyncClientCursor(connection).mogrify(text.encode(), values)
    return _PLACE.sub(lambda found: literals[found[1]] or "" if found[1] else "%", text)


async def results(
    connection: TrioConnection, texts: Sequence[str], heard: Callable[[bytes], None] = _unheard
) -> list[list[tuple[Any, ...]]]:
    """Carry out these by one message: the rows of each. `heard`: is called with the command of each that was.

    Raises `psycopg.Error`: those before it were carried out, as far as their transaction was committed.
    """
    found: list[Any] = []
    async with connection.lock:
        await connection.wait(_said(connection, "; ".join(texts).encode(), found, heard))
    return [rows_of(connection, result) for result in found]


def _said(
    connection: TrioConnection, text: bytes, found: list[Any], heard: Callable[[bytes], None]
) -> Generator[Wait, Ready, None]:
    pgconn = connection.pgconn
    pgconn.send_query(text)
    yield from flush(pgconn)
    failure: errors.Error | None = None
    while (result := (yield from next_result(pgconn))) is not None:
        if result.status == ExecStatus.FATAL_ERROR:
            failure = error_of(result)
        else:
            found.append(result)
            heard(result.command_status or b"")
    if failure is not None:
        raise failure
