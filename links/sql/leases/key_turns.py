"""Claim the rows of an ordered table, so that its keys take turns.

Only a key's first row, its *head*, may be claimed. A key is *waiting* if its head cannot be claimed now, for example
because it is leased or has a retry delay. A key with many rows must not starve the others, and a great number of
waiting keys must not make every claim slow.

A *lap* visits every key once, in the order of an index. It reads a *page* of 128 keys at a time, and usually spans many
claims. It serves only the rows that existed when it read its second page, so new keys cannot keep it from ending. A
claim takes these steps, and stops as soon as it has enough rows:

1. Lease the heads that have been read already, and then any rows without a key that have been noticed.
2. If a lap is under way, continue it to its end.
3. If the latest lap had several pages, *peek*: read the keys of the 128 rows that have become due last. If there are
   fewer such rows, no other key has work, so serve these keys and stop.
4. After any other peek, if laps are pausing, serve only the keys that are likely to have work, and stop. They are the
   keys from the peek, and those whose rows this link has settled.
5. Begin a new lap.

Laps pause after one that has met at least 128 waiting keys. A claim that has searched for `TIMING.key_search` stops in
the middle of its lap. The next claim follows at once, and peeks before step 1.

For example, the keys 1 to 300 have five ready rows each, and each claim wants ten rows:

* The first claim begins a lap, reads the heads of keys 1 to 128, and leases those of keys 1 to 10.
* The second leases those of keys 11 to 20 without reading a page. Even if the first row of key 1 has been acknowledged
  by then, its second row waits for the next lap.
* Later, 290 heads are waiting for a retry, and a lap spends 30 ms on reading them. Laps then pause for 20 times as
  long, or 0.6 s. Meanwhile step 4 keeps the other ten keys going.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple

from links.sql.consuming.claims import Candidate, Candidates, ClaimRequest, ClaimResult
from links.sql.leases.claims import Claim, leased
from links.sql.leases.store import HeadsClaimed, LeaseStore
from links.sql.model.key_statements import KeyStatements, Rows
from links.sql.model.session import Query, Session
from links.sql.model.timing import TIMING, pace

_REMEMBERED: Final = 1000
"""For how many claimed rows a link remembers the key, to look for its next row. A lap finds the other keys."""
_PAUSE_FACTOR: Final = 20
"""The pause after a lap through all keys, as a multiple of the time that it spent on keys without a claimable row."""
_CHECKS_PER_REPORT: Final = 3
"""How often a key's first row that seems locked is checked again within `TIMING.stall_report`."""


class _Head(NamedTuple):
    """The first row of a key, which is the only one of that key that may be claimed."""

    id: Any
    key: Any


