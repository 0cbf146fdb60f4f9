"""Read subscription settings, and create or update resources when the user requests it.

https://cloud.google.com/pubsub/docs/reference/rpc/google.pubsub.v1#subscription
"""

from __future__ import annotations

import attrs
from google.protobuf.field_mask_pb2 import FieldMask

from links.errors import LinkBroken, LinkRefused
from links.pubsub.ack_results import WEATHER, Failure
from links.pubsub.connection import CallFailed, ConnectionLife
from links.pubsub.wire import (
    CREATE_SUBSCRIPTION,
    CREATE_TOPIC,
    GET_SUBSCRIPTION,
    GET_TOPIC,
    UPDATE_SUBSCRIPTION,
    Method,
    raw,
)

__all__ = ["Declared", "Known", "declare", "look", "make", "refusal"]

_POLICY = raw("DeadLetterPolicy")


@attrs.frozen
class Known:
    """The settings of a subscription, as read from Pub/Sub.

    Attributes:
        max_attempts: The number of attempts after which a message is dead-lettered, or None for no limit.
        dead_letter: The resource name of the dead-letter topic, or an empty string.
        exactly_once: Whether exactly-once delivery is enabled.
        ordered: Whether message ordering is enabled.
        backoff: The maximum backoff of the retry policy, in seconds.
    """

    cap: int | None
    dead_letter: str
    exact: bool
    ordered: bool
    backoff: float


@attrs.frozen
class Declared:
    """The dead-letter policy that the program declares.

    Attributes:
        max_attempts: The retry limit, 5 to 100.
        dead_letter: The resource name of the dead-letter topic.
    """

    cap: int
    dead_letter: str


async def look(life: ConnectionLife, subscription: str) -> Known | None:
    """Return a subscription's settings, or None if permission is denied. Raises `LinkRefused` or `LinkBroken`."""
    try:
        found = await life.call(GET_SUBSCRIPTION, GET_SUBSCRIPTION.request(subscription=subscription))
    except CallFailed as failed:
        if failed.failure.code == "PERMISSION_DENIED":
            return None
        raise refusal(subscription, failed.failure) from failed
    cap = found.dead_letter_policy.max_delivery_attempts if found.HasField("dead_letter_policy") else None
    return Known(
        cap,
        found.dead_letter_policy.dead_letter_topic,
        found.enable_exactly_once_delivery,
        found.enable_message_ordering,
        found.retry_policy.maximum_backoff.ToTimedelta().total_seconds(),
    )


async def make(life: ConnectionLife, subscription: str, topic: str, declared: Declared | None, deadline: int) -> None:
    """Create the topic, dead-letter topic and subscription if they are missing. Existing ones are not changed.

    Raises `LinkRefused` or `LinkBroken`. Cancellation: some of them may have been created.
    """
    policy = None if declared is None else _policy(declared)
    for each in (topic, *(() if declared is None else (declared.dead_letter,))):
        await _make(life, GET_TOPIC, GET_TOPIC.request(topic=each), CREATE_TOPIC, CREATE_TOPIC.request(name=each))
    wanted = CREATE_SUBSCRIPTION.request(
        name=subscription,
        topic=topic,
        ack_deadline_seconds=deadline,
        enable_message_ordering=True,
        dead_letter_policy=policy,
    )
    asked = GET_SUBSCRIPTION.request(subscription=subscription)
    await _make(life, GET_SUBSCRIPTION, asked, CREATE_SUBSCRIPTION, wanted)


async def _make(life: ConnectionLife, get: Method, asked: object, create: Method, wanted: object) -> None:
    try:
        await life.call(get, asked)
    except CallFailed as failed:
        if failed.failure.code != "NOT_FOUND":
            raise refusal(get.of(asked), failed.failure) from failed
        try:
            await life.call(create, wanted)
        except CallFailed as again:
            if again.failure.code != "ALREADY_EXISTS":  # another client may have created it first
                raise refusal(create.of(wanted), again.failure) from again


async def declare(life: ConnectionLife, subscription: str, declared: Declared) -> None:
    """Update only the dead-letter policy of a subscription.

    Raises `LinkRefused` or `LinkBroken`. Cancellation: the policy may or may not have been set.
    """
    changed = raw("Subscription")(name=subscription, dead_letter_policy=_policy(declared))
    mask = FieldMask(paths=["dead_letter_policy"])
    try:
        await life.call(UPDATE_SUBSCRIPTION, UPDATE_SUBSCRIPTION.request(subscription=changed, update_mask=mask))
    except CallFailed as failed:
        raise refusal(
            subscription,
            failed.failure,
            f"cannot set the dead-letter policy (max_attempts={declared.cap}, dead_letter={declared.dead_letter!r}). "
            "Make sure that the topic exists and grant roles/pubsub.editor, or configure the policy in Pub/Sub and "
            "remove both options from the Policy",
        ) from failed


def _policy(declared: Declared) -> object:
    return _POLICY(dead_letter_topic=declared.dead_letter, max_delivery_attempts=declared.cap)


def refusal(name: str, failure: Failure, way_out: str = "") -> LinkRefused | LinkBroken:
    """Return `LinkBroken` for a transient failure, otherwise `LinkRefused` with a remedy."""
    if failure.code in WEATHER:
        return LinkBroken(f"the request for {name!r} failed transiently: {failure}")
    if not way_out:
        way_out = {
            "NOT_FOUND": "check the name and project ID, or create the subscription (create_with_topic= does that)",
            "PERMISSION_DENIED": "grant roles/pubsub.subscriber on the subscription, and roles/pubsub.editor on the project if you "
            "use create_with_topic=",
            "UNAUTHENTICATED": "check that the credentials are valid and have not expired",
        }.get(failure.code, "")
    return LinkRefused(f"Pub/Sub refused the request for {name!r}: {failure}{f'; {way_out}' if way_out else ''}")
