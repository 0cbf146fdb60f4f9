"""Claim the rows of a fair table, so that its keys take turns and each stays within its limit.

`search` finds the keys that have work. A claim divides its room evenly among the first keys in line, and takes each
key's first rows that are due. With a limit, the search leaves out the keys that have to wait, and the claim checks
again under a lock on each key. The limit counts the rows without a key as the key None, which never stands in line: its
turn follows that of the keys. If other jobs share the limit, the search also leaves out the keys whose turn is theirs.
A key is then never served without a search.

`FairTurns` keeps the line of keys, as `turns` describes. A claim takes rows by key, so the line holds only the keys.
Besides a search, two things can put a key in line:

* For a short while after a search has seen every key with work, a key whose row is being settled goes to the back of
  the line. A few busy keys then need no search for each row.
* A key that waits for its limit's next time is looked up when that has come, even while laps pause.

For example, a claim has room for eight rows, key "a" has 100,000 rows and key "b" has one. It asks for four of each,
and gets five. Because "a" has given all that was asked of it, another claim follows at once, and takes three more. With
a concurrency of two, the first claim gets three rows, and no other follows until one of them is settled.
"""

import contextlib
import heapq
import math
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import islice
from operator import itemgetter
from typing import Any, Final

from links.sql.consuming.claims import Candidate, Candidates, ClaimRequest, ClaimResult
from links.sql.leases.claims import Settled, leased, settle_at_once
from links.sql.leases.keys.listing import Listing
from links.sql.leases.keys.places import Places
from links.sql.leases.keys.search import KeyedClaim
from links.sql.leases.keys.turns import KeyTurns
from links.sql.leases.store import KeysClaimed, LeaseStore
from links.sql.model.codec import Token
from links.sql.model.key_limit_statements import KeyLimitStatements
from links.sql.model.key_statements import KeyStatements, Rows
from links.sql.model.session import Query, Result, Session, StatementFailed
from settlement.key_limits import KeyUse, allowance, divide
from settlement.sql import SettlementAction

_WITHOUT_SEARCH: Final = 0.25
"""For how many seconds after a search keys get further turns without another. A new key may wait this much longer."""
_NEXT_TIMES: Final = 1000
"""How many of the earliest next times a link remembers. A lap finds the keys of the others."""
_BETWEEN_CLEAN_UPS: Final = 10.0
"""The seconds between two looks for stored next times that have long passed."""
_AFTER_BUSY_KEY: Final = 0.01
"""The seconds after which a key that another claim had locked is tried again."""
_LATE_SHARE: Final = 0.02
"""The share of a rate's step by which a claim follows a key's next time, so that other keys' times can share it."""
_MOST_LATE: Final = 0.5
_GRACE_FOR_SEARCH: Final = 0.25
"""The share of its rows' grace after which a claim stops looking for more, and leaves that to the next claim."""


def _lateness(limit: KeyLimitStatements) -> float:
    """Return the seconds by which a claim follows the time at which a key is expected to be allowed a row."""
    return min(limit.pace.step * _LATE_SHARE, _MOST_LATE)


async def _write(session: Session, statements: Sequence[Query]) -> None:
    if statements:
        async with session.atomic():
            await session.pipeline(*statements)


