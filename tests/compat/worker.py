"""A SQL worker that runs on any release since 3d93e6e, selected by PYTHONPATH.

It reads one call of a `Worker` method per line of JSON, and prints the result as a line of JSON.
"""

import json
import math
import sys
import time
from contextlib import AsyncExitStack

import trio

import links.sql
from actors import Subscription, connected, open_runtime
from links.abc import Publisher
from links.errors import LinkRefused
from links.memory import MemoryBroker
from links.sql import AdvisoryLock, Lease, Outbox, OutboxTable, RowLock, SqlBroker, Table
from settlement import Ack, Retry, RetryAfter

TIMEOUT = 60.0


class CallbackPublisher(Publisher):
    def __init__(self, callback):
        self.broker, self.name, self._callback = MemoryBroker(), "orders", callback

    async def send(self, message):
        await self._callback(message)


class Worker:
    """Holds every message that it receives or republishes until `resume` is called."""

    def __init__(self, stack):
        self._stack = stack
        self._report, self._reports = trio.open_memory_channel(math.inf)
        self._resumed = trio.Event()
        self._retries, self._delay = 0, None
        self._calls = []

    async def location(self):
        return links.sql.__file__

    async def consume(self, url, table, strategy, *, key="job-{id}", group=None, concurrency=1):
        """Start a subscription. Return the reason if it is refused."""
        claim = {"lease": Lease(600.0), "row lock": RowLock(), "advisory": AdvisoryLock(key)}[strategy]
        queue = SqlBroker(url, poll_interval=0.03).queue(Table("jobs", **table), claim=claim, group=group)
        subscription = Subscription(queue, self._handle, concurrency=concurrency)
        try:
            await self._stack.enter_async_context(open_runtime(subscription, goodbye=30.0))
        except LinkRefused as error:
            return str(error)
        return None

    async def _handle(self, delivery):
        started = time.monotonic()  # comparable across processes
        await self._hold([delivery.body.decode(), delivery.attempt])
        await trio.sleep(0.002)
        self._calls.append([delivery.body.decode(), started, time.monotonic(), delivery.attempt])
        if delivery.attempt > self._retries:
            return Ack()
        return RetryAfter(self._delay) if self._delay else Retry()

    async def _hold(self, report):
        self._report.send_nowait(report)
        await self._resumed.wait()

    async def republish(self, url, table):
        """Start to republish. Report each body, and finally the number of records sent."""
        outbox = Outbox(OutboxTable("outbox", **table), SqlBroker(url), min_age=3600.0)
        outbox.register("orders", CallbackPublisher(lambda message: self._hold(message.body.decode())))
        await self._stack.enter_async_context(connected(outbox.broker))
        nursery = await self._stack.enter_async_context(trio.open_nursery())
        self._stack.callback(nursery.cancel_scope.cancel)

        async def run():
            self._report.send_nowait(await outbox.republish())

        nursery.start_soon(run)

    async def next(self, within=TIMEOUT):
        """Return the next report, which is `[body, attempt]` for a delivery, or None if there is none in time."""
        with trio.move_on_after(within):
            return await self._reports.receive()
        return None

    async def resume(self, retries=0, delay=None):
        """From now on, retry each message on its first `retries` attempts and then acknowledge it."""
        self._retries, self._delay = retries, delay
        self._resumed.set()

    async def stop(self):
        """Drain and disconnect. Return `[body, start, end, attempt]` for each handler call."""
        self._resumed.set()
        await self._stack.aclose()
        return self._calls


async def main():
    async with AsyncExitStack() as stack:
        worker = Worker(stack)
        while line := await trio.to_thread.run_sync(sys.stdin.readline, abandon_on_cancel=True):
            method, arguments = json.loads(line)
            print(json.dumps(await getattr(worker, method)(**arguments)), flush=True)  # noqa: T201
            if method == "stop":
                worker = Worker(stack)


if __name__ == "__main__":
    trio.run(main)
