"""The link for the lease strategy.

Every operation is submitted to the broker's executor. A callback records each result even if nobody waits for it any
more, so a cancellation leaves no row behind. While the queue is full, a settlement also claims the next rows, which the
link keeps until `receive` asks for them. Large rows are freed before the next ones are claimed.

The link outlives the broker's connections, as `links.abc.Link` describes for `keeps_leases`. While the broker is not
connected, its stopped executor fails every operation at once. The rows keep their tokens, and `reconnected` brings the
next executor.
"""

import time
import weakref
from collections.abc import Hashable, Iterable, Sequence
from contextlib import nullcontext
from typing import Any, Final, cast

import trio

from links.abc import LINK, Received, Settlement, SlotOwner, Verdict
from links.errors import ConnectionBroken, MessageCancelled
from links.sql.connections.shared import Connections
from links.sql.connections.submissions import Submission
from links.sql.consuming.claim_sizes import is_timeout
from links.sql.consuming.claims import ClaimRequest
from links.sql.consuming.link import LinkContext, SqlLink
from links.sql.consuming.merged_poll import Peek
from links.sql.consuming.outages import Losses
from links.sql.consuming.set_aside import Step
from links.sql.leases.ahead import ExtraClaims
from links.sql.leases.claims import Claim
from links.sql.leases.keys.fair import FairClaim, FairTurns
from links.sql.leases.keys.late import LateClaims
from links.sql.leases.keys.listing import KeepListed
from links.sql.leases.keys.ordered import OrderedClaim, OrderedTurns
from links.sql.leases.keys.search import KeyedClaim, PageAhead
from links.sql.leases.keys.turns import KeyTurns
from links.sql.leases.lost_claims import LostClaims
from links.sql.leases.marks import CancelledAmong, LeaseMarks
from links.sql.leases.releases import LeaseReleases
from links.sql.leases.renewals import LeaseRenewals
from links.sql.leases.rows import LeasedRow, LeasedRows, State, row_of
from links.sql.leases.settler import Actions, LeaseSettler, lease_end
from links.sql.leases.store import LeaseStore
from links.sql.leases.submissions import LeaseSubmissions
from links.sql.leases.tracked import TrackedRows
from links.sql.leases.transactions import LeaseTransactions, UntilAnswering
from links.sql.leases.writes import Release, Settle
from links.sql.model.codec import any_large, total_size
from links.sql.model.operation import Lane
from links.sql.model.session import is_read_only
from links.sql.model.statements import QueueSpec
from links.sql.model.timing import TIMING
from settlement.limits import Limit
from settlement.sets import HEARTBEAT
from settlement.sql import Finish
from settlement.tracking import Tracking

_MIN_CLOSE_TIMEOUT: Final = 0.01
"""The shortest close timeout, in seconds. With less, a running settlement could never report its result."""
_OVERLAP_FROM: Final = 200
"""How many rows two settlements need each to run on two connections at once. With fewer, that gains little."""
_SLOW_CLAIM_MARGIN: Final = 4
"""A slow claim is reported for one lease duration, plus this many times as long as the claim took."""
_CLAIMING: Final = "claiming in time"
_ANY_TABLE: Final = (Claim, None)
"""The merge key of routine polls."""


def _new_turns(spec: QueueSpec) -> FairTurns | OrderedTurns | None:
    """Return the record of whose turn it is, or None if the table's keys do not take turns."""
    if spec.table.fair:
        return FairTurns()
    return OrderedTurns() if spec.table.ordered else None


