"""The definitions of queue tables, outbox tables and inbox tables."""

import dataclasses
import inspect
import sys
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import cache
from importlib import import_module
from typing import Any, Final, Literal, get_args, overload

import attrs

from links.base.extras import DJANGO_PREFERS_PSYCOPG, missing_extra
from links.base.tickets import new_ticket_id
from links.sql.tables.ids import new_text_id
from links.sql.tables.roles import QUEUE_ROLES, TRACKING_ROLES
from links.sql.tables.times import NOW, TimeFormat, parse_format
from settlement.sets import SetRoles
from settlement.tickets import Tracked
lazy from links.sql.tables.sqlalchemy import DIALECTS, declare

_STANDARD_COLUMNS: Final = {
    "id": "id",
    "payload": "body",
    "headers": "headers",
    "partition_key": "partition_key",
    "retry_after": "due",
    "attempt": "attempt",
    "locked_until": "locked_until",
}
"""The columns that every standard table has, by role. Each optional one is named after its role."""
IdType = Literal["integer", "text", "uuid"]
_REQUIRED_OUTBOX_ROLES = ("id", "name", "payload", "sent_at")
_OUTBOX_ROLES = (*_REQUIRED_OUTBOX_ROLES, "headers", "partition_key", "processed_at")
MAX_INBOX_ID: Final = 255
"""The most characters of a consumer's name or a message's id. Together they fit in every database's index."""
_NO_JOB: Final[Any] = "no job"
"""The `Table.tracked` of a definition that has a tracked job's tables, but knows nothing of the job."""
_PACKAGES: Final = {"mariadb": "mysql", "mysql": "mysql", "postgresql": "postgres", "sqlite": "sqlite"}


def dialect_module(dialect: str, module: str) -> Any:
    """Import a module of a dialect on demand, since its driver may not be installed. Raises `ValueError`."""
    if dialect not in _PACKAGES:
        raise ValueError(f"dialect must be one of {', '.join(_PACKAGES)}, not {dialect!r}")
    return import_module(f"links.sql.{_PACKAGES[dialect]}.{module}")


@cache
def inserting_module(dialect: str) -> Any:
    """Import the module that writes on the application's connections. If its driver is missing, say what to install."""
    try:
        return dialect_module(dialect, "inserting")
    except ModuleNotFoundError as error:
        if error.name not in ("psycopg", "pymysql"):
            raise
        missing = missing_extra(_PACKAGES[dialect], f"writing to {dialect}, through any driver,", error)
        effect = ""
        if error.name == "psycopg" and "django" in sys.modules:
            effect = f". {DJANGO_PREFERS_PSYCOPG}"
        raise ModuleNotFoundError(f"nothing was written: {missing}{effect}", name=error.name) from error


def script(statements: Iterable[str]) -> str:
    """Join DDL statements into one script."""
    return "\n\n".join(statements) + "\n"


def split_name(name: str) -> tuple[str, ...]:
    """Split `"table"` or `"schema.table"`. Raises `ValueError` for any other shape."""
    parts = tuple(name.split(".")) if isinstance(name, str) else ()
    if len(parts) not in (1, 2) or not all(parts) or "\0" in name:
        raise ValueError(f"a table name must have the form 'table' or 'schema.table', not {name!r}")
    return parts


def _check_roles(table: str, roles: Mapping[str, object], required: Collection[str]) -> dict[str, str]:
    """Return the role of each column. Raises `ValueError` for an invalid name, or a column with two roles."""
    roles_by_column: dict[str, str] = {}
    for role, column in roles.items():
        if column is None and role not in required:
            continue
        if not isinstance(column, str) or not column or "\0" in column:
            raise ValueError(f"{role} must be a non-empty column name, not {column!r}")
        if column in roles_by_column:
            raise ValueError(
                f"column {column!r} of {table!r} is used for both {roles_by_column[column]} and {role}; each role "
                "needs a separate column"
            )
        roles_by_column[column] = role
    return roles_by_column


