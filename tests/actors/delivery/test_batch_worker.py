"""Batch subscriptions: sizes, waiting times, outcomes and failures."""

import gc
from collections.abc import Sequence

import pytest
import trio

from actors import BatchSubscription, HandlerFailed, open_runtime
from actors.reporting.calls import CALL_REPORT
from links.abc import SettlementMode
from links.memory import MemoryBroker
from links.memory.log import Returned
from settlement import Ack, Breaker, Copies, Delivery, Drop, FailFast, Outcome, Policy, Retry, RetryAfter
from tests.actors.doubles import HANGS, Clock, ScriptedBroker, ScriptedQueue, bodies, ledger_counts, numbered, stored


class Oops(Exception):
    pass


async def ack_all(batch: list[Delivery[bytes]]) -> None:
    await trio.lowlevel.checkpoint()


@pytest.mark.parametrize("size", [1, 3, 7, 100])
@pytest.mark.parametrize("settles", SettlementMode)
async def test_batches_have_1_to_size_elements(size: int, settles: SettlementMode, autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(20))
    batches: list[list[bytes]] = []

    async def handler(batch: list[Delivery[bytes]]) -> None:
        await trio.sleep(1.0)
        batches.append(bodies(batch))

    async with open_runtime(BatchSubscription(broker.queue("q", settles=settles), handler, size=size)) as runtime:
        await broker.until_empty("q")
    assert {len(batch) for batch in batches[:-1]} <= {size}
    assert 1 <= len(batches[-1]) <= size
    assert [body for batch in batches for body in batch] == numbered(20)
    assert ledger_counts(runtime.ledger("q")) == {"received": 20, "acked": 20}


async def test_a_batch_closes_on_size_or_wait(autojump_clock: Clock) -> None:
    """`wait` is measured from the first delivery of the batch."""
    broker = MemoryBroker()
    batches: list[tuple[float, int]] = []

    async def handler(batch: list[Delivery[bytes]]) -> None:
        batches.append((trio.current_time(), len(batch)))
        await trio.lowlevel.checkpoint()

    async with open_runtime(BatchSubscription(broker.queue("q"), handler, size=3, wait=10.0)):
        broker.fill("q", [b"1"])
        await trio.sleep(4.0)
        broker.fill("q", [b"2"])
        await trio.sleep(16.0)
        broker.fill("q", [b"3"])
        await trio.sleep(1.0)
        broker.fill("q", [b"4", b"5", b"6"])
        await trio.sleep(20.0)
    assert batches == [(10.0, 2), (21.0, 3), (31.0, 1)]


@pytest.mark.parametrize("outcome", [None, Ack(), Drop(), [None, Ack(), Drop()]])
async def test_a_handler_returns_one_outcome_for_the_batch_or_one_per_delivery(
    outcome: Outcome | Sequence[Outcome | None] | None, autojump_clock: Clock
) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(3))

    async def handler(batch: list[Delivery[bytes]]) -> Outcome | Sequence[Outcome | None] | None:
        await trio.lowlevel.checkpoint()
        return outcome

    async with open_runtime(BatchSubscription(broker.queue("q"), handler, size=3)) as runtime:
        await broker.until_empty("q")
    dropped = 3 if outcome == Drop() else 1 if isinstance(outcome, list) else 0
    assert (runtime.ledger("q").acked, runtime.ledger("q").dropped) == (3 - dropped, dropped)


@pytest.mark.parametrize("concurrency", [1, 2])
async def test_outcomes_and_the_retry_limit_apply_per_delivery(concurrency: int, autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(4))
    policy = Policy(max_attempts=2, dead_letter="dead")

    async def handler(batch: list[Delivery[bytes]]) -> list[Outcome]:
        await trio.lowlevel.checkpoint()
        return [(Ack(), Retry(), RetryAfter(3.0), Drop())[int(delivery.body)] for delivery in batch]

    queue = broker.queue("q", delays=Copies())
    async with open_runtime(
        BatchSubscription(queue, handler, size=4, policy=policy, concurrency=concurrency)
    ) as runtime:
        await trio.sleep(30.0)
    assert ledger_counts(runtime.ledger("q")) == {
        "received": 6,
        "acked": 1,
        "dropped": 1,
        "retried": 1,
        "delayed": 1,
        "dead_lettered": 2,
        "owed": 1,
        "published": 1,
    }
    assert sorted(stored(broker, "dead")) == [b"1", b"2"]


