"""What one link holds: each message from its receipt until something was said of it. Pure: time is an argument.

A message that comes again while it is here is not handed over twice. While it waits the new delivery takes the place of
the old one; else its ack id does, so that the verb of a handler that was slow is still carried out.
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
    """What the link knows of a message, as the token of its delivery.

    Attributes:
        ack_id: The service's name for the last delivery of the message.
        size: Bytes.
        attempt: Of the last delivery; a handler that has an earlier one does not see it.
        until: Its lease is not extended beyond.
        heard: The service was told that it is here.
        ready: It may be handed over.
        taken: It was handed over.
        acking: It is being acknowledged.
        unheard: An answer to a verb of it was lost: what the service says of the next one proves nothing.
        again: It came again while it was being acknowledged.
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
    """Of one link.

    `source`: the name that deliveries carry; `lease`: seconds; `messages`, `size`: how many, and how many bytes of
    them, may be here before reading pauses; `retry_header`: counts copies, where the service counts nothing.
    """

    def __init__(self, source: str, *, lease: float, messages: int, size: int, retry_header: str) -> None:
        self.held: dict[str, Received[bytes]] = {}
        """By the message's id: what waits here, and what was handed over."""
        self.size = 0
        """Bytes of them."""
        self._source = source
        self._lease = lease
        self._messages = messages
        self._bytes = size
        self._retry_header = retry_header
        self._ready = deque[Received[bytes]]()
        self._lanes: Lanes[Received[bytes]] | None = None

    # --- in

    def arrived(self, messages: Iterable[Any], now: float) -> list[Received[bytes]]:
        """Take in what the service sent; gives what is new, for `confirmed`."""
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
        """These may be handed over; once is enough."""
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
        """The service keeps the order of each key: one handler at a time for each, from now on.

        `backoff`: seconds after which a message that was nacked comes again, at the latest; None: as before.
        """
        if self._lanes is None:
            self._lanes = Lanes()
        if backoff is not None:
            self._lanes.wait = backoff + ORDER_WAIT

    # --- out

    def take(self, room: int, now: float) -> list[Received[bytes]]:
        """Up to `room` that nobody has yet."""
        ready = self._ready
        taken = [ready.popleft() for _ in range(min(room, len(ready)))]
        if self._lanes is not None and len(taken) < room:
            taken += self._lanes.take(room - len(taken), now)
        for received in taken:
            received.token.taken = True
        return taken

    def wakes(self) -> float | None:
        """When `take` should be called again, though nothing has happened; None: never."""
        return None if self._lanes is None else self._lanes.wakes()

    def waiting(self) -> list[Received[bytes]]:
        """What nobody has yet."""
        return [received for received in self.held.values() if not received.token.taken]

    def unheard(self) -> list[Received[bytes]]:
        """What the service was not told of yet, that it is here."""
        return [received for received in self.held.values() if not received.token.heard and not received.token.acking]

    def holds(self, received: Received[bytes]) -> bool:
        """Is this delivery here still?"""
        return self.held.get(received.delivery.id) is received

    def ended(self, batch: Iterable[Received[bytes]], now: float, *, again: bool = False) -> None:
        """These have been handed over, and are no longer ours; `again`: each comes once more, and its key waits."""
        held = self.held
        for received in batch:
            delivery = received.delivery
            if held.get(delivery.id) is received:
                del held[delivery.id]
                self.size -= received.token.size
                if self._lanes is not None and delivery.key is not None:
                    self._lanes.ended(delivery.key, delivery.id, now, again=again)

    def lost(self, received: Received[bytes], now: float) -> None:
        """This one is no longer ours; where it was handed over, who has it knows better."""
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
        """It was not let go after all."""
        if received.delivery.id not in self.held:
            self.held[received.delivery.id] = received
            self.size += received.token.size

    def drop_waiting(self) -> list[Received[bytes]]:
        """Let go what nobody has yet, and give it."""
        waiting = self.waiting()
        self._ready.clear()
        if self._lanes is not None:
            self._lanes = Lanes(self._lanes.wait)
        for received in waiting:
            del self.held[received.delivery.id]
            self.size -= received.token.size
        return waiting

    # --- the limits

    @property
    def ordered(self) -> bool:
        """Does each key have one handler at a time?"""
        return self._lanes is not None

    @property
    def full(self) -> bool:
        """Should reading pause? Not with one free place: the service fills it at once, and what nobody reads wears out.

        What waits for a message that is to come again takes no place: that one must be read.
        """
        if len(self.held) < self._messages and self.size < self._bytes:
            return False
        behind: list[Received[bytes]] = [] if self._lanes is None else self._lanes.behind()
        size = self.size - sum(received.token.size for received in behind)
        return len(self.held) - len(behind) >= self._messages or size >= self._bytes


def _came_again(before: Received[bytes], each: Any, expires: float) -> None:
    """While somebody has it."""
    token: Held = before.token
    if token.acking:
        token.again = each
        return
    token.ack_id, before.expires = each.ack_id, expires
    token.attempt = max(token.attempt, each.delivery_attempt)
