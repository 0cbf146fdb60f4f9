"""FIFO queue tables with groups and priorities, created by `Table.ddl` for each claim strategy that supports them."""

from __future__ import annotations

import sqlite3
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any

import attrs
import psycopg
import trio

from links.abc import Link, Received
from links.sql import Lease, SqlBroker, SqlQueue, Table
from settlement.ledger import FinalStatus
from tests.support import mysql_fixtures
from tests.support.sql_links import bodies
from tests.support.waiting import until

__all__ = ["VARIANTS", "FifoTable", "Losses", "linked", "nothing", "receive_from_any", "some"]

VARIANTS = ("lease", "row lock", "sqlite", "mariadb lease", "mariadb row lock", "mysql lease", "mysql row lock")
"""The first two run on PostgreSQL."""


@attrs.define
class Losses:
    """Records the deliveries that a link reports as lost."""

    reported: list[tuple[bytes, FinalStatus]] = attrs.Factory(list[tuple[bytes, FinalStatus]])

    def __call__(self, received: Received[Any], status: FinalStatus) -> None:
        self.reported.append((received.delivery.body, status))


@attrs.define
class FifoTable:
    """The table `jobs` in the database at `url`. Claims use leases if `leased` is true, otherwise row locks."""

    url: str
    leased: bool = True
    lease: float = 30.0

    @classmethod
    def of(cls, variant: str, path: Path | None, database: str | None) -> FifoTable:
        """Create the table in an empty database."""
        url = database or f"sqlite:///{path}/q.db"
        fifo = cls(url, leased="row lock" not in variant)
        if fifo.sqlite:
            with closing(sqlite3.connect(fifo.file)) as connection:
                connection.execute("PRAGMA journal_mode = WAL")
                connection.executescript(fifo.table().ddl("sqlite"))
        elif fifo.mysql:
            for statement in filter(str.strip, fifo.table().ddl("mysql").split(";\n")):
                fifo.run(statement)
        else:
            fifo.run(fifo.table().ddl("postgresql"))
        return fifo

    @property
    def sqlite(self) -> bool:
        return self.url.startswith("sqlite")

    @property
    def mysql(self) -> bool:
        """Whether the server is MySQL or MariaDB."""
        return self.url.startswith(("mysql", "mariadb"))

    @property
    def file(self) -> str:
        return self.url.removeprefix("sqlite:///")

    def table(self, *, fifo: bool = True) -> Table[bytes]:
        return Table(
            "jobs",
            id="id",
            payload="payload",
            group="grp",
            priority="prio",
            retry_after="due",
            attempt="attempt",
            locked_until="locked_until" if self.leased else None,
            generated=["id"],
            fifo=fifo,
        )

    def queue(self, group: str = "g", poll_interval: float = 0.02) -> SqlQueue[bytes]:
        """Return a queue on a new broker, as a consumer in another process would have."""
        claim = Lease(self.lease) if self.leased else None
        return SqlBroker(self.url, poll_interval=poll_interval).queue(self.table(), group=group, claim=claim)

    def run(self, statement: str, *values: Any) -> list[tuple[Any, ...]]:
        """Execute and commit a statement on a separate connection. Use `?` for placeholders."""
        if self.sqlite:
            with closing(sqlite3.connect(self.file, timeout=10.0, isolation_level=None)) as connection:
                return connection.execute(statement, values).fetchall()
        if self.mysql:
            return mysql_fixtures.run(self.url, statement.replace("?", "%s"), *values)
        with psycopg.connect(self.url, autocommit=True) as server:
            cursor = server.execute(statement.replace("?", "%s").encode(), values or None)
            return cursor.fetchall() if cursor.description else []

    def add(self, *payloads: bytes, group: str = "g", rank: int = 0) -> None:
        rows = ", ".join(["(?, ?, ?)"] * len(payloads))
        values = [value for payload in payloads for value in (payload, group, rank)]
        self.run(f"INSERT INTO jobs (payload, grp, prio) VALUES {rows}", *values)  # noqa: S608 -- only placeholders

    def left(self) -> list[bytes]:
        """Return the remaining payloads, ordered by id."""
        return [bytes(row[0]) for row in self.run("SELECT payload FROM jobs ORDER BY id")]

    async def until_over(self) -> None:
        """Wait until every lease has expired according to the database's clock."""
        now = "UTC_TIMESTAMP(6)" if self.mysql else "clock_timestamp()"
        now = "julianday('now') * 86400.0 - 210866760000.0" if self.sqlite else now
        await until(lambda: not self.run(f"SELECT 1 FROM jobs WHERE locked_until > {now}"))  # noqa: S608


@asynccontextmanager
async def linked(queue: SqlQueue[Any], losses: Losses | None = None) -> AsyncGenerator[Link[Any], None]:
    """Connect the queue's broker and attach a link."""
    async with queue.broker.connect(), queue.attach("test", losses or Losses(), 5.0, limit=queue.limit(1)) as link:
        yield link


async def some(link: Link[Any]) -> Received[Any]:
    """Receive one delivery within 10 s."""
    with trio.fail_after(10):
        (received,) = await link.receive(1)
    return received


async def receive_from_any(*links: Link[Any]) -> tuple[Link[Any], Received[Any]]:
    """Receive on all links for up to 10 s, and return the only delivery with the link that got it."""
    found: list[tuple[Link[Any], Received[Any]]] = []

    async def receive(link: Link[Any]) -> None:
        (received,) = await link.receive(1)
        found.append((link, received))
        nursery.cancel_scope.cancel()

    with trio.fail_after(10):
        async with trio.open_nursery() as nursery:
            for link in links:
                nursery.start_soon(receive, link)
    (one,) = found
    return one


async def nothing(link: Link[Any], within: float = 0.2) -> None:
    """Assert that nothing is received for `within` seconds (ten polls by default)."""
    found: list[bytes] = []
    with trio.move_on_after(within) as scope:
        found = bodies(await link.receive(1))
    assert scope.cancelled_caught, found
