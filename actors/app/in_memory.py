"""What a test gets from `App.in_memory`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, TypeVar

import trio

from actors.runtime import Runtime, skip_batch_waits
from links.job import Job
from settlement.outcomes import Duration, seconds

T = TypeVar("T")

_BATCH_CHECK_INTERVAL: Final = 0.02
"""The seconds between checks for a batch that is waiting to fill, which no event reports."""


class AppTest:
    """An application that runs on a `MemoryBroker`. `App.in_memory` yields one.

    Attributes:
        runtime: Its runtime, with a subscription named after each job.
        broker: The `links.memory.MemoryBroker`, with a queue named after each job.
    """

    def __init__(self, runtime: Runtime, broker: Any, call: Callable[[Any], Awaitable[Any]]) -> None:
        self.runtime = runtime
        self.broker = broker
        self._call = call

    async def finished(self, *, within: Duration = 30.0) -> None:
        """Wait until no job is left that has a handler. Delayed messages are handled in order, without their delays.

        A batch that is not full starts once no handler is running, whatever its `wait`.

        Args:
            within: A time limit.

        Raises:
            TimeoutError: Jobs were left at the time limit.
            RuntimeError: A function of the app has tried to use a broker that the test replaces.

        Cancellation:
            Only the wait is cancelled. Delays that were skipped stay skipped.
        """
        await self._call(partial(self._finished, seconds("within", within, zero=False)))

    async def _finished(self, within: float) -> None:
        stores = [self.broker.store(name) for name in self.runtime.statistics()]
        with trio.move_on_after(within):
            while True:
                await self._until_idle(stores)
                if not self.broker.skip_delay(stores):
                    return
        raise TimeoutError(
            f"the jobs of {', '.join(store.name for store in stores if not store.is_empty)} had not finished after "
            f"{within:g} s; look for a handler that waits or repeats forever, or pass a larger within=. A mock clock "
            "does not wait for handlers in threads, and is not needed here"
        )

    async def _until_idle(self, stores: list[Any]) -> None:
        """Wait until these queues have only delayed messages."""
        while True:
            with trio.move_on_after(_BATCH_CHECK_INTERVAL):
                await self.runtime.wait_until(lambda: all(store.is_idle for store in stores))
                return
            # A running handler may still publish more messages for a batch.
            if all(each.oldest_handler is None for each in self.runtime.statistics().values()):
                skip_batch_waits(self.runtime)

    def dead(self, job: Job[T]) -> list[T]:
        """Return the messages of a job's dead letters, oldest first."""
        return [job.decode(each.body) for each in self.broker.ready(f"{job.name}.dead")]

    def waiting(self, job: Job[T]) -> list[T]:
        """Return a job's messages that are ready or delayed. Those of a job without a handler stay here."""
        return [job.decode(each.body) for each in (*self.broker.ready(job.name), *self.broker.delayed(job.name))]