def fields_of(row: type[Any]) -> Mapping[str, tuple[str, bool]]:
    """Map each field of a row class to its constructor argument, and whether that is required.

    Raises `ValueError` if the class is not supported.
    """
    if inspect.isabstract(row):
        raise ValueError(f"row must be a concrete class, but {row!r} is abstract")
    if isinstance(row, type) and attrs.has(row):
        return {
            each.name: (each.alias or each.name, each.default is attrs.NOTHING)
            for each in attrs.fields(row)
            if each.init
        }
    if isinstance(row, type) and dataclasses.is_dataclass(row):
        return {  # the signature also covers InitVar and a custom __init__
            name: (name, each.default is each.empty)
            for name, each in inspect.signature(row).parameters.items()
            if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)
        }
    if isinstance(row, type) and hasattr(row, "__struct_fields__"):
        if row.__struct_config__.array_like:
            raise ValueError(
                f"row must not be an array_like Struct such as {row!r}, because columns are matched to fields by name"
            )
        structs = import_module("msgspec.structs")
        return {each.name: (each.encode_name, each.required) for each in structs.fields(row)}
    raise ValueError(
        f"row must be an attrs class, a dataclass or a msgspec.Struct, not {row!r}; use Subscription(decode=…) for "
        "other types"
    )


