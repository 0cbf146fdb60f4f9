"""Make Ctrl-C reach the main task, without installing a signal handler.

trio raises `KeyboardInterrupt` in whatever code is running, unless that code is protected. The transport protects its
own tasks and entry points with `trio.lowlevel.enable_ki_protection`, because an interrupt in their bookkeeping would
leave shielded tasks waiting. This module covers the code that the transport does not own. Handlers stay interruptible.
"""

from __future__ import annotations

import inspect
import signal
import sys
import threading
from collections.abc import Generator
from contextlib import contextmanager
from typing import Final

import trio

__all__ = ["protect_loop", "resend_discarded_interrupts"]


def protect_loop(loop_class: type) -> None:
    """Protect the coroutines of trio-asyncio's loop, in which an interrupt would end the loop and strand its callers.

    The loop starts its tasks itself, and they do not inherit protection. trio marks the code; the class is unchanged.
    """
    for function in vars(loop_class).values():
        if inspect.iscoroutinefunction(function):
            trio.lowlevel.enable_ki_protection(function)


class _Hook:
    """A `sys.unraisablehook` that repeats an interrupt and passes everything else to the previous hook."""

    def __init__(self) -> None:
        self.previous: Final = sys.unraisablehook
        self.users = 0

    @trio.lowlevel.enable_ki_protection
    def __call__(self, unraisable: sys.UnraisableHookArgs) -> None:
        if self.users and unraisable.exc_type is KeyboardInterrupt:
            signal.raise_signal(signal.SIGINT)  # this frame is protected, so trio passes it to the main task
        else:
            self.previous(unraisable)


@contextmanager
def resend_discarded_interrupts() -> Generator[None, None, None]:
    """Repeat any interrupt that Python discards during the block. Blocks may overlap in any order.

    Python discards the exceptions of weak reference callbacks. asyncio has such a callback for each task, so for each
    gRPC call, and the garbage collector runs them in any code, including handlers.
    """
    if threading.current_thread() is not threading.main_thread():  # only the main thread is interrupted
        yield
        return
    installed: object = sys.unraisablehook
    hook = installed if isinstance(installed, _Hook) else _Hook()
    sys.unraisablehook = hook
    hook.users += 1
    try:
        yield
    finally:
        hook.users -= 1
        if not hook.users and sys.unraisablehook is hook:
            sys.unraisablehook = hook.previous
