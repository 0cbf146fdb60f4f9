"""Weather on Pub/Sub: streams that end, a service that is away or mute, answers that are lost; what the books say."""

from __future__ import annotations

import math
import time
from collections.abc import Coroutine
from typing import Any

import pytest
import trio
import trio.testing

from actors import Runtime, Subscription, open_runtime
from links.pubsub import EmbeddedPubSub, PubSubBroker
from links.pubsub.ack_results import Failure
from links.pubsub.asyncio_bridge import AsyncioBridge
from links.pubsub.connection import ConnectionLife
from links.pubsub.reader import Reader, backoff
from settlement import Ack, Delivery, Outcome, RetryAfter
from tests.faults.schedule import sized
from tests.support.faulty_network import faulty_network
from tests.support.pubsub_clock import FastClock
from tests.support.pubsub_fixtures import PROJECT, Handler, full, make, new_name, publish_numbers, restarting, until

pytestmark = [pytest.mark.pubsub, pytest.mark.servers]


async def test_a_service_that_takes_its_time_for_a_connection(address: str) -> None:
    """As one far away does, or one that has just been started: the first attempt is waited for."""
    host, port = address.split(":")
    async with faulty_network(host, int(port)) as network:
        network.freeze_to_client()
        async with trio.open_nursery() as nursery:

            async def answers_late() -> None:
                await until(lambda: network.connections)
                await trio.sleep(1.0)  # five times gRPC's first reconnect delay
                network.thaw()

            nursery.start_soon(answers_late)
            async with PubSubBroker(PROJECT, emulator=f"{host}:{network.port}").connect():
                assert network.connections == 1


async def test_streams_that_end_touch_nothing_that_is_in_hand(
    embedded: EmbeddedPubSub, address: str, fast_clock: FastClock, bridge_mode: str
) -> None:
    """DESIGN 4: the service ends the stream again and again, while handlers run and messages are held."""
    life, handling, holding = 2.0, 5.0, 12.0
    broker, name = PubSubBroker(PROJECT, emulator=address), new_name()
    embedded.faults.stream_life = life
    calls = dict[bytes, list[float]]()

    async def handle(delivery: Delivery[bytes]) -> Outcome:
        times = calls.setdefault(delivery.body, [])
        times.append(trio.current_time())
        if delivery.body.startswith(b"held"):
            return RetryAfter(holding) if len(times) == 1 else Ack()
        await trio.sleep(handling)
        return Ack()

    async with broker.connect():
        await make(broker, name)
        source = broker.subscription(name, ack_deadline=10)
        async with open_runtime(Subscription(source, handle, name="kept", concurrency=20)) as runtime:
            rounds = sized(fast=2, full=2, long=5)
            for number in range(rounds):
                for each in range(5 * number, 5 * number + 5):
                    await broker.publisher(name).publish(b"run %d" % each)
                    await broker.publisher(name).publish(b"held %d" % each)
                    await until(lambda: runtime.ledger("kept").in_flight > 0)
                await trio.sleep(handling if number < rounds - 1 else 0.0)
            wanted = rounds * 10
            await until(lambda: runtime.ledger("kept").acked == wanted)
            ledger, statistics = runtime.ledger("kept"), runtime.statistics()["kept"]
    assert (ledger.superseded, ledger.unsettled, ledger.unknown) == (0, 0, 0)
    assert statistics.restarts == 0
    for body, times in calls.items():
        assert len(times) == (2 if body.startswith(b"held") else 1), body
        if body.startswith(b"held"):
            assert times[1] - times[0] >= holding


async def test_a_service_that_starts_again(embedded: EmbeddedPubSub, bridge_mode: str) -> None:
    """It is away while handlers answer: they are not called again, and what they said is said when it is back."""
    async with restarting(embedded) as (address, service):
        broker, name = PubSubBroker(PROJECT, emulator=address), new_name()
        calls, away = 0, trio.Event()

        async def handle(_: Delivery[bytes]) -> None:
            nonlocal calls
            calls += 1
            await away.wait()

        async with broker.connect():
            await make(broker, name)
            async with open_runtime(Subscription(broker.subscription(name), handle, name="back", concurrency=9)) as it:
                await publish_numbers(broker, name, 9)
                await until(lambda: calls == 9)
                await service.away()
                away.set()
                await until(lambda: broker.life.channel.get_state().name == "TRANSIENT_FAILURE")
                assert it.ledger("back").acked == 0
                service.back()
                await until(lambda: it.ledger("back").acked == 9)
                await broker.publisher(name).publish(b"after")
                await until(lambda: it.ledger("back").acked == 10)
            assert it.ledger("back").balanced
        assert embedded.size(full("subscription", name)) == 0
        assert calls == 10