@attrs.frozen(init=False)
class Table[R]:
    """The definition of a queue table: its name, and the name of the column for each role.

    Only `name` and `id` are required. Omit a role if the table has no column for it. `standard` defines a new table,
    and `SqlBroker.create` or the SQL from `ddl` creates it.

    With an index in claim order, rows that are not yet due do not slow down claims, unless more than 16 priorities each
    have over 500 such rows. A nullable `priority` or `retry_after` is left out of the claim order, unless the
    definition fills the column, as with `defaults`. Times are rounded up to their column's precision.

    If `times` is a named zone such as `"Europe/Berlin"`, a job in the hour that repeats when daylight saving time ends
    can be an hour late, but never early. MySQL and MariaDB need their time zone tables for such a zone.

    If many keys of an ordered table wait behind delayed messages, an idle worker can use about 5% of a core, and take
    20 seconds to notice that such a key is ready.

    On SQLite, a table with both triggers and an `ON CONFLICT REPLACE` constraint is refused, because a write could
    delete another row.

    If the `locked_until` column cannot store microseconds, two leases of a row can look alike. The definition must then
    name an `attempt` column, by which the library tells them apart.

    In row mode, `Delivery.body` is the row as a JSON object, with times in ISO 8601 and other non-JSON values as
    strings. A body that you publish has the same form.

    A row that moves to a dead-letter table keeps its id, unless that table already has the id or cannot store it
    unchanged. The row then gets a new id, and the header `x-id-change` records both as `old -> new`, so that a replay
    restores the first. Without a `headers` column, only generated ids are replaced, and any other collision refuses the
    dead letter.

    A row whose headers are unreadable is treated as undecodable, and becomes a dead letter with its headers unchanged,
    unless the policy has an `on_undecodable`. If `dead_letter` is unset or is a publisher, the row is skipped instead.
    More than 10,000 skipped rows block a queue that uses locks, and use up attempts under a lease.

    When a policy with a `dead_letter` retries a row under a lease, the `headers` column keeps the latest failure
    under `x-retry-cause`. That is an object with `error_type`, `reason`, `attempts`, `source`, `time` and `worker`.
    Handlers do not see it, and dead letters and replays do not keep it. If the column cannot take it, the job is
    retried without it, and the worker warns once.

    Foreign keys that refer to the table can be added while workers run. The library checks what those keys would do to
    its own statements, but not what your triggers do.

    Raises:
        ValueError: A name is empty or malformed, one column has two roles, a `generated` column has no role, `ordered`,
            `fair` or a job set conflicts with the roles, `row` is unsupported or combined with `payload`, or `times`,
            `defaults` or `id_type` is invalid.

    Attributes:
        name: The table's name, as `"table"` or `"schema.table"`. The library quotes it.
        id: A unique column. Rows are claimed in order of `priority`, `retry_after` and then `id`. The recommended types
            are `INTEGER PRIMARY KEY AUTOINCREMENT` (SQLite), `bigint GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY`
            (PostgreSQL) and `BIGINT AUTO_INCREMENT PRIMARY KEY` (MySQL).
        payload: The message body. Without it the table is in *row mode*, in which the whole row is the message.
        group: The queue's name, so that several queues can share the table.
        priority: Lower values are claimed first. A nullable column is ignored for ordering, with a warning.
        partition_key: The value of `Delivery.key`.
        retry_after: The earliest delivery time; NULL means immediately. Preferably NOT NULL with the current time as
            its default. On SQLite, declare it REAL (Unix seconds), INTEGER (Unix microseconds) or TEXT (ISO 8601 in UTC
            with six decimals). On PostgreSQL, use timestamptz. On MySQL and MariaDB, use DATETIME(6) in UTC, or
            TIMESTAMP(6). For other types, see `times`.
        attempt: The number of the next delivery attempt, declared `INTEGER NOT NULL DEFAULT 1`. NULL and 0 count as 1.
            If its default is 0, in `defaults` or else in the database, it holds the number of attempts made instead.
            Required for a retry limit (`max_attempts`).
        processed_at: When the row was finished, in one of the types listed for `retry_after`. Without this column,
            finished rows are deleted.
        locked_until: The lease expiry, in one of the types listed for `retry_after`. The value also identifies the
            lease. A row is not leased if it is NULL or in the past. Required for `Lease`.
        headers: A text or JSON column for the headers as a JSON object. Values are strings, or `{"base64": …}` if they
            are not valid UTF-8 or contain a NUL byte.
        generated: The columns that the database fills in, which inserts omit. Accepts one name or several.
        row: In row mode, the attrs class, dataclass or `msgspec.Struct` to build from each row, instead of a `dict`.
            Columns are matched to fields by name, and other columns are ignored. Values are passed unchanged, except
            that a Struct applies msgspec's non-strict conversion. A field with neither a column nor a default is
            refused at start-up. For any other class, give the subscription a `decode`, which receives the `dict`.
        dead_at: When the row became a dead letter; a nullable time column. Rows in which it is set are not delivered.
            Pass the column's name as `Policy(dead_letter=…)` to keep dead letters in this table.
        times: What time columns hold if their type does not tell: a zone (`"UTC"`, `"Europe/Berlin"`, `"+02:00"`), a
            unit of Unix time (`"seconds"`, `"milliseconds"`, `"microseconds"`) or, on SQLite, `"iso8601"`. One value,
            or a mapping by column. Inserts then set `retry_after` themselves, unless it is `generated`.
        defaults: Values for the columns that an insert would omit, such as those that an ORM fills in. Each is a
            constant, a function without arguments, or `NOW`. A `dict` or `list` is written as JSON.
        id_type: The type of id that `ddl` and `SqlBroker.create` declare: `"integer"`, the default, `"text"` or
            `"uuid"`. With the last two, inserts supply the due time, and a time-ordered UUID unless an id is given.
            On MySQL and MariaDB, a text id has at most 190 characters.
        ordered: Whether the rows of each `partition_key` are consumed strictly in the order of their ids, one at a
            time across all processes, while keys take turns. False by default. Requires `locked_until`, excludes
            `priority`, and all consumers of the table must use the same setting.
        unique_key: A nullable text column with a unique index, which also covers `group` if there is one. Required for
            `SqlPublisher.publish_unique`, `replace` and `cancel`.
        fair: Whether the values of `partition_key` take turns, without an order within each. False by default. Requires
            the columns of `standard`, and excludes `priority` and `ordered`. Consumers without it can share the table.
        member_of: The column for the job set that a row is a member of. Requires the columns of `standard`.
        closing: Whether each row closes the job set that its `unique_key` names. Requires the columns of `standard`,
            and excludes `ordered`.
        tracked: Internal. The `TrackedJob` whose standard table this is, or None.
    """

    name: str
    id: str
    payload: str | None
    group: str | None
    priority: str | None
    partition_key: str | None
    retry_after: str | None
    attempt: str | None
    processed_at: str | None
    locked_until: str | None
    headers: str | None
    generated: frozenset[str]
    row: type[Any] | None
    dead_at: str | None
    times: str | Mapping[str, str] | None = attrs.field(hash=False)
    defaults: Mapping[str, Any] = attrs.field(hash=False)
    id_type: IdType
    ordered: bool
    unique_key: str | None
    fair: bool
    member_of: str | None
    closing: bool
    tracked: Tracked | None = attrs.field(repr=False)

    @overload
    def __init__(
        self: Table[bytes],
        name: str,
        *,
        id: str,
        payload: str,
        group: str | None = None,
        priority: str | None = None,
        partition_key: str | None = None,
        retry_after: str | None = None,
        attempt: str | None = None,
        processed_at: str | None = None,
        locked_until: str | None = None,
        headers: str | None = None,
        generated: Iterable[str] = (),
        dead_at: str | None = None,
        times: str | Mapping[str, str] | None = None,
        defaults: Mapping[str, Any] | None = None,
        id_type: IdType = "integer",
        ordered: bool = False,
        unique_key: str | None = None,
        fair: bool = False,
        member_of: str | None = None,
        closing: bool = False,
        row: None = None,
    ) -> None: ...
    @overload
    def __init__(
        self: Table[dict[str, Any]],
        name: str,
        *,
        id: str,
        payload: None = None,
        group: str | None = None,
        priority: str | None = None,
        partition_key: str | None = None,
        retry_after: str | None = None,
        attempt: str | None = None,
        processed_at: str | None = None,
        locked_until: str | None = None,
        headers: str | None = None,
        generated: Iterable[str] = (),
        dead_at: str | None = None,
        times: str | Mapping[str, str] | None = None,
        defaults: Mapping[str, Any] | None = None,
        id_type: IdType = "integer",
        ordered: bool = False,
        unique_key: str | None = None,
        fair: bool = False,
        member_of: str | None = None,
        closing: bool = False,
        row: None = None,
    ) -> None: ...
    @overload
    def __init__[M](
        self: Table[M],
        name: str,
        *,
        id: str,
        payload: None = None,
        group: str | None = None,
        priority: str | None = None,
        partition_key: str | None = None,
        retry_after: str | None = None,
        attempt: str | None = None,
        processed_at: str | None = None,
        locked_until: str | None = None,
        headers: str | None = None,
        generated: Iterable[str] = (),
        dead_at: str | None = None,
        times: str | Mapping[str, str] | None = None,
        defaults: Mapping[str, Any] | None = None,
        id_type: IdType = "integer",
        ordered: bool = False,
        unique_key: str | None = None,
        fair: bool = False,
        member_of: str | None = None,
        closing: bool = False,
        row: type[M],
    ) -> None: ...
    def __init__(
        self,
        name: str,
        *,
        id: str,  # noqa: A002 -- the role's name
        payload: str | None = None,
        group: str | None = None,
        priority: str | None = None,
        partition_key: str | None = None,
        retry_after: str | None = None,
        attempt: str | None = None,
        processed_at: str | None = None,
        locked_until: str | None = None,
        headers: str | None = None,
        generated: Iterable[str] = (),
        dead_at: str | None = None,
        times: str | Mapping[str, str] | None = None,
        defaults: Mapping[str, Any] | None = None,
        id_type: IdType = "integer",
        ordered: bool = False,
        unique_key: str | None = None,
        fair: bool = False,
        member_of: str | None = None,
        closing: bool = False,
        row: type[Any] | None = None,
        tracked: Tracked | None = None,
    ) -> None:
        columns = frozenset([generated] if isinstance(generated, str) else generated)
        fill: Callable[..., None] = getattr(self, "__attrs_init__")  # noqa: B009 -- made by attrs, unknown to pyright
        fill(
            name,
            id,
            payload,
            group,
            priority,
            partition_key,
            retry_after,
            attempt,
            processed_at,
            locked_until,
            headers,
            columns,
            row,
            dead_at,
            dict(times) if isinstance(times, Mapping) else times,
            dict(defaults or {}),
            id_type,
            ordered,
            unique_key,
            fair,
            member_of,
            closing,
            tracked,
        )

    def __attrs_post_init__(self) -> None:
        split_name(self.name)
        roles_by_column = _check_roles(self.name, {role: getattr(self, role) for role in QUEUE_ROLES}, required=("id",))
        if unknown := sorted(self.generated - roles_by_column.keys()):
            raise ValueError(f"generated may only list columns that have a role in {self.name!r}, not {unknown}")
        formats = self.times.values() if isinstance(self.times, Mapping) else [self.times]
        for name in formats:
            if name is not None:
                parse_format(name)
        for column, value in self.defaults.items():
            _check_roles(self.name, {"a key of defaults": column}, ["a key of defaults"])
            if column in (self.locked_until, self.processed_at, self.dead_at, *self.generated):
                raise ValueError(f"defaults must not list column {column!r} of {self.name!r}, which inserts must omit")
            if column == self.attempt and (type(value) is not int or value not in (0, 1)):
                raise ValueError(f"the default of column {column!r} (attempt) must be 0 or 1, not {value!r}")
        if self.id_type not in get_args(IdType):
            raise ValueError(f"id_type must be 'integer', 'text' or 'uuid', not {self.id_type!r}")
        if self.id_type != "integer" and self.id in self.generated:
            raise ValueError(f"id_type={self.id_type!r} makes inserts supply the id; remove {self.id!r} from generated")
        if self.row is not None:
            fields_of(self.row)
        if self.row is not None and self.payload is not None:
            raise ValueError(
                f"row={self.row!r} cannot be combined with a payload column; use Subscription(decode=…) to parse the "
                "payload"
            )
        if self.ordered:
            self._check_ordered()
        if self.fair:
            self._check_fair()
        if takes_part_in_sets(self):
            self._check_sets()

    def _check_sets(self) -> None:
        if not has_standard_columns(self) or (self.closing and self.unique_key is None):
            raise ValueError(
                f"job sets need the columns of a standard table, but {self.name!r} has others; define it with Job(…) "
                "or Table.standard(…), and pass member=True or closing=True"
            )
        if self.closing and self.ordered:
            raise ValueError(
                f"{self.name!r} cannot be both closing and ordered, because a row that waits for its set would hold up "
                "the later ones of its key"
            )

    def _check_fair(self) -> None:
        if self.ordered:
            raise ValueError(f"the keys of {self.name!r} take turns already, because it is ordered; remove fair=True")
        if self.priority is not None or not has_standard_columns(self):
            raise ValueError(
                f"fair=True needs the columns of a standard table without priorities, but {self.name!r} has others; "
                "define it with Job(…, fair=True) or Table.standard(…, fair=True)"
            )

    def _check_ordered(self) -> None:
        for role in ("partition_key", "locked_until"):
            if getattr(self, role) is None:
                raise ValueError(
                    f"ordered=True needs a {role} column, but {self.name!r} has none; name one with Table(…, {role}=…)"
                )
        if self.priority is not None:
            raise ValueError(
                f"ordered=True cannot be combined with a priority column, because the keys of {self.name!r} take equal "
                "turns; use a second table or group for urgent messages"
            )

    @staticmethod
    def standard(
        name: str,
        *,
        id_type: IdType = "integer",
        priority: bool = False,
        unique_key: bool = False,
        ordered: bool = False,
        fair: bool = False,
        member: bool = False,
        closing: bool = False,
        tracked: bool = False,
    ) -> Table[bytes]:
        """Define a table that supports leases, delays, retry limits, headers and keys. Finished rows are deleted.

        Args:
            name: The table's name.
            id_type: `"text"` or `"uuid"` for ids that the library generates, or that you pass to `insert`.
            priority: Whether to add the column `priority`.
            unique_key: Whether to add the column `unique_key`.
            ordered: Whether each key's rows are consumed in order. This adds indexes, but no column.
            fair: Whether keys take turns, without an order within a key. This adds indexes, but no column.
            member: Whether rows can be members of job sets. This adds the indexed column `member_of`.
            closing: Whether each row closes a job set. This adds the column `unique_key`.
            tracked: Whether to define the tables of a `TrackedJob`, for a migration. This adds the columns `ticket`,
                `started_at`, `cancelled_at` and `progress`, and the table `done_<name>`. Such a definition can only
                create tables; everywhere else, pass the job.

        Returns:
            A definition with the columns `id`, `body`, `headers`, `partition_key`, `due`, `attempt` and `locked_until`.

        Raises:
            ValueError: The name is empty or malformed, `id_type` is unknown, more than one of `priority`,
                `ordered` and `fair` is set, or both `ordered` and `closing` are.
        """
        columns: dict[str, Any] = dict(_STANDARD_COLUMNS)
        if priority:
            columns["priority"] = "priority"
        if unique_key or closing:
            columns["unique_key"] = "unique_key"
        if member:
            columns["member_of"] = "member_of"
        table: Table[bytes] = Table(name, id_type=id_type, ordered=ordered, fair=fair, closing=closing, **columns)
        return attrs.evolve(table, tracked=_NO_JOB) if tracked else table  # type: ignore[misc]  # as in `renamed`

    def ddl(self, dialect: str) -> str:
        """Generate the SQL that creates this table, its indexes and a dead-letter table.

        The dead-letter table is named `dead_<name>`. A table with `group` or `dead_at` gets none, because it keeps
        its dead letters. In row mode, add the message's columns yourself. On SQLite, times are stored as REAL Unix
        seconds. A table of members or closing jobs also gets `job_set_tables`, which all such tables share. That of a
        tracked job also gets `done_<name>`.

        The script uses IF NOT EXISTS, so it leaves existing tables unchanged. Run it from one process, for example in a
        migration: unlike `SqlBroker.create`, concurrent first runs can fail on PostgreSQL.

        Args:
            dialect: `"sqlite"`, `"postgresql"`, `"mysql"` or `"mariadb"`.

        Returns:
            A commented script of one or more statements, each ending in a semicolon.

        Raises:
            ValueError: The dialect is unknown.
        """
        return script(self.ddl_statements(dialect))

    def ddl_statements(self, dialect: str) -> list[str]:
        """Generate the same SQL as `ddl`, for a driver or migration tool that runs one statement at a time.

        Args:
            dialect: `"sqlite"`, `"postgresql"`, `"mysql"` or `"mariadb"`.

        Returns:
            The statements, in order.

        Raises:
            ValueError: The dialect is unknown.
        """
        return [*dialect_module(dialect, "ddl").DDL.queue(self)]

    def to_sqlalchemy(self, metadata: Any) -> Any:
        """Add the tables and indexes of `ddl` to a `sqlalchemy.MetaData`, so that Alembic creates and keeps them.

        They take the form that `ddl` has for whichever database Alembic compares them with, or `create_all` creates
        them in. A second call with the same definition changes nothing. This imports Alembic if it is installed.
        Generate a migration against the kind of database that it will run on, because types and indexes differ.
        PostgreSQL's storage settings are included from SQLAlchemy 2.1 on.

        Args:
            metadata: The metadata that Alembic compares with the database. Its default schema does not apply.

        Returns:
            The queue table, as a `sqlalchemy.Table`.

        Raises:
            TypeError: `metadata` is not a `sqlalchemy.MetaData`.
            ValueError: The metadata has another definition of one of the tables, or `dead_<name>` is longer than 63
                bytes. Nothing was added.
        """
        return declare(metadata, {each: dialect_module(each, "ddl").DDL.queue_layouts(self) for each in DIALECTS})

    def renamed(self, name: str) -> Table[R]:
        """Define another table with the same columns, such as a dead-letter table.

        Args:
            name: The other table's name.

        Returns:
            A copy of this definition with the new name.

        Raises:
            ValueError: The name is empty or malformed.
        """
        return attrs.evolve(self, name=name)  # type: ignore[misc]  # mypy loses attrs at an overloaded __init__

    @property
    def roles(self) -> Mapping[str, str]:
        """A mapping from each configured role to its column name."""
        roles = {role: column for role in QUEUE_ROLES if (column := getattr(self, role)) is not None}
        return roles if self.tracked is None else roles | {role: role for role in TRACKING_ROLES}

    def check_group(self, group: str | None) -> None:
        """Check that a group is given if, and only if, the table has a group column.

        Args:
            group: A group's name, or None.

        Raises:
            ValueError: The group is missing, empty or not allowed.
        """
        if self.group is None and group is not None:
            raise ValueError(f"group must be None, not {group!r}: table {self.name!r} has no group column")
        if self.group is not None and (not isinstance(group, str) or not group):
            raise ValueError(f"group must be a non-empty string, not {group!r}: table {self.name!r} has a group column")


