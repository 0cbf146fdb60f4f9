"""Insert a message into a queue table as part of the application's transaction.

The columns to write are derived from the `Table` definition alone. Only `insert` does I/O.
"""

from __future__ import annotations

from collections.abc import Awaitable, Mapping
from datetime import datetime
from importlib import import_module
from typing import Any, Literal, Protocol, TypeAlias, overload

import attrs

from links.errors import PublishNotAccepted
from links.sql.headers import dump
from links.sql.letters import When, moment
from links.sql.table import Table, check_table
from settlement.delivery import NO_HEADERS, OutgoingMessage, check_message
from settlement.outcomes import Duration

__all__ = ["Binding", "Message", "Style", "Written", "insert", "insert_statement"]

Message: TypeAlias = bytes | str | Mapping[str, Any]
"""The payload column's value; in row mode the columns, each with a value that the driver takes."""

Style: TypeAlias = Literal["pyformat", "named", "text"]
"""How a statement names a parameter: `%(name)s` or `:name`, as DB-API calls them, or `:name` in SQLAlchemy's `text`."""

_FOLDERS = {"psycopg": "postgres", "pymysql": "mysql", "sqlite3": "sqlite"}
"""By the package that a connection comes from."""
_DIALECTS = {"mariadb": "mysql", "mysql": "mysql", "postgresql": "postgres", "sqlite": "sqlite"}


class Blocking(Protocol):
    """A `psycopg.Connection`, a `pymysql.Connection`, or a `sqlite3.Connection`."""

    def __enter__(self) -> Any: ...

    def cursor(self) -> Any:
        """As DB-API has it."""
        ...


class Awaited(Protocol):
    """A `psycopg.AsyncConnection`."""

    async def __aenter__(self) -> Any: ...

    def cursor(self) -> Any:
        """Of psycopg."""
        ...


@attrs.frozen(eq=False)
class Written:
    """What is written: pure values, before any dialect.

    Attributes:
        table: Where to.
        columns: Each with its value, but for a time that the database or its dialect computes.
        due: When it is due; None: at once, and the column is left out.
        once: Do nothing where a row has the id?
    """

    table: Table[Any]
    columns: Mapping[str, Any]
    due: When | None
    once: bool


def written(
    table: Table[Any],
    body: Message,
    headers: Mapping[str, bytes],
    *,
    key: str | None,
    group: str | None,
    delay: Duration | None,
    due: datetime | None,
    id: Any,  # noqa: A002 -- the role's name
    once: bool,
) -> Written:
    """Raises `ValueError` for what contradicts itself, `PublishNotAccepted` for what the table has no column for."""
    check_table(table)
    table.check_group(group)
    when = moment(delay, due)
    row = _message(table, body)
    message = OutgoingMessage(b"", headers, key)  # omits the read-only headers of a delivery
    check_message(message)
    roles = {
        "group": group,
        "headers": dump(message.headers) if message.headers else None,
        "partition_key": key,
        "retry_after": when,
        "id": id,
    }
    for role, value in roles.items():
        if value is None:
            continue
        column: str | None = getattr(table, role)
        if column is None:
            raise PublishNotAccepted(
                f"table {table.name!r} has no {role} column, which this message needs; add one and name it in the "
                "table definition"
            )
        if column in table.generated and role != "id":
            raise PublishNotAccepted(
                f"table {table.name!r} cannot store the message's {role}: column {column!r} is listed in "
                "generated=(…), so inserts omit it"
            )
        if column in row:
            raise ValueError(f"column {column!r} of {table.name!r} is given twice, as {role} and in the message")
        if role != "retry_after":
            row[column] = value
    if once and row.get(table.id) is None:
        raise ValueError(f"once=True needs an id to detect a duplicate row in {table.name!r}; pass id=…")
    return Written(table, row, when, once)


