"""The decisions of a `Breaker`: when handlers may start, which delivery is the probe, and which failures count.

A failure alone does not show whether the service or the message is at fault. A success that follows it does, and makes
the message *known*:

* If the breaker has not opened since the failure, the service was working. The message is *bad*, and its failures
  count. So it is if only known messages have failed, and the first new one then succeeds.
* Otherwise it is *doubtful*: it may only have met an outage. Its next failure is free, and does not bring the breaker
  closer to opening, so that a new message gets its turn and decides. If none comes, a second is free too. Later ones
  count if it is the only doubtful message that fails. Several open the breaker instead, as a relapse should.

No failure of a known message counts while an unknown one is failing too, which suggests a new outage.

A run of bad messages looks like an outage until a probe gets past it. So each wait is followed by a *round* of probes,
one at a time, which grows with the wait. It goes on only while the probes are messages that have not failed before.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Hashable, Iterable, Sequence
from enum import Enum, StrEnum, auto
from itertools import islice
from typing import Any, Final, NamedTuple

from settlement.breaker import Breaker
from settlement.ledger import FinalStatus

__all__ = ["Charge", "Circuit", "Phase"]

MAX_REMEMBERED: Final = 10_000
"""The number of failed messages that a breaker remembers. One that it has forgotten is treated as new."""
MAX_ROUND: Final = 16
"""The most probes that follow one wait."""
MAX_SEARCH: Final = 1.0
"""The most seconds for which a probe waits for a message that has not failed yet."""
_GIVEN_UP: Final = (FinalStatus.DEAD_LETTERED, FinalStatus.DROPPED, FinalStatus.REFUSED)


class Phase(StrEnum):
    """What a breaker allows.

    Attributes:
        CLOSED: Handlers start as usual.
        OPEN: No handler starts.
        PROBING: One handler may run, with one delivery.
        RECOVERING: Handlers start, but fewer than usual.
    """

    CLOSED = "closed"
    OPEN = "open"
    PROBING = "probing"
    RECOVERING = "recovering"


class Charge(Enum):
    """Whether the retry that follows a failure uses an attempt.

    Attributes:
        ALWAYS: It does, as without a breaker.
        UNLESS_LAST: It does, unless that would be the end of the message.
        NEVER: It does not.
    """

    ALWAYS = auto()
    UNLESS_LAST = auto()
    NEVER = auto()

    def spares(self, retry: FinalStatus) -> bool:
        """Return whether to postpone a message instead of retrying it, given the status of that retry."""
        return self is Charge.NEVER or (self is Charge.UNLESS_LAST and retry in _GIVEN_UP)


class _Failing(NamedTuple):
    """How often a message has failed since the last success, and when it first failed at all."""

    times: int
    since: float


class _Known(NamedTuple):
    """When a message first failed, and the count of openings during which it is bad, if any."""

    since: float
    bad_during: int | None


class Circuit:
    """The state of one breaker. Messages are given as hashable keys, and times as seconds on any one clock."""

    def __init__(self, breaker: Breaker) -> None:
        self.breaker = breaker
        self.phase = Phase.CLOSED
        self.due = math.inf
        """When to call `advance`."""
        self.capacity = 0
        """The total concurrency of the subscriptions, at which the recovery is complete."""
        self.search = min(MAX_SEARCH, breaker.wait / 5)
        """The seconds for which a probe waits for a message that has not failed yet."""
        self.has_opened = False
        """Whether it has opened since the last success. One failure then opens it again."""
        self._tried = False
        self._wait = 0.0
        self._round = 0
        """How many more probes may fail before the next wait."""
        self._openings = 0
        self._running = 0
        """The calls that began since the breaker last opened, and have not ended."""
        self._allowed = 0
        self._streak = 0
        self._failing: dict[Hashable, _Failing] = {}
        """The messages that have failed since the last success, least recent first."""
        self._known: dict[Hashable, _Known] = {}
        self._unknown_fail = False
        """Whether `_failing` has a message that is not known."""
        self._doubtful_fail = 0
        """How many doubtful messages it has."""
        self._alone: tuple[Sequence[Hashable], float] = (), math.inf
        """The messages of the latest failed call, and since when no others have been tried."""
        self._passed_over = Counter[Hashable]()
        self._search_ends = math.inf

    @property
    def admits(self) -> bool:
        """Whether an ordinary call may begin."""
        return self.phase is Phase.CLOSED or (self.phase is Phase.RECOVERING and self._running < self._allowed)

    @property
    def wants_probe(self) -> bool:
        """Whether a probe may begin."""
        return self.phase is Phase.PROBING and not self._running

    def advance(self, now: float) -> None:
        """End a wait, cut a slow round short, stop probing if there is nothing to try, or go on with a recovery."""
        if now < self.due:
            return
        if self.phase is Phase.OPEN:  # on average, the service gets at most one call per `wait`
            self._probe(min(int(self._wait / self.breaker.wait), MAX_ROUND), now)
        elif self.phase is Phase.PROBING and (self._tried or self._running):
            self._probe(1, now)
        else:
            self._recover(now)

    # --- calls

    def begin(self) -> int:
        """Note that a call begins, and return the ticket with which to report its end."""
        self._running += 1
        self._tried = True
        return self._openings

    def end(self, ticket: int) -> bool:
        """Note that a call has ended. Return False if it began before the breaker opened, and so shows nothing."""
        current = ticket == self._openings
        self._running -= current
        return current

    def succeeded(self, ticket: int, acked: Iterable[Hashable], now: float) -> None:
        """End a call that acknowledged these messages. They are read only if any message has failed."""
        if self.end(ticket):
            acked = [*acked] if self.has_opened else acked
            outage = self.has_opened and (self._unknown_fail or not any(map(self._is_new, acked)))
            bad_during = None if outage else self._openings
            self.has_opened = False
            for key, failing in self._failing.items():
                self._known.pop(key, None)
                self._known[key] = _Known(failing.since, bad_during)
            _trim(self._known)
            self._failing, self._streak, self._alone = {}, 0, ((), math.inf)
            self._unknown_fail = False
            self._doubtful_fail = 0
            if self.phase is not Phase.CLOSED:
                self._recover(now)
        for key in acked if self._known else ():
            self._known.pop(key, None)

    def failed(self, ticket: int, keys: Sequence[Hashable], now: float) -> list[Charge]:
        """End a call that raised a matching exception, and return the charge for each of its messages."""
        if not self.end(ticket):
            return [Charge.NEVER] * len(keys)
        if keys != self._alone[0]:
            self._alone = keys, now
        self._unknown_fail |= any(key not in self._known for key in keys)
        all_new = all(map(self._is_new, keys))
        judged = [self._judge(key, now) for key in keys]
        _trim(self._failing)
        self._streak += any(alarming for _, alarming in judged)
        self._passed_over.clear()
        down = self._streak >= self.breaker.after or self.has_opened
        if self.phase is Phase.PROBING and all_new and self._round > 1:
            self._round -= 1
        elif down:
            self._open(now)
        return [
            Charge.ALWAYS if self._is_overdue(key, now) else Charge.NEVER if down else charge
            for key, (charge, _) in zip(keys, judged, strict=True)
        ]

    def _is_new(self, key: Hashable) -> bool:
        return key not in self._failing and key not in self._known

    def _judge(self, key: Hashable, now: float) -> tuple[Charge, bool]:
        """Note a failure. Return its charge, and whether it counts towards opening the breaker."""
        known = self._known.get(key)
        times, since = self._failing.pop(key, _Failing(0, now if known is None else known.since))
        self._failing[key] = _Failing(times + 1, since)
        if known is None:
            return Charge.NEVER if times else Charge.UNLESS_LAST, True
        is_bad = known.bad_during == self._openings
        self._doubtful_fail += not (is_bad or times)
        if not self._unknown_fail and (is_bad or (times > 1 and self._doubtful_fail == 1)):
            return Charge.ALWAYS, False
        return Charge.NEVER, times > 0

    def _is_overdue(self, key: Hashable, now: float) -> bool:
        """Return whether a message has been failing for too long, while others have succeeded or none was there."""
        alone, since = self._alone
        if (known := self._known.get(key)) is not None and not self._unknown_fail:
            since = known.since
        elif len(alone) > 1:
            return False
        return now - since >= self.breaker.patience

    def _open(self, now: float) -> None:
        """Known messages alone do not lengthen the wait, or they would delay every new one by `max_wait`."""
        longer = 2 * self._wait if self._unknown_fail else 0.0
        self._wait = min(longer or self.breaker.wait, self.breaker.max_wait)
        self.phase, self.due, self.has_opened = Phase.OPEN, now + self._wait, True
        self._openings += 1
        self._running = 0
        self._allowed = 1

    def _probe(self, calls: int, now: float) -> None:
        self.phase, self.due = Phase.PROBING, now + self.breaker.max_wait
        self._round = calls
        self._tried = False

    def _recover(self, now: float) -> None:
        self._allowed *= 2
        if self._allowed < self.capacity:
            self.phase, self.due = Phase.RECOVERING, now + self.breaker.wait
        else:
            self.phase, self.due, self._wait = Phase.CLOSED, math.inf, 0.0

    # --- choosing the probe

    def offer_at(self, key: Hashable) -> float:
        """Return when `choose` may be called. A message that is back already waits for others to arrive."""
        return self._search_ends if key in self._passed_over else -math.inf

    def choose(self, key: Hashable, now: float) -> bool:
        """Return whether to probe with a message. Otherwise the caller postpones it for `search` seconds.

        A bad message at the head of the queue must not be the only one that is ever tried. So a message that has not
        failed is taken at once. The others are passed over once, and then the one that failed longest ago is taken.
        If that one does not return, because another consumer has it, any is taken the third time.
        """
        if self._is_new(key):
            return True
        if not self._passed_over:
            self._search_ends = now + self.search
        times = self._passed_over[key]
        if times > 1 or (times and key == next((each for each in self._failing if each in self._passed_over), key)):
            return True
        self._passed_over[key] += 1
        return False


def _trim(remembered: dict[Hashable, Any]) -> None:
    for key in [*islice(remembered, max(len(remembered) - MAX_REMEMBERED, 0))]:
        del remembered[key]
