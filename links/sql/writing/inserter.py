"""What a dialect provides for inserts, and the rows that it writes on the application's connections."""

import contextlib
import enum
import json
import math
import re
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection, Container, Generator, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from functools import partial
from typing import Any, ClassVar, Final, Literal, NamedTuple, NoReturn, cast
from uuid import UUID
from weakref import ref

from links.base.tickets import own_or_holders
from links.errors import OperationFailed, PublishNotAccepted
from links.runtime import own_sets
from links.sql.connections.runner import BlockScoped, run_blocking
from links.sql.model.additions import add_advice
from links.sql.model.schema import Column
from links.sql.model.session import Parameters, ProxyConnection, Query, Result
from links.sql.model.statements import no_unique_index
from links.sql.schemas.validate import no_table
from links.sql.tables.table import Table, defaults_of, has_standard_columns, time_format
from links.sql.tables.times import NOW
from links.sql.writing.alike_rows import blanks
from links.sql.writing.kept_statements import MAX_FACTS, KeptStatement
from links.sql.writing.known_tables import Facts, facts_of
from links.sql.writing.many_keys import KeyClaim, ManyKeysSql, Statements, insert_unless_in_use
from links.sql.writing.set_listing import SetListing, needs_set_listing, sets_to_check
from links.sql.writing.size_limits import SizeLimit, may_be_too_large, stored_size
from links.sql.writing.tickets import TicketSql
from links.sql.writing.unique_keys import (
    KeyAction,
    Now,
    Run,
    UniqueKeySql,
    cancel_keyed,
    insert_keyed,
    ticket_of_holder,
)
from settlement.delivery import OutgoingMessage
from settlement.many import Skipped
from settlement.sets import second_closing_job
from settlement.tickets import Ticket

type When = float | datetime
"""A row's due time: either seconds from now by the database's clock, or an instant."""
type NewRow = dict[str, Any]
"""The values to insert, by column name."""
type Style = Literal["pyformat", "named", "text"]
"""A placeholder style: DB-API's `%(name)s` or `:name`, or `:name` in `sqlalchemy.text`."""
_TIME_PARAMETERS: Final = 10
"""An upper bound on the parameters that `Inserter.time` binds for one column, where the database limits them."""
_VALUE_OVERHEAD: Final = 32
"""The bytes that a statement is assumed to need for each value, besides the value itself."""


class FromNow(NamedTuple):
    """A time in a `NewRow`, as an offset from the database's clock. It must be written with `TimeCodec.from_now`."""

    offset: Any


class Notify(enum.StrEnum):
    """Whether the application's transaction announces a row.

    Attributes:
        NEVER: Consumers find the row at their next poll.
        ALWAYS: The transaction notifies, even if its commit must then wait for many others.
        UNLESS_CROWDED: The transaction notifies, unless several other open transactions already do.
    """

    NEVER = enum.auto()
    ALWAYS = enum.auto()
    UNLESS_CROWDED = enum.auto()


