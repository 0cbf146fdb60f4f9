"""The connection of a broker, shared by the runtimes, `connected` blocks and operator calls that use it.

The broker is open while it has a user, and the last user to leave closes it. Every user calls `hold`, which connects
unless that is under way, and raises what ends the connection. So each hears of failures and applies its own
limits, and whoever tries again first starts the next attempt for all. The exception is a user who *stands by*; see
`Role`.

Users come and go in any order, so no user's nursery lasts long enough for `Broker.run`. It runs in a system task, which
the last user cancels and waits for.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AbstractContextManager, ExitStack, asynccontextmanager
from contextvars import copy_context
from enum import Enum
from typing import Final, NoReturn, Protocol

import attrs
import trio

from links.background import in_background
from links.cleanup import CleanupLimit
from links.errors import LinkError
from links.logs import log
from settlement.groups import leaves

__all__ = ["ConnectionState", "Role", "SharedConnection"]

_CLOSING_STEPS: Final = 3
_SLACK: Final = 5.0
"""Seconds. A busy machine needs some time to close a connection, however short the timeout."""


class ConnectionState(Enum):
    """The state of a broker's connection.

    Attributes:
        NEW: The broker has never been opened.
        DOWN: The broker is open, and is connecting or waiting to reconnect.
        UP: The broker is connected.
        CLOSED: The broker was closed. It can be opened again.
    """

    NEW = "not opened yet"
    DOWN = "between two connections"
    UP = "connected"
    CLOSED = "closed"


class Role(Enum):
    """When a user stands by, which means that it leaves connecting and failures to others.

    Attributes:
        DECIDES: Never. The program has chosen its limits.
        SUPERVISES: Never, but it does not give up while another user decides. A runtime with the default limits.
        DEFERS: While another user decides or supervises.
        VISITS: While there is an earlier user. It never reconnects.
    """

    DECIDES = "decides"
    SUPERVISES = "supervises"
    DEFERS = "defers"
    VISITS = "visits"


class _Broker(Protocol):
    name: str

    @property
    def run(self) -> Callable[..., Awaitable[None]]: ...
    def opened(self) -> AbstractContextManager[None]: ...
    def check_same_run(self) -> None: ...


@attrs.define(eq=False)
class _Attempt:
    """One call of `Broker.run`, and its task status. It is `abandoned` if the last user did not wait for its end."""

    close_timeout: float
    notify: Callable[[], None]
    scope: trio.CancelScope = attrs.field(factory=trio.CancelScope)
    cleanup: CleanupLimit = attrs.field(factory=CleanupLimit)
    connected: bool = False
    ended: bool = False
    abandoned: bool = False
    error: BaseException | None = None

    def started(self, value: object = None) -> None:  # noqa: ARG002 -- trio.TaskStatus has it
        self.connected = True
        self.notify()

    @property
    def bug(self) -> BaseException | None:
        errors = [] if self.error is None else leaves(self.error)
        return None if all(isinstance(each, LinkError) for each in errors) else self.error


class SharedConnection:
    """The state and the users of one broker's connection. Each `join` needs a `leave`."""

    def __init__(self, broker: _Broker) -> None:
        self.state = ConnectionState.NEW
        self.count = 0
        """The number of times that the broker has connected."""
        self._broker = broker
        self._changed = trio.Event()
        self._users: dict[object, Role] = {}
        self._opened: ExitStack | None = None
        """None while the broker is closed, or open because a program has called `Broker.opened` itself."""
        self._attempt: _Attempt | None = None

    @property
    def is_open(self) -> bool:
        """Whether the broker is connected, or may yet connect."""
        return self.state in (ConnectionState.DOWN, ConnectionState.UP)

    @property
    def has_other_users(self) -> bool:
        """Whether the broker has more than one user."""
        return len(self._users) > 1

    @property
    def is_trying(self) -> bool:
        """Whether the broker is connected, or an attempt is under way."""
        return self._attempt is not None and not (self._attempt.ended or self._attempt.scope.cancel_called)

    def become(self, state: ConnectionState) -> None:
        """Change the state."""
        self.state = state
        self._notify()

    async def changed(self) -> None:
        """Wait for the next change. Cancellation: no effect."""
        await self._changed.wait()

    async def until(self, condition: Callable[[], object]) -> None:
        """Wait for a condition on this object, without a checkpoint if it holds. Cancellation: no effect."""
        while not condition():
            await self.changed()

    def _notify(self) -> None:
        changed = self._changed
        self._changed = trio.Event()
        changed.set()

    def join(self, user: object, role: Role) -> None:
        """Add a user, and open the broker if it is closed. Raises `RuntimeError` if another `trio.run` has it open."""
        if not self.is_open:
            opened = ExitStack()
            opened.enter_context(self._broker.opened())
            self._opened = opened
        else:
            self._broker.check_same_run()
            if self._opened is not None and not self._users:  # the previous connection is being closed
                self.become(ConnectionState.DOWN)
        self._users[user] = role

    def stands_by(self, user: object) -> bool:
        """Return whether this user leaves the connection to others, as all do if the program runs the broker itself."""
        role = self._users.get(user)
        return (
            self._opened is None
            or (role is Role.DEFERS and not {Role.DECIDES, Role.SUPERVISES}.isdisjoint(self._users.values()))
            or (role is Role.VISITS and next(iter(self._users)) is not user)
        )

    def may_give_up(self, user: object) -> bool:
        """Return whether this user's limits apply. Default limits yield to chosen ones."""
        yields = self._users.get(user) is Role.SUPERVISES and Role.DECIDES in self._users.values()
        return not (yields or self.stands_by(user))

    async def until_usable(self, user: object) -> None:
        """Wait while this user stands by and the broker is not connected. Cancellation: no effect."""
        await self.until(lambda: self.state is ConnectionState.UP or not self.stands_by(user))

    async def hold(self, user: object, close_timeout: float, connected: Callable[[], None]) -> NoReturn:
        """Connect unless that is under way, and raise what ends the connection while this user does not stand by.

        `connected` is called once the broker is connected, and may be called again for a later connection.
        Cancellation: the connection stays as it is.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        while True:
            await self.until_usable(user)
            if self.stands_by(user):
                connected()
                await self.until(lambda: not self.stands_by(user))
            attempt = await self._follow_attempt(close_timeout, connected)
            if attempt.error is not None and not self.stands_by(user):
                if self._attempt is attempt:
                    self._attempt = None
                raise attempt.error

    @asynccontextmanager
    async def visit(self, close_timeout: float, waiting: AbstractContextManager[None]) -> AsyncGenerator[None, None]:
        """Use the connection during a block, without reconnecting. `waiting` encloses the wait for an earlier user.

        Cancellation: if the broker has no other user, its connection is closed within `close_timeout`.
        """
        user = object()
        entered = trio.Event()

        async def hold(task_status: trio.TaskStatus[None]) -> None:
            def connected() -> None:
                if not entered.is_set():
                    entered.set()
                    task_status.started()

            with waiting:
                await self.until_usable(user)
            await self.hold(user, close_timeout, connected)

        self.join(user, Role.VISITS)
        try:
            async with in_background(hold):
                yield
        finally:
            await self.leave(user, close_timeout)  # noqa: ASYNC102 -- it has its own shield

    async def _follow_attempt(self, close_timeout: float, connected: Callable[[], None]) -> _Attempt:
        await self.until(lambda: self._attempt is None or not self._attempt.scope.cancel_called)
        if (attempt := self._attempt) is None:
            attempt = self._attempt = _Attempt(close_timeout, self._notify)
            trio.lowlevel.spawn_system_task(self._run, attempt, name=self._broker.name, context=copy_context())
            self._notify()
        await self.until(lambda: attempt.connected or attempt.ended)
        if attempt.connected:
            connected()
        await self.until(lambda: attempt.ended)
        return attempt

    async def _run(self, attempt: _Attempt) -> None:
        try:
            with attempt.scope, attempt.cleanup.applied(alone=True):
                await self._run_broker(attempt)
        except trio.Cancelled:  # `trio.run` is ending
            raise
        except BaseException as error:  # noqa: BLE001, ASYNC103 -- raised by `hold` or `leave`
            attempt.error = error
            if attempt.abandoned and attempt.bug:
                log.error(
                    "%s: closing the connection failed after its last user had left", self._broker.name, exc_info=error
                )
        finally:
            attempt.ended = True
            self._tidy()

    @trio.lowlevel.disable_ki_protection
    async def _run_broker(self, attempt: _Attempt) -> NoReturn:
        await self._broker.run(attempt.close_timeout, task_status=attempt)
        await trio.lowlevel.checkpoint_if_cancelled()
        raise RuntimeError(
            f"{self._broker.name}: Broker.run() returned; it must raise ConnectionBroken at a disconnect"
        )

    def _tidy(self) -> None:
        """Forget a connection that was closed on purpose, and close the broker if it has no user."""
        if self._attempt is not None and self._attempt.ended and self._attempt.scope.cancel_called:
            self._attempt = None
        if self._attempt is None and not self._users and self._opened is not None:
            opened = self._opened
            self._opened = None
            opened.close()
        self._notify()

    async def leave(self, user: object, close_timeout: float) -> None:
        """Remove a user. The last one closes the connection, and raises any bug that `hold` has not raised.

        Cancellation: shielded while the connection closes. If the user who connected allowed more than `close_timeout`
        for that, or the transport overruns it, the rest of the closing happens in the background.
        """
        del self._users[user]
        attempt = None if self._users else self._attempt
        if attempt is not None:
            attempt.cleanup.lower(close_timeout / 4)  # several cancelled statements may follow one another
            attempt.scope.cancel()
        self._tidy()
        if attempt is None:
            return
        # `Broker.run` ends within the timeout that it was given, for each of its few steps.
        given = attempt.close_timeout
        with trio.move_on_after(
            close_timeout if close_timeout < given else _CLOSING_STEPS * given + _SLACK, shield=True
        ):
            await self.until(lambda: attempt.ended)
        attempt.abandoned = not attempt.ended
        if attempt.bug is not None:
            raise attempt.bug