@pytest.mark.parametrize("bodies_", [[b"1", b"x", b"2"], [b"x", b"y"]])
async def test_undecodable_messages_are_settled_separately(bodies_: list[bytes], autojump_clock: Clock) -> None:
    """If no message can be decoded, the handler is not called."""
    broker = MemoryBroker()
    broker.fill("q", bodies_)
    seen: list[list[int]] = []

    async def handler(batch: list[Delivery[int]]) -> Retry | None:
        await trio.lowlevel.checkpoint()
        seen.append([delivery.message for delivery in batch])
        return Retry() if len(seen) == 1 else None

    policy = Policy(on_undecodable=Drop())
    async with open_runtime(
        BatchSubscription(broker.queue("q"), handler, size=5, decode=int, policy=policy)
    ) as runtime:
        await broker.until_empty("q")
    if b"1" in bodies_:
        assert seen == [[1, 2], [1, 2]]
        assert ledger_counts(runtime.ledger("q")) == {"received": 5, "dropped": 1, "retried": 2, "acked": 2}
    else:
        assert seen == []
        assert ledger_counts(runtime.ledger("q")) == {"received": 2, "dropped": 2}


async def test_the_error_policy_applies_to_each_delivery(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(3))
    asked: list[bytes] = []

    def answer(delivery: Delivery[bytes], error: Exception) -> Outcome:
        asked.append(delivery.body)
        return Drop() if delivery.body == b"1" else Ack()

    async def handler(batch: list[Delivery[bytes]]) -> None:
        raise Oops

    async with open_runtime(
        BatchSubscription(
            broker.queue("q"), handler, size=3, policy=Policy(failures={Oops: answer}), isolate_failures=False
        )
    ) as runtime:
        await broker.until_empty("q")
    assert asked == numbered(3)
    assert ledger_counts(runtime.ledger("q")) == {"received": 3, "acked": 2, "dropped": 1}


async def test_fail_fast_leaves_the_whole_batch_unsettled(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(3))

    async def handler(batch: list[Delivery[bytes]]) -> None:
        raise Oops

    with pytest.raises(ExceptionGroup) as caught:
        async with open_runtime(
            BatchSubscription(broker.queue("q"), handler, size=3, isolate_failures=False)
        ) as runtime:
            await trio.sleep_forever()
    (error,) = caught.value.exceptions
    assert isinstance(error, HandlerFailed)
    assert isinstance(error.__cause__, Oops)
    assert ledger_counts(runtime.ledger("q")) == {"received": 3, "unsettled": 3}


@pytest.mark.parametrize("answer", ["ack", 5, Ack, {Ack()}, ["one row"], (outcome for outcome in [Ack()])])
async def test_an_invalid_return_value_is_a_type_error_for_each_delivery(answer: object, autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(2))

    async def handler(batch: list[Delivery[bytes]]) -> None:
        await trio.lowlevel.checkpoint()
        return answer  # type: ignore[return-value]

    policy = Policy(max_attempts=5, dead_letter="dead")
    async with open_runtime(BatchSubscription(broker.queue("q"), handler, size=2, policy=policy)) as runtime:
        await broker.until_empty("q")
    assert ledger_counts(runtime.ledger("q")) == {"received": 2, "dead_lettered": 2}
    assert [each.headers["x-failure-error-type"] for each in broker.ready("dead")] == [b"TypeError"] * 2


async def test_within_limits_a_batch_handler_call(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(2))

    async def handler(batch: list[Delivery[bytes]]) -> None:
        await trio.sleep_forever()

    policy = Policy(failures={trio.TooSlowError: Drop()})
    async with open_runtime(
        BatchSubscription(broker.queue("q"), handler, size=2, within=4.0, policy=policy, isolate_failures=False)
    ) as runtime:
        await broker.until_empty("q")
    assert trio.current_time() == 4.0
    assert runtime.ledger("q").dropped == 2