class ApplicationRow(NamedTuple):
    """A row to insert on the application's connection, where the table's schema is unknown.

    Attributes:
        table: The destination.
        columns: The values, except for the due time.
        due: When the row is due, or None to omit that column.
        returning: Converts the id, if the caller needs that.
        stamped: The columns to set to the current time.
        keyed: What to do about a row that has the same unique key, if this one has such a key.
        notify: Whether to announce the row when the transaction commits, if the database can.
        closes: The job set that the row closes, which is also its unique key, if any.
        has_chosen_id: Whether the caller has given the id, instead of the database or the definition's defaults.
        needs_transaction: Whether its statements must commit together, and the connection would commit each at once.
    """

    table: Table[Any]
    columns: Mapping[str, Any]
    due: When | None
    returning: Callable[[Any], Any] | None = None
    stamped: Sequence[str] = ()
    keyed: KeyAction | None = None
    notify: Notify = Notify.NEVER
    closes: str | None = None
    has_chosen_id: bool = False
    needs_transaction: bool = False

    @property
    def ticket_id(self) -> str | None:
        """The id of `ticket`."""
        return None if self.table.tracked is None else self.columns.get("ticket")

    @property
    def ticket(self) -> Ticket[Any] | None:
        """The ticket that the row is written with, if its job is tracked."""
        job = self.table.tracked
        return None if job is None or "ticket" not in self.columns else Ticket(job, self.columns["ticket"])

    @property
    def member_of(self) -> str | None:
        """The job set that the row joins, if any."""
        return self.columns.get(self.table.member_of or "")

    @property
    def times(self) -> dict[str, When]:
        """The times to write, by column name: the due time, and the current time for each `stamped` column."""
        due = {} if self.due is None else {self.table.retry_after or "": self.due}
        return {**dict.fromkeys(self.stamped, 0.0), **due}

    @property
    def omitted(self) -> list[str]:
        """The names of the attempt and due time columns that get no value, and are not declared as generated."""
        table = self.table
        given = (*self.columns, *self.times, *self.table.generated)
        return [name for name in (table.attempt, table.retry_after) if name and name not in given]

    @property
    def text(self) -> str | None:
        """The payload as text, if it is given as bytes that are valid UTF-8."""
        body = self.columns.get(self.table.payload or "")
        return _as_text(body) if isinstance(body, bytes) else None

    @property
    def shape(self) -> tuple[object, ...] | None:
        """All that the row's INSERT depends on besides its parameters, or None if no other row can use that INSERT.

        It refers weakly to the table. That may refer to its job, and so to the connection whose facts hold the shape.
        """
        table = self.table
        columns = self.columns
        body = columns.get(table.payload or "")
        has_times = self.due is not None or self.stamped
        if type(body) is not bytes or has_times or self.keyed or self.has_chosen_id or table.defaults:
            return None
        return ref(table), self.returning, self.notify, columns.get(table.group or ""), kind_of_body(body), *columns

    def result(self, inserted: Any) -> Any:
        """Convert the result of `Inserter.insert` to what the application's call returns: an id, a bool or None."""
        if self.returning:
            return self.returning(inserted[0]) if inserted else None
        return None if self.keyed and self.keyed.replaces else inserted

    def with_text(self) -> ApplicationRow:
        """Return a copy of the row whose payload is decoded from UTF-8."""
        return self._replace(columns={**self.columns, self.table.payload or "": self.text})

    def completed(self, required: Sequence[str] = (), as_json: Container[type] = ()) -> ApplicationRow:
        """Return a copy of the row with what its table and its driver turn out to need.

        `required` names omitted columns that need a value: the attempt becomes 1, and the due time the current time.
        Values whose type is in `as_json` are encoded as JSON.
        """
        values = {name: json.dumps(each) if type(each) in as_json else each for name, each in self.columns.items()}
        values |= {name: 1 if name == self.table.attempt else NOW for name in required}
        return self._replace(columns=values, stamped=[*self.stamped, *take_stamped(values)])


def add_defaults(table: Table[Any], columns: NewRow, *, is_due_given: bool) -> None:
    """Add the defaults of a table's definition to a row, and convert its id to the definition's type."""
    columns |= default_values(table, (*columns, table.retry_after or "") if is_due_given else columns)
    if table.id_type != "integer" and type(columns.get(table.id)) in (int, UUID):
        columns[table.id] = str(columns[table.id])


def take_stamped(columns: NewRow) -> list[str]:
    """Remove the columns whose value is `NOW` from a row, and return their names."""
    stamped = [name for name, value in columns.items() if value is NOW]
    for name in stamped:
        del columns[name]
    return stamped


def default_values(table: Table[Any], given: Container[str]) -> NewRow:
    """Evaluate the definition's defaults for the columns that have no value yet."""
    row: NewRow = {}
    for name, default in defaults_of(table).items():
        if name not in given:
            try:
                value = default() if callable(default) else default
                row[name] = json.dumps(value) if isinstance(value, dict | frozendict | list) else value
            except Exception as error:
                raise PublishNotAccepted(f"table {table.name!r}: the default of {name!r} failed: {error!r}") from error
    return row


def looks_numeric(body: bytes) -> bool:
    """Return whether a JSON column without a text type would convert this body to a number, if it came as text."""
    return body.lstrip()[:1] in b"+-.0123456789"


def kind_of_body(body: bytes) -> tuple[bool, bool]:
    """Return the properties of a body that decide whether it is sent as text."""
    return body.isascii() or _as_text(body) is not None, looks_numeric(body)


def _as_text(body: bytes) -> str | None:
    try:
        return body.decode()
    except UnicodeDecodeError:
        return None


