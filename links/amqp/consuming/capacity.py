"""How many more messages a queue takes before the broker discards some, although it confirms them all."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate, islice
from typing import Any, Final

import trio

from links.amqp.connections.connection import AmqpConnection
from links.amqp.vendors.artemis import ArtemisQueue, artemis_management
from links.amqp.vendors.rabbitmq import QueueInfo

__all__ = ["ArtemisCapacity", "RabbitCapacity", "drops_head", "drops_when_full", "usable_part"]

_OVERHEAD: Final = 64
"""The bytes that RabbitMQ may count beyond the encoded message and its routing key."""
_REMEMBERED: Final = 100_000
_LOOKS: Final = 6
"""How often Artemis's counter is read, at doubling intervals, because it can lag behind a confirmation."""


def usable_part(limit: object, consumers: int) -> float:
    """Return how far to fill a queue. One that is in use keeps half free, for producers and requeued messages."""
    if not isinstance(limit, int) or limit < 0:
        return math.inf
    return math.ceil(limit / 2) if consumers else limit


def _fitting(sizes: Sequence[int], info: QueueInfo, used: float, held: int) -> int:
    """Return how many messages fit under `x-max-length-bytes`. One alone may use more than half of an empty queue."""
    limit = info.arguments["x-max-length-bytes"]
    most = usable_part(limit, consumers=0) - held
    usable = min(usable_part(limit, info.consumers), most)
    if sizes and not info.ready and usable < sizes[0] <= most:
        return 1
    return bisect_right(list(accumulate(sizes)), usable - used)


def drops_head(info: QueueInfo) -> bool:
    """Return whether a RabbitMQ queue discards its oldest messages at a limit that can be read."""
    limits = (info.arguments.get(name) for name in ("x-max-length", "x-max-length-bytes"))
    return info.arguments.get("x-overflow") != "reject-publish" and any(
        usable_part(each, 0) < math.inf for each in limits
    )


def drops_when_full(settings: Mapping[str, Any]) -> bool:
    """Return whether an Artemis address with these settings confirms and discards new messages when it is full."""
    return "DROP" in (settings.get("addressFullMessagePolicy"), settings.get("pageFullMessagePolicy"))


class RabbitCapacity:
    """Follows a RabbitMQ queue through one replay. The methods are those of `QueueAdmin`, and only read."""

    def __init__(self, connection: AmqpConnection, info: QueueInfo) -> None:
        self._connection = connection
        self._info = info
        self._sizes: list[int] = []
        """The sizes of the messages for which `room` last found room."""
        self._own_count = self._own_bytes = 0
        """What the replay has sent since it last saw the queue empty."""
        self.prefetch = 0
        """How many messages one consumer may hold. RabbitMQ leaves those out of the length until they are returned."""
        self._sent = deque[int](maxlen=_REMEMBERED)
        """The sizes of the latest messages that were sent, which are 0 unless bytes are limited."""

    @property
    def bounded(self) -> bool:
        """Whether the queue discards messages at a limit that can be read."""
        return drops_head(self._info)

    @property
    def hides_messages(self) -> bool:
        """Whether the queue itself delays messages, which count towards its limit but are not reported."""
        return self.bounded and self._info.arguments.get("x-delayed-retry-type", "disabled") != "disabled"

    async def room(self, count: int, sizes: Iterable[int], max_size: int | None) -> int:
        """Apply `x-max-length` and `x-max-length-bytes`. `sizes` is read only for the latter."""
        info = self._info = await self._connection.queue(self._info.name)
        max_length = usable_part(info.arguments.get("x-max-length"), info.consumers)
        max_bytes = usable_part(info.arguments.get("x-max-length-bytes"), info.consumers)
        if not self.bounded:
            return count
        if info.ready is None:
            return 0
        held = [*islice(reversed(self._sent), info.consumers * self.prefetch)]  # by consumers, for all that we know
        max_length = min(max_length, usable_part(info.arguments.get("x-max-length"), consumers=0) - len(held))
        count = int(max(0, min(count, max_length - info.ready)))
        if max_bytes == math.inf:
            return count
        if not info.ready:
            self._own_count = self._own_bytes = 0
        # RabbitMQ does not report bytes, so any message that may be another's counts as the largest possible.
        only_ours = not info.ready or (info.ready == self._own_count and not info.consumers)
        used = self._own_bytes if only_ours else info.ready * (max_size or math.inf)
        stored = [each + len(info.name.encode()) + _OVERHEAD for each in islice(sizes, count)]
        self._sizes = stored[: _fitting(stored, info, used, sum(held))]
        return len(self._sizes)

    async def discarded(self, sent: int) -> int:
        """Notice a limit that a policy sets: without consumers or expiry, the queue must grow by what was sent."""
        before, after = self._info, await self._connection.queue(self._info.name)
        self._sent += self._sizes or [0] * sent
        self._own_count += sent
        self._own_bytes += sum(self._sizes)
        if before.consumers or after.consumers or "x-message-ttl" in after.arguments:
            return 0
        return 0 if before.ready is None or after.ready is None else max(0, before.ready + sent - after.ready)


class ArtemisCapacity:
    """Follows an Artemis queue through one replay. The methods are those of `QueueAdmin`, and only read."""

    def __init__(self, connection: AmqpConnection, queue: ArtemisQueue, settings: Mapping[str, Any]) -> None:
        self._connection = connection
        self._queue = queue
        self._settings = settings
        self._drops = drops_when_full(settings)
        self._stops = settings.get("addressFullMessagePolicy") in ("DROP", "FAIL", "BLOCK")
        """Whether a full address takes no more messages, instead of paging them."""
        self._counted = self._drops
        """Whether to check that each batch has arrived. That needs a queue of this name, or a reason for doubt."""

    @property
    def bounded(self) -> bool:
        """Whether the queue discards messages at a limit."""
        return self._queue.ring_size >= 0 or self._drops

    @classmethod
    async def of(cls, connection: AmqpConnection, name: str) -> ArtemisCapacity:
        """Read the limits of a queue, or those that it will have when the first message creates it."""
        async with artemis_management(connection) as client:
            return cls(connection, *await client.describe(name))

    async def room(self, count: int, _sizes: Iterable[int], _max_size: int | None) -> int:
        """Apply the ring size. Near another limit send singly, because only the broker knows a message's size."""
        async with artemis_management(self._connection) as client:
            if (queue := await client.queue(self._queue.name)) is None:
                return 1 if self.bounded or self._stops else count
            self._queue = queue
            self._counted = True
            if self._stops:
                count = 1 if self._drops else count
                for limit, operation in (("maxSizeBytes", "getAddressSize"), ("maxSizeMessages", "getMessageCount")):
                    if (most := usable_part(self._settings.get(limit), queue.consumers)) < math.inf:
                        full = await client.call(f"address.{queue.address}", operation) >= most
                        count = min(count, 0 if full else 1)
        return int(max(0, min(count, usable_part(queue.ring_size, queue.consumers) - queue.messages)))

    async def discarded(self, sent: int) -> int:
        """Notice what never arrived, as with a filter, a disabled queue, or a limit such as `global-max-size`."""
        missing = 0
        for look in range(_LOOKS if self._counted else 0):
            await trio.sleep(0.02 * (2**look - 1))
            async with artemis_management(self._connection) as client:
                after = await client.queue(self._queue.name)
            if not (missing := sent if after is None else max(0, self._queue.added + sent - after.added)):
                break
        return missing