class FairTurns(KeyTurns):
    """The keys of a fair table that wait for their turns."""

    def __init__(self) -> None:
        super().__init__()
        self.listing: Final = Listing()
        self.places: Final = Places()
        self._line: dict[Any, None] = {}
        self._repeats_until = -math.inf
        self._next_times: dict[Any, float] = {}
        """By key, when it is expected to be allowed a row again."""
        self._times_come: dict[Any, None] = {}
        """The keys whose next times have come, and that have been neither served nor looked up since."""
        self._next_clean_up = -math.inf

    # --- what to do next

    @property
    def in_line(self) -> int:
        return len(self._line)

    def is_uncontended(self, now: float) -> bool:
        return now < self._repeats_until and not self.has_keyless and not self.laps.is_under_way

    def offer(self) -> list[Any]:
        """Return up to a page of the keys whose turn is next."""
        return [*islice(self._line, KeyStatements.PAGE)]

    def take_freed(self, excludes: Callable[[Any], bool]) -> list[Any]:
        come = [*islice(self._times_come, KeyStatements.PAGE)]
        for key in come:
            del self._times_come[key]
        return [*dict.fromkeys((*come, *super().take_freed(excludes)))]

    @property
    def first_next_time(self) -> float | None:
        """The earliest time at which a waiting key is expected to be allowed a row, or None if none is known."""
        return min(self._next_times.values(), default=None)

    def needs_clean_up(self, now: float) -> bool:
        """Return whether it is time to delete the stored next times that have long passed."""
        return now >= self._next_clean_up

    # --- what has happened

    def heads_found(self, found: Iterable[Sequence[Any]], excludes: Callable[[Any], bool]) -> int:
        keys = {row[0]: None for row in found if row[1] is not None}
        self._line |= keys
        return len(keys)

    def every_key_seen(self, now: float) -> None:
        """Note that a search has just put every key with work in line, as far as it can know them."""
        self._repeats_until = now + _WITHOUT_SEARCH

    def settling(self, ids: Iterable[Any], now: float) -> None:
        """Put the keys of rows that are being settled at the back of the line, if no search is due."""
        if not self.is_uncontended(now):
            return
        for row_id in ids:
            key, _ = self._served.get(row_id, (None, None))
            if key is not None and self._next_times.get(key, now) <= now:
                self._line.setdefault(key)

    def turns_ended(self, keys: Iterable[Any]) -> None:
        """Take keys out of the line, because a claim has tried them."""
        for key in keys:
            self._line.pop(key, None)
            self._times_come.pop(key, None)

    def turns_unused(self, keys: Mapping[Any, Any]) -> None:
        self._line = dict.fromkeys(keys.values()) | self._line

    def expect(self, key: Any, when: float) -> None:
        """Note that a key may be allowed a row at a later time. Of two such times, the earlier counts."""
        self._next_times[key] = min(when, self._next_times.get(key, math.inf))
        if len(self._next_times) > 2 * _NEXT_TIMES:
            self._next_times = dict(heapq.nsmallest(_NEXT_TIMES, self._next_times.items(), key=itemgetter(1)))

    def time_passed(self, now: float) -> None:
        """Stop waiting for the next times that have come. The next search has to look at their keys."""
        for key in [key for key, when in self._next_times.items() if when <= now]:
            del self._next_times[key]
            self._times_come[key] = None
        for key in [*islice(self._times_come, max(len(self._times_come) - _NEXT_TIMES, 0))]:
            del self._times_come[key]

    def clean_up_ended(self, now: float, *, more: bool) -> None:
        """Note that a claim has tried to delete stored next times, and whether it has left `more` to delete."""
        self._next_clean_up = now if more else now + _BETWEEN_CLEAN_UPS


