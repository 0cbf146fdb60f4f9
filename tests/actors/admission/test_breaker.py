"""`Breaker` in virtual time. tests/test_outages.py repeats the main promises on every transport."""

import logging
from collections import Counter
from datetime import timedelta
from itertools import pairwise

import attrs
import pytest
import trio

from actors import BatchSubscription, HandlerFailed, Subscription, open_runtime
from actors.events import Degraded, HandlerRaised, Recovered, StateChanged
from links.memory import MemoryBroker, MemoryQueue
from links.memory.link import MemoryLink
from settlement import Backoff, Breaker, Copies, DeadLetter, Drop, Native, Policy, Retry, RetryAfter
from settlement.circuit import MAX_REMEMBERED, Circuit
from tests.actors.doubles import numbered

pytestmark = pytest.mark.slow


HOUR = 3600
POLICY = Policy(max_attempts=5, dead_letter="dead", on_error=Backoff())
IMMEDIATE = Policy(max_attempts=5, dead_letter="dead", on_error=Retry())
now = trio.current_time


@attrs.frozen
class Call:
    time: float
    body: bytes
    attempt: int
    succeeded: bool
    running: int


@attrs.define
class Service:
    """Fails during its outages, and for every message whose body starts with `bad`."""

    outages: list = attrs.Factory(list)
    seconds: float = 0.1
    calls: list = attrs.Factory(list)
    running: int = 0

    async def handle(self, delivery):
        await self.handle_batch([delivery])

    async def handle_batch(self, batch):
        began, self.running = now(), self.running + 1
        running = self.running
        try:
            await trio.sleep(self.seconds)
        finally:
            self.running -= 1
        down = any(start <= now() < end for start, end in self.outages)
        works = not down and not any(each.body.startswith(b"bad") for each in batch)
        self.calls += [Call(began, each.body, each.attempt, works, running) for each in batch]
        if not works:
            raise ConnectionError("https://user:secret@service")

    @property
    def done(self):
        return sorted(each.body for each in self.calls if each.succeeded)

    def attempts(self, body):
        return [each.attempt for each in self.calls if each.body == body]


def dead(broker):
    return sorted(each.body for each in broker.store("dead").ready())


def filled(*bodies, name="q"):
    broker = MemoryBroker()
    broker.fill(name, bodies)
    return broker


async def empty(broker, name="q", within=24 * HOUR):
    with trio.fail_after(within):
        await broker.until_empty(name)


async def state_is(runtime, state, name="q"):
    with trio.fail_after(HOUR):
        await runtime.wait_until(lambda: runtime.statistics()[name].state == state)


@pytest.fixture(params=["detaches", "keeps", "older transport"])
def link(request, monkeypatch):
    monkeypatch.setattr(MemoryLink, "detaches_on_pause", request.param != "keeps")
    monkeypatch.setattr(MemoryQueue, "refunds", request.param != "older transport")
    return request.param


@pytest.mark.parametrize("policy", [POLICY, IMMEDIATE], ids=["backoff", "immediate"])
@pytest.mark.parametrize("shape", [(1, 1), (16, 1), (2, 10)], ids=["serial", "concurrent", "batches"])
@pytest.mark.parametrize("order", [(0, 0), (1.05, 500)], ids=["from the start", "midway"])
@pytest.mark.costly
async def test_two_hours_of_outage_dead_letter_only_the_bad_message(link, policy, shape, order, autojump_clock):
    (concurrency, size), (begins, bad_at) = shape, order
    healthy, service, ends = numbered(1000), Service([(begins, begins + 2 * HOUR)]), begins + 2 * HOUR
    broker = filled(*healthy[:bad_at], b"bad", *healthy[bad_at:])
    options = {"policy": policy, "concurrency": concurrency, "breaker": Breaker(on=ConnectionError)}
    if size == 1:
        subscription = Subscription(broker.queue("q"), service.handle, **options)
    else:
        subscription = BatchSubscription(
            broker.queue("q"), service.handle_batch, size=size, isolate_failures=True, **options
        )
    async with open_runtime(subscription) as runtime:
        await empty(broker, within=ends + 1000)
    assert (dead(broker), service.done) == ([b"bad"], sorted(healthy))
    assert max(service.attempts(b"bad")) == 5
    assert max(each.attempt for each in service.calls if each.body != b"bad") <= 2
    after = [each for each in service.calls if each.time >= ends]
    assert after[0].time <= ends + 300 + 1
    assert after[0].succeeded or after[0].body == b"bad"
    assert sum(begins + 10 < each.time < ends for each in service.calls) < 3.5 * 120, "a few calls a minute"
    assert runtime.ledger("q").balanced
    assert runtime.statistics()["q"].restarts == 0


