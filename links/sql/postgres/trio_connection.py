"""A psycopg connection that waits with trio. Cursors, transactions, pipelines and COPY are psycopg's own.

psycopg does its I/O in generators that yield what they wait for; see https://www.postgresql.org/docs/current/libpq-async.html.

Cancellation: a running statement is cancelled on the server, and its end is awaited for `TIMING.cancellation` at most.
Afterwards the connection is either usable or closed, and the statement may or may not have taken effect.
"""

from __future__ import annotations

import contextlib
import os
import random
import select
import time
from collections.abc import AsyncGenerator, Callable, Generator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, Final, Generic, Self, TypeVar, cast

import trio
from psycopg import AsyncConnection, AsyncPipeline, AsyncTransaction, OperationalError, errors, pq
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from psycopg.pq import ExecStatus, PipelineStatus, PollingStatus, TransactionStatus
from psycopg.pq.abc import PGconn, PGresult
from psycopg.rows import TupleRow

from links.abc import log
from links.errors import TransactionUsageError
from links.sql.engine.runner import BlockScoped, Mutex, used_outside_block
from links.sql.engine.timing import TIMING
from links.sql.postgres.psycopg_internals import Ready, Wait, clear_prepared, force_autocommit, wait_timeout

R = TypeVar("R")
_CONNECT_TIMEOUT: Final = 130
"""Seconds allowed for each address when `connect_timeout` is 0; the same as psycopg's default."""
_ONE_HOST, _SEVERAL_HOSTS = (10, 20, 100), (2, 2, 4, 8, 16, 100)
"""The same in successive rounds, when it is not set. A silent host is soon skipped, but a slow one is still reached."""
_FINAL_READS: Final = 4
"""Enough reads to reach the end of a server's last messages."""
_MAX_BUSY: Final = 0.005
"""Seconds after which other tasks get to run. A large COPY may never have to wait."""


async def ready(socket: int, wanted: Wait) -> Ready:
    """Wait until a socket is ready. For `Wait.RW`, this does not yield if it already is.

    Raises `OperationalError` if the connection is closed meanwhile. Cancellation: no effect.
    """
    try:
        if wanted == Wait.R:
            await trio.lowlevel.wait_readable(socket)
            return Ready.R
        if wanted == Wait.W:
            await trio.lowlevel.wait_writable(socket)
            return Ready.W
        return _ready_now(socket) or await _either(socket)
    except (trio.ClosedResourceError, OSError, ValueError) as error:
        raise OperationalError("the connection was closed") from error


def readable(socket: int) -> bool:
    """Return whether data has arrived, or the peer has closed the socket."""
    poll = select.poll()
    poll.register(socket, select.POLLIN)
    return bool(poll.poll(0))


def _ready_now(socket: int) -> Ready | None:
    """Poll without waiting. A socket is nearly always writable."""
    poll = select.poll()
    poll.register(socket, select.POLLIN | select.POLLOUT)
    for _, events in poll.poll(0):
        if events & select.POLLNVAL:
            raise ValueError("the socket is closed")
        found = (Ready.R if events & ~select.POLLOUT else 0) | (Ready.W if events & select.POLLOUT else 0)
        return Ready(found)
    return None


async def _either(socket: int) -> Ready:
    found: list[Ready] = []

    async def first(wait: Any, what: Ready) -> None:
        await wait(socket)
        found.append(what)
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(first, trio.lowlevel.wait_readable, Ready.R)
        nursery.start_soon(first, trio.lowlevel.wait_writable, Ready.W)
    return Ready.RW if len(found) > 1 else found[0]


async def in_own_thread(function: Callable[[], R]) -> R:
    """Run a step of connecting, even if handlers occupy all of trio's threads. Cancellation: it is abandoned."""
    return await trio.to_thread.run_sync(function, abandon_on_cancel=True, limiter=trio.CapacityLimiter(1))


