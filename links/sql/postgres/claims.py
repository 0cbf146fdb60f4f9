"""Lease, row lock and advisory lock primitives for PostgreSQL.

Consumers compete for the same first rows, and each round trip limits their rate. So a claim skips what others have
locked instead of waiting, and as much as possible travels together. The SQL is in `statements`.

* Under leases, one pipeline, which is one transaction, settles rows and claims the next ones. A write changes a row
  only if it is not locked and still has its *token*: the id, lease expiry and attempt that its claim or renewal set.
* Under row locks, the claim begins a transaction, which stays open until the settlement.
* Under advisory locks, one statement tries the locks of the first rows. If it gets no row although more may be due, a
  slower statement follows that passes over the locks that are held.

A *guard* is a transaction-level advisory lock on a key that is ordered or has a limit. A statement before the claim
tries to take it.

For example, `settle_and_claim` gets an ack for row 7, a delay for row 8, an ack for row 9, and a request for three
rows. It sends three statements together: one that finishes 7 and 9, one that delays 8, and the claim. If another
consumer has leased row 9 meanwhile, its token differs, and it is left alone. The result is then `[0, 1]`, the indexes
of the rows that were changed, together with the claimed rows.
"""

import contextlib
import json
from collections.abc import Awaitable, Callable, Collection, Hashable, Iterable, Mapping, Sequence
from functools import partial
from itertools import chain
from operator import attrgetter, length_hint
from typing import Any, Final, NamedTuple

from links.errors import OperationFailed
from links.sql.consuming.claims import Candidate, Candidates, ClaimRequest, ClaimResult
from links.sql.consuming.custom import custom_lock
from links.sql.consuming.moves import destination_of
from links.sql.leases.store import HeadsClaimed, KeysClaimed, LeaseStore, batch_key
from links.sql.locks.advisory_locks import ATTEMPT_SUPPRESSED, AdvisoryStore
from links.sql.locks.row_locks import RowLockStore
from links.sql.model.codec import ClaimedRow, Token
from links.sql.model.session import (
    Disconnected,
    NoRowsAffected,
    Parameters,
    Query,
    Result,
    SessionError,
    Statement,
    StatementFailed,
    caused_by,
)
from links.sql.postgres import moves
from links.sql.postgres.plans import PlanWatch
from links.sql.postgres.session import PostgresSession, array, plain_sql, temporary_session
from links.sql.postgres.statements import (
    AdvisoryStatements,
    LeaseStatements,
    PostgresStatements,
    for_rows,
    rounded_limit,
    with_limit,
)
from links.sql.postgres.url import PostgresUrl
from links.sql.schemas.prepared import PreparedQueue
from settlement.sql import Finish, SettlementAction

_RESULT_BYTES: Final = 16 * 2**20
"""How many bytes of payload one claim of leases should return. libpq keeps a copy until the last row is read."""
_LOOKAHEAD: Final = 15
"""How many extra rows an advisory claim examines, because others may hold the first ones."""
_ADVISORY_TRIES: Final = 4
"""How many statements an advisory claim may run to get a row, because others may take the free locks first."""
_PAYLOAD: Final = attrgetter("payload")
_ENDING: Final = attrgetter("ending")


def _token_arrays(tokens: Sequence[Token]) -> dict[str, Any]:
    """Return the array parameters by which a statement of `LeaseStatements` identifies leased rows."""
    ids, expiries, attempts = zip(*tokens, strict=True)
    texts = '{"' + '","'.join(expiries) + '"}'  # they come from `to_char`, and need no escaping
    return {"ids": array(ids), "tokens": texts, "attempts": array(attempts), "delays": "{}"}


def _byte_array(values: Iterable[bytes | None]) -> str:
    """Format a `bytea[]`, several times faster than psycopg does."""
    return "{" + ",".join(["NULL" if each is None else "\\\\x" + each.hex() for each in values]) + "}"


