"""Repeat an earlier `insert` on the application's sqlite3 connection with another body.

SQLite inserts and commits a row in less time than it takes to build the row and to choose its statement. If a call has
no options, those depend on little but the table, so an earlier call can stand in for them. What it has left behind is
one of the table's facts, and so expires or is forgotten with them.
"""

import sqlite3
from collections.abc import Hashable, Mapping
from typing import Any, NamedTuple
from weakref import ref

from links.sql.sqlite.inserting import INSERTER
from links.sql.tables.table import Table, only_payloads_differ
from links.sql.writing.inserter import ApplicationRow, insert_suppressed, kind_of_body
from links.sql.writing.kept_statements import MAX_FACTS, KeptStatement
from links.sql.writing.size_limits import may_be_too_large


class _Earlier(NamedTuple):
    """An INSERT that has succeeded, without its body.

    Attributes:
        headers: The headers that described the body.
        sql: The statement.
        payload: The name of the parameter for the body.
        others: The other parameters.
    """

    headers: Mapping[str, bytes]
    sql: str
    payload: str
    others: dict[str, Any]


def _fact(table: Table[Any], group: str | None, body: bytes) -> Hashable:
    """Return the key of an `_Earlier` among the table's facts. Like a row's shape, it refers weakly to the table."""
    return ref(table), group, kind_of_body(body)


def remember_insert(
    connection: sqlite3.Connection, row: ApplicationRow, group: str | None, body: bytes, headers: Mapping[str, bytes]
) -> None:
    """Let later calls repeat one without options that has inserted a row, if their rows can differ only in the body."""
    known = INSERTER.known(connection, row.table.name)
    kept: KeptStatement | None = known.get(row.shape)
    if kept is not None and len(known) < MAX_FACTS and only_payloads_differ(row.table):
        sql, parameters = kept.with_values(row.columns.values())
        payload = kept.names[[*row.columns].index(row.table.payload or "")]
        others = {name: value for name, value in parameters.items() if name != payload}
        known[_fact(row.table, group, body)] = _Earlier(headers, sql, payload, others)


def repeat_insert(
    connection: sqlite3.Connection, table: Table[Any], group: str | None, body: bytes, headers: Mapping[str, bytes]
) -> bool:
    """Insert a body as an earlier call has, and return True. If none fits, do nothing and return False."""
    earlier: _Earlier | None = INSERTER.known(connection, table.name).get(_fact(table, group, body))
    if earlier is None or earlier.headers is not headers or may_be_too_large((body,)):
        return False
    try:
        if sqlite3.Cursor(connection).execute(earlier.sql, {**earlier.others, earlier.payload: body}).rowcount > 0:
            return True
    except Exception as error:  # noqa: BLE001 -- `fail` raises it, or one that explains it
        return INSERTER.fail(connection, table, error)
    return INSERTER.fail(connection, table, insert_suppressed(table.name))
