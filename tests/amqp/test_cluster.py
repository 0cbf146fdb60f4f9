"""No confirmed message is lost while the nodes of a three-node RabbitMQ cluster crash or restart under load."""

import itertools
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from functools import partial
from uuid import uuid4

import pytest
import trio

pytest.importorskip("proton", reason="python-qpid-proton is not installed")

from actors import Subscription, open_runtime
from links.amqp import AmqpBroker
from links.errors import LinkBroken, PublishNotAccepted
from settlement import Ack, Hold, Retry, RetryAfter
from tests.servers import rabbitmq
from tests.support.availability import skip_if_unavailable
from tests.support.rabbitmq_fixtures import manage

pytestmark = [pytest.mark.amqp, pytest.mark.servers, pytest.mark.long]

TIMEOUT = 180
BACKLOG = 200
"""How far the publishers run ahead, so that the queue holds messages when a node stops."""


class Cluster:
    """Three nodes and a quorum queue with a replica on each."""

    def __init__(self, nodes, starter):
        self.nodes, self.queue, self._starter = nodes, uuid4().hex, starter
        self._path = f"queues/%2F/{self.queue}"
        manage(nodes[0], "PUT", self._path, {"durable": True, "arguments": {"x-queue-type": "quorum"}})

    async def leader(self):
        """Wait until all three replicas are online, and return the leader's node."""
        nodes = {node.name: node for node in self.nodes}
        with trio.fail_after(TIMEOUT):
            while True:
                state = await trio.to_thread.run_sync(manage, self.nodes[0], "GET", self._path)
                if set(state.get("online", ())) == set(nodes) and state.get("leader") in nodes:
                    return nodes[state["leader"]]
                await trio.sleep(0.1)

    @asynccontextmanager
    async def without(self, node, *, crash):
        await trio.to_thread.run_sync(partial(node.stop, crash=crash))
        yield
        await trio.to_thread.run_sync(self._starter.submit(node.start).result)
        await self.leader()


@pytest.fixture(params=["4.2", "4.3"])
def cluster(request):
    version = request.param
    with (
        skip_if_unavailable(f"RabbitMQ {version}", optional=version in rabbitmq.FROM_DEBIAN),
        ThreadPoolExecutor(1) as starter,  # a node ends with the thread that started it, and trio's threads expire
        rabbitmq.a_cluster(version, 3) as nodes,
    ):
        yield Cluster(nodes, starter)


class Load:
    """Publishes numbered messages and consumes them, retrying one in five."""

    def __init__(self):
        self.confirmed, self.handled, self._numbers = set(), Counter(), itertools.count()

    async def publish(self, publisher):
        for n in self._numbers:
            with suppress(LinkBroken, PublishNotAccepted):
                await publisher.publish(b"%d" % n)
                self.confirmed.add(n)
            while len(self.confirmed) > len(self.handled) + BACKLOG:
                await trio.sleep(0.01)

    async def handle(self, delivery):
        await trio.sleep(0.02)
        n = int(delivery.body)
        if delivery.attempt == 1 and n % 5 == 0:
            return Retry() if n % 2 else RetryAfter(0.2)
        self.handled[n] += 1
        return Ack()

    async def progress(self):
        """Wait until more messages have been handled than the backlog can account for."""
        target = len(self.handled) + 2 * BACKLOG
        with trio.fail_after(TIMEOUT):
            while len(self.handled) < target:
                await trio.sleep(0.02)


@asynccontextmanager
async def under_load(cluster, first_node, report):
    """Run a `Load` that connects to `first_node` first. On exit, check that every confirmed message is handled."""
    urls = [first_node.url, *(node.url for node in cluster.nodes if node is not first_node)]
    load, broker = Load(), AmqpBroker(urls, durable=True)
    source = broker.queue(cluster.queue, delays=Hold(20))
    async with open_runtime(Subscription(source, load.handle, concurrency=8)) as runtime:
        async with trio.open_nursery() as nursery:
            for _ in range(8):
                nursery.start_soon(load.publish, broker.publisher(cluster.queue))
            await load.progress()
            yield load
            await load.progress()
            nursery.cancel_scope.cancel()
        with trio.move_on_after(TIMEOUT):
            while load.confirmed - load.handled.keys():
                await trio.sleep(0.02)
    assert load.confirmed - load.handled.keys() == set()
    assert runtime.ledger(cluster.queue).in_flight == 0
    report(f"{len(load.confirmed)} confirmed, {load.handled.total() - len(load.handled)} duplicates")


@pytest.mark.parametrize("connected_to", ["leader", "follower"])
async def test_leader_is_killed(cluster, connected_to, report_measurement):
    leader = await cluster.leader()
    follower = next(node for node in cluster.nodes if node is not leader)
    async with (
        under_load(cluster, leader if connected_to == "leader" else follower, report_measurement) as load,
        cluster.without(await cluster.leader(), crash=True),
    ):
        await load.progress()


async def test_rolling_restart(cluster, report_measurement):
    async with under_load(cluster, await cluster.leader(), report_measurement) as load:
        for node in cluster.nodes:
            async with cluster.without(node, crash=False):
                await load.progress()
