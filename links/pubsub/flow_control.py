"""Decide how many messages a stream may deliver. No I/O; callers pass the current time.

Every delivery uses up an attempt, so a link prefetches only what its handlers will soon reach. A stream's allowance is
fixed by its first request, and a message left unread cannot be leased. The link therefore never pauses a stream: it
ends the stream, and opens another once it has capacity.

A new stream can take seconds to start. That gap says nothing about the handlers, so their rate is kept across it. It is
also the price of a replacement, so a stream that was slow to start is kept for longer.
"""

from __future__ import annotations

import math
from typing import Final

from links.pubsub.outstanding import Outstanding
from settlement.prefetch import HORIZON, Pace, is_excessive, wanted

__all__ = ["FlowControl"]

_LONGEST_GAP: Final = 15.0
"""Seconds after which a stream that has delivered nothing means that the subscription is empty."""
_PAYBACK: Final = 3
"""A stream is kept for this many times the gap that preceded it, unless handlers starve or a limit is exceeded."""


class FlowControl:
    """Sizes the streams of one link.

    Args:
        outstanding: The link's messages.
        limit: The most messages to ask for.
        max_bytes: The most bytes to ask for.
        slots: How many messages the handlers process at once, or None to ask for `limit` regardless of their rate.
        spare: How many messages may be set aside without counting towards `limit`.
    """

    def __init__(
        self, outstanding: Outstanding, *, limit: int, max_bytes: int, slots: int | None, spare: int = 0
    ) -> None:
        self._outstanding = outstanding
        self._limit = limit
        self._max_bytes = max_bytes
        self._slots = slots
        self._spare = spare
        self._pace = Pace(limit)
        self._allowance = self._byte_allowance = 0
        self._gap_start = -math.inf
        """When the previous stream was given up, if the handlers were busy and the next has not responded yet."""
        self._kept_rate = 0
        self._rate_kept_until = -math.inf
        self._stream_kept_until = -math.inf

    def record_handled(self, count: int, now: float) -> None:
        """Count messages that the handlers have finished with."""
        self._pace.record(count, now)

    def begin_gap(self, now: float) -> None:
        """Note that the current stream is ending."""
        if now - self._gap_start > _LONGEST_GAP and (rate := self._pace.rate(now)):
            self._gap_start = now
            self._kept_rate = rate
            self._rate_kept_until = self._stream_kept_until = now + _LONGEST_GAP

    def record_response(self, now: float, *, delivered: bool) -> None:
        """Note a response of the current stream. `delivered` means that it has messages."""
        if (gap := now - self._gap_start) <= _LONGEST_GAP:
            self._gap_start, self._stream_kept_until = -math.inf, now + _PAYBACK * gap
        if delivered:
            self._rate_kept_until = min(self._rate_kept_until, now + HORIZON)

    def start_stream(self, now: float) -> tuple[int, int] | None:
        """Return the messages and bytes that a new stream may have outstanding, or None if there is no capacity."""
        self.begin_gap(now)
        counted = self._outstanding.counted()
        messages = self._window(now) - len(counted)
        size = self._max_bytes - sum(each.token.size for each in counted)
        if messages <= 0 or size <= 0:
            self._gap_start = self._rate_kept_until = self._stream_kept_until = -math.inf  # no work is being missed
            return None
        for each in self._outstanding.held.values():
            each.token.carried = True
        self._allowance = messages
        self._byte_allowance = size
        return messages, size

    @property
    def allowance(self) -> int:
        """The most messages that the current stream may have outstanding."""
        return self._allowance

    @property
    def at_limit(self) -> bool:
        """Whether the current stream has the largest possible allowance."""
        return self._allowance == self._limit

    @property
    def overrun(self) -> bool:
        """Whether the server is ignoring flow control. The margin covers acks that it has applied but not confirmed."""
        outstanding = self._outstanding
        too_many = len(outstanding.held) > 2 * self._limit + self._spare
        return (too_many or outstanding.size > 2 * self._max_bytes) and outstanding.full

    def is_crowded(self) -> bool:
        """Return whether the messages that are set aside take room that new ones may need."""
        if self._spare and len(self._outstanding.aside) > self._spare:
            return True
        held_back = self._outstanding.held_back()
        return len(held_back) >= self._room() or sum(each.token.size for each in held_back) >= self._max_bytes

    def _room(self) -> int:
        """Return the most messages that the link may hold at present."""
        return self._limit + min(len(self._outstanding.aside), self._spare)

    def should_replace_stream(self, now: float) -> bool:
        """Return whether the current stream's allowance is too far from what the handlers need."""
        counted = self._outstanding.counted()
        carried = [each.token for each in counted if each.token.carried]
        window = self._window(now)
        capacity = self._allowance + len(carried)
        if sum(not each.token.acking for each in counted) > self._limit + self._spare:
            return True
        if self._max_bytes - sum(each.size for each in carried) >= 2 * self._byte_allowance:
            return True
        kept = now < self._stream_kept_until
        if capacity >= window:
            return is_excessive(capacity, window) and not kept
        parked = self._parked()
        if capacity - parked < (self._slots or 1):
            return True
        can_reach_limit = window == self._room() and not carried and not self.at_limit
        return not kept and (window - parked >= 2 * (capacity - parked) or can_reach_limit)

    def _window(self, now: float) -> int:
        """Return how many messages the link should hold."""
        if self._slots is None:
            return self._limit
        rate = max(self._pace.rate(now), self._kept_rate if now < self._rate_kept_until else 0)
        return wanted(self._slots, rate, self._room(), self._parked())

    def _parked(self) -> int:
        """Count the messages that cannot occupy an idle handler: held delays, and those queued behind a busy key."""
        tokens = [each.token for each in self._outstanding.counted()]
        delayed: int = sum(each.delayed for each in tokens)
        if self._outstanding.ordered and sum(each.taken and not each.delayed for each in tokens) < (self._slots or 0):
            return delayed + self._outstanding.behind_busy_keys()
        return delayed
