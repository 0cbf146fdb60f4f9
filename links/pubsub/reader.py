"""Reads one subscription: one stream after the other, each in a single task of asyncio's.

Owns the stream. Tells the link what has arrived, by a plain call. The service ends streams as a matter of routine: the
next one begins at once, and nothing that is in hand is touched. Reading pauses while the link is full. At `stop` it
says that it is done, and reads what is on its way still. Cancelled, the stream is cut.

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
from links.pubsub.connection import ConnectionLife, until_ready
from links.pubsub.topology import refusal
from links.pubsub.wire import STREAMING_PULL, failure_of

__all__ = ["Reader", "backoff"]

_HEARTBEAT: Final = 30.0
"""Seconds between two signs of life: the service ends a stream without them."""
_CONNECTED: Final = 5.0
"""Seconds to wait for a connection, before it counts as a failure."""
_LASTS: Final = 1.0
"""Seconds of a stream that was none in vain, though it brought nothing."""
_REFUSAL: Final = 0.01
"""Seconds between the beginning of a refusal and its end."""

_NO: Final = frozenset(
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
"""Codes that another try would meet, too."""


def backoff(failures: int) -> float:
    """Seconds before the next try: from 0.1 s, doubled, at most 5 s, and at random, so that not all come at once."""
    return float(min(0.1 * 2 ** min(failures, 10), 5.0) * random.uniform(0.5, 1.0))  # noqa: S311 -- spread, not secrecy


class Reader:
    """One for each link. `name`: the subscription's; `request`: the first of each
    stream; `arrived`: hears each response; `full`: reading pauses.

    `again`: is awaited before each stream but the first; `outage`: seconds without a stream after which the life is
    over; `trouble`: hears why there is none now, and None when there is one again.
    """

    def __init__(
        self,
        life: ConnectionLife,
        name: str,
        request: Callable[[], Any],
        *,
        arrived: Callable[[Any], None],
        full: Callable[[], bool],
        again: Callable[[], Awaitable[None]],
        trouble: Callable[[str | None], None],
        outage: float,
    ) -> None:
        self.opened = trio.Event()
        """The service has taken the first stream, or refused it."""
        self.ended = trio.Event()
        """There will be no other stream."""
        self._life = life
        self._name = name
        self._request = request
        self._arrived = arrived
        self._full = full
        self._again = again
        self._trouble = trouble
        self._outage = outage
        self._stopping = False
        self._served = math.inf
        """Since when the present stream serves."""
        self._useful = False
        """It has brought a message."""
        self._paused = False
        self._room = asyncio.Event()
        self._stop = asyncio.Event()

    def stop(self) -> None:
        """Take nothing more than what is on its way."""
        self._stopping = True
        self._life.bridge.notify_asyncio(self._stop.set)
        self.go_on()

    def go_on(self) -> None:
        """There is room again."""
        if self._paused:
            self._paused = False
            self._life.bridge.notify_asyncio(self._room.set)

    async def run(self) -> LinkError | None:
        """Until stopped; gives what ended the life. Cancellation: the stream is cut."""
        failures, served = 0, trio.current_time()
        try:
            while True:
                self._served, self._useful = math.inf, False
                try:
                    failure = await self._life.bridge.run(self._read(self._request()))
                except ConnectionBroken as error:
                    return error
                except asyncio.CancelledError:  # noqa: ASYNC103 -- not trio's: the program has ended its loop under us
                    self._life.bridge.mark_closed()
                    why = f"{self._life.name}: the asyncio loop that it ran on was closed"
                    return ConnectionBroken(why)  # noqa: ASYNC104 -- the same
                if self._stopping:
                    return None
                if failure is not None and failure.code in _NO:
                    return refusal(self._name, failure)
                if self._useful or trio.current_time() - self._served > _LASTS:
                    failures, served = 0, trio.current_time()
                else:
                    failures += 1
                    why = str(failure or "the service ends each stream at once")
                    self._trouble(why)
                    if trio.current_time() - served > self._outage:
                        return LinkBroken(f"no stream for {self._outage:g} s: {why}")
                await trio.sleep(backoff(failures))
                await self._again()
                if self._stopping:  # meanwhile: another stream would bring more
                    return None
        finally:
            self.opened.set()
            self.ended.set()

    async def _read(self, request: Any) -> Failure | None:
        """One stream, until it ends; why, where that was no orderly end. Of asyncio."""
        try:
            async with asyncio.timeout(_CONNECTED):
                await until_ready(self._life.channel)
        except TimeoutError:
            return Failure(NOT_SENT, f"no connection within {_CONNECTED:g} s")
        call = self._life.stream(STREAMING_PULL, request.subscription)
        writing = asyncio.ensure_future(self._write(call, request))
        accepting = asyncio.ensure_future(self._accept(call))
        try:
            while (response := await call.read()) is not grpc.aio.EOF:
                paused = await self._life.bridge.call_trio(self._deliver, response)
                while paused:
                    await self._room.wait()
                    self._room.clear()
                    paused = await self._life.bridge.call_trio(self._pause_if_full)
        except grpc.aio.AioRpcError as error:
            return failure_of(error)
        except asyncio.CancelledError:
            if call.cancelled() and not _is_cancelled():  # the channel was closed under it
                return Failure("CANCELLED", "the connection was closed")  # noqa: ASYNC104 -- not trio's
            raise
        finally:
            accepting.cancel()
            writing.cancel()
            call.cancel()
        code = await call.code()
        return None if code is grpc.StatusCode.OK else Failure(code.name, await call.details())

    async def _accept(self, call: Any) -> None:
        """The first sign that the service takes the stream; a refusal begins in the same way."""
        await call.initial_metadata()
        await asyncio.sleep(_REFUSAL)
        if not call.done():
            await self._life.bridge.call_trio(self._serves)
            await asyncio.sleep(_LASTS)
            await self._life.bridge.call_trio(self._trouble, None)

    def _deliver(self, response: Any) -> bool:
        """Pass a response to the link, and return whether reading must pause."""
        if not self._useful:
            self._useful = True
            self._serves()
            self._trouble(None)
        self._arrived(response)
        return self._pause_if_full()

    def _pause_if_full(self) -> bool:
        self._paused = self._full() and not self._stopping
        return self._paused

    def _serves(self) -> None:
        self._served = min(self._served, trio.current_time())
        self.opened.set()

    async def _write(self, call: Any, request: Any) -> None:
        """The only one who writes: two at once would break the stream."""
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
            pass  # the stream has ended; who reads it says why


def _is_cancelled() -> bool:
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0