def column_for(table: Table[Any], role: str) -> str:
    """Return the column for a part of a message. Raises `PublishNotAccepted` if there is no writable one."""
    column: str | None = getattr(table, role)
    if column is not None and column not in table.generated:
        return column
    phrases = {"partition_key": "a key", "retry_after": "a delay", "group": "a group", "priority": "a priority"}
    phrases["member_of"] = "a member of a job set"
    what = phrases.get(role, role)
    why = f"column {column!r} ({role}) is listed in generated=(…), so inserts omit it"
    if column is None:
        why = f"it has no {role} column; add one and name it in the table definition"
    raise PublishNotAccepted(f"table {table.name!r} cannot store {what}: {why}")


def check_unicode(table: Table[Any], *texts: str) -> None:
    """Raise `PublishNotAccepted` if a message's key or the name of a header cannot be encoded as UTF-8."""
    try:
        "".join(texts).encode()
    except UnicodeEncodeError:
        raise PublishNotAccepted(
            f"table {table.name!r}: nothing was written, because the key or the name of a header has a lone surrogate"
        ) from None


def insert_suppressed(table: str) -> PublishNotAccepted:
    """Return the error for an INSERT that succeeded without writing its row."""
    return PublishNotAccepted(f"table {table!r}: no row was written: a trigger suppressed the INSERT")


def unknown_id(table: Table[Any]) -> PublishNotAccepted:
    """Return the error for an insert that could not return its id."""
    return PublishNotAccepted(
        f"table {table.name!r}: nothing was written, because the server does not report the values that it generates "
        f"for column {table.id!r} (id); remove return_id, or let the library supply ids with Table(…, id_type=…)"
    )


def id_not_unique(table: Table[Any]) -> PublishNotAccepted:
    """Return the error for a chosen id that the table could hold twice. Finishing either row would remove both."""
    return PublishNotAccepted(
        f"table {table.name!r}: nothing was written, because column {table.id!r} (id) has no unique index of its own, "
        "so a chosen id could repeat; omit the id"
    )


class Binding:
    """Collects the parameters of a statement for the application's driver."""

    def __init__(self, style: Style, quote: Callable[[str], str]) -> None:
        self._style = style
        self._quote = quote
        self.values: dict[str, Any] = {}

    def value(self, value: Any) -> str:
        """Bind a value, and return its placeholder."""
        name = f"v{len(self.values)}"
        self.values[name] = value
        return f"%({name})s" if self._style == "pyformat" else f":{name}"

    def name(self, *parts: str) -> str:
        """Quote an identifier, and escape what the driver would take for a placeholder."""
        quoted = ".".join(map(self._quote, parts))
        if self._style == "pyformat":
            return quoted.replace("%", "%%")
        if self._style == "text":
            return quoted.replace(":", "\\:")
        return quoted


class SharedWrites(ABC):
    """Writes for several concurrent calls at once, each of which has its own unique key.

    The rows have the same columns and value types. Each method returns, for the calls that it has served, whether their
    rows were written. It changes nothing for the others, and nothing at all if it raises `StatementFailed`.
    """

    calls: ClassVar[Collection[str]]
    """The names of the publisher's calls that this dialect can merge, such as "cancel".

    "return_id" means that `Inserter.insert_rows` returns the ids of several rows.
    """

    @abstractmethod
    def can_identify(self, column: Column, key: str) -> bool:
        """Return whether a column stores a unique key exactly, so that a result row can be matched with its call."""

    @abstractmethod
    async def insert_keyed(
        self,
        session: Any,
        schema: Any,
        table: Table[Any],
        group: str | None,
        rows: Mapping[str, NewRow],
        *,
        action: KeyAction,
        ahead: bool,
    ) -> Mapping[str, bool]:
        """Insert rows by unique key, or replace waiting rows in place. With `ahead`, no new row may be due yet."""

    async def cancel(
        self, session: Any, table: Table[Any], group: str | None, keys: Collection[str], now: Now, *, withdraws: bool
    ) -> Mapping[str, bool]:
        """Cancel the waiting rows with these unique keys. With `withdraws`, the key of a leased row is not served."""
        raise NotImplementedError


