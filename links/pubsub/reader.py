"""Read a subscription through successive streaming pulls.

Pub/Sub routinely ends streams. The reader then opens another, without affecting outstanding messages. Reading pauses
while the link is full. `stop` half-closes the stream and reads the messages still in transit. Cancellation aborts the
stream.

`_read`, `_accept` and `_write` run on the asyncio loop, which may be in another thread. They reach the link and the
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
_CONNECT_TIMEOUT: Final = 5.0
"""Seconds to wait for a connection before counting a failure."""
_HEALTHY_AFTER: Final = 1.0
"""Seconds after which a stream counts as healthy even if it has delivered nothing."""
_STATUS_WAIT: Final = 0.01
"""Seconds to wait after the initial metadata, in case an error status follows."""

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
        request: Returns the initial request of a stream.
        on_response: Called synchronously with each response.
        full: Returns whether reading should pause.
        before_reopen: Awaited before each stream except the first.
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
        full: Callable[[], bool],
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
        self._full = full
        self._before_reopen = before_reopen
        self._on_degraded = on_degraded
        self._max_outage = max_outage
        self._stopping = False
        self._accepted_at = math.inf
        """When Pub/Sub accepted the current stream."""
        self._has_delivered = False
        """Whether the current stream has delivered a response."""
        self._paused = False
        self._resumed = asyncio.Event()
        self._stop = asyncio.Event()

    def stop(self) -> None:
        """Half-close the stream, so that only messages already in transit arrive."""
        self._stopping = True
        self._connection.bridge.notify_asyncio(self._stop.set)
        self.resume()

    def resume(self) -> None:
        """Resume reading if it is paused."""
        if self._paused:
            self._paused = False
            self._connection.bridge.notify_asyncio(self._resumed.set)

    async def run(self) -> LinkError | None:
        """Read until stopped, or return the error that ends the link session. Cancellation: aborts the stream."""
        failures, last_healthy = 0, trio.current_time()
        try:
            while True:
                self._accepted_at, self._has_delivered = math.inf, False
                try:
                    failure = await self._connection.bridge.run(self._read(self._request()))
                except ConnectionBroken as error:
                    return error
                except asyncio.CancelledError:  # noqa: ASYNC103 -- not trio's: the program closed its asyncio loop
                    self._connection.bridge.mark_closed()
                    reason = (
                        f"{self._connection.name}: disconnected because the asyncio loop that gRPC runs on was closed"
                    )
                    return ConnectionBroken(reason)  # noqa: ASYNC104 -- as above
                if self._stopping:
                    return None
                if failure is not None and failure.code in _PERMANENT_CODES:
                    return link_error(self._name, failure)
                if self._has_delivered or trio.current_time() - self._accepted_at > _HEALTHY_AFTER:
                    failures, last_healthy = 0, trio.current_time()
                else:
                    failures += 1
                    reason = str(failure or "Pub/Sub closed the stream immediately")
                    self._on_degraded(reason)
                    if trio.current_time() - last_healthy > self._max_outage:
                        return LinkBroken(
                            f"streaming pull has been failing for more than {self._max_outage:g} s: {reason}"
                        )
                await trio.sleep(backoff(failures))
                await self._before_reopen()
                if self._stopping:  # stopped between streams; a new one would fetch more messages
                    return None
        finally:
            self.opened.set()
            self.ended.set()

    async def _read(self, request: Any) -> Failure | None:
        """Read one stream to its end and return the failure, if any. Runs on the asyncio loop."""
        try:
            async with asyncio.timeout(_CONNECT_TIMEOUT):
                await until_ready(self._connection.channel)
        except TimeoutError:
            return Failure(NOT_SENT, f"could not connect within {_CONNECT_TIMEOUT:g} s")
        call = self._connection.stream(STREAMING_PULL, request.subscription)
        writing = asyncio.ensure_future(self._write(call, request))
        accepting = asyncio.ensure_future(self._accept(call))
        try:
            while (response := await call.read()) is not grpc.aio.EOF:
                paused = await self._connection.bridge.call_trio(self._deliver, response)
                while paused:
                    await self._resumed.wait()
                    self._resumed.clear()
                    paused = await self._connection.bridge.call_trio(self._pause_if_full)
        except grpc.aio.AioRpcError as error:
            return failure_of(error)
        except asyncio.CancelledError:
            if call.cancelled() and not _is_cancelled():  # the channel was closed during the call
                return Failure("CANCELLED", "the connection was closed")  # noqa: ASYNC104 -- not trio's
            raise
        finally:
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
            await self._connection.bridge.call_trio(self._mark_accepted)
            await asyncio.sleep(_HEALTHY_AFTER)
            await self._connection.bridge.call_trio(self._on_degraded, None)

    def _deliver(self, response: Any) -> bool:
        """Pass a response to the link, and return whether reading must pause."""
        if not self._has_delivered:
            self._has_delivered = True
            self._mark_accepted()
            self._on_degraded(None)
        self._on_response(response)
        return self._pause_if_full()

    def _pause_if_full(self) -> bool:
        self._paused = self._full() and not self._stopping
        return self._paused

    def _mark_accepted(self) -> None:
        self._accepted_at = min(self._accepted_at, trio.current_time())
        self.opened.set()

    async def _write(self, call: Any, request: Any) -> None:
        """Send the initial request and the heartbeats. Concurrent writes would break the stream."""
        try:
            await call.write(request)
            while not self._stop.is_set():
                try:
                    async with asyncio.timeout(_HEARTBEAT):
                        await self._stop.wait()
                except TimeoutError:
                    await call.write(STREAMING_PULL.request())
            await call.done_writing()
        except (grpc.aio.AioRpcError, asyncio.InvalidStateError):
            pass  # the stream has ended; `_read` reports the reason


def _is_cancelled() -> bool:
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0
