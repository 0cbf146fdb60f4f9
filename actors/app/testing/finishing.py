"""Waits until an app under test has no job left, and skips the waits in between.

The app is *idle* if no handler runs, no job can start, and no ledger changed while the queues were read. They are read
one after another, so a job could otherwise move from one that is yet to be read to one that has been read. Only when
the app is idle does a partial batch start, or a delay end. So these happen in the same order in every run.

A handler that waits in `App.result` does not count as running, because only a skip may let the awaited job end.
"""

import math
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import Final

import trio

from actors.app.testing.tickets import Expiry, Waiter, Waiters
from actors.app.testing.ticks import Tick
from actors.reporting.frozen_clock import FROZEN_CLOCK, is_clock_frozen, time_limit
from actors.running_subscription import RunningSubscription
from actors.runtime import Runtime, running_subscriptions
from actors.subscription import BatchSubscription, in_flight_limit
from links.abc import TestedQueues
from links.base.virtual_clock import VirtualClock
from settlement.ledger import Ledger
from settlement.statuses import pause_after

_CHECK_INTERVAL: Final = 0.01
"""The seconds between checks for what no event reports, such as a batch that has begun to wait for more."""
_REPORT_TIMEOUT: Final = 2.0
"""The seconds allowed for finding out which jobs are left, after the time limit."""
_TOGETHER: Final = 1.0
"""The most seconds of virtual time that a partial batch waits for delayed messages.

Messages that were given the same delay are due a little apart, and how far differs between runs.
"""
_ROUNDING: Final = 0.001
"""The seconds by which a delay may outlast a span of virtual time and still end in it. Due times are rounded up."""
_HOPELESS: Final = 30.0
"""The seconds for which `App.result` waits while the app can do nothing to end its job."""


