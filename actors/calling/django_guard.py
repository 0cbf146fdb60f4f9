"""Keeps the tasks of trio's thread out of each other's Django transactions.

Django has one connection for each thread and database. It refuses its blocking ORM on an asyncio loop, but not on trio.
If a task awaits inside `atomic()`, the statements of every other task would therefore join its transaction. A
connection for each task is no cure, because a row lock could then block the event loop forever.

So a task may await inside a transaction only until another task needs that connection. The transaction is then rolled
back, and the other task goes on as if it had never been open. The owner sees a failed commit: every use of the
connection raises `RuntimeError` until it has left the transaction, and so does leaving each `atomic()` block.

A task that is started inside a transaction takes part in it. A transaction that was open before the app, such as that
of a `TestCase`, belongs to everyone.

Nothing is done for any handler call or task until Django has connected in trio's thread.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any, Final, NoReturn

import attrs
import trio
from trio.lowlevel import Task

from actors.calling.task_context import AFTER_CALL
from actors.reporting.calls import CALL_REPORT
from links.abc import log

_REMEDY: Final = (
    "Make the handler a plain def, or use App(…, loop='asyncio') and run each transaction in one call of sync_to_async"
)
_SHARED: Final = (
    "an async function uses Django's ORM on trio. Each query blocks all other jobs, and a transaction that awaits is "
    f"rolled back if another task uses the ORM meanwhile. {_REMEDY}"
)
_ROLLED_BACK: Final = (
    "Django's transaction on database {!r} was rolled back, because its code awaited inside it while another task "
    f"needed the connection, which all async functions on trio share. {_REMEDY}"
)
_LEFT_OPEN: Final = (
    "Django's transaction on database {!r} was rolled back, because its code ended without committing it, and all "
    f"async functions on trio share the connection. Use `with transaction.atomic()`. {_REMEDY}"
)
_HAS_LOGGED_QUERY: Final = ContextVar("trio_settlement.has_logged_query", default=False)
"""Whether the current handler call has run a statement that Django logs."""


def loaded_django_db() -> Any:
    """Return the module `django.db`, or None unless the program has imported it and configured Django."""
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    if settings is None or not settings.configured:
        return None
    return sys.modules.get("django.db")


@contextmanager
def guarding_django() -> Generator[None]:
    """Guard the Django connections of trio's thread during a block. The apps of one `trio.run` share a guard."""
    guard = _GUARD.get(None) or _Guard()
    _GUARD.set(guard)
    guard.users += 1
    try:
        yield
    finally:
        guard.users -= 1
        if guard.users == 0:
            _GUARD.set(None)
            guard.close()


def unless_held(connection: Any) -> Any:
    """Return the real connection for an item of Django's `connections`, or None if a task has a transaction on it."""
    if type(connection) is not _StandIn:
        return connection
    shared: _SharedConnection = vars(connection)["_shared"]
    return None if shared.held else shared.connection


@attrs.define(eq=False)
class _Transaction:
    """The levels of nesting that one task has opened on a connection; see `_SharedConnection.level`.

    Attributes:
        owner: That task.
        base: The connection's level before the task opened any.
        level: The level that the task has yet to leave.
        manual: Whether the outermost of its levels comes from turning autocommit off, instead of from a block.
        members: The owner, and the tasks that were started inside the transaction.
    """

    owner: Task
    base: int
    level: int
    manual: bool
    members: set[Task]

    def includes(self, task: Task) -> bool:
        """Return whether a task takes part. The workers do not, although a lifespan's task has started them."""
        return task in self.members and task.context.get(CALL_REPORT) is self.owner.context.get(CALL_REPORT)


