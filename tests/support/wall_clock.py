"""Compare times that a database has stored with the time of day, in Unix seconds."""

import time


def now() -> float:
    return time.time()


def near(moment: float, expected: float, slack: float = 3.0) -> bool:
    """Return whether `moment` is at most 50 ms before `expected` and at most `slack` seconds after it."""
    return expected - 0.05 <= moment <= expected + slack


def since(before: float, moment: float) -> bool:
    """Return whether `moment` lies between `before` and now, give or take the rounding of a stored time."""
    return before - 0.05 <= moment <= now() + 0.05
