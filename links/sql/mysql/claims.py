"""Lease, row lock and advisory lock primitives for MySQL and MariaDB.

These servers have neither UPDATE … RETURNING nor UPDATE … SKIP LOCKED, and MySQL cannot wait less than a second for a
lock. So a change of leases is a transaction of two round trips. The first locks and reads rows, skipping those that are
locked. The second writes them by id, and commits. A leased row is written only if it still has its *token*: the id,
lease expiry and attempt that its claim or renewal set. If the table has triggers, the rows are read back before the
commit, and a change that a trigger has undone does not count.

For example, `settle_and_claim` gets acks for the rows 7 and 8, and a request for two rows. The first round trip begins
a transaction, reads the tokens of 7 and 8, and locks the due rows 9 and 10. Another consumer has leased row 8
meanwhile, so its token differs. The second round trip finishes 7, leases 9 and 10, and commits. The result has the
index 0, for the row that was changed, and the rows 9 and 10.

A *guard* is a named lock (GET_LOCK) on a key that is ordered or has a limit. Named locks outlast transactions, so every
path must release them explicitly. The advisory strategy holds one for each claimed row.
"""

import contextlib
import time
from collections import deque
from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from functools import partial
from itertools import chain, islice
from typing import Any, Final, NamedTuple, Self

from links.sql.consuming.claims import Candidate, Candidates, ClaimRequest, ClaimResult
from links.sql.leases.store import HeadsClaimed, KeysClaimed, LeaseStore
from links.sql.locks.advisory_locks import AdvisoryStore
from links.sql.locks.row_locks import RowLockStore
from links.sql.model.codec import ClaimedRow, Token
from links.sql.model.key_limit_statements import KeyLimitStatements
from links.sql.model.session import (
    NoRowsAffected,
    Parameters,
    Query,
    Result,
    Statement,
    StatementFailed,
)
from links.sql.mysql.session import MysqlSession, literal
from links.sql.mysql.statements import AdvisoryStatements, LeaseStatements, MysqlStatements
from links.sql.schemas.prepared import PreparedQueue
from settlement.sql import SettlementAction

_LOOKAHEAD: Final = 31
"""How many extra candidates an advisory claim reads, for later claims and in case others take the first ones."""
_CANDIDATE_LIFETIME: Final = 0.05
"""For how many seconds the rows that one advisory claim has listed are candidates for later claims.

A more urgent row can be overtaken for that long.
"""
_UNLOCK_KEYS: Final = "DO RELEASE_ALL_LOCKS()"
_NO_WAIT: Final = "/*M! SET STATEMENT innodb_lock_wait_timeout = 0 FOR */ "
"""A prefix that makes a statement fail at once on a locked row.

Only MariaDB executes it. MySQL cannot wait for less than a second.
"""


class _TwoTrips:
    """A transaction of two round trips, one that locks and reads and one that writes.

    A `last` statement follows its COMMIT in the same round trip. With `no_wait`, MariaDB's writes do not wait for row
    locks. If a transaction is already open, this joins it, does not commit, and ignores both options.
    """

    def __init__(self, session: MysqlSession, *, no_wait: bool, last: str = "") -> None:
        self._session = session
        self._own = not session.in_transaction
        self._end: list[str] = []
        if self._own:
            self._end = ["COMMIT", last] if last else ["COMMIT"]
        self.ended = False
        """Whether the COMMIT and any `last` statement have run."""
        self._prefix = _NO_WAIT if no_wait and self._own else ""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._own and self._session.in_transaction:
            await self._session.rollback()  # noqa: ASYNC102 -- runs in a thread

    async def read(self, *statements: Statement) -> list[Result]:
        begin = () if self._session.in_transaction else (self._session.begin,)
        return (await self._session.batch(*begin, *statements))[len(begin) :]

    async def write(self, writes: list[Query], check: Statement | None = None) -> dict[Any, _Stored]:
        """Run the writes and then the query `check`, and commit. Returns the leases that `check` has read, by id."""
        statements: list[Statement] = [(self._prefix + sql, parameters) for sql, parameters in writes]
        if check:
            statements.append(check)
        statements += self._end
        results = await self._session.batch(*statements) if statements else []
        self.ended = self._own
        rows = results[-1 - len(self._end)].rows if check else ()
        return {row.id: row for row in map(_Stored._make, rows)}


class _Stored(NamedTuple):
    """A row's lease as the table has it, read back with `Statements.read_leases`."""

    id: Any
    until: Any
    attempt: Any
    unexpired: Any


class _KeyRead(NamedTuple):
    """A query that locks rows of one key of a fair table, and the most rows to take from it."""

    key: Any
    sql: str
    most: int


