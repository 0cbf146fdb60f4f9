"""Lists the tables that `trio-settlement create` makes for a queue, a publisher or an inbox."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, cast

from links.abc import Creation
from links.sql.admin.create import create_dead_letters, create_tables, require_table
from links.sql.database import Database
from links.sql.publisher import SqlPublisher
from links.sql.queue import SqlQueue
from links.sql.table import InboxColumns, Table, script, split_name
from links.sql.tables.validate import moves_dead_letters
from settlement.policy import Policy


def creations(database: Database, known: Sequence[Table[Any]], queue: Any, policy: Policy | None) -> list[Creation]:
    """See `Broker.creations`. `known` has the tables that the broker consumes or has registered."""
    dialect, table = database.dialect, getattr(queue, "table", None)
    ddl, canonical = dialect.catalog.ddl, dialect.canonical

    def comes_with(table: Table[Any], name: str) -> bool:
        beside = ddl.dead_letter_name(table)
        return beside is not None and canonical(".".join(beside)) == canonical(name)

    if isinstance(table, InboxColumns):
        run = partial(create_tables, dialect, table)
        return [Creation(database.broker, "table", table.name, run, script(ddl.inbox(table)))]
    if isinstance(queue, SqlPublisher):
        return [_queue(database, next((each for each in known if comes_with(each, queue.table.name)), queue.table))]
    if not isinstance(queue, SqlQueue):
        return []
    table = cast("Table[Any]", table)
    found = [_queue(database, table, known)]
    to = policy.dead_letter_name if policy and moves_dead_letters(table, policy, queue.custom_events) else None
    if to is None or comes_with(table, to):
        return found
    consumed = next((each for each in known if canonical(each.name) == canonical(to)), None)
    if consumed is not None:  # its own definition has the indexes that its consumer needs
        return [*found, _queue(database, consumed)]
    if table.payload is None:
        return [*found, _queue(database, table.renamed(to))]
    run = partial(create_dead_letters, dialect, table, to)
    return [*found, Creation(database.broker, "table", to, run, script(ddl.dead_letters(table, split_name(to))))]


def _queue(database: Database, table: Table[Any], others: Sequence[Table[Any]] = ()) -> Creation:
    """Describe a queue table with its `dead_<name>`. Dead letters can repeat a unique key."""
    dialect, unique = database.dialect, database.identify(table.name, None) not in database.moved_to
    run = partial(create_tables, unique=unique, others=others) if table.payload else require_table
    sql = script(dialect.catalog.ddl.queue(table, unique=unique, others=others))
    return Creation(database.broker, "table", table.name, partial(run, dialect, table), sql)