def time_format(table: Table[Any], column: str) -> TimeFormat | None:
    """Return the time format that `Table(times=…)` gives a column, or None if it gives none."""
    name = table.times if table.times is None or isinstance(table.times, str) else table.times.get(column)
    return None if name is None else parse_format(name)


def keys_take_turns(table: Table[Any]) -> bool:
    """Return whether claims go through a table's keys in turn, because it is ordered or fair."""
    return table.ordered or table.fair


def has_standard_columns(table: Table[Any]) -> bool:
    """Return whether a table has the columns of `Table.standard`, so that the library knows what they can store."""
    options = {"priority": table.priority, "unique_key": table.unique_key, "member_of": table.member_of}
    expected = {**_STANDARD_COLUMNS, **{role: role for role, column in options.items() if column is not None}}
    return table.tracked is not None or (table.roles == expected and table.times is None)


def takes_part_in_sets(table: Table[Any]) -> bool:
    """Return whether a table's rows can be members of job sets, or close them."""
    return table.member_of is not None or table.closing


def roles_in_sets(table: Table[Any]) -> SetRoles:
    """Return what a table's rows can be in job sets."""
    return SetRoles(table.member_of is not None, table.closing)


def defaults_of(table: Table[Any]) -> Mapping[str, Any]:
    """Return the defaults that the library writes to a new row, by column.

    These are `Table.defaults`, and also the id and due time if the database's could be missing, too coarse or wrong.
    A tracked job's row gets a ticket.
    """
    due = table.retry_after
    own_ids = table.id_type != "integer"
    added: dict[str, Any] = {table.id: new_text_id} if own_ids else {}
    if due and due not in table.generated and (own_ids or time_format(table, due)):
        added[due] = NOW
    if table.tracked is not None:
        added["ticket"] = new_ticket_id
    return {**added, **table.defaults}


