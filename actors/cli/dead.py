"""The `dead` commands."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, Final

import click
import trio

from actors.admin import DeadLetters, DeadMessage, Filter
from actors.cli.application import Application, consumed_names, load, subscriptions_of, with_application
from actors.cli.browsing import Action, Browsing, View, body_cell, cause_cell, choose, list_each, time_cell
from actors.cli.filters import CHANGES, FILTERS, LISTING, SUBSCRIPTION, YES, StrictCommand, filter_of, with_options
from actors.cli.terminal import Terminal
from actors.subscription import AnySubscription
from links.abc import Source

_ACCESS = (
    SUBSCRIPTION,
    click.option("--from", "source", metavar="MODULE:NAME", help="The dead letters' source, if not the policy's."),
    click.option("--max-held", type=click.IntRange(1), default=10_000, help="The most broker messages to hold."),
    click.option("--idle", type=float, metavar="SECONDS", help="How long to wait for another message."),
    YES,
)
_FILTERS = (
    *FILTERS,
    click.option("--any-origin", is_flag=True, help="Include dead letters that came from other queues."),
)
_REPLAY: Final = Action("replay", "replay", "Replayed")
_DELETE: Final = Action("delete", "delete", "Deleted")


def _row(message: DeadMessage) -> Sequence[object]:
    attempts = None if message.failure is None else message.failure.attempts
    return message.id, time_cell(message.failed_at), attempts, cause_cell(message), body_cell(message.body)


def _fields(message: DeadMessage) -> Sequence[tuple[str, object]]:
    return [("ID", message.id), ("Key", message.key), ("Unreadable", message.unreadable)]


_VIEW: Final = View("dead letter", ("ID", "Failed (UTC)", "Attempts", "Cause", "Body"), _row, _fields)


def _defaults(application: Application) -> Sequence[AnySubscription]:
    """Return the subscriptions that a `dead` command without `--subscription` can mean.

    Another app decides where the dead letters of a job without a handler go. Such a job therefore counts only if the
    application consumes nothing. Subscriptions with a dead-letter destination are preferred.
    """
    subscriptions = subscriptions_of(application)
    consumed = consumed_names(application)
    found = [each for each in subscriptions if each.name in consumed] or subscriptions
    return [each for each in found if each.policy.dead_letter is not None] or found


def _open(
    terminal: Terminal, application: Application, options: dict[str, Any], action: str = "read"
) -> tuple[Browsing, DeadLetters]:
    """Choose the subscription, and locate its dead letters. Warn and ask first, while no connection is open."""
    subscriptions = subscriptions_of(application)
    subscription = choose(subscriptions, options["name"], _defaults(application))
    source: Any = None
    if options["source"] is not None:
        source = load(options["source"])
        if not issubclass(source.__class__, Source):
            raise click.UsageError("--from must name a source, such as the result of broker.queue(…)")
    letters = DeadLetters(subscription, source=source, max_held=options["max_held"], idle=options["idle"])

    warnings = [*trio.run(partial(letters.warnings, replay=action == "replay", origins=action != "read"))]
    if action != "read" and source is None:
        warnings += trio.run(_shared_destination_warnings, subscription, subscriptions)
    for warning in warnings:
        terminal.note("warning", warning)

    if action == "delete" and not options["yes"]:
        total = trio.run(letters.count)
        everything = filter_of(options) == Filter() and not options["limit"]
        which = "ALL" if everything else "the selected"
        stored = "" if total is None else f" ({total} stored)"
        terminal.confirm(f"Permanently delete {which} dead letters of {subscription.name!r}{stored}?")
    elif warnings and not options["yes"]:
        terminal.confirm("Continue?")
    return Browsing(terminal, subscription.name, _VIEW, options), letters


async def _shared_destination_warnings(
    subscription: AnySubscription, subscriptions: Sequence[AnySubscription]
) -> list[str]:
    """Return a warning for each other subscription whose dead letters cannot be told apart from this one's."""
    name = subscription.policy.dead_letter_name
    if not name:
        return []
    warnings: list[str] = []
    for other in subscriptions:
        if other is subscription or other.policy.dead_letter_name != name or other.policy.record_failure:
            continue
        if await DeadLetters(other).location() == await DeadLetters(subscription).location():
            warnings.append(
                f"{other.name!r} has the same dead-letter destination and no record_failure=True, so its dead letters "
                "may be selected too; use a filter"
            )
    return warnings


@click.group()
def dead() -> None:
    """List, show, replay and delete dead letters.

    Without a terminal, delete needs --yes. The others need it only after a warning of a side effect, such as when
    reading on a broker uses up delivery attempts.
    """


@dead.command("list")
@with_application
@with_options(*LISTING, *_FILTERS, *_ACCESS)
def list_command(terminal: Terminal, application: Application, **options: Any) -> int:
    """List dead letters, or count them by cause.

    Without --subscription, this lists those of every subscription or handled job that has a dead-letter destination.
    """

    def list_one(name: str | None) -> int:
        browsing, letters = _open(terminal, application, {**options, "name": name})
        return browsing.list(letters.scan)

    names = [each.name for each in _defaults(application) if each.policy.dead_letter is not None]
    if options["name"] is not None or options["source"] is not None or len(names) <= 1:
        return list_one(options["name"])
    return list_each(terminal, names, list_one)


@dead.command()
@with_application
@click.argument("message_id", metavar="ID")
@with_options(*_ACCESS)
def show(terminal: Terminal, application: Application, *, message_id: str, **options: Any) -> int:
    """Show one dead letter in full."""
    browsing, letters = _open(terminal, application, options)
    return browsing.show(letters.scan, message_id)


@dead.command()
@with_application
@with_options(*CHANGES, *_FILTERS, *_ACCESS)
def replay(terminal: Terminal, application: Application, **options: Any) -> int:
    """Return dead letters to their queue, at attempt 1."""
    browsing, letters = _open(terminal, application, options, "read" if options["dry_run"] else "replay")
    return browsing.change(letters.replay, _REPLAY)


@dead.command(cls=StrictCommand)  # The others destroy nothing, so they keep accepting what earlier releases did.
@with_application
@with_options(*CHANGES, *_FILTERS, *_ACCESS)
def delete(terminal: Terminal, application: Application, **options: Any) -> int:
    """Permanently delete dead letters, after asking.

    Without a terminal, this needs --yes.
    """
    browsing, letters = _open(terminal, application, options, "read" if options["dry_run"] else "delete")
    return browsing.change(letters.delete, _DELETE)
