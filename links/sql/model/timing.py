"""The timeouts and retry intervals of queue tables."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Final


class Timing:
    """Durations in seconds. They are read at each use, so a test can replace them on `TIMING`."""

    locked_database = 10.0
    """How long to wait for a database that another connection keeps locked."""
    statement = 30.0
    """How long one of the library's statements may take, unless the server is seen working on it."""
    longest_statement = 600.0
    """How long it may take even then."""
    settlement_turn = 1.0
    """How long the settlement of many leased rows runs before it lets lease renewals and other queues go first."""
    locked_destination = 5.0
    """How long locked rows wait for a locked dead-letter table before they are released."""
    blocked_search = 5.0
    """How long the statements on a table wait for no lock after one has given up."""
    cancellation = 5.0
    """How long to wait, shielded, for an interrupted statement or the end of a transaction."""
    reconnect = 5.0
    """How long to keep trying to replace a lost connection."""
    reconnect_interval = 1.0
    """The minimum time between two connections, in case the server closes each one at once."""
    tick = 0.1
    """A short pause between two checks of a condition, and the time from which a wait counts as noticeable."""
    age_step = 0.1
    """The time in which the age of an executor's operations and batches grows by one."""
    first_lock_wait = 0.05
    """How long a shared connection waits for a lock that it meets, before the operation waits in the queue instead."""
    lock_round = 0.5
    """How long one connection takes to wait once for each of the locks for which operations are queued."""
    long_try_after = 2.0
    """How long an operation is queued for a row before it may wait for it on the server."""
    longest_try = 8.0
    """How long it then waits there at most, before another has that chance."""
    shared_statement = 0.3
    """How long a statement may take in a transaction that several tables share."""
    kept_apart = 5.0
    """How long a table shares no transaction after it was slow, or has made a shared one fail."""
    merged_poll = 0.25
    """How long one query may take to poll several tables. After that each is polled alone, in case one is locked."""
    silence = 2.0
    """How long to wait for a reply before asking the server whether it is working on one."""
    patience = 10.0
    """The same, if closing the connection would cost a handler's work."""
    unanswered = 15.0
    """How long to wait for a reply if the server cannot be asked, and no other connection gets replies either."""
    heartbeat = 5.0
    """How long a connection may be idle before it is checked."""
    vanished = 25
    """How long the server keeps the session of a client that has vanished. Such a client gives up sooner."""
    lost_session = 60.0
    """How long to try to end the session of a lost connection. The server may never have a connection to spare."""
    spare_connection = 10.0
    """How long a connection stays open without being used, unless it is a broker's last."""
    stall_report = 3.0
    """How long a queue waits for the database before it may be reported as degraded."""
    schema_cache = 1.0
    """How long a table's schema is assumed to be unchanged."""
    data_check = 60.0
    """The time between an idle queue's checks for malformed values, and between two inserts' looks at a table."""
    crowding_check = 5.0
    """The time between checks for priorities that have many future rows."""
    keepalive = (10, 5, 3)
    """TCP keepalive: the idle time, the time between probes, and their number. They add up to `vanished`."""
    refused_ack = 1.0
    """How long an ack that carries a handler's writes waits for its leased row. See also `HandlerHost.impatience`."""
    skip_first = 1.0
    """How long a row that cannot be claimed is skipped. The time doubles after each failure."""
    skip_blocked = 10.0
    """The same if a trigger has waited for a lock, because each try holds up the queue."""
    unsettled_first = 1.0
    """How long a locked row that could not be settled is skipped at first."""
    skip_longest = 60.0
    """The limit of all three."""
    skip_overdue = 5.0
    """How long after its pause a skipped row is forgotten, if claims find only other rows."""
    watch = 0.05
    """How long a lock is held before its connection is monitored. For a quick handler, monitoring would cost most."""
    locked_row: Sequence[float] = (0.001, 0.004, 0.016)
    """Pauses between attempts to write a leased row. Another consumer's claim briefly locks the rows that it visits."""
    fifo_guard: Sequence[float] = (0.001, 0.002, 0.004, 0.008, 0.016)
    """Pauses between attempts to take a FIFO group's guard, which another consumer holds while it takes a lease."""
    fifo_row_lock: Sequence[float] = (0.005,)
    """The same under row locks, where the guard is usually held for as long as a handler runs."""
    look_ahead = 0.02
    """The shortest pause between two of a queue's queries for its next due times."""
    longest_look_ahead = 3.0
    """The longest, if those queries are slow."""
    routine_look_ahead = 0.5
    """The time between two such queries of a broker whose queues are all idle."""
    change_check = 0.05
    """The time between checks for other connections' commits, if the database is a file."""
    notification = 0.01
    """The shortest pause between two notifications."""
    longest_notification = 0.25
    """The longest, while notifications keep publishers waiting."""
    further_look = 0.25
    """The time between a queue's polls while the application's inserts may be skipping their notifications."""
    room_check = 10.0
    """The time between checks that the server can spare a connection for an optional listener."""
    dead_row_check = 5.0
    """The time between checks for finished rows at the head of a queue."""
    snapshot_check = 1.0
    """The same while there are many, and the age from which a snapshot counts as their cause."""
    old_snapshot = 30.0
    """The age from which it is reported, if it slows down claims."""
    longest_skip = 10.0
    """How long claims may then overlook a row, if finding the first row from the head is very slow."""
    key_search = 0.1
    """How long one claim looks for keys that have work before it lets settlements and renewals go first."""
    between_laps = 20.0
    """The longest pause between two searches of all keys, while most of them are waiting."""


TIMING: Final = Timing()


def backoff(previous: float, first: float, longest: float) -> float:
    """Return the pause that follows `previous`, which is 0 before the first failure."""
    return min(2 * previous, longest) if previous else first


def pace(took: float, shortest: float, longest: float, factor: float = 10.0) -> float:
    """Return the pause after background work that `took` so long, so that it gets a small share of the time."""
    return min(max(shortest, factor * took), longest)


def jitter(duration: float, spread: float = 0.2) -> float:
    """Vary a duration at random, so that processes do not act in step."""
    return duration * random.uniform(1 - spread, 1 + spread)  # noqa: S311 -- not cryptography
