"""The application's writes on one connection: the blocks in which it makes them, and the one way to end them.

Each block begins at a savepoint. The first uses the one that begins the transaction, so it costs no round trip. Undoing
a block only notes that, since the task may have been cancelled; the rollback precedes the transaction's next statement.

On PostgreSQL, each savepoint with writes holds an entry in the server's shared lock table. So the round trip that opens
a block also releases the previous block's savepoint. Only the first block of each call of a handler or middleware keeps
its savepoint, because that call may yet be undone as a whole.
"""

from __future__ import annotations

import contextlib
import enum
import itertools
from abc import ABC, abstractmethod
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import trio

from links.errors import LinkError
from links.sql.connections.connector import Connector
from links.sql.connections.runner import Runner
from links.sql.model.once import warn_once
from links.sql.model.session import (
    HANDLER_SAVEPOINT,
    Disconnected,
    Failure,
    Session,
    SessionError,
    Statement,
    StatementFailed,
    WritesFailed,
    is_passing,
)

moment: Final = itertools.count().__next__
"""Returns a number that is greater than every earlier one, for `Transaction.undo_since`."""
_SETTLING: Final = "SAVEPOINT settling"
_STILL_RUNNING: Final = "a block or a statement was still running when the handler returned; wait for it to end first"
_CANCELLED: Final = "a cancelled statement did not stop in time, so its connection was closed"


class End(enum.Enum):
    """How a transaction has ended. Nothing is committed in the cases from `ROLLED_BACK` to `LOST`.

    Attributes:
        COMMITTED: With its settlement, if it had one.
        ROLLED_BACK: As requested.
        FAILED: The writes themselves cannot commit, for example because they break a deferred constraint.
        REFUSED: The settlement could not be applied, or the server could not commit for a reason of its own.
        LOST: The connection was lost before COMMIT.
        BY_HANDLER: One of the application's statements ended it, so some writes may be committed.
        UNKNOWN: The connection was lost during COMMIT.
    """

    COMMITTED = enum.auto()
    ROLLED_BACK = enum.auto()
    FAILED = enum.auto()
    REFUSED = enum.auto()
    LOST = enum.auto()
    BY_HANDLER = enum.auto()
    UNKNOWN = enum.auto()


class Finished(NamedTuple):
    """The result of `Transaction.finish`. `error` is a `SessionError` or a `LinkError`."""

    end: End
    error: Exception = Disconnected("the connection was closed")


class Settling(NamedTuple):
    """How to settle rows in a transaction. At least one of the first two is given.

    Attributes:
        apply: Settles them, or raises `StatementFailed` or `LinkError`.
        statements: Settle them or fail, so that COMMIT can share their round trip. If they fail, `apply` is tried.
        first: Statements that must follow the rollback of the writes in the same round trip.
    """

    apply: Callable[[Any], Awaitable[None]] | None = None
    statements: Sequence[Statement] = ()
    first: Sequence[Statement] = ()


def blame(error: Exception, *, committing: bool) -> End:
    """Decide whether the application's writes have caused an error in the settlement or, if `committing`, in COMMIT."""
    if not isinstance(error, StatementFailed):
        return End.REFUSED
    theirs = isinstance(error, WritesFailed) or Failure.SERIALIZATION in error.failure
    return End.FAILED if theirs or (committing and not is_passing(error)) else End.REFUSED


async def _move_savepoint(session: Session, savepoint: str) -> None:
    """Release a savepoint and create it again, in one round trip. Raises as `HandlerHost.savepoint` does."""
    session.handler.check_writes(undoing=False)
    await session.batch(f"RELEASE {savepoint}", savepoint)


