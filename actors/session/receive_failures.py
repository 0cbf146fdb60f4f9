"""Decides what follows when a link fails to receive. `actors.session.lease_keeper` explains why that is separate."""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Final

import trio

from actors.errors import LinkGaveUp
from actors.session.services import Services
from actors.supervision.restart_policy import EAGER_BACKOFF, backoff
from links.abc import ConnectionState, log, log_fields
from links.errors import LinkBroken, LinkError, OperationFailed
from links.runtime import LINK, connection_of

__all__ = ["ReceiveFailures"]

_TOLERATED: Final = 4
"""How many `OperationFailed` in a row are only logged. After that, the link counts as unable to receive."""


class ReceiveFailures:
    """The failures of one link's `receive` since it last worked. It calls `changed` when `is_lasting` changes."""

    def __init__(self, services: Services, link: object, changed: Callable[[], None], *, keeps_leases: bool) -> None:
        self.is_lasting = False
        """Whether the link is reported as unable to receive."""
        self._services = services
        self._link = link
        self._changed = changed
        self._keeps_leases = keeps_leases
        self._count = 0
        self._since: float | None = None
        """When the time began that counts towards `outage_timeout`."""

    def clear(self) -> None:
        """Note that the link has received deliveries, or has learned that there are none."""
        self._count = 0
        self._since = None
        if self.is_lasting:
            self.is_lasting = False
            self._services.recorder.recover(LINK)
            self._changed()

    async def wait_to_retry(self, error: LinkError) -> None:
        """Report a failure, and wait until `receive` is to be called again.

        Raises the error that ends the session, if the link does not keep its leases. Raises `LinkGaveUp` if a plain
        subscription has been unable to receive for `outage_timeout`. Cancellation: the report stays.
        """
        name = self._services.subscription.name
        self._count += 1
        if isinstance(error, OperationFailed) and self._count <= _TOLERATED and not self.is_lasting:
            log.warning("%s: receiving failed and will be retried: %s", name, error, extra=log_fields(name))
            await trio.sleep(backoff(self._count, jitter=0.5))
            return
        if not self._keeps_leases:
            if isinstance(error, OperationFailed):
                raise LinkBroken(f"receiving failed {self._count} times in a row: {error}") from error
            raise error

        self._services.recorder.degrade(LINK, error, self._link)
        if not self.is_lasting:
            self.is_lasting = True
            self._changed()
        broker = self._services.subscription.source.broker
        if connection_of(broker).state is ConnectionState.UP:
            self._check_limit(error)
            await trio.sleep(backoff(self._count, random.random(), maximum=EAGER_BACKOFF))  # noqa: S311
        else:
            self._since = None  # The loss of a connection counts against that connection, and not against its links.
            await broker.until_up()
            await trio.lowlevel.checkpoint()

    def _check_limit(self, error: LinkError) -> None:
        """Tell the subscription if the link has been unable to receive for longer than `outage_timeout`."""
        services = self._services
        now = trio.current_time()
        if self._since is None or services.throttle.paused:
            self._since = now
        elif now - self._since > services.outage_timeout:
            why = f"attached but unable to receive for {now - self._since:.0f} s (outage); last error: {error}"
            gave_up = LinkGaveUp(services.subscription.name, why)
            gave_up.__cause__ = error
            services.limit_exceeded(LINK, gave_up)
