"""The command group, with `check`, `cancel-ticks` and `stats`."""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta
from importlib import metadata
from typing import Any

import attrs
import click
import trio

from actors.admin import DeadLetters, check, depth
from actors.admin._ticks import tick_queues, waiting_ticks
from actors.admin.queues import reaching, responding
from actors.cli.application import Application, runtime_of, subscriptions_of, with_application
from actors.cli.creating import create
from actors.cli.dead import dead
from actors.cli.jobs import jobs
from actors.cli.serving import run
from actors.cli.terminal import BROKER, FAILED, Terminal
from actors.schedule import tick_key
from actors.subscription import AnySubscription
from links.abc import Depth
from links.errors import LinkError


def _version() -> str:
    try:
        return metadata.version("trio-settlement")
    except metadata.PackageNotFoundError:
        return "unknown, because it runs from a checkout that is not installed"


@click.group(commands=[run, create, jobs, dead], context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(_version(), message="%(prog)s %(version)s")
def command() -> None:
    """Run and operate message consumers.

    MODULE:APP names an App, a subscription, a list of them, a Runtime, or a function that returns one of these.

    Exit codes: 0 success, 1 failed or not found, 2 wrong usage, 3 broker error, 4 incomplete, 128+N signal N.
    """


@command.command("check")
@with_application
@click.option("--strict", is_flag=True, help="Fail on warnings too.")
def check_command(terminal: Terminal, application: Application, *, strict: bool) -> int:
    """Report start-up errors and unsafe settings, without consuming."""
    runtime = runtime_of(application)
    checked = [*runtime.subscriptions, *runtime.schedules]
    findings = trio.run(check, *checked)
    errors = sum(each.level == "error" for each in findings)
    for each in findings:
        if terminal.as_json:
            terminal.json({**attrs.asdict(each), "message": each.text})
        else:
            terminal.line(f"{each.subscription}: {each.level}: {each.text}", "red" if each.level == "error" else "")
    if not terminal.as_json:
        terminal.line(f"{len(checked)} checked: {errors} error(s), {len(findings) - errors} warning(s)")
    return FAILED if errors or (strict and findings) else 0


@command.command("cancel-ticks")
@with_application
@click.argument("names", metavar="NAME...", nargs=-1, required=True)
def cancel_ticks(terminal: Terminal, application: Application, *, names: tuple[str, ...]) -> int:
    """Cancel the waiting ticks of the schedules with these names.

    Ticks that are already due stay. A process that still has the schedule publishes its next tick again.
    """
    runtime, missing = runtime_of(application), {*names}

    async def cancel() -> None:
        for user, queue in tick_queues([*runtime.subscriptions, *runtime.schedules]):
            async with reaching(queue):
                with responding(queue.broker):
                    for name, tick in await waiting_ticks(queue, names):
                        if not await queue.cancel_tick(key := tick_key(name, tick)):
                            continue
                        missing.discard(name)
                        if terminal.as_json:
                            terminal.json({"subscription": user, "schedule": name, "tick": tick.isoformat()})
                        else:
                            terminal.line(f"{user}: cancelled {key}")

    trio.run(cancel)
    for name in sorted(missing):
        terminal.note("error", f"no tick of a schedule named {name!r} is waiting in the application's queues")
    return FAILED if missing else 0


@command.command()
@with_application
def stats(terminal: Terminal, application: Application) -> int:
    """Show each queue's depth, oldest age and dead letters.

    A dash means that the broker does not report the figure.
    """
    rows = [trio.run(_measure, each) for each in subscriptions_of(application)]
    errors = [f"{row['subscription']}: {row['error']}" for row in rows if row["error"]]
    for row in rows:
        if terminal.as_json:
            terminal.json({**row, "dead": row["dead_letters"]})  # a released key
        elif row["oldest_age"] is not None:
            row["oldest_age"] = timedelta(seconds=round(row["oldest_age"]))
    if not terminal.as_json:
        headings = ("Subscription", "Ready", "Delayed", "In flight", "Oldest", "Dead")
        terminal.table(headings, ([*row.values()][:-1] for row in rows))
    for error in errors:
        terminal.note("error", error)
    return BROKER if errors else 0


async def _measure(subscription: AnySubscription) -> dict[str, Any]:
    row = {"subscription": subscription.name, **attrs.asdict(Depth()), "dead_letters": None, "error": None}
    try:
        async with reaching(subscription.source):
            row |= attrs.asdict(await depth(subscription.source))
            with suppress(ValueError):  # no known destination
                row["dead_letters"] = await DeadLetters(subscription).count()
    except LinkError as error:
        row["error"] = str(error)
    return row
