"""With default settings, a silent connection is replaced within 30 s, and a slow one is kept."""

import math

import pytest
import trio

pytest.importorskip("proton", reason="python-qpid-proton is not installed")

from actors import Subscription, connected, open_runtime
from links.amqp import AmqpBroker, EmbeddedBroker
from links.errors import LinkBroken
from tests.support.amqp_fixtures import Handler

pytestmark = [pytest.mark.amqp, pytest.mark.slow]


class Line(trio.abc.Stream):
    """A connection with a speed in each direction, in bytes per second. At 0, data vanishes."""

    def __init__(self, stream):
        self.stream, self.up, self.down = stream, math.inf, math.inf

    async def send_all(self, data):
        for at in range(0, len(data) if self.up else 0, 4096):
            await trio.sleep(len(data[at : at + 4096]) / self.up)
            await self.stream.send_all(data[at : at + 4096])

    async def receive_some(self, max_bytes=None):
        while True:
            data = await self.stream.receive_some(min(max_bytes, 4096))
            if self.down:
                await trio.sleep(len(data) / self.down)
                return data
            if not data:
                await trio.sleep_forever()

    async def wait_send_all_might_not_block(self):
        await self.stream.wait_send_all_might_not_block()

    async def aclose(self):
        await self.stream.aclose()


def through_lines(**options):
    embedded, lines = EmbeddedBroker(idle_timeout=0), []

    async def connect():
        lines.append(Line(await embedded.connect()))
        return lines[-1]

    return embedded, lines, AmqpBroker("amqp://localhost", connect=connect, durable=True, **options)


@pytest.mark.parametrize("idle", [0, 1, 2.6, 4.9, 31])
@pytest.mark.parametrize("lost", [("up",), ("down",), ("up", "down")], ids="+".join)
async def test_work_resumes_after_a_black_hole(lost, idle, autojump_clock):
    embedded, lines, broker = through_lines()
    handler, publisher = Handler(), broker.publisher("orders")
    async with embedded.running(), open_runtime(Subscription(broker.queue("orders"), handler)) as runtime:
        await publisher.publish(b"before")
        await runtime.wait_for("orders", acked=1)
        await trio.sleep(idle)
        for direction in lost:
            setattr(lines[0], direction, 0)
        with trio.fail_after(21):
            with pytest.raises(LinkBroken, match="did not respond for 15 s"):
                await publisher.publish(b"in doubt")
            await publisher.publish(b"after")
            await handler.has(b"after")


@pytest.mark.parametrize("direction", ["up", "down"])
async def test_message_that_takes_minutes_does_not_end_the_connection(direction, autojump_clock):
    embedded, lines, broker = through_lines()
    async with embedded.running(), open_runtime(Subscription(broker.queue("orders"), Handler())) as runtime:
        setattr(lines[0], direction, 8000)
        await broker.publisher("orders").publish(bytes(1_000_000))
        await runtime.wait_for("orders", acked=1, within=600)
        assert broker.connection_count == 1


async def test_message_in_the_buffer_of_a_slow_proxy_does_not_end_the_connection(autojump_clock):
    embedded, lines, broker = through_lines()
    to_buffer, buffer = trio.open_memory_channel(math.inf)

    async def pass_on(send):
        async for data in buffer:
            await send(data)

    async with embedded.running(), connected(broker), trio.open_nursery() as nursery:
        nursery.start_soon(pass_on, lines[0].send_all)
        lines[0].up, lines[0].send_all = 20_000, to_buffer.send
        await broker.publisher("orders").publish(bytes(1_500_000))
        assert broker.connection_count == 1
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(("heartbeat", "pause"), [(30, 14), (120, 80)])
async def test_short_pause_of_the_broker_is_tolerated(heartbeat, pause, autojump_clock):
    embedded, _, broker = through_lines(heartbeat=heartbeat)
    async with embedded.running(), connected(broker):
        for _ in range(10):
            await trio.sleep(heartbeat * 0.57)
            embedded.peers[0].freeze()
            await trio.sleep(pause)
            embedded.peers[0].thaw()
        assert broker.connection_count == 1
