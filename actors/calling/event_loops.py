"""What the runtime knows of handlers that run on another event loop. `asyncio_tasks` runs them."""

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, cast

from links.errors import Unavailable
from settlement.groups import leaves

RUN_IN_ASYNCIO: Final[ContextVar[Callable[[Any, Any, Any], Awaitable[Any]] | None]] = ContextVar(
    "trio_settlement.asyncio", default=None
)
"""Calls a handler with a delivery on the asyncio loop, if the current runtime has one."""

_MARK: Final = "_settlement_needs_asyncio"
_WITHOUT_ASYNCIO: Final = (
    "This code needs asyncio, but ran under trio or in a thread. Use App(…, loop='asyncio') with an async handler, or "
    "wrap the handler in actors.portal.in_asyncio."
)
_BESIDE_ASYNCIO: Final = (
    "This code needs asyncio, but ran under trio or in a thread. A plain def runs in a thread, and the middleware of a "
    "Subscription on trio. Move the code into an async handler, or into a decorator around one. The handler of a "
    "Subscription must also be wrapped in actors.portal.in_asyncio."
)
"""The note for an error from asyncio code that ran outside the loop, in a program that has an asyncio loop."""
_WITHOUT_TRIO: Final = (
    "This code needs trio, but ran under asyncio or in a thread. Use an async handler without loop='asyncio' or "
    "in_asyncio, or call it from a thread with trio.from_thread.run."
)
_SIGNS_OF_MISSING_ASYNCIO: Final = (
    "no running event loop",
    "There is no current event loop",
    "trio.run received unrecognized yield message",
)
_SIGNS_OF_MISSING_TRIO: Final = ("must be called from async context", "Task got bad yield")
_OWN_SIGN_OF_MISSING_TRIO: Final = "requires trio, but was called outside a trio task"
"""The text by which this library's own errors about a missing trio task are recognized.

They need no note, because they name their remedies themselves.
"""


class NeverBegan(Unavailable):
    """The handler was not called, so no attempt is used. It is raised in a group with whatever ended the wait."""


def needing_asyncio[F: Callable[..., Any]](handler: F) -> F:
    """Mark a handler as one that needs an asyncio loop, and return it."""
    setattr(handler, _MARK, True)
    return handler


def needs_asyncio(handler: object) -> bool:
    """Return whether a handler is marked as needing asyncio. `functools.partial` and `wraps` preserve the mark."""
    if isinstance(handler, partial):
        return needs_asyncio(cast("Any", handler).func)
    return _MARK in getattr(handler, "__dict__", {})


def lacks_asyncio(error: Exception) -> bool:
    """Return whether an error comes from running asyncio code outside an asyncio loop."""
    return any(_text_of(leaf).startswith(_SIGNS_OF_MISSING_ASYNCIO) for leaf in leaves(error))


def lacks_trio(error: Exception) -> bool:
    """Return whether an error comes from running trio code outside a trio task."""
    texts = [_text_of(leaf) for leaf in leaves(error)]
    return any(text.startswith(_SIGNS_OF_MISSING_TRIO) or _OWN_SIGN_OF_MISSING_TRIO in text for text in texts)


def name_remedy(error: Exception) -> None:
    """Add a note to an error that comes from running code on the wrong event loop."""
    for leaf in leaves(error):
        if _text_of(leaf).startswith(_SIGNS_OF_MISSING_TRIO):
            remedy = _WITHOUT_TRIO
        elif not lacks_asyncio(leaf):
            continue
        elif RUN_IN_ASYNCIO.get() is None:
            remedy = _WITHOUT_ASYNCIO
        else:
            remedy = _BESIDE_ASYNCIO
        if remedy not in getattr(leaf, "__notes__", ()):
            leaf.add_note(remedy)


def _text_of(error: Exception) -> str:
    """Return the text of an error that an event loop may have raised, and an empty string for any other."""
    if type(error) in (RuntimeError, TypeError) and error.args and isinstance(error.args[0], str):
        return error.args[0]
    return ""
