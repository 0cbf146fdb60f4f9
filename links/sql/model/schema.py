"""The model of a table. Each dialect subclasses it to supply the SQL that refers to a table or column."""

import math
from abc import ABC, abstractmethod
from collections.abc import Hashable, Iterable, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, ClassVar, Self

import attrs

from links.sql.model.codec import as_base64
from links.sql.model.session import Failure, StatementFailed
from links.sql.tables.table import Table, time_format
from links.sql.tables.times import TimeFormat, wall_clock


class TimeCodec(ABC):
    """Converts between times and the values of one column. All SQL that involves a time is built from these parts."""

    now: str
    """SQL for the current time, as the column stores it."""
    unit = 1
    """The column's resolution in microseconds."""
    stored: TimeFormat | None = None
    """The format in which the column stores times, if `Table.times` has decided it."""

    @property
    def precise(self) -> bool:
        """Whether the column keeps microseconds, so that no two leases of a row have the same expiry."""
        return self.unit == 1

    @property
    def decimals(self) -> int:
        """The number of decimal places of a second that the column keeps."""
        return 6 - round(math.log10(self.unit))

    @property
    def stamp(self) -> str:
        """SQL for the current time as a value to insert, even in a session that has the application's time zone."""
        return self.now

    def bias(self, duration: float) -> int:
        """Return the microseconds to add so that rounding to the nearest unit rounds a delay up, and all else down."""
        return (self.unit - 1) // 2 if duration > 0 else -(self.unit // 2)

    def reached(self, expression: str) -> str:
        """Return a condition that holds if a time is not in the future."""
        return f"{expression} <= {self.now}"

    @abstractmethod
    def from_now(self, placeholder: str) -> str:
        """Return SQL for a time relative to now. Bind the result of `offset` to the placeholder."""

    @abstractmethod
    def offset(self, duration: float) -> Any:
        """Encode seconds from now, negative for the past, as the parameter of `from_now`.

        A delay is rounded up, and limited to the column's range.
        """

    @abstractmethod
    def instant(self, due: datetime) -> Any:
        """Encode an aware `datetime`, rounded up. Raises `PublishNotAccepted` if the column cannot store it."""

    def exact(self, expression: str) -> str:
        """Return SQL that reads a time so that it compares equal when it is bound again, in any session."""
        return expression

    @property
    def exact_now(self) -> str:
        """SQL that reads the current time in a form that `moment` can convert to a `datetime`."""
        return self.exact(self.now)

    def moment(self, value: Any) -> datetime | None:
        """Convert a time that was read with `exact` to a UTC `datetime`. Returns None if it is NULL or malformed."""
        zone = self.stored.zone if self.stored else None
        unit = self.stored.unit if self.stored else None
        try:
            if isinstance(value, str) and not value.isdigit():
                moment = datetime.fromisoformat(value)
                return moment.replace(tzinfo=moment.tzinfo or zone or UTC).astimezone(UTC)
            # Unless the column has a unit, a float is in seconds and an integer in microseconds.
            if not unit:
                unit = 1_000_000 if isinstance(value, float) else 1
            micros = round(value * unit) if isinstance(value, float) else int(value) * unit
            return wall_clock(micros).replace(tzinfo=UTC)
        except TypeError, ValueError, OverflowError:
            return None

    def malformed(self, expression: str) -> str:
        """Return a condition that holds for a value that is neither NULL nor a time."""
        return "1 = 0"


