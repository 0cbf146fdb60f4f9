"""A worker process. Each configuration has its own broker and runtime, so that its health speaks only for it.

The exceptions are those with a `style`, which are the jobs of one app for each event loop.
"""

import asyncio
import json
import signal
from functools import cache, partial

import trio

from actors import BatchSubscription, Runtime, Schedule, Subscription
from links.sql import Inbox, Lease, SqlBroker
from settlement import Backoff, Breaker, FailFast, Policy, Retry, RetryAfter
from tests.chaos.app.gate import Gate
from tests.chaos.app.handlers import Handlers
from tests.chaos.app.jobs import app_with_defaults
from tests.chaos.app.process import Process
from tests.chaos.app.sql import inbox_table, side_file, ticks_table
from tests.chaos.children import GRACE
from tests.chaos.configurations import (
    BREAKER_AFTER,
    BREAKER_MAX_WAIT,
    BREAKER_WAIT,
    CONCURRENCY,
    LEASE,
    MAX_ATTEMPTS,
    SERVICE_RETRY,
    TICK,
)
from tests.chaos.messages import ServiceError

BACKOFF = Backoff(maximum=20)
"""Has a limit, because a bad message may meet a full disk on a late attempt, and would then wait for minutes."""
SAMPLE_INTERVAL = 0.5
REPUBLISH_INTERVAL = 2.0


@cache
def breaker_named(name):
    return Breaker(ServiceError, after=BREAKER_AFTER, wait=BREAKER_WAIT, max_wait=BREAKER_MAX_WAIT) if name else None


def make_handlers(process, gate, configuration, route):
    on_sqlite = process.server == "sqlite"
    placeholder = "?" if on_sqlite or not route.database else "%s"
    return Handlers(configuration, route.key, process.journal, gate, placeholder, process.folder)


def make_runtime(process, gate, configuration, route):
    on_sqlite = process.server == "sqlite"
    handlers = make_handlers(process, gate, configuration, route)
    locks_its_queue = configuration.transaction and on_sqlite and not configuration.queue_is_aside
    # An immediate retry keeps a batch together, so that its neighbours would share all of a bad message's attempts.
    failures = {ServiceError: RetryAfter(SERVICE_RETRY) if configuration.breaker else Retry()}
    policy = Policy(
        max_attempts=MAX_ATTEMPTS, dead_letter=configuration.dead_letters, on_error=BACKOFF, failures=failures
    )
    options = {"decode": json.loads, "policy": policy, "concurrency": 1 if locks_its_queue else CONCURRENCY}
    options["breaker"] = breaker_named(configuration.breaker)
    if configuration.keys and not configuration.ordered:
        options["serial_by"] = lambda delivery: configuration.key_of(delivery.message["message"])
    if configuration.batch:
        subscription = BatchSubscription(
            route.source, handlers.batch, size=5, wait=0.4, isolate_failures=True, **options
        )
    elif configuration.inbox:
        database = route.database or SqlBroker(side_file(configuration, process.folder))
        subscription = Subscription(
            route.source, handlers.behind(Inbox(inbox_table(configuration), database)), **options
        )
    else:
        handler = route.outbox.tracked(handlers.one, consumer="shop") if route.outbox else handlers.one
        subscription = Subscription(route.source, handler, **options)
    observers = [gate.observe, *([route.outbox.observe] if route.outbox else [])]
    others, schedules = ticking(process, configuration, route.database) if configuration.jobs else (route.relays, [])
    return Runtime(subscription, *others, grace=GRACE, observers=observers, schedules=schedules)


def ticking(process, configuration, broker):
    """Return a subscription that records ticks, and their schedule."""

    async def record(delivery):
        process.journal.write("tick", configuration=configuration.name, tick=delivery.body.decode(), row=delivery.id)

    table, policy = ticks_table(configuration), Policy(on_error=BACKOFF, on_undecodable=FailFast())
    schedule = Schedule("tick", TICK, broker.publisher(table), lambda tick: tick.isoformat().encode())
    return [Subscription(broker.queue(table, claim=Lease(LEASE)), record, policy=policy)], [schedule]


