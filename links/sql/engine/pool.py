"""Connections for transactions in which the application's own statements run, and the life of one such transaction."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Coroutine, Generator
from contextvars import ContextVar, Token
from functools import partial
from typing import Any, Final, TypeAlias

import trio

from links.errors import ConnectionBroken, LinkRefused, OperationFailed, TransactionUsageError
from links.sql.engine.dialect import Dialect
from links.sql.engine.runner import Runner, while_busy
from links.sql.engine.session import Disconnected, Session, SessionError, StatementFailed
from links.sql.engine.timing import TIMING

Begin: TypeAlias = Callable[[Session], Coroutine[Any, Any, object]]
"""Calls `Session.enter_handler`. If it leaves the session outside a handler, no transaction has begun."""
_HELD: Final = ContextVar[tuple["PooledTransaction", ...]]("held_transactions", default=())


def held() -> tuple[PooledTransaction, ...]:
    """Return the transactions on which this task or a parent has called `hold`, oldest first. Some may have ended."""
    return _HELD.get()


def let_go(token: Token[tuple[PooledTransaction, ...]]) -> None:
    """Undo `hold`, so that the runtime need not restore the task's context."""
    with contextlib.suppress(ValueError):  # a fixture may leave a block in another context
        _HELD.reset(token)


def self_deadlock(dialect: Dialect) -> OperationFailed | None:
    """Return an error if this task's own transaction has locked the database."""
    if not dialect.single_writer or not any(
        each.is_open and each.pool.dialect.location == dialect.location for each in held()
    ):
        return None
    return OperationFailed(
        "this handler's transaction has locked the database, so the call would deadlock; write through the connection "
        "from transaction(delivery) or broker.transaction(), for example with await insert(…), or make the call "
        "before the transaction begins"
    )


async def _enter_handler(session: Session) -> None:
    await session.enter_handler()


