"""Queue operations for a shared connection, run them in batches, and replace the connection if it is lost.

A batch is started by whoever submits a submission, and completed by a callback. Waking a task in between would cost more than
the statements do.

On a server, a batch is one submission, or several that merge into one round trip, and `links.sql.connections.scheduling`
chooses it. On a single-writer database, it is all waiting submissions.
"""

from __future__ import annotations

import contextlib
import math
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, cast

import trio

from links.abc import log
from links.errors import ConnectionBroken, LinkError, LinkRefused, OperationFailed
from links.sql.connections.pool import Pool
from links.sql.connections.runner import Runner, busy_pause, too_slow
from links.sql.connections.scheduling import CROWDED, PATIENCE, SlowTables, batch_from, may_start, next_job
from links.sql.connections.submissions import Submission
from links.sql.model.operation import Operation
from links.sql.model.session import Busy, Disconnected, SessionError, StatementFailed, caused_by, is_read_only
from links.sql.model.timing import TIMING, backoff

_MAX_RESUMES: Final = 30
"""A submission that loses this many connections may be the cause, so the executor gives up."""


class _Batch:
    """The submissions of one call of `Runner.start`. Its methods may run in a thread."""

    def __init__(self, submissions: list[Submission[Any]], runner: Runner, now: float, *, merged: bool) -> None:
        self.submissions, self.runner, self._session, self.merged = submissions, runner, runner.session, merged
        self.first: Operation = submissions[0].operation
        self.lane = submissions[0].lane
        self.ticks, self.stalled = 0, False
        self.new = [submission for submission in submissions if submission.started_at is None]
        for submission in self.new:
            submission.started_at = now
        self.errors: list[Exception | None] = []
        """The results of the submissions that have ended."""
        self.begun = 0
        self.found_locked = False

    async def run_unless_locked(self) -> None:
        table = self.lane.table
        self.found_locked = table is not None and await self._session.is_locked(table)
        if not self.found_locked:
            await (self.run_merged() if self.merged else self.run())

    async def run_merged(self) -> None:
        self._begin(len(self.submissions))
        completed, untried = map(
            set, await self.first.run_merged(self._session, [submission.operation for submission in self.submissions])
        )
        for submission in self.submissions:
            if submission.operation not in completed and submission.operation not in untried:
                submission.lane = submission.lane._replace(merge_keys=submission.lane.merge_keys[1:])
        self.submissions = sorted(self.submissions, key=lambda submission: submission.operation not in completed)
        self.errors.extend(None for _ in completed)
        self.begun = len(completed)

    def _begin(self, count: int) -> None:
        if self._session.is_lost():
            raise Disconnected("the connection was closed")
        self.begun += count

    async def run(self) -> None:
        # A submission that has committed something cannot be replayed.
        if len(self.new) == len(self.submissions) and not all(
            submission.operation.reads_only for submission in self.submissions
        ):
            try:
                if await self._session.run_combined(self._run_rest):
                    return
            except Busy:  # the submissions that have ended have only read, so their results stand
                self._rewind()
                raise
            except BaseException:  # the submissions still count as begun, because their commit may have succeeded
                self.errors = []
                self._reset_unfinished()
                raise
            self.errors = []
        await self._run_rest()

    def _reset_unfinished(self) -> None:
        for submission in self.submissions[len(self.errors) : self.begun]:
            submission.operation.reset()

    def _rewind(self) -> None:
        """After a rollback, treat the submissions without a result as if they had not begun."""
        self._reset_unfinished()
        self.begun = len(self.errors)

    async def _run_rest(self) -> None:
        """Run the submissions without a result, each from its beginning."""
        self._rewind()
        for submission in self.submissions[self.begun :]:
            self._begin(1)
            try:
                await submission.operation.run(self._session)
            except (StatementFailed, LinkError) as error:
                self.errors.append(error)
            else:
                self.errors.append(None)


class WriterMutex:
    """Lets executors take turns. On a single-writer database, they would otherwise only wait for each other's lock."""

    def __init__(self) -> None:
        self._locked = False
        self._waiting: deque[Callable[[], None]] = deque()

    def acquire(self, callback: Callable[[], None]) -> None:
        """Call `callback` once the mutex has been acquired."""
        if self._locked:
            self._waiting.append(callback)
        else:
            self._locked = True
            callback()

    def release(self) -> None:
        """Pass the mutex to the next in line."""
        if self._waiting:
            self._waiting.popleft()()
        else:
            self._locked = False


