"""Depth, checks and dead-letter hooks for an AMQP address."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from hashlib import sha256
from typing import Any, Final

from links.abc import Depth, Publisher, QueueAdmin, Received, log
from links.amqp.addresses import Queue, Raw, Topic, is_qualified
from links.amqp.connections.base_broker import BaseBroker
from links.amqp.consuming.advice import CopyNeed
from links.amqp.consuming.capacity import ArtemisCapacity, RabbitCapacity
from links.amqp.deliveries import raw_of
from links.amqp.jobs import JobSource
from links.amqp.publisher import AmqpPublisher, Encoded
from links.amqp.source import AmqpSource
from links.amqp.vendors.artemis import ArtemisQueue, artemis_management
from links.amqp.vendors.deaths import DEATH_RECORDS, Death, death_of
from links.amqp.vendors.management import lacks_permission, management
from links.amqp.vendors.rabbitmq import QueueInfo, releases_freely
from links.amqp.wire.editing import with_entries, without_entries
from links.amqp.wire.messages import with_properties
from links.amqp.wire.sections import APPLICATION_PROPERTIES, MESSAGE_ANNOTATIONS, walk, was_acquired
from links.amqp.wire.values import Undecodable, string, symbol
from links.errors import LinkBroken, LinkRefused
from settlement.delivery import Delivery, OutgoingMessage
from settlement.failures import FailureRecord
from settlement.policy import Policy

_HISTORY: Final = (*DEATH_RECORDS, "x-delivery-count", "x-acquired-count")
"""The prefixes of the brokers' records of earlier deliveries."""
_ROUTE: Final = ("x-exchange", "x-routing-key")
_GRANT_MANAGE: Final = "grant the permissions to manage and to create a temporary queue"