def _size(rows: Sequence[ClaimedRow], *, row_mode: bool) -> int:
    """Estimate the bytes of some rows' payloads or, in row mode, of all their columns."""
    payloads = map(_PAYLOAD, rows)
    values = chain.from_iterable(each.values() for each in payloads) if row_mode else payloads
    return sum(map(length_hint, values))


def _changed(result: Result) -> dict[int, Any]:
    """Map the index of each token whose row a statement has changed or locked to the value returned for that row."""
    return {position - 1: value for position, value in result.rows if value}  # SQL arrays count from 1


def _heads_claimed(rows: list[ClaimedRow], ids: Sequence[Any], guard: Result, limit: int) -> HeadsClaimed:
    """Describe a claim of up to `limit` of the heads `ids`, given its rows and the result of its `guard_keys`."""
    positions = guard.value or ()
    # The guard stops at its limit, so the ids after the last one that it locked have not been tried.
    tried = ids[: max(positions)] if len(positions) == limit else ids
    return HeadsClaimed(rows, tried, [ids[position - 1] for position in positions])


def _keys_claimed(rows: list[ClaimedRow], wanted: Mapping[Any, int], guards: Sequence[Result]) -> KeysClaimed:
    """Describe a claim of some keys' rows, given the result of its `guard_limited` if it had one."""
    if not guards:
        return KeysClaimed(rows)
    locked = {*(guards[0].value or ())}
    return KeysClaimed(rows, [key for position, key in enumerate(wanted, 1) if position not in locked])


class _Writes(NamedTuple):
    """The settlements of one transaction.

    Attributes:
        statements: One for each `batch_key`.
        indexes: For each statement, the indexes of its rows among all that are settled.
        no_waiting: What must run first, if the transaction is not to wait for any lock.
    """

    statements: Sequence[Query]
    indexes: Collection[Sequence[int]]
    no_waiting: Sequence[Query]


