"""Read and write a table of pauses, which has one row for each paused job."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from datetime import datetime
from functools import partial
from typing import Any, Final, TypeVar

from links.errors import LinkRefused
from links.sql.model.ddl import PAUSED_AT, PAUSED_JOB
from links.sql.model.schema import Column, TableSchema
from links.sql.model.session import Failure, Session, StatementFailed, is_transient
from links.sql.schemas.catalog import Catalog
from links.sql.schemas.schema_cache import SchemaCache
from links.sql.schemas.validate import Validator

# ruff: noqa: S608 -- identifiers are quoted, values are bound

T = TypeVar("T")

_GRANT: Final = "workers need SELECT on it, and pausing and resuming also need INSERT and DELETE"
_CREATE: Final = "create it with `trio-settlement create` or a migration"


class PauseStore:
    """The statements of one table of pauses. Each method raises `LinkRefused` if the table is unusable."""

    def __init__(self, catalog: Catalog[Any, Any], table: str) -> None:
        self._catalog = catalog
        self._table = table
        self._subject = f"table {table!r}"
        self._cache = SchemaCache(catalog, [table], self._validated)

    async def read(self, session: Session) -> dict[str, datetime | None]:
        """Return when each paused job was paused."""
        return await self._run(session, _select)

    async def add(self, job: str, session: Session) -> bool:
        """Insert a job's row, and return whether it is new."""
        return await self._run(session, partial(_insert, job))

    async def remove(self, job: str, session: Session) -> bool:
        """Delete a job's row, and return whether there was one."""
        return await self._run(session, partial(_delete, job))

    async def _run(self, session: Session, statement: Callable[[Session, TableSchema[Column]], Awaitable[T]]) -> T:
        try:
            return await self._cache.run(session, partial(statement, session))
        except StatementFailed as error:
            if Failure.DENIED in error.failure:
                raise LinkRefused(f"{self._subject}: {error}; {_GRANT}") from error.__cause__
            if is_transient(error) or Failure.CONFLICT in error.failure:
                raise
            raise LinkRefused(f"{self._subject}: {error}") from error.__cause__

    async def _validated(self, session: Session) -> TableSchema[Column]:
        schema = await Validator(session, self._catalog, self._subject).describe(self._table, remedy=_CREATE)
        if problem := await self._problem(session, schema):
            raise LinkRefused(f"{self._subject}: {problem}")
        return schema

    async def _problem(self, session: Session, schema: TableSchema[Column]) -> str | None:
        if PAUSED_JOB not in schema or PAUSED_AT not in schema or not schema[PAUSED_AT].temporal:
            return (
                f"it needs a text column {PAUSED_JOB!r} and a time column {PAUSED_AT!r} ({schema.listing}); if it has "
                "another purpose, pass a different name to pauses()"
            )
        inexact = await self._catalog.inexact_columns(session, schema, [PAUSED_JOB])
        if inexact is None or inexact:
            return (
                f"column {PAUSED_JOB!r} must be a unique key that compares names exactly; declare it "
                f"{self._catalog.ddl.exact_text} PRIMARY KEY"
            )
        if "SELECT" in await self._catalog.hidden_from(session, schema):
            return "row-level security hides every pause from this user; add a policy that lets it read the table"
        return None


async def _select(session: Session, schema: TableSchema[Column]) -> dict[str, datetime | None]:
    since = schema[PAUSED_AT]
    query = f"SELECT {schema[PAUSED_JOB].as_name}, {since.time.exact(since.ref)} FROM {schema.sql} AS j"
    paused: dict[str, datetime | None] = {}
    for job, stored_time in (await session.execute(query)).rows:
        name = job.decode(errors="replace") if isinstance(job, bytes) else str(job)
        paused[name] = since.time.moment(stored_time)
    return paused


async def _insert(job: str, session: Session, schema: TableSchema[Column]) -> bool:
    values = f"VALUES ({schema[PAUSED_JOB].exact('job')}, {schema[PAUSED_AT].time.stamp})"
    statement = schema.insert([PAUSED_JOB, PAUSED_AT], values) + schema.unless_duplicate([PAUSED_JOB])
    try:
        return await _changes_row(session, statement, schema.exact_text(job))
    except StatementFailed as error:
        if Failure.DUPLICATE not in error.failure:
            raise
        return False


async def _delete(job: str, session: Session, schema: TableSchema[Column]) -> bool:
    column = schema[PAUSED_JOB]
    statement = f"DELETE FROM {schema.sql} WHERE {column.sql} = {column.exact('job')}"
    return await _changes_row(session, statement, schema.exact_text(job))


async def _changes_row(session: Session, statement: str, job: str | bytes) -> bool:
    async with session.atomic():
        result = await session.execute(statement, {"job": job})
    return result.rowcount > 0
