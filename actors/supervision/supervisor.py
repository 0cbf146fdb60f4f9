"""Decides what follows the failure of a link or connection: a restart after a delay, or giving up.

Only transient failures lead to a restart. Any other error is a bug, and propagates.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable
from typing import Final, TypeVar, cast

import trio

from actors.errors import LinkGaveUp
from actors.events import Attached, Disconnected, EventDispatcher
from actors.supervision.restart_policy import GiveUp, RestartLimits, RestartPolicy
from links.abc import log, log_fields
from links.errors import ConnectionBroken, LinkBroken, LinkError, LinkRefused
from settlement.groups import leaves, raise_bare

__all__ = ["TRANSIENT", "Supervisor", "unless_broken"]

T = TypeVar("T")

TRANSIENT: Final = (LinkBroken, ConnectionBroken, LinkRefused)
"""The errors that lead to a restart. Before start-up is complete, a refusal ends the runtime instead."""

AFTER_CONNECTION_LOSS: Final = 0.01
"""Seconds that a link waits after losing its connection, so that it cannot spin while the broker is leaving."""


class Supervisor:
    """The failure history of one connection or, given `subscription`, of one subscription's links."""

    history: RestartPolicy
    """The recent failures, from which restarts are decided. Set by `reset`."""

    def __init__(
        self, name: str, dispatch: EventDispatcher, limits: RestartLimits, *, subscription: str | None = None
    ) -> None:
        self._name = name
        self._dispatch = dispatch
        self._limits = limits
        self._subscription = subscription

    def reset(self) -> None:
        """Forget all earlier failures. Call this before the first session, and after a pause."""
        limits = self._limits
        self.history = RestartPolicy(
            trio.current_time(), intensity=limits.max_restarts, outage_timeout=limits.outage_timeout
        )

    def attached(self) -> None:
        """Note and report that the current session has attached."""
        self.history.attached()
        self._dispatch(Attached(self._name))

    def failed(self, error: LinkError, *, paused: bool) -> float:
        """Note and report the failure of a session, and return the seconds until the next. Raises `LinkGaveUp`.

        The loss of a connection counts against that connection, and not against its links. Nothing counts while
        everything that needs the link or connection is `paused`. The error loses its traceback once the observers have
        seen it.
        """
        if self._subscription is not None and isinstance(error, ConnectionBroken):
            delay = None
            self.history.connection_lost(trio.current_time())
        else:
            decision = self.history.failed(trio.current_time(), jitter=random.random(), excused=paused)  # noqa: S311
            if isinstance(decision, GiveUp):
                raise LinkGaveUp(self._name, f"{decision.why}; last error: {error}") from error
            delay = decision.delay

        level = log.error if isinstance(error, LinkRefused) else log.warning
        when = "reattaching when the connection is back" if delay is None else f"trying again in {delay:.2f} s"
        text = str(error).removeprefix(f"{self._name}: ")
        level("%s: %s; %s", self._name, text, when, extra=log_fields(self._subscription))
        self._dispatch(Disconnected(self._name, error, delay))
        _drop_tracebacks(error)
        return AFTER_CONNECTION_LOSS if delay is None else delay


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
