"""Run the order service from `orders.py` on Google Pub/Sub.

The example creates its topics and subscriptions with a dead-letter policy, publishes a file of orders in batches, and
handles eight at a time. A delayed order stays leased until its delay ends, and is then nacked. After five failed
attempts, Pub/Sub moves an order to the dead-letter topic, which a second subscription consumes.

Halfway through, the service is cancelled and restarted, and the orders that were in flight are redelivered. At the end,
the ledgers are checked against the input file.

By default it uses the embedded server, which keeps messages in memory and is meant for experiments and tests.

With `--project`, the topics `example-orders` and `example-orders-dead` and their subscriptions of the same names remain
afterwards. The Pub/Sub service agent needs permission to publish to the dead-letter topic and to acknowledge messages
on the `example-orders` subscription.

With `--emulator`, the library dead-letters an order on its first exception, because Google's emulator loses the
messages that it should move from a subscription with message ordering.
"""

from __future__ import annotations

import argparse
import logging
import sys
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import trio

from actors import Runtime, Subscription, connected
from examples.orders import CONCURRENCY, Equation, Order, decode, fulfil, report
from links.pubsub import EmbeddedPubSub, PubSubBroker
from settlement import DeadLetter, Delivery, Ledger, Policy, Retry

ORDERS, DEAD = "example-orders", "example-orders-dead"
ATTEMPTS = 5
"""The lowest retry limit that Pub/Sub accepts."""
STUCK = 30.0
"""Seconds without progress after which the example stops waiting."""
QUIET = 5.0
"""The timeout used instead if acknowledgements with an unknown result could account for all missing orders."""


@asynccontextmanager
async def a_broker(
    project: str, emulator: str | None, embedded: EmbeddedPubSub | None
) -> AsyncGenerator[PubSubBroker, None]:
    """Start the embedded server, if one is given, and yield a connected broker."""
    async with AsyncExitStack() as stack:
        if embedded is not None:
            emulator = await stack.enter_async_context(embedded.serve())
        broker = PubSubBroker(project, emulator=emulator)
        await stack.enter_async_context(connected(broker))
        yield broker


class Letters:
    """A handler for the dead-letter topic that counts duplicates.

    An order cancelled between its dead-letter publish and its settlement is dead-lettered again, with a new message id.
    """

    def __init__(self) -> None:
        self._seen: set[tuple[str, bytes]] = set()

    async def report(self, delivery: Delivery[bytes]) -> None:
        """Record a dead letter and acknowledge it."""
        self._seen.add((delivery.id, delivery.body))
        await report(delivery)

    @property
    def again(self) -> int:
        """The number of dead letters that repeat an earlier order."""
        return len(self._seen) - len({body for _, body in self._seen})


def subscriptions(
    broker: PubSubBroker, letters: Letters, *, moves: bool
) -> tuple[Subscription[Order], Subscription[bytes]]:
    """Subscribe to the orders and to their dead-letter topic.

    If `server_dead_letters` is false, the library dead-letters failing orders instead of leaving that to Pub/Sub.
    """
    orders = Subscription(
        broker.subscription(ORDERS, create_with_topic=ORDERS),
        fulfil,
        decode=decode,
        policy=Policy(max_attempts=ATTEMPTS, dead_letter=DEAD, on_error=Retry() if moves else DeadLetter()),
        concurrency=CONCURRENCY,
    )
    return orders, Subscription(broker.subscription(DEAD, create_with_topic=DEAD), letters.report)


def done(starts: Sequence[tuple[Ledger, Ledger]]) -> int:
    """Count the orders that were acknowledged, dropped or consumed from the dead-letter topic."""
    return sum(orders.acked + orders.dropped + dead.acked for orders, dead in starts)


