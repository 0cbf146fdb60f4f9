"""What an application writes or awaits works on its own event loop, and through the usual bridges from threads."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from functools import partial

import anyio
import pytest
import trio
import trio.testing
from asgiref.sync import async_to_sync
from starlette.background import BackgroundTask

from actors import App, Job, Schedule, Subscription, in_thread
from actors.admin import Filter, check, depth
from actors.errors import LinkGaveUp
from actors.portal import AsyncioPortal
from links.abc import ConnectionState
from links.either_loop import call_under_trio
from links.errors import LinkBroken
from links.memory import MemoryBroker
from links.sql import InboxTable, SqlBroker, forward
from settlement import Policy
from tests.app.conftest import run_asyncio
from tests.support.waiting import PATIENCE, block_until

WORK = Job("work", int)
OTHER = Job("other", int)


async def until_on_either_loop(condition):
    """Wait for a condition under asyncio too, where the suite's `until` cannot run."""
    with anyio.fail_after(PATIENCE):
        while not condition():
            await anyio.sleep(0.005)


def app_with_dead_letters(loop):
    app = App(MemoryBroker(), loop=loop)
    app.broker.fill("other.dead", [b"1", b"2", b"3"])
    return app


@pytest.mark.slow
@pytest.mark.parametrize("caller", ["closed app", "open app", "publishing app", "async handler", "def handler"])
def test_dead_letters_and_waiting_jobs_can_be_managed_from_anywhere(loop, caller):
    app = app_with_dead_letters(loop.name)

    async def replay():
        await app.dead_letters(OTHER).replay()
        await app.jobs(OTHER).delete(Filter(where=lambda job: job.body != b"2"))

    async def on_the_loop(_delivery):
        await replay()

    def in_a_thread(_delivery):
        run_asyncio(replay)

    app.handle(WORK)(in_a_thread if caller == "def handler" else on_the_loop)

    @loop.run
    async def _():
        if caller == "closed app":
            await replay()
            return
        async with app.open(consume=caller != "publishing app") as runtime:
            if caller.endswith("handler"):
                await app.publish(WORK, 1)
                await runtime.wait_for("work", acked=1, within=PATIENCE)
            else:
                await replay()

    assert [each.body for each in app.broker.ready("other")] == [b"2"]
    assert not app.broker.ready("other.dead")
    assert not app.broker.is_open


@pytest.mark.slow
def test_an_operators_calls_overlap_each_other_and_the_start_and_end_of_the_app(loop, tmp_path):
    app = App(SqlBroker(tmp_path / "jobs.db"), loop=loop.name)
    app.handle(WORK)(lambda _: None)
    seen = InboxTable.standard("seen")
    counts = []

    async def count():
        for _ in range(5):
            counts.append(await app.dead_letters(WORK).count())  # noqa: PERF401 -- three tasks append

    @loop.run
    async def _():
        await app.broker.create(WORK)
        await app.broker.create(seen)
        assert await check(app.subscription(WORK)) == []
        async with anyio.create_task_group() as group:
            for _ in range(3):
                group.start_soon(count)
            for _ in range(2):
                async with app.open():
                    assert (await depth(app.subscription(WORK).source)).ready == 0
                    assert await app.broker.purge(seen, older_than=0) == 0

    assert counts == [0] * 15


def test_a_replay_that_is_cancelled_stops_and_closes_the_broker(loop):
    app = app_with_dead_letters(loop.name)

    @loop.run
    async def _():
        async with anyio.create_task_group() as group:
            group.start_soon(partial(app.dead_letters(OTHER).replay, rate=0.0001))
            await until_on_either_loop(lambda: app.broker.is_open)
            group.cancel_scope.cancel()
        await until_on_either_loop(lambda: not app.broker.is_open)

    kept = app.broker.ready("other") + app.broker.ready("other.dead")
    assert {each.body for each in kept} == {b"1", b"2", b"3"}


def test_the_portal_that_an_error_advises_works_beside_an_open_app():
    app = App(MemoryBroker())
    publisher = app.broker.publisher("raw")

    @run_asyncio
    async def _():
        async with app.open(consume=False):
            with pytest.raises(RuntimeError, match=r"use actors\.portal"):
                await publisher.publish(b"1")
            async with AsyncioPortal(brokers=[app.broker]) as portal:
                await portal.publish(publisher, b"1")
            await app.publish(WORK, 1)

    assert app.broker.published == 2


