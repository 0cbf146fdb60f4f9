"""The portal for asyncio programs, and handlers that run on its event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial, wraps
from typing import Any, ParamSpec, Self, TypeVar, overload

import trio

from actors.portal.base import CURRENT, BasePortal, publish_within
from actors.portal.start_limit import POLL_INTERVAL, StartLimit
from actors.subscription import check_handler
from links.abc import Publisher, log
from settlement.delivery import NO_HEADERS
from settlement.outcomes import Duration

__all__ = ["AsyncioPortal", "in_asyncio"]

D = TypeVar("D")
P = ParamSpec("P")
R = TypeVar("R")


class AsyncioPortal(BasePortal):
    """A `Portal` for asyncio, with the same arguments and errors. Use it in an `async with` block.

    Handlers run under trio unless they are wrapped in `in_asyncio` or `actors.in_thread`.

    Cancellation:
        Cancelling start-up, the block or the drain cancels the runtime, which leaves deliveries in flight unsettled,
        and waits for it to stop. A second cancellation ends that wait.
    """

    _loop: asyncio.AbstractEventLoop

    async def __aenter__(self) -> Self:
        if self._pid is None:
            self._loop = asyncio.get_running_loop()
        self._prepare_start()
        started = asyncio.wrap_future(self._started)
        with StartLimit(self._start_timeout) as limit:
            try:
                self._thread.start()
                while not (started.done() or limit.expired):
                    await asyncio.wait([started], timeout=POLL_INTERVAL)
            except BaseException:
                self._cancel()
                await self._briefly_await_stop()  # noqa: ASYNC102 -- asyncio cancels only once
                raise
        if not self._started.done():
            error = self._abandon_start(limit)
            await self._briefly_await_stop()
            if not self._drain_requested:
                raise error
        elif not self._started.result():
            await self._stop()
        return self

    async def _briefly_await_stop(self) -> None:
        await asyncio.wait([asyncio.wrap_future(self._stopped)], timeout=self._stop_timeout)

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        try:
            if kind is None:
                self.drain()
                await self.finished()  # noqa: ASYNC102 -- asyncio cancels only once
        finally:
            await self._stop()  # noqa: ASYNC102 -- the same

    async def _stop(self) -> None:
        self._cancel()
        await self.finished()
        self._raise_failure()

    async def finished(self) -> None:
        """Wait until the portal has stopped, for whatever reason.

        Cancellation:
            Only the wait is cancelled.
        """
        self._check_caller(waits_for_handlers=True)
        await asyncio.wrap_future(self._stopped)

    @overload
    async def call(self, function: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs) -> R: ...
    @overload
    async def call(self, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R: ...
    async def call(self, function: Callable[..., object], /, *args: Any, **kwargs: Any) -> Any:
        """Call a function under trio and return its result; see `Portal.call`.

        Cancellation:
            The function is cancelled too, but is not waited for.
        """
        return await asyncio.wrap_future(self._submit(partial(function, *args, **kwargs)))

    async def publish(
        self,
        publisher: Publisher,
        body: bytes,
        headers: Mapping[str, bytes] = NO_HEADERS,
        *,
        timeout: Duration | None = 30.0,  # noqa: ASYNC109 -- the same arguments as Portal.publish
        **options: Any,
    ) -> str | None:
        """Publish a message and wait for the broker to confirm it; see `Portal.publish`.

        Cancellation:
            The message may or may not have been published.
        """
        return await self.call(publish_within, timeout, publisher, body, headers, options)

    async def _run_handler(self, handler: Callable[[D], Awaitable[R]], delivery: D) -> R:
        """From trio, run a handler as an asyncio task. Cancellation: see `in_asyncio`."""
        done = trio.Event()
        tasks: list[asyncio.Task[R]] = []

        async def handle() -> R:
            return await handler(delivery)

        def start() -> None:
            tasks.append(self._loop.create_task(handle()))
            tasks[0].add_done_callback(lambda _: self._notify(done.set))

        try:
            self._loop.call_soon_threadsafe(start)
        except RuntimeError:
            raise NoEventLoop("the event loop was closed inside the portal's `async with` block") from None
        try:
            await done.wait()
        except trio.Cancelled:
            with suppress(RuntimeError):  # the loop has closed
                self._loop.call_soon_threadsafe(lambda: tasks[0].cancel())  # noqa: PLW0108 -- `start` may not have run
            with trio.move_on_after(self._close_timeout, shield=True):
                await done.wait()
            if not done.is_set():
                log.warning(
                    "an asyncio handler is still running %g s after it was cancelled; its outcome will be ignored and "
                    "the message may be handled twice. Do not block the event loop or suppress CancelledError",
                    self._close_timeout,
                )
            raise
        try:
            return tasks[0].result()
        except asyncio.CancelledError as error:  # noqa: ASYNC103 -- it belongs to the other task
            raise RuntimeError("the asyncio handler was cancelled, but not by the runtime") from error  # noqa: ASYNC104


class NoEventLoop(BaseException):
    """An `in_asyncio` handler has no loop to run on.

    The message is not at fault. This is not an `Exception`, so it stops the runtime and no policy can drop the message.
    """

    def __str__(self) -> str:
        return f"an in_asyncio() handler cannot run, so its message stays unsettled: {super().__str__()}"


def in_asyncio(handler: Callable[[D], Awaitable[R]]) -> Callable[[D], Awaitable[R]]:
    """Wrap an asyncio handler, so that each call runs as a task on the event loop that opened the `AsyncioPortal`.

    Outside an `AsyncioPortal`, the first delivery stops the runtime whatever its policy, and stays unsettled.

    Args:
        handler: An asyncio function that takes a delivery, or a batch, and returns what a trio handler would.

    Returns:
        A handler for a `Subscription` or a `BatchSubscription`.

    Raises:
        TypeError: `handler` is not async, or cannot be called with one argument.

    Cancellation:
        The task is cancelled and has no outcome. It gets `close_timeout` to finish, and is then left running with a
        warning.
    """
    check_handler("in_asyncio()", handler)

    @wraps(handler, updated=())
    async def bridged(delivery: D) -> R:
        portal = CURRENT.get()
        if not isinstance(portal, AsyncioPortal):
            raise NoEventLoop("run its subscription in an AsyncioPortal")
        return await portal._run_handler(handler, delivery)  # noqa: SLF001 # pyright: ignore[reportPrivateUsage]

    return bridged