async def test_the_wait_doubles_and_then_the_concurrency_does(autojump_clock):
    service, broker = Service([(0, 1000)], seconds=1), filled(*numbered(300))
    breaker = Breaker(on=ConnectionError, after=3, wait=10, max_wait=200)
    async with open_runtime(
        Subscription(broker.queue("q"), service.handle, policy=POLICY, concurrency=16, breaker=breaker)
    ):
        await empty(broker)
    starts = sorted(Counter(round(each.time) for each in service.calls).items())
    probes = [time for time, _ in starts if 1 < time < 1200 and time <= min(t for t, _ in starts if t >= 999)]
    waits = [later - earlier for earlier, later in pairwise(probes) if later - earlier > 5]
    assert waits == pytest.approx([21, 41, 81, 161, 201, 201, 201, 201], abs=1)
    assert [count for time, count in starts if time >= probes[0]][: len(probes) + 3] == [1] * len(probes) + [2, 8, 16]


@pytest.mark.parametrize("delays", [Native(), Copies()])
@pytest.mark.parametrize("count", [1, 2, 7])
@pytest.mark.parametrize("max_attempts", [1, 5])
async def test_probing_uses_no_attempt_of_a_few_unlucky_messages(link, count, max_attempts, delays, autojump_clock):
    service, broker = Service([(0, 2 * HOUR)]), filled(*numbered(count))
    policy = attrs.evolve(IMMEDIATE, max_attempts=max_attempts)
    queue = broker.queue("q", delays=delays)
    async with open_runtime(Subscription(queue, service.handle, policy=policy, breaker=Breaker(OSError))) as runtime:
        await runtime.wait_for("q", acked=count, within=2 * HOUR + 310)
    assert max(each.attempt for each in service.calls) <= min(2, max_attempts)
    assert runtime.ledger("q").owed == 0, "no message waited only in this process"


@pytest.mark.parametrize(
    ("concurrency", "hours"), [(4, 0.5), *(pytest.param(each, 2, marks=pytest.mark.long) for each in (1, 4))]
)
@pytest.mark.costly
async def test_a_service_that_keeps_relapsing_dead_letters_nothing(link, concurrency, hours, autojump_clock):
    """The messages that met the last outage are the first to meet the next. The queue never runs out of others."""
    service = Service([(start + 10, start + 70) for start in range(0, 2 * HOUR, 70)], seconds=1)
    broker = filled(*numbered(2000))
    subscription = Subscription(
        broker.queue("q"), service.handle, policy=POLICY, concurrency=concurrency, breaker=Breaker(on=ConnectionError)
    )
    async with open_runtime(subscription):
        await trio.sleep(hours * HOUR)
    assert dead(broker) == []
    assert len(service.done) > 20


async def test_a_relapse_spares_the_last_messages_of_an_outage(link, autojump_clock):
    broker, outcomes = filled(*numbered(3)), [False] * 8 + [True] + [False] * 50

    async def handle(_delivery):
        await trio.sleep(0.1)
        if outcomes and not outcomes.pop(0):
            raise ConnectionError

    async with open_runtime(Subscription(broker.queue("q"), handle, policy=IMMEDIATE, breaker=Breaker(OSError))):
        await empty(broker)
    assert dead(broker) == []


@pytest.mark.parametrize("bad", [1, 12])
async def test_bad_messages_among_good_ones_get_exactly_their_attempts(bad, autojump_clock):
    bodies = [b"bad%d" % n if n % 10 == 0 and n < 10 * bad else b"%d" % n for n in range(130)]
    service, broker, events = Service(), filled(*bodies), []
    subscription = Subscription(broker.queue("q"), service.handle, policy=POLICY, breaker=Breaker(on=ConnectionError))
    async with open_runtime(subscription, observers=[events.append]):
        await empty(broker, within=100)
    assert [service.attempts(body) for body in dead(broker)] == [[1, 2, 3, 4, 5]] * bad
    assert not any(isinstance(event, Degraded) for event in events)


