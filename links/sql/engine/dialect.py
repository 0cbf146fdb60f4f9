"""What a database must provide so that its tables can be queues, and helpers for parsing its URL."""

from __future__ import annotations

import contextlib
import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Coroutine, Hashable
from contextlib import nullcontext
from functools import cached_property, partial
from typing import Any, ClassVar, Final, Protocol, TypeAlias

import trio

from links.errors import ConnectionBroken, LinkRefused
from links.sql.engine.advisory_locks import AdvisoryStore
from links.sql.engine.catalog import Catalog
from links.sql.engine.executor import Executor
from links.sql.engine.lease import LeaseStore
from links.sql.engine.publish import Inserter
from links.sql.engine.row_locks import RowLockStore
from links.sql.engine.runner import HandlerConnection, Runner, connect
from links.sql.engine.session import Result, Session, SessionError
from links.sql.engine.statements import QueueSpec
from links.sql.engine.timing import TIMING
from links.sql.engine.watch import Watch

Store: TypeAlias = LeaseStore[Any, Any] | RowLockStore[Any, Any] | AdvisoryStore[Any, Any]
Wake: TypeAlias = Callable[[str, str | None], None]
"""Makes this process's consumers of a table poll: those of one group, or with None all of them."""


class Consumers(Protocol):
    """This process's consumers of a database, as a `Notifier` sees them."""

    def wake(self, table: str, group: str | None) -> None:
        """See `Wake`."""
        ...

    def catch_up(self, table: str) -> None:
        """Make those of a table poll, because notifications may have been missed."""
        ...

    def changed(self) -> int:
        """Tell all that something was written to the database, and return their number."""
        ...


class Notifier:
    """Tells other processes about new rows, and learns of theirs. This base class does neither."""

    required_connections = 0
    server_has_room = False
    """Whether the server is known to have connections to spare."""

    def listen(self, table: str, subscription: str, *, automatic: bool) -> None:
        """Learn of a table's rows from now on. `automatic` means that the user has chosen no poll interval.

        Raises `LinkRefused` if the user insists on notifications and they are impossible.
        """

    def notify(self, table: str, group: str | None) -> None:
        """Announce rows that have been committed."""

    def flush(self) -> None:
        """Delay no more announcements, because the broker is closing."""

    async def open(self) -> None:
        """Report a wrong configuration at start-up. Cancellation: there is no connection."""

    async def run(self) -> None:
        """Learn of new rows, reconnecting as needed. Cancellation: the connection is closed."""


class OutboxMutex(Protocol):
    """Lets one process at a time republish from an outbox. It is released if the process dies."""

    async def try_acquire(self) -> bool:
        """Raises `LinkRefused` or `ConnectionBroken`. Cancellation: it may have been acquired; call `release`."""
        ...

    async def is_held(self) -> bool:
        """Check that the mutex has not been lost. Cancellation: call `release`."""
        ...

    def release(self) -> None:
        """Release the mutex, if it is held."""
        ...


class Dialect(ABC):
    """One database. The constructor parses its URL, and raises `ValueError` without showing any credentials."""

    title: ClassVar[str]
    """The product's name, for messages."""
    isolation_levels: ClassVar[Collection[str]]
    """The levels that `RowLock` supports. Empty if there are no row locks."""
    single_writer: ClassVar[bool] = False
    """Whether a transaction locks the whole database, so that claims cannot have connections of their own."""
    reconnects: ClassVar[bool] = True
    """Whether leases stay meaningful on a new connection. Otherwise a lost connection restarts the broker."""
    polls_eagerly: ClassVar[bool] = False
    """Whether polling is the only way to learn of other processes' rows."""
    custom_locks: ClassVar[bool] = False
    custom_claim_needs_fetch: ClassVar[bool] = True

    name: str
    """The URL without credentials."""
    location: Hashable
    """Equal for two URLs that obviously name the same database."""
    catalog: Catalog[Any, Any]
    inserter: Inserter
    end_sessions = True
    """The broker's option."""

    def configure(self, direct_url: str | None, *, listen_notify: bool | None) -> None:
        """Apply the broker's options. Raises `ValueError` if they are not supported."""
        if direct_url is not None or listen_notify:
            what = "direct_url must be None" if direct_url is not None else "listen_notify must be False"
            raise ValueError(
                f"{what} for {self.title}: only PostgreSQL supports this option; lower poll_interval to find new rows "
                "sooner"
            )

    def use_password(self, fetch: Callable[[], str]) -> None:
        """Log in with the result of a blocking function, which raises only `LinkRefused` or `ConnectionBroken`."""
        raise ValueError(f"password must be None for {self.title}")

    def create_database(self) -> None:  # noqa: B027 -- optional
        """Create the database if it is a missing file. Blocks. Raises `LinkRefused`."""

    @abstractmethod
    def session(self, *, durable: bool = False, exclusive: bool = False) -> Session:
        """Return an unopened session.

        Args:
            durable: Its commits must survive a power failure. A forgotten settlement only causes a redelivery.
            exclusive: It must not be shared through a pooler.
        """

    @cached_property
    def watch(self) -> Watch:
        """Watches the connections while the broker runs."""
        return Watch(self.name, end_sessions=self.end_sessions)

    async def connect(
        self, *, durable: bool = False, exclusive: bool = False, dedicated: bool = True, for_user: bool = False
    ) -> Runner:
        """Open a watched `session`. Raises `LinkRefused` or `ConnectionBroken`. Cancellation: there is none."""
        session = self.session(durable=durable, exclusive=exclusive)
        session.for_user = for_user
        if self.single_writer:
            return await connect(session, self.name)
        with self.watch.connecting() if dedicated else nullcontext():  # an executor has a limit of its own
            runner = await connect(session, self.name, identify=True)
            self.watch.add(runner, dedicated=dedicated)
            await self.watch.make_room(runner)
            return runner
        raise ConnectionBroken(
            f"{self.name}: connecting timed out {TIMING.reconnect:g} s after another connection failed"
        )

    @abstractmethod
    def store(self, spec: QueueSpec) -> Store:
        """Return the primitives for a queue's claim strategy, with a `PreparedQueue` that has not been refreshed."""

    def handler_connection(self, runner: Runner) -> Any:
        """Return what `links.sql.transaction` yields, a `BlockScoped`."""
        return HandlerConnection(runner, self.inserter.driver)

    def notifier(self, publishing: Executor, consumers: Consumers) -> Notifier:
        """Return the notifier."""
        return Notifier()

    @abstractmethod
    def outbox_mutex(self, table: str) -> OutboxMutex:
        """Return the mutex of an outbox table. Its name is shared between versions."""

    def names_same_tables(self, other: Dialect) -> bool:
        """Return whether each table name certainly means the same table on both dialects' connections."""
        return self.location == other.location

    @abstractmethod
    def canonical(self, table: str) -> str:
        """Normalize the different spellings of a table's name."""

    @abstractmethod
    def is_same_database(self, other: Any) -> bool:
        """Check whether another instance of this class reaches the same database. Blocks; in doubt, returns False."""


