"""The events that observers receive, and what happens when an observer raises."""

import logging

import pytest
import trio

from actors import ObserverFailed, Runtime, Subscription, open_runtime
from actors.events import Degraded, DrainStarted, Event, HandlerRaised, NoticeIssued, Recorded, Recovered
from links.memory import MemoryBroker
from settlement import Ack, Copies, Delivery, Drop, Ledger, Policy, Retry, RetryAfter
from settlement.ledger import CopiesLost, Ended, FinalStatus, Took
from settlement.plans import CapReached
from tests.actors.doubles import HANGS, Clock, ScriptedBroker, ScriptedQueue, answers, ledger_counts, numbered


async def run_busy_service(observer: object, *, cancel: bool = False) -> tuple[MemoryBroker, Ledger]:
    broker = MemoryBroker()
    broker.fill("q", numbered(40))
    policy = Policy(max_attempts=3, dead_letter="dead", isolate_crashes=False)  # stay busy after the sever

    async def handler(delivery: Delivery[bytes]) -> Ack | Retry | RetryAfter | Drop:
        await trio.sleep(0.2)
        return (Ack(), Retry(), RetryAfter(0.5), Drop(), RetryAfter(60.0))[int(delivery.body) % 5]

    queue = broker.queue("q", delays=Copies(), lease=10.0)
    with trio.CancelScope() as scope:
        async with open_runtime(
            Subscription(queue, handler, policy=policy, concurrency=6),
            observers=[observer],  # type: ignore[list-item]
            grace=2.0,
        ) as runtime:
            await trio.sleep(0.7)
            broker.sever("q")
            await trio.sleep(1.0)
            if cancel:
                scope.cancel()
    return broker, runtime.ledger("q")


@pytest.mark.slow
@pytest.mark.parametrize("cancel", [False, True])
async def test_an_observer_can_rebuild_the_ledger_from_events(cancel: bool, autojump_clock: Clock) -> None:
    rebuilt = Ledger()

    def observer(event: Event) -> None:
        if isinstance(event, Recorded):
            rebuilt.enter(event.entry)
            if isinstance(event.entry, Took | Ended):
                assert len(event.deliveries) == event.entry.count

    _, ledger = await run_busy_service(observer, cancel=cancel)
    assert rebuilt == ledger
    assert rebuilt.balanced


async def test_each_delivery_has_exactly_one_final_status(autojump_clock: Clock) -> None:
    taken: list[Delivery[bytes]] = []
    ended: list[Delivery[bytes]] = []

    def observer(event: Event) -> None:
        if isinstance(event, Recorded):
            match event.entry:
                case Took():
                    taken.extend(event.deliveries)
                case Ended():
                    ended.extend(event.deliveries)
                case _:
                    pass

    await run_busy_service(observer)
    assert len(taken) == len(ended) == len(set(ended))
    assert set(taken) == set(ended)


@pytest.mark.slow
@pytest.mark.parametrize("at", [1, 2, 3, 5, 8, 13, 21, 34, 55, 89])
async def test_an_observer_error_stops_the_runtime_with_observer_failed(at: int, autojump_clock: Clock) -> None:
    calls = 0

    def observer(event: Event) -> None:
        nonlocal calls
        calls += 1
        if calls == at:
            raise KeyError(at)

    with pytest.raises((ExceptionGroup, ObserverFailed)) as caught:
        await run_busy_service(observer)
    error = caught.value.exceptions[0] if isinstance(caught.value, ExceptionGroup) else caught.value
    assert isinstance(error, ObserverFailed)
    assert isinstance(error.__cause__, KeyError)
    assert error.observer is observer


@pytest.mark.parametrize("kind", [Recorded, NoticeIssued, DrainStarted])
async def test_repeated_observer_errors_report_the_first_event(kind: type[Event], autojump_clock: Clock) -> None:
    events: list[Event] = []

    def observer(event: Event) -> None:
        if isinstance(event, kind):
            events.append(event)
            raise KeyError

    with pytest.raises((ExceptionGroup, ObserverFailed)) as caught:
        await run_busy_service(observer)
    error = caught.value.exceptions[0] if isinstance(caught.value, ExceptionGroup) else caught.value
    assert isinstance(error, ObserverFailed)
    assert error.event is events[0]


