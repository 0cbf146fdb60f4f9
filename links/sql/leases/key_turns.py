"""Claim the rows of an ordered table, so that its keys take turns.

A *lap* visits every key once, in the order of an index, and usually spans many claims. While many keys are waiting, for
example for a retry, laps find little, so they are spaced out. In between, a claim looks only at the keys that are
likely to have work: those whose rows this link has settled, and those whose rows have just become due.

A lap serves only the rows that existed when it read its second page, so new keys cannot keep it from ending.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Any, Final

from links.sql.consuming.claims import Candidate, Candidates, ClaimRequest, ClaimResult
from links.sql.leases.claims import Claim, leased
from links.sql.leases.store import HeadsClaimed, LeaseStore
from links.sql.model.key_statements import KeyStatements, Rows
from links.sql.model.session import Query, Session
from links.sql.model.timing import TIMING, pace

_REMEMBERED: Final = 1000
"""How many claimed rows' keys are kept. A lap finds the others."""
_PAUSE_FACTOR: Final = 20
"""The pause after a lap, as a multiple of the time that it spent on waiting keys."""


class KeyTurns:
    """Whose turn it is, for one link. Its size does not depend on the number of keys. Times are monotonic."""

    def __init__(self) -> None:
        self.heads: dict[Any, Any] = {}
        """By id, the keys of the rows to claim next. Another consumer may have taken them since they were read."""
        self.keyless = False
        """Whether the rows without a key have a turn after those."""
        self.after: Any = None
        """The last key that the current lap has read, or None between laps."""
        self.interrupted = False
        """Whether a claim has run out of time in the current lap."""
        self.peek_first = False
        """Whether the latest claim has, so that the next one looks for new rows before it goes on."""
        self.many = False
        """Whether the latest lap took several queries."""
        self.next_lap = -math.inf
        self.newest: Any = None
        """The highest id that the current lap serves, once it is known."""
        self.uncontended_until = -math.inf
        """Until then no key is taken to be waiting for a turn, so a settlement may claim its key's next row."""
        self.suspect: tuple[Any, Any] | None = None
        """The id and key of a head that a claim has missed, which another transaction may have locked."""
        self.next_suspect_check = -math.inf
        self._put_off: Any = None
        self._served: dict[Any, Any] = {}
        self._waiting = 0
        self._wasted = 0.0

    @property
    def is_idle(self) -> bool:
        """Whether all that has been read has had its turn, and no lap is under way."""
        return not (self.heads or self.keyless or self.after is not None)

    def add(self, found: Iterable[Sequence[Any]], excludes: Callable[[Any], bool]) -> int:
        """Give a turn to the keys in a result of `KeyStatements` that can have one, and return their number."""
        heads = {row_id: key for key, row_id, *_ in found if row_id is not None and not excludes(row_id)}
        self.heads |= heads
        return len(heads)

    def _puts_off(self, row_id: Any) -> bool:
        """Leave a new row to the next lap. None is put off twice, in case the database sorts ids differently."""
        if row_id is None or type(row_id) is not type(self.newest) or row_id <= self.newest:
            return False
        self._put_off = row_id if type(self._put_off) is not type(row_id) else max(self._put_off, row_id)
        return True

    def limit_lap(self, newest: Any) -> None:
        """Note the highest id in the table."""
        self.newest = max(newest, self._put_off) if newest and type(self._put_off) is type(newest) else newest
        self._put_off = None

    def advance(self, page: Rows, after: Any, excludes: Callable[[Any], bool], started: float, now: float) -> None:
        """Continue the lap, or begin one, with keys that were read between two times."""
        if self.after is None:
            self._waiting = 0
            self._wasted = 0.0
            self.interrupted = False
            self.newest = None
        if self.newest is not None:
            page = [row for row in page if not self._puts_off(row[1])]
        if waiting := len(page) - self.add(page, excludes):
            self._waiting += waiting
            self._wasted += (now - started) * waiting / len(page)
        self.many = self.after is not None
        self.after = after
        if self.after is None and self._waiting >= KeyStatements.PAGE:
            self.next_lap = now + pace(self._wasted, 0.0, TIMING.between_laps, _PAUSE_FACTOR)

    def offer(self, excludes: Callable[[Any], bool]) -> dict[Any, Any]:
        """Return the next heads."""
        heads = dict(islice(self.heads.items(), KeyStatements.PAGE))
        for row_id in [*filter(excludes, heads)]:
            del heads[row_id], self.heads[row_id]
        return heads

    def tried(self, heads: Mapping[Any, Any], claimed: HeadsClaimed) -> None:
        """End the turns of some heads."""
        for row_id in claimed.tried:
            self.heads.pop(row_id, None)
        won = {row.id for row in claimed.rows}
        self.served({row_id: heads[row_id] for row_id in claimed.tried if row_id in won})
        if self.suspect is not None and self.suspect[0] in won:
            self.suspect = None
        self.suspect = self.suspect or next(((each, heads[each]) for each in claimed.guarded if each not in won), None)

    def served(self, keys: Mapping[Any, Any]) -> None:
        """Remember the keys of claimed rows, by id."""
        self._served |= keys
        for row_id in [*islice(self._served, max(len(self._served) - _REMEMBERED, 0))]:
            del self._served[row_id]

    def freed(self, in_flight: Callable[[Any], bool]) -> list[Any]:
        """Return and forget some keys that have had a turn which is over, the earliest first."""
        ended = [*islice((row_id for row_id in self._served if not in_flight(row_id)), KeyStatements.PAGE)]
        return [*dict.fromkeys(self._served.pop(row_id) for row_id in ended)]


