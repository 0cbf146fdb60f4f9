"""Runtimes, `connected` blocks and operator calls share one connection, whichever of them comes and goes first."""

import inspect
import signal
from contextlib import asynccontextmanager, nullcontext, suppress
from contextvars import ContextVar
from itertools import product

import pytest
import trio

from actors import App, Job, LinkGaveUp, Subscription, connected, open_runtime
from actors.admin import DeadLetters, depth
from actors.events import Disconnected
from links.errors import ConnectionBroken, LinkRefused
from links.memory import MemoryBroker
from links.runtime import keep_open
from settlement import Policy
from tests.actors.doubles import ScriptedBroker, answers, numbered


async def runtime(broker, name, seconds):
    broker.fill(name, numbered(seconds))
    async with open_runtime(Subscription(broker.queue(name), answers(taking=1))) as running:
        await running.wait_for(name, acked=seconds)
    assert running.statistics()[name].restarts == 0


async def replay(broker, name, seconds):
    broker.fill(f"{name}.dead", numbered(seconds))
    subscription = Subscription(broker.queue(name), answers(), policy=Policy(dead_letter=f"{name}.dead"))
    assert (await DeadLetters(subscription).replay(rate=1)).done == seconds


def publishing(opening):
    async def publish(broker, name, seconds):
        async with opening(broker):
            for body in numbered(seconds):
                await trio.sleep(1)
                await broker.publisher(name).publish(body)

    return publish


USERS = {
    "runtime": runtime,
    "replay": replay,
    "connected": publishing(connected),
    "connect": publishing(lambda broker: broker.connect()),
}


@pytest.mark.slow
@pytest.mark.parametrize(("first", "second"), list(product(USERS, repeat=2)))
@pytest.mark.parametrize(("delay", "seconds"), [(0, 20), (2, 2), (2, 20)], ids=["together", "inside", "outlasting"])
async def test_overlapping_users_have_one_connection(first, second, delay, seconds, autojump_clock):
    broker = MemoryBroker()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(USERS[first], broker, "a", 10)
        await trio.sleep(delay)
        await USERS[second](broker, "b", seconds)
    assert (broker.connection_count, broker.is_open) == (1, False)


@pytest.mark.slow
@pytest.mark.parametrize("steps", range(12))
async def test_a_runtime_can_start_at_any_step_of_a_call(steps, autojump_clock):
    broker = MemoryBroker()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(depth, broker.queue("q"))
        for _ in range(steps):
            await trio.lowlevel.checkpoint()
        await runtime(broker, "q", 2)


async def test_a_call_waits_for_the_runtime_to_reconnect_instead_of_connecting(autojump_clock, longest_backoff):
    broker = MemoryBroker()
    async with open_runtime(Subscription(broker.queue("q"), answers())) as running:
        broker.break_connects(5)
        broker.sever_connection()
        await trio.sleep(2)  # the last of those attempts has failed, and the next is due after 3.2 s
        await depth(broker.queue("q"))
        assert trio.current_time() == pytest.approx(3.2)
        await running.wait_until(lambda: running.health().ready)
    assert broker.connection_count == 2


async def test_a_runtime_takes_over_when_the_call_that_connected_loses_the_connection(autojump_clock):
    broker = MemoryBroker()

    async def call(task_status):
        with pytest.raises(ConnectionBroken):  # noqa: PT012 -- raised when the block exits
            async with broker.connect():
                task_status.started()
                await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        await nursery.start(call)
        async with open_runtime(Subscription(broker.queue("q"), answers())) as running:
            broker.sever_connection()
            broker.fill("q", [b"x"])
            await running.wait_for("q", acked=1, within=60)


async def test_a_refusal_reaches_every_user_at_start_up(autojump_clock):
    broker, refused = MemoryBroker(), []
    broker.refuse_connection()

    async def use(name):
        with pytest.raises(LinkRefused):
            await USERS[name](broker, name, 1)
        refused.append(name)

    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            for name in [*USERS] * 2:
                nursery.start_soon(use, name)
    assert len(refused) == 8


