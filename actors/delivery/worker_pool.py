"""Runs the workers of one link session, and an extra worker for each delivery that a circuit breaker tries.

While the breaker lets no worker start, `probe` picks the one delivery that is tried. Deliveries stay in the backlog
until one is tried or postponed, so a pause or a drain finds them there.

Cancellation: a probe that is running has no outcome, so its delivery stays unsettled.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from functools import partial
from typing import Any, Final

import attrs
import trio

from actors.admission.breaker import BreakerMember
from actors.admission.throttle import Throttle
from actors.delivery.backlog import Backlog
from actors.delivery.batch_worker import BatchCollector, BatchWorker
from actors.delivery.services import Services
from actors.delivery.stragglers import Detachable
from actors.delivery.worker import SingleWorker, Worker, WorkerContext
from actors.subscription import BatchSubscription, OfJob
from actors.supervision.drain import Drain
from links.abc import Received, in_background

BUSY_CHECK: Final = 1.0
"""The seconds between checks for room for a probe, while earlier calls use up the subscription's concurrency."""


async def probe(
    breaker: BreakerMember,
    backlog: Backlog,
    throttle: Throttle,
    drain: Drain,
    *,
    is_full: Callable[[], bool],
    handle: Callable[[Received[Any]], Awaitable[None]],
    postpone: Callable[[Received[Any], float], None],
) -> None:
    """Pass a delivery to `handle` whenever the breaker wants to try one, until the backlog is closed.

    `handle` must call the handler before its first checkpoint.
    """
    circuit = breaker.circuit
    while not backlog.closed:
        first = backlog.first
        now = trio.current_time()
        start = math.inf
        if first is not None and circuit.wants_probe and not (throttle.paused or drain.requested.is_set()):
            key = breaker.key(first)
            room_at = now + BUSY_CHECK if is_full() else now
            start = max(circuit.offer_at(key), throttle.next_start, room_at)
            if start <= now and not backlog.admits():
                start = math.inf
            elif start <= now:
                backlog.remove_first()
                if circuit.choose(key, now):
                    backlog.count_start()
                    await handle(first)
                else:
                    postpone(first, circuit.search)
                await trio.lowlevel.checkpoint()
                continue
        with trio.move_on_at(start):
            await backlog.changed()


class WorkerPool:
    """Runs as many workers as the subscription's concurrency. Any thread may read the properties."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._subscription = services.subscription
        self.workers: list[Worker] = []
        self._detachable = Detachable(services.stragglers.nursery)

    @property
    def running(self) -> int:
        """The number of handler calls in progress."""
        return sum(worker.in_handler for worker in self.workers)

    @property
    def is_probing(self) -> bool:
        """Whether a probe is running, for which the other workers wait."""
        return len(self.workers) > self._subscription.concurrency

    async def run(self, context: WorkerContext, batch_size: int) -> None:
        """Run the workers until the backlog is closed and empty. Cancellation: their deliveries stay unsettled."""
        await self._detachable.run(partial(self._run, context, batch_size), self._services.task_name("worker pool"))

    def leave_stragglers(self) -> int:
        """If handlers run in threads, cancel all workers and let the failed session end without them.

        Return the number of those handlers.
        """
        in_threads = sum(worker.in_thread for worker in self.workers)
        if in_threads:
            self._services.stragglers.add(worker for worker in self.workers if worker.in_handler)
            self._detachable.detach()
        return in_threads

    async def _run(self, context: WorkerContext, batch_size: int) -> None:
        services = self._services
        concurrency = self._subscription.concurrency
        self.workers = self._new_workers(context, concurrency, batch_size)
        threads = in_background(context.threads.run) if isinstance(self._subscription, OfJob) else nullcontext()
        async with threads, trio.open_nursery() as nursery:
            for earlier, worker in enumerate(self.workers):
                nursery.start_soon(
                    self._run_in_slot, worker, earlier, context.backlog, name=services.task_name("worker")
                )
            if services.breaker is not None:
                await probe(
                    services.breaker,
                    context.backlog,
                    services.throttle,
                    services.drain,
                    is_full=lambda: self.running + len(services.stragglers.workers) >= concurrency,
                    handle=partial(self._handle_alone, context),
                    postpone=context.postponer.postpone,
                )

    async def _run_in_slot(self, worker: Worker, earlier: int, backlog: Backlog) -> None:
        """Run a worker as soon as the stragglers and the `earlier` workers leave it a slot."""
        stragglers = self._services.stragglers
        while earlier + len(stragglers.workers) >= self._subscription.concurrency:
            if backlog.closed:
                return
            with stragglers.until_one_ends():
                await backlog.changed()
        try:
            await worker.run()
        finally:
            stragglers.discard(worker)

    def deliveries_in_threads(self) -> dict[Received[Any], Worker]:
        """Return the deliveries whose handlers are running in threads, which cancellation cannot interrupt."""
        return {received: worker for worker in self.workers if worker.in_thread for received in worker.deliveries}

    async def until_threads_ended(self) -> None:
        """Wait for a job's running `def` handlers, during a drain. Cancellation: only the wait is cancelled."""
        for worker in self.workers:
            await worker.thread_calls.until_ended()

    def skip_batch_wait(self) -> None:
        """Start the batch that is being filled, if there is one, without waiting for more deliveries."""
        for worker in self.workers:
            if isinstance(worker, BatchWorker):
                worker.collector.skip_wait()

    def _new_workers(self, context: WorkerContext, count: int, batch_size: int) -> list[Worker]:
        if not isinstance(self._subscription, BatchSubscription):
            return [SingleWorker(context) for _ in range(count)]
        collector = BatchCollector(context.backlog, batch_size, self._subscription.wait)
        return [BatchWorker(context, collector) for _ in range(count)]

    async def _handle_alone(self, context: WorkerContext, received: Received[Any]) -> None:
        """Handle one delivery in a worker of its own, which the throttle does not stop."""
        backlog = Backlog(spreads=False)
        backlog.put([received])
        backlog.close()
        (worker,) = self._new_workers(attrs.evolve(context, backlog=backlog), 1, 1)
        self.workers = [*self.workers, worker]
        try:
            await worker.run()
        finally:
            self._services.stragglers.discard(worker)
            self.workers = self.workers[:-1]
