"""Notices that a test has stopped trio's clock, on which every delay and every time limit would wait forever."""

from __future__ import annotations

import sys
import time
from typing import Final

import trio

_LONGEST_TICK: Final = 0.02
"""The seconds within which even a coarse clock advances."""


async def refuse_frozen_clock() -> None:
    """Raise `RuntimeError` if freezegun or the like has stopped trio's clock. A mock clock is not frozen in this sense.

    Cancellation: there is no checkpoint.
    """
    testing = sys.modules.get("trio.testing")  # importing it would also import pytest, if that is installed
    if testing is not None and isinstance(trio.lowlevel.current_clock(), testing.MockClock):
        return
    before = _clocks()
    if _clocks() == before:
        time.sleep(_LONGEST_TICK)  # noqa: ASYNC251 -- trio.sleep would never return
        if _clocks() == before:
            raise RuntimeError(
                "trio's clock is frozen, so no delay or time limit would ever end, and jobs would wait forever; pass "
                "ignore=['trio'] or tick=True to freezegun's freeze_time, or use time-machine instead"
            )


def _clocks() -> tuple[float, float]:
    """Read trio's clock, and the system's. If only the first stands still, the program has a clock of its own."""
    return trio.current_time(), time.perf_counter()