async def test_a_user_who_arrives_during_the_closing_gets_a_new_connection(autojump_clock):
    broker = ScriptedBroker(closing=3)

    async def use(seconds):
        async with connected(broker):
            await trio.sleep(seconds)
            assert broker.is_open

    async with trio.open_nursery() as nursery:
        nursery.start_soon(use, 1)
        await trio.sleep(2)
        await use(10)
    assert (broker.connection_count, trio.current_time(), broker.is_open) == (2, 17, False)


async def test_the_last_user_waits_only_for_its_own_close_timeout(autojump_clock):
    broker = ScriptedBroker(closing=20)

    async def call():
        async with broker.connect(30):
            await trio.sleep(1)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(call)
        await trio.sleep(0.5)
        async with connected(broker, close_timeout=2):
            await trio.sleep(1)
    assert trio.current_time() == 3.5
    await trio.sleep(20)
    assert not broker.is_open


@pytest.mark.parametrize("when", ["running", "closing"])
async def test_a_bug_in_the_connection_is_raised(when, autojump_clock):
    class Faulty(ScriptedBroker):
        async def run(self, close_timeout=5.0, *, task_status=trio.TASK_STATUS_IGNORED):  # noqa: ARG002
            with self.up():
                task_status.started()
                try:
                    await trio.sleep(1 if when == "running" else 99)
                finally:
                    raise ZeroDivisionError  # noqa: ASYNC120 -- the bug

    with pytest.raises(ZeroDivisionError):
        async with connected(Faulty()):
            await trio.sleep(5)


async def test_a_broker_that_the_program_runs_itself_is_left_to_it(autojump_clock):
    broker = MemoryBroker()

    @asynccontextmanager
    async def by_hand():
        with broker.opened():
            async with trio.open_nursery() as nursery:
                await nursery.start(broker.run)
                yield
                nursery.cancel_scope.cancel()

    async with by_hand():
        for name, user in USERS.items():
            await user(broker, name, 2)
        assert (broker.connection_count, broker.is_open) == (1, True)


@pytest.mark.slow
async def test_users_can_leave_together(autojump_clock):
    broker = ScriptedBroker(closing=1)

    async def use(steps):
        async with connected(broker):
            await trio.sleep(1)
            for _ in range(steps):
                await trio.lowlevel.checkpoint()

    for _ in range(50):  # trio shuffles the tasks
        async with trio.open_nursery() as nursery:
            for steps in range(2):
                nursery.start_soon(use, steps)
        assert not broker.is_open


async def acknowledge(_delivery):
    await trio.lowlevel.checkpoint()


@asynccontextmanager
async def inside(outer, broker, **options):
    """Open a runtime for the queue `q` inside another user of its broker."""
    if outer == "app":
        app = App(broker, **options)
        app.handle(Job("q", int))(acknowledge)
        opening = app.open()
    else:
        opening = open_runtime(Subscription(broker.queue("q"), answers()), **options)
    other = open_runtime(Subscription(broker.queue("other"), answers()), outage_timeout=None)
    async with {"connected": connected(broker), "runtime": other}.get(outer, nullcontext()), opening as running:
        yield running


@pytest.mark.slow
@pytest.mark.parametrize("outer", ["nothing", "connected", "app", "runtime"])
@pytest.mark.parametrize(("limit", "paused"), [(100, False), (100, True), (None, False)])
async def test_a_runtime_reports_an_outage_and_applies_its_limits_inside_any_user(
    outer, limit, paused, autojump_clock, caplog
):
    broker, events, ended = MemoryBroker(), [], False
    try:
        async with inside(outer, broker, outage_timeout=limit, observers=[events.append]) as running:
            if paused:
                running.pause()
            await trio.sleep(1)
            broker.refuse_connection()
            broker.sever_connection()
            await trio.sleep(60)
            assert paused or "refuses" in str(running.health().problems)
            failures = [each for each in events if isinstance(each, Disconnected) and each.name == broker.name]
            assert len(failures) > 5
            assert outer == "runtime" or caplog.text.count("trying again") == len(failures), "a block stays quiet"
            await trio.sleep(1800)
            broker.admit_connection()
            running.resume()
            broker.fill("q", [b"1"])
            await running.wait_for("q", acked=1, within=31)
    except* LinkGaveUp:
        ended = trio.current_time() < 140
    assert ended == (limit is not None and not paused)


