"""The job sets of a `MemoryBroker`. `settlement.sets` explains them, and `MemoryStore` parks and wakes their jobs."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence
from typing import Any

import trio

from links.abc import SetStore, Source
from links.memory.message import MemoryMessage
from links.memory.store import StoringBroker
from settlement.delivery import Delivery
from settlement.sets import Deletion, SetProgress

# ruff: noqa: D102 -- `SetStore` describes them


class MemorySets(SetStore):
    """The sets in all the queues of one broker. See `SetStore` for the methods, none of which is ever half done."""

    wakes_itself = True

    def __init__(self, broker: StoringBroker) -> None:
        self.broker = self._broker = broker

    async def _connected(self) -> None:
        await trio.lowlevel.checkpoint()
        await self._broker.until_up()

    async def may_close(self, source: Source[Any], deliveries: Sequence[Delivery[Any]]) -> bool:
        await self._connected()
        store = self._broker.store(source.name)
        for delivery in deliveries:
            name = delivery.after or ""
            if name in self._broker.members or name not in store.unique or store.unique[name].id != delivery.id:
                return False
        return True

    async def wake(self, names: Collection[str] | None) -> int:  # noqa: ARG002 -- no ended set has a parked job
        await trio.lowlevel.checkpoint()
        return 0

    async def progress(self, name: str) -> SetProgress:
        await self._connected()
        return SetProgress(self._broker.members.count(name), self._broker.dead_members.count(name))

    async def delete_some(self, names: Collection[str]) -> Deletion:
        await self._connected()
        broker = self._broker
        # Sets are taken in a fixed order, so that a test takes the same path in every run.
        ordered = sorted(names)
        closing = [(store.unique[name], store.name) for name in ordered for store in broker.closing_stores_of(name)]
        # The closing jobs go first, because the last member to leave would wake them.
        self._delete(closing)
        members = [member for name in ordered for member in broker.members.of(name)]
        nested = {message.after for message, _ in members if message.after is not None}
        self._delete(members)
        is_complete = not any(name in broker.members for name in nested)
        return Deletion(len(closing) + len(members), nested, is_complete)

    def _delete(self, messages: Sequence[tuple[MemoryMessage, str]]) -> None:
        """Delete messages, each of which is given with the name of its queue."""
        by_queue = defaultdict[str, list[MemoryMessage]](list)
        for message, queue in messages:
            by_queue[queue].append(message)
        for queue, chosen in by_queue.items():
            store = self._broker.store(queue)
            store.remove(chosen)
            store.wake()
