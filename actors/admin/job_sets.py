"""Shows the progress of a job set, and cancels it."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Final

import trio

from actors.admin.queues import CLOSE_TIMEOUT, responding
from links.abc import Broker, SetStore
from links.base.replacing import check_not_replaced
from links.either_loop import on_either_loop
from links.errors import OperationFailed
from settlement.delivery import check_set_name
from settlement.sets import SetProgress

_MOST_STEPS: Final = 10_000
"""The most transactions of one `cancel`. Each deletes up to a thousand members from each table."""


def _broker_of(job_set: JobSet) -> Broker:
    return job_set._store.broker  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]


class JobSet:
    """A job set: the jobs that were published with `member_of=name`, and the one with `after=name`.

    `App.job_set` returns one. A set needs no creating, so one that was never used looks like one that has ended. The
    methods work under trio and under asyncio, and raise `LinkError` if the database fails.

    Attributes:
        name: The set's name.
    """

    def __init__(self, store: SetStore, name: str) -> None:
        check_set_name("the name of a set", name)
        self._store = store
        self.name = name

    def __repr__(self) -> str:
        return f"<JobSet {self.name!r} on {self._store.broker.name}>"

    @asynccontextmanager
    async def _reaching(self) -> AsyncGenerator[None]:
        broker = self._store.broker
        check_not_replaced(broker)
        await trio.lowlevel.checkpoint()
        async with broker.shared_connection.visit(CLOSE_TIMEOUT, responding(broker)):
            yield

    @on_either_loop(_broker_of)
    async def progress(self) -> SetProgress:
        """Count the set's members, in all their queues at one moment.

        A nested set counts as one member, which is its closing job. On SQLite, do not call this inside a transaction.

        Returns:
            An object whose `waiting` is the number of members that have not ended, and whose `failed` is the number of
            those that are dead letters.

        Cancellation:
            Has no effect.
        """
        async with self._reaching():
            with responding(self._store.broker):
                return await self._store.progress(self.name)

    @on_either_loop(_broker_of)
    async def cancel(self) -> int:
        """Delete the set's closing job and its members, including running ones and nested sets. Dead letters stay.

        A running handler is cancelled when its worker next renews the lease. Its `transaction` does not commit, so it
        adds no further member there. A member that it publishes in any other way runs as usual.

        In a database, a running member that has a key keeps its row until its handler has stopped or its lease has
        expired, so that the key stays within its limit and in order. The row is then in no set, and is never delivered.

        Returns:
            The number of jobs that were deleted.

        Raises:
            OperationFailed: Members were added as fast as they were deleted. The closing job is gone.

        Cancellation:
            Some members may be left, and run. The closing job is gone if any member was deleted. Call again. That
            does not find the members of a nested set whose closing job is gone, so cancel such a set by its own name.
        """
        names = {self.name}
        deleted = 0
        async with self._reaching():
            for _ in range(_MOST_STEPS):
                with responding(self._store.broker):
                    step = await self._store.delete_some(names)
                deleted += step.deleted
                names.update(step.nested)
                if step.is_complete:
                    return deleted
        raise OperationFailed(
            f"set {self.name!r} still has members, although {deleted} jobs were deleted; stop whatever is adding "
            "them, and cancel it again"
        )
