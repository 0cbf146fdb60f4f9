"""The source of a job, which loses no message and calls no handler early, whatever the broker turns out to be."""

# ruff: noqa: SLF001 -- `JobSource` reads the options of an instance of its base class

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any, Final, cast

import attrs

from links.abc import READING_POLICY, Link, Lost, Received
from links.amqp.addresses import Queue
from links.amqp.connections.connection import AmqpConnection
from links.amqp.consuming.advice import early_cause, held_delay_warning, is_broker_j
from links.amqp.consuming.holding import MAX_HELD, HoldLimit, hold_limit
from links.amqp.consuming.link import AmqpLink
from links.amqp.consuming.restrictions import UNKNOWN_ON_ARTEMIS
from links.amqp.consuming.timeouts import RepeatedLosses, own_timeout, timeout_properties
from links.amqp.deliveries import can_be_counted, delivery_time
from links.amqp.engine.events import DELIVERY_TIME
from links.amqp.engine.handles import Arrival
from links.amqp.jobs.suitability import (
    dead_letter_problem,
    job_warning,
    loss_warning,
    priority_problem,
    sharing_problem,
)
from links.amqp.source import DEFAULT_DELAYS, AmqpSource
from links.amqp.vendors.rabbitmq import QueueInfo, delays_natively, has_consumer_timeout
from links.amqp.wire.sections import was_acquired
from links.base.publishing import Confirmation
from links.due_times import DueTimes
from links.errors import LinkBroken, LinkRefused, PublishNotAccepted
from settlement.amqp import Accepted, Delays, Kept, SettlementAction
from settlement.amqp_jobs import Waiting, copy_due_in, decide_early, kept_by_link
from settlement.delays import Hold, Native, Scheduled
from settlement.delivery import Delivery
from settlement.due_times import DUE_HEADER, LONGEST_DELAY, longest_delay
from settlement.ledger import FinalStatus
from settlement.outcomes import Drop, Duration, Outcome
from settlement.plans import Plan
from settlement.policy import Policy
from settlement.prefetch import MAX_BYTES

_HOLD: Final = Hold(MAX_HELD)
"""The delays of a queue that may take an unsettled message back, after a time that clients cannot read."""
_UNLIMITED_HOLD: Final = Hold(MAX_HELD, max_delay=LONGEST_DELAY)
_AT_A_TIME: Final = Scheduled(DELIVERY_TIME)
"""The delays on Artemis, which would begin a relative delay again at each of its restarts."""
_AFTER_A_DELAY: Final = Scheduled("x-opt-delivery-delay")
_DUE_HEADER_NAME: Final = DUE_HEADER.encode()
_DELIVERY_TIME_NAME: Final = DELIVERY_TIME.encode()
_DISCARD: Final[Plan[SettlementAction]] = Plan(FinalStatus.DROPPED, Accepted())
"""The plan for a job's `Drop`, which accepts the message instead of rejecting it.

A rejected message would reach the dead letters, without a cause, and a replay would run it again.
"""