class TransactionPool:
    """Lends at most `size` connections at a time, in the order of the requests.

    A link's pool needs no size, because its deliveries are limited. Its commits need not be `durable` either, because
    a message is acknowledged in the same commit as its writes.
    """

    def __init__(self, dialect: Dialect, size: float = math.inf, *, durable: bool = False) -> None:
        self.dialect, self._durable = dialect, durable
        self._slots = trio.CapacityLimiter(size)
        self._nested: dict[PooledTransaction, tuple[PooledTransaction, ...]] = {}
        """For each waiting request, the transactions that cannot end before it is served."""
        self._idle: list[Runner] = []
        self._closed = False

    async def take(self, borrower: PooledTransaction, begin: Begin) -> Runner:
        """Wait for a free connection, and return it after `begin`. Raises `SessionError` if that fails.

        Cancellation: the caller gets no connection, and a connection on which `begin` was running is closed.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        try:
            self._slots.acquire_on_behalf_of_nowait(borrower)
        except trio.WouldBlock:
            await self._wait_for_slot(borrower)  # noqa: ASYNC120 -- WouldBlock is not an error
        try:
            return await self._begin(begin)
        except BaseException:
            self._slots.release_on_behalf_of(borrower)
            raise

    async def _wait_for_slot(self, borrower: PooledTransaction) -> None:
        self._nested[borrower] = own = held()
        try:
            if own and {each for outer in self._nested.values() for each in outer}.issuperset(
                self._slots.statistics().borrowers
            ):
                raise TransactionUsageError(
                    f"{self.dialect.name}: all {self._slots.total_tokens} connection(s) of the pool belong to "
                    "transactions that are waiting for a nested one, which would deadlock, so this one did not begin; "
                    "use the outer transaction's connection, or raise SqlBroker(…, pool_size=…) above the number of "
                    "tasks that nest"
                ) from None
            await self._slots.acquire_on_behalf_of(borrower)
        finally:
            del self._nested[borrower]

    async def _begin(self, begin: Begin) -> Runner:
        # On a single-writer database, `while_busy` gives a more specific error first.
        timeout = TIMING.locked_database + 1 if self.dialect.single_writer else TIMING.statement
        with trio.move_on_after(timeout):
            while self._idle:
                if self.dialect.watch.is_outdated(self._idle[-1]):
                    self._idle.pop().close()
                    continue
                with contextlib.suppress(Disconnected):  # the server may have closed it
                    return await self._begin_on(self._idle.pop(), begin)
            try:
                runner = await self.dialect.connect(durable=self._durable, for_user=True)
            except (ConnectionBroken, LinkRefused) as error:
                raise Disconnected(str(error)) from error.__cause__
            return await self._begin_on(runner, begin)
        raise Disconnected(f"timed out after {timeout:g} s")

    async def _begin_on(self, runner: Runner, begin: Begin) -> Runner:
        try:
            try:
                await while_busy(partial(runner.run, partial(begin, runner.session)))
            except StatementFailed as error:
                failure = error
            else:
                return runner
            await runner.run(runner.session.rollback)
        except BaseException:
            runner.close()
            raise
        self._keep(runner)
        raise failure

    def put(self, borrower: PooledTransaction, runner: Runner, *, reuse: bool) -> None:
        """Take back a connection. Unless its transaction has ended, `reuse` must be False."""
        self._slots.release_on_behalf_of(borrower)
        if reuse:
            self._keep(runner)
        else:
            runner.close()

    def _keep(self, runner: Runner) -> None:
        session = runner.session
        if self._closed or session.closed or session.modified or session.read_only or not session.reusable:
            runner.close()
        else:
            self._idle.append(runner)

    def close(self) -> None:
        """Close the idle connections, and the others when they come back."""
        self._closed = True
        while self._idle:
            self._idle.pop().close()

    @contextlib.contextmanager
    def opened(self) -> Generator[None, None, None]:
        """Keep idle connections during the block, and `close` afterwards."""
        self._closed = False
        try:
            yield
        finally:
            self.close()


class PooledTransaction:
    """One transaction on a connection from a pool. After a cancellation of `commit` or `rollback`, call `abort`."""

    def __init__(self, pool: TransactionPool) -> None:
        self.pool = pool
        self._runner: Runner | None = None
        self._connection: Any = None

    @property
    def is_open(self) -> bool:
        """Whether the transaction has begun and not ended."""
        return self._runner is not None

    @property
    def is_lost(self) -> bool:
        """Whether the connection of the open transaction has been closed."""
        runner = self._runner
        return runner is not None and not runner.session.statement_running and runner.session.is_lost()

    @property
    def interrupted(self) -> bool:
        """Whether the server has closed the connection or refused a write, as it does in a failover."""
        runner = self._runner
        return runner is not None and not runner.closed_by_cancellation and (runner.session.read_only or self.is_lost)

    async def begin(self, begin: Begin = _enter_handler) -> None:
        """Raises `SessionError`, or `TransactionUsageError` instead of a deadlock. Cancellation: no effect."""
        if error := self_deadlock(self.pool.dialect):
            raise TransactionUsageError(f"{self.pool.dialect.name}: {error}")
        self._runner = await self.pool.take(self, begin)
        if not self._runner.session.in_handler:
            self._release()

    def hold(self) -> Token[tuple[PooledTransaction, ...]]:
        """Note that the transaction cannot end while this task, or one that it starts, waits for another."""
        return _HELD.set((*[each for each in held() if each.is_open and each is not self], self))

    def connection(self) -> Any:
        """Return a connection for the application, which is valid until `exit`."""
        if self._runner is None:
            raise TransactionUsageError("the transaction has already ended")
        self._connection = self.pool.dialect.handler_connection(self._runner)
        return self._connection

    def exit(self) -> None:
        """Invalidate the application's connection."""
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.end()

    async def commit(self) -> bool:
        """Commit the writes. Returns False if the application has ended the transaction itself.

        Raises `StatementFailed` if nothing was committed, and `Disconnected` if that is unknown. Cancellation: a COMMIT
        that was sent may take effect.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        if (runner := self._runner) is None or runner.session.statement_running or runner.closed_by_cancellation:
            self.abort()
            raise StatementFailed("a statement was cancelled, or was still running")
        session, intact, failure = runner.session, True, None
        session.committed = False

        async def commit() -> None:
            nonlocal intact, failure
            try:
                intact = await session.commit_handler()
            except StatementFailed as error:
                failure = error
            if failure is not None or not intact:
                await session.rollback()
            await session.clean()

        try:
            await runner.run_own(commit)
        except Disconnected:
            self.abort()
            if not session.committed:
                raise
        self._release()
        if failure is not None and not session.committed:
            raise failure
        return intact

    async def rollback(self) -> bool:
        """Discard the writes. Returns False if the application has ended the transaction itself."""
        runner, intact = self._runner, True
        if runner is None or runner.session.is_lost() or runner.session.statement_running:
            self.abort()
            return True

        async def undo() -> None:
            nonlocal intact
            with contextlib.suppress(SessionError):
                intact = await runner.session.leave_handler(keep=False)
            await runner.session.rollback()
            await runner.session.clean()

        with contextlib.suppress(Disconnected):
            await runner.run_own(undo)
        self._release()
        return intact

    def _release(self, *, reuse: bool = True) -> None:
        runner, self._runner = self._runner, None
        if runner is not None:
            self.pool.put(self, runner, reuse=reuse)

    def abort(self) -> None:
        """Close the connection, which rolls back."""
        self.exit()
        self._release(reuse=False)
