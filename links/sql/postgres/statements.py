"""The SQL with which PostgreSQL claims and settles rows, and its models of columns, tables and times.

Rows are locked FOR NO KEY UPDATE where possible, so that a handler can insert rows that refer to them.

A claim in an ordered table is two statements in one transaction, `guard_keys` and `claim_heads`, so that the claim's
snapshot is taken after the guard. An earlier snapshot could miss a lease that another consumer has just committed.
"""

import base64
import json
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from functools import cached_property, partial
from typing import Any, Final, cast

import attrs

from links.sql.consuming.custom import CUSTOM_PARAMETERS, to_pyformat
from links.sql.model.ddl import LIMIT_KEY, LIMIT_NEXT_AT, LIMIT_QUEUE
from links.sql.model.key_limit_statements import KeyLimitStatements, Kind, listed_name
from links.sql.model.key_statements import KeyStatements
from links.sql.model.schema import Column, TableSchema, TimeCodec
from links.sql.model.session import Parameters, Query
from links.sql.model.statements import KeyLimit, MovedRow, MoveStatements, QueueSpec, Statements, all_of
from links.sql.postgres.ddl import DDL
from links.sql.tables.times import TimeFormat, to_micros, wall_clock
from settlement.failures import PLACE_HEADER
from settlement.sql import CAUSE_HEADER

# ruff: noqa: S608 -- identifiers are quoted, values are bound

JSON_TYPES: Final = frozenset({"json", "jsonb"})
_ROUND_TRIP_TYPES: Final = frozenset({"bpchar", "bytea", "int2", "int4", "int8", "text", "uuid", "varchar"})
"""The column types whose values are unchanged by being read into Python and bound again.

Ids of other types are read as text, because Python's types cannot hold all of their values.
"""
CTE_NAMES: Final = frozenset(
    {"copied", "due", "first", "held", "leased", "mine", "moved", "numbered", "taken", "tried", "walk"}
)
"""The names of the statements' WITH queries. They would hide a table of that name, so it is named with its schema."""
_MANY_IDS: Final = 200
"""The number of ids to skip from which a claim excludes them with a hashed subquery, instead of an array."""
_ALL_GIVEN: Final = "AS given_rows"
"""The alias that ends the subquery listing a statement's leased rows. `for_rows` adds a LIMIT after it."""
_ASSUMED_LENGTH: Final = 10
"""How many elements the planner expects in an array that is a parameter."""
_LIMIT_STEP: Final = 8
"""The factor between two results of `rounded_limit`."""
_MAX_AHEAD: Final = 1e11
"""The furthest that a computed time lies in the future, in seconds: about 3,000 years."""
_MAX_BACK: Final = 3e10
"""The furthest that a computed time lies in the past, in seconds: about 1,000 years."""
_HEADS_SETTING: Final = "trio_settlement.heads"
"""The transaction-local setting that tells a claim the ids of the rows whose keys the previous statement locked."""
_GUARD_PAUSES: Final = (0.001, 0.001, 0.002)
"""The seconds that a claim waits before each further try to lock a key that has a limit."""
_STORED_KEYS: Final = "(%(stored_keys)s::text[])"
"""The array that has the `KeyLimitStatements.stored_key` of each of a claim's `keys`."""
_CUSTOM: Final = {name: f"%({name})s" for name in CUSTOM_PARAMETERS} | {"key": "%(key)s::text"}