class KeyTurns:
    """Remembers, between one link's claims, which keys of an ordered table are served next.

    Its size does not depend on the number of keys. Times are by `time.monotonic`. The groups of attributes vary
    independently: for example, heads can be left to lease during a lap, after its end, or while laps pause.
    """

    def __init__(self) -> None:
        # What has been read, and waits for its turn.
        self.heads: dict[Any, Any] = {}
        """By id, the keys of the rows to claim next. Another consumer may have taken them since they were read."""
        self.keyless = False
        """Whether rows without a key are ready, and are to be claimed once `heads` is empty."""

        # The current lap or, between laps, the latest one.
        self.after: Any = None
        """The last key that the current lap has read, or None between laps."""
        self.newest: Any = None
        """The highest id that the current lap serves, once it is known."""
        self._put_off: Any = None
        """The highest id that was left to the next lap because its row was too new."""
        self.several_pages = False
        """Whether the latest lap through the keys has taken more than one query."""
        self.interrupted = False
        """Whether any claim has run out of time in the latest lap."""
        self.peek_first = False
        """Whether the latest claim ran out of time. If so, the next looks for new rows before it continues the lap."""

        # The pause between laps.
        self._waiting_keys = 0
        """How many keys of the latest lap had no row that could be claimed."""
        self._wasted = 0.0
        """The seconds that the latest lap has spent on reading keys that had no row to claim."""
        self.next_lap = -math.inf
        """When the pause before the next lap through all keys ends."""
        self._served: dict[Any, Any] = {}
        """By id, the keys of the rows that this link has claimed. They are looked up again while laps pause."""

        # A shortcut for settlements.
        self.uncontended_until = -math.inf
        """The time until which a settlement may claim its key's next row, because no other key seems to need a turn."""

        # The report of a locked head.
        self.suspect: _Head | None = None
        """A key's first row that a claim has missed, and that another transaction may have locked."""
        self.next_suspect_check = -math.inf
        """When to check again whether the row in `suspect` is locked."""

    @property
    def is_idle(self) -> bool:
        """Whether every key that has been read has had its turn, and no lap through the keys is under way."""
        return not (self.heads or self.keyless or self.after is not None)

    def add(self, found: Iterable[Sequence[Any]], excludes: Callable[[Any], bool]) -> int:
        """Queue the claimable heads among the (key, head id) rows that a query has found, and return their number."""
        heads = {row_id: key for key, row_id, *_ in found if row_id is not None and not excludes(row_id)}
        self.heads |= heads
        return len(heads)

    def _puts_off(self, row_id: Any) -> bool:
        """Return whether a row is too new for the current lap, and note its id if so.

        No row is put off twice, in case the database sorts ids differently from Python.
        """
        if row_id is None or type(row_id) is not type(self.newest) or row_id <= self.newest:
            return False
        if type(self._put_off) is type(row_id):
            self._put_off = max(self._put_off, row_id)
        else:
            self._put_off = row_id
        return True

    def limit_lap(self, newest: Any) -> None:
        """Limit the current lap to the ids up to `newest`, the table's highest, and those that were put off before."""
        if newest and type(self._put_off) is type(newest):
            newest = max(newest, self._put_off)
        self.newest = newest
        self._put_off = None

    def advance(self, page: Rows, after: Any, excludes: Callable[[Any], bool], started: float, now: float) -> None:
        """Continue the lap, or begin one, with a page of keys that was read between `started` and `now`.

        `after` is the key after which the next page begins, or None if this page ends the lap.
        """
        if self.after is None:
            self._waiting_keys = 0
            self._wasted = 0.0
            self.interrupted = False
            self.newest = None

        if self.newest is not None:
            page = [row for row in page if not self._puts_off(row[1])]
        waiting = len(page) - self.add(page, excludes)
        if waiting:
            self._waiting_keys += waiting
            self._wasted += (now - started) * waiting / len(page)

        self.several_pages = self.after is not None
        self.after = after
        if self.after is None and self._waiting_keys >= KeyStatements.PAGE:
            self.next_lap = now + pace(self._wasted, 0.0, TIMING.between_laps, _PAUSE_FACTOR)

    def offer(self, excludes: Callable[[Any], bool]) -> dict[Any, Any]:
        """Return up to a page of the rows to claim next, as keys by id. Excluded rows lose their turn."""
        heads = dict(islice(self.heads.items(), KeyStatements.PAGE))
        for row_id in [*filter(excludes, heads)]:
            del heads[row_id], self.heads[row_id]
        return heads

    def tried(self, heads: Mapping[Any, Any], claimed: HeadsClaimed) -> None:
        """End the turns of the keys whose heads a claim has tried, and note a head that seems to be locked."""
        for row_id in claimed.tried:
            self.heads.pop(row_id, None)
        won = {row.id for row in claimed.rows}
        self.served({row_id: heads[row_id] for row_id in claimed.tried if row_id in won})

        if self.suspect is not None and self.suspect.id in won:
            self.suspect = None
        if self.suspect is None:
            for row_id in claimed.guarded:
                if row_id not in won:
                    self.suspect = _Head(row_id, heads[row_id])
                    break

    def served(self, keys: Mapping[Any, Any]) -> None:
        """Remember the keys of claimed rows, by id."""
        self._served |= keys
        excess = max(len(self._served) - _REMEMBERED, 0)
        for row_id in [*islice(self._served, excess)]:
            del self._served[row_id]

    def freed(self, in_flight: Callable[[Any], bool]) -> list[Any]:
        """Return and forget up to a page of the keys whose claimed rows are no longer in flight, the earliest first."""
        ended = [*islice((row_id for row_id in self._served if not in_flight(row_id)), KeyStatements.PAGE)]
        return [*dict.fromkeys(self._served.pop(row_id) for row_id in ended)]


