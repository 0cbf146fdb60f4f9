"""Collects the refusals and warnings of a start-up, without consuming."""

from __future__ import annotations

import logging
from contextlib import AsyncExitStack, suppress
from typing import Literal

import attrs

from actors.admin.queues import CLOSE_TIMEOUT, reaching, responding
from actors.attach import attach
from actors.running_subscription import warn_of_default_drop
from actors.stored_delay_relay import relay_subscriptions
from actors.subscription import AnySubscription, BatchSubscription
from links.abc import log
from links.errors import LinkError
from settlement.groups import leaves


@attrs.frozen
class Finding:
    """One result of `check`.

    Attributes:
        subscription: The subscription's name.
        level: "error" if it could not start or could not dead-letter, and "warning" for an unsafe or slow setting.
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
                    await _start(subscription, stack)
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


async def _start(subscription: AnySubscription, stack: AsyncExitStack) -> None:
    source, name, policy = subscription.source, subscription.name, subscription.policy
    size = subscription.size if isinstance(subscription, BatchSubscription) else 1
    limit, admin = source.limit(subscription.concurrency, size), source.broker.admin(source)
    await stack.enter_async_context(reaching(source, policy.dead_letter))
    if await admin.inspect(name, policy):
        link = attach(source, name, lambda _received, _status: None, CLOSE_TIMEOUT, policy, limit=limit, size=size)
        await stack.enter_async_context(link)
        with suppress(ValueError), responding(source.broker):
            await (await admin.dead_letters(policy)).depth()  # raises if the destination is known to be missing