async def _connect(conninfo: str) -> PGconn:
    """Open a non-blocking libpq connection. Raises `psycopg.OperationalError`.

    Cancellation: the socket is closed.
    """
    start = partial(pq.PGconn.connect_start, conninfo.encode())
    pgconn = start() if "host=" in conninfo else await in_own_thread(start)  # libpq looks up a service's host itself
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


class _Lock(Mutex):
    """Replaces psycopg's `asyncio.Lock`. All objects that wrap one libpq connection share it."""

    waits: int | None = None
    """The socket, while a task is waiting for it."""
    last_checkpoint = 0.0


class _Driver(Generic[R]):
    """Drives one of psycopg's generators."""

    def __init__(self, steps: Generator[Wait, Ready, R], pgconn: Any, lock: _Lock) -> None:
        self._steps, self._pgconn, self._lock, self._socket = steps, pgconn, lock, pgconn.socket
        self._wanted: Wait | None = None

    async def finish(self) -> R:
        """Return the generator's result. Cancellation: call again to continue."""
        lock = self._lock
        try:
            while True:
                events: Any = None
                if self._wanted is None or self._wanted == Wait.RW:
                    if time.monotonic() - lock.last_checkpoint > _MAX_BUSY:
                        await trio.lowlevel.checkpoint()
                        lock.last_checkpoint = time.monotonic()
                    if self._wanted is not None:
                        events = await ready(self._socket, Wait.RW)
                else:
                    events = await ready(self._socket, self._wanted)
                    lock.last_checkpoint = time.monotonic()
                if self._pgconn.pgconn_ptr is None:  # calling libpq on a freed connection would crash the process
                    raise OperationalError("the connection was closed")
                self._wanted = self._steps.send(events)
        except StopIteration as end:
            return cast("R", end.value)


