"""The source and the publisher of a job, which lose no message whatever the broker turns out to be."""

# ruff: noqa: SLF001 -- `JobSource` reads the options of an instance of its base class

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from typing import Any, Final, cast

import attrs

from links.abc import Link, Lost, log
from links.amqp.addresses import Address, Queue
from links.amqp.connections.base_broker import BaseBroker
from links.amqp.connections.connection import AmqpConnection
from links.amqp.consuming.holding import MAX_HELD, HoldLimit, hold_limit
from links.amqp.consuming.link import AmqpLink
from links.amqp.publisher import AmqpPublisher
from links.amqp.source import DEFAULT_DELAYS, AmqpSource
from links.amqp.suitability import dead_letter_problem, loss_warning, sharing_problem
from links.amqp.vendors.artemis import ArtemisQueue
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
"""The plan for a job's `Drop`, which accepts the message instead of rejecting it.

A rejected message would reach the dead letters, without a cause, and a replay would run it again.
"""


class JobPublisher(AmqpPublisher):
    """A job's publisher, which marks every message as durable, unless the broker has `durable=False`.

    It warns once if Artemis may not keep the jobs, unless the queue `is_own`, which means that the job names it as its
    source.
    """

    def __init__(self, broker: BaseBroker, address: Address, *, is_own: bool = False) -> None:
        super().__init__(broker, address)
        self._is_reviewed = is_own

    async def _start_publish(self, message: OutgoingMessage) -> Confirmation:
        confirmation = await super()._start_publish(attrs.evolve(message, durable=True))
        if not self._is_reviewed:
            self._is_reviewed = True
            queue = self._broker.connection.destination(self.address)  # Attaching the link has looked it up.
            if queue is not None:
                warning = sharing_problem(self.name, queue) or _job_warning(self._broker, self.name, queue)
                if warning is not None:
                    log.warning("job %r: %s", self.name, warning)
        return confirmation


def _job_warning(broker: BaseBroker, name: str, queue: ArtemisQueue) -> str | None:
    """Return a warning if Artemis can discard the jobs of the queue that has the job's name."""
    warning = loss_warning(name, queue, durable=broker.durable is not False)
    if warning is None:
        return None
    return f"{warning}; change the queue, rename the job, or pass Job(…, source=broker.queue(name)) to accept that"


