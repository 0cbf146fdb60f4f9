"""Tell a silent connection from a slow statement, by asking the server on a new connection."""

from __future__ import annotations

import contextlib
import os
import socket
import struct
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import trio

from links.abc import log
from links.errors import LinkError
from links.sql.engine.runner import Runner
from links.sql.engine.session import Session, SessionError
from links.sql.engine.timing import TIMING

_TCP_INFO: Final = struct.Struct("52xII")
"""`tcpi_last_data_recv` and `tcpi_last_ack_recv` of Linux's `struct tcp_info`, in milliseconds."""


def _is_quiet(session: Session) -> bool:
    """Return whether nothing has arrived lately. The server also looks idle while a large reply is in transit."""
    if sys.platform == "linux" and session.backend and not session.closed:
        with contextlib.suppress(OSError), socket.socket(fileno=os.dup(session.fileno())) as duplicate:
            ages = _TCP_INFO.unpack(duplicate.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size))
            return bool(min(ages) / 1000 >= TIMING.silence * 3 / 4)
    return False


async def close_silent(
    name: str, connect: Callable[[], Awaitable[Runner]], overdue: Callable[[], list[Session]]
) -> None:
    """Interrupt the overdue sessions for which the server is doing nothing, and release their locks.

    In doubt, a session is left to `TIMING.statement`. Cancellation: an interrupted session's locks may remain.
    """
    if not any(map(_is_quiet, overdue())):
        return
    with (
        trio.move_on_after(2 * TIMING.reconnect),
        contextlib.suppress(SessionError, LinkError),
        contextlib.closing(await connect()) as runner,
    ):
        for session in overdue():
            if not _is_quiet(session) or await runner.run(partial(runner.session.is_working, session), abandon=True):
                continue
            for _ in range(3):  # a reply may be in transit, or unread because the event loop was blocked
                await trio.sleep(TIMING.tick)
            if session in overdue() and _is_quiet(session):
                log.warning("%s: closing a connection that has stopped responding", name)
                try:
                    await runner.run(partial(runner.session.terminate, session), abandon=True)
                finally:
                    session.interrupt()
