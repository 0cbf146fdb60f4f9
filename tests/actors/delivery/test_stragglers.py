"""A thread that outlives its link occupies only its own slot, or health says that the subscription waits for it."""

import threading

import pytest
import trio

from actors import App, Job, Subscription, in_thread, open_runtime
from links.abc import SettlementMode
from links.memory import MemoryBroker
from tests.support.waiting import PATIENCE, until

WORK = Job("q", int)


class Threads:
    """A blocking handler. Its first call waits for `release`, and the others wait while `go_on` is clear."""

    def __init__(self):
        self.release = threading.Event()
        self.go_on = threading.Event()
        self.go_on.set()
        self.started = []

    def handle(self, delivery):
        is_first = not self.started
        self.started.append(delivery.body)
        assert (self.release if is_first else self.go_on).wait(PATIENCE)


@pytest.fixture
def threads():
    threads = Threads()
    yield threads
    threads.release.set()
    threads.go_on.set()


def is_waiting_for_handlers(runtime):
    return any(problem.operation == "waiting for handlers" for problem in runtime.health().problems)


@pytest.mark.parametrize("level", ["app", "subscription"])
@pytest.mark.parametrize("fault", ["link", "connection"])
async def test_the_other_slots_work_and_the_thread_keeps_its_own(threads, level, fault):
    broker = MemoryBroker()
    broker.fill("q", [b"0"])
    if level == "app":
        app = App(broker)
        app.handle(WORK, concurrency=3)(threads.handle)
        opened = app.open()
    else:
        opened = open_runtime(Subscription(broker.queue("q"), in_thread(threads.handle), concurrency=3))

    async with opened as runtime:
        await until(lambda: threads.started)
        if fault == "link":
            broker.sever("q")
        else:
            broker.sever_connection()
        await runtime.wait_for("q", acked=1, unsettled=1, within=PATIENCE)
        assert (runtime.health().ready, runtime.health().problems) == (True, ())
        assert runtime.statistics()["q"].oldest_handler is not None

        threads.go_on.clear()
        broker.fill("q", [b"1", b"2", b"3"])
        await until(lambda: len(threads.started) >= 4)
        await trio.testing.wait_all_tasks_blocked(0.05)
        assert len(threads.started) == 4, "the straggler has the third slot"
        threads.release.set()
        await until(lambda: len(threads.started) == 5)
        threads.go_on.set()
        await runtime.wait_for("q", acked=4, within=PATIENCE)
    assert runtime.ledger("q").balanced


async def test_a_drain_waits_for_the_thread(threads):
    broker = MemoryBroker()
    broker.fill("q", [b"0"])
    async with open_runtime(Subscription(broker.queue("q"), in_thread(threads.handle), concurrency=2)) as runtime:
        await until(lambda: threads.started)
        broker.sever("q")
        await runtime.wait_for("q", acked=1, within=PATIENCE)
        runtime.drain()
        await until(lambda: runtime.statistics()["q"].state == "stopped")
        assert runtime.health().state == "draining"
        threads.release.set()


@pytest.mark.parametrize("reason", ["no free slot", "serial_by", "locks", "a thread of its own"])
async def test_health_says_why_no_link_attaches(threads, monkeypatch, reason):
    monkeypatch.setattr("actors.running_subscription.SLOW_ATTACH", 0.01)
    broker = MemoryBroker()
    broker.fill("q", [b"0"])

    async def own_thread(delivery):
        await trio.to_thread.run_sync(threads.handle, delivery)

    subscription = Subscription(
        broker.queue("q", settles=SettlementMode.ALONE if reason == "locks" else SettlementMode.TOGETHER),
        own_thread if reason == "a thread of its own" else in_thread(threads.handle),
        concurrency=1 if reason == "no free slot" else 2,
        serial_by=(lambda _delivery: "key") if reason == "serial_by" else None,
    )
    async with open_runtime(subscription) as runtime:
        await until(lambda: threads.started)
        broker.sever("q")
        await until(lambda: is_waiting_for_handlers(runtime))
        assert threads.started == [b"0"]
        threads.release.set()
        await runtime.wait_for("q", acked=1, within=PATIENCE)
        assert runtime.health().problems == ()
