"""The order in which an application starts and stops: its brokers, then its lifespan, then its runtime."""

import os
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    asynccontextmanager,
    nullcontext,
)
from functools import partial
from typing import Any, cast

from actors.app.following import Follower, WaitForJob
from actors.calling.app_functions import Loop
from actors.calling.event_loops import name_remedy
from actors.calling.unawaited import is_called_by_def_handler
from actors.reporting.frozen_clock import warn_of_frozen_clock
from actors.runtime import Runtime, cancelled_with, run_during_block
from actors.supervision.connection import keep_connected
from links.abc import Broker, History, log
from links.base.forks import check_not_forked
from links.either_loop import call_under_trio, current_loop
from links.errors import LinkBroken
lazy from actors.portal.asyncio_portal import BarePortal

_CONNECTION_OPTIONS = ("close_timeout", "max_restarts", "outage_timeout")
"""The options of a runtime that also apply to a broker that is only connected."""
_SLOW_EXIT = 5.0
"""The seconds after which a warning says that the lifespan has not exited."""
_STILL_EXITING = (
    "the handlers have ended, but the lifespan has not exited after %g s; if it has background tasks, cancel them "
    "after its `yield`, as with asyncio's task.cancel() or trio's nursery.cancel_scope.cancel()"
)


class Service:
    """One run of an application. Creating it does no I/O.

    `while_open` returns a context manager, which `open` enters first and leaves last.

    Attributes:
        runtime: The runtime, or None if the application only publishes.
        loop: The event loop of its lifespan and handlers.
        brokers: The brokers to keep connected from before the lifespan until after it.
        lifespan: What `open` calls and enters before it starts the runtime.
        value: The value of the lifespan, once that has been entered.
        consuming: Whether the runtime has been started, so that it reacts to a drain.
    """

    def __init__(
        self,
        loop: Loop,
        lifespan: Callable[[], AbstractAsyncContextManager[object]] = nullcontext,
        options: Mapping[str, Any] | None = None,
        while_open: Callable[[Service], AbstractContextManager[object]] = nullcontext,
    ) -> None:
        self.runtime: Runtime | None = None
        self.loop: Loop = loop
        self.brokers: Sequence[Broker] = ()
        self.value: object = None
        self.consuming = False
        self.lifespan = lifespan
        self._while_open = while_open
        self._options = {name: value for name, value in (options or {}).items() if name in _CONNECTION_OPTIONS}
        self._portal: Any = None
        self.followers: dict[History, Follower] = {}
        """For each tracked job, what its waiting callers share. Only trio uses it."""
        self.wait_for_job: WaitForJob = lambda follower, ticket, _deliveries: follower.until_ended(ticket)
        """How `App.result` waits. A test replaces it, to skip delays meanwhile."""
        self._process = os.getpid()

    def check_same_process(self) -> None:
        """Raise `RuntimeError` if this process is a fork of the one that runs the application."""
        check_not_forked("the app", self._process)

    @asynccontextmanager
    async def open(self, around: AbstractAsyncContextManager[object] | None = None) -> AsyncGenerator[None]:
        """Run the application during a block, under trio or asyncio. Cancellation: as for `open_runtime`.

        `around` encloses the lifespan and the runtime, while the brokers are connected.
        """
        self._process = os.getpid()
        loop = current_loop()
        if self.runtime is not None and loop != self.loop:
            raise RuntimeError(
                f"the app's handlers run on {self.loop}, but it was opened under {loop}; create it with App(…, "
                f"loop={loop!r}), or pass consume=False if this program only publishes"
            )
        # An app that only publishes has no runtime whose health could tell the program that it has given up.
        options: dict[str, Any] = {**self._options, "limits_only_start_up": self.runtime is None}
        async with AsyncExitStack() as stack:
            stack.enter_context(self._while_open(self))
            if loop == "trio":
                run = run_during_block
                for broker in self.brokers:
                    await stack.enter_async_context(keep_connected(broker, **options))
            else:
                self._portal = BarePortal(brokers=self.brokers, **options)
                run = self._portal.running_during_block
                await stack.enter_async_context(self._portal)

            if around is not None:
                await stack.enter_async_context(around)
            if self.runtime is not None:
                await (warn_of_frozen_clock() if self._portal is None else self._portal.call(warn_of_frozen_clock))
                # A timer in a thread works under both event loops.
                slow = threading.Timer(_SLOW_EXIT, log.warning, [_STILL_EXITING, _SLOW_EXIT])
                stack.callback(slow.cancel)
                try:
                    self.value = await stack.enter_async_context(self.lifespan())
                except Exception as error:
                    name_remedy(error)
                    raise
                if self.lifespan is not nullcontext:
                    # The stack unwinds in reverse, so the timer starts after the runtime has stopped, just before the
                    # lifespan exits.
                    stack.callback(slow.start)
                self.consuming = True
                await stack.enter_async_context(run(self.runtime))
            yield

    async def call[R](self, function: Callable[[], Awaitable[R]]) -> R:
        """Call a trio function where the brokers are open. Cancellation: it is cancelled too."""
        self.check_same_process()
        if self.runtime is not None and is_called_by_def_handler() and current_loop() == "asyncio":
            function = partial(_unless_cancelled, self.runtime, function)
        if self._portal is None or current_loop() == "trio":
            return await call_under_trio(self.brokers[0], function)
        return cast("R", await self._portal.call(function))

    def lend_loop(self) -> None:
        """Let the calling trio task call the app's functions on asyncio, if that is where the app was opened."""
        if self._portal is not None:
            self._portal.lend_loop()

    async def clean_up(self, function: Callable[[], Awaitable[None]]) -> None:
        """Call a trio function that shields itself, from the task that opened the app, even if that is cancelled."""
        if self._portal is None:
            await function()
        else:
            await self._portal.clean_up(function)


async def _unless_cancelled[R](runtime: Runtime, function: Callable[[], Awaitable[R]]) -> R:
    """Publish for a handler's thread, and raise `LinkBroken` if the runtime is cancelled first.

    trio's cancellation does not pass through `asyncio.run`. A runtime that has given up on its broker would wait for
    the thread forever, while the thread waits for the broker.
    """
    with cancelled_with(runtime):
        return await function()
    raise LinkBroken(
        "the app has failed or was cancelled, so the message may or may not have been published; the handler's own "
        "job will be redelivered"
    )
