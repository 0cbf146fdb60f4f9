"""Notices a call of `App.publish` that synchronous code has made, and that nobody has awaited.

The call itself cannot be refused, because `asyncio.run` and `run_coroutine_threadsafe` need a coroutine that was made
outside an event loop. The mistake shows only when the coroutine is discarded. Python's own warning is not enough then:
a `def` handler would be acknowledged although its follow-up job was never published.
"""

from __future__ import annotations

import inspect
import sys
import weakref
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import ContextVar
from typing import Any, Final, TypeVar

from links.abc import log

R = TypeVar("R")

_MISTAKES: Final[ContextVar[list[str] | None]] = ContextVar("trio_settlement.unawaited", default=None)
"""In a `def` handler, the descriptions of the coroutines that it has discarded."""


def mark_as_async(*functions: Any) -> None:
    """Make Starlette, asgiref and `mock.patch` await these functions, each of which returns a coroutine.

    On Python 3.11 the mark belongs to asyncio, which takes time to import. There, this has no effect until the program
    has imported asyncio, so call it again before the functions are needed.
    """
    for function in functions:
        if sys.version_info >= (3, 12):
            inspect.markcoroutinefunction(function)
        elif "asyncio.coroutines" in sys.modules:
            function._is_coroutine = sys.modules["asyncio.coroutines"]._is_coroutine  # noqa: SLF001 -- no public way


def must_be_awaited(function: Callable[[], Awaitable[R]], mistake: str) -> Coroutine[Any, Any, R]:
    """Return a coroutine that awaits `function`. If it is discarded before it starts, report `mistake`."""
    mistakes = _MISTAKES.get()

    def report() -> None:
        log.error("%s", mistake)
        if mistakes is not None:
            mistakes.append(mistake)

    async def publish() -> R:
        finalizer.detach()
        return await function()

    coroutine = publish()
    finalizer = weakref.finalize(coroutine, report)
    return coroutine


def is_called_by_def_handler() -> bool:
    """Return whether the caller runs in an app's plain `def` function, or in a task that was started from one."""
    return _MISTAKES.get() is not None


def call_checking_awaits(function: Callable[[], R]) -> R:
    """Call a blocking function, and raise `RuntimeError` if it has discarded a result of `must_be_awaited`."""
    mistakes: list[str] = []
    token = _MISTAKES.set(mistakes)
    try:
        result = function()
    finally:
        _MISTAKES.reset(token)
    if mistakes:
        raise RuntimeError(mistakes[0])
    return result