@pytest.mark.parametrize("concurrency", [1, 16])
async def test_a_run_of_bad_messages_opens_the_breaker_only_once(concurrency, autojump_clock):
    """Good messages last until each bad one has failed again. Several that fail on their own look like a relapse."""
    bad, service, events = [b"bad%d" % n for n in range(10)], Service(), []
    broker = filled(*bad, *numbered(200 + 50 * concurrency))
    options = {"concurrency": concurrency, "breaker": Breaker(ConnectionError)}
    subscription = Subscription(broker.queue("q"), service.handle, policy=POLICY, **options)
    async with open_runtime(subscription, observers=[events.append]):
        await empty(broker, within=500)
    assert dead(broker) == bad
    assert sum(isinstance(event, Degraded) for event in events) <= 1


@pytest.mark.parametrize(
    ("bad", "seconds", "minutes"), [(50, 0.1, 6), (50, 3, 12), pytest.param(200, 0.1, 60, marks=pytest.mark.long)]
)
async def test_probes_get_past_a_long_run_of_bad_messages(link, bad, seconds, minutes, autojump_clock):
    """Slow ones are back at the head before the rest have failed, and must not open the breaker again and again."""
    bodies, service = sorted(b"bad%d" % n for n in range(bad)), Service(seconds=seconds)
    broker = filled(*bodies, *numbered(100))
    queue = broker.queue("q", limit=None if link == "detaches" else 300)  # a link that keeps them needs the room
    subscription = Subscription(queue, service.handle, policy=POLICY, concurrency=16, breaker=Breaker(OSError))
    async with open_runtime(subscription) as runtime:
        await runtime.wait_for("q", acked=100, within=60 * minutes)
    assert {*dead(broker)} <= {*bodies}


async def test_a_bad_message_of_another_subscription_does_not_end_the_rounds(link, autojump_clock):
    service, breaker = Service(seconds=2), Breaker(on=ConnectionError)
    broker = filled(*(b"bad%d" % n for n in range(30)), b"good")
    broker.fill("r", [b"bad"])
    q, r = (Subscription(broker.queue(name, limit=40), service.handle, policy=POLICY, breaker=breaker) for name in "qr")
    async with open_runtime(q, r) as runtime:
        await runtime.wait_for("q", acked=1, within=300)


@pytest.mark.parametrize(
    ("messages", "seconds", "max_wait", "rounds"),
    [
        pytest.param(200, 0.1, 300, [1, 2, 4, 8, 16, 16, 16], id="up to 16"),
        pytest.param(200, 0.1, 35, [1, 2, 3, 3, 3], id="one for each wait"),
        pytest.param(200, 45, 300, [1, 2, 4, 7, 7], id="for at most max_wait"),
        pytest.param(6, 0.1, 300, [1, 2, 3, 1, 1], id="until no message is new"),
    ],
)
async def test_a_round_of_probes_grows_with_the_wait(messages, seconds, max_wait, rounds, autojump_clock):
    service, broker = Service([(0, HOUR)], seconds=seconds), filled(*numbered(messages))
    breaker = Breaker(on=ConnectionError, after=1, wait=10, max_wait=max_wait)
    async with open_runtime(Subscription(broker.queue("q"), service.handle, policy=POLICY, breaker=breaker)):
        await trio.sleep(40 * 60)
    seen = []
    for earlier, later in pairwise(service.calls):
        if later.time - earlier.time > seconds + 9:
            seen.append(0)
        seen[-1] += 1
    assert seen[: len(rounds)] == rounds


async def test_a_run_of_bad_messages_in_a_quiet_queue_delays_new_ones_little(autojump_clock):
    bad, service = [b"bad%d" % n for n in range(6)], Service()
    broker = filled(*bad, b"first")
    breaker = Breaker(ConnectionError, patience=400)
    async with open_runtime(Subscription(broker.queue("q"), service.handle, policy=POLICY, breaker=breaker)) as runtime:
        await trio.sleep(300)
        broker.fill("q", [b"second"])
        await runtime.wait_for("q", acked=2, within=7)
        await empty(broker, within=600)
    assert dead(broker) == bad


