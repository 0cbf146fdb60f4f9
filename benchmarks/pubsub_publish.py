"""`pubsub-publish`: publish 1 KiB messages and wait for their ids, against Google's client. Target ratio: 1.5."""

from __future__ import annotations

import gc
from typing import Any, Final

import trio

from benchmarks.pubsub_consume import ROUNDS, google_client, result
from benchmarks.pubsub_service import BODY, PROJECT, Service, embedded
from benchmarks.result import Result
from benchmarks.stopwatch import Stopwatch, Timing, median

TOPIC: Final = "published"


def ours(service: Service, count: int) -> Timing:
    """Publish with this library."""
    stopwatch = Stopwatch()
    trio.run(service.publish, TOPIC, count, stopwatch)
    return stopwatch.timing(count)


def google(service: Service, count: int) -> Timing:
    """Pass all messages to Google's client, then wait for the futures."""
    publisher: Any = google_client("PublisherClient", service)
    topic = publisher.topic_path(PROJECT, TOPIC)
    publisher.publish(topic, BODY).result(30)  # connecting does not count on either side
    stopwatch = Stopwatch()
    stopwatch()
    futures = [publisher.publish(topic, BODY) for _ in range(count)]
    for future in futures:
        future.result(60)
    stopwatch()
    publisher.stop()
    return stopwatch.timing(count)


def run(*, quick: bool) -> list[Result]:
    """Interleaved rounds, medians."""
    count = 5_000 if quick else 30_000
    mine: list[Timing] = []
    theirs: list[Timing] = []
    with embedded(100) as service:
        service.create(TOPIC, subscribed=False)  # so that the service keeps nothing
        for _ in range(ROUNDS):
            gc.collect()
            mine.append(ours(service, count))
            gc.collect()
            theirs.append(google(service, count))
    return [result("pubsub-publish", median(mine), median(theirs), by_cpu=False)]
