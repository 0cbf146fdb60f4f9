"""The lock strategies: a claim is a row lock held by a transaction, or an advisory lock held by a connection."""

from __future__ import annotations

import contextlib
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Hashable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final, Generic, NamedTuple, TypeAlias, TypeVar

from links.abc import Verdict
from links.errors import LeaseLost, LinkError, NotApplied, SettlementUnknown, TransactionEnded
from links.sql.engine.codec import ClaimedRow, Token
from links.sql.engine.custom import custom_claim, settle_custom
from links.sql.engine.lease import RESULT_UNKNOWN
from links.sql.engine.locked_head import find_missed_head
from links.sql.engine.moves import DeadLettering, destination_of, is_refused_dead_letter, move_key
from links.sql.engine.session import (
    Failure,
    NoRowsAffected,
    Result,
    Session,
    SessionError,
    Statement,
    StatementFailed,
    TimedOut,
    caused_by,
)
from links.sql.engine.statements import Statements
from links.sql.engine.tables import ROW_DELETED, SUPPRESSED, ClaimFilter, PreparedQueue, halves, retrying
from links.sql.engine.timing import TIMING
from settlement.sql import Custom, MoveToTable, PutBack, RecordFailure, SettlementAction

N = TypeVar("N", bound=Session)
Q = TypeVar("Q", bound=Statements[Any])
Actions: TypeAlias = Mapping[ClaimedRow, SettlementAction]

ATTEMPT_SUPPRESSED: Final = "a trigger suppressed the update of the attempt column"
WRITES_DISCARDED: Final = "the settlement kept failing, so the handler's writes were rolled back"
LOCK_RELEASED: Final = (
    "the settlement failed and the lock was released; the message will be redelivered if its row still exists"
)
_ROLLED_BACK: Final = "the transaction was rolled back and the message will be redelivered"
_NOT_RELOCKED: Final = (
    "the settlement failed and the row could not be locked again; another consumer may have claimed it"
)
_BLOCKED: Final = "another transaction has locked the row, or something that its settlement needs"
_SAVEPOINT_PERIOD: Final = 60.0


def lock_lost(what: str, cause: BaseException) -> LeaseLost:
    """Return the verdict for a claim that ended without its settlement."""
    return caused_by(LeaseLost(f"{what}: {cause}"), cause)


def unconfirmed(step: str, cause: BaseException) -> SettlementUnknown:
    """Return the verdict for a step of a settlement whose connection ended before the reply."""
    event = "timed out" if isinstance(cause, TimedOut) else "connection lost"
    return caused_by(SettlementUnknown(f"{event} during {step}; {RESULT_UNKNOWN}: {cause}"), cause)


class DeadLetterRefused(LeaseLost):
    """A row could not be dead-lettered, and was unlocked so that its connection can serve other rows."""

    def __init__(self, cause: BaseException) -> None:
        super().__init__(f"the row cannot be dead-lettered, so it stays in the queue and will be redelivered: {cause}")
        caused_by(self, cause)


def _is_lock_wait(error: BaseException) -> bool:
    return isinstance(error, StatementFailed) and Failure.LOCK_TIMEOUT in error.failure


def _is_refused(action: SettlementAction, error: BaseException) -> bool:
    """A locked dead-letter table counts too, or its dead letters would soon occupy every connection."""
    return is_refused_dead_letter(action, error) or (_is_lock_wait(error) and destination_of(action) is not None)


def lock_released(actions: Actions, cause: BaseException) -> LeaseLost:
    """Return the verdict for a failed settlement under an advisory lock."""
    refused = all(_is_refused(action, cause) for action in actions.values())
    return DeadLetterRefused(cause) if refused else lock_lost(LOCK_RELEASED, cause)


def refused_dead_letters(verdicts: Mapping[ClaimedRow, Verdict]) -> list[ClaimedRow]:
    """Return the rows whose attempt must be restored, or their next deliveries would be taken for crashes."""
    return [row for row, verdict in verdicts.items() if isinstance(verdict, DeadLetterRefused)]


def ended(verdicts: Mapping[ClaimedRow, Verdict]) -> list[ClaimedRow]:
    """Return the rows whose settlement will not be retried."""
    return [row for row, verdict in verdicts.items() if not isinstance(verdict, NotApplied)]


def transaction_ended() -> TransactionEnded:
    """Return the verdict for a handler that ended its own transaction."""
    return TransactionEnded(
        "the handler ended its transaction itself, so its writes may be committed and the message may be redelivered; "
        "do not run statements that commit or roll back inside transaction(delivery)"
    )


