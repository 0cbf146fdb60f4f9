"""What the runtime knows of handlers that run on another event loop. `actors.portal` runs them."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, TypeVar, cast

import trio

from links.errors import Unavailable
from settlement.groups import leaves

F = TypeVar("F", bound=Callable[..., Any])

RUN_IN_ASYNCIO: Final[ContextVar[Callable[[Any, Any], Awaitable[Any]] | None]] = ContextVar(
    "trio_settlement.asyncio", default=None
)
"""Calls a handler with a delivery on the asyncio loop, if the current runtime has one."""

_MARK: Final = "_settlement_needs_asyncio"
_WITHOUT_ASYNCIO: Final = (
    "This code needs asyncio, but ran under trio or in a thread. Use App(…, loop='asyncio') with an async handler, or "
    "wrap the handler in actors.portal.in_asyncio."
)
_WITHOUT_TRIO: Final = (
    "This code needs trio, but ran under asyncio or in a thread. Use an async handler without loop='asyncio' or "
    "in_asyncio, or call it from a thread with trio.from_thread.run."
)
_REMEDIES: Final = {
    "no running event loop": _WITHOUT_ASYNCIO,
    "There is no current event loop": _WITHOUT_ASYNCIO,
    "trio.run received unrecognized yield message": _WITHOUT_ASYNCIO,
    "must be called from async context": _WITHOUT_TRIO,
    "Task got bad yield": _WITHOUT_TRIO,
}


class NeverBegan(Unavailable):
    """The handler was not called, so no attempt is used. It is raised in a group with whatever ended the wait."""


def current_loop() -> str | None:
    """Return "trio" or "asyncio", or None if the caller runs under neither."""
    with suppress(KeyError, RuntimeError):  # first, because trio-asyncio runs asyncio's tasks inside a trio task
        if sys.modules["asyncio"].current_task() is not None:
            return "asyncio"
    return "trio" if trio.lowlevel.in_trio_task() else None


def needing_asyncio(handler: F) -> F:
    """Mark a handler for `needs_asyncio`."""
    setattr(handler, _MARK, True)
    return handler


def needs_asyncio(handler: object) -> bool:
    """Return whether a handler is marked. `functools.partial` and `functools.wraps` preserve the mark."""
    return needs_asyncio(cast("Any", handler).func) if isinstance(handler, partial) else _MARK in dir(handler)


def name_remedy(error: Exception) -> None:
    """Add a note to an error that comes from running code on the wrong event loop."""
    for leaf in leaves(error):
        text = leaf.args[0] if type(leaf) in (RuntimeError, TypeError) and leaf.args else None
        for sign, remedy in _REMEDIES.items():
            if isinstance(text, str) and text.startswith(sign) and remedy not in getattr(leaf, "__notes__", ()):
                leaf.add_note(remedy)
