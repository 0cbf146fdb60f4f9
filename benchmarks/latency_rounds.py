"""The cases that PostgreSQL, MariaDB and MySQL run through `delay_proxy`.

Targets: a ratio of 20 for `publish` and 0.8 for `idle`, and under 3 s for `start`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

import trio

from actors import Subscription, open_runtime
from benchmarks.drive import POLICY, handle
from benchmarks.rounds import BODY, Comparison, Peer, Round
from benchmarks.stopwatch import Stopwatch, Timing
from links.sql import SqlBroker, Table

TABLE: Final = Table(
    "jobs", id="id", payload="body", group="queue", retry_after="due", attempt="attempt", locked_until="locked_until"
)
CONCURRENCY: Final = 16
_MAX_RATE: Final = 3_300
"""More than `CONCURRENCY` rows per round trip, so that the busy queue never runs empty."""


async def publish(url: str, tasks: int, count: int) -> Timing:
    """Publish `count` messages from each task, one at a time."""
    broker, stopwatch = SqlBroker(url), Stopwatch()
    publisher = broker.publisher(TABLE, group="0")

    async def task() -> None:
        for _ in range(count):
            await publisher.publish(BODY)

    async with broker.connect():
        await publisher.publish(BODY)  # reads the schema
        stopwatch()
        async with trio.open_nursery() as nursery:
            for _ in range(tasks):
                nursery.start_soon(task)
        stopwatch()
    return stopwatch.timing(tasks * count)


def _subscriptions(url: str, idle: int) -> list[Subscription[Any]]:
    broker = SqlBroker(url)
    queues = [broker.queue(TABLE, group=str(number)) for number in range(1 + idle)]
    return [Subscription(queue, handle, concurrency=CONCURRENCY, policy=POLICY) for queue in queues]


async def consume(url: str, idle: int, seconds: int) -> Timing:
    """Consume the group "0" beside `idle` empty ones, for a whole number of poll intervals."""
    stopwatch = Stopwatch()
    async with open_runtime(*_subscriptions(url, idle)) as runtime:
        await trio.sleep(0.3)
        before = runtime.ledger("0").acked
        stopwatch()
        await trio.sleep(seconds)
        stopwatch()
        return stopwatch.timing(runtime.ledger("0").acked - before)


async def start(url: str, idle: int) -> float:
    """Return the seconds that it takes to connect and attach."""
    began = trio.current_time()
    async with open_runtime(*_subscriptions(url, idle)):
        return trio.current_time() - began


def cases(
    name: str, url: str, fill: Callable[[int], None], versions: dict[str, str], *, quick: bool
) -> Iterator[Comparison]:
    """Yield the comparisons. `name` has a placeholder, and `fill` recreates the table with rows in the group "0"."""
    count, seconds, rounds = (30, 1, 3) if quick else (100, 3, 7)

    def side(rows: int, function: Any, *arguments: int) -> Round:
        def run() -> Any:
            fill(rows)
            return trio.run(function, url, *arguments)

        return run

    compare, rows = partial(Comparison, rounds=rounds, versions=versions), int(_MAX_RATE * (seconds + 0.5))
    yield compare(side(0, publish, 50, count), [Peer(name.format("publish"), "one task", side(0, publish, 1, count))])
    yield compare(
        side(rows, consume, 100, seconds), [Peer(name.format("idle"), "alone", side(rows, consume, 0, seconds))]
    )
    yield compare(side(0, start, 100), [Peer(name.format("start"), "one queue", side(0, start, 0))], unit="seconds")
