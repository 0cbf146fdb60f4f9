"""The asyncio loop that all brokers share, which runs in a thread."""

import asyncio
import math
import sys
import threading
from contextlib import AsyncExitStack

import pytest
import trio

from actors import Subscription, open_runtime
from links.errors import ConnectionBroken
from links.pubsub import EmbeddedPubSub, PubSubBroker
from links.pubsub.connections.asyncio_bridge import open_bridge
from links.pubsub.consuming import link
from links.pubsub.consuming.outstanding import Outstanding
from links.pubsub.embedded.backlog import Backlog
from links.pubsub.embedded.scheduler import Scheduler
from settlement import Retry
from tests.faults.schedule import sized
from tests.support.pubsub_fixtures import PROJECT, Handler, create_subscription, full_name, new_name
from tests.support.waiting import PATIENCE, until

pytestmark = pytest.mark.pubsub


async def test_users_share_one_loop_and_the_last_closes_it() -> None:
    async with AsyncExitStack() as first, AsyncExitStack() as second:
        before = await first.enter_async_context(open_bridge(PATIENCE))
        assert await second.enter_async_context(open_bridge(PATIENCE)) is before
        await first.aclose()
        assert await before.run(asyncio.sleep(0, "still works")) == "still works"
    assert before.loop.is_closed()
    with pytest.raises(ConnectionBroken, match="was closed"):
        await before.run(asyncio.sleep(0))


async def test_a_new_user_waits_for_a_closing_loop() -> None:
    async with open_bridge(0.0) as before:
        pass
    async with open_bridge(PATIENCE) as after:
        assert before.loop.is_closed()
        assert not after.loop.is_closed()


async def test_results_and_errors_cross_in_both_directions() -> None:
    async with open_bridge(PATIENCE) as bridge:
        threads = list[int]()
        bridge.notify_asyncio(lambda: threads.append(threading.get_ident()))
        assert await bridge.run(bridge.call_trio(threading.get_ident)) == threading.get_ident()
        assert threads[0] != threading.get_ident()
        with pytest.raises(ValueError, match="not a number"):
            await bridge.run(bridge.call_trio(int, "not a number"))


@pytest.mark.parametrize("completes", [False, True])
async def test_cancellation_waits_for_the_coroutine_and_loses_no_result(completes: bool) -> None:
    steps = list[str]()

    async def work() -> str:
        try:
            await bridge.call_trio(scope.cancel)
            await asyncio.sleep(PATIENCE)
        except asyncio.CancelledError:
            await bridge.call_trio(steps.append, "cleanup")  # noqa: ASYNC102 -- asyncio cancels only once
            if not completes:
                raise
        return "result"

    async with open_bridge(PATIENCE) as bridge:
        with trio.CancelScope() as scope:
            steps.append(await bridge.run(work()))
        assert steps == (["cleanup", "result"] if completes else ["cleanup"])
        assert scope.cancelled_caught != completes


async def test_a_failed_thread_wakes_its_callers(caplog: pytest.LogCaptureFixture) -> None:
    """Trio is blocked while the loop ends, so the call is submitted before trio learns of the failure."""
    async with open_bridge(PATIENCE) as bridge:
        closed, close = threading.Event(), bridge.loop.close
        bridge.loop.close = lambda: (close(), closed.set())
        bridge.notify_asyncio(sys.exit)
        assert closed.wait(PATIENCE)
        with pytest.raises(ConnectionBroken, match="was closed"):
            await bridge.run(asyncio.sleep(0))
        async with open_bridge(PATIENCE) as after:
            assert await after.run(asyncio.sleep(0, "works")) == "works"
    assert "has failed" in caplog.text


async def test_errors_on_the_loop_are_logged_unless_they_come_from_an_earlier_loop(caplog):
    """The first call is the one that gRPC's poller makes when an operation of a closed broker ends late."""
    async with open_bridge(PATIENCE) as earlier:
        pass
    async with open_bridge(PATIENCE) as bridge:
        bridge.notify_asyncio(earlier.loop.call_soon_threadsafe, print)
        bridge.notify_asyncio(math.sqrt, -1)
        await bridge.run(asyncio.sleep(0))
    assert [each.exc_info[0] for each in caplog.records] == [ValueError]


@pytest.mark.servers
async def test_state_is_touched_only_by_the_thread_that_owns_it(
    embedded: EmbeddedPubSub, address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Reading pauses and resumes, a timer fires and a stream ends. In debug mode asyncio refuses foreign threads."""
    threads = set[int]()

    def watch(owner: type, method: str) -> None:
        original = getattr(owner, method)
        monkeypatch.setattr(owner, method, lambda *args: threads.add(threading.get_ident()) or original(*args))

    for method in ("add", "take", "modify", "acknowledge"):
        watch(Backlog, method)
    watch(Scheduler, "run_due")
    watch(Outstanding, "add")
    broker, name, handler = PubSubBroker(PROJECT, emulator=address), new_name(), Handler({b"a": [Retry()]})
    async with broker.connect():
        broker.connection.bridge.loop.set_debug(True)
        backoff = {"nanos": 100_000_000}
        await create_subscription(broker, name, retry_policy={"minimum_backoff": backoff, "maximum_backoff": backoff})
        async with open_runtime(Subscription(broker.subscription(name, max_outstanding=1), handler)):
            for body in (b"a", b"b"):
                await broker.publisher(name).publish(body)
                await until(lambda: embedded.size(full_name("subscription", name)) == 0)
                embedded.end_streams()
    assert handler.bodies == [b"a", b"a", b"b"]
    assert threads == {threading.get_ident()}


@pytest.mark.servers
async def test_a_port_in_use_is_an_os_error(address: str) -> None:
    with pytest.raises(OSError, match="cannot listen"):
        async with EmbeddedPubSub().serve(int(address.split(":")[1])):
            pass


@pytest.mark.servers
async def test_subscriptions_need_no_threads_and_close_without_a_timeout(
    address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A close that waited for one of its timeouts would hang here."""
    monkeypatch.setattr(link, "_STREAM_CLOSE_TIMEOUT", math.inf)
    before = threading.active_count()
    handler, names = Handler(), [new_name() for _ in range(sized(fast=20, full=20, long=100))]
    broker = PubSubBroker(PROJECT, emulator=address)
    async with broker.connect():
        for name in names:
            await create_subscription(broker, name)
            await broker.publisher(name).publish(name.encode())
        subscriptions = [Subscription(broker.subscription(name), handler) for name in names]
        async with open_runtime(*subscriptions, close_timeout=6 * PATIENCE) as runtime:
            await handler.wait_for_calls(len(names))
            assert threading.active_count() - before <= 4
            runtime.drain()
            with trio.fail_after(PATIENCE):
                await runtime.finished()
    assert sorted(handler.bodies) == sorted(map(str.encode, names))
