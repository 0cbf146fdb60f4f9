"""Waits for a state of the runtime. Every event wakes a waiter, and without one that costs nothing."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Final

import attrs
import trio

from actors.events import EventDispatcher
from links.abc import require_trio
from settlement.callables import sync_call_problem
from settlement.ledger import Ledger
from settlement.outcomes import Duration, seconds

__all__ = ["wait_for", "wait_until"]

_COUNTS: Final = tuple(str(field.alias) for field in attrs.fields(Ledger))
_GAUGES: Final = ("in_flight", "waiting")


async def wait_until(
    dispatch: EventDispatcher,
    finished: trio.Event,
    condition: Callable[[], object],
    describe: Callable[[], str] = lambda: "the condition was true",
) -> None:
    """Implement `Runtime.wait_until`. Cancellation: no effect."""
    require_trio("waiting for a runtime")
    if not callable(condition):
        raise TypeError(f"condition must be a function without arguments, such as a lambda, not {condition!r}")
    if problem := sync_call_problem(condition):
        raise TypeError(f"condition must be a synchronous function without arguments, but {problem}")
    await trio.lowlevel.checkpoint()
    while not condition():
        if finished.is_set():
            raise RuntimeError(f"the runtime stopped before {describe()}")
        await _next_event(dispatch, finished)


async def _next_event(dispatch: EventDispatcher, finished: trio.Event) -> None:
    scope = trio.CancelScope()

    dispatch.waiters.add(scope)
    try:
        with scope:
            await finished.wait()
    finally:
        dispatch.waiters.remove(scope)
    await trio.lowlevel.checkpoint_if_cancelled()  # a failed runtime cancels its block, and raises the better error


async def wait_for(
    dispatch: EventDispatcher,
    finished: trio.Event,
    ledger: Callable[[], Ledger],
    counts: Mapping[str, int],
    within: Duration | None,
) -> Ledger:
    """Implement `Runtime.wait_for`. Cancellation: no effect."""
    require_trio("waiting for a runtime")
    if not counts:
        raise TypeError("wait_for() needs at least one count, such as acked=1")
    for name, count in counts.items():
        if name not in _COUNTS:
            raise TypeError(f"a ledger has no count named {name!r}; available: {', '.join(_COUNTS)}")
        if not isinstance(count, int) or count < 0:
            raise ValueError(f"{name} must be a whole number, 0 or more, not {count!r}")
    limit = math.inf if within is None else seconds("within", within, zero=False)

    def reached() -> bool:
        now = ledger()
        return all(
            getattr(now, name) <= n if name in _GAUGES else getattr(now, name) >= n for name, n in counts.items()
        )

    def describe() -> str:
        wanted = ", ".join(f"{name}={count}" for name, count in counts.items())
        now = ledger()
        return f"the ledger reached {wanted}: {now.deliveries}" + (f"; {now.copies}" if now.owed else "")

    with trio.move_on_after(limit):
        await wait_until(dispatch, finished, reached, describe)
    if not reached():
        raise trio.TooSlowError(f"{limit:g} s passed before {describe()}")
    return ledger()
