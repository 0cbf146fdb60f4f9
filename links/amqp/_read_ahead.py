"""Credit that follows what a job's handlers consume, by the rule of `settlement._prefetch`.

The further messages stay in the receiver's buffer. The runtime has not seen them, so they can be released unnoticed
when the handlers slow down.
"""

from __future__ import annotations

from collections.abc import Container

import trio

from links.amqp.engine.handles import Arrival
from links.amqp.engine.receiver import Receiver
from settlement._prefetch import Pace, is_excessive, wanted

__all__ = ["ReadAhead"]


class ReadAhead:
    """The credit of one link, for handlers that process `slots` messages at once. It never exceeds `limit`."""

    def __init__(self, receiver: Receiver, slots: int, limit: int) -> None:
        self._receiver, self._slots, self._limit = receiver, slots, limit
        self.pace = Pace(limit)
        self.least = wanted(slots, 0, limit)
        """The credit of slow handlers."""
        self.released = 0
        """How many of the messages that were released the handlers have yet to receive, at most."""

    def credit(self) -> int:
        """Return how many messages the link should hold now."""
        return wanted(self._slots, self.pace.rate(trio.current_time()), self._limit)

    @property
    def is_excessive(self) -> bool:
        """Whether the handlers have slowed down or run out of work, so that `shrink` is due."""
        return is_excessive(self._receiver.outstanding, self.credit())

    async def shrink(self, kept: Container[Arrival], within: float) -> None:
        """Take back the credit and release the buffer, except for `kept`. Cancellation: nothing is released."""
        receiver = self._receiver
        # A quorum queue puts released messages behind those released earlier, so fetch those too to keep the order.
        if (missing := self.released - receiver.outstanding) > 0:
            receiver.grant(missing)
        with trio.move_on_after(within):
            await receiver.drain()
        self.released = receiver.release_buffered(keep=kept)
