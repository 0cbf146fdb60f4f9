"""The submissions that a lease link has given to the broker's executor."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from links.sql.connections.executor import Executor
from links.sql.connections.submissions import Submission
from links.sql.model.operation import Lane, Operation

P = TypeVar("P", bound=Operation)


class LeaseSubmissions:
    """Creates submissions, and knows those that have not ended."""

    def __init__(self, executor: Executor, table: str) -> None:
        self.executor, self.lane = executor, Lane(table)
        self.urgent = Lane(table, share=2)
        """For renewals and releases. Behind a slow settlement, the leases could expire and cost each row an attempt."""
        self.running: set[Submission[Any]] = set()

    def new(
        self, operation: P, lane: Lane, on_done: Callable[[Submission[P]], None], timeout: float | None = None
    ) -> Submission[P]:
        """Return a submission, which the caller must submit."""

        def done(submission: Submission[P]) -> None:
            self.running.discard(submission)
            on_done(submission)

        self.running.add(submission := Submission(operation, lane, done, timeout))
        return submission

    def of(self, kind: type[P]) -> list[Submission[P]]:
        """Return the unfinished submissions of one kind."""
        return [submission for submission in self.running if isinstance(submission.operation, kind)]

    async def until_idle(self) -> None:
        """Wait until all have ended. Cancellation: no effect."""
        while self.running:
            await next(iter(self.running)).done.wait()
