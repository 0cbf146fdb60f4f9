"""Create missing tables. Processes need no lock for that: one CREATE succeeds, and the others then find its table."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, Final

import trio

from links.errors import ConnectionBroken, LinkRefused
from links.sql.engine.dialect import Dialect
from links.sql.engine.runner import connect, while_busy
from links.sql.engine.schema import Column, TableSchema
from links.sql.engine.session import Failure, Session, SessionError, StatementFailed
from links.sql.engine.timing import TIMING
from links.sql.table import InboxTable, OutboxTable, Table, split_name

_CREATE: Final = "\nCREATE TABLE IF NOT EXISTS "


async def create_tables(dialect: Dialect, table: Table[Any] | OutboxTable | InboxTable) -> None:
    """See `SqlBroker.create`."""
    ddl, name = dialect.catalog.ddl, table.table if isinstance(table, OutboxTable) else table.name
    if isinstance(table, OutboxTable):
        script = ddl.outbox(split_name(name), table.roles)
    else:
        script = ddl.queue(table) if isinstance(table, Table) else ddl.inbox(table)
    dead = ddl.dead_letter_name(table) if isinstance(table, Table) else None
    steps = {name: partial(_create, dialect, name, script[:-1] if dead else script)}
    if dead and isinstance(table, Table):
        dead_name = ".".join(dead)
        steps.setdefault(dead_name, partial(_create_dead_letters, dialect, dead_name, table, script[-1:]))
    await trio.to_thread.run_sync(dialect.create_database)
    runner = await connect(dialect.session(durable=True), dialect.name, identify=not dialect.single_writer)
    try:
        for name, step in steps.items():  # noqa: B007 -- an error names the table
            with trio.fail_after(TIMING.statement):
                await while_busy(partial(runner.run, partial(step, runner.session)))
    except (SessionError, trio.TooSlowError) as error:
        permanent = isinstance(error, StatementFailed) and Failure.TRANSIENT not in error.failure
        message = f"{dialect.name}: cannot create table {name!r}: {str(error) or 'timed out'}"
        raise (LinkRefused if permanent else ConnectionBroken)(message) from error.__cause__
    finally:
        await runner.aclose()


async def _create_dead_letters(
    dialect: Dialect, name: str, table: Table[Any], script: Sequence[str], session: Session
) -> None:
    """Give the dead-letter table the columns that the queue really has, if another tool created that."""
    queue = await dialect.catalog.describe(session, table.name)
    if queue is not None and not _is_as_generated(dialect, table, queue):
        script = dialect.catalog.ddl.dead_letters_beside(table, queue)
    await _create(dialect, name, script, session)


def _is_as_generated(dialect: Dialect, table: Table[Any], queue: TableSchema[Column]) -> bool:
    """Return whether a table has just the columns and types that `Ddl.queue` declares."""
    ddl, roles = dialect.catalog.ddl, table.roles
    types = {**ddl.types, "id": ddl.id_types.get(table.id_type, ddl.types["id"])}
    if {*queue.columns} != {*map(queue.fold, roles.values())}:
        return False
    return all(dialect.catalog.has_type(queue[name], types[role].split()[0]) for role, name in roles.items())


async def _create(dialect: Dialect, table: str, script: Sequence[str], session: Session) -> None:
    """Run no DDL on an existing table: even CREATE INDEX IF NOT EXISTS needs privileges, and blocks writers."""
    if await dialect.catalog.describe(session, table) is not None:
        return
    try:
        async with session.atomic():
            await session.batch(*(each.replace(_CREATE, "\nCREATE TABLE ", 1).removesuffix(";") for each in script))
    except StatementFailed:
        if await dialect.catalog.describe(session, table) is None:  # noqa: ASYNC120 -- the next call reports it
            raise
