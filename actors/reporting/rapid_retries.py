"""Warns once if the default `on_error`, which does not wait, uses up the attempts of a message within a second."""

from __future__ import annotations

from typing import Any, Final

import trio

from links.abc import log, log_fields
from settlement.delivery import Delivery

__all__ = ["RapidRetries"]

WINDOW: Final = 1.0
"""The seconds within which a message must use up all its attempts to cause the warning."""
MAX_TRACKED: Final = 2000
"""The most messages whose first failure is remembered."""


class RapidRetries:
    """The recent first failures of one subscription's messages."""

    def __init__(self, subscription: str) -> None:
        self._subscription = subscription
        self._first_failed: dict[str | int, float] = {}
        self._latest = 0.0
        self._warned = False

    def failed(self, delivery: Delivery[Any], max_attempts: int) -> None:
        """Note an exception to which the default `on_error` applied."""
        if self._warned:
            return
        now = trio.current_time()
        first_failed = self._first_failed
        # A message without an id is numbered per delivery, so only its body identifies it.
        key = hash(delivery.body) if delivery.id.startswith("#") else delivery.id
        if now - self._latest > WINDOW:
            first_failed.clear()
        if delivery.attempt == 1:
            if len(first_failed) < MAX_TRACKED:
                first_failed[key] = self._latest = now
        elif delivery.attempt == max_attempts and key in first_failed:
            elapsed = now - first_failed.pop(key)
            if elapsed > WINDOW:
                return
            self._warned = True
            first_failed.clear()
            log.warning(
                "%s: exceptions used up all %d attempts of delivery %s within a second, because retries do not wait "
                "by default. To outlast a short outage, set on_error=Backoff() in the Policy; to retry at once "
                "without this warning, set on_error=Retry()",
                self._subscription,
                max_attempts,
                delivery.id,
                extra=log_fields(self._subscription, delivery),
            )