class TrioConnection(AsyncConnection[TupleRow]):
    """Create one with `open`. Concurrent tasks take turns, as with any psycopg connection."""

    def __init__(self, pgconn: Any, *arguments: Any) -> None:
        super().__init__(pgconn, *arguments)
        self.lock: Any = _Lock()
        self._why_ended = ""
        self._closed_by_client = False
        self.add_notice_handler(self._on_notice)

    @classmethod
    async def open(cls, conninfo: str, **parameters: Any) -> TrioConnection:
        """Connect in autocommit mode, trying each address of each host in order.

        `parameters` override `conninfo`, and `connect_timeout` applies to each address. Raises the
        `psycopg.OperationalError` of the last attempt. Cancellation: there is no connection.
        """
        given = conninfo_to_dict(conninfo, **parameters)
        error: Exception = errors.OperationalError("there is no host to connect to")
        hosts = _hosts(given)
        explicit = "connect_timeout" in given or "PGCONNECT_TIMEOUT" in os.environ
        for seconds in [_connect_timeout(given)] if explicit else _SEVERAL_HOSTS if hosts[1:] else _ONE_HOST:
            timed_out = False
            for host in hosts:
                try:
                    for attempt in await _addresses(host):
                        try:
                            return await cls._try(make_conninfo("", **attempt), seconds)
                        except errors.OperationalError as failed:
                            error, timed_out = failed, timed_out or isinstance(failed, errors.ConnectionTimeout)
                except (OSError, UnicodeError) as unknown:
                    error = errors.OperationalError(f"cannot resolve host {host['host']!r}: {unknown}")
            if not timed_out:
                break
        raise error

    @classmethod
    async def _try(cls, conninfo: str, seconds: float) -> TrioConnection:
        with trio.move_on_after(seconds):
            connection = cls(await _connect(conninfo))
            force_autocommit(connection)
            return connection
        raise errors.ConnectionTimeout(f"connection timed out after {seconds:g} s")

    # --- psycopg's hooks

    async def wait(self, gen: Generator[Wait, Ready, R], interval: float = 0.0, timeout: float | None = None) -> R:  # noqa: ASYNC109 -- psycopg's signature
        """Drive a generator. psycopg calls this for every statement.

        Cancellation: see the module's docstring.
        """
        if self.pgconn.transaction_status != TransactionStatus.ACTIVE:  # a running COPY must be stopped first
            await trio.lowlevel.checkpoint_if_cancelled()
        driver = _Driver(gen, self.pgconn, self.lock)
        self.lock.waits = self.pgconn.socket
        with contextlib.nullcontext() if timeout is None else trio.move_on_after(timeout):
            try:
                return await driver.finish()
            except trio.Cancelled:
                await self._stop_statement(driver)  # noqa: ASYNC102 -- shielded, with a deadline
                raise
            finally:
                self.lock.waits = None
        raise wait_timeout()

    async def _stop_statement(self, driver: _Driver[Any]) -> None:
        """Cancel the running statement and wait for its end, or else close the connection.

        A step of COPY ends before its statement does. psycopg's context manager then ends the statement.
        """
        if self.pgconn.pipeline_status != PipelineStatus.OFF:  # the outstanding results are unknown
            self._give_up("a pipeline was cancelled")
            return
        if self.pgconn.transaction_status != TransactionStatus.ACTIVE:
            return
        with trio.move_on_after(TIMING.cancellation, shield=True) as timeout:
            try:
                await self.cancel_safe()
                await driver.finish()
            except errors.QueryCanceled:
                pass
            except errors.Error as error:
                log.debug("a cancelled statement failed with another error: %s", error)
        if timeout.cancelled_caught:
            self._give_up(f"a cancelled statement did not stop within {TIMING.cancellation:g} s")

    def _give_up(self, why: str) -> None:
        log.warning("closing an unusable PostgreSQL connection, which rolls back any open transaction: %s", why)
        self._finish()

    def was_ended(self) -> bool:
        """Return whether the idle connection has been closed, reading pending input without waiting."""
        for _ in range(_FINAL_READS):
            if self.closed or not readable(self.pgconn.socket):
                break
            try:
                self.pgconn.consume_input()
                self.pgconn.is_busy()  # parses the server's final notice
            except errors.OperationalError as error:
                self._why_ended = self._why_ended or str(error).partition("\n")[0]
                self.finish()
            if self._why_ended and not self.closed:  # the server has announced the end, but not closed yet
                self.finish()
        return self.closed

    def _on_notice(self, notice: errors.Diagnostic) -> None:
        if notice.severity_nonlocalized == "FATAL":
            self._why_ended = notice.message_primary or ""

    async def until_ended(self) -> str:
        """Wait until the server closes the idle connection, and return the reason.

        Cancellation: no effect.
        """
        while not self.was_ended():
            self.lock.waits = self.pgconn.socket
            try:
                with contextlib.suppress(errors.OperationalError):
                    await ready(self.pgconn.socket, Wait.R)
            finally:
                self.lock.waits = None
        return self._why_ended or "the connection was closed"

    @property
    def broken(self) -> bool:
        """Whether the connection was lost, rather than closed by `close` or `finish`."""
        return self.closed and not self._closed_by_client

    def finish(self) -> None:
        """Close the connection. A task that is waiting on it gets `psycopg.OperationalError`."""
        self._closed_by_client = True
        self._finish()

    def _finish(self) -> None:
        if self.lock.waits is not None:  # even if libpq has closed it, because the number will be reused
            trio.lowlevel.notify_closing(self.lock.waits)
        self.pgconn.finish()

    async def cancel_safe(self, *, timeout: float = 30.0) -> None:  # noqa: ASYNC109 -- psycopg's signature
        """Ask the server to cancel the running statement.

        Raises `psycopg.OperationalError`. Cancellation: the request may or may not have been sent.
        """
        if self.closed:
            return
        with trio.fail_after(timeout):
            try:
                request = self.pgconn.cancel_conn()  # libpq 17
            except errors.NotSupportedError:
                await trio.to_thread.run_sync(self.cancel, abandon_on_cancel=True)
                return
            try:
                request.start()
                while (status := request.poll()) not in (PollingStatus.OK, PollingStatus.FAILED):
                    await ready(request.socket, Wait.R if status == PollingStatus.READING else Wait.W)
                if status == PollingStatus.FAILED:
                    raise errors.OperationalError(f"could not send the cancel request: {request.get_error_message()}")
            finally:
                request.finish()

    async def close(self) -> None:
        """Call `finish`. This is not a checkpoint."""
        if not self.closed:
            self.finish()

    @asynccontextmanager
    async def transaction(
        self, savepoint_name: str | None = None, force_rollback: bool = False
    ) -> AsyncGenerator[AsyncTransaction]:
        """Like psycopg's, with COMMIT and ROLLBACK shielded for `TIMING.cancellation`.

        Raises `psycopg.OperationalError` if COMMIT takes longer; its result is then unknown.
        """
        transaction = _Transaction(self, savepoint_name, force_rollback)
        async with transaction:
            yield transaction

    @asynccontextmanager
    async def pipeline(self) -> AsyncGenerator[AsyncPipeline]:
        """Like psycopg's, but the connection stays usable after an error at the end, such as a deferred constraint.

        psycopg would stay in pipeline mode, and later statements would get the wrong results.
        """
        all_were_sent = False
        try:
            async with super().pipeline() as pipeline:
                yield pipeline
                all_were_sent = True
        except (errors.Error, IndexError) as error:
            if not self.closed and self.pgconn.pipeline_status != PipelineStatus.OFF:
                self._leave_pipeline()
            if isinstance(error, IndexError) and all_were_sent:  # psycopg got more results than statements
                raise errors.OperationalError("could not exit pipeline mode") from error
            raise

    def _leave_pipeline(self) -> None:
        """Discard the remaining results, or close the connection if they have not all arrived."""
        for _ in range(_FINAL_READS):
            if self.pgconn.is_busy():
                break
            left = self.pgconn.get_result()
            if left is not None and left.status == ExecStatus.PIPELINE_SYNC:
                self.pgconn.exit_pipeline_mode()
                return
        self._give_up("could not exit pipeline mode")

    def unprepare(self) -> None:
        """Discard the prepared statements. The server is told after the next statement.

        psycopg notices an explicit DEALLOCATE ALL only the first time.
        """
        clear_prepared(self)

    # --- LISTEN

    async def until_notified(self) -> list[str]:
        """Wait for notifications, and return their channels in order.

        Raises `psycopg.OperationalError` if the connection is lost. Cancellation: none is consumed.
        """
        async with self.lock:
            return await self.wait(notifications(self.pgconn))


