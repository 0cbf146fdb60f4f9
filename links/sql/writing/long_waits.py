"""Report the publishes and other calls that have waited long for another transaction's lock."""

from __future__ import annotations

from typing import Any

from links.abc import log
from links.runtime import Problems
from links.sql.connections.submissions import Submission


class LongWaits:
    """Makes one report for all the calls that wait on a table, from the first until the last has ended."""

    def __init__(self, database: str) -> None:
        self._database = database
        self._waiting: dict[tuple[Problems | None, str | None], set[Submission[Any]]] = {}

    def report(self, submission: Submission[Any], problems: Problems | None) -> None:
        """Degrade the subscription that has these problems. If none is concerned, there is only the log."""
        table = submission.lane.table
        waiting = self._waiting.setdefault((problems, table), set())
        if not waiting:
            reason = f"a call is waiting for {submission.awaited_lock}; end that transaction"
            if problems is None:
                log.warning("%s: %s", self._database, reason)
            else:
                problems.degrade(_activity(table), reason, self)
        waiting.add(submission)

    def end(self, submission: Submission[Any]) -> None:
        """Note that nobody waits for a call any more, whether or not it was reported."""
        for (problems, table), waiting in [*self._waiting.items()]:
            waiting.discard(submission)
            if waiting:
                continue
            del self._waiting[problems, table]
            if problems is not None and submission.done.is_set() and submission.error is None:
                problems.recover(_activity(table))
            elif problems is not None:
                problems.withdraw(_activity(table), self)


def _activity(table: str | None) -> str:
    return f"using table {table!r}"