class _SharedConnection:
    """One of Django's connections in trio's thread, and the transactions that tasks have on it."""

    def __init__(self, guard: _Guard, connection: Any) -> None:
        self.connection = connection
        self.held: list[_Transaction] = []
        """The open transactions, from the outermost to the innermost."""
        self.undone: list[_Transaction] = []
        """The transactions that were rolled back, and that their owners have yet to leave."""
        self._guard = guard
        self._common_level = 0
        """The level that was open before the app."""
        if connection.in_atomic_block or connection.settings_dict["AUTOCOMMIT"]:
            self._common_level = self.level()
        self._stands_in = False
        # Django's `execute_wrapper` removes the last item when its block ends, so this one has to be the first.
        connection.execute_wrappers.insert(0, self._execute)

    def close(self) -> None:
        """Stop guarding the connection."""
        self.connection.execute_wrappers.remove(self._execute)
        self.held.clear()
        self.undone.clear()
        self._stand_in_if_needed()

    def level(self) -> int:
        """Count the open `atomic()` blocks, and a transaction around them that is managed by hand."""
        return len(self.connection.atomic_blocks) + self._is_manual()

    def _is_manual(self) -> bool:
        connection = self.connection
        if connection.in_atomic_block:
            return not connection.commit_on_exit
        if connection.connection is None or connection.autocommit:
            return False
        return bool(connection.settings_dict["AUTOCOMMIT"]) or has_begun(connection)

    def update(self, task: Task) -> None:
        """Attribute every change of the level since the last update to the task that has been running."""
        level = self.level()
        held = self.held
        if level == self._common_level and not (held or self._stands_in):
            return
        self._common_level = min(self._common_level, level)
        while held and held[-1].base >= level:
            held.pop()
        known = held[-1].level if held else self._common_level
        if held and (held[-1].owner is task or level < known):
            held[-1].level = level
        elif level > known:
            held.append(_Transaction(task, known, level, known == 0 and self._is_manual(), {task}))
        self._stand_in_if_needed()

    def _stand_in_if_needed(self) -> None:
        needed = bool(self.held or self.undone)
        if needed != self._stands_in:
            self._stands_in = needed
            loaded_django_db().connections[self.connection.alias] = _StandIn(self) if needed else self.connection

    def admit(self) -> _Transaction | None:
        """Make way for the current task to use the connection, or return its transaction that was rolled back."""
        task = self._guard.current_task()
        if task is None:
            return None
        for transaction in self.undone:
            if transaction.includes(task):
                return transaction
        while self.held and not self.held[-1].includes(task):
            owner = self.held[-1].owner
            self._guard.update(task)
            self._guard.roll_back(owner)
            # The owner may hide the error, or may not get to see it before the app stops.
            log.error("task %r: %s", owner.name, _ROLLED_BACK.format(self.connection.alias))
        return None

    def _execute(self, execute: Callable[..., object], *arguments: object) -> object:
        """Run a statement. Its cursor may be older than the stand-in."""
        if self.admit() is not None:
            self.refuse()
        self._guard.note_statement(in_transaction=not self.connection.autocommit)
        self._clear_log_once()
        return execute(*arguments)

    def _clear_log_once(self) -> None:
        """With `DEBUG`, clear Django's query log at a handler call's first statement, unless a test is reading it."""
        connection = self.connection
        if connection.force_debug_cursor or not connection.queries_logged:
            return
        if CALL_REPORT.get(None) is not None and not _HAS_LOGGED_QUERY.get():
            _HAS_LOGGED_QUERY.set(True)
            connection.queries_log.clear()

    def refuse(self) -> NoReturn:
        """Tell the current task that its transaction was rolled back."""
        raise RuntimeError(_ROLLED_BACK.format(self.connection.alias))

    def roll_back(self, owner: Task) -> None:
        """Roll back the transaction of a task, if it has one, and those inside it."""
        connection = self.connection
        while any(each.owner is owner for each in self.held):
            transaction = self.held.pop()
            self.undone.append(transaction)
            # After one of these errors, Django has closed the connection, which also rolls back.
            for _ in range(transaction.level - transaction.base - transaction.manual):
                with suppress(loaded_django_db().Error):
                    connection.atomic_blocks[-1].__exit__(RuntimeError, None, None)
            if transaction.manual:
                try:
                    connection.rollback()
                    connection.set_autocommit(connection.settings_dict["AUTOCOMMIT"])
                except loaded_django_db().Error:
                    with suppress(loaded_django_db().Error):
                        connection.close()

    def leave(self, transaction: _Transaction) -> None:
        """Note that the current task has left one level of a transaction that was rolled back, if it is the owner."""
        if transaction.owner is self._guard.current_task():
            transaction.level -= 1
            if transaction.level == transaction.base:
                self.undone.remove(transaction)

    def has_uncommitted_work(self, owner: Task) -> bool:
        """Return whether a task that ends now has forgotten to end a transaction."""
        connection = self.connection
        if not any(each.owner is owner for each in self.held):
            return False
        # If the settings turn autocommit off, even a read begins a transaction, which nobody needs to end.
        return bool(connection.in_atomic_block or (connection.settings_dict["AUTOCOMMIT"] and has_begun(connection)))


