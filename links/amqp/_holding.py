"""The deliveries of a job whose handlers have finished, but which wait unsettled for a delay or a publish."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from links.amqp.engine.handles import Arrival
from settlement._prefetch import MAX_BYTES, MIB, replaceable

__all__ = ["MAX_HELD", "HeldDeliveries"]

MAX_HELD: Final = 1000
"""How many retries a job holds, unless its source has chosen its own `delays`."""
_OPERATION: Final = "holding retries"
_RECOVERED: Final = 0.9
"""The part of the limits below which the report ends. At a limit, each delivery that leaves is soon replaced."""


class HeldDeliveries:
    """Lets new deliveries take the places of held ones, and calls `degraded` when a limit prevents that.

    The runtime enforces `limit`. The limit in bytes takes effect through `replaceable`.
    """

    def __init__(self, limit: int, degraded: Callable[[str, str | None], None]) -> None:
        self._limit = limit
        self._degraded = degraded
        self._arrivals: set[Arrival] = set()
        self._size = 0
        self._reported = False
        self.replaceable = 0
        """How many of the deliveries do not count towards the link's `prefetch`."""

    def add(self, arrival: Arrival) -> None:
        """Note that a delivery is held. A second call has no effect."""
        if arrival not in self._arrivals:
            self._arrivals.add(arrival)
            self._size += len(arrival.raw)
            self._update()

    def discard(self, arrival: Arrival) -> None:
        """Note that a delivery has ended, whether or not it was held."""
        if arrival in self._arrivals:
            self._arrivals.remove(arrival)
            self._size -= len(arrival.raw)
            self._update()

    def _update(self) -> None:
        count = len(self._arrivals)
        self.replaceable = replaceable(count, self._size)
        fullness = max(count / self._limit, self._size / MAX_BYTES)
        if fullness >= 1 and not self._reported:
            self._reported = True
            self._degraded(
                _OPERATION,
                f"the messages that wait in this process to be retried or dead-lettered have reached the limit of "
                f"{self._limit} messages or {MAX_BYTES // MIB} MiB, so others wait in the queue. Fix what makes them "
                "fail, or let retries wait elsewhere: use a quorum queue on RabbitMQ 4.3 or newer, or give the job's "
                "source delays=Stored(…)",
            )
        elif fullness < _RECOVERED and self._reported:
            self._reported = False
            self._degraded(_OPERATION, None)
