"""The source and the publisher of a job, which lose no message whatever the broker turns out to be."""

# ruff: noqa: SLF001 -- `JobSource` reads the options of an instance of its base class

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

import attrs

from links.abc import Link, Lost, Publisher
from links.amqp.addresses import Queue
from links.amqp.artemis import artemis_management
from links.amqp.capacity import ArtemisCapacity, drops_head
from links.amqp.connection import AmqpConnection
from links.amqp.publisher import AmqpPublisher
from links.amqp.rabbitmq import QueueInfo, delays_natively
from links.amqp.source import DEFAULT_DELAYS, AmqpSource
from links.errors import LinkBroken, LinkRefused
from settlement.amqp import Accepted, Delays, SettlementAction
from settlement.delays import Hold, Native, Scheduled
from settlement.delivery import Delivery, OutgoingMessage
from settlement.ledger import FinalStatus
from settlement.outcomes import Drop, Duration
from settlement.plans import Plan
from settlement.policy import Ending, Policy

__all__ = ["JobPublisher", "JobSource"]

_HOLD: Final = Hold(100)
_SCHEDULED: Final = Scheduled("x-opt-delivery-delay")
_DISCARD: Final[Plan[SettlementAction]] = Plan(FinalStatus.DROPPED, Accepted())
"""A rejected message would reach the dead letters, without a cause, and a replay would run it again."""


class JobPublisher(AmqpPublisher):
    """Marks every message as durable, unless the broker has `durable=False`."""

    async def send(self, message: OutgoingMessage) -> None:
        """See `AmqpPublisher.send`. Cancellation: the message may or may not be published."""
        await super().send(attrs.evolve(message, durable=True))


class JobSource(AmqpSource):
    """A source with the options of another. If that has no `delays`, this one chooses them each time it attaches.

    The runtime reads `limit` before the queue is known, so the limit always has room for `Hold`. A link that uses
    another kind of delay does not ask for that many.
    """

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
        self._takes_copies = True
        """False if Artemis is known to discard or refuse a scheduled copy, or to discard another message for it."""
        self._examined = False

    def _copies_to(self, annotation: str | None) -> Publisher:
        return JobPublisher(self._broker, self._address, annotation=annotation)

    def decide(self, outcome: Ending, delivery: Delivery[Any], policy: Policy) -> Plan[SettlementAction]:
        """Like `AmqpSource.decide`, except that `Drop` accepts the message."""
        if type(outcome) is Drop and not self.at_most_once:
            return _DISCARD
        return super().decide(outcome, delivery, policy)

    def _check_support(
        self, connection: AmqpConnection, info: QueueInfo | None, subscription: str, policy: Policy
    ) -> None:
        if self._chooses:
            self._use(self._safe_delays(connection, info))
        super()._check_support(connection, info, subscription, policy)

    def _safe_delays(self, connection: AmqpConnection, info: QueueInfo | None) -> Delays:
        """Let the broker keep a delayed message where it can. Otherwise, and in doubt, keep it unsettled."""
        if delays_natively(connection.peer, None if info is None else info.kind):
            # RabbitMQ 4.3 stops serving a queue for good if it has to drop its head and all messages are delayed.
            return _HOLD if info is not None and drops_head(info) else Native()
        if connection.peer.is_activemq and isinstance(self._address, Queue) and self._takes_copies:
            return _SCHEDULED
        return _HOLD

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
        await self._broker.until_up()
        connection = self._broker.connection
        if connection.peer.is_artemis and not self._examined:
            await self._examine_on_artemis(connection, subscription, policy)
        async with super().attach(subscription, lost, close_timeout, policy, limit=limit, size=size) as link:
            if connection.peer.is_rabbitmq and not self._examined:
                await self._require_dead_letter_queue(connection, subscription, policy)
            self._examined = True
            if self._chooses and self._delays is not _HOLD and limit > _HOLD.max_held:
                link.prefetch = limit - _HOLD.max_held
            yield link

    async def _examine_on_artemis(self, connection: AmqpConnection, subscription: str, policy: Policy) -> None:
        """Read the queue's limits, and refuse names that lose messages. Without the permission, assume the defaults."""
        if not isinstance(self._address, Queue):
            return
        try:
            self._takes_copies = (await ArtemisCapacity.of(connection, self.name)).takes_copies
            names = (self.name, policy.dead_letter) if isinstance(policy.dead_letter, str) else (self.name,)
            async with artemis_management(connection) as client:
                queues = {name: await client.queue(name) for name in names}
        except (LinkBroken, LinkRefused):
            return
        for name, queue in queues.items():
            if queue is not None and name == queue.name != queue.address:
                qualified = f"{queue.address}::{name}"
                remedy = f"source=broker.queue({qualified!r})" if name == self.name else f"dead_letter={qualified!r}"
                reason = f"queue {name!r} belongs to address {queue.address!r}"
                error = LinkRefused(f"{reason}, so Artemis would discard what is published to it; pass {remedy}")
                raise self._add_context(subscription, error)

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
