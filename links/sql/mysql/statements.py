"""The SQL of MySQL and MariaDB.

The library's sessions use UTC, so UTC_TIMESTAMP(6) is right for both DATETIME and TIMESTAMP columns. A claim names its
index: if the optimizer chose to sort instead, the claim would lock every row that is due.

InnoDB locks an index entry before its row, and SKIP LOCKED keeps the lock on the entry of a row that it skips. The
row's holder then waits for that entry when it writes. So all statements of a strategy lock through the same index:
leases through the id's, and row locks through the claim's.
"""

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from functools import cached_property
from typing import Any, ClassVar, Final, NamedTuple

import attrs

from links.errors import PublishNotAccepted
from links.sql.consuming.custom import CUSTOM_PARAMETERS, to_pyformat
from links.sql.model.ddl import IndexSpec, lease_index
from links.sql.model.key_limit_statements import KeyLimitStatements, listed_name
from links.sql.model.schema import Column, TableSchema, TimeCodec
from links.sql.model.session import Parameters, Query
from links.sql.model.statements import QueueSpec, Statements, all_of
from links.sql.mysql.ddl import DDL
from links.sql.mysql.keys import MysqlKeys
from links.sql.tables.table import keys_take_turns
from links.sql.tables.times import TimeFormat, to_micros
from settlement.sql import SettlementAction, cause_of
from settlement.tracking import Ending

# ruff: noqa: S608 -- identifiers are quoted, values are bound

NOW: Final = "UTC_TIMESTAMP(6)"
FIRST_TIMESTAMP: Final = datetime(1970, 1, 1, 0, 0, 1)  # noqa: DTZ001 -- as stored
_LAST_TIMESTAMP: Final = datetime(2038, 1, 19, 3, 14, 7)  # noqa: DTZ001 -- as stored
_YEAR: Final = 365 * 86_400.0
_MAX_OFFSET: Final = 1e11
"""The furthest that a computed time lies from now, in seconds: about 3,000 years."""
_CUSTOM: Final = {name: f"%({name})s" for name in CUSTOM_PARAMETERS}
_TOKENS: Final = re.compile(
    r"""'(?:[^'\\]|\\.|'')*' | "(?:[^"\\]|\\.|"")*" | `[^`]*` | --\s[^\n]* | \#[^\n]* | /\*.*?\*/
    | :(?P<name>[A-Za-z_]\w*)""",
    re.VERBOSE | re.DOTALL,
)
"""Matches parameters, and the strings, quoted names and comments in which a colon does not start one."""


class MysqlTime(TimeCodec):
    """Converts times for a DATETIME column, by default in UTC, or a TIMESTAMP column. `subject` names it in errors."""

    def __init__(
        self, subject: str, decimals: int = 6, *, timestamp: bool = False, stored: TimeFormat | None = None
    ) -> None:
        self._subject = subject
        self._timestamp = timestamp
        self.stored = stored
        self.unit = 10 ** (6 - decimals)
        self._zone = stored.zone if stored and stored.zone else UTC
        self.now = self.convert(NOW)
        if stored and stored.shifts:  # a time in a repeated hour counts as its second occurrence
            self.now = f"LEAST({self.now}, {self.convert(f'{NOW} + INTERVAL 1 HOUR')} - INTERVAL 1 HOUR)"

    @property
    def stamp(self) -> str:
        return "NOW(6)" if self._timestamp else self.now

    def convert(self, utc: str) -> str:
        """Convert an expression to the column's zone. The result is NULL if the server does not know the zone."""
        return f"CONVERT_TZ({utc}, '+00:00', '{self.stored.name}')" if self.stored and self._zone != UTC else utc

    def from_now(self, placeholder: str) -> str:
        when = f"{NOW} + INTERVAL {placeholder} MICROSECOND"
        if self._zone != UTC:  # NULL would make the row due at once
            return f"COALESCE({self.convert(when)}, 'unknown time zone')"
        return f"LEAST({when}, TIMESTAMP'{_LAST_TIMESTAMP}')" if self._timestamp else when

    def offset(self, duration: float) -> int:
        if math.copysign(1, duration) < 0:
            years_back = 50 if self._timestamp else 1000  # a TIMESTAMP begins in 1970, and a DATETIME in 1000
            return math.floor(max(duration, -years_back * _YEAR) * 1_000_000)
        return math.ceil(min(duration, _MAX_OFFSET) * 1_000_000) + self.bias(duration)

    def instant(self, due: datetime) -> datetime:
        stored: datetime | None
        try:
            stored = due.astimezone(self._zone).replace(tzinfo=None)
            stored += timedelta(microseconds=-stored.microsecond % self.unit)
        except OverflowError:
            stored = datetime.min if due.year == 1 else None  # noqa: DTZ901 -- as stored
        if stored is None or (self._timestamp and stored > _LAST_TIMESTAMP):
            raise PublishNotAccepted(f"{self._subject} cannot store a time as late as {due}")
        return max(stored, FIRST_TIMESTAMP) if self._timestamp else stored

    def exact(self, expression: str) -> str:
        rounded = expression if self.precise else f"CAST({expression} AS DATETIME({self.decimals}))"
        return f"CAST({rounded} AS CHAR)"

    @property
    def exact_now(self) -> str:
        return f"CAST({self.now} AS CHAR)"  # rounding could give a future time


