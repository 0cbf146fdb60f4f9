"""The delay timer: waits out the `RetryAfter` delays that the broker cannot keep itself.

Mailbox: `PendingSettlement[Wait]`, for a delivery that is held unsettled during its delay, and `Republish`, for a copy
to publish when it is due. A drain ends holds at once, and publishes copies early when its grace period ends.

Restart rule: the timer has the only copy of a `Republish`, so it keeps running across link restarts. A failed publish
is rescheduled with backoff until the broker confirms it. Holds end with their link session. Errors other than
`PUBLISH_FAILED` stop the runtime.

Cancellation: held deliveries stay unsettled. Copies are published early, behind a shield that `DelayTimer.finish`
bounds; those still unconfirmed at its deadline are logged and recorded as lost.
"""

import heapq
import math
import random
from functools import partial
from itertools import count

import attrs
import trio

from actors.delivery.messages import PendingSettlement, Republish, StepFinished, receive_all
from actors.delivery.publishing import PUBLISH_FAILED, Publishers
from actors.reporting.recorder import LedgerRecorder
from actors.supervision.drain import DRAIN_RETRY_DELAY, Drain
from links.abc import log, log_fields
from links.base.backoff import MAX_BACKOFF, backoff
from settlement.delivery import name_of
from settlement.plans import Publish, Step, Wait

MAX_CONCURRENT_PUBLISHES = 16
DEFAULT_CAPACITY = 1000
"""The most retry copies that may wait in the timer, for a source that does not set `Source.copies`."""


@attrs.define(eq=False)
class _Copy:
    """A retry copy in the timer, with its remaining steps and the number of consecutive failed publishes."""

    request: Republish
    steps: tuple[Step, ...]
    failures: int = 0