class Inserter(ABC):
    """A dialect's INSERT primitives. Stateless."""

    driver: ClassVar[str]
    """The package that the application's connections come from."""
    style: ClassVar[Style] = "pyformat"
    """The placeholder style of the application's driver."""
    begin: ClassVar[str] = "BEGIN"
    """The statement that begins a transaction which will write."""
    unique_keys: ClassVar[type[UniqueKeySql]] = UniqueKeySql
    many_keys: ClassVar[type[ManyKeysSql]]
    tickets: ClassVar[type[TicketSql]]
    shared: SharedWrites | None = None
    """The dialect's statements for merging concurrent writes by unique key, if it has any."""
    locks_what_inserts_read: ClassVar[bool] = False
    """Whether an INSERT locks the rows and gaps that its subquery reads, so that other writers would wait."""
    unique_alone: ClassVar[str]
    """A condition for `holds`, which is true of a column that has a unique index without other columns."""
    may_need_text: ClassVar[str]
    """A condition for `holds`, which is true of a column to which some payloads must be sent as text."""
    max_parameters: ClassVar[float] = math.inf
    """The most parameters of a statement that every supported version and driver accepts."""

    @staticmethod
    @abstractmethod
    def quote(name: str) -> str:
        """Quote an identifier."""

    @staticmethod
    @abstractmethod
    def time(table: Table[Any], name: str, when: When, bind: Binding, /) -> str:
        """Return an expression for a time that is right for a column, whatever its type, on any connection."""

    def shares(self, call: str) -> bool:
        """Return whether the dialect can merge concurrent calls of this name, such as "cancel"."""
        return self.shared is not None and call in self.shared.calls

    def key_sql(self, row: ApplicationRow, style: Style) -> UniqueKeySql:
        """Return the statements for the unique key of a row that is `keyed`."""
        table = row.table
        columns = row.columns
        group = columns[table.group] if table.group else None
        key = columns[table.unique_key or ""]
        return self.unique_keys(table, group, key, partial(Binding, style, self.quote))

    def many_keys_sql(self, table: Table[Any], group: str | None, style: Style, run: Run) -> ManyKeysSql:
        """Return the statements for the unique keys of many rows."""
        return self.many_keys(table, group, partial(Binding, style, self.quote), run, self.unique_keys)

    def ticket_sql(self, table: Table[Any]) -> TicketSql:
        """Return the statements for the tickets of a tracked job, on the application's connection."""
        return self.tickets(table, partial(Binding, self.style, self.quote))

    def set_listing(self, table: Table[Any], style: Style, run: Run) -> SetListing:
        """Return the statements that list a table as taking part in job sets."""
        bind = partial(Binding, style, self.quote)
        return SetListing(table, bind, run, self.column_query, self.locks_what_inserts_read)

    def on_conflict(self, row: ApplicationRow, style: Style) -> str:
        """Return the clause of a row's INSERT that its unique key needs, if any."""
        return self.key_sql(row, style).on_conflict(row.keyed, [*row.columns, *row.times]) if row.keyed else ""

    def reports_id(self, column: Column) -> bool:
        """Return whether an insert can find out what the database has put into an id column."""
        return True

    def max_bytes(self, session: Any) -> int:
        """Return the size limit for the messages of one `insert_rows`. Drivers hold several copies of them."""
        return 16_000_000

    @abstractmethod
    def size_limit(self, session: Any) -> SizeLimit:
        """Return the limit on the size of one message."""

    def check_size(self, session: Any, table: str, row: Mapping[str, Any]) -> None:
        """Raise `PublishNotAccepted` if a row's values exceed the `size_limit`."""
        if may_be_too_large(row.values()):
            self.size_limit(session).check(table, stored_size(row.values()))

    def rehearse(self, table: Table[Any], row: Mapping[str, Any], message: OutgoingMessage) -> None:
        """Raise `PublishNotAccepted` if a server with the default settings would refuse a message's row. No I/O."""
        self.check_size(None, table.name, row)

    async def check_application_row(self, connection: Any, row: ApplicationRow) -> None:
        """Raise `PublishNotAccepted` if a row that `may_be_too_large` is too large for the application's connection."""
        self.check_size(connection, row.table.name, row.columns)

    @abstractmethod
    async def insert_rows(
        self, session: Any, schema: Any, rows: Sequence[NewRow], *, returning: str | None, end: str = ""
    ) -> Result:
        """Insert rows that have the same columns and value types, in order.

        `end` is a result of `UniqueKeySql.on_conflict`. A row above `max_bytes` comes alone, and needs `check_size`.
        """

    @abstractmethod
    def statement(self, row: ApplicationRow, style: Style) -> tuple[str, dict[str, Any]]:
        """Build an INSERT for the application to run."""

    @abstractmethod
    async def insert(self, connection: Any, row: ApplicationRow) -> Any:
        """Insert one row on a `ProxyConnection`, or on the application's connection with any cursor and row factories.

        Returns False if the row was skipped, and otherwise True or, if `row.returning`, its id in a tuple. It also
        obeys `row.notify`. This suspends only if the connection `is_async`.
        """

    @abstractmethod
    async def _completed(self, connection: Any, row: ApplicationRow) -> ApplicationRow:
        """Adapt a row to the columns that its table really has. Raises `PublishNotAccepted`."""

    async def _own_statement(self, connection: Any, row: ApplicationRow) -> Query:
        """Build the INSERT that `insert` runs for a completed row. Its first parameters are the row's `columns`."""
        return self.statement(row, self.style)

    async def _statement_for(self, connection: Any, row: ApplicationRow) -> Query:
        """Adapt a row to its table, and return its INSERT. One that other rows can use joins the table's facts."""
        shape = row.shape
        known = self.known(connection, row.table.name)
        kept: KeptStatement | None = None if shape is None else known.get(shape)
        if kept is not None:
            return kept.with_values(row.columns.values())
        completed = await self._completed(connection, row)
        query = await self._own_statement(connection, completed)
        # A row that had to be adapted has another shape now.
        if shape is not None and completed.shape == shape and len(known) < MAX_FACTS:
            known[shape] = KeptStatement.of(query, len(row.columns))
        return query

    async def completed(self, connection: Any, rows: Sequence[ApplicationRow]) -> list[ApplicationRow]:
        """Adapt rows to the columns that their table really has, so that `insert_all` can write them.

        If they have binary payloads and the same columns, one serves as a model for the others.
        """
        model = next((row for row in rows if row.keyed), rows[0])
        table = model.table
        names = model.columns.keys()
        are_alike = all(row.columns.keys() == names and (row.due is None) == (model.due is None) for row in rows)
        has_own_values = table.payload is None or bool(table.defaults)
        if (
            has_own_values
            or not are_alike
            or await self.holds(connection, table, table.payload or "", self.may_need_text)
        ):
            return [await self._completed(connection, row) for row in rows]
        adapted = await self._completed(connection, model)
        if adapted.columns.keys() == names and adapted.stamped == model.stamped:
            return [*rows]
        return [row._replace(columns={**adapted.columns, **row.columns}, stamped=adapted.stamped) for row in rows]

    @abstractmethod
    async def insert_all(self, connection: Any, rows: Sequence[ApplicationRow], end: str) -> Result:
        """Insert `completed` rows that have the same columns and times with one statement, which ends with `end`."""

    @abstractmethod
    async def due_values(self, connection: Any, table: Table[Any], times: Sequence[When | None]) -> list[Any] | None:
        """Convert due times to values of their column, or return None unless that has the type of a standard table."""

    async def _now(self, connection: Any) -> datetime:
        """Read the database's clock."""
        query = f"SELECT {self.tickets.as_seconds.format(self.tickets.clock)}"
        return datetime.fromtimestamp(float((await self.execute(connection, query, {})).value), UTC)

    async def max_size(self, connection: Any) -> int:
        """Return the most bytes of values that one `insert_all` statement may carry."""
        return 400_000_000  # PostgreSQL takes 1 GB, and some drivers send hexadecimal

    def selecting(self, rows: Sequence[ApplicationRow], bind: Binding, value: Callable[[str, Any], str]) -> str:
        """Return the SELECT of a multi-row INSERT: each row's `columns`, then the `times`, which it computes once."""
        first = rows[0]
        values = ", ".join(f"({', '.join(value(name, row.columns[name]) for name in first.columns)})" for row in rows)
        times = [self.time(first.table, name, when, bind) for name, when in first.times.items()]
        return f"SELECT {', '.join(['given.*', *times])} FROM (VALUES {values}) AS given"  # noqa: S608 -- bound

    @abstractmethod
    async def execute(self, connection: Any, sql: str, values: Parameters) -> Result:
        """Run any statement on the application's connection, whatever its cursor and row factories."""

    async def notify(self, connection: Any, row: ApplicationRow) -> None:
        """Announce a row when the application's transaction commits."""

    def owner(self, connection: Any) -> object:
        """Return the object under which facts about tables are cached for the application's connection.

        The object outlasts the connection's transactions, and can be referenced weakly.
        """
        if isinstance(connection, ProxyConnection):
            return connection.owner
        return connection.runner.session if isinstance(connection, BlockScoped) else connection

    def known(self, connection: Any, table: str) -> Facts:
        """Return what earlier calls on the application's connection have found out about a table."""
        return facts_of(self.owner(connection), table)

    @abstractmethod
    def column_query(self, table: Table[Any], column: str, condition: str, bind: Binding) -> str:
        """Return a query that evaluates a condition on a column's row in the catalog."""

    async def holds(self, connection: Any, table: Table[Any], column: str, condition: str) -> bool:
        """Return whether a SQL condition is true of a column's row in the catalog. The answer is cached."""
        known = self.known(connection, table.name)
        if (column, condition) not in known:
            bind = Binding(self.style, self.quote)
            query = self.column_query(table, column, condition, bind)
            for (value,) in (await self.execute(connection, query, bind.values)).rows:
                known[column, condition] = bool(int(value or 0))
        return bool(known.get((column, condition)))

    @abstractmethod
    def table_query(self, table: Table[Any], bind: Binding) -> str:
        """Return a query that finds a row in the catalog if the table exists."""

    def may_lack_table(self, error: Exception) -> bool:
        """Return whether a driver's or framework's error says that some table does not exist."""
        return False

    async def _has_table(self, connection: Any, table: Table[Any]) -> bool:
        bind = Binding(self.style, self.quote)
        return bool((await self.execute(connection, self.table_query(table, bind), bind.values)).rows)

    async def _in_table(self, connection: Any, table: Table[Any], write: Callable[[], Awaitable[Any]]) -> Any:
        """Call `write`, or raise `PublishNotAccepted` if the table is missing. The transaction stays usable then.

        By default, the table is looked for only after a failure. On SQLite, a transaction that has begun with a read
        would not wait for other writers.
        """
        try:
            return await write()
        except Exception as error:
            # A missing table also fails the checks of its columns, which then name the wrong cause.
            suspect = isinstance(error, PublishNotAccepted) or self.may_lack_table(error)
            if suspect and not await self._has_table(connection, table):  # noqa: ASYNC120 -- these drivers block
                raise PublishNotAccepted(no_table(table)) from None
            raise

    def is_async(self, connection: Any) -> bool:
        """Return whether the application's connection has an async driver."""
        return False

    def apply(self, connection: Any, row: ApplicationRow) -> Any:
        """Insert, replace or cancel a row. Returns `row.result`, which is awaitable if the connection `is_async`."""
        write = partial(self._apply if row.ticket_id is None else self._apply_for_ticket, connection, row)
        if row.needs_transaction:
            write = partial(self.atomically, connection, write)
        return self.run(connection, row.table.name, partial(self._in_table, connection, row.table, write), row.table)

    def apply_many(
        self, connection: Any, rows: Sequence[ApplicationRow], *, notify: Notify, result: Callable[[Skipped], object]
    ) -> Any:
        """Insert rows, unless their unique keys are in use. The first row says whether that `needs_transaction`.

        Returns what `result` does, which is awaitable if the connection `is_async`.
        """

        async def write() -> Any:
            return result(await self._apply_many(connection, rows, notify=notify) if rows else {})

        if not rows:
            return self.run(connection, "", write)
        table = rows[0].table
        whole = partial(self.atomically, connection, write) if rows[0].needs_transaction else write
        return self.run(connection, table.name, partial(self._in_table, connection, table, whole), table)

    def run(
        self, connection: Any, table: str, write: Callable[[], Awaitable[Any]], queue: Table[Any] | None = None
    ) -> Any:
        """Call `write`, and forget the table's cached facts if it fails. Returns a coroutine if the driver is async.

        If the cause is something that `create` would add to the tables of `queue`, the error gets a note.
        """

        async def writing() -> Any:
            try:
                return await write()
            except Exception as error:
                self.known(connection, table).clear()
                if queue is not None:
                    add_advice(error, queue)
                raise

        return writing() if self.is_async(connection) else run_blocking(writing())

    def fail(self, connection: Any, table: Table[Any], error: Exception) -> NoReturn:
        """Do what `apply` does if an INSERT fails with this error. The connection must not be async."""

        async def write() -> NoReturn:
            raise error

        self.run(connection, table.name, partial(self._in_table, connection, table, write), table)
        raise error  # `run` has raised already, which a type checker cannot know.

    async def _apply_many(self, connection: Any, rows: Sequence[ApplicationRow], *, notify: Notify) -> Skipped:
        table = rows[0].table
        await self._prepare_sets(connection, rows)
        await self._check_ids(connection, rows)
        rows = await self.completed(connection, await self._alike(connection, rows))
        max_size = await self.max_size(connection)
        sizes = [*map(_size, rows)]
        for row, size in zip(rows, sizes, strict=True):
            if size > max_size:
                await self.check_application_row(connection, row)
        has_written = False

        async def insert(run: Sequence[ApplicationRow], end: str) -> Result:
            nonlocal has_written
            if not run[0].columns:
                return Result((), int(bool(await self.insert(connection, run[0]))))
            result = await self.insert_all(connection, run, end)
            has_written = has_written or result.rowcount > 0
            return result

        def statements(indexes: Sequence[int], end: str) -> Iterator[tuple[int, Callable[[], Awaitable[Result]]]]:
            for run in _runs(((rows[each], sizes[each]) for each in indexes), self.max_parameters, max_size):
                yield len(run), partial(insert, run, end)

        skipped: Skipped = {}
        if any(row.keyed for row in rows):
            try:
                skipped = await self._insert_keyed(connection, rows, statements)
            except PublishNotAccepted as error:
                if not has_written or rows[0].needs_transaction:
                    raise
                raise OperationFailed(
                    f"table {table.name!r}: a message was refused after others had been written, so roll the "
                    f"transaction back. About that message: {error}"
                ) from None
        else:
            for count, statement in statements(range(len(rows)), ""):
                if missing := count - (await statement()).rowcount:
                    raise OperationFailed(
                        f"table {table.name!r}: a trigger suppressed {missing} of the rows, and others may have "
                        "been written; roll the transaction back"
                    )
        if notify is not Notify.NEVER and len(skipped) < len(rows):
            await self.notify(connection, rows[0]._replace(notify=notify))
        return skipped

    async def _alike(self, connection: Any, rows: Sequence[ApplicationRow]) -> Sequence[ApplicationRow]:
        """Give rows the same columns and times where that is possible, so that they can share a statement."""
        table = rows[0].table
        if filling := blanks(table, [row.columns for row in rows]):
            rows = [row._replace(columns={**filling, **row.columns}) for row in rows]
        column = table.retry_after
        times = [row.due for row in rows]
        if column is None or times.count(times[0]) == len(times) or time_format(table, column):
            return rows
        if None in times and (column in table.defaults or not has_standard_columns(table)):
            return rows
        if (values := await self.due_values(connection, table, times)) is None:
            return rows
        return [
            row._replace(
                columns={**row.columns, column: value},
                due=None,
                stamped=[name for name in row.stamped if name != column],
            )
            for row, value in zip(rows, values, strict=True)
        ]

    async def _insert_keyed(self, connection: Any, rows: Sequence[ApplicationRow], statements: Statements) -> Skipped:
        table = rows[0].table
        group = rows[0].columns[table.group] if table.group else None
        sql = self.many_keys_sql(table, group, self.style, partial(self.execute, connection))
        keys = [row.columns[table.unique_key or ""] if row.keyed else None for row in rows]
        claims = [KeyClaim(row.member_of, row.ticket_id) for row in rows]
        with _advising_on_index(table):
            return await insert_unless_in_use(sql, keys, claims, statements)

    async def _check_ids(self, connection: Any, rows: Sequence[ApplicationRow]) -> None:
        """Raise `PublishNotAccepted` if a row has a chosen id, and the table would not refuse a repeated one."""
        table = rows[0].table
        chosen = any(row.has_chosen_id for row in rows)
        if chosen and not await self.holds(connection, table, table.id, self.unique_alone):
            raise id_not_unique(table)

    async def _prepare_sets(self, connection: Any, rows: Sequence[ApplicationRow]) -> None:
        """Before members or one closing job are written, list their table, and check that their sets can take them.

        Nothing is cached, because the transaction that has listed a table may yet roll back.
        """
        row = rows[0]
        table = row.table
        sets: set[str | None] = {each.member_of for each in rows} - {None} if table.member_of else set()
        if not row.closes and not sets:
            return
        listing = self.set_listing(table, self.style, partial(self.execute, connection))
        try:
            await listing.add()
        except Exception as error:
            error.add_note(f"The message was not written. {needs_set_listing(table)}.")
            raise
        own = own_sets()
        await listing.refuse_cancelled(sets_to_check([*sets, row.closes], own), own)
        if row.closes:
            await listing.refuse_other_closing_job(row.closes)

    async def atomically(self, connection: Any, write: Callable[[], Awaitable[Any]]) -> Any:
        """Call `write` in a transaction of its own, on a connection that is in autocommit mode."""
        try:
            await self.execute(connection, self.begin, {})
            result = await write()
            await self.execute(connection, "COMMIT", {})
        except BaseException:
            with contextlib.suppress(Exception):  # The connection may be lost, or the transaction over.
                await self.execute(connection, "ROLLBACK", {})  # noqa: ASYNC102 -- these drivers block or use asyncio
            raise
        return result

    async def _apply_for_ticket(self, connection: Any, row: ApplicationRow) -> Ticket[Any]:
        """Insert or replace the row of a tracked job, and return the ticket that its message has now."""
        ticket = cast("Ticket[Any]", row.ticket)

        async def holder() -> str | None:
            return await ticket_of_holder(self.key_sql(row, self.style), partial(self.execute, connection))

        if row.keyed is None or not row.keyed.replaces:
            return await own_or_holders(ticket, partial(self._apply, connection, row), holder)
        await self._apply(connection, row)
        kept = await holder()
        return ticket if kept is None or kept == ticket.id else Ticket(ticket.job, kept, is_new=False)

    async def _apply(self, connection: Any, row: ApplicationRow) -> Any:
        if may_be_too_large(row.columns.values()):
            await self.check_application_row(connection, row)
        if row.closes or row.table.member_of:
            await self._prepare_sets(connection, [row])
        if row.has_chosen_id:
            await self._check_ids(connection, [row])
        if row.keyed is None:
            return row.result(await self.insert(connection, row))
        return await self._apply_keyed(connection, row, row.keyed)

    async def _apply_keyed(self, connection: Any, row: ApplicationRow, action: KeyAction) -> Any:
        results: list[Any] = []

        async def write(inherited: Mapping[str, str]) -> Any:
            results.append(await self.insert(connection, row._replace(columns={**row.columns, **inherited})))
            return results[-1]

        def now(name: str, bind: Binding) -> str:
            if row.table.tracked is not None:  # Its table is a standard one, so the catalog need not be asked.
                return self.tickets.clock
            return self.time(row.table, name, 0.0, bind)

        sql = self.key_sql(row, self.style)
        run = partial(self.execute, connection)
        if action is KeyAction.CANCEL:
            return await cancel_keyed(sql, now, run, withdraws=has_standard_columns(row.table))
        with _advising_on_index(row.table):
            own = own_sets() if action.replaces and row.table.member_of else ()
            listing = self.set_listing(row.table, self.style, run)
            if action.replaces and row.table.member_of:
                await listing.check_before_replacing(sql, row.member_of, own)
            check = partial(listing.check_replacement, own=own)
            written = await insert_keyed(sql, action, write, now, run, member_of=row.member_of, check_set=check)
            if row.closes and not written:
                raise PublishNotAccepted(second_closing_job(row.closes, row.table.name))
            return row.result(results[-1] if written else False)


