"""The `dead` commands."""

from __future__ import annotations

import base64
import os
import re
from collections.abc import Awaitable, Callable, Sequence
from datetime import UTC, datetime, timedelta
from functools import partial, reduce
from typing import Any, Final, TypeVar

import attrs
import click
import trio

from actors.admin import DeadLetters, DeadMessage, Filter, Report
from actors.cli.application import Application, load, subscriptions_of, with_application
from actors.cli.signals import escalating
from actors.cli.terminal import BROKER, FAILED, INCOMPLETE, Terminal, escape
from actors.subscription import AnySubscription
from links.abc import Source
from links.errors import LinkError

F = TypeVar("F", bound=Callable[..., Any])
_PREVIEW: Final = 60
_UNITS: Final = {"s": 1, "m": 60, "h": 3600, "d": 86400}


def _time(text: str) -> datetime:
    try:
        if match := re.fullmatch(r"(\d+)([smhd])", text):
            return datetime.now(UTC) - timedelta(seconds=int(match[1]) * _UNITS[match[2]])
        time = datetime.fromisoformat(text)
    except (ValueError, OverflowError):
        raise click.BadParameter("use an age such as 30m, 2h or 7d, or a time such as 2030-01-31T12:00") from None
    return time.replace(tzinfo=time.tzinfo or UTC)


def _header(text: str) -> tuple[str, bytes]:
    name, equals, value = text.partition("=")
    if not equals:
        raise click.BadParameter("use NAME=VALUE")
    return name, os.fsencode(value)


def _text(text: str) -> str:
    if not text:  # probably an unset shell variable
        raise click.BadParameter("an empty text would select every dead letter")
    return text


def _options(*options: Callable[[Any], Any]) -> Callable[[F], F]:
    return lambda function: reduce(lambda result, option: option(result), reversed(options), function)


_ACCESS = (
    click.option(
        "-s", "--subscription", "name", metavar="NAME", help="Which subscription or job, if there are several."
    ),
    click.option("--from", "source", metavar="MODULE:NAME", help="The dead letters' source, if not the policy's."),
    click.option("--max-held", type=click.IntRange(1), default=10_000, help="The most broker messages to hold."),
    click.option("--idle", type=float, metavar="SECONDS", help="How long to wait for another message."),
    click.option("-y", "--yes", is_flag=True, help="Do not ask for confirmation."),
)
_FILTERS = (
    click.option("--id", "ids", multiple=True, metavar="ID", help="This id. Repeatable."),
    click.option("--error-type", metavar="CLASS", help="This recorded exception class."),
    click.option("--reason", type=_text, metavar="TEXT", help="The recorded reason contains this."),
    click.option("--since", type=_time, metavar="TIME", help="Failed since this age (2h) or ISO time (UTC)."),
    click.option("--before", type=_time, metavar="TIME", help="Failed before this age or time."),
    click.option("--contains", type=_text, metavar="TEXT", help="The body contains this."),
    click.option("--header", "headers", type=_header, multiple=True, metavar="NAME=VALUE", help="Repeatable."),
    click.option("--key", help="This ordering or partition key."),
    click.option("--any-origin", is_flag=True, help="Include dead letters that came from other queues."),
)
_CHANGES = (
    click.option("--limit", type=click.IntRange(1), help="The most dead letters to select."),
    click.option("--rate", type=float, help="The most dead letters per second."),
    click.option("--dry-run", is_flag=True, help="Only count what would be selected."),
)


def _filter(options: dict[str, Any]) -> Filter:
    return Filter(
        ids=frozenset(options["ids"]) or None,
        contains=os.fsencode(options["contains"] or ""),
        headers=dict(options["headers"]),
        **{name: options[name] for name in ("error_type", "reason", "since", "before", "key", "any_origin")},
    )


def _choose(subscriptions: Sequence[AnySubscription], name: str | None) -> AnySubscription:
    if not subscriptions:
        raise click.UsageError("the application has no subscription, so it has no dead letters")
    found = [each for each in subscriptions if name in (None, each.name)]
    found = [each for each in found if each.policy.dead_letter is not None] or found
    if len(found) != 1:
        raise click.UsageError(f"--subscription must be one of: {', '.join(each.name for each in subscriptions)}")
    return found[0]


