"""INSERT statements for MySQL and MariaDB.

A duplicate unique key is detected by its error. INSERT IGNORE would hide other errors too, and ON DUPLICATE KEY
UPDATE would match any unique index.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import closing
from datetime import datetime
from functools import partial
from typing import Any, Final

import pymysql
from pymysql.constants import SERVER_STATUS
from pymysql.cursors import Cursor

from links.errors import PublishNotAccepted
from links.sql.model.cancellation import WITHDRAWN
from links.sql.model.schema import Column, TableSchema
from links.sql.model.session import Failure, Parameters, ProxyConnection, Query, Result, as_text, result_of
from links.sql.model.statements import all_of, key_columns, no_unique_index
from links.sql.mysql.catalog import MysqlCatalog
from links.sql.mysql.ddl import DDL, MAX_KEY
from links.sql.mysql.errors import as_pymysql, classify, code_of
from links.sql.mysql.many_keys import MysqlManyKeys
from links.sql.mysql.session import MysqlSession, longest_query
from links.sql.mysql.shared_writes import MysqlSharedWrites
from links.sql.mysql.statements import FIRST_TIMESTAMP, MysqlSchema, MysqlTime, MysqlUnixTime
from links.sql.tables.table import InboxColumns, Table, has_standard_columns, split_name, time_format
from links.sql.writing.alike_rows import as_instants
from links.sql.writing.inserter import (
    ApplicationRow,
    Binding,
    FromNow,
    Inserter,
    NewRow,
    Style,
    When,
    check_unicode,
    unknown_id,
)
from links.sql.writing.recorder import Recorder
from links.sql.writing.size_limits import SizeLimit, stored_size
from links.sql.writing.tickets import TicketSql
from links.sql.writing.unique_keys import KeyAction, Run, UniqueKeySql
from settlement.delivery import OutgoingMessage

# ruff: noqa: S608 -- identifiers are quoted, values are bound

_TRUNCATES: Final = (
    "INSTR(@@sql_mode, 'TIME_TRUNCATE_FRACTIONAL') > 0 "
    "OR (INSTR(VERSION(), 'MariaDB') > 0 AND INSTR(@@sql_mode, 'TIME_ROUND_FRACTIONAL') = 0)"
)
"""A SQL condition that holds if the session truncates fractional seconds instead of rounding them."""
_REQUIRED: Final = "IS_NULLABLE = 'NO' AND COLUMN_DEFAULT IS NULL AND EXTRA = ''"
_NEEDS_TEXT: Final = "DATA_TYPE = 'json' OR COALESCE(LEFT(CHARACTER_SET_NAME, 4) <> 'utf8', FALSE)"
"""A catalog condition for the columns to which a payload must be sent as text instead of bytes.

A UTF-8 column takes bytes as they are, whatever the character set of the application's connection.
"""
_STANDARD_TIME: Final = "DATA_TYPE = 'datetime' AND DATETIME_PRECISION = 6"
_COUNTS: Final = "INSTR(EXTRA, 'auto_increment') > 0"
_IF_STRICT: Final = (
    "CASE WHEN (SELECT 1 UNION ALL SELECT 2 FROM DUAL WHERE INSTR(@@sql_mode, 'STRICT_') = 0) THEN {} END"
)
"""A SQL template that wraps a value so that its statement fails unless the session's `sql_mode` is strict.

It uses a subquery with two rows, which is an error in every mode.
"""
_TOO_MANY_ROWS: Final = 1242
"""The error number for a subquery with several rows, with which `_IF_STRICT` fails."""
_NO_TABLE: Final = (1049, 1146)
"""The error numbers for an unknown database and an unknown table."""
_ZONE: Final = "@@session.time_zone"


def _columns(table: Table[Any], bind: Binding) -> str:
    """Return the FROM and WHERE clauses that find a table's columns in the catalog."""
    *schema, name = split_name(table.name)
    where = f"TABLE_SCHEMA = {bind.value(schema[0]) if schema else 'DATABASE()'} AND TABLE_NAME = {bind.value(name)}"
    return f"FROM information_schema.COLUMNS WHERE {where}"


