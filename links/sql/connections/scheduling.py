"""Decide when a waiting operation runs, with which others, and on which connection. No I/O; callers pass the time.

A connection for each queue would exhaust the server. But if all queues simply lined up for one connection, each would
pay for its own round trips, and one locked table would stop them all. The two rules in bold below avoid both.

An *operation* is one call's work, such as a publish, a renewal, or a settlement together with the claim that refills
its slots. A *batch* is the operations that one connection works on. A broker has two executors, one for its queues and
one for its publishers. Each has a scheduler, and runs at most six batches at once. They share a pool, which usually has
two connections. Any connection can take any batch, so the connections below are only roles.
Each operation has a `Lane`, which names its table and says what it may run with.

**Whatever is ready shares its round trips.** The *main connection* runs one batch at a time, and meanwhile new
operations collect. The next batch is the oldest of them, and all that can join it. Operations of one kind, such as
inserts into one table, form a *group*, which a single statement serves. The groups of a batch, whatever their tables,
share one transaction and its round trips. A group that spoils that transaction runs again alone, the others run again
together, and its table is *kept apart* for a few seconds: it gets batches of its own, beside the main connection.

An operation does not wait for the main connection in these cases, unless its table already uses as many connections
as the operation allows (`Lane.max_connections`, from 1 to 3), or an operation for the same key or id is running:

* The main batch has run for 0.3 s, or the operation has waited for so long. A server can be slow without a lock.
* It is a settlement (`Lane.parallel`), and the publishers leave the second connection free. The server then works on
  one half of the tables while this process handles the other. Settlements that cannot share a transaction, as on
  tables with triggers, use up to four connections. A batch that a settlement leads is not the main one.
* It and the running batch are both very large settlements (`Lane.overlaps`). These may even be of one table,
  whatever its `max_connections`.
* It claims a job that has just arrived (`Lane.prompt`), while many other tables are being settled. It would otherwise
  wait for one large batch, and then be part of another. It takes no settlements along, and may open a third connection.

**What meets a lock waits here, not on a connection.** A statement gives up on another transaction's lock after 50 ms.
That can take a second on MySQL, in a trigger, and in a dead-letter move. Its operation then waits for that table or row
in this scheduler, and so does each new write that needs the same lock. However many locks there are, three
connections at most keep trying them, each with a `Role`. When a try succeeds, everything that waited for that lock is
ready again. If that was a table's lock, so is what waited for other tables, because a backup or a migration frees them
together. Tables that are still locked then briefly occupy more connections, until their statements give up again.
The executor fails what has waited for `TIMING.statement`, or for the server's own timeout.

For example, the tables `mail` and `reports` each have a settlement ready, when a migration locks `reports`:

1. One batch sends both. After 50 ms, the statement for `reports` gives up, and the transaction is rolled back.
2. The next batch sends the settlement of `mail` again, with whatever other tables have ready by then.
3. Another connection runs the settlement of `reports` alone, and finds the table locked. It now waits here. A renewal
   for `reports` joins it without being tried, and leaves at once if it is cancelled.
4. The settlement is tried again and again, for half a second each time.
5. The migration commits, and the settlement succeeds. The renewal is ready, and soon `reports` shares batches again.

On SQLite, a writer locks the whole database. There, one batch runs at a time, in the order of arrival.
"""

import enum
import math
from collections.abc import Hashable, Iterable, Sequence
from functools import cached_property
from operator import attrgetter
from typing import Final, NamedTuple, Protocol

from links.sql.model.bad_rows import split
from links.sql.model.operation import Lane
from links.sql.model.timing import TIMING

MAX_CONNECTIONS: Final = 6
"""The most batches that one executor runs at once, each on a connection of its own."""
STALLED_AGE: Final = 3
"""The age, in steps of `TIMING.age_step`, at which a running batch is slow and a waiting operation is overdue.

A task counts the steps, so that a blocked event loop does not look like a slow server.
"""
MAX_OPERATIONS: Final = 200
"""The most operations in one batch."""
USUAL_CONNECTIONS: Final = 2
"""How many connections a broker's two executors open together, unless one `Scheduler.needs_extra_connection`."""
_UNSHARED_CONNECTIONS: Final = 4
"""How many connections serve the `Lane.parallel` operations that cannot share a transaction."""
_SMALLEST_STAGE: Final = 4
"""How many settlements may always share a batch. A greater number may be divided among several batches."""