def generates_ids(table: Table[Any]) -> bool:
    """Return whether a definition says that each id is new. Only then may its table lack a unique index on the id."""
    return table.id in table.generated or callable(table.defaults.get(table.id))


def only_payloads_differ(table: Table[Any]) -> bool:
    """Return whether rows that are inserted with the same options agree in all columns but the payload."""
    return table.payload is not None and not any(map(callable, defaults_of(table).values()))


def check_table(table: object) -> None:
    """Raise `TypeError` unless `table` is a `Table` that can carry messages.

    The value is not shown, because it could be a database URL.
    """
    if not isinstance(table, Table):
        raise TypeError(
            f"table must be a links.sql.Table, not {type(table).__name__}; describe the table and its columns, "
            "for example Table('jobs', id='id', payload='body', locked_until='locked_until')"
        )
    if table.tracked == _NO_JOB:
        raise TypeError(
            f"Table.standard({table.name!r}, tracked=True) can only create tables, because it knows no types of "
            "messages and results; use the TrackedJob itself"
        )


@attrs.frozen
class OutboxTable:
    """The definition of an outbox table: its name, and the name of the column for each role.

    `SqlBroker.create` or the SQL from `Outbox.ddl` creates the table.

    Raises:
        ValueError: A name is empty or malformed, or one column has two roles.

    Attributes:
        table: The table's name, as `"table"` or `"schema.table"`. The library quotes it.
        id: The primary key, an integer generated by the database. It is sent in a message header.
        name: The column for the name that was passed to `Outbox.register`.
        payload: The column for the message body.
        sent_at: When the record was written or last republished, which determines its age. Declare it NOT NULL with the
            current time as its default, using a type that is valid for `Table.retry_after`.
        headers: An optional column for the headers as a JSON object. It also stores which consumers have completed the
            record. Without it, messages with headers are rejected and duplicates are recognized only within a process.
        partition_key: An optional column for the message's key. Without it, messages with a key are rejected.
        processed_at: An optional column for the time when a consumer processed the message. Without it, processed
            records are deleted, so duplicates cannot be recognized.
        times: As for `Table`. Inserts then set `sent_at` themselves, so it needs no default.
        defaults: As for `Table`.
    """

    table: str
    id: str = attrs.field(kw_only=True)
    name: str = attrs.field(kw_only=True)
    payload: str = attrs.field(kw_only=True)
    sent_at: str = attrs.field(kw_only=True)
    headers: str | None = attrs.field(default=None, kw_only=True)
    partition_key: str | None = attrs.field(default=None, kw_only=True)
    processed_at: str | None = attrs.field(default=None, kw_only=True)
    times: str | Mapping[str, str] | None = attrs.field(default=None, kw_only=True, hash=False)
    defaults: Mapping[str, Any] | None = attrs.field(default=None, kw_only=True, hash=False)

    def __attrs_post_init__(self) -> None:
        split_name(self.table)
        _check_roles(self.table, {role: getattr(self, role) for role in _OUTBOX_ROLES}, _REQUIRED_OUTBOX_ROLES)
        _ = self.queue_table  # validates the options

    @property
    def roles(self) -> Mapping[str, str]:
        """A mapping from each configured role to its column name."""
        return {role: column for role in _OUTBOX_ROLES if (column := getattr(self, role)) is not None}

    def to_sqlalchemy(self, metadata: Any) -> Any:
        """Add the table and index of `Outbox.ddl` to a `sqlalchemy.MetaData`, as `Table.to_sqlalchemy` does.

        Args:
            metadata: The metadata that Alembic compares with the database.

        Returns:
            The table, as a `sqlalchemy.Table`.

        Raises:
            TypeError: `metadata` is not a `sqlalchemy.MetaData`.
            ValueError: The metadata has another definition of the table.
        """
        return declare(metadata, {each: [dialect_module(each, "ddl").DDL.outbox_layout(self)] for each in DIALECTS})

    @property
    def queue_table(self) -> Table[bytes]:
        """This table as a `Table` with one group per record name, which the outbox uses to insert records."""
        defaults: dict[str, Any] = {}
        if isinstance(self.times, str) or self.sent_at in (self.times or ()):
            defaults[self.sent_at] = NOW
        return Table(
            self.table,
            id=self.id,
            payload=self.payload,
            group=self.name,
            headers=self.headers,
            partition_key=self.partition_key,
            processed_at=self.processed_at,
            generated=[self.id],
            times=self.times,
            defaults={**defaults, **(self.defaults or {})},
        )