class Finisher:
    """Brings the jobs of one test's runtime to their end. An app that only publishes has no runtime."""

    def __init__(self, runtime: Runtime | None, queues: TestedQueues, clock: VirtualClock) -> None:
        self._runtime = runtime
        self._queues = queues
        self._clock = clock
        self._jobs = [] if runtime is None else running_subscriptions(runtime)
        self._sources = [job.source for job in self._jobs]
        self._set_stores = {part.store for source in self._sources if (part := source.in_sets()) is not None}
        self._skipped = 0.0
        """The seconds by which virtual time is ahead of trio's clock."""
        self._batches_due: dict[RunningSubscription, float] = {}
        """The virtual time until which each partial batch waits for delayed messages."""
        self._one_caller = trio.Lock()
        self._is_frozen = False
        self._expiry = Expiry(queues, self._sources)
        self.waiters = Waiters()

    async def finished(self, within: float) -> None:
        """Wait until no job is left. Raises `TimeoutError`. Cancellation: delays that were skipped stay skipped."""
        await self._limited(within, partial(self._run_until, math.inf))

    async def advance(self, seconds: float, ticks: Iterable[Tick], within: float) -> None:
        """Let virtual time pass, and handle what comes due. Raises `TimeoutError`. Cancellation: as for `finished`."""

        async def run() -> None:
            start = self._skipped
            await self._expiry.forget()
            for tick in ticks:
                await self._run_until(start + tick.after)
                await tick.run()
            await self._run_until(start + seconds)

        await self._limited(within, run)

    async def until_ended(self, waiter: Waiter) -> None:
        """Skip delays in order until a tracked job has ended, and no further. Cancellation: as for `finished`.

        Raises `TimeoutError` if the app has long been unable to bring it nearer to its end.
        """
        self._is_frozen = is_clock_frozen()
        is_handled = any(source.name == waiter.history.job.name for source in self._sources)
        began = trio.current_time()
        hopeful = began
        while not await waiter.is_over():
            before = self._ledgers()
            if is_handled and (self._one_caller.locked() or not self._is_quiet()):
                hopeful = trio.current_time()
            elif is_handled:
                async with self._one_caller:
                    if await self._step(math.inf):
                        hopeful = trio.current_time()
                        continue
            if trio.current_time() - hopeful > _HOPELESS:
                raise TimeoutError(
                    f"job {waiter.history.job.name!r}, ticket {waiter.ticket_id}, has not ended after {_HOPELESS:g} s "
                    "in which the app had nothing to do for it; it, or a member of the set that it closes, has no "
                    "handler in this test"
                )
            with time_limit(pause_after(trio.current_time() - began), is_frozen=self._is_frozen):
                await self._until_ledgers_differ(before)

    async def _until_ledgers_differ(self, before: list[Ledger]) -> None:
        if self._runtime is None:
            await trio.sleep_forever()
        await self._runtime.wait_until(lambda: self._ledgers() != before)

    async def _run_until(self, end: float) -> None:
        """Handle every job that is due before `_skipped` reaches `end`, and then skip to that if it is finite."""
        is_busy = True
        while is_busy:
            is_busy = await self._step(end)
            if not is_busy and end == math.inf and any(map(self.waiters.deliveries_of, self._sources)):
                await self._wait_briefly(lambda: False)  # A handler waits for a job that this app cannot end.
                is_busy = True
        if self._skipped < end < math.inf:
            await self._expiry.skip(end - self._skipped, forgets=True)
            self._queues.skip(self._sources, end - self._skipped)
            self._clock.skip(end - self._skipped)
            self._skipped = end

    async def _limited(self, within: float, run: Callable[[], Awaitable[None]]) -> None:
        self._is_frozen = is_clock_frozen()
        with time_limit(within, is_frozen=self._is_frozen):
            async with self._one_caller:
                await run()
            return
        problem = f"the jobs of {', '.join(await self._unfinished()) or 'the app'} had not finished after {within:g} s"
        if self._is_frozen:
            raise TimeoutError(f"{problem}, perhaps because {FROZEN_CLOCK}")
        raise TimeoutError(
            f"{problem}; look for a handler that waits or repeats forever, or pass a larger within=. A mock clock does "
            "not wait for handlers in threads, and is not needed here"
        )

    async def _step(self, end: float) -> bool:
        """Wait for the app or, if it is idle, start a batch or end a delay. Return False if nothing is left to do."""
        await trio.lowlevel.checkpoint()
        if not self._is_quiet():
            await self._wait_briefly(self._is_quiet)
            return True

        before = self._ledgers()
        waits = self.waiters.changes
        has_woken = await self._wake_closing_jobs()
        # Delays are read first, because a message that becomes due meanwhile is then found as work.
        delay = await self._queues.next_delay(self._sources)
        with_work = [job for job in self._jobs if await self._has_work(job)]
        goes_on = await self.waiters.any_is_over() or self.waiters.changes != waits
        if has_woken or with_work or goes_on or self._ledgers() != before or not self._is_quiet():
            await self._wait_briefly(lambda: self._ledgers() != before)
            return True

        if delay is not None and self._skipped + delay > end + _ROUNDING:
            delay = None
        batch = self._batch_to_start(delay)
        if batch is not None:
            batch.skip_batch_wait()
        elif delay is not None:
            self._clock.skip(delay)
            self._skipped += delay
            # Only `advance` forgets jobs, so that a test can read every result after `finished`.
            await self._expiry.skip(delay, forgets=end < math.inf)
            await self._queues.skip_delay(self._sources)
            await self._wait_briefly(lambda: self._ledgers() != before)
        return batch is not None or delay is not None

    async def has_jobs_left(self) -> bool:
        """Return whether a handler's queue has a message to handle, now or later.

        Cancellation: closing jobs may have been woken.
        """
        if await self._wake_closing_jobs():
            return True
        # Delays are read first, because a message that becomes due meanwhile is then found as work.
        if await self._queues.next_delay(self._sources) is not None:
            return True
        for source in self._sources:
            if await self._queues.has_work(source, 0):
                return True
        return False

    async def _wake_closing_jobs(self) -> bool:
        """Wake the closing jobs of the sets that have ended, and return whether there were any.

        A parked job is neither work nor a delay, so it would be overlooked until the runtime's next sweep.
        """
        found = [await store.wake(None) for store in self._set_stores]
        return any(found)

    def _used_jobs(self) -> list[RunningSubscription]:
        """Return the jobs that have received a delivery. The others, which are most in a test, need no watching."""
        return [job for job in self._jobs if job.recorder.ledger.received]

    def _is_quiet(self) -> bool:
        """Return whether no handler runs, and nothing is in flight but batches that wait for more."""
        return all(map(self._is_job_quiet, self._used_jobs()))

    def _is_job_quiet(self, job: RunningSubscription) -> bool:
        if waiting := self.waiters.deliveries_of(job.source):
            return job.in_flight == waiting + job.filling or self._has_no_free_handler(job)
        return job.in_flight == job.filling and not job.is_in_handler

    def _has_no_free_handler(self, job: RunningSubscription) -> bool:
        """Return whether all of a job's handlers wait in `App.result`."""
        size = job.subscription.size if isinstance(job.subscription, BatchSubscription) else 1
        return self.waiters.deliveries_of(job.source) >= job.subscription.concurrency * size

    def _ledgers(self) -> list[Ledger]:
        return [job.ledger for job in self._used_jobs()]

    async def _has_work(self, job: RunningSubscription) -> bool:
        """Return whether a job's queue has a message that is about to reach the runtime."""
        held = job.filling + self.waiters.deliveries_of(job.source)
        if held and (held >= in_flight_limit(job.subscription) or self._has_no_free_handler(job)):
            return False
        return await self._queues.has_work(job.source, held)

    async def _wait_briefly(self, condition: Callable[[], bool]) -> None:
        """Wait for a condition, but not for long. Raises `RuntimeError` if the runtime stops first."""
        if self._runtime is not None:
            with time_limit(_CHECK_INTERVAL, is_frozen=self._is_frozen):
                await self._runtime.wait_until(condition)

    def _batch_to_start(self, delay: float | None) -> RunningSubscription | None:
        """Choose the first partial batch that should not wait for the next delay, which ends in `delay` seconds."""
        now = trio.current_time() + self._skipped
        for job in self._jobs:
            if not job.filling or not isinstance(job.subscription, BatchSubscription):
                self._batches_due.pop(job, None)
                continue
            due = self._batches_due.setdefault(job, now + min(job.subscription.wait, _TOGETHER))
            if delay is None or now + delay > due:
                del self._batches_due[job]
                return job
        return None

    async def _unfinished(self) -> list[str]:
        """Name the jobs that are left, as far as their queues can be read at once. Cancellation: no effect."""
        left = {job: job.in_flight > 0 for job in self._jobs}
        with time_limit(_REPORT_TIMEOUT, is_frozen=self._is_frozen):
            for job in self._jobs:
                if not left[job]:
                    before = job.ledger
                    is_delayed = await self._queues.next_delay([job.source]) is not None
                    left[job] = is_delayed or await self._queues.has_work(job.source, 0)
                    # Neither read finds a message that is handled and delayed again between them.
                    left[job] |= job.ledger != before
        names = [job.subscription.name for job in self._jobs if left[job]]
        return names or [job.subscription.name for job in self._jobs]