class Settled(NamedTuple):
    """The result of settling some or all rows of a claim. A row whose verdict is `NotApplied` is still held.

    Attributes:
        verdicts: One for each settled row.
        lost: The other rows of the claim that are no longer held.
        claimed: The rows of the next claim, or None if none was made.
        transient: Whether the failure was only a conflict, so that the rows can be claimed again soon.
        timed_out: Whether the settlement took too long, so that its rows would probably hold up others again.
    """

    verdicts: Mapping[ClaimedRow, Verdict]
    lost: Sequence[ClaimedRow] = ()
    claimed: Sequence[ClaimedRow] | None = None
    transient: bool = False
    timed_out: bool = False


class RowLockStore(ABC, Generic[N, Q]):
    """A dialect's row lock primitives for one queue.

    A FIFO claim first takes its group's *guard*, a lock that it holds until the claim ends.
    """

    savepoints_until = 0.0
    """Until when an ack that carries a handler's writes is protected by a savepoint. See `RowLockClaim`."""

    def __init__(self, queue: PreparedQueue[Q], isolation: str) -> None:
        self.queue, self.isolation = queue, isolation.upper()

    @abstractmethod
    def begin(self) -> Sequence[Statement]:
        """Return the statements that begin a claim's transaction, and take a guard that lasts only as long."""

    def end(self) -> Sequence[Statement]:
        """Return the statements that release a guard that outlasts the transaction."""
        return ()

    def select(self, session: N, limit: int, skip: ClaimFilter) -> Statement:
        """Return the statement that locks the next rows."""
        return self.queue.statements.lock_next, {"group": self.queue.group, "limit": limit, "skip": skip.ids()}

    @abstractmethod
    async def acquire(self, session: N, limit: int, skip: ClaimFilter) -> Result | None:
        """Take the guard, and run `begin` and `select`. Returns None if another claim holds the guard."""


class AdvisoryStore(ABC, Generic[N, Q]):
    """A dialect's advisory lock primitives for one queue. `keys` maps the ids of one claim's rows to their locks."""

    claims_after_settling = False
    """Whether to claim the next row in the same call as a settlement, which saves a thread switch.

    Never a batch: the settlement would not be reported, nor a pause take effect, until that claim had ended.
    """
    ack_needs_row = True
    """Whether a handler's writes are rolled back if its row no longer exists."""

    def __init__(self, queue: PreparedQueue[Q]) -> None:
        self.queue = queue

    @abstractmethod
    async def acquire(self, session: N, keys: dict[Any, Any], limit: int, skip: ClaimFilter) -> list[ClaimedRow]:
        """Lock the keys of up to `limit` due rows, one row per key, add them to `keys`, and count their attempts.

        If each row has a commit of its own, end once `skip` is exhausted, and call `try_refund` before an error.
        """

    def unlock_statement(self, locks: Sequence[Any]) -> Statement | None:
        """Return a statement that releases locks, if one suffices. A false value in its result means failure."""
        return None

    async def unlock(self, session: N, locks: Sequence[Any]) -> bool:
        """Release locks, and return whether that succeeded."""
        statement = self.unlock_statement(locks) if locks else None
        return statement is None or _all_true(await session.batch(statement))

    async def unlock_all(self, session: N, locks: Sequence[Any]) -> bool:
        """Release `locks`, and any others that a failed `acquire` may have left."""
        return await self.unlock(session, locks)

    def forget(self, locks: Iterable[Any]) -> None:
        """Drop this process's record of locks that are being released. Called in any thread; must not block."""

    async def open(self) -> None:
        """Raise `LinkRefused` at start-up if locks cannot be had. Runs like a method of the dialect's session."""

    def close(self) -> None:
        """Release what the store holds, when its link closes."""

    async def verify(self, session: N, row: ClaimedRow) -> None:
        """Raise `NoRowsAffected` if a row is known to have changed since it was claimed."""

    async def apply(self, actions: Actions, session: N) -> None:
        """Apply actions in the open transaction, without releasing their locks. The caller rolls back errors."""
        if self.queue.catalog.cheap_fingerprint:
            await self.queue.refresh(session)
        writes = _writes(actions)
        for row in writes:
            await self.verify(session, row)
        await _apply(session, self.queue, writes)

    async def refund(self, rows: Sequence[ClaimedRow], session: N) -> None:
        """Restore the attempts of rows that no handler has seen, or that could not be dead-lettered."""
        await session.execute(self.queue.statements.refund, {"ids": [row.id for row in rows]})

    async def try_refund(self, rows: Sequence[ClaimedRow], session: N) -> None:
        """Call `refund` on a dedicated connection if there is anything to restore. A failure is only logged."""
        try:
            if self.queue.table.attempt and rows:
                await self.refund(rows, session)
        except SessionError as error:
            self.refund_failed(error)

    def refund_failed(self, error: BaseException) -> None:
        """Log a failure of `refund`."""
        self.queue.warn(
            "table %r: could not restore the attempt count of released rows, so they lose one attempt: %s",
            self.queue.table.name,
            error,
        )