class LeaseLink[R](SqlLink[R]):
    """Claims rows, and passes them on to be renewed, settled or released."""

    keeps_leases = True
    releases_freely = True
    spreads = True

    def __init__(
        self,
        context: LinkContext,
        store: LeaseStore[Any, Any],
        losses: Losses,
        until_answering: UntilAnswering,
        cancelled_among: CancelledAmong,
    ) -> None:
        super().__init__(context)
        self._store = store
        self._losses = losses
        self._close_timeout = max(context.close_timeout, _MIN_CLOSE_TIMEOUT)
        submissions = self._submissions = LeaseSubmissions(context.connections.queues, store, self._note_quick_success)
        rows = self._rows = LeasedRows(store.duration, self.aside)
        releases = self._releases = LeaseReleases(context, store, submissions, rows, self.aside)
        transactions = self._transactions = LeaseTransactions(
            context, store, rows, losses, self.aside, releases=releases, until_answering=until_answering
        )
        lost_claims = self._lost_claims = LostClaims(store, submissions, rows, context.schedule.wake)
        renewals = self._renewals = LeaseRenewals(
            store, submissions, rows, self.aside, transactions=transactions, releases=releases, lost_claims=lost_claims
        )
        self._settler = LeaseSettler(
            self,
            store,
            submissions,
            rows,
            transactions=transactions,
            renewals=renewals,
            releases=releases,
            claim_ahead=self._claim_ahead,
            settled=self._on_settled,
        )
        self._marks = LeaseMarks(store, submissions, rows, releases, cancelled_among)
        self._tracked = TrackedRows(store, submissions) if context.spec.history else None
        self.has_heartbeat = store.has_marks
        self.settle_alone = rows.with_transactions
        self._turns = _new_turns(context.spec)
        self._late_claims = LateClaims()
        self._has_members = context.spec.table.member_of is not None
        self._followed: set[Any] = set()
        """The ids of the rows being settled whose keys need no search, because their next rows have been claimed."""
        self._ahead: list[Received[R]] = []
        """The rows that have been claimed, and that `receive` has not returned yet."""
        self._claims_ahead = True
        """Whether rows may be claimed before `receive` asks for them. False if they might not be able to start."""
        self._watches_ahead = False
        """Whether a timer is running that will look for rows in `_ahead` which have waited too long."""
        self.has_backlog = False
        """Whether the latest claim got all the rows that it wanted, so that more are probably ready."""
        self._extra: ExtraClaims | None = None
        self._claim_failed = False
        self._read_only = False
        self._slow_claims = 0
        """How many slow claims are recent enough to keep the link reported as degraded."""

    def reconnected(self, connections: Connections) -> None:
        """Go on with the broker's new connections, and restart the background work that ended with the old ones."""
        self.context = self.context._replace(connections=connections)
        self._submissions.executor = connections.queues
        if not connections.dialect.reconnects:  # Another file can have the same fingerprint.
            self._store.queue.cache.forget()
        self._releases.reconnected(self.context)
        self._renewals.reconnected()
        self._slow_claims = 0
        self.degraded(_CLAIMING, None)
        self._watches_ahead = False
        self._watch_ahead()
        self._schedule.catch_up()

    def _running(self) -> set[Any]:
        committing = (each for each in self._rows.with_transactions if row_of(each).state is State.SETTLING)
        # Weak, so that a finished submission's payloads are freed before the next check.
        running: set[object] = {weakref.ref(each) for each in (*self._submissions.running, *committing)}
        if self._submissions.gave_up_on_lock:  # the pause before the next try is no recovery
            running.add("a lock")
        return running

    # --- claiming

    async def receive(self, limit: int) -> Sequence[Received[R]]:
        """Return rows that were claimed ahead, or poll until there are some.

        Cancellation: the rows of a running claim are released with their attempts restored. That is shielded for one
        close timeout.
        """
        extra = self._extra
        returns = 0 if extra is None else extra.returns
        while True:
            claimed = await self._receive(limit, returns)
            if self._has_members:
                claimed = await self._marks.without_cancelled_members(claimed)
            if self._tracked is not None:
                try:
                    await self._tracked.give_tickets(claimed)
                except BaseException:
                    self._releases.release(claimed)
                    raise
            if extra is not None and extra.returns != returns:  # They would overtake the rows that have gone back.
                self._releases.release(claimed)
                return ()
            if claimed or extra is not None:
                return claimed

    async def _receive(self, limit: int, returns: int) -> Sequence[Received[R]]:
        in_flight = len(self._rows.held) - len(self._ahead)
        was_slow = False
        extra = self._extra
        while extra is None or extra.returns == returns:
            if self._ahead:
                await trio.lowlevel.checkpoint_if_cancelled()
                if fresh := self._take_ahead(limit):
                    return fresh
            if self._stopped:
                await trio.sleep_forever()
            await self._schedule.until_due()
            if self._lost_claims:
                await self._lost_claims.before_claim()

            # Also fill the slots that were freed during the wait. A second claim for them would split a backlog into
            # two batches that alternate for as long as it lasts, at twice the round trips.
            freed = max(in_flight - len(self._rows.held), 0) if self._claims_ahead else 0
            if self._ahead or self._stopped:
                continue
            room = limit + freed
            if extra is not None:
                if await extra.wait_for_turn():
                    continue
                if (room := extra.room_alone(room)) <= 0 or extra.returns != returns:
                    break
            claimed = await self._claim(self._store.claim_sizes.limit(room, time.monotonic()))
            if not claimed:
                continue
            if extra is not None and extra.returns != returns:  # They would overtake the rows that have gone back.
                self._releases.release(claimed)
                break

            # A claim that has waited for a lock may have used up its lease. If the next is as slow, the lease is short.
            took = trio.current_time() + self._store.duration - lease_end(claimed[:1])
            slow = took > self._store.duration / 2
            if slow and not was_slow:
                was_slow = True
                self._releases.release(claimed)
                continue
            if slow:
                self._report_slow_claim(len(claimed), took)
            self._ahead[:0] = claimed[limit:]
            self._watch_ahead()
            return claimed[:limit]
        return ()

    def _report_slow_claim(self, rows: int, seconds: float) -> None:
        """Report the link as degraded because a claim has used up much of its lease.

        The report lasts until the next such claim would have ended. A quick claim proves nothing: it may find few rows.
        """

        def withdraw() -> None:
            self._slow_claims -= 1
            if not self._slow_claims:
                self.degraded(_CLAIMING, None)

        self._slow_claims += 1
        self._submissions.executor.call_later(self._store.duration + _SLOW_CLAIM_MARGIN * seconds, withdraw)
        self.degraded(
            _CLAIMING,
            f"claiming {rows} row(s) took {seconds:.1f} s of a lease of {self._store.duration:g} s, so leases may "
            "expire and use attempts; lengthen the lease, or lower size, concurrency or limit",
        )

    def _take_ahead(self, limit: int) -> list[Received[R]]:
        """Return up to `limit` of the rows that were claimed ahead.

        Rows with less than three quarters of their lease are released, because the keeper might not renew them in time.
        """
        self._release_stale(older_than=self._store.duration / 4)
        taken = self._ahead[:limit]
        del self._ahead[:limit]
        return taken

    def _release_stale(self, *, older_than: float) -> None:
        threshold = trio.current_time() + self._store.duration - older_than
        if lease_end(self._ahead) <= threshold:
            self._releases.release([each for each in self._ahead if (each.expires or 0.0) <= threshold])
            self._ahead = [each for each in self._ahead if each in self._rows]

    def _watch_ahead(self) -> None:
        """Have rows that were claimed ahead released in time, in case a limit keeps the runtime from asking for them.

        Nobody renews their leases, and a lease that expired would use an attempt. The heartbeat does not cover them
        either, so a cancellation of their job set or their ticket would wait for them.
        """
        patience = self._store.duration / 4
        if self.context.spec.set_listing or self._tracked is not None or (self._extra and self._extra.has_slots):
            patience = min(patience, HEARTBEAT)

        def look() -> None:
            self._watches_ahead = False
            self._release_stale(older_than=patience)
            self._watch_ahead()

        if self._ahead and not self._watches_ahead:
            self._watches_ahead = True
            self._submissions.executor.call_later(patience / 2, look)

    def use_extra_slots(self, owner: SlotOwner) -> None:
        self._extra = ExtraClaims(owner, self._submissions, self._rows)
        self._transactions.before_locking = self._extra.before_locking

    def return_unstarted(self, waiting: Sequence[Received[R]]) -> None:
        cast("ExtraClaims", self._extra).returned()
        self._releases.announces = True  # Another worker may be free for them.
        self._releases.release([*waiting, *self._ahead])
        self._ahead.clear()

    def allow_prefetch(self, *, allowed: bool) -> None:
        self._claims_ahead = allowed

    async def release_prefetched(self) -> None:
        self._release_ahead()

    def _release_ahead(self) -> None:
        self._releases.release([*self._ahead])
        self._ahead.clear()

    async def peek(self) -> bool | None:
        if self._ahead:
            return True
        peek = Peek(self._store)
        submission = self._submissions.new(peek, self._submissions.lane, lambda _: None)
        await self._submissions.executor.execute(submission)
        return peek.found

    def _new_claim(self, limit: int) -> Claim:
        self._schedule.polling()
        self._releases.repeat_owed()
        request = self._request(limit, self._rows.held)
        if self._rows.owed:
            request = request.skipping(self._rows.owed)
        if self._extra is not None:
            first_attempt = self._store.queue.statements.schema.first_attempt
            request = self._extra.with_caps(request, first_attempt)
        return self._claim_for(request)

    def _claim_for(self, request: ClaimRequest) -> Claim:
        turns = self._turns
        if turns is None:
            return Claim(self._store, request)
        if isinstance(turns, FairTurns):
            return FairClaim(self._store, request, turns)
        return OrderedClaim(self._store, request, turns)

    def _merge_keys(self) -> tuple[Hashable, ...]:
        """Return the merge keys of the next claim.

        It has one only if it will probably find nothing, or if it would otherwise need a round trip of its own to learn
        that. Many queues are woken together when a worker starts or reconnects.
        """
        spec = self.context.spec
        turns = self._turns
        if self.has_backlog or self._claim_failed or "claim" in spec.custom:  # a merged poll would not check the table
            return ()
        if turns is not None and not turns.may_merge_poll:
            return ()
        if not self._schedule.woken:
            return (_ANY_TABLE,)
        if spec.group is not None and turns is None:  # a notification may have woken all groups of the table
            return ((Claim, spec.table.name),)
        return () if self._store.claim_sizes.are_small else (_ANY_TABLE,)

    async def _claim(self, limit: int) -> list[Received[R]]:
        claimed: list[Received[R]] = []

        def on_done(submission: Submission[Claim]) -> None:
            found = self._on_claimed(submission, submission.operation, limit, succeeded=submission.error is None)
            if submission.withdrawn:
                self._releases.release(found)
            else:
                claimed.extend(found)
                if self._extra is not None:
                    self._extra.claimed(submission.operation)

        # These come before the new claim clears the reasons to poll.
        merge_keys = self._merge_keys()
        prompt = self._schedule.woken and not self.has_backlog
        claim = self._new_claim(limit)
        if _ANY_TABLE in merge_keys:
            claim.merged_poll = self._schedule.merged_poll
            claim.merged_poll.join(self._store)
        lane = self._submissions.lane._replace(merge_keys=merge_keys, prompt=prompt)
        submission = self._submissions.new(claim, lane, on_done)

        try:
            with nullcontext() if self._extra is None else self._extra.claiming():
                await self._submissions.executor.execute(submission)
        except trio.Cancelled:
            self._releases.release(claimed)
            with trio.move_on_after(self._close_timeout, shield=True):
                await submission.done.wait()
                for release in self._submissions.of(Release):
                    await release.done.wait()
            raise

        if self._stopped:
            self._releases.release(claimed)
            return []
        self._claim_failed = submission.error is not None
        if self._claim_failed:  # or a missing table would make the other queues' query fail
            self._schedule.merged_poll.leave(self._store)
        if self._read_only != is_read_only(submission.error):
            self._read_only = not self._read_only
            self.degraded("writing to the database", str(submission.error) if self._read_only else None)
        if self._read_only and not claimed:  # This is reported above, and is no reason to give up.
            await trio.sleep(TIMING.reconnect_interval)
        elif not claimed:
            doing = f"claiming rows for {self.name!r}"
            if limit == 1 and is_timeout(submission.error):
                doing += " (even one row takes too long; if it is large, raise the server's statement timeout)"
            submission.check(doing)
            self.degraded(LINK, None)
        return claimed

    def _on_claimed(
        self, submission: Submission[Any], claim: Claim, room: int, *, succeeded: bool
    ) -> list[Received[R]]:
        """Start holding the rows of a claim, and return those to deliver."""
        if (submission.uncertain or submission.resumes) and not self.context.connections.dialect.single_writer:
            self._lost_claims.note(submission)
        expires = (submission.started_at or 0.0) + self._store.duration
        result = claim.result
        read = self.context.reader.read
        owner = self._transactions
        rows = () if isinstance(submission.error, ConnectionBroken) else result.rows
        found = {row.id: read(row, expires, LeasedRow(owner, row.id)) for row in rows}
        if (job := self.context.spec.table.tracked) is not None:
            for row in rows:
                tracked: Any = row.tracked  # Every row of a tracked job has it.
                ticket_id, progress, _ = tracked
                row_of(found[row.id]).tracking = Tracking(job, ticket_id, progress)
        self._rows.claimed(found)
        if found:
            self._store.claim_sizes.received(len(found), total_size(found.values()))
            if self._turns is not None:
                self._turns.served({row.id: (row.key, row_of(found[row.id])) for row in rows if row.key is not None})
            if self.context.spec.key_limit is not None and isinstance(claim, FairClaim):
                self._note_limited(self.context.spec.key_limit.limit, claim, found.values())

        successors = claim.search.request.successors
        if not successors:  # The next rows of a few keys show nothing about the other keys.
            self.has_backlog = succeeded and len(rows) >= room
        roomy = self.context.connections.notifier.server_has_room
        self.overlap_from = _OVERLAP_FROM if self.has_backlog and roomy and not self._turns else None

        unreadable = self._note_claim(claim.search.request, result, found.values(), succeeded=succeeded)
        for received in unreadable:
            del found[received.token.id]
            # If the next claim would take the row again, let its lease expire instead.
            if received.token.id not in self.aside.rows(Step.CLAIM) or "claim" in self.context.spec.custom:
                self._rows.move([received], State.ENDED)
        if self.has_heartbeat:
            self._marks.discard_marked(rows, found)
        claimed = [*found.values()]
        if unreadable or len(claimed) > room:  # a delivery whose settlement failed keeps its slot
            self._releases.release(unreadable + claimed[room:])
        if (self.has_backlog and not successors) or not succeeded:
            self._schedule.wake()
        if self.has_backlog and self._turns is not None and isinstance(claim, KeyedClaim):
            self._read_ahead(self._turns, claim)  # pyright: ignore[reportUnknownArgumentType] -- of any turns
        return claimed[:room]

    def _read_ahead(self, turns: KeyTurns, claim: KeyedClaim[Any]) -> None:
        """Have more keys read while the handlers run, if the next settlement's claim may need them."""
        rows = self.context.limit
        if self._store.claims_keys_ahead and not self._stopped and turns.needs_page_for(rows):
            submissions = self._submissions
            page = PageAhead(claim, turns, rows)
            submissions.executor.submit(submissions.new(page, submissions.lane, lambda _: None))

    def _note_limited(self, limit: Limit, claim: FairClaim, claimed: Iterable[Received[R]]) -> None:
        """Tell the runtime how soon rows that were claimed under a limit must start."""
        deadlines = self._late_claims.deadlines(limit, claim.asked_at, trio.current_time())
        for received in claimed:
            received.start_by = deadlines[received.token.id]

    def _claim_ahead(self, actions: Actions) -> Claim | None:
        """Return a claim for the slots that some settlements free, if that saves time."""
        turns = self._turns
        store = self._store
        successors = False
        if turns is None:
            worthwhile = self.has_backlog
        elif self.context.connections.dialect.single_writer and self.has_backlog and not turns.is_idle:
            worthwhile = True  # The claim follows the settlement, and shares its commit.
        elif not (store.claims_keys_ahead or isinstance(turns, FairTurns)):  # A fair key's next turn spares a search.
            worthwhile = False
        elif turns.in_line or self._submissions.of(PageAhead):  # The page is read before the settlement runs.
            worthwhile = True
        else:
            successors = True
            only_finishes = all(type(each) is Finish for each in actions.values())
            worthwhile = only_finishes and turns.is_uncontended(time.monotonic())
        if self._stopped or not (worthwhile and self._claims_ahead) or store.settlements.are_slow(actions.values()):
            return None
        if self._rows.owed or self._lost_claims.are_due:  # These rows must be released before the next claim.
            return None
        if any_large(actions) or (self._rows.any_refused and any(row_of(each).refused for each in actions)):
            return None
        if store.claim_sizes.limit(len(actions), time.monotonic()) < len(actions):
            return None
        if self._extra is not None:
            room = self._extra.room_in_settlement(len(actions), len(self._ahead))
            return self._new_claim(store.claim_sizes.limit(room, time.monotonic())) if room > 0 else None
        if turns is None or not successors:
            return self._new_claim(len(actions))
        return self._claim_for(self._request(len(actions), self._rows.held)._replace(successors=True))

    def _on_settled(self, submission: Submission[Settle]) -> None:
        settle = submission.operation
        if left := self._schedule.left_to_others():  # a waiting claim would no longer skip them as held
            self._skip_in_waiting_claims(left)
        if settle.claim is not None:
            claimed = self._on_claimed(submission, settle.claim, settle.room, succeeded=settle.claimed)
            self._ahead.extend(claimed)
            if self._extra is not None:
                if self._extra.overtakes(settle.claim):
                    self._release_ahead()
                self._extra.claimed(settle.claim)
            self._watch_ahead()
            if self._turns and isinstance(settle.claim, KeyedClaim):
                self._note_turns(self._turns, settle, settle.claim, claimed)  # pyright: ignore[reportUnknownMemberType, reportUnknownArgumentType] -- of any turns
            if self._stopped:
                self.stop()
            elif not self._claims_ahead:
                self._release_ahead()
            elif self._ahead:
                self._schedule.interrupt()

    def _note_turns(self, turns: KeyTurns, settle: Settle, claim: KeyedClaim[Any], kept: Sequence[Received[R]]) -> None:
        """Note which keys a settlement's claim has served, given the rows that the link has `kept` for its slots."""
        rows = claim.search.rows
        if not claim.search.request.successors:
            # A settlement that fails again and again must not cost one key after another its turn.
            if surplus := {row.id: row.key for row in rows[settle.room :] if row.key is not None}:
                turns.turns_unused(surplus)
        elif not claim.searched and len(kept) == len(settle.actions):
            self._followed.update(each.token.id for each in settle.actions)

    def _skip_in_waiting_claims(self, ids: Sequence[Any]) -> None:
        for search in (each.operation.search for each in self._submissions.of(Claim)):
            search.request = search.request.skipping(ids)

    def stop(self) -> None:
        """Claim no more, and release the rows that were claimed ahead."""
        self._stopped = self._releases.announces = True
        for submission in self._submissions.of(Claim):
            self._submissions.executor.withdraw(submission)
        for page in self._submissions.of(PageAhead):
            self._submissions.executor.withdraw(page)
        self._release_ahead()

    # --- rows in flight

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Verdict]:
        """Apply settlements. Cancellation: as for `LeaseSettler.settle`."""
        verdicts = await self._settler.settle(settlements, self._close_timeout)
        if self._turns:
            ids = {each.received.token.id for each in settlements}
            if not self._followed >= ids:
                self._schedule.wake()  # the next row of a key can start
            self._followed -= ids
            self._announce_free_slots()
        if any(verdicts):  # A handler's transaction that has met a deletion has left the row.
            pairs = zip(settlements, verdicts, strict=True)
            self._releases.release([each.received for each, verdict in pairs if isinstance(verdict, MessageCancelled)])
        return verdicts

    async def heartbeat(self, held: Sequence[Received[R]]) -> Sequence[Received[R]]:
        """Return the deliveries that have been cancelled, and start to store progress. Cancellation: no effect."""
        cancelled = await self._marks.heartbeat(held)
        if self._tracked is not None:
            self._tracked.save_progress_soon([each for each in held if row_of(each).state is State.HELD])
        return cancelled

    def _announce_free_slots(self) -> None:
        """Wake the other jobs that name the queue's limit for each key."""
        key_limit = self._store.queue.statements.spec.key_limit
        for other in () if key_limit is None else key_limit.others:
            self.context.wake(other.table.name, None)
            self.context.connections.announce(other.table.name, None)

    def _keep_listed(self) -> None:
        """Have other jobs go on counting this link's leases against its limit for each key, if it has one."""
        key_limit = self.context.spec.key_limit
        turns = self._turns
        submissions = self._submissions
        if key_limit and isinstance(turns, FairTurns) and turns.listing.is_due and not submissions.of(KeepListed):
            renewal = KeepListed(turns.listing, self._store)
            submissions.executor.submit(submissions.new(renewal, Lane(key_limit.table), lambda _: None))

    async def extend(self, held: Sequence[Received[R]]) -> Sequence[Received[R]]:
        """Renew the leases that are not being settled, and return the deliveries whose leases are lost.

        Cancellation: an extension that has started still updates the tokens.
        """
        self._keep_listed()
        return await self._renewals.extend(held)

    def _undo(self, received: Received[R], *, at_once: bool) -> None:
        if at_once:
            self._transactions.discard(received)
        else:
            self._transactions.undo(received)

    def forget(self, received: Received[R]) -> None:
        """Release a row that will not be settled, now or when the database is back."""
        self._transactions.discard(received)
        if received in self._rows:
            row_id = received.token.id
            if received.lapsed and received.started and not self._losses.forgive(row_id, time.monotonic()):
                received.lapsed = False  # The message itself may be why its leases cannot be renewed.
            self._skip_in_waiting_claims([row_id])
            self._releases.release([received])
        self._rows.move([received], State.RELEASING)

    async def give_back(self, unsettled: Sequence[Received[R]]) -> None:
        """Release rows. After an error, `aclose` releases those that remain. Cancellation: they are released later."""
        for received in unsettled:
            self._transactions.discard(received)
        await self._releases.give_back(unsettled)

    async def aclose(self) -> None:
        """Release all rows, and log any that remain. Cancellation: shielded for one close timeout."""
        self.stop()
        self._renewals.close()
        self._transactions.close()
        await self._releases.release_all(self._close_timeout)
