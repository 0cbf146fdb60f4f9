"""Ordering keys: one handler at a time for each, in order, and a key never stops for good."""

from __future__ import annotations

from collections import defaultdict

import pytest
import trio

from actors import Subscription, open_runtime
from links.pubsub import PubSubBroker
from settlement import Ack, Delivery, Outcome, Policy, Retry
from tests.support.pubsub_fixtures import PROJECT, Handler, make, new_name

pytestmark = [pytest.mark.pubsub, pytest.mark.servers]


async def test_keys_run_side_by_side_and_each_in_its_order(service: str) -> None:
    """DESIGN 6, P-5.5: also where one of them is retried: the later ones of its key wait for it."""
    broker, name = PubSubBroker(PROJECT, emulator=service), new_name()
    running, most, order = defaultdict[str, int](int), 0, defaultdict[str, list[bytes]](list)
    done, side_by_side = trio.Event(), trio.Event()
    retried = set[bytes]()

    async def handle(delivery: Delivery[bytes]) -> Outcome:
        nonlocal most
        assert delivery.key is not None
        running[delivery.key] += 1
        assert running[delivery.key] == 1, f"two handlers of {delivery.key}"
        most = max(most, sum(running.values()))
        if most > 1:
            side_by_side.set()
        await side_by_side.wait()
        await trio.sleep(0.01)
        running[delivery.key] -= 1
        if delivery.body.endswith(b"3") and delivery.body not in retried:
            retried.add(delivery.body)
            return Retry()
        order[delivery.key].append(delivery.body)
        if sum(len(set(bodies)) for bodies in order.values()) == 40:  # the service may send some twice
            done.set()
        return Ack()

    async with broker.connect():
        await make(broker, name, enable_message_ordering=True)
        async with open_runtime(Subscription(broker.subscription(name), handle, concurrency=8)):
            async with trio.open_nursery() as nursery:
                for key in "abcd":
                    nursery.start_soon(_publish, broker, name, key)
            with trio.fail_after(30):
                await done.wait()
    for key in "abcd":
        firsts = list(dict.fromkeys(order[key]))
        assert firsts == [f"{key}{number}".encode() for number in range(10)]
    assert most > 1


async def _publish(broker: PubSubBroker, name: str, key: str) -> None:
    publisher = broker.publisher(name)
    for number in range(10):
        await publisher.publish(f"{key}{number}".encode(), key=key)


async def test_a_link_that_is_full_of_one_key_reads_what_the_key_waits_for(address: str) -> None:
    """The first one is retried, and all others wait for it: there is a place for it, and it comes before them."""
    broker, name, handler = PubSubBroker(PROJECT, emulator=address), new_name(), Handler({b"0": [Retry()]})
    bodies = [b"%d" % number for number in range(10)]
    async with broker.connect():
        await make(broker, name, enable_message_ordering=True)
        for body in bodies:
            await broker.publisher(name).publish(body, key="k")
        async with open_runtime(Subscription(broker.subscription(name, max_outstanding=len(bodies)), handler)):
            await handler.sees(1 + len(bodies))
    assert handler.bodies == [b"0", *bodies]


async def test_a_key_goes_on_behind_a_dead_letter(address: str) -> None:
    """DESIGN 6: the head of a key is dead-lettered, and the next one is handled at once."""
    broker, dead, name = PubSubBroker(PROJECT, emulator=address), new_name("dead"), new_name()
    handler = Handler({b"poison": [Retry()] * 9})
    async with broker.connect():
        await make(broker, dead)
        await make(broker, name, enable_message_ordering=True)
        policy = Policy(max_attempts=5, dead_letter=dead)
        async with open_runtime(Subscription(broker.subscription(name), handler, policy=policy, concurrency=4)):
            for body in (b"poison", b"next", b"last"):
                await broker.publisher(name).publish(body, key="k")
            await handler.sees(7)
    assert handler.bodies == [b"poison"] * 5 + [b"next", b"last"]


async def test_without_ordering_keys_do_not_wait(address: str) -> None:
    """A subscription without message ordering: messages of one key are handled side by side."""
    broker, name = PubSubBroker(PROJECT, emulator=address), new_name()
    running, all_here = 0, trio.Event()

    async def handle(_: Delivery[bytes]) -> None:
        nonlocal running
        running += 1
        if running == 4:
            all_here.set()
        await all_here.wait()  # one after the other they would never get on

    async with broker.connect():
        await make(broker, name)
        async with open_runtime(Subscription(broker.subscription(name), handle, concurrency=4)):
            for number in range(4):
                await broker.publisher(name).publish(b"%d" % number, key="k")
            with trio.fail_after(20):
                await all_here.wait()
