"""`Publisher.publish_many` for brokers that confirm each message separately.

Messages go out in rounds: all of a round are sent, and then all their confirmations are awaited. A failure ends the
call after its round, so nothing is sent behind a message that is known to have failed.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Final, TypeAlias

import trio

from links.errors import LinkBroken, LinkError, NotConnected, PublishNotAccepted
from settlement.delivery import OutgoingMessage, check_message

Confirmation: TypeAlias = Callable[[], Awaitable[object]]
"""Waits until the broker has confirmed a message that was sent, or raises `LinkError`."""

_ROUND_MESSAGES: Final = 4_000
"""Enough to fill all the requests that Pub/Sub's sender makes at once."""
_ROUND_BYTES: Final = 10_000_000


async def publish_in_rounds(
    start: Callable[[OutgoingMessage], Awaitable[Confirmation | None]],
    messages: Iterable[OutgoingMessage | bytes],
    *,
    pipelines_keys: bool,
) -> None:
    """See `Publisher.publish_many`, also for cancellation. The other arguments are the publisher's private members."""
    unconfirmed: dict[int, Confirmation] = {}
    failures: dict[int, LinkError] = {}
    keys: set[bytes] = set()
    started = size = 0

    async def finish_round() -> None:
        for index, confirmation in unconfirmed.items():
            try:
                await confirmation()
            except LinkError as error:
                failures[index] = error
        unconfirmed.clear()
        keys.clear()
        await trio.lowlevel.checkpoint()

    for each in messages:
        try:
            message = _checked(each)
            key = message.headers.get("partition-key") if message.key is None else message.key.encode(errors="replace")
            if len(unconfirmed) >= _ROUND_MESSAGES or size >= _ROUND_BYTES or key in keys:
                await finish_round()
                size = 0
                if failures:
                    break
            if (confirmation := await start(message)) is not None:
                unconfirmed[started] = confirmation
        except LinkError as error:
            failures[started] = error
            break
        started += 1
        size += len(message.body) + sum(map(len, message.headers.values()))
        if key is not None and not pipelines_keys:
            keys.add(key)
    await finish_round()
    if failures:
        raise _summary(failures, started)


def _checked(each: OutgoingMessage | bytes) -> OutgoingMessage:
    message = each if isinstance(each, OutgoingMessage) else OutgoingMessage(each)
    try:
        check_message(message, priorities=True)
    except ValueError as error:
        raise PublishNotAccepted(str(error)) from None
    return message


def _summary(failures: Mapping[int, LinkError], started: int) -> LinkError:
    """Return the error of the whole call. It is `LinkBroken` if any message is in doubt."""
    doubtful = [index for index, each in failures.items() if not isinstance(each, PublishNotAccepted | NotConnected)]
    first = min(doubtful or failures)
    cause = failures[first]
    confirmed = frozenset(index for index in range(started) if index not in failures)
    kind = LinkBroken if doubtful else NotConnected if isinstance(cause, NotConnected) else PublishNotAccepted
    error = kind(
        f"publish_many() failed at message {first + 1}: {cause}. The broker confirmed {len(confirmed)} message(s), "
        f"whose indexes are in this error's `confirmed`. The others "
        f"{'may or may not have been' if doubtful else 'were not'} published; publish them again in their order"
    )
    error.confirmed = confirmed
    error.__cause__ = cause
    return error
