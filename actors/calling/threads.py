"""Runs the blocking handlers of one link session in threads, and waits for them when they cannot be cancelled.

`trio.to_thread.run_sync` wakes a thread for each call, and then wakes trio for each result. For a quick handler, that
costs more than the rest of the delivery. The threads of `HandlerThreads` share a `WorkQueue`, so a thread that holds
the GIL makes one call after another. The request to report their results goes through the same queue, so one report
covers them all.

There is a thread for every unfinished call. If a handler blocks, another thread therefore takes whatever is next in the
queue. That holds for a report too, because the call that asks for it has just freed a thread.

Each thread is one long call of `trio.to_thread.run_sync`, so handlers can use `trio.from_thread`. To cancel a handler,
that long call is cancelled. This cannot be undone, so the thread takes no further calls. What a handler runs with
`trio.from_thread.run` is cancelled in the same way, but does not see the deadline of `within` in advance.

`ThreadCalls` lets the outcome of a thread count although it outlasts its lease, or a drain's grace period. A
thread cannot be interrupted, so the drain has to wait for it in any case. If the worker were cancelled meanwhile, it
would discard the thread's outcome, and finished work would be repeated. So the end of the grace period cancels only the
wait for the thread, and the thread decides what follows:

* If it returns or raises an error, the worker goes on as usual. The lease has been renewed in the meantime.
* If it calls into trio, as `trio.from_thread.check_cancelled` does, it gets `trio.Cancelled`. When that ends the
  thread, the worker is cancelled after all, and the delivery is released.

The same happens when the lease runs out on a link that `keeps_leases`, except that the server may refuse the outcome.
"""

import enum
import threading
import weakref
from collections.abc import Callable
from contextvars import Context, ContextVar, copy_context
from functools import partial
from queue import Empty
from typing import Any, Final, NoReturn, cast

import trio

from actors.calling.brief_waits import BriefWaits, Handover
from actors.calling.work_queue import WorkQueue
from actors.reporting.calls import stop_own_threads

_IDLE_TIMEOUT: Final = 1.0
"""The seconds after which an unused thread returns to trio's thread cache, where other code can use it."""


class _CurrentThread(threading.local):
    clean_ups: set[Callable[[], None]] | None = None
    """While the thread serves a `HandlerThreads`, the functions to call when it stops."""


_THREAD: Final = _CurrentThread()


def at_end_of_thread(clean_up: Callable[[], None]) -> bool:
    """Have the current handler thread call a function once, when it stops serving. The function must not raise.

    Return False, and do nothing, in any other thread.
    """
    if _THREAD.clean_ups is None:
        return False
    _THREAD.clean_ups.add(clean_up)
    return True


async def call_in_own_thread[R](function: Callable[[], R]) -> R:
    """Call a blocking function in a thread. Cancellation: as for `trio.to_thread.run_sync`."""
    # The subscription's concurrency limits these threads, so they must not use up trio's default limiter.
    limiter = trio.CapacityLimiter(1)
    return await trio.to_thread.run_sync(function, limiter=limiter, thread_name=trio.lowlevel.current_task().name)


class _Request(enum.Enum):
    """What a thread can find in the queue, apart from a call."""

    REPORT = "report the finished calls to trio"
    END = "end this thread"


class _Call:
    """A call of a blocking function, for which the current trio task waits."""

    def __init__(self, function: Callable[[], object]) -> None:
        self._function = function
        self.handover: Handover | None = None
        self._context = copy_context()
        self.task = trio.lowlevel.current_task()
        self.cancelled = False
        self.thread_scope: trio.CancelScope | None = None
        """While the function runs, the cancel scope of its thread."""
        self.result: Any = None
        self.error: BaseException | None = None

    def run(self) -> None:
        """Call the function in the current thread, and keep its result or its exception."""
        # trio has set a variable in this thread, which tells libraries that no event loop runs here.
        for variable, value in copy_context().items():
            self._context.run(variable.set, value)
        try:
            self.result = self._context.run(self._function)
        except BaseException as error:  # noqa: BLE001, ASYNC103 -- raised in the waiting task
            self.error = error
        del self._function  # The thread refers to this call for a while longer, and must not keep the arguments alive.


