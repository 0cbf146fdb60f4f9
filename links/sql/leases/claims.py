"""Lease the next rows of a queue."""

import time
from collections.abc import Collection, Sequence
from functools import partial
from typing import Any, NamedTuple

from links.sql.consuming.claims import Candidate, Candidates, ClaimRequest, ClaimResult, ClaimSearch
from links.sql.consuming.custom import custom_claim
from links.sql.consuming.merged_poll import MergedPoll, poll_groups
from links.sql.leases.store import LeaseStore
from links.sql.model.codec import ClaimedRow, Token, body_of
from links.sql.model.operation import Merged, Operation
from links.sql.model.session import NoRowsAffected, Postponed, Session, StatementFailed
from links.sql.schemas.prepared import retrying
from settlement.sql import SettlementAction


def leased(found: Sequence[ClaimedRow], limit: int) -> ClaimResult:
    """Build the result of a claim for `limit` rows from those it found. A row that got no lease counts as failed."""
    failed: dict[Any, BaseException] = {}
    for row in found:
        if type(row.payload) is str:  # otherwise the whole claim would be in memory both as text and as bytes
            row.payload = body_of(row.payload)
        if row.until is None:
            failed[row.id] = NoRowsAffected("a trigger suppressed or changed the update of locked_until")
    rows = [row for row in found if row.until is not None] if failed else found
    return ClaimResult(rows, failed, complete=len(found) < limit)


class Settled(NamedTuple):
    """The result of a settlement that a claim may have joined.

    Attributes:
        changed: The indexes of the rows that were settled.
        claim_ended: Whether the claim has completed too. Otherwise it still has to run.
    """

    changed: Collection[int]
    claim_ended: bool = False


async def settle_at_once(
    store: LeaseStore[Any, Any], session: Session, actions: Sequence[SettlementAction], tokens: Sequence[Token]
) -> Settled | None:
    """Apply different actions in the round trips of one, without a claim. Returns None if nothing was written."""
    result = await store.settle_and_claim(session, actions, tokens, None)
    return None if result is None else Settled(result[0])


class Claim(Operation):
    """Lease rows, and continue past those that cannot be leased. `result` is valid even if the operation fails."""

    def __init__(self, store: LeaseStore[Any, Any], request: ClaimRequest) -> None:
        self.store = store
        self.search = ClaimSearch(store, request)
        self._again_in: float | None = None
        self.has_passed_over = False
        """Whether a row was left in the queue because the request passes over it."""
        self.merged_poll: MergedPoll | None = None
        """The broker's query for polling several queues at once, if this claim may be merged with other tables'."""

    @property
    def result(self) -> ClaimResult:
        """The rows that the claim has leased so far, and what else it has learned about the queue."""
        result = self.search.result
        return result if self._again_in is None else result._replace(again_in=self._again_in)

    def reset(self) -> None:
        self.search.rows = []

    async def run(self, session: Session) -> None:
        sizes = self.store.claim_sizes
        started = time.monotonic()
        try:
            await self._run(session)
        except StatementFailed as error:
            sizes.failed(error, started, time.monotonic())
            raise
        except Postponed:
            if not self.search.rows:  # otherwise their leases would run out during the wait
                raise
            self._again_in = 0.0
        else:
            sizes.succeeded(len(self.search.rows), started, time.monotonic())

    async def _run(self, session: Session) -> None:
        queue = self.store.queue
        search = self.search
        await queue.refresh(session)
        claim = self._custom if "claim" in queue.spec.custom else self._built_in
        await retrying(session, partial(claim, session), queue)
        if search.complete:
            await queue.check_data(session)

    async def run_with_settlement(
        self, session: Session, actions: Sequence[SettlementAction], tokens: Sequence[Token]
    ) -> Settled | None:
        """Apply settlement actions, and claim in their transaction if possible. Returns None if nothing was written.

        Cancellation: the settlement and the claim have either both committed, or neither has.
        """
        request = self.search.request
        result = await self.store.settle_and_claim(session, actions, tokens, request)
        if result is None:
            return None
        changed, found = result
        if found is not None:
            self.search.add(self._leased(found, request))
        return Settled(changed, claim_ended=found is not None)

    async def run_merged(self, session: Session, operations: Sequence[Claim]) -> Merged:
        """Poll several queues with one query, and complete the claims of those that are empty.

        The claim whose table was checked longest ago still runs, to notice an altered or read-only table.
        """
        checks_table = min(operations, key=lambda claim: claim.store.queue.cache.checked_at)
        stores = [claim.store for claim in operations]
        tables = {claim.store.queue.table.name for claim in operations}
        try:
            if len(tables) == 1:
                ready = await poll_groups(session, stores)
            else:
                ready = await (self.merged_poll or MergedPoll()).run(session, stores)
        except StatementFailed:  # each claim runs by itself, and reports its own error
            return Merged()
        empty = [claim for claim in operations if claim.store not in ready]
        for claim in empty:
            claim.found_empty()
        return Merged([claim for claim in empty if claim is not checks_table])

    def found_empty(self) -> None:
        """Note that a merged poll has found no row to claim."""
        self.search.complete = True

    async def _custom(self, session: Session) -> None:
        async with session.atomic():
            until = await self.store.expiry(session)
            found = await custom_claim(session, self.store.queue, self.search.request, until)
        self.search.add(found)

    async def _built_in(self, session: Session) -> None:
        search = self.search
        store = self.store
        search.complete = False
        while search.has_room and not search.complete:
            request = search.rest
            if request.limit > store.rows_per_statement:
                request = request._replace(limit=store.rows_per_statement)
            if not await search.together(session, partial(self._lease, session, request)):
                await search.singly(session, partial(self._candidates, session), partial(self._lease_one, session))
                return

    async def _candidates(self, session: Session, request: ClaimRequest, _: object) -> Candidates:
        ids = await self.store.candidates(session, request)
        return map(Candidate, ids), len(ids) < request.limit

    async def _lease_one(self, session: Session, candidate: Candidate) -> ClaimResult:
        request = self.search.request
        alone = ClaimRequest(1, request.held, last_attempt=request.last_attempt, largest_body=request.largest_body)
        return await self._lease(session, alone, candidate.id)

    async def _lease(self, session: Session, request: ClaimRequest, only: Any = None) -> ClaimResult:
        return self._leased(await self.store.claim(session, request, only), request)

    def _leased(self, found: Sequence[ClaimedRow], request: ClaimRequest) -> ClaimResult:
        """Build a statement's result. A row that was passed over has not failed, and calls for another claim."""
        kept = [row for row in found if row.until is not None or not request.passes_over(row)]
        if len(kept) < len(found):
            self.has_passed_over = True
            self._again_in = 0.0
        return leased(kept, request.limit)