async def serve(
    broker: PubSubBroker,
    lines: Sequence[bytes],
    letters: Letters,
    before: Sequence[tuple[Ledger, Ledger]],
    *,
    cancel_at: int,
    moves: bool,
) -> tuple[Ledger, Ledger]:
    """Publish `lines`, run the service until `stop_at` orders are finished, and return its two ledgers.

    `earlier` holds the ledgers of earlier starts. The first start ends by cancellation and a later one by draining. The
    service is also drained if progress stalls.
    """
    runtime = Runtime(*subscriptions(broker, letters, moves=moves), grace=5.0)
    unknown = sum(ledger.unknown for books in before for ledger in books)
    async with trio.open_nursery() as nursery:
        await nursery.start(runtime.run)  # creates the topics and subscriptions
        publisher = broker.publisher(ORDERS)
        for line in lines:
            nursery.start_soon(publisher.publish, line)
        last, moved = -1, trio.current_time()
        while True:
            now = done([*before, (runtime.ledger(ORDERS), runtime.ledger(DEAD))]) - letters.again
            if now != last:
                last, moved = now, trio.current_time()
            if now >= cancel_at and not before:
                nursery.cancel_scope.cancel()
            elif now >= cancel_at or trio.current_time() > moved + (QUIET if now + unknown >= cancel_at else STUCK):
                runtime.drain()
                break
            await trio.sleep(0.05)
    return runtime.ledger(ORDERS), runtime.ledger(DEAD)


async def run(
    project: str, emulator: str | None, embedded: EmbeddedPubSub | None, path: Path, say: Callable[[str], None]
) -> int:
    """Publish and handle the orders, check the ledgers, and return the exit status."""
    lines, letters = path.read_bytes().splitlines(), Letters()
    async with a_broker(project, emulator, embedded) as broker:
        say(f"publishing {len(lines)} lines to {ORDERS} on {broker.name}")
        moves = emulator is None
        starts = [await serve(broker, lines, letters, [], cancel_at=len(lines) // 2, moves=moves)]
        say("cancelled in the middle; starting again")
        starts.append(await serve(broker, [], letters, starts, cancel_at=len(lines), moves=moves))
    for number, books in enumerate(starts, 1):
        for name, ledger in zip((ORDERS, DEAD), books, strict=True):
            say(f"ledger, start {number}, {name}: {ledger.deliveries}")
    orders, dead = ([books[which] for books in starts] for which in (0, 1))
    right = (
        (sum(ledger.acked for ledger in orders), "acked"),
        (sum(ledger.dropped for ledger in orders), "dropped"),
        (sum(ledger.acked for ledger in dead), "dead orders acked"),
    )
    again = f", including {letters.again} duplicate dead letters" if letters.again else ""
    equation = Equation(
        (len(lines) + letters.again, f"lines published{again}"),
        right,
        slack=sum(ledger.unknown for books in starts for ledger in books),
    )
    say(f"  {equation}")
    left = 0
    if embedded is not None:  # real Pub/Sub reports its backlog only through Cloud Monitoring
        left = sum(embedded.size(f"projects/{project}/subscriptions/{name}") for name in (ORDERS, DEAD))
        say(f"{left} left on the server")
    if equation.difference or left or not all(ledger.balanced for books in starts for ledger in books):
        say("ledger does not balance")
        return 1
    say("ledger balances")
    return 0


def main(arguments: Sequence[str]) -> int:
    """Run the example and return the exit status."""
    here = Path(__file__).parent
    parser = argparse.ArgumentParser(prog="examples/run pubsub_orders", description="The order service on Pub/Sub.")
    where = parser.add_mutually_exclusive_group()
    where.add_argument("--emulator", metavar="HOST:PORT", help="use a Pub/Sub emulator (default: an embedded server)")
    where.add_argument("--project", help="use this Google Cloud project, with Application Default Credentials")
    parser.add_argument(
        "--orders", type=Path, default=here / "orders.jsonl", help="input file with one JSON order per line"
    )
    options = parser.parse_args(arguments)
    logging.basicConfig(level=logging.CRITICAL)  # hide the tracebacks of the deliberately invalid orders
    embedded = EmbeddedPubSub() if options.emulator is None and options.project is None else None
    return trio.run(run, options.project or "example", options.emulator, embedded, options.orders, print)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