class MysqlLeases(LeaseStore[MysqlSession, LeaseStatements]):
    """Claims, renews and settles leased rows on MySQL. A settlement and the next claim share both round trips."""

    @property
    def sharing_key(self) -> Hashable:
        """A value that is equal for queues that must not share a transaction, or None if this one can share none.

        Two groups that a collation takes for equal must not share, or both claims would select the same rows.
        """
        group = self.queue.group or ""
        if self.queue.table.ordered:  # its claims release named locks after the commit
            return None
        if super().sharing_key is None or not (group.isascii() and group.isprintable()):
            return None
        return self.queue.statements.schema.location, group.lower().rstrip()

    def _parameters(self, **more: Any) -> Parameters:
        return {"group": self.queue.group, "lease": self.queue.statements.lease.time.offset(self.duration), **more}

    def _claim_parameters(self, request: ClaimRequest, only: Any = None) -> Parameters:
        return self._parameters(
            limit=request.limit, skip=request.excluded(), id=only, largest_body=request.largest_body
        )

    @property
    def _no_wait(self) -> bool:
        """Whether writes should give up at once on a lock, because the table has just had a lock timeout."""
        return self.queue.statements.schema.rows_may_wait and not self.waits.limit()

    def _check(self, ids: list[Any]) -> Statement | None:
        """Return a query for what was stored, if a trigger may have changed it."""
        statements = self.queue.statements
        return (statements.read_leases, {"ids": ids}) if ids and statements.schema.triggers else None

    async def _commit(
        self,
        trips: _TwoTrips,
        writes: list[Query],
        settled: dict[int, Any],
        claim: Result | None,
        request: ClaimRequest | None = None,
    ) -> tuple[Collection[int], list[ClaimedRow] | None]:
        """Run the writes that settle rows, given as ids by index, and lease the rows that `claim` has locked.

        Returns the indexes of the settled rows, and the claimed rows or None if there was no claim.
        """
        statements = self.queue.statements
        rows = [statements.row(values, until) for until, *values in claim.rows] if claim else []
        taken = rows if request is None else request.to_lease(rows)
        if ids := [row.id for row in taken]:
            writes.append((statements.take, {"ids": ids, "until": taken[0].until}))
        stored = await trips.write(writes, self._check([*settled.values(), *ids]))
        if stored:
            # A row that still has a lease was not settled, and one without an unexpired lease was not claimed.
            settled = {index: key for index, key in settled.items() if key not in stored or stored[key].until is None}
            for row in taken:
                state = stored.get(row.id)
                if state and state.unexpired:
                    row.until = state.until
                    row.attempt = state.attempt
                else:
                    row.until = row.attempt = None
        return settled, rows if claim else None

    async def claim(self, session: MysqlSession, request: ClaimRequest, only: Any = None) -> list[ClaimedRow]:
        statements = self.queue.statements
        sql = statements.claim if only is None else statements.claim_one
        async with _TwoTrips(session, no_wait=self._no_wait) as trips:
            (found,) = await trips.read((sql, self._claim_parameters(request, only)))
            _, rows = await self._commit(trips, [], {}, found, request)
            return rows or []

    async def claim_heads(self, session: MysqlSession, heads: Mapping[Any, Any], request: ClaimRequest) -> HeadsClaimed:
        """Lock keys of an ordered table, and lease the next row of each. `heads` maps row ids to their keys.

        Choosing among more keys than are wanted takes a round trip of its own.
        """
        statements = self.queue.statements
        ids = [*heads]
        rows = list[ClaimedRow]()
        guards: list[Query] = [(statements.guard_keys, self._parameters(ids=ids, limit=request.limit))]
        trips = _TwoTrips(session, no_wait=self._no_wait, last=_UNLOCK_KEYS)
        try:
            if len(ids) > request.limit:
                chosen = await session.execute(*guards.pop())
                ids = [row_id for (row_id,) in chosen.rows]
            tried = ids if len(ids) == request.limit else heads
            keys = {f"key{number}": heads[row_id] for number, row_id in enumerate(ids)}
            if keys:
                claim = statements.claim_heads_of([*keys]), self._parameters(skip=request.excluded(), **keys)
                async with trips:
                    *guarded, found = await trips.read(*guards, claim)
                    if guarded:
                        ids = [row_id for (row_id,) in guarded[0].rows]
                    _, claimed = await self._commit(trips, [], {}, found)
                    rows = claimed or []
            return HeadsClaimed(rows, tried, ids)
        finally:
            if ids and not trips.ended:
                await session.rollback(_UNLOCK_KEYS)  # noqa: ASYNC102 -- runs in a thread

    async def claim_keys(self, session: MysqlSession, wanted: Mapping[Any, int], request: ClaimRequest) -> KeysClaimed:
        """Lease rows of some keys of a fair table. Under a limit, a first round trip locks the keys and counts."""
        statements = self.queue.statements
        limit: KeyLimitStatements | None = statements.key_limit
        trips = _TwoTrips(session, no_wait=self._no_wait, last="" if limit is None else _UNLOCK_KEYS)
        try:
            async with trips:
                reads = [_KeyRead(key, statements.claim_ready, count) for key, count in wanted.items()]
                busy: list[Any] = []
                if limit is not None:
                    reads, busy = await self._allowed_reads(trips, limit, wanted)
                found = await self._lock_rows(trips, reads, wanted, request)
                turns = [] if limit is None else limit.turns_taken(statements.row(row[1:]).key for row in found.rows)
                _, rows = await self._commit(trips, turns, {}, found)
                return KeysClaimed(rows or [], busy)
        finally:
            if limit is not None and not trips.ended:
                await session.rollback(_UNLOCK_KEYS)  # noqa: ASYNC102 -- runs in a thread

    async def _allowed_reads(
        self, trips: _TwoTrips, limit: KeyLimitStatements, wanted: Mapping[Any, int]
    ) -> tuple[list[_KeyRead], list[Any]]:
        """Lock some keys, and return the reads that their limit allows, and the keys that another claim has locked."""
        statements = self.queue.statements
        queries = {
            key: [(statements.guard_key, self._parameters(key=key, limit=1)), *limit.use_of([key])] for key in wanted
        }
        results = iter(await trips.read(*chain.from_iterable(queries.values())))
        reads: list[_KeyRead] = []
        busy: list[Any] = []
        for key, count in wanted.items():
            guard, *use = islice(results, len(queries[key]))
            if guard.value == 1:
                allowed = limit.allowance(key, use, count)
                reads.append(_KeyRead(key, statements.claim_expired, allowed.expired))
                reads.append(_KeyRead(key, statements.claim_fresh, allowed.fresh))
            elif guard.rows:
                busy.append(key)
        return [each for each in reads if each.most], busy

    async def _lock_rows(
        self, trips: _TwoTrips, reads: Sequence[_KeyRead], wanted: Mapping[Any, int], request: ClaimRequest
    ) -> Result:
        """Run reads that lock rows, and return the `wanted` rows of each key as if one claim had selected them."""
        skip = request.excluded()
        queries = [(each.sql, self._parameters(key=each.key, limit=each.most, skip=skip)) for each in reads]
        by_key: dict[Any, list[tuple[Any, ...]]] = {}
        for read, result in zip(reads, await trips.read(*queries) if queries else (), strict=True):
            by_key.setdefault(read.key, []).extend(result.rows)
        # Two spellings of a key find the same rows. Each row begins with its expiry and its id.
        by_id = {row[1]: row for key, rows in by_key.items() for row in rows[: wanted[key]]}
        # Each statement has computed an expiry of its own, but one is written for all the rows.
        until = next((row[0] for row in by_id.values()), None)
        return Result([(until, *row[1:]) for row in by_id.values()], len(by_id))

    async def settle(
        self, session: MysqlSession, actions: Sequence[SettlementAction], tokens: Sequence[Token]
    ) -> Collection[int]:
        changed, _ = await self.settle_and_claim(session, actions, tokens, None)
        return changed

    async def settle_and_claim(
        self,
        session: MysqlSession,
        actions: Sequence[SettlementAction],
        tokens: Sequence[Token],
        request: ClaimRequest | None,
    ) -> tuple[Collection[int], list[ClaimedRow] | None]:
        statements = self.queue.statements
        reads = [self.lock_statement(tokens)]
        if request is not None:
            reads.append((statements.claim, self._claim_parameters(request)))
        async with _TwoTrips(session, no_wait=self._no_wait) as trips:
            locked, *claim = await trips.read(*reads)
            held = {index: tokens[index].id for index in self.locked(locked, tokens)}
            writes = statements.settlements((row_id, actions[index]) for index, row_id in held.items())
            return await self._commit(trips, [*writes], held, claim[0] if claim else None, request)

    async def extend(self, session: MysqlSession, tokens: Sequence[Token]) -> dict[int, Token]:
        statements = self.queue.statements
        async with _TwoTrips(session, no_wait=self._no_wait) as trips:
            (locked,) = await trips.read(
                (statements.lock_to_extend, self._parameters(ids=[each.id for each in tokens]))
            )
            expiries = {Token(*token): until for *token, until in locked.rows}
            renewed = {
                index: token._replace(until=expiries[token]) for index, token in enumerate(tokens) if token in expiries
            }
            ids = [token.id for token in renewed.values()]
            if not ids:
                return {}
            new_expiry = next(iter(expiries.values()))  # one statement computes the same time for all rows
            write = statements.extend, {"ids": ids, "until": new_expiry}
            stored = await trips.write([write], self._check(ids))
            if not stored:
                return renewed
        live = {row.id: row.until for row in stored.values() if row.unexpired}
        return {index: token._replace(until=live[token.id]) for index, token in renewed.items() if token.id in live}

    async def expiry(self, session: MysqlSession) -> Any:
        return (await session.execute(self.queue.statements.expiry, self._parameters())).value