class HandlerThreads:
    """Starts threads as they are needed. `name` is the name of the threads and of the tasks that wait for them.

    Attributes:
        waits: If the session has only one handler, how its quick calls are waited for, here and on asyncio.
    """

    def __init__(self, name: str, *, is_serial: bool = False) -> None:
        self.waits = BriefWaits() if is_serial else None
        self._name = name
        self._nursery: trio.Nursery | None = None
        self._token = trio.lowlevel.current_trio_token()
        self._queue = WorkQueue[_Call | _Request]()
        self._lock = threading.Lock()
        """Protects `_spare`, `_unreported`, and the `cancelled` and `thread_scope` of each call."""
        self._spare = 0
        """The number of threads beyond those that the unfinished calls need."""
        self._unreported: list[_Call] = []
        """The finished calls whose waiting tasks have yet to be woken."""

    # --- in trio's thread

    async def run(self, task_status: trio.TaskStatus[None]) -> None:
        """Keep threads for the calls. Cancellation: the threads finish their calls and end, which is waited for."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            try:
                task_status.started()
                await trio.sleep_forever()
            finally:
                self._nursery = None
                for _ in nursery.child_tasks:
                    self._queue.put(_Request.END)

    @trio.lowlevel.enable_ki_protection
    async def call[R](self, function: Callable[[], R]) -> R:
        """Call a blocking function in a thread, with a copy of the caller's context variables.

        Cancellation: the function is waited for. It gets `trio.Cancelled` from its next use of `trio.from_thread`.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        if self._nursery is None:  # Middleware has shielded this call from the end of the session.
            return await call_in_own_thread(function)
        call = _Call(function)
        waits = self.waits
        if self._take_spare():
            call.handover = None if waits is None else waits.handover()
            self._queue.put(call)
        else:
            start = partial(self._nursery.start_soon, name=self._name)
            # The context is empty, because the thread goes on to serve other callers.
            Context().run(start, self._host_thread, [call])
        if waits is None or call.handover is None or not await waits.wait(call.handover):
            await trio.lowlevel.wait_task_rescheduled(partial(self._cancel, call))
        if call.error is None:
            return cast("R", call.result)
        try:
            raise call.error
        finally:
            call.error = None  # Its traceback refers to the call, and that cycle would keep the delivery in memory.

    def _cancel(self, call: _Call, raise_cancel: Callable[[], NoReturn]) -> trio.lowlevel.Abort:
        """Pass a task's cancellation on to the thread of its call. The task goes on waiting for the result."""
        stop_own_threads(call.task.context, raise_cancel)
        with self._lock:
            call.cancelled = True
            scope = call.thread_scope
        if scope is not None:
            scope.cancel()
        return trio.lowlevel.Abort.FAILED

    @trio.lowlevel.enable_ki_protection
    async def _host_thread(self, first: list[_Call]) -> None:
        """Run a thread. It removes its first call from the list, so that the delivery does not stay in memory."""
        # The shield delays nothing: a caller passes its own cancellation on, and `run` ends the idle threads.
        with trio.CancelScope(shield=True) as scope:
            try:
                await call_in_own_thread(partial(self._serve, first, scope))
            except Exception as error:
                if not first:
                    raise
                first[0].error = error  # The system has refused another thread, which fails only this call.
                _resume(first)

    # --- in any thread

    def _take_spare(self) -> bool:
        """Reserve a thread that no call needs, and return whether there was one."""
        with self._lock:
            if self._spare == 0:
                return False
            self._spare -= 1
            return True

    # --- in the handlers' threads

    def _serve(self, first: list[_Call], scope: trio.CancelScope) -> None:
        clean_ups = set[Callable[[], None]]()
        _THREAD.clean_ups = clean_ups
        try:
            goes_on = self._make_call(first.pop(), scope)
            while goes_on:
                goes_on = self._serve_next(scope)
            self._report()  # A request in the queue may have counted on this thread.
        finally:
            _THREAD.clean_ups = None
            for clean_up in clean_ups:
                clean_up()

    def _serve_next(self, scope: trio.CancelScope) -> bool:
        """Serve one item of the queue, and return whether this thread goes on."""
        try:
            item = self._queue.get(_IDLE_TIMEOUT)
        except Empty:
            return not self._take_spare()
        if item is _Request.END:
            return False
        if item is _Request.REPORT:
            self._report()
            return True
        return self._make_call(item, scope)

    def _make_call(self, call: _Call, scope: trio.CancelScope) -> bool:
        """Run a call, and queue a request to report its result. Return whether this thread can run further calls."""
        with self._lock:
            call.thread_scope = scope
        if call.cancelled:
            trio.from_thread.run_sync(scope.cancel, trio_token=self._token)
        call.run()
        with self._lock:
            call.thread_scope = None
            if call.handover is None or not call.handover.offer():
                if not self._unreported:
                    self._queue.put_before_get(_Request.REPORT)
                self._unreported.append(call)
            if call.cancelled:
                return False
            self._spare += 1
            return True

    def _report(self) -> None:
        with self._lock:
            finished = self._unreported
            self._unreported = []
        if finished:
            self._token.run_sync_soon(_resume, finished)