class DelayTimer:
    """The delay timer of one subscription. At most `capacity` copies wait in it."""

    nursery: trio.Nursery
    """Outlives the link sessions. The subscription sets it when it starts."""
    mailbox: trio.MemorySendChannel[PendingSettlement[Wait] | Republish]
    """Takes the waits and the retry copies. It exists once the timer has started."""

    def __init__(self, capacity: int, publishers: Publishers, recorder: LedgerRecorder, drain: Drain) -> None:
        self._capacity = trio.Semaphore(capacity or DEFAULT_CAPACITY)
        self._publishers = publishers
        self._recorder = recorder
        self._drain = drain
        self._heap: list[tuple[float, int, _Copy]] = []
        """The scheduled retry copies, as (due time, sequence number, copy). The number keeps equal times in order."""
        self._sequence = count()
        self._waiting: set[Republish] = set()
        self._publishing = 0
        self._early = False
        """Whether a shutdown has made every copy due at once."""
        self._open = True
        self._sleeping: trio.CancelScope | None = None
        """The scope in which `_run` waits, once it has begun to."""
        self._shield = trio.CancelScope(shield=True)
        self._finished = trio.Event()
        self._is_started = False

    @property
    def waiting(self) -> int:
        """The number of copies that are neither published nor lost."""
        return len(self._waiting)

    async def reserve(self) -> None:
        """Reserve capacity for a copy, before its original is settled. Cancellation: nothing is reserved."""
        await self._capacity.acquire()

    def release(self) -> None:
        """Give back the capacity that was reserved for a retry copy that will not be made."""
        self._capacity.release()

    def republish(self, request: Republish) -> None:
        """Record a copy that has a reservation, and put it into the mailbox."""
        self._waiting.add(request)
        self._recorder.copy_pending()
        if self._finished.is_set():  # the link session took longer to end than the close timeout
            self._record_lost()
        else:
            self.mailbox.send_nowait(request)

    def close(self) -> None:
        """Let the task end once every copy is published. Call this after the last link session."""
        self._open = False
        self._wake()

    async def finished(self) -> None:
        """Wait until the timer's task has ended, if it was started. Cancellation: no effect."""
        if self._is_started:
            await self._finished.wait()

    def finish(self, deadline: float) -> None:
        """Publish all copies now rather than lose them, and stop by `deadline`."""
        self._publish_early()
        self._shield.deadline = min(self._shield.deadline, deadline)

    def start(self) -> None:
        """Start the timer's task, unless an earlier link session has done so."""
        if not self._is_started:
            self._is_started = True
            self.mailbox, incoming = trio.open_memory_channel[PendingSettlement[Wait] | Republish](math.inf)
            self.nursery.start_soon(self._run, incoming, name=f"{self._recorder.subscription}: delay timer")

    async def _run(self, incoming: trio.MemoryReceiveChannel[PendingSettlement[Wait] | Republish]) -> None:
        """Serve the mailbox until closed and empty, or until the deadline given to `finish`."""
        try:
            with self._shield:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._watch_drain)
                    while self._open or self._waiting:
                        next_due = self._start_due(nursery)
                        with trio.CancelScope(deadline=next_due) as self._sleeping:
                            for message in await receive_all(incoming):
                                if isinstance(message, Republish):
                                    self._schedule(_Copy(message, message.steps))
                                else:
                                    nursery.start_soon(self._hold, message)
                    nursery.cancel_scope.cancel()
        finally:
            self._finished.set()
            self._record_lost()

    def _wake(self) -> None:
        """Make `_run` check for due copies again."""
        if self._sleeping is not None:
            self._sleeping.cancel()

    async def _hold(self, pending: PendingSettlement[Wait]) -> None:
        with pending.scope:
            await self._drain.unless_requested(pending.step.seconds)
        pending.reply_to.send_nowait(StepFinished(pending, not pending.scope.cancelled_caught))

    def _schedule(self, copy: _Copy) -> None:
        """Replace the copy's leading waits with a due time."""
        delay = 0.0
        while copy.steps and isinstance(copy.steps[0], Wait):
            delay += copy.steps[0].seconds
            copy.steps = copy.steps[1:]
        due = 0.0 if self._early else trio.current_time() + delay
        heapq.heappush(self._heap, (due, next(self._sequence), copy))

    def _start_due(self, nursery: trio.Nursery) -> float:
        """Start publishing the copies that are due, and return when to check again."""
        while self._heap and self._publishing < MAX_CONCURRENT_PUBLISHES:
            due, _, copy = self._heap[0]
            if due > trio.current_time():
                return due
            heapq.heappop(self._heap)
            self._publishing += 1
            nursery.start_soon(self._publish, copy)
        return math.inf

    async def _publish(self, copy: _Copy) -> None:
        step = copy.steps[0]
        assert isinstance(step, Publish)  # noqa: S101 -- `_schedule` removed the waits
        operation = f"republishing to {name_of(step.to)}"
        try:
            await self._publishers.publish(step, partial(self._recorder.degrade, operation, reporter=self))
        except PUBLISH_FAILED as error:
            copy.failures += 1
            self._recorder.degrade(operation, error, self)
            maximum = DRAIN_RETRY_DELAY if self._early else MAX_BACKOFF
            wait = backoff(copy.failures, random.random(), maximum=maximum)  # noqa: S311
            heapq.heappush(self._heap, (trio.current_time() + wait, next(self._sequence), copy))
        else:
            self._recorder.recover(operation)
            if copy.failures:
                # The other failed copies are due now: the obstacle is gone, and health no longer explains their wait.
                self._heap = sorted((0.0 if each.failures else due, n, each) for due, n, each in self._heap)
                copy.failures = 0
            copy.steps = copy.steps[1:]
            if copy.steps:
                self._schedule(copy)
            else:
                self._waiting.remove(copy.request)
                self._recorder.copy_published()
                self._capacity.release()
        self._publishing -= 1
        self._wake()

    async def _watch_drain(self) -> None:
        await self._drain.grace_over.wait()
        self._publish_early()

    def _publish_early(self) -> None:
        if self._early:
            return
        self._early = True
        if self._waiting:
            name = self._recorder.subscription
            log.warning(
                "%s: shutting down, so %d message(s) awaiting retry are republished now, possibly before they are due",
                name,
                len(self._waiting),
                extra=log_fields(name),
            )
            # Keep their order. Include those that failed, whose backoff may be longer than the time left.
            # Negative sequence numbers put them ahead of any copy that arrives later.
            numbered = enumerate(sorted(self._heap), start=-len(self._heap))
            self._heap = [(0.0, number, copy) for number, (_, _, copy) in numbered]
        self._wake()

    def _record_lost(self) -> None:
        if lost := len(self._waiting):
            self._waiting.clear()
            name = self._recorder.subscription
            log.error(
                "%s: %d message(s) awaiting republishing were lost: the runtime stopped before the broker confirmed "
                "them. Increase close_timeout, or choose a delays= mode other than Copies()",
                name,
                lost,
                extra=log_fields(name),
            )
            self._recorder.copies_lost(lost)
