"""The PostgreSQL dialect."""

from collections.abc import Callable
from typing import Final, Self, cast

import attrs
import psycopg
import trio

from links.errors import LinkError
from links.sql.connections.connector import Connector
from links.sql.connections.executor import Executor
from links.sql.connections.mutexes import SessionMutex
from links.sql.connections.notifier import Consumers, Notifier
from links.sql.connections.runner import Runner
from links.sql.dialect import Dialect, Store
from links.sql.django.while_testing import Address
from links.sql.model.session import Result
from links.sql.model.statements import QueueSpec
from links.sql.model.timing import TIMING
from links.sql.postgres.catalog import PostgresCatalog, regclass
from links.sql.postgres.claims import PostgresAdvisoryLocks, PostgresCustomLocks, PostgresLeases, PostgresRowLocks
from links.sql.postgres.ddl import canonical
from links.sql.postgres.errors import NoFreeConnection
from links.sql.postgres.inserting import INSERTER
from links.sql.postgres.listener import Listener
from links.sql.postgres.session import PostgresSession
from links.sql.postgres.statements import AdvisoryStatements, LeaseStatements, PostgresStatements
from links.sql.postgres.trio_connection import HandlerConnection
from links.sql.postgres.url import URL_FORM, PostgresUrl, parse
from links.sql.schemas.prepared import PreparedQueue
from links.sql.urls import dialect_name
from settlement.sql import AdvisoryLock, Lease, RowLock

_TABLE_LOCK: Final = (
    "SELECT pg_try_advisory_xact_lock(hashtextextended("
    "%(prefix)s || coalesce(to_regclass(%(name)s)::oid::text, %(name)s), 0))"
)
"""The query that tries to take a table's mutex. The lock is transaction-level, to work behind a pooler."""
_NO_TIMEOUTS: Final = (
    "SELECT set_config(name, '0', true) FROM pg_catalog.pg_settings "
    "WHERE name IN ('idle_in_transaction_session_timeout', 'transaction_timeout')"
)
_IDENTITY: Final = (
    b"SELECT extract(epoch FROM pg_postmaster_start_time()), oid FROM pg_database WHERE datname = current_database()"
)


class PostgresDialect(Dialect):
    """Creates the sessions, claim stores and listener for one PostgreSQL database."""

    title = "PostgreSQL"
    isolation_levels = ("read committed", "repeatable read", "serializable")
    custom_locks = True
    custom_claim_needs_fetch = False
    catalog = PostgresCatalog()
    inserter = INSERTER

    def __init__(self, url: str) -> None:
        self.url = parse(url)
        self.name = self.url.name
        keys = ("host", "hostaddr", "port", "service", "dbname" if "dbname" in self.url.parameters else "user")
        self.location = tuple(map(self.url.parameters.get, keys))
        given = self.url.parameters
        host = given.get("host") or given.get("hostaddr") or given.get("service", "")
        self.address = Address("postgresql", given.get(keys[-1], ""), host, given.get("port", ""))
        self._direct: PostgresUrl | None = None
        self._listen_notify: bool | None = None
        self._listener: Listener | None = None

    def configure(self, direct_url: str | None, *, listen_notify: bool | None) -> None:
        self._listen_notify = listen_notify
        if direct_url is None:
            return
        if dialect_name(direct_url) != "postgresql":
            raise ValueError(f"direct_url must be {URL_FORM} and name the same database as url")
        try:
            self._direct = parse(direct_url)
        except ValueError as error:
            raise ValueError(f"direct_{error}") from None

    def use_password(self, fetch: Callable[[], str]) -> None:
        self.url = attrs.evolve(self.url, fetch_password=fetch)
        if self._direct:
            self._direct = attrs.evolve(self._direct, fetch_password=fetch)

    def require_role(self, role: str) -> None:
        self.url = attrs.evolve(self.url, role=role)

    def use_time_zone(self, zone: str) -> None:
        self.url = attrs.evolve(self.url, time_zone=zone)
        if self._direct:
            self._direct = attrs.evolve(self._direct, time_zone=zone)

    def session(self, *, durable: bool = False, exclusive: bool = False) -> PostgresSession:
        self.check_allowed()
        return PostgresSession(self._direct if exclusive and self._direct else self.url, exclusive=exclusive)

    def store(self, spec: QueueSpec) -> Store:
        match spec.strategy:
            case Lease():
                return PostgresLeases(PreparedQueue(spec, self.catalog, LeaseStatements))
            case RowLock(isolation):
                return PostgresRowLocks(PreparedQueue(spec, self.catalog, PostgresStatements), isolation)
            case AdvisoryLock():
                locks = PostgresCustomLocks if "lock" in spec.custom else PostgresAdvisoryLocks
                return locks(PreparedQueue(spec, self.catalog, AdvisoryStatements), self._direct or self.url)

    def handler_connection(self, runner: Runner) -> HandlerConnection:
        return HandlerConnection.of(cast("PostgresSession", runner.session).connection, runner)

    def notifier(self, publishing: Executor, consumers: Consumers) -> Notifier:
        required = self._listen_notify
        if required is not None and not required:
            return Notifier()
        self._listener = Listener(self.url, self._direct, publishing, consumers, self.watch, required=bool(required))
        return self._listener

    async def connect(self, **options: bool) -> Runner:
        """Open a connection. If the server is full, ask the optional listeners of all processes to close theirs."""
        while True:  # for a second at most
            try:
                return await super().connect(**options)
            except NoFreeConnection:
                if not (self._listener and self._listener.make_room()):
                    raise
            await trio.sleep(TIMING.recheck)

    def mutex(self, purpose: str, table: str) -> SessionMutex:
        """Return a mutex whose transaction takes no snapshot once it has the lock, and ends if it does not get it.

        CREATE INDEX CONCURRENTLY waits for the end of each transaction in which it sees a snapshot, even a brief one.
        The holder's own build would then wait for the holder, or for a process that is waiting for the mutex.
        """
        lock = (_TABLE_LOCK, {"prefix": f"trio-settlement {purpose} ", "name": regclass(table)})

        async def acquire(session: PostgresSession) -> Result:
            *_, locked = await session.batch("BEGIN", _NO_TIMEOUTS, lock)
            if not locked.value:
                await session.batch("ROLLBACK")
            return locked

        return SessionMutex(self, acquire, "SHOW transaction_isolation")  # Any SELECT would take a snapshot.

    def names_same_tables(self, other: Connector) -> bool:
        """Return whether table names mean the same through both URLs, whose user and options affect the search path."""
        if not isinstance(other, PostgresDialect) or self.location != other.location:
            return False
        return all(self.url.parameters.get(key) == other.url.parameters.get(key) for key in ("user", "options"))

    def canonical(self, table: str) -> str:
        return canonical(table)

    def is_same_database(self, other: Self) -> bool:
        """Return whether both URLs reach one database, by comparing the server's start time and the database's OID."""

        def identity(url: PostgresUrl) -> object:
            with psycopg.connect(url.conninfo, connect_timeout=5, autocommit=True) as connection:
                return connection.execute(_IDENTITY).fetchone()

        try:
            return identity(self.url) == identity(other.url)
        except psycopg.Error, LinkError:
            return False


DIALECT: Final = PostgresDialect