class OrderedClaim(Claim):
    """Lease the heads of up to `limit` keys, or rows without a key."""

    def __init__(self, store: LeaseStore[Any, Any], request: ClaimRequest, turns: KeyTurns) -> None:
        super().__init__(store, request)
        self._turns = turns
        self._is_empty = False
        self.searched = False
        """False if a settlement has made the claim, for `ClaimRequest.successors`."""

    @property
    def result(self) -> ClaimResult:
        result = self.search.result
        suspect = self._turns.suspect
        return result._replace(complete=result.complete and self.searched, again_in=self._again_in, missed_head=suspect)

    def found_empty(self) -> None:
        super().found_empty()
        self._is_empty = True
        self.searched = True

    @property
    def _keys(self) -> KeyStatements:
        keys: KeyStatements = self.store.queue.statements.keys
        return keys

    @property
    def _keyless(self) -> Query:
        """A query for whether a row without a key can be claimed."""
        return self.store.probe(ClaimRequest(1))

    async def _built_in(self, session: Session) -> None:
        if self._is_empty:  # a search would write nothing, so it would show nothing about the table
            return
        turns = self._turns
        now = time.monotonic()
        self.searched = True
        was_idle = turns.is_idle
        turns.uncontended_until = -math.inf
        if turns.suspect is not None and now >= turns.next_suspect_check:
            turns.next_suspect_check = now + TIMING.stall_report / 3
            turns.suspect = turns.suspect if await self._keys.is_locked(session, *turns.suspect) else None
        self.search.complete = await self._search(session, now + TIMING.key_search)
        if self.search.complete or (was_idle and turns.is_idle and not turns.many):
            turns.uncontended_until = time.monotonic() + TIMING.key_search

    async def _peek(self, session: Session) -> tuple[Rows, bool]:
        """Return the keys whose rows have become due last, and whether no other key has any."""
        latest, saw_all, (keyless,) = await self._keys.latest(session, self._keyless)
        self._turns.keyless = bool(keyless.rows)
        return latest, saw_all

    async def _search(self, session: Session, deadline: float) -> bool:
        """Return whether every key was looked at."""
        turns = self._turns
        was_walking = self._turns.after is not None
        interrupted = self._turns.interrupted
        if turns.peek_first:  # a new row need not wait for the rest of a long lap
            turns.peek_first = False
            turns.add((await self._peek(session))[0], self.search.rest.excludes)
        if not await self._serve(session) or (was_walking and not await self._walk(session, deadline)):
            return False
        pause = turns.next_lap - time.monotonic()
        between_laps = pause > 0 or (was_walking and interrupted)
        if turns.many:
            latest, saw_all = await self._peek(session)
            if saw_all or between_laps:
                if not (saw_all or was_walking):
                    self._again_in = pause
                if not saw_all and (freed := turns.freed(self.search.rest.excludes)):
                    next_lap = turns.next_lap
                    turns.next_lap = -math.inf  # if the look-up does not end, only a lap would find these keys again
                    turns.add(await self._keys.look_up(session, freed), self.search.rest.excludes)
                    turns.next_lap = next_lap
                    self._again_in = 0.0  # there may be more
                turns.add(latest, self.search.rest.excludes)
                return await self._serve(session) and saw_all
        return await self._walk(session, deadline)

    async def _walk(self, session: Session, deadline: float) -> bool:
        """Continue the lap or begin one, and return whether it has ended with room for more rows."""
        turns = self._turns
        while True:  # until the deadline at most
            started = time.monotonic()
            also = [self._keyless] if turns.after is None else [self._keys.newest] if turns.newest is None else []
            page, after, others = await self._keys.page(session, turns.after, *also)
            if turns.after is None:
                turns.keyless = bool(others[0].rows)
            elif others:
                turns.limit_lap(others[0].value)
            turns.advance(page, after, self.search.rest.excludes, started, time.monotonic())
            if not (room := await self._serve(session)) or turns.after is None:
                return room
            if time.monotonic() > deadline:  # settlements and renewals are waiting for the connection
                turns.interrupted = True
                turns.peek_first = True
                self._again_in = 0.0
                return False

    async def _serve(self, session: Session) -> bool:
        """Lease the rows whose turn it is, and return whether there is room for more."""
        turns = self._turns
        search = self.search
        while search.has_room:
            if turns.heads:
                if heads := turns.offer(search.rest.excludes):
                    await self._lease_heads(session, heads)
            elif turns.keyless:
                turns.keyless = False
                await super()._built_in(session)
            else:
                return True
        return False

    async def _lease_heads(self, session: Session, heads: Mapping[Any, Any]) -> None:
        """Offer all heads, because other consumers are working through the same ones."""
        limit = min(self.search.rest.limit, self.store.rows_per_statement)

        async def lease(some: Mapping[Any, Any]) -> ClaimResult:
            claimed = await self.store.claim_heads(
                session, some, self.search.rest._replace(limit=min(limit, len(some)))
            )
            self._turns.tried(some, claimed)
            return leased(claimed.rows, 0)

        async def lease_one(head: Candidate) -> ClaimResult:
            self._turns.heads.pop(head.id, None)  # even if it fails
            return await lease({head.id: head.key})

        async def candidates(_: ClaimRequest, tried: Sequence[Candidate]) -> Candidates:
            return [Candidate(*each) for each in heads.items()][len(tried) : limit], True

        if not await self.search.together(session, partial(lease, heads)):
            await self.search.singly(session, candidates, lease_one)
