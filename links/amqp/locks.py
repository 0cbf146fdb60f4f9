"""Message locks, which Azure Service Bus announces in the annotation `x-opt-locked-until`.

The broker ignores a disposition that arrives after the lock has expired, and sends no error for a settled one.
"""

from __future__ import annotations

import math
from typing import Final

from links.amqp.wire.sections import annotation_offsets
from links.amqp.wire.values import scalar

__all__ = ["LOCK_MARGIN", "locked_until"]

LOCK_MARGIN: Final = 0.5
"""Seconds that must remain of a lock for a disposition to be sent and confirmed."""


def locked_until(raw: bytes) -> float:
    """Return the Unix time at which a message's lock expires, or infinity if it has none."""
    at = annotation_offsets(raw).get("x-opt-locked-until") if b"x-opt-locked-until" in raw else None
    value = None if at is None else scalar(raw, at)
    return value / 1000 if isinstance(value, int) else math.inf
