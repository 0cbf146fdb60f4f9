"""PostgreSQL as a dialect: a server's database."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import psycopg
import trio
from psycopg.conninfo import make_conninfo

from links.errors import ConnectionBroken, LinkRefused
from links.sql.dialect import refuse_fifo
from links.sql.life import Life
from links.sql.outbox_table import OutboxTable
from links.sql.postgres.codes import is_refusal
from links.sql.postgres.listener import Listener
from links.sql.postgres.outbox import PostgresRecords
from links.sql.postgres.session import begin, is_pooled
from links.sql.postgres.trio_connection import TrioConnection
from links.sql.postgres.url import URL_FORM, parse
from links.sql.postgres.values import tolerate
from links.sql.postgres.writer import STATEMENT, PostgresWriter
from links.sql.table import Table, split
from links.sql.urls import HIDDEN_DETAILS
from links.sql.wakes import Tell
from settlement.sql import AdvisoryLock, ClaimForm, Lease, RowLock

__all__ = ["PostgresDialect"]

_OLDEST = 120000
"""PostgreSQL 12: MATERIALIZED."""
_ONE = 5
"""Seconds for each look whether two URLs name one database."""


class PostgresDialect:
    """One database of a server, by a URL as libpq takes it.

    https://www.postgresql.org/docs/current/libpq-connect.html#LIBPQ-CONNSTRING-URIS. `direct_url`: the same database
    without a pooler. Raises `ValueError` for a URL that libpq cannot read, or that names no database.
    """

    def __init__(self, url: str, direct_url: str | None = None, *, listen_notify: bool = False) -> None:
        self._listen = listen_notify
        self.direct = None if direct_url is None else _direct(direct_url)
        """The same database, without a pooler; None: as this."""
        self._url = parse(url)
        self.where = tuple(self._url.parameters.get(key) for key in ("host", "hostaddr", "port", "dbname"))
        self.name = self._url.name

    @property
    def conninfo(self) -> str:
        """For libpq; it holds the password."""
        parameters = {"application_name": "trio-settlement", **self._url.parameters, "client_encoding": "UTF8"}
        return make_conninfo("", **parameters)

    def life(self, wake: Tell, *, first: bool) -> Life:
        """A new life, not yet begun."""
        queues, publishing = (PostgresWriter(self.connect, self.session, self.name) for _ in range(2))
        if not self._listen:
            return Life(self.name, queues, publishing)
        direct = None if self.direct is None else self.direct.connect
        news = Listener(self.name, self.connect, direct, publishing, wake, first=first)
        return Life(self.name, queues, publishing, news)

    async def connect(self) -> TrioConnection:
        """A connection that may write, in autocommit.

        Raises `LinkRefused` where the server says no, is too old or takes no writes; `ConnectionBroken` else.
        Cancellation: there is none.
        """
        connection = await self._open()
        try:
            with trio.fail_after(STATEMENT):
                await self._check(connection)
        except (psycopg.Error, trio.TooSlowError) as error:
            connection.finish()
            raise ConnectionBroken(f"{self.name}: {str(error) or 'timed out'}") from error
        except BaseException:
            connection.finish()
            raise
        tolerate(connection)
        return connection

    async def _open(self) -> TrioConnection:
        try:
            return await TrioConnection.open(self.conninfo)
        except psycopg.OperationalError as error:
            kind = LinkRefused if is_refusal(error) else ConnectionBroken
            reason = HIDDEN_DETAILS if self._url.ambiguous else " ".join(str(error).split())
        raise kind(f"{self.name}: {reason}")  # outside the except block, so that the driver's error is not chained

    async def session(self) -> TrioConnection:
        """A connection whose session of the server is ours alone, by `direct_url` where there is one.

        Raises as `connect`, and `LinkRefused` behind a pooler. Cancellation: there is none.
        """
        connection = await (self.direct or self).connect()
        try:
            if not await is_pooled(connection):
                return connection
        except psycopg.Error as error:
            connection.finish()
            raise ConnectionBroken(f"{self.name}: {error}") from error
        except BaseException:
            connection.finish()
            raise
        connection.finish()
        raise LinkRefused(
            f"{self.name}: advisory locks need a dedicated session, but the URL points to a connection pooler; pass "
            "the server's URL as SqlBroker(…, direct_url=…), or for a queue use Lease(seconds) or RowLock()"
        )

    async def _check(self, connection: TrioConnection) -> None:
        if connection.info.server_version < _OLDEST:
            raise LinkRefused(f"{self.name}: PostgreSQL 12 or later is required; upgrade the server")
        await begin(connection, self.name)

    def form(self, claim: ClaimForm | None, table: Table[Any]) -> ClaimForm:
        """`Lease(…)` where the table has a locked_until column, `RowLock()` or `AdvisoryLock(…)` where it has none.

        None: `Lease(30.0)` or `RowLock()`. Raises `ValueError` for one where the other fits, and for what a FIFO table
        cannot have: `AdvisoryLock(…)`, and another isolation level.
        """
        refuse_fifo(claim, table)
        leases = table.locked_until is not None
        if claim is None:
            return Lease(30.0) if leases else RowLock()
        if isinstance(claim, Lease) and not leases:
            raise ValueError(
                f"Lease(…) needs a locked_until column, but table {table.name!r} has none; add one and name it with "
                "Table(…, locked_until=…)"
            )
        if isinstance(claim, RowLock) and claim.isolation == "read uncommitted":
            raise ValueError(
                "RowLock(isolation) must be 'read committed' or stricter: PostgreSQL does not implement 'read "
                "uncommitted'"
            )
        if isinstance(claim, RowLock) and table.fifo and claim.isolation != "read committed":
            raise ValueError(
                f"RowLock(isolation) must be 'read committed' for {table.name!r}, which is FIFO: a claim must see "
                "changes committed after its transaction began"
            )
        if isinstance(claim, RowLock | AdvisoryLock) and leases:
            raise ValueError(
                f"claim must be Lease(seconds), not {claim!r}, for a table with a locked_until column: other "
                f"consumers may hold leases on {table.name!r}; if none do, remove locked_until from Table(…)"
            )
        return claim

    def check_custom(self, events: Collection[str]) -> None:
        """Every one can be."""

    def records(self, table: OutboxTable) -> PostgresRecords:
        """As `Dialect.records`."""
        return PostgresRecords(table, self.connect)

    def spelled(self, table: str) -> str:
        """Schema `public` is left out."""
        schema, *rest = split(table)
        return rest[0] if rest and schema == "public" else table

    def is_named_as(self, other: object) -> bool:
        """Do both name the same database of the same host and port?"""
        return isinstance(other, PostgresDialect) and other.where == self.where

    def is_one_with(self, other: object) -> bool:
        """Is it the same database, by its server's start and its own number? Blocks: in a thread."""
        if not isinstance(other, PostgresDialect):
            return False
        try:
            return self.identity() == other.identity()
        except psycopg.Error:
            return False

    def identity(self) -> tuple[Any, ...] | None:
        """What no two databases have in common. Blocks. Raises `psycopg.Error`."""
        with psycopg.connect(self.conninfo, connect_timeout=_ONE, autocommit=True) as connection:
            return connection.execute(
                b"SELECT pg_postmaster_start_time()::text, oid FROM pg_database WHERE datname = current_database()"
            ).fetchone()


def _direct(url: str) -> PostgresDialect:
    """Of `direct_url`. Raises `ValueError`."""
    if not isinstance(url, str) or url.partition("://")[0] not in {"postgresql", "postgres"}:
        raise ValueError(f"direct_url must be {URL_FORM} and name the same database as url")
    try:
        return PostgresDialect(url)
    except ValueError as wrong:
        raise ValueError(f"direct_{wrong}") from None