async def test_other_observers_are_notified_after_one_raises(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    events: list[Event] = []

    def failing(event: Event) -> None:
        raise KeyError

    with pytest.raises((ExceptionGroup, ObserverFailed)):
        async with open_runtime(Subscription(broker.queue("q"), answers()), observers=[failing, events.append]):
            await trio.sleep_forever()
    assert events


async def test_drain_does_not_raise_observer_errors(autojump_clock: Clock) -> None:

    def observer(event: Event) -> None:
        if isinstance(event, DrainStarted):
            raise KeyError

    with pytest.raises(ExceptionGroup) as caught:
        async with open_runtime(Subscription(MemoryBroker().queue("q"), answers()), observers=[observer]) as runtime:
            runtime.drain()
    assert [type(error) for error in caught.value.exceptions] == [ObserverFailed]


async def test_observers_receive_handler_errors_and_one_retry_limit_notice_per_message(
    autojump_clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(2))
    events: list[Event] = []
    error = KeyError()
    policy = Policy(max_attempts=2, dead_letter="dead", on_error=Retry())
    async with open_runtime(
        Subscription(broker.queue("q"), answers(then=error), policy=policy), observers=[events.append]
    ):
        await broker.until_empty("q")
    failures = [event for event in events if isinstance(event, HandlerRaised)]
    assert [(event.error, event.answer) for event in failures] == [(error, Retry())] * 4
    notices = [event.notice for event in events if isinstance(event, NoticeIssued)]
    assert notices == [CapReached(2, "dead")] * 2
    assert len([record for record in caplog.records if record.levelno == logging.ERROR]) == 4
    assert len([record for record in caplog.records if record.levelno == logging.WARNING]) == 2


async def test_degradation_and_recovery_are_each_reported_once(autojump_clock: Clock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    broker.close("dead")
    events: list[Event] = []
    policy = Policy(max_attempts=1, dead_letter="dead")
    async with open_runtime(
        Subscription(broker.queue("q"), answers(Retry()), policy=policy), observers=[events.append]
    ):
        await trio.sleep(100.0)
        broker.reopen("dead")
        await broker.until_empty("q")
    kinds = [type(event) for event in events if isinstance(event, Degraded | Recovered)]
    assert kinds == [Degraded, Recovered]


async def test_every_final_status_is_reported(autojump_clock: Clock) -> None:
    statuses: list[FinalStatus] = []

    def observer(event: Event) -> None:
        if isinstance(event, Recorded) and isinstance(event.entry, Ended):
            statuses.extend([event.entry.line] * event.entry.count)

    _, ledger = await run_busy_service(observer)
    for status in FinalStatus:
        assert statuses.count(status) == ledger_counts(ledger).get(status.name.lower(), 0)


async def test_an_observer_error_on_the_last_ledger_entry_is_raised(autojump_clock: Clock) -> None:
    events: list[Event] = []

    def observer(event: Event) -> None:
        if isinstance(event, Recorded) and isinstance(event.entry, CopiesLost):
            events.append(event)
            raise KeyError

    queue = ScriptedQueue(ScriptedBroker(publishing=HANGS), [b"x"])
    with pytest.raises(ExceptionGroup) as caught:
        async with open_runtime(
            Subscription(queue, answers(RetryAfter(9.0))), grace=1.0, close_timeout=1.0, observers=[observer]
        ):
            await trio.sleep(1.0)
    assert [type(error) for error in caught.value.exceptions] == [ObserverFailed]
    assert len(events) == 1


def test_an_observer_that_is_not_callable_is_refused():
    with pytest.raises(TypeError, match="function of one event, not 'log'"):
        Runtime(Subscription(MemoryBroker().queue("q"), answers()), observers=["log"])