class Waiting(Hashable, Protocol):
    """An operation that has not ended.

    Attributes:
        lane: How it is scheduled. A setback can change that.
        number: Its place in the order of arrival.
        arrival: The age of the scheduler when it arrived.
        blocked_at: When it first had to wait for a lock.
        long_tries: How many times it has been in a batch with `Role.LONG_TRY`.
    """

    lane: Lane
    number: int
    arrival: int
    blocked_at: float | None
    long_tries: int


class Setback(enum.Enum):
    """Why a batch has ended without completing some operations of a group.

    Attributes:
        UNTRIED: The reason had nothing to do with them.
        NOT_MERGED: The statement of their group could not serve them.
        NOT_SHARED: They need a transaction of their own.
        SPOILED: Their statement failed in a shared transaction, or was too slow for it.
        TABLE_LOCKED: Their table is locked.
        ROW_LOCKED: They have met some other lock.
    """

    UNTRIED = enum.auto()
    NOT_MERGED = enum.auto()
    NOT_SHARED = enum.auto()
    SPOILED = enum.auto()
    TABLE_LOCKED = enum.auto()
    ROW_LOCKED = enum.auto()


class Role(enum.Enum):
    """What a batch is for. Except for the first, each role has one connection at most.

    Attributes:
        READY: It runs operations that are not known to need a lock.
        TRY: It tries one lock after another, each with its oldest operation, and divides half a second among them.
        LONG_TRY: It waits for one row for several seconds, unless its operation is cancelled. Every try joins the
            server's queue for the row at the back, so brief ones might never get a row that is much in demand.
        SEARCH: It finds out which operations of a group have met a locked row, by trying ever smaller parts.
    """

    READY = enum.auto()
    TRY = enum.auto()
    LONG_TRY = enum.auto()
    SEARCH = enum.auto()


class _TableLock(NamedTuple):
    """Identifies the lock on a whole table."""

    table: str | None


class _Part:
    """A placeholder for a lock, under which some operations wait until a `Role.SEARCH` batch tries them.

    They are one part of a group that has met a locked row. It is not known yet whether this part needs that row.
    """


def _row_lock(operation: Waiting) -> Hashable:
    """Identify the lock that an operation has met, if its table was not locked."""
    return operation.lane.row or operation


def _time_blocked(operation: Waiting, now: float) -> float:
    return 0.0 if operation.blocked_at is None else now - operation.blocked_at


class Batch[W: Waiting]:
    """The work of one connection.

    Args:
        groups: The operations. Several groups share a transaction.
        lock_wait: The seconds for which a statement may wait for a lock.
        role: What it is for.
        lock: The lock that it tries, if its operations were waiting for one.
    """

    def __init__(self, groups: list[list[W]], lock_wait: float, role: Role = Role.READY, lock: Hashable = None) -> None:
        self.role = role
        self.groups = groups
        self.lock_wait = lock_wait
        self.lock = lock
        self.operations = [operation for group in groups for operation in group]
        self.lane = self.operations[0].lane
        """The lane of the batch's first operation."""
        self.tables = {operation.lane.table for operation in self.operations}
        self.age = 0
        self.slow = lock is not None
        """Whether the batch is known or expected to take long, so that it does not count as the main connection."""
        self.expects_locks = False
        """Whether there have been signs of a lock, so that it is worth a round trip to check for one first."""

    @cached_property
    def rows(self) -> set[Hashable]:
        """The keys and ids that the batch's operations write."""
        return {operation.lane.row for operation in self.operations}

    @property
    def awaits_lock(self) -> bool:
        """Whether the batch tries a lock that its operation has certainly met before."""
        return self.role in (Role.TRY, Role.LONG_TRY)

    @property
    def tries_rows(self) -> bool:
        """Whether the batch's operations have already met a lock other than one on their whole table."""
        return self.lock is not None and not isinstance(self.lock, _TableLock)


