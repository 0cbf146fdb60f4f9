"""Checks and dead-letter hooks for Pub/Sub. Its API reports no depth; only Cloud Monitoring does."""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime
from typing import Any, Final

from links.abc import Publisher, QueueAdmin, Received, log
from links.errors import LinkRefused
from links.pubsub.base_broker import BaseBroker
from links.pubsub.codec import ATTEMPT_HEADER
from links.pubsub.jobs import JobSource
from links.pubsub.metadata import publish_time
from links.pubsub.names import resource_name
from links.pubsub.publisher import PubSubPublisher
from links.pubsub.source import PubSubSource
from links.pubsub.topology import (
    SubscriptionSettings,
    get_resource,
    lacks_permission,
    lacks_subscription,
    list_subscriptions,
    read_settings,
    settings_of,
)
from links.pubsub.wire import GET_SUBSCRIPTION, GET_TOPIC, Method
from settlement.delivery import Delivery
from settlement.failures import FailureRecord
from settlement.policy import Policy

_FORWARDED: Final = "CloudPubSubDeadLetterSource"
"""The prefix of the attributes that Pub/Sub adds when it moves a message."""


async def _get(broker: BaseBroker, method: Method, name: str, *tolerated: str) -> Any:
    await broker.until_up()
    return await get_resource(broker.connection, method, name, *tolerated)


def _moved_from(delivery: Delivery[Any]) -> str | None:
    """Return the subscription from which Pub/Sub moved a message, unless it was dead-lettered again with a record.

    Either kind of dead letter inherits the other's attributes. A current record was made just before this message was
    published, and an inherited one just before the moved message was.
    """
    if failure := FailureRecord.from_headers(delivery.headers):
        with suppress(KeyError, ValueError, TypeError):
            earlier = datetime.fromisoformat(delivery.headers[f"{_FORWARDED}TopicPublishTime"].decode())
            if abs(failure.time - publish_time(delivery)) < abs(failure.time - earlier):
                return None
    return delivery.headers.get(f"{_FORWARDED}Subscription", b"").decode() or None


class TopicAdmin(QueueAdmin):
    """A dead-letter topic, which is read through a subscription."""

    def __init__(self, broker: BaseBroker, publisher: PubSubPublisher) -> None:
        super().__init__(publisher)
        self._broker = broker
        self._topic = publisher.topic

    async def resolved(self) -> PubSubAdmin:
        """Choose the subscription that is named like the topic, or else its only one."""
        await self._broker.until_up()
        names = await list_subscriptions(self._broker.connection, self._topic) or []
        if (namesake := self._topic.replace("/topics/", "/subscriptions/")) in names:
            names = [namesake]
        if len(names) != 1:
            raise ValueError(f"dead-letter topic {self.name!r} has {len(names)} subscriptions, and none has its name")
        name = names[0].removeprefix(f"projects/{self._broker.project}/subscriptions/")
        return PubSubAdmin(self._broker, PubSubSource(self._broker, name))


