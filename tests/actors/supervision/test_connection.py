"""The links of a broker share one connection, which is restarted after failures and closed last."""

# ruff: noqa: PT012 -- the exception is raised when the block exits

import pytest
import trio

from actors import LinkGaveUp, Subscription, connected, open_runtime
from actors.events import Attached, Disconnected, Event
from links.errors import ConnectionBroken
from links.memory import MemoryBroker
from settlement import Copies, Delivery, RetryAfter
from tests.actors.doubles import Clock, ScriptedBroker, ScriptedQueue, acked, answers, ledger_counts, numbered, stored
from tests.faults.schedule import sized


async def test_all_links_reattach_after_a_connection_failure(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    for name in "abc":
        broker.fill(name, numbered(5))
    async with open_runtime(
        *(Subscription(broker.queue(name), answers(taking=1.0), concurrency=2) for name in "abc")
    ) as runtime:
        await trio.sleep(1.5)
        broker.sever_connection()
        for name in "abc":
            await broker.until_empty(name)
            assert runtime.statistics()[name].restarts == 1
            assert runtime.statistics()[name].degraded == ()
    for name in "abc":
        ledger = runtime.ledger(name)
        assert ledger.acked == 5
        assert ledger.received == 5 + ledger.released + ledger.unsettled + ledger.unknown


@pytest.mark.slow
async def test_infrequent_connection_failures_never_stop_the_runtime(autojump_clock: Clock) -> None:
    broker, breaks = MemoryBroker(), sized(fast=30, full=80, long=300)
    async with open_runtime(Subscription(broker.queue("q"), answers())) as runtime:
        for number in range(breaks):
            await trio.sleep(15.0)
            broker.sever_connection()
            broker.fill("q", [b"%d" % number])
            await broker.until_empty("q")
    assert acked(runtime) == breaks


@pytest.mark.slow
async def test_a_flapping_connection_gives_up_once(autojump_clock: Clock) -> None:
    """The error names the broker and is caused by the last failure. The links add no errors."""
    broker = MemoryBroker("far")

    with pytest.raises(ExceptionGroup) as caught:
        async with open_runtime(*(Subscription(broker.queue(name), answers()) for name in "ab")):
            while True:
                await trio.sleep(2.0)
                broker.sever_connection()
    (error,) = caught.value.exceptions
    assert isinstance(error, LinkGaveUp)
    assert (error.name, type(error.__cause__)) == ("far", ConnectionBroken)


async def test_observers_receive_connection_and_link_events(autojump_clock: Clock) -> None:
    broker = MemoryBroker("far")
    events: list[Event] = []
    async with open_runtime(Subscription(broker.queue("q"), answers()), observers=[events.append]):
        broker.sever_connection()
        await trio.sleep(5.0)
    changes = [(type(event), event.name) for event in events if isinstance(event, Attached | Disconnected)]
    assert sorted(changes, key=str) == sorted(
        [
            (Attached, "far"),
            (Attached, "q"),
            (Disconnected, "far"),
            (Disconnected, "q"),
            (Attached, "far"),
            (Attached, "q"),
        ],
        key=str,
    )
    assert changes[:2] == [(Attached, "far"), (Attached, "q")]


async def test_the_connection_closes_after_the_links(autojump_clock: Clock) -> None:
    order: list[str] = []

    class RecordingBroker(ScriptedBroker):
        async def run(  # noqa: ASYNC128 -- super calls started
            self, close_timeout: float = 5.0, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
        ) -> None:
            try:
                await super().run(close_timeout, task_status=task_status)
            finally:
                order.append(f"connection {trio.current_time():g}")

    queue = ScriptedQueue(RecordingBroker(closing=1.0), [b"x"], detaching=1.0)
    async with open_runtime(Subscription(queue, answers(taking=3.0))):
        await trio.sleep(1.0)
    assert order == ["connection 5"]
    with trio.move_on_after(1.0):
        async with open_runtime(
            Subscription(ScriptedQueue(RecordingBroker(closing=1.0), [b"x"], detaching=1.0), answers(taking=9.0))
        ):
            await trio.sleep_forever()
    assert order == ["connection 5", "connection 8"]


async def test_a_connection_failure_does_not_affect_another_broker(autojump_clock: Clock) -> None:
    one, two = MemoryBroker("one"), MemoryBroker("two")
    two.fill("q", [b"x"])
    async with open_runtime(
        Subscription(one.queue("q"), answers(), name="one.q"),
        Subscription(two.queue("q"), answers(taking=30.0), name="two.q"),
    ) as runtime:
        one.break_connects(5)
        one.sever_connection()
        await two.until_empty("q")
    assert ledger_counts(runtime.ledger("two.q")) == {"received": 1, "acked": 1}


async def test_a_failure_under_connect_cancels_the_runtime(autojump_clock: Clock) -> None:
    """`broker.connect()` does not reconnect."""
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    with pytest.raises(ConnectionBroken):
        async with broker.connect(), open_runtime(Subscription(broker.queue("q"), answers(taking=60.0))) as runtime:
            await trio.sleep(1.0)
            broker.sever_connection()
            await trio.sleep_forever()
    assert ledger_counts(runtime.ledger("q")) == {"received": 1, "unsettled": 1}


async def test_a_runtime_under_connected_survives_a_connection_failure(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(3))

    async def handler(delivery: Delivery[bytes]) -> None:
        await trio.sleep(1.0)
        await broker.publisher("out").publish(delivery.body)

    async with connected(broker), open_runtime(Subscription(broker.queue("q"), handler)) as runtime:
        await trio.sleep(1.5)
        broker.sever_connection()
        await broker.until_empty("q")
    assert acked(runtime) == 3
    assert set(stored(broker, "out")) == set(numbered(3))


async def test_the_connection_outlasts_a_cancelled_runtime_inside_it(autojump_clock):
    async def retry_later(delivery):
        return RetryAfter(3600)

    broker = MemoryBroker()
    broker.fill("jobs", [b"job"])
    with trio.move_on_after(10):
        subscription = Subscription(broker.queue("jobs", delays=Copies()), retry_later)
        async with connected(broker), open_runtime(subscription) as runtime:
            await trio.sleep_forever()
    assert (runtime.ledger("jobs").lost, len(broker.ready("jobs"))) == (0, 1)