class Transaction(ABC):
    """One transaction of the application. `isolation` is its level, if the application has chosen one."""

    def __init__(self, dialect: Connector, isolation: str | None = None) -> None:
        self.dialect = dialect
        self.isolation = isolation
        self.connection: Any = None
        """The application's connection, while a block is open."""
        self.in_block = False
        """Whether a block is open, or is being opened."""
        self.entered = 0
        """How many blocks have been opened."""
        self.waits_for_locks = False
        """Whether COMMIT may wait long for a lock. A handler's gives up while its result is still certain."""
        self.holds_row = False
        """Whether a lock that it has taken is all that protects a claim, so that a rollback must wait."""
        self._runner: Runner | None = None
        self._blocks: list[int] = []
        """The `moment` of each block that has a savepoint. One whose savepoint was released is part of the previous."""
        self._latest_call = -1
        """The `moment` at which the latest call of a handler or middleware began."""
        self._releasable = False
        """Whether the last of `_blocks` needs its savepoint only while it is open."""
        self._marked = True
        """Whether the savepoint of the next block exists."""
        self._undone = False
        """Whether a rollback to that savepoint is due."""
        self._cut_short = self._committing = self._committed = False
        self._finished: Finished | None = None

    @abstractmethod
    async def begin(self) -> None:
        """Set `_runner` to a connection that has entered a handler. Raises `SessionError`. Cancellation: no effect."""

    @abstractmethod
    def abort(self) -> None:
        """Close the connection, which rolls back."""

    async def _tidy(self, session: Session) -> None:  # noqa: B027 -- optional
        """Make the session fit for its next user, in the same call as the end of the transaction. Never raises."""

    def _release(self) -> None:
        self._runner = None

    @property
    def is_open(self) -> bool:
        """Whether the transaction has begun and not ended."""
        return self._runner is not None

    @property
    def has_writes(self) -> bool:
        """Whether a block has not been undone. If the transaction has ended without committing, its writes are lost."""
        return bool(self._blocks)

    @property
    def interrupted(self) -> bool:
        """Whether the server has closed the connection or refused a write, as it does in a failover."""
        if (runner := self._runner) is None or runner.closed_by_cancellation:
            return False
        return runner.session.read_only or (not runner.session.statement_running and runner.session.is_lost())

    # --- blocks

    @property
    def _savepoint(self) -> str:
        return HANDLER_SAVEPOINT + (f"_{len(self._blocks)}" if self._blocks else "")

    async def enter(self) -> bool:
        """Open a block, and begin the transaction if this is the first. The caller has set `in_block`.

        Returns False if the transaction has ended meanwhile. Raises `SessionError`. Cancellation: call `exit`.
        """
        if self._runner is None and not self.entered:
            await self.begin()
        else:
            await trio.lowlevel.checkpoint_if_cancelled()
            await self._prepare()
        if self._runner is None or not self.in_block:
            return False
        if self.isolation is None and (level := self._runner.session.handler.default_isolation):
            warn_once(
                f"{self.dialect.name}: default_transaction_isolation is {level!r}, but the transactions that this "
                "library begins for the application are read committed; choose their level with isolation=… of Inbox "
                "or broker.transaction(), or with RowLock(…)"
            )
        self._releasable = bool(self._blocks) and self._blocks[-1] > self._latest_call
        self._blocks.append(moment())
        self.entered = self.entered + 1
        self._marked = False
        self.connection = self.dialect.handler_connection(self._runner)
        return True

    async def _prepare(self) -> None:
        """Create the next block's savepoint, or roll back to it. Cancellation: the next call does that."""
        runner = self._runner
        if runner is None or (self._marked and not self._undone):
            return
        if self._releasable:
            # Forget the savepoint first. After a cancellation, it may or may not exist.
            self._releasable = False
            self._blocks.pop()
            work = partial(_move_savepoint, runner.session, self._savepoint)
        else:
            work = partial(runner.session.handler.savepoint, self._savepoint, undo=self._undone)
        await runner.run_own(work, keep_locks=True)
        self._marked = True
        self._undone = False

    async def in_own_block(self, work: Callable[[Any, str], Coroutine[Any, Any, None]]) -> None:
        """Run the library's statements in the open block. They end with the given one, which marks the next block."""
        if (runner := self._runner) is not None:
            await runner.run_own(partial(work, runner.session, self._savepoint))
            self._marked = True

    def exit(self) -> None:
        """End the block, and invalidate its connection."""
        connection = self.connection
        self.connection = None
        self.in_block = False
        if connection is not None:
            connection.end()

    def cut_short(self) -> None:
        """Call `exit` because the handler has returned. The writes of a block that is still open cannot commit."""
        self._cut_short |= self.connection is not None
        self.exit()

    def call_began(self, since: int) -> None:
        """Note the `moment` at which a call of a handler or middleware begins, so that it can be undone as a whole."""
        self._latest_call = since

    def undo_since(self, since: int) -> bool:
        """Undo the blocks that were opened after a `moment`, and return whether there were any.

        The moment must precede the first block, directly precede the open one, or have been given to `call_began`.
        """
        if (kept := bisect_left(self._blocks, since)) == len(self._blocks):
            return False
        del self._blocks[kept:]
        self._marked = self._undone = True
        self._releasable = False
        return True

    async def undo_now(self) -> None:
        """Free the locks of the blocks that were undone, if that is safe. Cancellation: they are freed later."""
        if self._undone and not (self.holds_row or self._runner is None or self._runner.session.statement_running):
            with contextlib.suppress(SessionError):  # the next block or `finish` meets it again
                await self._prepare()

    # --- the end

    async def finish(self, *, keep: bool, settlement: Settling | None = None) -> Finished:
        """Commit or roll back the writes, and commit a settlement with them or in their place.

        A transaction that was open before this one began may stay open, without the writes. Cancellation: call
        `abandon`.
        """
        self.cut_short()
        runner = self._runner
        if runner is not None and (runner.session.statement_running or runner.closed_by_cancellation):
            self._finished = Finished(End.FAILED, WritesFailed(_CANCELLED if runner.session.closed else _STILL_RUNNING))
        if runner is None or self._finished is not None or runner.session.is_lost():
            finished = self.abandon()
        else:
            try:
                finished = await runner.run_own(partial(self._finish, runner.session, settlement, keep=keep))
                self._release()
            except Disconnected as error:
                finished = self.abandon(error)
        return Finished(End.ROLLED_BACK) if not keep and finished.end in (End.FAILED, End.LOST) else finished

    def abandon(self, error: Exception | None = None) -> Finished:
        """Close the connection, and return what is certain."""
        self.abort()
        if self._finished is None:
            end = End.COMMITTED if self._committed else End.UNKNOWN if self._committing else End.LOST
            return Finished(end) if error is None else Finished(end, error)
        return self._finished

    async def _finish(self, session: Session, settlement: Settling | None, *, keep: bool) -> Finished:
        try:
            if keep or settlement is not None:
                end = End.COMMITTED if await self._commit(session, settlement, keep=keep) else End.BY_HANDLER
            else:
                end = End.ROLLED_BACK if await session.handler.leave(keep=False) else End.BY_HANDLER
            self._finished = Finished(end)
        except (StatementFailed, LinkError) as error:
            end = End.COMMITTED if self._committed else blame(error, committing=self._committing)
            self._finished = Finished(end, error)
        undone = end is End.ROLLED_BACK
        if session.handler.active:
            with contextlib.suppress(StatementFailed):
                undone = await session.handler.leave(keep=False)
        if not undone:  # otherwise a row lock, which was taken before the savepoint, stays
            await session.rollback()
        await self._tidy(session)
        return self._finished

    async def _commit(self, session: Session, settlement: Settling | None, *, keep: bool) -> bool:
        """Return False if the application has ended the transaction itself."""
        if keep and self._cut_short:
            raise WritesFailed(_STILL_RUNNING)
        if keep and self._undone and not await session.handler.undo_to(self._savepoint):
            return False
        apply, statements, first = settlement or Settling()
        limit = () if self.waits_for_locks else session.handler.lock_timeout_statements
        if apply is None or (keep and statements):
            self._committing = True
            try:
                settling = [_SETTLING, *statements] if apply else statements
                return await session.handler.commit(*settling, first=limit, confirm=self._confirm)
            except StatementFailed as error:
                self._committing = not session.in_transaction
                if apply is None or self._committing or isinstance(error, WritesFailed):
                    raise
            await session.batch(f"ROLLBACK TO {_SETTLING}")
        elif not await session.handler.leave(*first, *limit, keep=keep):
            return False
        await apply(session)
        self._committing = True
        await session.commit((), (), self._confirm)
        return True

    def _confirm(self) -> None:
        self._committed = True