def _column(table: Table[Any], column: str, bind: Binding) -> str:
    """Return the FROM and WHERE clauses that find a column in the catalog."""
    return f"{_columns(table, bind)} AND COLUMN_NAME = {bind.value(column)}"


def _in_unique_index(width: int) -> str:
    """Return a catalog condition for the columns that are in a unique index of at most `width` columns."""
    same_table = "{0}.TABLE_SCHEMA = COLUMNS.TABLE_SCHEMA AND {0}.TABLE_NAME = COLUMNS.TABLE_NAME"
    further_column = (
        f"SELECT 1 FROM information_schema.STATISTICS t WHERE {same_table.format('t')} "
        f"AND t.INDEX_NAME = s.INDEX_NAME AND t.SEQ_IN_INDEX > {width}"
    )
    return (
        f"EXISTS (SELECT 1 FROM information_schema.STATISTICS s WHERE {same_table.format('s')} "
        "AND s.COLUMN_NAME = COLUMNS.COLUMN_NAME AND s.NON_UNIQUE = 0 AND s.SUB_PART IS NULL "
        f"AND NOT EXISTS ({further_column}))"
    )


def _is_unique(table: Table[Any]) -> str:
    """Return a catalog condition that holds if `unique_key` has a unique index that compares keys exactly.

    Without that index, no INSERT of a duplicate would fail.
    """
    is_exact = "COALESCE(COLLATION_NAME REGEXP '_0900_bin|_nopad_bin', DATA_TYPE = 'varbinary')"
    return f"{is_exact} AND {_in_unique_index(len(key_columns(table)))}"


def _due(table: Table[Any], name: str, due: When, bind: Binding, standard: Collection[str] = ()) -> str:
    """Return an expression for a due time that is right for any column type, time zone and SQL mode.

    It looks at the catalog several times, which takes longer than the INSERT itself, unless the column is among those
    that are known to have the `standard` type.
    """
    codec = MysqlTime(f"table {table.name!r}")
    if isinstance(due, datetime):
        utc = f"CAST({bind.value(codec.instant(due).isoformat(' ', 'microseconds'))} AS DATETIME(6))"
    else:
        utc = codec.from_now(bind.value(codec.offset(due)))
    if name in standard:
        return f"COALESCE({utc}, 'no time')"
    column = _column(table, name, bind)
    stored = time_format(table, name)
    integers = ""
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


def _is_duplicate(error: Exception) -> bool:
    return Failure.DUPLICATE in classify(as_pymysql(error))


def _size_limit(max_packet: int) -> SizeLimit:
    source = "the server's max_allowed_packet, which you can raise; encoding can double a message's size"
    return SizeLimit(longest_query(max_packet), source)


def _pymysql_connection(connection: Any) -> pymysql.Connection[Any] | None:
    """Return the PyMySQL connection behind the application's connection, or None if that uses another driver."""
    if isinstance(connection, ProxyConnection):
        # Django, SQLAlchemy and a handler's session all use this name. SQLAlchemy's is a further wrapper.
        connection = getattr(connection.connection, "connection", None)
        connection = getattr(connection, "driver_connection", connection)
    return connection if isinstance(connection, pymysql.Connection) else None  # pyright: ignore[reportUnknownVariableType] -- any cursor class


def _guarded(row: ApplicationRow) -> str | None:
    """Return a column whose value can carry the check that the session is strict, if there is one."""
    return next((name for name, value in row.columns.items() if type(value) in (bytes, str, int)), None)