class PostgresLeases(LeaseStore[PostgresSession, LeaseStatements]):
    """Claims, renews and settles leased rows on PostgreSQL. A settlement and the next claim share one pipeline."""

    claims_keys_ahead = True

    def __init__(self, queue: PreparedQueue[LeaseStatements]) -> None:
        super().__init__(queue)
        self._plans = PlanWatch(self)

    async def _check_plans(self, session: PostgresSession, request: ClaimRequest | None = None) -> None:
        await self._plans.check(session, request)
        if self._plans.must_replan(session):
            session.replan(self.queue.statements.schema.sql)

    @property
    def _lease(self) -> float:
        """The seconds of a lease, adjusted so that a column with a coarse resolution rounds the expiry up."""
        return self.duration + self.queue.statements.lease.time.bias(self.duration) / 1e6

    def _claim(self, request: ClaimRequest, only: Any = None) -> Query:
        """Return the statement that leases the next rows, or `only` one id."""
        statements = self.queue.statements
        parameters: Parameters = {
            "group": self.queue.group,
            "lease": self._lease,
            "skip": array(request.excluded()),
            "id": only,
            "last_attempt": request.last_attempt,
            "largest_body": request.largest_body,
            "wanted": request.limit,
        }
        if only is not None:
            return with_limit(statements.claim_one, request.limit), parameters
        claim = with_limit(statements.claim, rounded_limit(request.limit))
        claim, parameters = self._plans.dead_rows.apply(claim, parameters, request)
        return statements.skipping(claim, len(request.held) + len(request.skipped)), parameters

    async def _claimed(self, session: PostgresSession, claim: Result) -> list[ClaimedRow]:
        """Parse the result of a claim into rows. A row whose lease a trigger has undone gets `until=None`."""
        statements = self.queue.statements
        rows = [statements.row(values, until) for until, *values in claim.rows]
        if rows:
            size = _size(rows, row_mode=self.queue.table.payload is None)
            self.rows_per_statement = max(_RESULT_BYTES * len(rows) // (size + 1), 1)
        if rows and statements.schema.after_update_triggers:
            with session.waiting_for_locks():  # the leases are committed, so the claim cannot begin again
                stored = await self.stored(session, [row.id for row in rows])
            for row in rows:
                if row.token not in stored:
                    row.until = None
        return rows

    async def claim(self, session: PostgresSession, request: ClaimRequest, only: Any = None) -> list[ClaimedRow]:
        await self._check_plans(session, request)
        claim = self._claim(request, only)
        binary = self.queue.statements.binary
        (found,) = await session.pipeline_after(self._update_waits(session), claim, binary=binary)
        self._plans.busy = len(found.rows) == request.limit
        return await self._claimed(session, found)

    async def claim_heads(
        self, session: PostgresSession, heads: Mapping[Any, Any], request: ClaimRequest
    ) -> HeadsClaimed:
        self._plans.busy = True
        await self._check_plans(session)
        statements = self.queue.statements
        ids = [*heads]
        queries = self._guard_and_claim(statements.guard_keys, ids, request)
        guard, claim = await session.pipeline_after(self._update_waits(session), *queries, binary=statements.binary)
        rows = await self._claimed(session, claim)
        return _heads_claimed(rows, ids, guard, request.limit)

    def _guard_and_claim(self, guard: str, ids: Sequence[Any], request: ClaimRequest) -> list[Query]:
        """Return the statement `guard`, which locks keys of an ordered table, and the claim of their next rows."""
        parameters = {"group": self.queue.group, "lease": self._lease, "ids": array(ids), "limit": request.limit}
        return [(guard, parameters), (self.queue.statements.claim_heads, parameters)]

    async def claim_keys(
        self, session: PostgresSession, wanted: Mapping[Any, int], request: ClaimRequest
    ) -> KeysClaimed:
        self._plans.busy = True
        await self._check_plans(session)
        queries = self._claim_of_keys(wanted, request)
        binary = self.queue.statements.binary
        *guards, claim = await session.pipeline_after(self._update_waits(session), *queries, binary=binary)
        return _keys_claimed(await self._claimed(session, claim), wanted, guards)

    def _claim_of_keys(self, wanted: Mapping[Any, int], request: ClaimRequest) -> list[Query]:
        """Return the statement that leases rows of some keys of a fair table, after any that locks those keys."""
        statements = self.queue.statements
        skip = request.excluded()
        parameters = {"lease": self._lease, "keys": [*wanted], "counts": array([*wanted.values()]), "skip": array(skip)}
        if statements.key_limit is not None:
            parameters["stored_keys"] = [*map(statements.key_limit.stored_key, wanted)]
        claim = statements.claim_keyless if None in wanted else statements.claim_keys
        claim = statements.skipping(with_limit(claim, max(wanted.values())), len(skip))
        return [(sql, parameters) for sql in (statements.guard_limited, claim) if sql]

    def candidates_query(self, request: ClaimRequest) -> tuple[str, dict[str, Any]]:
        sql, parameters = super().candidates_query(request)
        return with_limit(sql, request.limit), parameters

    def _settlement(self, actions: Sequence[SettlementAction], tokens: Sequence[Token]) -> tuple[str, Parameters]:
        """Return the one statement that applies actions with the same `batch_key` to the rows with these tokens."""
        if destination_of(actions[0]) is not None:
            sql, parameters = moves.move(self.queue, actions)
            return for_rows(sql, len(tokens)), _token_arrays(tokens) | parameters
        if type(actions[0]) is Finish and actions[0].ending is not None:
            states, results, progresses, unused = zip(*map(_ENDING, actions), strict=True)
            endings = {"state": states[0], "unused": unused[0]}
            arrays = {"results": _byte_array(results), "progresses": _byte_array(progresses)}
            return for_rows(self.queue.statements.finish_tracked, len(tokens)), _token_arrays(tokens) | endings | arrays
        settlement = self.queue.statements.settlement
        sql, parameters = settlement(actions[0])
        by_row = [each for _, each in map(settlement, actions)] if parameters else []
        if "delay" in parameters:
            parameters["delays"] = [each["delay"] for each in by_row]
        if "cause" in parameters:
            parameters["causes"] = json.dumps([each["cause"] for each in by_row])
        return for_rows(sql, len(tokens)), _token_arrays(tokens) | parameters

    async def settle(
        self, session: PostgresSession, actions: Sequence[SettlementAction], tokens: Sequence[Token]
    ) -> Collection[int]:
        await self._check_plans(session)
        (result,) = await session.pipeline_after(self.lock_waits(session), self._settlement(actions, tokens))
        return _changed(result)

    def lock_waits(self, session: PostgresSession) -> Sequence[Query]:
        """Return the statements that limit a settlement's waits for locks, if it needs any.

        The built-in statements skip locked rows, but a trigger, foreign key or custom statement would wait.
        """
        if not self.has_side_effects or session.in_transaction:
            return ()
        return session.limit_lock_waits(self.wait_limit)

    def _update_waits(self, session: PostgresSession) -> Sequence[Query]:
        """Return the statements that limit a claim's waits for locks, if a trigger or rule could make it wait."""
        return self.lock_waits(session) if self.queue.statements.schema.rows_may_wait else ()

    def finish_or_fail(self, token: Token, action: Finish) -> str | None:
        sql = self.queue.statements.finish_or_fail
        parameters = {"id": token.id, "token": token.until, "attempt": token.attempt}
        if (ending := action.ending) is not None:
            parameters["state"] = ending.state
            parameters["result"] = None if ending.result is None else ending.result.hex()
            parameters["progress"] = None if ending.progress is None else ending.progress.hex()
        return sql and plain_sql(sql, parameters)

    def moves_in_one_statement(self, actions: Sequence[SettlementAction], tokens: Sequence[Token]) -> bool:
        return moves.fits(self, actions, tokens)

    async def settle_and_claim(
        self,
        session: PostgresSession,
        actions: Sequence[SettlementAction],
        tokens: Sequence[Token],
        request: ClaimRequest | None,
    ) -> tuple[Collection[int], list[ClaimedRow] | None] | None:
        if request is not None and request.limit > self.rows_per_statement:
            return None
        writes = self._writes(session, actions, tokens)
        # This must follow the building of the writes: meanwhile, the schema that `moves.fits` accepted can be replaced.
        await self._check_plans(session, request)

        guards: list[Query] = []
        if request is not None and request.successors:
            ids = [each.id for each in tokens]
            guard, *claim = self._guard_and_claim(self.queue.statements.guard_successors, ids, request)
            guards.append(guard)
        else:
            claim = [] if request is None else [self._claim(request)]
        _, changed, found = await self._write_between(session, guards, writes, claim)
        return changed, found

    async def settle_and_claim_heads(
        self,
        session: PostgresSession,
        actions: Sequence[SettlementAction],
        tokens: Sequence[Token],
        heads: Mapping[Any, Any],
        request: ClaimRequest,
    ) -> tuple[Collection[int], HeadsClaimed | None] | None:
        if request.limit > self.rows_per_statement:
            return None
        writes = self._writes(session, actions, tokens)
        await self._check_plans(session)  # after the building of the writes, as in `settle_and_claim`

        ids = [*heads]
        guard, claim = self._guard_and_claim(self.queue.statements.guard_keys, ids, request)
        (guarded,), changed, found = await self._write_between(session, [guard], writes, [claim])
        return changed, None if found is None else _heads_claimed(found, ids, guarded, request.limit)

    async def settle_and_claim_keys(
        self,
        session: PostgresSession,
        actions: Sequence[SettlementAction],
        tokens: Sequence[Token],
        wanted: Mapping[Any, int],
        request: ClaimRequest,
    ) -> tuple[Collection[int], KeysClaimed | None] | None:
        if request.limit > self.rows_per_statement:
            return None
        writes = self._writes(session, actions, tokens)
        await self._check_plans(session)  # after the building of the writes, as in `settle_and_claim`

        *guards, claim = self._claim_of_keys(wanted, request)
        guarded, changed, found = await self._write_between(session, guards, writes, [claim])
        return changed, None if found is None else _keys_claimed(found, wanted, guarded)

    def _writes(
        self, session: PostgresSession, actions: Sequence[SettlementAction], tokens: Sequence[Token]
    ) -> _Writes:
        """Return the statements that apply any single-statement actions in one transaction."""
        if actions.count(actions[0]) == len(actions) and destination_of(actions[0]) is None:  # the usual case
            return _Writes([self._settlement(actions, tokens)], [range(len(actions))], ())

        batches: dict[Hashable, list[int]] = {}
        for index, action in enumerate(actions):
            batches.setdefault(batch_key(action), []).append(index)
        writes = [self._settlement([actions[i] for i in each], [tokens[i] for i in each]) for each in batches.values()]
        # The other settlements in the transaction must not wait for a locked dead-letter table.
        has_moves = any(destination_of(actions[indexes[0]]) for indexes in batches.values())
        no_waiting = session.limit_lock_waits(0) if has_moves else ()
        return _Writes(writes, batches.values(), no_waiting)

    async def _write_between(
        self, session: PostgresSession, guards: Sequence[Query], writes: _Writes, claim: Sequence[Query]
    ) -> tuple[Sequence[Result], Collection[int], list[ClaimedRow] | None]:
        """Run guards, settlements and a claim as one transaction.

        Returns the guards' results, the rows that were changed, and those that were claimed or None if none are known.
        """
        first = [*writes.no_waiting, *guards]
        setup = () if writes.no_waiting else self.lock_waits(session)
        binary = self.queue.statements.binary
        results = await session.pipeline_after(setup, *first, *writes.statements, *claim, binary=binary)

        guarded = results[len(writes.no_waiting) : len(first)]
        del results[: len(first)]
        changed: list[int] = []
        for indexes, result in zip(writes.indexes, results, strict=False):  # the claim's result follows
            changed += map(indexes.__getitem__, _changed(result))
        if claim:
            with contextlib.suppress(StatementFailed):  # the settlement is committed; unverified leases just expire
                return guarded, changed, await self._claimed(session, results[-1])
        return guarded, changed, None

    async def extend(self, session: PostgresSession, tokens: Sequence[Token]) -> dict[int, Token]:
        query = for_rows(self.queue.statements.extend, len(tokens)), _token_arrays(tokens) | {"lease": self._lease}
        (renewed,) = await session.pipeline_after(self.lock_waits(session), query)
        return {index: tokens[index]._replace(until=until) for index, until in _changed(renewed).items()}

    def lock_statement(self, tokens: Sequence[Token]) -> Query:
        return for_rows(self.queue.statements.lock, len(tokens)), _token_arrays(tokens)

    def locked(self, result: Result, tokens: Sequence[Token]) -> Collection[int]:
        return _changed(result)

    async def expiry(self, session: PostgresSession) -> Any:
        return (await session.execute(self.queue.statements.expiry, {"lease": self._lease})).value


class PostgresRowLocks(RowLockStore[PostgresSession, PostgresStatements]):
    """Claims rows with row locks on PostgreSQL."""

    def __init__(self, queue: PreparedQueue[PostgresStatements], isolation: str) -> None:
        super().__init__(queue, isolation)
        self._plans = PlanWatch(self)
        self._plans.busy = True  # the claims that follow the first share their settlements' round trips, unchecked

    def begin(self) -> Sequence[Statement]:
        return [f"BEGIN ISOLATION LEVEL {self.isolation}"]

    def _lock_next(self, request: ClaimRequest) -> Query:
        parameters = {"group": self.queue.group, "skip": array(request.excluded())}
        return self._plans.dead_rows.apply(
            with_limit(self.queue.statements.lock_next, request.limit), parameters, request
        )

    def select(self, session: PostgresSession, request: ClaimRequest) -> Statement:
        sql, parameters = self._lock_next(request)
        discard = "DISCARD PLANS; " if self._plans.must_replan(session) else ""
        return discard + session.prepared(sql), parameters

    async def acquire(self, session: PostgresSession, request: ClaimRequest) -> Result:
        await self._plans.check(session, request)
        sql, parameters = self._lock_next(request)
        if request.large and self.queue.statements.binary:  # each connection keeps a buffer that fits its largest row
            await session.batch(*self.begin())
            rows = await session.execute(sql, parameters, binary=True)
        else:
            await session.prepare(sql)
            rows = await super().acquire(session, request)
        self._plans.busy = bool(rows.rows)
        return rows


class PostgresAdvisoryLocks(AdvisoryStore[PostgresSession, AdvisoryStatements]):
    """Claims rows with session-level advisory locks. One statement tries the locks and counts the attempts."""

    ack_needs_row = False  # a handler may delete its own row

    def __init__(self, queue: PreparedQueue[AdvisoryStatements], url: PostgresUrl) -> None:
        super().__init__(queue)
        self._url = url
        self._plans = PlanWatch(self)

    async def open(self) -> None:
        async with temporary_session(self._url, exclusive=True):
            pass

    def _waits(self, session: PostgresSession) -> Sequence[Query]:
        return session.limit_lock_waits(self.waits.limit()) if self.queue.statements.schema.rows_may_wait else ()

    def _parameters(self, request: ClaimRequest) -> dict[str, Any]:
        return {"group": self.queue.group, "skip": [*request.skipped], "limit": request.limit + _LOOKAHEAD}

    def take_many(
        self, session: PostgresSession, keys: dict[Any, Any], request: ClaimRequest
    ) -> Callable[[], Awaitable[ClaimResult]] | None:
        return partial(self._take_many, session, keys, request)

    async def _take_many(self, session: PostgresSession, keys: dict[Any, Any], request: ClaimRequest) -> ClaimResult:
        await self._plans.check(session, request)
        statements = self.queue.statements
        failed = dict[Any, BaseException]()
        sql = statements.claim
        missed = False
        found = ClaimResult()
        for _ in range(_ADVISORY_TRIES):
            remaining = request.skipping(failed) if failed else request
            found, too_soon = await self._claim(session, keys, sql, remaining)
            failed |= found.failed
            if found.rows or found.complete or request.stopped():
                break
            missed = missed or too_soon
            sql = statements.claim_free if missed else statements.claim_unlocked
        return found._replace(failed=failed) if failed else found

    async def _claim(
        self, session: PostgresSession, keys: dict[Any, Any], sql: str, request: ClaimRequest, only: Any = None
    ) -> tuple[ClaimResult, bool]:
        """Run one advisory claim, add the locks of its rows to `keys`, and release the locks that gave no row.

        Returns the result, and whether the statement took the lock of a row that is gone or that a transaction has
        locked. Such a lock counts towards the limit, so the statement may have stopped too soon.
        """
        statements = self.queue.statements
        rows = list[ClaimedRow]()
        failed = dict[Any, BaseException]()
        query: Query = sql, self._parameters(request) | {"wanted": request.limit, "id": only}
        if only is None:
            query = self._plans.dead_rows.apply(*query, request)
        try:
            if request.large and statements.binary:  # each connection keeps a buffer that fits its largest row
                (result,) = await session.pipeline_after(self._waits(session), query, binary=True)
            else:
                *_, result = await session.batch(*self._waits(session), query)
        except StatementFailed:
            await self.unlock_all(session, ())  # noqa: ASYNC120 -- a cancellation closes the connection
            raise

        # The first column is the number of rows that the statement has examined.
        self._plans.busy = only is not None or result.value >= request.limit + _LOOKAHEAD
        unused = list[int]()
        missed = False
        for _, lock, claimable, counted, *values in result.rows:
            if counted:
                rows.append(statements.row(values))
                keys[rows[-1].id] = lock
            elif lock is not None:
                unused.append(lock)
                missed |= not claimable
                if claimable:
                    failed[statements.row(values).id] = NoRowsAffected(ATTEMPT_SUPPRESSED)

        if not await self.unlock(session, unused):
            session.close()
            raise Disconnected("an advisory lock could not be released, so its connection was closed")
        return ClaimResult(rows, failed, complete=not (self._plans.busy or missed)), missed

    async def candidates(
        self, session: PostgresSession, request: ClaimRequest, tried: Sequence[Candidate]
    ) -> Candidates:
        found = (await session.execute(self.queue.statements.candidates, self._parameters(request))).rows
        return [Candidate(*each) for each in found], len(found) < request.limit + _LOOKAHEAD

    async def take(self, session: PostgresSession, keys: dict[Any, Any], candidate: Candidate) -> ClaimResult:
        found, _ = await self._claim(session, keys, self.queue.statements.claim_one, ClaimRequest(1), candidate.id)
        return found

    def unlock_statement(self, locks: Sequence[Any]) -> Statement:
        return "SELECT " + ", ".join(f"pg_catalog.pg_advisory_unlock({lock})" for lock in locks)

    async def unlock_all(self, session: PostgresSession, locks: Sequence[Any]) -> bool:
        await session.batch("SELECT pg_catalog.pg_advisory_unlock_all()")
        return True


class PostgresCustomLocks(PostgresAdvisoryLocks):
    """Advisory locks that the user's `lock` and `unlock` statements take and release."""

    async def acquire(self, session: PostgresSession, keys: dict[Any, Any], request: ClaimRequest) -> ClaimResult:
        session.stop_preparing()  # a stale plan must not be blamed on a row
        try:
            return await super().acquire(session, keys, request)
        except OperationFailed as error:  # the 'lock' statement may have taken its lock before it failed
            failure = error
        await self.unlock(session, [keys.pop(row_id) for row_id in [*keys]])
        session.close()
        raise failure

    def take_many(self, session: PostgresSession, keys: dict[Any, Any], request: ClaimRequest) -> None:
        return None

    async def candidates(
        self, session: PostgresSession, request: ClaimRequest, tried: Sequence[Candidate]
    ) -> Candidates:
        parameters = self._parameters(request) | {"tried": [each.key for each in tried]}
        found = (await session.execute(self.queue.statements.key_texts, parameters)).rows
        firsts: dict[str, Candidate] = {}
        for row_id, key in found:
            firsts.setdefault(key, Candidate(row_id, key))
        return firsts.values(), len(found) < request.limit + _LOOKAHEAD

    async def _lock(self, session: PostgresSession, key: str) -> bool:
        try:
            return await custom_lock(session, self.queue, "lock", key)
        except StatementFailed as error:  # it cannot be retried in this session
            failure = caused_by(OperationFailed(f"the custom 'lock' statement failed: {error}"), error)
        raise failure

    async def take(self, session: PostgresSession, keys: dict[Any, Any], candidate: Candidate) -> ClaimResult:
        if not await self._lock(session, candidate.key):
            return ClaimResult()
        keys[candidate.id] = candidate.key
        statements = self.queue.statements
        take = statements.take, {"id": candidate.id, "group": self.queue.group}
        failure: StatementFailed | None = None
        try:
            for counted, *values in (await session.pipeline_after(self._waits(session), take))[0].rows:
                if counted:
                    return ClaimResult([statements.row(values)])
                failure = NoRowsAffected(ATTEMPT_SUPPRESSED)
        except StatementFailed as error:
            failure = error
        if not await self.unlock(session, [keys.pop(candidate.id)]):
            session.close()
            raise Disconnected(
                "the custom 'unlock' statement did not release a key, so the connection was closed; check that 'lock' "
                "and 'unlock' use the same key"
            )
        if failure is not None:
            raise failure
        return ClaimResult()

    async def unlock(self, session: PostgresSession, locks: Sequence[Any]) -> bool:
        for key in locks:
            why = "the custom 'unlock' statement returned false"
            try:
                if await custom_lock(session, self.queue, "unlock", key):
                    continue
            except (OperationFailed, SessionError) as error:
                why = str(error)
            message = "table %r: key %r could not be unlocked, so its connection was closed to release the lock: %s"
            self.queue.warn(message, self.queue.table.name, key, why)
            return False
        return True

    async def unlock_all(self, session: PostgresSession, locks: Sequence[Any]) -> bool:
        return not session.closed and await self.unlock(session, locks)
