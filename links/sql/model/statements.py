"""The parts of the SQL that are the same in every dialect. Each dialect's `statements` module adds the rest.

Statements have `%(name)s` placeholders. A SELECT or UPDATE calls the queue table `j`.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cached_property
from itertools import zip_longest
from operator import itemgetter
from typing import Any, Final, NamedTuple, cast

import attrs

from links.sql.model.cancellation import any_set_is_cancelled
from links.sql.model.causes import PATTERNS
from links.sql.model.codec import ClaimedRow, cause_member
from links.sql.model.history import copy_to_history
from links.sql.model.schema import Column, TableSchema
from links.sql.model.session import Parameters, Query, StatementFailed
from links.sql.tables.table import Table, defaults_of
from settlement.failures import FailureRecord
from settlement.limits import Limit
from settlement.sets import PARKED_BEYOND
from settlement.sql import (
    AdvisoryLock,
    ClaimStrategy,
    Delay,
    Finish,
    MarkDead,
    MoveToGroup,
    PutBack,
    RowLock,
    SettlementAction,
)
from settlement.tracking import Ending

# ruff: noqa: S608 -- identifiers are quoted, values are bound

_FINISH: Final = Finish()
_ABSENT: Final = -2
"""The index of the None that `Statements.row` appends to a row's values, for the roles that the table lacks."""
_FIRST_ATTEMPT: Final = -1
"""The index of the table's first attempt number, which `Statements.row` appends to a row's values."""


class KeyLimit(NamedTuple):
    """A limit for each key of a fair queue.

    Attributes:
        limit: The limit.
        table: The name of the table that has the keys' times.
        others: The statements of the other queue tables whose leases count against the limit.
    """

    limit: Limit
    table: str
    others: Sequence[Statements[Any]] = ()


@attrs.frozen
class QueueSpec:
    """What a subscription consumes, and how.

    Attributes:
        table: The table's definition.
        group: The group, if the table has groups.
        strategy: How rows are claimed.
        subscription: The subscription's name, for messages.
        dead_letter: The table that dead letters move to, if any.
        custom: The user's statements, by event.
        crowded: The priorities that are known to have many future rows, in ascending order.
        key_limit: The limit for each key, if there is one.
        set_listing: The quoted name of the list of the job sets' tables, if the queue takes part in sets.
        history: The quoted name of the table to which finished rows move, if the queue is a tracked job's.
    """

    table: Table[Any]
    group: str | None
    strategy: ClaimStrategy
    subscription: str
    dead_letter: str | None
    custom: Mapping[str, str]
    crowded: Sequence[float] = ()
    key_limit: KeyLimit | None = None
    set_listing: str = ""
    history: str = ""

    def __str__(self) -> str:
        return f"subscription {self.subscription!r}, table {self.table.name!r}"


class MovedRow(NamedTuple):
    """A row to dead-letter, with its new id and the JSON of its new headers. None means unchanged."""

    id: Any
    new_id: Any
    headers: str | None


class MoveStatements(NamedTuple):
    """The statements that move rows to a dead-letter table, in order.

    If `delete` is empty, `copy` also deletes them.
    """

    prepare: Sequence[Query]
    copy: Sequence[Query]
    delete: Sequence[Query]


def all_of(*conditions: str | None) -> str:
    """Join the non-empty conditions with AND."""
    return " AND ".join(filter(None, conditions)) or "1 = 1"


def null_or_past(column: Column) -> str:
    """Return a condition that holds unless the column has a future time."""
    past = column.time.reached(column.sql)
    return f"({column.sql} IS NULL OR {past})" if column.nullable else past


def parked(due: Column, name: str) -> Query:
    """Return a condition that holds if the closing job `j` is parked, and its one parameter, which is called `name`."""
    # As a subquery, the time is computed once, and an index can serve the comparison.
    return f"{due.ref} > (SELECT {due.time.from_now(f'%({name})s')})", {name: due.time.offset(PARKED_BEYOND)}


def _if_present(schema: TableSchema[Any], name: str | None) -> Column | None:
    """Return a column that a dead-letter table may lack, although it shares the definition of a queue that has it."""
    return schema.get(name) if name is not None and name in schema else None


