"""Reads the optional parts of the transport interface.

A transport that was written before one of them existed may lack an argument, or use a name for something else. So a
value counts only if it has the declared type.
"""

from __future__ import annotations

from collections.abc import Set as AbstractSet
from contextlib import AbstractAsyncContextManager
from typing import Any, TypeVar

from links.abc import Link, Lost, Received, Source
from settlement.callables import signature_of
from settlement.policy import Policy

__all__ = ["Traits", "attach"]

R = TypeVar("R")


def attach(
    source: Source[R], subscription: str, lost: Lost, close_timeout: float, policy: Policy, **options: int
) -> AbstractAsyncContextManager[Link[R]]:
    """Call `source.attach`, leaving out the options (`limit`, `size`) that it does not declare."""
    declared = signature_of(source.attach).parameters
    if not any(parameter.kind is parameter.VAR_KEYWORD for parameter in declared.values()):
        options = {name: value for name, value in options.items() if name in declared}
    return source.attach(subscription, lost, close_timeout, policy, **options)


class Traits:
    """The optional attributes of a `Source` and its `Link`, with a default for any that has the wrong type.

    They keep their names. Those that can change are properties.
    """

    def __init__(self, source: Source[Any], link: Link[Any]) -> None:
        self._link = link
        self._at_most_once = source.at_most_once
        self.held = _count(source.held)
        self.refunds = source.refunds is True
        self.has_due_times = source.has_due_times is True
        self.needs_consumer = link.needs_consumer is True
        self.pipelines = link.pipelines is True
        self.broker_dead_letters = link.broker_dead_letters is True
        self.keeps_leases = link.keeps_leases is True and source.lease is not None
        is_set = isinstance(link.settle_alone, AbstractSet)
        self.settle_alone: AbstractSet[Received[Any]] = link.settle_alone if is_set else frozenset()

    @property
    def can_detach(self) -> bool:
        """Whether a pause may release the prefetched deliveries and close the link."""
        return self._link.detaches_on_pause and not self._at_most_once

    @property
    def counts_crashes(self) -> bool:
        """Whether a crash raises the link's redelivery count, as crash isolation needs. See `Link.counts_crashes`."""
        return self._link.counts_crashes is True

    @property
    def prefetch(self) -> int | None:
        """The most deliveries that the broker sends at present, or None if that does not vary below the limit."""
        return _count(self._link.prefetch)

    @property
    def overlap_from(self) -> int | None:
        """The size from which a batch's settlements get a call of their own, or None for never."""
        return _count(self._link.overlap_from)


def _count(value: object) -> int | None:
    return value if type(value) is int else None
