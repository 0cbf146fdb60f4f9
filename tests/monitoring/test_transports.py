"""Pausing, rate limits and trace context on each transport."""

import pytest
import trio

from actors import Subscription, open_runtime
from links.pubsub import PubSubBroker
from settlement import Copies, Policy, RetryAfter, Stored
from tests.actors.doubles import numbered
from tests.support.pubsub_clock import fast_clock
from tests.support.pubsub_fixtures import PROJECT, Handler, address, embedded
from tests.support.rabbitmq_fixtures import shapes
from tests.support.sql_variants import Backend, backends
from tests.support.waiting import until

__all__ = ["address", "embedded", "fast_clock"]

pytestmark = pytest.mark.slow


@pytest.fixture
def amqp():
    return pytest.importorskip("links.amqp")


@pytest.fixture
def scenario(tracing, spans):
    """Pause in the first handler call, resume, and retry one message. With `kept_for`, the link must stay attached."""

    async def run(source, publisher, *, kept_for=None, **options):
        handler, published, name = Handler({b"3": [RetryAfter(0.01)]}), trio.Event(), source.name

        async def pause_once(call_next, delivery):
            if not handler.seen:
                runtime.pause()
                await published.wait()
                await until(lambda: runtime.ledger(name).in_flight > 1)
            return await call_next(delivery)

        subscription = Subscription(source, handler, concurrency=3, rate=50, middleware=[pause_once], **options)
        async with open_runtime(subscription, instruments=[tracing], close_timeout=30) as runtime:
            for body in numbered(4):
                await tracing.publisher(publisher).publish(body)
            published.set()
            await until(lambda: handler.seen)
            if kept_for is None:
                await until(lambda: not runtime.statistics()[name].attached)
            else:
                await trio.sleep(kept_for)
            assert len(handler.seen) == 1
            assert bool(runtime.ledger(name).released) == (kept_for is None)
            runtime.resume()
            await handler.wait_for_calls(5)
        attempts = sorted((each.body, each.attempt) for each in handler.seen)
        assert attempts == [*((body, 1) for body in numbered(4)), (b"3", 2)]
        assert runtime.ledger(name).superseded == runtime.statistics()[name].restarts == 0
        parents = {span.parent.span_id for span in spans.of("CONSUMER") if span.name == f"process {name}"}
        assert parents == {span.context.span_id for span in spans.of("PRODUCER")}
        return spans.of("CONSUMER")[0].attributes["messaging.system"]

    return run


@pytest.fixture
def backend(variant, request):
    return Backend.of(variant, 1, request).create()


@backends(long=("mysql", "mariadb"))
async def test_sql(backend, scenario):
    queue = backend.queue()
    system = await scenario(queue, queue.broker.publisher(queue.table))
    assert system == ("postgresql" if backend.postgres else backend.name.split()[0])


@pytest.mark.amqp
@pytest.mark.servers
async def test_rabbitmq(amqp, rabbit, scenario):
    broker, name = amqp.AmqpBroker(rabbit.url), await rabbit.queue()
    assert await scenario(broker.queue(name, delays=Copies()), broker.publisher(name)) == "amqp"


@pytest.mark.amqp
@pytest.mark.servers
@shapes(kind="classic")
async def test_an_auto_delete_queue_survives_a_pause(amqp, rabbit, scenario):
    broker, name = amqp.AmqpBroker(rabbit.url), rabbit.user
    await rabbit.put(f"queues/%2F/{name}", {"durable": True, "auto_delete": True})
    await scenario(broker.queue(name), broker.publisher(name), kept_for=0.2)


@pytest.mark.amqp
@backends("sqlite lease")
async def test_stored_delays(amqp, backend, scenario):
    async with amqp.EmbeddedBroker().serve() as url:
        broker = amqp.AmqpBroker(url)
        await scenario(broker.queue("q", delays=Stored(backend.queue())), broker.publisher("q"))


@pytest.mark.amqp
@pytest.mark.parametrize("topic", [True, False], ids=["topic", "at most once"])
async def test_amqp_stays_attached_where_detaching_would_lose_messages(amqp, topic, scenario, autojump_clock):
    server = amqp.EmbeddedBroker()
    async with server.running():
        broker = amqp.AmqpBroker("amqp://localhost", connect=server.connect)
        source = broker.topic("q") if topic else broker.queue("q", settle=amqp.AT_MOST_ONCE)
        await scenario(source, broker.publisher(amqp.Topic("q") if topic else "q"), kept_for=100)


@pytest.mark.pubsub
async def test_pubsub_renews_leases_beyond_max_lease(fast_clock, address, scenario):
    broker = PubSubBroker(PROJECT, emulator=address)
    source = broker.subscription("orders", create_with_topic="orders", ack_deadline=10, max_lease=10)
    policy = Policy(max_attempts=5, dead_letter="dead")
    assert await scenario(source, broker.publisher("orders"), kept_for=30, policy=policy) == "gcp_pubsub"
