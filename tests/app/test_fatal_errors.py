"""A fatal error cancels the block that has opened an app or a portal under asyncio, and is raised from it."""

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest

from actors import App, HandlerFailed, Job, LinkGaveUp, Subscription
from actors.portal import AsyncioPortal
from links.either_loop import call_under_trio
from links.memory import MemoryBroker
from settlement import FailFast, Policy
from tests.app.conftest import run_asyncio
from tests.support.waiting import PATIENCE, block_until

WORK = Job("work", int)


def failing_app(**options):
    app = App(MemoryBroker(), loop="asyncio", **options)
    app.handle(WORK, on_error=FailFast())(lambda _: 1 / 0)
    return app


@pytest.fixture(params=["open", "testing", "portal"])
def failing(request):
    """A block that yields an async function, which makes it fail."""

    async def fail(_delivery):
        raise ZeroDivisionError

    @asynccontextmanager
    async def block():
        if request.param == "portal":
            broker = MemoryBroker()
            subscription = Subscription(broker.queue("work"), fail, policy=Policy(on_error=FailFast()))
            async with AsyncioPortal(subscription) as portal:
                yield lambda: portal.publish(broker.publisher("work"), b"1")
        else:
            app = failing_app()
            async with getattr(app, request.param)():
                yield lambda: app.publish(WORK, 1)

    return block


async def fail_and_wait(fail):
    await fail()
    await asyncio.sleep(PATIENCE)
    pytest.fail("the block went on")


def test_the_block_is_cancelled_and_the_task_can_go_on(failing):
    @run_asyncio
    async def _():
        with pytest.RaisesGroup(HandlerFailed):
            async with failing() as fail:
                await fail_and_wait(fail)
        assert asyncio.current_task().cancelling() == 0
        await asyncio.sleep(0.01)


def test_a_block_that_suppresses_the_cancellation_still_raises(failing):
    @run_asyncio
    async def _():
        with pytest.RaisesGroup(HandlerFailed):
            async with failing() as fail:
                with suppress(asyncio.CancelledError):
                    await fail_and_wait(fail)
        assert asyncio.current_task().cancelling() == 0
        await asyncio.sleep(0.01)


def test_neither_the_error_nor_a_simultaneous_cancellation_is_lost(failing):
    async def serve():
        with pytest.RaisesGroup(HandlerFailed):
            async with failing() as fail:
                try:
                    await fail_and_wait(fail)
                finally:
                    asyncio.current_task().cancel()
                    await asyncio.sleep(0)
        await asyncio.sleep(PATIENCE)

    @run_asyncio
    async def _():
        task = asyncio.create_task(serve())
        with pytest.raises(asyncio.CancelledError):
            await task
        assert task.cancelling() == 1


def test_a_simultaneous_timeout_cancels_nothing_outside_its_block(failing):
    @run_asyncio
    async def _():
        with pytest.RaisesGroup(HandlerFailed):
            async with asyncio.timeout(None) as timeout, failing() as fail:
                try:
                    await fail_and_wait(fail)
                finally:
                    timeout.reschedule(0)
                    await asyncio.sleep(PATIENCE)
        assert asyncio.current_task().cancelling() == 0
        await asyncio.sleep(0.01)


def test_a_block_whose_first_task_has_ended_raises_in_the_task_that_leaves_it(failing, caplog):
    @run_asyncio
    async def _():
        block = failing()
        fail = await asyncio.create_task(block.__aenter__())
        await fail()
        await asyncio.to_thread(block_until, lambda: any(each.levelname == "CRITICAL" for each in caplog.records))
        with pytest.RaisesGroup(HandlerFailed):
            await block.__aexit__(None, None, None)
        assert asyncio.current_task().cancelling() == 0
        await asyncio.sleep(0.01)


def test_a_failure_during_the_drain_does_not_interrupt_the_end_of_the_lifespan():
    ended = []

    @asynccontextmanager
    async def lifespan():
        try:
            yield
        finally:
            await asyncio.sleep(0.05)
            ended.append(asyncio.current_task().cancelling())

    @run_asyncio
    async def _():
        app = App(MemoryBroker(), loop="asyncio", lifespan=lifespan)
        running, leaving = asyncio.Event(), asyncio.Event()

        @app.handle(WORK, on_error=FailFast())
        async def work(_delivery):
            running.set()
            await leaving.wait()
            raise ZeroDivisionError

        with pytest.RaisesGroup(HandlerFailed):
            async with app.open():
                await app.publish(WORK, 1)
                await running.wait()
                leaving.set()

    assert ended == [0]


@pytest.mark.parametrize("opened", ["an app", "a portal that only publishes"])
def test_giving_up_on_a_broker_ends_the_block(opened):
    app = failing_app(outage_timeout=0.05)
    block = app.open() if opened == "an app" else AsyncioPortal(brokers=[app.broker], outage_timeout=0.05)

    async def sever():
        app.broker.refuse_connection()
        app.broker.sever_connection()

    @run_asyncio
    async def _():
        with pytest.RaisesGroup(LinkGaveUp, allow_unwrapped=True):
            async with block:
                await fail_and_wait(
                    lambda: call_under_trio(app.broker, sever) if opened == "an app" else block.call(sever)
                )
        assert asyncio.current_task().cancelling() == 0


def test_a_synchronous_test_gets_the_error_of_an_asyncio_app():
    with pytest.RaisesGroup(HandlerFailed), failing_app().testing() as test:
        test.publish(WORK, 1)
        test.finished()