def _all_true(results: Iterable[Result]) -> bool:
    return all(value for result in results for row in result.rows for value in row)


def _writes(actions: Actions) -> Actions:
    """Return the actions that change their rows under an advisory lock."""
    return {row: action for row, action in actions.items() if not isinstance(action, PutBack)}


def _batchable(actions: Actions) -> bool:
    return not any(isinstance(action, (MoveToTable, Custom, RecordFailure)) for action in actions.values())


async def _apply(session: Session, queue: PreparedQueue[Any], actions: Actions) -> None:
    """Apply actions in the open transaction. The caller rolls back errors."""
    statements: Statements[Any] = queue.statements
    plain: list[tuple[Any, SettlementAction]] = []
    moves: dict[Hashable, dict[Token, SettlementAction]] = {}
    for row, action in actions.items():
        token = Token(
            row.id, None, row.attempt if statements.counts_on_claim or row.attempt is None else row.attempt - 1
        )
        if isinstance(action, Custom):
            await settle_custom(session, queue, token, action)
        elif (key := move_key(action)) is not None:
            moves.setdefault(key, {})[token] = action
        else:
            plain.append((row.id, action))
    for batch in moves.values():
        await _dead_letter(session, queue, batch)
    if writes := statements.settlements(plain):
        counts = [result.rowcount for result in await session.batch(*writes)]
        if counts != [len(parameters["ids"]) for _, parameters in writes]:
            raise NoRowsAffected(SUPPRESSED if statements.schema.suppresses_writes else ROW_DELETED)


async def _dead_letter(session: Session, queue: PreparedQueue[Any], batch: Mapping[Token, SettlementAction]) -> None:
    """Wait for a locked dead-letter table until it has been locked for `TIMING.locked_destination`, then a second."""
    try:
        while True:
            try:
                await DeadLettering(queue, batch, session.short_lock_waits).run(session)
            except StatementFailed as error:
                if Failure.LOCK_TIMEOUT not in error.failure or Failure.TX_ABORTED in error.failure:
                    raise
                queue.dead_locked_since = since = queue.dead_locked_since or time.monotonic()
                if time.monotonic() >= since + TIMING.locked_destination:
                    raise
            else:
                queue.dead_locked_since = None
                return
            await session.sleep(TIMING.tick)
    finally:
        if session.usual_lock_waits and not session.closed:
            await session.pipeline(*session.usual_lock_waits)  # noqa: ASYNC102 -- only a blocking session has any


def _halves(actions: Actions) -> list[Actions]:
    return [dict(half) for half in halves([*actions.items()])]


async def together_or_in_parts(
    actions: Actions, attempt: Callable[[Actions], Awaitable[Verdict]]
) -> dict[ClaimedRow, Verdict]:
    """Attempt a batch of actions. If it is rolled back, attempt each half, so that one bad row affects no other."""
    verdict = await attempt(actions)
    if len(actions) == 1 or not isinstance(verdict, LeaseLost):
        return dict.fromkeys(actions, verdict)
    first, second = _halves(actions)
    return await together_or_in_parts(first, attempt) | await together_or_in_parts(second, attempt)