class JobSource(AmqpSource):
    """A job's source, which copies the options of the source `like`, and chooses safe `delays` if that has none.

    The delays are chosen at each attach, to suit the broker and the queue.

    The runtime reads `limit` before the queue is known, so the limit always has room for `Hold`. The link asks
    for more deliveries only as it holds some, or, without a `credit`, as its handlers prove to be quick.

    Unless `like` `is_own`, which means that the job names it as its source, the queue only has the job's name. It may
    then have been made for something else, so its settings on Artemis are checked.
    """

    _durable_copies = True
    _isolates_where_possible = True

    def __init__(self, like: AmqpSource, *, is_own: bool = False) -> None:
        self._is_own = is_own
        self._chooses_delays = like._delays is DEFAULT_DELAYS and not like.at_most_once
        """Whether this source chooses its `delays` at each attach, because the application set none."""
        super().__init__(
            like._broker,
            like.address,
            delays=_HOLD if self._chooses_delays else like._delays,
            settle=like._settle,
            credit=like._credit,
            count="broker" if like._counted_by_broker else "copies",
        )
        self._dead_letter_checked = False
        """Whether an attach has passed the check of the dead-letter queue, which later attaches skip."""

    def decide(self, outcome: Ending, delivery: Delivery[Any], policy: Policy) -> Plan[SettlementAction]:
        """Turn an outcome into a plan as `AmqpSource.decide` does, except that `Drop` accepts the message."""
        if type(outcome) is Drop and not self.at_most_once:
            return _DISCARD
        return super().decide(outcome, delivery, policy)

    def _check_support(
        self, connection: AmqpConnection, info: QueueInfo | None, subscription: str, policy: Policy
    ) -> None:
        """Choose the delays for this queue, if the application set none, and then check the settings."""
        if self._artemis_queue is not None and not self._is_own and policy is not READING_POLICY:
            if problem := sharing_problem(self.name, self._artemis_queue):
                raise LinkRefused(problem)
            if warning := _job_warning(self._broker, self.name, self._artemis_queue):
                self._warn_once(subscription, f"subscription {subscription!r}: {warning}")
        if self._chooses_delays:
            delays = self._best_delays(connection, info)
            if delays != self._delays:
                self._use_delays(delays)
        super()._check_support(connection, info, subscription, policy)

    def _best_delays(self, connection: AmqpConnection, info: QueueInfo | None) -> Delays:
        """Return the `delays` for a job: on the broker where that is known to be safe, and otherwise `Hold`."""
        kind = None if info is None else info.kind
        if delays_natively(connection.peer, kind) and not self._restrictions.no_native:
            return Native()
        if connection.peer.is_activemq and isinstance(self._address, Queue) and not self._restrictions.no_copies:
            return _SCHEDULED
        return _HOLD

    def _size_prefetch(self, link: AmqpLink, policy: Policy) -> None:
        """Set a new link's `prefetch`, and let it grow with the handlers' pace where that is safe."""
        if policy is READING_POLICY:
            return
        credit = int(link.limit) - (self.held or 0)
        most = self._restrictions.max_prefetch
        fixed = self._credit is not None or self.at_most_once
        # A link for a breaker's probe or a crash suspect takes single messages, so it has no `credit` to spare. A link
        # that stays attached in a pause would keep all that it has read ahead from other consumers.
        if 1 < credit < most and link.detaches_on_pause and not fixed:
            link.read_ahead(slots=credit // 2, limit=most)
        elif self._chooses_delays and credit > 0:
            link.prefetch = credit
        if link.prefetch is not None:
            link.replace_held(self._hold_limit)

    def _hold_limit(self) -> HoldLimit:
        """Return the limit on the deliveries that wait unsettled for a delay or a publish.

        The queue's settings decide it only if this source has chosen `Hold` itself.
        """
        if self._delays is _HOLD:
            return self._restrictions.max_held
        return HoldLimit(max(self.held or 0, MAX_HELD), MAX_BYTES)

    def most_unsettled(self, limit: int, info: QueueInfo | None) -> int:
        """Return the most unsettled deliveries that a subscription with this `limit` has on this RabbitMQ queue."""
        if self._chooses_delays and info is not None:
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
        """Attach a job's link as `AmqpSource.attach` does. The first also checks the dead-letter queue.

        Cancellation: detaches the link, shielded for up to `close_timeout`.
        """
        await self._broker.until_up()
        if self._broker.connection.peer.is_artemis and not self._dead_letter_checked:
            # This comes first, because detaching a link can empty a queue on Artemis.
            await self._review_artemis_dead_letters(self._broker.connection, subscription, policy)
        async with super().attach(subscription, lost, close_timeout, policy, limit=limit, size=size) as link:
            connection = self._broker.connection
            if connection.peer.is_rabbitmq and not self._dead_letter_checked:
                await self._require_dead_letter_queue(connection, subscription, policy)
            self._dead_letter_checked = True
            amqp_link = cast("AmqpLink", link)
            amqp_link.releases_interrupted = True
            amqp_link.serial = limit == self.limit(concurrency=1, size=size)
            yield link

    async def _review_artemis_dead_letters(self, connection: AmqpConnection, subscription: str, policy: Policy) -> None:
        """Raise `LinkRefused` if Artemis would discard all dead letters, and warn if it may discard some."""
        to = policy.dead_letter
        if not isinstance(to, str):
            return
        found = None
        with suppress(LinkBroken):  # An overloaded broker needs its consumers.
            found = await connection.artemis_queue(to)
        if found is None:
            return
        queue, _ = found
        if problem := dead_letter_problem(to, queue):
            raise self._add_context(subscription, LinkRefused(problem))
        if warning := loss_warning(to, queue, durable=self._broker.durable is not False):
            self._warn_once(subscription, f"subscription {subscription!r}: {warning}; choose another dead_letter")

    async def _require_dead_letter_queue(self, connection: AmqpConnection, subscription: str, policy: Policy) -> None:
        """Raise `LinkRefused` if the broker refuses a link to the dead-letter queue that the policy names."""
        to = policy.dead_letter
        if isinstance(to, str):
            try:
                with suppress(LinkBroken):  # a slow broker must not keep the consumer from starting
                    await connection.sender(Queue(to))
            except LinkRefused as error:
                text = (
                    f"cannot publish dead letters to {to!r}: {error}; run `trio-settlement create` if the queue is "
                    "missing, or allow this user to write to it"
                )
                raise self._add_context(subscription, LinkRefused(text)) from error