class Scheduler[W: Waiting]:
    """The operations of one executor on a server. Each is ready, waits for a lock, or is in a running batch."""

    _stages = USUAL_CONNECTIONS
    """Among how many batches a large number of settlements is divided."""

    def __init__(self) -> None:
        self.ready: list[W] = []
        """The operations that wait only for a connection, in the order of arrival."""
        self.running: list[Batch[W]] = []
        self._blocked: dict[Hashable, list[W]] = {}
        """By lock, the operations that wait for it. The first lock is the next to be tried."""
        self._age = 0
        self._last_try = 0
        """The scheduler's age when the latest try of a lock ended."""
        self._apart_until: dict[str | None, float] = {}
        """By table, the time until which its operations share no batch with those of other tables."""
        self._locks_expected_until = -math.inf
        """The time until which new batches check for locks first, because a recent one has met a lock or failed."""

    @property
    def idle(self) -> bool:
        """Whether there are no operations."""
        return not (self.running or self.ready or self._blocked)

    @property
    def blocked(self) -> list[W]:
        """The operations that wait for a lock."""
        return [operation for waiting in self._blocked.values() for operation in waiting]

    def add(self, operation: W, now: float) -> bool:
        """Queue a new operation, and return whether it could start now."""
        operation.arrival = self._age
        if self._blocked and self._joins_known_lock(operation, now):
            return False
        self.ready.append(operation)
        return self._may_start(operation)

    def remove(self, operation: W) -> bool:
        """Take an operation out of the queue. Returns False if it is running or has ended."""
        if operation in self.ready:
            self.ready.remove(operation)
            return True
        for lock, waiting in self._blocked.items():
            if operation in waiting:
                waiting.remove(operation)
                if not waiting and all(batch.lock != lock for batch in self.running):
                    del self._blocked[lock]
                return True
        return False

    def remove_all(self) -> list[W]:
        """Take all operations out of the queue, and return them."""
        waiting = [*self.ready, *self.blocked]
        self.ready = []
        self._blocked = {}
        return waiting

    def grow_older(self) -> None:
        """Add one to every age. The executor calls this every `TIMING.age_step`, unless the scheduler is `idle`."""
        self._age += 1
        for batch in self.running:
            batch.age += 1
            batch.slow |= batch.age >= STALLED_AGE

    # --- what starts next

    @property
    def wants_connection(self) -> bool:
        """Whether a batch can `start`."""
        return self._first_to_start() is not None or self._lock_to_try() is not None

    @property
    def needs_extra_connection(self) -> bool:
        """Whether the next batch should not wait until one of the `USUAL_CONNECTIONS` is free."""
        if self._blocked or any(batch.slow for batch in self.running):
            return True
        if (first := self._first_to_start()) is None:
            return False
        if len(self.running) <= USUAL_CONNECTIONS and any(self._passes_settlements(each.lane) for each in self.ready):
            return True
        lane = first.lane
        unshared_settlement = lane.parallel and lane.sharing_key is None
        return self._is_overdue(first) or lane.overlaps or unshared_settlement

    def _count_settlements(self) -> int:
        """Return how many `Lane.parallel` operations are ready or running."""
        running = (operation for batch in self.running for operation in batch.operations)
        return sum(operation.lane.parallel for operation in (*self.ready, *running))

    def _passes_settlements(self, lane: Lane) -> bool:
        """Return whether an operation neither waits for settlements nor takes any along."""
        return lane.prompt and self._count_settlements() > _SMALLEST_STAGE

    def _is_overdue(self, operation: W) -> bool:
        return self._age - operation.arrival >= STALLED_AGE

    def start(self, now: float) -> Batch[W] | None:
        """Form the next batch, if one can start."""
        if self._apart_until:
            self._apart_until = {table: until for table, until in self._apart_until.items() if until > now}
        first = self._first_to_start()
        lock = self._lock_to_try()
        # If the server allows no further connection, the locks still get one from time to time.
        if lock is not None and (first is None or self._age - self._last_try >= STALLED_AGE):
            batch = self._try_lock(lock, now)
        elif first is not None:
            batch = self._batch_from(first)
        else:
            return None
        batch.expects_locks = now < self._locks_expected_until or any(each.slow for each in self.running)
        self.running.append(batch)
        return batch

    def _first_to_start(self) -> W | None:
        """Return the oldest ready operation that may have a connection now, or None."""
        if not self.ready:
            return None
        if not self.running:
            return self.ready[0]
        refused: set[Lane] = set()  # what is true of the oldest operation of a lane is true of the others
        for operation in self.ready:
            if operation.lane not in refused:
                if self._may_start(operation):
                    return operation
                refused.add(operation.lane)
        return None

    def _may_start(self, operation: W) -> bool:
        """Return whether a ready operation gets a connection."""
        if not self.running:
            return True
        lane = operation.lane
        kept_free = 1 if lane.table in self._apart_until else 0  # for the tables that are healthy
        if len(self.running) >= MAX_CONNECTIONS - kept_free or self._is_being_written(lane.row):
            return False
        # Only the first in line may overlap, or the others might never find both connections free.
        if lane.overlaps and operation is self.ready[0] and [each.lane.overlaps for each in self.running] == [True]:
            return True
        return (self._may_run_alongside(lane) or self._is_overdue(operation)) and self._table_has_room(lane)

    def _is_being_written(self, row: Hashable) -> bool:
        """Return whether a running batch writes a key or id.

        A statement goes on when its call is cancelled. It would overwrite the next call's row, if that overtook it.
        """
        return row is not None and any(row in batch.rows for batch in self.running)

    def _may_run_alongside(self, lane: Lane) -> bool:
        """Return whether an operation need not wait for any running batch. Slow batches are not waited for."""
        if self._passes_settlements(lane):
            return not any(lane.table in batch.tables or batch.lane.prompt for batch in self.running if not batch.slow)
        quick = 0
        for batch in self.running:
            if not batch.slow:
                if lane.table in batch.tables or not (lane.parallel or batch.lane.parallel):
                    return False
                quick += 1
        if not lane.parallel:
            return True
        allowed = _UNSHARED_CONNECTIONS if lane.sharing_key is None else USUAL_CONNECTIONS
        return quick < allowed

    def _table_has_room(self, lane: Lane) -> bool:
        """Return whether an operation's table uses fewer connections than it allows. The try of a lock is not counted.

        Two batches that overlap count as one, so that their table's leases can still be renewed.
        """
        overlaps = [batch.lane.overlaps for batch in self.running if lane.table in batch.tables and batch.lock is None]
        used = overlaps.count(False)
        if any(overlaps):
            used += 1
        return used < lane.max_connections

    def _batch_from(self, first: W) -> Batch[W]:
        """Take a ready operation, and the later ones that can join it."""
        groups = self._groups_from(first) if len(self.ready) > 1 else [[first]]
        batch = Batch(groups, self._first_lock_wait)
        batch.slow = first.lane.table in self._apart_until
        for operation in batch.operations:
            self.ready.remove(operation)
        return batch

    def _most_settlements(self) -> int:
        """Return how many `Lane.parallel` operations one batch may take.

        Queues that are settled together also run their handlers together. If all did, this process and the server
        would alternately be idle. So they are divided into stages, which are in different phases of their work.
        """
        if len(self.ready) <= _SMALLEST_STAGE:
            return _SMALLEST_STAGE
        return max(math.ceil(self._count_settlements() / self._stages), _SMALLEST_STAGE)

    def _groups_from(self, first: W) -> list[list[W]]:
        """Choose the ready operations for the batch that `first` leads, grouped by the statement that serves them."""
        apart = first.lane.table in self._apart_until
        shares = first.lane.sharing_key is not None and not apart
        if not shares and first.lane.merge_key is None:
            return [[first]]

        # This is only a shortcut, for a burst of publishes to one table.
        oldest = self.ready[:MAX_OPERATIONS]
        if first.lane.merge_keys and all(operation.lane is first.lane for operation in oldest):
            return [oldest]

        groups: dict[Hashable, list[W]] = {}
        sharing_keys: set[Hashable] = set()
        room_for_settlements = 0 if self._passes_settlements(first.lane) else self._most_settlements()

        def joins(lane: Lane) -> bool:
            if lane.parallel and not room_for_settlements:
                return False
            if first.lane.parallel and self._passes_settlements(lane):
                return False
            if lane.table != first.lane.table and (apart or lane.table in self._apart_until):
                return False
            if self.running and (self._is_being_written(lane.row) or not self._table_has_room(lane)):
                return False
            if lane.merge_key in groups:
                return True
            return shares and lane.sharing_key is not None and lane.sharing_key not in sharing_keys

        count = 0
        for operation in self.ready:
            lane = operation.lane
            if operation is first or (groups and joins(lane)):
                key = operation if lane.merge_key is None else lane.merge_key
                groups.setdefault(key, []).append(operation)
                sharing_keys.add(lane.sharing_key)
                if lane.parallel:
                    room_for_settlements -= 1
                count += 1
                if count == MAX_OPERATIONS:
                    break
        return [*groups.values()]

    # --- locks

    @property
    def _first_lock_wait(self) -> float:
        """The seconds for which a statement may wait for a lock that no operation has met yet.

        The wait shrinks as locks are found, so that finding many takes little longer than finding one.
        """
        return TIMING.first_lock_wait / (1 + len(self._blocked) + len(self._apart_until))

    def _lock_to_try(self) -> Hashable:
        """Return the next lock to try, or None. A lock is passed over while a batch runs in the role that it needs."""
        if not self._blocked or len(self.running) >= MAX_CONNECTIONS:
            return None
        roles = {batch.role for batch in self.running}
        being_tried = {batch.lock for batch in self.running}
        for lock in self._blocked:
            role = Role.SEARCH if isinstance(lock, _Part) else Role.TRY
            if role not in roles and lock not in being_tried and not self._is_being_written(lock):
                return lock
        return None

    def _try_lock(self, lock: Hashable, now: float) -> Batch[W]:
        """Form a batch that tries a lock: with its oldest waiting operation or, for a `_Part`, with all of them."""
        waiting = self._blocked[lock]
        if isinstance(lock, _Part):
            self._blocked[lock] = []
            return Batch([waiting], self._first_lock_wait, Role.SEARCH, lock)

        is_long = waiting[0] is self._next_for_long_try(now)
        oldest = waiting.pop(0)
        if not is_long:
            return Batch([[oldest]], TIMING.lock_round / len(self._blocked), Role.TRY, lock)

        oldest.long_tries += 1
        waited = _time_blocked(oldest, now)
        seconds = min(waited, TIMING.longest_try, TIMING.statement - waited)
        return Batch([[oldest]], max(seconds, 0.0), Role.LONG_TRY, lock)

    def _next_for_long_try(self, now: float) -> W | None:
        """Of the operations that have waited long for a row, return the one that has had the fewest long tries."""
        if any(batch.role is Role.LONG_TRY for batch in self.running):
            return None
        rows = (waiting for lock, waiting in self._blocked.items() if not isinstance(lock, _TableLock | _Part))
        due = (waiting[0] for waiting in rows if waiting and _time_blocked(waiting[0], now) >= TIMING.long_try_after)
        return min(due, key=attrgetter("long_tries"), default=None)

    def _joins_known_lock(self, operation: W, now: float) -> bool:
        """Let an operation wait for a lock that others have met, if it needs that one too."""
        lane = operation.lane
        if lane.may_only_read:
            return False
        for lock in (_TableLock(lane.table), _row_lock(operation)):
            if lock in self._blocked:
                self._block([operation], lock, now)
                return True
        return False

    def _block(self, operations: Sequence[W], lock: Hashable, now: float) -> None:
        self._blocked.setdefault(lock, []).extend(operations)
        for operation in operations:
            if operation.blocked_at is None and not isinstance(lock, _Part):
                operation.blocked_at = now

    # --- what a batch has shown

    def end(self, batch: Batch[W], setbacks: Iterable[tuple[Setback, Sequence[W]]], now: float) -> None:
        """Free a batch's connection, and queue the operations that it has not completed."""
        self.running.remove(batch)
        changed = batch.lock is not None
        if batch.lock is not None:
            self._last_try = self._age
            # If the lock is still held, its setback puts these back, behind all other locks.
            self.ready += self._blocked.pop(batch.lock, ())
        elif batch.age >= STALLED_AGE and len(batch.tables) == 1:
            self._apart_until[batch.lane.table] = now + TIMING.kept_apart

        for setback, operations in setbacks:
            if operations:
                changed = True
                self._set_back(setback, operations, now)
        if isinstance(batch.lock, _TableLock) and batch.lock not in self._blocked:
            self._unblock_tables(now)

        if changed:
            self.ready.sort(key=attrgetter("number"))
            if self._blocked:
                self.ready = [each for each in self.ready if not self._joins_known_lock(each, now)]

    def _unblock_tables(self, now: float) -> None:
        """Let the operations of all locked tables run side by side, the oldest first.

        A backup may lock the tables again in a moment. Tried one by one, some could miss every such gap, and lose
        their leases. They are kept apart, in case they are still locked.
        """
        for lock in [*self._blocked]:
            if isinstance(lock, _TableLock):
                self.ready += self._blocked.pop(lock)
                self._apart_until[lock.table] = now + TIMING.kept_apart

    def _set_back(self, setback: Setback, operations: Sequence[W], now: float) -> None:
        """Queue a group's unfinished operations again: behind a lock, or as ready, and perhaps with less sharing."""
        first = operations[0]
        table = first.lane.table
        if setback in (Setback.SPOILED, Setback.TABLE_LOCKED, Setback.ROW_LOCKED):
            self._locks_expected_until = now + TIMING.kept_apart
            if any(operation.lane.table != table for operation in operations):  # any of them may be the cause
                setback = Setback.NOT_MERGED
        # MySQL can lock a range of an index, which the table's next insert would meet too.
        if setback is Setback.SPOILED or (setback is Setback.ROW_LOCKED and first.lane.row is None):
            self._apart_until[table] = now + TIMING.kept_apart

        match setback:
            case Setback.TABLE_LOCKED:
                self._block(operations, _TableLock(table), now)
            case Setback.ROW_LOCKED if len({*map(_row_lock, operations)}) == 1:
                self._block(operations, _row_lock(first), now)
            case Setback.ROW_LOCKED:
                for part in split(operations):
                    self._block(part, _Part(), now)
            case Setback.NOT_MERGED:
                for operation in operations:
                    operation.lane = operation.lane._replace(merge_keys=operation.lane.merge_keys[1:])
                self.ready += operations
            case Setback.NOT_SHARED | Setback.SPOILED:
                for operation in operations:
                    operation.lane = operation.lane._replace(sharing_key=None)
                self.ready += operations
            case Setback.UNTRIED:
                self.ready += operations


class SingleWriterScheduler[W: Waiting](Scheduler[W]):
    """Schedules one executor's operations on SQLite: one batch at a time, in the order of arrival."""

    _stages = 4  # more commits cost little, because those of settlements do not wait for the disk

    @property
    def wants_connection(self) -> bool:
        return bool(self.ready) and not self.running

    def _may_start(self, operation: W) -> bool:
        return not self.running

    def start(self, now: float) -> Batch[W] | None:
        if not self.wants_connection:
            return None
        end = len(self.ready)
        wanted = self._most_settlements()
        if end > wanted:
            settlements = [index for index, operation in enumerate(self.ready) if operation.lane.parallel]
            if len(settlements) > wanted:
                end = settlements[wanted]
        batch = Batch([self.ready[:end]], lock_wait=0.0)
        del self.ready[:end]
        self.running.append(batch)
        return batch
