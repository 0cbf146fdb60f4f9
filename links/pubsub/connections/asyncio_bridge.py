"""The asyncio loop that gRPC runs on, shared by all brokers of a `trio.run`.

gRPC has one poller per process, so two loops that use it disturb each other. Runtimes start and stop independently, so
the shared loop cannot live in one of their nurseries: the first user opens it and the last waits for it to close.

The loop runs in a thread of its own. Code that uses the bridge touches gRPC and asyncio objects only from asyncio
(`run`, `notify_asyncio`), and all other state only from trio (`call_trio`).

The bridge must also let Ctrl-C reach the main task, although no signal handler is installed. trio raises
`KeyboardInterrupt` in whatever code is running, unless that code is protected. The transport protects its own tasks and
entry points with `trio.lowlevel.enable_ki_protection`, because an interrupt in their bookkeeping would leave shielded
tasks waiting. `resend_discarded_interrupts` covers gRPC's finalizers. Handlers stay interruptible.
"""

import asyncio
import concurrent.futures
import signal
import sys
import threading
from asyncio import SelectorEventLoop  # noqa: ASYNC106 -- a name of this module, so that tests can replace the clock
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Mapping
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Any, Final, NoReturn

import attrs
import trio

from links.abc import log
from links.errors import ConnectionBroken

_CLOSED: Final = "the asyncio loop that gRPC runs on was closed"
_FAILED: Final = (
    "the asyncio loop of links.pubsub has failed; brokers opened by open_runtime() or connected() will reconnect, "
    "and unsettled messages will be redelivered"
)


class _Hook:
    """A `sys.unraisablehook` that repeats an interrupt and passes everything else to the previous hook."""

    def __init__(self) -> None:
        self.previous: Final = sys.unraisablehook
        self.users = 0

    @trio.lowlevel.enable_ki_protection
    def __call__(self, unraisable: sys.UnraisableHookArgs) -> None:
        if self.users and unraisable.exc_type is KeyboardInterrupt:
            signal.raise_signal(signal.SIGINT)  # this frame is protected, so trio passes it to the main task
        else:
            self.previous(unraisable)


@contextmanager
def resend_discarded_interrupts() -> Generator[None]:
    """Repeat any interrupt that Python discards during the block. Blocks may overlap in any order.

    Python discards the exceptions of finalizers and weak reference callbacks. Each gRPC call has a finalizer, and the
    garbage collector runs them in any thread and any code, including handlers.
    """
    if threading.current_thread() is not threading.main_thread():  # only the main thread is interrupted
        yield
        return
    installed: object = sys.unraisablehook
    hook = installed if isinstance(installed, _Hook) else _Hook()
    sys.unraisablehook = hook
    hook.users += 1
    try:
        yield
    finally:
        hook.users -= 1
        if not hook.users and sys.unraisablehook is hook:
            sys.unraisablehook = hook.previous


@attrs.define(eq=False)
class _Call:
    """A coroutine submitted to the loop's thread, and the trio task that waits for it."""

    coroutine: Coroutine[Any, Any, Any]
    waiter: trio.lowlevel.Task
    task: asyncio.Task[Any] | None = None
    raise_cancel: Callable[[], NoReturn] | None = None