class LockClaim(ABC):
    """The successive claims of one dedicated connection. Methods raise `Disconnected`, which ends the claim.

    A row is *blocked* if its settlement needs a lock that another transaction holds. The rest of its batch goes first.
    Locks on the row itself are found beforehand. One that a trigger, foreign key or custom statement needs shows only
    in the attempt, so the first attempt gives up after a second, and its retry looks for the blocked rows.
    """

    def __init__(self, session: Session, queue: PreparedQueue[Any]) -> None:
        self._session, self._queue = session, queue
        self._limit = 1
        self._kept_since: float | None = None
        """When the handler acked, if its writes are still uncommitted."""
        self.verdicts: dict[ClaimedRow, Verdict] = {}
        """What is certain about the current settlement, in case it is interrupted."""
        self._known_blocked: set[ClaimedRow] = set()
        self._impatient = False
        """Whether the current settlement gives up after a short wait for a lock."""
        self._gave_up: set[ClaimedRow] = set()
        """The rows of the settlements that have done so."""

    @abstractmethod
    async def _acquire(self, skip: ClaimFilter) -> Sequence[ClaimedRow]: ...

    @abstractmethod
    async def _settle(self, actions: Actions, rest: Sequence[ClaimedRow], then: ClaimFilter | None) -> Settled: ...

    @abstractmethod
    async def _end(self) -> None:
        """Roll back and release everything. Never raises: on failure the connection is closed."""

    @abstractmethod
    async def release(self, rows: Mapping[ClaimedRow, bool], *, last: bool) -> None:
        """See `LockHolder.release`. Never raises."""

    def abandon(self) -> None:  # noqa: B027 -- optional
        """Note that the connection has been closed. Called in trio."""

    async def after_timeout(self, rows: Sequence[ClaimedRow]) -> None:  # noqa: B027 -- optional
        """Note that the claim of `rows` ends because a settlement took too long, which is no fault of theirs."""

    async def claim(self, limit: int, skip: ClaimFilter) -> Sequence[ClaimedRow]:
        """Claim up to `limit` rows. After an error, nothing is held."""
        self._limit, self._kept_since = limit, None
        self.verdicts, self._known_blocked, self._gave_up = {}, set(), set()  # frees the previous rows
        await self._queue.refresh(self._session)
        return await retrying(self._session, partial(self._try_claim, skip), self._queue)

    async def _try_claim(self, skip: ClaimFilter) -> Sequence[ClaimedRow]:
        try:
            return await self._acquire(skip)
        except (SessionError, LinkError) as error:
            failure = error
        await self._end()
        raise failure

    async def settle(
        self, actions: Actions, rest: Sequence[ClaimedRow], *, keep: bool, then: ClaimFilter | None
    ) -> Settled:
        """See `LockHolder.settle`."""
        self._impatient = False
        if self._session.in_handler:
            verdict: Verdict
            transient = False
            try:
                verdict = None if await self._session.leave_handler(keep=keep) else transaction_ended()
            except StatementFailed as error:
                verdict, transient = caused_by(LeaseLost(str(error)), error), Failure.CONFLICT in error.failure
            if verdict is not None:
                self.verdicts = dict.fromkeys(actions, verdict)
                await self._end()
                await self._session.clean()
                return Settled(self.verdicts, rest, transient=transient)
            self._kept_since = time.monotonic() if keep else None
        if self._session.dirty:
            settled = await self._settle(actions, rest, None)
            if not self._session.in_transaction:  # otherwise the row is still held
                await self._session.clean()
            return settled
        if len(actions) + len(rest) > 1:
            if self._gave_up:
                self._gave_up.intersection_update([*actions, *rest])
            self._impatient = self._may_wait_long() and any(
                row not in self._gave_up and move_key(action) is None for row, action in actions.items()
            )
            if blocked := await self._blocked(actions):
                return await self._settle_around(blocked, actions, rest)
        # A separate claim is needed to refresh the schema, take a guard or run a custom statement.
        queue = self._queue
        chained = queue.fresh and not queue.table.fifo and "claim" not in queue.spec.custom
        return await self._settle(actions, rest, then if chained else None)

    def _may_wait_long(self) -> bool:
        queue = self._queue
        return bool(self._session.no_lock_waits and (queue.statements.schema.has_side_effects or queue.spec.custom))

    async def _shorten_waits(self) -> None:
        if self._impatient:
            session = self._session
            await session.batch(*(() if session.in_transaction else (session.begin,)), *session.short_lock_waits)

    def _gives_up(self, actions: Actions, error: BaseException) -> bool:
        """Return whether a failure is the short wait of an impatient settlement, whose rows must stay claimed."""
        if gives_up := self._impatient and _is_lock_wait(error) and self.verdicts.keys().isdisjoint(actions):
            self._gave_up.update(actions)
        return gives_up

    async def _blocked(self, actions: Actions) -> list[ClaimedRow]:
        """Return the rows that are known to be blocked. A dead letter limits its own waits."""
        locked = await self._locked([*actions])
        if not self._gave_up or self._session.transaction_failed:
            return locked
        doubtful = self._gave_up.difference(locked)
        return locked + await self._would_wait(
            {row: action for row, action in actions.items() if row in doubtful and move_key(action) is None}
        )

    async def _would_wait(self, actions: Actions) -> list[ClaimedRow]:
        """Try actions without waiting, and the halves of those that fail, and roll each attempt back."""
        session, deadline = self._session, time.monotonic() + TIMING.blocked_search
        blocked, parts = list[ClaimedRow](), [actions] if actions else []
        while parts and time.monotonic() < deadline:
            part = parts.pop()
            try:
                async with session.atomic(discard=True):
                    await session.batch(*session.no_lock_waits)
                    await _apply(session, self._queue, part)
            except (StatementFailed, LinkError) as error:
                if len(part) > 1:
                    parts += reversed(_halves(part))
                elif _is_lock_wait(error):
                    blocked += part
        return blocked + [row for part in parts for row in part]

    async def _locked(self, rows: Sequence[ClaimedRow]) -> list[ClaimedRow]:
        """Return the rows that other transactions have locked, and lock the others in the settlement's transaction."""
        session, statements = self._session, self._queue.statements
        custom = self._queue.spec.custom.keys() - {"lock", "unlock"}
        if custom or session.transaction_failed or not statements.settle_lock:
            return []
        try:
            for pause in (0.0, *TIMING.locked_row):
                if pause:
                    await session.sleep(pause)
                begin = () if session.in_transaction else (session.begin,)
                lock = statements.existing + statements.settle_lock, {"ids": [row.id for row in rows]}
                locked = {*(await session.batch(*begin, lock))[-1].rows}
                if rows := [row for row in rows if (row.id,) not in locked]:
                    found = {*(await session.execute(statements.existing, {"ids": [row.id for row in rows]})).rows}
                    rows = [row for row in rows if (row.id,) in found]
                if not rows:
                    break
        except StatementFailed:  # the settlement meets the same problem, and reports it
            return []
        return [*rows]

    async def _settle_around(self, blocked: list[ClaimedRow], actions: Actions, rest: Sequence[ClaimedRow]) -> Settled:
        """Wait for blocked rows only if the claim has no others. Until then they stay claimed, to be retried."""
        self._known_blocked = self._known_blocked.intersection(rest).union(blocked)
        if self._known_blocked.issuperset([*actions, *rest]):
            self._impatient = False
            return await self._settle_blocked(actions, rest)
        verdicts: dict[ClaimedRow, Verdict] = {row: NotApplied(_BLOCKED) for row in blocked}
        free = {row: action for row, action in actions.items() if row not in verdicts}
        settled = await self._settle(free, [*rest, *blocked], None) if free else Settled({})
        verdicts |= {row: LeaseLost(_NOT_RELOCKED) for row in settled.lost if row in verdicts}
        lost = [row for row in settled.lost if row not in verdicts]
        return Settled({**settled.verdicts, **verdicts}, lost, transient=settled.transient)

    async def _settle_blocked(self, actions: Actions, rest: Sequence[ClaimedRow]) -> Settled:
        """Settle rows of a claim, all of whose rows are blocked."""
        return await self._settle(actions, rest, None)

    async def _commit(
        self, rows: Iterable[ClaimedRow], before: Sequence[Statement], after: Sequence[Statement]
    ) -> tuple[Sequence[Result], Sequence[Result]]:
        """Commit the settlement of `rows`, and record that even if the rest of the round trip fails."""
        try:
            return await self._session.commit(before, after)
        finally:
            if self._session.committed:
                self._kept_since = None
                self.verdicts.update(dict.fromkeys(rows))