async def test_the_default_limit_allows_a_full_batch_per_handler(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(100))
    sizes: set[int] = set()

    async def handler(batch: list[Delivery[bytes]]) -> None:
        sizes.add(len(batch))
        await trio.sleep(1.0)

    async with open_runtime(BatchSubscription(broker.queue("q"), handler, size=10, concurrency=2)):
        await broker.until_empty("q")
    assert sizes == {10}
    assert broker.most_unsettled("q") == 40


@pytest.mark.parametrize("end", ["drain", "cancel"])
async def test_a_cancelled_batch_is_unsettled(end: str, autojump_clock: Clock) -> None:
    """An outcome that the handler returns after cancellation is ignored."""
    broker = MemoryBroker()
    broker.fill("q", numbered(3))

    async def handler(batch: list[Delivery[bytes]]) -> Ack:
        try:
            await trio.sleep_forever()
        except trio.Cancelled:
            return Ack()

    with trio.CancelScope() as scope:
        async with open_runtime(BatchSubscription(broker.queue("q"), handler, size=3), grace=2.0) as runtime:
            await trio.sleep(1.0)
            if end == "cancel":
                scope.cancel()
    assert ledger_counts(runtime.ledger("q")) == {"received": 3, "unsettled": 3}


async def test_a_batch_that_loses_its_leases_is_superseded(autojump_clock: Clock) -> None:
    """Until renewals hang, the leases are renewed both while the batch fills and while it is processed."""
    queue = ScriptedQueue(ScriptedBroker(), numbered(2), lease=9.0)

    async def handler(batch: list[Delivery[bytes]]) -> None:
        await trio.sleep(30.0)

    async with open_runtime(BatchSubscription(queue, handler, size=5, wait=20.0)) as runtime:
        await trio.sleep(40.0)
        queue.extending = HANGS
        await trio.sleep(20.0)
    assert ledger_counts(runtime.ledger("q")) == {"received": 2, "superseded": 2}
    assert queue.settled == []


async def test_at_concurrency_1_a_batch_is_settled_before_the_next_starts(autojump_clock: Clock) -> None:
    queue = ScriptedQueue(ScriptedBroker(), numbered(6), settling=1.0)
    settled_counts: list[int] = []

    async def handler(batch: list[Delivery[bytes]]) -> None:
        settled_counts.append(len(queue.settled))
        await trio.sleep(0.1)

    async with open_runtime(BatchSubscription(queue, handler, size=3), grace=60.0):
        await trio.sleep(0.5)
        await trio.sleep(20.0)
    assert settled_counts == [0, 3]


async def test_the_deliveries_of_a_batch_are_settled_together(autojump_clock: Clock) -> None:
    queue = ScriptedQueue(ScriptedBroker(), numbered(6), settling=1.0)
    async with open_runtime(BatchSubscription(queue, ack_all, size=6), grace=60.0) as runtime:
        await trio.sleep(0.5)
        runtime.drain()
        await runtime.finished()
    assert trio.current_time() <= 2.0
    assert runtime.ledger("q").acked == 6


def test_batch_subscription_validates_size_and_wait() -> None:
    queue = MemoryBroker().queue("q")
    for error, options in (("size", {"size": 0}), ("wait", {"size": 1, "wait": -1.0}), ("size", {"size": True})):
        with pytest.raises(ValueError, match=error):
            BatchSubscription(queue, ack_all, **options)  # pyright: ignore[reportCallIssue, reportArgumentType]
    with pytest.raises(TypeError):
        BatchSubscription(queue, ack_all)  # type: ignore[call-overload]


@pytest.mark.parametrize("concurrency", [1, 2])
async def test_a_batch_may_exceed_the_capacity_for_retry_copies(concurrency: int, autojump_clock: Clock) -> None:
    """Deliveries reserve capacity one at a time. Those that have it are settled while the others wait."""
    queue = ScriptedQueue(ScriptedBroker(), numbered(5), copies=2)

    async def handler(batch: list[Delivery[bytes]]) -> RetryAfter:
        await trio.lowlevel.checkpoint()
        return RetryAfter(10.0)

    async with open_runtime(BatchSubscription(queue, handler, size=5, concurrency=concurrency)) as runtime:
        await trio.sleep(60.0)
    assert ledger_counts(runtime.ledger("q")) == {"received": 5, "delayed": 5, "owed": 5, "published": 5}


