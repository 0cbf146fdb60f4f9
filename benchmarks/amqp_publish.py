"""`amqp-publish`: publish 1 KiB messages to a RabbitMQ quorum queue and wait for the confirmations.

`amqp-publish-1000` uses many more tasks than RabbitMQ grants credit (170), to show the cost of waiting for credit.
"""

from __future__ import annotations

import gc
from itertools import count as numbers
from typing import Final

import trio

from benchmarks.amqp_consume import ROUNDS, result
from benchmarks.amqp_peers import publish
from benchmarks.amqp_rabbit import BODY, HEADERS, Rabbit, rabbitmq
from benchmarks.result import Result
from benchmarks.stopwatch import Stopwatch, Timing
from links.amqp import AmqpBroker

TASKS: Final = 64
MANY_TASKS: Final = 1000


def ours(rabbit: Rabbit, count: int, tasks: int = TASKS) -> Timing:
    """Publish from `tasks` tasks that share one publisher."""
    stopwatch = Stopwatch()
    trio.run(_ours, rabbit, count, tasks, stopwatch)
    return stopwatch.timing(count)


async def _ours(rabbit: Rabbit, count: int, tasks: int, stopwatch: Stopwatch) -> None:
    broker = AmqpBroker(rabbit.url)
    publisher = broker.publisher(rabbit.queue)
    number = numbers()

    async def publish_some() -> None:
        while (index := next(number)) < count:
            await publisher.publish(BODY, {**HEADERS, "message-id": b"%032d" % index})

    async with broker.connect():
        stopwatch()
        async with trio.open_nursery() as nursery:
            for _ in range(tasks):
                nursery.start_soon(publish_some)
        stopwatch()


def run(*, quick: bool) -> list[Result]:
    """Interleaved rounds, medians."""
    many, few = (10_000, 1_000) if quick else (40_000, 4_000)
    mine: list[Timing] = []
    wide: list[Timing] = []
    theirs: list[Timing] = []
    with rabbitmq() as rabbit:
        if rabbit is None:
            return []
        for _ in range(ROUNDS):
            gc.collect()
            mine.append(ours(rabbit, many))
            trio.run(rabbit.check, many)
            trio.run(rabbit.purge)
            gc.collect()
            wide.append(ours(rabbit, many, MANY_TASKS))
            trio.run(rabbit.check, many)
            trio.run(rabbit.purge)
            gc.collect()
            theirs.append(publish(rabbit, few))
            trio.run(rabbit.check, few)
            trio.run(rabbit.purge)
    return [
        result("amqp-publish", mine, theirs, "proton's BlockingConnection, one message at a time"),
        result("amqp-publish-1000", wide, mine, "the same publisher, shared by 64 tasks"),
    ]