def has_begun(connection: Any, *, in_doubt: bool = True) -> bool:
    """Return whether a transaction is open on the server, or `in_doubt` if the driver cannot tell."""
    driver = connection.connection
    if connection.vendor == "postgresql":
        return bool(driver.info.transaction_status)
    if connection.vendor == "mysql" and hasattr(driver, "server_status"):
        return bool(driver.server_status & 1)  # SERVER_STATUS_IN_TRANS
    return bool(getattr(driver, "in_transaction", in_doubt))


class _StandIn:
    """Takes the place of a connection in Django's `connections` while any task has a transaction on it.

    Watching statements is not enough, because `atomic()` and `on_commit` act on the connection's state without one.
    """

    _shared: _SharedConnection

    def __init__(self, shared: _SharedConnection) -> None:
        vars(self)["_shared"] = shared

    @property  # type: ignore[misc]
    def __class__(self) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        connection: object = self._shared.connection
        return type(connection)

    def __getattr__(self, name: str) -> Any:
        shared = self._shared
        undone = shared.admit()
        return getattr(shared.connection if undone is None else _Undone(shared, undone), name)

    def __setattr__(self, name: str, value: object) -> None:
        if self._shared.admit() is None:
            setattr(self._shared.connection, name, value)


@attrs.frozen
class _Undone:
    """The connection as the members of a transaction see it after the rollback. They can only leave the transaction."""

    _shared: _SharedConnection
    _transaction: _Transaction

    def __getattr__(self, name: str) -> NoReturn:
        self._shared.refuse()

    @property
    def in_atomic_block(self) -> bool:
        return self._transaction.level > self._transaction.base + self._transaction.manual

    @property
    def atomic_blocks(self) -> _Undone:
        return self

    def __getitem__(self, index: int) -> NoReturn:
        self._shared.refuse()

    def pop(self) -> NoReturn:
        """Fail the end of an `atomic()` block, whose first action is `atomic_blocks.pop()`."""
        self._shared.leave(self._transaction)
        self._shared.refuse()

    def rollback(self) -> None:
        if not self._shared.connection.settings_dict["AUTOCOMMIT"]:
            self.set_autocommit(autocommit=True)

    def set_autocommit(self, autocommit: bool, **_options: object) -> None:
        if self.in_atomic_block or not autocommit:
            self._shared.refuse()
        self._shared.leave(self._transaction)


