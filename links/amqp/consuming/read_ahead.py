"""Credit that follows what a job's handlers consume, by the rules of `settlement.prefetch`.

The further messages stay in the receiver's buffer. The runtime has not seen them, so they can be released unnoticed
when the handlers slow down.

A quorum queue puts released messages behind those that were released earlier. To keep their order, a link therefore
first fetches the earlier ones too, and then releases them all.
"""

from __future__ import annotations

from collections.abc import Container, Sequence

import trio

from links.amqp.engine.handles import Arrival
from links.amqp.engine.receiver import Receiver
from links.amqp.wire.sections import was_acquired
from settlement.prefetch import Pace, affordable, is_excessive, wanted

__all__ = ["ReadAhead"]


class ReadAhead:
    """The credit of one link, for handlers that process `slots` messages at once. It never exceeds `limit`."""

    def __init__(self, receiver: Receiver, slots: int, limit: int) -> None:
        self._receiver = receiver
        self._slots = slots
        self._limit = limit
        self.pace = Pace(limit)
        self.least = wanted(slots, 0, limit)
        """The credit of slow handlers."""
        self._largest = 0
        """The size of the largest recent message."""
        self._expects_returned = False
        """Whether the queue's next message may be one that this link or another has returned."""
        receiver.observer = self._note_arrivals

    def _note_arrivals(self, arrivals: Sequence[Arrival]) -> None:
        self._largest = max(self._largest, *[len(each.raw) for each in arrivals])
        self._expects_returned = was_acquired(arrivals[-1].raw)

    def credit(self) -> int:
        """Return how many messages the link should hold now, if they are small."""
        return wanted(self._slots, self.pace.rate(trio.current_time()), self._limit)

    def allowance(self) -> tuple[int, int]:
        """Return how many messages the link may hold beyond `least`, and the largest grant that can be postponed.

        Grants are postponed because each costs a quorum queue a write.
        """
        by_pace = self.credit() - self.least
        unseen = affordable(self._receiver.buffered_bytes, self._largest)
        by_size = len(self._receiver.arrived) + unseen
        extra = min(by_pace, by_size)
        postponable = min(by_pace // 4, unseen // 2)
        return max(extra, 0), max(postponable, 0)

    def credit_for_returned(self, deadline: float) -> int:
        """Return the credit for one more round of fetching the queue's returned messages, or 0 if that is finished.

        Call this when the broker has no credit left. Each round at most doubles what the link has, so that it fetches
        few other messages, and so that the last round ends soon after `deadline`.
        """
        if not self._expects_returned or trio.current_time() >= deadline:
            return 0
        self._expects_returned = False  # until the round brings such a message
        receiver = self._receiver
        count = receiver.unsettled
        size = receiver.buffered_bytes + sum(len(each.raw) for each in receiver.withheld)
        credit = min(count, self._limit - count, affordable(size, self._largest))
        return max(credit, 0)

    async def shrink(self, kept: Container[Arrival], within: float) -> bool:
        """If the handlers have slowed down, take back the credit, release the buffer except `kept`, and return True.

        Call this once per `HORIZON`. Cancellation: nothing is released.
        """
        receiver = self._receiver
        self._largest //= 2  # so that one large message does not slow the link for ever
        if not is_excessive(receiver.outstanding, self.credit()):
            return False
        with trio.move_on_after(within) as timeout:
            await receiver.drain()
            while credit := self.credit_for_returned(timeout.deadline):
                receiver.grant(credit)
                await receiver.drain()
        if receiver.release_buffered(keep=kept):
            self._expects_returned = True
        return True