class AsyncioBridge:
    """Runs an asyncio loop in a daemon thread, and passes calls between that loop and trio.

    Attributes:
        loop: The asyncio loop.
        closing: Set when the last user has left or the loop has ended.
        closed: Set when the loop has ended.
        users: The number of brokers and embedded services that use the loop.
    """

    def __init__(self) -> None:
        self.closing = trio.Event()
        self.closed = trio.Event()
        self.users = 0
        self.loop = SelectorEventLoop()  # independent of the program's event loop policy
        self.loop.set_exception_handler(_report)
        self._token = trio.lowlevel.current_trio_token()
        self._stop = asyncio.Event()
        self._calls: set[_Call] = set()
        trio.lowlevel.start_thread_soon(self._host, lambda _: self._notify_trio(self._ended), "links.pubsub asyncio")

    @trio.lowlevel.enable_ki_protection
    async def run[R](self, coroutine: Coroutine[Any, Any, R]) -> R:
        """From trio, run an asyncio coroutine and return its result.

        Raises `ConnectionBroken` if the loop has closed.

        Cancellation: the coroutine is cancelled and awaited. If it completes anyway, its result is returned.
        """
        call = _Call(coroutine, trio.lowlevel.current_task())

        def abort(raise_cancel: Callable[[], NoReturn]) -> trio.lowlevel.Abort:
            def cancel_task() -> None:
                if call.task is not None:
                    call.task.cancel()

            call.raise_cancel = raise_cancel
            self.notify_asyncio(cancel_task)
            return trio.lowlevel.Abort.FAILED

        if not self.closing.is_set():
            self._calls.add(call)
            self.notify_asyncio(self._start, call)
            await trio.lowlevel.wait_task_rescheduled(abort)
        if call.task is None or not call.task.done():
            coroutine.close()
            raise ConnectionBroken(_CLOSED)
        if call.task.cancelled() and call.raise_cancel is not None:
            call.raise_cancel()
        result: R = call.task.result()
        return result

    def notify_asyncio[*Ts](self, function: Callable[[*Ts], object], *args: *Ts) -> None:
        """From trio, have a function called in the loop's thread, before any later `run` or `notify_asyncio`."""
        with suppress(RuntimeError):  # the loop has closed; `_ended` wakes all callers
            self.loop.call_soon_threadsafe(function, *args)

    async def call_trio[*Ts, R](self, function: Callable[[*Ts], R], *args: *Ts) -> R:
        """From asyncio, call a synchronous function in trio's thread and return its result.

        Cancellation: the function runs completely or not at all, and never after the enclosing `run` has returned.
        """
        future = concurrent.futures.Future[R]()

        def call() -> None:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(function(*args))
                except Exception as error:  # noqa: BLE001 -- raised in the caller
                    future.set_exception(error)

        self._notify_trio(call)
        return await asyncio.wrap_future(future, loop=self.loop)

    def close(self) -> None:
        """Start closing, after the last user has left."""
        self.closing.set()
        self.notify_asyncio(self._stop.set)

    def mark_closed(self) -> None:
        """Record that the loop is unusable, so that the next user opens another."""
        if _CURRENT.get() is self:
            _CURRENT.set(None)
        self.closing.set()
        self.closed.set()

    # --- in the loop's thread

    def _host(self) -> None:
        try:
            with asyncio.Runner(loop_factory=lambda: self.loop) as runner:
                runner.run(self._stop.wait())
        except BaseException:  # noqa: BLE001, ASYNC103 -- the thread has no caller to raise to
            log.exception(_FAILED)

    def _start(self, call: _Call) -> None:
        call.task = asyncio.create_task(call.coroutine)
        call.task.add_done_callback(lambda _: self._notify_trio(self._resume, call))

    def _notify_trio[*Ts](self, function: Callable[[*Ts], object], *args: *Ts) -> None:
        with suppress(trio.RunFinishedError):  # the close timeout expired and `trio.run` has returned
            self._token.run_sync_soon(function, *args)

    # --- in trio's thread

    def _resume(self, call: _Call) -> None:
        self._calls.remove(call)
        trio.lowlevel.reschedule(call.waiter)

    def _ended(self) -> None:
        self.mark_closed()
        for call in list(self._calls):
            self._resume(call)


_CURRENT: Final = trio.lowlevel.RunVar[AsyncioBridge | None]("trio_settlement.links.pubsub.asyncio_bridge", None)


@asynccontextmanager
@trio.lowlevel.enable_ki_protection
async def open_bridge(close_timeout: float) -> AsyncGenerator[AsyncioBridge]:
    """Use the loop of this `trio.run` for the block, opening it if necessary.

    Cancellation: the last user still waits for the loop to close, shielded, for at most `close_timeout` seconds.
    """
    await trio.lowlevel.checkpoint()
    while (bridge := _CURRENT.get()) is not None and bridge.closing.is_set():
        await bridge.closed.wait()
    if bridge is None:
        bridge = AsyncioBridge()
        _CURRENT.set(bridge)
    bridge.users += 1
    try:
        with resend_discarded_interrupts():
            yield bridge
    finally:
        bridge.users -= 1
        if not bridge.users:
            bridge.close()
            with trio.move_on_after(close_timeout, shield=True):
                await bridge.closed.wait()


def _report(loop: asyncio.AbstractEventLoop, context: Mapping[str, Any]) -> None:  # noqa: ARG001 -- asyncio calls it
    """Log an unhandled error of one of gRPC's tasks. asyncio's own report would not say which loop it is."""
    error = context.get("exception")
    # gRPC's poller passes the late end of a call to the loop that made it. If that has closed, nothing awaits the call.
    if isinstance(error, RuntimeError) and str(error) == "Event loop is closed":
        return
    log.warning(
        "unhandled error on the asyncio loop of links.pubsub (the loop keeps running): %s",
        context.get("message"),
        exc_info=error,
    )
