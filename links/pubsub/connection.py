"""A broker's gRPC channel and the calls made on it.

The channel reconnects automatically, so a transient failure ends calls and streams but not the connection. Closing the
connection waits for links to close and for pending publishes to finish.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncGenerator, Callable, Generator
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager, suppress
from typing import Any, Final
from urllib.parse import quote

import grpc
import trio

from links.errors import ConnectionBroken
from links.pubsub.ack_results import NOT_SENT, Failure
from links.pubsub.asyncio_bridge import AsyncioBridge
from links.pubsub.wire import Method, failure_of

__all__ = ["CallFailed", "PubSubConnection", "connect", "routing", "until_ready"]

_OPTIONS: Final = (
    ("grpc.max_receive_message_length", -1),
    ("grpc.max_send_message_length", -1),
    ("grpc.max_metadata_size", 4 * 2**20),
    ("grpc.keepalive_time_ms", 30_000),
    ("grpc.initial_reconnect_backoff_ms", 200),
    ("grpc.min_reconnect_backoff_ms", 10_000),
    ("grpc.max_reconnect_backoff_ms", 5_000),
    ("grpc.use_local_subchannel_pool", 1),  # otherwise another broker's backoff delays this one
)
"""Message sizes are left for Pub/Sub to check. The short backoff finds a restarted server within seconds. Despite its
name, `min_reconnect_backoff_ms` is the time allowed for one connection attempt, including the TLS handshake.

