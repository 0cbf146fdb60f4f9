"""`amqp-consume-CREDIT`, `amqp-read-CREDIT`: consume 1 KiB messages from a RabbitMQ quorum queue.

The figure is client CPU time per message, because RabbitMQ shares the machine and limits the rate.

Target ratios: Container 5 (`amqp-read`: 4), rhea 1.1, bare engine 0.8 (`amqp-read`: 0.9).
"""

from __future__ import annotations

import gc
import statistics
from collections.abc import Callable
from typing import Final, TypeAlias

import trio

from benchmarks.amqp_peers import Rhea, consume, rabbitmq_client
from benchmarks.amqp_rabbit import BODY, HEADERS, Rabbit, bare_connection, rabbitmq
from benchmarks.drive import drive, nothing
from benchmarks.result import Result
from benchmarks.stopwatch import Stopwatch, Timing, median
from links.amqp import AmqpBroker
from links.amqp.engine.events import ACCEPTED, Terminus
from links.amqp.wire.headers import Headers, identity
from links.amqp.wire.sections import quick
from links.amqp.wire.values import LONG_BINARY
from settlement import Ack, Delivery, Outcome

CONCURRENCY: Final = 32
CREDITS: Final = (200, 1000)
WITH_RHEA: Final = 1000
ROUNDS: Final = 4

Side: TypeAlias = Callable[[Rabbit, int, int, bool], Timing]
"""Consumes one round, given the node, the message count, the credit and whether to read each message."""


async def read(delivery: Delivery[bytes]) -> Outcome:
    """Read body, message id and one header."""
    assert len(delivery.body) == len(BODY)
    assert delivery.id
    assert delivery.headers["kind"] == HEADERS["kind"]
    return Ack()


def ours(rabbit: Rabbit, count: int, credit: int, reads: bool) -> Timing:
    """Consume through the runtime."""
    queue = AmqpBroker(rabbit.url).queue(rabbit.queue, credit=credit)
    stopwatch = Stopwatch()
    trio.run(drive, queue, count, CONCURRENCY, stopwatch, read if reads else nothing)
    return stopwatch.timing(count)


def bare(rabbit: Rabbit, count: int, credit: int, reads: bool) -> Timing:
    """Consume with the protocol engine alone."""
    stopwatch = Stopwatch()
    trio.run(_bare, rabbit, count, credit, reads, stopwatch)
    return stopwatch.timing(count)


async def _bare(rabbit: Rabbit, count: int, credit: int, reads: bool, stopwatch: Stopwatch) -> None:
    async with bare_connection(rabbit.url) as connection:
        receiver = connection.attach_receiver(await connection.begin(), Terminus(rabbit.address))
        await receiver.attached()
        stopwatch()
        receiver.grant(credit)
        remaining = count
        while remaining:
            for arrival in await receiver.receive(remaining):
                _decode(arrival.raw, reads)
                receiver.settle(arrival, ACCEPTED)
                receiver.grant(1)
                remaining -= 1
    stopwatch()


def _decode(raw: bytes, reads: bool) -> None:
    """Decode the same parts of a message as the link and the handler do."""
    found = quick(raw)
    assert found is not None
    _, properties, application_properties, offset = found
    body = raw[offset + 5 :] if raw[offset] == LONG_BINARY else raw[offset + 2 :]
    if reads:
        assert len(body) == len(BODY)
        assert identity(raw, properties)[0]
        assert Headers(raw, properties, application_properties)["kind"] == HEADERS["kind"]


def once(side: Side, rabbit: Rabbit, count: int, credit: int, reads: bool) -> Timing:
    """Fill the queue, measure one round and check that the queue is empty."""
    trio.run(rabbit.fill, count)
    gc.collect()
    elapsed = side(rabbit, count, credit, reads)
    trio.run(rabbit.check, 0)
    return elapsed


def run(*, quick: bool) -> list[Result]:
    """`amqp-consume`."""
    return measure("amqp-consume", quick=quick, reads=False)


def measure(case: str, *, quick: bool, reads: bool) -> list[Result]:
    """Each credit, each peer, interleaved rounds, medians."""
    count = 10_000 if quick else 40_000
    results: list[Result] = []
    with rabbitmq() as rabbit:
        if rabbit is None:
            return []
        rhea, client = Rhea.installed(), rabbitmq_client()
        for credit in CREDITS:
            peers: dict[str, tuple[str, Side]] = {
                "": ("proton's Container", consume),
                "-bare": ("our engine without link and runtime", bare),
            }
            if client is not None and credit == CREDITS[0]:
                peers["-rabbitmq"] = "rabbitmq-amqp-python-client", client
            if rhea is not None and credit == WITH_RHEA:
                peers["-rhea"] = "rhea on node", rhea.consume
            mine: list[Timing] = []
            theirs: dict[str, list[Timing]] = {suffix: [] for suffix in peers}
            for _ in range(ROUNDS):
                mine.append(once(ours, rabbit, count, credit, reads))
                for suffix, (_, side) in peers.items():
                    theirs[suffix].append(once(side, rabbit, count, credit, reads))
            for suffix, (name, _) in peers.items():
                results.append(result(f"{case}-{credit}{suffix}", mine, theirs[suffix], name))
    return results


def result(case: str, mine: list[Timing], theirs: list[Timing], peer: str) -> Result:
    """What the rounds came to."""
    middle, other = median(mine), median(theirs)
    return Result(
        case=case,
        ours=middle.cpu,
        peer=other.cpu,
        peer_name=peer,
        ratio=statistics.median(their.cpu / my.cpu for my, their in zip(mine, theirs, strict=True)),
        unit="µs of CPU per message",
        aside=f"on the wall: ours {middle.rate:.0f}, peer {other.rate:.0f} messages per second",
    )
