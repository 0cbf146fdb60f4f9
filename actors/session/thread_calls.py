"""Lets the outcome of a job's `def` handler count although the handler outlasts its lease, or a drain's grace period.

A thread cannot be interrupted, so the drain has to wait for it in any case. If the worker were cancelled meanwhile, it
would discard the thread's outcome, and finished work would be repeated. So the end of the grace period cancels only
the wait for the thread, and the thread decides what follows:

* If it returns or raises an error, the worker goes on as usual. The lease has been renewed in the meantime.
* If it calls into trio, as `trio.from_thread.check_cancelled` does, it gets `trio.Cancelled`. When that ends the
  thread, the worker is cancelled after all, and the delivery is released.

The same happens when the lease runs out on a link that `keeps_leases`, except that the server may refuse the outcome.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final, TypeVar

import trio

from actors.session.handler_threads import HandlerThreads

__all__ = ["THREAD_CALLS", "UNINTERRUPTIBLE", "ThreadCalls", "uninterruptible"]

R = TypeVar("R")


class ThreadCalls:
    """The handler calls of one worker that are running in threads. Only middleware can start several at once."""

    def __init__(self, threads: HandlerThreads) -> None:
        self._threads = threads
        self.asked_to_stop = False
        """Whether the grace period ended while a thread was running."""
        self._cancel_worker: Callable[[], None] | None = None
        """The function that cancels the worker, or None before `interrupt`.

        It is set only then because it makes a reference cycle, which would keep a worker alive after a reconnect.
        """
        self._scopes: set[trio.CancelScope] = set()
        self._waiters = trio.lowlevel.ParkingLot()

    @property
    def running(self) -> bool:
        """Whether a thread is running."""
        return bool(self._scopes)

    async def run(self, handler: Callable[[], R]) -> R:
        """Call the handler in a thread. Cancellation: it is deferred until the handler ends."""
        if not self.asked_to_stop:
            with trio.CancelScope() as scope:
                self._scopes.add(scope)
                try:
                    return await self._threads.call(handler)
                finally:
                    self._scopes.remove(scope)
                    self._waiters.unpark_all()
        assert self._cancel_worker is not None  # noqa: S101 -- only `interrupt` cancels the scope
        self._cancel_worker()
        await trio.lowlevel.checkpoint()
        raise RuntimeError("the handler must stop, but middleware has shielded it from its cancellation")

    def interrupt(self, cancel_worker: Callable[[], None]) -> None:
        """Make the running threads get `trio.Cancelled` at their next call into trio."""
        self._cancel_worker = cancel_worker
        for scope in self._scopes:
            scope.cancel()

    def ask_to_stop(self, cancel_worker: Callable[[], None]) -> None:
        """Interrupt the running threads, and start no others."""
        self.asked_to_stop = True
        self.interrupt(cancel_worker)

    async def until_ended(self) -> None:
        """Wait until no thread is running. Cancellation: only the wait is cancelled."""
        while self._scopes:
            await self._waiters.park()


THREAD_CALLS: Final[ContextVar[ThreadCalls | None]] = ContextVar("trio_settlement.thread_calls", default=None)
"""In the handler of a job, the thread calls of its worker."""

UNINTERRUPTIBLE: Final[ContextVar[list[None]]] = ContextVar("trio_settlement.uninterruptible")
"""In any handler, a list with an item for each thread that its worker waits for without `ThreadCalls`."""


@contextmanager
def uninterruptible() -> Generator[None]:
    """Tell the current worker, if any, that its call is in a thread during this block, so that its reports are true."""
    threads = UNINTERRUPTIBLE.get([])
    threads.append(None)
    try:
        yield
    finally:
        threads.pop()
