"""Track a link's messages from arrival to settlement. No I/O; callers pass the current time.

A redelivery of an outstanding message is not passed to the runtime a second time. If the message is still buffered, the
new delivery replaces the old one. If it is in flight, it takes over the new ack ID, so that a slow handler's settlement
still takes effect.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable
from typing import Any

import attrs

from links.abc import Received
from links.pubsub.codec import headers_of
from links.pubsub.ordering import ORDER_WAIT, Lanes
from settlement.attempts import attempt, header_count
from settlement.delivery import NO_HEADERS, new_delivery

__all__ = ["Held", "Holdings"]


@attrs.define(eq=False, weakref_slot=False)
class Held:
    """The link's state for one message, stored as `Received.token`.

    Attributes:
        ack_id: The ack ID of the latest delivery.
        size: The size of the body and headers in bytes.
        attempt: The attempt number of the latest delivery. A running handler may have an earlier one.
        lease_limit: The time after which the lease is no longer extended.
        confirmed: Whether Pub/Sub has confirmed a lease extension. The first one serves as the receipt.
        ready: Whether the message may be passed to the runtime.
        taken: Whether the message has been passed to the runtime.
        acking: Whether an ack is in progress.
        ambiguous: Whether the response to an ack or nack was lost. A later refusal may then mean that it succeeded.
        redelivery: The `ReceivedMessage` that arrived while the ack was in progress, if any.
    """

    ack_id: str
    size: int
    attempt: int
    until: float = math.inf
    heard: bool = False
    ready: bool = False
    taken: bool = False
    acking: bool = False
    unheard: bool = False
    again: Any = None


class Holdings:
    """The unsettled messages of one link.

    Args:
        source: The source name to put in deliveries.
        lease: The ack deadline in seconds.
        messages: The number of messages at which reading pauses.
        size: The number of bytes at which reading pauses.
        retry_header: The header that supplies the attempt count if Pub/Sub does not count attempts.
    """

    def __init__(self, source: str, *, lease: float, messages: int, size: int, retry_header: str) -> None:
        self.held: dict[str, Received[bytes]] = {}
        """Buffered and in-flight messages, by message ID."""
        self.size = 0
        """Their total size in bytes."""
        self._source = source
        self._lease = lease
        self._messages = messages
        self._bytes = size
        self._retry_header = retry_header
        self._ready = deque[Received[bytes]]()
        self._lanes: Lanes[Received[bytes]] | None = None

    # --- adding messages

    def arrived(self, messages: Iterable[Any], now: float) -> list[Received[bytes]]:
        """Add received messages and return the new ones, which the caller later passes to `mark_ready`."""
        expires = now + self._lease
        held, source = self.held, self._source
        fresh: list[Received[bytes]] = []
        for each in messages:
            message = each.message
            name = message.message_id
            before = held.get(name)
            if before is not None and before.token.taken:
                _came_again(before, each, expires)
                continue
            body = message.data
            size = len(body)
            counted = each.delivery_attempt
            headers, tries = NO_HEADERS, counted or 1
            if counted or message.attributes:
                headers = headers_of(message.attributes, counted)
                size += sum(map(len, headers)) + sum(map(len, headers.values()))
                if not counted:
                    tries = attempt(header_count(headers, self._retry_header), None)
            key = message.ordering_key or None
            delivery = new_delivery(body, body, headers, tries, counted - 1 if counted else None, source, name, key)
            if before is not None:
                before.delivery, before.expires = delivery, expires
                before.token.ack_id, before.token.attempt = each.ack_id, tries
                continue
            held[name] = received = Received(delivery, Held(each.ack_id, size, tries), expires)
            self.size += size
            fresh.append(received)
        return fresh

    def confirmed(self, fresh: Iterable[Received[bytes]]) -> None:
        """Make the messages available to `take`. Idempotent."""
        for received in fresh:
            if received.token.ready:
                continue
            received.token.ready = True
            delivery = received.delivery
            if self._lanes is None or delivery.key is None:
                self._ready.append(received)
            else:
                self._lanes.arrived(delivery.key, delivery.id, received)

    def keep_order(self, backoff: float | None = None) -> None:
        """Allow only one in-flight message per ordering key from now on.

        `backoff` is the subscription's maximum retry backoff in seconds, or None if unchanged.
        """
        if self._lanes is None:
            self._lanes = Lanes()
        if backoff is not None:
            self._lanes.wait = backoff + ORDER_WAIT

    # --- taking and removing messages

    def take(self, room: int, now: float) -> list[Received[bytes]]:
        """Return up to `limit` ready messages and mark them in flight."""
        ready = self._ready
        taken = [ready.popleft() for _ in range(min(room, len(ready)))]
        if self._lanes is not None and len(taken) < room:
            taken += self._lanes.take(room - len(taken), now)
        for received in taken:
            received.token.taken = True
        return taken

    def wakes(self) -> float | None:
        """Return the time at which `take` must be called again even if nothing arrives, or None."""
        return None if self._lanes is None else self._lanes.wakes()

    def waiting(self) -> list[Received[bytes]]:
        """Return the buffered messages, which `take` has not returned yet."""
        return [received for received in self.held.values() if not received.token.taken]

    def unheard(self) -> list[Received[bytes]]:
        """Return the messages that still need a receipt."""
        return [received for received in self.held.values() if not received.token.heard and not received.token.acking]

    def holds(self, received: Received[bytes]) -> bool:
        """Return whether this delivery is still outstanding."""
        return self.held.get(received.delivery.id) is received

    def ended(self, batch: Iterable[Received[bytes]], now: float, *, again: bool = False) -> None:
        """Remove in-flight messages. With `expect_redelivery`, their ordering keys wait for them to return."""
        held = self.held
        for received in batch:
            delivery = received.delivery
            if held.get(delivery.id) is received:
                del held[delivery.id]
                self.size -= received.token.size
                if self._lanes is not None and delivery.key is not None:
                    self._lanes.ended(delivery.key, delivery.id, now, again=again)

    def lost(self, received: Received[bytes], now: float) -> None:
        """Remove a buffered message whose lease was lost. In-flight messages are left to the lease keeper."""
        delivery = received.delivery
        if received.token.taken or not self.holds(received):
            return
        del self.held[delivery.id]
        self.size -= received.token.size
        if received in self._ready:
            self._ready.remove(received)
        elif self._lanes is not None and delivery.key is not None:
            self._lanes.lost(delivery.key, delivery.id, now)

    def back(self, received: Received[bytes]) -> None:
        """Track a message again after its nack failed."""
        if received.delivery.id not in self.held:
            self.held[received.delivery.id] = received
            self.size += received.token.size

    def drop_waiting(self) -> list[Received[bytes]]:
        """Remove and return all buffered messages."""
        waiting = self.waiting()
        self._ready.clear()
        if self._lanes is not None:
            self._lanes = Lanes(self._lanes.wait)
        for received in waiting:
            del self.held[received.delivery.id]
            self.size -= received.token.size
        return waiting

    # --- flow control

    @property
    def ordered(self) -> bool:
        """Whether each ordering key is limited to one in-flight message."""
        return self._lanes is not None

    @property
    def full(self) -> bool:
        """Whether reading should pause.

        Reading must continue while even one slot is free: Pub/Sub fills it immediately, and the lease of an unread
        message would expire. Messages blocked by an expected redelivery do not count, or the redelivery could never be
        read.
        """
        if len(self.held) < self._messages and self.size < self._bytes:
            return False
        behind: list[Received[bytes]] = [] if self._lanes is None else self._lanes.behind()
        size = self.size - sum(received.token.size for received in behind)
        return len(self.held) - len(behind) >= self._messages or size >= self._bytes


def _came_again(before: Received[bytes], each: Any, expires: float) -> None:
    """Record the redelivery of a message that is in flight."""
    token: Held = before.token
    if token.acking:
        token.again = each
        return
    token.ack_id, before.expires = each.ack_id, expires
    token.attempt = max(token.attempt, each.delivery_attempt)
