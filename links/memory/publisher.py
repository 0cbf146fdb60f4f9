"""The publisher of a `MemoryBroker`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from typing import TypeVar

import attrs
import trio

from links.abc import SchedulingPublisher, require_trio
from links.errors import LinkBroken, PublishNotAccepted
from links.memory.store import MemoryStore, StoringBroker
from settlement.delivery import NO_HEADERS, OutgoingMessage, check_message, check_unique_key
from settlement.outcomes import Duration, due_time

T = TypeVar("T")


class MemoryPublisher(SchedulingPublisher):
    """A publisher to an in-memory queue, created by `MemoryBroker.publisher`.

    Applications call `publish`, `publish_many` and `send`, or use unique keys with `publish_unique`, `replace` and
    `cancel`. The runtime uses the other methods for schedules and job sets.
    """

    def __init__(self, broker: StoringBroker, name: str) -> None:
        if not name:
            raise ValueError("the queue name must not be empty")
        self.broker = self._broker = broker
        self.name = name
        self.place = (broker, name)

    def __repr__(self) -> str:
        return f"<MemoryPublisher to {self.name!r} on {self.broker.name}>"

    async def publish(
        self,
        body: bytes,
        headers: Mapping[str, bytes] = NO_HEADERS,
        *,
        key: str | None = None,
        delay: Duration | None = None,
        due: datetime | None = None,
        priority: int | None = None,
        return_id: bool = False,
        member_of: str | None = None,
    ) -> str | None:
        """Add a message to the queue; see `links.abc.Publisher.publish`.

        Args:
            body: The message body.
            headers: The message headers.
            key: The partition key, if any.
            delay: How long to postpone delivery by trio's clock, as non-negative seconds or a `timedelta`.
            due: The earliest delivery time, as a timezone-aware `datetime`. See `MemoryBroker.set_time`.
            priority: Lower values are delivered first. None counts as 0.
            return_id: Whether to return the id.
            member_of: The name of the job set that the message joins.

        Returns:
            With `return_id`, the message's id, as in `Delivery.id`. Otherwise None.

        Raises:
            ValueError: If `delay` or `due` is invalid, or both are given.

        Cancellation:
            Nothing is stored.
        """
        require_trio("publish()")
        message = OutgoingMessage(body, headers, key, self._delay(delay, due), priority=priority, member_of=member_of)
        if return_id:
            return await self._write(lambda store: store.add(message).id)
        await self.send(message)
        return None

    async def publish_many(self, messages: Sequence[OutgoingMessage | bytes]) -> None:
        """Add all the messages or none, as a queue table does. Injected faults count this as one publish.

        Args:
            messages: Message bodies, or `OutgoingMessage` objects. Set `deliver_after` on a message to delay it.

        Raises:
            PublishNotAccepted: If the queue is closed, or a message is invalid; the error gives its position.
            LinkBroken: If the connection or the confirmation was lost.
            NotConnected: If the broker is not open.

        Cancellation:
            Nothing is stored.
        """
        require_trio("publish_many()")
        outgoing = [each if isinstance(each, OutgoingMessage) else OutgoingMessage(each) for each in messages]
        for number, message in enumerate(outgoing, 1):
            try:
                check_message(message, priorities=True, sets=True)
            except ValueError as error:
                raise PublishNotAccepted(f"{self.name!r}, message {number} of {len(outgoing)}: {error}") from None
        if outgoing:
            await self._write(lambda store: [*map(store.add, outgoing)])
        else:
            await trio.lowlevel.checkpoint()

    async def send(self, message: OutgoingMessage) -> None:
        """Add a message to the queue; see `links.abc.Publisher.send`.

        Cancellation:
            Nothing is stored, because the message is added after any simulated latency.
        """
        require_trio("send()")
        await self._write(lambda store: store.add_sent(message))

    async def publish_unique(
        self,
        unique_key: str,
        body: bytes,
        headers: Mapping[str, bytes] = NO_HEADERS,
        *,
        key: str | None = None,
        delay: Duration | None = None,
        due: datetime | None = None,
        priority: int | None = None,
        member_of: str | None = None,
    ) -> bool:
        """Add a message, unless one in the queue has its unique key; see `links.sql.SqlPublisher.publish_unique`.

        Args:
            unique_key: Text of 1 to 255 characters.
            body: The message body.
            headers: The message headers.
            key: The partition key, if any.
            delay: How long to postpone delivery by trio's clock, as non-negative seconds or a `timedelta`.
            due: The earliest delivery time, as a timezone-aware `datetime`. See `MemoryBroker.set_time`.
            priority: Lower values are delivered first. None counts as 0.
            member_of: The name of the job set that the message joins. One that has the key already stays in its own.

        Returns:
            True if the message was added, or False if the key was in use.

        Raises:
            ValueError: If `unique_key`, `delay` or `due` is invalid.

        Cancellation:
            Nothing is stored.
        """
        require_trio("publish_unique()")
        message = OutgoingMessage(body, headers, key, self._delay(delay, due), priority=priority, member_of=member_of)
        _checked(unique_key, message)
        return await self._write(lambda store: store.add_unique(message, unique_key) is not None)

    async def replace(
        self,
        unique_key: str,
        body: bytes,
        headers: Mapping[str, bytes] = NO_HEADERS,
        *,
        key: str | None = None,
        delay: Duration | None = None,
        due: datetime | None = None,
        priority: int | None = None,
        keep_due: bool = False,
    ) -> None:
        """Add a message, in place of any waiting one with its unique key; see `links.sql.SqlPublisher.replace`.

        Unlike a row, the message always gets a new id. It stays in the job set of the one that it replaces.

        Args:
            unique_key: Text of 1 to 255 characters.
            body: The message body.
            headers: The message headers.
            key: The partition key, if any.
            delay: How long to postpone delivery by trio's clock, as non-negative seconds or a `timedelta`.
            due: The earliest delivery time, as a timezone-aware `datetime`. See `MemoryBroker.set_time`.
            priority: Lower values are delivered first. None counts as 0.
            keep_due: Whether to keep the due time of a waiting message if that is earlier.

        Raises:
            ValueError: If `unique_key`, `delay` or `due` is invalid.

        Cancellation:
            Nothing is stored.
        """
        require_trio("replace()")
        message = _checked(unique_key, OutgoingMessage(body, headers, key, self._delay(delay, due), priority=priority))
        await self._write(lambda store: store.replace(message, unique_key, keep_due=keep_due))

    async def cancel(self, unique_key: str) -> bool:
        """Remove the waiting message that has a unique key; see `links.sql.SqlPublisher.cancel`.

        Args:
            unique_key: The key that the message was published with.

        Returns:
            True if the message was removed. False if no message has the key, or it is in flight.

        Raises:
            ValueError: If `unique_key` is invalid.

        Cancellation:
            Nothing is removed.
        """
        require_trio("cancel()")
        check_unique_key(unique_key)
        return await self._write(lambda store: store.withdraw(unique_key))

    async def current_time(self) -> datetime:
        """For the runtime: read the broker's clock; see `links.abc.SchedulingPublisher.current_time`.

        Cancellation:
            Has no effect.
        """
        await trio.lowlevel.checkpoint()
        await self._broker.until_up()
        return self._broker.current_time()

    async def publish_ahead(self, unique_key: str, message: OutgoingMessage, due: datetime) -> bool:
        """For the runtime: add a message that is not due yet; see `links.abc.SchedulingPublisher.publish_ahead`.

        Cancellation:
            Nothing is stored.
        """
        _checked(unique_key, message)

        def add(store: MemoryStore) -> bool:
            delay = self._delay(None, due)
            if not delay:
                return False
            return store.add_unique(attrs.evolve(message, deliver_after=delay), unique_key) is not None

        return await self._write(add)

    async def publish_closing(self, after: str, message: OutgoingMessage) -> None:
        """For the runtime: add the closing job of the set `after`, which is parked until the set has ended.

        Raises:
            PublishNotAccepted: The set has a closing job, or the message is invalid. Nothing was stored.

        Cancellation:
            Nothing is stored.
        """
        _checked(after, message)
        await self._write(lambda store: store.add_closing(message, after))

    async def list_ticks(self, names: Sequence[str]) -> Sequence[str]:  # noqa: ARG002 -- all keys will do
        """For the runtime: list the queue's unique keys; see `links.abc.SchedulingPublisher.list_ticks`.

        Cancellation:
            Has no effect.
        """
        await trio.lowlevel.checkpoint()
        await self._broker.until_up()
        return [*self._broker.store(self.name).unique]

    async def cancel_tick(self, unique_key: str) -> bool:
        """For the runtime: remove a schedule's waiting message; see `links.abc.SchedulingPublisher.cancel_tick`.

        Cancellation:
            Nothing is removed.
        """
        return await self.cancel(unique_key)

    def _delay(self, delay: Duration | None, due: datetime | None) -> float | None:
        """Convert `delay` or `due` to seconds from now by the broker's clock, or None if neither is given."""
        when = due_time(delay, due)
        if isinstance(when, datetime):
            return max((when - self._broker.current_time()).total_seconds(), 0.0)
        return when

    async def _write(self, change: Callable[[MemoryStore], T]) -> T:
        """Wait for the connection and any injected latency, then apply `change` to the queue and return its result."""
        await trio.lowlevel.checkpoint()
        await self._broker.until_up()
        store = self._broker.store(self.name)
        if store.faults.slow_publishes:
            await self._simulate_latency(store.faults.slow_publishes)
        return self._store(store, change)

    async def _simulate_latency(self, latency: float) -> None:
        severed = self._broker.severed
        with trio.move_on_after(latency):
            await severed.wait()
        if severed.is_set():
            raise LinkBroken(
                f"{self.name!r} on {self.broker.name}: connection lost while publishing; the message was not stored"
            )

    def _store(self, store: MemoryStore, change: Callable[[MemoryStore], T]) -> T:
        """Change the queue synchronously, so that cancellation cannot separate storing from confirming."""
        faults = store.faults
        if faults.closed:
            raise PublishNotAccepted(
                f"{self.name!r} on {self.broker.name} is closed until reopen() is called; the message was not stored"
            )
        result = change(store)
        store.wake()
        if faults.lost_confirmations:
            faults.lost_confirmations -= 1
            raise LinkBroken(
                f"{self.name!r} on {self.broker.name}: the message was stored, but the confirmation was lost "
                "(injected by lose_confirmations)"
            )
        return result


def _checked(unique_key: str, message: OutgoingMessage) -> OutgoingMessage:
    check_unique_key(unique_key)
    try:
        check_message(message, priorities=True, sets=True)
    except ValueError as error:
        raise PublishNotAccepted(str(error)) from None
    return message
