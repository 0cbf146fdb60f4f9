"""Lease and advisory lock primitives for SQLite."""

from collections.abc import Collection, Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager
from itertools import chain, islice
from pathlib import Path
from typing import Any, Final, cast

from links.errors import LinkRefused
from links.sql.consuming.claims import Candidate, Candidates, ClaimRequest, ClaimResult
from links.sql.leases.store import HeadsClaimed, KeysClaimed, LeaseStore
from links.sql.locks.advisory_locks import ATTEMPT_SUPPRESSED, AdvisoryStore
from links.sql.model.codec import ClaimedRow, Token
from links.sql.model.key_limit_statements import KeyLimitStatements
from links.sql.model.session import NoRowsAffected, Parameters
from links.sql.schemas.prepared import PreparedQueue
from links.sql.sqlite.catalog import canonical_name
from links.sql.sqlite.files import HeldKeys
from links.sql.sqlite.session import SqliteSession
from links.sql.sqlite.statements import AdvisoryStatements, LeaseStatements, SqliteTime, from_now
from settlement.sql import Finish, SettlementAction
from settlement.tracking import Ending

_TOKEN: Final = ("id", "token", "attempt")
"""The names of the parameters to which the fields of a `Token` are bound."""


def _are_alike(actions: Sequence[SettlementAction]) -> bool:
    """Return whether one statement applies all these actions. The endings of tracked jobs may differ."""
    return actions.count(actions[0]) == len(actions) or {*map(type, actions)} == {Finish}