@contextlib.contextmanager
def _advising_on_index(table: Table[Any]) -> Generator[None]:
    """Add advice to a driver's error that says that the unique index is missing."""
    try:
        yield
    except Exception as error:
        if re.search("ON CONFLICT (clause does not|specification)", str(error)):
            error.add_note(no_unique_index(table, "has no unique index, so nothing was written", "text"))
        raise


def _size(row: ApplicationRow) -> int:
    """Estimate the bytes that a row's values add to a statement, before they are escaped."""
    return sum(len(each if isinstance(each, bytes) else ascii(each)) + _VALUE_OVERHEAD for each in row.columns.values())


def _runs(
    rows: Iterable[tuple[ApplicationRow, int]], max_parameters: float, max_size: int
) -> Iterator[list[ApplicationRow]]:
    """Split rows, given with their sizes, into runs that one INSERT each can write. One without values is alone."""
    run: list[ApplicationRow] = []
    size = 0
    for row, row_size in rows:
        if run:
            first = run[0]
            same_times = row.due == first.due and row.stamped == first.stamped
            same_shape = row.columns and row.columns.keys() == first.columns.keys() and same_times
            times = len(row.stamped) + (row.due is not None)
            parameters = (len(run) + 1) * len(row.columns) + _TIME_PARAMETERS * times
            if not same_shape or parameters > max_parameters or size + row_size > max_size:
                yield run
                run = []
                size = 0
        run.append(row)
        size += row_size
    yield run
