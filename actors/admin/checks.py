"""Collects the refusals and warnings of a start-up, without consuming."""

from __future__ import annotations

import logging
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Literal, Protocol, runtime_checkable

import attrs

from actors.admin.queues import CLOSE_TIMEOUT, reaching, responding
from actors.running_subscription import warn_of_default_drop
from actors.session.attach import attach
from actors.subscription import AnySubscription, BatchSubscription
from actors.supervision.stored_delay_relay import relay_subscriptions
from links.abc import Publisher, log
from links.errors import LinkBroken, LinkError, LinkRefused
from settlement.groups import leaves
from settlement.policy import Policy


@runtime_checkable
class _ChecksAccess(Protocol):
    """A publisher that can test its destination and its permission without publishing."""

    async def check_access(self) -> None: ...


@runtime_checkable
class _ChecksCopies(Protocol):
    """A source that publishes retry copies to itself, and can test that it may."""

    async def check_copies(self, subscription: str, policy: Policy) -> None: ...


@attrs.frozen
class Finding:
    """One result of `check`.

    Attributes:
        subscription: The subscription's name.
        level: "error" if it could not start, retry or dead-letter, and "warning" for an unsafe or slow setting.
        text: The problem and its remedy.
    """

    subscription: str
    level: Literal["error", "warning"]
    text: str


async def check(*subscriptions: AnySubscription) -> list[Finding]:
    """Connect, and validate each subscription without receiving a message or calling a handler.

    Call this before the subscriptions run, and while no others do: it takes its warnings from the library's logger,
    which must be enabled for WARNING, and most are issued only once.

    Args:
        *subscriptions: The subscriptions to check.

    Returns:
        The findings for all of them, including unreachable brokers.

    Cancellation:
        Has no effect on the queues.
    """
    findings: list[Finding] = []
    name = ""

    def add(level: Literal["error", "warning"], text: str) -> None:
        for prefix in (f"{name}: ", f"subscription {name!r}: ", f"subscription {name!r}, "):
            text = text.removeprefix(prefix)
        findings.append(Finding(name, level, text))

    def collect(record: logging.LogRecord) -> bool:
        if record.levelno >= logging.WARNING:
            add("warning", record.getMessage())
        return record.levelno < logging.WARNING

    places = {each.source.place for each in subscriptions}
    relays = [each for each in relay_subscriptions(subscriptions) if each.source.place not in places]
    log.addFilter(collect)
    try:
        # The links stay attached together, because a broker can refuse a combination.
        async with AsyncExitStack() as stack:
            for subscription in (*subscriptions, *relays):
                name = subscription.name
                _review_policy(subscription)
                try:
                    attached = await _start(subscription, stack)
                except LinkError as error:
                    add("error", str(error))
                    continue
                for step in (partial(_check_dead_letters, attached=attached), _check_copies):
                    try:
                        await step(subscription)
                    except LinkError as error:
                        add("error", str(error))
    except* LinkError as errors:
        for leaf in leaves(errors):
            add("error", f"the check ended early: {leaf}")
    finally:
        log.removeFilter(collect)
    return list(dict.fromkeys(findings))


def _review_policy(subscription: AnySubscription) -> None:
    """Warn now about what the runtime reports only once it has cost a message."""
    policy = subscription.policy
    warn_of_default_drop(subscription)
    if policy.max_attempts is None:
        if policy.dead_letter is not None:
            log.warning("the first retry is dead-lettered, because max_attempts is not set")
        return
    if policy.dead_letter is None:
        log.warning("a message is deleted after its last attempt, unless the broker keeps it; set dead_letter")
    if policy.on_error is None and policy.max_attempts > 1:
        log.warning("exceptions are retried at once, so a short outage uses up all attempts; set on_error=Backoff()")


async def _start(subscription: AnySubscription, stack: AsyncExitStack) -> bool:
    """Connect, and attach unless that would have side effects. Return whether a link was attached."""
    source, name, policy = subscription.source, subscription.name, subscription.policy
    size = subscription.size if isinstance(subscription, BatchSubscription) else 1
    limit, admin = source.limit(subscription.concurrency, size), source.broker.admin(source)
    await stack.enter_async_context(reaching(source, policy.dead_letter))
    if not await admin.inspect(name, policy):
        return False
    link = attach(source, name, lambda _received, _status: None, CLOSE_TIMEOUT, policy, limit=limit, size=size)
    await stack.enter_async_context(link)
    return True


async def _check_dead_letters(subscription: AnySubscription, *, attached: bool) -> None:
    source, policy = subscription.source, subscription.policy
    to = policy.dead_letter
    if isinstance(to, str):
        with suppress(ValueError):  # such as a column
            to = source.broker.publisher(to)
    if isinstance(to, Publisher) and isinstance(to, _ChecksAccess):
        try:
            with responding(to.broker):
                await to.check_access()
        except LinkRefused as error:
            raise LinkRefused(
                f"cannot publish dead letters to {to.name!r} on {to.broker.name}: {error}; check that it exists, and "
                "that this user may publish to it"
            ) from error
    elif attached and not isinstance(policy.dead_letter, str):  # attaching has validated a name
        # If the broker moves them, the runtime needs no permission on their queue, and asking about it may fail.
        tolerated = (ValueError, LinkBroken) if to is None else (ValueError,)
        with responding(source.broker), suppress(*tolerated):
            await (await source.broker.admin(source).dead_letters(policy)).depth()  # raises if it is missing


async def _check_copies(subscription: AnySubscription) -> None:
    if isinstance(source := subscription.source, _ChecksCopies):
        with responding(subscription.source.broker):
            await source.check_copies(subscription.name, subscription.policy)
