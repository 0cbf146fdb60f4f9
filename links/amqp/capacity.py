"""How many more messages a queue takes before the broker discards some, although it confirms them all."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate, islice
from typing import Any, Final

from links.amqp.artemis import ArtemisQueue, artemis_management
from links.amqp.connection import AmqpConnection
from links.amqp.rabbitmq import QueueInfo

__all__ = ["ArtemisCapacity", "RabbitCapacity"]

_OVERHEAD: Final = 64
"""The bytes that RabbitMQ may count beyond the encoded message and its routing key."""


def _usable(limit: object, consumers: int) -> float:
    """Return how far to fill a queue. One that is in use keeps half free, for producers and requeued messages."""
    if not isinstance(limit, int) or limit < 0:
        return math.inf
    return math.ceil(limit / 2) if consumers else limit


def _fitting(sizes: Sequence[int], info: QueueInfo, used: float) -> int:
    """Return how many messages fit under `x-max-length-bytes`. One alone may use more than half of an empty queue."""
    limit = info.arguments["x-max-length-bytes"]
    if sizes and not info.ready and _usable(limit, info.consumers) < sizes[0] <= _usable(limit, consumers=0):
        return 1
    return bisect_right(list(accumulate(sizes)), _usable(limit, info.consumers) - used)


class RabbitCapacity:
    """Follows a RabbitMQ queue through one replay. The methods are those of `QueueAdmin`, and only read."""

    def __init__(self, connection: AmqpConnection, info: QueueInfo) -> None:
        self._connection, self._info = connection, info
        self._sizes: list[int] = []
        """The sizes of the messages for which `room` last found room."""
        self._own_count = self._own_bytes = 0
        """What the replay has sent since it last saw the queue empty."""

    async def room(self, count: int, sizes: Iterable[int], max_size: int | None) -> int:
        """Apply `x-max-length` and `x-max-length-bytes`. `sizes` is read only for the latter."""
        info = self._info = await self._connection.queue(self._info.name)
        max_length = _usable(info.arguments.get("x-max-length"), info.consumers)
        max_bytes = _usable(info.arguments.get("x-max-length-bytes"), info.consumers)
        if info.arguments.get("x-overflow") == "reject-publish" or max_length == max_bytes == math.inf:
            return count
        if info.ready is None:
            return 0
        count = int(max(0, min(count, max_length - info.ready)))
        if max_bytes == math.inf:
            return count
        if not info.ready:
            self._own_count = self._own_bytes = 0
        # RabbitMQ does not report bytes, so any message that may be another's counts as the largest possible.
        only_ours = not info.ready or (info.ready == self._own_count and not info.consumers)
        used = self._own_bytes if only_ours else info.ready * (max_size or math.inf)
        stored = [each + len(info.name.encode()) + _OVERHEAD for each in islice(sizes, count)]
        self._sizes = stored[: _fitting(stored, info, used)]
        return len(self._sizes)

    async def discarded(self, sent: int) -> int:
        """Notice a limit that a policy sets: without consumers or expiry, the queue must grow by what was sent."""
        before, after = self._info, await self._connection.queue(self._info.name)
        self._own_count += sent
        self._own_bytes += sum(self._sizes)
        if before.consumers or after.consumers or "x-message-ttl" in after.arguments:
            return 0
        return 0 if before.ready is None or after.ready is None else max(0, before.ready + sent - after.ready)


class ArtemisCapacity:
    """Follows an Artemis queue through one replay. The methods are those of `QueueAdmin`, and only read."""

    def __init__(self, connection: AmqpConnection, queue: ArtemisQueue, settings: Mapping[str, Any]) -> None:
        self._connection, self._queue, self._settings = connection, queue, settings
        self._drops = "DROP" in (settings.get("addressFullMessagePolicy"), settings.get("pageFullMessagePolicy"))

    @classmethod
    async def of(cls, connection: AmqpConnection, name: str) -> ArtemisCapacity:
        """Read the limits of a queue, or those that it will have when the first message creates it."""
        async with artemis_management(connection) as client:
            queue = await client.queue(name)
            settings = await client.settings(queue.address if queue else name.partition("::")[0])
        queue = queue or ArtemisQueue(name, name, 0, 0, 0, 0, 0, settings.get("defaultRingSize", -1))
        return cls(connection, queue, settings)

    async def room(self, count: int, _sizes: Iterable[int], _max_size: int | None) -> int:
        """Apply the ring size. Under the DROP policy send singly, because only the broker knows a message's size."""
        if self._queue.ring_size < 0 and not self._drops:
            return count
        async with artemis_management(self._connection) as client:
            if (queue := await client.queue(self._queue.name)) is None:
                return 1
            self._queue = queue
            if self._settings.get("addressFullMessagePolicy") == "DROP":
                count = 1
                for limit, operation in (("maxSizeBytes", "getAddressSize"), ("maxSizeMessages", "getMessageCount")):
                    most = _usable(self._settings.get(limit), queue.consumers)
                    if most < math.inf and await client.call(f"address.{queue.address}", operation) >= most:
                        count = 0
        return int(max(0, min(count, _usable(queue.ring_size, queue.consumers) - queue.messages)))

    async def discarded(self, sent: int) -> int:
        """Notice what the DROP policy discarded for a limit that `room` does not see, such as `global-max-size`."""
        if not self._drops:
            return 0
        async with artemis_management(self._connection) as client:
            after = await client.queue(self._queue.name)
        return sent if after is None else max(0, self._queue.added + sent - after.added)
