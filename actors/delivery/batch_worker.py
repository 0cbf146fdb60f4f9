"""The worker of a `BatchSubscription`. See `actors.delivery.worker` for what all workers share.

One `BatchCollector` fills the batches for all workers, one at a time.

Deliveries stay in the backlog until their batch starts. So idle workers do not compete for them, and a pause or a drain
finds every unstarted delivery in one place.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, cast
from weakref import WeakSet

import trio

from actors.delivery.backlog import Backlog
from actors.delivery.outcomes import COMMITTING, Handled, describe, missing_connections
from actors.delivery.worker import ACK, Worker, WorkerContext
from actors.subscription import BatchSubscription, OfJob
from links.abc import Received, Settlement, log, log_fields
from links.errors import RolledBack
from settlement.delivery import Delivery
from settlement.outcomes import SKIPPED, UNDONE, Ack, Retry, is_ack, is_outcome, is_postponement, per_delivery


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
            # Half of the time that a limit allows is left for getting a worker and the other limits' shares.
            self._due = now + min(self._wait, (backlog.start_by() - now) / 2)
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

    _subscription: BatchSubscription[Any]

    def __init__(self, context: WorkerContext, collector: BatchCollector) -> None:
        super().__init__(context)
        self.collector = collector

    async def run(self) -> None:
        """Handle batches until the backlog ends. Raises `HandlerFailed`, and the link's errors."""
        self._set_up_context()
        while batch := await self.collector.next_batch():
            if self._drain.requested.is_set():
                await self._release(batch)
                continue
            try:
                await self._handle([received for received in batch if self._may_start(received)])
            finally:
                self._end_call()
            del batch  # An idle worker must not keep its last bodies in memory.

    async def _handle(self, batch: list[Received[Any]]) -> None:
        """Decode a batch, call the handler with its readable deliveries, and apply every outcome."""
        readable: dict[Received[Any], Delivery[Any]] = {}
        undecodable: list[Handled] = []
        for received in batch:
            delivery = self._outcomes.decode(received)
            if isinstance(delivery, Handled):
                undecodable.append(delivery)
            else:
                readable[received] = delivery

        # A claim is settled as a whole, so its undecodable deliveries wait for the outcomes of its readable ones.
        if undecodable and not (readable and undecodable[0].received.claim is not None):
            await self._apply_outcomes(undecodable)
            undecodable = []
            # A drain, a pause or an open breaker may have begun during that settlement, or a limit may have filled.
            if self._drain.requested.is_set() or self._backlog.stopped or self._admission.applies:
                unstarted = [*readable]
                self._in_flight.restart(unstarted)
                self._backlog.put_first(unstarted)
                return
            readable = {received: delivery for received, delivery in readable.items() if self._may_start(received)}
        if not readable:
            return

        held = [*readable]
        called = await self._call(self._subscription.handler, [*readable.values()], held)
        if called is None:
            # One lost lease cancels the batch, as when that message is deleted. The others have not failed.
            if self._keeper is not None:
                self._in_flight.spare(each for each in held if not each.lapsed)  # The link judges those that lapsed.
            await self._release(held)
            await self._apply_outcomes(undecodable)
            return

        result, failure = called
        if failure is not None and self._splits(held, failure):
            self._split(held, "the handler failed", failure)
            await self._apply_outcomes(undecodable)
        elif undecodable or failure is not None or not (result is None or type(result) is Ack):
            if failure is None:
                outcomes = self._of_result(held, result)
            else:
                outcomes = self._outcomes.failed(held, failure, self._charges)
            if undone := [each.received for each in outcomes if each.ending is UNDONE]:
                self._split(undone, "another delivery of the batch was not acknowledged, so nothing was committed")
            await self._apply_outcomes([*undecodable, *(each for each in outcomes if each.ending is not UNDONE)])
        else:
            await self._acknowledge(held, result or ACK)

        if not is_ack(result) or result is SKIPPED:
            for received, outcome in zip(held, per_delivery(result, len(held)), strict=False):
                if outcome is SKIPPED and received.rolled_back is None:
                    self._recorder.skipped(received.delivery)
        if rolled_back := [each for each in held if each.rolled_back is not None]:
            await self._apply_outcomes(self._after_rollbacks(rolled_back))

    def _after_rollbacks(self, batch: list[Received[Any]]) -> list[Handled]:
        """Return the outcomes that replace the acks that the link has rolled back.

        Deliveries that shared a transaction have the same verdict.
        """
        shared: dict[RolledBack, list[Received[Any]]] = {}
        for received in batch:
            shared.setdefault(cast("RolledBack", received.rolled_back), []).append(received)
        outcomes: list[Handled] = []
        for verdict, members in shared.items():
            if len(members) == 1:
                outcomes += self._outcomes.after_rollback(members[0])
                continue
            for received in members:
                received.rolled_back = None
            # A single row may be what refuses the ack, so each delivery is then tried alone.
            if verdict.failure is None or self._isolates(members):
                self._split(members, f"{COMMITTING} failed", verdict.failure or verdict)
            else:
                outcomes += self._outcomes.apply_policy(self._policy.failed, members, verdict.failure, COMMITTING)
        return outcomes

    async def _acknowledge(self, held: list[Received[Any]], ack: Ack) -> None:
        """Acknowledge a whole batch. This is a fast path of `_apply_outcomes`, with fewer objects for each delivery."""
        self._end_report_unless_committing(held)
        plan_for = self._outcomes.plan
        settlements = [Settlement(received, plan_for(ack, received.delivery)) for received in held]
        if all(each.plan.plain for each in settlements):
            await self._until_unblocked(self._submit(settlements))
        else:
            await self._apply_outcomes([Handled(each.received, ack, None, each.plan) for each in settlements])

    def _isolates(self, batch: Sequence[Received[Any]]) -> bool:
        return self._subscription.isolate_failures and len(batch) > 1

    def _splits(self, batch: Sequence[Received[Any]], failure: Exception) -> bool:
        """Return whether this failure of the handler has each delivery of the batch handled again alone."""
        # No message is at fault if connections are missing, but a batch may need more than a single delivery does.
        if missing := missing_connections(failure):
            return len(batch) > 1 and any(each.for_one for each in missing)
        return self._isolates(batch)

    def _split(self, batch: list[Received[Any]], why: str, failure: Exception | None = None) -> None:
        """Return the deliveries of a failed batch to the backlog, each to be handled alone."""
        name = self._subscription.name
        if failure is not None:
            self._report.fail(failure)
        self._report.handler_context().run(
            log.warning,
            "%s: %s for %s; each is now handled alone, without using an attempt",
            name,
            why,
            describe(batch),
            exc_info=failure,
            extra=log_fields(name),
        )
        self._in_flight.restart(batch)
        self.collector.split(batch)

    def _acked(self, batch: Sequence[Received[Any]], result: object) -> Sequence[Received[Any]]:
        if not isinstance(result, Sequence):
            return super()._acked(batch, result)
        results = cast("Sequence[object]", result)
        return [each for each, one in zip(batch, results, strict=False) if is_ack(one) and one is not SKIPPED]

    def _of_result(self, held: list[Received[Any]], result: object) -> list[Handled]:
        """Return an outcome per delivery, asking the policy about invalid results. Raises `HandlerFailed`."""
        results = self._per_delivery(result, len(held))
        outcomes: dict[Received[Any], Handled] = {}
        invalid: dict[Received[Any], object] = {}
        for received, each in zip(held, results, strict=True):
            if each is None or is_outcome(each):
                outcomes[received] = Handled(received, each or ACK, postponed=is_postponement(each))
            else:
                invalid[received] = each
        if invalid:
            example = next(iter(invalid.values()))
            for handled in self._outcomes.invalid_result([*invalid], example):
                outcomes[handled.received] = handled
        return [outcomes[received] for received in held]

    def _per_delivery(self, result: object, count: int) -> Sequence[object]:
        """Turn a handler's result into exactly `count` results. Deliveries that it leaves out are retried."""
        if len(results := per_delivery(result, count)) == count:
            return results
        if isinstance(self._subscription, OfJob) and not all(each is None or is_outcome(each) for each in results):
            return [result] * count  # It is the result of the whole batch's work, and not a short list of outcomes.
        name = self._subscription.name
        error = TypeError(f"the handler returned {len(results)} outcome(s) for a batch of {count}")
        self._report.fail(error)
        self._recorder.deliveries_failed(max(count - len(results), 0), error)
        self._report.handler_context().run(
            log.error,
            "%s: %s. Deliveries without an outcome are retried and extra outcomes are ignored; return one outcome per "
            "delivery, or a single one for all",
            name,
            error,
            extra=log_fields(name),
        )
        missing = count - len(results)
        return [*results[:count], *[Retry()] * missing]
