"""libpq's non-blocking calls, through the public `psycopg.pq` API.

See https://www.postgresql.org/docs/current/libpq-async.html. `TrioConnection.wait` drives the generators.
"""

from __future__ import annotations

from collections.abc import Generator

from psycopg import OperationalError, pq
from psycopg.pq.abc import PGconn, PGresult

from links.sql.postgres.psycopg_internals import Ready, Wait
from links.sql.postgres.waiting import ready

__all__ = ["connect", "flush", "next_result", "notifications"]


async def connect(conninfo: str) -> PGconn:
    """Open a non-blocking libpq connection. Raises `psycopg.OperationalError`.

    Cancellation: the socket is closed.
    """
    pgconn = pq.PGconn.connect_start(conninfo.encode())
    try:
        status: int = pq.PollingStatus.WRITING
        while status != pq.PollingStatus.OK:
            if pgconn.status == pq.ConnStatus.BAD or status == pq.PollingStatus.FAILED:
                raise OperationalError(f"connection failed: {pgconn.get_error_message('utf-8')}")
            # libpq may open a new socket at any step, for example to try again without TLS.
            await ready(pgconn.socket, Wait.R if status == pq.PollingStatus.READING else Wait.W)
            status = pgconn.connect_poll()
        pgconn.nonblocking = 1
    except BaseException:
        pgconn.finish()
        raise
    return pgconn


def flush(pgconn: PGconn) -> Generator[Wait, Ready, None]:
    """Send the buffered query. Read meanwhile, because a server that cannot write stops reading."""
    while pgconn.flush():
        if (yield Wait.RW) & Ready.R:
            pgconn.consume_input()


def next_result(pgconn: PGconn) -> Generator[Wait, Ready, PGresult | None]:
    """Wait for the next result of the current query; return None after the last one."""
    while pgconn.is_busy():
        yield Wait.R
        pgconn.consume_input()
    _dispatch_notifications(pgconn)
    return pgconn.get_result()


def notifications(pgconn: PGconn) -> Generator[Wait, Ready, list[str]]:
    """Wait for at least one notification; return the channel of each, in order."""
    while not (channels := _dispatch_notifications(pgconn)):
        yield Wait.R
        pgconn.consume_input()
    return channels


def _dispatch_notifications(pgconn: PGconn) -> list[str]:
    """Pass the buffered notifications to the connection's handlers, and return their channels."""
    channels: list[str] = []
    while notification := pgconn.notifies():
        channels.append(notification.relname.decode(errors="replace"))
        if pgconn.notify_handler:  # pragma: no branch -- every psycopg connection sets one
            pgconn.notify_handler(notification)
    return channels