class _Transaction(AsyncTransaction):
    async def __aenter__(self) -> Self:
        await trio.lowlevel.checkpoint_if_cancelled()
        with trio.move_on_after(TIMING.cancellation, shield=True):  # or the transaction's state would be unknown
            return await super().__aenter__()
        self._close()
        raise errors.OperationalError(f"BEGIN timed out after {TIMING.cancellation:g} s")

    async def __aexit__(self, *raised: object) -> bool:
        with trio.move_on_after(TIMING.cancellation, shield=True):
            return await super().__aexit__(*cast("Any", raised))
        self._close()
        if raised[0] is None:
            raise errors.OperationalError(f"COMMIT timed out after {TIMING.cancellation:g} s; the result is unknown")
        return False

    def _close(self) -> None:
        connection: Any = self.connection
        connection._finish()  # noqa: SLF001 -- a TrioConnection


def _connect_timeout(parameters: dict[str, Any]) -> int:
    """Return the seconds allowed for one address, at least 2 as in libpq. Raises `psycopg.ProgrammingError`."""
    try:
        seconds = int(float(parameters.get("connect_timeout", os.environ.get("PGCONNECT_TIMEOUT", "0"))))
    except (ValueError, OverflowError):
        raise errors.ProgrammingError("connect_timeout must be a number of seconds") from None
    return max(seconds, 2) if seconds > 0 else _CONNECT_TIMEOUT


