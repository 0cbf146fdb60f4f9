"""Whether a job's limits let it start a call. This outlives link sessions, and the job's backlog enforces it.

A call needs a slot and a turn of each limit at the same moment. While a job waits for one limit, it asks the others for
at most one call. If that wait outlasts its *patience*, it gives that back too, and asks only the limit that it is
waiting for. So no two jobs wait for each other for long. Patience doubles each time that it runs out, until a call
starts. A job therefore also gets through limits that are never free at the same moment.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Final, Protocol

import trio

from actors.admission.share import Demand, MissedTurns, Share
from actors.reporting.recorder import LedgerRecorder
from actors.subscription import AnySubscription, BatchSubscription, limiting_of
from actors.supervision.drain import Drain
from links.abc import Received, log, log_fields
from settlement.limits import Limit
from settlement.shares import Wish

PATIENCE: Final = 0.5
"""The seconds for which a job at first keeps one limit's slot while it waits for another."""
_LONG_SLOW_DOWN: Final = 600.0
"""The seconds from which a slow-down is logged. Shorter ones are routine, but this one may be a mistake."""


class Keeper(Protocol):
    """The actor that renews the shares of one limit. See `actors.admission.share_keeper`."""

    def hurry(self) -> None:
        """Renew as soon as possible."""

    def slow_down(self, seconds: float) -> None:
        """Let no call start under the limit, in any process, for this time."""


class Waiting(Protocol):
    """The backlog of a job's current link session."""

    def demand(self, now: float) -> Demand:
        """Return what the job would start if its shares allowed that."""
        ...

    def wake(self) -> None:
        """Note that the shares may allow more."""

    def wake_unless_call_begins(self) -> None:
        """Note that a slot is free, which the current task may be about to occupy."""

    def call_began(self) -> None:
        """Note that a call has occupied a slot."""


