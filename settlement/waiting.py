"""The values with which operators select, read and change the jobs that wait in a queue."""

from __future__ import annotations

import enum
from collections.abc import Collection, Mapping
from datetime import UTC, datetime
from typing import Final, Literal, TypeAlias, get_args

import attrs

from settlement.failures import FailureRecord

JobState: TypeAlias = Literal["ready", "scheduled", "retrying", "parked", "running", "finished"]
JOB_STATES: Final[tuple[JobState, ...]] = get_args(JobState)
EARLIEST_REAL_TIME: Final = datetime(2000, 1, 1, tzinfo=UTC)
"""The earliest due time that counts as a real time. An earlier one, such as 0, only means "at once"."""


@attrs.frozen
class WaitingJob:
    """A snapshot of a job that has not finished, or whose finished row its table keeps.

    Attributes:
        id: The row or message id, as in `Delivery.id` and the log.
        state: `"running"` if a worker has claimed the job, even if it still waits for a free handler. Otherwise,
            `"ready"` if it is due. A job that is not due is `"retrying"` if it has used an attempt or has a failure
            record, and `"scheduled"` otherwise. A closing job is `"parked"` while it waits for its set. A row under a
            row lock or an advisory lock is shown as ready. A `"finished"` job was acknowledged, dropped or deleted, and
            only a filter for that state selects it.
        attempt: The number that the handler has, will get, or had last.
        due: When the job became or will become due, if the queue stores that. None for a parked job.
        key: The ordering or partition key, if any.
        unique_key: The unique key, if any.
        body: The message body, which `Job.decode` turns into the message.
        headers: The headers that the handler gets.
        failure: Why the job's latest attempt failed, if that was recorded. A crash leaves no record, and neither does a
            worker that uses row locks or advisory locks.
        unreadable: Why the body or headers cannot be parsed, or None.
        finished_at: When the job finished, if it has.
        priority: The priority, if the job has one.
        member_of: The name of the job set that it is a member of, if any.
        after: The name of the job set that it closes, if any. That is also its unique key.
    """

    id: str
    state: JobState
    attempt: int
    due: datetime | None
    key: str | None
    unique_key: str | None
    body: bytes
    headers: Mapping[str, bytes]
    failure: FailureRecord | None
    unreadable: str | None = None
    finished_at: datetime | None = None
    priority: float | None = None
    member_of: str | None = None
    after: str | None = None


def latest_failure(stored: FailureRecord | None, attempt: int) -> FailureRecord | None:
    """Return a job's stored failure, unless a later attempt has left no record, or a replay has reset the attempt."""
    # The two numbers are equal after a failure that did not use an attempt.
    if stored is not None and stored.attempts in (attempt - 1, attempt):
        return stored
    return None


@attrs.frozen(kw_only=True)
class JobQuery:
    """The conditions of a `Filter` that a server can apply. None means any value.

    Attributes:
        ids: The id is one of these.
        key: The job has this ordering or partition key.
        unique_key: The job has this unique key.
        state: The job is in this state.
        contains: The body contains these bytes.
        member_of: The job is a member of this set.
    """

    ids: Collection[str] | None
    key: str | None
    unique_key: str | None
    state: JobState | None
    contains: bytes
    member_of: str | None = None


def no_finished_jobs(queue: str) -> ValueError:
    """Return the error for a query for the finished jobs of a queue that does not keep them."""
    return ValueError(
        f"{queue!r} keeps no finished jobs, as a table with a processed_at column would; look in the log of workers "
        "that run with --log-jobs"
    )


class JobChange(enum.Enum):
    """What an operator does to jobs.

    Attributes:
        RUN_NOW: Make them due.
        DELETE: Remove them, unless they are running.
        DELETE_EVEN_RUNNING: Remove them in any state.
    """

    RUN_NOW = enum.auto()
    DELETE = enum.auto()
    DELETE_EVEN_RUNNING = enum.auto()


# Why a selected job was left as it is.
IS_RUNNING: Final = "it is running"
IS_GONE: Final = "it has run or was removed meanwhile"
IS_CONTENDED: Final = "it has changed meanwhile, or a worker or another transaction has locked it; try again"