@pytest.mark.parametrize("bad", [1, 3])
@pytest.mark.costly
async def test_bad_messages_at_the_head_do_not_hold_the_breaker_open(link, bad, autojump_clock):
    """All of these have failed, so none is an obvious probe."""
    service, broker = Service([(0, HOUR)]), filled(*(b"bad%d" % n for n in range(bad)), b"good")
    subscription = Subscription(
        broker.queue("q", limit=4), service.handle, policy=POLICY, breaker=Breaker(on=ConnectionError)
    )
    async with open_runtime(subscription) as runtime:
        await runtime.wait_for("q", acked=1, within=HOUR + (bad + 1) * 302)
        await empty(broker, within=100 if bad == 1 else 3 * HOUR)
    assert (len(dead(broker)), service.done) == (bad, [b"good"])


@pytest.mark.parametrize("policy", [POLICY, IMMEDIATE], ids=["backoff", "immediate"])
@pytest.mark.parametrize("options", [{}, {"concurrency": 16}, {"rate": 100}], ids=["serial", "concurrent", "rate"])
@pytest.mark.parametrize("seconds", [3, 62, 1000])
async def test_one_bad_message_holds_back_no_other(link, policy, options, seconds, autojump_clock):
    service, broker, events = Service(), filled(b"bad"), []
    breaker = Breaker(on=ConnectionError)
    subscription = Subscription(broker.queue("q"), service.handle, policy=policy, breaker=breaker, **options)
    async with open_runtime(subscription, observers=[events.append]) as runtime:
        await trio.sleep(seconds)
        assert seconds / 10 < len(service.calls) <= 2 + seconds / breaker.wait
        broker.fill("q", [b"good"])
        await runtime.wait_for("q", acked=1, within=0.3)
    assert not any(isinstance(event, Degraded) for event in events)


async def test_a_bad_message_that_an_outage_has_left_behind_does_not_keep_the_breaker_open(autojump_clock):
    service, broker = Service([(0, 500)]), filled(b"bad", b"given up")

    async def handle(delivery):
        return Drop() if delivery.body == b"given up" and now() > 500 else await service.handle(delivery)

    async with open_runtime(Subscription(broker.queue("q"), handle, breaker=Breaker(ConnectionError))) as runtime:
        await state_is(runtime, "breaker open")
        await trio.sleep(HOUR)
        broker.fill("q", [b"good"])
        await runtime.wait_for("q", acked=1, within=0.3)


@pytest.mark.parametrize("bodies", [[b"a", b"b"], [b"same"] * 20], ids=["two", "identical"])
async def test_an_outage_opens_the_breaker_and_spares_messages_without_ids(link, bodies, monkeypatch, autojump_clock):
    monkeypatch.setattr(MemoryQueue, "identify", lambda _self, delivery: delivery.body)  # as on AMQP
    service, broker = Service([(0, HOUR)]), filled(*bodies)
    subscription = Subscription(broker.queue("q"), service.handle, policy=POLICY, breaker=Breaker(on=ConnectionError))
    async with open_runtime(subscription) as runtime:
        await state_is(runtime, "breaker open")
        assert now() < 30
        await empty(broker)
    assert (service.done, dead(broker)) == (bodies, [])


async def test_a_lone_bad_message_is_judged_when_another_succeeds(link, autojump_clock):
    service, broker = Service(), filled(b"bad")
    subscription = Subscription(broker.queue("q"), service.handle, policy=POLICY, breaker=Breaker(on=ConnectionError))
    async with open_runtime(subscription) as runtime:
        await trio.sleep(HOUR)
        assert dead(broker) == []
        broker.fill("q", [b"good"])
        await runtime.wait_for("q", acked=1, within=1)
        await empty(broker, within=100)
        assert runtime.health().problems == ()
    assert dead(broker) == [b"bad"]


@pytest.mark.parametrize("patience", [0, HOUR])
async def test_a_lone_bad_message_is_judged_when_patience_ends(link, patience, autojump_clock):
    service, broker = Service(), filled(b"bad")
    breaker = Breaker(on=ConnectionError, patience=patience)
    async with open_runtime(Subscription(broker.queue("q"), service.handle, policy=POLICY, breaker=breaker)):
        await empty(broker, within=patience + 5 * 302)
    assert dead(broker) == [b"bad"]
    assert {each.attempt for each in service.calls if each.time < patience} <= {1, 2}
    assert patience or service.attempts(b"bad") == [1, 2, 3, 4, 5]


