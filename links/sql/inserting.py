"""Insert, replace or cancel a message, or write an inbox record, as part of the application's transaction.

A message's columns are derived from the `Table` definition alone.
"""

# A `TrackedJob` is a `Job`, but its overloads return other types.
# mypy: disable-error-code="overload-overlap"
# pyright: reportOverlappingOverload=false

from collections.abc import Callable, Coroutine, Iterable, Mapping
from datetime import datetime
from functools import cache, partial
from types import CoroutineType
from typing import Any, Literal, NamedTuple, TypedDict, Unpack, overload

import attrs

from links.base.replacing import check_not_in_memory, due_time_of_row
from links.errors import TransactionUsageError
from links.job import Job, encoded
from links.job_format.codec import merged_headers
from links.sql.following import cancel_by_ticket
from links.sql.job_or_table import table_and_group
from links.sql.model.codec import dump_headers, headers_to_store, load_row, name_of
from links.sql.tables.table import (
    InboxColumns,
    Table,
    dialect_module,
    generates_ids,
    inserting_module,
    only_payloads_differ,
    roles_in_sets,
)
from links.sql.transaction import SqlConnection
from links.sql.writing.connection_types import Awaited, Blocking
from links.sql.writing.frameworks import ApplicationCall, Target, commits_at_once
from links.sql.writing.inbox_ids import MessageId, Unstorable, as_text, text_problem
from links.sql.writing.inserter import (
    ApplicationRow,
    Inserter,
    Notify,
    Style,
    When,
    add_defaults,
    column_for,
    take_stamped,
)
from links.sql.writing.recorder import PendingRecord, Recorder, not_recorded
from links.sql.writing.unique_keys import KeyAction, check_table_for
from links.tracked_job import TrackedJob
from settlement.delivery import NO_HEADERS, check_unique_key, checked_headers
from settlement.many import ManyOptions, MessageOptions, PerMessage, note_message, resolve, results
from settlement.outcomes import PARKED, Duration
from settlement.sets import check_publish
from settlement.tickets import Ticket

type Message = bytes | str | Mapping[str, Any]
"""The payload or, in row mode, the values of the columns."""


def application_row(
    table: Table[Any],
    body: Message,
    headers: Mapping[str, bytes],
    *,
    key: str | None,
    group: str | None,
    when: When | None = None,
    row_id: Any = None,
    priority: int | None = None,
    unique_key: str | None = None,
    action: KeyAction | None = None,
    member_of: str | None = None,
    after: str | None = None,
    returning: Callable[[Any], Any] | None = None,
    notify: Notify = Notify.NEVER,
) -> ApplicationRow:
    """Build the row that a call inserts, replaces or cancels on the application's connection.

    Raises `ValueError` for invalid arguments, and `PublishNotAccepted` if a column is missing.
    """
    table.check_group(group)
    if after is not None:
        unique_key = after
        when = PARKED.delay
    if action is None and unique_key is not None:
        action = KeyAction.KEEP
    if action is not None:
        check_unique_key(unique_key)
        check_table_for(table, action)

    columns = {} if action is KeyAction.CANCEL else _message(table, body)
    stored = headers_to_store(table, checked_headers(headers, key, priority))
    by_role = (
        ("group", group),
        ("headers", dump_headers(stored) if stored else None),
        ("partition_key", key),
        ("priority", None if priority is None else int(priority)),
        ("unique_key", unique_key),
        ("member_of", member_of),
        ("retry_after", when),
        ("id", row_id),
    )
    for role, value in by_role:
        if value is None:
            continue
        column = table.id if role == "id" else column_for(table, role)
        if column in columns:
            raise ValueError(f"column {column!r} of {table.name!r} is given twice, as {role} and in the message")
        if role != "retry_after":  # The due time goes into `ApplicationRow.due`, for the dialect to convert.
            columns[column] = value

    has_chosen_id = columns.get(table.id) is not None
    if action is not KeyAction.CANCEL:
        add_defaults(table, columns, is_due_given=when is not None)
    return ApplicationRow(table, columns, when, returning, take_stamped(columns), action, notify, after, has_chosen_id)


def _message(table: Table[Any], body: object) -> dict[str, Any]:
    """Convert a body to column values: the payload or, in row mode, the mapping's items. Raises `ValueError`."""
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
    given: Mapping[Any, Any] = body  # pyright: ignore[reportUnknownVariableType] -- checked below
    for column in given:
        if not isinstance(column, str) or not column or "\0" in column:
            raise ValueError(f"a column name must be a non-empty string, not {column!r}")
        if column in table.generated:
            raise ValueError(
                f"column {column!r} of {table.name!r} is listed in generated=(…); remove it from the message"
            )
    return dict(given)


