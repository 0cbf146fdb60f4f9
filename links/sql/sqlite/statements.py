"""SQLite's SQL and time formats.

Every write transaction is IMMEDIATE, so nobody writes between a SELECT and the UPDATE that follows it. RETURNING is not
used: up to SQLite 3.40, it returns integers as floats if the table's first column is REAL.

Times come from this machine's clock, as Unix microseconds. A column's type and `Table.times` decide their format.
"""

import math
import time
from collections.abc import Callable, Iterable
from datetime import UTC, datetime, timedelta
from fnmatch import fnmatchcase
from functools import cache, cached_property
from typing import Any, ClassVar, Final, NoReturn

import attrs

from links.sql.model.key_limit_statements import KeyLimitStatements
from links.sql.model.key_statements import KeyStatements
from links.sql.model.schema import Column, TableSchema, TimeCodec
from links.sql.model.session import Parameters, StatementFailed
from links.sql.model.statements import QueueSpec, Statements, all_of
from links.sql.tables.times import TimeFormat, to_micros, wall_clock
from settlement.tracking import Ending

# ruff: noqa: S608 -- identifiers are quoted, values are bound

LAST: Final = to_micros(datetime.max.replace(tzinfo=UTC))
"""The latest time that is stored, in Unix microseconds: the end of the year 9999."""
_FIRST: Final = to_micros(datetime(1980, 1, 1, tzinfo=UTC))
"""The earliest plausible time, in Unix microseconds: the start of 1980.

A smaller positive number is taken to be in another unit, such as Julian days.
"""
_HOUR: Final = 3_600_000_000
_TEN_YEARS: Final = 3653 * 24 * _HOUR
WITH_CAUSE: Final = "settlement_with_cause"
"""The name under which each session offers `links.sql.model.causes.with_cause` to SQL."""
CLOCKS: Final[dict[str, SqliteTime]] = {}
"""The codec of each time format, by the name of the SQL parameter that gets the current time in that format."""


def now() -> int:
    """Return the current time in Unix microseconds."""
    return time.time_ns() // 1000


def from_now(duration: float) -> int:
    """Return the Unix microseconds of `duration` seconds from now, rounded up and within the years 1970 to 9999."""
    seconds = max(min(duration, 1e12), -1e12)  # `math.ceil` rejects infinity
    micros = now() + math.ceil(seconds * 1e6)
    return max(min(micros, LAST), 0)


class SqliteTime(TimeCodec):
    """Converts times for one storage format of SQLite. The session binds the current time to the parameter in `now`."""

    def __init__(
        self,
        declared: str,
        description: str,
        encode: Callable[[int], Any],
        stored: TimeFormat | None = None,
        *,
        unit: int = 1,
        pattern: str = "dddd-dd-ddTdd:dd:dd.ddddddZ",
    ) -> None:
        self.declared = declared
        self.description = description
        self.encode = encode
        self.stored = stored
        self.unit = unit
        self._pattern = pattern.replace("d", "[0-9]")
        name = f"now_{declared}{stored.name.encode().hex() if stored else ''}"
        self.now = f"%({name})s"
        CLOCKS[name] = self

    def current(self) -> Any:
        """Return the current time as the column stores it."""
        micros = now()
        if self.stored and self.stored.zone and self.stored.shifts:
            set_back = wall_clock(micros + _HOUR, self.stored.zone) - timedelta(hours=1)
            return min(self.encode(micros), set_back.isoformat(" ", "microseconds"))
        return self.encode(micros)

    def not_before(self, micros: int) -> Any:
        """Encode Unix microseconds in the column's format, rounded up to its resolution."""
        return self.encode(min(micros + self.unit - 1, LAST))

    def reached(self, expression: str) -> str:
        """Return a condition that holds if a time is not in the future.

        If an INTEGER column's unit is only assumed, a value that is a future time in seconds or milliseconds also
        counts as future.
        """
        units = (1_000_000, 1000) if self.declared == "INTEGER" and not self.stored else ()
        others = (f"{expression} NOT BETWEEN {self.now} / {unit} + 1 AND {10**16 // unit}" for unit in units)
        return all_of(super().reached(expression), *others)

    def from_now(self, placeholder: str) -> str:
        return placeholder

    def offset(self, duration: float) -> Any:
        micros = from_now(duration)
        return self.not_before(micros) if duration > 0 else self.encode(micros)

    def instant(self, due: datetime) -> Any:
        return self.not_before(max(to_micros(due), _FIRST))

    def malformed(self, expression: str) -> str:
        wrong = f"{expression} NOT GLOB '{self._pattern}'"
        if self.declared != "TEXT":
            wrong = f"({expression} > 0 AND NOT {expression} BETWEEN {self.encode(_FIRST)!r} AND {self.encode(LAST)!r})"
        return f"{expression} IS NOT NULL AND (typeof({expression}) <> '{self.declared.lower()}' OR {wrong})"

    def is_plausible(self, value: Any) -> bool:
        """Return whether the value of a column's default looks like a time in this format.

        A number must be at most 0, or between 1980 and ten years from now.
        """
        if type(value) is not type(self.encode(0)):
            return False
        if isinstance(value, str):
            return fnmatchcase(value, self._pattern)
        return bool(value <= 0 or self.encode(_FIRST) <= value <= self.encode(now() + _TEN_YEARS))


