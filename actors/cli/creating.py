"""The `create` command. `actors` imports no transport, so tables are recognized by their public attributes."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, NamedTuple

import click
import trio

from actors.admin.queues import reaching, responding
from actors.cli.application import Application, runtime_of, with_application
from actors.cli.terminal import BROKER, INCOMPLETE, Terminal
from actors.runtime import Runtime
from actors.subscription import AnySubscription
from links.abc import resources_of
from links.errors import LinkError


class _Needed(NamedTuple):
    """The source, publisher or inbox of a table, and the first subscription that needs it."""

    subscription: str
    queue: Any


@click.command()
@with_application
@click.option("--dry-run", is_flag=True, help="Only print the SQL, without connecting.")
def create(terminal: Terminal, application: Application, *, dry_run: bool) -> int:
    """Create missing queue, dead-letter and inbox tables.

    Existing tables are neither changed nor checked.
    """
    tables = trio.run(_tables, runtime_of(application))
    if not tables:
        terminal.note("info", "the application uses no queue tables, so there is nothing to create")
    return max((_create(terminal, each, dry_run=dry_run) for each in tables), default=0)


async def _tables(runtime: Runtime) -> list[_Needed]:
    """List the tables of all sources, then the other dead-letter tables, inboxes and tables of schedules."""
    subscriptions, scheduled = runtime.subscriptions, [(each.name, each.target) for each in runtime.schedules]
    sources = [(each.name, each.source) for each in subscriptions]
    destinations = [(each.name, await _destination(each)) for each in subscriptions]
    inboxes = [(each.name, resource) for each in subscriptions for resource in resources_of(each.handler)]
    found: list[_Needed] = []
    covered: set[tuple[str, str]] = set()
    queue: Any
    for name, queue in (*sources, *destinations, *inboxes, *scheduled):
        if _is_table(queue) and (queue.broker.name, queue.table.name) not in covered:
            table, (schema, dot, bare) = queue.table, queue.table.name.rpartition(".")
            found.append(_Needed(name, queue))
            covered.add((queue.broker.name, table.name))
            if hasattr(table, "dead_at") and not (table.group or table.dead_at):
                covered.add((queue.broker.name, f"{schema}{dot}dead_{bare}"))
    return found


def _is_table(queue: Any) -> bool:
    return hasattr(getattr(queue, "table", None), "ddl") and hasattr(queue.broker, "create")


async def _destination(subscription: AnySubscription) -> object:
    """Return the policy's dead letter, as a publisher if it names a table. This does no I/O."""
    source, policy = subscription.source, subscription.policy
    if _is_table(source) and isinstance(policy.dead_letter, str):
        with suppress(ValueError):  # custom SQL decides
            return (await source.broker.admin(source).dead_letters(policy)).queue
    return policy.dead_letter


def _create(terminal: Terminal, needed: _Needed, *, dry_run: bool) -> int:
    broker, table = needed.queue.broker, needed.queue.table
    sql = table.ddl(broker.name.partition(":")[0]) if dry_run else None
    code, error = 0, None
    if not dry_run:
        try:
            trio.run(_ensure, needed)
        except (LinkError, ValueError) as failure:
            code, error = BROKER if isinstance(failure, LinkError) else INCOMPLETE, str(failure)
            terminal.note("error", f"{needed.subscription}: {error}")
    if terminal.as_json:
        place = {"subscription": needed.subscription, "broker": broker.name, "table": table.name}
        terminal.json({**place, "action": "create", "dry_run": dry_run, "sql": sql, "error": error})
    elif sql is not None:
        for line in (f"-- {table.name} on {broker.name}", *sql.split("\n")):
            terminal.line(line)
    elif error is None:
        terminal.line(f"{needed.subscription}: table {table.name!r} is in place on {broker.name}")
    return code


async def _ensure(needed: _Needed) -> None:
    """Create a table. One that the broker cannot create, as in row mode, is an error only if it cannot be read."""
    queue = needed.queue
    try:
        await queue.broker.create(queue.table)
    except ValueError as refusal:
        try:
            async with reaching(queue):
                with responding(queue.broker):
                    await queue.broker.admin(queue).depth()
        except LinkError as error:
            raise ValueError(f"{error}, and it was not created: {refusal}") from error
