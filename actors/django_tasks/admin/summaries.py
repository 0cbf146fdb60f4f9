"""Reads what a list shows of some tasks. It fetches no large value, and an unreadable one is only left out."""

import json
import re
from collections.abc import Collection, Iterator
from contextlib import suppress
from datetime import datetime
from decimal import Decimal
from functools import partial
from typing import Any, Final, NamedTuple

from actors.django_tasks.admin.queues import Queue, Queues, moment
from actors.django_tasks.stored import Call, Runs, job_of
from settlement.failures import FailureRecord
from settlement.statuses import published_at
from settlement.tickets import is_ticket_id

START_WITH_NAME: Final = "substr(body, 1, 300)"
"""SQL for as much of a body as `name_in` needs."""
_LARGEST_BODY: Final = 2048
_LARGEST_RECORD: Final = 32_768
"""The most bytes of progress or of headers that are read. That holds three of the longest tracebacks."""
_DELETED: Final = 1_000_000_000
"""What `trio-settlement jobs delete` adds to the attempt of a running job, to have it cancelled."""
_NAME: Final = re.compile(rb'\s*\{\s*"path"\s*:\s*"([^"]+)')


class Summary(NamedTuple):
    """A task in brief. Whatever is unknown, unreadable or too large is None or empty.

    Attributes:
        ticket: The id of its result.
        queue: Its queue.
        row: The id of its row.
        state: One of `listing.STATES`, `"cancelling"`, or `"held"` if a worker has taken it but not begun it.
        name: The path of its function.
        call: Its message.
        attempts: How many attempts have begun, also before it was retried by hand.
        error: The class and the text of its latest error.
        enqueued_at: When it was enqueued.
        due: When it may run, if it has not ended.
        ended_at: When it ended.
    """

    ticket: str
    queue: Queue
    row: int
    state: str
    name: str
    call: Call | None
    attempts: int
    error: str
    enqueued_at: datetime | None
    due: datetime | None
    ended_at: datetime | None


def summaries(queues: Queues, tickets: Collection[str]) -> list[Summary]:
    """Return the tasks that have these tickets, in the same order. Texts that are no task's ticket are left out."""
    valid = [*filter(is_ticket_id, dict.fromkeys(tickets))]
    found = {each.ticket: each for each in queues.gather(partial(_read, valid))} if valid else {}
    return [found[ticket] for ticket in valid if ticket in found]


def name_in(body: Any) -> str:
    """Return the path with which a task's stored message begins, or an empty string."""
    found = _NAME.match(_bytes(body))
    return "" if found is None else found[1].decode(errors="replace")


def _read(tickets: Collection[str], queue: Queue) -> Iterator[Summary]:
    """Read from all three tables in one statement, which cannot miss a task that is being moved."""
    dialect = queue.dialect
    tables = queue.tables
    seconds = dialect.seconds.format
    listed = ", ".join(f"'{each}'" for each in tickets)
    common = (
        f"ticket, id, attempt + 0, substr(body, 1, {_LARGEST_BODY}), "
        f"CASE WHEN length(progress) <= {_LARGEST_RECORD} THEN progress END, length(progress)"
    )
    unfinished = (
        f"CASE WHEN cancelled_at IS NOT NULL OR attempt >= {_DELETED} THEN 'cancelling' "
        f"WHEN locked_until > {dialect.now} THEN 'running' "
        f"WHEN due > {dialect.now} THEN 'deferred' ELSE 'waiting' END"
    )
    ended = "CASE state WHEN 'finished' THEN 'successful' WHEN 'cancelled' THEN 'cancelled' ELSE 'dropped' END"
    parts = (
        f"{unfinished}, {seconds('due')}, NULL FROM {tables.waiting}",
        f"'failed', NULL, substr({dialect.headers}, 1, {_LARGEST_RECORD}) FROM {tables.failed}",
        f"{ended}, {seconds('ended_at')}, NULL FROM {tables.ended}",
    )
    query = " UNION ALL ".join(f"SELECT {common}, {part} WHERE ticket IN ({listed})" for part in parts)
    return (_summary(queue, row) for row in queue.select(query))


def _summary(queue: Queue, row: Any) -> Summary:
    ticket, row_id, attempt, body, progress, progress_size, state, seconds, headers = row
    job = job_of(queue.name)
    call: Call | None = None
    runs = Runs()
    time = None
    with suppress(ValueError, RecursionError):
        call = job.decode(_bytes(body), {})
    with suppress(ValueError, RecursionError):
        runs = job.decode_progress(_bytes(progress))
    with suppress(ArithmeticError):
        time = moment(Decimal(str(seconds)))
    attempts = max(int(attempt) % _DELETED - 1, 0)
    is_too_large = (progress_size or 0) > _LARGEST_RECORD
    if state == "running" and not is_too_large and (runs.started_at is None or runs.failed_at is not None):
        state = "held"
        attempts -= 1
    error = "(open the task to see it)" if is_too_large else _last_error(runs)
    failure = _failure_in(headers)
    if failure is not None:  # It also knows of a crash, which leaves no traceback.
        error = ": ".join(filter(None, (failure.error_type, failure.reason)))
    if state == "failed":
        time = runs.failed_at if failure is None else failure.time
    has_ended = state in ("successful", "failed", "cancelled", "dropped")
    return Summary(
        ticket=str(ticket),
        queue=queue,
        row=int(row_id),
        state=state,
        name=name_in(body) if call is None else call.path,
        call=call,
        attempts=max(attempts, len(runs.worker_ids)),
        error=error,
        enqueued_at=published_at(str(ticket)),
        due=None if has_ended else time,
        ended_at=time if has_ended else None,
    )


def _last_error(runs: Runs) -> str:
    """Return the line of the latest traceback that names its exception, or else only that name."""
    if not runs.errors:
        return ""
    path, traceback = runs.errors[-1]
    name = path.rpartition(".")[2]
    texts = re.findall(rf"^(?:\S*\.)?{re.escape(name)}(: .*)", traceback, re.MULTILINE)
    return name + "".join(texts[-1:])


def _failure_in(headers: Any) -> FailureRecord | None:
    try:
        stored = json.loads(_bytes(headers))
        return FailureRecord.from_headers({name: str(value).encode() for name, value in stored.items()})
    except ValueError, AttributeError, RecursionError:
        return None


def _bytes(value: Any) -> bytes:
    """Convert a stored value, which psycopg2 returns as a `memoryview`, and SQLite as it was written."""
    return bytes(value) if isinstance(value, bytes | memoryview) else str(value).encode()