class _UniqueKeySql(UniqueKeySql):
    latest = MysqlSchema.latest

    def _proposed(self, column: str) -> str:
        return f"VALUES({self._name(column)})"

    @property
    def _withdrawn_key(self) -> str:
        # As bytes, it cannot clash with the collation of the key's column.
        return f"CAST(CONCAT('{WITHDRAWN}', {self._stored(self.table.id)}) AS BINARY)"

    @property
    def set_name(self) -> str:
        return f"CAST({super().set_name} AS BINARY)"  # whatever the character set of the connection

    async def read(self, selecting: str, run: Run) -> Result:
        """Select a value of the key's row, without locking that row through the unique index; see `lock`.

        The index alone gives the id. The row is locked only if it is newer than the transaction's snapshot.
        """
        row_id = self._name(self.table.id)
        holder = await run(*self.holder(selecting=row_id))
        if not holder.rows:
            return holder
        bind = self._bind()
        query = f"SELECT {selecting} FROM {self._source} WHERE {row_id} = {bind.value(holder.value)}"
        found = await run(query, bind.values)
        return found if found.rows else await run(query + self.latest, bind.values)

    def on_conflict(self, action: KeyAction, columns: Iterable[str]) -> str:
        if action is KeyAction.KEEP:
            return ""
        same_key = all_of(*(f"{self._stored(column)} = {self._proposed(column)}" for column in self._values))
        return f" ON DUPLICATE KEY UPDATE {self._set(action, columns, same_key)}"

    def lock(self) -> Query:
        """Return a query that locks the row that has the unique key, through the row's id.

        A settlement locks the row and then its entry in the unique index. The other order would deadlock.
        """
        bind = self._bind()
        row_id = self._name(self.table.id)
        found = f"SELECT {row_id} FROM {self._source} WHERE {self._has_key(bind)} LIMIT 1"
        return f"SELECT 1 FROM {self._source} WHERE {row_id} = ({found}) FOR UPDATE", bind.values


class _TicketSql(TicketSql):
    clock = DDL.clock
    as_seconds = "TIMESTAMPDIFF(MICROSECOND, '1970-01-01', {}) / 1e6"
    as_text = "CAST({} AS BINARY)"  # whatever the character set of the connection

    async def _row_with(self, ticket: str, run: Run) -> tuple[str, object] | None:
        """Find the row's id. A settlement locks the row first, so locking it through another index would deadlock."""
        bind = self._bind()
        found = await run(f"SELECT id FROM {self._queue} WHERE ticket = {bind.value(ticket)}", bind.values)
        return ("id", int(found.value)) if found.rows else None


