"""The deliveries that wait for a worker, and the workers that wait for a delivery.

A memory channel would wake one task per delivery. Here each woken worker wakes the next only while work remains, so
handlers that never block share one task switch. With `Link.spreads`, one worker is woken per delivery instead, so that
their settlements fall into one batch.

A pause, a breaker or a rate limit keeps deliveries here, where their leases are renewed and they do not count as
started. So does a `serial_by` key that is in use. For a job's limits, see `actors.delivery.limited_backlog`.
"""

import math
from collections import deque
from collections.abc import Callable, Container, Iterable, Sequence
from typing import Any

import trio

from actors.admission.throttle import Throttle
from actors.delivery.serial import SerialKeys
from links.abc import Received

MAX_WAKING = 2
"""The most workers that are being woken at a time, without `Link.spreads`."""


class Backlog:
    """The FIFO queue of deliveries that wait for a worker. Only the link's in-flight limit bounds it."""

    def __init__(
        self, *, spreads: bool, throttle: Throttle | None = None, batch_size: int = 1, keys: SerialKeys | None = None
    ) -> None:
        self._batch_size = batch_size
        self._keys = keys
        self._throttle = throttle or Throttle()
        self._ready: deque[Received[Any]] = deque()
        self._resting: dict[Received[Any], float] = {}
        """The deliveries that the breaker holds back while others may start, and until when."""
        self._rest_timer = trio.CancelScope()
        self._lot = trio.lowlevel.ParkingLot()
        self._max_waking = math.inf if spreads else MAX_WAKING
        self._woken = 0
        """The number of workers that were unparked but have not run yet. Cancellation cannot come between the two."""
        self._changed: trio.Event | None = None
        self.closed = False

    def __len__(self) -> int:
        return len(self._ready) + len(self._resting) + self.waiting_for_keys

    @property
    def waiting_for_keys(self) -> int:
        """The number of deliveries that wait until another with the same `serial_by` key has finished."""
        return 0 if self._keys is None else self._keys.waiting

    @property
    def first(self) -> Received[Any] | None:
        """The delivery that is next, if any."""
        return self._ready[0] if self._ready else None

    @property
    def idle_workers(self) -> int:
        """The number of workers that wait for a delivery."""
        return len(self._lot) + self._woken

    @property
    def stopped(self) -> bool:
        """Whether a pause or the breaker keeps the deliveries here."""
        return self._throttle.stopped

    @property
    def ended(self) -> bool:
        """Whether a worker that gets no delivery should stop."""
        return self.closed

    def admits(self) -> bool:
        """Return whether the job's limits let a call start now. Only a probe needs this, since `take` does it."""
        return True

    def fill_by(self, now: float) -> float:  # noqa: ARG002 -- for overrides
        """Return the time by which the next batch must start even if it is not full."""
        return math.inf

    def count_start(self) -> None:
        """Count a delivery against the rate limit. Only a probe needs this, since `take` does it."""

    def put_first(self, batch: Sequence[Received[Any]]) -> None:
        """Insert deliveries ahead of the others."""
        self._ready.extendleft(reversed(batch))
        self.wake()

    def remove_first(self) -> None:
        """Remove the next delivery, even if a pause, the breaker or the rate limit would not let it start."""
        self._ready.popleft()

    def put(self, batch: Iterable[Received[Any]]) -> None:
        """Append deliveries without blocking. Raises `HandlerFailed`."""
        if self._keys is not None:
            batch = self._keys.admit(batch)
        if (not_before := self._throttle.not_before) is None:
            self._ready.extend(batch)
        else:
            self._resting |= {received: not_before(received) for received in batch}
            self._end_rests()
        self.wake()

    def _end_rests(self) -> None:
        """Queue the resting deliveries whose time has come, and set the timer for the others."""
        now = trio.current_time()
        self._ready.extend(received for received, time in self._resting.items() if time <= now)
        self._resting = {received: time for received, time in self._resting.items() if time > now}
        self._rest_timer.deadline = min(self._resting.values(), default=math.inf)

    def free_keys(self, batch: Sequence[Received[Any]]) -> None:
        """Free the `serial_by` keys of finished deliveries, and queue the next delivery of each key."""
        if self._keys is not None and (ready := self._keys.free(batch)):
            self._ready.extend(ready)
            self.wake()

    def take_from_keys(self, batch: Iterable[Received[Any]]) -> list[Received[Any]]:
        """Remove and return those of these deliveries that are waiting for their `serial_by` keys."""
        return [] if self._keys is None else [*filter(self._keys.stop_waiting, batch)]

    def take(self) -> Received[Any] | None:
        """Return the next delivery, or None if there is none or it may not start yet."""
        ready = self._ready
        if not ready or self._throttle.stopped:
            return None
        received = ready.popleft()
        if self._woken < len(ready) and self._woken < self._max_waking and self._lot:
            self.wake()
        return received

    def take_from_claim(self, claim: object) -> Received[Any] | None:
        """Take the next delivery to fill up a batch, or return None unless it belongs to the batch's `claim`."""
        if self._ready and self._ready[0].claim is claim:
            return self._take_now()
        return None

    def _take_now(self) -> Received[Any] | None:
        """Take the next delivery without waiting for the rate limit."""
        return Backlog.take(self)

    async def receive(self) -> Received[Any] | None:
        """Wait for the next delivery; return None once closed and empty. Cancellation: no delivery is taken."""
        while (received := self.take()) is None:
            if self.closed and self.ended:
                return None
            await self._lot.park()
            self._woken -= 1
        return received

    async def park(self) -> None:
        """Wait as an idle worker until a delivery may be ready, without taking it. Cancellation: no effect."""
        await self._lot.park()
        self._woken -= 1

    async def changed(self) -> None:
        """Wait for the next call of `wake` or `close`, without counting as a worker. Cancellation: no effect."""
        if self._changed is None:
            self._changed = trio.Event()
        await self._changed.wait()

    def take_all(self) -> list[Received[Any]]:
        """Remove and return all waiting deliveries."""
        rest = [*self._resting, *self._ready]
        self._resting.clear()
        self._ready.clear()
        return rest if self._keys is None else self._keys.withdraw(rest)

    def close(self) -> None:
        """Signal that no more deliveries will arrive."""
        self.closed = True
        self._woken += len(self._lot.unpark_all())
        self.wake()

    async def run(self) -> None:
        """Wake the workers whenever a pause or the breaker changes, or a rest ends. Cancellation: no effect."""
        while True:
            changed = self._throttle.changed
            self._rest_timer = trio.CancelScope()
            self._end_rests()
            self.wake()
            with self._rest_timer:
                await changed.wait()

    def wake(self) -> None:
        """Wake workers for the waiting deliveries."""
        batches = math.ceil(len(self._ready) / self._batch_size)
        more = min(batches, self._max_waking) - self._woken
        if more > 0:
            self._woken += len(self._lot.unpark(count=more))
        if self._changed is not None:
            self._changed.set()
            self._changed = None


