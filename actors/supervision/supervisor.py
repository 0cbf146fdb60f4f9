"""Decides what follows the failure of a link or connection: a restart after a delay, or giving up.

Only transient failures lead to a restart. Any other error is a bug, and propagates.
"""

from __future__ import annotations

import logging
import math
import random
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar, cast

import trio

from actors.errors import LinkGaveUp
from actors.events import Attached, Disconnected, EventDispatcher
from actors.supervision.restart_policy import EAGER_BACKOFF, GiveUp, RestartLimits, RestartPolicy
from links.abc import log, log_fields
from links.errors import ConnectionBroken, LinkBroken, LinkError, LinkRefused
from settlement.groups import leaves, raise_bare

__all__ = ["TRANSIENT", "Supervisor", "unless_broken"]

T = TypeVar("T")

TRANSIENT: Final = (LinkBroken, ConnectionBroken, LinkRefused)
"""The errors that lead to a restart. Before start-up is complete, a refusal ends the runtime instead."""

AFTER_CONNECTION_LOSS: Final = 0.01
"""Seconds that a link waits after losing its connection, so that it cannot spin while the broker is leaving."""


def _raise(error: LinkGaveUp) -> None:
    raise error


class Supervisor:
    """The failure history of one connection or, given `subscription`, of one subscription's links.

    `limit_exceeded` is called for each failure beyond the limits. Unless it raises the error, restarts go on.
    """

    history: RestartPolicy
    """The recent failures, from which restarts are decided. Set by `reset`."""

    def __init__(
        self,
        name: str,
        dispatch: EventDispatcher,
        limits: RestartLimits,
        *,
        subscription: str | None = None,
        limit_exceeded: Callable[[LinkGaveUp], None] = _raise,
    ) -> None:
        self._name = name
        self._dispatch = dispatch
        self._limits = limits
        self._subscription = subscription
        self._limit_exceeded = limit_exceeded
        self._quiet_until = -math.inf
        """The time before which further failures are not reported, because they are tried again so often."""

    def reset(self) -> None:
        """Forget all earlier failures. Call this before the first session, and after a pause."""
        limits = self._limits
        self.history = RestartPolicy(
            trio.current_time(), intensity=limits.max_restarts, outage_timeout=limits.outage_timeout
        )

    def attached(self) -> None:
        """Note and report that the current session has attached."""
        self.history.attached()
        self._quiet_until = -math.inf
        self._dispatch(Attached(self._name))

    def failed(self, error: LinkError, *, paused: bool, eager: bool = False) -> float:
        """Note and report the failure of a session, and return the seconds until the next. Raises `LinkGaveUp`.

        The loss of a connection counts against that connection, and not against its links. Nothing counts while
        everything that needs the link or connection is `paused`. If `eager`, the wait is at most `EAGER_BACKOFF`, but
        failures are reported no more often than usual. The error loses its traceback once the observers have seen it.
        """
        if self._subscription is not None and isinstance(error, ConnectionBroken):
            delay = None
            self.history.connection_lost(trio.current_time())
        else:
            decision = self.history.failed(trio.current_time(), jitter=random.random(), excused=paused)  # noqa: S311
            if isinstance(decision, GiveUp):
                gave_up = LinkGaveUp(self._name, f"{decision.why}; last error: {error}")
                gave_up.__cause__ = error
                self._limit_exceeded(gave_up)
            delay = decision.delay

        now = trio.current_time()
        is_reported = not eager or now >= self._quiet_until
        if eager and delay is not None and delay > EAGER_BACKOFF:
            if is_reported:
                self._quiet_until = now + delay
            delay = EAGER_BACKOFF * random.uniform(0.5, 1.0)  # noqa: S311
        if is_reported:
            self._report(error, delay)
        _drop_tracebacks(error)
        return AFTER_CONNECTION_LOSS if delay is None else delay

    def _report(self, error: LinkError, delay: float | None) -> None:
        level = logging.ERROR if isinstance(error, LinkRefused) else logging.WARNING
        when = "reattaching when the connection is back" if delay is None else f"trying again in {delay:.2f} s"
        text = str(error).removeprefix(f"{self._name}: ")
        log.log(level, "%s: %s; %s", self._name, text, when, extra=log_fields(self._subscription))
        self._dispatch(Disconnected(self._name, error, delay))


def _drop_tracebacks(error: BaseException) -> None:
    """Remove the tracebacks of an error and of all that led to it.

    Their frames hold the failed session's tasks and buffers, in cycles that only a full garbage collection would free.
    """
    pending: list[BaseException | None] = [error]
    seen: set[int] = set()
    while pending:
        each = pending.pop()
        if each is not None and id(each) not in seen:
            seen.add(id(each))
            each.__traceback__ = None
            pending += (each.__cause__, each.__context__)
            if isinstance(each, BaseExceptionGroup):
                pending += cast("BaseExceptionGroup[BaseException]", each).exceptions


async def unless_broken(session: Awaitable[T]) -> T | LinkError:
    """Return the result of a session, or its transient failure.

    Cancellation: propagates, as does a bug, even if it is grouped with a transient failure.
    """
    try:
        return await session
    except TRANSIENT as error:
        return error
    except BaseExceptionGroup as group:
        transient, rest = group.split(TRANSIENT)
        if rest is not None:
            raise_bare(rest)
        found = leaves(cast("LinkError", transient))
        del transient  # its traceback holds this frame
        # Prefer the connection's failure, which explains the link's.
        return next((leaf for leaf in found if isinstance(leaf, ConnectionBroken)), found[0])