def insert_row(connection: Any, row: ApplicationRow, required: Inserter | None = None) -> Any:
    """Insert, replace or cancel a row on the application's connection.

    Raises `TypeError` if the connection is not supported, or is not for the database of the inserter `required`.
    """

    def work(target: Target) -> Any:
        module = inserting_module(target.dialect)
        inserter: Inserter = module.INSERTER
        written = row if target.table == row.table.name else row._replace(table=row.table.renamed(target.table))
        if has_steps and commits_at_once(target.connection, module.RECORDER):
            written = written._replace(needs_transaction=True)
        return inserter.apply(target.connection, written)

    advice = "record_statement(…)" if required else "insert_statement(…)"
    has_steps = False
    if row.keyed is not None and row.keyed is not KeyAction.KEEP:
        advice = "SQLAlchemy"  # No single statement replaces or cancels a message.
        # A job set must not be seen without both a member and its replacement, nor a ticket without its job.
        has_steps = row.table.tracked is not None or (row.table.member_of is not None and row.keyed.replaces)
    return ApplicationCall(row.table.name, work, advice, required.driver if required else None).on(connection)


def insert_record(connection: Any, table: InboxColumns, consumer: str, message_id: MessageId) -> Any:
    """Insert an inbox record on the application's connection, and return whether it is new. See `InboxTable.record`."""
    if not isinstance(consumer, str) or not consumer:
        raise ValueError(not_recorded(table, f"consumer must be a non-empty string, not {consumer!r}"))
    if problem := text_problem(consumer):
        raise ValueError(not_recorded(table, f"the consumer name {problem}; choose another"))
    try:
        texts = as_text(consumer), as_text(message_id)
    except Unstorable as error:
        advice = "pass a short text, UTF-8 bytes, an integer or a UUID that identifies the message"
        raise ValueError(not_recorded(table, f"the id cannot be stored: {error}; {advice}")) from None

    def work(target: Target) -> Any:
        recorder: type[Recorder] = inserting_module(target.dialect).RECORDER
        if commits_at_once(target.connection, recorder):
            problem = (
                "the connection is in autocommit mode and outside a transaction, so a failure after the record would "
                "lose the message; call record(…) in the transaction of your writes, such as Django's atomic()"
            )
            raise TransactionUsageError(not_recorded(table, problem))
        found = table if target.table == table.name else attrs.evolve(table, name=target.table)
        return recorder(target.connection).apply(found, *texts)

    result = ApplicationCall(table.name, work, "SQLAlchemy").on(connection)
    return result if isinstance(result, bool) else PendingRecord(table, result)


def check_style(style: Style) -> None:
    """Raise `ValueError` for an unknown placeholder style."""
    if style not in ("pyformat", "named", "text"):
        raise ValueError(f"style must be 'text', 'named' or 'pyformat', not {style!r}")


class _MessageOptions(TypedDict, total=False):
    """The options of every function that writes a message, for its overloads. The other classes add to them."""

    key: str | None
    delay: Duration | None
    due: datetime | None
    priority: int | None


class _NewRowOptions(_MessageOptions, total=False):
    id: Any
    unique_key: str | None


class _JobOptions(_MessageOptions, total=False):
    notify: bool | None


class _Options(_JobOptions, total=False):
    group: str | None


class _JobManyOptions[T](ManyOptions[T], total=False):
    notify: bool | None


class _ManyOptions[T](_JobManyOptions[T], total=False):
    group: str | None


class _JobInsertOptions(_JobOptions, _NewRowOptions, total=False):
    member_of: str | None
    after: str | None


class _InsertOptions(_JobInsertOptions, total=False):
    group: str | None


class _StatementOptions(_NewRowOptions, total=False):
    style: Style


class _Destination(NamedTuple):
    """The table and group that a call writes to, and the job that has named them, if any."""

    table: Table[Any]
    group: str | None
    job: Job[Any] | None = None

    @property
    def name(self) -> str:
        """The name to show in errors."""
        return self.table.name if self.job is None else self.job.name

    def content(self, message: Any, headers: Mapping[str, bytes]) -> tuple[Message, Mapping[str, bytes]]:
        """Return the body and the headers to insert. Only a job's message is encoded. Raises `TypeError`."""
        if self.job is None:
            return message, headers
        body, headers = encoded(self.job, message, headers)
        return body if self.table.payload else load_row(body, lambda _column: True), headers

    def check_sets(
        self, member_of: object = None, after: object = None, when: object = None, unique_key: object = None
    ) -> None:
        """Raise `ValueError` if a call's options do not fit the part that the table takes in job sets."""
        if member_of is None and after is None and not self.table.closing:
            return
        roles = roles_in_sets(self.table)
        check_publish(
            self.name, roles, member_of=member_of, after=after, is_delayed=when is not None, unique_key=unique_key
        )

    def notifies(self, notify: bool | None) -> Notify:
        """Decide from a call's `notify` argument whether its commit wakes consumers. By default, only a job's may."""
        if notify is None and self.job is not None:
            return Notify.UNLESS_CROWDED
        return Notify.ALWAYS if notify else Notify.NEVER