class Admission:
    """The limits of one subscription, which may have none.

    Attributes:
        shares: Its shares of the limits without keys, in the order of their names.
        keepers: The keeper of each of those limits, by name. The runtime fills this in before it starts.
        has_deadlines: Whether its deliveries have a `Received.start_by` to obey.
        missed_turns: How often it is too late for its turns. Its backlog runs this object's task.
        backlog: The backlog of its link session, if it has one.
        expects_work: Whether it has returned messages that it could not start, and presumes that they are still in the
            queue. It then asks for shares first, and receives only what they let it start.
        waiting_for: The name of the limit without keys that holds a message back, or None. Any thread may read this.
    """

    def __init__(self, subscription: AnySubscription, recorder: LedgerRecorder, drain: Drain) -> None:
        limiting = limiting_of(subscription)
        size = subscription.size if isinstance(subscription, BatchSubscription) else 1
        self.recorder = recorder
        self.missed_turns = MissedTurns(recorder)
        self.shares = [Share(limit, subscription.concurrency, size, self.missed_turns) for limit in limiting.shared]
        self.keepers: dict[str, Keeper] = {}
        self.has_deadlines = limiting.waits and any(limit.per_key for limit in limiting.limits)
        self.backlog: Waiting | None = None
        self.expects_work = False
        self.waiting_for: str | None = None
        self._subscription = subscription
        self._declared: Mapping[str, Limit] = {limit.name: limit for limit in limiting.limits}
        self._with_rate = [share for share in self.shares if share.limit.rate is not None]
        self._slows_down = limiting.waits
        self._drain = drain
        self._size = size
        self._awaited: Share | None = None
        """The only share that the job asks for, because its patience has run out."""
        self._blocked_since = math.inf
        self._patience = PATIENCE
        self._reported: set[str] = set()

    @property
    def applies(self) -> bool:
        """Whether anything here can keep a delivery from starting."""
        return bool(self.shares) or self.has_deadlines

    # --- for the backlog and the workers

    def room(self, now: float, ahead: float = 0.0) -> float:
        """Return how many messages may start now, or with turns that come within `ahead` seconds.

        Call this only if a worker is free and a message is expected for it. If only a turn is lacking, and the next one
        passes before this is called again, that counts as a miss.
        """
        room = math.inf
        for share in self.shares:
            room = min(room, share.room(now, ahead))
            if not room:
                self.waiting_for = share.limit.name
                break
        for share in self._with_rate:
            share.awaits_turn = not room and all(each.has_slot(now) for each in self.shares)
        return room

    def note_late_for_key(self) -> None:
        """Note that deliveries have missed their `Received.start_by`, although no other limit held them back."""
        self.missed_turns.count_miss(next(name for name, limit in self._declared.items() if limit.per_key))

    def count_message(self) -> None:
        """Count a message that is about to start against the rates."""
        self.missed_turns.count_start()
        for share in self.shares:
            share.use_turn()

    def call_began(self) -> None:
        """Occupy a slot of each limit. There must be no checkpoint between `room` and this."""
        self.waiting_for = None
        self._awaited = None
        self._blocked_since = math.inf
        self._patience = PATIENCE
        now = trio.current_time()
        for share in self.shares:
            share.call_began(now)
        if self.backlog is not None:
            self.backlog.call_began()

    def call_ended(self) -> None:
        """Free the slots of a call."""
        now = trio.current_time()
        for share in self.shares:
            share.call_ended(now)
        if self.backlog is not None:
            self.backlog.wake_unless_call_begins()
        if self.waiting_for is None:  # Otherwise a worker is about to try the waiting message, and asks if it must.
            self.ask(now)

    def ask(self, now: float) -> None:
        """Have each share renewed at once if that is worth it."""
        demand = self._demand(now)
        if not demand.has_work:
            self.waiting_for = None
        for share in self.shares:
            if not demand.calls:
                share.awaits_turn = False
            if self._is_urgent(share, demand, now):
                self.keepers[share.limit.name].hurry()

    def slow_down(self, received: Received[Any], limit: Limit, seconds: float) -> None:
        """Carry out the `slow_down=` of a delivery's outcome, or report that the handler has no such limit."""
        declared = self._declared.get(limit.name)
        if declared is None:
            self._report_unknown(limit, received)
        elif self._slows_down:
            if declared.per_key:
                received.slow_down = seconds
            else:
                self.keepers[limit.name].slow_down(seconds)
            if seconds >= _LONG_SLOW_DOWN:
                self._report_long(declared, received, seconds)

    def _report_long(self, limit: Limit, received: Received[Any], seconds: float) -> None:
        name = self._subscription.name
        remedy = "set the column version of its row in the table of limits to 0"
        if limit.per_key:
            remedy = "delete the key's row from the table of the limits' keys"
        log.warning(
            "%s: the outcome of delivery %s slows down limit %r for %.0f s, so no worker starts a message %s until "
            "then, even after a restart. To end that sooner, %s",
            name,
            received.delivery.id,
            limit.name,
            seconds,
            "with its key" if limit.per_key else "under that limit",
            remedy,
            extra=log_fields(name, received.delivery),
        )

    def _report_unknown(self, limit: Limit, received: Received[Any]) -> None:
        if limit.name in self._reported:
            return
        self._reported.add(limit.name)
        name = self._subscription.name
        log.error(
            "%s: the outcome of delivery %s has slow_down= for limit %r, which the handler is not limited by. Such "
            "messages are retried as usual, but nothing is slowed down; declare the handler with "
            "app.handle(job, limited_by=…). This is logged only once",
            name,
            received.delivery.id,
            limit.name,
            extra=log_fields(name, received.delivery),
        )

    # --- for the keepers

    def is_urgent(self, share: Share, now: float) -> bool:
        """Return whether a share should be renewed at once."""
        return self._is_urgent(share, self._demand(now), now)

    def _is_urgent(self, share: Share, demand: Demand, now: float) -> bool:
        return share.is_urgent(self._part_for(share, demand), now, is_ending=self._drain.requested.is_set())

    def wish(self, share: Share, now: float) -> Wish:
        """Return what to ask of one limit."""
        demand = self._part_for(share, self._demand(now))
        return share.wish(demand, now, is_ending=self._drain.requested.is_set() or self.backlog is None)

    def renewed(self, now: float) -> None:
        """Act on a share's new answer."""
        if len(self.shares) > 1:
            self._review_patience(now)
        if self.backlog is not None:
            self.backlog.wake()
        self.ask(now)

    def _demand(self, now: float) -> Demand:
        if self.backlog is None or self._drain.requested.is_set():
            return Demand()
        return self.backlog.demand(now)

    def _part_for(self, share: Share, demand: Demand) -> Demand:
        """Return as much of the job's demand as its other limits are likely to allow."""
        if len(self.shares) == 1 or share is self._awaited:
            return demand
        if self._awaited is not None:
            return Demand()
        calls = int(min(demand.calls, *(other.spare_calls for other in self.shares if other is not share)))
        return Demand(calls, min(demand.messages, calls * self._size), demand.has_work)

    def _review_patience(self, now: float) -> None:
        missing = [share for share in self.shares if not share.is_ready(now)]
        if not (missing and self._demand(now).calls) or self._awaited not in (None, *missing):
            self._awaited = None
            self._blocked_since = math.inf
            return
        if self._awaited is not None:
            return
        self._blocked_since = min(self._blocked_since, now)
        # Of two jobs that wait for each other, the one that lacks the earlier limit gives way first.
        if now - self._blocked_since > self._patience * (1 + 2 * self.shares.index(missing[0])):
            self._awaited = missing[0]
            self._patience *= 2
