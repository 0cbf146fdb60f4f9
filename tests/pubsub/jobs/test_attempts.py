"""Under an app, the process counts a job's attempts, and keeps a failed message for its retry."""

from itertools import pairwise

import pytest
import trio

from links.pubsub.jobs import attempts
from settlement import Breaker, Drop, Retry, RetryAfter
from tests.support.pubsub_fixtures import full_name
from tests.support.pubsub_jobs import Shop, fail
from tests.support.waiting import until

pytestmark = [pytest.mark.pubsub, pytest.mark.servers]

ORDERS = full_name("subscription", "orders")


@pytest.fixture
def shop(embedded, address):
    return Shop(embedded, address)


@pytest.mark.parametrize("max_attempts", [1, 3, 101])
@pytest.mark.parametrize("setting", ["default", "no roles", "exactly once", "own source"])
async def test_a_failing_job_gets_its_attempts_and_becomes_one_dead_letter(
    embedded, address, caplog, setting, max_attempts
):
    shop = Shop(embedded, address, source={"create_with_topic": "events"} if setting == "own source" else None)
    shop.handle(fail, max_attempts=max_attempts, on_error=Retry())
    await shop.publish([7])
    embedded.faults.agent_lacks_roles = setting == "no roles"
    shop.config().enable_exactly_once_delivery = setting == "exactly once"
    ledger = await shop.finish()
    assert shop.calls == [(7, attempt + 1) for attempt in range(max_attempts)]
    assert (ledger.received, ledger.retried, ledger.dead_lettered) == (max_attempts, max_attempts - 1, 1)
    assert shop.size("orders.dead") == 1
    assert caplog.text.count("does not count the deliveries") == (setting == "no roles")


async def test_an_uncounted_delay_uses_no_attempt_and_a_drop_makes_no_dead_letter(shop):
    outcomes = iter([RetryAfter(0.01, counted=False), RetryAfter(0.01), RetryAfter(0.01, counted=False), Drop()])

    async def handler(delivery):
        return next(outcomes)

    shop.handle(handler, max_attempts=2)
    await shop.publish([7])
    await shop.finish()
    assert shop.calls == [(7, 1), (7, 1), (7, 2), (7, 2)]
    assert shop.size("orders.dead") == 0


async def test_each_message_of_a_batch_has_its_own_attempts(shop):
    @shop.app.handle(shop.job, size=4, max_attempts=3)
    async def handler(batch):
        return [Retry() if each.attempt <= each.message else Drop() for each in batch]

    await shop.publish(range(4))
    ledger = await shop.finish()
    assert (ledger.dropped, ledger.retried, ledger.dead_lettered) == (3, 5, 1)


async def test_an_outage_behind_a_breaker_makes_no_dead_letter(shop):
    async def handler(delivery):
        if len(shop.calls) < 12:
            raise ConnectionError

    shop.handle(handler, max_attempts=2, breaker=Breaker(ConnectionError, after=2, wait=0.01, max_wait=0.02))
    await shop.publish(range(3))
    assert (await shop.finish()).acked == 3


async def test_delays_are_cut_to_max_lease_but_may_add_up_to_more(fast_clock, embedded, address, caplog):
    shop = Shop(embedded, address, source={"create_with_topic": "orders", "ack_deadline": 10, "max_lease": 15})
    redeliveries = []

    async def handler(delivery):
        redeliveries.append(delivery.redelivery_count)
        return RetryAfter(5000)

    shop.handle(handler, max_attempts=3)
    await shop.publish([7])
    assert (await shop.finish()).dead_lettered == 1
    assert shop.times[-1] - shop.times[0] >= 30
    assert redeliveries == [0, 0, 0]
    assert "shortened to 15 s" in caplog.text


async def test_the_count_the_delay_and_the_order_outlast_a_lost_lease(fast_clock, embedded, address):
    shop = Shop(embedded, address, source={"create_with_topic": "orders", "ack_deadline": 10})

    async def handler(delivery):
        return RetryAfter(3000) if delivery.message == 0 else None

    shop.handle(handler, max_attempts=2)
    await shop.publish([0, 1], key=lambda _: "ada")
    async with shop.app.open() as runtime:
        await runtime.wait_for("orders", delayed=1)
        embedded.faults.fail("StreamingPull", times=7)
        embedded.end_streams()
        await trio.sleep(1)
        fast_clock.jump(11)
        await until(lambda: shop.deliveries("orders")[0] > 1)
        await trio.sleep(0.5)
        fast_clock.jump(3000)
        await until(lambda: not shop.size("orders"))
    assert shop.calls == [(0, 1), (0, 2), (1, 1)]
    assert shop.times[1] >= shop.times[0] + 3000