async def test_an_open_breaker_is_reported_and_stays_ready(link, caplog, autojump_clock):
    service, broker, events = Service([(0, 100)]), filled(*numbered(50)), []
    subscription = Subscription(
        broker.queue("q"), service.handle, policy=POLICY, concurrency=4, breaker=Breaker(on=ConnectionError)
    )
    async with open_runtime(subscription, observers=[events.append]) as runtime:
        assert runtime.statistics()["q"].breaker == "closed"
        await trio.sleep(50)
        statistics, health = runtime.statistics()["q"], runtime.health()
        assert (statistics.state, statistics.breaker, statistics.paused) == ("breaker open", "open", False)
        assert statistics.attached == bool(broker.store("q").links) == (link != "detaches")
        (problem,) = health.problems
        assert health.ready
        assert "ConnectionError" in problem.cause
        assert "secret" not in problem.cause
        await empty(broker)
        assert (runtime.statistics()["q"].breaker, runtime.health().problems) == ("closed", ())
    assert [type(event) for event in events if isinstance(event, Degraded | Recovered)] == [Degraded, Recovered]
    reasons = [event.reason for event in events if isinstance(event, StateChanged)]
    assert {"its breaker lets it try one delivery", "its breaker is raising the concurrency again"} <= {*reasons}
    assert [event.answer for event in events if isinstance(event, HandlerRaised)][-1] == RetryAfter(5, counted=False)
    assert "will be tried again without using an attempt" in caplog.text


async def test_a_probe_has_a_link_with_room_for_one_delivery(autojump_clock):
    service, broker = Service([(0, HOUR)]), filled(*numbered(500))
    subscription = Subscription(
        broker.queue("q"), service.handle, policy=POLICY, concurrency=16, breaker=Breaker(on=ConnectionError)
    )
    async with open_runtime(subscription) as runtime:
        await state_is(runtime, "breaker open")
        broker.store("q").most_unsettled, released = 0, runtime.ledger("q").released
        await trio.sleep(HOUR - 10)
        assert (broker.store("q").most_unsettled, runtime.ledger("q").released) == (1, released)


@pytest.mark.parametrize("pause_at", [0.05, 3, 5.55, 50])
async def test_the_breaker_and_a_pause_do_not_undo_each_other(link, pause_at, autojump_clock):
    service, broker = Service([(0, HOUR)]), filled(*numbered(50))
    subscription = Subscription(broker.queue("q"), service.handle, policy=POLICY, breaker=Breaker(on=ConnectionError))
    async with open_runtime(subscription) as runtime:
        await trio.sleep(pause_at)
        runtime.pause()
        await trio.sleep(1000)
        assert all(each.time <= pause_at for each in service.calls)
        assert runtime.statistics()["q"].state == "paused"
        runtime.resume()
        await trio.sleep(1000)
        calls = len(service.calls)
        runtime.pause()
        runtime.resume()
        await trio.sleep(1)
        assert (len(service.calls), runtime.statistics()["q"].state) == (calls, "breaker open")
        await empty(broker)
    assert dead(broker) == []


async def test_subscriptions_share_a_breaker(link, autojump_clock):
    service, broker, breaker = Service([(0, HOUR)]), filled(*numbered(100)), Breaker(on=ConnectionError)
    broker.fill("r", [b"r%d" % n for n in range(100)])
    q, r, idle = (
        Subscription(broker.queue(name), service.handle, policy=POLICY, concurrency=4, breaker=breaker)
        for name in ("q", "r", "idle")
    )
    async with open_runtime(q, idle) as first, open_runtime(r) as second:
        await trio.sleep(10)
        assert {each.state for each in (first.statistics() | second.statistics()).values()} == {"breaker open"}
        await empty(broker)
        await empty(broker, "r")
        assert {each.breaker for each in (first.statistics() | second.statistics()).values()} == {"closed"}
    probes = [each for each in service.calls if 1 < each.time < HOUR]
    assert {each.running for each in probes} == {1}
    assert all(each.time >= 5 * count for count, each in enumerate(probes, 1)), "together, one call for each wait"
    assert (len(service.done), dead(broker)) == (200, [])