async def test_a_block_with_limits_of_its_own_applies_them_around_a_runtime(autojump_clock):
    broker = MemoryBroker()
    with pytest.raises(LinkGaveUp):  # noqa: PT012 -- raised when the block exits
        async with connected(broker, outage_timeout=50), inside("nothing", broker):
            broker.refuse_connection()
            broker.sever_connection()
            await trio.sleep(100)


async def test_a_block_reconnects_by_itself_after_a_runtime_has_left_during_an_outage(autojump_clock):
    broker = MemoryBroker()
    async with connected(broker):
        async with inside("nothing", broker):
            broker.break_connects(12)
            broker.sever_connection()
            await trio.sleep(5)
        with trio.fail_after(300):
            await broker.publisher("q").publish(b"1")


async def test_a_run_that_returns_is_a_bug(autojump_clock):
    class Returns(MemoryBroker):
        async def run(self, *arguments, **options):
            with suppress(ConnectionBroken):
                await super().run(*arguments, **options)

    with pytest.raises(RuntimeError, match="must raise ConnectionBroken"):  # noqa: PT012 -- raised when the block exits
        async with connected(broker := Returns()):
            broker.sever_connection()
            await trio.sleep(5)


@pytest.mark.parametrize("close_timeout", [5, 1])
async def test_a_bug_in_a_slow_closing_is_raised_or_else_logged(close_timeout, autojump_clock, caplog):
    class Faulty(MemoryBroker):
        async def run(self, *arguments, **options):
            try:
                await super().run(*arguments, **options)
            finally:
                with trio.move_on_after(3, shield=True):
                    await trio.sleep_forever()
                raise ZeroDivisionError  # noqa: ASYNC120 -- the bug

    broker, raised = Faulty(), False
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(USERS["connected"], broker, "a", 2)
            await trio.sleep(1)
            async with inside("nothing", broker, close_timeout=close_timeout):
                await trio.sleep(5)
    except* ZeroDivisionError:
        raised = True
    await trio.sleep(5)
    assert (raised, "ZeroDivisionError" in caplog.text) == (close_timeout == 5, close_timeout == 1)


async def test_a_handler_gives_a_broker_neither_its_context_nor_a_runtime_that_has_stopped(autojump_clock):
    tenant, seen, stopped = ContextVar("tenant", default=None), [], trio.Event()

    class Watched(MemoryBroker):
        async def run(self, *arguments, **options):
            seen.append(tenant.get())
            await super().run(*arguments, **options)

    broker, early, late = MemoryBroker(), Watched(), Watched()

    async def later():
        await stopped.wait()
        keep_open(late)

    async def handle(_delivery):
        tenant.set("first")
        keep_open(early)
        nursery.start_soon(later)
        await early.until_up()

    broker.fill("q", [b"1"])
    async with trio.open_nursery() as nursery:
        async with open_runtime(Subscription(broker.queue("q"), handle)) as running:
            await running.wait_for("q", acked=1)
        stopped.set()
    assert (seen, late.is_open) == ([None], False)


def test_ctrl_c_interrupts_a_blocking_call_of_the_transport():
    class Blocking(MemoryBroker):
        async def run(self, *_arguments, **_options):
            signal.getsignal(signal.SIGINT)(signal.SIGINT, inspect.currentframe())
            pytest.fail("it went on")

    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            trio.run(USERS["connected"], Blocking(), "q", 1)
    finally:
        signal.signal(signal.SIGINT, previous)
