"""A `Stored` row is published only to the broker for which it was stored."""

from __future__ import annotations

import json

import pytest
import trio

pytest.importorskip("proton", reason="python-qpid-proton is not installed")

from actors import Subscription, open_runtime
from links.amqp import AmqpBroker
from links.amqp.wire.sections import split
from links.sql import AdvisoryLock, Lease
from settlement import RetryAfter, Stored
from settlement.sql import ClaimForm
from tests.support.amqp_fixtures import Handler, raw_of, until
from tests.support.stored_fixtures import World, check_shared_table, quick_retries, serving, world

__all__ = ["quick_retries", "world"]

pytestmark = [pytest.mark.amqp, pytest.mark.sqlite, pytest.mark.slow]


def service(world: World, handler: Handler, urls: str, identity: str | None = None) -> Subscription[bytes]:
    broker = AmqpBroker(urls.split(), identity=identity, plain_text=True, connect=world.server.connect)
    return Subscription(broker.queue("orders", delays=Stored(world.store())), handler)


async def store_due_row(world: World, urls: str, identity: str | None = None) -> None:
    subscription = service(world, Handler({b"x": [RetryAfter(3600)]}), urls, identity)
    async with open_runtime(subscription) as runtime:
        await subscription.source.broker.publisher("orders").publish(b"x")
        await until(lambda: runtime.ledger("orders").delayed == 1)
    world.database.run("UPDATE jobs SET retry_after = 0")


@pytest.mark.parametrize(
    ("writer", "reader"),
    [
        (["amqp://alice:secret@a"], ["amqp://bob:rotated@a"]),
        (["amqp://a amqp://b"], ["amqp://b amqp://c"]),
        (["amqp://a"], ["amqps://A./%2F"]),
        (["amqp://[::1]/x%2C%20y"], ["amqp://localhost/x%2C%20y"]),
        (["amqp://a", "shop"], ["amqp://b", "shop"]),
        (["amqp://a"], ["amqp://a", "shop"]),
        (["amqp://a", "shop"], ["amqp://a"]),
    ],
    ids=" ".join,
)
async def test_row_survives_a_changed_configuration(world: World, writer: list[str], reader: list[str]) -> None:
    world.server.users.update(alice="secret", bob="rotated")
    await store_due_row(world, *writer)
    assert not any(word in world.database.row()["headers"] for word in ("alice", "secret"))
    handler = Handler()
    async with open_runtime(service(world, handler, *reader)):
        await handler.has(b"x")


@pytest.mark.parametrize(
    ("writer", "reader", "owner"),
    [
        (["amqp://a/one"], ["amqp://a/two"], "amqp://a:5672/one"),
        (["amqp://a"], ["amqp://a:5673"], "amqp://a:5672"),
        (["amqp://a amqp://b"], ["amqp://c"], "amqp://a:5672, amqp://b:5672"),
        (["amqp://a", "shop"], ["amqp://a", "bank"], "shop"),
    ],
)
async def test_row_of_another_broker_stays_until_adopted_as_the_error_advises(
    world: World, caplog: pytest.LogCaptureFixture, writer: list[str], reader: list[str], owner: str
) -> None:
    await store_due_row(world, *writer)
    handler = Handler()
    async with open_runtime(service(world, handler, *reader)) as runtime:
        await until(lambda: runtime.ledger("jobs (stored)").delayed > 0)
    assert (handler.bodies, world.server.ready("orders")) == ([], [])
    assert f"pass identity={owner!r}" in caplog.text
    async with open_runtime(service(world, handler, reader[0], owner)):
        await handler.has(b"x")


async def test_row_that_names_no_broker_is_delivered_and_durable(world: World) -> None:
    world.put(b"\x00\x53\x75\xa0\x01x", json.dumps({"amqp-queue": "orders"}))
    handler = Handler()
    async with serving(world, handler):
        await handler.has(b"x")
    assert split(raw_of(handler.deliveries[0])).durable


@pytest.mark.parametrize("claim", [Lease(30.0), AdvisoryLock("late-{id}")], ids=["lease", "advisory"])
async def test_two_brokers_share_a_table(world: World, claim: ClaimForm) -> None:
    table = world.database.table() if isinstance(claim, Lease) else world.database.table(locked_until=None)
    await check_shared_table(lambda: world.database.queue(claim, table=table))


async def test_a_row_that_was_put_back_is_left_to_other_processes_first(world: World) -> None:
    """Even while other rows keep this process claiming; otherwise the row's owner would never get it."""
    world.put(b"\x00\x53\x75\xa0\x01x", json.dumps({"amqp-queue": "orders", "amqp-broker": "amqp://other"}))
    broker, handler = world.amqp(), Handler({b"own": [RetryAfter(0.001)] * 10_000})
    orders = Subscription(broker.queue("orders", delays=Stored(world.database.queue(poll=0.1))), handler)
    began = trio.current_time()
    async with open_runtime(orders) as runtime:
        await broker.publisher("orders").publish(b"own")
        await until(lambda: runtime.ledger("jobs (stored)").delayed >= 2)
        assert trio.current_time() - began >= 0.25


def test_empty_identity_is_refused() -> None:
    with pytest.raises(ValueError, match="identity must be a non-empty str"):
        AmqpBroker("amqp://localhost", identity="")
