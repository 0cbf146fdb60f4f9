"""The runtime's public behaviour: error policies, exception propagation, shutdown and shared brokers."""

# ruff: noqa: PT012 -- the exception is raised when the block exits

import threading
from collections.abc import Callable

import pytest
import trio
import trio.testing

from actors import HandlerFailed, LinkGaveUp, Runtime, Subscription, connected, open_runtime
from links.errors import LinkBroken, NotConnected
from links.memory import MemoryBroker
from settlement import Ack, DeadLetter, Delivery, Drop, FailFast, Policy, Retry, RetryAfter
from tests.actors.doubles import Clock, acked, answers, ledger_counts, numbered, stored
from tests.faults.schedule import sized


class Oops(Exception):
    pass


class OopsSubclass(Oops):
    pass


def integer(body: bytes) -> int:
    return int(body)


# --- error policies


async def test_none_means_ack(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x", b"y"])
    async with open_runtime(Subscription(broker.queue("q"), answers(None, Ack()))) as runtime:
        await broker.until_empty("q")
    assert ledger_counts(runtime.ledger("q")) == {"received": 2, "acked": 2}


@pytest.mark.parametrize("where", ["handler", "decoder", "outcome", "policy"])
async def test_fail_fast_is_the_default_without_a_retry_limit_or_dead_letter_queue(
    where: str, autojump_clock: Clock
) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    error = Oops("no")

    def broken(*_: object) -> bytes:
        raise error

    match where:
        case "handler":
            subscription = Subscription(broker.queue("q"), answers(error))
        case "decoder":
            subscription = Subscription(
                broker.queue("q"), answers(), decode=broken, policy=Policy(on_undecodable=FailFast())
            )
        case "policy":
            subscription = Subscription(broker.queue("q"), answers(Oops()), policy=Policy(on_error=broken))  # type: ignore[arg-type]
        case _:
            subscription = Subscription(broker.queue("q"), answers("ack"))  # type: ignore[arg-type]
    with pytest.raises(ExceptionGroup) as caught:
        async with open_runtime(subscription) as runtime:
            await runtime.finished()
    (failed,) = caught.value.exceptions
    assert isinstance(failed, HandlerFailed)
    assert (failed.subscription, failed.delivery.body) == ("q", b"x")
    if where == "outcome":
        assert isinstance(failed.__cause__, TypeError)
    else:
        assert failed.__cause__ is error
    assert ledger_counts(runtime.ledger("q")) == {"received": 1, "unsettled": 1}
    assert stored(broker, "q") == [b"x"]


@pytest.mark.parametrize("policy", [Policy(max_attempts=2, dead_letter=to) for to in (Drop(), "dead")])
async def test_backoff_is_the_default_with_a_retry_limit(policy: Policy, autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    calls: list[int] = []

    async def handler(delivery: Delivery[bytes]) -> None:
        calls.append(delivery.attempt)
        raise Oops

    async with open_runtime(Subscription(broker.queue("q"), handler, policy=policy)) as runtime:
        await broker.until_empty("q")
    assert calls == [1, 2]
    assert trio.current_time() >= 1
    if policy.dead_letter is None:
        assert ledger_counts(runtime.ledger("q")) == {"received": 2, "delayed": 1, "dropped": 1}
    else:
        assert ledger_counts(runtime.ledger("q")) == {"received": 2, "delayed": 1, "dead_lettered": 1}
        assert stored(broker, "dead") == [b"x"]


async def test_retry_is_the_default_with_only_a_dead_letter_queue(autojump_clock: Clock) -> None:
    """Without a retry limit, the first `Retry` dead-letters the message."""
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    async with open_runtime(
        Subscription(broker.queue("q"), answers(Oops()), policy=Policy(dead_letter="dead"))
    ) as runtime:
        await broker.until_empty("q")
    assert ledger_counts(runtime.ledger("q")) == {"received": 1, "dead_lettered": 1}


async def test_failures_are_matched_by_mro_and_fall_back_to_on_error(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(4))
    policy = Policy(failures={Oops: Drop(), KeyError: RetryAfter(5.0)}, on_error=Retry())
    handler = answers(OopsSubclass(), KeyError(), ValueError())
    async with open_runtime(Subscription(broker.queue("q"), handler, policy=policy)) as runtime:
        await broker.until_empty("q")
    assert ledger_counts(runtime.ledger("q")) == {"received": 6, "dropped": 1, "delayed": 1, "retried": 1, "acked": 3}


@pytest.mark.parametrize(
    ("group", "status"),
    [
        (lambda: ExceptionGroup("", [Oops(), ExceptionGroup("", [OopsSubclass()])]), "dropped"),
        (lambda: ExceptionGroup("", [Oops(), ValueError()]), "retried"),
    ],
    ids=["all the same", "mixed"],
)
async def test_an_exception_group_is_matched_by_its_leaves(
    group: Callable[[], Exception], status: str, autojump_clock: Clock
) -> None:
    """If the leaves map to different outcomes, `on_error` applies."""
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    policy = Policy(failures={Oops: Drop(), ValueError: Ack()}, on_error=Retry())
    async with open_runtime(Subscription(broker.queue("q"), answers(group()), policy=policy)) as runtime:
        await broker.until_empty("q")
    assert getattr(runtime.ledger("q"), status) == 1


async def test_the_policy_can_handle_a_handler_timeout(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    policy = Policy(failures={trio.TooSlowError: Drop()})
    async with open_runtime(
        Subscription(broker.queue("q"), answers(taking=10.0), within=3.0, policy=policy)
    ) as runtime:
        await broker.until_empty("q")
        assert trio.current_time() == 3.0
    assert runtime.ledger("q").dropped == 1


async def test_a_handler_timeout_fails_fast_by_default(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    with pytest.raises(ExceptionGroup) as caught:
        async with open_runtime(Subscription(broker.queue("q"), answers(taking=10.0), within=3.0)):
            await trio.sleep_forever()
    (failed,) = caught.value.exceptions
    assert isinstance(failed.__cause__, trio.TooSlowError)


@pytest.mark.parametrize("result", [FailFast(), 42])
@pytest.mark.parametrize(
    "policy",
    [
        Policy(),
        Policy(failures={TypeError: Ack()}),
        Policy(on_error=Drop()),
        Policy(max_attempts=1, dead_letter=Drop()),
    ],
)
async def test_a_result_that_is_no_outcome_stops_a_worker_without_dead_letters(result, policy, autojump_clock):
    """`FailFast()` is valid in a policy, but a handler cannot return it. The actions for exceptions do not apply."""
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    with pytest.RaisesGroup(pytest.RaisesExc(HandlerFailed, match="return None or an outcome")) as caught:
        async with open_runtime(Subscription(broker.queue("q"), answers(result), policy=policy)):
            await trio.sleep(3600)
    assert isinstance(caught.value.exceptions[0].__cause__, TypeError)
    assert stored(broker, "q") == [b"x"]


async def test_a_result_that_is_no_outcome_makes_a_dead_letter_without_another_call(autojump_clock):
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    policy = Policy(max_attempts=5, dead_letter="dead", failures={TypeError: Retry()})
    async with open_runtime(Subscription(broker.queue("q"), answers(42), policy=policy)) as runtime:
        await broker.until_empty("q")
    assert ledger_counts(runtime.ledger("q")) == {"received": 1, "dead_lettered": 1}
    assert broker.ready("dead")[0].headers["x-failure-error-type"] == b"TypeError"


async def test_dead_letter_applies_before_the_retry_limit_is_reached(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    policy = Policy(max_attempts=99, dead_letter="dead", failures={Oops: DeadLetter()})
    async with open_runtime(Subscription(broker.queue("q"), answers(Oops()), policy=policy)) as runtime:
        await broker.until_empty("q")
    assert ledger_counts(runtime.ledger("q")) == {"received": 1, "dead_lettered": 1}
    assert stored(broker, "dead") == [b"x"]


async def test_an_undecodable_message_is_dropped_on_request(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"1", b"x", b"2"])
    seen: list[int] = []

    async def handler(delivery: Delivery[int]) -> None:
        seen.append(delivery.message)

    policy = Policy(on_undecodable=Drop())
    async with open_runtime(Subscription(broker.queue("q"), handler, decode=integer, policy=policy)) as runtime:
        await broker.until_empty("q")
    assert seen == [1, 2]
    assert ledger_counts(runtime.ledger("q")) == {"received": 3, "acked": 2, "dropped": 1}


async def test_the_retry_limit_applies_to_undecodable_messages(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    policy = Policy(max_attempts=3, dead_letter="dead", on_undecodable=Retry())

    async def handler(delivery: Delivery[int]) -> None:
        pytest.fail(f"called for {delivery}")

    async with open_runtime(Subscription(broker.queue("q"), handler, decode=integer, policy=policy)) as runtime:
        await broker.until_empty("q")
    assert ledger_counts(runtime.ledger("q")) == {"received": 3, "retried": 2, "dead_lettered": 1}


async def test_link_broken_raised_in_a_handler_is_a_handler_failure(autojump_clock: Clock) -> None:
    """It must not be mistaken for a transient failure of the subscription's link."""
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    broker.lose_confirmations("other")

    async def handler(delivery: Delivery[bytes]) -> None:
        await broker.publisher("other").publish(b"")

    with pytest.raises(ExceptionGroup) as caught:
        async with open_runtime(Subscription(broker.queue("q"), handler)) as runtime:
            await trio.sleep_forever()
    (failed,) = caught.value.exceptions
    assert isinstance(failed, HandlerFailed)
    assert isinstance(failed.__cause__, LinkBroken)
    assert runtime.statistics()["q"].restarts == 0


# --- exception propagation and shutdown


async def test_an_exception_in_the_block_propagates_unwrapped(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    with pytest.raises(KeyError):
        async with open_runtime(Subscription(broker.queue("q"), answers(taking=99.0))) as runtime:
            await trio.sleep(1.0)
            raise KeyError
    assert trio.current_time() == 1.0
    assert ledger_counts(runtime.ledger("q")) == {"received": 1, "unsettled": 1}


async def test_an_exception_group_in_the_block_propagates_unchanged(autojump_clock: Clock) -> None:
    group = ExceptionGroup("mine", [KeyError(), ExceptionGroup("inner", [ValueError()])])
    with pytest.raises(ExceptionGroup) as caught:
        async with open_runtime(Subscription(MemoryBroker().queue("q"), answers())):
            raise group
    assert repr(caught.value) == repr(group)


async def test_block_and_runtime_errors_form_one_flat_group(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    with pytest.raises(ExceptionGroup) as caught:
        async with open_runtime(Subscription(broker.queue("q"), answers(Oops()))):
            try:
                await trio.sleep_forever()
            finally:
                raise KeyError
    assert {type(error) for error in caught.value.exceptions} == {HandlerFailed, KeyError}


async def test_concurrent_handler_failures_form_one_flat_group(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    release = trio.Event()

    async def handler(delivery: Delivery[bytes]) -> None:
        await release.wait()
        raise Oops

    with pytest.raises(ExceptionGroup) as caught:
        async with open_runtime(*(Subscription(broker.queue(name), handler, concurrency=2) for name in "ab")):
            for name in "ab":
                broker.fill(name, [b"x", b"y"])
            await trio.testing.wait_all_tasks_blocked()
            release.set()
            await trio.sleep_forever()
    assert {type(error) for error in caught.value.exceptions} == {HandlerFailed}


async def test_an_error_and_a_cancellation_form_one_flat_base_group(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    inside: list[BaseException] = []
    scope = trio.CancelScope()

    async def handler(delivery: Delivery[bytes]) -> None:
        scope.cancel()
        raise Oops

    with pytest.raises(ExceptionGroup) as caught, scope:
        try:
            async with open_runtime(Subscription(broker.queue("q"), answers(taking=5.0))):
                try:
                    await trio.sleep(1.0)
                    scope.cancel()
                    await trio.sleep_forever()
                finally:
                    raise KeyError
        except BaseException as error:
            inside.append(error)
            raise
    assert {type(error) for error in caught.value.exceptions} == {KeyError}
    (group,) = inside
    assert isinstance(group, BaseExceptionGroup)
    assert {type(error) for error in group.exceptions} == {KeyError, trio.Cancelled}


async def test_the_body_is_cancelled_when_the_runtime_fails(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    ended: list[str] = []
    with pytest.raises(ExceptionGroup):
        async with open_runtime(Subscription(broker.queue("q"), answers(Oops(), taking=2.0))):
            try:
                await trio.sleep(99.0)
            except trio.Cancelled:
                ended.append("cancelled")
                raise
    assert ended == ["cancelled"]
    assert trio.current_time() == 2.0


@pytest.mark.parametrize("iteration", range(sized(fast=4, full=10, long=20)))
async def test_finished_is_cancelled_with_the_body_on_failure(iteration: int, autojump_clock: Clock) -> None:
    """Code after `await runtime.finished()` can therefore assume success."""
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    with pytest.raises(ExceptionGroup):
        async with open_runtime(Subscription(broker.queue("q"), answers(Oops()))) as runtime:
            await runtime.finished()
            pytest.fail("finished() returned although the runtime failed")


async def test_finished_returns_after_a_drain(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    async with open_runtime(Subscription(broker.queue("q"), answers(taking=3.0))) as runtime:
        await trio.sleep(1.0)
        assert not runtime.draining
        runtime.drain()
        runtime.drain()
        assert runtime.draining
        await runtime.finished()
        assert trio.current_time() == 3.0
        assert acked(runtime) == 1
        await trio.sleep(10.0)
    assert trio.current_time() == 13.0


async def test_finished_returns_when_run_raises_in_another_task(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    runtime = Runtime(Subscription(broker.queue("q"), answers(Oops())))
    returned: list[bool] = []

    async def waiting() -> None:
        await runtime.finished()
        returned.append(True)

    async with trio.open_nursery() as outer:
        outer.start_soon(waiting)
        with pytest.raises(ExceptionGroup) as caught:
            async with trio.open_nursery() as nursery:
                await nursery.start(runtime.run)
                await runtime.finished()
                returned.append(True)
    assert returned == [True, True]
    (group,) = caught.value.exceptions
    assert isinstance(group, ExceptionGroup)
    assert [type(error) for error in group.exceptions] == [HandlerFailed]


async def test_leaving_the_block_drains(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(5))
    async with open_runtime(Subscription(broker.queue("q", limit=1), answers(taking=2.0))) as runtime:
        await trio.sleep(3.0)
    assert trio.current_time() == 4.0
    assert ledger_counts(runtime.ledger("q")) == {"received": 2, "acked": 2}
    assert stored(broker, "q") == numbered(5)[2:]


async def test_cancelling_the_block_leaves_deliveries_unsettled(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(5))
    with trio.move_on_after(3.0):
        async with open_runtime(Subscription(broker.queue("q"), answers(taking=2.0))) as runtime:
            await trio.sleep_forever()
    assert trio.current_time() == 3.0
    assert ledger_counts(runtime.ledger("q")) == {"received": 3, "acked": 1, "unsettled": 2}
    assert stored(broker, "q") == numbered(5)[1:]


@pytest.mark.slow
async def test_the_only_subscription_of_a_broker_that_gives_up_stops_the_runtime(autojump_clock: Clock) -> None:
    failing, healthy = MemoryBroker(), MemoryBroker()
    healthy.fill("b", [b"x"])
    with pytest.raises(ExceptionGroup) as caught:
        async with open_runtime(
            Subscription(failing.queue("a"), answers()), Subscription(healthy.queue("b"), answers(taking=1e6))
        ) as runtime:
            failing.break_attaches("a", 10**6)
            failing.sever("a")
            await trio.sleep(3600)
    assert [type(error) for error in caught.value.exceptions] == [LinkGaveUp]
    assert runtime.ledger("b").unsettled == 1
    assert [each.attempt for each in healthy.store("b").ready()] == [1]


async def test_a_runtime_runs_once(autojump_clock: Clock) -> None:
    runtime = Runtime(Subscription(MemoryBroker().queue("q"), answers()))
    runtime.drain()
    await runtime.run()
    with pytest.raises(RuntimeError, match="once"):
        await runtime.run()


def test_runtime_validates_its_arguments() -> None:
    queue = MemoryBroker().queue("q")
    with pytest.raises(ValueError, match="at least one subscription"):
        Runtime()
    with pytest.raises(ValueError, match="'q'"):
        Runtime(Subscription(queue, answers()), Subscription(queue, answers()))
    for options in ({"grace": -1.0}, {"close_timeout": 0.0}, {"grace": float("inf")}, {"close_timeout": float("nan")}):
        with pytest.raises(ValueError, match=next(iter(options))):
            Runtime(Subscription(queue, answers()), **options)  # type: ignore[arg-type]
    with pytest.raises(KeyError):
        Runtime(Subscription(queue, answers())).ledger("r")


def test_subscription_validates_its_arguments() -> None:
    queue = MemoryBroker().queue("q")

    class Named:
        name = "not a publisher"

    for error, options in (
        ("concurrency", {"concurrency": 0}),
        ("within", {"within": 0.0}),
        ("name", {"name": ""}),
        ("dead_letter", {"policy": Policy(dead_letter=Named())}),
    ):
        with pytest.raises(ValueError, match=error):
            Subscription(queue, answers(), **options)  # pyright: ignore[reportCallIssue, reportArgumentType]


# --- brokers


async def test_publishing_needs_an_open_broker(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    publisher = broker.publisher("q")
    with pytest.raises(NotConnected):
        await publisher.publish(b"")
    async with open_runtime(Subscription(broker.queue("q"), answers())) as runtime:
        await publisher.publish(b"x")
        await broker.until_empty("q")
    with pytest.raises(NotConnected):
        await publisher.publish(b"")
    assert acked(runtime) == 1


async def test_a_publish_waits_for_the_reconnect(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x"])

    async def handler(delivery: Delivery[bytes]) -> None:
        if delivery.attempt == 1:
            broker.sever_connection()

    async with open_runtime(Subscription(broker.queue("q"), handler), observers=[]):
        await trio.testing.wait_all_tasks_blocked()
        await broker.publisher("other").publish(b"late")
        assert trio.current_time() > 0.0
    assert stored(broker, "other") == [b"late"]


async def test_an_interrupted_publish_raises_and_is_not_resent(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.slow_publishes("other", 5.0)
    async with open_runtime(Subscription(broker.queue("q"), answers())), trio.open_nursery() as nursery:

        async def publishing() -> None:
            with pytest.raises(LinkBroken):
                await broker.publisher("other").publish(b"")

        nursery.start_soon(publishing)
        await trio.sleep(1.0)
        broker.sever_connection()
        await trio.sleep(60.0)
    assert stored(broker, "other") == []


@pytest.mark.parametrize("through", ["connect", "connected"])
async def test_a_runtime_shares_an_open_broker_and_does_not_close_it(through: str, autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    async with broker.connect() if through == "connect" else connected(broker):
        for number in range(3):
            await broker.publisher("q").publish(b"x")
            async with open_runtime(Subscription(broker.queue("q"), answers())) as runtime:
                await broker.until_empty("q")
            assert acked(runtime) == 1, number
            assert broker.is_open
    assert not broker.is_open


async def test_runtimes_that_share_a_broker_fail_independently(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("bad", [b"x"])
    async with connected(broker), open_runtime(Subscription(broker.queue("good"), answers())) as good:
        with pytest.raises(ExceptionGroup):
            async with open_runtime(Subscription(broker.queue("bad"), answers(Oops()))) as bad:
                await bad.finished()
        broker.fill("good", [b"x"])
        await broker.until_empty("good")
    assert acked(good, "good") == 1


async def test_the_runtime_opens_and_closes_the_dead_letter_broker(autojump_clock: Clock) -> None:
    here, there = MemoryBroker("here"), MemoryBroker("there")
    here.fill("q", [b"x"])
    policy = Policy(max_attempts=1, dead_letter=there.publisher("dead"))
    async with open_runtime(Subscription(here.queue("q"), answers(Retry()), policy=policy)):
        await here.until_empty("q")
        assert there.is_open
    assert stored(there, "dead") == [b"x"]
    assert not there.is_open


async def test_statistics_describe_a_running_subscription(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(3))
    async with open_runtime(Subscription(broker.queue("q"), answers(taking=1.0))) as runtime:
        await trio.sleep(0.5)
        statistics = runtime.statistics()["q"]
        assert (statistics.attached, statistics.degraded, statistics.restarts) == (True, (), 0)
        assert (statistics.in_flight, statistics.waiting) == (2, 0)
        assert runtime.ledger("q").in_flight == 2
        assert runtime.ledger("q").balanced
        await broker.until_empty("q")


def test_drain_can_be_called_from_another_thread() -> None:

    async def main(early: bool) -> Runtime:
        broker = MemoryBroker()
        runtime = Runtime(Subscription(broker.queue("q"), answers()), grace=1.0)
        if early:
            await trio.to_thread.run_sync(runtime.drain)
        with trio.fail_after(5.0):
            async with trio.open_nursery() as nursery:
                await nursery.start(runtime.run)
                if not early:
                    await trio.to_thread.run_sync(runtime.drain)
                    runtime.drain()
        return runtime

    for early in (False, True):
        runtime = trio.run(main, early)
        assert runtime.draining
        runtime.drain()
        thread = threading.Thread(target=runtime.drain)
        thread.start()
        thread.join()


async def test_the_task_of_each_actor_is_named_after_its_subscription_and_role(autojump_clock):
    def names(task):
        children = (child for nursery in task.child_nurseries for child in nursery.child_tasks)
        return {task.name}.union(*map(names, children))

    async with open_runtime(Subscription(MemoryBroker().queue("orders", lease=30), answers())):
        await trio.sleep(1)
        roles = ("link actor", "settler", "lease keeper", "delay timer", "dead-letter publisher", "worker")
        assert {f"orders: {role}" for role in roles} <= names(trio.lowlevel.current_task())