def _destination(
    to: Table[Any] | Job[Any], group: str | None, *, unique_key: bool, priority: bool = False
) -> _Destination:
    """Find the table of a job, and check that the job has the options that a call uses."""
    table, group = table_and_group(to, group)
    if not isinstance(to, Job):
        table.check_group(group)
        return _Destination(table, group)
    check_not_in_memory(to)
    # For a table of the job's own, it is the table that lacks a column. `check_sets` has a closing job's errors.
    is_standard = to.source is None and "table" not in to.options
    if (unique_key or priority) and is_standard and not (table.closing and unique_key):
        for option, is_used in (("unique_key", unique_key), ("priority", priority)):
            if is_used and option not in to.options:
                raise ValueError(
                    f"job {to.name!r} has no {option}, so nothing was written; declare it with Job(…, {option}=True), "
                    "and add that column to its tables if they exist"
                )
    return _Destination(table, group, to)


@cache
def _repeating() -> Any:
    """Import the module that repeats inserts on a sqlite3 connection."""
    return dialect_module("sqlite", "repeating")


def _named(result: Any, function: str) -> Any:
    """Make Python's warning about a missing `await` name the function that the application has called."""
    if isinstance(result, CoroutineType):
        result.__qualname__ = f"links.sql.{function}"
    return result  # pyright: ignore[reportUnknownVariableType] -- a coroutine of any type