@pytest.mark.parametrize("steps", range(5))
async def test_a_long_job_does_not_start_on_a_link_that_was_attached_for_a_probe(steps, autojump_clock):
    """Long jobs arrive a few scheduler steps before another subscription's probe succeeds."""
    breaker = Breaker(on=ConnectionError, after=1)

    async def fail_once(_delivery):
        if runtime.statistics()["q"].breaker == "closed":
            raise ConnectionError
        await trio.sleep(1)
        broker.fill("r", numbered(4))
        for _ in range(steps):
            await trio.lowlevel.checkpoint()

    async def long_job(_delivery):
        await trio.sleep(HOUR)

    for _ in range(5):  # trio shuffles the tasks of each step
        broker = filled(b"a")
        quick = Subscription(broker.queue("q"), fail_once, policy=POLICY, breaker=breaker)
        slow = Subscription(broker.queue("r"), long_job, policy=POLICY, concurrency=4, breaker=breaker)
        async with open_runtime(quick, slow, grace=0) as runtime:
            await trio.sleep(60)
            assert (runtime.statistics()["r"].in_flight, runtime.statistics()["r"].state) == (4, "consuming")


async def test_a_breaker_with_nothing_to_try_stops_reporting_and_opens_again_at_once(autojump_clock):
    service, broker, events = Service([(0, HOUR)]), filled(b"a", b"c"), []
    subscription = Subscription(broker.queue("q"), service.handle, policy=POLICY, breaker=Breaker(OSError, after=2))
    async with open_runtime(subscription, observers=[events.append]) as runtime:
        await state_is(runtime, "breaker open")
        async with open_runtime(Subscription(broker.queue("q"), Service().handle)) as other:
            await other.wait_for("q", acked=2, within=100)
        await trio.sleep(700)
        assert (runtime.statistics()["q"].breaker, runtime.health().problems) == ("closed", ())
        assert [event.abandoned for event in events if isinstance(event, Recovered)] == [True]
        broker.fill("q", [b"b"])
        await trio.sleep(1)
        assert runtime.statistics()["q"].breaker == "open"
        await empty(broker)
    assert set(service.attempts(b"b")) == {1}


async def test_a_breaker_starts_closed_in_a_later_runtime(autojump_clock):
    service, broker = Service([(0, 500)]), filled(*numbered(9))
    subscription = Subscription(broker.queue("q"), service.handle, policy=POLICY, breaker=Breaker(on=ConnectionError))
    async with open_runtime(subscription) as runtime:
        await trio.sleep(500)
    assert (now(), runtime.statistics()["q"].degraded) == (500, ()), "a drain does not wait for the next probe"
    async with open_runtime(subscription):
        await empty(broker, within=2)


async def test_a_call_from_before_the_opening_neither_closes_the_breaker_nor_delays_the_probes(autojump_clock):
    broker, starts = filled(b"slow", *numbered(30)), []

    async def handle(delivery):
        starts.append(now())
        await trio.sleep(100 if delivery.body == b"slow" else 0.1)
        if delivery.body != b"slow":
            raise ConnectionError

    subscription = Subscription(broker.queue("q"), handle, policy=POLICY, concurrency=2, breaker=Breaker(OSError))
    async with open_runtime(subscription) as runtime:
        await trio.sleep(101)
        assert (runtime.ledger("q").acked, runtime.statistics()["q"].breaker) == (1, "open")
    assert sum(1 < each < 100 for each in starts) == 1 + 2 + 4 + 8


@pytest.mark.parametrize("result", [ValueError(), Retry(), RetryAfter(1), Drop(), DeadLetter()])
async def test_other_results_neither_open_nor_close_it(result, autojump_clock):
    broker, failures = filled(*numbered(20)), [ConnectionError(), result] * 2 + [ConnectionError()] + [result] * 200

    async def handle(_delivery):
        seen.append(runtime.statistics()["q"].breaker)
        await trio.lowlevel.checkpoint()
        if isinstance(outcome := failures.pop(0), Exception):
            raise outcome
        return outcome

    seen, breaker = [], Breaker(on=ConnectionError, after=3)
    async with open_runtime(Subscription(broker.queue("q"), handle, policy=POLICY, breaker=breaker)) as runtime:
        await empty(broker)
    assert seen == ["closed"] * 5 + ["probing"] * (len(seen) - 5)