@pytest.mark.parametrize("exact", [False, True], ids=["best effort", "exactly once"])
async def test_an_answer_that_is_lost(embedded: EmbeddedPubSub, address: str, exact: bool) -> None:
    """DESIGN 6: the call is made again. Under exactly-once delivery the second one is refused, and nobody knows.

    That answer names 200 ids, which is more than gRPC reads without being told to.
    """
    broker, name, count = PubSubBroker(PROJECT, emulator=address), new_name(), 200
    all_here, calls = trio.Event(), 0

    async def handle(delivery: Delivery[bytes]) -> None:
        nonlocal calls
        calls += 1
        await all_here.wait()
        assert delivery.attempt == 1

    async with broker.connect():
        await make(broker, name, enable_exactly_once_delivery=exact)
        queue = Subscription(broker.subscription(name), handle, name="lost", concurrency=count)
        async with open_runtime(queue) as runtime:
            await publish_numbers(broker, name, count)
            await until(lambda: calls == count)
            embedded.faults.fail("Acknowledge", carried_out=True)
            all_here.set()
            await until(lambda: runtime.ledger("lost").in_flight == 0)
            ledger = runtime.ledger("lost")
    assert (ledger.acked, ledger.unknown) == ((0, count) if exact else (count, 0))
    assert calls == count
    assert embedded.size(full("subscription", name)) == 0


async def test_one_that_fails_for_now_behind_a_lost_answer_is_said_again(
    embedded: EmbeddedPubSub, address: str
) -> None:
    """Exactly-once delivery: the service says that it was not acknowledged, so it is known."""
    broker, name = PubSubBroker(PROJECT, emulator=address), new_name()

    async def handle(delivery: Delivery[bytes]) -> None:
        embedded.faults.fail("Acknowledge")
        embedded.faults.transient = 1
        assert delivery.attempt == 1

    async with broker.connect():
        await make(broker, name, enable_exactly_once_delivery=True)
        async with open_runtime(Subscription(broker.subscription(name), handle, name="twice")) as runtime:
            await broker.publisher(name).publish(b"x")
            await until(lambda: runtime.ledger("twice").acked == 1)
    assert embedded.size(full("subscription", name)) == 0