class RowLockClaim(LockClaim):
    """A claim is a transaction, and its COMMIT is the settlement. The next claim shares that round trip.

    Committing part of a batch, or rolling back a failed settlement, also unlocks the other rows. They are locked again
    at once, and any that another consumer took meanwhile are lost.

    A savepoint would avoid the rollback. But on PostgreSQL, deleting a locked row within a savepoint creates a
    MultiXact, which every claim revisits until the next vacuum; with 10,000 rows that is five times slower. So
    savepoints are used only for a minute after a failed ack has cost a handler its writes.
    """

    def __init__(self, session: Session, store: RowLockStore[Any, Any]) -> None:
        super().__init__(session, store.queue)
        self._store = store

    async def _acquire(self, skip: ClaimFilter) -> Sequence[ClaimedRow]:
        session = self._session
        if "claim" in self._queue.spec.custom:
            await session.batch(*self._store.begin())
            if not (rows := await custom_claim(session, self._queue, self._limit, skip)):
                await self._end()
            return rows
        for pause in (0.0, *TIMING.fifo_row_lock):
            if pause:
                await session.sleep(pause)
            statements = self._queue.statements
            if (result := await self._store.acquire(session, self._limit, skip)) is not None:
                return await self._claimed(statements, result, skip)
            await session.rollback()
        return ()

    async def _claimed(self, statements: Statements[Any], result: Result, skip: ClaimFilter) -> list[ClaimedRow]:
        if statements is not self._queue.statements:  # another connection has refreshed the schema meanwhile
            raise StatementFailed("the table was altered during the claim", Failure.SCHEMA_CHANGED)
        skip.complete = not result.rows
        if skip.complete:
            await self._end()
            await find_missed_head(self._session, self._queue, skip)
        return [statements.row(values) for values in result.rows]

    async def _end(self) -> None:
        self._kept_since = None
        await self._session.rollback(*self._store.end())

    async def _locked(self, rows: Sequence[ClaimedRow]) -> list[ClaimedRow]:
        statements = self._queue.statements
        return [] if statements.settle_lock == statements.claim_lock else await super()._locked(rows)

    async def release(self, rows: Mapping[ClaimedRow, bool], *, last: bool) -> None:
        if last:  # a transaction cannot unlock only some of its rows
            await self._end()

    async def _settle(self, actions: Actions, rest: Sequence[ClaimedRow], then: ClaimFilter | None) -> Settled:
        session, statements = self._session, self._queue.statements
        if session.transaction_failed:  # for example by a cancel request that arrived late
            return await self._abort(actions, rest, StatementFailed("an earlier statement in the transaction failed"))
        fragile = self._kept_since is not None and session.errors_abort_transaction
        if not _batchable(actions) or (fragile and time.monotonic() < self._store.savepoints_until):
            return await self._settle_in_parts(actions, rest)
        try:
            await self._shorten_waits()
            writes = statements.settlements((row.id, action) for row, action in actions.items())
            if writes and statements.schema.suppresses_writes:
                await _apply(session, self._queue, actions)
                writes.clear()
            if then is None or rest:
                return Settled(self.verdicts, await self._commit_and_relock(actions, writes, rest))
            claim = [*self._store.begin(), self._store.select(session, self._limit, then)]
            _, results = await self._commit(actions, writes, claim)
            return Settled(self.verdicts, claimed=await self._claimed(statements, results[-1], then))
        except StatementFailed as error:
            failure = error
        if self._gives_up(actions, failure):
            return await self._restart(dict.fromkeys(actions, failure), rest)
        if self._transaction_over(failure):
            return await self._abort(actions, rest, failure)
        if fragile and session.transaction_failed:
            self._store.savepoints_until = time.monotonic() + _SAVEPOINT_PERIOD
            return await self._abort(actions, rest, failure)
        if self._kept_since is not None:
            return await self._hold_writes(dict.fromkeys(actions, failure))
        refused = await self._restart(dict.fromkeys(actions, failure), rest)
        held = {row: action for row, action in actions.items() if isinstance(refused.verdicts[row], NotApplied)}
        if not held or (len(actions) == 1 and not _is_refused(next(iter(held.values())), failure)):
            return refused
        settled = await self._settle_in_parts(held, [row for row in rest if row not in refused.lost])
        verdicts = {**refused.verdicts, **settled.verdicts}
        return Settled(verdicts, [*refused.lost, *settled.lost], transient=refused.transient or settled.transient)

    def _transaction_over(self, error: StatementFailed) -> bool:
        """Return whether the transaction has committed, failed at COMMIT, or been aborted by the server."""
        return bool(self.verdicts) or not self._session.in_transaction or Failure.TX_ABORTED in error.failure

    async def _settle_in_parts(self, actions: Actions, rest: Sequence[ClaimedRow]) -> Settled:
        """Apply actions in a savepoint, or else each half, and commit those that succeed."""
        failures: dict[ClaimedRow, Exception] = {}
        parts = [actions]
        while parts:
            part, failure = parts.pop(), None
            try:
                async with self._session.atomic():
                    await self._shorten_waits()
                    await _apply(self._session, self._queue, part)
            except (StatementFailed, LinkError) as error:
                failure = error
            if failure is not None and self._gives_up(actions, failure):
                return await self._restart(dict.fromkeys(actions, failure), rest)
            if isinstance(failure, StatementFailed) and self._transaction_over(failure):
                return await self._abort(actions, rest, failure)
            if failure is not None and len(part) > 1:
                parts += reversed(_halves(part))
            elif failure is not None:
                failures.update(dict.fromkeys(part, failure))
        refused = {row: error for row, error in failures.items() if _is_refused(actions[row], error)}
        if len(failures) == len(actions) and not refused:
            if self._kept_since is not None:
                return await self._hold_writes(failures)
            if self._session.savepoints_release_locks:
                return self._refused(failures, ())
            return await self._restart(failures, rest)  # its locks would keep anyone from fixing the cause
        held = {row: error for row, error in failures.items() if row not in refused}
        try:
            lost = await self._commit_and_relock(actions.keys() - failures, (), [*held, *rest])
        except StatementFailed as error:
            aborted = error
        else:
            self.verdicts.update((row, DeadLetterRefused(error)) for row, error in refused.items())
            return self._refused(held, lost)
        if self._gives_up(actions, aborted):  # a deferred trigger was waiting
            return await self._restart(dict.fromkeys(actions, aborted), rest)
        return await self._abort(actions, rest, aborted)

    def _refused(self, failures: Mapping[ClaimedRow, Exception], lost: Sequence[ClaimedRow]) -> Settled:
        verdicts: dict[ClaimedRow, Verdict] = {
            row: lock_lost(_NOT_RELOCKED, error) if row in lost else caused_by(NotApplied(str(error)), error)
            for row, error in failures.items()
        }
        return Settled(self.verdicts | verdicts, [row for row in lost if row not in failures], transient=bool(lost))

    async def _hold_writes(self, failures: Mapping[ClaimedRow, Exception]) -> Settled:
        """Keep a handler's writes for another attempt at its ack, for as long as the dialect allows."""
        if time.monotonic() < (self._kept_since or 0.0) + self._session.refused_ack_timeout:
            return self._refused(failures, ())
        await self._end()
        return Settled({row: lock_lost(WRITES_DISCARDED, error) for row, error in failures.items()}, transient=True)

    async def _abort(self, actions: Actions, rest: Sequence[ClaimedRow], error: StatementFailed) -> Settled:
        """End the claim. All that has not been committed is lost."""
        await self._end()
        verdicts = {row: self.verdicts.get(row, lock_lost(_ROLLED_BACK, error)) for row in actions}
        return Settled(verdicts, rest, transient=Failure.CONFLICT in error.failure)

    async def _restart(self, failures: Mapping[ClaimedRow, Exception], rest: Sequence[ClaimedRow]) -> Settled:
        """Roll back a failed settlement and lock its rows again. A waiting ALTER TABLE can run in between."""
        await self._session.rollback()
        lost = rows = [*failures, *rest]
        with contextlib.suppress(SessionError):
            lost = _not_relocked(rows, await self._session.batch(*self._relock(rows)))
        if len(lost) == len(rows):
            await self._end()
        return self._refused(failures, lost)

    async def _commit_and_relock(
        self, settled: Iterable[ClaimedRow], writes: Sequence[Statement], rest: Sequence[ClaimedRow]
    ) -> list[ClaimedRow]:
        """Commit, lock `rest` again, and return those of its rows that were lost."""
        _, results = await self._commit(settled, writes, self._relock(rest) if rest else self._store.end())
        lost = _not_relocked(rest, results) if rest else []
        if rest and len(lost) == len(rest):
            await self._end()
        return lost

    def _relock(self, rows: Sequence[ClaimedRow]) -> list[Statement]:
        parameters = {"ids": [row.id for row in rows], "group": self._queue.group}
        return [*self._store.begin(), (self._queue.statements.relock, parameters)]