@pytest.mark.parametrize("error", ["within", "group"])
async def test_time_limits_and_groups_match(error, autojump_clock):
    async def handle(_delivery):
        await trio.sleep(100 if error == "within" else 0)
        raise ExceptionGroup("two requests", [ConnectionError(), TimeoutError()])

    broker, breaker = filled(*numbered(9)), Breaker(on=(OSError, trio.TooSlowError))
    async with open_runtime(Subscription(broker.queue("q"), handle, within=1, breaker=breaker)) as runtime:
        await state_is(runtime, "breaker open")
    assert not breaker.matches(ExceptionGroup("a bug too", [ConnectionError(), KeyError()]))


async def test_the_default_policy_retries_only_the_breakers_exceptions(autojump_clock):
    service, broker = Service([(0, 100)]), filled(*numbered(9))
    async with open_runtime(Subscription(broker.queue("q"), service.handle, breaker=Breaker(on=ConnectionError))):
        await empty(broker)
    broker.fill("q", [b"bad"])
    with pytest.RaisesGroup(HandlerFailed):
        async with open_runtime(Subscription(broker.queue("q"), service.handle, breaker=Breaker(on=KeyError))):
            await empty(broker)


async def test_an_answer_that_is_no_retry_is_obeyed(autojump_clock):
    service, broker = Service([(0, 100)]), filled(*numbered(6))
    policy = attrs.evolve(POLICY, on_error=DeadLetter())
    async with open_runtime(Subscription(broker.queue("q"), service.handle, policy=policy, breaker=Breaker(OSError))):
        await empty(broker)
    assert (len(dead(broker)), round(now())) == (6, 6)


async def test_probes_obey_the_rate_limit(link, autojump_clock):
    service, broker = Service([(0, 1000)]), filled(*numbered(20))
    breaker = Breaker(on=ConnectionError, wait=1, max_wait=2)
    async with open_runtime(Subscription(broker.queue("q"), service.handle, policy=POLICY, rate=0.1, breaker=breaker)):
        await empty(broker)
    assert min(later.time - earlier.time for earlier, later in pairwise(service.calls)) >= 10 - 0.011


async def test_an_older_transport_warns_once_that_delays_count(monkeypatch, caplog, autojump_clock):
    decide = MemoryQueue.decide
    monkeypatch.setattr(MemoryQueue, "refunds", False)
    monkeypatch.setattr(MemoryQueue, "decide", lambda self, _outcome, *rest: decide(self, RetryAfter(1), *rest))

    async def throttled(_delivery):
        await trio.lowlevel.checkpoint()
        return RetryAfter(1, counted=False)

    broker = filled(b"a", b"b")
    async with open_runtime(Subscription(broker.queue("q"), throttled, policy=POLICY)):
        await empty(broker)
    assert [each.levelno for each in caplog.records if "uses up an attempt" in each.message].count(logging.WARNING) == 1


def test_a_breaker_remembers_a_bounded_number_of_messages():
    circuit = Circuit(Breaker(on=OSError))
    for first in range(0, 3 * MAX_REMEMBERED, 1000):
        circuit.failed(circuit.begin(), range(first, first + 1000), 0)
        circuit.succeeded(circuit.begin(), [], 0)
    assert len(circuit._known) == MAX_REMEMBERED


@pytest.mark.parametrize(
    ("options", "named"),
    [
        *(({"on": on}, "on") for on in ((), "OSError", OSError(), [OSError, trio.Cancelled], None)),
        ({"after": 0}, "after"),
        ({"wait": 0}, "wait"),
        ({"wait": timedelta(hours=1)}, "max_wait"),
        ({"patience": -1}, "patience"),
    ],
)
def test_a_bad_argument_is_named(options, named):
    with pytest.raises(ValueError, match=rf"Breaker\({named}\) must be"):
        Breaker(**{"on": OSError} | options)


def test_a_subscription_refuses_anything_but_a_breaker():
    with pytest.raises(TypeError, match="breaker must be a Breaker"):
        Subscription(MemoryBroker().queue("q"), Service().handle, breaker=Breaker)


async def test_a_probe_that_hangs_is_reported(autojump_clock):
    async def handle(_delivery):
        await trio.sleep(0 if now() < 1 else HOUR)
        raise ConnectionError

    broker = filled(*numbered(9))
    async with open_runtime(
        Subscription(broker.queue("q"), handle, concurrency=4, breaker=Breaker(OSError))
    ) as runtime:
        await trio.sleep(400)
        assert "progress" in [each.operation for each in runtime.health().problems]