class MysqlInserter(Inserter):
    """Builds and runs INSERT statements for MySQL and MariaDB, on the library's connections and the application's."""

    driver = "pymysql"
    locks_what_inserts_read = True
    unique_alone = _in_unique_index(1)
    unique_keys = _UniqueKeySql
    may_need_text = _NEEDS_TEXT
    many_keys = MysqlManyKeys
    tickets = _TicketSql
    quote = staticmethod(DDL.quote)
    time = staticmethod(_due)

    def __init__(self, default_max_packet: int) -> None:
        self._default_max_packet = default_max_packet
        self.shared = MysqlSharedWrites(self.insert_rows)

    def reports_id(self, column: Column) -> bool:
        return column.integer and column.filled and column.default is None

    def max_bytes(self, session: MysqlSession) -> int:
        """Return the size limit for the messages of one `insert_rows`: a quarter of the server's largest packet.

        Bytes are sent in hexadecimal, and text may be escaped.
        """
        return session.max_packet // 4

    def size_limit(self, session: MysqlSession) -> SizeLimit:
        """Return the limit on a query. The session also applies it to the message once that has been encoded."""
        return _size_limit(session.max_packet)

    def rehearse(self, table: Table[Any], row: Mapping[str, Any], message: OutgoingMessage) -> None:
        """Refuse a row that exceeds the default packet size, or that the columns of a standard table cannot hold."""
        check_unicode(table, *message.headers)
        in_hexadecimal = [value for value in row.values() if isinstance(value, bytes)]
        _size_limit(self._default_max_packet).check(table.name, stored_size([*row.values(), *in_hexadecimal]))
        if len(message.key or "") > MAX_KEY and has_standard_columns(table):
            raise PublishNotAccepted(
                f"table {table.name!r}: nothing was written, because the key has more than {MAX_KEY} characters; use a "
                "hash of it"
            )

    async def check_application_row(self, connection: Any, row: ApplicationRow) -> None:
        """Raise `PublishNotAccepted` if a row's INSERT would exceed the server's largest packet.

        Drivers encode values in different ways. With another driver than PyMySQL, only the values' own size counts.
        """
        limit = _size_limit(await self._max_packet(connection))
        size = stored_size(row.columns.values())
        limit.check(row.table.name, size)
        driver = _pymysql_connection(connection)
        if driver is not None and size > limit.size // 4:  # a smaller row fits in any encoding
            row = await self._completed(connection, row)
            standard = await self._standard_times(connection, row)
            with closing(driver.cursor(Cursor)) as cursor:
                query = cursor.mogrify(*self.statement(row, "pyformat", _guarded(row), standard))
            limit.check(row.table.name, len(query.encode(driver.encoding, "surrogateescape")))

    async def _max_packet(self, connection: Any) -> int:
        return int((await self.execute(connection, "SELECT @@max_allowed_packet", {})).value)

    async def insert_rows(
        self,
        session: MysqlSession,
        schema: MysqlSchema,
        rows: Sequence[NewRow],
        *,
        returning: str | None,
        end: str = "",
    ) -> Result:
        self.check_size(session, schema.name, rows[0])
        bind = Binding("pyformat", DDL.quote)

        def expression(name: str, value: Any) -> str:
            return schema[name].time.from_now(bind.value(value.offset)) if type(value) is FromNow else bind.value(value)

        values = ", ".join(f"({', '.join(map(expression, row, row.values(), strict=True))})" for row in rows)
        result = await session.execute(schema.insert(rows[0], f"VALUES {values}{end}"), bind.values)
        return result._replace(rowcount=1) if end else result  # the count depends on whether a value has changed

    def statement(
        self, row: ApplicationRow, style: Style, guarded: str | None = None, standard: Collection[str] = ()
    ) -> tuple[str, dict[str, Any]]:
        """Build an INSERT for the application to run.

        If `guarded` names a column, its value is wrapped so that the statement fails unless the session is strict.
        `standard` is a result of `_standard_times`.
        """
        table = row.table
        bind = Binding(style, DDL.quote)
        columns = {bind.name(name): bind.value(value) for name, value in row.columns.items()}
        if guarded is not None:
            columns[bind.name(guarded)] = _IF_STRICT.format(columns[bind.name(guarded)])
        columns |= {bind.name(name): _due(table, name, when, bind, standard) for name, when in row.times.items()}
        source = f"({', '.join(columns)}) VALUES ({', '.join(columns.values())}){self.on_conflict(row, style)}"
        return f"INSERT INTO {bind.name(*split_name(table.name))} {source}", bind.values

    async def execute(self, connection: Any, sql: str, values: Parameters) -> Result:
        if isinstance(connection, ProxyConnection):
            return connection.run(sql, values)
        with closing(connection.cursor(Cursor)) as cursor:
            cursor.execute(sql, values)
            return result_of(cursor)

    def column_query(self, table: Table[Any], column: str, condition: str, bind: Binding) -> str:
        return f"SELECT {condition} {_column(table, column, bind)}"

    def table_query(self, table: Table[Any], bind: Binding) -> str:
        return f"SELECT 1 {_columns(table, bind)}"

    def may_lack_table(self, error: Exception) -> bool:
        return code_of(as_pymysql(error)) in _NO_TABLE

    async def _completed(self, connection: Any, row: ApplicationRow) -> ApplicationRow:
        table = row.table
        holds = partial(self.holds, connection, row.table)
        if row.keyed and table.unique_key and not await holds(table.unique_key, _is_unique(table)):
            problem = no_unique_index(table, "lacks a unique index that compares keys exactly", DDL.types["unique_key"])
            raise PublishNotAccepted(f"table {table.name!r}: nothing was written: {problem}")
        generated = row.returning and row.returning is not int and table.id not in row.columns
        if generated and not await holds(table.id, _COUNTS):
            raise unknown_id(table)
        if table.payload and row.text is not None and await holds(table.payload, _NEEDS_TEXT):
            row = row.with_text()
        return row.completed([name for name in row.omitted if await holds(name, _REQUIRED)], (dict, list))

    async def _check_modes(self, connection: Any, rows: Sequence[ApplicationRow]) -> None:
        """Raise `PublishNotAccepted` if the session's `sql_mode` could truncate a value or replace the id 0.

        The server does the comparing, since the application decides how strings are decoded.
        """
        has_mode = "SELECT 1 FROM DUAL WHERE INSTR(@@sql_mode, %(mode)s) > 0"
        table = rows[0].table
        if not (await self.execute(connection, has_mode, {"mode": "STRICT_"})).rows:
            raise PublishNotAccepted(
                f"table {table.name!r}: this session's sql_mode is not strict, so a value that does not fit would be "
                "silently truncated; add STRICT_TRANS_TABLES to sql_mode"
            )
        has_zero = any(row.columns.get(table.id) == 0 for row in rows)
        if has_zero and not (await self.execute(connection, has_mode, {"mode": "NO_AUTO_VALUE_ON_ZERO"})).rows:
            raise PublishNotAccepted(
                f"table {table.name!r}: this session would replace the id 0 with the next AUTO_INCREMENT value; add "
                "NO_AUTO_VALUE_ON_ZERO to sql_mode, or use another id"
            )

    async def completed(self, connection: Any, rows: Sequence[ApplicationRow]) -> list[ApplicationRow]:
        await self._check_modes(connection, rows)
        return await super().completed(connection, rows)

    async def max_size(self, connection: Any) -> int:
        """Return the size limit for the values of one `insert_all`: two fifths of the server's largest packet.

        Bytes may be sent in hexadecimal, and text escaped. A statement that is too long ends the connection.
        """
        return await self._max_packet(connection) * 2 // 5

    async def due_values(self, connection: Any, table: Table[Any], times: Sequence[When | None]) -> list[Any] | None:
        if not await self.holds(connection, table, table.retry_after or "", _STANDARD_TIME):
            return None
        instants = as_instants(times, await self._now(connection))
        return [each.replace(tzinfo=None).isoformat(" ", "microseconds") for each in instants]

    async def _standard_times(self, connection: Any, row: ApplicationRow) -> list[str]:
        """Return the columns of a row's `times` that are in a standard table, and still have their standard type."""
        if not row.times or not has_standard_columns(row.table):
            return []
        return [name for name in row.times if await self.holds(connection, row.table, name, _STANDARD_TIME)]

    async def insert_all(self, connection: Any, rows: Sequence[ApplicationRow], end: str) -> Result:
        """Insert rows with one statement on the application's connection.

        A query computes their times first, because each time may take several looks at the catalog.
        """
        first = rows[0]
        bind = Binding("pyformat", DDL.quote)
        times = list[str]()
        standard = await self._standard_times(connection, first)
        if asked := [_due(first.table, name, when, bind, standard) for name, when in first.times.items()]:
            (found,) = (await self.execute(connection, f"SELECT {', '.join(asked)}", bind.values)).rows
            bind = Binding("pyformat", DDL.quote)
            times = [bind.value(as_text(each)) for each in found]
        values = (", ".join([*(bind.value(row.columns[name]) for name in first.columns), *times]) for row in rows)
        table = bind.name(*split_name(first.table.name))
        columns = map(bind.name, (*first.columns, *first.times))
        sql = f"INSERT INTO {table} ({', '.join(columns)}) VALUES ({'), ('.join(values)})"
        return await self.execute(connection, sql + end, bind.values)

    async def _own_statement(self, connection: Any, row: ApplicationRow) -> Query:
        guarded = _guarded(row)
        if guarded is None or row.columns.get(row.table.id) == 0:
            await self._check_modes(connection, [row])
        return self.statement(row, "pyformat", guarded, await self._standard_times(connection, row))

    async def insert(self, connection: pymysql.Connection[Any] | ProxyConnection, row: ApplicationRow) -> Any:
        query = await self._statement_for(connection, row)
        try:
            result = await self.execute(connection, *query)
        except Exception as error:
            if code_of(as_pymysql(error)) == _TOO_MANY_ROWS:
                await self._check_modes(connection, [row])  # noqa: ASYNC120 -- the driver blocks
            if row.keyed is KeyAction.KEEP and _is_duplicate(error):
                return False
            raise
        if not row.returning:
            return True
        return (row.columns.get(row.table.id) or result.last_id,)