def _not_relocked(rows: Sequence[ClaimedRow], results: Sequence[Result]) -> list[ClaimedRow]:
    """A changed attempt means that another consumer has had the row meanwhile."""
    relocked = set(results[-1].rows)
    return [row for row in rows if (row.id, row.attempt) not in relocked]


class AdvisoryClaim(LockClaim):
    """A claim is a set of session locks, outside any transaction. A lock is released if its settlement is rejected."""

    def __init__(self, session: Session, store: AdvisoryStore[Any, Any]) -> None:
        super().__init__(session, store.queue)
        self._store = store
        self._keys: dict[Any, Any] = {}
        self._lock_waits: dict[Verdict, float] = {}
        """The verdicts of the current settlement whose cause is another transaction's lock, and their times."""

    async def _acquire(self, skip: ClaimFilter) -> Sequence[ClaimedRow]:
        return await self._store.acquire(self._session, self._keys, self._limit, skip)

    def _forget(self, ids: Iterable[Any]) -> list[Any]:
        locks = [lock for row_id in ids if (lock := self._keys.pop(row_id, None)) is not None]
        self._store.forget(locks)
        return locks

    def abandon(self) -> None:
        self._forget([*self._keys])

    async def _unlock(self, ids: Iterable[Any], *, everything: bool = False) -> None:
        """Release locks. Unless the server confirms that, close the connection, which releases them all."""
        with contextlib.suppress(SessionError):
            if await (self._store.unlock_all if everything else self._store.unlock)(self._session, self._forget(ids)):
                return
        self._session.close()

    async def _end(self) -> None:
        await self._session.rollback()
        await self._unlock([*self._keys], everything=True)

    async def release(self, rows: Mapping[ClaimedRow, bool], *, last: bool) -> None:
        await self._session.rollback()
        await self._store.try_refund([row for row, counts in rows.items() if not counts], self._session)
        await self._unlock([row.id for row in rows], everything=last)

    async def _settle(self, actions: Actions, rest: Sequence[ClaimedRow], then: ClaimFilter | None) -> Settled:
        if self._session.transaction_failed:  # for example by a cancel request that arrived late
            await self._session.rollback()
        await self._conclude(await together_or_in_parts(actions, self._attempt))
        chains = self._store.claims_after_settling and self._limit == 1
        if chains and then is not None and not any(self.verdicts.values()):
            with contextlib.suppress(SessionError, LinkError):  # the next separate claim reports it
                return Settled(self.verdicts, claimed=await self._try_claim(then))
        return Settled(self.verdicts)

    async def _blocked(self, actions: Actions) -> list[ClaimedRow]:
        blocked = await super()._blocked(writes) if (writes := _writes(actions)) else []
        if len(blocked) == len(actions):
            await self._session.rollback()  # no commit may follow for a long time
        return blocked

    async def _settle_blocked(self, actions: Actions, rest: Sequence[ClaimedRow]) -> Settled:
        """Do not try the halves, each of which would wait as long."""
        await self._conclude(dict.fromkeys(actions, await self._attempt(actions)))
        return Settled(self.verdicts)

    async def after_timeout(self, rows: Sequence[ClaimedRow]) -> None:
        over = {*ended(self.verdicts)}
        await self._refund_waiting([row for row in rows if row.id in self._keys and row not in over])

    async def _refund_waiting(self, waited: Sequence[ClaimedRow]) -> None:
        """Restore the attempts, or a lock that a trigger needs would end in a dead letter.

        A row that is itself locked keeps its attempt, but claims skip it until it is free.
        """
        if waited and self._queue.table.attempt:
            await self._session.rollback()
            locked = await self._locked(waited)
            await self._store.try_refund([row for row in waited if row not in locked], self._session)
            await self._session.commit()

    async def _conclude(self, verdicts: dict[ClaimedRow, Verdict]) -> None:
        self.verdicts = verdicts | self.verdicts  # first, so that a timeout in what follows restores no attempt again
        waited = [row for row in verdicts if self.verdicts[row] in self._lock_waits]
        self._lock_waits.clear()
        with contextlib.suppress(StatementFailed):
            await self._refund_waiting(waited)
        await self._store.try_refund(refused_dead_letters(self.verdicts), self._session)
        await self._unlock([row.id for row in ended(verdicts)])

    async def _attempt(self, actions: Actions) -> Verdict:
        if self._lock_waits:
            first, since = next(iter(self._lock_waits.items()))
            if time.monotonic() > since + TIMING.statement / 2:  # a wait for each part would exceed the time limit
                return first
        session, kept = self._session, self._kept_since is not None
        checked = self._queue.statements.schema.suppresses_writes or (kept and self._store.ack_needs_row)
        try:
            await self._shorten_waits()
            if _batchable(actions) and not checked and "lock" not in self._queue.spec.custom:
                await self._commit_and_unlock(actions, kept=kept)
            else:
                if not session.in_transaction:
                    await session.batch(session.begin)
                await self._store.apply(actions, session)
                await self._commit(actions, (), ())
        except (StatementFailed, LinkError) as error:
            failure = error
        else:
            return None
        self._kept_since = None
        await session.rollback()
        if actions.keys() <= self.verdicts.keys():
            return None
        if self._gives_up(actions, failure):
            return caused_by(NotApplied(str(failure)), failure)
        verdict = lock_released(actions, failure)
        if _is_lock_wait(failure) and not isinstance(verdict, DeadLetterRefused):
            self._lock_waits[verdict] = time.monotonic()
        return verdict

    async def _commit_and_unlock(self, actions: Actions, *, kept: bool) -> None:
        """Settle in one round trip."""
        statements: Statements[Any] = self._queue.statements
        writes = {row: each for row, action in actions.items() for each in statements.settlements([(row.id, action)])}
        unlock = self._store.unlock_statement([self._keys.get(row.id) for row in actions])
        written, unlocked = await self._commit(actions, [*writes.values()], [unlock] if unlock else [])
        self._forget([row.id for row in actions])
        if not _all_true(unlocked):
            self._session.close()
        for row, result in zip(writes, written, strict=True):
            if not result.rowcount and not kept:
                self.verdicts[row] = lock_lost(LOCK_RELEASED, NoRowsAffected(ROW_DELETED))
