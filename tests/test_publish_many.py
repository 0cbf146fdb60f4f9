"""On every transport, `publish_many` keeps the order of each key, and its error says which messages were confirmed."""

from contextlib import asynccontextmanager

import pytest
import trio

from links.abc import Publisher
from links.amqp import AmqpBroker
from links.errors import LinkBroken, NotConnected, PublishNotAccepted
from links.memory import MemoryBroker
from links.testing.conformance.runner import CheckContext
from settlement import OutgoingMessage
from tests.support.amqp_fixtures import take
from tests.support.every_transport import embedded_pubsub, stack, transport
from tests.support.rabbitmq_fixtures import shapes

__all__ = ["stack", "transport"]


def messages(count, keys="abc"):
    return [OutgoingMessage(b"%d" % number, key=keys[number % len(keys)]) for number in range(count)]


def by_key(found):
    return {key: [each.body for each in found if each.key == key] for key in {each.key for each in found}}


def unconfirmed(sent, error):
    return [each for index, each in enumerate(sent) if index not in error.confirmed]


@pytest.fixture
def small_rounds(monkeypatch):
    monkeypatch.setattr("links.base.publishing._ROUND_MESSAGES", 5)


@pytest.mark.slow
@pytest.mark.usefixtures("small_rounds")
async def test_publishing_the_unconfirmed_again_delivers_each_message_once_and_each_key_in_order(transport):
    sent = messages(14, ["a", "b", None])
    async with transport as harness:
        context = CheckContext(harness, "publish_many")
        name, broker = await context.queue(), harness.broker()
        publisher = harness.publisher(broker, name)
        with pytest.raises(NotConnected) as closed:
            await publisher.publish_many(sent)
        assert not closed.value.confirmed
        async with broker.connect():
            await publisher.publish_many([])
            with pytest.raises(PublishNotAccepted, match="message 9") as refused:
                await publisher.publish_many([*sent[:8], "not bytes", *sent[9:]])
            await publisher.publish_many(unconfirmed(sent, refused.value))
        found = [each.body for each in await context.remaining(name)]
    assert sorted(found) == sorted(each.body for each in sent)
    for key in "ab":
        bodies = by_key(sent)[key]
        assert [body for body in found if body in bodies] == bodies


@pytest.mark.amqp
@pytest.mark.servers
@shapes("4.3", "classic")
async def test_a_message_that_a_full_queue_rejects_is_not_overtaken_by_a_smaller_one_of_its_key(rabbit):
    name = await rabbit.queue({"x-max-length-bytes": 1000, "x-overflow": "reject-publish"})
    broker, sent = AmqpBroker(rabbit.url, durable=False), messages(9)
    sent[4] = OutgoingMessage(bytes(2000), key="b")
    async with broker.connect(), broker.management() as client:
        with trio.move_on_after(0):
            await broker.publisher(name).publish_many(sent)
        with pytest.raises(PublishNotAccepted, match=r"message 5: .*rejected.* were not published") as refused:
            await broker.publisher(name).publish_many(sent)
        confirmed = sorted(refused.value.confirmed)
        assert await client.count(name) == len(confirmed)
        assert [each.body for each in await take(broker, name, len(confirmed))] == [sent[i].body for i in confirmed]
    assert {0, 1, 2, 3} <= refused.value.confirmed <= {0, 1, 2, 3, 5}


@asynccontextmanager
async def pubsub_publisher(monkeypatch, fault):
    """Yield a publisher whose requests first pass through `fault`, and a function that reads the subscription."""
    async with embedded_pubsub() as harness:
        context = CheckContext(harness, "publish_many")
        name, broker = await context.queue(), harness.broker()
        async with broker.connect():
            call = broker.connection.call

            async def faulty(method, request, **options):
                return await fault(request, lambda: call(method, request, **options))

            monkeypatch.setattr(broker.connection, "call", faulty)
            yield harness.publisher(broker, name), lambda: context.remaining(name)


@pytest.mark.pubsub
@pytest.mark.servers
async def test_a_lost_response_stops_its_key_and_leaves_the_outcome_in_doubt(monkeypatch):
    monkeypatch.setattr("links.pubsub.connections.sender._MAX_BATCH_MESSAGES", 2)
    sent = messages(12, "ab")

    async def lose_ids(request, call):
        response = await call()
        if request.messages[0].data == b"4":
            del response.message_ids[:]
        return response

    async with pubsub_publisher(monkeypatch, lose_ids) as (publisher, remaining):
        with pytest.raises(LinkBroken, match=r"message 5: .*others may or may not have been") as broken:
            await publisher.publish_many(sent)
        assert [each.body for each in unconfirmed(sent, broken.value)] == [b"4", b"6", b"8", b"10"]
        assert by_key(await remaining()) == by_key([*sent[:8], sent[9], sent[11]])


@pytest.mark.pubsub
@pytest.mark.servers
@pytest.mark.parametrize(("size", "most"), [(1, 4000), (1_000_000, 10)])
@pytest.mark.every_case
async def test_a_silent_broker_is_given_a_bounded_amount_and_the_call_can_be_cancelled(monkeypatch, size, most):
    taken = []

    def endless():
        for number in range(10 * most):
            taken.append(number)
            yield bytes(size)

    async def cancel(_request, _call):
        scope.cancel()
        await trio.sleep_forever()

    async with pubsub_publisher(monkeypatch, cancel) as (publisher, _):
        with trio.CancelScope() as scope:
            await publisher.publish_many(endless())
    assert scope.cancelled_caught
    assert len(taken) == most + 1


async def test_a_publisher_that_has_only_send_publishes_in_order_up_to_the_first_failure():
    sent = []

    class OnlySends(Publisher):
        broker, name = MemoryBroker(), "q"

        async def send(self, message):
            if message.body == b"c":
                raise PublishNotAccepted("the queue is full")
            sent.append(message.body)

    async with OnlySends.broker.connect():
        with pytest.raises(PublishNotAccepted) as refused:
            await OnlySends().publish_many([b"a", OutgoingMessage(b"b"), b"c", b"d"])
    assert (refused.value.confirmed, sent) == ({0, 1}, [b"a", b"b"])