@overload
def insert[T, R](
    connection: Awaited | SqlConnection,
    table: TrackedJob[T, R],
    body: T,
    headers: Mapping[str, bytes] = ...,
    **options: Unpack[_JobInsertOptions],
) -> Coroutine[Any, Any, Ticket[R]]: ...
@overload
def insert[T, R](
    connection: Blocking,
    table: TrackedJob[T, R],
    body: T,
    headers: Mapping[str, bytes] = ...,
    **options: Unpack[_JobInsertOptions],
) -> Ticket[R]: ...
@overload
def insert[T](
    connection: Awaited | SqlConnection,
    table: Job[T],
    body: T,
    headers: Mapping[str, bytes] = ...,
    *,
    return_id: Literal[False] = ...,
    **options: Unpack[_JobInsertOptions],
) -> Coroutine[Any, Any, bool]: ...
@overload
def insert[T](
    connection: Awaited | SqlConnection,
    table: Job[T],
    body: T,
    headers: Mapping[str, bytes] = ...,
    *,
    return_id: Literal[True],
    **options: Unpack[_JobInsertOptions],
) -> Coroutine[Any, Any, str | None]: ...
@overload
def insert[T](
    connection: Blocking,
    table: Job[T],
    body: T,
    headers: Mapping[str, bytes] = ...,
    *,
    return_id: Literal[False] = ...,
    **options: Unpack[_JobInsertOptions],
) -> bool: ...
@overload
def insert[T](
    connection: Blocking,
    table: Job[T],
    body: T,
    headers: Mapping[str, bytes] = ...,
    *,
    return_id: Literal[True],
    **options: Unpack[_JobInsertOptions],
) -> str | None: ...
@overload
def insert(
    connection: Awaited | SqlConnection,
    table: Table[Any],
    body: Message,
    headers: Mapping[str, bytes] = ...,
    *,
    return_id: Literal[False] = ...,
    **options: Unpack[_InsertOptions],
) -> Coroutine[Any, Any, bool]: ...
@overload
def insert(
    connection: Awaited | SqlConnection,
    table: Table[Any],
    body: Message,
    headers: Mapping[str, bytes] = ...,
    *,
    return_id: Literal[True],
    **options: Unpack[_InsertOptions],
) -> Coroutine[Any, Any, str | None]: ...
@overload
def insert(
    connection: Blocking,
    table: Table[Any],
    body: Message,
    headers: Mapping[str, bytes] = ...,
    *,
    return_id: Literal[False] = ...,
    **options: Unpack[_InsertOptions],
) -> bool: ...
@overload
def insert(
    connection: Blocking,
    table: Table[Any],
    body: Message,
    headers: Mapping[str, bytes] = ...,
    *,
    return_id: Literal[True],
    **options: Unpack[_InsertOptions],
) -> str | None: ...
def insert(
    connection: Any,
    table: Table[Any] | Job[Any],
    body: Any,
    headers: Mapping[str, bytes] = NO_HEADERS,
    *,
    key: str | None = None,
    group: str | None = None,
    delay: Duration | None = None,
    due: datetime | None = None,
    id: Any = None,  # noqa: A002 -- the role's name
    priority: int | None = None,
    unique_key: str | None = None,
    member_of: str | None = None,
    after: str | None = None,
    return_id: bool = False,
    notify: bool | None = None,
) -> Any:
    """Insert one message using your connection, in its current transaction.

    The message is published if and when that transaction commits::

        with psycopg.connect(url) as connection:
            connection.execute("INSERT INTO shipments …")
            links.sql.insert(connection, ORDERS, b"…", delay=60.0)

    This function does not begin or commit a transaction, although the driver may, as for any INSERT.

    Columns that you do not pass get their values from `Table.defaults`, or else from the database. If `attempt` or
    `retry_after` is NOT NULL and has neither, it is set to 1 or the current time.

    mysqlclient, psycopg2 and Django's PostgreSQL backend enlarge what they send. With them, a message below the
    database's size limit can make the server close your connection. On PostgreSQL, that starts at 512 MiB.

    With SQLAlchemy, the table is found through the session's `binds` and the connection's `schema_translate_map`.
    On PostgreSQL, a name without a schema is refused if several schemas of the search path have such a table, as
    after a migration that ran for each tenant.

    On MySQL and MariaDB, `sql_mode` must be strict, so that values are not silently truncated, and an id of 0 needs
    `NO_AUTO_VALUE_ON_ZERO`. DATETIME values are written in UTC regardless of the session's time zone. A TIMESTAMP in
    the hour that repeats when daylight saving time ends may become due up to an hour late, but never early.

    Args:
        connection: A psycopg, PyMySQL or sqlite3 connection, a SQLAlchemy session or connection, Django's connection,
            or the connection from `transaction`. For other drivers, use `insert_statement`.
        table: A `Job`, or the table's definition.
        body: For a job, an instance of its model. Otherwise `bytes`, which must be UTF-8 for a text or JSON column, as
            from `to_json`. Such a column also takes a `str`. In row mode, a mapping from column names to values.
        headers: The message's headers.
        key: The message's partition key.
        group: The group to publish to. Required if the table has a group column, and not allowed otherwise.
        delay: How long to postpone delivery by the database's clock, as non-negative seconds or a `timedelta`.
        due: The earliest delivery time, as a timezone-aware `datetime`. Cannot be combined with `delay`.
        id: The row's id. By default the database generates it. Needs a unique index on the id column alone.
        priority: Lower values are claimed first. Needs a `priority` column.
        unique_key: Skip the insert if a row has this key. See `SqlPublisher.publish_unique`.
        member_of: The name of the job set that the message joins. Needs `Job(…, member=True)`.
        after: The name of the job set that the message closes. Needs `Job(…, closing=True)`. Insert it after the set's
            members, or in the same transaction.
        return_id: Whether to return the new row's id as text, as in `Delivery.id`, or None if it was skipped.
        notify: On PostgreSQL, whether the commit wakes the consumers, which otherwise find the row at their next poll.
            Transactions that notify commit one at a time, and cannot be prepared. Other databases ignore this.
            The default for a table is False. By default, a job notifies unless two other open transactions do so for
            that job, or four for any jobs. Workers then look again within half a second of those commits. The row
            waits for the next poll if it commits later than that, or if those transactions roll back or stay open.
            They are counted with advisory locks that nobody waits for, whose first of two keys is 1953721967.

    Returns:
        True if the row was inserted, or False if it was skipped because of `unique_key`. A `TrackedJob` returns a
        `Ticket` with that truth, which after a skip is the ticket of the message that has the key. With an async
        connection or session, including the one from `transaction`, you must await the result.

    Raises:
        TypeError: `table` is neither a `Table` nor a job that has one, the message does not fit the job's model, or the
            connection belongs to an unsupported driver. Nothing was written.
        ValueError: The arguments are invalid or conflict, the job lacks an option that they need, or a session has
            several databases and binds the table to none. Nothing was written.
        PublishNotAccepted: The table is missing, has no column for a given value or no unique index for a chosen id,
            the message is too large for the database, a trigger suppressed the insert, `sql_mode` is unsuitable, the
            set has a closing job, or a job outside the member's set has its unique key. Nothing was written.
        LinkRefused: Django's tests are running, and this is Django's connection to the project's real database.
        Exception: The driver's or framework's error, if the statement fails. The transaction is left as it is.

    Cancellation:
        With an async connection, the same as for any other statement on it.
    """
    to = _destination(table, group, unique_key=unique_key is not None, priority=priority is not None)
    if return_id and to.table.tracked is not None:
        raise ValueError(
            f"job {to.table.name!r} is tracked, so nothing was written; remove return_id, and use its ticket"
        )
    when = due_time_of_row(delay, due)
    to.check_sets(member_of, after, when, unique_key)
    # A repeat ignores all options, so every one that changes the row or the result must be among these.
    options = (key, when, id, priority, unique_key, member_of, after)
    has_options = return_id or headers is not NO_HEADERS or options.count(None) < len(options)
    body, headers = to.content(body, headers)
    can_repeat = not has_options and type(body) is bytes and type(connection).__module__ == "sqlite3"
    if can_repeat and _repeating().repeat_insert(connection, to.table, to.group, body, headers):
        return True
    row = application_row(
        to.table,
        body,
        headers,
        key=key,
        group=to.group,
        when=when,
        row_id=id,
        priority=priority,
        unique_key=unique_key,
        member_of=member_of,
        after=after,
        returning=name_of if return_id else None,
        notify=to.notifies(notify),
    )
    result = insert_row(connection, row)
    if can_repeat:
        _repeating().remember_insert(connection, row, to.group, body, headers)
    return _named(result, "insert")