@attrs.frozen
class InboxColumns:
    """The names of an inbox table and its columns. `InboxTable` adds the methods, which need higher layers.

    Attributes:
        name: The table's name.
        consumer: The column for the consumer's name.
        message_id: The column for the message's id.
        processed_at: The column for the time of handling, if there is one.
        times: As for `Table`.
    """

    name: str
    consumer: str = attrs.field(kw_only=True)
    message_id: str = attrs.field(kw_only=True)
    processed_at: str | None = attrs.field(default=None, kw_only=True)
    times: str | Mapping[str, str] | None = attrs.field(default=None, kw_only=True, hash=False)

    def __attrs_post_init__(self) -> None:
        _check_roles(self.name, {**self.key, "processed_at": self.processed_at}, self.key)
        _ = self.queue_table  # validates the name and the options

    @property
    def key(self) -> Mapping[str, str]:
        """A mapping from the two roles that identify a record to their column names."""
        return {"consumer": self.consumer, "message_id": self.message_id}

    @property
    def roles(self) -> Mapping[str, str]:
        """A mapping from each configured role to its column name."""
        if not self.processed_at:
            return self.key
        return {**self.key, "processed_at": self.processed_at}

    @property
    def queue_table(self) -> Table[dict[str, Any]]:
        """This table as a `Table` with one group per consumer, which the library uses to interpret `times`."""
        return Table(
            self.name, id=self.message_id, group=self.consumer, processed_at=self.processed_at, times=self.times
        )
