"""A dead letter as an operator sees it, and the conditions that select it."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping
from datetime import datetime
from typing import Final

import attrs

from settlement.delivery import NO_HEADERS
from settlement.failures import FailureRecord

_UUID: Final = re.compile(r"[0-9a-f]{8}(-?[0-9a-f]{4}){3}-?[0-9a-f]{12}", re.IGNORECASE)


@attrs.frozen
class DeadMessage:
    """A dead letter.

    Attributes:
        id: The row or message id. An AMQP message without one has a digest, which identical messages share.
        body: The message body.
        headers: All headers.
        key: The ordering or partition key, if any.
        failure: What `Policy(record_failure=True)` stored, if anything.
        origin: The source that dead-lettered the message, if that was recorded.
        unreadable: Why the body or headers cannot be parsed, or None.
        failed_at: When the message became a dead letter, if the failure record, the broker or the row tells.
    """

    id: str
    body: bytes
    headers: Mapping[str, bytes]
    key: str | None
    failure: FailureRecord | None
    origin: str | None
    unreadable: str | None
    failed_at: datetime | None = None


@attrs.frozen(kw_only=True)
class Filter:
    """Conditions that must all hold. A message without a failure record or time fails those that need one.

    Raises:
        ValueError: `ids` is not a collection of strings, or a time has no zone.

    Attributes:
        ids: The id is one of these. A UUID may be in upper or lower case. An empty collection selects nothing.
        error_type: The recorded exception class has this name.
        reason: The recorded reason contains this text.
        since: `DeadMessage.failed_at` is not before this.
        before: `DeadMessage.failed_at` is before this.
        contains: The body contains these bytes.
        headers: These headers have these values.
        key: The message has this key.
        where: This function returns True.
        any_origin: Also select dead letters that are recorded as coming from another source.
    """

    ids: Collection[str] | None = None
    error_type: str | None = None
    reason: str | None = None
    since: datetime | None = None
    before: datetime | None = None
    contains: bytes = b""
    headers: Mapping[str, bytes] = NO_HEADERS
    key: str | None = None
    where: Callable[[DeadMessage], bool] | None = None
    any_origin: bool = False

    def __attrs_post_init__(self) -> None:
        if isinstance(self.ids, str) or not all(isinstance(each, str) for each in self.ids or ()):
            raise ValueError(f"ids must be a collection of strings, such as ['12'], not {self.ids!r}")
        for time in (self.since, self.before):
            if time is not None and (not isinstance(time, datetime) or time.utcoffset() is None):
                raise ValueError(f"since and before must be datetimes with a time zone, not {time!r}")

    def matches(self, message: DeadMessage) -> bool:
        """Return whether a message meets the conditions, whatever its origin."""
        return self._may_match(message) and not self._lacks(message) and (self.where is None or self.where(message))

    def undecided(self, message: DeadMessage) -> bool:
        """Return whether a message fails only for lack of a failure record or time. `where` is not called."""
        return self._lacks(message) and self._may_match(message)

    def _lacks(self, message: DeadMessage) -> bool:
        return (message.failure is None and (self.error_type, self.reason) != (None, None)) or (
            _time(message) is None and (self.since, self.before) != (None, None)
        )

    def _may_match(self, message: DeadMessage) -> bool:
        failure, time = message.failure, _time(message)
        return (
            (self.ids is None or any(each in self.ids for each in _ids(message)))
            and (failure is None or self.error_type in (None, failure.error_type))
            and (failure is None or self.reason is None or self.reason in failure.reason)
            and (time is None or self.since is None or time >= self.since)
            and (time is None or self.before is None or time < self.before)
            and self.contains in message.body
            and all(message.headers.get(name) == value for name, value in self.headers.items())
            and self.key in (None, message.key)
        )


def _time(message: DeadMessage) -> datetime | None:
    """Return the time of the failure, unless it has no zone and so cannot be compared."""
    time = message.failed_at or (message.failure.time if message.failure else None)
    return time if time and time.tzinfo else None


def _ids(message: DeadMessage) -> list[str]:
    """Return every spelling of an id that selects a message."""
    return [message.id, message.id.lower(), message.id.upper()] if _UUID.fullmatch(message.id) else [message.id]