@overload
def insert_many[T, R](
    connection: Awaited | SqlConnection,
    table: TrackedJob[T, R],
    messages: Iterable[T],
    headers: PerMessage[T, Mapping[str, bytes]] = ...,
    *,
    unique_key: PerMessage[T, str | None] = ...,
    **options: Unpack[_JobManyOptions[T]],
) -> Coroutine[Any, Any, list[Ticket[R]]]: ...
@overload
def insert_many[T, R](
    connection: Blocking,
    table: TrackedJob[T, R],
    messages: Iterable[T],
    headers: PerMessage[T, Mapping[str, bytes]] = ...,
    *,
    unique_key: PerMessage[T, str | None] = ...,
    **options: Unpack[_JobManyOptions[T]],
) -> list[Ticket[R]]: ...
@overload
def insert_many[T](
    connection: Awaited | SqlConnection,
    table: Job[T],
    messages: Iterable[T],
    headers: PerMessage[T, Mapping[str, bytes]] = ...,
    *,
    unique_key: None = ...,
    **options: Unpack[_JobManyOptions[T]],
) -> Coroutine[Any, Any, None]: ...
@overload
def insert_many[T](
    connection: Blocking,
    table: Job[T],
    messages: Iterable[T],
    headers: PerMessage[T, Mapping[str, bytes]] = ...,
    *,
    unique_key: None = ...,
    **options: Unpack[_JobManyOptions[T]],
) -> None: ...
@overload
def insert_many[T](
    connection: Awaited | SqlConnection,
    table: Job[T],
    messages: Iterable[T],
    headers: PerMessage[T, Mapping[str, bytes]] = ...,
    *,
    unique_key: Callable[[T], str | None] | str,
    **options: Unpack[_JobManyOptions[T]],
) -> Coroutine[Any, Any, list[bool]]: ...
@overload
def insert_many[T](
    connection: Blocking,
    table: Job[T],
    messages: Iterable[T],
    headers: PerMessage[T, Mapping[str, bytes]] = ...,
    *,
    unique_key: Callable[[T], str | None] | str,
    **options: Unpack[_JobManyOptions[T]],
) -> list[bool]: ...
@overload
def insert_many[M: Message](
    connection: Awaited | SqlConnection,
    table: Table[Any],
    messages: Iterable[M],
    headers: PerMessage[M, Mapping[str, bytes]] = ...,
    *,
    unique_key: None = ...,
    **options: Unpack[_ManyOptions[M]],
) -> Coroutine[Any, Any, None]: ...
@overload
def insert_many[M: Message](
    connection: Blocking,
    table: Table[Any],
    messages: Iterable[M],
    headers: PerMessage[M, Mapping[str, bytes]] = ...,
    *,
    unique_key: None = ...,
    **options: Unpack[_ManyOptions[M]],
) -> None: ...
@overload
def insert_many[M: Message](
    connection: Awaited | SqlConnection,
    table: Table[Any],
    messages: Iterable[M],
    headers: PerMessage[M, Mapping[str, bytes]] = ...,
    *,
    unique_key: Callable[[M], str | None] | str,
    **options: Unpack[_ManyOptions[M]],
) -> Coroutine[Any, Any, list[bool]]: ...
@overload
def insert_many[M: Message](
    connection: Blocking,
    table: Table[Any],
    messages: Iterable[M],
    headers: PerMessage[M, Mapping[str, bytes]] = ...,
    *,
    unique_key: Callable[[M], str | None] | str,
    **options: Unpack[_ManyOptions[M]],
) -> list[bool]: ...
def insert_many(
    connection: Any,
    table: Table[Any] | Job[Any],
    messages: Iterable[Any],
    headers: PerMessage[Any, Mapping[str, bytes]] = NO_HEADERS,
    *,
    key: PerMessage[Any, str | None] = None,
    group: str | None = None,
    delay: PerMessage[Any, Duration | None] = None,
    due: PerMessage[Any, datetime | None] = None,
    priority: PerMessage[Any, int | None] = None,
    unique_key: PerMessage[Any, str | None] = None,
    member_of: PerMessage[Any, str | None] = None,
    notify: bool | None = None,
) -> Any:
    """Insert many messages in one statement, using your connection, in its current transaction.

    The options are those of `App.publish_many`. Except for `group` and `notify`, each is a value for all the messages,
    or a function that is called with each message and returns its value. All messages are checked before any is
    written. Without unique keys, they are inserted in order.

    Further statements are used for what exceeds a limit: 32,767 values on PostgreSQL, 999 on SQLite, and
    `max_allowed_packet` on MySQL and MariaDB. Unless the table is a standard one, a message may also begin a new
    statement if it has other columns or another due time than the one before it. Outside a transaction, each statement
    commits by itself, unless there are unique keys.

    Two calls do not deadlock over their unique keys, unless their transactions have written such keys before. To that
    end, PostgreSQL, MySQL and MariaDB get the messages in the order of their unique keys, unless the job is `ordered`.
    On PostgreSQL, calls with unique keys for an ordered job wait for each other's transactions instead, with an
    advisory lock whose first key is 1953721968. On MySQL and MariaDB, such calls for any job take turns with
    `GET_LOCK`, for which they wait up to five seconds or, for an ordered job, `innodb_lock_wait_timeout`.

    Args:
        connection: As for `insert`.
        table: A `Job`, or the table's definition.
        messages: Any number of what `insert` takes as `body`.
        headers: The headers.
        key: The partition key.
        group: The group to publish to. Required if the table has a group column, and not allowed otherwise.
        delay: How long to postpone delivery by the database's clock, as non-negative seconds or a `timedelta`.
        due: The earliest delivery time, as a timezone-aware `datetime`. No message can have a delay too.
        priority: Lower values are claimed first. Needs a `priority` column.
        unique_key: Skip a message if a row has this key, or an earlier message of this call. So with one string, all
            but the first are skipped.
        member_of: The name of the job set to join. Needs `Job(…, member=True)`.
        notify: As for `insert`.

    Returns:
        For a `TrackedJob`, a ticket for each message. That of a skipped one is false, and is the ticket of the message
        that has the key. Otherwise None or, with `unique_key`, whether each message was inserted. With an async
        connection or session, you must await the result.

    Raises:
        TypeError: `messages` is a single body, or a message does not fit the job's model. Nothing was written. See
            `insert` for other errors.
        OperationFailed: A trigger suppressed some of the rows, or a job outside a member's set took its unique key
            during the call. Roll back.

    Cancellation:
        With an async connection, the same as for any other statement on it.
    """
    to = _destination(table, group, unique_key=unique_key is not None, priority=priority is not None)

    def encode(message: Any) -> tuple[Message, Mapping[str, bytes]]:
        body, describing = to.content(message, NO_HEADERS)
        if isinstance(body, bytes) and to.table.payload is not None:
            return body, describing
        columns = _message(to.table, body)  # It is a copy, because an iterator may reuse one dictionary.
        return columns if to.table.payload is None else body, describing

    given = {"key": key, "delay": delay, "due": due, "priority": priority, "unique_key": unique_key}
    resolved = resolve(
        to.name, roles_in_sets(to.table), messages, encode, headers=headers, member_of=member_of, **given
    )
    rows = _rows_of_many(to, resolved)
    tickets = [row.ticket_id for row in rows]
    result = partial(results, to.table.tracked, tickets, has_unique_keys=unique_key is not None)

    def work(target: Target) -> Any:
        module = inserting_module(target.dialect)
        inserter: Inserter = module.INSERTER
        moved = rows
        if target.table != to.table.name:
            found = to.table.renamed(target.table)
            moved = [row._replace(table=found) for row in rows]
        if any(row.keyed for row in rows) and commits_at_once(target.connection, module.RECORDER):
            moved = [moved[0]._replace(needs_transaction=True), *moved[1:]]
        return inserter.apply_many(target.connection, moved, notify=to.notifies(notify), result=result)

    return _named(ApplicationCall(to.table.name, work, "insert_statement(…)").on(connection), "insert_many")


