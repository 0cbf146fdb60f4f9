"""The health of a broker that `forward` opens on demand."""

from __future__ import annotations

import trio

from actors import Subscription, open_runtime
from links.amqp import AmqpBroker
from links.memory import MemoryBroker
from links.sql import forward


async def test_health_reports_an_unreachable_destination() -> None:
    with trio.socket.socket() as refusing:
        await refusing.bind(("127.0.0.1", 0))
        source, destination = MemoryBroker(), AmqpBroker(f"amqp://127.0.0.1:{refusing.getsockname()[1]}")
        source.fill("q", [b"x"])
        subscription = Subscription(source.queue("q"), forward(destination.publisher("out")))
        async with open_runtime(subscription, grace=0.01) as runtime:
            with trio.move_on_after(3):
                await runtime.wait_until(lambda: runtime.health().degraded)
            assert [problem.name for problem in runtime.health().problems] == [destination.name]