class SessionMutex:
    """An `OutboxMutex` that is a lock held by a dedicated connection.

    Args:
        dialect: Opens the connection.
        acquire: Tries to take the lock without waiting, and returns a true value on success.
        check: A query that returns a true value while the lock is held.
    """

    def __init__(self, dialect: Dialect, acquire: Callable[[Any], Coroutine[Any, Any, Result]], check: str) -> None:
        self._dialect, self._acquire, self._check = dialect, acquire, check
        self._runner: Runner | None = None

    async def try_acquire(self) -> bool:
        runner = self._runner = self._runner or await self._dialect.connect()
        try:
            with trio.fail_after(TIMING.statement):
                return bool((await runner.run(partial(self._acquire, runner.session))).value)
        except (SessionError, trio.TooSlowError) as error:
            self.release()
            raise ConnectionBroken(str(error) or "timed out") from error.__cause__

    async def is_held(self) -> bool:
        with contextlib.suppress(SessionError), trio.move_on_after(TIMING.statement):
            if self._runner is not None:
                (result,) = await self._runner.run(partial(self._runner.session.batch, self._check))
                return bool(result.value)
        self.release()
        return False

    def release(self) -> None:
        runner, self._runner = self._runner, None
        if runner is not None:
            runner.close()


# --- URLs. A password with an unescaped delimiter can be read as part of the host, port or database, which drivers and
# servers quote in errors. Such a URL may also be correct (a database may be named `a@b`), so it is used but hidden.

ESCAPING: Final = "percent-encode the user, password and database, for example with urllib.parse.quote(text, safe='')"
HIDDEN_LOCATION: Final = "<hidden>"
"""Replaces the host and database in the name of a broker whose URL is ambiguous."""
HIDDEN_DETAILS: Final = (
    f"cannot connect. Details are hidden because the URL's host or database may contain part of a password; {ESCAPING}"
)
"""Replaces the driver's message when connecting to an ambiguous URL fails."""
KEY_VALUE: Final = re.compile(r"\s*\w+\s*=")
"""The start of a connection string that is not a URL."""
POOL_OPTIONS: Final = ("connection_limit", "pgbouncer", "pool", "pool_timeout", "reconnect", "serverVersion")
"""Parameters that only configure Prisma, Rails or Doctrine, and are ignored."""
_MISPLACED_PARAMETER: Final = re.compile(r"[?&;]\w*password=", re.IGNORECASE)


def is_ambiguous(credentials: str, location: str) -> bool:
    """Return whether `location` may contain part of a password.

    Args:
        credentials: What the parser took for the user and password, not decoded.
        location: The rest of the URL without its query, not decoded.
    """
    before, at, _ = location.rpartition("@")
    return bool(at and ":" in credentials + before) or bool(_MISPLACED_PARAMETER.search(credentials + location))


def fetch_password(callback: Callable[[], object], name: str) -> str:
    """Call the user's function. Its error is neither quoted nor chained, because it may contain a secret."""
    try:
        password = callback()
    except Exception as error:  # noqa: BLE001 -- reported below
        kind = type(error).__name__
    else:
        if isinstance(password, str) and not re.search("[\0\ud800-\udfff]", password):
            return password
        raise LinkRefused(f"{name}: the password function must return a str without NUL characters or surrogates")
    raise ConnectionBroken(f"{name}: the password function raised {kind}; log the error there to see its details")