INSERTER: Final = MysqlInserter(default_max_packet=64 * 2**20)
MARIADB_INSERTER: Final = MysqlInserter(default_max_packet=16 * 2**20)
"""The inserter for a `mariadb://` URL. It differs only in the `max_allowed_packet` that a test assumes."""


class MysqlRecorder(Recorder):
    """Writes an inbox record on the application's connection to MySQL or MariaDB.

    Texts travel in hexadecimal and return as bytes, so that the connection's character set cannot change them.
    """

    catalog = MysqlCatalog()
    inserter = INSERTER
    database: str

    @staticmethod
    def commits_at_once(driver: Any) -> bool:
        status = getattr(driver, "server_status", None) or 0  # mysqlclient does not tell
        automatic = status & SERVER_STATUS.SERVER_STATUS_AUTOCOMMIT
        return bool(automatic and not status & SERVER_STATUS.SERVER_STATUS_IN_TRANS)

    async def batch(self, *queries: Query) -> list[Result]:
        """Run catalog queries on the application's connection, and return results that name their columns."""
        session = self.inserter.owner(self.connection)
        if isinstance(session, MysqlSession):
            return await session.batch(*queries)  # a handler's statements do not get those names
        return [await self.execute(*query) for query in queries]

    async def _run(self, sql: str, parameters: Parameters) -> Result:
        if isinstance(self.connection, ProxyConnection):
            return self.connection.run(sql, parameters)
        with closing(self.connection.cursor(Cursor)) as cursor:
            cursor.execute(sql, parameters)
            columns: Sequence[Any] = cursor.description or ()
            # The connection may have no decoders, and then returns numbers as text.
            numeric = [type_code == pymysql.NUMBER for _, type_code, *_ in columns]
            rows: list[tuple[Any, ...]] = []
            for row in cursor.fetchall():
                cells = zip(row, numeric, strict=True)
                rows.append(tuple(int(value) if value and is_number else value for value, is_number in cells))
            return Result(rows, cursor.rowcount, [name for name, *_ in columns])

    async def _check(self, table: InboxColumns) -> TableSchema[Column]:
        self.database = (await self.execute("SELECT DATABASE()")).value
        return await super()._check(table)

    def _encoded(self, text: str) -> str:
        return text.encode().hex()

    def _placeholder(self, name: str) -> str:
        return f"UNHEX(%({name})s)"

    def _stored(self, column: Column) -> str:
        return f"CAST({column.ref} AS BINARY)"

    def _unless_duplicate(self, schema: TableSchema[Column], key: list[str]) -> str:
        return ""

    def _is_duplicate(self, error: Exception) -> bool:
        return _is_duplicate(error)


RECORDER: Final = MysqlRecorder
