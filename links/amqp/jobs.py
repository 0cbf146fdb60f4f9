"""The source and the publisher of a job, which lose no message whatever the broker turns out to be."""

# ruff: noqa: SLF001 -- `JobSource` reads the options of an instance of its base class

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from typing import Any, Final, cast

import attrs

from links.abc import Link, Lost
from links.amqp.addresses import Queue
from links.amqp.connections.connection import AmqpConnection
from links.amqp.consuming.holding import MAX_HELD, HoldLimit, hold_limit
from links.amqp.consuming.link import AmqpLink
from links.amqp.publisher import AmqpPublisher
from links.amqp.source import DEFAULT_DELAYS, AmqpSource
from links.amqp.vendors.rabbitmq import QueueInfo, delays_natively
from links.errors import LinkBroken, LinkRefused
from links.publishing import Confirmation
from links.runtime import READING_POLICY
from settlement.amqp import Accepted, Delays, SettlementAction
from settlement.delays import Hold, Native, Scheduled
from settlement.delivery import Delivery, OutgoingMessage
from settlement.ledger import FinalStatus
from settlement.outcomes import Drop, Duration
from settlement.plans import Plan
from settlement.policy import Ending, Policy
from settlement.prefetch import MAX_BYTES

__all__ = ["JobPublisher", "JobSource"]

_HOLD: Final = Hold(MAX_HELD)
_SCHEDULED: Final = Scheduled("x-opt-delivery-delay")
_DISCARD: Final[Plan[SettlementAction]] = Plan(FinalStatus.DROPPED, Accepted())
"""A rejected message would reach the dead letters, without a cause, and a replay would run it again."""


class JobPublisher(AmqpPublisher):
    """Marks every message as durable, unless the broker has `durable=False`."""

    async def _start_publish(self, message: OutgoingMessage) -> Confirmation:
        return await super()._start_publish(attrs.evolve(message, durable=True))


class JobSource(AmqpSource):
    """A source with the options of another. If that has no `delays`, this one chooses them each time it attaches.

    The runtime reads `limit` before the queue is known, so the limit always has room for `Hold`. The link asks
    for more deliveries only as it holds some, or, without a `credit`, as its handlers prove to be quick.
    """

    _durable_copies = True
    _isolates_where_possible = True

    def __init__(self, like: AmqpSource) -> None:
        self._chooses = like._delays is DEFAULT_DELAYS and not like.at_most_once
        super().__init__(
            like._broker,
            like.address,
            delays=_HOLD if self._chooses else like._delays,
            settle=like._settle,
            credit=like._credit,
            count="broker" if like._counted_by_broker else "copies",
        )
        self._examined = False

    def decide(self, outcome: Ending, delivery: Delivery[Any], policy: Policy) -> Plan[SettlementAction]:
        """Like `AmqpSource.decide`, except that `Drop` accepts the message."""
        if type(outcome) is Drop and not self.at_most_once:
            return _DISCARD
        return super().decide(outcome, delivery, policy)

    def _check_support(
        self, connection: AmqpConnection, info: QueueInfo | None, subscription: str, policy: Policy
    ) -> None:
        if self._chooses and (delays := self._best_delays(connection, info)) != self._delays:
            self._use(delays)
        super()._check_support(connection, info, subscription, policy)

    def _best_delays(self, connection: AmqpConnection, info: QueueInfo | None) -> Delays:
        """Let the broker keep a delayed message where it can. Otherwise, and in doubt, keep it unsettled."""
        if delays_natively(connection.peer, None if info is None else info.kind) and not self._restrictions.no_native:
            return Native()
        if connection.peer.is_activemq and isinstance(self._address, Queue) and not self._restrictions.no_copies:
            return _SCHEDULED
        return _HOLD

    def _size_prefetch(self, link: AmqpLink, policy: Policy) -> None:
        """A link for one probe or suspect has no `credit` to spare, and one that stays attached in a pause hoards."""
        if policy is READING_POLICY:
            return
        credit = int(link.limit) - (self.held or 0)
        most = self._restrictions.max_prefetch
        fixed = self._credit is not None or self.at_most_once
        if 1 < credit < most and link.detaches_on_pause and not fixed:
            link.read_ahead(credit // 2, most)
        elif self._chooses and credit > 0:
            link.prefetch = credit
        if link.prefetch is not None:
            link.replace_held(self._hold_limit)

    def _hold_limit(self) -> HoldLimit:
        """Return how much the link may hold. The queue decides that only if this source has chosen `Hold` itself."""
        if self._delays is _HOLD:
            return self._restrictions.max_held
        return HoldLimit(max(self.held or 0, MAX_HELD), MAX_BYTES)

    def most_unsettled(self, limit: int, info: QueueInfo | None) -> int:
        """Return how much of a subscription's `limit` its link uses on this RabbitMQ queue."""
        if self._chooses and info is not None:
            return limit - MAX_HELD + hold_limit(info).count
        return limit

    def _most_waiting(self) -> int:
        if self._delays is _HOLD:
            return self._restrictions.max_held.count
        return super()._most_waiting()

    @asynccontextmanager
    async def attach(
        self,
        subscription: str,
        lost: Lost,
        close_timeout: Duration,
        policy: Policy = Policy(),
        *,
        limit: int = 1,
        size: int = 1,
    ) -> AsyncGenerator[Link[bytes], None]:
        """See `AmqpSource.attach`. Cancellation: detaches the link, shielded for up to `close_timeout`."""
        async with super().attach(subscription, lost, close_timeout, policy, limit=limit, size=size) as link:
            connection = self._broker.connection
            if connection.peer.is_rabbitmq and not self._examined:
                await self._require_dead_letter_queue(connection, subscription, policy)
            self._examined = True
            amqp_link = cast("AmqpLink", link)
            amqp_link.releases_interrupted = True
            amqp_link.serial = limit == self.limit(concurrency=1, size=size)
            yield link

    async def _require_dead_letter_queue(self, connection: AmqpConnection, subscription: str, policy: Policy) -> None:
        if isinstance(to := policy.dead_letter, str):
            try:
                with suppress(LinkBroken):  # a slow broker must not keep the consumer from starting
                    await connection.sender(Queue(to))
            except LinkRefused as error:
                text = (
                    f"cannot publish dead letters to {to!r}: {error}; run `trio-settlement create` if the queue is "
                    "missing, or allow this user to write to it"
                )
                raise self._add_context(subscription, LinkRefused(text)) from error
