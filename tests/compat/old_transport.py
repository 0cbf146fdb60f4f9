"""A third-party transport, written against `links.abc` of commit bb138da. Never update it to newer names."""

# ruff: noqa: ARG002 -- the interface fixes the parameters

from collections import deque
from contextlib import asynccontextmanager

import trio

from links.abc import Broker, Link, Order, Publisher, Received, Source
from settlement import Ack, Delivery, Plan, Policy
from settlement.ledger import Line


class OldBroker(Broker):
    """Has one queue."""

    def __init__(self):
        super().__init__("old")
        self.ready = deque()
        self.arrived = trio.Event()

    async def run(self, goodbye=5.0, *, task_status=trio.TASK_STATUS_IGNORED):
        with self.up():
            task_status.started()
            await trio.sleep_forever()

    def publisher(self, to):
        return OldPublisher(self, to)

    def put(self, body, attempt=1):
        self.ready.append((body, attempt))
        self.arrived.set()


class OldPublisher(Publisher):
    def __init__(self, broker, name):
        self.broker, self.name = broker, name

    async def send(self, letter):
        await self.broker.until_up()
        self.broker.put(letter.body)


class OldQueue(Source[bytes]):
    def __init__(self, broker, *, at_most_once=False, verdict=None):
        self.broker, self.name, self.at_most_once, self.verdict = broker, "q", at_most_once, verdict
        # Later versions of Source gave these two names a meaning.
        self.store = broker.ready
        self.held = []

    def limit(self, concurrency, size=1):
        return concurrency * size

    def decide(self, outcome, delivery, policy):
        if self.at_most_once:
            return Plan(Line.REFUSED, None)
        return Plan(Line.ACKED, "ack") if isinstance(outcome, Ack) else Plan(Line.RETRIED, "requeue")

    @asynccontextmanager
    async def attach(self, subscription, lost, goodbye, policy=Policy()):
        self.link = OldLink(self, lost)
        yield self.link


class OldLink(Link[bytes]):
    def __init__(self, queue, lost):
        self.queue, self.lost, self.released = queue, lost, []

    async def receive(self, room):
        await trio.lowlevel.checkpoint()
        while not self.queue.store:
            self.queue.broker.arrived = trio.Event()
            await self.queue.broker.arrived.wait()
        body, attempt = self.queue.store.popleft()
        delivery = Delivery(
            body=body, message=body, headers={}, attempt=attempt, redelivery_count=None, source="q", id="1", key=None
        )
        self.queue.held.append(Received(delivery))
        return self.queue.held[-1:]

    def stop(self):
        pass

    async def settle(self, orders):
        for order in orders:
            match order:
                case Order(received, Plan(verb="requeue")):
                    self.queue.broker.put(received.delivery.body, received.delivery.attempt + 1)
            self.queue.held.remove(order.received)
        return [self.queue.verdict for _ in orders]

    def let_go(self, received):
        self.queue.held.remove(received)
        self.released.append(received.delivery.body)

    def lose_one(self):
        self.lost(self.queue.held.pop())
