"""The source and the publisher of a job."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

import attrs
import trio

from links.abc import Publisher, log, log_fields
from links.errors import LinkBroken, LinkRefused, PublishNotAccepted
from links.pubsub.attempts import Attempts
from links.pubsub.base_broker import BaseBroker
from links.pubsub.connection import PubSubConnection
from links.pubsub.job_link import JobLink
from links.pubsub.link import PubSubLink
from links.pubsub.names import resource_name
from links.pubsub.publisher import PubSubPublisher
from links.pubsub.source import PubSubSource
from links.pubsub.topology import (
    DeadLetterPolicy,
    SubscriptionSettings,
    get_resource,
    set_dead_letter_policy,
    status_of,
)
from links.pubsub.wire import GET_SUBSCRIPTION
from settlement.backoff import Backoff
from settlement.delivery import Delivery, OutgoingMessage
from settlement.plans import Plan
from settlement.policy import Ending, Policy
from settlement.pubsub_jobs import SPARE_DELIVERIES, decide, decide_unpublished, delivery_limit

__all__ = ["JobSource", "SubscriptionPublisher"]

_MAX_KEPT: Final = 1000
"""How many waiting retries a link holds beyond its prefetch. Each further one takes the place of a new message."""
_RELEASED_LIMIT: Final = 5
"""The delivery limit that version 0.3.0 writes for a job without `max_attempts`."""


class JobSource(PubSubSource):
    """The subscription of a job, whose attempts the process counts. `settlement.pubsub_jobs` has the design.

    It has the settings of `own`, the job's own source. Without one it is the subscription of the job's name, to the
    topic of that name. A job that has turned off both `max_attempts` and `dead_letter` leaves the counting to Pub/Sub,
    as a plain subscription does.
    """

    refunds = True

    def __init__(self, broker: BaseBroker, job: str, own: PubSubSource | None = None, *, ordered: bool = False) -> None:
        if own is None:
            super().__init__(broker, job, create_with_topic=job)
        else:
            vars(self).update(vars(own))  # `own` stays as it is, because a plain subscription may use it too.
        self.ordered = ordered
        self.is_own = own is not None
        self.default_dead_letter = f"{job}.dead"
        if self._adaptive:
            self._spare = _MAX_KEPT
        self._attempts = Attempts()
        self._operators_topic: str | None = None
        self._retry_policy: Backoff | None = None
        self._latest_warning: str | None = None

    @property
    def creates(self) -> bool:
        """Whether attaching creates missing resources, which needs the job's own source with `create_with_topic`.

        By default a worker thus needs no permission to create, and a mistyped project is noticed.
        """
        return self.is_own and super().creates

    # --- outcomes

    def decide(self, outcome: Ending, delivery: Delivery[Any], policy: Policy) -> Plan[Any]:
        """Turn an outcome into a settlement plan. With `max_attempts`, a retry keeps the message in the process."""
        if policy.max_attempts is None:
            return super().decide(outcome, delivery, policy)
        topic = self._operators_topic or str(policy.dead_letter)
        return decide(outcome, delivery, self._facts, policy, topic, retry_policy=self._retry_policy)

    def _unpublished(self, plan: Plan[Any], delivery: Delivery[Any], policy: Policy) -> Plan[Any]:  # noqa: ARG002
        return decide_unpublished(delivery, self._facts, self._operators_topic or str(policy.dead_letter))

    def _link_factory(self, policy: Policy) -> Callable[..., PubSubLink]:
        if policy.max_attempts is None:
            return PubSubLink
        return partial(JobLink, attempts=self._attempts, isolate_crashes=policy.isolate_crashes)

    # --- the dead-letter policy

    def _dead_letter_policy(self, policy: Policy) -> DeadLetterPolicy | None:
        return super()._dead_letter_policy(_for_pubsub(policy))

    def operators_topic(self, settings: SubscriptionSettings | None, policy: Policy) -> str | None:
        """Return the subscription's dead-letter topic, if that takes the place of the job's default one."""
        if settings is None or policy.dead_letter != self.default_dead_letter:
            return None
        if settings.dead_letter == resource_name("topic", self.default_dead_letter, self._broker.project):
            return None
        return settings.dead_letter or None

    def _policy_to_write(self, settings: SubscriptionSettings | None, policy: Policy) -> DeadLetterPolicy | None:
        """Return the dead-letter policy that start-up gives the job's subscription, or None to leave it as it is.

        Whatever an operator may have set is left alone, unless the program has chosen another topic.
        """
        wanted = super()._policy_to_write(settings, policy)
        if wanted is None or settings is None or self.operators_topic(settings, policy):
            return None
        if settings.dead_letter != wanted.dead_letter:
            return attrs.evolve(wanted, max_attempts=max(wanted.max_attempts, settings.max_attempts or 0))
        if settings.max_attempts in (policy.max_attempts, _RELEASED_LIMIT):  # Version 0.3.0 writes these.
            return wanted
        return None

    async def _write_policy(
        self,
        connection: PubSubConnection,
        settings: SubscriptionSettings | None,
        wanted: DeadLetterPolicy,
        subscription: str,
    ) -> SubscriptionSettings | None:
        """Set the subscription's dead-letter policy, and return the resulting settings.

        A missing permission is tolerated, unless dead letters would then end up in two topics.
        """
        assert settings is not None, "a policy that cannot be read is left alone"  # noqa: S101 -- internal invariant
        try:
            await set_dead_letter_policy(connection, self.subscription, wanted, "set that policy in Pub/Sub yourself")
        except LinkRefused as error:
            if settings.conflicts_with(wanted) or status_of(error) != "PERMISSION_DENIED":
                raise
            return settings
        if settings.conflicts_with(wanted):
            log.warning(
                "%s: the job's dead_letter= has replaced %r with %r as the dead-letter topic of %r; earlier dead "
                "letters stay where they are",
                subscription,
                settings.dead_letter,
                wanted.dead_letter,
                self.name,
                extra=log_fields(subscription),
            )
        return settings.with_policy(wanted)

    def _note_settings(self, settings: SubscriptionSettings | None, subscription: str, policy: Policy) -> None:
        if policy.max_attempts is None:
            super()._note_settings(settings, subscription, policy)
            return
        if settings is not None:
            self._facts = attrs.evolve(self._facts, cap=settings.max_attempts)
            self._operators_topic = self.operators_topic(settings, policy)
            self._retry_policy = settings.retry_policy
        warning = self.limit_warning(settings, policy.max_attempts)
        if warning is not None and warning != self._latest_warning:
            self._latest_warning = warning
            log.warning("%s: %s", subscription, warning, extra=log_fields(subscription))

    def limit_warning(self, settings: SubscriptionSettings | None, max_attempts: int) -> str | None:
        """Describe what is wrong with the subscription's delivery limit, if anything."""
        wanted = delivery_limit(max_attempts)
        if settings is None:
            return (
                f"no permission to read the dead-letter policy of Pub/Sub subscription {self.name!r}, so it is left "
                f"as it is; make sure that it allows {wanted} deliveries, or grant roles/pubsub.viewer"
            )
        if settings.max_attempts is None:
            return (
                f"Pub/Sub subscription {self.name!r} has no dead-letter policy, so a message that kills its process "
                f"keeps returning; give it one that allows {wanted} deliveries"
            )
        if settings.max_attempts < SPARE_DELIVERIES:
            return (
                f"Pub/Sub dead-letters a message of {self.name!r} after {settings.max_attempts} deliveries, even a "
                f"healthy one, and each deploy or crash can use one; raise the subscription's limit to {wanted}"
            )
        return None

    # --- checks

    def check(self, policy: Policy) -> None:
        """Raise `ValueError` if Pub/Sub cannot enforce a job's policy. `max_attempts` need not be 5 to 100."""
        super().check(_for_pubsub(policy))

    def _check_within(self, within: float) -> None:
        if within > self._facts.max_lease:
            raise ValueError(
                f"within={within:g} cannot be honored, because a handler of {self.name!r} is cancelled after "
                f"max_lease={self._facts.max_lease:g} seconds; lower it, or pass "
                f"Job(…, source=broker.subscription({self.name!r}, max_lease={within:g}))"
            )

    def check_order(self, subscription: str, *, ordered: bool) -> None:
        """Raise `LinkRefused` if the job needs an order that the subscription does not keep."""
        if self.ordered and not ordered:
            raise LinkRefused(
                f"subscription {subscription!r}: the job has ordered=True, but {self.subscription!r} has no message "
                "ordering, which Pub/Sub cannot enable later; once it is empty, stop the publishers, delete it and run "
                "`trio-settlement create`"
            )

    async def _prepare(
        self, connection: PubSubConnection, policy: Policy, subscription: str
    ) -> SubscriptionSettings | None:
        settings = await super()._prepare(connection, policy, subscription)
        if settings is not None:
            self.check_order(subscription, ordered=settings.ordered)
        return settings