def _message(table: Table[Any], body: object) -> dict[str, Any]:
    if table.payload is not None:
        if not isinstance(body, bytes | str):
            raise ValueError(
                f"body must be bytes or str, not {type(body).__name__}: {table.name!r} has a payload column. "
                "Serialize the message: bytes for a binary column, such as json.dumps(…).encode(), or str for text"
            )
        return {table.payload: body}
    if not isinstance(body, Mapping):
        raise ValueError(
            f"body must be a mapping of columns, not {type(body).__name__}: {table.name!r} has no payload column "
            "(row mode)"
        )
    given: Mapping[Any, Any] = body  # pyright: ignore[reportUnknownVariableType] -- looked at below
    for column in given:
        if not isinstance(column, str) or not column or "\0" in column:
            raise ValueError(f"a column name must be a non-empty string, not {column!r}")
        if column in table.generated:
            raise ValueError(
                f"column {column!r} of {table.name!r} is listed in generated=(…); remove it from the message"
            )
    return dict(given)


class Binding:
    """The parameters of one statement of this style, and how they and its identifiers are written in it."""

    def __init__(self, style: Style) -> None:
        self._style = style
        self.values: dict[str, Any] = {}

    def value(self, value: Any) -> str:
        """Bind it; gives its place in the statement."""
        name = f"v{len(self.values)}"
        self.values[name] = value
        return f"%({name})s" if self._style == "pyformat" else f":{name}"

    def name(self, quoted: str) -> str:
        """A quoted identifier, so that the driver sees no parameter in it."""
        match self._style:
            case "pyformat":
                return quoted.replace("%", "%%")
            case "text":
                return quoted.replace(":", "\\:")
            case _:
                return quoted


@overload
def insert(
    connection: Awaited,
    table: Table[Any],
    body: Message,
    headers: Mapping[str, bytes] = ...,
    *,
    key: str | None = ...,
    group: str | None = ...,
    delay: Duration | None = ...,
    due: datetime | None = ...,
    id: Any = ...,
    once: bool = ...,
) -> Awaitable[bool]: ...
@overload
def insert(
    connection: Blocking,
    table: Table[Any],
    body: Message,
    headers: Mapping[str, bytes] = ...,
    *,
    key: str | None = ...,
    group: str | None = ...,
    delay: Duration | None = ...,
    due: datetime | None = ...,
    id: Any = ...,
    once: bool = ...,
) -> bool: ...
def insert(
    connection: Any,
    table: Table[Any],
    body: Message,
    headers: Mapping[str, bytes] = NO_HEADERS,
    *,
    key: str | None = None,
    group: str | None = None,
    delay: Duration | None = None,
    due: datetime | None = None,
    id: Any = None,  # noqa: A002 -- the role's name
    once: bool = False,
) -> bool | Awaitable[bool]:
    """Insert one message using your connection, in its current transaction.

    The message is published if and when that transaction commits::

        with psycopg.connect(url) as connection:
            connection.execute("INSERT INTO shipments …")
            links.sql.insert(connection, ORDERS, b"…", delay=60.0)

    This function does not begin or commit a transaction, although the driver may, as for any INSERT. It does not notify
    consumers, which find the row at their next poll.

    Only the values that you pass are written. Column defaults must supply the rest: the id, 1 for `attempt`, the
    current time or NULL for `retry_after`, NULL for `locked_until` and `processed_at`, and any other NOT NULL column.

    On PostgreSQL, qualify the table name with its schema if a built-in type has the same name, such as `date` or
    `path`.

    On MySQL and MariaDB, `sql_mode` must be strict, so that values are not silently truncated, and an id of 0 needs
    `NO_AUTO_VALUE_ON_ZERO`. DATETIME values are written in UTC regardless of the session's time zone. A TIMESTAMP in
    the hour that repeats when daylight saving time ends may become due up to an hour late, but never early.

    Args:
        connection: A psycopg, PyMySQL or sqlite3 connection. On PostgreSQL, the connection from `transaction` also
            works. For other drivers, use `insert_statement`.
        table: The table's definition.
        body: `bytes` for a binary payload column, or `str` for a text or JSON column; PostgreSQL rejects a mismatch. In
            row mode, a mapping from column names to values.
        headers: The message's headers.
        key: The message's partition key.
        group: The group to publish to. Required if the table has a group column, and not allowed otherwise.
        delay: How long to postpone delivery by the database's clock, as non-negative seconds or a `timedelta`.
        due: The earliest delivery time, as a timezone-aware `datetime`. Cannot be combined with `delay`.
        id: The row's id. By default the database generates it.
        once: Whether to skip the insert if a row with this id exists.

    Returns:
        True if the row was inserted, or False if it was skipped because of `once`. With a `psycopg.AsyncConnection`,
        you must await the result.

    Raises:
        TypeError: `table` is not a `Table`, or the connection belongs to an unsupported driver.
        ValueError: The arguments are invalid or conflict. Nothing was written.
        PublishNotAccepted: The table has no column for a given value, a trigger suppressed the insert, or `sql_mode` is
            unsuitable. Nothing was written.
        Exception: The driver's error, if the statement fails. The transaction is in whatever state the driver left it.

    Cancellation:
        With an async connection, the same as for any other statement on it.
    """
    what = written(table, body, headers, key=key, group=group, delay=delay, due=due, id=id, once=once)
    drivers = (each.__module__.partition(".")[0] for each in type(connection).__mro__)
    folder = next((_FOLDERS[driver] for driver in drivers if driver in _FOLDERS), None)
    if folder is None:
        kind = f"{type(connection).__module__}.{type(connection).__qualname__}"
        raise TypeError(
            f"connection must be a psycopg, PyMySQL or sqlite3 connection, not {kind}; for other drivers, use "
            "insert_statement(…)"
        )
    inserted: bool | Awaitable[bool] = import_module(f"links.sql.{folder}.inserting").insert(connection, what)
    return inserted