def _resume(finished: list[_Call]) -> None:
    for call in finished:
        trio.lowlevel.reschedule(call.task)


class ThreadCalls:
    """The handler calls of one worker that are running in threads. Only middleware can start several at once."""

    def __init__(self, threads: HandlerThreads) -> None:
        self._threads = threads
        self.waits = threads.waits
        self.asked_to_stop = False
        """Whether the grace period ended while a thread was running."""
        self._cancel_worker: Callable[[], None] | None = None
        """The function that cancels the worker, or None before `interrupt`.

        It is set only then because it makes a reference cycle, which would keep a worker alive after a reconnect.
        """
        self._scopes: set[trio.CancelScope] = set()
        self.tasks: set[Callable[[], bool]] = set()
        """For each call that runs as an asyncio task, a function that cancels it and returns whether it has begun."""
        self._waiters = trio.lowlevel.ParkingLot()
        self._worker: Callable[[], trio.lowlevel.Task | None] = lambda: None
        """A weak reference to the worker's task, whose context refers to this object."""

    def start_serving(self) -> None:
        """Make the current task the worker."""
        self._worker = weakref.ref(trio.lowlevel.current_task())
        THREAD_CALLS.set(self)

    def serves_current_task(self) -> bool:
        """Return whether the worker waits for the current task. One that a handler starts elsewhere can outlive it."""
        worker = self._worker()
        task = trio.lowlevel.current_task()
        while task is not worker and task.parent_nursery is not None:
            task = task.parent_nursery.parent_task
        return task is worker

    @property
    def running(self) -> bool:
        """Whether a thread is running."""
        return bool(self._scopes)

    async def run[R](self, handler: Callable[[], R]) -> R:
        """Call the handler in a thread. Cancellation: it is deferred until the handler ends."""
        if not self.asked_to_stop:
            with trio.CancelScope() as scope:
                self._scopes.add(scope)
                try:
                    return await self._threads.call(handler)
                finally:
                    self._scopes.remove(scope)
                    self._waiters.unpark_all()
        return cast("R", await self.cancel_worker())

    async def cancel_worker(self) -> Any:
        """Cancel the worker, now that an interrupted thread or task has ended. Cancellation: it is always raised."""
        assert self._cancel_worker is not None  # noqa: S101 -- whoever has interrupted the call has set it
        self._cancel_worker()
        await trio.lowlevel.checkpoint()
        raise RuntimeError("the handler must stop, but middleware has shielded it from its cancellation")

    def interrupt(self, cancel_worker: Callable[[], None]) -> None:
        """Make the running threads get `trio.Cancelled` at their next call into trio."""
        self._cancel_worker = cancel_worker
        for scope in self._scopes:
            scope.cancel()

    def stop_tasks(self, cancel_worker: Callable[[], None]) -> bool:
        """Cancel the running asyncio tasks, and return whether the worker will be cancelled when they have ended."""
        if not self.tasks:
            return False
        self._cancel_worker = cancel_worker
        return all([stop() for stop in self.tasks])  # noqa: C419 -- each must be called

    def ask_to_stop(self, cancel_worker: Callable[[], None]) -> None:
        """Interrupt the running threads, and start no others."""
        self.asked_to_stop = True
        self.interrupt(cancel_worker)

    async def until_ended(self) -> None:
        """Wait until no thread is running. Cancellation: only the wait is cancelled."""
        while self._scopes:
            await self._waiters.park()


THREAD_CALLS: Final[ContextVar[ThreadCalls | None]] = ContextVar("trio_settlement.thread_calls", default=None)
"""In a handler, the thread calls of its worker."""


async def call_for_handler[R](function: Callable[[], R]) -> R:
    """Call a blocking handler in a thread, so that its outcome counts. Cancellation: deferred until it ends."""
    thread_calls = THREAD_CALLS.get()
    if thread_calls is not None and thread_calls.serves_current_task():
        return await thread_calls.run(function)
    return await call_in_own_thread(function)