class _Guard(trio.abc.Instrument):
    """Finds Django's connections in trio's thread, and follows the tasks once there is one."""

    def __init__(self) -> None:
        self.users = 0
        self._thread = threading.get_ident()
        self._shared: list[_SharedConnection] = []
        self._signal: Any = None
        """Django's `connection_created`, once the guard listens to it."""
        self._rolling_back = False
        self._warned = False
        self._listen()
        if self._signal is None:
            sys.meta_path = [self, *sys.meta_path]  # Changing the list would disturb an import in another thread.
        elif loaded_django_db() is not None:
            for connection in loaded_django_db().connections.all(initialized_only=True):
                self._watch(connection)

    def close(self) -> None:
        """Leave Django, trio and the import system as they were."""
        if self in sys.meta_path:
            sys.meta_path = [each for each in sys.meta_path if each is not self]
        if self._signal is not None:
            self._signal.disconnect(self._connected)
        if self._shared:
            with suppress(KeyError):  # trio removes an instrument that has raised an exception.
                trio.lowlevel.remove_instrument(self)
        for shared in self._shared:
            shared.close()

    # --- finding the connections, in any thread

    def find_spec(self, *_arguments: object, **_options: object) -> None:
        """Notice that Django is being imported, even by a running handler. This finds no module.

        A database backend imports the signal before its own modules, and so before it can connect.
        """
        if self._signal is None:
            self._listen()

    def _listen(self) -> None:
        signal = getattr(sys.modules.get("django.db.backends.signals"), "connection_created", None)
        if signal is not None:
            self._signal = signal
            signal.connect(self._connected)

    def _connected(self, connection: Any, **_details: object) -> None:
        if threading.get_ident() != self._thread:
            return
        # A connection that the program has made for itself is not shared.
        if any(each is connection for each in loaded_django_db().connections.all(initialized_only=True)):
            self._watch(connection)

    def _watch(self, connection: Any) -> None:
        if all(shared.connection is not connection for shared in self._shared):
            self._shared.append(_SharedConnection(self, connection))
            trio.lowlevel.add_instrument(self)

    # --- following the tasks

    def current_task(self) -> Task | None:
        """Return the task that is using a connection, or None if the use needs no check."""
        if self._rolling_back or threading.get_ident() != self._thread:
            return None
        try:
            return trio.lowlevel.current_task()
        except RuntimeError:
            return None

    def note_statement(self, *, in_transaction: bool) -> None:
        """Warn of the first statement of a handler, and have a transaction checked when its handler call ends."""
        if CALL_REPORT.get(None) is None:
            return
        if in_transaction:
            AFTER_CALL.set(self._after_call)
        if not self._warned:
            self._warned = True
            log.warning(_SHARED)

    def update(self, task: Task) -> None:
        """Note which transactions the running task has opened or ended."""
        for shared in self._shared:
            shared.update(task)

    def after_task_step(self, task: Task) -> None:
        """Note which transactions a task keeps open while it waits."""
        for shared in self._shared:
            shared.update(task)
            if shared.held and shared.held[-1].owner is task and CALL_REPORT in task.context:
                task.context.run(AFTER_CALL.set, self._after_call)

    def task_spawned(self, task: Task) -> None:
        """Let a new task take part in the transactions of the task that starts it."""
        if (parent := self.current_task()) is None:
            return
        for shared in self._shared:
            shared.update(parent)
            for transaction in (*shared.held, *shared.undone):
                if transaction.includes(parent):
                    transaction.members.add(task)

    def task_exited(self, task: Task) -> None:
        """Roll back what a task has left open."""
        if problem := self._finish(task):
            log.error("task %r: %s", task.name, problem)

    def _after_call(self) -> Exception | None:
        """Roll back what a handler call has left open, because the worker's task goes on to other jobs."""
        problem = self._finish(trio.lowlevel.current_task())
        return None if problem is None else RuntimeError(problem)

    def _finish(self, task: Task) -> str | None:
        """End the transactions of a task. Return the problem if that has discarded statements."""
        problem = None
        for shared in self._shared:
            shared.update(task)
            if shared.has_uncommitted_work(task):
                problem = _LEFT_OPEN.format(shared.connection.alias)
        self.roll_back(task)
        for shared in self._shared:
            shared.undone = [each for each in shared.undone if each.owner is not task]
            for transaction in (*shared.held, *shared.undone):
                transaction.members.discard(task)
        return problem

    def roll_back(self, owner: Task) -> None:
        """Roll back a task's transactions on every database, so that it cannot commit only some of them."""
        self._rolling_back = True
        try:
            for shared in self._shared:
                shared.roll_back(owner)
        finally:
            self._rolling_back = False


_GUARD: Final = trio.lowlevel.RunVar[_Guard | None]("django_guard")
