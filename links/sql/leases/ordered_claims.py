"""Claim the rows of an ordered table: only the head of each key, which `keyed_claims` has found."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from links.sql.consuming.claims import Candidate, Candidates, ClaimRequest, ClaimResult
from links.sql.leases.claims import Settled, leased, settle_at_once
from links.sql.leases.keyed_claims import KeyedClaim
from links.sql.leases.ordered_turns import OrderedTurns
from links.sql.model.codec import Token
from links.sql.model.session import Session
from settlement.sql import SettlementAction


class OrderedClaim(KeyedClaim[OrderedTurns]):
    """Lease the heads of up to `limit` keys, or rows without a key."""

    @property
    def result(self) -> ClaimResult:
        return super().result._replace(missed_head=self._turns.suspect)

    async def run_with_settlement(
        self, session: Session, actions: Sequence[SettlementAction], tokens: Sequence[Token]
    ) -> Settled | None:
        if not self.store.claims_keys_ahead:
            return None  # The claim runs after the settlement.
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

    async def _search(self, session: Session, deadline: float) -> bool:
        turns = self._turns
        was_idle = turns.is_idle
        turns.search_began()

        now = time.monotonic()
        if (suspect := turns.suspect_to_check(now)) is not None:
            turns.suspect_check_began(now)
            if not await self._keys.is_locked(session, *suspect):
                turns.suspect_was_not_locked()

        complete = await super()._search(session, deadline)
        served_whole_lap = was_idle and turns.is_idle and not turns.laps.had_several_pages
        if complete or served_whole_lap:
            turns.every_key_served(time.monotonic())
        return complete

    async def _serve_line(self, session: Session) -> None:
        """Lease as many of the first heads in line as the claim has room for.

        The store is offered a whole page of them, because other consumers are working through the same ones.
        """
        heads = self._turns.offer(self.search.rest.excludes)
        if not heads:
            return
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
