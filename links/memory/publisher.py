"""The publisher of a `MemoryBroker`."""

from __future__ import annotations

import trio

from links.abc import Publisher, require_trio
from links.errors import LinkBroken, PublishNotAccepted
from links.memory.store import MemoryStore, StoringBroker
from settlement.delivery import OutgoingMessage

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

    async def send(self, message: OutgoingMessage) -> None:
        """Add a message to the queue; see `links.abc.Publisher.send`.

        Cancellation:
            Nothing is stored, because the message is added after any simulated latency.
        """
        require_trio("send()")
        await trio.lowlevel.checkpoint()
        await self._broker.until_up()
        store = self._broker.store(self.name)
        if store.faults.slow_publishes:
            await self._simulate_latency(store.faults.slow_publishes)
        self._store(store, message)

    async def _simulate_latency(self, seconds: float) -> None:
        severed = self._broker.severed
        with trio.move_on_after(seconds):
            await severed.wait()
        if severed.is_set():
            raise LinkBroken(
                f"{self.name!r} on {self.broker.name}: connection lost while publishing; the message was not stored"
            )

    def _store(self, store: MemoryStore, message: OutgoingMessage) -> None:
        """Store the message synchronously, so that cancellation cannot separate storing from confirming."""
        faults = store.faults
        if faults.closed:
            raise PublishNotAccepted(
                f"{self.name!r} on {self.broker.name} is closed until reopen() is called; the message was not stored"
            )
        store.add(message)
        store.wake()
        if faults.lost_confirmations:
            faults.lost_confirmations -= 1
            raise LinkBroken(
                f"{self.name!r} on {self.broker.name}: the message was stored, but the confirmation was lost "
                "(injected by lose_confirmations)"
            )
