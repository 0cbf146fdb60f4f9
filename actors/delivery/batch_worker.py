"""The worker of a `BatchSubscription`. See `actors.delivery.worker` for what all workers share.

One `BatchCollector` fills the batches for all workers, one at a time.

Deliveries stay in the backlog until their batch starts. So idle workers do not compete for them, and a pause or a drain
finds every unstarted delivery in one place.
"""

import math
from collections.abc import Sequence
from typing import Any, cast
from weakref import WeakSet

import trio

from actors.delivery.backlog import Backlog
from actors.delivery.endings import Decision, Ending, HandlerError, NotCommitted, Results, Undecodable
from actors.delivery.worker import Worker
from actors.delivery.worker_context import WorkerContext
from actors.reporting.calls import describe
from links.abc import Received, Settlement, log, log_fields
from links.errors import RolledBack
from settlement.delivery import Delivery
from settlement.outcomes import UNDONE


class BatchCollector:
    """Hands out batches of `size` deliveries, or a smaller one after a free worker has waited for `wait` seconds."""

    def __init__(self, backlog: Backlog, size: int, wait: float) -> None:
        self._backlog = backlog
        self._size = size
        self._wait = wait
        self._due = math.inf
        """When the batch that is being filled starts even if it is not full."""
        self._alone = WeakSet[Received[Any]]()
        """The deliveries of failed batches, each of which must be handled in a batch of its own."""

    @property
    def filling(self) -> int:
        """The number of deliveries in a batch that only waits for more of them, or 0 if there is no such batch."""
        count = len(self._backlog)
        return count if math.isfinite(self._due) and count < self._size else 0

    def skip_wait(self) -> None:
        """Start the batch that is being filled, if there is one, without waiting for more deliveries."""
        if self._due < math.inf:
            self._due = -math.inf
            self._backlog.wake()

    def split(self, batch: Sequence[Received[Any]]) -> None:
        """Hand out these deliveries again, before all others, and each in a batch of its own."""
        self._alone.update(batch)
        self._backlog.put_first(batch)

    async def next_batch(self) -> list[Received[Any]]:
        """Wait for a batch, which is empty once the backlog has ended. Cancellation: no delivery is taken."""
        backlog = self._backlog
        while True:
            filling = self._is_filling()
            if not filling and (first := backlog.take()) is not None:
                self._due = math.inf
                return self._complete([first])
            if backlog.ended:
                return []
            with trio.move_on_at(self._due if filling else math.inf):
                await backlog.park()

    def _is_filling(self) -> bool:
        """Return whether the next batch should wait for more deliveries, and start its timer if so.

        The deliveries of one claim arrive together, so their batch cannot grow.
        """
        backlog = self._backlog
        if backlog.first is None:
            self._due = math.inf
            return False
        if len(backlog) >= self._size or backlog.first.claim is not None or backlog.closed:
            return False
        if backlog.first in self._alone:
            return False
        now = trio.current_time()
        if self._due == math.inf:
            self._due = min(now + self._wait, backlog.fill_by(now))
        return now < self._due

    def _complete(self, batch: list[Received[Any]]) -> list[Received[Any]]:
        """Add waiting deliveries to a batch that has only its first, and return the batch."""
        backlog = self._backlog
        claim = batch[0].claim
        alone = self._alone or None
        if alone is not None and batch[0] in alone:
            return batch
        while len(batch) < self._size:
            if alone is not None and backlog.first in alone:
                break
            if (received := backlog.take_from_claim(claim)) is None:
                break
            batch.append(received)
        return batch


