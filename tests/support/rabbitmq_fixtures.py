"""Shared RabbitMQ nodes, with a separate user and queues for each test.

    pytestmark = [pytest.mark.amqp, pytest.mark.servers]

    async def test_this(rabbit: Rabbit) -> None:            # every version and queue type
        name = await rabbit.queue()

    @shapes(version="4.3", kind="quorum")                   # only these
    async def test_that(rabbit: Rabbit) -> None: ...

    @any_broker                                             # quorum queues, or the broker at TEST_AMQP_URL
    async def test_whatever(rabbit: Rabbit) -> None: ...

`rabbit.url` logs in as the test's user. Resources created through `rabbit` are deleted after the test.
"""

import json
import os
import socket
import struct
import time
import uuid
from base64 import b64encode
from collections.abc import Generator, Mapping
from contextlib import contextmanager
from typing import Any, Final
from urllib.error import HTTPError
from urllib.parse import quote, urlsplit
from urllib.request import Request, urlopen

import attrs
import pytest
import trio

from tests.servers import shared
from tests.servers.rabbitmq import FROM_DEBIAN, VERSIONS
from tests.support.availability import skip_if_unavailable
from tests.support.waiting import PATIENCE

SHAPES: Final = tuple((version, kind) for version in VERSIONS for kind in ("quorum", "classic"))
"""Every combination of version and queue type."""
DEFAULT_VERSION: Final = os.environ.get("TEST_RABBITMQ_VERSION") or "4.3"
"""The version that every run tests. The others need `--long`."""
assert DEFAULT_VERSION in VERSIONS, f"TEST_RABBITMQ_VERSION must be one of {VERSIONS}"
GIVEN: Final = os.environ.get("TEST_AMQP_URL", "")
"""The URL of an external broker, if one is configured."""

_COUNT_TIMEOUT: Final = 0.25
"""Seconds that RabbitMQ waits for a quorum queue's ready count before it reports 0."""


# --- nodes


@attrs.frozen
class Node:
    version: str
    """One of `VERSIONS`, or empty for an external broker."""
    url: str = attrs.field(repr=False)
    """Logs in as guest, unless the broker is external."""
    management_url: str | None = attrs.field(repr=False)
    """None for an external broker."""

    @property
    def host(self) -> str:
        return urlsplit(self.url).hostname or ""

    @property
    def port(self) -> int:
        return urlsplit(self.url).port or 5672


def node(version: str) -> Node:
    """Return the node that all workers share. Skip the test if this version cannot be installed."""
    with skip_if_unavailable(f"RabbitMQ {version}", optional=version in FROM_DEBIAN and version != DEFAULT_VERSION):
        return Node(version, *shared.addresses(f"rabbitmq-{version}"))


# --- per-test resources


@attrs.frozen
class Depth:
    ready: int
    unacknowledged: int


