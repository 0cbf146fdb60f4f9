"""Decide whether a connection that has no reply yet is dead, or only slow."""

from __future__ import annotations

from typing import Final, NamedTuple

from links.sql.model.probe import Activity
from links.sql.model.timing import TIMING

_SLOWEST_LINK: Final = 10_000
"""The slowest transfer rate, in bytes per second, at which a request is assumed to reach the server."""


class Wait(NamedTuple):
    """A connection's wait for a reply.

    Attributes:
        seconds: For how long nothing has been transferred, and the server has not been seen working.
        heartbeat: Whether the reply to a heartbeat is missing, which the server never has to work on.
        costly_to_close: Whether closing it would cost a handler's work, or a large transfer may be held in a
            proxy's buffers.
        others_answered: Whether an older connection to the database has had a reply since, which rules out a failover.
        sent: At least as many bytes as the request has, if that is known. A proxy may still be passing them on.
    """

    seconds: float
    heartbeat: bool
    costly_to_close: bool
    others_answered: bool
    sent: int


def allowed_silence(*, costly_to_close: bool) -> float:
    """Return the seconds of silence after which the server is asked."""
    return max(TIMING.costly_silence, TIMING.silence) if costly_to_close else TIMING.silence


def is_dead(wait: Wait, activity: Activity) -> bool:
    """Return whether to close a connection, given what the server says of its session."""
    allowed = allowed_silence(costly_to_close=wait.costly_to_close)
    if wait.seconds < allowed:
        return False
    if wait.heartbeat:
        return wait.seconds >= TIMING.unanswered or activity in (Activity.IDLE, Activity.ELSEWHERE)
    if activity in (Activity.WORKING, Activity.WAITING):
        return False
    if activity is Activity.IDLE:
        if not wait.others_answered:
            return True
        time_in_transit = wait.sent / _SLOWEST_LINK
        return wait.seconds >= allowed + time_in_transit
    if activity is Activity.ELSEWHERE and not wait.costly_to_close:
        return True
    if wait.others_answered:
        return wait.seconds >= (TIMING.longest_statement if wait.costly_to_close else TIMING.statement)
    return wait.seconds >= TIMING.unanswered