class OrderedClaim(Claim):
    """Lease the heads of up to `limit` keys, or rows without a key."""

    def __init__(self, store: LeaseStore[Any, Any], request: ClaimRequest, turns: KeyTurns) -> None:
        super().__init__(store, request)
        self._turns = turns
        self._is_empty = False
        self.searched = False
        """Whether the claim has looked for any key with work. False if it only followed the keys of settled rows."""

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
        return self.store.candidates_query(ClaimRequest(1))

    async def _built_in(self, session: Session) -> None:
        if self._is_empty:  # a search would write nothing, so it would show nothing about the table
            return
        turns = self._turns
        now = time.monotonic()
        self.searched = True
        was_idle = turns.is_idle
        turns.uncontended_until = -math.inf

        if turns.suspect is not None and now >= turns.next_suspect_check:
            turns.next_suspect_check = now + TIMING.stall_report / _CHECKS_PER_REPORT
            if not await self._keys.is_locked(session, *turns.suspect):
                turns.suspect = None

        self.search.complete = await self._search(session, now + TIMING.key_search)
        served_whole_lap = was_idle and turns.is_idle and not turns.several_pages
        if self.search.complete or served_whole_lap:
            turns.uncontended_until = time.monotonic() + TIMING.key_search

    async def _peek(self, session: Session) -> tuple[Rows, bool]:
        """Return the keys whose rows have become due last, and whether no other key has any."""
        latest, saw_all, (keyless,) = await self._keys.latest(session, self._keyless)
        self._turns.keyless = bool(keyless.rows)
        return latest, saw_all

    async def _search(self, session: Session, deadline: float) -> bool:
        """Find keys that have work and lease their first rows. Returns whether every key was looked at."""
        turns = self._turns
        was_in_lap = turns.after is not None
        was_interrupted = turns.interrupted
        if turns.peek_first:  # A new row need not wait for the rest of a long lap.
            turns.peek_first = False
            latest, _ = await self._peek(session)
            turns.add(latest, self.search.rest.excludes)

        # Steps 1 and 2: finish what earlier claims have begun.
        if not await self._serve(session):
            return False
        if was_in_lap and not await self._walk(session, deadline):
            return False

        # A claim that has just ended an interrupted lap begins no other, even if there is no pause.
        pause = turns.next_lap - time.monotonic()
        between_laps = pause > 0 or (was_in_lap and was_interrupted)
        if turns.several_pages:
            latest, saw_all = await self._peek(session)
            if saw_all:  # Step 3: a lap would find nothing more.
                turns.add(latest, self.search.rest.excludes)
                return await self._serve(session)
            if between_laps:  # Step 4: other keys may have work, but it waits for the next lap.
                if not was_in_lap:
                    self._again_in = pause
                if freed := turns.freed(self.search.rest.excludes):
                    await self._look_up(session, freed)
                turns.add(latest, self.search.rest.excludes)
                await self._serve(session)
                return False

        return await self._walk(session, deadline)  # Step 5.

    async def _look_up(self, session: Session, freed: Sequence[Any]) -> None:
        """Queue the next rows of some keys whose previous rows are no longer in flight."""
        turns = self._turns
        next_lap = turns.next_lap
        turns.next_lap = -math.inf  # If the query fails, only a lap would find these keys again.
        turns.add(await self._keys.look_up(session, freed), self.search.rest.excludes)
        turns.next_lap = next_lap
        self._again_in = 0.0  # More keys may have been freed.

    async def _walk(self, session: Session, deadline: float) -> bool:
        """Continue the lap through all keys or begin one, and return whether it has ended with room for more rows."""
        turns = self._turns
        while True:  # until the deadline at most
            started = time.monotonic()
            # The first two pages each share their round trip with another query.
            also: list[Query] = []
            if turns.after is None:
                also = [self._keyless]
            elif turns.newest is None:
                also = [self._keys.newest]
            page, after, others = await self._keys.page(session, turns.after, *also)
            if turns.after is None:
                turns.keyless = bool(others[0].rows)
            elif others:
                turns.limit_lap(others[0].value)
            turns.advance(page, after, self.search.rest.excludes, started, time.monotonic())

            if not await self._serve(session):
                return False
            if turns.after is None:
                return True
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
        """Lease as many of these heads as the claim has room for.

        The store is offered all of them, because other consumers are working through the same ones.
        """
        limit = min(self.search.rest.limit, self.store.rows_per_statement)

        async def lease(some: Mapping[Any, Any]) -> ClaimResult:
            request = self.search.rest._replace(limit=min(limit, len(some)))
            claimed = await self.store.claim_heads(session, some, request)
            self._turns.tried(some, claimed)
            return leased(claimed.rows, 0)

        async def lease_one(head: Candidate) -> ClaimResult:
            self._turns.heads.pop(head.id, None)  # even if it fails
            return await lease({head.id: head.key})

        async def candidates(_: ClaimRequest, tried: Sequence[Candidate]) -> Candidates:
            return [Candidate(*each) for each in heads.items()][len(tried) : limit], True

        if not await self.search.together(session, partial(lease, heads)):
            await self.search.singly(session, candidates, lease_one)
