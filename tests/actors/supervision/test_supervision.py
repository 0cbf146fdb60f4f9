"""Each of the four actors recovers from a transient failure, and leaves its delivery unsettled when cancelled."""

import math

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from actors import LinkGaveUp, Subscription, connected, open_runtime
from links.memory import MemoryBroker, MemoryQueue
from settlement import Ack, Copies, FinalStatus, Plan, Policy, Retry, RetryAfter, Wait
from tests.actors.doubles import ScriptedBroker, ScriptedLink, ScriptedQueue, answers, bodies, ledger_counts

DEAD_LETTER = Policy(max_attempts=1, dead_letter="dead")


@pytest.fixture
def broker():
    broker = MemoryBroker()
    broker.fill("q", [b"job"])
    return broker


@pytest.fixture
def holding(monkeypatch):
    """Make memory queues hold a delivery unsettled during `RetryAfter`, as Pub/Sub and AMQP's `Hold` do."""
    decide = MemoryQueue.decide

    def decide_with_hold(queue, outcome, delivery, policy):
        if not isinstance(outcome, RetryAfter):
            return decide(queue, outcome, delivery, policy)
        requeue = decide(queue, Retry(), delivery, policy).verb
        return Plan(FinalStatus.DELAYED, requeue, before=(Wait(outcome.delay),), instead=requeue)

    monkeypatch.setattr(MemoryQueue, "decide", decide_with_hold)


def running(name, task=None):
    """Count the tasks that are inside the coroutine with this qualified name."""
    task = task or trio.lowlevel.current_root_task()
    inside = any(frame.f_code.co_qualname == name for frame, _ in task.iter_await_frames())
    return inside + sum(running(name, child) for nursery in task.child_nurseries for child in nursery.child_tasks)


async def assert_unsettled_when_cancelled_in(name, subscription):
    with trio.CancelScope() as scope:
        async with open_runtime(subscription) as runtime:
            await trio.sleep(11)
            assert running(name) == 1
            scope.cancel()
    assert ledger_counts(runtime.ledger("q")) == {"received": 1, "unsettled": 1}
    assert bodies(subscription.source.broker.ready("q")) == [b"job"]


@pytest.mark.parametrize("concurrency", [1, 4])
async def test_link_actor_restarts_after_its_link_breaks(broker, concurrency, autojump_clock):
    async with open_runtime(Subscription(broker.queue("q"), answers(taking=5), concurrency=concurrency)) as runtime:
        await wait_all_tasks_blocked()
        broker.sever("q")
        await broker.until_empty("q")
    assert runtime.statistics()["q"].restarts == 1
    assert ledger_counts(runtime.ledger("q")) == {"received": 2, "unsettled": 1, "acked": 1}


async def test_cancelled_link_actor_leaves_the_delivery_unsettled(broker, autojump_clock):
    await assert_unsettled_when_cancelled_in("LinkActor.run", Subscription(broker.queue("q"), answers(taking=60)))


async def test_cancelled_link_actor_does_not_send_the_outcomes_in_its_mailbox(broker, autojump_clock):
    broker.slow_settlements("q", math.inf)
    with trio.CancelScope() as scope:
        async with open_runtime(Subscription(broker.queue("q"), answers(), concurrency=4)) as runtime:
            await wait_all_tasks_blocked()
            broker.fill("q", [b"second", b"third"])
            await wait_all_tasks_blocked()
            scope.cancel()
    assert ledger_counts(runtime.ledger("q")) == {"received": 3, "unknown": 1, "unsettled": 2}
    assert {b"second", b"third"} <= set(bodies(broker.ready("q")))


@pytest.mark.parametrize("failures", [1, 16])
async def test_lease_keeper_recovers_from_failed_renewals(broker, caplog, failures, autojump_clock):
    """The first renewal is at second 10, and the lease would count as lost at second 27."""
    caplog.set_level("INFO")
    async with open_runtime(Subscription(broker.queue("q", lease=30, limit=1), answers(taking=100))) as runtime:
        await wait_all_tasks_blocked()
        broker.break_calls("q", failures)
        await broker.until_empty("q")
    assert caplog.text.count("could not renew") == 1
    assert runtime.statistics()["q"].restarts == 0
    assert ledger_counts(runtime.ledger("q")) == {"received": 1, "acked": 1}


async def test_lease_keeper_restarts_with_its_link(broker, autojump_clock):
    async with open_runtime(Subscription(broker.queue("q", lease=30), answers(taking=100))) as runtime:
        await trio.sleep(15)
        broker.sever("q")
        await broker.until_empty("q")
    assert ledger_counts(runtime.ledger("q")) == {"received": 2, "unsettled": 1, "acked": 1}


async def test_lease_keeper_resumes_after_an_idle_period(broker, autojump_clock):
    async with open_runtime(Subscription(broker.queue("q", lease=30), answers(taking=100))) as runtime:
        await trio.sleep(1000)
        broker.fill("q", [b"later"])
        await broker.until_empty("q")
    assert ledger_counts(runtime.ledger("q")) == {"received": 2, "acked": 2}


