"""INSERT statements for MySQL and MariaDB.

A duplicate id is detected by its error. INSERT IGNORE would hide other errors too, and ON DUPLICATE KEY UPDATE would
match any unique key.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from datetime import datetime
from typing import Any, Final

import pymysql
from pymysql.cursors import Cursor

from links.errors import PublishNotAccepted
from links.sql.engine.publish import ApplicationRow, Binding, FromNow, Inserter, NewRow, Style, When, known_columns
from links.sql.engine.session import Failure, ProxyCursor, Result
from links.sql.mysql.ddl import DDL
from links.sql.mysql.errors import classify
from links.sql.mysql.session import MysqlSession
from links.sql.mysql.statements import FIRST_TIMESTAMP, MysqlSchema, MysqlTime, MysqlUnixTime
from links.sql.table import Table, split_name, time_format

# ruff: noqa: S608 -- identifiers are quoted, values are bound

_TRUNCATES: Final = (
    "INSTR(@@sql_mode, 'TIME_TRUNCATE_FRACTIONAL') > 0 "
    "OR (INSTR(VERSION(), 'MariaDB') > 0 AND INSTR(@@sql_mode, 'TIME_ROUND_FRACTIONAL') = 0)"
)
"""Whether the session truncates fractional seconds instead of rounding them."""
_REQUIRED: Final = "IS_NULLABLE = 'NO' AND COLUMN_DEFAULT IS NULL AND EXTRA = ''"
_NEEDS_TEXT: Final = "DATA_TYPE = 'json' OR COALESCE(LEFT(CHARACTER_SET_NAME, 4) <> 'utf8', FALSE)"
"""A UTF-8 column takes bytes as they are, whatever the character set of the application's connection."""
_ZONE: Final = "@@session.time_zone"


def _column(table: Table[Any], column: str, bind: Binding) -> str:
    """Return the FROM and WHERE clauses that find a column in the catalog."""
    *schema, name = split_name(table.name)
    where = f"TABLE_SCHEMA = {bind.value(schema[0]) if schema else 'DATABASE()'} AND TABLE_NAME = {bind.value(name)}"
    return f"FROM information_schema.COLUMNS WHERE {where} AND COLUMN_NAME = {bind.value(column)}"


def _completed(cursor: Cursor, row: ApplicationRow) -> ApplicationRow:
    known, table = known_columns(cursor.connection), row.table

    def holds(name: str, condition: str) -> bool:
        if (table.name, name) not in known:
            bind = Binding("pyformat", DDL.quote)
            if cursor.execute(f"SELECT {condition} {_column(table, name, bind)}", bind.values):
                known[table.name, name] = bool(int(cursor.fetchall()[0][0]))
        return known.get((table.name, name), False)

    if table.payload and row.text is not None and holds(table.payload, _NEEDS_TEXT):
        row = row.with_text()
    return row.completed([name for name in row.omitted if holds(name, _REQUIRED)], (dict, list))


def _due(table: Table[Any], name: str, due: When, bind: Binding) -> str:
    """Return an expression for a due time that is right for any column type, time zone and SQL mode."""
    codec = MysqlTime(f"table {table.name!r}")
    if isinstance(due, datetime):
        utc = f"CAST({bind.value(codec.instant(due).isoformat(' ', 'microseconds'))} AS DATETIME(6))"
    else:
        utc = codec.from_now(bind.value(codec.offset(due)))
    column, stored, integers = _column(table, name, bind), time_format(table, name), ""
    rounding = f"GREATEST(CAST(POW(10, 6 - DATETIME_PRECISION) / IF({_TRUNCATES}, 1, 2) AS SIGNED) - 1, 0)"
    if not due:
        rounding = f"IF({_TRUNCATES}, 0, -(POW(10, 6 - DATETIME_PRECISION) DIV 2))"
    utc = f"{utc} + INTERVAL (SELECT {rounding} {column}) MICROSECOND"  # so that the row is never due early
    if stored and stored.unit:
        unix = MysqlUnixTime(stored)
        value = unix.instant(due) if isinstance(due, datetime) else unix.from_now(bind.value(unix.offset(due)))
        integers = f"WHEN 'int' THEN {value} WHEN 'bigint' THEN {value} "
    local = MysqlTime(name, stored=stored).convert(utc)
    # Any other type must fail: NULL would make the row due at once.
    return (
        f"COALESCE(CASE (SELECT LOWER(DATA_TYPE) {column}) WHEN 'datetime' THEN {local} {integers}"
        f"WHEN 'timestamp' THEN {_in_session_zone(utc)} END, 'no time')"
    )


