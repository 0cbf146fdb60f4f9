"""Run the embedded Pub/Sub service in a separate process, and prepare topics on it or on the emulator."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Generator
from contextlib import contextmanager
from typing import Final

import attrs
import trio

from benchmarks.stopwatch import Stopwatch
from links.pubsub import EmbeddedPubSub, PubSubBroker
from links.pubsub.connections.wire import CREATE_SUBSCRIPTION, CREATE_TOPIC

PROJECT: Final = "bench"
BODY: Final = b"x" * 1024
TASKS: Final = 2_000
"""The number of tasks that publish concurrently."""


@attrs.frozen
class Service:
    """A running Pub/Sub service."""

    address: str

    def create(self, name: str, *, subscribed: bool = True) -> None:
        """Create a topic and, if `subscribed`, a subscription of the same name."""
        trio.run(self._create, name, subscribed)

    async def _create(self, name: str, subscribed: bool) -> None:
        broker = PubSubBroker(PROJECT, emulator=self.address)
        topic, subscription = f"projects/{PROJECT}/topics/{name}", f"projects/{PROJECT}/subscriptions/{name}"
        async with broker.connect():
            await broker.connection.call(CREATE_TOPIC, CREATE_TOPIC.request(name=topic))
            if subscribed:
                subscription_request = CREATE_SUBSCRIPTION.request(
                    name=subscription, topic=topic, ack_deadline_seconds=60
                )
                await broker.connection.call(CREATE_SUBSCRIPTION, subscription_request)

    def fill(self, name: str, count: int) -> None:
        """Publish a backlog of `count` messages."""
        trio.run(self.publish, name, count, Stopwatch())

    async def publish(self, name: str, count: int, stopwatch: Stopwatch) -> None:
        """Publish from many tasks, each of which waits for one message id at a time."""
        broker = PubSubBroker(PROJECT, emulator=self.address)
        remaining = iter(range(count))

        async def publish_remaining() -> None:
            publisher = broker.publisher(name)
            for _ in remaining:
                await publisher.publish(BODY)

        async with broker.connect():
            await broker.publisher(name).publish(BODY)
            next(remaining)
            stopwatch()
            async with trio.open_nursery() as nursery:
                for _ in range(min(TASKS, count)):
                    nursery.start_soon(publish_remaining)
            stopwatch()


@contextmanager
def embedded(per_response: int, latency: float = 0.0) -> Generator[Service, None, None]:
    """Run the embedded service with at most `per_response` messages per response."""
    command = [sys.executable, "-m", "benchmarks.pubsub.service", str(per_response), str(latency)]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)  # noqa: S603 -- runs this module
    try:
        assert process.stdout is not None
        yield Service(process.stdout.readline().strip())
    finally:
        process.kill()
        process.communicate(timeout=10)


async def _serve(per_response: int, latency: float) -> None:
    service = EmbeddedPubSub()
    service.faults.per_response = per_response
    service.faults.latency = latency
    service.faults.stream_lifetime = None  # a slow round must not pay for a new stream
    service.faults.early_headers = True  # otherwise our clock would start only after the first response
    async with service.serve() as address:
        print(address, flush=True)
        await trio.sleep_forever()


if __name__ == "__main__":
    trio.run(_serve, int(sys.argv[1]), float(sys.argv[2]))
