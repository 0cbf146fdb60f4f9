"""`pubsub-consume-N`: consume 1 KiB messages, at most N per response, against Google's client.

Target ratios: 1.5 at N=100 (batches: 2.5), 3 at N=10, 4 at N=1, and 2 on Google's emulator.
"""

from __future__ import annotations

import gc
import os
import threading
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from itertools import count as counter
from typing import Any, Final, TypeAlias

import trio
from google.cloud import pubsub_v1  # pyright: ignore[reportMissingTypeStubs]

from benchmarks.drive import drive, drive_batches, nothing
from benchmarks.pubsub_service import PROJECT, Service, embedded, emulator
from benchmarks.result import Result
from benchmarks.stopwatch import Stopwatch, Timing, median
from links.pubsub import PubSubBroker

CONCURRENCY: Final = 32
BATCH: Final = 100
ROUNDS: Final = 3
COUNTS: Final = {100: 40_000, 10: 20_000, 1: 10_000}
"""Messages per round, by messages per response."""

Side: TypeAlias = Callable[[Service, str, int], Timing]
_numbers = counter(1)


def ours(service: Service, name: str, count: int) -> Timing:
    """Consume through the runtime."""
    source = PubSubBroker(PROJECT, emulator=service.address).subscription(name)
    stopwatch = Stopwatch()
    trio.run(drive, source, count, CONCURRENCY, stopwatch, nothing)
    return stopwatch.timing(count)


def batches(service: Service, name: str, count: int) -> Timing:
    """Consume through a `BatchSubscription`."""
    source = PubSubBroker(PROJECT, emulator=service.address).subscription(name)
    stopwatch = Stopwatch()
    trio.run(drive_batches, source, count, BATCH, stopwatch)
    return stopwatch.timing(count)


def google_client(kind: str, service: Service) -> Any:
    """`SubscriberClient` or `PublisherClient`, of this service; they take the address from the environment alone."""
    os.environ["PUBSUB_EMULATOR_HOST"] = service.address
    try:
        return getattr(pubsub_v1, kind)()
    finally:
        del os.environ["PUBSUB_EMULATOR_HOST"]


def google(service: Service, name: str, count: int) -> Timing:
    """Consume with the streaming pull of Google's client."""
    subscriber = google_client("SubscriberClient", service)
    done, seen, stopwatch = threading.Event(), counter(1), Stopwatch()

    def callback(message: Any) -> None:
        number = next(seen)
        if number == 1:
            stopwatch()  # connecting does not count on either side
        message.ack()
        if number == count:
            done.set()

    future = subscriber.subscribe(f"projects/{PROJECT}/subscriptions/{name}", callback=callback)
    assert done.wait(300)
    stopwatch()
    future.cancel()
    future.result(30)
    subscriber.close()
    return stopwatch.timing(count)


def once(side: Side, service: Service, count: int) -> Timing:
    """Measure one round on a new subscription."""
    name = f"round-{next(_numbers)}"
    service.create(name)
    service.fill(name, count)
    gc.collect()
    return side(service, name, count)


def run(*, quick: bool) -> list[Result]:
    """Each number in a response, interleaved rounds, medians."""
    results: list[Result] = []
    for size, most in COUNTS.items():
        with embedded(size) as service:
            sides: dict[str, Side] = {"": ours, "-google": google}
            if size == BATCH:
                sides["-batch"] = batches
            elapsed = _rounds(sides, service, most // 4 if quick else most)
        theirs = median(elapsed.pop("-google"))
        for suffix, each in elapsed.items():
            mine = median(each)
            results.append(result(f"pubsub-consume-{size}{suffix}", mine, theirs, by_cpu=False))
    with ExitStack() as stack:
        if (service_or_none := stack.enter_context(emulator())) is not None:
            elapsed = _rounds({"": ours, "-google": google}, service_or_none, 2_000 if quick else 10_000)
            results.append(
                result("pubsub-consume-emulator", median(elapsed[""]), median(elapsed["-google"]), by_cpu=True)
            )
    return results


def _rounds(sides: Mapping[str, Side], service: Service, count: int) -> dict[str, list[Timing]]:
    elapsed: dict[str, list[Timing]] = {suffix: [] for suffix in sides}
    for _ in range(ROUNDS):
        for suffix, side in sides.items():
            elapsed[suffix].append(once(side, service, count))
    return elapsed


def result(case: str, mine: Timing, theirs: Timing, *, by_cpu: bool) -> Result:
    """By the rate on the wall, or by the CPU of the client."""
    aside = f"CPU {mine.cpu:.1f} and {theirs.cpu:.1f} µs, {mine.rate:.0f} and {theirs.rate:.0f} messages/s"
    create = partial(Result, case, peer_name="Google's client", aside=aside)
    if by_cpu:
        return create(ours=mine.cpu, peer=theirs.cpu, ratio=theirs.cpu / mine.cpu, unit="µs of CPU")
    return create(ours=mine.rate, peer=theirs.rate, ratio=mine.rate / theirs.rate, unit="messages/s")
