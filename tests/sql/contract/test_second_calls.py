"""Writes take effect once when batch isolation or a breaker makes a handler run again."""

import pytest

from actors import BatchSubscription, Subscription, open_runtime
from actors.events import Degraded, Recovered
from links.sql import transaction
from settlement import Breaker, Policy
from tests.support.inbox_fixtures import every_database
from tests.support.sql_variants import backends
from tests.support.waiting import PATIENCE

pytestmark = pytest.mark.slow


POLICY = Policy(max_attempts=1, dead_letter="dead")


@backends("postgres lease", "mariadb lease", "mysql lease")
@pytest.mark.parametrize("locks_row", [False, True])
async def test_the_writes_of_a_failed_batch_are_rolled_back_before_the_single_calls(shop, locks_row):
    async def handle(batch):
        for delivery in batch:
            await shop.write(delivery)
            if locks_row:
                async with transaction(delivery) as connection:
                    await connection.execute("SELECT id FROM jobs WHERE id = %s FOR UPDATE", [int(delivery.id)])
        if any(delivery.body == b"bad" for delivery in batch):
            raise ValueError

    shop.backend.add(b"a", b"bad", b"b")
    subscription = BatchSubscription(shop.backend.queue(), handle, size=3, policy=POLICY, isolate_failures=True)
    async with open_runtime(subscription) as runtime:
        await runtime.wait_for("jobs", acked=2, dead_lettered=1, within=PATIENCE)
    assert (shop.notes(), len(shop.calls)) == (["a", "b"], 6)


@backends()
async def test_the_writes_of_a_postponed_delivery_are_rolled_back(shop):
    async def handle(delivery):
        await shop.write(delivery)
        if len(shop.calls) <= 6:
            raise ConnectionError

    shop.backend.add(b"a", b"b")
    breaker = Breaker(on=ConnectionError, after=2, wait=0.02, max_wait=0.02)
    async with open_runtime(Subscription(shop.backend.queue(), handle, policy=POLICY, breaker=breaker)) as runtime:
        await runtime.wait_for("jobs", acked=2, within=PATIENCE)
    assert (shop.notes(), {attempt for _, attempt in shop.calls}) == (["a", "b"], {1})


@every_database
async def test_a_skipped_duplicate_does_not_close_a_breaker(shop):
    async def handle(delivery):
        await shop.write(delivery)
        if delivery.body != b"done":
            raise ConnectionError

    breaker = Breaker(on=ConnectionError, after=2, wait=0.02, max_wait=0.02)
    subscription = shop.subscription(shop.tracked(handle), b"done", b"a", b"done", b"b", b"done", breaker=breaker)
    events = []
    async with open_runtime(subscription, observers=[events.append]) as runtime:
        await runtime.wait_for("orders", acked=3, delayed=20, within=PATIENCE)
    assert any(isinstance(each, Degraded) for each in events)
    # A breaker that finds nothing to try within `max_wait` closes too, but does not report that the service is back.
    assert all(each.abandoned for each in events if isinstance(each, Recovered))
    assert (shop.notes(), shop.dead()) == (["done"], [])