def _in_session_zone(utc: str) -> str:
    """Convert a time for a TIMESTAMP column. If daylight saving time would make it earlier, move it later."""
    due = f"GREATEST({utc}, TIMESTAMP'{FIRST_TIMESTAMP}')"
    read_as = f"CONVERT_TZ(CONVERT_TZ({due}, '+00:00', {_ZONE}), {_ZONE}, '+00:00')"
    early = f"GREATEST(TIMESTAMPDIFF(MICROSECOND, {read_as}, {due}), 0)"
    return f"CONVERT_TZ({due} + INTERVAL {early} MICROSECOND, '+00:00', {_ZONE})"


def _check_modes(cursor: Cursor, row: ApplicationRow) -> None:
    """The server does the comparing, since the application decides how strings are decoded."""
    has_mode, table = "SELECT 1 FROM DUAL WHERE INSTR(@@sql_mode, %(mode)s) > 0", row.table
    if not cursor.execute(has_mode, {"mode": "STRICT_"}):
        raise PublishNotAccepted(
            f"table {table.name!r}: this session's sql_mode is not strict, so a value that does not fit would be "
            "silently truncated; add STRICT_TRANS_TABLES to sql_mode"
        )
    if row.columns.get(table.id) == 0 and not cursor.execute(has_mode, {"mode": "NO_AUTO_VALUE_ON_ZERO"}):
        raise PublishNotAccepted(
            f"table {table.name!r}: this session would replace the id 0 with the next AUTO_INCREMENT value; add "
            "NO_AUTO_VALUE_ON_ZERO to sql_mode, or use another id"
        )


class MysqlInserter(Inserter):
    """The inserts of MySQL and MariaDB."""

    driver = "pymysql"

    def max_bytes(self, session: MysqlSession) -> int:
        """Bytes are sent in hexadecimal, and text may be escaped."""
        return session.max_packet // 4

    async def insert_rows(
        self,
        session: MysqlSession,
        schema: MysqlSchema,
        rows: Sequence[NewRow],
        *,
        once: str | None,
        returning: str | None,
    ) -> Result:
        if once and schema.partitioned and schema.narrowest_key(once) != 1:
            raise PublishNotAccepted(
                f"table {schema.name!r} has no unique constraint on {once!r} alone to detect a duplicate; use publish()"
            )
        bind = Binding("pyformat", DDL.quote)

        def expression(name: str, value: Any) -> str:
            return schema[name].time.from_now(bind.value(value.offset)) if type(value) is FromNow else bind.value(value)

        values = ", ".join(f"({', '.join(map(expression, row, row.values()))})" for row in rows)
        return await session.execute(schema.insert(rows[0], f"VALUES {values}"), bind.values)

    def statement(self, row: ApplicationRow, style: Style) -> tuple[str, dict[str, Any]]:
        table, bind = row.table, Binding(style, DDL.quote)
        columns = {bind.name(name): bind.value(value) for name, value in row.columns.items()}
        columns |= {bind.name(name): _due(table, name, when, bind) for name, when in row.times.items()}
        name = bind.name(*split_name(table.name))
        return f"INSERT INTO {name} ({', '.join(columns)}) VALUES ({', '.join(columns.values())})", bind.values

    def insert(self, connection: pymysql.Connection[Any] | ProxyCursor, row: ApplicationRow) -> Any:
        opened: Any = connection if isinstance(connection, ProxyCursor) else connection.cursor(Cursor)
        with closing(opened) as cursor:
            _check_modes(cursor, row)
            try:
                cursor.execute(*self.statement(_completed(cursor, row), "pyformat"))
            except Exception as error:
                original = pymysql.MySQLError(*(getattr(error, "orig", None) or error).args)  # from any driver
                bind = Binding("pyformat", DDL.quote)
                # A locking read also sees rows newer than a REPEATABLE READ snapshot. The INSERT already has the lock.
                duplicate = row.once and Failure.DUPLICATE in classify(original)
                if duplicate and cursor.execute(f"{bind.exists(row)} LOCK IN SHARE MODE", bind.values):
                    return False
                raise
            return cursor.lastrowid if row.returning else True


INSERTER: Final = MysqlInserter()
