"""Decides when a supervisor restarts a session and when it gives up. Time and jitter are arguments.

There are two limits. *Flapping*: more than `intensity` sessions made progress and then failed within `period`.
*Outage*: no session made progress for `outage_timeout`, whether it failed to attach or attached to a server that does
not respond.
"""

from __future__ import annotations

import math
from collections import deque
from typing import TypeAlias

import attrs

from settlement.outcomes import Duration, seconds

__all__ = ["EAGER_BACKOFF", "MAX_BACKOFF", "Decision", "GiveUp", "Restart", "RestartLimits", "RestartPolicy", "backoff"]

MAX_BACKOFF = 30.0
"""The longest wait between retries, in seconds."""
EAGER_BACKOFF = 1.0
"""The longest wait between retries for a source with leases, which may be running out meanwhile."""
SHORTEST_ATTEMPT = 30.0
"""The seconds that an attempt to connect gets, however short the outage timeout is."""
_MAX_DOUBLINGS = 30
"""The limit on the exponent of a backoff, which keeps a long run of failures from overflowing a float."""
_PAST_THE_LIMIT = 0.001
"""The seconds by which an attempt to connect outlasts the outage timeout, so that its failure exceeds that limit."""
_DEFAULT_MAX_RESTARTS = 5
_DEFAULT_OUTAGE_TIMEOUT = 600.0


@attrs.frozen
class Restart:
    """Start another session.

    Attributes:
        delay: Seconds to wait first.
    """

    delay: float


@attrs.frozen
class GiveUp:
    """Stop restarting, or at least tell whoever decides that.

    Attributes:
        why: The limit that was exceeded.
        delay: Seconds to wait first, if another session is started nevertheless.
    """

    why: str
    delay: float = attrs.field(default=MAX_BACKOFF, eq=False)


Decision: TypeAlias = Restart | GiveUp


def backoff(failures: int, jitter: float, *, first: float = 0.1, maximum: float = MAX_BACKOFF) -> float:
    """Return the seconds to wait after consecutive `failures` (1 or more), doubling from `first` to `maximum`.

    `jitter`, in [0, 1), picks a point in the upper half of that time, so that clients do not all retry at once.
    """
    doublings = min(failures - 1, _MAX_DOUBLINGS)
    longest = min(maximum, first * 2.0**doublings)
    return longest * (0.5 + jitter / 2)


@attrs.frozen
class RestartLimits:
    """The limits that the user chose. Each is infinite if there is none.

    Attributes:
        max_restarts: The number of failures tolerated within a minute.
        outage_timeout: The longest time without progress, in seconds.
    """

    max_restarts: float
    outage_timeout: float

    @property
    def are_default(self) -> bool:
        """Whether both limits have their default values, as in a program that has chosen none."""
        return self.max_restarts == _DEFAULT_MAX_RESTARTS and self.outage_timeout == _DEFAULT_OUTAGE_TIMEOUT

    @classmethod
    def of(cls, max_restarts: int | None, outage_timeout: Duration | None) -> RestartLimits:
        """Make the limits from a runtime's options, in which None means no limit. Raises `ValueError`."""
        given: object = max_restarts
        if given is not None and (type(given) is not int or given < 0):
            raise ValueError(f"max_restarts must be a whole number, 0 or more, or None for no limit, not {given!r}")
        restarts = math.inf if max_restarts is None else max_restarts
        timeout = math.inf if outage_timeout is None else seconds("outage_timeout", outage_timeout)
        return cls(restarts, timeout)


@attrs.define
class RestartPolicy:
    """The failure history of one link or connection. Times are seconds on a monotonic clock.

    Attributes:
        started: The time of the first attempt.
        intensity: The number of failures tolerated within `period`.
        period: The window for `intensity`.
        outage_timeout: The longest time without progress.
    """

    started: float
    intensity: float = _DEFAULT_MAX_RESTARTS
    period: float = 60.0
    outage_timeout: float = _DEFAULT_OUTAGE_TIMEOUT
    _failure_times: deque[float] = attrs.field(factory=deque[float], init=False)
    _failures: int = attrs.field(default=0, init=False)
    _last_healthy: float = attrs.field(init=False)
    _attached: bool = attrs.field(default=False, init=False)
    _progressed: bool = attrs.field(default=False, init=False)
    _stalled: bool = attrs.field(default=False, init=False)

    def __attrs_post_init__(self) -> None:
        self._last_healthy = self.started

    @property
    def stalled(self) -> bool:
        """Whether the previous session attached and failed without progress, so that attaching shows no recovery."""
        return self._stalled

    def attempt_deadline(self, now: float) -> float:
        """Return the deadline of an attempt to connect that begins now, so that a hang cannot hide an outage."""
        return max(self._last_healthy + self.outage_timeout + _PAST_THE_LIMIT, now + SHORTEST_ATTEMPT)

    def attached(self) -> None:
        """Note that the current session has attached."""
        self._attached = True

    def progressed(self) -> None:
        """Note that the current session has received a delivery, or has been idle without failing."""
        self._progressed = True
        self._stalled = False

    def connection_lost(self, now: float) -> None:
        """Note that the current session ended with its connection, which does not count against the link."""
        if self._attached:
            self._last_healthy = now
        self._attached = self._progressed = self._stalled = False

    def exclude_time(self, waited: float) -> None:
        """Leave time spent waiting for a connection out of the outage."""
        self._last_healthy += waited

    def failed(self, now: float, *, jitter: float, excused: bool = False) -> Decision:
        """Note that the current session failed, and decide what follows. If `excused`, that is a restart."""
        attached = self._attached
        progressed = self._progressed
        self._attached = self._progressed = False
        self._stalled = attached and not progressed

        if excused:
            self._last_healthy = now
            self._failures = 1 if progressed else self._failures + 1
            return Restart(backoff(self._failures, jitter))
        if progressed:
            self._last_healthy = now
            self._failures = 0
            self._failure_times.append(now)
            while self._failure_times[0] < now - self.period:
                self._failure_times.popleft()
            delay = backoff(len(self._failure_times), jitter)
            if len(self._failure_times) > self.intensity:
                return GiveUp(f"{len(self._failure_times)} failures within {self.period:g} s (flapping)", delay)
            return Restart(delay)
        self._failures += 1
        delay = backoff(self._failures, jitter)
        if now - self._last_healthy > self.outage_timeout:
            what = "attached but unable to receive" if attached else "unavailable"
            return GiveUp(f"{what} for {now - self._last_healthy:.0f} s (outage)", delay)
        return Restart(delay)