def _iso(micros: int) -> str:
    return wall_clock(micros).strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def _unsupported(_: int) -> NoReturn:
    raise StatementFailed("a time column must be declared REAL, INTEGER or TEXT")


TIMES: Final = {
    "REAL": SqliteTime("REAL", "Unix seconds", lambda micros: micros / 1e6),
    "INTEGER": SqliteTime("INTEGER", "Unix microseconds", int),
    "TEXT": SqliteTime("TEXT", "ISO 8601 in UTC with six decimals, such as 2026-11-29T12:00:00.000000Z", _iso),
}
NOT_A_TIME: Final = SqliteTime("OTHER", "no time", _unsupported)


@cache
def time_codec(affinity: str, stored: TimeFormat) -> SqliteTime | None:
    """Return the codec for a value of `Table.times`, or None if a column with this affinity would convert it."""
    name, unit, zone = stored
    converting = ("TEXT",) if unit else ("INTEGER", "REAL")
    if affinity in converting:
        return None
    if affinity == "REAL":
        return SqliteTime("REAL", f"Unix {name}", lambda micros: micros / unit, stored)
    if unit:
        return SqliteTime("INTEGER", f"Unix {name}", lambda micros: micros // unit, stored, unit=unit)

    def encode(micros: int) -> str:
        if zone:
            return wall_clock(micros, zone).isoformat(" ", "microseconds")
        return wall_clock(micros).isoformat("T", "milliseconds") + "+00:00"

    pattern = f"dddd-dd-dd{' ' if zone else 'T'}dd:dd:dd*"
    return SqliteTime(
        "TEXT", f"text such as {encode(_FIRST)}", encode, stored, unit=1 if zone else 1000, pattern=pattern
    )


def quote(name: str) -> str:
    """Quote an identifier with backticks. In double quotes, the name of a missing column would be read as a string."""
    return "`" + name.replace("`", "``") + "`"


@attrs.frozen(kw_only=True)
class SqliteColumn(Column):
    """A column of a SQLite table.

    Attributes:
        rowid: Whether it is an alias of the rowid, which SQLite numbers automatically.
        time: How it stores times.
    """

    rowid: bool
    time: SqliteTime

    def time_in(self, stored: TimeFormat) -> TimeCodec | None:
        return time_codec(str(self.storage), stored)

    @property
    def as_content(self) -> str:
        """SQL that selects the column as bytes or text.

        A JSON column stores a document that is a number as a number.
        """
        text = f"CASE typeof({self.ref}) WHEN 'blob' THEN {self.ref} ELSE CAST({self.ref} AS TEXT) END"
        return text if self.json else self.ref

    def publishable(self, value: Any) -> Any:
        """Convert a value in the JSON of a delivered row to the JSON that inserts the same value again.

        A column without a type is more likely to hold text than bytes.
        """
        return super().publishable(value) if self.declared else value

    def among(self, name: str) -> str:
        """Return a condition that compares the column with one element of a list. The session runs it for each."""
        return self.equals(name)

    def contains(self, name: str) -> str:
        return f"instr(CAST({self.ref} AS BLOB), %({name})s) > 0"

    def has_text(self, text: str) -> str:
        # LIKE would not do, because some builds of SQLite never match a BLOB with it.
        return f"instr(CAST({self.ref} AS TEXT), '{text}') > 0"

    def unchanged(self, name: str) -> str:
        return f"{self.sql} IS %({name})s"


@attrs.frozen(kw_only=True)
class SqliteSchema(TableSchema[SqliteColumn]):
    """A SQLite table, as the catalog describes it.

    Attributes:
        replaces: Whether one of its constraints has ON CONFLICT REPLACE.
    """

    replaces: bool

    typed: ClassVar[bool] = False
    for_update: ClassVar[str] = ""
    skip_locked: ClassVar[str] = ""

    @property
    def _on_conflict(self) -> str:
        """The clause that overrides a table's ON CONFLICT IGNORE and REPLACE, which would silently lose a row.

        That is impossible if there are triggers, whose statements would inherit the override.
        """
        return "" if self.triggers else " OR ABORT"

    @property
    def write_hazard(self) -> str | None:
        if not (self.triggers and self.replaces):
            return None
        return (
            "the table has triggers and an ON CONFLICT REPLACE constraint, so a write could silently delete another "
            "row; remove ON CONFLICT REPLACE from the constraint"
        )

    def beside_key_range(self, condition: str) -> str:
        """Hide a condition from the planner with a unary plus, so that a query reads a range of the unique column.

        SQLite would prefer any index with an equality, however many rows that matches.
        """
        return f"+({condition})"

    def update(self, assignments: str, condition: str) -> str:
        return f"UPDATE{self._on_conflict} {self.sql} AS j SET {assignments} WHERE {condition}"

    def insert(self, columns: Iterable[str], source: str, *, returning: str | None = None) -> str:
        names = ", ".join(self[name].sql for name in columns)
        return f"INSERT{self._on_conflict} INTO {self.sql} " + (f"({names}) {source}" if names else "DEFAULT VALUES")


class SqliteStatements(Statements[SqliteSchema]):
    """The SQL that leases and advisory locks have in common on SQLite."""

    not_skipped = ""  # rows are filtered in Python, because the number of parameters is limited
    claim_lock = ""

    def custom(self, sql: str, parameters: Parameters) -> tuple[str, Parameters]:
        column = self.schema[self.clock_column.name] if self.clock_column else None
        return sql.replace("%", "%%"), {**parameters, "now": column.time.current() if column else now()}

    def sample_parameters(self) -> dict[str, Any]:
        return dict.fromkeys(super().sample_parameters(), 0)


class _KeyLimitStatements(KeyLimitStatements):
    greatest = "MAX"


class LeaseStatements(SqliteStatements):
    """A queue's SQL for leases on SQLite. The parameters `id`, `token` (the expiry) and `attempt` identify a claim.

    Attributes:
        claim_ready: Select the first `limit` claimable rows of the `key` of a fair table.
        claim_fresh: Like `claim_ready`, for the rows without a lease. The `key` None selects those without a key.
        claim_expired: Like `claim_fresh`, for the rows whose leases have expired.
    """

    checked = (
        "claim",
        "claim_heads",
        "claim_ready",
        "claim_fresh",
        "claim_expired",
        "take",
        "extend",
        "read_leases",
    )

    def __init__(self, spec: QueueSpec, schema: SqliteSchema) -> None:
        super().__init__(spec, schema)
        same_attempt = self.attempt.unchanged("attempt") if self.attempt else None
        self._by_token = all_of(self.id.equals("id"), self.lease.equals("token"), same_attempt)
        until = f"{self.lease.sql} = %(until)s"
        self.claim_heads = ""
        if self.table.ordered:
            keys = self.keys = KeyStatements(self)
            heads = f"FROM {schema.sql} AS j WHERE {self.by_ids} AND {keys.claimable}"
            self.claim_heads = f"SELECT {', '.join(self.selected())} {heads}"
        self.claim_ready = self.claim_fresh = self.claim_expired = ""
        if self.table.fair:
            keys = self.keys = KeyStatements(self)
            select = f"SELECT {', '.join(self.selected())}"
            self.claim_ready = f"{select} {keys.ready_rows('j', '%(key)s')} LIMIT %(limit)s"
            if spec.key_limit is not None:
                self.key_limit = _KeyLimitStatements(self, spec.key_limit, quote, TIMES["REAL"].now)
                has_key = f"{keys.key.ref} IS %(key)s"
                fresh = keys.ready_where("j", has_key, f"{self.lease.ref} IS NULL")
                expired = keys.leased_rows("j", f"{has_key} AND {keys.expired()}")
                self.claim_fresh = f"{select} {fresh} LIMIT %(limit)s"
                self.claim_expired = f"{select} {expired} LIMIT %(limit)s"
        capped = f"SELECT {', '.join(self.selected(is_capped=True))}"
        self.claim = f"{capped} {self.next_rows()}"
        self.claim_one = f"{capped} {self.next_rows(self.id.equals('id'))}"
        self.lock = self.read_leases
        self.take = schema.update(", ".join(filter(None, (until, self.on_lease))), self.by_ids)
        self.extend = schema.update(until, self._by_token)

    @cached_property
    def record_ending(self) -> str:
        """The INSERT that copies one leased row to the history. It binds a token and the fields of an `Ending`."""
        copy = self.to_history(**{name: f"%({name})s" for name in Ending._fields})
        return f"{copy} FROM {self.schema.sql} AS j WHERE {self._by_token}"

    def update(self, assignments: str, written: Column | None = None) -> str:
        return self.schema.update(assignments, self._by_token)

    def headers_with_cause(self, column: Column) -> str:
        return f"{WITH_CAUSE}({column.ref}, %(cause)s, {int(column.binary)})"

    @property
    def delete(self) -> str:
        return f"DELETE FROM {self.schema.sql} WHERE {self._by_token}"


class AdvisoryStatements(SqliteStatements):
    """A queue's SQL for advisory locks on SQLite.

    A key is compared as bytes. In it, a BLOB counts as text, and NULL as empty text.
    """

    checked = ("claim", "read", "take")

    def __init__(self, spec: QueueSpec, schema: SqliteSchema) -> None:
        super().__init__(spec, schema)
        parts = self.key_parts(lambda column: f"COALESCE(CAST({column.ref} AS TEXT), '')")
        key = f"CAST({' || '.join(parts)} AS BLOB)"
        row = f"FROM {schema.sql} AS j WHERE {self.id.equals('id')}"
        self.claim = f"SELECT {self.id.ref}, {key} {self.next_rows()}"
        self.read = f"SELECT {', '.join(self.selected())} {row} AND {self.claimable} AND {key} = %(key)s"
        self.take = schema.update(self.increment, self.id.equals("id")) if self.attempt else ""
        self.read_attempt = f"SELECT {self.stored_attempt} {row}"
