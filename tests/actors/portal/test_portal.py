"""The portals, from synchronous and asyncio callers."""

import asyncio
import math
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from functools import partial
from importlib.util import find_spec

import pytest
import trio

from actors import HandlerFailed, LinkGaveUp, Runtime, Subscription, in_thread
from actors.portal import AsyncioPortal, Portal, PortalClosed, in_asyncio
from links.errors import LinkRefused, NotConnected, PublishNotAccepted
from links.memory import MemoryBroker
from links.sql import Table
from links.testing.pytest_plugin import sqlite_broker, sqlite_connection
from settlement import Copies, Drop, Policy, RetryAfter
from tests.support.programs import python
from tests.support.waiting import block_until

__all__ = ["sqlite_broker", "sqlite_connection"]

DROP = Policy(on_error=Drop())


@pytest.fixture
def broker():
    broker = MemoryBroker()
    broker.fill("jobs", [b"job"])
    return broker


async def fail(delivery):
    raise ValueError("a bug")


@pytest.mark.slow
@pytest.mark.sqlite
def test_threads_publish_to_a_table_and_consume_it(sqlite_broker, sqlite_connection):
    table = Table("jobs", id="id", payload="body", attempt="attempt", retry_after="due", locked_until="lease")
    sqlite_connection.executescript(table.ddl("sqlite"))
    publisher, bodies, seen = sqlite_broker.publisher(table), [b"%02d" % n for n in range(20)], []
    with (
        Portal(Subscription(sqlite_broker.queue(table), in_thread(seen.append))) as portal,
        ThreadPoolExecutor(4) as pool,
    ):
        portal.publish(publisher, b"later", delay=3600)
        list(pool.map(lambda body: portal.publish(publisher, body), bodies))
        portal.call(portal.runtime.wait_for, "jobs", acked=20, within=60)
    assert sorted(delivery.body for delivery in seen) == bodies
    assert sqlite_connection.execute("SELECT body FROM jobs").fetchall() == [(b"later",)]


def test_a_handler_can_publish_during_the_drain_but_not_wait_for_it(broker):
    other = MemoryBroker()

    def relay(delivery):
        portal.drain()
        with pytest.raises(RuntimeError, match="its own portal"):
            portal.close()
        portal.publish(other.publisher("out"), delivery.body)

    portal = Portal(Subscription(broker.queue("jobs"), in_thread(relay)), brokers=[other, broker])
    with portal:
        portal.finished()
    assert (portal.runtime.ledger("jobs").acked, len(other.ready("out"))) == (1, 1)


def test_connections_outlive_a_cancelled_runtime(broker):
    queue = broker.queue("jobs", delays=Copies())
    portal = Portal(Subscription(queue, fail, policy=Policy(on_error=RetryAfter(3600))), brokers=[broker])
    with pytest.raises(KeyError), portal:  # noqa: PT012
        portal.call(portal.runtime.wait_for, "jobs", owed=1)
        raise KeyError
    assert (portal.runtime.ledger("jobs").lost, len(broker.ready("jobs"))) == (0, 1)


def test_errors_of_a_call_reach_only_its_caller(broker):
    broker.slow_publishes("slow", math.inf)
    tenant = ContextVar("tenant")
    portal = Portal(brokers=[broker])
    with pytest.raises(PortalClosed, match="not been started"):
        portal.call(int)
    with portal:
        for error, text, call in [
            (TimeoutError, "may or may not", lambda: portal.publish(broker.publisher("slow"), b"", timeout=0.001)),
            (PublishNotAccepted, "bytes", lambda: portal.publish(broker.publisher("jobs"), "text")),
            (NotConnected, "brokers=", lambda: portal.publish(MemoryBroker().publisher("jobs"), b"")),
            (TypeError, "broker.publisher", lambda: portal.publish("jobs", b"")),
            (RuntimeError, "its own thread", lambda: portal.call(portal.call, int)),
            (RuntimeError, "only once", portal.start),
            (TypeError, "cannot take grace", lambda: Portal(brokers=[broker], grace=1)),
            (ValueError, "needs a subscription", Portal),
        ]:
            with pytest.raises(error, match=text):
                call()
        tenant.set("acme")
        assert portal.call(tenant.get) == "acme"
        assert portal.running


def test_a_call_in_progress_fails_when_the_portal_stops(broker):
    async def hang():
        portal.drain()
        await trio.sleep_forever()

    with Portal(brokers=[broker]) as portal, pytest.raises(PortalClosed, match="during the call"):
        portal.call(hang)


