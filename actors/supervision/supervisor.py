"""Restarts a link or connection after transient failures, gives up after too many, and lets bugs propagate."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from typing import cast

import trio

from actors.errors import LinkGaveUp
from actors.events import Attached, Disconnected, EventDispatcher
from actors.supervision.restart_policy import GiveUp, RestartPolicy
from links.abc import log, log_fields
from links.errors import ConnectionBroken, LinkBroken, LinkError, LinkRefused
from settlement.groups import leaves, raise_bare

__all__ = ["TRANSIENT", "Supervisor"]

TRANSIENT = (LinkBroken, ConnectionBroken, LinkRefused)
"""The errors that lead to a restart. Before start-up is complete, the `failed` callback intercepts refusals."""


class Supervisor:
    """Runs the sessions of one link or connection, one after the other."""

    def __init__(self, name: str, dispatch: EventDispatcher, *, subscription: str | None = None) -> None:
        self._log_fields = log_fields(subscription)
        self.name = name
        self.restarts = 0
        self.attached = False
        self._dispatch = dispatch

    async def run(
        self,
        session: Callable[[Callable[[], None], Callable[[], None]], Awaitable[None]],
        *,
        failed: Callable[[LinkError], Awaitable[None]],
        pause: Callable[[float], Awaitable[bool]],
        reconnected: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """Run sessions until one returns or `pause` returns False.

        Args:
            session: Runs one session. It calls its first argument when attached, and its second on progress.
            failed: Called with each transient failure before the restart policy applies. It may raise or block.
            pause: Waits for the given delay, and returns whether to restart.
            reconnected: For a link, waits for its connection. Neither that time nor a `ConnectionBroken` then counts
                against the restart limits.

        Raises:
            LinkGaveUp: A restart limit was exceeded. Errors that are not transient propagate unchanged.

        Cancellation:
            The current session is cancelled and cleans up after itself.
        """
        history = RestartPolicy(trio.current_time())

        def attached() -> None:
            self.attached = True
            history.attached()
            self._dispatch(Attached(self.name))

        while True:
            if reconnected is not None:
                before = trio.current_time()
                await reconnected()
                history.exclude_time(trio.current_time() - before)
            try:
                await session(attached, history.progressed)
                return
            except TRANSIENT as error:
                broken: LinkError = error
            except BaseExceptionGroup as group:
                broken = _transient_failure(group)
            finally:
                self.attached = False
            await failed(broken)
            if reconnected is not None and isinstance(broken, ConnectionBroken):
                delay = None
                history.connection_lost(trio.current_time())
            else:
                decision = history.failed(trio.current_time(), jitter=random.random())  # noqa: S311
                if isinstance(decision, GiveUp):
                    raise LinkGaveUp(self.name, f"{decision.why}; last error: {broken}") from broken
                delay = decision.delay
            level = log.error if isinstance(broken, LinkRefused) else log.warning
            when = "reattaching when the connection is back" if delay is None else f"trying again in {delay:.2f} s"
            text = str(broken).removeprefix(f"{self.name}: ")
            level("%s: %s; %s", self.name, text, when, extra=self._log_fields)
            self._dispatch(Disconnected(self.name, broken, delay))
            # a link whose connection is gone still pauses a little, so that it cannot spin while the broker is leaving
            if not await pause(0.01 if delay is None else delay):
                return
            self.restarts += 1


def _transient_failure(group: BaseExceptionGroup[BaseException]) -> LinkError:
    """Return the transient failure in a group. If the group holds anything else, even `Cancelled`, raise that
    instead.
    """
    transient, rest = group.split(TRANSIENT)
    if rest is not None:
        raise_bare(rest)
    assert transient is not None  # noqa: S101 -- split gives both halves or one
    found = leaves(transient)
    # prefer the connection's failure, which explains the link's
    return next((leaf for leaf in found if isinstance(leaf, ConnectionBroken)), cast("LinkError", found[0]))
