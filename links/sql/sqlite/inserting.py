"""INSERT statements for SQLite."""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Sequence
from datetime import datetime
from typing import Any, Final

from links.errors import PublishNotAccepted
from links.sql.engine.publish import ApplicationRow, Binding, FromNow, Inserter, NewRow, Style, insert_suppressed
from links.sql.engine.session import ProxyCursor, Result
from links.sql.sqlite.session import SqliteSession
from links.sql.sqlite.statements import TIMES, SqliteSchema, quote
from links.sql.table import split_name

# ruff: noqa: S608 -- identifiers are quoted, values are bound


def _declared_type(row: ApplicationRow, bind: Binding) -> str:
    """Return an expression for the declared type of `retry_after`."""
    arguments = ", ".join(bind.value(part) for part in reversed(split_name(row.table.name)))  # table, then schema
    column = bind.value(row.table.retry_after)
    return f"(SELECT upper(trim(type)) FROM pragma_table_info({arguments}) WHERE lower(name) = lower({column}))"


class SqliteInserter(Inserter):
    """SQLite's inserts."""

    driver = "sqlite3"

    async def insert_rows(
        self,
        session: SqliteSession,
        schema: SqliteSchema,
        rows: Sequence[NewRow],
        *,
        once: str | None,
        returning: str | None,
    ) -> Result:
        names = [f"v{index}" for index in range(len(rows[0]))]
        sql = schema.insert(rows[0], f"VALUES ({', '.join(f'%({name})s' for name in names)})")
        if once:
            sql += f" ON CONFLICT ({schema[once].sql}) DO NOTHING"
        values = [[value.offset if type(value) is FromNow else value for value in row.values()] for row in rows]
        if len(rows) == 1:
            return await session.execute(sql, dict(zip(names, values[0], strict=True)))
        return Result((), session.write_many(sql, {}, names, values))

    def statement(self, row: ApplicationRow, style: Style) -> tuple[str, dict[str, Any]]:
        """The statement chooses the time format itself. A delay counts from this call."""
        table, bind = row.table, Binding(style, quote)
        columns = {bind.name(name): bind.value(value) for name, value in row.columns.items()}
        if (due := row.due) is not None and table.retry_after:
            cases = " ".join(
                f"WHEN '{declared}' THEN "
                f"{bind.value(codec.instant(due) if isinstance(due, datetime) else codec.offset(due))}"
                for declared, codec in TIMES.items()
            )
            # Any other type must fail, here with "integer overflow": NULL would make the row due at once.
            columns[bind.name(table.retry_after)] = (
                f"CASE {_declared_type(row, bind)} {cases} ELSE abs(-9223372036854775807 - 1) END"
            )
        source = f"({', '.join(columns)}) VALUES ({', '.join(columns.values())})" if columns else "DEFAULT VALUES"
        conflict = f" ON CONFLICT ({bind.name(table.id)}) DO NOTHING" if row.once else ""
        return f"INSERT OR ABORT INTO {bind.name(*split_name(table.name))} {source}{conflict}", bind.values

    def insert(self, connection: sqlite3.Connection | ProxyCursor, row: ApplicationRow) -> Any:
        bind = Binding("named", quote)
        opened = connection if isinstance(connection, ProxyCursor) else sqlite3.Cursor(connection)
        with contextlib.closing(opened) as cursor:
            if row.due is not None:
                supported = f"SELECT 1 WHERE {_declared_type(row, bind)} IN ({', '.join(map(bind.value, TIMES))})"
                if not cursor.execute(supported, bind.values).fetchall():
                    raise PublishNotAccepted(
                        f"table {row.table.name!r} cannot store a delay: column {row.table.retry_after!r} "
                        "(retry_after) must exist and be declared REAL, INTEGER or TEXT"
                    )
            if cursor.execute(*self.statement(row, "named")).rowcount > 0:
                return cursor.lastrowid if row.returning else True
            if row.once and cursor.execute(bind.exists(row), bind.values).fetchall():
                return False
        raise insert_suppressed(row.table.name)


INSERTER: Final = SqliteInserter()
