"""Decides when a caller stops waiting for a portal to start."""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Callable
from types import FrameType
from typing import Final, Self

POLL_INTERVAL: Final = 0.1
"""The seconds between the wake-ups of a caller that waits for a portal to start.

Python handles a signal that another thread received only then.
"""
_AFTER_SIGNAL: Final = 1.0
"""The seconds that start-up may go on after a signal, so that a program that had nearly started can stop as usual."""


class StartLimit:
    """The limit on waiting for a portal to start. It expires after a timeout, or soon after SIGINT or SIGTERM.

    Servers such as Uvicorn and Gunicorn only note these signals, and act on them once start-up has returned. In the
    main thread, a `with` block therefore listens in on their handlers, which are still called.
    """

    def __init__(self, timeout: float) -> None:
        self._deadline = time.monotonic() + timeout
        self.signal: signal.Signals | None = None
        self._replaced: list[tuple[int, object, Callable[[int, FrameType | None], object]]] = []
        """For each signal that is listened to, its number, the listener, and the program's own handler."""

    @property
    def expired(self) -> bool:
        """Whether the caller should stop waiting for the portal to start."""
        return time.monotonic() >= self._deadline

    def __enter__(self) -> Self:
        if threading.current_thread() is threading.main_thread():
            for number in (signal.SIGINT, signal.SIGTERM):
                handler = signal.getsignal(number)
                if callable(handler) and handler is not signal.default_int_handler:
                    self._listen(number, handler)
        return self

    def _listen(self, number: signal.Signals, handler: Callable[[int, FrameType | None], object]) -> None:
        def listener(received: int, frame: FrameType | None) -> None:
            self.signal = number
            self._deadline = min(self._deadline, time.monotonic() + _AFTER_SIGNAL)
            handler(received, frame)

        self._replaced.append((number, listener, handler))
        signal.signal(number, listener)

    def __exit__(self, *_: object) -> None:
        for number, listener, handler in self._replaced:
            if signal.getsignal(number) is listener:
                signal.signal(number, handler)