class Executor:
    """Owns a queue of submissions, and borrows a connection for each batch.

    Args:
        name: The database, for messages.
        pool: Its connections, which another executor may use too.
        mutex: Given for a single-writer database, which gets one connection. Held while a batch runs.
        failed: Called when a connection has been lost, or replaced because it was read-only.
        reconnects: Whether to replace a lost connection. Then only the running submission is affected, and no lease is lost.
    """

    _nursery: trio.Nursery

    def __init__(
        self,
        name: str,
        pool: Pool,
        mutex: WriterMutex | None,
        failed: Callable[[], None],
        *,
        reconnects: bool,
    ) -> None:
        self._name, self._pool, self._mutex, self._reconnects = name, pool, mutex, reconnects
        self._failed = failed
        self._pending: list[Submission[Any]] = []
        self._running: list[_Batch] = []
        self._slow = SlowTables()
        self._connect_after = self._replace_after = -math.inf
        self._pauses = 1
        """No batch starts until `_unpause` has been called this many times."""
        self._ticker = trio.lowlevel.ParkingLot()
        self._connecting = False
        self._database_locked = self._closing = False
        self._stopped = trio.Event()
        self._scope = trio.CancelScope(shield=True)
        self._bug: BaseException | None = None
        self.error: ConnectionBroken | None = None
        """Why the executor accepts no more submissions."""

    async def open(self) -> None:
        """Connect. Raises `LinkRefused` or `ConnectionBroken`. Cancellation: there is no connection."""
        self._pool.give_back(await self._pool.open())

    async def run(self) -> None:
        """Serve until `close` or a failure, which `error` then gives. Raises any unexpected exception of a submission.

        Cancellation: shielded until the deadline that the owner passes to `abort`. A hanging thread is abandoned.
        """
        with self._scope:
            async with trio.open_nursery() as self._nursery:
                if self._mutex is None:
                    self._nursery.start_soon(self._count_ticks)
                self._unpause()
                await self._stopped.wait()
                self._nursery.cancel_scope.cancel()
        abandoned, self._running = self._running, []
        for submission in (submission for batch in abandoned for submission in batch.submissions):
            submission.finish(
                ConnectionBroken(
                    f"{self._name} was closed while the operation was still running; its result is unknown"
                )
            )
        if self._bug is not None:
            raise self._bug

    def close(self) -> None:
        """Stop once all submissions have ended."""
        self._closing = True
        self._continue()

    def abort(self, deadline: float) -> None:
        """Fail the waiting submissions, interrupt the running ones, and make `run` return by the deadline."""
        self._scope.deadline = min(self._scope.deadline, deadline)
        self._stop(ConnectionBroken(f"{self._name} was closed"))

    @property
    def has_waiting_submissions(self) -> bool:
        """Whether a submission has not started yet."""
        return bool(self._pending)

    def submit(self, submission: Submission[Any]) -> None:
        """Queue a submission."""
        if self.error is not None:
            submission.finish(self.error)
            return
        self._pending.append(submission)
        if not self._running or (
            self._mutex is None and may_start(submission, self._pending, self._running, self._slow)
        ):
            self._continue()

    def withdraw(self, submission: Submission[Any]) -> None:
        """Fail a submission, unless it has started. If it turns out not to have, as on a locked table, it fails then."""
        submission.withdrawn = True
        if submission.started_at is None and submission in self._pending:
            self._pending.remove(submission)
            submission.finish(self._late(submission))

    async def execute(self, submission: Submission[Any]) -> None:
        """Submit a submission and wait until it ends. Cancellation: it is withdrawn, or else continues in the background."""
        self.submit(submission)
        try:
            await submission.done.wait()
        except trio.Cancelled:
            self.withdraw(submission)
            raise

    def call_later(self, delay: float, callback: Callable[[], object]) -> None:
        """Call a function after a delay, unless the executor stops first."""

        async def timer() -> None:
            await trio.sleep(delay)
            callback()

        self.start_soon(timer)

    def start_soon(self, task: Callable[[], Awaitable[None]]) -> None:
        """Run a task in the background, at most until the executor stops."""
        if self.error is None:
            self._nursery.start_soon(task)

    def _late(self, submission: Submission[Any]) -> OperationFailed:
        submission.late = True
        why = (
            "another connection has kept the database locked for"
            if self._database_locked
            else "the operation did not start within"
        )
        return OperationFailed(
            f"{self._name}: {why} {trio.current_time() - submission.created_at:.1f} s; nothing was changed"
        )

    # --- starting

    def _next(self) -> int | None:
        if self._mutex is not None:
            return 0 if self._pending and not self._running else None
        return next_job(self._pending, self._running, self._slow)

    def _unpause(self) -> None:
        self._pauses -= 1
        self._continue()

    def _continue(self) -> None:
        if not (self._pending or self._running) and (self.error is not None or (self._closing and not self._pauses)):
            self._stop(ConnectionBroken(f"{self._name} was closed"))
        while self._pending and not self._pauses and (index := self._next()) is not None:
            if not self._pool.idle:
                self._pool.when_idle(self._continue)
                if not self._connecting:
                    self._connecting = True
                    self._nursery.start_soon(self._add_connection)
                return
            if self._mutex is not None:
                self._pauses += 1
                self._mutex.acquire(partial(self._start_all, self._mutex))
                continue
            submissions = batch_from(index, self._pending, self._running, self._slow, trio.current_time())
            for submission in submissions:
                self._pending.remove(submission)
            self._start(submissions)

    def _stop(self, error: ConnectionBroken) -> None:
        self.error = self.error or error
        pending, self._pending = self._pending, []
        for submission in pending:
            submission.finish(self.error)
        for batch in self._running:
            batch.runner.session.interrupt()
        if not self._running:
            self._stopped.set()

    def _start_all(self, mutex: WriterMutex) -> None:
        submissions, self._pending = self._pending, []
        if submissions:
            self._start(submissions)
        else:  # they were withdrawn while waiting for the mutex
            mutex.release()
        self._unpause()

    def _start(self, submissions: list[Submission[Any]]) -> None:
        runner, now = cast("Runner", self._pool.take()), trio.current_time()
        batch = _Batch(submissions, runner, now, merged=self._mutex is None and len(submissions) > 1)
        # Others need not wait to learn that the table is still slow.
        batch.stalled = batch.lane.share == 1 and self._slow.expects_stall(batch.lane.table, now)
        work = batch.run_merged if batch.merged else batch.run
        if len(self._running) >= CROWDED:
            work = batch.run_unless_locked
        self._running.append(batch)
        runner.bulky = not batch.first.monitored
        if self._ticker:
            self._ticker.unpark()
        runner.start(self._nursery, work, partial(self._on_batch_done, batch))

    # --- completing

    def _on_batch_done(self, batch: _Batch, failure: BaseException | None) -> None:
        if self._mutex is not None:
            self._mutex.release()
        if batch not in self._running:  # abandoned
            return
        self._running.remove(batch)
        now, batch.runner.bulky = trio.current_time(), False
        self._database_locked = isinstance(failure, Busy)
        if batch.found_locked:
            self._slow.found_locked(batch.lane.table, now)
        elif batch.ticks >= PATIENCE:
            self._slow.stalled(batch.lane.table, now)
        else:
            self._slow.was_quick(batch.lane, now)
        self._pauses += 1
        try:
            if batch.runner.session.read_only and failure is None and self.error is None and now >= self._replace_after:
                self._pause_for(partial(self._replace, batch.runner))
                if batch.first.atomic and not batch.submissions[0].resumes and any(map(is_read_only, batch.errors)):
                    batch.submissions[0].resumes, batch.errors, batch.begun = (
                        1,
                        [],
                        0,
                    )  # nothing was written, so run it again
            for submission, error in zip(batch.submissions, batch.errors, strict=False):
                submission.finish(error)
            if failure is not None or len(batch.errors) < len(batch.submissions):
                self._recover(batch, failure)
            elif batch.merged and self.error is None:
                self._pause_for(_let_callers_return)
            self._pool.give_back(batch.runner)
            self._unpause()
        except BaseException as bug:  # noqa: ASYNC103, BLE001 -- this runs outside any task; `run` raises it
            self._bug = bug
            self._stop(ConnectionBroken(f"{self._name}: the connection was closed after an unexpected internal error"))
            for submission in batch.submissions:
                if not submission.done.is_set():
                    submission.on_done = None
                    submission.finish(self.error)

    def _pause_for(self, work: Callable[[], Awaitable[None]]) -> None:
        async def task() -> None:
            await work()
            self._unpause()

        self._pauses += 1
        self._nursery.start_soon(task)

    def _recover(self, batch: _Batch, failure: BaseException | None) -> None:
        """Decide what becomes of the unfinished submissions of a batch."""
        interrupted = batch.submissions[len(batch.errors) : batch.begun]
        self._pending[:0] = unfinished = batch.submissions[len(batch.errors) :]
        for submission in batch.submissions[batch.begun :]:
            if submission in batch.new:
                submission.started_at = None
        if failure is not None and not isinstance(failure, SessionError | trio.TooSlowError):
            raise failure
        if self.error is not None:
            self._stop(self.error)
        elif failure is None:
            for submission in [each for each in unfinished if each.withdrawn]:
                self.withdraw(submission)
        elif isinstance(failure, Busy):
            for submission in unfinished:
                if trio.current_time() >= submission.deadline:
                    self._fail(submission, self._late(submission))
            self._pause_for(partial(trio.sleep, busy_pause()))
        elif isinstance(failure, trio.TooSlowError):
            for submission in interrupted:
                self._fail(submission, Disconnected(f"{self._name}: {too_slow()}"))
        else:
            self._after_loss(batch.runner, interrupted, failure)

    def _after_loss(self, lost: Runner, interrupted: list[Submission[Any]], failure: SessionError) -> None:
        """Let the submissions of a lost connection resume on a new one if they can."""
        if not self._reconnects or any(submission.resumes >= _MAX_RESUMES for submission in interrupted):
            self._stop(caused_by(ConnectionBroken(f"{self._name}: {failure}"), failure))
            return
        if interrupted:
            log.warning("%s: connection lost, reconnecting: %s", self._name, failure)
        for submission in interrupted:
            submission.resumes += 1
            if not submission.operation.resume():
                self._fail(submission, caused_by(Disconnected(f"{self._name}: {failure}"), failure))
        self._connect_after = lost.created_at + TIMING.reconnect_interval
        self._failed()
        for runner in (lost, *self._pool.idle):  # trying each could take as long as this failure has
            self._pool.discard(runner)

    def _fail(self, submission: Submission[Any], error: Exception) -> None:
        self._pending.remove(submission)
        submission.finish(error)

    # --- connections

    async def _add_connection(self) -> None:
        """Connect for a waiting submission. Failing is fatal only if there is no other connection to wait for."""
        only, pause = not self._pool, 0.0
        failure: Exception | None = None
        with trio.move_on_after(TIMING.reconnect) as timeout:
            await trio.sleep_until(self._connect_after)
            while not self._pool.idle and self._next() is not None:
                try:
                    await self.open()
                    break
                except (ConnectionBroken, LinkRefused) as error:
                    failure = error
                await trio.sleep(pause := backoff(pause, 0.05, 1.0) if only else TIMING.reconnect_interval)
        self._connecting = False
        if timeout.cancelled_caught and only and not self._pool:
            message = f"{self._name}: the connection was lost and reconnecting failed: {failure or 'timed out'}"
            self._stop(caused_by(ConnectionBroken(message), failure))
        self._continue()

    async def _replace(self, runner: Runner) -> None:
        """Look for a new primary. If there is none yet, keep the read-only connection, so that submissions fail promptly."""
        runner.session.read_only, self._replace_after, began = False, math.inf, trio.current_time()
        with trio.move_on_after(TIMING.reconnect), contextlib.suppress(ConnectionBroken, LinkRefused):
            new = await self._pool.open()
            self._pool.retire(before=began)
            self._pool.give_back(new)
            self._failed()
            log.info("%s: reconnected, because the server was read-only", self._name)
        self._replace_after = trio.current_time() + TIMING.reconnect_interval

    async def _count_ticks(self) -> None:
        while True:
            if not self._running:
                await self._ticker.park()
            await trio.sleep(TIMING.tick)
            self._tick()
            self._continue()

    def _tick(self) -> None:
        """In `_count_ticks`, the loop variables would keep a finished batch's payloads in memory."""
        self._slow.tick()
        for submission in self._pending:
            submission.ticks += 1
        for batch in self._running:
            batch.ticks += 1
            batch.stalled |= batch.ticks >= PATIENCE


async def _let_callers_return() -> None:
    """Yield until the tasks that a merged batch has woken can submit again. The first would otherwise run alone."""
    for _ in range(4):
        await trio.lowlevel.checkpoint()