With exactly-once delivery, response metadata lists every failed ack ID. There can be thousands, of 200 bytes each.
"""

_STREAMS_PER_CHANNEL: Final = 50
"""Pub/Sub allows 100 concurrent calls per connection. The other half is left for acks and publishes."""

_READY: Final = grpc.ChannelConnectivity.READY

_CONNECT_TIMEOUT: Final = 20.0
"""Seconds allowed for the initial connection."""


class CallFailed(Exception):
    """A gRPC call failed. Callers convert this to an error from `links.errors`."""

    def __init__(self, failure: Failure) -> None:
        super().__init__(str(failure))
        self.failure = failure


class _Users:
    """Counts the open `with` blocks. Every publish enters one, so it allocates nothing."""

    def __init__(self) -> None:
        self.count = 0
        self.idle = trio.lowlevel.ParkingLot()

    def __enter__(self) -> None:
        self.count += 1

    def __exit__(self, *_: object) -> None:
        self.count -= 1
        if not self.count:
            self.idle.unpark_all()


class PubSubConnection:
    """A gRPC channel to Pub/Sub. `name` identifies the broker in errors."""

    def __init__(self, bridge: AsyncioBridge, channel: Any, name: str, new_channel: Callable[[], Any]) -> None:
        self.bridge = bridge
        self.name = name
        self.channel = channel
        self._new_channel = new_channel
        self._streams: dict[Any, int] = {channel: 0}
        """The number of streams on each channel. Used only on the asyncio loop."""
        self._stubs: dict[Method, Any] = {}
        self._users = _Users()
        self.closed = trio.Event()
        """Set when the connection no longer accepts calls."""

    async def call(self, method: Method, request: Any, *, within: float = 30.0, connect_timeout: float = 5.0) -> Any:
        """Make a unary call and return its response.

        Waits up to `connect_timeout` seconds for the channel to be ready, then up to `within` seconds for the response.
        Raises `CallFailed`, or `ConnectionBroken` if the connection has been closed.

        Cancellation: the call may or may not have taken effect.
        """
        if self.closed.is_set():
            raise ConnectionBroken(f"{self.name}: the connection was closed")
        try:
            return await self.bridge.run(self._call(method, request, within, connect_timeout))
        except grpc.aio.AioRpcError as error:
            raise CallFailed(failure_of(error)) from error
        except TimeoutError as error:
            raise CallFailed(Failure(NOT_SENT, f"could not connect within {connect_timeout:g} s")) from error
        except asyncio.CancelledError as error:  # the channel was closed during the call
            raise CallFailed(Failure("CANCELLED", "the connection was closed")) from error  # noqa: ASYNC104 -- not trio's

    async def _call(self, method: Method, request: Any, within: float, connect_timeout: float) -> Any:
        """Make the call. Runs on the asyncio loop, as every use of the channel must."""
        if (stub := self._stubs.get(method)) is None:
            stub = self._stubs[method] = self.channel.unary_unary(
                method.path,
                request_serializer=method.request.SerializeToString,
                response_deserializer=method.response.FromString,
            )
        if self.channel.get_state() is not _READY:
            async with asyncio.timeout(None if connect_timeout == math.inf else connect_timeout):
                await until_ready(self.channel)
        metadata = routing(method, method.resource_of(request))
        # `wait_for_ready` covers a connection that is lost between the check above and the request
        return await stub(request, metadata=metadata, timeout=within, wait_for_ready=connect_timeout == math.inf)

    @contextmanager
    def stream_channel(self) -> Generator[Any, None, None]:
        """Reserve room for a stream, opening another channel if necessary. Call this on the asyncio loop."""
        channel = next((each for each, count in self._streams.items() if count < _STREAMS_PER_CHANNEL), None)
        if channel is None:
            self._streams[channel := self._new_channel()] = 0
        self._streams[channel] += 1
        try:
            yield channel
        finally:
            self._streams[channel] -= 1

    def stream(self, channel: Any, method: Method, resource: str) -> Any:
        """Open a bidirectional stream. Call this on the asyncio loop."""
        stub = channel.stream_stream(
            method.path,
            request_serializer=method.request.SerializeToString,
            response_deserializer=method.response.FromString,
        )
        return stub(metadata=routing(method, resource))

    def keep_open(self) -> AbstractContextManager[None, None]:
        """Make `close` wait for the block to finish, even after cancellation."""
        return self._users

    async def close(self, close_timeout: float) -> None:
        """Wait for all `keep_open` blocks to finish, then close the channel.

        Cancellation: each of the two steps is shielded for up to `close_timeout` seconds.
        """
        with trio.move_on_after(close_timeout, shield=True):
            while self._users.count:
                await self._users.idle.park()
        self.closed.set()
        with trio.move_on_after(close_timeout, shield=True), suppress(ConnectionBroken):
            await self.bridge.run(self._close_channels())

    async def _close_channels(self) -> None:
        for channel in list(self._streams):
            await channel.close()


def routing(method: Method, resource: str) -> tuple[tuple[str, str], ...]:
    """Build the routing metadata, which Pub/Sub requires on some calls."""
    return (("x-goog-request-params", f"{method.resource}={quote(resource)}"),)


async def until_ready(channel: Any) -> None:
    """Wait until the channel has connected or reconnected. Runs on the asyncio loop."""
    while (state := channel.get_state(try_to_connect=True)) is not _READY:
        await channel.wait_for_state_change(state)


@asynccontextmanager
async def connect(
    bridge: AsyncioBridge, target: str, credentials: Any, name: str, close_timeout: float
) -> AsyncGenerator[PubSubConnection, None]:
    """Open a connection for the block. Without channel `credentials`, it does not use TLS.

    Raises `ConnectionBroken` if the server is unreachable. Cancellation: see `PubSubConnection.close`.
    """
    connection = PubSubConnection(
        bridge, await bridge.run(_open_channel(target, credentials)), name, lambda: _new_channel(target, credentials)
    )
    try:
        if not await bridge.run(_ready(connection.channel)):
            raise ConnectionBroken(
                f"{name}: cannot connect to {target}; check the address and that the server is reachable"
            )
        yield connection
    finally:
        await connection.close(close_timeout)  # noqa: ASYNC102 -- it shields itself, with a deadline


async def _open_channel(target: str, credentials: Any) -> Any:
    return _new_channel(target, credentials)


def _new_channel(target: str, credentials: Any) -> Any:
    if credentials is None:
        return grpc.aio.insecure_channel(target, options=_OPTIONS)
    return grpc.aio.secure_channel(target, credentials, options=_OPTIONS)


async def _ready(channel: Any) -> bool:
    """Wait for the first connection attempt and return whether it succeeded."""
    try:
        async with asyncio.timeout(_CONNECT_TIMEOUT):
            while (state := channel.get_state(try_to_connect=True)) is not _READY:
                if state in {grpc.ChannelConnectivity.TRANSIENT_FAILURE, grpc.ChannelConnectivity.SHUTDOWN}:
                    return False
                await channel.wait_for_state_change(state)
            return True
    except TimeoutError:
        return False
