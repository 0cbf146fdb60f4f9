"""Whatever is published to an Artemis `address::queue` arrives in that queue and in no other."""

import json
import uuid

import attrs
import proton
import pytest
import trio

from actors import Subscription, connected, open_runtime
from actors.admin import DeadLetters
from links.amqp import AmqpBroker, Metadata, Queue, Raw, Topic
from links.amqp.publisher import Encoded
from settlement import Copies, DeadLetter, Drop, Hold, Policy, RetryAfter, Scheduled, Stored
from tests.servers import activemq, shared
from tests.support.amqp_fixtures import Handler, take
from tests.support.availability import skip_if_unavailable
from tests.support.sqlite_fixtures import Database
from tests.support.waiting import PATIENCE, until

pytestmark = [pytest.mark.amqp, pytest.mark.servers]

ROUTING_TYPES = {"MULTICAST": 0, "ANYCAST": 1}


@attrs.frozen
class Artemis:
    broker: AmqpBroker
    counts_url: str

    async def queues(self, *routing_types):
        """Create an address with a queue of each routing type, as broker.xml would, and return their full names."""
        address = uuid.uuid4().hex
        for number, routing_type in enumerate(routing_types):
            queue = {"name": f"{address}.{number}", "address": address, "routing-type": routing_type}
            operation = {"_AMQ_ResourceName": "broker", "_AMQ_OperationName": "createQueue"}
            request = proton.Message(json.dumps([json.dumps(queue)]), properties=operation)
            await self.broker.publisher(Raw("activemq.management")).send(Encoded(bytes(request.encode())))
        return [f"{address}::{address}.{number}" for number in range(len(routing_types))]

    async def holds(self, names, expected):
        queues = [name.partition("::")[2] for name in names]
        await until(lambda: [activemq.counts(self.counts_url, each).messages for each in queues] == expected)


@pytest.fixture
async def artemis():
    with skip_if_unavailable("artemis"):
        url, counts_url = shared.addresses("artemis")
    broker = AmqpBroker(url, durable=False)  # without a header section, even Hold counts attempts with copies
    async with connected(broker):
        yield Artemis(broker, counts_url)


@pytest.mark.parametrize("kind", [Queue, Topic, Raw])
@pytest.mark.parametrize("sibling", ROUTING_TYPES)
@pytest.mark.parametrize("own", ROUTING_TYPES)
async def test_a_publish_arrives_whatever_routing_type_it_names(artemis, own, sibling, kind):
    names = await artemis.queues(own, sibling)
    publisher = artemis.broker.publisher(kind(names[0]))
    await publisher.publish(b"plain")
    for code in ROUTING_TYPES.values():  # Artemis adds this annotation to the messages of its Core clients
        await publisher.publish(b"typed", metadata=Metadata(annotations={"x-opt-routing-type": code}))
    await artemis.holds(names, [3, 0])
    found = await take(artemis.broker, names[0], 3)
    assert [each.headers.get("x-original-opt-routing-type") for each in found] == [None, b"0", b"1"]


@pytest.mark.parametrize("delays", ["copies", "hold", "scheduled", "stored"])
@pytest.mark.parametrize("routing_type", ROUTING_TYPES)
async def test_retry_copies_return_to_their_queue(artemis, routing_type, delays, tmp_path):
    broker, names = artemis.broker, await artemis.queues(routing_type, routing_type)
    settings = {"copies": Copies(), "hold": Hold(1), "scheduled": Scheduled("x-opt-delivery-delay")}
    setting = settings.get(delays) or Stored(Database(tmp_path / "delays.db").create().queue())
    handler = Handler({b"m": [RetryAfter(0.01), RetryAfter(0.01)]})
    source = broker.queue(names[0], delays=setting)
    async with open_runtime(
        Subscription(source, handler, policy=Policy(max_attempts=5, dead_letter=Drop()))
    ) as runtime:
        await broker.publisher(Raw(names[0])).publish(b"m")
        await runtime.wait_for(names[0], acked=1, within=PATIENCE)
    assert [each.attempt for each in handler.deliveries] == [1, 2, 3]
    await artemis.holds(names, [0, 0])


@pytest.mark.parametrize("dead_type", ROUTING_TYPES)
@pytest.mark.parametrize("source_type", ROUTING_TYPES)
async def test_a_dead_letter_and_its_replay_arrive(artemis, source_type, dead_type):
    broker = artemis.broker
    source, other = await artemis.queues(source_type, source_type)
    dead, other_dead = await artemis.queues(dead_type, dead_type)
    handler, policy = Handler({b"m": [DeadLetter()]}), Policy(max_attempts=3, dead_letter=dead)
    subscription = Subscription(broker.queue(source, delays=Hold(1)), handler, policy=policy)
    async with open_runtime(subscription) as runtime:
        await broker.publisher(Raw(source)).publish(b"m")
        await runtime.wait_for(source, dead_lettered=1, within=PATIENCE)
    await artemis.holds([source, other, dead, other_dead], [0, 0, 1, 0])
    with trio.fail_after(PATIENCE):
        assert (await DeadLetters(subscription).replay(limit=1)).done == 1
    await artemis.holds([source, other, dead, other_dead], [1, 0, 0, 0])


async def test_a_queue_that_a_publish_creates_can_be_consumed(artemis):
    name = f"{uuid.uuid4().hex}::{uuid.uuid4().hex}"
    await artemis.broker.publisher(name).publish(b"m")
    assert [each.body for each in await take(artemis.broker, name, 1)] == [b"m"]


async def test_copies_for_one_queue_of_a_topic_need_no_warning_about_other_subscribers(artemis, caplog):
    broker, names = artemis.broker, await artemis.queues("MULTICAST", "MULTICAST")
    handler, source = Handler({b"m": [RetryAfter(0.01)]}), broker.topic(names[0], delays=Hold(1))
    async with open_runtime(
        Subscription(source, handler, policy=Policy(max_attempts=5, dead_letter=Drop()))
    ) as runtime:
        await broker.publisher(Topic(names[0].partition("::")[0])).publish(b"m")
        await runtime.wait_for(names[0], acked=1, within=PATIENCE)
    await artemis.holds(names, [0, 1])
    assert "every subscriber" not in caplog.text