class RateLimitedBacklog(Backlog):
    """A backlog that spaces deliveries evenly. A batch is not split: it delays the next one by its size.

    Calls `starved` when a worker is idle and the rate allows a delivery, but there is none. Only the deliveries that
    are `still_open` count, since a worker discards those that the broker has taken back.
    """

    def __init__(
        self,
        throttle: Throttle,
        starved: Callable[[], None],
        still_open: Container[Received[Any]],
        keys: SerialKeys | None = None,
    ) -> None:
        super().__init__(spreads=False, throttle=throttle, keys=keys)
        self._starved = starved
        self._still_open = still_open
        self._taken = trio.Event()

    def put(self, batch: Iterable[Received[Any]]) -> None:
        """Append deliveries without blocking. Raises `HandlerFailed`."""
        super().put(batch)
        # If every delivery waits for its key, a worker must wake to find that it is still starved.
        if self.waiting_for_keys and not self._ready:
            self._woken += len(self._lot.unpark())

    def take(self) -> Received[Any] | None:
        """Return the next delivery, or None if there is none or the rate, a pause or the breaker holds it back."""
        if trio.current_time() < self._throttle.next_start:
            return None
        if not self._ready:
            self._starved()
        return self._take_now()

    def _take_now(self) -> Received[Any] | None:
        received = super()._take_now()
        if received is not None and received in self._still_open:
            self.count_start()
        return received

    def count_start(self) -> None:
        """Count a delivery against the rate limit, which delays the next start."""
        self._throttle.count_delivery()
        self._taken.set()

    async def run(self) -> None:
        """Wake workers when a pause or the breaker changes, or the rate allows a delivery. Cancellation: no effect."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(super().run)
            await self._follow_rate()

    async def _follow_rate(self) -> None:
        while True:
            self._taken = trio.Event()
            await trio.sleep_until(self._throttle.next_start)
            self._woken += len(self._lot.unpark())
            await self._taken.wait()
