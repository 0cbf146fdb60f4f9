"""What one subscription keeps: its messages, who has them and until when. Pure: time is an argument.

As the service documents it, and as its emulator does where that shows more: a message whose deadline has passed, or
that was nacked, comes again; under a dead-letter policy it is moved when it has been delivered so often; with message
ordering the later ones of its key come again behind it, also those that were acknowledged.
"""
# lab/PUBSUB 2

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
"""The service's ack ids are about so long."""


class _State(Enum):
    READY = "waits for somebody"
    OUT = "somebody has it"
    DELAYED = "waits for its time"
    DONE = "it was acknowledged"


@attrs.define(eq=False)
class Taker:
    """Who takes messages: a stream, or a single pull.

    Attributes:
        messages: How many it may have at once.
        size: Bytes of them, beyond which it gets no more.
        has: How many it has.
        bytes: Bytes of them.
    """

    messages: float
    size: float
    has: int = 0
    bytes: int = 0


@attrs.define(eq=False)
class _Key:
    """The messages of one ordering key, in their order; all of them that are out are with one taker."""

    copies: deque[Copy] = attrs.Factory(deque["Copy"])
    taker: Taker | None = None
    out: int = 0


@attrs.define(eq=False)
class Copy:
    """A message, as this subscription has it.

    Attributes:
        message: As protobuf.
        size: Its bytes.
        key: Of its ordering key; None: it has none, or the subscription keeps no order.
        attempt: How often it was delivered.
        ack_id: Of its last delivery.
        deadline: When it comes again.
        state: Where it stands.
        taker: Who has it.
        place: Its last place among those that are ready; an older one counts no more.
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
    """Of one subscription. `config`: as protobuf, and may be replaced.

    `move`: takes to the dead-letter topic; `changed`: hears that something may be taken.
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
        """How many messages are neither acknowledged nor moved."""
        return sum(copy.state is not _State.DONE for copy in self._copies.values())

    @property
    def unsettled(self) -> int:
        """How many somebody has."""
        return sum(copy.state is _State.OUT for copy in self._copies.values())

    def add(self, messages: Iterable[tuple[Any, int]]) -> None:
        """These were published; each with its bytes."""
        ordered = self.config.enable_message_ordering
        for message, size in messages:
            key = self._keys.setdefault(message.ordering_key, _Key()) if ordered and message.ordering_key else None
            copy = self._copies[message.message_id] = Copy(message, size, key)
            if key is not None:
                key.copies.append(copy)
                if any(each.state is _State.DELAYED for each in key.copies):
                    copy.state = _State.DELAYED  # it comes behind those
                    continue
            self._ready.append((copy, 0))
        self._changed()

    def take(self, room: int, seconds: float, taker: Taker, now: float) -> list[Copy]:
        """Up to `room` messages, for so many seconds, within the taker's limits."""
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

    # --- what is said of them

    def acknowledge(self, ids: Sequence[str], now: float) -> dict[str, str]:  # noqa: ARG002 -- as `modify`
        """These are done. Gives the ids that are refused, and why: only under exactly-once delivery."""
        refused: dict[str, str] = {}
        exact = self.config.enable_exactly_once_delivery
        for ack_id in ids:
            copy = self._copies.get(ack_id.partition(":")[0])
            if exact and (copy is None or copy.ack_id != ack_id or copy.state is not _State.OUT):
                refused[ack_id] = _INVALID
            elif copy is not None:  # a late one takes effect
                self._let_go(copy)
                copy.state = _State.DONE
                self._forget(copy)
        return refused

    def modify(self, ids: Sequence[str], seconds: int, now: float) -> dict[str, str]:
        """Set their deadlines to so many seconds from now; 0: they come again. Gives what is refused."""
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
        """Forget all: the subscription is gone."""
        self._copies.clear()
        self._ready.clear()
        self._keys.clear()

    # --- within

    def _expire(self, copies: Sequence[Copy], now: float) -> None:
        held = [copy for copy in copies if copy.state is _State.OUT]
        for copy in held:
            if copy.deadline <= now and copy.state is _State.OUT:
                self._again(copy, now)
        if later := [copy for copy in held if copy.state is _State.OUT and copy.deadline > now]:
            self._timetable.at(min(copy.deadline for copy in later), partial(self._expire, later))

    def _again(self, copy: Copy, now: float) -> None:
        """It comes again, or is moved."""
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

    def _release(self, copy: Copy, now: float) -> None:  # noqa: ARG002 -- the timetable tells it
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
        """Nobody has it any more."""
        if copy.taker is not None:
            copy.taker.has -= 1
            copy.taker.bytes -= copy.size
            copy.taker = None
            if copy.key is not None:
                copy.key.out -= 1

    def _forget(self, copy: Copy) -> None:
        """It is done; one with a key stands until all before it are done, for it may have to come again."""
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
