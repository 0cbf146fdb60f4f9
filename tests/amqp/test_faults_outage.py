"""A real RabbitMQ that is down for two minutes: a private node is stopped and started."""

from __future__ import annotations

from typing import Final

import pytest
import trio

pytest.importorskip("proton", reason="python-qpid-proton is not installed")

from actors import Subscription, open_runtime
from links.amqp.broker import AmqpBroker
from settlement import Delivery
from tests.servers.rabbitmq import running_server
from tests.support.amqp_faults import Log, until
from tests.support.availability import skip_if_unavailable
from tests.support.rabbitmq_fixtures import Node, Rabbit

pytestmark = [pytest.mark.amqp, pytest.mark.servers, pytest.mark.long]

DOWN: Final = 120.0


async def test_a_broker_that_is_down_for_two_minutes_is_waited_for() -> None:
    """DESIGN 4, Weather: the service waits, is *degraded*, and goes on with what was in the queue and in hand."""
    with skip_if_unavailable("RabbitMQ 4.2"), running_server("4.2") as own:
        rabbit, log = Rabbit(Node("4.2", own.url, own.management_url), "quorum"), Log()
        rabbit.arrive()
        name = await rabbit.queue({"x-delivery-limit": -1})
        gate = trio.Event()

        async def handle(delivery: Delivery[bytes]) -> None:
            with log.handling(delivery):
                await gate.wait()

        broker = AmqpBroker(rabbit.url, durable=True)
        subscription = Subscription(broker.queue(name, credit=2), handle, name="orders", concurrency=2)
        async with open_runtime(subscription, observers=[log]) as runtime, trio.open_nursery() as nursery:
            for body in (b"in hand", b"too", b"in the queue"):
                await broker.publisher(name).publish(body)
            await until(lambda: log.running == 2)
            await trio.to_thread.run_sync(own.stop)
            await until(lambda: bool(runtime.statistics()["orders"].degraded))
            gate.set()
            nursery.start_soon(broker.publisher(name).publish, b"published meanwhile")
            await trio.sleep(DOWN)  # that is the outage, and no wait for something
            assert runtime.statistics()["orders"].degraded
            assert log.running == 0
            own.start()  # not in a worker thread: the node would end with it
            await until(lambda: runtime.ledger("orders").acked == 4, within=120.0)
            assert not runtime.statistics()["orders"].degraded
        await rabbit.until_depth(name, 0)
        log.judge([b"in hand", b"too", b"in the queue", b"published meanwhile"], runtime, "orders")
