"""Retry copies, and what a link does with a message whose copy the broker does not take.

A copy goes to the queue that this consumer has to empty, so waiting until the broker takes it could stop the consumer
for good. The link keeps the original unsettled instead, and hands it out again when its delay is over.

A shutdown returns the waiting messages, and a queue with a length limit may discard those that do not fit. Receiving
fewer would only make that queue discard new messages instead. So a retry for which it has no room does not wait, and
its message soon succeeds or is dead-lettered.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from typing import Final, NoReturn

import attrs
import trio

from links.abc import Received
from links.amqp.addresses import Address
from links.amqp.connections.base_broker import BaseBroker
from links.amqp.connections.connection import ALARM
from links.amqp.engine.events import FAILED, RELEASED
from links.amqp.engine.handles import Arrival
from links.amqp.engine.receiver import Receiver
from links.amqp.publisher import AmqpPublisher
from links.errors import LinkError, LinkRefused, PublishNotAccepted
from settlement.amqp import Kept
from settlement.delivery import OutgoingMessage
from settlement.prefetch import MAX_BYTES, MIB, replaceable

__all__ = ["MAX_KEPT", "CopyPublisher", "KeptMessages"]

MAX_KEPT: Final = 1000
"""How many messages a link keeps beyond its credit. Each further one takes the place of a new delivery."""
_RECENT: Final = 60.0
"""Seconds for which a refusal says something about the next copy. A waiting copy is tried more often than that."""
_CREDIT_WAIT: Final = 2.0
"""Seconds for which a copy waits for credit on ActiveMQ."""
_QUIET: Final = 5.0
"""Seconds without a kept message after which health stops reporting them."""


class CopyPublisher(AmqpPublisher):
    """Publishes a source's retry copies. While the broker blocks publishers it refuses them, instead of waiting."""

    def __init__(self, broker: BaseBroker, address: Address, *, annotation: str | None, durable: bool) -> None:
        super().__init__(broker, address, annotation=annotation)
        self._durable = durable
        self.refusal: str | None = None
        """Why the latest copy was refused, if it was."""
        self._refused_at = -math.inf

    @property
    def problem(self) -> str | None:
        """Why the next copy would probably be refused, if it would."""
        if self._broker.connection_count and self._broker.connection.has_alarm:
            return ALARM
        return self.refusal if self.refusal and trio.current_time() < self._refused_at + _RECENT else None

    async def send(self, message: OutgoingMessage) -> None:
        """Like `AmqpPublisher.send`, but raise `LinkRefused` for a refused link, which consuming would not cure.

        Cancellation:
            The message may or may not be published.
        """
        await self._broker.until_up()
        try:
            await self._refuse_if_blocked()
            await super().send(attrs.evolve(message, durable=True) if self._durable else message)
        except PublishNotAccepted as error:
            if isinstance(error.__cause__, LinkRefused):
                raise LinkRefused(str(error)) from error
            self.refusal, self._refused_at = str(error), trio.current_time()
            raise
        self.refusal = None

    async def _refuse_if_blocked(self) -> None:
        """ActiveMQ gives a full address no credit, and the originals that wait for their copies help to fill it."""
        connection = self._broker.connection
        reason = ALARM if connection.has_alarm else None
        if connection.peer.is_activemq:
            with suppress(LinkError):  # which sending reports
                sender = await connection.sender(self.address)
                with trio.move_on_after(0 if self.refusal else _CREDIT_WAIT) as scope:
                    await sender.until_credit()
                reason = "the broker gives no credit, as when the address is full" if scope.cancelled_caught else None
        if reason is not None:
            raise PublishNotAccepted(f"{self.name!r} on {self.broker.name}: {reason}; the message was not sent")