async def test_without_a_wait_topic_a_drain_returns_a_waiting_retry(shop):
    shop.handle(fail, on_error=RetryAfter(3000))
    await shop.publish([7])
    shop.remove_wait_topic()
    async with shop.app.open() as runtime:
        await runtime.wait_for("orders", delayed=1)
    assert runtime.ledger("orders").received == 1
    assert (shop.size("orders"), shop.embedded.unsettled(ORDERS)) == (1, 0)


async def test_only_the_latest_counts_are_remembered(fast_clock, shop, monkeypatch):
    monkeypatch.setattr(attempts, "_MAX_RECORDS", 1)
    shop.handle(fail, on_error=RetryAfter(2), max_attempts=2, concurrency=1)
    await shop.publish([0, 1])
    async with shop.app.open():
        await until(lambda: len(shop.calls) >= 3)
    assert shop.calls[:3] == [(0, 1), (1, 1), (0, 1)]


async def test_a_retry_waits_for_the_end_of_a_pause(fast_clock, shop):
    shop.handle(fail, on_error=RetryAfter(5), max_attempts=2)
    await shop.publish([7])
    async with shop.app.open() as runtime:
        await runtime.wait_for("orders", delayed=1)
        runtime.pause("orders")
        await trio.sleep(10)
        assert shop.calls == [(7, 1)]
        runtime.resume("orders")
        await runtime.wait_for("orders", dead_lettered=1)


async def test_a_waiting_retry_holds_up_only_its_own_key(embedded, address):
    shop = Shop(embedded, address, ordered=True)

    async def handler(delivery):
        return RetryAfter(3000) if delivery.message == 0 else None

    shop.handle(handler, concurrency=2)
    await shop.publish(range(23), key=lambda number: "ada" if number < 20 else "bob")
    async with shop.app.open() as runtime:
        await until(lambda: runtime.ledger("orders").acked == 3)
    assert sorted(shop.calls) == [(0, 1), (20, 1), (21, 1), (22, 1)]


async def test_a_thousand_kept_retries_hold_up_nothing_and_health_reports_more(shop):
    async def handler(delivery):
        return RetryAfter(3000) if delivery.message else None

    shop.handle(handler, concurrency=8)
    await shop.publish([1] * 1000 + [0] * 20)
    shop.remove_wait_topic()
    async with shop.app.open() as runtime:
        await until(lambda: runtime.ledger("orders").acked == 20, within=25)
        assert not runtime.health().degraded
        await shop.app.publish_many(shop.job, [1] * 1100)
        await until(lambda: runtime.ledger("orders").delayed >= 2000, within=25)
        await until(lambda: "wait for a retry" in repr(runtime.health()), within=25)
        assert shop.embedded.unsettled(ORDERS) == 2000


async def test_health_reports_retries_that_fill_an_explicit_limit(embedded, address):
    shop = Shop(embedded, address, source={"create_with_topic": "orders", "max_outstanding": 3})
    shop.handle(fail, on_error=RetryAfter(3000), concurrency=1)
    await shop.publish(range(5))
    async with shop.app.open() as runtime:
        await until(lambda: "wait for a retry" in repr(runtime.health()))
        assert embedded.unsettled(ORDERS) == 3


@pytest.mark.parametrize("may_read", [True, False])
async def test_pubsub_moves_the_dead_letter_of_a_worker_that_may_not_publish(embedded, address, may_read):
    shop = Shop(embedded, address, ordered=True)

    async def handler(delivery):
        return Retry() if delivery.message == 0 else None

    shop.handle(handler, max_attempts=2)
    await shop.publish(range(3), key=lambda _: "ada" if may_read else None)
    embedded.faults.denied = {"Publish", "UpdateSubscription", "ListTopicSubscriptions"}
    if not may_read:
        embedded.faults.denied.add("GetSubscription")
    async with shop.app.open() as runtime:
        await until(lambda: shop.size("orders.dead"))
        await until(lambda: not shop.size("orders"))
    ledger = runtime.ledger("orders")
    assert (ledger.acked, ledger.dead_lettered, shop.size("orders.dead")) == (2, may_read, 1)
    assert len(shop.calls) == 4 + may_read


