"""Deletes rows that nobody needs any more, in batches: no transaction stands for long, and others have their turns."""

from __future__ import annotations

from typing import Any, Final

from links.errors import ConnectionBroken, LinkBroken
from links.sql.database import Database
from links.sql.jobs import Purge
from links.sql.patience import PATIENCE
from links.sql.table import Table, check_table
from settlement.outcomes import Duration, seconds

__all__ = ["purge"]

_ROOM: Final = 1000
"""Rows by one transaction."""


def _column(table: Table[Any], group: str | None, dead_since: str | None) -> str:
    """The column that says how old a row is. Raises `ValueError`."""
    if group is not None or (dead_since is not None and table.group is not None):
        table.check_group(group)
    if dead_since is None:
        if table.processed_at is None:
            raise ValueError(
                f"table {table.name!r} has no processed_at column, so it keeps no finished rows to purge; to purge "
                "dead letters, name a timestamp column with dead_since=…"
            )
        return table.processed_at
    if not isinstance(dead_since, str) or not dead_since or "\0" in dead_since:
        raise ValueError(f"dead_since must be a non-empty column name, not {dead_since!r}")
    if role := next((role for role, column in table.roles.items() if column == dead_since), None):
        raise ValueError(
            f"dead_since must name a column that records when the row was dead-lettered, not {dead_since!r}, which "
            f"is the {role} column"
        )
    return dead_since


async def purge(
    database: Database,
    table: Table[Any],
    older_than: Duration,
    *,
    group: str | None,
    dead_since: str | None,
) -> int:
    """As `SqlBroker.purge`.

    Cancellation: what was deleted is deleted.
    """
    check_table(table)
    age = seconds("older_than", older_than)
    by = _column(table, group, dead_since)
    deleted, after = 0, None
    while True:
        await database.broker.until_up()
        job = Purge(
            table, group, by, age, unfinished=dead_since is not None, room=_ROOM, after=after, patience=PATIENCE
        )
        await database.life.publishing.carry_out(job)
        if isinstance(job.error, ConnectionBroken):
            if job.sent == 0:
                continue  # it has not begun: the next life may carry it out
            raise LinkBroken(
                f"purge of table {table.name!r} failed after deleting {deleted} row(s): {job.error}"
            ) from job.error
        job.check(f"purge of table {table.name!r} failed after deleting {deleted} row(s)")
        deleted += job.deleted
        if job.found < _ROOM:
            return deleted
        after = job.last