class KeptMessages:
    """The messages of one link that were settled with `Kept`. Each returns to the receiver's buffer when it is due."""

    def __init__(
        self, receiver: Receiver, copies: CopyPublisher | None, has_room: Callable[[int, int], bool] | None = None
    ) -> None:
        """`has_room` says whether so many messages, with so many bytes, may wait. By default any number may."""
        self._receiver = receiver
        self._copies = copies
        self._has_room = has_room
        self._size = 0
        """The bytes of the waiting messages."""
        self._hurried_at = -math.inf
        self._waiting: list[tuple[float, int, Arrival, bool]] = []
        """A heap of the due time, a sequence number, the message, and whether it has used an attempt."""
        self._numbers = count()
        self.attempts: dict[Arrival, int] = {}
        """The attempt of each message's next delivery, which the broker has not counted."""
        self._sleeping = trio.CancelScope()

    @property
    def excess(self) -> int:
        """How many of the messages count towards the link's credit."""
        waiting = len(self._waiting)
        return waiting - min(replaceable(waiting, self._size), MAX_KEPT)

    def add(self, received: Received[bytes], action: Kept) -> None:
        """Keep a message until its delay is over. One that uses no attempt always waits, or it could spin for ever."""
        arrival = received.token
        now = trio.current_time()
        self.attempts[arrival] = received.delivery.attempt + action.counted
        size = self._size + len(arrival.raw)
        if action.delay and action.counted and self._has_room and not self._has_room(len(self._waiting) + 1, size):
            self._hurried_at = now
            self._receiver.on_arrived([arrival])
        else:
            self._size = size
            heapq.heappush(self._waiting, (now + action.delay, next(self._numbers), arrival, action.counted))
        self._sleeping.cancel()

    def restore_attempt(self, received: Received[bytes]) -> Received[bytes]:
        """Return a delivery with the attempt that its message has reached here, if it was kept."""
        if (attempt := self.attempts.pop(received.token, None)) is None:
            return received
        return attrs.evolve(received, delivery=attrs.evolve(received.delivery, attempt=attempt))

    def drop(self, pointers: frozenset[object]) -> None:
        """Forget the messages that the broker has taken back."""
        for _, _, arrival, _ in self._waiting:
            if arrival.pointer in pointers:
                self._receiver.settle_as_remote(arrival)
        self._waiting = sorted(each for each in self._waiting if each[2].is_open)
        self._size = sum(len(each[2].raw) for each in self._waiting)
        self.attempts = {arrival: attempt for arrival, attempt in self.attempts.items() if arrival.is_open}

    def give_back(self) -> None:
        """Return all messages to their queue now."""
        for _, _, arrival, counted in sorted(self._waiting):
            self._receiver.settle(arrival, FAILED if counted else RELEASED)
        self._waiting = []
        self._size = 0

    async def run(self, degraded: Callable[[str, str | None], None]) -> NoReturn:
        """Hand out the messages when they are due, and report why there are any. Cancellation: they stay kept."""
        reported_until = math.inf
        while True:
            now = trio.current_time()
            if self._waiting and (problem := self._problem()):
                degraded("keeping retries", problem)
                reported_until = now + _QUIET
            elif reported_until <= now:
                degraded("keeping retries", None)
                reported_until = math.inf
            while self._waiting and self._waiting[0][0] <= now:
                arrival = heapq.heappop(self._waiting)[2]
                self._size -= len(arrival.raw)
                self._receiver.on_arrived([arrival])
            with trio.move_on_at(min(self._waiting[0][0] if self._waiting else math.inf, reported_until)) as scope:
                self._sleeping = scope
                await trio.sleep_forever()

    def _problem(self) -> str | None:
        if trio.current_time() < self._hurried_at + _QUIET:
            return "the waiting retries would fill half of the queue's length limit, so further ones do not wait"
        if self.excess:
            return (
                f"more than {MAX_KEPT} messages or {MAX_BYTES // MIB} MiB wait for a retry in this process, so fewer "
                "new ones are received. Fix what makes them fail, or start more workers"
            )
        if self._copies is not None and (problem := self._copies.problem):
            return f"messages wait for their retries in this process, because copies cannot be published: {problem}"
        return None