async def consume(runtime, outbox):
    async with trio.open_nursery() as nursery:
        await nursery.start(runtime.run)
        if outbox:
            async with trio.open_nursery() as republishing:
                republishing.start_soon(partial(outbox.run, every=REPUBLISH_INTERVAL))
                await runtime.wait_until(lambda: runtime.draining)
                republishing.cancel_scope.cancel()


async def consume_app(app, names, runtimes, terminated):
    """Run an app, and add its runtime to the others under these names once it has one."""
    async with app.open() as runtime:
        runtimes.update(dict.fromkeys(names, runtime))
        if terminated.is_set():
            runtime.drain()
        await runtime.finished()


async def consume_jobs(process, gate, loop, runtimes, terminated):
    """Run the app of the configurations that have a `style` and belong on this loop, if there are any."""
    styles = ("asyncio",) if loop == "asyncio" else ("trio", "def")
    jobs = {each: route for each, route in process.routes.items() if each.style in styles}
    if not jobs:
        return
    names = [each.name for each in jobs]
    handlers = [make_handlers(process, gate, each, route) for each, route in jobs.items()]
    app = app_with_defaults(process.addresses[names[0]], loop, handlers)
    consuming = consume_app(app, names, runtimes, terminated)
    if loop == "asyncio":
        await trio.to_thread.run_sync(asyncio.run, consuming, abandon_on_cancel=True)
    else:
        await consuming


async def report(process, runtimes):
    while True:
        health = {name: runtime.health() for name, runtime in runtimes.copy().items()}  # a thread may add one
        running = sum(each.state == "running" for each in health.values())
        if running == len(process.routes):  # start-up and a drain are no faults
            process.journal.write(
                "health",
                health={name: (each.ready, each.degraded) for name, each in health.items()},
                problems=[f"{name}: {problem}"[:300] for name, each in health.items() for problem in each.problems],
                tripped=[name for name, each in health.items() if any("breaker" in p.operation for p in each.problems)],
            )
        await trio.sleep(SAMPLE_INTERVAL)


async def drain_on_sigterm(runtimes, terminated):
    with trio.open_signal_receiver(signal.SIGTERM) as signals:
        async for _ in signals:
            terminated.set()
            for runtime in runtimes.values():
                runtime.drain()


class Commands:
    """What the lab can ask of a worker."""

    def __init__(self, gate, runtimes):
        self.close, self.open, self.die_when = gate.close, gate.open, gate.die_when
        self._runtimes = runtimes

    def pause(self, but=()):
        for name, runtime in self._runtimes.items():
            if name not in but:
                runtime.pause()

    def resume(self):
        for runtime in self._runtimes.values():
            runtime.resume()


async def main(process):
    gate = Gate(process.journal)
    runtimes = {}
    terminated = trio.Event()
    async with trio.open_nursery() as background:
        background.start_soon(process.obey, Commands(gate, runtimes))
        background.start_soon(drain_on_sigterm, runtimes, terminated)
        background.start_soon(report, process, runtimes)
        async with trio.open_nursery() as nursery:
            for loop in ("trio", "asyncio"):
                nursery.start_soon(consume_jobs, process, gate, loop, runtimes, terminated)
            for configuration, route in process.routes.items():
                if configuration.app_jobs:
                    handlers = make_handlers(process, gate, configuration, route)
                    app = route.publisher.worker(handlers.one, gate.observe)
                    nursery.start_soon(consume_app, app, [configuration.name], runtimes, terminated)
                elif not configuration.style:
                    runtimes[configuration.name] = make_runtime(process, gate, configuration, route)
                    nursery.start_soon(consume, runtimes[configuration.name], route.outbox)
        background.cancel_scope.cancel()


if __name__ == "__main__":
    Process().run(main)