class JobSource(AmqpSource):
    """A job's source, which copies the options of the source `like`, and chooses safe `delays` if that has none.

    The delays are chosen at each attach, to suit the broker and the queue.

    The runtime reads `limit` before the queue is known, so the limit always has room for `Hold`. The link asks
    for more deliveries only as it holds some, or, without a `credit`, as its handlers prove to be quick.

    Unless `like` `is_own`, which means that the job names it as its source, the queue only has the job's name. It may
    then have been made for something else, so its settings on Artemis are checked. With `has_priorities`, a queue that
    cannot honour them is refused.
    """

    _is_job = True
    _isolates_where_possible = True

    def __init__(self, like: AmqpSource, *, is_own: bool = False, has_priorities: bool = False) -> None:
        self._is_own = is_own
        self.has_priorities = has_priorities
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
        self.has_due_times = not self.at_most_once
        self._due_times = DueTimes(self.name)
        self._waiting = Waiting()
        """How the queue's messages can wait. Each attach sets this."""
        self._keeps_held = False
        """Whether the link keeps the retries of `Hold`, and replaces what it keeps with copies when it stops."""
        self._within = 0.0
        """The time limit of the job's handler, in seconds, or 0 if it has none."""

    def check_within(self, within: float) -> None:
        """Accept any time limit, because the link asks for a consumer timeout that covers it."""
        self._within = max(self._within, within)

    def _link_properties(self, info: QueueInfo | None) -> dict[str, object]:
        if has_consumer_timeout(self._broker.connection.peer, None if info is None else info.kind):
            return timeout_properties(self._within, info)
        return {}

    def decide(self, outcome: Outcome, delivery: Delivery[Any], policy: Policy) -> Plan[SettlementAction]:
        """Turn an outcome into a plan as `AmqpSource.decide` does, except that `Drop` accepts the message."""
        if type(outcome) is Drop and not self.at_most_once:
            return _DISCARD
        return super().decide(outcome, delivery, policy)

    def _keeping(self, plan: Plan[SettlementAction], retry: Kept, *, always: bool = False) -> Plan[SettlementAction]:
        plan = super()._keeping(plan, retry, always=always)
        return kept_by_link(plan, retry) if self._keeps_held else plan

    def plan_early(self, batch: Sequence[Received[Any]], policy: Policy) -> dict[Received[Any], Plan[Any]]:  # noqa: ARG002
        """Plan how the messages that are not due yet go on waiting; see `links.abc.Source.plan_early`."""
        plans: dict[Received[Any], Plan[Any]] = {}
        for received in batch:
            raw = received.token.raw
            # This runs for every message. Searching for the names is cheaper than parsing the sections before the body.
            before_body = raw[: len(raw) - len(received.delivery.body)]
            if _DUE_HEADER_NAME not in before_body and _DELIVERY_TIME_NAME not in before_body:
                continue
            if plan := self._plan_if_early(received.delivery, received.token):
                plans[received] = plan
        return plans

    def _plan_if_early(self, delivery: Delivery[Any], arrival: Arrival) -> Plan[SettlementAction] | None:
        """Return how a message that may have a due time goes on waiting, or None if it is due."""
        if arrival.has_waited:
            return None
        raw = arrival.raw
        header = delivery.headers.get(DUE_HEADER)
        annotation = delivery_time(raw)
        by_header = 0.0 if header is None else self._due_times.time_left(delivery, header)
        by_annotation = 0.0 if annotation is None else self._due_times.time_left(delivery, annotation)
        left = max(by_header, by_annotation)
        if not left:
            return None

        waiting = self._waiting
        if waiting.native:
            # RabbitMQ observes the annotation only when a message is returned, and not when it is published.
            was_ignored = by_annotation > 0 and was_acquired(raw)
        else:
            was_ignored = isinstance(self._delays, Scheduled) and (by_annotation > 0 or not waiting.scheduled)
        if was_ignored:
            self._due_times.warn_of_early(delivery, left, early_cause(self._broker.connection.peer))
        if not can_be_counted(delivery):
            waiting = attrs.evolve(waiting, copies=False)
        return decide_early(delivery, left, self._facts, waiting, was_ignored=was_ignored)

    async def _start_copy(self, delivery: Delivery[bytes], delay: float, attempt: int) -> Confirmation:
        """Send the copy that replaces a kept message, or raise `LinkError`. Cancellation: it is not sent."""
        if self._restrictions.no_copies is not None:
            raise PublishNotAccepted(self._restrictions.no_copies)
        return await self._copies.start(copy_due_in(delay, delivery, attempt, self._broker.retry_header))

    def _check_support(
        self, connection: AmqpConnection, info: QueueInfo | None, subscription: str, policy: Policy
    ) -> None:
        """Choose the delays for this queue, if the application set none, and then check the settings."""
        if self._artemis_queue is not None and not self._is_own and policy is not READING_POLICY:
            if problem := sharing_problem(self.name, self._artemis_queue):
                raise LinkRefused(problem)
            if warning := job_warning(self.name, self._artemis_queue, durable=self._broker.durable is not False):
                self._warn_once(subscription, f"subscription {subscription!r}: {warning}")
        self._choose_waiting(connection, info)
        super()._check_support(connection, info, subscription, policy)
        if policy is READING_POLICY:
            return

        is_known = info is not None or not connection.peer.is_rabbitmq
        if self.has_priorities and is_known and (problem := priority_problem(connection.peer, info, 0)):
            raise LinkRefused(problem)
        if is_known and self._restrictions is not UNKNOWN_ON_ARTEMIS and isinstance(self._delays, Hold):
            warning = held_delay_warning(longest_delay(policy), self._delays, is_chosen=not self._chooses_delays)
            if warning is not None:
                self._warn_once(subscription, f"subscription {subscription!r}: {warning}")
        timeout = own_timeout(info)
        if timeout is not None and timeout < self._within and self._link_properties(info):
            self._warn_once(
                subscription,
                f"subscription {subscription!r}: queue {self.name!r} has an x-consumer-timeout of {timeout:g} s, in "
                f"which a handler with within={self._within:g} might never finish, so this worker asks for a longer "
                "one; lower within, or raise that timeout",
            )

    def _choose_waiting(self, connection: AmqpConnection, info: QueueInfo | None) -> None:
        """Choose how the messages of this queue wait: on the broker where that is known to be safe."""
        peer = connection.peer
        kind = None if info is None else info.kind
        # An unknown broker may put expiring locks on messages, or discard a copy as a duplicate.
        is_tested = not peer.may_lock or is_broker_j(peer)
        hold = _UNLIMITED_HOLD if is_tested and not has_consumer_timeout(peer, kind) else _HOLD
        self._longest_kept = hold.max_delay
        self._keeps_held = is_tested and self._address.queue(peer) is not None and not self.at_most_once
        native = delays_natively(peer, kind) and not self._restrictions.no_native
        copies = self._keeps_held and not self._restrictions.no_copies

        if self._chooses_delays:
            delays: Delays = hold
            if native:
                delays = Native()
            elif peer.is_activemq and copies:
                delays = _AT_A_TIME if peer.is_artemis else _AFTER_A_DELAY
            if delays != self._delays:
                self._use_delays(delays)
        self._waiting = Waiting(native, peer.is_artemis and self._delays == _AT_A_TIME, copies)

    @property
    def _holds_by_default(self) -> bool:
        """Whether this source has chosen `Hold` itself."""
        return self._chooses_delays and isinstance(self._delays, Hold)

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
        if self._keeps_held:
            has_slots = link.prefetch is None and self.held is not None and credit > 0
            link.keep_for_job(self._start_copy, self._kept_limit, has_slots=has_slots)

    def _kept_limit(self) -> HoldLimit:
        """Return the limit on the messages that the link keeps until they are due."""
        if isinstance(self._delays, Hold) and not self._chooses_delays:
            return HoldLimit(self._delays.max_held, MAX_BYTES)
        return self._hold_limit()

    def _hold_limit(self) -> HoldLimit:
        """Return the limit on the deliveries that wait unsettled for a delay or a publish.

        The queue's settings decide it only if this source has chosen `Hold` itself.
        """
        if self._holds_by_default:
            return self._restrictions.max_held
        return HoldLimit(max(self.held or 0, MAX_HELD), MAX_BYTES)

    def most_unsettled(self, limit: int, info: QueueInfo | None) -> int:
        """Return the most unsettled deliveries that a subscription with this `limit` has on this RabbitMQ queue."""
        if self._chooses_delays and info is not None:
            return limit - MAX_HELD + hold_limit(info).count
        return limit

    def _most_waiting(self) -> int:
        if self._holds_by_default:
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
            amqp_link.losses = RepeatedLosses()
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
