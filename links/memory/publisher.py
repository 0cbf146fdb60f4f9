"""The publisher of a `MemoryBroker`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import trio

from links.abc import Publisher, require_trio
from links.errors import LinkBroken, PublishNotAccepted
from links.memory.store import MemoryStore, StoringBroker
from settlement.delivery import NO_HEADERS, OutgoingMessage, check_message
from settlement.outcomes import Duration, seconds

__all__ = ["MemoryPublisher"]


class MemoryPublisher(Publisher):
    """A publisher to an in-memory queue, created by `MemoryBroker.publisher`."""

    def __init__(self, broker: StoringBroker, name: str) -> None:
        if not name:
            raise ValueError("the queue name must not be empty")
        self.broker = self._broker = broker
        self.name = name

    def __repr__(self) -> str:
        return f"<MemoryPublisher to {self.name!r} on {self.broker.name}>"

    async def publish(
        self,
        body: bytes,
        headers: Mapping[str, bytes] = NO_HEADERS,
        *,
        key: str | None = None,
        delay: Duration | None = None,
    ) -> None:
        """Add a message to the queue; see `links.abc.Publisher.publish`.

        Args:
            body: The message body.
            headers: The message headers.
            key: The partition key, if any.
            delay: How long to postpone delivery by trio's clock, as non-negative seconds or a `timedelta`.

        Raises:
            ValueError: If `delay` is invalid.

        Cancellation:
            Nothing is stored.
        """
        require_trio("publish()")
        await self.send(OutgoingMessage(body, headers, key, None if delay is None else seconds("delay", delay)))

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
                check_message(message)
            except ValueError as error:
                raise PublishNotAccepted(f"{self.name!r}, message {number} of {len(outgoing)}: {error}") from None
        if outgoing:
            await self._send(outgoing)
        else:
            await trio.lowlevel.checkpoint()

    async def send(self, message: OutgoingMessage) -> None:
        """Add a message to the queue; see `links.abc.Publisher.send`.

        Cancellation:
            Nothing is stored, because the message is added after any simulated latency.
        """
        require_trio("send()")
        await self._send([message])

    async def _send(self, messages: Sequence[OutgoingMessage]) -> None:
        await trio.lowlevel.checkpoint()
        await self._broker.until_up()
        store = self._broker.store(self.name)
        if store.faults.slow_publishes:
            await self._simulate_latency(store.faults.slow_publishes)
        self._store(store, messages)

    async def _simulate_latency(self, latency: float) -> None:
        severed = self._broker.severed
        with trio.move_on_after(latency):
            await severed.wait()
        if severed.is_set():
            raise LinkBroken(
                f"{self.name!r} on {self.broker.name}: connection lost while publishing; the message was not stored"
            )

    def _store(self, store: MemoryStore, messages: Sequence[OutgoingMessage]) -> None:
        """Store the messages synchronously, so that cancellation cannot separate storing from confirming."""
        faults = store.faults
        if faults.closed:
            raise PublishNotAccepted(
                f"{self.name!r} on {self.broker.name} is closed until reopen() is called; the message was not stored"
            )
        for message in messages:
            store.add(message)
        store.wake()
        if faults.lost_confirmations:
            faults.lost_confirmations -= 1
            raise LinkBroken(
                f"{self.name!r} on {self.broker.name}: the message was stored, but the confirmation was lost "
                "(injected by lose_confirmations)"
            )
