"""Every duration accepts a `timedelta` and is stored as seconds."""

from collections.abc import Callable
from datetime import timedelta

import pytest

from actors.testing import make_delivery
from settlement import Hold, OutgoingMessage, RetryAfter, Wait, amqp, memory, pubsub, sql

VALIDATED: dict[str, Callable[[timedelta], object]] = {
    "RetryAfter": lambda duration: RetryAfter(duration).delay,
    "Hold": lambda duration: Hold(1, duration).max_delay,
    "Lease": lambda duration: sql.Lease(duration).duration,
    "max_lease": lambda duration: pubsub.Facts("orders", None, duration).max_lease,
}
ALL: dict[str, Callable[[timedelta], object]] = {
    **VALIDATED,
    "OutgoingMessage": lambda duration: OutgoingMessage(b"", deliver_after=duration).deliver_after,
    "OutgoingMessage.of": lambda duration: OutgoingMessage.of(make_delivery(b""), deliver_after=duration).deliver_after,
    "Wait": lambda duration: Wait(duration).seconds,
    "Modified": lambda duration: amqp.Modified(duration).deliver_after,
    "PutBack": lambda duration: memory.PutBack(duration).delay,
    "Delay": lambda duration: sql.Delay(duration, count=False).seconds,
    "Custom": lambda duration: sql.Custom("retry_after", "SELECT 1", duration).delay,
}


@pytest.mark.parametrize("name", ALL)
def test_a_timedelta_is_stored_as_seconds(name: str) -> None:
    assert ALL[name](timedelta(days=1, milliseconds=500)) == 86_400.5


@pytest.mark.parametrize("name", VALIDATED)
def test_a_negative_timedelta_is_rejected(name: str) -> None:
    with pytest.raises(ValueError, match=rf"^{name}\S* must be a finite number of seconds"):
        VALIDATED[name](timedelta(seconds=-1))
