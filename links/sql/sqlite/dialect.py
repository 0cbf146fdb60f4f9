"""SQLite as a dialect: one file, in WAL mode, with leases and advisory locks."""

from __future__ import annotations

import os
from collections.abc import Collection
from pathlib import Path
from typing import Any

from links.sql.dialect import refuse_fifo
from links.sql.life import Life
from links.sql.outbox_table import OutboxTable
from links.sql.sqlite.connection import SqliteConnection
from links.sql.sqlite.outbox import SqliteRecords
from links.sql.sqlite.schema import name_in_file
from links.sql.table import Table
from links.sql.thread_writer import HopTurn, ThreadWriter
from links.sql.wakes import Tell
from settlement.sql import AdvisoryLock, ClaimForm, Lease, RowLock

__all__ = ["SqliteDialect"]

_LEGAL = "'sqlite:///relative/path.db' or 'sqlite:////absolute/path.db'"


def _path(url: str) -> Path:
    """The file of a URL."""
    rest = url.removeprefix("sqlite://")
    if not rest.startswith("/"):
        raise ValueError(f"url must be {_LEGAL}: a SQLite URL cannot have a host")
    path = rest[1:]
    if not path or path.endswith("/"):
        raise ValueError(f"url must be {_LEGAL}: the file name is missing")
    if path == ":memory:":
        raise ValueError(
            f"url must be {_LEGAL}: in-memory databases are not supported, because the broker needs two connections"
        )
    if "?" in path or "\0" in path:
        raise ValueError(
            f"url must be {_LEGAL}, without a query string or NUL characters; pass options as arguments to SqlBroker"
        )
    return Path(path)


class SqliteDialect:
    """One file, which must exist. Raises `ValueError` for a URL that names no file."""

    def __init__(self, url: str, direct_url: str | None = None, *, listen_notify: bool = False) -> None:
        if direct_url is not None or listen_notify:
            what = "direct_url must be None" if direct_url is not None else "listen_notify must be False"
            raise ValueError(
                f"{what} for SQLite: only PostgreSQL supports this option; lower poll_interval to find new rows sooner"
            )
        self.path = Path(os.path.abspath(_path(url)))  # noqa: PTH100 -- Path.absolute leaves the ".." in
        """The file, as it was named; absolute, symbolic links in it are not followed."""
        self.name = url

    def life(self, wake: Tell, *, first: bool) -> Life:  # noqa: ARG002 -- a file tells nobody
        """A new life, not yet begun."""
        turn = HopTurn()
        # a claim or settlement that a power cut forgets is a redelivery; a publish would be a loss
        queues, publishing = (SqliteConnection(self.path, self.name, how) for how in ("NORMAL", "FULL"))
        return Life(self.name, ThreadWriter(queues, self.name, turn), ThreadWriter(publishing, self.name, turn))

    def form(self, claim: ClaimForm | None, table: Table[Any]) -> ClaimForm:
        """`Lease(…)` where the table has a locked_until column, or None for `Lease(30.0)`; else `AdvisoryLock(…)`.

        Raises `ValueError` for one where the other fits, and for the row lock: SQLite locks the whole file.
        """
        refuse_fifo(claim, table)
        leases = table.locked_until is not None
        if isinstance(claim, RowLock):
            raise ValueError(
                f"claim must be Lease(seconds) or AdvisoryLock(key), not {claim!r}: SQLite has no row locks"
            )
        if claim is None and not leases:
            raise ValueError(
                f"table {table.name!r} has no locked_until column, and SQLite has no row locks; add the column to "
                "use Lease(seconds), or pass claim=AdvisoryLock(key)"
            )
        if isinstance(claim, Lease) and not leases:
            raise ValueError(
                f"Lease(…) needs a locked_until column, but table {table.name!r} has none; add one and name it with "
                "Table(…, locked_until=…)"
            )
        if isinstance(claim, AdvisoryLock) and leases:
            raise ValueError(
                f"claim must be Lease(seconds), not {claim!r}, for a table with a locked_until column: other "
                f"consumers may hold leases on {table.name!r}; if none do, remove locked_until from Table(…)"
            )
        return claim or Lease(30.0)

    def check_custom(self, events: Collection[str]) -> None:
        """Raise `ValueError` for a lock, which nothing would end, and for a claim without a fetch."""
        if "lock" in events:
            raise ValueError(
                "custom['lock'] and custom['unlock'] are not supported on SQLite, because a crash would leave the "
                "rows locked forever; remove them to use the built-in locks"
            )
        if "claim" in events and "fetch" not in events:
            raise ValueError(
                "custom['claim'] needs custom['fetch'] as well on SQLite, because the claim returns only ids; for "
                "example: SELECT … WHERE id = :id"
            )

    def records(self, table: OutboxTable) -> SqliteRecords:
        """As `Dialect.records`."""
        return SqliteRecords(table, self.path)

    def spelled(self, table: str) -> str:
        """Schema `main` is left out, case does not count."""
        return name_in_file(table)

    def is_named_as(self, other: object) -> bool:
        """Is it the same path?"""
        return isinstance(other, SqliteDialect) and other.path == self.path

    def is_one_with(self, other: object) -> bool:
        """Is it the same file? Asks the disk."""
        try:
            return isinstance(other, SqliteDialect) and self.path.samefile(other.path)
        except OSError:
            return False
