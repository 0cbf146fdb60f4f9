"""Lets a job's quick handlers work while their earlier jobs are committed and their next ones are claimed.

The session gets extra slots, whose number `settlement.extra_slots` decides. Calls are no more concurrent than without
them, and keep their order. All the jobs that wait in the worker go back to the queue, without using an attempt:

* if one has waited for `PATIENCE`, because another worker may be free, and a more urgent job may have arrived;
* if a job arrives whose last attempt has no recorded failure. A crash uses an attempt of every job that the worker has
  held, so one that keeps killing workers would otherwise use up those of its neighbours;
* if a settlement fails, because the handlers may need the database too;
* if the bodies are larger than expected, or a handler's transaction is about to lock the whole database.

Apart from its timer, this has no task. The intake, the workers and the settler call it synchronously.

Cancellation: no effect. The link releases what it holds when it closes.
"""

import math
from collections.abc import Sequence
from typing import Any, Final

import trio

from actors.delivery.backlog import Backlog
from actors.delivery.in_flight import InFlight
from links.abc import Link, Received
from settlement.delivery import unexplained_attempts
from settlement.extra_slots import MOST_BYTES, PATIENCE, ExtraSlots

_LONGEST_GATHERING: Final = 0.025
"""The most seconds for which a settlement waits for others to join it."""


class ClaimAhead:
    """The extra slots of one link session. It is the `links.abc.SlotOwner` of its link."""

    def __init__(
        self, link: Link[Any], in_flight: InFlight, backlog: Backlog, concurrency: int, max_attempts: int | None
    ) -> None:
        self.is_serial = concurrency == 1
        self.max_attempts = max_attempts
        self._link = link
        self._in_flight = in_flight
        self._capacity = in_flight.capacity
        self._backlog = backlog
        self._concurrency = concurrency
        self._slots = ExtraSlots(concurrency)
        self._calls = 0
        """How many calls have ended since the latest settlement began."""
        self._seconds = 0.0
        """How long those calls took together."""
        self._gathering: trio.CancelScope | None = None
        self._arrivals = 0
        """How many deliveries have joined the backlog in all."""
        self._watched = 0
        """How many of them must have left it by `_next_look`."""
        self._next_look = math.inf
        self._has_waiting = trio.Event()

    # --- for the link

    @property
    def extra(self) -> int:
        """The number of extra slots."""
        return self._slots.count

    @property
    def free(self) -> int:
        """The number of free slots. It is negative while more are taken than there now are."""
        capacity = self._capacity
        return capacity.limit + len(capacity.aside) - capacity.taken

    @property
    def is_in_use(self) -> bool:
        """Whether there are more deliveries than handlers."""
        return self.free < self.extra

    @property
    def has_slots(self) -> bool:
        """Whether there are extra slots, or more deliveries than there now are slots."""
        return self.extra > 0 or self.free < 0

    def give_up(self, *, for_good: bool = False) -> None:
        """Have no extra slots for a while, and return the deliveries that wait if there were such slots."""
        had_slots = self.has_slots  # The link may then hold rows for them, although they look free.
        self._slots.give_up(for_good=for_good)
        self._resize()
        if had_slots:
            waiting = self._backlog.take_all()
            self._link.return_unstarted(self._in_flight.end_unsettled(waiting))
            self._capacity.free(waiting, released=True)

    def _resize(self, *, commits: bool = False) -> None:
        self._capacity.limit = self._concurrency + self._slots.count
        # A handler's transaction claims nothing, and a claim for each free slot would be costly.
        self._capacity.claim_size = max(self._slots.count // 2, 1) if commits else 1

    # --- for the intake

    def arrived(self, batch: Sequence[Received[Any]]) -> bool:
        """Note deliveries that have just joined the backlog. Return whether they are still there."""
        deliveries = [each.delivery for each in batch]
        size = sum([len(each.body) for each in deliveries])
        self._slots.note_bodies(len(batch), size)
        self._arrivals += len(batch)
        may_have_crashed = any([each.attempt > 1 and unexplained_attempts(each) for each in deliveries])  # noqa: C419
        extra_bytes = size * (len(batch) - self._concurrency) / len(batch)
        if may_have_crashed or (extra_bytes > MOST_BYTES and self.extra):
            self.give_up()
            return bool(self._backlog)
        if self._next_look == math.inf:
            self._watch(self._capacity.now())
        return True

    def _watch(self, now: float) -> None:
        """Plan a look at the deliveries that are waiting now, if they may be more than the handlers can start."""
        self._next_look = math.inf
        if self._backlog and self.is_in_use:
            self._watched = self._arrivals
            self._next_look = now + PATIENCE
            self._has_waiting.set()

    def _look(self, now: float) -> None:
        if self._arrivals - len(self._backlog) < self._watched:
            self.give_up()
        self._watch(now)

    async def run(self) -> None:
        """Return the deliveries that wait behind slow calls."""
        while True:
            await self._has_waiting.wait()
            while self._next_look < math.inf:
                await trio.sleep_until(self._next_look)
                if (now := self._capacity.now()) >= self._next_look:
                    self._look(now)
            self._has_waiting = trio.Event()

    # --- for the workers

    def called(self, since: float) -> bool:
        """Note that a call has ended. Return whether its worker is to wait for the settlement before the next one."""
        now = self._capacity.now()
        self._calls += 1
        self._seconds += now - since
        slots = self._slots
        if now >= self._next_look:  # A handler that blocks the event loop also keeps the timer from running.
            self._look(now)
        if len(self._backlog) <= slots.reserve:
            self._stop_gathering()
        # If the calls have become slower, more finished work would otherwise pile up than the slots stand for.
        return self._seconds > slots.work if slots.count else self.is_serial

    # --- for the settler

    async def gather(self, _batch: object) -> None:
        """Let more settlements join a batch, for as long as the handlers would not run out of work meanwhile."""
        slots = self._slots
        has_work = len(self._backlog) > slots.reserve and not self._capacity.is_awaited
        if slots.count and has_work and self._seconds <= slots.work:
            self._capacity.on_awaited = self._stop_gathering
            try:
                with trio.move_on_after(_LONGEST_GATHERING) as self._gathering:
                    await trio.sleep_forever()
            finally:
                self._gathering = self._capacity.on_awaited = None

    def _stop_gathering(self) -> None:
        if self._gathering is not None:
            self._gathering.cancel()

    def settling(self, *, commits: bool) -> None:
        """Choose the number of slots just before a settlement, whose claim then fills them in the same round trip."""
        if self._calls:
            self._slots.note_calls(self._calls, self._seconds)
            self._calls = 0
            self._seconds = 0.0
            self._slots.choose(has_backlog=self._link.has_backlog)
            self._resize(commits=commits)

    def settled(self, seconds: float, count: int, *, has_failed: bool) -> None:
        """Note how long the settlement of `count` deliveries has taken, which still have their slots."""
        if has_failed:
            self.give_up()
            return
        self._slots.note_trip(seconds)
        if self._slots.count and self._capacity.taken <= count and not self._link.has_backlog:
            self._slots.rest()
            self._resize()
