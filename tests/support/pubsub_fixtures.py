"""What tests of Pub/Sub work with: the embedded service, Google's emulator, and topics with a subscription each.

async def test_this(embedded: EmbeddedPubSub, address: str) -> None:
async def test_that(emulator: str) -> None:              # skipped where there is none
"""

from __future__ import annotations

import socket
import time
import uuid
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping
from contextlib import asynccontextmanager
from typing import Any, Final

import pytest
import trio

from links.pubsub import EmbeddedPubSub, PubSubBroker
from links.pubsub.asyncio_bridge import open_bridge
from links.pubsub.wire import CREATE_SUBSCRIPTION, CREATE_TOPIC
from settlement import Ack, Delivery, Outcome
from tests.servers import shared
from tests.support.availability import skip_if_unavailable

__all__ = [
    "PROJECT",
    "Handler",
    "address",
    "embedded",
    "emulator",
    "full",
    "make",
    "new_name",
    "publish_numbers",
    "restarting",
    "service",
    "service_given",
    "until",
]

PROJECT: Final = "shop"


def full(kind: str, name: str) -> str:
    """The full name of a topic or a subscription."""
    return f"projects/{PROJECT}/{kind}s/{name}"


def new_name(what: str = "orders") -> str:
    """A name that nobody has used."""
    return f"{what}-{uuid.uuid4().hex[:12]}"


async def make(broker: PubSubBroker, name: str, **options: Any) -> str:
    """A topic and a subscription of one name, by an open broker; gives it. `options`: fields of the subscription."""
    await broker.life.call(CREATE_TOPIC, CREATE_TOPIC.request(name=full("topic", name)))
    wanted = {"ack_deadline_seconds": 10, **options}
    request = CREATE_SUBSCRIPTION.request(name=full("subscription", name), topic=full("topic", name), **wanted)
    await broker.life.call(CREATE_SUBSCRIPTION, request)
    return name


async def publish_numbers(broker: PubSubBroker, name: str, count: int) -> None:
    """Publish the numbers below `count` in any order, concurrently so that they share requests."""
    async with trio.open_nursery() as nursery:
        for number in range(count):
            nursery.start_soon(broker.publisher(name).publish, b"%d" % number)


@pytest.fixture
def embedded() -> EmbeddedPubSub:
    """A service of this test's; `address` serves it."""
    return EmbeddedPubSub()


@pytest.fixture
async def address(embedded: EmbeddedPubSub) -> AsyncGenerator[str, None]:
    """Where `embedded` is."""
    async with embedded.serve() as address:
        yield address


@pytest.fixture(scope="session")
def emulator() -> str:
    """The address of Google's emulator, which all workers share."""
    with skip_if_unavailable("the Pub/Sub emulator"):
        return shared.addresses("pubsub")[0]


@pytest.fixture(params=["embedded", "emulator"])
def service_given(request: pytest.FixtureRequest) -> str | None:
    """Where Google's is; None: the embedded one is asked for."""
    return str(request.getfixturevalue("emulator")) if request.param == "emulator" else None


@pytest.fixture
async def service(service_given: str | None) -> AsyncGenerator[str, None]:
    """The embedded service, and Google's emulator."""
    if service_given is not None:
        yield service_given
        return
    async with EmbeddedPubSub().serve() as address:
        yield address


class Handler:
    """Answers by the script, outcomes by body, one per call, then `Ack`; and remembers what it got, and when."""

    def __init__(self, script: Mapping[bytes, Iterable[Outcome]] | None = None, *, takes: float = 0.0) -> None:
        self._script = {body: iter(outcomes) for body, outcomes in (script or {}).items()}
        self._takes = takes
        self.seen: list[Delivery[bytes]] = []
        self.times: list[float] = []
        self._changed = trio.Event()

    async def __call__(self, delivery: Delivery[bytes]) -> Outcome:
        self.seen.append(delivery)
        self.times.append(trio.current_time())
        self._changed.set()
        self._changed = trio.Event()
        await trio.sleep(self._takes)
        return next(self._script.get(delivery.body, iter(())), Ack())

    @property
    def bodies(self) -> list[bytes]:
        return [delivery.body for delivery in self.seen]

    async def sees(self, count: int, within: float = 25.0) -> None:
        """Wait for so many calls."""
        deadline = time.monotonic() + within
        while len(self.seen) < count and time.monotonic() < deadline:
            with trio.move_on_after(1.0):
                await self._changed.wait()
        assert len(self.seen) >= count, f"{self.bodies}, of {count} within {within} s"


async def until(true: Callable[[], object], within: float = 25.0) -> None:
    """Wait until the condition holds. `within` is in real seconds on any clock, and less than the default lease."""
    deadline, pause = time.monotonic() + within, 0.005
    while not true() and time.monotonic() < deadline:
        await trio.sleep(pause := min(pause * 1.2, 0.2))
    assert true()


class Restarting:
    """An embedded service that may be taken away and come back at the same address."""

    def __init__(self, embedded: EmbeddedPubSub) -> None:
        self._embedded = embedded
        self._scope = trio.CancelScope()
        self._back = trio.Event()
        self._gone = trio.Event()

    async def run(self, *, task_status: trio.TaskStatus[str]) -> None:
        with socket.socket() as reserved:  # it does not listen, so the service may; nobody else gets the port meanwhile
            reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            reserved.bind(("127.0.0.1", 0))
            port, began = reserved.getsockname()[1], False
            while True:
                with trio.CancelScope() as self._scope:
                    async with self._embedded.serve(port) as address:
                        if not began:
                            began = True
                            task_status.started(address)
                        await trio.sleep_forever()
                self._gone.set()
                await self._back.wait()

    async def away(self) -> None:
        self._back, self._gone = trio.Event(), trio.Event()
        self._scope.cancel()
        await self._gone.wait()

    def back(self) -> None:
        self._back.set()


@asynccontextmanager
async def restarting(embedded: EmbeddedPubSub) -> AsyncGenerator[tuple[str, Restarting], None]:
    """Its address, and who takes it away."""
    async with open_bridge(5.0), trio.open_nursery() as nursery:
        made = Restarting(embedded)
        yield await nursery.start(made.run), made
        nursery.cancel_scope.cancel()