class Statements[S: TableSchema[Any]](ABC):
    """The SQL for one queue, valid until its schema changes. A statement is empty if the table lacks its column."""

    keys: Any = None
    """The `KeyStatements` that search for keys with work. None unless an ordered or fair table is consumed."""
    key_limit: Any = None
    """The `KeyLimitStatements` of a queue that has a limit for each key, or None."""
    lock: str
    """The query that locks leased rows before they are written; see `LeaseStore.lock`."""

    def __init__(self, spec: QueueSpec, schema: S) -> None:
        table = self.table = spec.table
        self.spec = spec
        self.schema = schema
        self.id: Column = schema[table.id]
        self.attempt: Column | None = schema.get(table.attempt)
        self.retry_after: Column | None = schema.get(table.retry_after)
        self.locked_until: Column | None = schema.get(table.locked_until)
        self.processed_at: Column | None = schema.get(table.processed_at)
        self.dead_at: Column | None = schema.get(table.dead_at)
        self.group: Column | None = schema.get(table.group)
        self.unique_key: Column | None = _if_present(schema, table.unique_key)
        self.member_of: Column | None = _if_present(schema, table.member_of)
        self.priority: Column | None = _if_present(schema, table.priority)
        self.cancelled_at: Column | None = _if_present(schema, table.roles.get("cancelled_at"))
        """The column with which a tracked job's row is marked, which no other table has."""
        self.headers: Column | None = None if table.headers in table.generated else schema.get(table.headers)
        """The headers column, if the library may write it."""
        self.counts_on_claim = not isinstance(spec.strategy, RowLock)
        """Whether a claim increments the attempt column. Under a row lock, the settlement does so instead."""
        ordering = filter(None, (table.priority, table.retry_after))
        filled = defaults_of(table)
        self.order = (*(name for name in ordering if name in filled or not schema[name].nullable), table.id)
        """The names of the columns by which claims sort rows. The id is last."""
        self.clock_column = self.locked_until or self.retry_after or self.processed_at or self.dead_at
        """The column whose format `:now` has in a custom statement."""

        self.order_by = "ORDER BY " + ", ".join(schema[name].ref for name in self.order)
        self.unfinished = all_of(
            f"{self.group.sql} = %(group)s" if self.group else None,
            f"{self.processed_at.sql} IS NULL" if self.processed_at else None,
            f"{self.dead_at.sql} IS NULL" if self.dead_at else None,
            f"{self.id.sql} IS NOT NULL" if self.id.nullable else None,
        )
        """A condition for the rows of this queue that are neither processed nor dead."""
        self.due = all_of(self.unfinished, null_or_past(self.retry_after) if self.retry_after else None)
        self.claimable = all_of(self.due, null_or_past(self.locked_until) if self.locked_until else None)
        """A condition for the unfinished rows that are due, and have no unexpired lease."""
        self.by_ids = self.id.among("ids")
        self.stored_attempt = self.attempt.ref if self.attempt else "NULL"
        self.next_attempt = "NULL"
        self.increment = ""
        if self.attempt:
            # An ORM may write 0 to a column that counts from 1. A row lock's claim writes nothing, so it reads that 0.
            counted = f"COALESCE(NULLIF({self.attempt.ref}, 0), {schema.first_attempt}) + 1"
            uncounted = f"COALESCE({self.attempt.ref}, {schema.first_attempt}) + 1"
            self.next_attempt = counted if self.counts_on_claim else uncounted
            self.increment = f"{self.attempt.sql} = {counted}"

        unique_name = table.unique_key if self.unique_key else None
        set_name = table.member_of if self.member_of else None
        roles = (table.id, table.attempt, table.payload, table.headers, table.partition_key, unique_name, set_name)
        present = [name for name in roles if name]
        *positions, unique_key, member_of = [present.index(name) if name else _ABSENT for name in roles]
        self._fields = itemgetter(*positions, _FIRST_ATTEMPT, unique_key, member_of)
        self._looks_for_marks = bool(spec.set_listing and self.member_of)
        """Whether a claim also selects whether any job set is cancelled, which saves a statement for that."""
        self._width = len(present)
        self._names = schema.names

    # --- reading

    index_hint = ""
    claim_lock = " FOR UPDATE SKIP LOCKED"

    def selected(self, *, counted: bool = False, is_capped: bool = False) -> list[str]:
        """Return the select list of a claim, which `row` parses. With `counted`, the attempt is already incremented.

        With `is_capped`, a payload that is longer than the parameter `largest_body` is selected as NULL.

        Missing roles are left out instead of selected as NULL, because drivers spend more on a column than on a value.
        """
        table = self.table
        number = self.stored_attempt if counted else self.next_attempt
        attempt = [number] if self.attempt else []
        content = [self.schema[name].as_content for name in (table.payload, table.headers, table.partition_key) if name]
        if is_capped and table.payload:
            is_too_large = self.schema[table.payload].is_longer("largest_body")
            content[0] = f"CASE WHEN {is_too_large} THEN NULL ELSE {content[0]} END"
        content += [column.as_name for column in (self.unique_key, self.member_of) if column]
        if self._looks_for_marks:
            content.append(any_set_is_cancelled(self.spec.set_listing))
        if self.cancelled_at:
            content += [self.schema["ticket"].as_name, self.schema["progress"].ref, self._has_cancelled_at]
        whole = [] if table.payload else [column.ref for column in self.schema.columns.values()]
        return [self.id.as_id, *attempt, *content, *whole]

    def row(self, values: Sequence[Any], until: Any = None, *, counted: bool = False) -> ClaimedRow:
        """Build a `ClaimedRow` from the values that a claim has read with the select list `selected`."""
        row = ClaimedRow(until, *self._fields((*values, None, self.schema.first_attempt)))
        if self.cancelled_at:
            row.tracked = values[-3:]
        if self._looks_for_marks:
            row.is_any_set_cancelled = bool(values[self._width])
        elif self.table.payload is None:
            row.payload = columns = dict(zip(self._names, values[self._width :], strict=True))
            if self.locked_until:
                columns[self.locked_until.name] = None
            if counted and self.attempt and isinstance(row.attempt, int):
                columns[self.attempt.name] = row.attempt - 1
        return row

    not_skipped: str
    """A condition that excludes the ids in the list parameter `skip`, which may be empty."""

    def next_rows(self, *conditions: str, lock: str = "") -> str:
        """Return the clauses from FROM to `lock` for the next claimable rows. Binds `group`, `skip` and `limit`.

        In an ordered or fair table, these are the rows without a key.
        """
        keyless = f"{self.keys.key.sql} IS NULL" if self.keys else None
        where = all_of(self.claimable, keyless, self.not_skipped, *conditions)
        if ranges := self._priority_ranges(self.due):
            return self._in_ranges(ranges, where, lock)
        return self._first(where, lock)

    def _priority_ranges(self, due: str = "") -> list[str]:
        """Return conditions that divide the priorities into ranges, one for each priority with many future rows.

        Further ranges cover the priorities around those. A scan can start or stop at a due time only within one
        priority.
        """
        crowded = self.spec.crowded
        if not (self.table.priority and crowded):
            return []
        priority = self.schema[self.table.priority].ref
        ranges = [f"{priority} < {crowded[0]}"]
        for low, high in zip_longest(crowded, crowded[1:]):
            below = "" if high is None else f"{priority} < {high}"
            ranges += [all_of(f"{priority} = {low}", due), all_of(f"{priority} > {low}", below)]
        return ranges

    def _first(self, where: str, lock: str = "") -> str:
        """Return the clauses from FROM to `lock` for the first `limit` rows, in claim order, that meet a condition."""
        return f"FROM {self.schema.sql} AS j{self.index_hint} WHERE {where} {self.order_by} LIMIT %(limit)s{lock}"

    def _in_ranges(self, ranges: Sequence[str], where: str, lock: str) -> str:
        """Return clauses that read consecutive ranges of the claim's index until there are enough rows.

        An outer ORDER BY would read all the ranges.
        """
        parts = (f"SELECT * FROM (SELECT j.* {self._first(all_of(each, where), lock)}) AS part" for each in ranges)
        return f"FROM ({' UNION ALL '.join(parts)}) AS j LIMIT %(limit)s"

    def row_at(self, offset: int, above: float | None) -> str:
        """Select the priority of one row in claim order, and whether it is due. Binds `group` and `limit`."""
        priority = self.schema[self.order[0]].ref
        where = all_of(self.unfinished, None if above is None else f"{priority} > {above}")
        return f"SELECT {priority}, {self.due} {self._first(where)} OFFSET {offset}"

    @cached_property
    def candidates(self) -> str:
        """The query for the ids of the next claimable rows, which does not lock them."""
        return f"SELECT {self.id.as_id} {self.next_rows()}"

    @cached_property
    def peek(self) -> str:
        """A query that takes no locks, and returns a row if a claim may find one."""
        return cast("str", self.keys.peek) if self.keys else self.candidates

    @cached_property
    def upcoming(self) -> list[str]:
        """Queries that together select, as `due`, the first due times after `since` of rows that are not leased."""
        if (column := self.retry_after) is None:
            return []
        later = f"{column.ref} > (SELECT {column.time.from_now('%(since)s')})"
        where = all_of(self.unfinished, later, null_or_past(self.locked_until) if self.locked_until else None)
        select = f"SELECT {column.ref} AS due FROM {self.schema.sql} AS j"
        first = f"ORDER BY {column.ref} LIMIT 16"
        return [f"{select} WHERE {all_of(each, where)} {first}" for each in self._priority_ranges() or [""]]

    @cached_property
    def lock_next(self) -> str:
        """The query that locks and reads the next claimable rows."""
        return f"SELECT {', '.join(self.selected())} {self.next_rows(lock=self.claim_lock)}"

    @property
    def settle_lock(self) -> str:
        """The lock that finishing a row needs. Deleting it may need a stronger one than claiming it."""
        return self.claim_lock

    @cached_property
    def existing(self) -> str:
        """The query for the ids in the parameter `ids` that the queue table has. A lock clause may follow."""
        return f"SELECT {self.id.as_id} FROM {self.schema.by_key(self.table.id)} WHERE {self.by_ids}"

    @cached_property
    def relock(self) -> str:
        """Lock the rows `ids` that are still claimable, and select each id with its next attempt."""
        where = all_of(self.by_ids, self.claimable)
        return f"SELECT {self.id.as_id}, {self.next_attempt} FROM {self.schema.sql} AS j WHERE {where}{self.claim_lock}"

    @property
    def on_lease(self) -> str:
        """What a claim assigns besides the lease, if anything."""
        if self.cancelled_at is None:
            return self.increment
        started_at: Column = self.schema["started_at"]
        return f"{self.increment}, {started_at.sql} = {started_at.time.stamp}"

    @property
    def lease(self) -> Column:
        """The `locked_until` column of a queue that uses leases."""
        assert self.locked_until is not None  # noqa: S101 -- checked when the strategy was chosen
        return self.locked_until

    @cached_property
    def token(self) -> str:
        """The select list of a row's `Token`."""
        return f"{self.id.as_id}, {self.lease.time.exact(self.lease.ref)}, {self.stored_attempt}"

    @property
    def _has_cancelled_at(self) -> str:
        return f"{self.cancelled_at.ref} IS NOT NULL" if self.cancelled_at else "1 = 0"

    @cached_property
    def read_marks(self) -> str:
        """Select the id of each of the rows `ids`, the arguments of `mark_of`, and whether any job set is cancelled."""
        names = [column.as_name if column else "NULL" for column in (self.unique_key, self.member_of)]
        any_set = any_set_is_cancelled(self.spec.set_listing) if self.spec.set_listing else "1 = 0"
        columns = ", ".join([self.id.as_id, self.stored_attempt, *names, self._has_cancelled_at, any_set])
        return f"SELECT {columns} FROM {self.schema.by_key(self.table.id)} WHERE {self.by_ids}"

    @cached_property
    def unexpired(self) -> str:
        """A condition that holds while a row is leased."""
        return f"{self.lease.sql} > {self.lease.time.now}"

    @cached_property
    def read_leases(self) -> str:
        """The query for the `Token` of each of the rows `ids`, and for whether its lease is unexpired."""
        return f"SELECT {self.token}, {self.unexpired} FROM {self.schema.sql} AS j WHERE {self.by_ids}"

    @cached_property
    def leases_ending(self) -> str:
        """The query for the leases that end between `earliest` and `latest`: their `Token`, their end, and the time."""
        time = self.lease.time
        earliest = time.from_now("%(earliest)s")
        latest = time.from_now("%(latest)s")
        where = all_of(self.unfinished, f"{self.lease.ref} BETWEEN (SELECT {earliest}) AND (SELECT {latest})")
        selected = f"{self.token}, {time.exact(self.lease.ref)}, {time.exact_now}"
        return f"SELECT {selected} FROM {self.schema.sql} AS j WHERE {where} LIMIT %(limit)s"

    given_order = ""
    """An ORDER BY that follows the list `ids`, for ids that Python cannot match with those of a custom claim."""

    @cached_property
    def verify_claim(self) -> str:
        """Select the rows `ids` of a custom claim that this transaction holds: whether each is due, then `selected`."""
        columns = ", ".join(self.selected(counted=self.counts_on_claim))
        query = f"SELECT {self.due}, {columns} FROM {self.schema.sql} AS j WHERE {self.by_ids}"
        if self.locked_until:
            return f"{query} AND {self.locked_until.equals('until')}{self.given_order}"
        return f"{query} AND {self.due}{self.given_order}{self.claim_lock}"

    def literal(self, text: str) -> str:
        """Quote a string."""
        return "'" + text.replace("'", "''").replace("%", "%%") + "'"

    def key_parts(self, as_text: Callable[[Any], str]) -> list[str]:
        """Return the expressions that make up an advisory key. `as_text` converts a column."""
        parts = cast("AdvisoryLock", self.spec.strategy).parts
        return [self.literal(part) if isinstance(part, str) else as_text(self.schema[part.name]) for part in parts]

    # --- writing

    def update(self, assignments: str, written: Column | None = None) -> str:
        """Return an UPDATE of claimed rows, by default the rows `ids`. It sets `written` to a value other than NULL."""
        return self.schema.update_by_key(assignments, self.table.id)

    @property
    def delete(self) -> str:
        """Delete claimed rows, identified as for `update`."""
        return self.delete_by_ids

    @property
    def delete_by_ids(self) -> str:
        """Delete the rows `ids`."""
        return self.schema.delete(self.table.id)

    def _end_claim(self, column: Column | None = None, value: str = "", *, attempt: str = "", headers: str = "") -> str:
        """Return an UPDATE that clears any lease and sets `column` to `value`, or "" if there is nothing to write.

        `attempt` and `headers` are the assignments to those columns, if any.
        """
        assignments = (
            f"{self.locked_until.sql} = NULL" if self.locked_until else "",
            f"{column.sql} = {value}" if column else "",
            attempt,
            headers,
        )
        if not any(assignments):
            return ""
        return self.update(", ".join(filter(None, assignments)), column)

    @property
    def _counted(self) -> str:
        """The assignment with which a settlement counts the attempt, or "" if the claim has counted it."""
        return "" if self.counts_on_claim else self.increment

    @property
    def _refunded(self) -> str:
        """The assignment that takes back the attempt that the claim has counted, or "" if it has counted none."""
        return f"{self.attempt.sql} = {self.attempt.ref} - 1" if self.attempt and self.counts_on_claim else ""

    @cached_property
    def finish(self) -> str:
        """Mark rows as processed, or delete them."""
        return self._end_claim(self.processed_at, self.processed_at.time.now) if self.processed_at else self.delete

    @cached_property
    def put_back(self) -> str:
        """Make rows claimable again, with this attempt counted."""
        return self._end_claim(attempt=self._counted)

    @cached_property
    def refund(self) -> str:
        """Make rows claimable again, with the attempt that they had before the claim."""
        return self._end_claim(attempt=self._refunded)

    delay_placeholder = "%(delay)s"

    @cached_property
    def delay(self) -> str:
        """The UPDATE that releases claimed rows with this attempt counted, to be due after the parameter `delay`."""
        return self._delayed(self._counted)

    @cached_property
    def postpone(self) -> str:
        """The UPDATE that releases claimed rows without using an attempt, to be due after the parameter `delay`."""
        return self._delayed(self._refunded)

    def _delayed(self, attempt: str, headers: str = "") -> str:
        column = self.retry_after
        if column is None:
            return ""
        due = column.time.from_now(self.delay_placeholder)
        if self.cancelled_at:  # If the row was marked just now, the next claim ends it.
            due = f"CASE WHEN {self._has_cancelled_at} THEN {column.ref} ELSE {due} END"
        return self._end_claim(column, due, attempt=attempt, headers=headers)

    def headers_with_cause(self, column: Column) -> str:
        """Return an expression for a leased row's headers with the parameter `cause`, a result of `cause_member`.

        It replaces any earlier cause. It may fail, but must not change the application's headers.
        """
        raise NotImplementedError

    @cached_property
    def _store_cause(self) -> str:
        return f"{self.headers.sql} = {self.headers_with_cause(self.headers)}" if self.headers else ""

    @cached_property
    def put_back_with_cause(self) -> str:
        """The UPDATE that makes rows claimable again, counts the attempt, and stores `cause` in their headers."""
        return self._end_claim(attempt=self._counted, headers=self._store_cause)

    @cached_property
    def delay_with_cause(self) -> str:
        """The UPDATE that makes rows due after `delay`, counts the attempt, and stores `cause` in their headers."""
        return self._delayed(self._counted, self._store_cause)

    @cached_property
    def postpone_with_cause(self) -> str:
        """The UPDATE that makes rows due after `delay`, uses no attempt, and stores `cause` in their headers."""
        return self._delayed(self._refunded, self._store_cause)

    @cached_property
    def regroup(self) -> str:
        """Move rows to the group `to`, without their unique keys, which rows of that group may have."""
        key = self.schema.get(self.table.unique_key)
        if not self.group:
            return ""
        clear_key = f", {key.sql} = NULL" if key else ""
        return self._end_claim(self.group, f"%(to)s{clear_key}")

    @cached_property
    def mark_dead(self) -> str:
        """Mark rows as dead letters."""
        return self._end_claim(self.dead_at, self.dead_at.time.now) if self.dead_at else ""

    def settlement(self, action: SettlementAction) -> tuple[str, dict[str, Any]]:
        """Return the statement and parameters for a single-statement action. The caller identifies the rows."""
        match action:
            case Finish():
                return self.finish, {}
            case PutBack(failure=FailureRecord() as failure):
                return self.put_back_with_cause, {"cause": cause_member(failure), **PATTERNS}
            case Delay(duration, failure=FailureRecord() as failure) if self.retry_after:
                sql = self.postpone_with_cause if action.refund else self.delay_with_cause
                delay = self.retry_after.time.offset(duration)
                return sql, {"delay": delay, "cause": cause_member(failure), **PATTERNS}
            case PutBack(count):
                sql = self.put_back if count or self.locked_until else ""
                return sql, {}
            case Delay(0, refund=True):
                return self.refund, {}
            case Delay(duration) if self.retry_after:
                sql = self.postpone if action.refund else self.delay
                return sql, {"delay": self.retry_after.time.offset(duration)}
            case MoveToGroup(group) if self.group:
                return self.regroup, {"to": group}
            case MarkDead() if self.dead_at:
                return self.mark_dead, {}
            case _:
                raise StatementFailed(f"table {self.table.name!r} lacks the column that this settlement action needs")

    def settlements(self, actions: Iterable[tuple[Any, SettlementAction]]) -> list[tuple[str, dict[str, Any]]]:
        """Return one statement for each distinct action that writes, given pairs of an id and an action."""
        grouped: dict[SettlementAction, list[Any]] = {}
        endings: dict[Any, Ending] = {}
        for row_id, action in actions:
            if type(action) is Finish and action.ending is not None:
                endings[row_id] = action.ending
                grouped.setdefault(_FINISH, []).append(row_id)
            else:
                grouped.setdefault(action, []).append(row_id)
        statements = ((*self.settlement(action), ids) for action, ids in grouped.items())
        writes = [(sql, {**parameters, "ids": ids}) for sql, parameters, ids in statements if sql]
        return [self._record_endings(endings), *writes] if endings else writes

    # --- tracked jobs

    def to_history(self, **ending: str) -> str:
        """Return an INSERT into the history, up to its FROM clause, given SQL for the parts of an `Ending`."""
        return copy_to_history(self.spec.history, self.schema.columns, **ending)

    def _record_endings(self, endings: Mapping[Any, Ending]) -> tuple[str, dict[str, Any]]:
        """Return the statement that copies locked rows to the history, given their endings by id."""
        raise NotImplementedError

    @cached_property
    def save_progress(self) -> str:
        """The UPDATE that sets the progress of the rows `ids` to `value`."""
        column: Column = self.schema["progress"]
        return self.schema.update_by_key(f"{column.sql} = {column.bound('value')}", self.table.id)

    @cached_property
    def give_ticket(self) -> str:
        """The UPDATE that gives the row in `ids` the ticket `value`, unless it has one."""
        column: Column = self.schema["ticket"]
        return self.schema.update_by_key(
            f"{column.sql} = COALESCE({column.ref}, {column.bound('value')})", self.table.id
        )

    @cached_property
    def read_tickets(self) -> str:
        """The query for the ids and the tickets of the rows `ids`."""
        columns = f"{self.id.as_id}, {self.schema['ticket'].as_name}"
        return f"SELECT {columns} FROM {self.schema.by_key(self.table.id)} WHERE {self.by_ids}"

    # --- replaying

    def resets(self) -> tuple[dict[str, str], dict[str, Any]]:
        """Return the expressions, by column, that make a row a new message of this queue, and their parameters."""
        marks = (self.locked_until, self.processed_at, self.dead_at, self.cancelled_at)
        expressions = {column.name: "NULL" for column in marks if column}
        parameters: dict[str, Any] = {"to": self.spec.group, "due": None}
        if self.attempt:
            expressions[self.attempt.name] = str(self.schema.first_attempt)
        if self.retry_after:
            expressions[self.retry_after.name] = self.retry_after.time.from_now("%(due)s")
            parameters["due"] = self.retry_after.time.offset(0.0)
        if self.group:
            expressions[self.group.name] = self.group.bound("to")
        return expressions, parameters

    # --- dead-lettering

    @cached_property
    def read_for_move(self) -> str:
        """Select the id and headers of the rows `ids`, and whether each has a key."""
        key = self.schema.get(self.table.partition_key)
        headers = self.headers.as_content if self.headers else "NULL"
        columns = ", ".join([self.id.as_id, headers, f"{key.ref} IS NOT NULL" if key else "1 = 0"])
        return f"SELECT {columns} FROM {self.schema.by_key(self.table.id)} WHERE {self.by_ids}"

    def ids_in(self, table: TableSchema[Any]) -> str:
        """Return a query for the ids in the parameter `ids` that another table, with the same id column, has."""
        column: Column = table[self.table.id]
        return f"SELECT {column.as_id} FROM {table.sql} AS j WHERE {column.among('ids')}"

    def has_arbitrary_ids(self, dead: TableSchema[Any]) -> bool:
        """Return whether ids are generated, so that a dead letter loses nothing with its id."""
        return self.id.filled or dead[self.table.id].filled or self.table.id in self.table.defaults

    def renumbers(self, dead: TableSchema[Any]) -> bool:
        """Return whether a dead letter gets a new id if its id is already in use in the dead-letter table."""
        column: Column = dead[self.table.id]
        replaceable = column.integer or column.textual or column.binary or column.type == "uuid" or not dead.typed
        unique = any(dead.fold(column.name) in key and key <= self.schema.columns.keys() for key in dead.unique)
        return unique and replaceable and (self.headers is not None or self.has_arbitrary_ids(dead))

    def set_headers(self, rows: Sequence[MovedRow]) -> list[Query]:
        """Return statements that store the rows' new headers, if they have any. The last selects what was stored."""
        column = self.headers
        rows = [row for row in rows if row.headers is not None]
        if column is None or not rows:
            return []
        as_bytes = column.binary and not column.textual
        values = [cast("str", row.headers).encode() if as_bytes else row.headers for row in rows]
        check = f"SELECT {column.as_content} FROM {self.schema.by_key(self.table.id)} WHERE {self.by_ids}"
        ids = [row.id for row in rows]
        return [*self._set_each(column, ids, values), (check, {"ids": ids})]

    def _set_each(self, column: Column, ids: list[Any], values: list[Any]) -> list[Query]:
        """Return statements that give each row its own value."""
        sql = self.schema.update(f"{column.sql} = {column.bound('value')}", self.by_ids)
        return [(sql, {"ids": [row_id], "value": value}) for row_id, value in zip(ids, values, strict=True)]

    def move(self, dead: TableSchema[Any], rows: Sequence[MovedRow]) -> MoveStatements:
        """Return the statements that move rows to another table, without their leases."""
        source = f"FROM {self.schema.by_key(self.table.id)} WHERE {self.by_ids}{self.schema.for_update}"

        def copy(row_id: str) -> str:
            columns = self.schema.writable
            values: list[str] = []
            for column in columns:
                if column is self.id:
                    values.append(row_id)
                elif column is self.locked_until:
                    values.append("NULL")
                else:
                    values.append(column.ref)
            return dead.insert([each.name for each in columns], f"SELECT {', '.join(values)} {source}")

        copies: list[Query] = [(copy(self.id.ref), {"ids": [row.id for row in rows if row.new_id is None]})]
        if renumbered := [row for row in rows if row.new_id is not None]:
            sql = copy(dead[self.table.id].bound("id"))
            copies += [(sql, {"ids": [row.id], "id": row.new_id}) for row in renumbered]
        return MoveStatements(self.set_headers(rows), copies, [(self.delete_by_ids, {"ids": [row.id for row in rows]})])

    @abstractmethod
    def custom(self, sql: str, parameters: Parameters) -> tuple[str, Parameters]:
        """Translate a user's statement, which has `:name` parameters, for `Session.execute_custom`. Supplies `:now`."""

    # --- validation

    checked: Sequence[str] = ()
    """The names of the subclass's statements. Validation tries them, to report missing privileges at start-up."""

    def built_in(self) -> dict[str, str]:
        """Return the statements that this queue can run, by name."""
        names = (*self.checked, "candidates", "finish", "put_back", "refund", "delay", "regroup", "mark_dead")
        statements = {name: getattr(self, name) for name in names}
        if self.spec.history:
            statements["history"] = f"{self.to_history()} FROM {self.schema.sql} AS j WHERE 1 = 0"
        if self.keys:
            statements |= self.keys.built_in()
        if self.key_limit:
            statements |= self.key_limit.built_in()
        return {name: sql for name, sql in statements.items() if sql}

    def sample_parameters(self) -> dict[str, Any]:
        """Return parameters with which any of the statements can be planned, and affects no rows of the queue."""
        nulls = dict.fromkeys(("id", "group", "to", "token", "until", "attempt", "delay", "key"))
        no_caps = dict.fromkeys(("last_attempt", "largest_body"))
        next_time = {"moved_key": "", "steps": 0.0, "earliest": 0.0}  # Their columns cannot be NULL.
        return {**nulls, **no_caps, **next_time, "ids": [], "skip": [], "limit": 0, "lease": 1}


def key_columns(table: Table[Any]) -> list[str]:
    """Return the columns of the index that enforces a table's unique keys: any group, and `unique_key`."""
    return [name for name in (table.group, table.unique_key) if name]


def no_unique_index(table: Table[Any], problem: str, declaration: str) -> str:
    """Return the error text for a `unique_key` column that lacks a unique index which compares keys exactly."""
    return (
        f"column {table.unique_key!r} (unique_key) {problem}; declare it {declaration}, with a unique index on "
        f"({', '.join(key_columns(table))}) that is not partial"
    )