class FairClaim(KeyedClaim[FairTurns]):
    """Lease up to `limit` rows of the keys whose turn it is, or rows without a key."""

    def __init__(self, store: LeaseStore[Any, Any], request: ClaimRequest, turns: FairTurns) -> None:
        super().__init__(store, request, turns)
        self._has_read_keys = False
        self._keys_have_more = False
        """Whether a key has given all the rows that were asked of it, and may be allowed more now."""
        self.asked_at: dict[Any, float] = {}
        """Under a limit, by id, when the statement that has leased a row was sent. The earliest is first."""

    @property
    def _limit(self) -> KeyLimitStatements | None:
        limit: KeyLimitStatements | None = self.store.queue.statements.key_limit
        return limit

    @property
    def _is_shared(self) -> bool:
        """Whether other jobs are known to name the limit."""
        return self._limit is not None and bool(self._limit.others)

    @property
    def result(self) -> ClaimResult:
        result = super().result
        waits = [] if result.again_in is None else [result.again_in]
        if self._keys_have_more and self.search.has_room:
            waits.append(0.0)
        if self._limit is not None and (next_time := self._turns.first_next_time) is not None:
            waits.append(max(next_time - time.monotonic(), 0.0) + _lateness(self._limit))
        return result._replace(again_in=min(waits, default=None))

    async def run_with_settlement(
        self, session: Session, actions: Sequence[SettlementAction], tokens: Sequence[Token]
    ) -> Settled | None:
        turns = self._turns
        request = self.search.rest
        started = time.monotonic()
        if not self._is_shared:
            turns.settling((token.id for token in tokens), started)
        if not self.store.claims_keys_ahead:
            return None  # The claim runs after the settlement, and begins with the keys that are in line.
        must_be_listed = self._limit is not None and turns.listing.is_due
        if self._is_shared or must_be_listed or not turns.may_skip_search(started):
            return await settle_at_once(self.store, session, actions, tokens)

        wanted = self._divide(request.limit, turns.offer())
        result = await self.store.settle_and_claim_keys(session, actions, tokens, wanted, request)
        if result is None:
            return None
        changed, claimed = result
        if claimed is not None:
            self.search.add(self._note(wanted, claimed, started))
        return Settled(changed, claim_ended=not self.search.has_room)

    def reset(self) -> None:
        super().reset()
        self.asked_at = {}

    def _must_deliver(self) -> bool:
        if not self.asked_at or self._limit is None:
            return False
        earliest = next(iter(self.asked_at.values()))
        return time.monotonic() - earliest > self._limit.pace.grace * _GRACE_FOR_SEARCH

    def found_empty(self) -> None:
        super().found_empty()
        self._turns.time_passed(time.monotonic())  # Otherwise each of those times would cause one poll after another.

    async def _built_in(self, session: Session) -> None:
        turns = self._turns
        if self._limit is not None:
            turns.time_passed(time.monotonic())
            await self._clean_up(session, self._limit)
        try:
            await super()._built_in(session)
        except StatementFailed:
            self.store.queue.share_key_limit(())  # The cause may be another job's table, which need not stay listed.
            raise
        self.searched = self._has_read_keys or self._is_empty

        laps = turns.laps
        now = time.monotonic()
        if self._has_read_keys and not laps.is_under_way and (not laps.had_several_pages or laps.pause_left(now) > 0):
            turns.every_key_seen(now)

    async def _clean_up(self, session: Session, limit: KeyLimitStatements) -> None:
        """Delete stored next times that have long passed, if that is due, so that their table does not grow."""
        if self._turns.needs_clean_up(time.monotonic()):
            more = False
            with contextlib.suppress(StatementFailed):  # If the table is unusable, the claim reports that.
                more = await limit.delete_passed(session)
            self._turns.clean_up_ended(time.monotonic(), more=more)

    async def _allowed(self, session: Session, found: Rows) -> Rows:
        self._has_read_keys = True
        keys = [key for key, row_id, *_ in found if row_id is not None]
        if self._limit is None or not keys:
            return found
        allowed = await self._may_start(session, keys)
        return [(key, row_id if key in allowed else None) for key, row_id, *_ in found]

    async def _may_start(self, session: Session, keys: Sequence[Any]) -> set[Any]:
        """Return those of these keys that the limit allows a row, and note when to look at the others again."""
        limit, results = await self._read_use(session, keys)
        uses = limit.uses(keys, results)
        now = time.monotonic()
        for key, use in uses.items():
            if use.wait > 0:
                self._turns.expect(key, now + use.wait)
        if limit.others:
            return await self._take_turns(session, limit, uses, results)
        return {key for key, use in uses.items() if any(allowance(limit.limit, use, 1))}

    async def _read_use(self, session: Session, keys: Sequence[Any]) -> tuple[KeyLimitStatements, list[Result]]:
        """Read what some keys are using, and before that the list of the limit's tables if it has changed."""
        limit: KeyLimitStatements = self.store.queue.statements.key_limit
        results = await session.pipeline(*limit.use_of(keys))
        if not limit.counts_all(results):
            await self._turns.listing.read(session, self.store)
            limit = self.store.queue.statements.key_limit
            results = await session.pipeline(*limit.use_of(keys))
        return limit, results

    async def _take_turns(
        self, session: Session, limit: KeyLimitStatements, uses: Mapping[Any, KeyUse], results: Sequence[Result]
    ) -> set[Any]:
        """Return the keys that are allowed a row and whose turn is this job's, and wait in line for the others."""
        lines = limit.lines([*uses], results)
        review = self._turns.places.review(limit.limit, uses, lines, time.monotonic(), _lateness(limit))
        for key, when in review.again_at.items():
            self._turns.expect(key, when)
        abandoned = [limit.leaving(place.table, key) for key, place in review.abandoned.items()]
        await _write(session, [*abandoned, *map(limit.joining, review.joining)])
        return review.allowed

    def _divide(self, room: int, keys: Sequence[Any]) -> dict[Any, int]:
        """Return how many rows to ask of each of the first keys in line."""
        wanted = divide(min(room, self.store.rows_per_statement), keys)
        if self._limit is None:
            return wanted
        burst = self._limit.pace.burst
        return {key: int(min(count, burst)) for key, count in wanted.items()}

    def _note(self, wanted: Mapping[Any, int], claimed: KeysClaimed, started: float) -> ClaimResult:
        """End the turns of the keys that a statement has asked for, and note when each may have a row again."""
        turns = self._turns
        turns.turns_ended(wanted)
        for key in claimed.busy:
            turns.expect(key, time.monotonic() + _AFTER_BUSY_KEY)

        served = Counter(row.key for row in claimed.rows)
        step = 0.0
        if self._limit is not None:
            step = self._limit.pace.step
            self.asked_at |= {row.id: started for row in claimed.rows}
            if self._has_read_keys:  # Otherwise a search follows if these keys have left room.
                for key, when in turns.places.missed(wanted, served, time.monotonic()).items():
                    turns.expect(key, when)
        for key, count in served.items():
            if step:
                turns.expect(key, started + count * step)
            elif count >= wanted.get(key, 0):
                self._keys_have_more = True
        return leased(claimed.rows, 0)

    async def _serve_line(self, session: Session) -> None:
        await self._serve_keys(session, self._turns.offer())

    async def _serve_keyless(self, session: Session) -> None:
        if self._limit is None:
            await super()._serve_keyless(session)
        elif await self._may_start(session, [None]):
            await self._serve_keys(session, [None])

    async def _serve_keys(self, session: Session, keys: Sequence[Any]) -> None:
        """Lease rows for the first of these keys, as far as the claim has room, and end their turns."""
        search = self.search
        wanted = self._divide(search.rest.limit, keys)
        if self._limit is not None and self._turns.listing.is_due:
            await self._turns.listing.renew(session, self.store)
        claimed_earlier = len(search.rows)

        async def lease(some: Mapping[Any, int]) -> ClaimResult:
            started = time.monotonic()
            return self._note(some, await self.store.claim_keys(session, some, search.rest), started)

        async def lease_one(candidate: Candidate) -> ClaimResult:
            return await lease({candidate.key: 1})

        if not await search.together(session, partial(lease, wanted)):
            self._turns.turns_ended(wanted)
            await search.singly(session, partial(self._first_rows, session, [*wanted]), lease_one)
        if (limit := self._limit) is not None and limit.others:
            used = self._turns.places.used(row.key for row in search.rows[claimed_earlier:])
            await _write(session, [limit.leaving(limit.own_name, key) for key in used])

    async def _first_rows(
        self, session: Session, keys: Sequence[Any], request: ClaimRequest, tried: Sequence[Candidate]
    ) -> Candidates:
        """Return the row that a claim would take next for each key, so that a failure is blamed on the right row.

        After the first call, that concerns only the keys whose latest row has failed.
        """
        failed = self.search.result.failed
        latest = {each.key: each.id for each in tried}
        found: list[Candidate] = []
        for key in keys:
            if key in latest and latest[key] not in failed:
                continue
            if key is None:
                found += map(Candidate, await self.store.candidates(session, request._replace(limit=1)))
            else:
                parameters = {"key": key, "limit": len(request.excluded()) + 1}
                rows = (await session.execute(self._keys.first_ready, parameters)).rows
                found += [Candidate(row_id, key) for (row_id,) in rows if not request.excludes(row_id)][:1]
        return found, True