def test_a_scheduled_function_of_an_asyncio_app_runs_on_its_loop():
    threads = []

    async def clean_up():
        await asyncio.sleep(0.001)
        threads.append(threading.current_thread())

    app = App(MemoryBroker(), loop="asyncio")
    app.add(Schedule("clean-up", 0.02, clean_up))

    @run_asyncio
    async def _():
        async with app.open():
            await until_on_either_loop(lambda: len(threads) >= 2)

    assert set(threads) == {threading.current_thread()}


def test_a_scheduled_function_of_an_asyncio_app_fails_if_it_needs_trio():
    app = App(MemoryBroker(), loop="asyncio")
    app.add(Schedule("clean-up", 0.02, partial(trio.sleep, 0.001)))

    @run_asyncio
    async def _():
        async with app.open() as runtime:
            await until_on_either_loop(lambda: any("RuntimeError" in each.cause for each in runtime.health().problems))


def test_a_drain_can_cancel_a_scheduled_function_that_the_asyncio_loop_has_not_begun(monkeypatch):
    monkeypatch.setattr("actors.schedules.scheduler._REPORT_OVERRUN_AFTER", 0)
    app = App(MemoryBroker(), loop="asyncio")

    async def clean_up():
        pass

    app.add(Schedule("clean-up", 0.05, clean_up))

    @run_asyncio
    async def _():
        async with app.open() as runtime:  # Leaving the block raises any failure of the runtime.
            block_until(lambda: runtime.health().problems)
            runtime.drain()
            block_until(lambda: not runtime.health().live)


def test_a_subscriptions_middleware_that_needs_asyncio_is_told_where_to_move_its_code(caplog):
    async def middleware(_call_next, _delivery):
        await asyncio.sleep(0.001)

    app = App(MemoryBroker(), loop="asyncio")
    app.broker.fill("plain", [b"1"])
    policy = Policy(max_attempts=1, dead_letter="plain.dead")
    app.add(Subscription(app.broker.queue("plain"), in_thread(print), middleware=[middleware], policy=policy))

    @run_asyncio
    async def _():
        async with app.open() as runtime:
            await runtime.wait_for("plain", dead_lettered=1, within=PATIENCE)

    assert "middleware of a Subscription on trio" in caplog.text
    assert "loop='asyncio'" not in caplog.text


def test_forward_is_a_handler_on_either_loop(loop):
    elsewhere = MemoryBroker()
    app = App(MemoryBroker(), loop=loop.name)
    app.handle(WORK)(forward(elsewhere.publisher("sales")))

    @loop.run
    async def _():
        async with app.testing() as test:
            await app.publish(WORK, 1)
            await test.finished()

    assert [each.body for each in elsewhere.ready("sales")] == [b"1"]


@pytest.mark.slow
def test_the_usual_bridges_can_publish(loop, caplog):
    app = App(MemoryBroker(), loop=loop.name)

    @app.handle(WORK, max_attempts=1)
    def work(_delivery):
        trio.from_thread.run(app.publish, OTHER, 1)
        run_asyncio(partial(app.publish_many, OTHER, [2]))
        async_to_sync(app.publish)(OTHER, 3)

    def hand_over(asyncio_loop):
        asyncio.run_coroutine_threadsafe(app.publish(OTHER, 5), asyncio_loop).result(PATIENCE)

    @loop.run
    async def _():
        async with app.testing() as test:
            await app.publish(WORK, 1)
            await test.finished()
            await BackgroundTask(app.publish, OTHER, 4)()
            assert test.waiting(OTHER) == [1, 2, 3, 4]
            if loop.name == "asyncio":
                await asyncio.to_thread(hand_over, asyncio.get_running_loop())
                assert test.waiting(OTHER)[-1] == 5

    assert "never awaited" not in caplog.text


def test_an_app_that_only_publishes_outlasts_its_limits_once_it_has_started(loop):
    app = App(MemoryBroker(), outage_timeout=0, max_restarts=0)

    @loop.run
    async def _():
        app.broker.break_connects()
        with pytest.raises(LinkGaveUp):
            async with app.open(consume=False):
                pass
        async with app.open(consume=False):
            app.broker.break_connects()
            if loop.name == "trio":
                app.broker.sever_connection()
            else:
                async with AsyncioPortal(brokers=[app.broker]) as portal:
                    await portal.call(app.broker.sever_connection)
            await until_on_either_loop(lambda: app.broker.connection_count == 2)
            await app.publish(WORK, 1)

    assert app.broker.published == 1