def _rows_of_many(
    to: _Destination, resolved: Iterable[tuple[tuple[Message, Mapping[str, bytes]], MessageOptions]]
) -> list[ApplicationRow]:
    """Build the rows of `insert_many`, from each message's body, the headers that describe that, and its options."""
    rows: list[ApplicationRow] = []
    table = to.table
    payload = table.payload if only_payloads_differ(table) else None
    model: ApplicationRow | None = None
    model_shape = None
    for number, ((body, describing), options) in enumerate(resolved, 1):
        headers, key, when, priority, unique_key, member_of = options
        if isinstance(when, datetime):
            when = due_time_of_row(None, when)
        shape = (
            describing,
            headers,
            key is None,
            when is None,
            priority is None,
            unique_key is None,
            member_of is None,
        )
        if payload is not None and model is not None and shape == model_shape:
            # The model has encoded the headers, and has shown that the table has the other columns.
            columns = {**model.columns, payload: body}
            if key is not None:
                columns[table.partition_key or ""] = key
            if priority is not None:
                columns[table.priority or ""] = int(priority)
            if unique_key is not None:
                columns[table.unique_key or ""] = unique_key
            if member_of is not None:
                columns[table.member_of or ""] = member_of
            rows.append(ApplicationRow(table, columns, when, stamped=model.stamped, keyed=model.keyed))
            continue
        try:
            model = application_row(
                table,
                body,
                headers if to.job is None else merged_headers(headers, describing),
                key=key,
                group=to.group,
                when=when,
                priority=priority,
                unique_key=unique_key,
                member_of=member_of,
            )
        except ValueError as error:
            note_message(error, number)
            raise
        model_shape = shape
        rows.append(model)
    return rows