class BatchWorker(Worker):
    """Takes batches from the session's collector."""

    def __init__(self, context: WorkerContext, collector: BatchCollector) -> None:
        super().__init__(context)
        self._collector = collector
        self._admission = context.services.admission
        self._name = context.services.subscription.name

    async def run(self) -> None:
        """Handle batches until the backlog ends. Raises `HandlerFailed`, and the link's errors."""
        with self.caller.set_up():
            while batch := await self._collector.next_batch():
                if self._draining():
                    await self._release(batch)
                    continue
                try:
                    await self._handle([received for received in batch if self._may_start(received)])
                finally:
                    self.caller.end_call()
                del batch  # An idle worker must not keep its last bodies in memory.

    async def _handle(self, batch: list[Received[Any]]) -> None:
        """Decode a batch, call the handler with its readable deliveries, and pass on every plan."""
        readable: dict[Received[Any], Delivery[Any]] = {}
        undecodable: list[Settlement | Decision] = []
        for received in batch:
            delivery = self._read(received)
            if isinstance(delivery, Delivery):
                readable[received] = delivery
            else:
                undecodable += self._make_plans([received], Undecodable(delivery))

        # A claim is settled as a whole, so its undecodable deliveries wait for the outcomes of its readable ones.
        if undecodable and not (readable and undecodable[0].received.claim is not None):
            await self._router.pass_on(undecodable)
            undecodable = []
            # A drain, a pause or an open breaker may have begun during that settlement, or a limit may have filled.
            if self._draining() or self._backlog.stopped or self._admission.applies:
                unstarted = [*readable]
                self._in_flight.restart(unstarted)
                self._backlog.put_first(unstarted)
                return
            readable = {received: delivery for received, delivery in readable.items() if self._may_start(received)}
        if not readable:
            return

        held = [*readable]
        ending: Ending = None
        with self.caller.new_scope() as scope:
            ending = await self.caller.call_handler([*readable.values()], held)
        if scope.cancelled_caught:
            await self._release_cancelled()
            await self._router.pass_on(undecodable)
            return

        await self._router.pass_on([*undecodable, *self._decide(held, ending)])
        if rolled_back := [each for each in held if each.rolled_back is not None]:
            await self._router.pass_on(self._decide_again(rolled_back))

    async def _release_cancelled(self) -> None:
        """Release a cancelled batch. Losing one delivery cancels it, but the others have not failed."""
        batch = self.caller.take_cancelled()
        self._in_flight.spare(each for each in batch if not each.lapsed)  # The link judges those that lapsed.
        await self._release(batch)

    def _decide(self, batch: list[Received[Any]], ending: Ending) -> Sequence[Settlement | Decision]:
        """Return what becomes of the deliveries of a call, apart from those that are to be handled again alone."""
        if type(ending) is HandlerError and self._splits(batch, ending):
            self._split(batch, "the handler failed", ending.error)
            return ()
        decided = self._make_plans(batch, ending)
        if type(ending) is not Results:
            return decided
        if undone := [each.received for each in decided if _is_undone(each)]:
            self._split(undone, "another delivery of the batch was not acknowledged, so nothing was committed")
        return [each for each in decided if not _is_undone(each)]

    def _decide_again(self, batch: list[Received[Any]]) -> list[Settlement | Decision]:
        """Replace the acks that the link has rolled back. Deliveries that shared a transaction have one verdict."""
        shared: dict[RolledBack, list[Received[Any]]] = {}
        for received in batch:
            shared.setdefault(cast("RolledBack", received.rolled_back), []).append(received)
            received.rolled_back = None
        decided: list[Settlement | Decision] = []
        for verdict, members in shared.items():
            # A single row may be what refuses the ack, so each delivery is then tried alone.
            if len(members) > 1 and (verdict.failure is None or self.caller.isolates(members)):
                self._split(members, "committing the handler's writes failed", verdict.failure or verdict)
            else:
                decided += self._make_plans(members, NotCommitted(verdict))
        return decided

    def _make_plans(self, batch: Sequence[Received[Any]], ending: Ending) -> list[Settlement | Decision]:
        decided = self._outcomes.make_plans(batch, ending)
        if ending is not None:
            self._failures.report(decided)
        return decided

    def _splits(self, batch: Sequence[Received[Any]], failure: HandlerError) -> bool:
        """Return whether this failure of the handler has each delivery of the batch handled again alone."""
        # No message is at fault if connections are missing, but a batch may need more than a single delivery does.
        if missing := failure.missing_connections:
            return len(batch) > 1 and any(each.for_one for each in missing)
        return self.caller.isolates(batch) and not failure.is_misconfigured

    def _split(self, batch: list[Received[Any]], why: str, failure: Exception | None = None) -> None:
        """Return the deliveries of a failed batch to the backlog, each to be handled alone."""
        report = self.caller.report
        if failure is not None:
            report.fail(failure)
        report.handler_context().run(
            log.warning,
            "%s: %s for %s; each is now handled alone, without using an attempt",
            self._name,
            why,
            describe(batch),
            exc_info=failure,
            extra=log_fields(self._name),
        )
        self._in_flight.restart(batch)
        self._collector.split(batch)


def _is_undone(decided: Settlement | Decision) -> bool:
    return isinstance(decided, Decision) and decided.outcome is UNDONE
