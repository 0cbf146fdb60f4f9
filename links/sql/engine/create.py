"""Create missing tables. Processes need no lock for that: one CREATE succeeds, and the others then find its table."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, Final

import trio

from links.errors import ConnectionBroken, LinkRefused
from links.sql.engine.dialect import Dialect
from links.sql.engine.runner import while_busy
from links.sql.engine.session import Failure, Session, SessionError, StatementFailed
from links.sql.engine.timing import TIMING
from links.sql.table import OutboxTable, Table, split_name

_CREATE: Final = "\nCREATE TABLE IF NOT EXISTS "


async def create_tables(dialect: Dialect, table: Table[Any] | OutboxTable) -> None:
    """See `SqlBroker.create`."""
    if isinstance(table, Table):
        statements = dialect.catalog.ddl.queue(name := split_name(table.name), table.roles, fifo=table.fifo)
    else:
        statements = dialect.catalog.ddl.outbox(name := split_name(table.table), table.roles)
    scripts = {name: statements}
    if statements[1:] and _CREATE in statements[-1]:
        scripts = {name: statements[:-1], (*name[:-1], f"dead_{name[-1]}"): statements[-1:]}
    await trio.to_thread.run_sync(dialect.create_database)
    runner = await dialect.connect(durable=True)
    try:
        for name, script in scripts.items():
            with trio.fail_after(TIMING.statement):
                await while_busy(partial(runner.run, partial(_create, dialect, runner.session, ".".join(name), script)))
    except (SessionError, trio.TooSlowError) as error:
        permanent = isinstance(error, StatementFailed) and Failure.TRANSIENT not in error.failure
        message = f"{dialect.name}: cannot create table {'.'.join(name)!r}: {str(error) or 'timed out'}"
        raise (LinkRefused if permanent else ConnectionBroken)(message) from error.__cause__
    finally:
        await runner.aclose()


async def _create(dialect: Dialect, session: Session, table: str, script: Sequence[str]) -> None:
    """Run no DDL on an existing table: even CREATE INDEX IF NOT EXISTS needs privileges, and blocks writers."""
    if await dialect.catalog.describe(session, table) is not None:
        return
    try:
        async with session.atomic():
            await session.batch(*(each.replace(_CREATE, "\nCREATE TABLE ", 1).removesuffix(";") for each in script))
    except StatementFailed:
        if await dialect.catalog.describe(session, table) is None:  # noqa: ASYNC120 -- the next call reports it
            raise