@attrs.frozen(kw_only=True)
class Column:
    """One column of a table, as the database's catalog describes it.

    Attributes:
        name: As the database spells it.
        sql: The quoted name, with percent signs doubled.
        type: The type's name, for messages.
        declared: The type as CREATE TABLE takes it.
        storage: Equal for two columns if a value can be copied between them unchanged.
        nullable: Whether it accepts NULL.
        default: The default as a SQL expression, or None.
        computed: Whether it is generated from an expression, and so cannot be written.
        filled: Whether it has a default or is numbered automatically.
        textual: Whether it holds text, including JSON.
        binary: Whether it holds bytes.
        integer: Whether it holds integers.
        temporal: Whether its type is accepted for a time role.
        time: How it stores times.
        json: Whether it is declared as JSON without being `textual`.
        labels: The values of an enum type that cannot be compared with any other text.
        length: The most characters that it holds, or bytes if it is `binary`, if a limit is declared.
    """

    name: str
    sql: str
    type: str
    declared: str = ""
    storage: Hashable
    nullable: bool
    default: str | None
    computed: bool
    filled: bool
    textual: bool
    binary: bool
    integer: bool
    temporal: bool
    time: TimeCodec
    json: bool = False
    labels: tuple[str, ...] = ()
    length: int | None = None

    def time_in(self, stored: TimeFormat) -> TimeCodec | None:
        """Return the codec for a value of `Table.times`, or None if that does not apply to this column's type."""
        raise NotImplementedError

    @property
    def required(self) -> bool:
        """Whether an insert must supply a value."""
        return not (self.nullable or self.filled or self.computed)

    @property
    def ref(self) -> str:
        """The column in a SELECT or UPDATE, whose table always has the alias `j`."""
        return f"j.{self.sql}"

    @property
    def as_id(self) -> str:
        """SQL that selects the column as a value that identifies its row when it is bound again."""
        return self.ref

    @property
    def as_content(self) -> str:
        """SQL that selects the column as bytes or text, without parsing JSON."""
        return self.ref

    @property
    def as_name(self) -> str:
        """SQL that selects a text column without the padding of a fixed-width type."""
        return self.ref

    def publishable(self, value: Any) -> Any:
        """Convert a value in the JSON of a delivered row to the JSON that inserts the same value again."""
        return as_base64(value.encode()) if self.binary and isinstance(value, str) else value

    def bound(self, name: str) -> str:
        """Return a placeholder for a value of this column."""
        return f"%({name})s"

    def collated(self, expression: str) -> str:
        """Adapt text from another table's column, so that it compares as this column does."""
        return expression

    def exact(self, name: str) -> str:
        """Return a placeholder for text that `TableSchema.exact_text` has protected from a handler's settings."""
        return f"%({name})s"

    def older_than(self, name: str) -> str:
        """Return a condition that holds for a time before the parameter, which is a result of `TimeCodec.offset`."""
        return f"{self.sql} < (SELECT {self.time.from_now(f'%({name})s')}) AND NOT ({self.time.malformed(self.sql)})"

    def equals(self, name: str) -> str:
        """Return a condition that compares the column with a parameter, as its unique index would."""
        return f"{self.sql} = {self.bound(name)}"

    def among(self, name: str) -> str:
        """Return a condition that holds if the column's value is in a list parameter."""
        return f"{self.sql} IN %({name})s"

    def contains(self, name: str) -> str:
        """Return a condition that holds if a binary column contains the bytes of a parameter."""
        return f"POSITION(%({name})s IN {self.ref}) > 0"

    def is_longer(self, name: str) -> str:
        """Return a condition that holds if the column's content is longer than a parameter, which may be NULL."""
        return f"%({name})s < LENGTH({self.as_content})"

    def has_text(self, text: str) -> str:
        """Return a condition that holds if the column contains a constant text without apostrophes or percent signs.

        The column may hold text, JSON or bytes.
        """
        return f"POSITION('{text}' IN {self.as_content}) > 0"

    def unchanged(self, name: str) -> str:
        """Return a condition that holds if the column's text equals a parameter, or both are NULL."""
        raise NotImplementedError


