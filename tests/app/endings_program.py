"""The app of `test_endings`. It has two jobs for each kind of handler, one with limits. Each message names an ending.

It runs in the current folder, on the database at `URL` and the event loop that `LOOP` names. As a script, it is opened
under the given host. The garbage collector is off, so that a reference cycle keeps a call's variables for good.
"""

import asyncio
import functools
import gc
import os
import signal
import sys
import time
import weakref
from contextlib import suppress
from pathlib import Path

import anyio
import trio

from actors import App, Job
from links.sql import SqlBroker
from settlement import Breaker, DeadLetter, RetryAfter

POLL = 0.05
INTERRUPTED = 130
RAISED = {
    "error": lambda: KeyError("missing"),
    "group": lambda: ExceptionGroup("tasks", [KeyError("missing"), ValueError("wrong")]),
    "SystemExit": lambda: SystemExit(2),
    "KeyboardInterrupt": KeyboardInterrupt,
    "CancelledError": asyncio.CancelledError,
    "exit in a group": lambda: BaseExceptionGroup("tasks", [SystemExit(2), KeyError("missing")]),
}
RETURNED = {"None": None, "DeadLetter": DeadLetter("unwanted"), "result": {"pages": 3}, "list": [1, 2], "zero": 0}


def record(*fields, file="calls"):
    with Path(file).open("a") as calls:
        calls.write("\t".join(map(str, fields)) + "\n")


class Variable:
    """Stands for a large local variable of a call, and records when it is made and when it is freed."""

    def __init__(self, delivery):
        fields = delivery.source, delivery.message
        record(*fields, "+1", file="variables")
        weakref.finalize(self, record_freed, os.getpid(), fields).atexit = False


def record_freed(process, fields):
    if process == os.getpid():  # A forked child has a copy.
        record(*fields, "-1", file="variables")


def begin(delivery):
    record(delivery.source, delivery.message, delivery.attempt)
    return delivery.message


def end(ending):
    if ending in RAISED:
        error = RAISED[ending]()
        raise error
    if ending == "chained error":
        try:
            end("error")
        except KeyError as error:
            raise ValueError("the lookup failed") from error
    return RETURNED[ending]


def use_a_child(ending):
    """Fork a child that signals itself, and return the error to raise. Only a child with the default actions ends so.

    The child does nothing else. The worker of a process pool would import modules and take locks, and so hang if
    another thread held one of them at the fork.
    """
    number = signal.SIGINT if ending == "interrupted child" else signal.SIGTERM
    child = os.fork()
    if child == 0:
        try:
            signal.raise_signal(number)
        except KeyboardInterrupt:
            os._exit(INTERRUPTED)
        os._exit(0)
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    if number == signal.SIGINT:
        # A process pool passes its child's interrupt on in this way. Any other exit would show as a success.
        return KeyboardInterrupt() if code == INTERRUPTED else None
    return None if code == -number else AssertionError("the child ignored SIGTERM")


def until_cancelled():
    while True:
        trio.from_thread.check_cancelled()
        time.sleep(POLL)


def blocking(delivery):
    ending = begin(delivery)
    _variable = Variable(delivery)
    if ending in ("drained", "too slow"):
        until_cancelled()
    if ending.startswith("late "):
        with suppress(trio.Cancelled):  # This is how the thread learns that the grace period is over.
            until_cancelled()
    if ending in ("interrupted child", "terminated child"):
        if error := use_a_child(ending):
            raise error
        return None
    return end(ending.removeprefix("late "))


async def exit_now():
    sys.exit(2)


async def asynchronous(delivery):
    ending = begin(delivery)
    variable = Variable(delivery)
    await anyio.lowlevel.checkpoint()
    if ending == "error in a thread":
        await anyio.to_thread.run_sync(lambda _variable: end("error"), variable)
    if ending in ("drained", "too slow"):
        await anyio.sleep_forever()
    if ending.startswith("late "):
        with suppress(anyio.get_cancelled_exc_class()):
            await anyio.sleep_forever()
    if ending in ("interrupted child", "terminated child"):
        if error := await anyio.to_thread.run_sync(use_a_child, ending):
            raise error
        return None
    if ending == "exit in a task" and os.environ["LOOP"] == "asyncio":
        await asyncio.gather(exit_now())
    elif ending == "exit in a task":
        async with trio.open_nursery() as nursery:
            nursery.start_soon(exit_now)
    return end(ending.removeprefix("late "))


@functools.wraps(asynchronous)
def passes_the_coroutine_on(delivery):
    return asynchronous(delivery)


async def written_for_asyncio(delivery):
    await asyncio.sleep(0)
    return blocking(delivery)


@functools.wraps(written_for_asyncio)
def runs_asyncio_itself(delivery):
    return asyncio.run(written_for_asyncio(delivery))


async def asynchronous_batch(batch):
    return await asynchronous(*batch)


async def awaits_afterwards(call_next, delivery):
    outcome = await call_next(delivery)
    await anyio.lowlevel.checkpoint()
    return outcome


def on_dead_letter(delivery, _cause):
    record(delivery.source, delivery.message, "hook")
    _variable = Variable(delivery)
    sys.exit("a hook's exit stops nothing either")


def make_app():
    gc.disable()
    app = App(
        SqlBroker(os.environ["URL"]),
        loop=os.environ["LOOP"],
        grace=0,
        close_timeout=60,
        on_dead_letter=on_dead_letter,
    )

    def handle(kind, handler, **options):
        options |= {"max_attempts": 2, "on_error": RetryAfter(0)}
        app.handle(Job(kind, str), concurrency=8, **options)(handler)
        app.handle(Job(f"{kind}_limited", str), within=2, breaker=Breaker(on=ConnectionError), **options)(handler)

    handle("async_plain", asynchronous)
    handle("async_decorated", passes_the_coroutine_on)
    handle("async_batch", asynchronous_batch, size=1)
    handle("def_plain", blocking)
    handle("def_decorated", runs_asyncio_itself)
    handle("def_batch", lambda batch: blocking(*batch), size=1)
    handle("def_middleware", blocking, middleware=[awaits_afterwards])

    @app.handle(Job("neighbor", str))
    async def neighbor(delivery):
        begin(delivery)
        await until_exists("others ended")

    return app


async def until_exists(name):
    while not Path(name).exists():
        await anyio.sleep(POLL)


async def serve():
    async with make_app().open():
        await until_exists("drain")


async def serve_in_a_task_group():
    async with anyio.create_task_group() as group:
        group.start_soon(serve)


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.default_int_handler)  # A shell's background job inherits SIG_IGN.
    match sys.argv[1]:
        case "trio":
            trio.run(serve)
        case "asyncio":
            asyncio.run(serve())
        case "anyio":
            anyio.run(serve_in_a_task_group)
