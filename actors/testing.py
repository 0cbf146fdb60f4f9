"""What `App.testing` takes and yields, and helpers for testing a handler without a broker."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import TypeVar

from actors.app.testing.crash.run import CrashPoint
from actors.app.testing.crash.search import crash_points
from actors.app.testing.tested_app import AppTest, BlockingAppTest
from actors.subscription import check_handler
from settlement.delivery import NO_HEADERS, Delivery
from settlement.outcomes import Ack, Outcome, is_outcome, no_outcome

__all__ = ["AppTest", "BlockingAppTest", "CrashPoint", "crash_points", "make_delivery", "run_once"]

T = TypeVar("T")


def make_delivery(
    message: T,
    *,
    body: bytes = b"",
    headers: Mapping[str, bytes] = NO_HEADERS,
    attempt: int = 1,
    source: str = "test",
    id: str = "1",  # noqa: A002 -- the delivery's own name for it
    key: str | None = None,
    member_of: str | None = None,
    after: str | None = None,
) -> Delivery[T]:
    """Build a delivery for a test.

    Args:
        message: The decoded message, which the handler reads as `Delivery.message`.
        body: The raw body. It is not derived from `message`.
        headers: Header names and their values as bytes.
        attempt: The attempt number, starting at 1. `redelivery_count` is one less.
        source: The name of the queue.
        id: The delivery id.
        key: The ordering or partition key.
        member_of: The job set that the message is a member of.
        after: The job set that the message closes.

    Returns:
        A delivery that belongs to no broker.
    """
    return Delivery(
        body=body,
        message=message,
        headers=headers,
        attempt=attempt,
        redelivery_count=attempt - 1,
        source=source,
        id=id,
        key=key,
        member_of=member_of,
        after=after,
    )


async def run_once(handler: Callable[[Delivery[T]], Awaitable[Outcome | None]], delivery: Delivery[T]) -> Outcome:
    """Call a handler once and check its result as the runtime would.

    No policy or time limit applies, so the handler's exceptions propagate. Call a batch handler directly instead.

    Args:
        handler: The handler of a `Subscription`.
        delivery: Its argument, usually from `make_delivery`.

    Returns:
        The handler's outcome, with None converted to `Ack()`.

    Raises:
        TypeError: The handler is not async, or did not return an outcome.

    Cancellation:
        The handler is cancelled.
    """
    name = getattr(handler, "__qualname__", repr(handler))
    check_handler(name, handler)
    outcome = await handler(delivery)
    if outcome is None:
        return Ack()
    if not is_outcome(outcome):
        raise no_outcome(outcome, name)
    return outcome
