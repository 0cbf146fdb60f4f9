"""Read a subscription through successive streaming pulls.

Pub/Sub routinely ends streams. The reader then opens another, without affecting outstanding messages. Reading never
pauses, because an unread message cannot be leased. `end_stream` and `stop` half-close the stream and read the messages
still in transit. Cancellation aborts the stream.

`_read` and the tasks it starts run on the asyncio loop, which may be in another thread. They reach the link and the
reader's state only through the bridge.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Awaitable, Callable
from typing import Any, Final

import grpc
import trio

from links.errors import ConnectionBroken, LinkBroken, LinkError
from links.pubsub.ack_results import NOT_SENT, Failure
from links.pubsub.connection import PubSubConnection, until_ready
from links.pubsub.topology import link_error
from links.pubsub.wire import STREAMING_PULL, failure_of

__all__ = ["Reader", "backoff"]

_HEARTBEAT: Final = 30.0
"""Seconds between heartbeats. Pub/Sub ends a stream that sends none."""
_MUTE_AFTER: Final = _HEARTBEAT + 15.0
"""Seconds of silence after which a stream is replaced. That is harmless if the server does not answer heartbeats."""
_CONNECT_TIMEOUT: Final = 5.0
"""Seconds to wait for a connection before counting a failure."""
_HEALTHY_AFTER: Final = 1.0
"""Seconds after which a stream counts as healthy even if it has delivered nothing."""
_STATUS_WAIT: Final = 0.01
"""Seconds to wait after the initial metadata, in case an error status follows."""
_HALF_CLOSE_TIMEOUT: Final = 5.0
"""Seconds after which a half-closed stream is aborted."""
_SETTINGS_WAIT: Final = 1.0
"""The most seconds by which `before_reopen` may delay a stream."""
_AUTHENTICATION_RETRIES: Final = 3
"""How often a link that has worked retries `UNAUTHENTICATED`, which an expired token can cause."""

_PERMANENT_CODES: Final = frozenset(
    {
        "FAILED_PRECONDITION",
        "INVALID_ARGUMENT",
        "NOT_FOUND",
        "OUT_OF_RANGE",
        "PERMISSION_DENIED",
        "UNAUTHENTICATED",
        "UNIMPLEMENTED",
    }
)
"""Status codes that reopening the stream would not fix."""


def backoff(failures: int) -> float:
    """Return a retry delay that doubles from 0.1 s up to 5 s, with jitter to spread out retries."""
    return float(min(0.1 * 2 ** min(failures, 10), 5.0) * random.uniform(0.5, 1.0))  # noqa: S311 -- jitter only


class Reader:
    """Reads the streams of one link.

    Args:
        connection: The connection to open streams on.
        name: The subscription's resource name.
        request: Returns the initial request of a stream, or None to wait for `resume` because there is no capacity.
        on_response: Called synchronously with each response.
        before_reopen: Awaited briefly after Pub/Sub has ended a stream.
        on_degraded: Called with the reason when there is no working stream, and with None on recovery.
        max_outage: Seconds without a working stream after which the link session ends.
    """

    def __init__(
        self,
        connection: PubSubConnection,
        name: str,
        request: Callable[[], Any],
        *,
        on_response: Callable[[Any], None],
        before_reopen: Callable[[], Awaitable[None]],
        on_degraded: Callable[[str | None], None],
        max_outage: float,
    ) -> None:
        self.opened = trio.Event()
        """Set when Pub/Sub has accepted or refused the first stream."""
        self.ended = trio.Event()
        """Set when the last stream has ended."""
        self._connection = connection
        self._name = name
        self._request = request
        self._on_response = on_response
        self._before_reopen = before_reopen
        self._on_degraded = on_degraded
        self._max_outage = max_outage
        self._stopping = False
        self._started_at = math.inf
        """When the current stream was opened. Pub/Sub may send nothing, not even headers, until it has a message."""
        self._has_delivered = False
        """Whether the current stream has delivered a response."""
        self._last_response_at = math.inf
        self.streaming = False
        """Whether there is a stream that has not been asked to end."""
        self._resumed = trio.lowlevel.ParkingLot()
        self._half_close = asyncio.Event()
        self._scope = trio.CancelScope()

    @property
    def mute(self) -> bool:
        """Whether the stream has left a heartbeat unanswered."""
        return trio.current_time() - self._last_response_at > _MUTE_AFTER

    def stop(self, within: float) -> None:
        """End the stream and open no other. Abort it if it has not ended after `within` seconds."""
        self._stopping = True
        self._scope.deadline = min(self._scope.deadline, trio.current_time() + within)
        self.end_stream()
        self.resume()

    def end_stream(self) -> None:
        """Half-close the stream, so that only messages already in transit arrive on it."""
        if self.streaming:
            self.streaming = False
            self._connection.bridge.notify_asyncio(self._half_close.set)

    def resume(self) -> None:
        """Check again whether there is capacity for a stream."""
        self._resumed.unpark_all()

    async def run(self) -> LinkError | None:
        """Read until stopped, or return the error that ends the link session. Cancellation: aborts the stream."""
        try:
            with self._scope:
                return await self._read_streams()
            return None
        except ConnectionBroken as error:
            return error
        except asyncio.CancelledError:  # noqa: ASYNC103 -- not trio's: the program closed its asyncio loop
            self._connection.bridge.mark_closed()
            reason = f"{self._connection.name}: disconnected because the asyncio loop that gRPC runs on was closed"
            return ConnectionBroken(reason)  # noqa: ASYNC104 -- as above
        finally:
            self.opened.set()
            self.ended.set()

    async def _read_streams(self) -> LinkError | None:
        failures, authentication_retries, last_healthy = 0, 0, trio.current_time()
        while not self._stopping:
            if (request := self._request()) is None:
                await self._resumed.park()
                last_healthy = trio.current_time()
                continue
            self._started_at, self._last_response_at, self._has_delivered = math.inf, math.inf, False
            self.streaming, self._half_close = True, asyncio.Event()
            failure = await self._connection.bridge.run(self._read(request))
            replaced, self.streaming = not self.streaming, False
            if self._stopping:
                break
            healthy = self._has_delivered or trio.current_time() - self._started_at > _HEALTHY_AFTER
            unauthenticated = failure is not None and failure.code == "UNAUTHENTICATED"
            if self._has_delivered or (healthy and not unauthenticated):
                authentication_retries = _AUTHENTICATION_RETRIES
            if unauthenticated and authentication_retries:
                authentication_retries -= 1
            elif failure is not None and failure.code in _PERMANENT_CODES:
                return link_error(self._name, failure)
            if healthy or (replaced and failure is None):
                failures, last_healthy = 0, trio.current_time()
                if replaced:
                    continue
            else:
                failures += 1
                reason = str(failure or "Pub/Sub closed the stream immediately")
                self._on_degraded(reason)
                if trio.current_time() - last_healthy > self._max_outage:
                    return LinkBroken(f"streaming pull has been failing for more than {self._max_outage:g} s: {reason}")
            await trio.sleep(backoff(failures))
            with trio.move_on_after(_SETTINGS_WAIT):
                await self._before_reopen()
        return None

    async def _read(self, request: Any) -> Failure | None:
        """Read one stream to its end and return the failure, if any. Runs on the asyncio loop."""
        with self._connection.stream_channel() as channel:
            return await self._read_from(channel, request)

    async def _read_from(self, channel: Any, request: Any) -> Failure | None:
        try:
            async with asyncio.timeout(_CONNECT_TIMEOUT):
                await until_ready(channel)
        except TimeoutError:
            return Failure(NOT_SENT, f"could not connect within {_CONNECT_TIMEOUT:g} s")
        await self._connection.bridge.call_trio(self._mark_started)
        call = self._connection.stream(channel, STREAMING_PULL, request.subscription)
        writing = asyncio.ensure_future(self._write(call, request))
        recovering = asyncio.ensure_future(self._report_recovery())
        accepting = asyncio.ensure_future(self._accept(call))
        try:
            while (response := await call.read()) is not grpc.aio.EOF:
                await self._connection.bridge.call_trio(self._deliver, response)
        except grpc.aio.AioRpcError as error:
            return failure_of(error)
        except asyncio.CancelledError:
            if call.cancelled() and not _is_cancelled():  # the channel was closed during the call
                return Failure("CANCELLED", "the connection was closed")  # noqa: ASYNC104 -- not trio's
            raise
        finally:
            recovering.cancel()
            accepting.cancel()
            writing.cancel()
            call.cancel()
        code = await call.code()
        return None if code is grpc.StatusCode.OK else Failure(code.name, await call.details())

    async def _accept(self, call: Any) -> None:
        """Detect that Pub/Sub accepted the stream. Initial metadata is not enough, because refusals send it too."""
        await call.initial_metadata()
        await asyncio.sleep(_STATUS_WAIT)
        if not call.done():
            await self._connection.bridge.call_trio(self.opened.set)

    async def _report_recovery(self) -> None:
        await asyncio.sleep(_HEALTHY_AFTER)
        await self._connection.bridge.call_trio(self._on_degraded, None)

    def _deliver(self, response: Any) -> None:
        if not self._has_delivered:
            self._has_delivered = True
            self.opened.set()
            self._on_degraded(None)
        self._last_response_at = trio.current_time()
        self._on_response(response)

    def _mark_started(self) -> None:
        self._started_at = self._last_response_at = trio.current_time()

    async def _write(self, call: Any, request: Any) -> None:
        """Send the initial request and the heartbeats. Concurrent writes would break the stream."""
        try:
            await call.write(request)
            while not self._half_close.is_set():
                try:
                    async with asyncio.timeout(_HEARTBEAT):
                        await self._half_close.wait()
                except TimeoutError:
                    await call.write(STREAMING_PULL.request())
            await call.done_writing()
            await asyncio.sleep(_HALF_CLOSE_TIMEOUT)
            call.cancel()
        except (grpc.aio.AioRpcError, asyncio.InvalidStateError):
            pass  # the stream has ended; `_read` reports the reason


def _is_cancelled() -> bool:
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0