@overload
def replace[T, R](
    connection: Awaited | SqlConnection,
    table: TrackedJob[T, R],
    unique_key: str,
    body: T,
    headers: Mapping[str, bytes] = ...,
    *,
    keep_due: bool = ...,
    **options: Unpack[_JobOptions],
) -> Coroutine[Any, Any, Ticket[R]]: ...
@overload
def replace[T, R](
    connection: Blocking,
    table: TrackedJob[T, R],
    unique_key: str,
    body: T,
    headers: Mapping[str, bytes] = ...,
    *,
    keep_due: bool = ...,
    **options: Unpack[_JobOptions],
) -> Ticket[R]: ...
@overload
def replace[T](
    connection: Awaited | SqlConnection,
    table: Job[T],
    unique_key: str,
    body: T,
    headers: Mapping[str, bytes] = ...,
    *,
    keep_due: bool = ...,
    **options: Unpack[_JobOptions],
) -> Coroutine[Any, Any, None]: ...
@overload
def replace[T](
    connection: Blocking,
    table: Job[T],
    unique_key: str,
    body: T,
    headers: Mapping[str, bytes] = ...,
    *,
    keep_due: bool = ...,
    **options: Unpack[_JobOptions],
) -> None: ...
@overload
def replace(
    connection: Awaited | SqlConnection,
    table: Table[Any],
    unique_key: str,
    body: Message,
    headers: Mapping[str, bytes] = ...,
    *,
    keep_due: bool = ...,
    **options: Unpack[_Options],
) -> Coroutine[Any, Any, None]: ...
@overload
def replace(
    connection: Blocking,
    table: Table[Any],
    unique_key: str,
    body: Message,
    headers: Mapping[str, bytes] = ...,
    *,
    keep_due: bool = ...,
    **options: Unpack[_Options],
) -> None: ...
def replace(
    connection: Any,
    table: Table[Any] | Job[Any],
    unique_key: str,
    body: Any,
    headers: Mapping[str, bytes] = NO_HEADERS,
    *,
    key: str | None = None,
    group: str | None = None,
    delay: Duration | None = None,
    due: datetime | None = None,
    priority: int | None = None,
    keep_due: bool = False,
    notify: bool | None = None,
) -> Any:
    """Do what `SqlPublisher.replace` does, using your connection, in its current transaction.

    The row that has the key stays locked until the transaction ends, so it is neither claimed nor settled until then.
    If the job is tracked or can be a member of a set, the call is one transaction even in autocommit mode.

    Args:
        connection: As for `insert`.
        table: A `Job` with `unique_key=True`, or a table with `unique_key` and `locked_until` columns.
        unique_key: The key, of 1 to 255 characters.
        body: As for `insert`.
        headers: The message's headers.
        key: The message's partition key.
        group: The group to publish to. Required if the table has a group column, and not allowed otherwise.
        delay: How long to postpone delivery by the database's clock, as non-negative seconds or a `timedelta`.
        due: The earliest delivery time, as a timezone-aware `datetime`. Cannot be combined with `delay`.
        priority: Lower values are claimed first. Needs a `priority` column.
        keep_due: Whether a waiting row keeps its due time if that is earlier.
        notify: As for `insert`.

    Returns:
        None or, for a `TrackedJob`, the message's ticket. A waiting row keeps its ticket, but not its progress. With an
        async connection or session, you must await the result.

    Raises:
        ValueError: The arguments are invalid or conflict. Nothing was written. See `insert` for other errors.

    Cancellation:
        With an async connection, the same as for any other statement on it.
    """
    action = KeyAction.REPLACE_KEEPING_DUE if keep_due else KeyAction.REPLACE
    to = _destination(table, group, unique_key=True, priority=priority is not None)
    to.check_sets()
    row = application_row(
        to.table,
        *to.content(body, headers),
        key=key,
        group=to.group,
        when=due_time_of_row(delay, due),
        priority=priority,
        unique_key=unique_key,
        action=action,
        notify=to.notifies(notify),
    )
    return _named(insert_row(connection, row), "replace")


@overload
def cancel(
    connection: Awaited | SqlConnection,
    table: Ticket[Any],
) -> Coroutine[Any, Any, bool]: ...
@overload
def cancel(
    connection: Blocking,
    table: Ticket[Any],
) -> bool: ...
@overload
def cancel(
    connection: Awaited | SqlConnection,
    table: Table[Any] | Job[Any],
    unique_key: str,
    *,
    group: str | None = ...,
) -> Coroutine[Any, Any, bool]: ...
@overload
def cancel(
    connection: Blocking,
    table: Table[Any] | Job[Any],
    unique_key: str,
    *,
    group: str | None = ...,
) -> bool: ...
def cancel(
    connection: Any,
    table: Table[Any] | Job[Any] | Ticket[Any],
    unique_key: str | None = None,
    *,
    group: str | None = None,
) -> Any:
    """Cancel a message by its unique key or its ticket, using your connection, in its current transaction.

    With a key, this does what `SqlPublisher.cancel` does. If the table lacks its unique index, it cancels every waiting
    row that has the key.

    `cancel(connection, ticket)` is a request, which takes effect at your commit. A waiting job ends at once. A running
    one is `"cancelling"` until its worker has stopped the handler, and can still finish first. `App.cancel` waits.

    Args:
        connection: As for `insert`.
        table: A `Job` with `unique_key=True`, a table with `unique_key` and `locked_until` columns, or a `Ticket`.
        unique_key: The key, of 1 to 255 characters.
        group: The message's group. Required if the table has a group column, and not allowed otherwise.

    Returns:
        Whether a waiting row had the key, or whether the ticket's job had not ended yet. With an async connection or
        session, you must await the result.

    Raises:
        UnknownTicket: No job has the ticket.
        ValueError: The arguments are invalid. Nothing was written. See `insert` for other errors.

    Cancellation:
        With an async connection, the same as for any other statement on it.
    """
    if isinstance(table, Ticket):
        if unique_key is not None or group is not None:
            raise TypeError("cancel(connection, ticket) takes no unique_key and no group, so nothing was cancelled")
        return _named(cancel_by_ticket(connection, table), "cancel")
    given: object = table
    if isinstance(given, str) or (isinstance(given, TrackedJob) and "unique_key" not in given.options):
        raise TypeError(
            "nothing was cancelled; call cancel(connection, JOB.ticket(text)) with a ticket's id, or "
            "cancel(connection, JOB, key) for a job with unique_key=True"
        )
    to = _destination(table, group, unique_key=True)
    to.check_sets()
    action = KeyAction.CANCEL
    row = application_row(to.table, b"", NO_HEADERS, key=None, group=to.group, unique_key=unique_key, action=action)
    return _named(insert_row(connection, row), "cancel")


