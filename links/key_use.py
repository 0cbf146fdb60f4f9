"""How operators' tools read what the keys of a queue are using of their limit."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import NamedTuple

from settlement.limits import Limit


class KeysUse(NamedTuple):
    """What all the keys of a queue are using of a `Limit` with `per_key=True`. Messages without a key have no limit.

    An expired lease is not counted, because its message may start again.

    Attributes:
        most_leases: The number of leases of the key that has the most.
        full: The number of keys that are at the limit's concurrency.
        waiting: The number of keys whose next time has not come, because of the rate or a slow-down.
        longest_wait: The seconds until the last of those times, or 0.
        holds_back: Whether a key that is full or waiting has a message that could otherwise start.
        is_partial: Whether there was too much to read, so that the figures may be too low.
    """

    most_leases: int = 0
    full: int = 0
    waiting: int = 0
    longest_wait: float = 0.0
    holds_back: bool = False
    is_partial: bool = False


class HasKeyLimits(ABC):
    """A further base class for the `QueueAdmin` of a transport whose queues can have a limit for each key."""

    @abstractmethod
    async def keys_use(self, limit: Limit) -> KeysUse:
        """Return what the keys are using of `limit`, which the queue must have. Its broker must be open.

        Raises:
            LinkError: The broker is unreachable, or a table is missing.

        Cancellation:
            Has no effect.
        """
