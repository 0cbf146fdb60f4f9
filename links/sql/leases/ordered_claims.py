"""Claim the rows of an ordered table, so that its keys take turns.

`key_turns` explains *heads*, and `key_laps` explains *laps*, *pages* and *waiting* keys. A claim takes these steps, and
stops as soon as it has enough rows:

1. Lease the heads that have been read already, and then any rows without a key that have been noticed.
2. If a lap is under way, continue it to its end.
3. If the latest lap had several pages, *peek*: read the keys of the 128 rows that have become due last. If there are
   fewer such rows, no other key has work, so serve these keys and stop.
4. After any other peek, if laps are pausing, serve only the keys that are likely to have work, and stop. They are the
   keys from the peek, and those whose rows this link has settled.
5. Begin a new lap.

A claim that has searched for `TIMING.key_search` stops in the middle of its lap. The next claim follows at once, and
peeks before step 1.

Where the dialect allows, the heads of step 1 are leased in the transaction of the settlement that frees their slots. A
busy queue then needs one round trip for each cycle, and two more for each page. The turns end only once that
transaction has committed. If it fails, the claim runs after the settlement, and offers the same heads.

For example, the keys 1 to 300 have five ready rows each, and each claim wants ten rows:

* The first claim begins a lap, reads the heads of keys 1 to 128, and leases those of keys 1 to 10.
* The second leases those of keys 11 to 20 without reading a page. Even if the first row of key 1 has been acknowledged
  by then, its second row waits for the next lap.
* Later, 290 heads are waiting for a retry, and a lap spends 30 ms on reading them. Laps then pause for 20 times as
  long, or 0.6 s. Meanwhile step 4 keeps the other ten keys going.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from links.sql.consuming.claims import Candidate, Candidates, ClaimRequest, ClaimResult
from links.sql.leases.claims import Claim, Settled, leased, settle_at_once
from links.sql.leases.key_turns import KeyTurns
from links.sql.leases.store import LeaseStore
from links.sql.model.codec import Token
from links.sql.model.key_statements import KeyStatements, Rows
from links.sql.model.session import Query, Session
from links.sql.model.timing import TIMING
from settlement.sql import SettlementAction


class OrderedClaim(Claim):
    """Lease the heads of up to `limit` keys, or rows without a key."""

    def __init__(self, store: LeaseStore[Any, Any], request: ClaimRequest, turns: KeyTurns) -> None:
        super().__init__(store, request)
        self._turns = turns
        self._is_empty = False
        self.searched = False
        """Whether the claim has looked for any key with work. False if it only shared a settlement's transaction."""

    @property
    def result(self) -> ClaimResult:
        result = self.search.result
        suspect = self._turns.suspect
        return result._replace(complete=result.complete and self.searched, again_in=self._again_in, missed_head=suspect)

    def found_empty(self) -> None:
        super().found_empty()
        self._is_empty = True
        self.searched = True

    async def run_with_settlement(
        self, session: Session, actions: Sequence[SettlementAction], tokens: Sequence[Token]
    ) -> Settled | None:
        request = self.search.rest
        if request.successors:
            return await super().run_with_settlement(session, actions, tokens)
        turns = self._turns
        heads = turns.offer(request.excludes) if turns.may_skip_search(time.monotonic()) else {}
        if not heads:
            return await settle_at_once(self.store, session, actions, tokens)

        result = await self.store.settle_and_claim_heads(session, actions, tokens, heads, request)
        if result is None:
            return None
        changed, claimed = result
        if claimed is not None:
            turns.tried(heads, claimed)
            self.search.add(leased(claimed.rows, 0))
        # If the other slots were left to a claim of the link, two smaller batches would alternate from then on.
        return Settled(changed, claim_ended=not self.search.has_room)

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
        turns.search_began()

        if (suspect := turns.suspect_to_check(now)) is not None:
            turns.suspect_check_began(now)
            if not await self._keys.is_locked(session, *suspect):
                turns.suspect_was_not_locked()

        self.search.complete = await self._search(session, now + TIMING.key_search)
        served_whole_lap = was_idle and turns.is_idle and not turns.laps.had_several_pages
        if self.search.complete or served_whole_lap:
            turns.every_key_served(time.monotonic())

    async def _peek(self, session: Session) -> tuple[Rows, bool]:
        """Return the keys whose rows have become due last, and whether no other key has any."""
        latest, saw_all, (keyless,) = await self._keys.latest(session, self._keyless)
        self._turns.keyless_checked(ready=bool(keyless.rows))
        return latest, saw_all

    async def _search(self, session: Session, deadline: float) -> bool:
        """Find keys that have work and lease their first rows. Returns whether every key was looked at."""
        turns = self._turns
        laps = turns.laps
        was_in_lap = laps.is_under_way
        was_interrupted = laps.was_interrupted
        if laps.must_peek_first:  # A new row need not wait for the rest of a long lap.
            laps.first_peek_began()
            latest, _ = await self._peek(session)
            turns.heads_found(latest, self.search.rest.excludes)

        # Steps 1 and 2: finish what earlier claims have begun.
        if not await self._serve(session):
            return False
        if was_in_lap and not await self._walk(session, deadline):
            return False

        # A claim that has just ended an interrupted lap begins no other, even if there is no pause.
        pause = laps.pause_left(time.monotonic())
        between_laps = pause > 0 or (was_in_lap and was_interrupted)
        if laps.had_several_pages:
            latest, saw_all = await self._peek(session)
            if saw_all:  # Step 3: a lap would find nothing more.
                turns.heads_found(latest, self.search.rest.excludes)
                return await self._serve(session)
            if between_laps:  # Step 4: other keys may have work, but it waits for the next lap.
                if not was_in_lap:
                    self._again_in = pause
                if freed := turns.take_freed(self.search.rest.excludes):
                    await self._look_up(session, freed)
                turns.heads_found(latest, self.search.rest.excludes)
                await self._serve(session)
                return False

        return await self._walk(session, deadline)  # Step 5.

    async def _look_up(self, session: Session, freed: Sequence[Any]) -> None:
        """Queue the next rows of some keys whose previous rows are no longer in flight."""
        turns = self._turns
        with turns.laps.ending_pause_on_failure():  # Only a lap would find these keys again.
            turns.heads_found(await self._keys.look_up(session, freed), self.search.rest.excludes)
        self._again_in = 0.0  # More keys may have been freed.

    async def _walk(self, session: Session, deadline: float) -> bool:
        """Continue the lap through all keys or begin one, and return whether it has ended with room for more rows."""
        turns = self._turns
        laps = turns.laps
        while True:  # until the deadline at most
            started = time.monotonic()
            # The first two pages each share their round trip with another query.
            also: list[Query] = []
            if not laps.is_under_way:
                also = [self._keyless]
            elif laps.needs_newest:
                also = [self._keys.newest]
            page, after, others = await self._keys.page(session, laps.after, *also)
            if not laps.is_under_way:
                turns.keyless_checked(ready=bool(others[0].rows))
            elif others:
                laps.newest_read(others[0].value)
            turns.page_read(page, after, self.search.rest.excludes, started, time.monotonic())

            if not await self._serve(session):
                return False
            if not laps.is_under_way:
                return True
            if time.monotonic() > deadline:  # settlements and renewals are waiting for the connection
                laps.ran_out_of_time()
                self._again_in = 0.0
                return False

    async def _serve(self, session: Session) -> bool:
        """Lease the rows whose turn it is, and return whether there is room for more."""
        turns = self._turns
        search = self.search
        while search.has_room:
            if turns.has_heads:
                if heads := turns.offer(search.rest.excludes):
                    await self._lease_heads(session, heads)
            elif turns.has_keyless:
                turns.keyless_turn_began()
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
            self._turns.single_turn_began(head.id)
            return await lease({head.id: head.key})

        async def candidates(_: ClaimRequest, tried: Sequence[Candidate]) -> Candidates:
            return [Candidate(*each) for each in heads.items()][len(tried) : limit], True

        if not await self.search.together(session, partial(lease, heads)):
            await self.search.singly(session, candidates, lease_one)
