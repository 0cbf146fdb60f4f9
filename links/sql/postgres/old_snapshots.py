"""Keep claims cheap while an old snapshot keeps finished rows from being removed.

Those rows collect at the head of the claim's index, where every claim would read them. Meanwhile, claims therefore
start at a recent position. About once a second that is looked up from the head again, for the rows that have become
claimable behind it: those that were retried, released or committed late, and more urgent ones.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from links.sql.consuming.claims import ClaimRequest
from links.sql.consuming.store import FinishedRows
from links.sql.model.session import Parameters, Query, StatementFailed
from links.sql.model.timing import TIMING, pace
from links.sql.postgres.session import PostgresSession
from links.sql.postgres.statements import PostgresStatements, with_limit
from links.sql.schemas.prepared import PreparedQueue

_MANY_ENTRIES: Final = 5000
"""A claim that reads this many index entries before its first row is slow."""
_OLDEST: Final = """SELECT what, xid::text, COALESCE(extract(epoch FROM now() - since)::float8, 0) FROM (
    SELECT 'the transaction of process ' || pid, backend_xid, xact_start, 0 FROM pg_catalog.pg_stat_activity
    UNION ALL SELECT 'a prepared transaction', transaction, prepared, 0 FROM pg_catalog.pg_prepared_xacts
    UNION ALL SELECT 'replication slot ' || slot_name, xmin, NULL, 1 FROM pg_catalog.pg_replication_slots
    UNION ALL SELECT CASE WHEN datid IS NULL THEN 'the standby' ELSE 'the transaction' END || ' of process ' || pid,
        backend_xmin, xact_start, 1 FROM pg_catalog.pg_stat_activity
    WHERE (datid IS NULL OR datname = current_database()) AND pid <> pg_backend_pid()
        AND backend_type IS DISTINCT FROM 'autovacuum worker'
        AND pid NOT IN (SELECT pid FROM pg_catalog.pg_stat_progress_vacuum)
) AS h(what, xid, since, rank) WHERE xid IS NOT NULL ORDER BY age(xid) DESC, rank, since LIMIT 1"""
"""What holds back VACUUM the most. Without a privilege, the start of another user's transaction is unknown."""
_ENTRIES_READ: Final = """WITH t AS (
    SELECT relid::oid FROM pg_catalog.pg_partition_tree(%(oid)s::oid) UNION SELECT %(oid)s::oid)
SELECT sum(pg_catalog.pg_stat_get_xact_tuples_returned(relid)) FROM (
    SELECT relid FROM t UNION ALL SELECT indexrelid FROM pg_catalog.pg_index JOIN t ON indrelid = relid) r"""


class _Holder(NamedTuple):
    what: str
    xid: str
    since: float


_LATEST: Final = WeakKeyDictionary[PostgresSession, tuple[float, _Holder | None]]()
"""When each session last asked, and the answer, which the queues that share it share too."""


async def _oldest(session: PostgresSession) -> _Holder | None:
    asked_at, holder = _LATEST.get(session.underlying, (-math.inf, None))
    if (now := time.monotonic()) >= asked_at + TIMING.snapshot_check:
        rows = (await session.execute(_OLDEST)).rows
        holder = next((_Holder(what, xid, now - age) for what, xid, age in rows), None)
        _LATEST[session.underlying] = now, holder
    return holder