def _open(
    terminal: Terminal, application: Application, options: dict[str, Any], action: str = "read"
) -> tuple[str, DeadLetters]:
    """Return the subscription's name and its dead letters. Warn and ask first, while no connection is open."""
    subscriptions = subscriptions_of(application)
    subscription = _choose(subscriptions, options["name"])
    source: Any = None if options["source"] is None else load(options["source"])
    if options["source"] is not None and not issubclass(source.__class__, Source):
        raise click.UsageError("--from must name a source, such as the result of broker.queue(…)")
    letters = DeadLetters(subscription, source=source, max_held=options["max_held"], idle=options["idle"])
    warnings = [*trio.run(partial(letters.warnings, replay=action == "replay", origins=action != "read"))]
    if action != "read" and source is None:
        warnings += trio.run(_shared, subscription, subscriptions)
    for warning in warnings:
        terminal.note("warning", warning)
    if action == "delete" and not options["yes"]:
        total, everything = trio.run(letters.count), _filter(options) == Filter() and not options["limit"]
        terminal.confirm(
            f"Permanently delete {'ALL' if everything else 'the selected'} dead letters of {subscription.name!r}"
            f"{'' if total is None else f' ({total} stored)'}?"
        )
    elif warnings and not options["yes"]:
        terminal.confirm("Continue?")
    return subscription.name, letters


async def _shared(subscription: AnySubscription, subscriptions: Sequence[AnySubscription]) -> list[str]:
    """Warn about other subscriptions whose dead letters cannot be told apart from this one's."""
    name = subscription.policy.dead_letter_name
    return [
        f"{other.name!r} has the same dead-letter destination and no record_failure=True, so its dead letters may "
        "be selected too; use a filter"
        for other in subscriptions
        if name and other is not subscription and other.policy.dead_letter_name == name
        if not other.policy.record_failure
        if await DeadLetters(other).location() == await DeadLetters(subscription).location()
    ]


def _execute(terminal: Terminal, title: str, operation: Callable[..., Awaitable[Report]]) -> Report:
    """Run a pass. A signal cancels it, so that held messages are released without counting an attempt."""

    async def interruptible(progress: Callable[[Report], None]) -> Report:
        codes: list[int] = []

        def cancel(code: int) -> None:
            codes.append(code)
            scope.cancel()

        def report(count: int) -> None:
            if count > 1:
                terminal.note("warning", "second signal: exiting now; the broker will release any held messages")

        with trio.CancelScope() as scope, escalating([cancel], report):
            return await operation(progress=progress)
        raise SystemExit(codes[0])

    with terminal.progress(title) as progress:
        return trio.run(interruptible, progress)


def _conclude(terminal: Terminal, report: Report) -> int:
    for error in report.errors:
        terminal.note("error", f"skipped {error}")
    if report.foreign:
        terminal.note("info", f"left out {report.foreign} from other queues; --any-origin includes them")
    if report.total is None and not report.scanned:
        terminal.note("info", "nothing arrived; messages that a killed process held can take a minute to return")
    if report.incomplete:
        terminal.note("warning", f"incomplete: {report.incomplete}")
    return INCOMPLETE if report.failed or report.incomplete else 0


def _as_json(subscription: str, message: DeadMessage) -> dict[str, Any]:
    def convert(_owner: object, _field: object, value: object) -> object:
        if isinstance(value, bytes):
            try:
                return value.decode()
            except UnicodeDecodeError:
                return {"base64": base64.b64encode(value).decode()}
        return value.isoformat() if isinstance(value, datetime) else value

    return {"subscription": subscription, **attrs.asdict(message, value_serializer=convert)}


def _row(message: DeadMessage) -> Sequence[object]:
    def preview(text: str) -> str:
        return text if len(text) <= _PREVIEW else f"{text[:_PREVIEW]}..."

    body, failure = preview(escape(message.body[: 5 * _PREVIEW])), message.failure
    at = message.failed_at
    time = at and f"{at - (at.utcoffset() or timedelta()):%Y-%m-%d %H:%M:%S}"
    if failure is None:
        return message.id, time, None, message.unreadable, body
    cause = preview(": ".join(filter(None, (failure.error_type, failure.reason))))
    return message.id, time, failure.attempts, cause, body


@click.group()
def dead() -> None:
    """List, show, replay and delete dead letters."""


