"""Queue operations for a shared connection, run them in batches, and replace the connection if it is lost.

A batch is started by whoever submits a job, and completed by a callback. Waking a task in between would cost more than
the statements do.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, Generic, TypeVar

import trio

from links.abc import log
from links.errors import ConnectionBroken, LinkError, LinkRefused, OperationFailed
from links.sql.engine.runner import Runner, busy_pause
from links.sql.engine.session import Busy, Disconnected, Operation, Session, SessionError, StatementFailed, caused_by
from links.sql.engine.tables import retrying
from links.sql.engine.timing import TIMING, backoff

T = TypeVar("T")
P = TypeVar("P", bound=Operation)

_MAX_RESUMES: Final = 30
"""A job that loses this many connections may be the cause, so the executor gives up."""


class Call(Operation, Generic[T]):
    """Run a function that makes at most one transaction. If it is `idempotent`, it resumes on a new connection."""

    result: T

    def __init__(self, function: Callable[[Any], Awaitable[T]], *, idempotent: bool = False) -> None:
        self._function, self._idempotent = function, idempotent

    async def run(self, session: Session) -> None:
        self.result = await retrying(session, partial(self._function, session))

    def resume(self) -> bool:
        return self._idempotent


class Job(Generic[P]):
    """An operation in an executor's queue.

    Args:
        operation: What to run.
        on_done: Called in trio when the job has ended, even if nobody waits for it.
        timeout: How long to wait for a locked database.
    """

    def __init__(
        self, operation: P, on_done: Callable[[Job[P]], None] | None = None, timeout: float | None = None
    ) -> None:
        self.operation, self.on_done = operation, on_done
        self.created_at = trio.current_time()
        self.deadline = self.created_at + (TIMING.locked_database if timeout is None else timeout)
        self.started_at: float | None = None
        """A time before the operation's first write, or None while it has certainly written nothing."""
        self.resumes = 0
        self.error: Exception | None = None
        """Why the operation did not complete. `ConnectionBroken` means that the executor has stopped."""
        self.done = trio.Event()

    def finish(self, error: Exception | None) -> None:
        """End the job."""
        self.error = error
        if self.on_done is not None:
            self.on_done(self)
        self.done.set()

    @property
    def uncertain(self) -> bool:
        """Whether the job failed in a way that leaves its effect unknown."""
        return self.started_at is not None and isinstance(self.error, Disconnected | ConnectionBroken)

    def check(self, doing: str) -> None:
        """Raise a new `LinkError` if the job failed."""
        if self.error is not None:
            kind = type(self.error) if isinstance(self.error, LinkError) else OperationFailed
            raise kind(f"{doing}: {self.error}") from self.error.__cause__