def test_an_anyio_cancellation_leaves_the_lifespan_only_after_the_handlers(loop):
    events = []

    @asynccontextmanager
    async def lifespan():
        try:
            yield
        finally:
            events.append("lifespan left")

    app = App(MemoryBroker(), lifespan=lifespan, loop=loop.name)

    @app.handle(WORK)
    async def work(_delivery):
        events.append("handler began")
        try:
            await anyio.sleep_forever()
        finally:
            with anyio.move_on_after(PATIENCE, shield=True):
                await anyio.sleep(0.05)
            events.append("handler ended")

    @loop.run
    async def _():
        with anyio.CancelScope() as scope:
            async with app.open():
                await app.publish(WORK, 1)
                await until_on_either_loop(lambda: events)
                scope.cancel()
                await anyio.sleep_forever()
        assert events == ["handler began", "handler ended", "lifespan left"]
        assert not app.broker.is_open


async def test_a_publish_for_which_the_apps_own_loop_is_blocked_ends_with_an_error(monkeypatch):
    monkeypatch.setattr("links.either_loop._BLOCKED_AFTER", 0.01)
    app = App(MemoryBroker())
    async with app.open(consume=False):
        with ThreadPoolExecutor() as threads, pytest.raises(RuntimeError, match="synchronous test client"):
            threads.submit(run_asyncio, partial(app.publish, WORK, 1)).result()
        await trio.testing.wait_all_tasks_blocked()
    assert app.broker.published == 0


async def test_a_publish_from_asyncio_to_an_app_under_trio_starts_no_thread(monkeypatch):
    app = App(MemoryBroker())
    started = []

    def publish():
        start = threading.Thread.start
        with monkeypatch.context() as patch:
            patch.setattr(threading.Thread, "start", lambda thread: started.append(thread.name) or start(thread))
            run_asyncio(partial(app.publish, WORK, 1))

    async with app.open(consume=False):
        await trio.to_thread.run_sync(publish)
    assert app.broker.published == 1
    assert started == []


@pytest.mark.parametrize("ending", ["the caller is cancelled", "the run ends"])
def test_a_call_from_asyncio_into_a_programs_own_run_ends_with_either_side(ending):
    broker = MemoryBroker()
    connected = threading.Event()
    began = threading.Event()
    ended = threading.Event()
    stop = threading.Event()

    async def program():
        async with broker.connect():
            connected.set()
            await trio.to_thread.run_sync(stop.wait)

    async def wait():
        began.set()
        try:
            await trio.sleep_forever()
        finally:
            ended.set()

    async def main():
        call = asyncio.create_task(call_under_trio(broker, wait))
        await until_on_either_loop(began.is_set)
        if ending == "the run ends":
            stop.set()
            with pytest.raises(LinkBroken):
                await asyncio.wait_for(call, PATIENCE)
        else:
            call.cancel()
        await until_on_either_loop(ended.is_set)

    with ThreadPoolExecutor() as threads:
        run = threads.submit(trio.run, program)
        try:
            assert connected.wait(PATIENCE)
            run_asyncio(main)
        finally:
            stop.set()
        run.result()


def test_a_thread_stops_waiting_to_publish_when_the_app_gives_up(loop):
    errors = []
    app = App(MemoryBroker(), loop=loop.name, outage_timeout=0.2, grace=0)
    app.broker.fill("work", [b"1"])

    async def publish():
        await until_on_either_loop(lambda: app.broker.state is ConnectionState.DOWN)
        with anyio.fail_after(PATIENCE):
            await app.publish(OTHER, 1)

    @app.handle(WORK)
    def work(_delivery):
        app.broker.refuse_connection()
        trio.from_thread.run_sync(app.broker.sever_connection)
        for _ in range(2):  # The second publish begins after the app has given up.
            try:
                run_asyncio(publish)
            except (LinkBroken, TimeoutError) as error:
                errors.append(type(error))

    async def main():
        async with app.open() as runtime:
            await runtime.finished()

    with pytest.RaisesGroup(LinkGaveUp, flatten_subgroups=True, allow_unwrapped=True):
        loop.run(main)
    assert errors == [LinkBroken, LinkBroken]