@pytest.mark.parametrize("counted", [True, False])
async def test_a_dead_letter_that_cannot_be_left_to_pubsub_waits_and_is_reported(shop, embedded, counted):
    shop.handle(fail, max_attempts=1)
    await shop.publish([7], key=lambda _: "ada" if counted else None)
    embedded.faults.agent_lacks_roles = not counted
    embedded.faults.denied = {"Publish", "GetSubscription"}
    async with shop.app.open() as runtime:
        await until(lambda: "orders.dead" in repr(runtime.health()))
        embedded.faults.denied.clear()
        await runtime.wait_for("orders", dead_lettered=1)
    assert shop.calls == [(7, 1)]


@pytest.mark.parametrize(("ordered", "limit"), [(False, 6), (True, 21)])
async def test_messages_that_share_every_crash_are_spared(fast_clock, embedded, address, ordered, limit):
    """A cancelled app returns all that it holds, as a killed one does. The healthy jobs are slower than the crash."""
    shop = Shop(embedded, address, ordered=ordered)
    finished = set()

    async def handler(delivery):
        if delivery.message == 4:
            await trio.sleep(0.2)
            process.cancel()
        await trio.sleep(1)
        finished.add(delivery.message)

    shop.handle(handler, concurrency=9)
    await shop.publish(range(9), key=lambda number: "aaabcccdd"[number])
    shop.set_policy(limit, "orders.dead")
    for _ in range(limit):
        with trio.CancelScope() as process:
            await shop.finish()
    assert finished == {*range(9)} - {4}
    assert (shop.size("orders"), shop.size("orders.dead")) == (0, 1)


def test_a_time_limit_beyond_the_lease_is_refused(embedded):
    Shop(embedded, "127.0.0.1:1", source={"max_lease": 7200}).handle(fail, within=7200)
    with pytest.raises(ValueError, match=r"within=7200 cannot be honored.*max_lease=7200"):
        Shop(embedded, "127.0.0.1:1").handle(fail, within=7200)


async def test_a_retry_waits_for_the_backoff_of_the_subscriptions_retry_policy(fast_clock, shop):
    outcomes = iter([Retry(), RetryAfter(0.01), RetryAfter(6), Drop()])

    async def handler(delivery):
        return next(outcomes)

    shop.handle(handler)
    await shop.publish([7])
    shop.config().retry_policy.minimum_backoff.seconds = 2
    shop.config().retry_policy.maximum_backoff.seconds = 4
    await shop.finish()
    for (earlier, later), delay in zip(pairwise(shop.times), [2, 4, 6], strict=True):
        assert later >= earlier + delay


@pytest.mark.parametrize("breaker", [None, Breaker(ConnectionError, after=1, wait=1, max_wait=1)])
async def test_suspects_that_keep_waiting_leave_turns_for_the_others(fast_clock, shop, breaker, caplog):
    async def handler(delivery):
        await trio.sleep(1)
        if breaker is not None:
            raise ConnectionError
        return RetryAfter(0.5, counted=False)

    shop.handle(handler, concurrency=5, breaker=breaker)
    await shop.publish(range(5))
    shop.set_policy(5, "failures")
    for _ in range(2):
        async with shop.app.open() as runtime:
            await runtime.wait_for("orders", received=5)
    shop.calls.clear()
    async with shop.app.open():
        await until(lambda: len(shop.calls) >= 20)
    assert {message for message, _ in shop.calls} == {*range(5)}
    assert caplog.text.count("this one is the likely cause") >= 5


async def test_a_renewal_counts_although_the_message_is_retried_meanwhile(fast_clock, embedded, address):
    shop = Shop(embedded, address, source={"create_with_topic": "orders", "ack_deadline": 10})
    redeliveries = set()

    async def handler(delivery):
        redeliveries.add(delivery.redelivery_count)
        fast_clock.jump(0.2)
        return RetryAfter(0.02, counted=False)

    shop.handle(handler)
    await shop.publish([7])
    async with shop.app.open():
        embedded.faults.latency = 1
        await until(lambda: len(shop.calls) >= 70)
    assert redeliveries == {0}


async def test_a_dead_letter_that_pubsub_fails_to_move_is_not_handled_for_ever(shop, embedded):
    shop.handle(fail, max_attempts=1)
    await shop.publish([7])
    shop.set_policy(6, "orders.dead")
    embedded.faults.denied = {"Publish"}
    async with shop.app.open() as runtime:
        embedded.faults.denied.add("GetSubscription")
        shop.set_policy(1000, "orders.dead")  # To the worker, the service now ignores its limit.
        await until(lambda: len(shop.calls) >= 3)
        await until(lambda: "orders.dead" in repr(runtime.health()) or len(shop.calls) > 3)
        embedded.faults.denied.remove("Publish")
        await until(lambda: shop.size("orders.dead"))
    assert len(shop.calls) == 3