def insert_statement(
    dialect: str,
    table: Table[Any],
    body: Message,
    headers: Mapping[str, bytes] = NO_HEADERS,
    *,
    key: str | None = None,
    group: str | None = None,
    delay: Duration | None = None,
    due: datetime | None = None,
    id: Any = None,  # noqa: A002 -- the role's name
    once: bool = False,
    style: Style = "text",
) -> tuple[str, dict[str, Any]]:
    """Build the statement that `insert` would run, for use with another driver. Does no I/O.

    For example, with SQLAlchemy::

        statement, parameters = insert_statement("postgresql", ORDERS, b"…")
        session.execute(sqlalchemy.text(statement), parameters)

    The driver's row count is 0 if a trigger suppressed the insert or `once` skipped it. On MySQL and MariaDB, a
    duplicate id raises the driver's error 1062 instead, and you must make sure that `sql_mode` is strict.

    Args:
        dialect: `"postgresql"`, `"mysql"`, `"mariadb"` or `"sqlite"`.
        table: The table's definition.
        body: The payload or, in row mode, a mapping from column names to values. See `insert`.
        headers: The message's headers.
        key: The message's partition key.
        group: The group to publish to. Required if the table has a group column, and not allowed otherwise.
        delay: How long to postpone delivery by the database's clock, as non-negative seconds or a `timedelta`.
        due: The earliest delivery time, as a timezone-aware `datetime`. Cannot be combined with `delay`.
        id: The row's id. By default the database generates it.
        once: Whether to skip the insert if a row with this id exists.
        style: The placeholder style: `"text"` for `sqlalchemy.text`, or DB-API's `"named"` (`:name`) or `"pyformat"`
            (`%(name)s`).

    Returns:
        The statement and a dictionary of its parameters.

    Raises:
        TypeError: `table` is not a `Table`.
        ValueError: The dialect or style is unknown, or other arguments are invalid or conflict.
        PublishNotAccepted: The table has no column for a given value.
    """
    if dialect not in _DIALECTS:
        raise ValueError(f"dialect must be one of {', '.join(sorted(_DIALECTS))}, not {dialect!r}")
    if style not in ("pyformat", "named", "text"):
        raise ValueError(f"style must be 'text', 'named' or 'pyformat', not {style!r}")
    what = written(table, body, headers, key=key, group=group, delay=delay, due=due, id=id, once=once)
    module = import_module(f"links.sql.{_DIALECTS[dialect]}.inserting")
    text: tuple[str, dict[str, Any]] = module.statement(what, style)
    return text
