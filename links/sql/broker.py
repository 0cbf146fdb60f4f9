"""The broker for the queue tables in one SQL database."""

import sys
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager
from functools import partial
from types import MappingProxyType
from typing import Any, Self, overload

import trio

from links.abc import (
    DEFAULT_LIMITS,
    Broker,
    Creation,
    JobQueue,
    LimitStore,
    Publisher,
    QueueAdmin,
    SetStore,
    Source,
    require_trio,
)
from links.base.replacing import check_not_replaced, redirected
from links.either_loop import on_either_loop
from links.errors import LinkRefused
from links.job import Job
from links.runtime import keep_open
from links.sql.connections.credentials import fetch_password
from links.sql.connections.shared import Connections
from links.sql.consuming.polling import AUTOMATIC
from links.sql.database import Database, DjangoDatabase
from links.sql.dialect import Dialect
from links.sql.django.while_testing import is_configured, remember_names
from links.sql.job_or_table import table_and_group
from links.sql.publisher import SqlPublisher
from links.sql.queue import SqlQueue, options_of, with_lease
from links.sql.tables.jobs import choose_table, dead_letter_group
from links.sql.tables.table import OutboxTable, Table
from links.sql.transaction import SqlConnection, check_isolation, own_transaction
from links.sql.urls import Url, checked_url_text, dialect_for
from settlement.callables import sync_call_problem
from settlement.outcomes import Duration, as_seconds, seconds
from settlement.policy import Policy, positive
from settlement.sql import ClaimStrategy
lazy from links.sql.admin.create import create_records, row_mode_problem
lazy from links.sql.admin.creations import already_created, creations, own_table_creation, queue_creation
lazy from links.sql.admin.purge import InboxPurge, Purge
lazy from links.sql.admin.queue_admin import TableAdmin
lazy from links.sql.django.parallel import keep_in_file
lazy from links.sql.own_tables.inbox import InboxTable
lazy from links.sql.own_tables.limits import Limits, SqlLimitStore
lazy from links.sql.own_tables.pauses import Pauses
lazy from links.sql.sets.store import set_store
lazy from links.sql.testing.queues import TestedTables


def _reached_by(broker: SqlBroker) -> SqlBroker:
    """Return the broker with which a test has replaced `broker`, or else `broker` itself."""
    return redirected(broker, SqlBroker)


def _dialect(
    url: Url,
    password: Callable[[], str] | None,
    *,
    listen_notify: bool | None,
    direct_url: Url | None,
    end_sessions: bool,
) -> Dialect:
    """Return the dialect for these arguments of a broker. Raises `ValueError` and `ModuleNotFoundError`."""
    dialect = dialect_for(checked_url_text("url", url))
    dialect.end_sessions = end_sessions
    direct_text = None if direct_url is None else checked_url_text("direct_url", direct_url)
    dialect.configure(direct_text, listen_notify=listen_notify)
    if password is not None:
        _check_password(password)
        dialect.use_password(partial(fetch_password, password, dialect.name))
    return dialect


def _check_password(password: object) -> None:
    if not callable(password) or sync_call_problem(password):
        raise ValueError("password must be a synchronous function that takes no arguments and returns a str")