def test_a_refusal_is_raised_at_start_up(broker):
    async def main():
        async with AsyncioPortal(Subscription(broker.queue("jobs"), fail)):
            pytest.fail("entered")

    broker.refuse_connection()
    with pytest.raises(LinkRefused):
        Portal(brokers=[broker]).start()
    with pytest.raises(LinkRefused):
        asyncio.run(main())


def test_a_failure_is_logged_at_once_and_raised_once(broker, caplog):
    portal = Portal(Subscription(broker.queue("jobs"), fail), brokers=[broker])
    portal.start()
    portal.finished()
    assert not portal.running
    assert "the portal failed" in caplog.text
    with pytest.raises(PortalClosed, match="was not made") as closed:
        portal.call(int)
    with pytest.RaisesGroup(HandlerFailed) as failure:
        portal.close()
    assert closed.value.__cause__ is failure.value
    portal.close()


def test_asyncio_handlers_run_on_the_callers_loop(broker):
    loops = set()

    async def handle(delivery):
        loops.add(asyncio.get_running_loop())
        if delivery.body != b"job":
            raise ValueError if delivery.body == b"error" else asyncio.CancelledError
        for body in (b"error", b"cancelled"):
            await portal.publish(broker.publisher("jobs"), body)

    async def main():
        async with portal:
            await portal.call(portal.runtime.wait_for, "jobs", acked=1, dropped=2, within=60)
        assert loops == {asyncio.get_running_loop()}

    portal = AsyncioPortal(Subscription(broker.queue("jobs"), in_asyncio(handle), policy=DROP))
    asyncio.run(main())


@pytest.mark.parametrize("how", ["grace", "block", "drain", "loop shutdown", "stubborn"])
def test_a_cancelled_asyncio_handler_has_no_outcome(broker, how, caplog):
    entered, leaving, cleaned = asyncio.Event(), asyncio.Event(), []

    async def handle(delivery):
        entered.set()
        try:
            await asyncio.Future()
        finally:
            if how != "loop shutdown":
                await (asyncio.Future() if how == "stubborn" else asyncio.sleep(0))  # noqa: ASYNC102
            cleaned.append(True)

    async def serve():
        async with portal:
            await entered.wait()
            leaving.set()
            if how in ("block", "loop shutdown"):
                await portal.finished()

    async def main():
        task = asyncio.create_task(serve())
        await leaving.wait()
        if how in ("block", "drain"):
            task.cancel()
        if how != "loop shutdown":
            await asyncio.wait([task])
            assert task.cancelled() == (how in ("block", "drain"))
            assert bool(cleaned) == (how != "stubborn")

    portal = AsyncioPortal(
        Subscription(broker.queue("jobs"), in_asyncio(handle), policy=DROP),
        grace=0 if how in ("grace", "stubborn") else 3600,
        close_timeout=0.01 if how == "stubborn" else 60,
    )
    asyncio.run(main())
    assert (portal.runtime.ledger("jobs").unsettled, len(broker.ready("jobs"))) == (1, 1)
    assert ("still running" in caplog.text) == (how == "stubborn")


def test_asyncio_cancels_a_call_and_a_start_up(broker):
    ended = threading.Event()

    async def hang(task):
        try:
            task.get_loop().call_soon_threadsafe(task.cancel)
            await trio.sleep_forever()
        finally:
            ended.set()

    async def main():
        async with AsyncioPortal(brokers=[broker]) as portal:
            with pytest.raises(asyncio.CancelledError):
                await portal.call(hang, asyncio.current_task())
            asyncio.current_task().uncancel()
            assert await asyncio.to_thread(ended.wait, 60)
        broker.break_connects(1000)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0), AsyncioPortal(brokers=[broker]):
                pytest.fail("entered")

    asyncio.run(main())


@pytest.mark.parametrize("hidden", [False, True])
async def test_an_asyncio_handler_without_a_loop_is_refused_and_uses_no_attempt(broker, hidden):
    async def wrapper(delivery):
        return await in_asyncio(fail)(delivery)

    runtime = Runtime(Subscription(broker.queue("jobs"), wrapper if hidden else partial(in_asyncio(fail)), policy=DROP))
    with pytest.RaisesGroup(pytest.RaisesExc(match="in an AsyncioPortal"), allow_unwrapped=True):
        await runtime.run()
    assert runtime.ledger("jobs").received == hidden
    assert [each.attempt for each in broker.store("jobs").ready()] == [1]


