"""Leases are renewed from the moment of receipt, and losing one cancels its handler."""

from collections.abc import Sequence
from typing import Any

import pytest
import trio

from actors import Subscription, open_runtime
from actors.delivery.lease_keeper import margin
from links.abc import Received
from links.errors import NotApplied
from links.memory import MemoryBroker
from settlement import Ack, Copies, Delivery, Outcome, Plan, Policy, Retry, RetryAfter, Wait
from settlement.ledger import FinalStatus
from tests.actors.doubles import (
    HANGS,
    Clock,
    ScriptedBroker,
    ScriptedLink,
    ScriptedQueue,
    acked,
    answers,
    ledger_counts,
    numbered,
    stored,
)
from tests.faults.schedule import sized


@pytest.mark.parametrize(
    ("lease", "expected"), [(30.0, 3.0), (600.0, 60.0), (5.0, 0.5), (2.0, 0.5), (1.0, 0.5), (0.2, 0.1)]
)
def test_margin(lease: float, expected: float) -> None:
    """The margin is 10% of the lease and at least 0.5 s, but never more than half the lease."""
    assert margin(lease) == pytest.approx(expected)


@pytest.mark.slow
@pytest.mark.parametrize("iteration", range(sized(fast=1, full=4, long=12)))
async def test_a_lease_is_renewed_for_as_long_as_the_handler_runs(iteration: int, autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(3))
    async with open_runtime(
        Subscription(broker.queue("q", lease=30.0, limit=3), answers(taking=1000.0)), grace=1.0
    ) as runtime:
        await broker.until_empty("q")
    assert ledger_counts(runtime.ledger("q")) == {"received": 3, "acked": 3}
    assert trio.current_time() == 3000.0


async def test_a_lost_lease_cancels_and_supersedes_only_its_delivery(autojump_clock: Clock) -> None:
    queue = ScriptedQueue(ScriptedBroker(), numbered(2), lease=30.0, extending=HANGS, limit=2)
    cancelled: list[float] = []

    async def handler(delivery: Delivery[bytes]) -> None:
        try:
            await trio.sleep(100.0 if delivery.body == b"0" else 5.0)
        except trio.Cancelled:
            cancelled.append(trio.current_time())
            raise

    async with open_runtime(Subscription(queue, handler, concurrency=2)) as runtime:
        await trio.sleep(50.0)
        queue.extending = 0.0
        queue.messages = [b"1"]
        await trio.sleep(20.0)
        assert runtime.statistics()["q"].restarts == 0
    assert cancelled == [27.0]
    assert ledger_counts(runtime.ledger("q")) == {"received": 3, "acked": 2, "superseded": 1}
    assert queue.settled == [(b"1", "accept"), (b"1", "accept")]


