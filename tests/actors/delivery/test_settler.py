"""How the ledger records settlements that succeed, fail or are interrupted."""

import random

import pytest
import trio

from actors import Subscription, open_runtime
from links.abc import SettlementMode
from links.errors import LeaseLost, NotApplied, SettlementUnknown
from links.memory import MemoryBroker
from settlement import Ack, Copies, Delivery, Retry, RetryAfter
from tests.actors.doubles import HANGS, Clock, ScriptedBroker, ScriptedQueue, answers, ledger_counts, numbered, stored


@pytest.mark.parametrize(
    ("verdict", "status"),
    [
        (None, "delayed"),
        (NotApplied("no"), "delayed"),
        (LeaseLost("gone"), "superseded"),
        (SettlementUnknown("?"), "unknown"),
    ],
)
@pytest.mark.parametrize("settles", SettlementMode)
async def test_the_verdict_determines_the_final_status_and_the_retry_copy(
    verdict: LeaseLost | None, status: str, settles: SettlementMode, autojump_clock: Clock
) -> None:
    """The copy is published unless the lease was lost, in which case its capacity is freed."""
    broker = ScriptedBroker()
    queue = ScriptedQueue(broker, [b"x", b"y"], verdicts=[verdict], settles=settles, copies=1)
    async with open_runtime(Subscription(queue, answers(RetryAfter(5.0), RetryAfter(5.0)))) as runtime:
        await trio.sleep(30.0)
    copies = 2 if status in ("delayed", "unknown") else 1
    expected = {"received": 2, "delayed": 1, "owed": copies, "published": copies}
    expected[status] = expected.get(status, 0) + 1
    assert ledger_counts(runtime.ledger("q")) == expected
    assert len(broker.published) == copies


async def test_a_failed_settlement_does_not_stop_other_deliveries(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(3))
    broker.refuse_settlements("q", 1)
    async with open_runtime(Subscription(broker.queue("q"), answers())) as runtime:
        await trio.sleep(0.5)
        assert ledger_counts(runtime.ledger("q")) == {"received": 3, "acked": 2, "in_flight": 1}
        await trio.sleep(1.0)
    assert ledger_counts(runtime.ledger("q")) == {"received": 3, "acked": 3}
    assert stored(broker, "q") == []


async def test_a_failed_settlement_degrades_the_subscription_until_it_succeeds(autojump_clock: Clock) -> None:
    queue = ScriptedQueue(ScriptedBroker(), [b"x", b"y"], verdicts=[NotApplied("a constraint")])
    degraded: list[tuple[str, ...]] = []

    async def handler(delivery: Delivery[bytes]) -> None:
        await trio.sleep(1.0)
        degraded.append(runtime.statistics()["q"].degraded)

    async with open_runtime(Subscription(queue, handler)) as runtime:
        await trio.sleep(10.0)
        assert runtime.statistics()["q"].degraded == ()
    assert degraded == [(), ("settling: a constraint",)]


@pytest.mark.parametrize("settles", SettlementMode)
@pytest.mark.parametrize("fault", ["sever", "sever_connection", "cancel"])
async def test_an_interrupted_settlement_is_recorded_as_unknown(
    fault: str, settles: SettlementMode, autojump_clock: Clock
) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(3))
    broker.slow_settlements("q", HANGS)
    queue = broker.queue("q", settles=settles, limit=3)
    with trio.CancelScope() as scope:
        async with open_runtime(Subscription(queue, answers())) as runtime:
            await trio.sleep(1.0)
            broker.slow_settlements("q", 0.0)
            if fault == "cancel":
                scope.cancel()
            elif fault == "sever":
                broker.sever("q")
            else:
                broker.sever_connection()
            await broker.until_empty("q")
    redelivered = 0 if fault == "cancel" else 3
    ledger = runtime.ledger("q")
    assert (ledger.received, ledger.acked, ledger.unknown, ledger.unsettled) == (3 + redelivered, redelivered, 1, 2)


@pytest.mark.parametrize("fault", ["sever", "sever_connection", "cancel"])
async def test_the_retry_copy_of_an_unknown_settlement_is_published(fault: str, autojump_clock: Clock) -> None:
    """A duplicate is better than a loss."""
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    broker.slow_settlements("q", HANGS)
    with trio.CancelScope() as scope:
        async with open_runtime(Subscription(broker.queue("q", delays=Copies()), answers(RetryAfter(1.0)))) as runtime:
            await trio.sleep(1.0)
            broker.slow_settlements("q", 0.0)
            if fault == "cancel":
                scope.cancel()
            elif fault == "sever":
                broker.sever("q")
            else:
                broker.sever_connection()
            await trio.sleep(5.0)
    ledger = runtime.ledger("q")
    assert (ledger.unknown, ledger.owed, ledger.published, ledger.lost) == (1, 1, 1, 0)
    assert len(stored(broker, "q")) == (2 if fault == "cancel" else 0)


@pytest.mark.parametrize("seed", range(5))
async def test_a_failed_settle_call_is_unknown_and_does_not_restart_the_link(seed: int, autojump_clock: Clock) -> None:
    broker = MemoryBroker(rng=random.Random(seed))  # noqa: S311 -- not a secret
    broker.fill("q", numbered(20))
    broker.slow_settlements("q", 1.0)
    async with open_runtime(
        Subscription(broker.queue("q", lease=30.0), answers(taking=1.0), concurrency=10)
    ) as runtime:
        await trio.sleep(1.5)
        broker.break_calls("q")
        await broker.until_empty("q")
        assert runtime.statistics()["q"].restarts == 0
    ledger = runtime.ledger("q")
    assert ledger.unknown == 10
    assert ledger.acked >= 10


async def test_a_late_outcome_from_an_ended_link_session_is_ignored(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    seen: list[object] = []

    async def handler(delivery: object) -> Ack | Retry:
        if len(seen) == 0:
            seen.append(delivery)
            try:
                await trio.sleep_forever()
            except trio.Cancelled:
                return Ack()
        return Retry() if len(seen) == 1 and not seen.append(delivery) else Ack()  # type: ignore[func-returns-value]

    async with open_runtime(Subscription(broker.queue("q"), handler)) as runtime:
        await trio.sleep(1.0)
        broker.sever("q")
        await broker.until_empty("q")
    assert ledger_counts(runtime.ledger("q")) == {"received": 3, "unsettled": 1, "retried": 1, "acked": 1}


async def test_a_queued_settlement_is_sent_even_if_its_lease_has_expired(autojump_clock: Clock) -> None:
    """The lease token is still valid unless another consumer has claimed the message."""
    queue = ScriptedQueue(ScriptedBroker(), numbered(3), lease=10.0, settling=12.0, extending=HANGS, limit=2)

    async def handler(delivery: Delivery[bytes]) -> None:
        await trio.sleep(1.0 + int(delivery.body))

    async with open_runtime(Subscription(queue, handler, concurrency=2), grace=60.0) as runtime:
        await trio.sleep(12.5)
        assert ledger_counts(runtime.ledger("q")) == {"received": 2, "in_flight": 2}
        queue.settling = 0.0
    assert queue.settled[:2] == [(b"0", "accept"), (b"1", "accept")]
    ledger = runtime.ledger("q")
    assert (ledger.acked, ledger.superseded) == (ledger.received, 0)
