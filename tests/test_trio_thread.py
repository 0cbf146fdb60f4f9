"""The thread in which portals, asyncio apps and a plain `with app.testing()` run trio."""

import signal
import threading
import traceback
from contextlib import asynccontextmanager
from contextvars import Context

import pytest
import trio

from actors import App, Job, Subscription
from actors.portal import Portal
from links.base.trio_thread import TrioThread
from links.memory import MemoryBroker


async def ignore(message):
    pass


def test_a_cancellation_before_there_is_a_token_is_not_lost():
    thread = TrioThread(trio.sleep_forever, Context())
    thread.cancel()
    thread.start()
    assert thread.started.result(60) is None
    thread.join()
    assert (thread.failure, thread.call_soon(int)) == (None, False)


@pytest.mark.parametrize("has_started", [False, True])
def test_a_failure_is_kept_and_is_reported_only_after_start_up(has_started):
    error, reported = ValueError(), []

    async def main():
        if has_started:
            thread.started.set_result(True)
        raise error

    thread = TrioThread(main, Context(), report=reported.append)
    thread.start()
    thread.stopped.result(60)
    assert (thread.failure, reported) == (error, [error] * has_started)


def test_a_portal_that_was_drained_before_its_start_consumes_nothing():
    broker = MemoryBroker()
    broker.fill("jobs", [b"job"])
    portal = Portal(Subscription(broker.queue("jobs"), ignore))
    portal.drain()
    with portal:
        assert not portal.running
    assert len(broker.ready("jobs")) == 1


def test_ctrl_c_cancels_the_start_of_an_app_under_test():
    main, interrupted, cancelled = threading.main_thread().ident, [], []

    def interrupt_once(_number, frame):
        is_waiting = any(each.f_code.co_name == "result" for each, _ in traceback.walk_stack(frame))
        if is_waiting and not interrupted:
            interrupted.append(True)
            raise KeyboardInterrupt

    @asynccontextmanager
    async def lifespan():
        try:
            with trio.fail_after(60):
                while True:  # Python misses a signal that arrives just before it blocks on a lock.
                    signal.pthread_kill(main, signal.SIGUSR1)
                    await trio.sleep(0.05)
        except trio.Cancelled:
            cancelled.append(True)
            raise
        yield

    app = App(MemoryBroker(), lifespan=lifespan)
    app.handle(Job("jobs", int))(ignore)
    previous = signal.signal(signal.SIGUSR1, interrupt_once)
    try:
        with pytest.raises(KeyboardInterrupt), app.testing():
            pytest.fail("entered")
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert cancelled