class SqlBroker(Broker):
    """A broker for the queue tables in one database. Creating it opens no connection.

    Applications use `queue`, `publisher`, `create`, `transaction`, `pauses`, `limits`, `purge`, `wake` and `table`. An
    `App`, `open_runtime` or `connected` opens the broker and reconnects it, whereas `connect` does not reconnect.
    Members such as `run`, `up` and `opened` are for the runtime.

    The URL selects the database:

    * `sqlite:///relative/path.db`, `sqlite:////absolute/path.db` or a `pathlib.Path`. The file must exist (see
      `create`) and must not be on a network file system. The broker switches it to WAL mode. SQLAlchemy's
      parameters `timeout` and `check_same_thread` are ignored, and others are refused.
    * `postgresql://user:password@host:5432/database`, optionally with libpq parameters, or a libpq string such as
      `host=db dbname=shop` or `service=shop`. Needs the `postgres` extra. The scheme may also be `postgres`, `postgis`
      or `pgsql`. asyncpg's `ssl`, Prisma's `schema` and SQLAlchemy's repeated `host` are understood. A host that
      has not answered within 2 seconds is raced against the next, unless `connect_timeout` limits each.
    * `mysql://user:password@host:3306/database` or `mariadb://…`, with the parameters below. Needs the `mysql` extra.
      The scheme may also be `mysql2` or `trilogy`.

    MySQL is accepted from 8.0.1, but the SQL that creates tables needs 8.0.13. In releases before 8.0.33, `ALTER TABLE`
    can fail on those tables, and a session can outlive `KILL`.

    Connections are opened on demand, and closed within 30 seconds of their last use. Heartbeats keep a server's idle
    timeouts from ending a session that is in use. A lost server is tried again every second if a queue uses leases. A
    Galera node that is not ready counts as read-only. On MySQL and MariaDB, the broker obeys `read_only=ON` even with
    an administrator's account, which adds checks to each transaction. Logs and errors omit the password.

    For a failover on PostgreSQL, list the hosts in the URL rather than in a service file, where a host that does not
    answer is not skipped. If the worker's user owns a PostgreSQL table, the worker runs `ANALYZE` when a burst of jobs
    arrives. Otherwise the burst can be slow until autovacuum has analyzed the table.

    An idle worker usually keeps two connections, and one more for each queue that uses locks instead of leases. After a
    failover, a job that a worker was just taking may wait until its lease expires.

    If a queue uses `RowLock`, `ALTER TABLE` waits for the running handlers, and no job starts meanwhile. If a queue
    uses `AdvisoryLock`, and a trigger or a constraint keeps the worker from recording a job's outcome, the handler is
    called again, and each call uses an attempt.

    By default, a worker does not listen for PostgreSQL's notifications if the server, the role or the database allows
    fewer than 50 connections, or has less than a fifth of them free.

    Some proxies restrict the broker. It cannot end a lost connection's session through PgBouncer, Pgpool-II or
    ProxySQL. It cannot stop a cancelled statement through ProxySQL either, so it closes the connection, and the
    statement may run on. A PostgreSQL proxy that invents process ids counts as a pooler, for which `AdvisoryLock` needs
    `direct_url`. If one address leads to several servers at once, a slow statement can be mistaken for a silent
    connection.

    If a SQLite database's files are removed, the connection closes and further writes fail.

    While Django's tests use a copy of a database, a broker for the original raises `LinkRefused`. See `from_django`.

    White space around a URL is ignored, unless a SQLite file exists whose name ends with it. In a server's URL, other
    clients' settings for their pools and caches, such as `pool`, `socket_timeout` and `statement_cache_size`, are
    ignored too. Other unknown parameters in a PostgreSQL URL are refused. A socket can precede the database, as in
    django-environ's `postgres://user@//run/postgresql/shop`.

    On MySQL and MariaDB, the broker sets `autocommit`, the isolation level and `sql_mode` for its own statements.

    A MySQL URL takes `unix_socket` (or `socket`), `connect_timeout` (5 seconds by default), `wait_timeout` (25 by
    default, and at least 3), a `charset` or `encoding` that is a form of UTF-8, and these TLS options, of which the
    strictest applies:

    * `ssl_disabled=1` or `ssl-mode=DISABLED` never uses TLS. By default it is used if offered, without verification.
    * `ssl-mode=REQUIRED`, or a client certificate in `ssl_cert` and `ssl_key`, requires TLS.
    * `ssl_ca`, `ssl_verify_cert=1` or `ssl-mode=VERIFY_CA` also verifies the certificate, against `ssl_ca` or else the
      system's authorities. `ssl_verify_cert=0` turns that off for `ssl_ca`.
    * `ssl_verify_identity=1`, `ssl_check_hostname=1` or `ssl-mode=VERIFY_IDENTITY` also checks the host name. With
      `mysql+pymysql://`, so does `ssl_ca` alone, as in SQLAlchemy.

    The files are in PEM format and are read for each connection, so a renewed certificate needs no restart.

    Args:
        url: The database URL, or a `sqlalchemy.URL`. A scheme may name any driver, as in `postgresql+asyncpg://`.
        poll_interval: The time between polls of an empty queue, as positive seconds or a `timedelta`. Each wait varies
            randomly by up to 20%. The default is one second, except that consumers notice commits to a SQLite file
            sooner, and poll MySQL and MariaDB more often while a queue has recently had rows. While the broker
            listens to PostgreSQL for more than 50 queues, it is two seconds for those with leases. Whatever the
            interval, a PostgreSQL queue is polled every second for a minute after an `insert` may have skipped its
            notification.
        listen_notify: PostgreSQL only. Whether to announce and discover new rows with NOTIFY and LISTEN, on a channel
            named after the table. By default, consumers listen if they can have a session of their own and the server
            has connections to spare. With True, start-up fails if they cannot listen. Polling continues in any case.
        direct_url: PostgreSQL only. If `url` points to a pooler that shares sessions, a URL of the same database that
            bypasses it. LISTEN and advisory locks need a dedicated session.
        password: A synchronous function that returns the current password, which overrides those in both URLs. It is
            called in a worker thread for every new connection. If it raises, that is a transient connection failure.
        pool_size: The most connections that `transaction` and this broker's inboxes use at once. They are opened on
            demand. SQLite always uses one. Queues, their handler transactions and publishers have others.
        end_sessions: Whether to end the server's session of a lost connection, so that its locks are freed. With False,
            the broker never sends `pg_terminate_backend` or a `KILL` that ends a connection, and such locks stay until
            the server notices. It still cancels its own running statements, with a cancel request or `KILL QUERY`.
            This has no effect on SQLite.

    Raises:
        ValueError: An argument is invalid, or the database does not support an option.
        ModuleNotFoundError: The database driver is not installed.
    """

    def __init__(
        self,
        url: Url,
        *,
        poll_interval: Duration | None = None,
        listen_notify: bool | None = None,
        direct_url: Url | None = None,
        password: Callable[[], str] | None = None,
        pool_size: int = 10,
        end_sessions: bool = True,
    ) -> None:
        if type(end_sessions) is not bool:
            raise ValueError(f"end_sessions must be True or False, not {end_sessions!r}")
        dialect = _dialect(url, password, listen_notify=listen_notify, direct_url=direct_url, end_sessions=end_sessions)
        remember_names()
        super().__init__(dialect.name)
        self._database = Database(self, dialect, positive("pool_size", pool_size))
        self.poll_interval = AUTOMATIC if poll_interval is None else seconds("poll_interval", poll_interval, zero=False)
        self._routes: dict[str, list[tuple[Table[Any], str | None]]] = {}
        """For each name that `publisher` can look up, the tables and groups that were registered under it."""

    @classmethod
    def from_django(
        cls,
        alias: str = "default",
        *,
        poll_interval: Duration | None = None,
        listen_notify: bool | None = None,
        direct_url: Url | None = None,
        password: Callable[[], str] | None = None,
        pool_size: int = 10,
        end_sessions: bool = True,
    ) -> Self:
        """Return a broker for a database of Django's settings. This can be called before `django.setup()`.

        The broker reads the settings whenever it opens, so it follows Django's runner and pytest-django to the test
        database. It has connections of its own, and needs the `postgres` or `mysql` extra whatever driver Django uses.

        * On PostgreSQL, all of libpq's parameters in `OPTIONS` apply, and so do `assume_role` and Django's time zone.
        * On MySQL and MariaDB, the socket and the TLS options that a URL can express apply, but `read_default_file` is
          refused. An `init_command` may only set variables, of which only `time_zone` applies.
        * On SQLite, the database must be a file. For tests, set `"TEST": {"NAME": …}` in `DATABASES`.

        Options that concern only Django's own connections, such as `pool` and `isolation_level`, are ignored. With any
        other option, opening the broker raises `LinkRefused`. So it does in a test that may not use the database, or
        for which the runner has made no copy of it.

        Args:
            alias: The key in `DATABASES`.
            poll_interval: As for `SqlBroker`.
            listen_notify: As for `SqlBroker`.
            direct_url: As for `SqlBroker`. Django's tests do not use it, because it names the real database.
            password: As for `SqlBroker`. By default, Django's backend is asked for each new connection.
            pool_size: As for `SqlBroker`.
            end_sessions: As for `SqlBroker`.

        Raises:
            ValueError: An argument is invalid.
        """
        if not isinstance(alias, str) or "://" in alias:  # it could be a URL with a password
            raise ValueError("alias must be a key of Django's DATABASES, such as 'default'; pass a URL to SqlBroker(…)")
        if password is not None:
            _check_password(password)
        options: dict[str, Any] = {
            "listen_notify": listen_notify,
            "direct_url": direct_url,
            "end_sessions": end_sessions,
        }

        def build(url: str, djangos_password: Callable[[], str] | None, **overrides: Any) -> Dialect:
            return _dialect(url, password or djangos_password, **(options | overrides))

        broker = cls("sqlite:///unused", poll_interval=poll_interval, pool_size=pool_size, end_sessions=end_sessions)
        keep_in_file(alias)
        broker.database.follow(DjangoDatabase(alias, build))
        return broker

    def __repr__(self) -> str:
        return f"<SqlBroker {self.name}>"

    @on_either_loop(_reached_by)
    async def create(self, table: Table[Any] | Job[Any] | OutboxTable | InboxTable | Pauses | Limits) -> None:
        """Create the missing tables of `Table.ddl`, `Outbox.ddl` or `InboxTable.ddl`, and a missing SQLite file.

        An existing standard table and its dead letters gain the nullable columns and the indexes that they lack, while
        workers go on. Only on SQLite do writers wait for an index to be built. No other table is changed.

        Several processes can call this at once. The call uses connections of its own, so the broker need not be open.

        Args:
            table: A `Job`, the result of `pauses` or `limits`, or the definition of a queue, outbox or inbox table.

        Raises:
            TypeError: `table` is none of these.
            ValueError: The table is in row mode, so its definition lacks the message's columns.
            LinkRefused: The database refused the connection or a statement, for example for lack of a privilege.
                Or the name of a standard table is taken by a table that is not a queue, or it lacks `priority`.
            ConnectionBroken: The database is unreachable or stayed locked. It is safe to call again.

        Cancellation:
            Each table is either created with its indexes, or not at all. The next call adds what others still lack.
        """
        require_trio("broker.create()")
        if not isinstance(table, Table | OutboxTable | InboxTable | Pauses | Limits):
            table, _ = table_and_group(table)
        broker = _reached_by(self)
        check_not_replaced(broker)
        dialect = broker.database.known_dialect(to_connect=True)
        if isinstance(table, Pauses | Limits):
            for creation in broker.creations(table, None):
                await creation.run()
        elif not isinstance(table, Table):
            await create_records(dialect, table)
        elif table.payload is None:
            raise ValueError(row_mode_problem(table))
        else:
            await queue_creation(broker.database, table).run()

    def pauses(self, name: str = "paused_jobs") -> Pauses:
        """Return the table through which operators pause jobs in every worker, for `App(…, pauses=…)`. Does no I/O.

        Args:
            name: The table's name, as `"table"` or `"schema.table"`. Apps that share the table also share the pause of
                each job name.

        Returns:
            An object that can also pause, resume and list jobs. They can be on any broker.

        Raises:
            ValueError: The name is empty or malformed.
        """
        return Pauses(self._database, name, lambda: _reached_by(self).database)

    def limits(self, name: str = DEFAULT_LIMITS) -> Limits:
        """Return the tables in which workers keep their limits, for `App(…, limits=…)` or a migration. Does no I/O.

        An app on this broker uses the default tables without being given them.

        Args:
            name: The first table's name, as `"table"` or `"schema.table"`. The second is `<name>_keys`. Apps that share
                the tables also share each limit without keys that has the same name.

        Returns:
            An object with the methods `ddl` and `to_sqlalchemy`.

        Raises:
            ValueError: The name is empty, malformed or too long.
        """
        return Limits(self._database, name, lambda: _reached_by(self).database)

    def transaction(self, *, isolation: str | None = None) -> AbstractAsyncContextManager[SqlConnection]:
        """Run an `async with` block in a transaction, which commits when the block ends. An exception rolls it back.

        For example::

            async with broker.transaction() as connection:
                await connection.execute("INSERT INTO orders VALUES (%s)", [number])
                await insert(connection, OUTGOING, b"ordered")

        The broker must be open, except in a handler, whose runtime opens it. The call waits its turn for one of
        `pool_size` connections, and waits while the database is unavailable. Use a cancel scope to limit the wait.
        On SQLite, the block locks the whole database.

        Args:
            isolation: The isolation level: "read committed", which is the default, "repeatable read", "serializable"
                or, except on PostgreSQL, "read uncommitted". SQLite's transactions are always serializable.

        Returns:
            A context manager that yields the connection. Using that after the block raises `TransactionUsageError`.

        Raises:
            ValueError: The database has no such isolation level.
            OperationFailed: The transaction could not commit, and nothing was written. The driver's error, such as a
                serialization failure, is its `__cause__`.
            LinkBroken: The connection was lost during the commit, which may or may not have taken effect.
            TransactionUsageError: The block is nested in other transactions so that it could only deadlock, one of its
                statements ended the transaction, or an `insert` was not awaited.
            NotConnected: The broker is not open.

        Cancellation:
            The transaction is rolled back. A commit that has begun may still take effect.
        """
        database = _reached_by(self).database
        check_isolation(database.known_dialect(), isolation)
        return own_transaction(database, isolation)

    @overload
    def queue[R](
        self,
        table: Table[R],
        *,
        group: str | None = ...,
        claim: ClaimStrategy | None = ...,
        limit: int | None = ...,
        poll_interval: Duration | None = ...,
        custom: Mapping[str, str] = ...,
    ) -> SqlQueue[R]: ...
    @overload
    def queue(
        self,
        table: Job[Any],
        *,
        claim: ClaimStrategy | None = ...,
        limit: int | None = ...,
        poll_interval: Duration | None = ...,
        custom: Mapping[str, str] = ...,
    ) -> SqlQueue[bytes]: ...
    def queue(
        self,
        table: Table[Any] | Job[Any],
        *,
        group: str | None = None,
        claim: ClaimStrategy | None = None,
        limit: int | None = None,
        poll_interval: Duration | None = None,
        custom: Mapping[str, str] = MappingProxyType({}),
    ) -> SqlQueue[Any]:
        """Return a source that consumes a table, or one group in it. Does no I/O.

        `custom` replaces built-in statements with your SQL (see docs/custom-sql.md). Its keys are:

        * `"ack"`, `"drop"`, `"retry"`, `"retry_after"` and `"dead_letter"` run in the transaction that settles the row.
          The statement must affect or return at least one row, or the settlement fails and is retried. With a lease, it
          runs only if the lease is still held, and must delete the row or clear `locked_until`. Parameters: `:id`,
          `:token` (the stored `locked_until`), `:attempt` (as stored), `:now`, `:delay` (seconds, for `"retry_after"`)
          and `:group` (the row's group, or the destination's name for `"dead_letter"`).
        * `"claim"` returns the ids of at most `:limit` rows. It must set their `locked_until` to `:until` or, with
          `RowLock`, lock them. It can also use `:now` and `:group`. Returned rows that are not held or not eligible are
          skipped. Not supported with `AdvisoryLock`, or with ordered tables.
        * `"fetch"` returns the content of row `:id` under the table's column names, and can also use `:group`. It
          requires `"claim"`. Except on PostgreSQL, `"claim"` also requires `"fetch"`.
        * `"extend"` sets `locked_until` to `:until` if it still equals `:token`. It has the settlement parameters
          except `:delay`. It must leave the attempt unchanged. If it breaks these rules, it is rolled back, and the old
          lease runs out.
        * `"lock"` and `"unlock"` take the text `:key` and return true or false. They require `AdvisoryLock` on
          PostgreSQL. Give both, as in `SELECT pg_try_advisory_lock(hashtext(:key))` and
          `SELECT pg_advisory_unlock(hashtext(:key))`, and do not let `"lock"` wait. If `"unlock"` fails or the claim is
          cancelled, the connection is closed, so a lock that outlives its session needs an expiry of its own.

        Custom `"retry"` and `"retry_after"` statements do not run for failures that a `Breaker` attributes to an
        outage. With either statement, a lost connection during a handler transaction uses an attempt, which it normally
        does not.

        The result of a custom claim is verified in the same transaction. A claim is rolled back if it returns too many
        ids, or leases a row that is already in flight. A skipped row or a failed settlement makes the subscription
        degraded. In row mode, the row that `"fetch"` returns is the message.

        On PostgreSQL, the built-in `AdvisoryLock` is `pg_try_advisory_lock(hashtextextended(key, 0))`. On MySQL and
        MariaDB, it is a `GET_LOCK` named `database.key`, or that name's SHA-256 hash if the server would not accept the
        name. Another program that holds such a lock keeps the rows with that key waiting. Under a row lock or an
        advisory lock, a batch is claimed on one connection and settled with one commit.

        With row locks and `isolate_failures`, keep a batch's `size` at 100 or less, or other workers can repeat much of
        it.

        A worker normally serves all its queue tables with one commit. A table with triggers or foreign keys needs
        commits of its own. On MySQL and MariaDB, so does an ordered table, or one with unique keys. Each claim lists
        the rows in flight, so more processes are faster than a concurrency above about 500.

        If triggers make updates slow, lengthen the lease. It must be long enough to settle 250 rows, and twice as long
        as it takes to renew all rows in flight. After a claim has reached the server's statement timeout, fewer rows
        are claimed at once. A queue's first large message after many small ones can delay the broker's other queues
        while it is transferred.

        Args:
            table: The table's definition, or a `Job` without a source, which stands for its table and group. To get
                the job's messages instead of their bodies, give the subscription `decode=job.decode`.
            group: The group to consume. Required if the table has a group column, and not allowed otherwise.
            claim: The claim strategy: `Lease`, `AdvisoryLock` or, except on SQLite, `RowLock`. Defaults to
                `Lease(30.0)` if the table has a `locked_until` column, and to `RowLock()` otherwise.
            limit: The maximum number of unsettled deliveries, at least 1. Defaults to the subscription's concurrency
                times its batch size, or more with `serial_by`. Under a lock, each batch counts as a full one.
            poll_interval: Overrides the broker's poll interval, as positive seconds or a `timedelta`.
            custom: SQL statements to use instead of the built-in ones.

        Returns:
            A source to pass to `Subscription` or `BatchSubscription`.

        Raises:
            TypeError: `table` is neither a `Table` nor a job that has one.
            ValueError: An argument is out of range, or the group, claim strategy or a custom statement does not fit the
                table or the database.
        """
        if isinstance(table, Job) and table.source is not None:  # a second source could claim its rows in another way
            raise ValueError(f"job {table.name!r} already has a source; use job.source")
        table, group = table_and_group(table, group)
        if table.locked_until is None or custom:  # What such a queue can do depends on the kind of database.
            self._database.known_dialect()
        elif is_configured():
            self._database.read_settings()
        interval = self.poll_interval if poll_interval is None else seconds("poll_interval", poll_interval, zero=False)
        queue = SqlQueue(self._database, table, group, claim=claim, limit=limit, poll_interval=interval, custom=custom)
        self._route(queue.name, table, group)
        return queue

    def table(self, table: Table[Any] | Job[Any]) -> None:
        """Register a table, so that `publisher` can find it by name.

        Args:
            table: A table without a group column, or a `Job`. A job in a shared table is found by its group.

        Raises:
            TypeError: `table` is neither a `Table` nor a job that has one.
            ValueError: The table has a group column.
        """
        table, group = table_and_group(table)
        if table.group is not None and group is None:
            raise ValueError(
                f"table {table.name!r} has a group column, so it cannot be registered by name; use publisher(table, "
                "group=…)"
            )
        self._route(group or table.name, table, group)

    def _route(self, name: str, table: Table[Any], group: str | None) -> None:
        routes = self._routes.setdefault(name, [])
        if (table, group) not in routes:
            routes.append((table, group))

    def publisher(self, to: str | Table[Any] | Job[Any], *, group: str | None = None) -> SqlPublisher:
        """Return a publisher that inserts rows into a table. Does no I/O.

        Args:
            to: A `Job`, a `Table`, or the name of a table or group that was passed to this broker's `queue` or `table`
                method. A job's publisher takes the bodies that `job.encode` returns.
            group: The group to publish to. Required if `to` is a `Table` with a group column, and not allowed
                otherwise.

        Returns:
            A publisher, usable while the broker is open.

        Raises:
            ValueError: The name is unknown or ambiguous, or `group` is missing or not allowed.
        """
        if isinstance(to, Table | Job):
            table, group = table_and_group(to, group)
            table.check_group(group)
            return SqlPublisher(self._database, table, group)
        if group is not None:
            raise ValueError(
                f"group must be None if the destination is a name, not {group!r}; pass the group's name alone, or a "
                "Table with group=…"
            )
        routes = self._routes.get(to, [])
        if len(routes) != 1:
            known = ", ".join(sorted(map(repr, self._routes))) or "none yet"
            raise ValueError(
                f"{to!r} must match exactly one queue or table on this broker, but matches {len(routes)} (known "
                f"names: {known}); pass the Table instead, or register a missing name with broker.queue(…) or "
                "broker.table(…)"
            )
        return SqlPublisher(self._database, *routes[0])

    @on_either_loop(_reached_by)
    async def purge(
        self,
        table: Table[Any] | Job[Any] | OutboxTable | InboxTable,
        *,
        older_than: Duration,
        group: str | None = None,
        dead_since: str | None = None,
    ) -> int:
        """Permanently delete old finished rows, dead letters or inbox records.

        The broker must be open, except in a runtime's handler or `actors.Schedule`, where this opens it.

        Each transaction deletes up to 1,000 rows. Leased and locked rows are kept.

        Args:
            table: The table to purge. In an `OutboxTable`, each record name counts as a group, and in an
                `InboxTable` each consumer. A `Job` stands for its table and group or, with `dead_since`, for the
                default place of its dead letters.
            older_than: The minimum age by the database's clock, as non-negative seconds or a `timedelta`. It counts
                from `processed_at` unless `dead_since` is given.
            group: The group to purge. Defaults to all groups, but is required with `dead_since` if the table has a
                group column.
            dead_since: A column that records when each row was dead-lettered, such as `died_at timestamptz DEFAULT
                now()`. It must have a type that is valid for `retry_after`, and no role in `table`. If given, all rows
                that are old enough are deleted, whether or not they are finished. It may also be the table's `dead_at`
                column, which needs no `group`.

        Returns:
            The number of rows deleted.

        Raises:
            TypeError: `table` is not a `Job`, `Table`, `OutboxTable` or `InboxTable`.
            ValueError: An argument is invalid, or there is neither a `processed_at` column nor `dead_since`.
            LinkRefused: The table or a column is missing, or a column has the wrong type.
            OperationFailed: The database rejected a deletion.
            LinkBroken: The connection was lost.
            NotConnected: The broker is not open.

        Cancellation:
            Batches that were already committed stay deleted.
        """
        require_trio("broker.purge()")
        if (broker := _reached_by(self)) is not self:
            return await broker.purge(table, older_than=older_than, group=group, dead_since=dead_since)

        catalog = self._database.known_dialect().catalog
        if isinstance(table, Job) and dead_since is not None:
            table, group = self._dead_letters_of(table, group, dead_since)
        table = table.queue_table if isinstance(table, OutboxTable) else table
        age = seconds("older_than", older_than)
        purge: Purge | InboxPurge
        if isinstance(table, InboxTable):
            purge = InboxPurge(catalog, table, age, group, dead_since)
        else:
            table, group = table_and_group(table, group)
            purge = Purge(catalog, table, age, group, dead_since)

        if not self.is_open:
            keep_open(self)
        total = 0
        after = None
        while True:  # each batch continues after the previous one
            doing = f"purge of table {table.name!r} failed after deleting {total} row(s)"
            deleted, after = await self._database.call(
                partial(purge.batch, after), doing, idempotent=False, table=table.name
            )
            total += deleted
            if after is None:
                return total

    def _dead_letters_of(self, job: Job[Any], group: str | None, dead_since: str) -> tuple[Table[Any], str | None]:
        """Return the table and group in which a purge finds a job's dead letters, and none of its waiting messages."""
        table, group = table_and_group(job, group)
        if beside := self._database.dialect.catalog.ddl.dead_letter_name(table):
            return table.renamed(".".join(beside)), None
        if table.dead_at is None:
            return table, dead_letter_group(group)
        if dead_since != table.dead_at:
            raise ValueError(
                f"job {job.name!r} keeps its dead letters among its waiting messages, so nothing was deleted; pass "
                f"dead_since={table.dead_at!r}"
            )
        return table, group

    def wake(self, table: str | Job[Any], group: str | None = None) -> None:
        """Make this broker's consumers of a table poll immediately, for example after you commit an `insert`.

        Args:
            table: The table's name, or a `Job`, which stands for its table and group.
            group: The group to wake, or None for all groups.
        """
        if isinstance(table, Job):
            definition, group = table_and_group(table, group)
            table = definition.name
        self._database.wake(table, group)

    # --- for the runtime; the API reference lists members in the order of this file

    job_options = frozenset(
        {"table", "unique_key", "priority", "ordered", "fair", "member", "closing", "tracked", "delay", "due", "lease"}
    )
    """For the runtime: the options that a job on this broker can use."""

    @property
    def database(self) -> Database:
        """For the runtime: the internal state that this broker's queues, publishers and outboxes share."""
        return self._database

    @property
    def connection(self) -> Connections:
        """For the runtime: the broker's current connections. Available only after it has connected."""
        return self._database.connections

    @contextmanager
    def opened(self) -> Generator[None]:
        """For the runtime: mark the broker as open during a block; see `links.abc.Broker.opened`."""
        self._database.read_settings(to_connect=True)
        with super().opened():
            yield

    async def run(  # noqa: ASYNC128 -- `Connections.run` calls started
        self, close_timeout: Duration = 5.0, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """For the runtime: connect, call `task_status.started()`, and keep the connections open until cancelled.

        `open_runtime` and `connected` call this method for you, and call it again to reconnect.

        Args:
            close_timeout: The time allowed for closing, in seconds or as a `timedelta`.
            task_status: Supplied by `nursery.start`.

        Raises:
            LinkRefused: The database is missing or read-only, access was denied, or trio is using a mock clock.
            ConnectionBroken: The server is unreachable, or a lost connection could not be replaced within 5 seconds. On
                SQLite, the file stayed locked for 10 seconds or was removed, or the disk is full or failing.

        Cancellation:
            Links release their rows and the connections are closed, within `close_timeout`.
        """
        require_trio("opening a broker")
        testing = sys.modules.get("trio.testing")  # importing it would also import pytest, if that is installed
        if testing is not None and isinstance(trio.lowlevel.current_clock(), testing.MockClock):
            raise LinkRefused(
                f"{self.name}: this trio.run has a mock clock, but a database responds in real time, so timeouts "
                "would expire early; use MemoryBroker for tests in virtual time, or remove the mock clock "
                "(autojump_clock)"
            )
        await self._database.run(as_seconds(close_timeout), task_status.started)

    def admin(self, queue: Source[Any] | Publisher) -> QueueAdmin:
        """For the runtime: return the hooks that `actors.admin` uses; see `links.abc.Broker.admin`."""
        if not isinstance(queue, SqlQueue | SqlPublisher):
            return super().admin(queue)
        self._database.read_settings()
        publisher = SqlPublisher(self._database, queue.table, queue.group)
        return TableAdmin(queue, publisher, queue.custom_events if isinstance(queue, SqlQueue) else ())

    def job_queue(self, name: str, source: Source[Any] | None, **options: Any) -> JobQueue:
        """For the runtime: choose the table of a job; see `links.abc.Broker.job_queue`.

        In a table with a `group` column, a job without a source uses its name as the group. Dead letters stay in place
        if the table has a `dead_at` column, and otherwise go to the group `<group>.dead` or the table `dead_<name>`.
        """
        lease = options.pop("lease", None)
        if source is None:
            table, group = choose_table(name, **options)
            source = self.queue(table, group=group)
        if not isinstance(source, SqlQueue):
            if lease is not None:
                raise ValueError(f"job {name!r} cannot have lease={lease:g}, because its source decides that")
            return super().job_queue(name, source)
        queue: SqlQueue[Any] = source
        if lease is not None:
            queue = with_lease(queue, name, lease)
        table = queue.table
        beside = self._database.dialect.catalog.ddl.dead_letter_name(table)
        if beside:
            dead_letter = ".".join(beside)
        elif table.dead_at:
            dead_letter = table.dead_at
        else:
            dead_letter = dead_letter_group(queue.group)
        return JobQueue(queue, SqlPublisher(self._database, table, queue.group), dead_letter)

    def has_same_queues(self, other: Broker) -> bool:
        """For the runtime: return whether another broker's settings name the same tables."""
        if not isinstance(other, SqlBroker):
            return False
        self._database.read_settings()
        other.database.read_settings()
        return self._database.dialect.names_same_tables(other.database.dialect)

    def queues_for_test(self) -> TestedTables:
        """For the runtime: return a new view of the queue tables for `App.testing`."""
        return TestedTables(self.admin, self.queue)

    def limit_store(self, name: str) -> LimitStore:
        """For the runtime: return the store that keeps limits in the table `name`."""
        return SqlLimitStore(self, name, lambda: _reached_by(self).database)

    def set_store(self) -> SetStore:
        """For the runtime: return the job sets of the default schema."""
        self._database.read_settings()
        return set_store(self._database, "any")

    def adopt(self, queue: object) -> Any:
        """For the runtime: return the same queue, publisher or table of pauses on this broker, or else None."""
        if isinstance(queue, Pauses):
            return self.pauses(queue.name)
        if isinstance(queue, SqlPublisher):
            return self.publisher(queue.table, group=queue.group)
        if not isinstance(queue, SqlQueue):
            return None
        source: Any = queue  # pyright: ignore[reportUnknownVariableType] -- any message
        adopted: SqlQueue[Any] = self.queue(source.table, **options_of(source))
        adopted.claim_was_chosen = source.claim_was_chosen
        return adopted

    def creations(self, queue: object, policy: Policy | None) -> Sequence[Creation]:
        """For the runtime: list the tables that a queue, publisher, inbox, `Pauses` or `Limits` needs.

        See `links.abc.Broker.creations`.
        """
        ddl = self._database.known_dialect(to_connect=True).catalog.ddl
        if isinstance(queue, Pauses):
            return [own_table_creation(self._database, ddl.pauses_layout(queue.name))]
        if isinstance(queue, Limits | SqlLimitStore):
            return [own_table_creation(self._database, layout) for layout in ddl.limits_layouts(queue.name)]
        known = [table for routes in self._routes.values() for table, _ in routes]
        return creations(self._database, known, queue, policy)

    async def already_created(self, wanted: Sequence[Creation]) -> Sequence[Creation]:
        """For the runtime: return the creations whose tables exist. Cancellation: no effect."""
        return await already_created(self._database, wanted)
