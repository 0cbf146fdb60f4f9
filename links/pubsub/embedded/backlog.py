"""The messages and leases of one subscription. No I/O; callers pass the current time.

This follows Pub/Sub's documentation, and Google's emulator for undocumented details. A message is redelivered after a
nack or an expired deadline. With a dead-letter policy, it is dead-lettered once it reaches the retry limit. With
message ordering, all later messages of its key are redelivered after it, even acknowledged ones.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from enum import Enum
from functools import partial
from typing import Any, Final

import attrs

from links.pubsub.embedded.scheduler import Timetable

__all__ = ["Copy", "KeptBacklog", "Taker"]

_INVALID: Final = "PERMANENT_FAILURE_INVALID_ACK_ID"
_PADDING: Final = "x" * 150
"""Makes ack IDs about as long as real ones."""


class _State(Enum):
    """The delivery state of a backlog entry.

    Attributes:
        READY: Available for delivery.
        LEASED: Delivered and not yet settled.
        DELAYED: Waiting for the retry backoff.
        DONE: Acknowledged or dead-lettered.
    """

    READY = "waits for somebody"
    OUT = "somebody has it"
    DELAYED = "waits for its time"
    DONE = "it was acknowledged"


@attrs.define(eq=False)
class Taker:
    """The flow control state of a stream or a single pull.

    Attributes:
        max_messages: The maximum number of leased messages.
        max_bytes: The total leased size at which delivery pauses.
        leased: The number of messages currently leased.
        bytes: Their total size.
    """

    messages: float
    size: float
    has: int = 0
    bytes: int = 0


@attrs.define(eq=False)
class _Key:
    """The messages of one ordering key, in order. Only one consumer at a time holds leases on them."""

    copies: deque[Copy] = attrs.Factory(deque["Copy"])
    taker: Taker | None = None
    out: int = 0


@attrs.define(eq=False)
class Copy:
    """A subscription's copy of a message.

    Attributes:
        message: The protobuf message.
        size: Its size in bytes.
        key: The state of its ordering key, or None if it has no key or ordering is disabled.
        attempt: The number of deliveries so far.
        ack_id: The ack ID of the latest delivery.
        deadline: When the lease expires.
        state: The delivery state.
        consumer: The lease holder, if any.
        generation: Incremented on each requeue, which invalidates older items in the ready queue.
    """

    message: Any
    size: int
    key: _Key | None
    attempt: int = 0
    ack_id: str = ""
    deadline: float = 0.0
    state: _State = _State.READY
    taker: Taker | None = None
    place: int = 0


class KeptBacklog:
    """The backlog of one subscription.

    Args:
        config: The protobuf `Subscription`. The attribute may be replaced later.
        scheduler: Runs lease expiries and delayed redeliveries.
        dead_letter: Publishes an entry to the dead-letter topic.
        changed: Called when messages may have become available.
    """

    def __init__(
        self, config: Any, timetable: Timetable, move: Callable[[Copy, float], None], changed: Callable[[], None]
    ) -> None:
        self.config = config
        self._timetable = timetable
        self._move = move
        self._changed = changed
        self._copies: dict[str, Copy] = {}
        self._ready = deque[tuple[Copy, int]]()
        self._keys: dict[str, _Key] = {}

    def __len__(self) -> int:
        """Return the number of messages that are neither acknowledged nor dead-lettered."""
        return sum(copy.state is not _State.DONE for copy in self._copies.values())

    @property
    def unsettled(self) -> int:
        """The number of leased messages."""
        return sum(copy.state is _State.OUT for copy in self._copies.values())

    def add(self, messages: Iterable[tuple[Any, int]]) -> None:
        """Add published messages, given as `(message, size)` pairs."""
        ordered = self.config.enable_message_ordering
        for message, size in messages:
            key = self._keys.setdefault(message.ordering_key, _Key()) if ordered and message.ordering_key else None
            copy = self._copies[message.message_id] = Copy(message, size, key)
            if key is not None:
                key.copies.append(copy)
                if any(each.state is _State.DELAYED for each in key.copies):
                    copy.state = _State.DELAYED  # must not overtake the key's delayed messages
                    continue
            self._ready.append((copy, 0))
        self._changed()

    def take(self, room: int, seconds: float, taker: Taker, now: float) -> list[Copy]:
        """Lease up to `limit` messages for `seconds`, within the consumer's flow control limits."""
        taken: list[Copy] = []
        others: list[tuple[Copy, int]] = []
        room = int(min(room, taker.messages - taker.has))
        while self._ready and len(taken) < room and taker.bytes < taker.size:
            copy, place = self._ready.popleft()
            if copy.state is not _State.READY or copy.place != place:
                continue
            key = copy.key
            if key is not None:
                if key.out and key.taker is not taker:
                    others.append((copy, place))
                    continue
                key.taker = taker
                key.out += 1
            copy.state, copy.taker, copy.deadline = _State.OUT, taker, now + seconds
            copy.attempt += 1
            copy.ack_id = f"{copy.message.message_id}:{copy.attempt}:{_PADDING}"
            taker.has += 1
            taker.bytes += copy.size
            taken.append(copy)
        self._ready.extendleft(reversed(others))
        if taken:
            self._timetable.at(now + seconds, partial(self._expire, taken))
        return taken

    # --- client requests

    def acknowledge(self, ids: Sequence[str], now: float) -> dict[str, str]:  # noqa: ARG002 -- as `modify`
        """Acknowledge messages. Return the refused ack IDs with reasons (exactly-once delivery only)."""
        refused: dict[str, str] = {}
        exact = self.config.enable_exactly_once_delivery
        for ack_id in ids:
            copy = self._copies.get(ack_id.partition(":")[0])
            if exact and (copy is None or copy.ack_id != ack_id or copy.state is not _State.OUT):
                refused[ack_id] = _INVALID
            elif copy is not None:  # without exactly-once delivery, a late ack takes effect
                self._let_go(copy)
                copy.state = _State.DONE
                self._forget(copy)
        return refused

    def modify(self, ids: Sequence[str], seconds: int, now: float) -> dict[str, str]:
        """Set the deadlines to `seconds` from now (0 is a nack). Return the refused ack IDs with reasons."""
        refused: dict[str, str] = {}
        for ack_id in ids:
            copy = self._copies.get(ack_id.partition(":")[0])
            if copy is None or copy.ack_id != ack_id or copy.state is not _State.OUT:
                if self.config.enable_exactly_once_delivery:
                    refused[ack_id] = _INVALID
            elif seconds == 0:
                self._again(copy, now)
            else:
                if now + seconds < copy.deadline:
                    self._timetable.at(now + seconds, partial(self._expire, [copy]))
                copy.deadline = now + seconds
        return refused

    def drop(self) -> None:
        """Discard all messages."""
        self._copies.clear()
        self._ready.clear()
        self._keys.clear()

    # --- internals

    def _expire(self, copies: Sequence[Copy], now: float) -> None:
        held = [copy for copy in copies if copy.state is _State.OUT]
        for copy in held:
            if copy.deadline <= now and copy.state is _State.OUT:
                self._again(copy, now)
        if later := [copy for copy in held if copy.state is _State.OUT and copy.deadline > now]:
            self._timetable.at(min(copy.deadline for copy in later), partial(self._expire, later))

    def _again(self, copy: Copy, now: float) -> None:
        """Requeue a message, or dead-letter it if it has reached the retry limit."""
        self._let_go(copy)
        policy = self.config.dead_letter_policy
        if policy.dead_letter_topic and copy.attempt >= policy.max_delivery_attempts:
            copy.state = _State.DONE
            self._forget(copy)
            self._move(copy, now)
            return
        back = [copy]
        if copy.key is not None:
            back = list(copy.key.copies)
            back = back[back.index(copy) :]
            for later in back:
                self._let_go(later)
        delay = self._backoff(copy.attempt)
        for each in back:
            each.state = _State.DELAYED if delay else _State.READY
        if delay:
            self._timetable.at(now + delay, partial(self._release, copy))
        else:
            self._enqueue(back)

    def _release(self, copy: Copy, now: float) -> None:  # noqa: ARG002 -- the scheduler passes it
        delayed = [copy] if copy.key is None else [each for each in copy.key.copies if each.state is _State.DELAYED]
        for each in delayed:
            each.state = _State.READY
        self._enqueue(delayed)

    def _enqueue(self, copies: Sequence[Copy]) -> None:
        for copy in copies:
            copy.place += 1
            self._ready.append((copy, copy.place))
        self._changed()

    def _backoff(self, attempt: int) -> float:
        if not self.config.HasField("retry_policy"):
            return 0.0
        policy = self.config.retry_policy
        least, most = (each.seconds + each.nanos / 1e9 for each in (policy.minimum_backoff, policy.maximum_backoff))
        return float(min(least * 2 ** min(attempt - 1, 30), most))

    def _let_go(self, copy: Copy) -> None:
        """End the entry's lease, if it has one."""
        if copy.taker is not None:
            copy.taker.has -= 1
            copy.taker.bytes -= copy.size
            copy.taker = None
            if copy.key is not None:
                copy.key.out -= 1

    def _forget(self, copy: Copy) -> None:
        """Remove a finished entry. An ordered one is kept for redelivery until all earlier ones have finished."""
        key = copy.key
        if key is None:
            del self._copies[copy.message.message_id]
            return
        while key.copies and key.copies[0].state is _State.DONE:
            del self._copies[key.copies.popleft().message.message_id]
        if not key.copies:
            self._keys.pop(copy.message.ordering_key, None)
        if not key.out:
            self._changed()