@pytest.mark.parametrize("ending", ["within", "grace"])
def test_a_call_that_a_blocked_loop_never_began_uses_no_attempt(broker, ending, monkeypatch):
    monkeypatch.setattr("actors.calling.asyncio_tasks._REPORT_BLOCKED_AFTER", 0.01)
    calls, reported, returned = [], threading.Event(), threading.Event()

    async def handle(delivery):
        calls.append(delivery.attempt)

    def observe(event):
        if "asyncio loop is blocked" in str(portal.runtime.health().problems):
            reported.set()
        if portal.runtime.ledger("jobs").released + portal.runtime.ledger("jobs").delayed:
            returned.set()

    policy = Policy(max_attempts=2, dead_letter="dead")
    jobs = Subscription(broker.queue("jobs"), in_asyncio(handle), policy=policy, within={"within": 0.05}.get(ending))
    portal = AsyncioPortal(jobs, grace=0, observers=[observe])
    portal.runtime.pause()

    async def main():
        async with portal:
            portal.runtime.resume()
            assert reported.wait(60)  # this blocks the loop
            if ending == "grace":
                portal.drain()
            assert returned.wait(60)
            portal.drain()

    asyncio.run(main())
    assert (
        calls,
        [each.attempt for each in [*broker.store("jobs").ready()] or broker.store("jobs").delayed[0][2:]],
    ) == ([], [1])


@pytest.mark.parametrize(("noticeable", "is_reported"), [(0, True), (1000, False)])
def test_a_call_that_is_cancelled_before_it_begins_blames_the_loop_only_after_a_wait(
    broker, noticeable, is_reported, monkeypatch
):
    monkeypatch.setattr("actors.calling.asyncio_tasks._NOTICEABLE_WAIT", noticeable)
    monkeypatch.setattr("actors.calling.asyncio_tasks._REPORT_BLOCKED_AFTER", 1000)

    async def handle(_delivery):
        pass

    portal = AsyncioPortal(Subscription(broker.queue("jobs"), in_asyncio(handle), within=0.01), grace=0)
    portal.runtime.pause()

    async def main():
        async with portal:
            portal.runtime.resume()
            block_until(lambda: (ledger := portal.runtime.ledger("jobs")).released + ledger.delayed)
            assert ("asyncio loop is blocked" in str(portal.runtime.health().problems)) == is_reported
            portal.drain()

    asyncio.run(main())


SIGNALS = """
import os, signal, threading, trio
from actors import Subscription
from actors.portal import Portal, PortalClosed
from links.memory import MemoryBroker

async def handle(delivery):
    entered.set()
    if case == "interrupted drain":
        await portal.runtime.wait_until(lambda: portal.runtime.draining)
        while not interrupted:  # Python misses a signal that arrives just before it blocks on a lock
            signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
            await trio.sleep(0.05)
    await portal.runtime.wait_until(lambda: portal.runtime.draining and case == "SIGTERM")

def interrupt_once(*_):
    if not interrupted:
        interrupted.append(True)
        raise KeyboardInterrupt

signal.signal(signal.SIGINT, signal.default_int_handler)
signal.signal(signal.SIGUSR1, interrupt_once)
signal.signal(signal.SIGTERM, lambda *_: portal.drain())
for case in ("SIGTERM", "SIGINT", "interrupted drain"):
    broker, entered, interrupted = MemoryBroker(), threading.Event(), []
    try:
        with Portal(Subscription(broker.queue("jobs"), handle), grace=3600) as portal:
            portal.publish(broker.publisher("jobs"), b"")
            entered.wait()
            if case.startswith("SIG"):
                signal.raise_signal(getattr(signal, case))
                portal.finished()
    except KeyboardInterrupt:
        print("interrupted", end=" ")
    print(len(broker.ready("jobs")), broker.is_open, flush=True)

portal = Portal(brokers=[broker])
portal.start()  # never closed, which must not keep the process alive
if os.fork() == 0:
    try:
        portal.call(int)
    except PortalClosed as error:
        portal.close()
        print("fork" in str(error), portal.running, flush=True)
    os._exit(0)
os.wait()
"""


@pytest.mark.servers
def test_signals_fork_and_exit(tmp_path):
    result = python(tmp_path, "-c", SIGNALS)
    assert result.stdout == "0 False\ninterrupted 1 False\ninterrupted 1 False\nTrue False\n", result.stderr