class SqliteLeases(LeaseStore[SqliteSession, LeaseStatements]):
    """Claims, renews and settles leased rows on SQLite.

    No row is ever locked by another transaction, so only a trigger can make a write miss a held row.
    """

    _last_expiry = 0

    async def expiry(self, session: SqliteSession) -> Any:
        """Return the expiry for a new lease, in the format of the lease column.

        It never repeats an expiry of the last second, even if the clock stands still or is set back a little.
        """
        expiry = from_now(self.duration)
        if self._last_expiry - 1_000_000 < expiry <= self._last_expiry:
            expiry = self._last_expiry + 1
        self._last_expiry = expiry
        return cast("SqliteTime", self.queue.statements.lease.time).not_before(expiry)

    async def _select(
        self, session: SqliteSession, sql: str, request: ClaimRequest, only: Any = None, key: Any = None
    ) -> list[Any]:
        """Run a query whose first column is the id, reading further if skipped rows come first."""
        size = request.limit
        limit = request.limit
        held = request.held
        skipped = request.skipped
        parameters = {"group": self.queue.group, "id": only, "key": key, "largest_body": request.largest_body}
        while True:  # finitely many are excluded
            found = (await session.execute(sql, {**parameters, "limit": size})).rows
            rows = [row for row in found if row[0] not in held and row[0] not in skipped]
            if len(found) < size or len(rows) >= limit:
                return rows[:limit]
            size *= 2

    async def candidates(self, session: SqliteSession, request: ClaimRequest) -> list[Any]:
        return [row_id for (row_id,) in await self._select(session, self.queue.statements.candidates, request)]

    async def claim(self, session: SqliteSession, request: ClaimRequest, only: Any = None) -> list[ClaimedRow]:
        statements = self.queue.statements
        async with session.atomic():
            sql = statements.claim if only is None else statements.claim_one
            return await self._take(session, await self._select(session, sql, request, only), request)

    async def claim_heads(
        self, session: SqliteSession, heads: Mapping[Any, Any], request: ClaimRequest
    ) -> HeadsClaimed:
        ids = [*islice(heads, request.limit)]
        async with session.atomic():
            sql = self.queue.statements.claim_heads
            found = session.read_many(sql, {"group": self.queue.group}, ("ids",), [*zip(ids)])
            return HeadsClaimed(await self._take(session, [*chain.from_iterable(found)], request), ids)

    async def claim_keys(self, session: SqliteSession, wanted: Mapping[Any, int], request: ClaimRequest) -> KeysClaimed:
        limit: KeyLimitStatements | None = self.queue.statements.key_limit
        async with session.atomic():
            if limit is None:
                found = await self._ready_rows(session, wanted, request)
            else:
                found = await self._allowed_rows(session, limit, wanted, request)
            by_id = {row[0]: row for row in found}  # Two spellings of a key find the same rows.
            rows = await self._take(session, [*by_id.values()], request)
            if limit is not None:
                await session.pipeline(*limit.turns_taken(row.key for row in rows))
        return KeysClaimed(rows)

    async def _ready_rows(self, session: SqliteSession, wanted: Mapping[Any, int], request: ClaimRequest) -> list[Any]:
        """Read the `wanted` number of claimable rows of each key."""
        sql = self.queue.statements.claim_ready
        by_key = session.read_many(sql, {"group": self.queue.group}, ("key", "limit"), [*wanted.items()])
        found: list[Any] = []
        for (key, count), rows in zip(wanted.items(), by_key, strict=True):
            if any(request.excludes(row[0]) for row in rows):
                found += await self._select(session, sql, request._replace(limit=count), key=key)
            else:
                found += rows
        return found

    async def _allowed_rows(
        self, session: SqliteSession, limit: KeyLimitStatements, wanted: Mapping[Any, int], request: ClaimRequest
    ) -> list[Any]:
        """Read as many of each key's `wanted` rows as its limit allows."""
        statements = self.queue.statements
        found: list[Any] = []
        for key, count in wanted.items():
            allowed = limit.allowance(key, await session.pipeline(*limit.use_of([key])), count)
            of_key: list[Any] = []
            for sql, most in ((statements.claim_expired, allowed.expired), (statements.claim_fresh, allowed.fresh)):
                if most:
                    of_key += await self._select(session, sql, request._replace(limit=most), key=key)
            found += of_key[:count]
        return found

    async def _take(self, session: SqliteSession, found: Sequence[Any], request: ClaimRequest) -> list[ClaimedRow]:
        """Lease rows that the open transaction has read."""
        if not found:
            return []
        statements = self.queue.statements
        until = await self.expiry(session)
        rows = [statements.row(values, until) for values in found]
        taken = request.to_lease(rows)
        count = session.write_many(statements.take, {"until": until}, ("ids",), [(row.id,) for row in taken])
        if taken and (statements.schema.triggers or count != len(taken)):
            live = await self._live(session, [row.id for row in taken], until)
            for row in taken:
                _, row.until, row.attempt = live.get(row.id, (None, None, None))
        return rows

    async def _live(self, session: SqliteSession, ids: list[Any], until: Any) -> dict[Any, Token]:
        """Read back leases that were set to `until`. One that a trigger has changed counts only if it is unexpired."""
        stored = await self.stored(session, ids)
        return {token.id: token for token, unexpired in stored.items() if unexpired or token.until == until}

    async def _write(
        self, session: SqliteSession, statement: tuple[str, Parameters], tokens: Sequence[Token]
    ) -> Collection[int]:
        """Run a write for each leased row, and return the indexes of the rows that were changed.

        Those are all rows, or none if the only row has lost its lease. Any other result raises `NoRowsAffected`, so
        that the caller rolls back.
        """
        sql, parameters = statement
        if session.write_many(sql, parameters, _TOKEN, tokens) == len(tokens):
            return range(len(tokens))
        if len(tokens) == 1 and not await self.held(session, tokens):
            return ()
        raise NoRowsAffected(
            "the write affected no rows although the lease is still held: a trigger suppressed the statement"
        )

    async def _write_alike(
        self, session: SqliteSession, actions: Sequence[Any], tokens: Sequence[Token]
    ) -> Collection[int]:
        """Apply actions that need the same statement, and first copy the rows of a tracked job to its history."""
        statements = self.queue.statements
        if statements.spec.history and type(actions[0]) is Finish:
            rows = [token + action.ending for token, action in zip(tokens, actions, strict=True)]
            session.write_many(statements.record_ending, {}, _TOKEN + Ending._fields, rows)
        return await self._write(session, statements.settlement(actions[0]), tokens)

    async def settle(
        self, session: SqliteSession, actions: Sequence[SettlementAction], tokens: Sequence[Token]
    ) -> Collection[int]:
        async with session.atomic():
            if _are_alike(actions):
                return await self._write_alike(session, actions, tokens)
            changed: list[int] = []
            for index, (action, token) in enumerate(zip(actions, tokens, strict=True)):
                if await self._write_alike(session, [action], [token]):
                    changed.append(index)
            return changed

    async def settle_and_claim(
        self,
        session: SqliteSession,
        actions: Sequence[SettlementAction],
        tokens: Sequence[Token],
        request: ClaimRequest | None,
    ) -> tuple[Collection[int], list[ClaimedRow] | None] | None:
        if request is None or not _are_alike(actions):
            return None
        async with session.atomic():
            changed = await self._write_alike(session, actions, tokens)
            return changed, await self.claim(session, request)

    async def extend(self, session: SqliteSession, tokens: Sequence[Token]) -> dict[int, Token]:
        statements = self.queue.statements
        async with session.atomic():
            until = statements.lease.time.offset(self.duration)
            changed = await self._write(session, (statements.extend, {"until": until}), tokens)
            if not statements.schema.triggers:
                return {index: tokens[index]._replace(until=until) for index in changed}
            live = await self._live(session, [token.id for token in tokens], until)
            return {index: live[tokens[index].id] for index in changed if tokens[index].id in live}