async def test_streams_that_end_at_once_are_tried_less_and_less_often(
    embedded: EmbeddedPubSub, address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """And the statistics say so; when streams last again all is well."""
    failures = list[int]()
    monkeypatch.setattr("links.pubsub.reader._LASTS", math.inf)
    monkeypatch.setattr("links.pubsub.reader.backoff", lambda count: failures.append(count) or 0.01)
    broker, name, handler = PubSubBroker(PROJECT, emulator=address), new_name(), Handler()
    async with broker.connect():
        await make(broker, name)
        async with open_runtime(Subscription(broker.subscription(name), handler, name="short")) as runtime:
            embedded.faults.stream_life = 0.02
            embedded.end_streams()
            await until(lambda: len(failures) >= 4)
            assert failures[:4] == [1, 2, 3, 4]
            assert 0.1 <= backoff(1) <= backoff(2) <= backoff(3) <= backoff(4)
            await until(lambda: runtime.statistics()["short"].degraded)
            embedded.faults.stream_life = None
            await broker.publisher(name).publish(b"x")
            await handler.sees(1)
            assert not runtime.statistics()["short"].degraded


async def test_what_fails_for_now_is_said_again(embedded: EmbeddedPubSub, address: str) -> None:
    """Exactly-once delivery: TRANSIENT failures of single ids; the handler is not called again."""
    broker, name, handler = PubSubBroker(PROJECT, emulator=address), new_name(), Handler()
    async with broker.connect():
        await make(broker, name, enable_exactly_once_delivery=True)
        async with open_runtime(Subscription(broker.subscription(name), handler, name="again", concurrency=4)) as run:
            await broker.publisher(name).publish(b"0")
            await handler.sees(1)
            embedded.faults.transient = 3
            for number in range(1, 4):
                await broker.publisher(name).publish(b"%d" % number)
            await until(lambda: run.ledger("again").acked == 4)
    assert sorted(handler.bodies) == [b"0", b"1", b"2", b"3"]
    assert embedded.size(full("subscription", name)) == 0


async def test_an_ack_id_that_is_refused(embedded: EmbeddedPubSub, address: str) -> None:
    """P-4.1, K-121: exactly-once delivery, and somebody else has it by now: *superseded*, one line in the log."""
    broker, name = PubSubBroker(PROJECT, emulator=address), new_name()
    taken = trio.Event()

    async def handle(delivery: Delivery[bytes]) -> None:
        assert delivery.attempt == 1
        kept = embedded.service.store.subscription(full("subscription", name))
        kept.acknowledge([copy.ack_id for copy in kept._copies.values()], time.time())
        taken.set()

    async with broker.connect():
        await make(broker, name, enable_exactly_once_delivery=True)
        async with open_runtime(Subscription(broker.subscription(name), handle, name="gone")) as runtime:
            await broker.publisher(name).publish(b"x")
            await taken.wait()
            await until(lambda: runtime.ledger("gone").superseded == 1)


async def test_a_mute_service_does_not_hold_up_the_end(
    embedded: EmbeddedPubSub, address: str, fast_clock: FastClock, bridge_mode: str
) -> None:
    """Settlements are pending at cancellation: the close timeout ends the wait, and they are *unknown*."""
    broker, name = PubSubBroker(PROJECT, emulator=address), new_name()
    runtimes = list[Runtime]()
    answered, count = 0, sized(fast=200, full=200, long=1000)

    async def handle(delivery: Delivery[bytes]) -> None:
        nonlocal answered
        answered += 1
        await trio.lowlevel.checkpoint()
        assert delivery.body

    async with broker.connect():
        await make(broker, name)
        await publish_numbers(broker, name, count)
        embedded.faults.mute |= {"Acknowledge", "ModifyAckDeadline"}
        began = 0.0
        with trio.CancelScope() as scope:
            async with open_runtime(
                Subscription(broker.subscription(name), handle, name="mute", concurrency=100),
                grace=1.0,
                close_timeout=0.3,
            ) as runtime:
                runtimes.append(runtime)
                await until(lambda: answered == count)
                with trio.fail_after(20):  # a busy loop would never let trio be idle
                    await trio.testing.wait_all_tasks_blocked(0.002)
                began = trio.current_time()
                scope.cancel()
        took = trio.current_time() - began
        ledger = runtimes[0].ledger("mute")
    assert took < 5.0  # on the injected clock
    assert ledger.received == count
    assert ledger.unknown + ledger.unsettled == count
    assert ledger.unknown > 0
    assert ledger.balanced


async def test_the_drain_of_a_busy_subscription(embedded: EmbeddedPubSub, address: str, bridge_mode: str) -> None:
    """20 handlers run and 50 messages wait: the finished are acknowledged, the rest is with somebody else at once."""
    broker, name = PubSubBroker(PROJECT, emulator=address), new_name()
    second, go_on = Handler(), trio.Event()

    async def first(_: Delivery[bytes]) -> None:
        await go_on.wait()

    async with broker.connect():
        await make(broker, name)
        await publish_numbers(broker, name, 70)
        async with open_runtime(Subscription(broker.subscription(name), first, concurrency=20, name="one")) as one:
            await until(lambda: one.ledger("one").received == 70)
            async with open_runtime(Subscription(broker.subscription(name), second, concurrency=20)):
                one.drain()
                await second.sees(50)  # while the 20 run, and before the grace is over
                go_on.set()
                await one.finished()
    ledger = one.ledger("one")
    assert (ledger.acked, ledger.unsettled, ledger.received) == (20, 50, 70)
    assert len(second.seen) == 50
    assert embedded.size(full("subscription", name)) == 0


async def test_nothing_is_lost_by_a_cancel(embedded: EmbeddedPubSub, address: str, bridge_mode: str) -> None:
    """The user cancels: out within the goodbye, and what was in hand is nacked in it, long before its lease ends."""
    broker, name = PubSubBroker(PROJECT, emulator=address), new_name()
    handler = Handler(takes=60.0)
    async with broker.connect():
        await make(broker, name)
        await publish_numbers(broker, name, 30)
        with trio.CancelScope() as scope:
            async with open_runtime(Subscription(broker.subscription(name), handler, concurrency=5), close_timeout=9.0):
                await handler.sees(5)
                scope.cancel()
        await until(lambda: embedded.unsettled(full("subscription", name)) == 0)
        assert embedded.size(full("subscription", name)) == 30


async def test_no_stream_is_opened_behind_a_drain() -> None:
    """It comes between two streams: the next one would bring messages that are nacked, each with a try counted."""
    streams = 0

    class Unavailable(AsyncioBridge):
        async def run(self, reading: Coroutine[Any, Any, object]) -> Failure:
            nonlocal streams
            streams += 1
            reading.close()
            await trio.lowlevel.checkpoint()
            return Failure("UNAVAILABLE")

    async def drained() -> None:
        await trio.lowlevel.checkpoint()
        reader.stop()

    reader = Reader(
        ConnectionLife(Unavailable(), None, "away"),
        "orders",
        lambda: None,
        arrived=lambda _: None,
        full=lambda: False,
        again=drained,
        trouble=lambda _: None,
        outage=60.0,
    )
    assert await reader.run() is None
    assert streams == 1


async def test_exactly_once_delivery_is_switched_on_and_off_under_us(embedded: EmbeddedPubSub, address: str) -> None:
    """What has just arrived waits for its receipt, or does not; each message is handed over, and once."""
    broker, name, handler = PubSubBroker(PROJECT, emulator=address), new_name(), Handler(takes=0.02)
    async with broker.connect():
        await make(broker, name)
        kept = embedded.service.store.subscription(full("subscription", name))
        async with open_runtime(
            Subscription(broker.subscription(name), handler, name="switch", concurrency=3)
        ) as runtime:
            for number in range(30):
                if number % 5 == 0:
                    kept.config.enable_exactly_once_delivery = not kept.config.enable_exactly_once_delivery
                    embedded.end_streams()  # the next one says so
                await broker.publisher(name).publish(b"%d" % number)
                await trio.sleep(0.005)
            await until(lambda: runtime.ledger("switch").acked == 30)
    assert len(handler.seen) == len(set(handler.bodies)) == 30