def _for_pubsub(policy: Policy) -> Policy:
    """Return a job's policy with Pub/Sub's limit on deliveries in place of `max_attempts`."""
    if policy.max_attempts is None or policy.dead_letter is None:
        return policy
    return attrs.evolve(policy, max_attempts=delivery_limit(policy.max_attempts))


class SubscriptionPublisher(Publisher):
    """Publishes to the topic of a subscription, which it looks up on first use. For a job with its own source."""

    def __init__(self, broker: BaseBroker, source: PubSubSource) -> None:
        self.broker = self._broker = broker
        self.name = source.name
        self._subscription = source.subscription
        self._publisher: PubSubPublisher | None = None
        self._lookup = trio.Lock()

    async def send(self, message: OutgoingMessage) -> str:
        """Publish a message to the topic, and return its ID. Cancellation: it may or may not be published."""
        publisher = await self._to_topic()
        return await publisher.send(message)

    async def publish_many(self, messages: Sequence[OutgoingMessage | bytes]) -> None:
        """Publish several messages to the topic. Cancellation: any of them may be published."""
        publisher = await self._to_topic()
        await publisher.publish_many(messages)

    async def _to_topic(self) -> PubSubPublisher:
        async with self._lookup:  # The lock is fair, so the messages of a key stay in order.
            if self._publisher is None:
                await self._broker.until_up()
                try:
                    topic = (await get_resource(self._broker.connection, GET_SUBSCRIPTION, self._subscription)).topic
                except (LinkBroken, LinkRefused) as error:
                    text = f"the message was not sent, because the topic of {self.name!r} is unknown: {error}"
                    raise PublishNotAccepted(text) from error
                self._publisher = PubSubPublisher(self._broker, topic, topic)
        return self._publisher