class PubSubAdmin(QueueAdmin):
    """The `QueueAdmin` of a subscription."""

    idle = 10.0

    def __init__(self, broker: BaseBroker, source: PubSubSource) -> None:
        super().__init__(source)
        self._broker = broker
        self._source = source
        self._ordered = True
        self._delay_warning: str | None = None
        self.elsewhere: str | None = None
        """A warning about dead letters that may be in another topic."""

    async def _settings(self, *tolerated: str) -> Any:
        return await _get(self._broker, GET_SUBSCRIPTION, self._source.subscription, *tolerated)

    async def inspect(self, subscription: str, policy: Policy) -> bool:
        """Only ask. Attaching would receive messages, create resources and write the dead-letter policy."""
        broker = self._broker
        creates = self._source.creates
        settings = await self._settings("PERMISSION_DENIED", *["NOT_FOUND"] * creates)
        if settings is None:
            why = "does not exist yet, or cannot be read" if creates else "cannot be read without roles/pubsub.viewer"
            log.warning("%s: Pub/Sub subscription %r %s, so it was not checked", subscription, self.name, why)
        elif isinstance(self._source, JobSource):
            self._source.check_order(subscription, ordered=settings.enable_message_ordering)
        declared = policy.dead_letter_name and resource_name("topic", policy.dead_letter_name, broker.project)
        if settings is not None and isinstance(self._source, JobSource):
            declared = self._source.operators_topic(settings_of(settings), policy) or declared
        current = settings and settings.dead_letter_policy
        topic = declared or (current and current.dead_letter_topic)
        if topic and not (creates and declared):
            await _get(broker, GET_TOPIC, topic, "PERMISSION_DENIED")
            if await lacks_subscription(broker.connection, topic):
                log.warning("%s: dead-letter topic %r has no subscription to keep its messages", subscription, topic)
            if declared and await lacks_permission(broker.connection, topic, "pubsub.topics.publish"):
                log.warning(
                    "%s: this account cannot publish to dead-letter topic %r, so DeadLetter() and undecodable messages "
                    "are nacked until Pub/Sub moves them; check that it exists, and grant roles/pubsub.publisher on it",
                    subscription,
                    topic,
                )
        if settings is not None or not creates:
            await self._require("pubsub.subscriptions.consume", "receive from", "roles/pubsub.subscriber")
            await self._inspect_policy(subscription, None if settings is None else settings_of(settings), policy)
        return False

    async def _inspect_policy(self, subscription: str, settings: SubscriptionSettings | None, policy: Policy) -> None:
        """Report what start-up would say about the dead-letter policy."""
        source = self._source
        update = "pubsub.subscriptions.update"
        wanted = source._policy_to_write(settings, policy)  # noqa: SLF001 # pyright: ignore[reportPrivateUsage]
        if wanted is not None:
            if not isinstance(source, JobSource) or settings is None or settings.conflicts_with(wanted):
                await self._require(update, "set the dead-letter policy of", "roles/pubsub.editor")
                return
            if not await lacks_permission(self._broker.connection, source.subscription, update):
                return
        if not isinstance(source, JobSource) or settings is None or policy.max_attempts is None:
            return
        if warning := source.limit_warning(settings, policy.max_attempts):
            log.warning("%s: %s", subscription, warning)

    async def _require(self, permission: str, purpose: str, role: str) -> None:
        if await lacks_permission(self._broker.connection, self._source.subscription, permission):
            raise LinkRefused(
                f"this account cannot {purpose} Pub/Sub subscription {self.name!r}; check that it exists, and grant "
                f"{role} on it"
            )

    async def dead_letters(self, policy: Policy) -> QueueAdmin:
        """Fall back on the subscription's own dead-letter policy, which also overrides a job's default topic."""
        if isinstance(self._source, JobSource):
            settings = await self._settings("PERMISSION_DENIED", "NOT_FOUND")
            if settings is not None and (topic := self._source.operators_topic(settings_of(settings), policy)):
                return await self._operators_dead_letters(topic, self._source.default_dead_letter)
        if policy.dead_letter is None and (topic := (await self._settings()).dead_letter_policy.dead_letter_topic):
            policy = Policy(dead_letter=topic)
        return await super().dead_letters(policy)

    async def _operators_dead_letters(self, topic: str, default: str) -> QueueAdmin:
        """Return the admin for an operator's topic. It warns if the job's default topic exists too."""
        admin = await TopicAdmin(self._broker, PubSubPublisher(self._broker, topic, topic)).resolved()
        unread = resource_name("topic", default, self._broker.project)
        if await _get(self._broker, GET_TOPIC, unread, "PERMISSION_DENIED", "NOT_FOUND") is not None:
            admin.elsewhere = (
                f"only {topic!r} is read, which the dead-letter policy of {self.name!r} names; topic {default!r} may "
                "have earlier dead letters, and those of workers that cannot read that policy"
            )
        return admin

    async def publisher(self) -> Publisher:
        """Publish to the subscription's topic."""
        settings = await self._settings()
        if settings.detached or "/" not in settings.topic:
            raise LinkRefused(f"subscription {self.name!r} has no topic, so nothing was replayed; create it again")
        return self._broker.publisher(settings.topic)

    async def read_warning(self) -> str | None:
        """Warn unless the subscription is known to have no retry limit and no retry policy."""
        await self._broker.until_up()
        settings = await read_settings(self._broker.connection, self._source.subscription)
        self._ordered = settings is None or settings.ordered
        self._delay_warning = None
        if settings is not None and settings.backoff:
            self._delay_warning = (
                f"the retry policy of {self.name!r} hides the messages that a list or dry run has read from the next "
                f"pass, for up to {settings.backoff:g} s; wait that long, or remove the policy"
            )
        counted = await super().read_warning() if settings is None or settings.max_attempts else None
        return "; ".join(filter(None, (counted, self._delay_warning, self.elsewhere))) or None

    async def missed(self) -> str | None:
        """Name the retry policy that `read_warning` found, if any."""
        return self._delay_warning

    async def replay_warning(self) -> str | None:
        """Warn unless this is known to be its topic's only subscription."""
        topic = (await self.publisher()).name
        listed = await list_subscriptions(self._broker.connection, topic, "PERMISSION_DENIED", enough=2)
        if listed is not None and len(listed) == 1:
            return None
        return f"a replay reaches every subscription of topic {topic!r}, including those that handled the message"

    def origin(self, delivery: Delivery[Any]) -> str | None:
        """Use what Pub/Sub recorded if it made the message a dead letter."""
        return _moved_from(delivery) or super().origin(delivery)

    def failed_at(self, received: Received[Any]) -> datetime | None:
        """Without a current failure record, use the time at which the dead letter was published."""
        recorded = None if _moved_from(received.delivery) else super().failed_at(received)
        return recorded or publish_time(received.delivery)

    def hides_later(self, delivery: Delivery[Any]) -> bool:
        """Return whether the message has a key, unless `read_warning` found that ordering is off."""
        return self._ordered and delivery.key is not None

    def clears(self, header: str) -> bool:
        """Include the attributes that Pub/Sub adds."""
        return header == ATTEMPT_HEADER or header.startswith(_FORWARDED) or super().clears(header)

    def is_named(self, origin: str) -> bool:
        """Accept the short name and the resource name."""
        return origin in (self._source.subscription, self._source.subscription.rpartition("/")[2])