class SqliteAdvisoryLocks(AdvisoryStore[SqliteSession, AdvisoryStatements]):
    """Claims rows with advisory locks on SQLite, which are entries in this process's `HeldKeys`.

    A claim holds the row as well as its key, because a handler may change the columns that the key is made of.
    """

    _keys: HeldKeys | None = None
    _registry: HeldKeys
    """The process's set of held advisory keys, as the running claim uses it. That claim may outlast the link."""
    _closed = False

    def __init__(self, queue: PreparedQueue[AdvisoryStatements], path: Path) -> None:
        super().__init__(queue)
        self._path = path
        self._table = canonical_name(queue.table.name)

    @contextmanager
    def _joined(self) -> Generator[HeldKeys]:
        try:
            with HeldKeys.join(self._path) as keys:
                yield keys
        except LinkRefused as error:
            raise LinkRefused(f"{self.queue.spec}: {error}, or use Lease(seconds)") from error.__cause__

    async def open(self) -> None:
        with self._joined() as self._keys:
            self._keys.acquire([self])  # keeps the lock file until `close`
        if self._closed:  # the link gave up while this thread was running
            self.close()

    def close(self) -> None:
        self._closed = True
        if self._keys is not None:
            self._keys.release([self])

    def forget(self, locks: Iterable[Any]) -> None:
        for registry, names in [*locks]:
            registry.release(names)
            names.clear()  # an abandoned thread forgets them again, when another claim may hold them

    async def acquire(self, session: SqliteSession, keys: dict[Any, Any], request: ClaimRequest) -> ClaimResult:
        with self._joined() as self._registry:
            return await super().acquire(session, keys, request)

    async def candidates(self, session: SqliteSession, request: ClaimRequest, tried: Sequence[Candidate]) -> Candidates:
        """Return the first rows that can be locked, one per key."""
        seen = set[bytes]()
        held = self._registry.held

        def available(candidate: tuple[Any, bytes]) -> bool:
            row_id, key = candidate
            if key in held or key in seen:
                return False
            if request.excludes(row_id) or (self._table, row_id) in held:
                return False
            seen.add(key)
            return True

        parameters = {"group": self.queue.group, "limit": -1}
        found = session.scan(self.queue.statements.claim, parameters, available, request.limit)
        return [Candidate(*each) for each in found], len(found) < request.limit

    async def take(self, session: SqliteSession, keys: dict[Any, Any], candidate: Candidate) -> ClaimResult:
        rows: list[ClaimedRow] = []
        names = [candidate.key, (self._table, candidate.id)]
        if self._registry.acquire(names):
            keys[candidate.id] = self._registry, names
            try:
                rows = await self._take(session, candidate.id, candidate.key)
            finally:
                if not rows:
                    self.forget([keys.pop(candidate.id)])
        return ClaimResult(rows)

    async def _take(self, session: SqliteSession, row_id: Any, key: bytes) -> list[ClaimedRow]:
        """Read a row and count its attempt, if it is still claimable and still has this advisory key."""
        statements = self.queue.statements
        parameters = {"id": row_id, "key": key, "group": self.queue.group}
        async with session.atomic():
            rows = [statements.row(values) for values in (await session.execute(statements.read, parameters)).rows]
            if rows and statements.take:
                updated = await session.execute(statements.take, parameters)
                if statements.schema.triggers:
                    stored = await session.execute(statements.read_attempt, parameters)
                    if not updated.rowcount or not stored.rows:
                        raise NoRowsAffected(ATTEMPT_SUPPRESSED)
                    rows[0].attempt = stored.value
        return rows

    async def _unchanged(self, session: SqliteSession, row: ClaimedRow) -> bool:
        return (await session.execute(self.queue.statements.read_attempt, {"id": row.id})).rows == [(row.attempt,)]

    async def verify(self, session: SqliteSession, row: ClaimedRow) -> None:
        """Raise `NoRowsAffected` if a claimed row is gone or has another attempt. SQLite may reuse a deleted id."""
        if not await self._unchanged(session, row):
            raise NoRowsAffected("the row was deleted or changed by another connection")

    async def refund(self, rows: Sequence[ClaimedRow], session: SqliteSession) -> None:
        await super().refund([row for row in rows if await self._unchanged(session, row)], session)