class _Batch:
    """The jobs of one call of `Runner.start`. Its methods may run in a thread."""

    def __init__(self, jobs: list[Job[Any]], session: Session, now: float) -> None:
        self.jobs, self._session = jobs, session
        self.new = [job for job in jobs if job.started_at is None]
        for job in self.new:
            job.started_at = now
        self.errors: list[Exception | None] = []
        """The results of the jobs that have ended."""
        self.begun = 0

    async def run(self) -> None:
        if len(self.new) == len(self.jobs):  # a job that has committed something cannot be replayed
            committed = False
            try:
                committed = await self._session.run_combined(self._run_each)
            finally:
                if not committed:
                    self.errors = []
                    for job in self.jobs[: self.begun]:
                        job.operation.reset()
            if committed:
                return
            self.begun = 0
        await self._run_each()

    async def _run_each(self) -> None:
        for job in self.jobs:
            if self._session.is_lost():
                raise Disconnected("the connection was closed")
            self.begun += 1
            try:
                await job.operation.run(self._session)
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
    """Owns one connection and the jobs that wait for it.

    Args:
        name: The database, for messages.
        connect: Opens a connection.
        mutex: Held while a batch runs.
        reconnects: Whether to replace a lost connection. Then only the running job is affected, and no lease is lost.
    """

    _runner: Runner
    _nursery: trio.Nursery

    def __init__(
        self, name: str, connect: Callable[[], Awaitable[Runner]], mutex: WriterMutex, *, reconnects: bool
    ) -> None:
        self._name, self._connect, self._mutex, self._reconnects = name, connect, mutex, reconnects
        self._connected_at: float | None = None
        self._pending: list[Job[Any]] = []
        self._batch: _Batch | None = None
        self._ready = False
        """Whether the connection is idle. Otherwise a batch or a pause will call `_continue`."""
        self._database_locked = self._closing = False
        self._stopped = trio.Event()
        self._scope = trio.CancelScope(shield=True)
        self._bug: BaseException | None = None
        self.error: ConnectionBroken | None = None
        """Why the executor accepts no more jobs."""

    async def open(self) -> None:
        """Connect. Raises `LinkRefused` or `ConnectionBroken`. Cancellation: there is no connection."""
        self._runner = await self._connect()
        self._connected_at = trio.current_time()

    async def run(self) -> None:
        """Serve until `close` or a failure, which `error` then gives. Raises any unexpected exception of a job.

        Cancellation: shielded until the deadline that the owner passes to `abort`. A hanging thread is abandoned.
        """
        with self._scope:
            async with trio.open_nursery() as self._nursery:
                self._continue()
                await self._stopped.wait()
                self._nursery.cancel_scope.cancel()
        batch, self._batch = self._batch, None
        for job in batch.jobs if batch else ():
            job.finish(
                ConnectionBroken(
                    f"{self._name} was closed while the operation was still running; its result is unknown"
                )
            )
        if self._bug is not None:
            raise self._bug

    def close(self) -> None:
        """Stop once all jobs have ended."""
        self._closing = True
        if self._ready:
            self._continue()

    def abort(self, deadline: float) -> None:
        """Fail the waiting jobs, interrupt the running ones, and make `run` return by the deadline."""
        self._scope.deadline = min(self._scope.deadline, deadline)
        self._stop(ConnectionBroken(f"{self._name} was closed"))
        if self._batch is not None:
            self._runner.session.interrupt()

    async def aclose(self) -> None:
        """Close the connection, after `run`. Cancellation: it is closed anyway."""
        if self._connected_at is not None:
            await self._runner.aclose()

    def submit(self, job: Job[Any]) -> None:
        """Queue a job."""
        if self.error is not None:
            job.finish(self.error)
            return
        self._pending.append(job)
        if self._ready:
            self._continue()

    def withdraw(self, job: Job[Any]) -> None:
        """Fail a job, unless it has started."""
        if job.started_at is None and job in self._pending:
            self._pending.remove(job)
            job.finish(self._late(job))

    async def execute(self, job: Job[Any]) -> None:
        """Submit a job and wait until it ends. Cancellation: it is withdrawn, or else continues in the background."""
        self.submit(job)
        try:
            await job.done.wait()
        except trio.Cancelled:
            self.withdraw(job)
            raise

    def call_later(self, delay: float, callback: Callable[[], object]) -> None:
        """Call a function after a delay, unless the executor stops first."""

        async def timer() -> None:
            await trio.sleep(delay)
            callback()

        if self.error is None:
            self._nursery.start_soon(timer)

    def _late(self, job: Job[Any]) -> OperationFailed:
        why = (
            "another connection has kept the database locked for"
            if self._database_locked
            else "the operation did not start within"
        )
        return OperationFailed(f"{self._name}: {why} {trio.current_time() - job.created_at:.1f} s; nothing was changed")

    def _continue(self) -> None:
        self._ready = not self._pending
        if self._pending:
            self._mutex.acquire(self._start)
        elif self._closing or self.error is not None:
            self._stop(ConnectionBroken(f"{self._name} was closed"))

    def _stop(self, error: ConnectionBroken) -> None:
        self.error = self.error or error
        pending, self._pending = self._pending, []
        for job in pending:
            job.finish(self.error)
        if self._batch is None:
            self._stopped.set()

    def _start(self) -> None:
        # A batch saves thread switches. An async driver takes one job at a time, so that each ends sooner.
        count = len(self._pending) if self._runner.session.blocking else 1
        jobs, self._pending = self._pending[:count], self._pending[count:]
        if jobs:
            batch = self._batch = _Batch(jobs, self._runner.session, trio.current_time())
            self._runner.start(self._nursery, batch.run, partial(self._on_batch_done, batch))
        else:  # they were withdrawn while waiting for the mutex
            self._mutex.release()
            self._continue()

    def _on_batch_done(self, batch: _Batch, failure: BaseException | None) -> None:
        self._mutex.release()
        if batch is not self._batch:  # abandoned
            return
        self._batch, self._database_locked = None, isinstance(failure, Busy)
        try:
            for job, error in zip(batch.jobs, batch.errors, strict=False):
                job.finish(error)
            if failure is None:
                self._continue()
            else:
                self._recover(batch, failure)
        except BaseException as bug:  # noqa: ASYNC103, BLE001 -- this runs outside any task; `run` raises it
            self._bug = bug
            self._stop(ConnectionBroken(f"{self._name}: the connection was closed after an unexpected internal error"))
            for job in batch.jobs:
                if not job.done.is_set():
                    job.on_done = None
                    job.finish(self.error)

    def _recover(self, batch: _Batch, failure: BaseException) -> None:
        """Decide what becomes of the unfinished jobs of a batch."""
        interrupted = batch.jobs[len(batch.errors) : batch.begun]
        self._pending[:0] = unfinished = batch.jobs[len(batch.errors) :]
        for job in batch.jobs[batch.begun :]:
            if job in batch.new:
                job.started_at = None
        if not isinstance(failure, SessionError | trio.TooSlowError):
            raise failure
        if self.error is not None:
            self._stop(self.error)
        elif isinstance(failure, Busy):
            for job in unfinished:
                if trio.current_time() >= job.deadline:
                    self._fail(job, self._late(job))
            self.call_later(busy_pause(), self._continue)
        elif isinstance(failure, trio.TooSlowError):
            for job in interrupted:
                self._fail(
                    job, Disconnected(f"{self._name}: the database did not respond within {TIMING.statement:g} s")
                )
            self._continue()
        elif not self._reconnects or any(job.resumes >= _MAX_RESUMES for job in interrupted):
            self._stop(caused_by(ConnectionBroken(f"{self._name}: {failure}"), failure))
        else:
            for job in interrupted:
                log.warning("%s: connection lost, reconnecting: %s", self._name, failure)
                job.resumes += 1
                if not job.operation.resume():
                    self._fail(job, caused_by(Disconnected(f"{self._name}: {failure}"), failure))
            self._runner.close()
            self._nursery.start_soon(self._reconnect)

    def _fail(self, job: Job[Any], error: Exception) -> None:
        self._pending.remove(job)
        job.finish(error)

    async def _reconnect(self) -> None:
        deadline, pause = trio.current_time() + TIMING.reconnect, 0.0
        failure: Exception | None = None
        with trio.move_on_at(deadline):
            if self._pending:  # otherwise the next job finds the connection closed
                await trio.sleep_until((self._connected_at or 0.0) + TIMING.reconnect_interval)
            while self._pending:
                try:
                    await self.open()
                    break
                except (ConnectionBroken, LinkRefused) as error:
                    failure = error
                await trio.sleep(pause := backoff(pause, 0.05, 1.0))
            self._continue()
            return
        message = f"{self._name}: the connection was lost and reconnecting failed: {failure or 'timed out'}"
        self._stop(caused_by(ConnectionBroken(message), failure))