@attrs.define
class Rabbit:
    """A node, a queue type and a per-test user with full permissions but no management access."""

    node: Node
    kind: str
    """quorum or classic."""
    user: str = attrs.field(factory=lambda: f"test-{uuid.uuid4().hex[:12]}")
    _created: list[str] = attrs.field(factory=list[str])

    @property
    def url(self) -> str:
        if self.node.management_url is None:
            return self.node.url
        return f"amqp://{self.user}:{self.user}@{self.node.host}:{self.node.port}"

    async def queue(self, arguments: Mapping[str, object] | None = None, kind: str | None = None) -> str:
        """Create a queue and return its name. An external broker must create the queue on attach."""
        name = f"{self.user}.{uuid.uuid4().hex[:8]}"
        if self.node.management_url is not None or arguments or kind:
            await self.declare(name, arguments, kind)
        return name

    async def declare(self, name: str, arguments: Mapping[str, object] | None = None, kind: str | None = None) -> None:
        """Declare a durable queue, of type `self.kind` by default."""
        merged = {"x-queue-type": kind or self.kind, **(arguments or {})}
        await self.put(_queue(name), {"durable": True, "arguments": merged})

    def deletes(self, *names: str) -> None:
        """Delete these queues after the test, although something else creates them."""
        self._created += map(_queue, names)

    async def delete(self, name: str) -> None:
        """Delete a queue if it exists."""
        await self._request("DELETE", _queue(name))

    async def depth(self, name: str) -> Depth:
        """Return a queue's message counts. The unacknowledged count lags, typically by 0.2 s."""
        info = await self._request("GET", f"{_queue(name)}?disable_stats=true&enable_queue_totals=true")
        ready = await trio.to_thread.run_sync(count_ready, self.node, name)
        return Depth(ready, info.get("messages_unacknowledged", 0))

    async def until_depth(self, name: str, ready: int, unacknowledged: int = 0) -> None:
        """Wait for a queue to have these message counts."""
        deadline = trio.current_time() + PATIENCE
        while (depth := await self.depth(name)) != Depth(ready, unacknowledged):
            assert trio.current_time() < deadline, f"{name} still holds {depth}"
            await trio.sleep(0.02)

    async def connections(self) -> list[str]:
        """Return the names of the test user's connections. New connections are listed after a short delay."""
        return [each["name"] for each in await self._request("GET", f"connections/username/{self.user}")]

    async def close_connections(self) -> None:
        """Make the broker close the test user's listed connections, which fail with amqp:internal-error."""
        await self._request("DELETE", f"connections/username/{self.user}")

    async def put_user(self, name: str, password: str, permission: str = ".*") -> None:
        """Create a user who can configure, write and read the resources that match `permission`."""
        await trio.to_thread.run_sync(self._put_user, name, password, permission)

    async def put_policy(self, pattern: str, definition: Mapping[str, object]) -> None:
        """Create a policy for the queues that match `pattern`."""
        path = f"policies/%2F/{self.user}.{uuid.uuid4().hex[:8]}"
        await self.put(path, {"pattern": pattern, "definition": definition, "apply-to": "queues"})

    async def put(self, path: str, body: Mapping[str, object]) -> None:
        """Create a resource through the HTTP API, to be deleted after the test."""
        self._created.append(path)
        await self._request("PUT", path, body)

    async def _request(self, method: str, path: str, body: Mapping[str, object] | None = None) -> Any:
        return await trio.to_thread.run_sync(manage, self.node, method, path, body)

    def _put_user(self, name: str, password: str, permission: str) -> None:
        self._created.append(f"users/{name}")
        manage(self.node, "PUT", f"users/{name}", {"password": password, "tags": ""})
        rights = {"configure": permission, "write": permission, "read": permission}
        manage(self.node, "PUT", f"permissions/%2F/{name}", rights)

    def arrive(self) -> None:
        """Create the test user. This blocks, so that synchronous fixtures can call it."""
        self._put_user(self.user, self.user, ".*")

    def leave(self) -> None:
        """Delete the test's resources. This blocks."""
        for path in reversed(self._created):
            manage(self.node, "DELETE", path)


def _queue(name: str) -> str:
    return f"queues/%2F/{quote(name, safe='')}"


# --- blocking requests to a node


def manage(node: Node, method: str, path: str, body: Mapping[str, object] | None = None) -> Any:
    """Call the management HTTP API. Deleting a missing resource is not an error."""
    assert node.management_url is not None, "this test needs the management API, so it cannot use @any_broker"
    url = urlsplit(node.management_url)
    request = Request(
        f"http://{url.hostname}:{url.port}/api/{path}",
        None if body is None else json.dumps(body).encode(),
        {
            "Authorization": "Basic " + b64encode(f"{url.username}:{url.password}".encode()).decode(),
            "Content-Type": "application/json",
        },
        method=method,
    )
    try:
        with urlopen(request, timeout=10) as response:  # noqa: S310  (a local test node)
            return json.loads(response.read() or b"null")
    except HTTPError as error:
        with error:
            if method == "DELETE" and error.code == 404:
                return None
            raise AssertionError(f"{method} {path}: {error.code} {error.read().decode()}") from None


