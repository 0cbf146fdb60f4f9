"""Run the order service from `orders.py` on AMQP 1.0.

The example publishes a file of orders as durable messages and handles eight at a time. `Hold` keeps a delayed order
unsettled at the broker, so a crash cannot lose it. An order that fails three times goes to a dead-letter queue, which a
second subscription consumes.

Halfway through, the service is cancelled and restarted, and the broker redelivers the orders that were in flight. At
the end, the ledgers are checked against the input file and the number of messages left at the broker.

By default it uses the embedded broker, which keeps messages in memory and is meant for experiments and tests. With
`--url` it uses RabbitMQ 4, declares the quorum queues `example.orders` and `example.orders.dead`, and leaves them in
place afterwards.
"""

from __future__ import annotations

import argparse
import logging
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import trio

from actors import Runtime, Subscription, connected
from examples.orders import ATTEMPTS, CONCURRENCY, Equation, Order, decode, fulfil, report
from links.amqp import AmqpBroker, EmbeddedBroker
from settlement import FailFast, Hold, Ledger, Policy

QUEUE, DEAD = "example.orders", "example.orders.dead"
MOVES_WITHIN = 5.0
"""Seconds without progress after which the example stops waiting."""


@asynccontextmanager
async def a_broker(url: str | None) -> AsyncGenerator[tuple[AmqpBroker, Callable[[], Awaitable[int]]], None]:
    """Yield a connected broker and a function that counts the messages left in the two queues."""
    if url is None:
        embedded = EmbeddedBroker()
        async with embedded.serve() as served:
            broker = AmqpBroker(served, durable=True)

            async def left_here() -> int:
                return sum(len(embedded.ready(name)) + embedded.unsettled(name) for name in (QUEUE, DEAD))

            async with connected(broker):
                yield broker, left_here
        return
    broker = AmqpBroker(url, durable=True)
    async with connected(broker), broker.management() as manage:
        for name in (QUEUE, DEAD):
            await manage.declare(name, kind="quorum")

        async def left_there() -> int:
            return await manage.count(QUEUE) + await manage.count(DEAD)  # excludes unsettled messages

        yield broker, left_there


def subscriptions(broker: AmqpBroker) -> tuple[Subscription[Order], Subscription[bytes]]:
    """Subscribe to the orders and to their dead-letter queue."""
    orders = Subscription(
        broker.queue(QUEUE, delays=Hold(50)),
        fulfil,
        decode=decode,
        policy=Policy(max_attempts=ATTEMPTS, dead_letter=DEAD),
        concurrency=CONCURRENCY,
    )
    return orders, Subscription(broker.queue(DEAD), report, policy=Policy(on_undecodable=FailFast()))


async def serve(
    broker: AmqpBroker, left: Callable[[], Awaitable[int]], cancel_at: int, say: Callable[[str], None]
) -> tuple[Ledger, Ledger]:
    """Run the service and return the ledgers of the order queue and the dead-letter queue.

    Cancel it once `cancel_at` orders are acknowledged. Drain it if the queues become empty or progress stalls first.
    """
    runtime = Runtime(*subscriptions(broker), grace=5.0)
    said = 0
    last, moved = (Ledger(), Ledger()), trio.current_time()
    async with trio.open_nursery() as nursery:
        await nursery.start(runtime.run)
        while True:
            orders, dead = now = runtime.ledger(QUEUE), runtime.ledger(DEAD)
            if now != last:
                last, moved = now, trio.current_time()
            if orders.acked // 100 != said:
                said = orders.acked // 100
                say(f"{orders.acked} orders acked")
            if orders.acked >= cancel_at:
                nursery.cancel_scope.cancel()
            elif orders.in_flight == dead.in_flight == 0 and (
                await left() == 0 or trio.current_time() > moved + MOVES_WITHIN
            ):
                runtime.drain()
                break
            await trio.sleep(0.05)
    return runtime.ledger(QUEUE), runtime.ledger(DEAD)


async def run(url: str | None, path: Path, say: Callable[[str], None]) -> int:
    """Publish and handle the orders, check the ledgers, and return the exit status."""
    lines = path.read_bytes().splitlines()
    async with a_broker(url) as (broker, left):
        if before := await left():
            say(f"{before} orders from an earlier run are still queued")
        publisher = broker.publisher(QUEUE)
        async with trio.open_nursery() as nursery:
            for line in lines:
                nursery.start_soon(publisher.publish, line)
        say(f"published {len(lines)} lines to {QUEUE} on {broker.name}")
        starts = [await serve(broker, left, cancel_at=len(lines) // 2, say=say)]
        say("cancelled in the middle; starting again")
        starts.append(await serve(broker, left, cancel_at=sys.maxsize, say=say))
        after = await left()
    for number, books in enumerate(starts, 1):
        for name, ledger in zip((QUEUE, DEAD), books, strict=True):
            say(f"ledger, start {number}, {name}: {ledger.deliveries}")
    orders, dead = ([books[which] for books in starts] for which in (0, 1))
    buried = sum(ledger.dead_lettered for ledger in orders)
    unknown = sum(ledger.unknown for books in starts for ledger in books)
    equations = [
        Equation(
            (len(lines) + before, "lines published, or left by an earlier run"),
            (
                (sum(ledger.acked for ledger in orders), "acked"),
                (sum(ledger.dropped for ledger in orders), "dropped"),
                (buried, "dead-lettered"),
                (after, "left at the broker"),
            ),
            slack=unknown,
        ),
        Equation(  # an order cancelled between its dead-letter publish and its settlement is dead-lettered again
            (sum(ledger.acked for ledger in dead), "dead orders acked"),
            ((buried, "dead-lettered"),),
            slack=unknown + starts[0][0].unsettled,
            why="published twice",
        ),
    ]
    for equation in equations:
        say(f"  {equation}")
    if any(equation.difference for equation in equations) or not all(
        ledger.balanced for books in starts for ledger in books
    ):
        say("ledger does not balance")
        return 1
    say("ledger balances")
    return 0


def main(arguments: Sequence[str]) -> int:
    """Run the example and return the exit status."""
    here = Path(__file__).parent
    parser = argparse.ArgumentParser(prog="examples/run amqp_orders", description="The order service on AMQP 1.0.")
    parser.add_argument(
        "--url", help="a RabbitMQ 4 URL, such as amqp://guest:guest@localhost (default: an embedded broker)"
    )
    parser.add_argument(
        "--orders", type=Path, default=here / "orders.jsonl", help="input file with one JSON order per line"
    )
    options = parser.parse_args(arguments)
    logging.basicConfig(level=logging.CRITICAL)  # hide the tracebacks of the deliberately invalid orders
    return trio.run(run, options.url, options.orders, print)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
