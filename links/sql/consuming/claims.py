"""What a link asks of a claim, what the claim has found, and how it gets past rows that cannot be claimed."""

import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from links.sql.consuming.store import QueueStore
from links.sql.model.codec import ClaimedRow
from links.sql.model.session import Failure, Session, StatementFailed, lock_timeouts_fail
from links.sql.model.timing import TIMING

MAX_FAILURES: Final = 500
"""After how many rows that cannot be claimed one claim stops looking for more."""


class ClaimRequest(NamedTuple):
    """The rows that a link wants.

    Attributes:
        limit: Their greatest number.
        held: The ids that this link holds. Their leases may look expired if the clock was set forward.
        skipped: The ids that are set aside, or that are left to other processes.
        large: Whether to expect large rows.
        stopped: Returns whether the link has stopped since. It may be called in a thread.
        successors: Whether a settlement is to claim only the next rows of the keys that it frees.
        last_attempt: If set, a row gets no lease if its attempt column would then exceed this value.
        largest_body: If set, a row with a longer payload gets no lease, and its payload is not fetched.
    """

    limit: int
    held: Collection[Any] = ()
    skipped: Collection[Any] = ()
    large: bool = False
    stopped: Callable[[], bool] = bool
    successors: bool = False
    last_attempt: int | None = None
    largest_body: int | None = None

    def excludes(self, row_id: Any) -> bool:
        """Return whether a row is not wanted."""
        return row_id in self.held or row_id in self.skipped

    def passes_over(self, row: ClaimedRow) -> bool:
        """Return whether a row that the claim has read is past `last_attempt` or `largest_body`."""
        if row.payload is None and self.largest_body is not None:
            return True
        return self.last_attempt is not None and row.attempt is not None and row.attempt > self.last_attempt

    def to_lease(self, rows: list[ClaimedRow]) -> list[ClaimedRow]:
        """Return those of the rows that are to be leased, and give the others `until=None`."""
        if self.last_attempt is None and self.largest_body is None:
            return rows
        for row in filter(self.passes_over, rows):
            row.until = None
        return [row for row in rows if row.until is not None]

    def excluded(self) -> list[Any]:
        """Return the ids of the rows that the claim must leave out, because they are held or skipped."""
        return [*self.held, *self.skipped]

    def skipping(self, ids: Iterable[Any]) -> ClaimRequest:
        """Return a request that skips more rows."""
        return self._replace(skipped={*self.skipped, *ids})


class ClaimResult(NamedTuple):
    """What a claim, or one of its statements, has found.

    Attributes:
        rows: The rows that it has claimed.
        failed: By id, why other rows could not be claimed.
        complete: Whether it has seen every row that is due.
        waited: The seconds for which those rows have made it wait for locks.
        missed_head: Identifies the head of a key that is ready, but was not claimed. The id is first.
        again_in: After how many seconds to claim again, if it has left a part of the table for later.
    """

    rows: Sequence[ClaimedRow] = ()
    failed: Mapping[Any, BaseException] = MappingProxyType({})
    complete: bool = False
    waited: float = 0.0
    missed_head: Sequence[Any] | None = None
    again_in: float | None = None


class Candidate(NamedTuple):
    """A row that was due, with what an advisory claim has read of it."""

    id: Any
    key: Any = None
    attempt: Any = None


type Candidates = tuple[Iterable[Candidate], bool]
"""The next rows that a claim tries one by one, and whether no more rows follow them."""


def gives_up(failures: int, waited: float) -> bool:
    """Return whether a claim ends with what it has, so that failing rows do not keep its connection."""
    return failures >= MAX_FAILURES or waited > TIMING.blocked_claim


