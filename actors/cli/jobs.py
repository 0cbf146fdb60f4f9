"""The `jobs` commands."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, Final

import click

from actors.admin import Filter, Jobs, WaitingJob
from actors.admin.ticks import queue_identity, tick_queues
from actors.cli.application import Application, inventory_of, subscriptions_of, with_application
from actors.cli.browsing import Action, Browsing, View, body_cell, cause_cell, choose, list_each, run_pass, time_cell
from actors.cli.filters import CHANGES, FILTERS, LISTING, SUBSCRIPTION, YES, StrictCommand, filter_of, with_options
from actors.cli.terminal import USAGE, Terminal
from actors.subscription import AnySubscription
from links.waiting import JOB_STATES

_FILTERS = (
    click.option("--state", type=click.Choice(JOB_STATES), help="Only jobs in this state."),
    click.option("--unique-key", metavar="KEY", help="This unique key."),
    *FILTERS,
)
_RUN_NOW: Final = Action("run-now", "bring forward", "Brought forward", "skipped", "would be skipped")
_DELETE: Final = Action("delete", "delete", "Deleted", "skipped", "would be skipped")


def _row(job: WaitingJob) -> Sequence[object]:
    return job.id, job.state, job.attempt, time_cell(job.due), cause_cell(job), body_cell(job.body)


def _fields(job: WaitingJob) -> Sequence[tuple[str, object]]:
    fields: list[tuple[str, object]] = [
        ("ID", job.id),
        ("State", job.state),
        ("Attempt", job.attempt),
        ("Due (UTC)", time_cell(job.due)),
        ("Key", job.key),
        ("Unique key", job.unique_key),
        ("Unreadable", job.unreadable),
    ]
    if job.failure is not None:
        fields += [
            ("Failed (UTC)", f"{time_cell(job.failure.time)}, in attempt {job.failure.attempts}"),
            ("Error type", job.failure.error_type),
            ("Reason", job.failure.reason),
        ]
    return fields


_HEADINGS: Final = ("ID", "State", "Attempt", "Due (UTC)", "Latest failure", "Body")
_VIEW: Final = View("job", _HEADINGS, _row, _fields, skip_level="warning")  # Workers routinely get to some jobs first.


def _warn_of_schedule(terminal: Terminal, application: Application, subscription: AnySubscription) -> None:
    """Warn if a schedule publishes to the subscription's queue, because it restores a tick that is gone."""
    own_places = [queue_identity(queue) for _, queue in tick_queues([subscription])]
    for name, queue in tick_queues(inventory_of(application).schedules):
        if queue_identity(queue) in own_places:
            terminal.note(
                "warning",
                f"schedule {name!r} publishes its next tick again if that is deleted or has run early, so the tick "
                "still runs at its time; to prevent that, first deploy without the schedule",
            )


@click.group()
def jobs() -> None:
    """List, show, hasten and delete the waiting jobs of queue tables.

    Without a terminal, delete needs --yes, and so does run-now without a filter.
    """


jobs.command_class = StrictCommand


@jobs.command("list")
@with_application
@with_options(SUBSCRIPTION, *LISTING, *_FILTERS)
def list_command(terminal: Terminal, application: Application, **options: Any) -> int:
    """List unfinished jobs, or count them by state and cause.

    Without --subscription, this lists those of every queue table. A retry that is due counts as ready.
    """
    subscriptions = subscriptions_of(application)
    unsuitable: list[str] = []

    def list_one(name: str | None) -> int:
        subscription = choose(subscriptions, name)
        return Browsing(terminal, subscription.name, _VIEW, options).list(Jobs(subscription).scan)

    def list_if_suitable(name: str) -> int:
        try:
            return list_one(name)
        except ValueError as error:  # The queue is on a broker, or cannot have such an id or key.
            terminal.note("warning", f"left out {name}: {error}")
            unsuitable.append(name)
            return 0

    if options["name"] is not None or len(subscriptions) <= 1:
        return list_one(options["name"])
    code = list_each(terminal, [each.name for each in subscriptions], list_if_suitable)
    return USAGE if len(unsuitable) == len(subscriptions) else code


@jobs.command()
@with_application
@click.argument("job_id", metavar="ID")
@with_options(SUBSCRIPTION)
def show(terminal: Terminal, application: Application, *, job_id: str, **options: Any) -> int:
    """Show one job in full, with its latest failure."""
    subscription = choose(subscriptions_of(application), options["name"])
    advice = "; it may have finished or become a dead letter"
    return Browsing(terminal, subscription.name, _VIEW, options).show(Jobs(subscription).scan, job_id, advice)


@jobs.command("run-now")
@with_application
@with_options(SUBSCRIPTION, *CHANGES, *_FILTERS, YES)
def run_now(terminal: Terminal, application: Application, **options: Any) -> int:
    """End the delay of jobs, and put them before the backlog.

    They keep their attempts and priorities. In an ordered or FIFO table, they wait for their turn. Without a filter,
    this asks first, and needs --yes if there is no terminal.
    """
    subscription = choose(subscriptions_of(application), options["name"])
    _warn_of_schedule(terminal, application, subscription)
    if filter_of(options) == Filter() and not (options["yes"] or options["dry_run"]):
        which = f"the first {options['limit']}" if options["limit"] else "ALL"
        terminal.confirm(f"Run {which} jobs of {subscription.name!r} now, even those that are scheduled for later?")
    return Browsing(terminal, subscription.name, _VIEW, options).change(Jobs(subscription).run_now, _RUN_NOW)


@jobs.command()
@with_application
@click.option("--running", is_flag=True, help="Also delete running jobs, whose async handlers are then cancelled.")
@with_options(SUBSCRIPTION, *CHANGES, *_FILTERS, YES)
def delete(terminal: Terminal, application: Application, *, running: bool, **options: Any) -> int:
    """Permanently delete jobs, after asking.

    Without a terminal, this needs --yes. A job that is running, or starts meanwhile, is skipped and reported.
    """
    subscription = choose(subscriptions_of(application), options["name"])
    method = partial(Jobs(subscription).delete, running=running)
    select = filter_of(options)
    if select.state == "running" and not running:
        raise click.UsageError("running jobs are deleted only with --running; nothing was deleted")
    _warn_of_schedule(terminal, application, subscription)
    if not (options["yes"] or options["dry_run"]):
        rehearsal = partial(method, select, limit=options["limit"], rate=options["rate"], dry_run=True)
        report = run_pass(terminal, "Counting", rehearsal)
        which = "ALL" if select == Filter() and not options["limit"] else "the selected"
        count = report.matched - report.failed
        terminal.confirm(f"Permanently delete {which} jobs of {subscription.name!r} ({count} at present)?")
    return Browsing(terminal, subscription.name, _VIEW, options).change(method, _DELETE)
