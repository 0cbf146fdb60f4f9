"""The `create` command."""

from __future__ import annotations

import click
import trio

from actors.admin.creating import creations_of
from actors.app.app import App, everything_of
from actors.cli.application import Application, runtime_of, with_application
from actors.cli.terminal import BROKER, INCOMPLETE, Terminal
from links.abc import Creation
from links.errors import LinkError


@click.command()
@with_application
@click.option("--dry-run", is_flag=True, help="Only print the SQL and list the rest, without connecting.")
def create(terminal: Terminal, application: Application, *, dry_run: bool) -> int:
    """Create missing tables, queues, topics and subscriptions.

    Those that exist are not changed.
    """
    if isinstance(application, App):
        needed = creations_of(*everything_of(application))
    else:
        runtime = runtime_of(application)
        needed = creations_of(runtime.subscriptions, runtime.schedules)
    if not needed:
        terminal.note("info", "there is nothing to create on the application's brokers")
    reported: set[str] = set()
    codes = [_create(terminal, user, creation, reported, dry_run=dry_run) for user, creation in needed]
    return max(codes, default=0)


def _create(terminal: Terminal, subscription: str, creation: Creation, reported: set[str], *, dry_run: bool) -> int:
    """Create one table, queue, topic or subscription, or describe it in a dry run. Return the exit code.

    An error is noted only if it is not in `reported` yet, because one cause can stop all of a job's creations.
    """
    broker = creation.broker.name
    kind = creation.kind
    name = creation.name
    code = 0
    error = None
    if not dry_run:
        try:
            trio.run(creation.run)
        except (LinkError, ValueError) as failure:
            code = BROKER if isinstance(failure, LinkError) else INCOMPLETE
            error = str(failure)
            text = f"{subscription}: {error}"
            if text not in reported:
                reported.add(text)
                terminal.note("error", text)

    if terminal.as_json:
        place = {"subscription": subscription, "broker": broker, "kind": kind, "name": name}
        result = {"action": "create", "dry_run": dry_run, "sql": creation.sql if dry_run else None, "error": error}
        terminal.json({**place, **result})
    elif dry_run and creation.sql is None:
        terminal.line(f"-- {kind} {name!r} on {broker}")  # a comment, so that the output remains a SQL script
    elif dry_run and creation.sql is not None:
        for line in (f"-- {name} on {broker}", *creation.sql.split("\n")):
            terminal.line(line)
    elif error is None:
        terminal.line(f"{subscription}: {kind} {name!r} is in place on {broker}")
    if creation.advice is not None and not dry_run and error is None:
        _advise(terminal, creation.advice)
    return code


def _advise(terminal: Terminal, advice: str) -> None:
    if terminal.as_json:
        terminal.note("info", advice)
        return
    for line in advice.split("\n"):
        terminal.line(f"    {line}")