@overload
def insert_statement[T](
    dialect: str,
    table: Job[T],
    body: T,
    headers: Mapping[str, bytes] = ...,
    **options: Unpack[_StatementOptions],
) -> tuple[str, dict[str, Any]]: ...
@overload
def insert_statement(
    dialect: str,
    table: Table[Any],
    body: Message,
    headers: Mapping[str, bytes] = ...,
    *,
    group: str | None = ...,
    **options: Unpack[_StatementOptions],
) -> tuple[str, dict[str, Any]]: ...
def insert_statement(
    dialect: str,
    table: Table[Any] | Job[Any],
    body: Any,
    headers: Mapping[str, bytes] = NO_HEADERS,
    *,
    key: str | None = None,
    group: str | None = None,
    delay: Duration | None = None,
    due: datetime | None = None,
    id: Any = None,  # noqa: A002 -- the role's name
    style: Style = "text",
    priority: int | None = None,
    unique_key: str | None = None,
) -> tuple[str, dict[str, Any]]:
    """Build the statement that `insert` would run, for use with another driver. Does no I/O.

    For example, with SQLAlchemy::

        statement, parameters = insert_statement("postgresql", ORDERS, b"…")
        session.execute(sqlalchemy.text(statement), parameters)

    The driver's row count is 0 if a trigger suppressed the insert or `unique_key` skipped it. On MySQL
    and MariaDB, a duplicate raises the driver's error 1062 instead, and you must make sure that `sql_mode` is strict.
    The statement sends no notification, so consumers find the row at their next poll.

    Args:
        dialect: `"postgresql"`, `"mysql"`, `"mariadb"` or `"sqlite"`.
        table: A `Job`, or the table's definition.
        body: As for `insert`, but the statement does not know the column's type. Give `bytes` for a binary column and
            `str` for a text or JSON column. A job's message becomes `bytes`, so if the job has a `Table` of your own
            with a text or JSON column, pass that table and `job.encode(message).decode()`.
        headers: The message's headers.
        key: The message's partition key.
        group: The group to publish to. Required if the table has a group column, and not allowed otherwise.
        delay: How long to postpone delivery by the database's clock, as non-negative seconds or a `timedelta`.
        due: The earliest delivery time, as a timezone-aware `datetime`. Cannot be combined with `delay`.
        id: The row's id. Not allowed if the definition lists the id in `generated` or has a function for it in
            `defaults`. Such a table may be partitioned, so that nothing would refuse a repeated id.
        style: The placeholder style: `"text"` for `sqlalchemy.text`, or DB-API's `"named"` (`:name`) or `"pyformat"`
            (`%(name)s`).
        priority: Lower values are claimed first. Needs a `priority` column.
        unique_key: Skip the insert if a row has this key. See `SqlPublisher.publish_unique`.

    Returns:
        The statement and a dictionary of its parameters.

    Raises:
        TypeError: `table` is neither a `Table` nor a job that has one, or the message does not fit the job's model.
        ValueError: The dialect or style is unknown, or other arguments are invalid or conflict.
        PublishNotAccepted: The table has no column for a given value.
    """
    inserter: Inserter = inserting_module(dialect).INSERTER
    check_style(style)
    to = _destination(table, group, unique_key=unique_key is not None, priority=priority is not None)
    to.check_sets()
    row = application_row(
        to.table,
        *to.content(body, headers),
        key=key,
        group=to.group,
        when=due_time_of_row(delay, due),
        row_id=id,
        priority=priority,
        unique_key=unique_key,
    )
    if row.has_chosen_id and generates_ids(to.table):
        raise ValueError(
            f"the definition of table {to.table.name!r} generates its ids, and the statement cannot check that a "
            "chosen one is unique; omit the id, or use insert(…)"
        )
    return inserter.statement(row, style)
