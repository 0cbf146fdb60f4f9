"""The decisions of a `Breaker`: when handlers may start, which delivery is the probe, and which failures count.

A failure alone does not show whether the service or the message is at fault. A success that follows it does:

* If the breaker did not open in between, the service was working, and the message is *bad*.
* If it did, the message is *doubtful*: it may only have met the outage. Its next failure is free, so that a relapse
  opens the breaker again before any of these messages has used up its attempts.

The failures of both kinds count only while no other message is failing, which would suggest a new outage.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Hashable, Iterable, Sequence
from enum import Enum, StrEnum, auto
from itertools import islice
from typing import Any, Final

from settlement.breaker import Breaker
from settlement.ledger import FinalStatus

__all__ = ["Charge", "Circuit", "Phase"]

MAX_REMEMBERED: Final = 10_000
"""The number of failed messages that a breaker remembers. One that it has forgotten is treated as new."""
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
        self._wait = 0.0
        self._openings = 0
        self._running = 0
        """The calls that began since the breaker last opened, and have not ended."""
        self._allowed = 0
        self._streak = 0
        self._failing: dict[Hashable, None] = {}
        """The messages that have failed since the last success, least recent first."""
        self._is_bad: dict[Hashable, bool] = {}
        """The messages that failed before a success: True for bad ones, and False for doubtful ones."""
        self._others_fail = False
        """Whether `_failing` has a message that is neither."""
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
        """End the wait of an open breaker, or take a step of a recovery whose calls are slow or rare."""
        if now < self.due:
            return
        if self.phase is Phase.OPEN:
            self.phase, self.due = Phase.PROBING, math.inf
        else:
            self._recover(now)

    # --- calls

    def begin(self) -> int:
        """Note that a call begins, and return the ticket with which to report its end."""
        self._running += 1
        return self._openings

    def end(self, ticket: int) -> bool:
        """Note that a call has ended. Return False if it began before the breaker opened, and so shows nothing."""
        current = ticket == self._openings
        self._running -= current
        return current

    def succeeded(self, ticket: int, acked: Iterable[Hashable], now: float) -> None:
        """End a call that acknowledged these messages. They are read only if any message has failed."""
        if self.end(ticket):
            was_open = self.phase in (Phase.OPEN, Phase.PROBING)
            for key in self._failing:
                self._is_bad[key] = self._is_bad.pop(key, False) or not was_open
            _trim(self._is_bad)
            self._failing, self._streak, self._others_fail, self._alone = {}, 0, False, ((), math.inf)
            if self.phase is not Phase.CLOSED:
                self._recover(now)
        for key in acked if self._is_bad else ():
            self._is_bad.pop(key, None)

    def failed(self, ticket: int, keys: Sequence[Hashable], now: float) -> list[Charge]:
        """End a call that raised a matching exception, and return the charge for each of its messages."""
        if not self.end(ticket):
            return [Charge.NEVER] * len(keys)
        if keys != self._alone[0]:
            self._alone = keys, now
        self._others_fail |= any(key not in self._is_bad for key in keys)
        charges = [self._charge(key) for key in keys]
        for key in keys:
            self._failing.pop(key, None)
            self._failing[key] = None
        _trim(self._failing)
        self._streak += any(each is not Charge.ALWAYS for each in charges)
        if self._streak >= self.breaker.after or self.phase in (Phase.OPEN, Phase.PROBING):
            self._open(now)
            charges = [Charge.NEVER] * len(keys)
        return [Charge.ALWAYS] if len(keys) == 1 and now - self._alone[1] >= self.breaker.patience else charges

    def _charge(self, key: Hashable) -> Charge:
        if key not in self._is_bad:
            return Charge.NEVER if key in self._failing else Charge.UNLESS_LAST
        responsible = self._is_bad[key] or key in self._failing
        return Charge.ALWAYS if responsible and not self._others_fail else Charge.NEVER

    def _open(self, now: float) -> None:
        self._wait = min(2 * self._wait or self.breaker.wait, self.breaker.max_wait)
        self.phase, self.due = Phase.OPEN, now + self._wait
        self._openings += 1
        self._running, self._allowed = 0, 1
        self._passed_over.clear()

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
        if key not in self._failing and not self._is_bad.get(key):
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