async def test_deliveries_waiting_for_copy_capacity_stay_unsettled_after_the_grace_period(
    autojump_clock: Clock,
) -> None:
    queue = ScriptedQueue(ScriptedBroker(), numbered(5), copies=2, settling=2.0)

    async def handler(batch: list[Delivery[bytes]]) -> RetryAfter:
        await trio.lowlevel.checkpoint()
        return RetryAfter(1000.0)

    async with open_runtime(BatchSubscription(queue, handler, size=5), grace=10.0) as runtime:
        await trio.sleep(5.0)
    assert trio.current_time() == 15.0
    assert ledger_counts(runtime.ledger("q")) == {
        "received": 5,
        "delayed": 2,
        "unsettled": 3,
        "owed": 2,
        "published": 2,
    }


@pytest.mark.parametrize("lost", ["connection", "lease"])
async def test_a_batch_that_loses_one_delivery_releases_the_others_immediately(
    lost: str, autojump_clock: Clock
) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(9))
    batches: list[list[tuple[bytes, int]]] = []

    async def handler(batch: list[Delivery[bytes]]) -> None:
        batches.append([(delivery.body, delivery.attempt) for delivery in batch])
        await trio.sleep(1000.0 if len(batches) == 1 else 20.0)

    alone = lost == "connection"
    queue = broker.queue(
        "q", limit=3, lease=None if alone else 9.0, settles=SettlementMode.ALONE if alone else SettlementMode.TOGETHER
    )
    async with open_runtime(BatchSubscription(queue, handler, size=3)) as runtime:
        await trio.sleep(1.0)
        if alone:
            assert broker.sever_delivery("q", "1")
        else:
            store = broker.store("q")
            (link,) = store.links
            store.return_unsettled(link.release(next(iter(link.unsettled))), "lease expired")
            await trio.sleep(2.0)  # until the next extension
        await trio.sleep(0.1)
        # The same three come next. The loss is no fault of the other two, so they get their attempts back.
        attempts = [2, 1, 1]
        assert batches == [[(body, 1) for body in numbered(3)], [*zip(numbered(3), attempts, strict=True)]]
        assert broker.held("q") == ["1", "2", "3"]
        await broker.until_empty("q")
    assert broker.most_unsettled("q") == 3
    assert [entry for entry in broker.log or () if isinstance(entry, Returned)] == [
        Returned("q", "1", "its connection broke" if alone else "lease expired"),
        Returned("q", "2", "given back", counted=False),
        Returned("q", "3", "given back", counted=False),
    ]
    gone = {"unsettled": 3} if alone else {"unsettled": 2, "superseded": 1}
    assert ledger_counts(runtime.ledger("q")) == {"received": 12, "acked": 9, **gone}


async def test_the_policy_is_not_asked_about_the_rest_of_a_batch_after_it_fails_fast(autojump_clock):
    broker = MemoryBroker()
    broker.fill("q", numbered(4))
    asked = []

    async def fail(batch):
        raise Oops

    def on_error(delivery, error):
        asked.append(delivery.id)
        return FailFast()

    subscription = BatchSubscription(
        broker.queue("q"), fail, size=4, policy=Policy(on_error=on_error), isolate_failures=False
    )
    with pytest.RaisesGroup(HandlerFailed):
        async with open_runtime(subscription):
            await trio.sleep_forever()

    assert len(asked) == 1


async def test_a_breaker_keeps_no_ended_session_in_a_reference_cycle(autojump_clock):
    broker = MemoryBroker()
    broker.fill("q", numbered(4))
    callers = []

    async def handler(batch):
        callers.append(CALL_REPORT.get().caller)  # a weak proxy

    gc.disable()
    try:
        async with open_runtime(
            BatchSubscription(broker.queue("q"), handler, size=4, breaker=Breaker(Oops))
        ) as runtime:
            await runtime.wait_for("q", acked=4)
        with pytest.raises(ReferenceError):
            repr(callers[0].deliveries)
    finally:
        gc.enable()