@attrs.frozen(kw_only=True)
class TableSchema[C: "Column"]:
    """One table, as the database's catalog describes it. Index it by column name.

    Attributes:
        name: As the user spells it.
        sql: The quoted name, with percent signs doubled.
        location: Its database, or an empty string if that is the same as its schema, and its full name in it.
        columns: In the table's order, keyed by `fold(name)`.
        triggers: Whether a trigger or rule can change what is written.
        unique: The columns of each unique key, as keys of `columns`. Expressions and prefixes are left out.
        partitioned: Whether it has partitions, so that each unique key must include their columns.
        first_attempt: What the attempt column holds before the first delivery, 0 or 1.
    """

    name: str
    sql: str
    location: tuple[str, str] = ("", "")
    columns: Mapping[str, C]
    triggers: bool
    unique: Sequence[frozenset[str]] = ()
    partitioned: bool = False
    first_attempt: int = 1

    typed: ClassVar[bool] = True
    """Whether a column accepts only values of its type."""
    for_update: ClassVar[str] = " FOR UPDATE"
    skip_locked: ClassVar[str] = " FOR UPDATE SKIP LOCKED"
    latest: ClassVar[str] = ""
    """A clause that makes a query see the row that an insert has just collided with, at any isolation level."""

    @staticmethod
    def exact_text(text: str) -> str | bytes:
        """Encode text for `Column.exact`, so that it stays unchanged whatever a handler's session is set to."""
        return text

    @staticmethod
    def fold(name: str) -> str:
        """Normalize a column name as the database does when it compares names."""
        return name.lower()

    def __getitem__(self, name: str) -> C:
        try:
            return self.columns[self.fold(name)]
        except KeyError:
            message = f"there is no column {name!r}; {self.listing}"
            raise StatementFailed(message, Failure.SCHEMA_CHANGED | Failure.BAD_ROW) from None

    def __contains__(self, name: str) -> bool:
        return self.fold(name) in self.columns

    def with_times(self, table: Table[Any]) -> Self:
        """Return a copy of the schema whose time columns use the formats that `Table.times` states."""
        columns = dict(self.columns)
        names = self.names if isinstance(table.times, str) else table.times
        for name in names or ():
            stored = time_format(table, name) if name in self else None
            if not stored:
                continue
            if codec := self[name].time_in(stored):
                columns[self.fold(name)] = attrs.evolve(self[name], time=codec, temporal=True)
        return attrs.evolve(self, columns=columns)

    def get(self, name: str | None) -> C | None:
        """Return the column with this name, or None if the name is None, as for a role that the table lacks."""
        return None if name is None else self[name]

    @property
    def names(self) -> list[str]:
        """The names of all columns."""
        return [column.name for column in self.columns.values()]

    @property
    def listing(self) -> str:
        """The names of all columns, for a message."""
        return f"existing columns: {', '.join(self.names)}"

    @property
    def writable(self) -> list[C]:
        """The columns that an insert can set."""
        return [column for column in self.columns.values() if not column.computed]

    @property
    def suppresses_writes(self) -> bool:
        """Whether a write to an existing row can succeed without affecting it."""
        return self.triggers

    @property
    def rows_may_wait(self) -> bool:
        """Whether changing a row can wait for a lock that SKIP LOCKED does not see, as in a trigger."""
        return self.triggers

    @property
    def has_side_effects(self) -> bool:
        """Whether changing or deleting a row can wait for other rows, as through a trigger or a foreign key."""
        return self.rows_may_wait

    @property
    def write_hazard(self) -> str | None:
        """Why writing to this table could destroy other rows, if it could."""
        return None

    @property
    def online_index(self) -> str:
        """The option with which CREATE INDEX does not block writes to this table, if it needs one."""
        return ""

    def place(self, group: str | None, *, anywhere: bool) -> str:
        """Return the text that tells a dead letter which table and group it came from: its `FailureRecord.place`.

        With `anywhere`, the dead letter may leave this database, so the text names the database too.
        """
        database, name = self.location
        prefix = f"{database}:" if anywhere and database else ""
        suffix = "" if group is None else f"/{group}"
        return prefix + name + suffix

    def fills(self, name: str) -> bool:
        """Return whether anything may give this column a value when an insert omits it."""
        return self[name].filled or self[name].computed or self.triggers

    def by_key(self, key: str) -> str:
        """Name the table, as `j`, for a statement that looks up its rows by a unique column."""
        return f"{self.sql} AS j"

    def by_index(self, column: str, alias: str) -> str:
        """Name the table for a query that looks up rows by a column that is first in one of its indexes."""
        return f"{self.sql} AS {alias}"

    def beside_key_range(self, condition: str) -> str:
        """Adapt a condition for a query that is to read a range of a unique column, and no other index."""
        return condition

    def exists(self, column: str) -> str:
        """Return a query for the rows in which a column equals the parameter `id`."""
        return f"SELECT 1 FROM {self.sql} WHERE {self[column].equals('id')}"  # noqa: S608 -- built from quoted names

    def update(self, assignments: str, condition: str) -> str:
        """Return an UPDATE."""
        return f"UPDATE {self.sql} AS j SET {assignments} WHERE {condition}"  # noqa: S608 -- built from quoted names

    def update_by_key(self, assignments: str, key: str) -> str:
        """Return an UPDATE of the rows whose unique column `key` is in the list `ids`."""
        return self.update(assignments, self[key].among("ids"))

    def delete(self, key: str, *conditions: str) -> str:
        """Return a DELETE of the rows whose unique column `key` is in the list `ids`."""
        return f"DELETE FROM {self.sql} WHERE " + " AND ".join((self[key].among("ids"), *conditions))  # noqa: S608 -- built from quoted names

    def delete_some(self, key: Sequence[str], condition: str, limit: int) -> str:
        """Return a DELETE of at most `limit` rows that are not locked. The columns `key` are unique together."""
        names = ", ".join(self[name].sql for name in key)
        chosen = f"SELECT {names} FROM {self.sql} WHERE {condition} LIMIT {limit}{self.skip_locked}"  # noqa: S608 -- built from quoted names
        return f"DELETE FROM {self.sql} WHERE ({names}) IN ({chosen})"  # noqa: S608 -- built from quoted names

    def unless_duplicate(self, key: Sequence[str]) -> str:
        """Return a clause for an INSERT whose duplicate `key` would otherwise abort the transaction."""
        return ""

    def insert(self, columns: Iterable[str], source: str, *, returning: str | None = None) -> str:
        """Return an INSERT of a VALUES list or a SELECT. `returning` names a column for `Catalog.inserted_id`."""
        return f"INSERT INTO {self.sql} ({', '.join(self[name].sql for name in columns)}) {source}"


@attrs.frozen
class ForeignKey:
    """A foreign key that refers to a queue table.

    Attributes:
        table: The referring table, which may be the queue table itself.
        on_delete: CASCADE, SET NULL, SET DEFAULT, RESTRICT or NO ACTION; "unknown" counts as destructive.
        enforced: Whether the database applies the key on the library's connections; True by default.
    """

    table: str
    on_delete: str
    enforced: bool = True

    @property
    def restricts(self) -> bool:
        """Whether the key forbids deleting a referenced row, instead of changing the referring rows."""
        return self.on_delete in {"RESTRICT", "NO ACTION"}
