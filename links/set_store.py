"""The interface through which the runtime reads and changes job sets. `settlement.sets` explains them."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

import attrs

from links.abc import Broker, Source
from settlement.delivery import Delivery
from settlement.sets import SetRoles


@attrs.frozen
class SetProgress:
    """How far a job set has come. Members that have succeeded leave no trace, so they are not counted.

    Attributes:
        waiting: The number of members that have not ended: those that are ready, delayed, being retried or running.
        failed: The number of members that are dead letters.
    """

    waiting: int
    failed: int


class Deletion(NamedTuple):
    """The result of one step of cancelling sets.

    Attributes:
        deleted: The number of jobs that it has deleted.
        nested: The sets whose closing jobs were among the deleted members.
        is_complete: Whether no job of these sets, or of the `nested` ones, is left.
    """

    deleted: int
    nested: Collection[str]
    is_complete: bool


class SetStore(ABC):
    """The job sets of one database, in all its queues, including those that this process knows nothing of.

    The methods run under trio, while the broker is open. They raise `LinkRefused` if a table is unusable, and another
    `LinkError` if the database fails.

    Attributes:
        broker: The broker through which the queues are reached.
        wakes_itself: Whether closing jobs become due without any call of `wake`.
        wakes_at_once: If `wake` finds at least this many, it may have left some for the next call.
    """

    broker: Broker
    wakes_itself = False
    wakes_at_once: float = math.inf

    @abstractmethod
    async def may_close(self, source: Source[Any], deliveries: Sequence[Delivery[Any]]) -> bool:
        """Return whether all these closing jobs are still in their queue, and none of their sets has a member left.

        The answer is true of one moment, for all queues together. Cancellation: no effect.
        """

    @abstractmethod
    async def wake(self, names: Collection[str] | None) -> int:
        """Make the parked closing jobs of those sets due that have ended. None stands for all sets.

        Return how many it has found, including any that another process is waking.

        Cancellation: they may have been woken.
        """

    @abstractmethod
    async def progress(self, name: str) -> SetProgress:
        """Count the members of a set, at one moment. Cancellation: no effect."""

    @abstractmethod
    async def delete_some(self, names: Collection[str]) -> Deletion:
        """Delete the closing jobs of some sets and many of their members, even running ones, in one transaction.

        Cancellation: the transaction may or may not commit.
        """


class InSets(NamedTuple):
    """The part that a queue takes in job sets.

    Attributes:
        store: The sets.
        roles: What its messages can be in them.
    """

    store: SetStore
    roles: SetRoles


def in_sets(source: Source[Any]) -> InSets | None:
    """Return the part that a queue takes in job sets, or None if it takes none. This does no I/O."""
    hook = getattr(source, "_in_sets", None)
    found: InSets | None = None if hook is None else hook()
    return found


def set_store_of(broker: Broker) -> SetStore | None:
    """Return the sets of a broker's standard tables or queues, or None if its transport has no sets."""
    hook = getattr(broker, "_set_store", None)
    found: SetStore | None = None if hook is None else hook()
    return found
