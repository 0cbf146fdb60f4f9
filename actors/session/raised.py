"""Frees the variables of a handler call that has raised an exception, once the worker has dealt with it.

An exception refers to the frames that it has passed, and so to their variables. One of them often refers back to the
exception, as in `trio.to_thread.run_sync`, in `asyncio.run`, and in the worker itself. The variables would then stay
until a garbage collection, which large objects do not bring forward. During an outage, that happens to every call.

So the frames are cleared. Whoever has kept the exception can still print its traceback.
"""

from __future__ import annotations

import gc
import sys
import traceback
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from contextvars import ContextVar
from types import FrameType
from typing import Final, cast

__all__ = ["RAISED", "Raised", "note_raised"]

_MOST_KEPT: Final = 8
"""The most exceptions that are kept for one call. Middleware may call the handler any number of times."""


class Raised(deque[BaseException]):
    """The exceptions of a worker's current call. Any thread may add one."""

    def __init__(self) -> None:
        super().__init__(maxlen=_MOST_KEPT)

    def free_variables(self) -> None:
        """Forget the exceptions, and clear the finished frames of these and of all that are linked to them."""
        seen: dict[int, BaseException] = {}
        pending: list[BaseException | None] = [self.pop() for _ in range(len(self))]
        while pending:
            error = pending.pop()
            if error is None or id(error) in seen:
                continue
            seen[id(error)] = error
            pending += [error.__cause__, error.__context__]
            if isinstance(error, BaseExceptionGroup):
                pending += cast("BaseExceptionGroup[BaseException]", error).exceptions
        for frame in {frame for error in seen.values() for frame in _frames(error)}:
            _clear_if_finished(frame)


RAISED: Final[ContextVar[Raised]] = ContextVar("trio_settlement.raised")
"""In a handler, the exceptions of its worker's current call."""


def note_raised(error: BaseException) -> None:
    """Note an exception that the worker may never see, because middleware or a cancel scope can catch it."""
    if (raised := RAISED.get(None)) is not None:
        raised.append(error)


def _frames(error: BaseException) -> Iterator[FrameType]:
    """Yield the frames that an exception has passed, and their callers, which they keep in memory too."""
    seen = set[FrameType]()
    for passed, _ in traceback.walk_tb(error.__traceback__):
        frame: FrameType | None = passed
        while frame is not None and frame not in seen:
            seen.add(frame)
            yield frame
            frame = frame.f_back


def _clear_if_finished(frame: FrameType) -> None:
    if sys.version_info >= (3, 13):
        with suppress(RuntimeError):  # The frame is running or suspended.
            frame.clear()
    # Before Python 3.13, clearing a suspended frame closes its coroutine, which may belong to a task that has shared
    # the exception. These versions let the garbage collector track a frame only once it has finished.
    elif gc.is_tracked(frame):
        frame.clear()
        frame.f_locals  # noqa: B018 -- this empties the copy of the variables that an earlier reader has left
