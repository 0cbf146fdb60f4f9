"""Reacts to SIGINT and SIGTERM in a thread of its own, so that a blocked event loop cannot make the command deaf.

Python runs signal handlers only between the main thread's bytecodes. It writes each signal's number to the wakeup
descriptor at once, however, and the thread reads that.
"""

from __future__ import annotations

import os
import signal
import socket
import threading
import time
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Final

import trio

_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)
_OUTPUT_TIMEOUT: Final = 1.0
_REPEAT: Final = 0.1
"""The seconds within which a repeat of the first signal belongs to the same request."""


@contextmanager
def escalating(
    steps: Sequence[Callable[[int], object]], report: Callable[[int], object]
) -> Generator[None, None, None]:
    """Call one step under trio for each signal, and end the process at the signal after the last step.

    A step receives the signal's exit code. `report` is called in another thread with the number of signals so far, even
    if trio is blocked. Enter this under trio, in the main thread.
    """
    token = trio.lowlevel.current_trio_token()
    pid = os.getpid()
    reader, writer = socket.socketpair()
    writer.setblocking(False)

    def watch() -> None:
        count = 0
        for number in _requests(reader):
            call: Callable[[], object] = int  # trio's own use of the descriptor is to be woken for any signal
            if number in _SIGNALS:
                count = count + 1
                code = 128 + number
                _briefly(partial(report, count))
                if count > len(steps):
                    os._exit(code)
                call = partial(steps[count - 1], code)
            token.run_sync_soon(call)

    def reclaim(number: int, _frame: object) -> None:
        """Take the descriptor back if other code, such as asyncio, has replaced it."""
        if os.getpid() == pid and signal.set_wakeup_fd(writer.fileno()) != writer.fileno():
            writer.send(bytes([number]))

    def forget() -> None:
        """Give a forked child the default actions, and keep its signals from counting as the command's."""
        if writer.fileno() >= 0:
            signal.set_wakeup_fd(-1)
        if signal.getsignal(signal.SIGTERM) is reclaim:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        if signal.getsignal(signal.SIGINT) is reclaim:
            signal.signal(signal.SIGINT, signal.default_int_handler)

    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=forget)
    thread = threading.Thread(target=watch, name="trio-settlement signals", daemon=True)
    with reader, writer, ExitStack() as stack:
        thread.start()
        stack.callback(thread.join)
        stack.callback(writer.shutdown, socket.SHUT_WR)
        stack.callback(signal.set_wakeup_fd, signal.set_wakeup_fd(writer.fileno()), warn_on_full_buffer=False)
        for number in _SIGNALS:
            stack.callback(signal.signal, number, signal.signal(number, reclaim))
        yield


def _requests(reader: socket.socket) -> Iterator[int]:
    """Yield the numbers of the signals, without immediate repeats of the first request to stop.

    Wrappers such as GNU `timeout` signal both the process and its group. The wait for such a repeat comes before the
    request has any effect, so a signal that is sent in response to that always counts.
    """
    first = True
    while waiting := reader.recv(1, socket.MSG_PEEK):
        if first and waiting[0] in _SIGNALS:
            first = False
            time.sleep(_REPEAT)
            yield from waiting + reader.recv(256).replace(waiting, b"")
        else:
            yield from reader.recv(1)


def _briefly(write: Callable[[], object]) -> None:
    """Wait only briefly for output, because a full pipe may be what blocks the process."""

    def attempt() -> None:
        with suppress(OSError):
            write()

    with suppress(RuntimeError):  # no more threads
        thread = threading.Thread(target=attempt, daemon=True)
        thread.start()
        thread.join(_OUTPUT_TIMEOUT)