class AmqpAdmin(QueueAdmin):
    """The `QueueAdmin` of an AMQP source."""

    def __init__(self, broker: BaseBroker, source: AmqpSource) -> None:
        super().__init__(source)
        self._broker = broker
        self._source = source
        self._artemis_name = source.address.name.rpartition("::")[2]
        self._unmanaged: LinkRefused | None = None
        """Why this user cannot ask Artemis's management. It is not tried again."""
        self._capacity: RabbitCapacity | ArtemisCapacity | None = None

    async def resolved(self) -> QueueAdmin:
        """Return an admin for one pass, which knows the queue behind an Artemis address."""
        admin = AmqpAdmin(self._broker, self._source)
        if queue := await admin._artemis_queue():
            admin._artemis_name = queue.name
        return admin

    async def _artemis_queue(self) -> ArtemisQueue | None:
        await self._broker.until_up()
        connection = self._broker.connection
        if connection.peer.is_artemis and self._unmanaged is None and not isinstance(self._source.address, Topic):
            try:
                async with artemis_management(connection) as client:
                    return await client.queue(self._source.address.name)
            except LinkRefused as error:
                self._unmanaged = error
        return None

    async def _info(self) -> QueueInfo | None:
        await self._broker.until_up()
        connection = self._broker.connection
        name = self._source.address.queue(connection.peer)
        return await connection.queue(name) if name and connection.peer.is_rabbitmq else None

    async def depth(self) -> Depth:
        """Ask RabbitMQ or Artemis. AMQP itself has no request for that."""
        if queue := await self._artemis_queue():
            return Depth(max(queue.messages - queue.scheduled - queue.delivering, 0), queue.scheduled, queue.delivering)
        if (info := await self._info()) is None:
            return Depth()
        async with management(self._broker.connection.client) as client:
            return Depth(await client.count(info.name))

    async def inspect(self, subscription: str, policy: Policy) -> bool:
        """Report the unsafe defaults, and attach the sender links that the subscription needs, without sending.

        Return False for a queue that detaching a receiver would delete or purge.
        """
        info = await self._info()
        broker = self._broker
        traits = await self._source._find_restrictions(broker.connection, info)  # noqa: SLF001 # pyright: ignore[reportPrivateUsage]
        self._source.review(info, subscription, policy)
        if broker.durable is None and not isinstance(self._source, JobSource):  # a job's messages are durable
            await broker.durability_check.check(broker.connection, self._source.address)
        need = self._source.copy_need(info, policy)
        problems = [await self._dead_letter_problem(policy), await self._copy_problem(subscription, need)]
        if refusals := [LinkRefused(each) for each in problems if each]:
            raise ExceptionGroup(f"subscription {subscription!r} cannot publish", refusals)
        if broker.connection.peer.is_artemis:
            return not traits.needs_consumer
        return info is None or not info.auto_delete

    async def check_uncounted(self, subscription: str) -> None:
        """Warn if a retry that uses no attempt needs a copy that cannot be published. Cancellation: nothing is sent."""
        await self._copy_problem(subscription, self._source.uncounted_copy_need())

    async def _dead_letter_problem(self, policy: Policy) -> str | None:
        """Test a dead-letter queue that is given by name. `check` itself tests a publisher."""
        if not isinstance(policy.dead_letter, str):
            return None
        try:
            await AmqpPublisher(self._broker, Queue(policy.dead_letter)).check_access()
        except LinkRefused as error:
            return (
                f"cannot publish dead letters to {policy.dead_letter!r} on {self._broker.name}: {error}; check that it "
                "exists, and that this user may write to it"
            )
        return None

    async def _copy_problem(self, subscription: str, need: CopyNeed | None) -> str | None:
        """Test the link for retry copies. A refusal is only a warning if they depend on the handler or the messages."""
        if need is None:
            return None
        try:
            await self._broker.connection.sender(self._source.address)
        except LinkRefused as error:
            problem = (
                f"cannot publish retry copies to {self.name!r} on {self._broker.name}, which matters if {need.value}: "
                f"{error}; allow this user to publish there"
            )
            if need is CopyNeed.CERTAIN:
                return problem
            log.warning("%s: %s", subscription, problem)
        return None

    async def dead_letters(self, policy: Policy) -> QueueAdmin:
        """Fall back on the queue to which RabbitMQ dead-letters through the default exchange."""
        if policy.dead_letter is None and (info := await self._info()):
            key = info.arguments.get("x-dead-letter-routing-key")
            if info.arguments.get("x-dead-letter-exchange") == "" and isinstance(key, str):
                return self._broker.admin(AmqpPublisher(self._broker, Queue(key)))
        return await super().dead_letters(policy)

    async def publisher(self) -> Publisher:
        """Publish to the source's own address, so that other queues on its exchange get no copy."""
        return AmqpPublisher(self._broker, self._source.address)

    async def read_warning(self) -> str | None:
        """Warn unless this broker is known not to count *released* towards a limit, or to delay it."""
        info = await self._info()
        peer = self._broker.connection.peer
        if (queue := await self._artemis_queue()) and queue.purged:
            raise LinkRefused(f"queue {self.name!r} is purged when it has no consumer, so reading it could empty it")
        if info is None:
            return None if peer.is_embedded or peer.is_artemis else await super().read_warning()
        if info.auto_delete:
            raise LinkRefused(f"queue {self.name!r} is auto-delete, so reading could delete it; use a permanent queue")
        if info.delivery_limit is None or releases_freely(peer, info):
            self.releases_to_back = info.kind == "quorum"
            return _delay_warning(info)
        return (
            f"reading {self.name!r} uses up a delivery attempt of each message on {peer.name}, which removes a message "
            f"after {info.delivery_limit + 1}, and reading only some can change their order; declare the queue with "
            "x-delivery-limit -1"
        )

    async def missed(self) -> str | None:
        """Name what can keep messages out of RabbitMQ's count, or the reason why Artemis gave none."""
        if self._unmanaged is not None:
            return (
                f"Artemis did not count {self.name!r} ({self._unmanaged}), and can withhold messages while it pages or "
                f"delays redelivery; {_GRANT_MANAGE}"
            )
        if (info := await self._info()) is None:
            return None
        if info.consumers > 1:
            return f"{self.name!r} has another consumer, which may hold messages; stop it and run this again"
        return _delay_warning(info)

    async def replay_warning(self) -> str | None:
        """Warn if the source is a topic, or if this user cannot read its limits."""
        if isinstance(self._source.address, Topic) and not is_qualified(self._source.address):
            return f"a replay reaches every subscriber of topic {self.name!r}, and is lost if there is none"
        try:
            await self._read_limits()
        except (LinkBroken, LinkRefused) as error:
            if isinstance(error, LinkBroken) and not lacks_permission(error):
                raise  # The next try may find a limit, which this replay would ignore from start to end.
            remedy = _GRANT_MANAGE if self._broker.connection.peer.is_artemis else "replay only as many as fit"
            return (
                f"cannot read the limits of {self.name!r} ({error}), so a replay can make the broker discard messages "
                f"if the queue is bounded; {remedy}"
            )
        if isinstance(self._capacity, RabbitCapacity) and self._capacity.hides_messages:
            return (
                f"{self.name!r} has x-delayed-retry-type, and RabbitMQ does not report the delayed messages that count "
                "towards its length limit, so a replay can make it discard messages; replay only as many as fit"
            )
        return None

    async def _read_limits(self) -> None:
        info = await self._info()
        connection = self._broker.connection
        if info is not None:
            self._capacity = RabbitCapacity(connection, info)
            log.info(
                "a replay keeps to the length limits in the arguments of %r, but cannot read a policy's", self.name
            )
        elif self._unmanaged is not None:
            raise self._unmanaged
        elif connection.peer.is_artemis:
            self._capacity = await ArtemisCapacity.of(connection, self._source.address.name)

    async def begin_replay(self, dead: QueueAdmin, prefetch: int) -> str | None:
        """Refuse a bounded queue if another replay may be filling it. Of two, the later one always sees the earlier."""
        if self._capacity is None or not self._capacity.bounded:
            return None
        if isinstance(self._capacity, RabbitCapacity):
            if isinstance(self._source, JobSource):
                prefetch = self._source.most_unsettled(prefetch, await self._info())
            self._capacity.prefetch = prefetch
        if not isinstance(dead, AmqpAdmin):
            return None
        state = await dead._artemis_queue() or await dead._info()  # noqa: SLF001 -- the same class
        if state is None or state.consumers <= 1:
            return None
        return (
            f"nothing was replayed, because {dead.name!r} has another consumer, such as a second replay, and together "
            f"they could overflow {self.name!r}; run it again when that one has ended"
        )

    async def room(self, batch: Sequence[Received[Any]]) -> int:
        """Apply the limits that `replay_warning` found."""
        if self._capacity is None:
            return len(batch)
        publisher = AmqpPublisher(self._broker, self._source.address)

        def size(received: Received[Any]) -> int:
            with suppress(ValueError):  # such a message is not sent
                return len(publisher.encoded(self.replayed(received, {})))
            return 0

        max_size = self._broker.connection.max_message(self._source.address)
        return await self._capacity.room(len(batch), map(size, batch), max_size)

    async def discarded(self, sent: int) -> int:
        """Compare the queue's counters with those that `room` saw."""
        return 0 if self._capacity is None else await self._capacity.discarded(sent)

    def identify(self, delivery: Delivery[Any]) -> str:
        """Return the message-id or else a digest, which identical messages share."""
        if "message-id" in delivery.headers:
            return delivery.id
        raw = raw_of(delivery) or b""
        try:  # brokers change only the sections up to the annotations
            start = max((end for code, _, _, end in walk(raw) if code <= MESSAGE_ANNOTATIONS), default=0)
        except Undecodable:
            start = 0
        return sha256(raw[start:]).hexdigest()[:16]

    def origin(self, delivery: Delivery[Any]) -> str | None:
        """Use the broker's record if the broker made the message a dead letter."""
        return death.queue if (death := _death(delivery)) else super().origin(delivery)

    def failed_at(self, received: Received[Any]) -> datetime | None:
        """Use the broker's record if the broker made the message a dead letter."""
        return death.time if (death := _death(received.delivery)) else super().failed_at(received)

    def is_named(self, origin: str) -> bool:
        """Accept every spelling of the queue's name."""
        peer = self._broker.connection.peer
        address = self._source.address
        if peer.is_artemis and origin.rpartition("::")[2] == self._artemis_name:
            return True
        with suppress(ValueError):  # not a valid name
            if peer.is_rabbitmq and Raw(origin).overlaps(address):
                return True
        return super().is_named(origin)

    def was_released(self, delivery: Delivery[Any]) -> bool:
        """Read first-acquirer, which RabbitMQ also clears when it moves a message that it has delivered."""
        if not (peer := self._broker.connection.peer).is_rabbitmq or not releases_freely(peer, None):
            return True  # without a delivery limit, a released message can go behind all others
        return was_acquired(raw_of(delivery) or b"")

    def clears(self, header: str) -> bool:
        """Include this broker's retry header, and the brokers' history."""
        return header == self._broker.retry_header or header.startswith(_HISTORY) or super().clears(header)

    def replayed(self, received: Received[Any], added: Mapping[str, bytes]) -> OutgoingMessage:
        """Edit the encoded form of an AMQP message, so that its typed values and its kind of body are kept."""
        if (raw := raw_of(received.delivery)) is None:
            return super().replayed(received, added)
        try:
            raw = _with_original_route(raw, received.delivery)
            for section in (MESSAGE_ANNOTATIONS, APPLICATION_PROPERTIES):
                raw = without_entries(raw, section, self.clears)
            return Encoded(with_properties(raw, added), durable=True)
        except Undecodable as error:
            raise ValueError(f"it is not a valid AMQP message ({error})") from error


def _death(delivery: Delivery[Any]) -> Death | None:
    return death_of(raw_of(delivery) or b"", FailureRecord.from_headers(delivery.headers))


def _with_original_route(raw: bytes, delivery: Delivery[Any]) -> bytes:
    """Replace the route to the dead-letter queue, which a copy would keep as the message's own."""
    if (death := _death(delivery)) and death.route:
        route = {symbol(name): string(value.encode()) for name, value in zip(_ROUTE, death.route, strict=True)}
        return with_entries(raw, MESSAGE_ANNOTATIONS, route)
    if FailureRecord.from_headers(delivery.headers):  # the dead letter is a copy, and has saved its original's route
        return without_entries(raw, MESSAGE_ANNOTATIONS, _ROUTE.__contains__)
    return raw


def _delay_warning(info: QueueInfo) -> str | None:
    if info.arguments.get("x-delayed-retry-type") not in ("all", "returned"):
        return None
    return (
        f"{info.name!r} delays the messages that a list or dry run has read, which hides them from the next pass; wait "
        "for that delay, or declare the queue without x-delayed-retry-type"
    )