def count_ready(node: Node, queue: str) -> int:
    """Return the ready count from a passive AMQP 0-9-1 declare, because the HTTP API's statistics lag."""
    with socket.create_connection((node.host, node.port), timeout=10) as connection:
        stream = connection.makefile("rwb")

        def send(channel: int, method: tuple[int, int], arguments: bytes) -> None:
            payload = struct.pack(">HH", *method) + arguments
            stream.write(struct.pack(">BHI", 1, channel, len(payload)) + payload + b"\xce")
            stream.flush()

        def expect(method: tuple[int, int]) -> bytes:
            _, _, size = struct.unpack(">BHI", stream.read(7))
            payload = stream.read(size + 1)
            assert struct.unpack(">HH", payload[:4]) == method, payload
            return payload[4:-1]

        with stream:
            stream.write(b"AMQP\0\0\x09\x01")
            stream.flush()
            expect((10, 10))
            send(
                0, (10, 11), struct.pack(">I", 0) + b"\5PLAIN" + struct.pack(">I", 12) + b"\0guest\0guest" + b"\5en_US"
            )
            send(0, (10, 31), expect((10, 30))[:6] + struct.pack(">H", 0))  # accept the limits; no heartbeats
            send(0, (10, 40), b"\1/\0\0")
            expect((10, 41))
            send(1, (20, 10), b"\0")
            expect((20, 11))
            ready, deadline, elapsed = 0, time.monotonic() + 10, _COUNT_TIMEOUT
            while not ready and elapsed >= _COUNT_TIMEOUT:  # a slow 0 may be a timeout
                start = time.monotonic()
                assert start < deadline, f"the leader of {queue} did not report its ready count"
                send(1, (50, 10), struct.pack(">HB", 0, len(queue)) + queue.encode() + b"\1" + struct.pack(">I", 0))
                ready = struct.unpack(">II", expect((50, 11))[-8:])[0]
                elapsed = time.monotonic() - start
            send(0, (10, 50), struct.pack(">HBHH", 200, 0, 0, 0))
            expect((10, 51))
            return ready


# --- for pytest


def version_marks(version: str) -> list[pytest.MarkDecorator]:
    """Return the marks of a test on this version."""
    return [] if version == DEFAULT_VERSION else [pytest.mark.long]


def _param(shape: tuple[str, str]) -> Any:
    return pytest.param(shape, marks=version_marks(shape[0]))


def shapes(version: str | None = None, kind: str | None = None) -> pytest.MarkDecorator:
    """Run a test only on the given version or queue type."""
    chosen = [_param(shape) for shape in SHAPES if version in (None, shape[0]) and kind in (None, shape[1])]
    return pytest.mark.parametrize("rabbit", chosen, ids="-".join, indirect=True)


any_broker = pytest.mark.parametrize(
    "rabbit",
    [("", "")] if GIVEN else [_param((version, "quorum")) for version in VERSIONS],
    ids="-".join if not GIVEN else ["given"],
    indirect=True,
)
"""Marks a test that needs only a URL and a queue name, so it can run on an external broker."""


@pytest.fixture(params=[_param(shape) for shape in SHAPES], ids="-".join)
def rabbit(request: pytest.FixtureRequest) -> Generator[Rabbit]:
    """Yield a `Rabbit` for every version and queue type, unless `shapes` or `any_broker` restricts them."""
    version, kind = request.param
    markers = {marker.name for marker in request.node.iter_markers()}
    assert markers >= {"amqp", "servers"}, "RabbitMQ tests need the amqp and servers markers"
    if not version:
        yield Rabbit(Node("", GIVEN, None), "")
        return
    with rabbit_of(version, kind) as rabbit:
        yield rabbit


@contextmanager
def rabbit_of(version: str, kind: str) -> Generator[Rabbit]:
    """Yield a `Rabbit` on the shared node of this version."""
    if GIVEN:
        pytest.skip("needs a RabbitMQ node managed by the test suite, but TEST_AMQP_URL is set")
    rabbit = Rabbit(node(version), kind)
    rabbit.arrive()
    try:
        yield rabbit
    finally:
        rabbit.leave()