def _hosts(given: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the parameters for each host. `host`, `hostaddr` and `port` can be comma-separated lists.

    Raises `psycopg.ProgrammingError` if their lengths differ.
    """
    lists = {name: str(given[name]).split(",") for name in ("host", "hostaddr", "port") if given.get(name) is not None}
    count = max((len(lists[name]) for name in ("host", "hostaddr") if name in lists), default=1)
    found: list[dict[str, Any]] = []
    for number in range(count):
        one = dict(given)
        for name, values in lists.items():
            if len(values) not in (1, count) or (name != "port" and len(values) != count):
                raise errors.ProgrammingError(f"{name} has {len(values)} value(s), but there are {count} hosts")
            one[name] = values[number] if len(values) > 1 else values[0]
        found.append(one)
    return _balanced(given, found)


def _balanced(given: dict[str, Any], choices: list[R]) -> list[R]:
    """Apply `load_balance_hosts`. libpq cannot, because it gets one address at a time."""
    if given.get("load_balance_hosts", os.environ.get("PGLOADBALANCEHOSTS")) == "random":
        random.shuffle(choices)
    return choices


async def _addresses(one: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the parameters for each address of a host, since libpq's own lookup blocks. Raises `OSError`."""
    host = one.get("host")
    if not host or host.startswith(("/", "@")) or one.get("hostaddr"):
        return [one]
    answers = await trio.socket.getaddrinfo(host, one.get("port") or 5432, type=trio.socket.SOCK_STREAM)
    return _balanced(one, [{**one, "hostaddr": answer[4][0]} for answer in answers])


class HandlerConnection(TrioConnection, BlockScoped):
    """A `psycopg.AsyncConnection` that runs on trio, inside the handler transaction.

    The handler's outcome commits or rolls back, so `commit`, `rollback` and `close` are not allowed. The connection and
    its cursors can run statements only until the `links.sql.transaction` block ends.
    """

    @classmethod
    def of(cls, connection: TrioConnection) -> HandlerConnection:
        """Wrap the session of `connection` in a new object that can be invalidated. Called by the library."""
        wrapper = cls(connection.pgconn)
        wrapper.lock = connection.lock  # so that the settlement waits for a statement that is still running
        force_autocommit(wrapper)  # a transaction is already open
        wrapper.prepare_threshold = None  # the names would collide with the other object's
        return wrapper

    async def wait(self, gen: Generator[Wait, Ready, R], interval: float = 0.0, timeout: float | None = None) -> R:  # noqa: ASYNC109 -- psycopg's signature
        """Run a psycopg operation on trio. psycopg calls this for every statement.

        Raises:
            TransactionUsageError: The `transaction` block has ended.

        Cancellation:
            The statement is cancelled on the server. If it does not stop in time, the connection is closed.
        """
        if self._ended:
            gen.close()
            raise used_outside_block()
        return await super().wait(gen, interval, timeout)

    async def commit(self) -> None:
        """Raise `TransactionUsageError`. Return `Ack` from the handler to commit."""
        raise TransactionUsageError("commit() is not allowed on a handler connection; return Ack() to commit")

    async def rollback(self) -> None:
        """Raise `TransactionUsageError`. Return an outcome other than `Ack` to roll back."""
        raise TransactionUsageError(
            "rollback() is not allowed on a handler connection; return an outcome other than Ack() to roll back"
        )

    async def close(self) -> None:
        """Raise `TransactionUsageError`. The library closes the connection."""
        raise TransactionUsageError("close() is not allowed on a handler connection; the library closes it")

    def __del__(self, *_: Any) -> None:
        """Suppress psycopg's warning about an unclosed connection, because this object does not own the session."""