class PostgresTime(TimeCodec):
    """Converts times for a timestamptz column or, with `stored`, for a timestamp or an integer up to `largest`."""

    def __init__(self, unit: int = 1, stored: TimeFormat | None = None, largest: int = 2**63 - 1) -> None:
        self.unit = unit
        self.stored = stored
        self._largest = largest
        if stored is None:
            self.type = "timestamptz"
        else:
            self.type = "bigint" if stored.unit else "timestamp"
        self.clock = self.convert("clock_timestamp()")  # `now()` would be the time of BEGIN
        if stored and stored.shifts:  # a time in a repeated hour counts as its second occurrence
            hour = "INTERVAL '1 hour'"
            self.clock = f"LEAST({self.clock}, {self.convert(f'clock_timestamp() + {hour}')} - {hour})"
        # As a subquery, the clock is read once, so an index can serve the comparison.
        self.now = f"(SELECT {self.clock})"

    @property
    def stamp(self) -> str:
        return self.clock  # a subquery would double the time for planning an insert

    def convert(self, moment: str) -> str:
        """Convert a timestamptz expression to the column's type. An integer is rounded down."""
        if self.stored is None:
            return moment
        if self.stored.unit:
            return f"LEAST(CAST(extract(epoch FROM {moment}) * 1000000 AS bigint) / {self.unit}, {self._largest})"
        return f"(({moment}) AT TIME ZONE {'' if self.stored.shifts else 'INTERVAL '}'{self.stored.name}')"

    def from_now(self, placeholder: str, clock: str = "clock_timestamp()") -> str:
        moment = f"{clock} + make_interval(secs => {placeholder})"
        return self.convert(moment if self.precise else f"CAST({moment} AS timestamptz({self.decimals}))")

    def offset(self, duration: float) -> float:
        return max(min(float(duration), _MAX_AHEAD), -_MAX_BACK) + self.bias(duration) / 1e6

    def instant(self, due: datetime) -> datetime | int | str:
        micros = to_micros(due, self.unit)
        if self.stored is None:
            return due if self.precise else wall_clock(micros).replace(tzinfo=UTC)
        return str(wall_clock(micros, self.stored.zone)) if self.stored.zone else max(micros // self.unit, 0)

    def exact(self, expression: str) -> str:
        if self.stored:  # JSON does not depend on DateStyle
            return f"(to_json({expression}) #>> '{{}}')"
        # Not 'UTC': from PostgreSQL 18, a session's time zone such as 'UTC+12' redefines that abbreviation.
        return f"""to_char(({expression}) AT TIME ZONE INTERVAL '0', 'YYYY-MM-DD"T"HH24:MI:SS.US"+00"')"""


def _array_text(value: Any, element_type: str) -> str:
    """Format an array, or one of its elements, from the JSON of a delivered row."""
    if value is None:
        return "NULL"
    untyped: Any = value
    if isinstance(value, list):
        return "{" + ",".join(_array_text(each, element_type) for each in untyped) + "}"
    if element_type == "bytea":
        data = value.encode() if isinstance(value, str) else base64.b64decode(value["base64"])
        value = "\\x" + data.hex()
    text = value if isinstance(value, str) and element_type not in JSON_TYPES else json.dumps(value)
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'


@attrs.frozen(kw_only=True)
class PostgresColumn(Column):
    """A column of a PostgreSQL table.

    Attributes:
        base_type: The name of its type or, for a domain, of the underlying type.
        cast: Its quoted and schema-qualified type.
        category: The type's category, such as A for arrays.
        collation: The name of its collation, if it has one.
    """

    base_type: str
    cast: str
    category: str
    collation: str | None = None

    def time_in(self, stored: TimeFormat) -> TimeCodec | None:
        if stored.unit and self.base_type == "int8":
            return PostgresTime(stored.unit, stored)
        if stored.name == "seconds" and self.base_type == "int4":
            return PostgresTime(stored.unit, stored, 2**31 - 1)
        return PostgresTime(self.time.unit, stored) if stored.zone and self.base_type == "timestamp" else None

    @property
    def as_id(self) -> str:
        return self.ref if self.base_type in _ROUND_TRIP_TYPES else f"{self.ref}::text"

    @property
    def as_content(self) -> str:
        return f"{self.ref}::text" if self.base_type in JSON_TYPES else self.ref

    @property
    def as_name(self) -> str:
        return f"{self.ref}::text"

    def is_longer(self, name: str) -> str:
        # The first test saves converting JSON to text twice. Unlike length, octet_length need not read a long text.
        return f"%({name})s::bigint IS NOT NULL AND %({name})s::bigint < octet_length({self.as_content})"

    def publishable(self, value: Any) -> Any:
        """Convert a value in the JSON of a delivered row to the JSON that inserts the same value again.

        The driver has parsed JSON and arrays. It cannot tell a JSON null from NULL.
        """
        if self.base_type in JSON_TYPES:
            return None if value is None and self.nullable else json.dumps(value)
        if self.category == "A" and isinstance(value, list):
            return _array_text(value, self.base_type.removeprefix("_"))
        return super().publishable(value)

    def bound(self, name: str) -> str:
        return f"%({name})s::{self.cast}"

    def equals(self, name: str) -> str:
        # The extension's schema may not be in the search path.
        operator = f"OPERATOR({self.cast.rpartition('.')[0]}.=)" if self.base_type == "citext" else "="
        return f"{self.sql} {operator} {self.bound(name)}"

    def among(self, name: str) -> str:
        return f"{self.sql} = ANY ({self.bound(name)}[])"

    def unchanged(self, name: str) -> str:
        return f"{self.sql}::text IS NOT DISTINCT FROM %({name})s"


@attrs.frozen(kw_only=True)
class PostgresSchema(TableSchema[PostgresColumn]):
    """A PostgreSQL table, as the catalog describes it.

    Attributes:
        oid: Its id in `pg_class`.
        row_type: The SQL name of its composite type, which a built-in type cannot shadow.
        rules: Whether it has rules.
        after_update_triggers: Whether a trigger can change a row after RETURNING has reported it.
        change_triggers: Whether a trigger runs on UPDATE or DELETE.
        referenced: Whether a foreign key refers to it.
        row_security: Whether policies can hide rows from a write.
        children: Whether other tables inherit from it. Partitions do not count.
        unlogged: Whether a server crash empties it.
    """

    oid: int
    row_type: str
    rules: bool
    after_update_triggers: bool
    change_triggers: bool
    referenced: bool
    row_security: bool
    children: bool
    unlogged: bool

    @staticmethod
    def fold(name: str) -> str:
        return name

    @property
    def suppresses_writes(self) -> bool:
        return self.triggers or self.row_security

    @property
    def rows_may_wait(self) -> bool:
        return self.change_triggers or self.rules

    @property
    def has_side_effects(self) -> bool:
        return self.rows_may_wait or self.referenced

    @property
    def online_index(self) -> str:
        return "" if self.partitioned else "CONCURRENTLY "  # PostgreSQL does not support both together

    def unless_duplicate(self, key: Sequence[str]) -> str:
        return f" ON CONFLICT ({', '.join(self[name].sql for name in key)}) DO NOTHING"

    def insert(self, columns: Iterable[str], source: str, *, returning: str | None = None) -> str:
        names = ", ".join(self[name].sql for name in columns)
        rows = f"({names}) OVERRIDING SYSTEM VALUE {source}" if names else "DEFAULT VALUES"
        return f"INSERT INTO {self.sql} {rows}" + (f" RETURNING {self[returning].sql}" if returning else "")


def with_limit(sql: str, limit: int) -> str:
    """Replace the LIMIT parameter in a claim's SQL with a number.

    For a parameter, the server would assume a tenth of the table and plan each claim anew. With many dead tuples, that
    costs more than the claim.
    """
    return sql.replace("LIMIT %(limit)s", f"LIMIT {limit}")


def rounded_limit(wanted: int) -> int:
    """Return the `limit` for a claim of leases that stops after `wanted` rows.

    Each limit makes a statement of its own, which the server plans six times on each connection. The sizes of a busy
    queue's claims vary, so with exact limits, planning would be most of the server's work.
    """
    limit = _LIMIT_STEP
    while limit < wanted:
        limit *= _LIMIT_STEP
    return limit


def for_rows(sql: str, count: int) -> str:
    """Make the planner expect one leased row in a statement, if their `count` is small.

    Otherwise a plan for any parameters would look more costly than one for these, and the server would plan anew each
    time. That takes several times as long as running the statement. The planner takes a limit that is a subquery to
    leave a tenth of the rows, so all small counts share one statement.
    """
    if count >= _ASSUMED_LENGTH:
        return sql
    return sql.replace(
        f"WITH ORDINALITY {_ALL_GIVEN})", f"WITH ORDINALITY {_ALL_GIVEN} LIMIT (SELECT {_ASSUMED_LENGTH}))"
    )


def _id_text(row_id: Any) -> str:
    """Format an id as text that PostgreSQL can cast to the id column's type."""
    return f"\\x{row_id.hex()}" if isinstance(row_id, bytes) else str(row_id)


def _from_text(expression: str, column: Column) -> str:
    """Convert text for a text or JSON column. A cast to the column's own type could truncate it."""
    base_type = cast("PostgresColumn", column).base_type
    return f"{expression}::{base_type}" if base_type in JSON_TYPES else expression


class PostgresStatements(Statements[PostgresSchema]):
    """A queue's SQL for the row lock strategy on PostgreSQL, and the base class for the other strategies."""

    checked: Sequence[str] = ("lock_next", "relock")
    claim_lock = " FOR NO KEY UPDATE OF j SKIP LOCKED"

    def __init__(self, spec: QueueSpec, schema: PostgresSchema) -> None:
        super().__init__(spec, schema)
        self._time = cast("PostgresTime", self.clock_column.time) if self.clock_column else PostgresTime()
        self.not_skipped = f"NOT ({self.id.among('skip')})"
        self.given_order = f" ORDER BY array_position({self.id.bound('ids')}[], {self.id.ref})"
        content = (self.table.payload, self.table.headers, self.table.partition_key)
        types = {schema[name].base_type for name in content if name}
        self.binary = self.table.payload is not None and types <= _ROUND_TRIP_TYPES | JSON_TYPES
        """Whether claims can be read in binary format. As text, a bytea takes twice its size."""
        name = schema.sql.replace("'", "''")
        group = " || ':' || %(group)s::text" if self.group else ""
        self._queue_hash = f"hashtextextended('{name}'::regclass::oid::text{group}, 0)"

    @property
    def settle_lock(self) -> str:
        """The locking clause for a row that is to be finished.

        An uncommitted row that refers to a row lets it be claimed and updated, but not deleted.
        """
        return " FOR UPDATE OF j SKIP LOCKED" if self.schema.referenced and not self.processed_at else self.claim_lock

    def custom(self, sql: str, parameters: Parameters) -> tuple[str, Parameters]:
        times = {"now": self._time.clock, "until": f"%(until)s::{self._time.type}"}
        return to_pyformat(sql, _CUSTOM | times), parameters

    def sample_parameters(self) -> dict[str, Any]:
        empty: list[Any] = []
        return (
            super().sample_parameters()
            | dict.fromkeys(("tokens", "attempts", "delays", "keys", "stored_keys", "counts"), empty)
            | {"limit": 1, "wanted": 1}
        )

    @cached_property
    def first_position(self) -> str:
        """The query for the values, as text, by which the next claimable rows are sorted."""
        columns = (self.schema[name] for name in self.order)
        values = (each.time.exact(each.ref) if each is self.retry_after else f"{each.ref}::text" for each in columns)
        return f"SELECT {', '.join(values)} {self.next_rows()}"

    def skipping(self, sql: str, count: int) -> str:
        """Make a claim exclude the ids in `skip` with a hashed subquery, if their `count` is large.

        Otherwise a prepared claim would compare each row with all of them.
        """
        hashed = f"{self.id.sql} NOT IN (SELECT unnest({self.id.bound('skip')}[]))"
        return sql if count < _MANY_IDS else sql.replace(self.not_skipped, hashed)

    def from_start(self, sql: str) -> str:
        """Make a claim start at a position in its sort order, which is bound as `start0`, `start1` and so on."""
        columns = [self.schema[name] for name in self.order]
        start = ", ".join(each.bound(f"start{index}") for index, each in enumerate(columns))
        condition = f"({', '.join(each.ref for each in columns)}) >= ({start})"
        return sql.replace(self.not_skipped, f"{self.not_skipped} AND {condition}")

    def _set_each(self, column: Column, ids: list[Any], values: list[Any]) -> list[Query]:
        given = f"unnest({self.id.bound('ids')}[], %(values)s::text[]) AS g(id, value)"
        assignment = f"{column.sql} = {_from_text('g.value', column)} FROM {given}"
        return [(self.schema.update(assignment, f"{self.id.ref} = g.id"), {"ids": ids, "values": values})]

    def move(self, dead: TableSchema[Any], rows: Sequence[MovedRow]) -> MoveStatements:
        """Return the SQL that moves rows to a dead-letter table, as one statement where that is possible.

        PostgreSQL cannot apply rules to that statement, and it could not notice headers being truncated to a `name`.
        """
        has_rules = self.schema.rules or cast("PostgresSchema", dead).rules
        if has_rules or (self.headers and self.headers.type == "name"):
            return super().move(dead, rows)

        key = dead[self.table.id]
        columns = self.schema.writable
        values = {column.name: column.ref for column in columns}
        if any(row.new_id is not None for row in rows):
            values[key.name] = f"COALESCE(g.new_id::{key.cast}, {self.id.ref}::{key.cast})"
        if self.headers and any(row.headers is not None for row in rows):
            values[self.headers.name] = f"COALESCE({_from_text('g.headers', self.headers)}, {self.headers.ref})"

        given = f"unnest({self.id.bound('ids')}[], %(new_ids)s::text[], %(headers)s::text[]) AS g(id, new_id, headers)"
        returned = ", ".join(f"{values[column.name]} AS {column.sql}" for column in columns)
        delete = f"DELETE FROM {self.schema.sql} j USING {given} WHERE {self.id.ref} = g.id RETURNING {returned}"
        selected = ", ".join("NULL" if column is self.locked_until else column.sql for column in columns)
        sql = f"WITH moved AS ({delete}) {dead.insert(values, f'SELECT {selected} FROM moved')}"
        new_ids = [None if row.new_id is None else _id_text(row.new_id) for row in rows]
        parameters = {"ids": [row.id for row in rows], "new_ids": new_ids, "headers": [row.headers for row in rows]}
        return MoveStatements((), [(sql, parameters)], ())

    def _claimed_columns(self, source: str, attempt: str, *, is_capped: bool = False) -> tuple[str, str]:
        """Return the select list for a CTE, in which `c0` is the id, and the list that reads `selected` from it."""
        values = self.id.ref, *self.selected(is_capped=is_capped)
        inner = [f"{value} AS c{index}" for index, value in enumerate(values)]
        outer = [f"{source}.c{index}" for index in range(1, len(inner))]
        if self.attempt:  # as stored, since a trigger may change it
            outer[1] = attempt
        return ", ".join(inner), ", ".join(outer)


class _Keys(KeyStatements):
    """The queries that search a table for keys that have work, adapted to PostgreSQL's planner.

    Those that read a key's rows in order find the key with a range. Given an equality, the planner might scan another
    index with that order, if one key has most of the rows. Those for a key's leases are not at risk, and use one.
    """

    def _in_order(self, alias: str) -> str:
        return self._order_by(alias, self.index.order)

    def _oldest(self, key: str) -> str:
        rows = self._rows("h", self.index, f"h.{self.key.sql} BETWEEN {key} AND {key}")
        return f"{rows} {self._in_order('h')}"

    def ready_rows(self, alias: str, key: str, *conditions: str) -> str:
        column = f"{alias}.{self.key.sql}"
        due = self._queue.schema[self._roles["retry_after"]]
        # Only a comparison of rows ends the scan at the key's first row that is not due. It would leave out NULL.
        end = f"{column} <= {key}" if due.nullable else f"({column}, {alias}.{due.sql}) <= ({key}, {due.time.now})"
        return self.ready_where(alias, f"{column} >= {key} AND {end}", *conditions)

    def keyless_rows(self, where: str) -> str:
        """Return the clauses from FROM to ORDER BY for a fair table's rows without a key that meet `where`."""
        return f"FROM {self._table} AS j WHERE {where} {self._in_order('j')}"

    @property
    def successor(self) -> str:
        """A SQL expression for the id of the second-oldest unfinished row that has the same key as row `j`."""
        return f"(SELECT h.{self._queue.id.sql} {self._oldest(self.key.ref)} OFFSET 1 LIMIT 1)"


class LeaseStatements(PostgresStatements):
    """A queue's SQL for leases on PostgreSQL, where each claim, renewal or settlement is one statement.

    Claimed rows are bound as the arrays `ids`, `tokens`, `attempts` and `delays`. A write returns each row's array
    position, from 1, and a value that is false or NULL if a trigger has undone the change.

    Attributes:
        guard_keys: Lock the keys of the first `limit` rows of `ids` that are free, until the transaction ends, and
            return their positions. The locks' numbers are shared between versions.
        guard_successors: Lock the keys of the rows `ids`, before those are settled, to claim the rows that follow them.
        claim_heads: Lease each row that either guard has chosen, if it is the next row of its key.
        guard_limited: Lock the `keys` of a fair table that has a limit, until the transaction ends, and return the
            positions of those that it got. The locks are those of `guard_keys`, in each table that shares the limit.
        claim_keys: Lease rows of each of the `keys` of a fair table, up to the number in `counts`, which is at most
            `limit`. Under a limit, it takes only what that allows, and only from keys that `guard_limited` has locked.
        claim_keyless: Like `claim_keys` under a limit, if the only key is None, which stands for the rows without one.
    """

    checked = (
        "claim",
        "claim_one",
        "guard_keys",
        "guard_successors",
        "claim_heads",
        "guard_limited",
        "claim_keys",
        "claim_keyless",
        "lock",
        "extend",
        "read_leases",
    )
    delay_placeholder = "held.delay"

    def __init__(self, spec: QueueSpec, schema: PostgresSchema) -> None:
        super().__init__(spec, schema)
        lease = self.lease
        expiry = self.lease.time.from_now("%(lease)s")
        live = f"{lease.ref} > {self._time.clock}"
        self._renew = f"{lease.sql} = {expiry}"
        self._new_token = f"CASE WHEN {live} THEN {lease.time.exact(lease.ref)} END"

        self.guard_keys = self.guard_successors = self.claim_heads = ""
        if self.table.ordered:
            keys = self.keys = _Keys(self)
            won = f"pg_try_advisory_xact_lock({self._key_hash(schema[keys.key.name])})"
            source = f"FROM {schema.sql} AS j WHERE"
            id_array = f"{schema[self.table.id].cast}[]"
            given = f"FROM unnest({self.id.bound('ids')}[]) WITH ORDINALITY AS g(id, n)"
            remember = f"set_config('{_HEADS_SETTING}', COALESCE(array_agg(id), '{{}}')::text, true) = '{{}}'"

            # Each subquery runs for one id at a time, so no key is locked beyond the limit.
            free = f"(SELECT CASE WHEN {self.claimable} THEN {won} END {source} {self.id.ref} = g.id)"
            chosen = f"SELECT g.id, g.n {given} WHERE {free} LIMIT (SELECT %(limit)s::bigint)"
            self.guard_keys = f"SELECT array_agg(n), {remember} FROM ({chosen}) AS chosen"
            successor = f"(SELECT CASE WHEN {won} THEN {keys.successor} END {source} {self.id.ref} = g.id)"
            self.guard_successors = f"SELECT {remember} FROM (SELECT {successor} AS id {given}) AS chosen"
            guarded = f"CAST((SELECT current_setting('{_HEADS_SETTING}')) AS {id_array})"
            heads = f"{source} {self.id.ref} = ANY ({guarded}) AND {keys.claimable}{self.claim_lock}"
            self.claim_heads = self._lease_rows(heads)

        self.guard_limited = self.claim_keys = self.claim_keyless = ""
        if self.table.fair:
            self.keys = _Keys(self)
            if spec.key_limit is None:
                self.claim_keys = self._lease_rows(self._rows_of_keys())
            else:
                self.key_limit = KeyLimitStatements(self, spec.key_limit, DDL.quote, DDL.unix_time)
                self.guard_limited = self._guard_limited()
                self.claim_keys = self._claim_limited(spec.key_limit, keyless=False)
                self.claim_keyless = self._claim_limited(spec.key_limit, keyless=True)

        self.claim = self._lease_rows(self.next_rows(lock=self.claim_lock), is_capped=True, stops_early=True)
        has_id = f"{self.id.ref} = {self.id.bound('id')}"
        self.claim_one = self._lease_rows(self.next_rows(has_id, lock=self.claim_lock), is_capped=True)
        self.lock = f"{self._held('UPDATE')} SELECT n, true FROM held"
        written = f"{lease.ref} <> held.token"  # unless a trigger has undone the change
        if not lease.time.precise:  # a rounded expiry may already be late enough
            written += f" OR {lease.ref} >= {self._time.from_now('%(lease)s', 'statement_timestamp()')}"
        renewed = f"CASE WHEN {written} THEN {self._new_token} END"
        self.extend = self._update(self._renew, renewed)
        # The queue's other work waits for a custom statement, so that must not wait long for a lock.
        self.expiry = f"SELECT {lease.time.exact(expiry)}, set_config('lock_timeout', '1s', true)"

    def _key_hash(self, key: PostgresColumn) -> str:
        """Return SQL for the number of a partition key's advisory lock: the hash of an array that holds the key.

        That hash follows the key's type and collation, as equality does.
        """
        if key.base_type in ("text", "varchar", "bpchar"):
            # This is the same number. PostgreSQL 12.3 cannot hash an array whose elements have a collation.
            return f"hashtextextended({key.ref}, {self._queue_hash}) + 31"
        return f"hash_array_extended(ARRAY[{key.ref}], {self._queue_hash})"

    def _first(self, where: str, lock: str = "") -> str:
        if not self.table.fair:
            return super()._first(where, lock)
        return f"{self.keys.keyless_rows(where)} LIMIT %(limit)s{lock}"

    def _wanted_keys(self) -> str:
        """Return a FROM item `w` that lists the parameters `keys` and `counts`, with their positions.

        The subqueries hide the arrays' lengths. If the planner knew them, it would plan each claim anew.
        """
        arrays = f"(SELECT {self.keys.key.bound('keys')}[]), (SELECT %(counts)s::bigint[])"
        return f"unnest({arrays}) WITH ORDINALITY AS w(wanted_key, wanted_rows, wanted_position)"

    def _locked(self, rows: str, most: str) -> str:
        """Return a query that locks up to `most` of some rows, which are given as the clauses from FROM on.

        The inner limit is a constant. Without it, the planner would expect a tenth of the rows, and compile the query.
        """
        return f"(SELECT * FROM (SELECT j.* {rows} LIMIT %(limit)s{self.claim_lock}) AS r LIMIT {most})"

    def _rows_of_keys(self) -> str:
        """Return the FROM clause that locks the wanted rows of each key of a fair table."""
        rows = self.keys.ready_rows("j", "w.wanted_key", self.not_skipped)
        return f"FROM {self._wanted_keys()}, LATERAL {self._locked(rows, 'w.wanted_rows')} AS j"

    @property
    def try_lock_of_key(self) -> str:
        """A condition that tries to lock the key of row `j`, which may be NULL, in this fair table."""
        key = self.keys.key
        number = f"CASE WHEN {key.ref} IS NULL THEN {self._queue_hash} ELSE {self._key_hash(key)} END"
        return f"pg_try_advisory_xact_lock({number})"

    def _guard_limited(self) -> str:
        """Return the statement `guard_limited`. It tries each lock a few times, because other claims hold it briefly.

        Waiting without a limit would let one stalled connection stop all the workers of the table.
        """
        key = self.keys.key
        # All claims try the tables' locks in one order, so that two claims do not each get a part of them.
        tables = cast("list[LeaseStatements]", sorted([self, *self.key_limit.others], key=listed_name))
        won = f"WHEN {' AND '.join(each.try_lock_of_key for each in tables)} THEN true"
        again = " ".join(f"WHEN pg_sleep({pause}) IS NULL THEN false {won}" for pause in _GUARD_PAUSES)
        keys = f"unnest((SELECT {key.bound('keys')}[])) WITH ORDINALITY AS j({key.sql}, n)"
        remember = f"set_config('{_HEADS_SETTING}', COALESCE(array_agg(n), '{{}}')::text, true) = '{{}}'"
        return f"SELECT array_agg(n), {remember} FROM {keys} WHERE CASE {won} {again} END"

    def _claim_limited(self, key_limit: KeyLimit, *, keyless: bool) -> str:
        """Return `claim_keys` under a limit. This is `settlement.key_limits.allowance` in SQL, to save a round trip."""
        keys: _Keys = self.keys
        times: KeyLimitStatements = self.key_limit
        if keyless:
            is_key = "IS NULL"
            ready = partial(keys.ready_where, "j", f"{keys.key.ref} IS NULL")
        else:
            is_key = "= w.wanted_key"
            ready = partial(keys.ready_rows, "j", "w.wanted_key")
        concurrency = key_limit.limit.concurrency
        guarded = f"w.wanted_position = ANY (CAST((SELECT current_setting('{_HEADS_SETTING}')) AS bigint[]))"
        have_passed = (self._has_passed(kind, keyless=keyless) for kind in times.delaying)
        may_start = all_of(guarded, times.list_is_unchanged, *have_passed)
        # OFFSET keeps the planner from locking a key's rows before it tests these conditions.
        source = f"FROM (SELECT * FROM {self._wanted_keys()} WHERE {may_start} OFFSET 0) AS w"

        if concurrency is None:
            rows = self._locked(ready(self.not_skipped), "w.wanted_rows")
        else:
            leased = keys.leased_rows("h", f"h.{keys.key.sql} {is_key}")
            counts = f"count(*) AS all_leases, count(*) FILTER (WHERE {self.unexpired}) AS live_leases"
            slots = f"{concurrency} - {times.leases_elsewhere(None if keyless else 'w.wanted_key')} AS slots"
            source += f", LATERAL (SELECT {counts}, {slots} {leased}) AS c"
            expired = self._locked(
                keys.leased_rows("j", all_of(f"{keys.key.ref} {is_key}", keys.expired(), self.not_skipped)),
                "GREATEST(LEAST(c.all_leases, c.slots) - c.live_leases, 0)",
            )
            fresh = self._locked(
                ready(f"{self.lease.ref} IS NULL", self.not_skipped),
                "GREATEST(c.slots - c.all_leases, 0)",
            )
            rows = f"({expired} UNION ALL {fresh} LIMIT w.wanted_rows)"
        return self._lease_rows(f"{source}, LATERAL {rows} AS j", also=self._take_turns(times, keyless=keyless))

    def _has_passed(self, kind: Kind, *, keyless: bool) -> str:
        """Return a condition that holds unless a stored time of one kind makes the key in `w` wait."""
        times: KeyLimitStatements = self.key_limit
        key = "w.wanted_key" if kind.has_whole_key and not keyless else f"{_STORED_KEYS}[w.wanted_position::int]"
        row = f"l.{LIMIT_QUEUE} = {times.name_of(kind, keyless=keyless)} AND l.{LIMIT_KEY} = {key}"
        return f"(SELECT 1 FROM {times.table} AS l WHERE {row} AND {times.is_in_effect(kind)}) IS NULL"

    def _take_turns(self, times: KeyLimitStatements, *, keyless: bool) -> str:
        """Return a CTE that stores the start of each key in the CTE `due` as `Pace.latest_start` does, under a rate."""
        pace = times.pace
        if not pace.step:
            return ""
        key = f"c{1 + self.selected().index(self.keys.key.as_content)}"
        stored_key = f"{_STORED_KEYS}[array_position({self.keys.key.bound('keys')}[], {key})]"
        earliest = f"({DDL.unix_time} - {pace.catch_up!r})"
        latest = f"{earliest} + (count(*) - 1) * {pace.step!r}"
        turns = (
            f"SELECT {times.name_of(times.started, keyless=keyless)}, {stored_key}, {latest} FROM due GROUP BY {key}"
        )
        further_steps = f"EXCLUDED.{LIMIT_NEXT_AT} - {earliest}"
        return (
            f", trio_settlement_turns AS (INSERT INTO {times.table} AS l ({LIMIT_QUEUE}, {LIMIT_KEY}, {LIMIT_NEXT_AT}) "
            f"{turns} ON CONFLICT ({LIMIT_QUEUE}, {LIMIT_KEY}) DO UPDATE "
            f"SET {LIMIT_NEXT_AT} = GREATEST(l.{LIMIT_NEXT_AT} + {pace.step!r}, {earliest}) + ({further_steps}))"
        )

    def _lease_rows(self, source: str, *, also: str = "", is_capped: bool = False, stops_early: bool = False) -> str:
        """Lease the rows that `source` locks for `lease` seconds, and return the token and `selected` of each.

        `also` follows the statement's own CTEs. With `is_capped`, a row is returned without a lease if its next attempt
        is above the parameter `last_attempt`, or its payload is longer than `largest_body`. Both may be NULL. With
        `stops_early`, no more rows are read or locked than the parameter `wanted` says.
        """
        table = self.schema.sql
        attempt = "COALESCE(l.attempt, d.c2)" if is_capped else "l.attempt"
        inner, outer = self._claimed_columns("d", attempt, is_capped=is_capped)
        cap = f" WHERE {self._within_caps()}" if is_capped else ""
        due = f"SELECT {inner} {source}"
        if stops_early:
            due = f"SELECT * FROM ({due}) AS r LIMIT (SELECT %(wanted)s::bigint)"
        return (
            f"WITH due AS MATERIALIZED ({due}), "
            "numbered AS MATERIALIZED (SELECT row_number() OVER () AS n, * FROM due), "
            f"leased AS (UPDATE {table} j SET {', '.join(filter(None, (self._renew, self.on_lease)))} "
            # The planner cannot know this limit. Knowing of many rows, it would read the whole table to find them.
            f"FROM (SELECT n, c0 FROM numbered{cap} LIMIT (SELECT count(*) FROM due)) d "
            f"WHERE {self.id.ref} = d.c0 RETURNING d.n, {self._new_token} AS token, {self.stored_attempt} AS attempt)"
            # This has the rows of a LEFT JOIN, but is never a nested loop, however few rows the planner expects.
            f"{also} SELECT l.token, {outer} FROM numbered d FULL JOIN leased l USING (n) ORDER BY n"
        )

    def _within_caps(self) -> str:
        """Return a condition for the rows of a capped claim that get a lease. It is on their `_claimed_columns`."""
        payload = "c3" if self.attempt else "c2"
        return all_of(
            "(c2 > %(last_attempt)s::bigint) IS NOT TRUE" if self.attempt else None,
            f"({payload} IS NOT NULL OR %(largest_body)s::bigint IS NULL)" if self.table.payload else None,
        )

    def _held(self, strength: str, condition: str = "") -> str:
        """Return the CTE `held`, which locks those of the given rows whose lease expiry and attempt are unchanged."""
        arrays = (
            f"{self.id.bound('ids')}[], %(tokens)s::{self._time.type}[], %(attempts)s::bigint[], %(delays)s::float8[]"
        )
        same_attempt = f"{self.attempt.ref} IS NOT DISTINCT FROM g.attempt" if self.attempt else None
        return (
            f"WITH held AS MATERIALIZED (SELECT {self.id.ref} AS id, g.n, g.token, g.delay FROM {self.schema.sql} j "
            f"JOIN (SELECT * FROM unnest({arrays}) WITH ORDINALITY {_ALL_GIVEN}) AS g(id, token, attempt, delay, n) "
            f"ON {all_of(f'{self.id.ref} = g.id', same_attempt, f'{self.lease.ref} = g.token', condition)} "
            f"ORDER BY {self.id.ref} FOR {strength} OF j SKIP LOCKED)"
        )

    def _update(self, assignments: str, returned: str) -> str:
        return (
            f"{self._held('NO KEY UPDATE')} UPDATE {self.schema.sql} j SET {assignments} FROM held "
            f"WHERE {self.id.ref} = held.id RETURNING held.n, {returned}"
        )

    def update(self, assignments: str, written: Column | None = None) -> str:
        return self._update(
            assignments, all_of(f"{self.lease.ref} IS NULL", f"{written.ref} IS NOT NULL" if written else "")
        )

    @property
    def delete(self) -> str:
        delete = f"DELETE FROM {self.schema.sql} j USING held WHERE {self.id.ref} = held.id"
        return f"{self._held('UPDATE')} {delete} RETURNING held.n, true"

    @cached_property
    def finish_tracked(self) -> str:
        """Move leased rows to the history. The arrays `results` and `progresses` have an element for each row."""
        copy = self.to_history(
            state="%(state)s::text", result="e.result", progress="e.progress", unused="%(unused)s::integer"
        )
        arrays = "%(results)s::bytea[], %(progresses)s::bytea[]"
        endings = f"(SELECT * FROM unnest({arrays}) WITH ORDINALITY {_ALL_GIVEN}) AS e(result, progress, n)"
        delete = f"DELETE FROM {self.schema.sql} j USING held WHERE {self.id.ref} = held.id"
        return (
            f"{self._held('UPDATE')}, moved AS ({delete} RETURNING held.n, j.*), "
            f"copied AS ({copy} FROM moved j JOIN {endings} USING (n)) SELECT n, true FROM moved"
        )

    def headers_with_cause(self, column: Column) -> str:
        """Return SQL for a row's headers with the cause of its retry, which is taken from the JSON array `causes`."""
        if column.type == "name":  # it is too short for any cause, and would truncate without an error
            return column.ref
        cause = "(%(causes)s::jsonb ->> (held.n::int - 1))"
        if column.type == "jsonb":
            stored = f"COALESCE({column.ref}::jsonb, 'null')"
            own = (
                f"CASE WHEN {stored} IN ('null', '[]') THEN '{{}}' "
                f"WHEN jsonb_typeof({stored}) = 'object' THEN {stored} END"
            )
            return f"COALESCE({own} || ('{{' || {cause} || '}}')::jsonb, {stored})"
        text = f"COALESCE({column.ref}::text, '')"
        start = (
            f"CASE WHEN {text} ~ %(no_headers)s::text THEN '{{' "
            f"WHEN json_typeof({text}::json) = 'object' THEN regexp_replace({text}, %(end_of_headers)s::text, ', ') END"
        )
        return _from_text(f"COALESCE({start} || {cause} || '}}', {text})", column)

    @cached_property
    def finish_or_fail(self) -> str | None:
        """The statement that finishes one leased row, or fails if the row is locked or its lease is lost.

        It is much quicker to plan than `finish`. None if a failure would be routine, or repeat a trigger.

        SQL has no statement that raises an error, so a cast does. Its text appears only in the server's log.
        """
        if self.schema.suppresses_writes:
            return None
        table = self.schema.sql
        key = self.id
        lease = self.lease
        done = self.processed_at
        held = all_of(
            f"{key.ref} = {key.bound('id')}",
            f"{lease.ref} = %(token)s::{self._time.type}",
            f"{self.attempt.ref} IS NOT DISTINCT FROM %(attempt)s::bigint" if self.attempt else None,
        )
        strength = "UPDATE"
        write = f"DELETE FROM {table} j"
        written = "true"
        if done:
            strength = "NO KEY UPDATE"
            written = f"{lease.ref} IS NULL AND {done.ref} IS NOT NULL"
            write = f"UPDATE {table} j SET {lease.sql} = NULL, {done.sql} = {done.time.now}"
        row = f"{key.ref} = (SELECT {key.ref} FROM {table} j WHERE {held} FOR {strength} SKIP LOCKED)"
        failure = "the row is locked or its lease is lost; trio-settlement checks which"
        copy = ""
        if self.spec.history:
            written = "j.*, true"
            ending = {name: f"decode(%({name})s, 'hex')" for name in ("result", "progress")}
            copy = f", copied AS ({self.to_history(state='%(state)s', **ending)} FROM finished j)"
        return (
            f"WITH finished AS ({write} WHERE {row} RETURNING {written} AS ok){copy} "
            f"SELECT FROM finished HAVING CAST(COALESCE(bool_or(ok OR NULL)::text, '{failure}') AS bool)"
        )

    def checked_move(self, dead: TableSchema[Any], check: str, *, recorded: bool) -> str:
        """Return a statement that moves leased rows, with their ids, to the table `dead` if the SQL `check` holds.

        If they are `recorded`, add to each row's jsonb headers its element of the JSON array `records`. A row is then
        left out if its headers are neither NULL nor an object.
        """
        values = {column.name: "NULL" if column is self.lease else column.ref for column in self.schema.writable}
        if recorded and self.headers:
            stored = f"COALESCE({self.headers.ref}::jsonb, '{{}}')"
            record = "(%(records)s::jsonb -> (held.n::int - 1))"
            values[self.headers.name] = f"({stored} - '{PLACE_HEADER}' - '{CAUSE_HEADER}') || {record}"
            check += f" AND jsonb_typeof({stored}) = 'object'"
        returned = ", ".join(f"{value} AS c{index}" for index, value in enumerate(values.values()))
        selected = ", ".join("NULL" if value == "NULL" else f"c{index}" for index, value in enumerate(values.values()))
        delete = f"DELETE FROM {self.schema.sql} j USING held WHERE {self.id.ref} = held.id"
        return (
            f"{self._held('UPDATE', check)}, moved AS ({delete} RETURNING held.n, {returned}), "
            f"copied AS ({dead.insert(values, f'SELECT {selected} FROM moved')}) SELECT n, true FROM moved"
        )


_HELD = """held AS MATERIALIZED (
    SELECT (classid::bigint << 32) | objid::bigint AS key FROM pg_catalog.pg_locks
    WHERE locktype = 'advisory' AND objsubid = 1 AND granted
      AND database = (SELECT oid FROM pg_catalog.pg_database WHERE datname = current_database())), """
"""A CTE that lists the keys of the advisory locks that any session holds in this database."""


class AdvisoryStatements(PostgresStatements):
    """The statements for advisory locks. The lock keys are shared between versions.

    Attributes:
        claim: Lock up to `wanted` of the first `limit` rows. See `_claim`.
        claim_unlocked: Like `claim`, ignoring rows whose lock is held. Slower, because it reads all the server's locks.
        claim_free: Like `claim_unlocked`, also ignoring rows that a transaction has locked. It locks all that it reads.
        claim_one: Like `claim`, for the row `id`.
        key_texts: For custom locks, select the id and key text of the next rows whose keys are not in `tried`.
        take: For custom locks, count the attempt of the row `id`. Returns whether that worked, and `selected`.
    """

    checked = ("claim", "claim_unlocked", "claim_free", "claim_one")

    def __init__(self, spec: QueueSpec, schema: PostgresSchema) -> None:
        super().__init__(spec, schema)
        text = f"pg_catalog.concat({', '.join(self.key_parts(self._as_text))})"
        self._key = f"pg_catalog.hashtextextended({text}, 0)"
        one = f"{self.id.ref} = {self.id.bound('id')}"
        self._inner, self._outer = self._claimed_columns("m", "t.attempt")
        self.claim = self._claim()
        self.claim_one = self._claim(one)
        unlocked = f"{self._key} NOT IN (SELECT key FROM held)"
        self.claim_unlocked = self._claim(unlocked, _HELD)
        self.claim_free = self._claim(unlocked, _HELD, self.settle_lock)
        self.key_texts = f"SELECT {self.id.as_id}, {text} {self.next_rows(f'NOT ({text} = ANY (%(tried)s::text[]))')}"
        self.take = (
            f"WITH {self._take(one)} SELECT t.c0 IS NOT NULL, {self._outer} FROM mine m LEFT JOIN taken t USING (c0)"
        )

    @staticmethod
    def _as_text(column: PostgresColumn) -> str:
        """Return SQL that reads a column as a part of a lock's key, independently of the session's settings."""
        if column.base_type == "timestamptz":
            return f"({column.ref} AT TIME ZONE 'UTC')"
        return f"encode({column.ref}, 'hex')" if column.binary else column.ref

    def _claim(self, condition: str = "", cte: str = "", lock: str = "") -> str:
        """Return a statement that takes the advisory locks of the next claimable rows, and counts their attempts.

        It tries the locks one by one, since a lock function in a WHERE clause could be called for every row.

        Returns at least one row: how many rows were examined and, for each lock that was acquired, its key, whether
        its row is still claimable, whether the attempt was counted, and `selected`.
        """
        return (
            f"WITH RECURSIVE {cte}"
            f"due AS MATERIALIZED (SELECT {self.id.ref} AS id, {self._key} AS key "
            f"{self.next_rows(condition, lock=lock)}), "
            "numbered AS MATERIALIZED (SELECT row_number() OVER () AS n, id, key FROM due), "
            "first AS (SELECT n, id, key, row_number() OVER (PARTITION BY key ORDER BY n) AS nth FROM numbered), "
            "tried AS MATERIALIZED (SELECT row_number() OVER (ORDER BY n) AS n, id, key FROM first WHERE nth = 1), "
            "walk AS (SELECT n, id, key, pg_catalog.pg_try_advisory_lock(key) AS won, 0 AS before "
            "FROM tried WHERE n = 1 "
            "UNION ALL SELECT t.n, t.id, t.key, pg_catalog.pg_try_advisory_lock(t.key), w.before + w.won::int "
            "FROM walk w JOIN tried t ON t.n = w.n + 1 WHERE w.before + w.won::int < %(wanted)s), "
            f"{self._take(f'{self.id.ref} = ANY (ARRAY(SELECT id FROM walk WHERE won))')} "
            f"SELECT (SELECT count(*) FROM due), w.key, m.c0 IS NOT NULL, t.c0 IS NOT NULL, {self._outer} "
            "FROM (SELECT) one LEFT JOIN walk w ON w.won "
            "LEFT JOIN mine m ON m.c0 = w.id LEFT JOIN taken t ON t.c0 = w.id ORDER BY w.n"
        )

    def _take(self, condition: str) -> str:
        """Return CTEs that read rows again, as the lock's previous owner left them, and count their attempts."""
        taken = "SELECT c0 FROM mine"
        if self.attempt:
            update = self.schema.update(self.increment, f"{self.id.ref} = ANY (ARRAY({taken}))")
            taken = f"{update} RETURNING {self.id.ref} AS c0, {self.attempt.ref} AS attempt"
        claimable = f"COALESCE({self.claimable}, false)"  # keeps the planner from scanning the claim index for the ids
        mine = f"SELECT {self._inner} FROM {self.schema.sql} j WHERE {condition} AND {claimable}{self.settle_lock}"
        return f"mine AS MATERIALIZED ({mine}), taken AS ({taken})"
