"""What a lock link asks of its slots."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any

import trio

from links.abc import Received, Verdict
from settlement.sql import SettlementAction


class Request:
    """Asks a slot to settle rows, and to release those whose action is None."""

    def __init__(self, actions: Mapping[Received[Any], SettlementAction | None]) -> None:
        self.actions = actions
        self.verdicts: dict[Received[Any], Verdict] = {}
        """By delivery, the result of its settlement or release. A delivery that was no longer held has no entry."""
        self.settling: Collection[Received[Any]] = ()
        """For the end of a transaction, all of its deliveries whose settlements are waiting."""
        self.done = trio.Event()
        self._waiter: trio.lowlevel.Task | None = None

    def finish(self) -> None:
        self.done.set()
        if self._waiter is not None:
            trio.lowlevel.reschedule(self._waiter)

    async def wait(self, cancelled: Callable[[], object]) -> None:
        """Wait for `finish`. A shielded scope would cost more, and would not tell of a cancellation.

        Cancellation: calls `cancelled`, which must make the request end soon, and goes on waiting.
        """

        def abort(_: object) -> trio.lowlevel.Abort:
            cancelled()
            return trio.lowlevel.Abort.FAILED

        if not self.done.is_set():
            self._waiter = trio.lowlevel.current_task()
            await trio.lowlevel.wait_task_rescheduled(abort)


class Joined(Request):
    """Settlements of different rows that share a commit, because they have all waited for the connection."""

    def __init__(self) -> None:
        self._actions: dict[Received[Any], SettlementAction | None] = {}
        self._parts: list[Request] = []
        super().__init__(self._actions)

    def add(self, request: Request) -> bool:
        """Join another request to this one, and return True, if it only settles rows that are not included yet."""
        actions = request.actions
        if not actions or None in actions.values() or not self._actions.keys().isdisjoint(actions):
            return False
        self._actions.update(actions)
        self._parts.append(request)
        return True

    def finish(self) -> None:
        for part in self._parts:
            part.verdicts = {each: self.verdicts[each] for each in part.actions if each in self.verdicts}
            part.finish()
