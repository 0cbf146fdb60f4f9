"""Cancels, retries and deletes tasks with the API of tracked jobs, and records what has become of each."""

from collections.abc import Awaitable, Callable, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from typing import Final, Literal

import trio
from django.tasks import task_backends

from actors.admin import DeadLetters, DeadMessage, Filter, Report
from actors.app.app import App
from actors.django_tasks.admin.queues import Queue, Queues
from actors.django_tasks.admin.summaries import Summary, summaries
from actors.django_tasks.stored import job_of
from links.errors import LinkError
from links.sql import cancel
from settlement.masking import mask_urls
from settlement.tickets import UnknownTicket

type Removal = Literal["retry", "delete"]
"""The two ways in which a task leaves the dead letters."""
CANCELLABLE: Final = ("waiting", "deferred", "held", "running")
TIME_LIMIT: Final = 15.0
"""The seconds after which a request stops changing failed tasks. Gunicorn kills a worker after 30 by default."""


@dataclass
class Changes:
    """What an action has done.

    Attributes:
        done: How many tasks it has changed as asked.
        changed: Those tasks, if they were selected one by one.
        with_workers: The tasks that it could only mark as cancelled, because a worker has them.
        unsuitable: How many selected tasks were not in a state that the action applies to.
        problems: Why it may have left out others.
    """

    done: int = 0
    changed: list[Summary] = field(default_factory=list[Summary])
    with_workers: list[Summary] = field(default_factory=list[Summary])
    unsuitable: int = 0
    problems: list[str] = field(default_factory=list[str])


def cancel_tasks(queues: Queues, tasks: Collection[Summary]) -> Changes:
    """Cancel those of the tasks that have not ended."""
    changes = Changes()
    marked: list[str] = []

    def mark(queue: Queue) -> list[None]:
        for task in tasks:
            if task.queue is queue:
                with suppress(UnknownTicket):
                    if cancel(queue.connection, job_of(queue.name).ticket(task.ticket)):
                        marked.append(task.ticket)
                        continue
                changes.unsuitable += 1
        return []

    queues.gather(mark)
    for task in summaries(Queues(), marked):  # Also those of a queue that has had an error meanwhile.
        if task.state == "cancelled":
            changes.changed.append(task)
        elif task.state not in CANCELLABLE:  # Otherwise that error has undone the mark.
            changes.with_workers.append(task)
    changes.done = len(changes.changed)
    return changes


def remove_failed(removal: Removal, tasks: Collection[Summary]) -> Changes:
    """Retry or delete those of the tasks that have failed."""
    failed = [task for task in tasks if task.state == "failed"]
    changes = Changes(unsuitable=len(tasks) - len(failed))
    found: dict[str, Summary] = {}

    async def remove(queue: Queue, dead: DeadLetters) -> None:
        by_ticket = {task.ticket: task for task in failed if task.queue is queue}

        def is_selected(message: DeadMessage) -> bool:
            if message.ticket not in by_ticket:  # Another task can have taken over the id.
                return False
            found[message.ticket] = by_ticket[message.ticket]
            return True

        # One pass serves them all, because each pass begins by inspecting the tables.
        select = Filter(ids=[str(task.row) for task in by_ticket.values()], where=is_selected, any_origin=True)
        report = await _make_pass(removal, dead, select, changes)
        if not report.incomplete:
            changes.unsuitable += len(by_ticket) - report.matched

    _with_dead_letters(dict.fromkeys(task.queue for task in failed), remove, changes)
    if changes.done < len(found):  # A report does not say which of them were left.
        for task in summaries(Queues(), found):
            if task.state == "failed":
                del found[task.ticket]
    if changes.done:
        changes.changed += found.values()
    return changes


def remove_all_failed(removal: Removal, queues: Queues, until: datetime) -> Changes:
    """Retry or delete the failed tasks of some queues, except those that are known to have failed after `until`."""
    changes = Changes()

    def is_earlier(message: DeadMessage) -> bool:
        return message.failed_at is None or message.failed_at <= until

    def if_any_failed(queue: Queue) -> Iterator[Queue]:
        if queue.select(f"SELECT 1 FROM {queue.tables.failed} LIMIT 1"):  # noqa: S608 -- the name is quoted
            yield queue

    async def remove(_queue: Queue, dead: DeadLetters) -> None:
        await _make_pass(removal, dead, Filter(where=is_earlier, any_origin=True), changes)

    _with_dead_letters(queues.gather(if_any_failed), remove, changes)
    return changes


async def _make_pass(removal: Removal, dead: DeadLetters, select: Filter, changes: Changes) -> Report:
    """Retry or delete the selected dead letters. Cancellation: `changes` has counted those that were removed."""
    before = changes.done

    def note(report: Report) -> None:
        changes.done = before + report.done

    report = await (dead.replay if removal == "retry" else dead.delete)(select, progress=note)
    note(report)
    changes.problems += map(mask_urls, filter(None, [*report.errors[:1], report.incomplete]))
    return report


def _with_dead_letters(
    queues: Collection[Queue], function: Callable[[Queue, DeadLetters], Awaitable[None]], changes: Changes
) -> None:
    """Call a function with the dead letters of each queue, for `TIME_LIMIT` in all, and note any problem."""
    reachable: list[Queue] = []
    for queue in queues:
        if queue.connection.vendor == "sqlite" and queue.connection.in_atomic_block:
            changes.problems.append(
                f"the queue {queue.name!r} was left out, because this request is in a transaction, which would block "
                "the change on SQLite; in a test, use TransactionTestCase and a database file"
            )
        else:
            reachable.append(queue)

    async def call_each() -> None:
        with trio.move_on_after(TIME_LIMIT) as scope:
            for queue in reachable:
                # This thread's own backend may have its broker open in an app, and only one run can have that.
                broker = task_backends.create_connection(queue.backend.alias).broker
                try:
                    async with broker.connect():
                        await function(queue, App(broker).dead_letters(job_of(queue.name)))
                except (LinkError, ImportError) as error:
                    changes.problems.append(f"the queue {queue.name!r} has had an error: {mask_urls(str(error))}")
        if scope.cancelled_caught:
            changes.problems.append(
                f"it has stopped after {TIME_LIMIT:g} seconds; repeat it, or use the command `trio-settlement dead`"
            )

    with ThreadPoolExecutor(1) as pool:  # In the main thread, trio would take over the web server's signal handling.
        pool.submit(trio.run, call_each).result()
