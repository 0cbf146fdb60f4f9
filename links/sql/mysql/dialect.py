"""MySQL and MariaDB as a dialect: a server's database."""

from __future__ import annotations

import contextlib
from collections.abc import Collection
from functools import partial
from typing import Any, Final

import pymysql

from links.errors import ConnectionBroken, LinkRefused
from links.sql.dialect import refuse_fifo
from links.sql.jobs import Look
from links.sql.life import Life
from links.sql.mysql.advisory import MysqlAdvisory
from links.sql.mysql.connection import MysqlConnection
from links.sql.mysql.lease import MysqlLease
from links.sql.mysql.lender import MysqlLender
from links.sql.mysql.looked import Looked
from links.sql.mysql.outbox import MysqlRecords
from links.sql.mysql.pymysql_internals import check_unix_socket_support
from links.sql.mysql.row_lock import MysqlRowLock
from links.sql.mysql.session import MysqlSession
from links.sql.mysql.url import parse
from links.sql.mysql.work import MysqlWork
from links.sql.outbox_table import OutboxTable
from links.sql.table import Table, split
from links.sql.thread_writer import HopTurn, ThreadWriter
from links.sql.wakes import Tell
from settlement.sql import AdvisoryLock, ClaimForm, Lease, RowLock

__all__ = ["MysqlDialect"]

_MARK: Final = "trio_settlement"


class MysqlDialect:
    """One database of a server. Raises `ValueError` for a URL that cannot be read, or that names no database.

    Behind a `?` stand those arguments of PyMySQL that name a socket or TLS: unix_socket, ssl_ca, ssl_cert, ssl_key,
    ssl_verify_cert, ssl_verify_identity, ssl_disabled; a flag is 1 or 0.
    """

    def __init__(self, url: str, direct_url: str | None = None, *, listen_notify: bool = False) -> None:
        if direct_url is not None or listen_notify:
            what = "direct_url must be None" if direct_url is not None else "listen_notify must be False"
            raise ValueError(
                f"{what} for MySQL and MariaDB: only PostgreSQL supports this option; lower poll_interval to find "
                "new rows sooner"
            )
        self._url = parsed = parse(url)
        if parsed.unix_socket is not None:
            check_unix_socket_support()
        self.name, self.database = parsed.name, parsed.database
        self.where = (parsed.unix_socket or (parsed.host, parsed.port), self.database)

    def new(self) -> MysqlSession:
        """A session that is not open yet."""
        return MysqlSession(self._url)

    def life(self, wake: Tell, *, first: bool) -> Life:  # noqa: ARG002 -- the server tells nobody
        """A new life, not yet begun."""
        queues, publishing = (
            ThreadWriter(MysqlConnection(self.new, MysqlWork(self.look), self.name), self.name, HopTurn())
            for _ in range(2)
        )
        return Life(self.name, queues, publishing)

    def look(self, session: MysqlSession, job: Look) -> Looked[Any]:
        """The form of a queue, looked at. Raises `LinkRefused`, `pymysql.MySQLError`."""
        asked = job.table, job.group, job.claim
        names: dict[str, Any] = {"subscription": job.subscription, "dead_letter": job.dead_letter, "custom": job.custom}
        form: Looked[Any]
        match job.claim:
            case Lease():
                form = MysqlLease(*asked, lend=partial(MysqlLender, new=self.new), **names)
            case RowLock():
                form = MysqlRowLock(*asked, new=self.new, **names)
            case AdvisoryLock():
                form = MysqlAdvisory(*asked, new=self.new, **names)
        if not isinstance(job.claim, Lease):
            _check_room(session, job)
        form.look(session)
        return form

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
        """Raise `ValueError` for what a claim cannot have here."""
        if "claim" in events and "fetch" not in events:
            raise ValueError(
                "custom['claim'] needs custom['fetch'] as well on MySQL and MariaDB, because the claim returns only "
                "ids; for example: SELECT … WHERE id = :id"
            )
        if "lock" in events:
            raise ValueError(
                "custom['lock'] and custom['unlock'] are not supported on MySQL and MariaDB; remove them to use the "
                "built-in locks (GET_LOCK)"
            )

    def records(self, table: OutboxTable) -> MysqlRecords:
        """As `Dialect.records`."""
        return MysqlRecords(table, self.new)

    def spelled(self, table: str) -> str:
        """The database is left out where it is the URL's."""
        schema, *rest = split(table)
        return rest[0] if rest and schema == self.database else table

    def is_named_as(self, other: object) -> bool:
        """Do both name the same database of the same host and port?"""
        return isinstance(other, MysqlDialect) and other.where == self.where

    def is_one_with(self, other: object) -> bool:
        """Is it the same database? A lock of the one is asked for in the other. Blocks: in a thread."""
        if not isinstance(other, MysqlDialect) or other.database.lower() != self.database.lower():
            return False
        here, there = self.new(), other.new()
        try:
            with contextlib.closing(here), contextlib.closing(there):
                here.open()
                there.open()
                name = f"{_MARK}.{here.server.number}.{id(here)}"
                here.say(f"SELECT GET_LOCK('{name}', 0)")
                holder = there.say(f"SELECT IS_USED_LOCK('{name}')")[0].rows[0][0]
                return bool(holder == here.server.number)
        except (ConnectionBroken, LinkRefused, pymysql.MySQLError):
            return False


def _check_room(session: MysqlSession, job: Look) -> None:
    """Raise `LinkRefused` where the server never lets us have a connection for each place, and those of the life."""
    (room, own) = session.say("SELECT @@max_connections, @@max_user_connections")[0].rows[0]
    room = min(room, own) if own else room
    if job.places + 2 > room:
        raise LinkRefused(
            f"subscription {job.subscription!r}, table {job.table.name!r}: needs {job.places} connections for "
            f"concurrent claims and 2 for inspection and publishing, but the server allows {room} (max_connections, "
            "max_user_connections); lower the concurrency, raise that limit, or use Lease(seconds), which shares "
            "one connection"
        )