class MysqlRowLocks(RowLockStore[MysqlSession, MysqlStatements]):
    """Claims rows with row locks on MySQL."""

    def begin(self) -> Sequence[Statement]:
        level = [] if self.isolation == "READ COMMITTED" else [f"SET TRANSACTION ISOLATION LEVEL {self.isolation}"]
        return [*level, MysqlSession.begin]


class MysqlAdvisoryLocks(AdvisoryStore[MysqlSession, AdvisoryStatements]):
    """Claims rows with named locks. One query finds candidates for several claims, and each takes one round trip.

    The link's connections use this from their threads, so each change to its state is a single atomic operation.
    """

    claims_after_settling = True

    def __init__(self, queue: PreparedQueue[AdvisoryStatements]) -> None:
        super().__init__(queue)
        self._reserved: dict[str, object] = {}
        """The locks that this link holds or is trying, so that its connections do not compete."""
        self._candidates = deque[Candidate]()
        self._valid_until = 0.0

    def forget(self, locks: Iterable[Any]) -> None:
        for lock in locks:
            self._reserved.pop(lock, None)

    def _reserve(self, request: ClaimRequest) -> Candidate | None:
        """Take the next listed row whose lock no connection of this link holds or is trying, or return None."""
        # Another thread could empty the deque between a test and `popleft`.
        with contextlib.suppress(IndexError):
            while candidate := self._candidates.popleft():
                wanted = candidate.id not in request.skipped
                if wanted and self._reserved.setdefault(candidate.key, candidate) is candidate:
                    return candidate
        return None

    async def candidates(self, session: MysqlSession, request: ClaimRequest, tried: Sequence[Candidate]) -> Candidates:
        """Return due rows whose named locks may be free, from a recent list or a new query, and whether they are all.

        After a lock timeout, the query leaves out locked rows. It does not always, because that hides rows from other
        claims.
        """
        reserved = iter(partial(self._reserve, request), None)
        if not tried and time.monotonic() < self._valid_until:
            first = next(reserved, None)
            if first:
                return chain([first], reserved), False
        parameters = {"group": self.queue.group, "skip": [*request.skipped], "limit": request.limit + _LOOKAHEAD}
        locking = " FOR UPDATE SKIP LOCKED" if self.waits.recent else ""
        found = (await session.execute(self.queue.statements.unlocked + locking, parameters)).rows
        self._candidates = deque(map(Candidate._make, found))
        self._valid_until = time.monotonic() + _CANDIDATE_LIFETIME
        return iter(partial(self._reserve, request), None), len(found) < request.limit + _LOOKAHEAD

    async def take(self, session: MysqlSession, keys: dict[Any, Any], candidate: Candidate) -> ClaimResult:
        statements = self.queue.statements
        name = literal(candidate.key)
        started = time.monotonic()
        parameters = {"id": candidate.id, "key": candidate.key.encode().hex().upper(), "group": self.queue.group}
        keys[candidate.id] = candidate.key  # so that it is released after an error
        skips_locked_rows = self.waits.recent  # see `candidates`
        prefix = _NO_WAIT if statements.schema.rows_may_wait and not self.waits.limit() else ""
        take = [(prefix + sql, parameters) for sql in (statements.take, statements.read) if sql]

        failure: StatementFailed | None = None
        try:
            # A variable is cheaper than a result set.
            _, *counted, found = await session.batch(f"SET @won = GET_LOCK({name}, 0)", *take)
            if found.rows and all(result.rowcount for result in counted):  # the row may have become due in between
                row = statements.row(found.rows[0], counted=True)
                if not counted or (row.attempt or 0) > candidate.attempt:
                    return ClaimResult([row])
                failure = NoRowsAffected("the attempt column could not be incremented")
        except StatementFailed as error:
            failure = error

        await session.batch(f"DO IF(@won, RELEASE_LOCK({name}), 0)")
        self.forget([keys.pop(candidate.id, None)])
        if failure is not None:
            if skips_locked_rows or not self.waits.note(failure, started):
                raise failure
            # The row itself may be locked. Now that the timeout is noted, a new list will leave it out.
            self._candidates.clear()
        return ClaimResult()

    def unlock_statement(self, locks: Sequence[Any]) -> str:
        return "DO " + ", ".join(f"RELEASE_LOCK({literal(lock)})" for lock in locks)

    async def unlock(self, session: MysqlSession, locks: Sequence[Any]) -> bool:
        """Release named locks, and return whether all were still held, since a handler may have had the connection."""
        if not locks:
            return True
        releases = self.unlock_statement(locks).removeprefix("DO ")
        (result,) = await session.batch(f"SELECT {releases}")
        return all(result.rows[0])