class MysqlUnixTime(TimeCodec):
    """Converts times for an integer column that holds Unix times up to `largest`."""

    _MICROS = f"TIMESTAMPDIFF(MICROSECOND, '1970-01-01', {NOW})"

    def __init__(self, stored: TimeFormat, largest: int = 2**63 - 1) -> None:
        self.stored = stored
        self.unit = stored.unit
        self._largest = largest
        self.now = f"({self._MICROS} DIV {self.unit})"

    def from_now(self, placeholder: str) -> str:
        return f"LEAST(({self._MICROS} + {placeholder} + {self.unit // 2}) DIV {self.unit}, {self._largest})"

    def offset(self, duration: float) -> int:
        return math.ceil(max(min(duration, _MAX_OFFSET), -_MAX_OFFSET) * 1_000_000) + self.bias(duration)

    def instant(self, due: datetime) -> int:
        return max(to_micros(due, self.unit) // self.unit, 0)


@attrs.frozen(kw_only=True)
class MysqlColumn(Column):
    """A column of a MySQL or MariaDB table.

    Attributes:
        base_type: Its type without length or sign.
        on_update: Whether it has ON UPDATE CURRENT_TIMESTAMP.
        folds: Whether its collation treats different spellings as equal.
    """

    base_type: str
    on_update: bool
    folds: bool

    def time_in(self, stored: TimeFormat) -> TimeCodec | None:
        if stored.unit and self.base_type == "bigint":
            return MysqlUnixTime(stored)
        if stored.name == "seconds" and self.base_type == "int":
            bits = 32 if "unsigned" in self.type else 31
            return MysqlUnixTime(stored, 2**bits - 1)
        if stored.zone and self.base_type == "datetime":
            return MysqlTime(f"column {self.name!r}", self.time.decimals, stored=stored)
        return None

    @property
    def collation(self) -> str:
        """The name of its collation, or an empty string if it has none."""
        return self.declared.partition(" COLLATE ")[2]

    @property
    def ignores_trailing_spaces(self) -> bool:
        """Whether texts are equal in this column if they differ only in trailing spaces."""
        return bool(self.collation) and not re.search("_0900_|_nopad_", self.collation)

    def collated(self, expression: str) -> str:
        if not self.collation:
            return expression
        return f"CONVERT({expression} USING {self.collation.partition('_')[0]}) COLLATE {self.collation}"

    def exact(self, name: str) -> str:
        return f"%({name})s" if self.binary else f"_utf8mb4 %({name})s"

    def unchanged(self, name: str) -> str:
        return f"CAST({self.sql} AS CHAR) <=> %({name})s"


def _forced(index: str | None) -> str:
    return f" FORCE INDEX ({DDL.quote(index).replace('%', '%%')})" if index else ""


class Index(NamedTuple):
    """A visible B-tree index.

    Attributes:
        name: Its name.
        unique: Whether it is unique.
        columns: In lower case, up to the first that is descending, a prefix or an expression.
        complete: Whether `columns` has all of them.
    """

    name: str
    unique: bool
    columns: tuple[str, ...]
    complete: bool


@attrs.frozen(kw_only=True)
class MysqlSchema(TableSchema[MysqlColumn]):
    """A MySQL or MariaDB table, as the catalog describes it.

    Attributes:
        indexes: Its visible B-tree indexes.
        engine: Its storage engine.
        merges: Whether the optimizer reads a subquery in FROM row by row, as it does by default, instead of copying it.
    """

    indexes: Sequence[Index]
    engine: str
    merges: bool = True

    latest: ClassVar[str] = " LOCK IN SHARE MODE"

    @staticmethod
    def exact_text(text: str) -> bytes:
        """Encode text as bytes, which are sent in hexadecimal. NO_BACKSLASH_ESCAPES would garble escaped text."""
        return text.encode()

    def narrowest_key(self, column: str) -> int | None:
        """Return the number of columns of the smallest unique key that includes `column`, or None."""
        keys = (index.columns for index in self.indexes if index.unique and index.complete)
        return min((len(key) for key in keys if column.lower() in key), default=None)

    @property
    def suppresses_writes(self) -> bool:
        """Whether a write can be skipped silently. Never on MySQL, where a trigger can only change or reject it."""
        return False

    @property
    def rows_may_wait(self) -> bool:
        """Whether changing a row can wait despite SKIP LOCKED, because of a trigger or a second unique index.

        An insert that meets a duplicate keeps that entry of the unique index locked, but not its row.
        """
        return self.triggers or sum(index.unique for index in self.indexes) > 1

    def by_key(self, key: str) -> str:
        """Name the table, as `j`, with a hint that forces the unique index of the column `key`.

        The optimizer would rather scan a small table, and wait for every locked or uncommitted row on the way.
        """
        names = [index.name for index in self.indexes if index.unique and index.columns == (key.lower(),)]
        return f"{self.sql} AS j{_forced(names[0] if names else None)}"

    def by_index(self, column: str, alias: str) -> str:
        """Name the table with a hint that forces the index. If most rows match, the optimizer would read them all."""
        names = [index.name for index in self.indexes if index.columns[:1] == (column.lower(),)]
        return f"{self.sql} AS {alias}{_forced(names[0] if names else None)}"

    def update_by_key(self, assignments: str, key: str) -> str:
        return f"UPDATE {self.by_key(key)} SET {assignments} WHERE {self[key].among('ids')}"

    def delete_some(self, key: Sequence[str], condition: str, limit: int) -> str:
        names = [self[name].sql for name in key]
        index = next(each.name for each in self.indexes if each.unique and {*each.columns} == {*map(self.fold, key)})
        chosen = f"SELECT {', '.join(names)} FROM {self.sql} WHERE {condition} LIMIT {limit}{self.skip_locked}"
        table = f"{self.sql} AS j{_forced(index)}"  # see `by_key`
        return f"DELETE j FROM ({chosen}) AS g STRAIGHT_JOIN {table} ON {all_of(*(f'j.{n} = g.{n}' for n in names))}"

    def delete(self, key: str, *conditions: str) -> str:
        # Only the multi-table syntax takes an index hint, and it is ignored if an index has all the columns mentioned.
        indexed = {name for index in self.indexes for name in index.columns}
        others = [column for name, column in self.columns.items() if name not in indexed]
        small = min(others, key=lambda column: column.textual or column.binary, default=self[key]).ref
        where = all_of(self[key].among("ids"), f"({small} IS NULL OR {small} IS NOT NULL)", *conditions)
        return f"DELETE j FROM {self.by_key(key)} WHERE {where}"


def sorted_by(index: Index, indexes: Sequence[Index]) -> Sequence[str]:
    """Return the columns that order one of a table's indexes. InnoDB appends those of the primary key."""
    primary = next((each.columns for each in indexes if each.name == "PRIMARY"), ())
    return [*dict.fromkeys((*index.columns, *primary))] if index.complete else index.columns


def choose_index(indexes: Sequence[Index], constant: Sequence[str], order: Sequence[str]) -> tuple[str | None, int]:
    """Find an index that yields rows in `order` if the `constant` columns each have one value.

    Returns its name, and how many of the constant columns it starts with.
    """
    fixed = {name.lower() for name in constant}
    wanted = [name.lower() for name in order]
    usable: dict[str, int] = {}
    for index in indexes:
        columns = sorted_by(index, indexes)
        if [name for name in columns if name not in fixed][: len(wanted)] == wanted:
            usable[index.name] = columns.index(wanted[0])
    best = max(usable, key=lambda name: (usable[name], name == "PRIMARY"), default=None)
    return best, usable[best] if best else 0


class MysqlStatements(Statements[MysqlSchema]):
    """A queue's SQL for the row lock strategy on MySQL, and the base class for the other strategies."""

    checked: Sequence[str] = ("lock_next", "relock", "verify_claim")

    def __init__(self, spec: QueueSpec, schema: MysqlSchema) -> None:
        super().__init__(spec, schema)
        self.not_skipped = f"({self.id.among('skip')}) IS NOT TRUE"  # an empty list is written as (NULL)
        self.next_attempt = f"CAST({self.next_attempt} AS SIGNED)"  # for an UNSIGNED column it would be a DECIMAL
        constant = [name for name in (self.table.group, self.table.processed_at, self.table.dead_at) if name]
        keyless = [self.table.roles["partition_key"]] if keys_take_turns(self.table) else []
        index, leading = choose_index(schema.indexes, [*constant, *keyless], self.order)
        self.index_hint = _forced(index)
        self._has_own_index = index not in (None, "PRIMARY")
        needed = len(constant)
        if self.dead_at:  # dead letters are few, so the index need not exclude them
            needed -= 1
        self.index_is_selective = leading >= needed

    @cached_property
    def relock(self) -> str:
        """The query that locks the rows `ids` that are still claimable, and selects each id with its next attempt.

        It also locks each row's entry in the claim's index if that is free, or the next claim to pass it would.
        """
        schema = self.schema
        entry = None
        if self._has_own_index:
            same = all_of(self.unfinished, *(f"k.{schema[name].sql} <=> {schema[name].ref}" for name in self.order))
            entry = f"(SELECT COUNT(*) FROM {schema.sql} AS k{self.index_hint} WHERE {same}{self.claim_lock}) >= 0"
        source = f"FROM {schema.by_key(self.table.id)} WHERE {all_of(self.by_ids, self.claimable, entry)}"
        return f"SELECT {self.id.as_id}, {self.next_attempt} {source}{self.claim_lock}"

    def _set_each(self, column: Column, ids: list[Any], values: list[Any]) -> list[Query]:
        value, parameters = self._by_row("value", ids, values)
        return [(self.update(f"{column.sql} = {value}"), parameters)]

    def _by_row(self, name: str, ids: list[Any], values: list[Any]) -> tuple[str, dict[str, Any]]:
        """Return an expression that has a value of its own for each row, and its parameters, including `ids`."""
        cases = " ".join(f"WHEN %(id{index})s THEN %({name}{index})s" for index in range(len(ids)))
        parameters = {f"id{index}": each for index, each in enumerate(ids)} | {"ids": ids}
        parameters |= {f"{name}{index}": each for index, each in enumerate(values)}
        return f"CASE {self.id.sql} {cases} END", parameters

    def _in_ranges(self, ranges: Sequence[str], where: str, lock: str) -> str:
        """Return clauses that read the first rows in several ranges of priorities, with one index scan."""
        return self._first(f"({' OR '.join(ranges)}) AND {where}", lock)

    def literal(self, text: str) -> str:
        return super().literal(text.replace("\\", "\\\\"))

    def custom(self, sql: str, parameters: Parameters) -> tuple[str, Parameters]:
        known = {name: placeholder for name, placeholder in _CUSTOM.items() if name in parameters}
        known["now"] = self.clock_column.time.now if self.clock_column else NOW
        return to_pyformat(sql, known, _TOKENS), parameters


def _in_database(table: str) -> str:
    """Return the arguments for CONCAT that put the session's database before a table's name, which is given as SQL."""
    return f"CONVERT(DATABASE() USING utf8mb4), '.', {table}"


def _lock_name(table: str, key: str) -> str:
    """Return SQL for the name of the lock on a key in a table, given SQL for both."""
    weights = f"COALESCE(HEX(WEIGHT_STRING(RTRIM({key}))), 'no key')"
    whole = f"CONCAT({table}, ':', COALESCE(%(group)s, ''), ':', {weights})"
    return f"CONCAT('trio-settlement.', LEFT(SHA2({whole}, 256), 40))"


class _KeyLimitStatements(KeyLimitStatements):
    on_conflict = "ON DUPLICATE KEY UPDATE"

    def stored_key(self, key: Any) -> Any:
        # A claim takes the rows of all the spellings that the queue's table has for equal, so they share their times.
        if isinstance(key, str) and self._queue.keys.key.ignores_trailing_spaces:
            key = key.rstrip(" ")
        return super().stored_key(key)


class LeaseStatements(MysqlStatements):
    """A queue's SQL for leases on MySQL.

    There is no UPDATE … SKIP LOCKED, so rows are first locked and read, and then written by id.

    Attributes:
        expiry: Select the end of a lease of `lease` microseconds.
        claim: Lock the next rows, and select the expiry and `selected`.
        claim_one: Like `claim`, for the row `id`.
        take: Lease rows until `until`, and count their attempts.
        lock: Lock the rows `ids`, and select their tokens.
        lock_to_extend: Like `lock`, also selecting the expiry.
        extend: Lease rows until `until`.
        guard_keys: Take named locks for the keys of up to `limit` of the rows `ids`, and select those. Names are shared
            between versions.
        guard_key: Take the named locks of the `key` of a fair table, in each table that shares its limit. Selects 0 if
            another session has one, and nothing if the key has no rows.
        claim_ready: Like `claim`, for the rows of the `key` of a fair table. None selects those without a key.
        claim_fresh: Like `claim_ready`, for the rows without a lease.
        claim_expired: Like `claim_ready`, for the rows whose leases have expired.
    """

    checked = (
        "claim",
        "take",
        "lock",
        "lock_to_extend",
        "extend",
        "read_leases",
        "guard_keys",
        "claim_heads",
        "guard_key",
        "claim_ready",
        "claim_fresh",
        "claim_expired",
    )

    def __init__(self, spec: QueueSpec, schema: MysqlSchema) -> None:
        super().__init__(spec, schema)
        expiry = self.lease.time.exact(self.lease.time.from_now("%(lease)s"))
        until = f"{self.lease.sql} = %(until)s"
        self.expiry = f"SELECT {expiry}"

        self.guard_keys = self.claim_heads = ""
        if self.table.ordered:
            self.keys = self._keys = MysqlKeys(self, self._hint)
            name = self._key_lock_name
            rows = f"FROM {schema.by_key(self.table.id)} WHERE {self.by_ids}"
            won = f"CASE WHEN {self.claimable} THEN GET_LOCK({name}, 0) END"
            self.guard_keys = f"SELECT {self.id.as_id} {rows} AND {won} LIMIT %(limit)s"
            self._guarded = all_of(self.claimable, self.not_skipped, f"IS_USED_LOCK({name}) = CONNECTION_ID()")
            self.claim_heads = self.claim_heads_of(["key"])

        select = f"SELECT {expiry}, {', '.join(self.selected())}"
        self.guard_key = self.claim_ready = self.claim_fresh = self.claim_expired = ""
        if self.table.fair:
            keys = self.keys = self._keys = MysqlKeys(self, self._hint)
            by_turn = self._hint(keys.index)
            has_key = f"{keys.key.sql} <=> %(key)s"
            ready = all_of(has_key, self.claimable, self.not_skipped)
            self.claim_ready = f"{select} {self._first_in(by_turn, ready, self.claim_lock)}"
            if spec.key_limit is not None:
                self.key_limit = _KeyLimitStatements(self, spec.key_limit, DDL.quote, DDL.unix_time)
                # Validation runs this with a limit of 0. It would never release the lock.
                any_row = f"FROM {schema.sql} AS j{by_turn} WHERE {has_key} LIMIT %(limit)s"
                self.guard_key = f"SELECT {self._lock_key_in_all_tables()} {any_row}"
                fresh = f"{ready} AND {self.lease.sql} IS NULL"
                expired = f"{ready} AND {self.lease.sql} IS NOT NULL"
                by_lease = self._hint(lease_index(self.table.roles))
                self.claim_fresh = f"{select} {self._first_in(by_turn, fresh, self.claim_lock)}"
                self.claim_expired = f"{select} {self._first_in(by_lease, expired, self.claim_lock)}"

        capped = f"SELECT {expiry}, {', '.join(self.selected(is_capped=True))}"
        self.claim = f"{capped} {self.next_rows(lock=self.claim_lock)}"
        self.claim_one = f"{capped} {self.next_rows(self.id.equals('id'), lock=self.claim_lock)}"
        self.take = self.update(", ".join(filter(None, (until, self.on_lease))))
        self.extend = self.update(until)
        locked = f"FROM {schema.by_key(self.table.id)} WHERE {self.by_ids}{self.claim_lock}"
        self.lock = f"SELECT {self.token} {locked}"
        self.lock_to_extend = f"SELECT {self.token}, {expiry} {locked}"

    def _record_endings(self, endings: Mapping[Any, Ending]) -> tuple[str, dict[str, Any]]:
        """Copy locked rows to the history. The order of the join keeps it from locking any other row."""
        names = ("id", *Ending._fields)
        parameters: dict[str, Any] = {}
        rows: list[str] = []
        for number, (row_id, ending) in enumerate(endings.items()):
            parameters.update(zip([f"{name}{number}" for name in names], (row_id, *ending), strict=True))
            rows.append(", ".join(f"%({name}{number})s AS {name}" for name in names))
        given = f"(SELECT {' UNION ALL SELECT '.join(rows)}) AS e"
        copy = self.to_history(**{name: f"e.{name}" for name in Ending._fields})
        return (
            f"{copy} FROM {given} STRAIGHT_JOIN {self.schema.by_key(self.table.id)} ON {self.id.ref} = e.id",
            parameters,
        )

    @property
    def _key_lock_name(self) -> str:
        """SQL for the name of the lock on the key of row `j`.

        All library versions must use the same name, which has at most 64 characters. Keys that are equal under the
        column's collation have the same weights, but for trailing spaces. The rows without a key share one lock.
        """
        return _lock_name(_in_database(self.literal(self.table.name)), self._keys.key.ref)

    def _lock_key_in_all_tables(self) -> str:
        """Return a condition that takes the locks on the key of row `j`, in each table that shares the limit.

        All claims try them in one order, so that two claims do not each get a part of them. Other jobs do not know how
        this one spells its table's name, so they use its listed name. That usually gives `_key_lock_name` again.
        """
        names: list[str] = []
        for queue in sorted([self, *self.key_limit.others], key=listed_name):
            listed = listed_name(queue)
            table = self.literal(listed) if "." in listed else _in_database(self.literal(listed))
            names.append(_lock_name(table, queue.keys.key.collated(self._keys.key.ref)))
        return " AND ".join(f"GET_LOCK({name}, 0)" for name in (*names, self._key_lock_name))

    def headers_with_cause(self, column: Column) -> str:
        stored = column.ref
        text = f"COALESCE(CONVERT({stored} USING utf8mb4), '') COLLATE utf8mb4_bin"  # other collations ignore case
        is_empty = f"{text} REGEXP %(no_headers)s"
        is_object = f"IF(JSON_VALID({stored}), JSON_TYPE({stored}), '') = 'OBJECT'"
        if column.type == "json":  # only on MySQL; MariaDB's JSON is text
            merged = f"JSON_MERGE_PATCH(COALESCE({stored}, JSON_OBJECT()), CONCAT('{{', %(cause)s, '}}'))"
            return f"COALESCE(CASE WHEN {is_object} OR {is_empty} THEN {merged} END, {stored})"
        without_end = f"REGEXP_REPLACE({text}, %(end_of_headers)s, ', ')"
        start = f"CASE WHEN {is_empty} THEN '{{' WHEN {is_object} THEN {without_end} END"
        return f"COALESCE(CONCAT({start}, %(cause)s, '}}'), {stored})"

    def settlements(self, actions: Iterable[tuple[Any, SettlementAction]]) -> list[tuple[str, dict[str, Any]]]:
        """Return the statements that apply settlement actions, given pairs of a row's id and its action.

        Retries share a statement although their causes, which include a time, are all different.
        """
        others: list[tuple[Any, SettlementAction]] = []
        retries: dict[str, dict[Any, dict[str, Any]]] = {}
        for row_id, action in actions:
            if cause_of(action) is None:
                others.append((row_id, action))
            else:
                sql, parameters = self.settlement(action)
                retries.setdefault(sql, {})[row_id] = parameters
        return super().settlements(others) + [self._shared_retry(sql, rows) for sql, rows in retries.items()]

    def _shared_retry(self, sql: str, rows: dict[Any, dict[str, Any]]) -> tuple[str, dict[str, Any]]:
        """Make the statement of a retry serve several rows, given the parameters of each by its id."""
        parameters = {**next(iter(rows.values()))}
        for name in parameters.keys() & {"delay", "cause"}:
            expression, bound = self._by_row(name, [*rows], [each[name] for each in rows.values()])
            # With the space, this cannot match in a quoted name, whose percent signs are doubled.
            sql = sql.replace(f" %({name})s", f" {expression}")
            parameters |= bound
        return sql, parameters

    def _hint(self, index: IndexSpec) -> str:
        indexes = self.schema.indexes
        return _forced(next((each.name for each in indexes if index.is_served_by(sorted_by(each, indexes))), None))

    def claim_heads_of(self, keys: Sequence[str]) -> str:
        """Return a query that locks and reads the next row of each key whose named lock this session holds.

        `keys` has the names of the parameters that hold the keys. The columns are those of `claim`.
        """
        heads = " UNION ALL ".join(f"SELECT {self._keys.head(f'%({name})s')} AS found_0" for name in keys)
        rows = f"({heads}) AS found STRAIGHT_JOIN {self.schema.by_key(self.table.id)} ON {self.id.ref} = found.found_0"
        return f"{self.expiry}, {', '.join(self.selected())} FROM {rows} WHERE {self._guarded}{self.claim_lock}"

    def _found(self, hint: str, where: str, names: Sequence[str]) -> str:
        """Return a FROM clause that finds rows in a subquery, to which no locking clause applies, and joins them by id.

        The subquery's columns, of which the id is the last, are numbered from `found.found_0`.
        """
        schema = self.schema
        columns = ", ".join(f"{schema[name].ref} AS found_{number}" for number, name in enumerate(names))
        return (
            f"FROM (SELECT {columns} FROM {schema.sql} AS j{hint} WHERE {where}) AS found "
            f"STRAIGHT_JOIN {schema.by_key(self.table.id)} ON {self.id.ref} = found.found_{len(names) - 1}"
        )

    def _first(self, where: str, lock: str = "") -> str:
        if not self._has_own_index:
            return super()._first(where, lock)
        return self._first_in(self.index_hint, where, lock)

    def _first_in(self, hint: str, where: str, lock: str) -> str:
        """Return clauses that find the next rows in an index without locking, then lock those still claimable by id."""
        if not (lock and hint and self.schema.merges):
            return f"FROM {self.schema.sql} AS j{hint} WHERE {where} {self.order_by} LIMIT %(limit)s{lock}"
        source = self._found(hint, where, self.order)
        order = ", ".join(f"found.found_{number}" for number in range(len(self.order)))
        return f"{source} WHERE {self.claimable} ORDER BY {order} LIMIT %(limit)s{lock}"


class AdvisoryStatements(MysqlStatements):
    """The statements for named locks (https://dev.mysql.com/doc/refman/en/locking-functions.html).

    A lock's name, which is shared between versions, is the database and the key. If that is longer than 64 characters
    or has a four-byte character, its SHA-256 is used instead.

    Attributes:
        unlocked: Select the id, lock name and attempt of the next rows whose locks are free.
        take: Count the attempt of the row `id`, if `@won` is set and the row still has the lock name `key`, in hex.
        read: Select `selected` under the same conditions.
    """

    checked = ("unlocked", "take", "read")

    def __init__(self, spec: QueueSpec, schema: MysqlSchema) -> None:
        super().__init__(spec, schema)
        name = f"CONCAT(LOWER(DATABASE()), '.', {', '.join(self.key_parts(self._as_text))})"
        wide = f"LENGTH(CONVERT({name} USING utf16)) > 2 * CHAR_LENGTH({name})"
        name = f"IF(CHAR_LENGTH({name}) > 64 OR {wide}, SHA2({name}, 256), {name})"
        free = self.next_rows(f"IS_FREE_LOCK({name})")
        self.unlocked = f"SELECT {self.id.ref}, {name}, COALESCE({self.stored_attempt}, {schema.first_attempt}) {free}"
        won = all_of(self.id.equals("id"), self.claimable, "@won = 1", f"HEX(CONVERT({name} USING utf8mb4)) = %(key)s")
        self.take = schema.update(self.increment, won) if self.attempt else ""
        self.read = f"SELECT {', '.join(self.selected(counted=True))} FROM {schema.sql} AS j WHERE {won}"

    @staticmethod
    def _as_text(column: Column) -> str:
        return f"COALESCE(HEX({column.ref}), '')" if column.binary else f"COALESCE(CAST({column.ref} AS CHAR), '')"
