"""Find the foreign keys and the rows that refer to a table. Runs in the thread.

SQLite does not enforce foreign keys on the library's connections, so the library looks for referring rows itself.
"""

# ruff: noqa: S608 -- identifiers are quoted, values are bound

from __future__ import annotations

import sqlite3
from collections.abc import Collection
from itertools import groupby
from typing import Any

from links.sql.foreign_keys import ForeignKey
from links.sql.rows import BadText
from links.sql.sqlite.schema import SqliteSchema, where
from links.sql.sqlite.statements import quote, quote_table
from links.sql.table import Table

__all__ = ["References"]

# A key that names no column of its parent refers to the primary key.
_KEYS = """
SELECT m.name, k.id, k.on_delete, k."from",
       COALESCE(k."to", (SELECT name FROM pragma_table_info(:table, :schema) WHERE pk = k.seq + 1), '')
FROM {schema}.sqlite_master m, pragma_foreign_key_list(m.name, :schema) k
WHERE m.type = 'table' AND lower(k."table") = lower(:table) ORDER BY m.name, k.id"""


class References:
    """The foreign keys that refer to one table; valid until the schema changes."""

    def __init__(self, connection: sqlite3.Connection, table: Table[Any], schema: SqliteSchema) -> None:
        database, name = where(table.name)
        found = connection.execute(_KEYS.format(schema=quote(database)), {"schema": database, "table": name})
        self._queries: list[tuple[ForeignKey, str]] = []
        for (child, _, action), rows in groupby(found.fetchall(), key=lambda row: row[:3]):
            pairs = [row[3:] for row in rows]
            if any(target not in schema for _, target in pairs):
                continue  # SQLite accepts a key to a column that does not exist; it refers to no row
            joined = " AND ".join(f"p.{quote(target)} = c.{quote(column)}" for column, target in pairs)
            own_id = f"c.{quote(table.id)}" if child.lower() == name.lower() else "NULL"
            query = (
                f"SELECT DISTINCT {own_id} FROM {quote_table(table.name)} p "
                f"JOIN {quote(database)}.{quote(child)} c ON {joined} WHERE p.{quote(table.id)} = "
            )
            self._queries.append((ForeignKey(child, action, enforced=False), query))
        self.keys = [key for key, _ in self._queries]

    def restricting(self, connection: sqlite3.Connection, ids: Collection[Any]) -> list[ForeignKey]:
        """Return the keys that forbid deleting these rows together. References among the rows do not count."""

        def is_referenced(query: str, row: Any) -> bool:
            value = "CAST(? AS TEXT)" if isinstance(row, BadText) else "?"
            return any(child not in ids for (child,) in connection.execute(query + value, (row,)).fetchall())

        return [key for key, query in self._queries if key.restricts and any(is_referenced(query, row) for row in ids)]