@dead.command("list")
@with_application
@click.option("--limit", type=click.IntRange(0), default=100, show_default=True, help="The most to list; 0 for all.")
@_options(*_FILTERS, *_ACCESS)
def list_command(terminal: Terminal, application: Application, *, limit: int, **options: Any) -> int:
    """List dead letters, and leave them in place.

    Without --subscription, this lists those of every subscription or job that has a dead-letter destination.
    """
    names = [each.name for each in subscriptions_of(application) if each.policy.dead_letter is not None]
    if options["name"] is not None or options["source"] is not None or len(names) < 2:  # noqa: PLR2004 -- several
        return _list(terminal, application, limit, options)
    codes = [0]
    for name in names:
        if not terminal.as_json:
            terminal.line(f"{name}:", "bold")
        try:
            codes.append(_list(terminal, application, limit, {**options, "name": name}))
        except LinkError as error:
            terminal.note("error", f"{name}: {error}")
            codes.append(BROKER)
    return max(codes)


def _list(terminal: Terminal, application: Application, limit: int, options: dict[str, Any]) -> int:
    rows: list[Sequence[object]] = []

    def visit(message: DeadMessage) -> None:
        if terminal.as_json:
            terminal.json(_as_json(name, message))
        else:
            rows.append(_row(message))

    name, letters = _open(terminal, application, options)
    report = _execute(terminal, "Reading", partial(letters.scan, visit, _filter(options), limit=limit or None))
    if rows:
        terminal.table(("ID", "Failed (UTC)", "Attempts", "Cause", "Body"), rows)
    elif not terminal.as_json:
        terminal.line(f"No dead letters match ({report.scanned} examined).")
    if limit and report.matched == limit and report.scanned != report.total:
        terminal.note("info", f"listed the first {limit}; --limit 0 lists all")
    return _conclude(terminal, report)


@dead.command()
@with_application
@click.argument("message_id", metavar="ID")
@_options(*_ACCESS)
def show(terminal: Terminal, application: Application, *, message_id: str, **options: Any) -> int:
    """Show one dead letter in full."""
    found: list[DeadMessage] = []
    (name, letters), select = _open(terminal, application, options), Filter(ids=[message_id], any_origin=True)
    report = _execute(terminal, "Searching", partial(letters.scan, found.append, select, limit=1))
    if not found:
        terminal.note("error", f"found no dead letter with the id {message_id!r}")
        return _conclude(terminal, report) or FAILED
    (message,) = found
    if terminal.as_json:
        terminal.json(_as_json(name, message))
    else:
        fields = [("ID", message.id), ("Key", message.key), ("Unreadable", message.unreadable)]
        terminal.table(("", ""), [*(each for each in fields if each[1]), *sorted(message.headers.items())])
        for line in (b"", *message.body.split(b"\n")):
            terminal.line(line)
    return 0


@dead.command()
@with_application
@_options(*_CHANGES, *_FILTERS, *_ACCESS)
def replay(terminal: Terminal, application: Application, **options: Any) -> int:
    """Return dead letters to their queue, at attempt 1."""
    return _change(terminal, application, options, "replay", "Replayed")


@dead.command()
@with_application
@_options(*_CHANGES, *_FILTERS, *_ACCESS)
def delete(terminal: Terminal, application: Application, **options: Any) -> int:
    """Permanently delete dead letters, after asking."""
    return _change(terminal, application, options, "delete", "Deleted")


def _change(terminal: Terminal, application: Application, options: dict[str, Any], action: str, past: str) -> int:
    dry_run = options["dry_run"]
    name, letters = _open(terminal, application, options, "read" if dry_run else action)
    method = letters.replay if action == "replay" else letters.delete
    operation = partial(method, _filter(options), limit=options["limit"], rate=options["rate"], dry_run=dry_run)
    report = _execute(terminal, "Reading" if dry_run else action.capitalize(), operation)
    if terminal.as_json:
        terminal.json({"subscription": name, "action": action, "dry_run": dry_run, **attrs.asdict(report)})
    else:
        result = f"Would {action} {report.matched - report.failed}" if dry_run else f"{past} {report.done}"
        failed = f"; {report.failed} {'would fail' if dry_run else 'failed'}"
        terminal.line(f"{result} of {report.scanned} examined{failed if report.failed else ''}.")
    code = _conclude(terminal, report)
    if not code and report.matched < min(len(set(options["ids"])), options["limit"] or len(options["ids"])):
        terminal.note("error", "not every --id matched a dead letter")
        return FAILED
    return code
