"""The backlog of a job that has a `Limit`. It also decides how many messages the link receives.

A message that waits here is of no use to another process, and a broker may time it out. So the link receives little
more than the job has lately started, and nothing while its next call is held back.

Under a limit for each key, a delivery must start by its `Received.start_by`, or else is released. The link then
receives only for workers that are idle. After one delivery has missed its time, the order is reversed: the job first
gets its shares, and then receives what they let it start. So a long wait costs one release. This ends when the queue
has nothing for it.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence, Sized
from typing import Any, Final

import trio

from actors.admission.share import Demand
from actors.delivery.backlog import Backlog
from actors.delivery.in_flight import InFlight
from actors.delivery.serial import SerialKeys
from actors.delivery.services import Services
from links.abc import Received
from settlement.shares import TICK

EARLY: Final = 0.04
"""How many seconds before its turn a message is claimed. It is less than any link allows for `Received.start_by`."""
EMPTY_AFTER: Final = 0.08
"""The seconds after which a link that has received nothing is taken to have an empty queue."""
RECENT: Final = 0.25
"""The link may receive as many messages ahead as the job has started in this many seconds."""
GATHER: Final = 0.15
"""The most seconds for which a settlement waits for others, while messages are waiting for the limit."""
GATHER_FOR_KEYS: Final = 0.002
"""The same under a limit for each key, where the settlement is what frees the slot."""


class LimitedBacklog(Backlog):
    """A backlog that obeys the job's limits and its `rate`. A call has up to `size` deliveries."""

    def __init__(self, services: Services, in_flight: InFlight, size: int, keys: SerialKeys | None) -> None:
        super().__init__(spreads=False, throttle=services.throttle, batch_size=size, keys=keys)
        self._max_waking = 1  # A second worker would usually find the limit full.
        self._admission = services.admission
        self._breaker = services.breaker
        self._drain = services.drain
        self._rate = services.subscription.rate
        rates = [self._rate, *(share.limit.rate for share in services.admission.shares)]
        self._depends_on_time = any(rates) or services.admission.has_deadlines
        self._needs_only_slots = size == 1 and not self._depends_on_time
        self._still_open = in_flight.open
        self._capacity = in_flight.capacity
        self._now = in_flight.capacity.now
        self._left_in_call = 0.0
        """How many more messages the rates allow in the call that is being put together."""
        self._is_batch_due = False
        """Whether a worker has asked for a batch, although there may be too few deliveries to fill it."""
        self._starts: deque[float] = deque(maxlen=in_flight.capacity.limit)
        """When the latest messages started."""
        self._held_since = math.inf
        self._receiving_since = math.inf
        self._missed: list[Received[Any]] = []
        """The deliveries that are past their `start_by`, until they are released."""
        self._has_missed = trio.Event()
        self._timer = trio.CancelScope()

    def __len__(self) -> int:
        return super().__len__() + len(self._missed)

    # --- starting

    @property
    def first(self) -> Received[Any] | None:
        """The delivery that is next, if any."""
        self._set_missed_aside(self._now())
        return super().first

    @property
    def ended(self) -> bool:
        """Whether no more deliveries will be handed out. One that only waits for a limit still is."""
        return self.closed and (not self._ready or self.stopped or self._drain.requested.is_set())

    @property
    def held_for(self) -> float:
        """The seconds for which the limits have let none of the waiting deliveries start."""
        return max(self._now() - self._held_since, 0.0) if self._ready else 0.0

    def put(self, batch: Iterable[Received[Any]]) -> None:
        """Append deliveries without blocking. Raises `HandlerFailed`."""
        self._receiving_since = math.inf
        if not self._admission.has_deadlines:
            self._admission.expects_work = False
        super().put(batch)
        self._set_timer(self._now())

    def take(self) -> Received[Any] | None:
        """Return the next delivery, or None if there is none or it may not start yet."""
        if self.first is None or self.stopped:
            self._capacity.wake()  # There may be room for a delivery, because a worker becomes idle.
            self._is_batch_due = False
            self._held_since = math.inf
            self._admission.ask(self._now())  # A job that has run out of work may give its slots back.
            return None
        self._is_batch_due = True
        if not self.admits():
            self._capacity.wake()
            return None
        self._is_batch_due = False
        return self._take_now()

    def admits(self) -> bool:
        """Return whether the limits and the rate let a call start now. If not, `wake` is called when they may."""
        now = self._now()
        self._left_in_call = 0 if now < self._throttle.next_start else self._admission.room(now)
        if self._left_in_call:
            self._held_since = math.inf
            return True
        self._held_since = min(self._held_since, now)
        self._set_timer(now)
        self._admission.ask(now)
        return False

    def _take_now(self) -> Received[Any] | None:
        if not self._left_in_call or self.stopped:
            return None
        received = self._ready.popleft()
        if received in self._still_open:
            self.count_start()
        self.wake_unless_call_begins()
        return received

    def count_start(self) -> None:
        """Count a delivery against the rates."""
        self._left_in_call -= 1
        self._starts.append(self._now())
        self._throttle.count_delivery()
        self._admission.count_message()

    async def park(self) -> None:
        """Wait as an idle worker until a delivery may be ready, without taking it. Cancellation: no effect."""
        self._capacity.wake()
        await super().park()

    def wake(self) -> None:
        """Wake workers for the waiting deliveries, and the intake."""
        if self._needs_only_slots:
            self._timer.deadline = math.inf
        if self.ended:
            self._woken += len(self._lot.unpark_all())
        super().wake()
        self._capacity.wake()

    def wake_unless_call_begins(self) -> None:
        """Have `wake` called, unless a call begins before the current task next waits.

        The worker whose call has ended usually begins the next one itself. The limit is then as full as before, and
        other tasks would wake up for nothing.
        """
        if not (self._needs_only_slots and self._ready):
            self.wake()
        elif self._timer.deadline == math.inf:
            self._timer.deadline = self._now()

    def call_began(self) -> None:
        """Replace the `wake` that `wake_unless_call_begins` has put off: wake only tasks that have something to do."""
        if not self._needs_only_slots or not self._ready or self.stopped or self.closed:
            return
        self._timer.deadline = math.inf
        if self._capacity.free_slots:
            self._capacity.wake()
        if self._lot and self.admits():
            super().wake()

    def _free_workers(self) -> int:
        """Return how many calls could start now, as far as the workers, a pause and the breaker are concerned."""
        throttle = self._throttle
        if not throttle.stopped:
            return self.idle_workers
        # While a probe runs, a further message would only take its key's turn from other processes, and be released.
        return int(self._breaker is not None and self._breaker.circuit.wants_probe and not throttle.paused)

    def _calls_by_own_rate(self, now: float, ahead: float) -> float:
        """Return how many calls the subscription's own `rate` allows within `ahead` seconds."""
        if self._rate is None:
            return math.inf
        seconds = now + ahead - max(self._throttle.next_start, now)
        return 0 if seconds < 0 else 1 + math.floor(seconds * self._rate / self._batch_size)

    def demand(self, now: float) -> Demand:
        """Return what the job would start if its shares allowed that. Stop expecting work if the queue is empty."""
        size = self._batch_size
        waiting = len(self._ready)
        if now - self._receiving_since > EMPTY_AFTER:
            self._admission.expects_work = False
        if not waiting and self._admission.expects_work:
            waiting = size
        if waiting < size and not (self._is_batch_due or self.stopped):
            return Demand()
        # The worker that is asking for a delivery is not among the idle ones.
        workers = max(self._free_workers(), self._is_batch_due and not self.stopped)
        by_rate = self._calls_by_own_rate(now, TICK)
        if not waiting or not by_rate or (self.stopped and not workers):
            return Demand()
        calls = int(min(max(waiting // size, 1), workers, by_rate))
        return Demand(calls, min(waiting, calls * size), has_work=True)

    # --- receiving

    async def wait_for_room(self) -> int:
        """Wait until the link should receive, and return for how many deliveries. Cancellation: no effect."""
        self._receiving_since = math.inf
        while True:
            free_slots = await self._capacity.wait_for_slots()
            now = self._now()
            if (room := self._room(now)) > 0:
                self._receiving_since = now
                return int(min(free_slots, max(room, self._capacity.claim_size)))
            self._set_timer(now)
            if self._admission.expects_work:
                self._admission.ask(now)
            await self._capacity.changed()

    def _room(self, now: float) -> float:
        """Return how many more deliveries are worth having."""
        admission = self._admission
        size = self._batch_size
        waiting = len(self._ready)
        if admission.has_deadlines or admission.expects_work:
            by_rates = (1 + math.floor(EARLY * each.limit.rate / size) for each in admission.shares if each.limit.rate)
            room = min(self._free_workers(), self._calls_by_own_rate(now, EARLY), *by_rates) * size
            if admission.expects_work and room > waiting:
                room = min(room, admission.room(now, EARLY))
            return room - waiting

        while self._starts and self._starts[0] < now - RECENT:
            self._starts.popleft()
        wanted = len(self._starts) + size
        # Waiting until half of them have started saves claims.
        return wanted - waiting if waiting < size or waiting <= wanted // 2 else 0

    # --- settling

    async def gather(self, settlements: Sized) -> None:
        """Wait briefly while further settlements are likely to join these. Cancellation: no effect.

        Under a limit, calls end one by one, and a transaction for each would cost more than all the rest of their work.
        """
        longest = GATHER_FOR_KEYS if self._admission.has_deadlines else GATHER
        if not self._may_gather(len(settlements)):
            return
        with trio.move_on_after(longest):
            while self._may_gather(len(settlements)):
                await self._capacity.changed()

    def _may_gather(self, settlements: int) -> bool:
        """Return whether calls are running, and the limit would not be left idle if their settlements were awaited."""
        running = self._capacity.taken - len(self) - settlements
        if running <= 0 or self.closed:
            return False
        return self._admission.has_deadlines or len(self._ready) >= self._batch_size

    # --- deadlines

    def start_by(self) -> float:
        """Return the time by which the next delivery must start."""
        if self._admission.has_deadlines and self._ready and (time := self._ready[0].start_by) is not None:
            return time + self._admission.missed_turns.extra_grace
        return math.inf

    def _set_missed_aside(self, now: float) -> None:
        if self.start_by() >= now:
            return
        while self.start_by() < now:
            self._missed.append(self._ready.popleft())
        self._admission.expects_work = True
        self._has_missed.set()
        if self._held_since == math.inf and not self.stopped:
            self._admission.note_late_for_key()

    def take_from_claim(self, claim: object) -> Received[Any] | None:
        """Take the next delivery to fill up a batch, or return None unless it belongs to the batch's `claim`."""
        self._set_missed_aside(self._now())
        return super().take_from_claim(claim)

    def take_all(self) -> list[Received[Any]]:
        """Remove and return all waiting deliveries."""
        self._ready.extendleft(reversed(self._missed))
        self._missed = []
        rest = super().take_all()
        self.wake()
        return rest

    async def release_missed(self, release: Callable[[Sequence[Received[Any]]], Awaitable[None]]) -> None:
        """Release each delivery that misses its `start_by`. Cancellation: they return when the link closes."""
        while True:
            await self._has_missed.wait()
            self._has_missed = trio.Event()
            missed = self._missed
            self._missed = []
            await release(missed)
            del missed  # or their bodies would stay in memory

    # --- time

    def _set_timer(self, now: float) -> None:
        """Have `wake` called when the passing of time alone next changes anything."""
        if not self._depends_on_time:
            return
        turns = [self._throttle.next_start, *(share.next_turn for share in self._admission.shares)]
        if self._admission.has_deadlines or self._admission.expects_work:
            turns += [turn - EARLY / 2 for turn in turns]
        # A delivery may still start at its `start_by`.
        times = [*turns, self.start_by() + EARLY / 10]
        self._timer.deadline = min(self._timer.deadline, *(time for time in times if time > now), math.inf)

    async def run(self) -> None:
        """Wake the workers whenever something may let a delivery start. Cancellation: no effect."""
        self._admission.backlog = self
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(super().run)
                nursery.start_soon(self._follow_time)
                nursery.start_soon(self._admission.missed_turns.run)
                await self._drain.requested.wait()
                self.wake()
                self._admission.ask(self._now())
        finally:
            self._admission.backlog = None
            self._admission.waiting_for = None

    async def _follow_time(self) -> None:
        while True:
            self._timer = trio.CancelScope()
            now = self._now()
            self._set_missed_aside(now)
            self._set_timer(now)
            self.wake()
            with self._timer:
                await trio.sleep_forever()