class ClaimSearch:
    """Collects the results of one claim's statements. Its rows stay claimed even if a later statement fails."""

    def __init__(self, store: QueueStore[Any], request: ClaimRequest) -> None:
        self._store = store
        self.request = request
        self.rows: list[ClaimedRow] = []
        self.complete = False
        self._failed: dict[Any, BaseException] = {}
        self._waited = 0.0
        self._rows_are_suspect = False
        """Whether causes that concern the whole table have been ruled out for this claim's failures."""

    @property
    def result(self) -> ClaimResult:
        """The rows that the claim has claimed so far, and those that have failed."""
        return ClaimResult(self.rows, self._failed, self.complete, self._waited)

    @property
    def rest(self) -> ClaimRequest:
        """The request for what is still missing. It skips the rows so far, in case their leases have expired."""
        if not (self.rows or self._failed):
            return self.request
        met = *self._failed, *(row.id for row in self.rows)
        return self.request.skipping(met)._replace(limit=self.request.limit - len(self.rows))

    @property
    def has_room(self) -> bool:
        """Whether the claim should look for more rows: it is not full, has not given up, and its link still runs."""
        request = self.request
        if len(self.rows) >= request.limit or gives_up(len(self._failed), self._waited):
            return False
        return not request.stopped()

    def add(self, found: ClaimResult) -> None:
        """Add the rows that one statement has claimed, and those that it could not claim."""
        self.rows += found.rows
        self.complete = found.complete
        if found.failed:
            self._failed.update(found.failed)

    def _blaming_rows(self) -> AbstractContextManager[None]:
        """Treat a lock timeout as a failure if one row's trigger may be the cause, so that other rows are tried."""
        if self._store.queue.statements.schema.rows_may_wait:
            return lock_timeouts_fail()
        return nullcontext()

    async def together(self, session: Session, claim: Callable[[], Awaitable[ClaimResult]]) -> bool:
        """Claim several rows. Returns False if that has failed, and one of them may be the cause."""
        started = time.monotonic()
        try:
            with self._blaming_rows():
                self.add(await claim())
        except StatementFailed as error:
            failure = error
        else:
            return True
        self._store.waits.note(failure, started)
        await self._suspect_rows(session, failure, Failure.SCHEMA_CHANGED)
        return False

    async def singly(
        self,
        session: Session,
        candidates: Callable[[ClaimRequest, Sequence[Candidate]], Awaitable[Candidates]],
        take: Callable[[Candidate], Awaitable[ClaimResult]],
        most_missed: float = MAX_FAILURES,
    ) -> None:
        """Claim one row at a time. `candidates` is also given those that have been tried.

        The search ends after `most_missed` candidates that it did not get, because they failed or others hold them.
        """
        tried = list[Candidate]()
        claimed_earlier = len(self.rows)
        missed = 0
        while self.has_room and missed < most_missed:
            request = self.rest
            before = len(tried)
            if missed:  # the pages grow, so that a long run of bad rows takes few queries
                request = request.skipping(each.id for each in tried)._replace(limit=request.limit + missed)
            page, last = await candidates(request, tried)
            for candidate in page:
                tried.append(candidate)
                await self._try(session, candidate, take)
                if not self.has_room:
                    return

            missed_before = missed
            missed = len(tried) - (len(self.rows) - claimed_earlier)
            # A row that was missed may have hidden others with its key.
            self.complete = last and missed == missed_before
            if self.complete or len(tried) == before:
                return

    async def _try(
        self, session: Session, candidate: Candidate, take: Callable[[Candidate], Awaitable[ClaimResult]]
    ) -> None:
        started = time.monotonic()
        try:
            with self._blaming_rows():
                self.add(await take(candidate))
        except StatementFailed as error:
            failure = error
        else:
            self.complete = False
            return
        self._waited += self._store.waits.note(failure, started)
        await self._suspect_rows(session, failure)
        self._failed[candidate.id] = failure

    async def _suspect_rows(self, session: Session, error: StatementFailed, also: Failure = Failure.BAD_ROW) -> None:
        """Raise the error of a failed claim again, unless a single row may have caused it."""
        queue = self._store.queue
        if not error.failure & (queue.row_failures | also):
            raise error
        if not self._rows_are_suspect:
            await queue.rule_out_other_causes(session, error)
            self._rows_are_suspect = True