PUBSUB = """
import asyncio, sys
from actors import Subscription
from actors.portal import AsyncioPortal, in_asyncio
from links.pubsub import PubSubBroker

async def handle(delivery):
    await asyncio.to_thread(print, delivery.body.decode())

async def main():
    broker = PubSubBroker("test", emulator=sys.argv[1])
    source = broker.subscription("jobs", create_with_topic="jobs")
    async with AsyncioPortal(Subscription(source, in_asyncio(handle))) as p:
        await p.publish(broker.publisher("jobs"), b"job")
        await p.call(p.runtime.wait_for, "jobs", acked=1)

asyncio.run(main())
asyncio.run(main())
"""


@pytest.mark.long
@pytest.mark.pubsub
async def test_pubsub_from_asyncio_twice_in_one_process(tmp_path):
    async with pytest.importorskip("links.pubsub").EmbeddedPubSub().serve() as address:
        result = await trio.to_thread.run_sync(python, tmp_path, "-c", PUBSUB, address)
    assert (result.returncode, result.stdout) == (0, "job\njob\n"), result.stderr


def start(kind, *subscriptions, **options):
    async def enter():
        async with AsyncioPortal(*subscriptions, **options):
            pass

    if kind == "asyncio":
        asyncio.run(enter())
    else:
        Portal(*subscriptions, **options).start()


class Unreachable(MemoryBroker):
    """Never connects. `attempt` is called when it tries."""

    def __init__(self, attempt=int):
        super().__init__()
        self.attempt = attempt

    async def run(self, *_args, **_options):
        self.attempt()
        await trio.sleep_forever()


@pytest.mark.parametrize("kind", ["blocking", "asyncio"])
@pytest.mark.parametrize("consumes", [True, False])
def test_start_up_has_a_timeout(kind, consumes):
    broker = Unreachable()
    subscriptions = [Subscription(broker.queue("jobs"), fail)] * consumes
    with pytest.raises(TimeoutError, match=r"start_timeout of 0\.01 s expired while waiting for"):
        start(kind, *subscriptions, brokers=[broker] * (not consumes), start_timeout=0.01, close_timeout=60)
    assert not broker.is_open


@pytest.mark.parametrize("kind", ["blocking", "asyncio"])
def test_a_start_up_that_cannot_be_cancelled_still_times_out(kind):
    release, before = threading.Event(), {*threading.enumerate()}
    try:
        with pytest.raises(TimeoutError):
            start(kind, brokers=[Unreachable(release.wait)], start_timeout=0.1, close_timeout=0.01)
    finally:
        release.set()
        for thread in {*threading.enumerate()} - before:
            if thread.name == "trio-settlement":
                thread.join()


@pytest.fixture
def noted():
    """Handle SIGTERM as a server does, by only noting it."""
    noted = []
    previous = signal.signal(signal.SIGTERM, handler := lambda number, _: noted.append(number))
    yield noted
    assert signal.signal(signal.SIGTERM, previous) is handler


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["blocking", "asyncio"])
def test_a_signal_that_the_program_only_notes_ends_start_up(kind, noted):
    broker = Unreachable(lambda: signal.raise_signal(signal.SIGTERM))
    with pytest.raises(PortalClosed, match=f"SIGTERM while waiting for a connection to {broker.name}"):
        start(kind, Subscription(broker.queue("jobs"), fail), close_timeout=60)
    assert (noted, broker.is_open) == ([signal.SIGTERM], False)


def test_ctrl_c_ends_start_up_even_if_another_thread_receives_it():
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            start("blocking", brokers=[Unreachable(lambda: signal.raise_signal(signal.SIGINT))])
    finally:
        signal.signal(signal.SIGINT, previous)


GEVENT = """
from gevent import monkey
monkey.patch_all({})
from actors.portal import Portal
from links.memory import MemoryBroker

with Portal(brokers=[broker := MemoryBroker()]) as portal:
    portal.publish(broker.publisher("jobs"), b"")
"""


@pytest.mark.servers
@pytest.mark.parametrize(
    ("patches", "works"),
    [("", False), ("aggressive=False", False), ("thread=False", False), ("thread=False, select=False", True)],
)
@pytest.mark.costly
def test_under_gevent_a_portal_works_or_says_why_not(patches, works, tmp_path):
    if find_spec("gevent") is None:
        pytest.skip("gevent is not installed")
    result = python(tmp_path, "-c", GEVENT.format(patches))
    assert (result.returncode == 0, "gevent has patched" in result.stderr) == (works, not works), result.stderr


def test_the_restart_limits_apply_to_a_broker_that_only_publishes():
    broker = MemoryBroker()
    broker.break_connects(1000)
    with pytest.raises(LinkGaveUp, match="outage"):
        Portal(brokers=[broker], outage_timeout=0, start_timeout=60).start()