async def test_a_hanging_renewal_cancels_the_handler_before_redelivery(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    broker.slow_extensions("q", HANGS)
    overlapping = 0
    peak = 0

    async def handler(delivery: Delivery[bytes]) -> None:
        nonlocal overlapping, peak
        overlapping += 1
        peak = max(peak, overlapping)
        try:
            await trio.sleep(100.0)
        finally:
            overlapping -= 1

    async with open_runtime(Subscription(broker.queue("q", lease=20.0), handler, concurrency=2), grace=0.0) as runtime:
        await trio.sleep(70.0)
    assert peak == 1
    ledger = runtime.ledger("q")
    assert (ledger.received, ledger.superseded, ledger.unsettled) == (4, 3, 1)


async def test_a_delivery_that_waits_for_a_handler_keeps_its_lease(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(4))
    async with open_runtime(Subscription(broker.queue("q", lease=10.0, limit=4), answers(taking=25.0))) as runtime:
        await broker.until_empty("q")
    assert ledger_counts(runtime.ledger("q")) == {"received": 4, "acked": 4}


async def test_an_expired_delivery_is_not_passed_to_the_handler(autojump_clock: Clock) -> None:
    queue = ScriptedQueue(ScriptedBroker(), numbered(2), lease=10.0, extending=HANGS, limit=2)
    started: list[bytes] = []

    async def handler(delivery: Delivery[bytes]) -> None:
        started.append(delivery.body)
        with trio.CancelScope(shield=True):
            await trio.sleep(15.0)

    async with open_runtime(Subscription(queue, handler)) as runtime:
        await trio.sleep(20.0)
    assert started == [b"0"]
    assert ledger_counts(runtime.ledger("q")) == {"received": 2, "superseded": 2}
    assert queue.settled == []


@pytest.mark.parametrize("concurrency", [1, 2])
async def test_a_shielded_handlers_outcome_is_ignored_after_its_lease_is_lost(
    concurrency: int, autojump_clock: Clock
) -> None:
    queue = ScriptedQueue(ScriptedBroker(), [b"x"], lease=10.0, extending=HANGS)

    async def handler(delivery: Delivery[bytes]) -> Outcome:
        with trio.CancelScope(shield=True):
            await trio.sleep(15.0)
        return Ack()

    async with open_runtime(Subscription(queue, handler, concurrency=concurrency)) as runtime:
        await trio.sleep(20.0)
    assert ledger_counts(runtime.ledger("q")) == {"received": 1, "superseded": 1}


async def test_no_dead_letter_is_published_after_the_lease_is_lost(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    broker.close("dead")
    policy = Policy(max_attempts=1, dead_letter="dead")
    async with open_runtime(
        Subscription(broker.queue("q", lease=10.0), answers(then=Retry()), policy=policy), grace=0.0
    ) as runtime:
        await trio.sleep(5.0)
        broker.slow_extensions("q", HANGS)
        await trio.sleep(20.0)
        assert runtime.ledger("q").superseded > 0
        assert stored(broker, "dead") == []


@pytest.mark.slow
async def test_a_lease_is_renewed_while_the_dead_letter_queue_is_closed(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    broker.close("dead")
    policy = Policy(max_attempts=1, dead_letter="dead")
    async with open_runtime(
        Subscription(broker.queue("q", lease=10.0), answers(then=Retry()), policy=policy)
    ) as runtime:
        await trio.sleep(500.0)
        broker.reopen("dead")
        await broker.until_empty("q")
    assert ledger_counts(runtime.ledger("q")) == {"received": 1, "dead_lettered": 1}


async def test_a_failed_renewal_is_retried_before_the_lease_expires(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    async with open_runtime(
        Subscription(broker.queue("q", lease=30.0, limit=1), answers(taking=100.0)), grace=200.0
    ) as runtime:
        await trio.sleep(9.0)
        broker.break_calls("q")
        await trio.sleep(5.0)
        await broker.until_empty("q")
    assert ledger_counts(runtime.ledger("q")) == {"received": 1, "acked": 1}


async def test_a_lease_found_lost_at_renewal_supersedes_the_delivery(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    async with open_runtime(
        Subscription(broker.queue("q", lease=30.0), answers(taking=50.0), concurrency=2)
    ) as runtime:
        await trio.sleep(5.0)
        broker.expire("q")
        await broker.until_empty("q")
    assert ledger_counts(runtime.ledger("q")) == {"received": 2, "superseded": 1, "acked": 1}


async def test_a_lease_found_lost_at_settlement_supersedes_the_delivery_without_a_copy(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    async with open_runtime(
        Subscription(broker.queue("q", lease=300.0, delays=Copies()), answers(RetryAfter(1.0), taking=5.0))
    ) as runtime:
        await trio.sleep(1.0)
        broker.expire("q")
        await broker.until_empty("q")
    assert ledger_counts(runtime.ledger("q")) == {"received": 2, "superseded": 1, "acked": 1}


async def test_no_renewal_starts_while_the_delivery_is_being_settled(autojump_clock: Clock) -> None:
    queue = ScriptedQueue(ScriptedBroker(), numbered(20), lease=9.0, settling=5.0, limit=4)
    async with open_runtime(Subscription(queue, answers(), concurrency=4), grace=60.0) as runtime:
        await trio.sleep(60.0)
    assert acked(runtime) == 20
    assert queue.overlaps == 0


@pytest.mark.parametrize("concurrency", [1, 2])
async def test_a_handler_that_blocks_the_loop_beyond_its_lease_still_settles(
    concurrency: int, autojump_clock: Clock
) -> None:
    """The other delivery is either renewed or superseded before its handler starts."""
    queue = ScriptedQueue(ScriptedBroker(), numbered(2), lease=10.0, limit=2)
    started: list[bytes] = []

    async def handler(delivery: Delivery[bytes]) -> Ack:
        started.append(delivery.body)
        autojump_clock.jump(15.0)
        return Ack()

    async with open_runtime(Subscription(queue, handler, concurrency=concurrency)) as runtime:
        await trio.sleep(40.0)
    ledger = runtime.ledger("q")
    assert queue.settled == [(body, "accept") for body in started]
    assert (ledger.acked, ledger.superseded) == (len(started), 2 - len(started))


async def test_a_held_delivery_that_loses_its_lease_frees_its_slot(autojump_clock: Clock) -> None:

    def held(outcome: Outcome, _: Delivery[Any], __: Policy) -> Plan[str]:
        return Plan(FinalStatus.DELAYED, "put back", before=(Wait(1000.0),), instead="put back")

    queue = ScriptedQueue(ScriptedBroker(), numbered(2), planner=held, lease=10.0, extending=HANGS, limit=1)
    async with open_runtime(Subscription(queue, answers())) as runtime:
        await trio.sleep(12.0)
        assert ledger_counts(runtime.ledger("q")) == {"received": 2, "superseded": 1, "in_flight": 1}


async def test_leases_that_arrive_expired_are_counted_in_the_log_and_blame_no_handler(autojump_clock, caplog) -> None:
    class LateLink(ScriptedLink):
        async def receive(self, limit):
            batch = await super().receive(limit)
            for received in batch[1:]:
                received.expires = trio.current_time() - 5
            return batch

    async def handler(_):
        await trio.sleep_forever()

    queue = ScriptedQueue(ScriptedBroker(), numbered(50), lease=10.0, limit=50, extending=HANGS, link=LateLink)
    async with open_runtime(Subscription(queue, handler), grace=0.0) as runtime:
        await runtime.wait_for("q", superseded=49, within=60)
    assert "event loop was blocked" not in caplog.text
    assert caplog.text.count("was lost") == 10
    assert "more lease(s) were lost at the same time" in caplog.text


class StepLimit(trio.abc.Instrument):
    """Cancels `scope` after `max_steps` task steps, so that a busy loop fails the test instead of hanging it."""

    def __init__(self, max_steps: int, scope: trio.CancelScope) -> None:
        self.taken = 0
        self.max_steps = max_steps
        self.scope = scope

    def before_task_step(self, task: trio.lowlevel.Task) -> None:  # noqa: ARG002 -- trio's signature
        self.taken += 1
        if self.taken == self.max_steps:
            self.scope.cancel()


@pytest.mark.slow
@pytest.mark.parametrize("after", [0.0, 0.1, 0.3])
@pytest.mark.parametrize("lease", [1.0, 3.0, 5.2, 7.7, 10.4, 12.9, 15.4, 30.0])
async def test_rounding_errors_do_not_cause_a_busy_loop(lease: float, after: float, autojump_clock: Clock) -> None:
    """In floating point, `(expiry - margin) + margin` can be less than `expiry`."""
    broker = MemoryBroker()
    broker.slow_extensions("q", HANGS)
    cancelled: list[float] = []

    async def handler(delivery: Delivery[bytes]) -> None:
        try:
            await trio.sleep_forever()
        except trio.Cancelled:
            cancelled.append(trio.current_time())
            raise

    with trio.CancelScope() as spinning:
        async with open_runtime(Subscription(broker.queue("q", lease=lease), handler), grace=0.0) as runtime:
            await trio.sleep(after)
            broker.fill("q", [b"x"])
            steps = StepLimit(10_000, spinning)
            trio.lowlevel.add_instrument(steps)
            await trio.sleep(10.5 * (lease - margin(lease)))
            trio.lowlevel.remove_instrument(steps)
    assert not spinning.cancelled_caught
    assert cancelled[:10] == pytest.approx([after + n * (lease - margin(lease)) for n in range(1, 11)])
    assert ledger_counts(runtime.ledger("q")) == {"received": 11, "superseded": 10, "unsettled": 1}


async def test_renewal_has_a_deadline_even_if_all_leases_have_expired(autojump_clock: Clock) -> None:
    calls: list[float] = []

    class CountingLink(ScriptedLink):
        async def extend(self, held: Sequence[Received[bytes]]) -> Sequence[Received[bytes]]:
            calls.append(trio.current_time())
            return await super().extend(held)

    refused = [NotApplied("no")] * 9
    queue = ScriptedQueue(ScriptedBroker(), [b"x"], lease=9.0, extending=HANGS, verdicts=refused, link=CountingLink)
    with trio.move_on_after(40.0):
        async with open_runtime(Subscription(queue, answers())):
            await trio.sleep_forever()
    assert len(calls) > 6
    assert calls[-1] > 30.0


async def test_a_hanging_renewal_of_one_lease_does_not_lose_the_others(autojump_clock: Clock) -> None:
    """The other leases were extended when the call started, so the next renewal is scheduled from that time."""

    class PartlyHangingLink(ScriptedLink):
        async def extend(self, held: Sequence[Received[bytes]]) -> Sequence[Received[bytes]]:
            for received in held:
                if received.delivery.id != "0":
                    received.expires = trio.current_time() + 60.0
            if any(received.delivery.id == "0" for received in held):
                await trio.sleep_forever()
            return ()

    class JitteredQueue(ScriptedQueue):
        def renewal(self) -> float:
            return 24.0 if trio.current_time() == 0.0 else 36.0  # as on Pub/Sub

    queue = JitteredQueue(ScriptedBroker(), numbered(3), lease=60.0, link=PartlyHangingLink)
    async with open_runtime(Subscription(queue, answers(taking=200.0), concurrency=3), grace=300.0) as runtime:
        await trio.sleep(1.0)
    assert ledger_counts(runtime.ledger("q")) == {"received": 3, "acked": 2, "superseded": 1}
