"""Decides which table carries a `Job`."""

from __future__ import annotations

from typing import Any

from links._job import Job
from links.sql.table import Table, check_table


def choose_table(name: str, table: Any = None, **options: Any) -> tuple[Table[Any], str | None]:
    """Return the table and group of a job without a source. In a shared table, the job's name is its group."""
    if table is None:
        return Table.standard(name, **options), None
    check_table(table)
    return table, name if table.group else None


def place_of(job: Job[Any]) -> tuple[Table[Any], str | None]:
    """Return a job's table and group. Raises `TypeError` if another transport carries it."""
    queue: Any = job.source
    if isinstance(getattr(queue, "table", None), Table):
        return queue.table, queue.group
    if job.broker is not None and not hasattr(job.broker, "database"):
        raise TypeError(f"job {job.name!r} is on {job.broker.name}, so it has no table; publish it with app.publish")
    return choose_table(job.name, **job.options)


def table_and_group(given: Table[Any] | Job[Any], group: str | None = None) -> tuple[Table[Any], str | None]:
    """Interpret the arguments of a call that takes either a job, or a table and a group.

    Raises `TypeError` if they name no table, and `ValueError` if a job comes with a group.
    """
    if isinstance(given, Table):
        return given, group
    if not isinstance(given, Job):  # the value is not shown, because it could be a database URL
        raise TypeError(
            f"table must be a links.sql.Table, not {type(given).__name__}; pass a Job, or describe the table and its "
            "columns, for example Table('jobs', id='id', payload='body', locked_until='locked_until')"
        )
    if group is not None:
        raise ValueError(f"job {given.name!r} decides its own group, so nothing was done; remove group={group!r}")
    return place_of(given)


def dead_letter_group(group: str | None) -> str:
    """Name the group that takes the dead letters of a job in a shared table."""
    return f"{group}.dead"
