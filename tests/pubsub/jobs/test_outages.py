"""Under an app, only its lease decides whether a job is still ours. The conformance suite has the general rule."""

import threading

import pytest
import trio

from links.errors import LeaseLost
from links.pubsub import PubSubBroker
from links.pubsub.consuming.ack_batcher import AckBatcher
from links.pubsub.consuming.link import PubSubLink
from links.pubsub.embedded.backlog import Backlog
from links.testing.conformance.runner import CheckContext
from settlement import Retry
from tests.pubsub.test_conformance import harness
from tests.support.pubsub_fixtures import PROJECT, full_name, restarting
from tests.support.pubsub_jobs import Shop
from tests.support.waiting import PATIENCE, until

pytestmark = [pytest.mark.pubsub, pytest.mark.servers, pytest.mark.slow]

LEASE = 10
SOURCE = {"create_with_topic": "orders", "ack_deadline": LEASE}
CALLS = {"StreamingPull", "Acknowledge", "ModifyAckDeadline"}


async def test_a_refused_stream_stops_only_new_jobs(embedded, address, fast_clock):
    shop, may_return = Shop(embedded, address, source=SOURCE), trio.Event()
    shop.handle(lambda _: may_return.wait())
    await shop.publish([1])
    async with shop.app.open() as runtime:
        await until(lambda: shop.calls)
        embedded.faults.denied.add("StreamingPull")
        embedded.end_streams()
        await until(lambda: not runtime.health().ready)
        assert "roles/pubsub.subscriber" in str(runtime.health().problems)
        await trio.sleep(1.5 * LEASE)
        may_return.set()
        await until(lambda: not shop.size("orders"))
        embedded.faults.denied.clear()
        await until(lambda: runtime.health().ready and not runtime.health().degraded)
        assert runtime.statistics()["orders"].restarts == 0
    assert shop.calls == [(1, 1)]


async def test_a_lease_is_renewed_while_its_ack_keeps_failing(embedded, address, fast_clock):
    shop = Shop(embedded, address, source=SOURCE)
    shop.handle(lambda _: trio.lowlevel.checkpoint())  # noqa: ASYNC105 -- its caller awaits it
    await shop.publish([1])
    (entry,) = shop.store.subscription(full_name("subscription", "orders"))._entries.values()
    embedded.faults.fail("Acknowledge", times=30)
    assert (await shop.finish()).acked == 1
    assert (shop.calls, entry.attempt) == ([(1, 1)], 1)


@pytest.mark.parametrize("exactly_once", [False, True], ids=["best effort", "exactly once"])
async def test_a_thread_takes_over_the_redelivery_of_its_message(embedded, address, fast_clock, exactly_once):
    shop, may_return, calls = Shop(embedded, address, source=SOURCE), threading.Event(), []

    @shop.app.handle(shop.job, concurrency=2)
    def handle(delivery):
        calls.append(delivery.attempt)
        may_return.wait(PATIENCE)

    await shop.publish([1])
    shop.config().enable_exactly_once_delivery = exactly_once
    (entry,) = shop.store.subscription(full_name("subscription", "orders"))._entries.values()
    async with shop.app.open() as runtime:
        await until(lambda: calls)
        embedded.faults.denied |= CALLS
        embedded.end_streams()
        await until(lambda: not embedded.unsettled(full_name("subscription", "orders")))
        embedded.faults.denied.clear()
        await until(lambda: entry.attempt == 2 and runtime.health().ready)
        may_return.set()
        await until(lambda: not shop.size("orders"))
    assert (calls, runtime.ledger("orders").acked) == ([1], 1)


async def test_a_redelivery_that_crosses_a_late_ack_is_not_handled(embedded, address, fast_clock, monkeypatch):
    shop, may_return, in_transit = Shop(embedded, address, source=SOURCE), trio.Event(), []
    shop.handle(lambda _: may_return.wait())
    await shop.publish([1])
    async with shop.app.open() as runtime:
        await until(lambda: shop.calls)
        on_response, acknowledge = PubSubLink.on_response, AckBatcher.acknowledge

        async def acknowledge_and_deliver(batcher, batch):
            verdicts = await acknowledge(batcher, batch)
            while verdicts == [None] and in_transit:
                trio.lowlevel.current_trio_token().run_sync_soon(on_response, *in_transit.pop())
            return verdicts

        monkeypatch.setattr(PubSubLink, "on_response", lambda *arguments: in_transit.append(arguments))
        monkeypatch.setattr(AckBatcher, "acknowledge", acknowledge_and_deliver)
        embedded.faults.denied |= {"Acknowledge", "ModifyAckDeadline"}
        may_return.set()
        await until(lambda: any(response.received_messages for _, response in in_transit))
        embedded.faults.denied.clear()
        await until(lambda: runtime.ledger("orders").acked)
        await trio.sleep(1)
    assert runtime.ledger("orders").received == 1


async def test_a_full_worker_is_unready_during_an_outage(embedded, fast_clock):
    """It opens no stream, so no stream can fail."""
    async with restarting(embedded) as (address, service):
        shop = Shop(embedded, address, source={"create_with_topic": "orders"})
        may_return = trio.Event()
        shop.handle(lambda _: may_return.wait(), concurrency=1)
        await shop.publish([1, 2])
        async with shop.app.open() as runtime:
            await until(lambda: runtime.ledger("orders").received == 2)
            await service.stop()
            await until(lambda: not runtime.health().ready)
            service.restart()
            may_return.set()
            await until(lambda: not shop.size("orders") and runtime.health().ready)


async def test_a_deleted_subscription_ends_the_link(embedded, address, fast_clock):
    """Its leases are gone, and the next link may create it again."""
    shop = Shop(embedded, address, source=SOURCE)
    shop.handle(lambda _: trio.lowlevel.checkpoint())  # noqa: ASYNC105 -- its caller awaits it
    async with shop.app.open(create=True) as runtime:
        # gRPC can report a stream that is refused while it writes as INTERNAL, so one refusal may go unseen.
        embedded.faults.fail("StreamingPull", "NOT_FOUND", times=3)
        embedded.end_streams()
        await until(lambda: runtime.statistics()["orders"].restarts)


async def test_an_expired_lease_gets_no_nack(address, fast_clock, monkeypatch):
    """Google Cloud might apply it to the delivery of another consumer. The embedded service would ignore it."""
    nacks, modify = [], Backlog.modify

    def record(backlog, ids, seconds, now):
        nacks.extend(ids if seconds == 0 else ())
        return modify(backlog, ids, seconds, now)

    monkeypatch.setattr(Backlog, "modify", record)
    context = CheckContext(harness(address, "plain", clock_speed=20), "late nack")
    name, broker = await context.stored(b"settled", b"left"), PubSubBroker(PROJECT, emulator=address)
    async with broker.connect(), context.attached(broker, name, lease=LEASE) as (source, link):
        settled, _ = await context.take(link, 2)
        link.stop()
        await trio.sleep(2 * LEASE)
        (verdict,) = await context.settle(source, link, Retry(), settled)
    assert (type(verdict), nacks) == (LeaseLost, [])