class DeadRows(FinishedRows):
    """Notices finished rows that slow down one queue's claims, and lets the claims start after them.

    Times are monotonic. The async methods raise no `StatementFailed`, and must not be called in a transaction.
    """

    def __init__(self, queue: PreparedQueue[Any]) -> None:
        self._queue = queue
        self._may_skip = not (queue.table.fifo or queue.table.ordered or "claim" in queue.spec.custom)
        self._holder: _Holder | None = None
        self._skipping: PostgresStatements | None = None
        """The statements to which `_start` applies, while rows are skipped."""
        self._start: Sequence[str] | None = None
        self._scanned_for: ClaimRequest | None = None
        self._next_scan = self._next_step = -math.inf

    def claimed(self) -> None:
        self.suspected = True

    async def watch(self, session: PostgresSession) -> None:
        """Look for an old snapshot, unless that was done recently or claims do it."""
        if self._skipping is None and time.monotonic() >= self._next_scan:
            await self._scan(session, ClaimRequest(1))

    async def advance(self, session: PostgresSession, request: ClaimRequest) -> None:
        """Before a claim, move its start to the first row that can be claimed, unless that was done recently."""
        if self._skipping is None:
            return
        if (now := time.monotonic()) >= self._next_scan or self._skipping is not self._queue.statements:
            await self._scan(session, request)
        elif now >= self._next_step:
            self._next_step = now + TIMING.skip_step
            try:
                self._move((await session.execute(*self._bounded(*self._first_row(request)))).rows)
            except StatementFailed:  # the claim reports it
                self._start = None

    def apply(self, sql: str, parameters: Parameters, request: ClaimRequest) -> Query:
        """Make a claim start at the current position, and ask for another one if that may overlook a row."""
        skips = self._start is not None and self._skipping is self._queue.statements
        self.overlooked_until = self._next_scan if skips and request is not self._scanned_for else None
        return self._bounded(sql, parameters) if skips else (sql, parameters)

    def _bounded(self, sql: str, parameters: Parameters) -> Query:
        if self._start is None or self._skipping is None:
            return sql, parameters
        start = {f"start{index}": value for index, value in enumerate(self._start)}
        return self._skipping.from_start(sql), {**parameters, **start}

    def _first_row(self, request: ClaimRequest) -> Query:
        statements = self._queue.statements
        sql = statements.first_position if self._may_skip else statements.peek
        return with_limit(sql, 1), {"group": self._queue.group, "skip": request.excluded()}

    def _move(self, rows: Sequence[Sequence[str | None]]) -> None:
        for row in rows:
            self._start = None if None in row else [str(value) for value in row]

    async def _scan(self, session: PostgresSession, request: ClaimRequest) -> None:
        """Find the first row from the head. If many entries are in the way, look for an old snapshot."""
        started = time.monotonic()
        statements = self._queue.statements
        rows = None
        self._next_scan, pause = started + TIMING.snapshot_check, TIMING.dead_row_check
        count = _ENTRIES_READ, {"oid": statements.schema.oid}
        try:
            before, first, after = await session.batch(count, self._first_row(request), count)
            slow = after.value - before.value >= _MANY_ENTRIES
            age = self._age_of(await _oldest(session)) if slow else -math.inf
        except StatementFailed:  # claims start at the head, and the last report stands
            pass
        else:
            self.suspected = slow
            pause = TIMING.snapshot_check if slow else pause
            rows = first.rows if age >= TIMING.blamed_snapshot else None
            self.slowdown = None if rows is None or age < TIMING.old_snapshot else self._describe()
        now = time.monotonic()
        self._next_scan = max(started + pause, now + pace(now - started, 0.0, TIMING.longest_skip))
        if rows is None or not self._may_skip or self._skipping is not statements:
            self._skipping = self._start = None
        if rows is not None and self._may_skip:
            self._skipping, self._scanned_for, self._next_step = statements, request, -math.inf
            self._move(rows)

    def _age_of(self, holder: _Holder | None) -> float:
        """Return for how long the same transaction id has held back VACUUM, at least."""
        if holder is not None and self._holder is not None and holder.xid == self._holder.xid:
            holder = holder._replace(since=min(holder.since, self._holder.since))
        self._holder = holder
        return -math.inf if holder is None else time.monotonic() - holder.since

    def _describe(self) -> str:
        return (
            f"table {self._queue.table.name!r}: {self._holder and self._holder.what} holds an old snapshot, so VACUUM "
            "cannot remove finished rows and the table grows; messages are still delivered, but some start later; end "
            "that transaction, or let the standby or slot catch up"
        )
