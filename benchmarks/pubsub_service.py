"""A Pub/Sub for the cases: our embedded service in a process of its own, or Google's emulator, each with a backlog."""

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
from links.pubsub.wire import CREATE_SUBSCRIPTION, CREATE_TOPIC
from tests.servers.packages import Unavailable
from tests.servers.pubsub import an_emulator

PROJECT: Final = "bench"
BODY: Final = b"x" * 1024
TASKS: Final = 2_000
"""That publish at once."""


@attrs.frozen
class Service:
    """One that runs."""

    address: str

    def make(self, name: str, *, subscribed: bool = True) -> None:
        """A topic and a subscription of this name."""
        trio.run(self._make, name, subscribed)

    async def _make(self, name: str, subscribed: bool) -> None:
        broker = PubSubBroker(PROJECT, emulator=self.address)
        topic, subscription = f"projects/{PROJECT}/topics/{name}", f"projects/{PROJECT}/subscriptions/{name}"
        async with broker.connect():
            await broker.life.call(CREATE_TOPIC, CREATE_TOPIC.request(name=topic))
            if subscribed:
                wanted = CREATE_SUBSCRIPTION.request(name=subscription, topic=topic, ack_deadline_seconds=60)
                await broker.life.call(CREATE_SUBSCRIPTION, wanted)

    def fill(self, name: str, count: int) -> None:
        """So many messages wait in the subscription."""
        trio.run(self.publish, name, count, Stopwatch())

    async def publish(self, name: str, count: int, stopwatch: Stopwatch) -> None:
        """By many tasks, each of which waits for its answer."""
        broker = PubSubBroker(PROJECT, emulator=self.address)
        left = iter(range(count))

        async def some() -> None:
            publisher = broker.publisher(name)
            for _ in left:
                await publisher.publish(BODY)

        async with broker.connect():
            await broker.publisher(name).publish(BODY)
            next(left)
            stopwatch()
            async with trio.open_nursery() as nursery:
                for _ in range(min(TASKS, count)):
                    nursery.start_soon(some)
            stopwatch()


@contextmanager
def embedded(per_response: int) -> Generator[Service, None, None]:
    """Ours, with so many messages in a response at most."""
    command = [sys.executable, "-m", "benchmarks.pubsub_service", str(per_response)]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)  # noqa: S603 -- our own
    try:
        assert process.stdout is not None
        yield Service(process.stdout.readline().strip())
    finally:
        process.kill()
        process.communicate(timeout=10)


@contextmanager
def emulator() -> Generator[Service | None, None, None]:
    """Google's; None: there is none."""
    try:
        with an_emulator() as address:
            yield Service(address)
    except Unavailable as why:
        print(f"left out: {why}")
        yield None


async def _serve(per_response: int) -> None:
    service = EmbeddedPubSub()
    service.faults.per_response = per_response
    async with service.serve() as address:
        print(address, flush=True)
        await trio.sleep_forever()


if __name__ == "__main__":
    trio.run(_serve, int(sys.argv[1]))
