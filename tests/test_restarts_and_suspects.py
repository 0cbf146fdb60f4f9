"""On real servers: drains dead-letter nothing, and a message past its retry limit stops only one worker."""

from functools import partial

import pytest
import trio

from actors import Subscription, connected, open_runtime
from links.amqp import AmqpBroker
from settlement import Policy, Retry
from tests.support.amqp_fixtures import Handler, Hanging
from tests.support.rabbitmq_fixtures import shapes
from tests.support.sql_variants import Backend, backends

pytestmark = pytest.mark.slow


async def publish(publisher, *bodies):
    async with connected(publisher.broker):
        for body in bodies:
            await publisher.publish(body)


async def check_drains(source, publisher, dead):
    """Return the attempts of a job that four drains cancel, and that then finishes."""
    policy, attempts = Policy(max_attempts=2, dead_letter=dead), []
    await publish(publisher, b"job")
    for handler in (Hanging(), Hanging(), Hanging(), Hanging(), Handler()):
        async with open_runtime(Subscription(source(), handler, name="q", policy=policy), grace=0.05) as runtime:
            await handler.has(b"job")
        attempts += [each.attempt for each in handler.deliveries]
    assert runtime.ledger("q").acked == 1
    return attempts


async def check_suspect(source, publisher, dead):
    policy, busy, other = Policy(max_attempts=1, dead_letter=dead), Handler(), Handler()
    taken, fail, finish, short = trio.Event(), trio.Event(), trio.Event(), [b"%d" % n for n in range(20)]

    async def use_the_attempt(delivery):
        taken.set()
        await fail.wait()
        return Retry()

    async def work(delivery):
        busy.note(delivery)
        await finish.wait()

    await publish(publisher, b"suspect")
    async with open_runtime(Subscription(source(), use_the_attempt), grace=60) as unlimited:
        await taken.wait()
        unlimited.drain()
        async with open_runtime(Subscription(source(), work, name="q", policy=policy, concurrency=3)) as first:
            await publish(publisher, b"long")
            await busy.has(b"long")
            fail.set()
            await first.wait_until(lambda: first.statistics()["q"].state == "winding down")
            async with open_runtime(Subscription(source(), other, policy=policy, concurrency=3)):
                await publish(publisher, *short)
                await other.has(*short)
                assert busy.bodies == [b"long"]
                finish.set()
                await first.wait_for("q", acked=2, within=30)
                await first.wait_until(lambda: first.statistics()["q"].state == "consuming")
    assert [(each.body, each.attempt) for each in busy.deliveries] == [(b"long", 1), (b"suspect", 2)]
    assert sorted(other.bodies) == sorted(short)


@backends("lease", "advisory")
async def test_drains_on_a_table(variant, request):
    backend = Backend.of(variant, 1, request).create()
    assert await check_drains(backend.queue, backend.broker().publisher(backend.table()), "dead") == [1] * 5


@backends("lease", "postgres advisory")
async def test_a_suspect_on_a_table(variant, request):
    backend = Backend.of(variant, 1, request).create()
    await check_suspect(backend.queue, backend.broker().publisher(backend.table()), "dead")


@pytest.mark.amqp
@pytest.mark.servers
@shapes(kind="quorum")
@pytest.mark.parametrize("check", [check_drains, check_suspect])
async def test_a_quorum_queue(rabbit, check):
    name, dead, broker = await rabbit.queue(), await rabbit.queue(), partial(AmqpBroker, rabbit.url, durable=True)
    attempts = await check(lambda: broker().queue(name), broker().publisher(name), dead)
    assert attempts is None or (len(attempts), max(attempts) <= 3) == (5, True)
    await rabbit.until_depth(dead, 0)
