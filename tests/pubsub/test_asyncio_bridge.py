"""One asyncio loop for all brokers: whoever comes first brings it, a program may bring its own, and it ends in time."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
import time
from collections.abc import Generator
from contextlib import AsyncExitStack

import pytest
import trio

pytest.importorskip("trio_asyncio", reason="trio-asyncio is not installed")

from trio_asyncio import open_loop

from actors import Subscription, open_runtime
from links.errors import ConnectionBroken
from links.pubsub import PubSubBroker
from links.pubsub.hub import hub
from tests.support.pubsub_kit import PROJECT, Handler, make, new_name

pytestmark = [pytest.mark.pubsub, pytest.mark.servers]


SERVICE = """
import trio
from links.pubsub import EmbeddedPubSub

async def main():
    async with EmbeddedPubSub().serve() as address:
        print(address, flush=True)
        await trio.sleep(120)

trio.run(main)
"""


@pytest.fixture
def address() -> Generator[str, None, None]:
    """Of a service in a process of its own: it uses no loop and no thread of ours."""
    with subprocess.Popen([sys.executable, "-c", SERVICE], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        yield process.stdout.readline().strip()
        process.kill()


async def test_they_share_one_and_come_and_go_as_they_like() -> None:
    """Who came first may leave first; the last one waits for the loop's end, and who comes then has another."""
    async with AsyncExitStack() as first, AsyncExitStack() as second:
        before = await first.enter_async_context(hub(5.0))
        loop = before.loop
        assert await second.enter_async_context(hub(5.0)) is before
        await first.aclose()
        assert await before.run(asyncio.sleep(0, "works still")) == "works still"
        await second.aclose()
        assert loop.is_closed()
        async with hub(5.0) as after:
            assert after.loop is not loop


async def test_a_loop_that_runs_around_is_taken_and_left_open() -> None:
    async with open_loop() as around:
        for _ in range(2):
            async with hub(5.0) as shared:
                assert shared.loop is around
        assert not around.is_closed()


async def test_a_loop_that_its_program_has_ended_is_left_alone() -> None:
    """Who still stands on it is told, and who comes next has another."""
    async with AsyncExitStack() as theirs, AsyncExitStack() as ours:
        await theirs.enter_async_context(open_loop())
        shared = await ours.enter_async_context(hub(5.0))
        await theirs.aclose()
        with pytest.raises(ConnectionBroken, match="was closed"):
            await shared.run(asyncio.sleep(0))
        async with hub(5.0) as after:
            assert after is not shared


async def test_a_hundred_subscriptions_need_four_threads_and_end_in_a_second(address: str) -> None:
    """Each has handled a message. The shortest of three ends: a machine that is busy with others takes its time."""
    before = threading.active_count()
    handler, names = Handler(), [new_name() for _ in range(100)]
    broker = PubSubBroker(PROJECT, emulator=address)
    took: list[float] = []
    async with broker.connect():
        for name in names:
            await make(broker, name)
        while min(took, default=1.0) >= 1.0 and len(took) < 3:
            for name in names:
                await broker.publisher(name).publish(name.encode())
            subscriptions = [Subscription(broker.subscription(name), handler) for name in names]
            async with open_runtime(*subscriptions, goodbye=60.0) as runtime:
                await handler.sees(len(names) * (len(took) + 1))
                assert threading.active_count() - before <= 4
                began, used = trio.current_time(), time.process_time()
                runtime.drain()
                await runtime.finished()
                left, used = trio.current_time() - began, time.process_time() - used
            assert left < 15.0  # a goodbye that waits for its bound takes 20
            took.append(min(left, used))
    assert sorted(handler.bodies) == sorted(list(map(str.encode, names)) * len(took))
    assert min(took) < 1.0