async def test_lease_keeper_renews_early_for_a_lease_that_arrives_nearly_used_up(autojump_clock):
    class SlowLink(ScriptedLink):
        async def receive(self, limit):
            batch = await super().receive(limit)
            for received in batch:
                received.expires -= 25
            return batch

    queue = ScriptedQueue(ScriptedBroker(), [b"while idle"], lease=30, link=SlowLink)
    async with open_runtime(Subscription(queue, answers(taking=20), concurrency=2), grace=60) as runtime:
        await trio.sleep(3)
        queue.messages.append(b"between renewals")
        await trio.sleep(3)
    assert ledger_counts(runtime.ledger("q")) == {"received": 2, "acked": 2}


async def test_cancelled_lease_keeper_leaves_the_delivery_unsettled(broker, autojump_clock):
    broker.slow_extensions("q", math.inf)
    subscription = Subscription(broker.queue("q", lease=30), answers(taking=60))
    await assert_unsettled_when_cancelled_in("LeaseKeeper._renew", subscription)


async def test_delay_timer_keeps_a_copy_through_failed_publishes_and_a_link_restart(broker, autojump_clock):
    async with open_runtime(Subscription(broker.queue("q", delays=Copies()), answers(RetryAfter(5), Ack()))) as runtime:
        broker.close("q")
        await trio.sleep(10)
        assert runtime.statistics()["q"].degraded
        broker.sever("q")
        broker.reopen("q")
        await trio.sleep(60)
        assert (runtime.statistics()["q"].degraded, runtime.statistics()["q"].restarts) == ((), 1)
    assert ledger_counts(runtime.ledger("q")) == {"received": 2, "delayed": 1, "acked": 1, "owed": 1, "published": 1}


@pytest.mark.usefixtures("holding")
async def test_delay_timer_ends_the_holds_of_a_broken_link_and_serves_the_next_one(broker, autojump_clock):
    handler = answers(RetryAfter(3600), RetryAfter(5), Ack())
    async with open_runtime(Subscription(broker.queue("q"), handler)) as runtime:
        await wait_all_tasks_blocked()
        assert running("DelayTimer._hold") == 1
        broker.sever("q")
        await broker.until_empty("q")
        assert running("DelayTimer._hold") == 0
    assert ledger_counts(runtime.ledger("q")) == {"received": 3, "unsettled": 1, "delayed": 1, "acked": 1}


@pytest.mark.usefixtures("holding")
async def test_cancelled_delay_timer_leaves_the_held_delivery_unsettled(broker, autojump_clock):
    subscription = Subscription(broker.queue("q"), answers(RetryAfter(60)))
    await assert_unsettled_when_cancelled_in("DelayTimer._hold", subscription)


async def test_dead_letter_publisher_recovers_from_failed_publishes(broker, autojump_clock):
    broker.close("dead")
    async with open_runtime(Subscription(broker.queue("q"), answers(Retry()), policy=DEAD_LETTER)) as runtime:
        await trio.sleep(10)
        assert runtime.statistics()["q"].degraded
        assert broker.unsettled("q") == 1
        broker.reopen("dead")
        await broker.until_empty("q")
        assert (runtime.statistics()["q"].degraded, runtime.statistics()["q"].restarts) == ((), 0)
    assert bodies(broker.ready("dead")) == [b"job"]
    assert ledger_counts(runtime.ledger("q")) == {"received": 1, "dead_lettered": 1}


async def test_cancelled_dead_letter_publisher_leaves_the_delivery_unsettled(broker, autojump_clock):
    broker.slow_publishes("dead", math.inf)
    subscription = Subscription(broker.queue("q"), answers(Retry()), policy=DEAD_LETTER)
    await assert_unsettled_when_cancelled_in("DeadLetterPublisher._publish", subscription)
    assert broker.ready("dead") == []


@pytest.mark.parametrize(("outage_timeout", "expected"), [(100, 100), (0, 30)])
async def test_an_attempt_to_connect_cannot_outlast_the_outage_timeout(outage_timeout, expected, autojump_clock):
    class Silent(MemoryBroker):
        async def run(self, *_, **__):
            await trio.sleep_forever()

    with pytest.raises(LinkGaveUp, match=f"not connected after {expected} s"):
        async with connected(Silent(), outage_timeout=outage_timeout):
            pytest.fail("it has not connected")
    assert trio.current_time() == pytest.approx(expected, abs=0.1)


async def test_a_lost_link_is_reported_before_its_handlers_have_ended(autojump_clock):
    async def slow_to_end(_delivery):
        with trio.CancelScope(shield=True):
            await trio.sleep(10)

    broker = MemoryBroker()
    broker.fill("q", [b"a"])
    async with open_runtime(Subscription(broker.queue("q"), slow_to_end)) as runtime:
        await trio.sleep(1)
        broker.sever("q")
        await trio.sleep(1)
        runtime.resume()
        assert (runtime.health().ready, runtime.health().degraded) == (False, True)
        assert not runtime.statistics()["q"].attached
        await runtime.wait_for("q", acked=1, within=60)
        assert (runtime.health().ready, runtime.health().degraded) == (True, False)
