"""Report a FIFO group or a key that waits for another transaction's lock. To a claim, it looks empty."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Sequence
from typing import Any

import trio

from links.abc import Link
from links.sql.consuming.claims import ClaimRequest, ClaimResult
from links.sql.model.codec import name_of
from links.sql.model.session import Session, StatementFailed
from links.sql.model.statements import QueueSpec
from links.sql.model.timing import TIMING
from links.sql.schemas.prepared import PreparedQueue


async def find_missed_head(session: Session, queue: PreparedQueue[Any], request: ClaimRequest) -> Sequence[Any] | None:
    """After an empty claim, return the FIFO group's first row if it is ready, and so perhaps locked.

    The result is for `ClaimResult.missed_head`. Cancellation: nothing is written.
    """
    if queue.table.fifo and queue.statements.claim_lock and not request.held:
        parameters = {"group": queue.group, "limit": 1, "skip": request.excluded()}
        with contextlib.suppress(StatementFailed):  # the next claim reports it
            result = await session.execute(queue.statements.ready_head, parameters)
            return next(iter(result.rows), None)
    return None


class LockedHead:
    """Reports the link as degraded while claims keep missing the first row of a FIFO group or a key.

    One miss proves nothing: the row may have arrived after the claim.
    """

    def __init__(self, spec: QueueSpec, link: Link[Any]) -> None:
        self._spec = spec
        self._link = link
        self._head: Sequence[Any] | None = None
        self._first_missed = self._last_missed = -math.inf
        self._reported = False
        self._activity = f"claiming the head of {'the group' if spec.table.fifo else 'a key'}"
        self._waiting = f"FIFO group {spec.group!r} waits" if spec.table.fifo else "the later rows of its key wait"

    def update(self, result: ClaimResult) -> None:
        """Note which first row a claim has missed, if any, and begin or end the report that it is locked."""
        now = trio.current_time()
        head = result.missed_head
        if not (result.rows or result.complete) and now < self._last_missed + TIMING.stall_report:
            return  # another consumer had the group's guard, perhaps only to poll
        if head != self._head:
            self._head = head
            self._first_missed = now
        self._last_missed = -math.inf if head is None else now
        if head is not None and now >= self._first_missed + TIMING.stall_report:
            self._reported = True
            self._link.degraded(
                self._activity,
                f"row {name_of(head[0])} of table {self._spec.table.name!r} is due, but another transaction's lock "
                f"keeps it from being claimed, so {self._waiting}; end that transaction",
            )
        elif self._reported:
            self._reported = False
            self._link.degraded(self._activity, None)
