"""A subscription's state: every change is reported, and health, pauses and restart limits agree with it."""

import json
import logging
from contextlib import nullcontext
from datetime import timedelta

import attrs
import pytest
import trio

from actors import Instrument, LinkGaveUp, Runtime, Subscription, connected, open_runtime
from actors.events import Recovered, StateChanged
from links.errors import ConnectionBroken, LinkBroken, LinkRefused
from links.memory import MemoryBroker
from links.memory.link import MemoryLink
from settlement import RetryAfter
from tests.actors.doubles import ScriptedBroker, ScriptedLink, ScriptedQueue, answers, numbered, rejected

YEAR = 365 * 86_400


async def test_every_change_is_an_event_that_agrees_with_the_statistics(autojump_clock):
    broker, seen = MemoryBroker(), []
    broker.fill("q", numbered(9))

    def observe(event):
        if isinstance(event, StateChanged):
            now = runtime.statistics()["q"]
            assert (now.state, now.reason) == (event.state, event.reason)
            seen.append((now.state, now.attached, runtime.health().ready))

    runtime = Runtime(Subscription(broker.queue("q"), answers(taking=2)), observers=[observe])
    async with trio.open_nursery() as nursery:
        await nursery.start(runtime.run)
        for step in (runtime.pause, runtime.resume, lambda: broker.sever("q"), runtime.drain):
            await trio.sleep(3)
            step()
    assert seen == [
        ("consuming", True, False),  # the runtime is still starting
        ("winding down", True, True),
        ("paused", False, True),
        ("attaching", False, True),
        ("consuming", True, True),
        ("attaching", False, False),
        ("consuming", True, True),
        ("winding down", True, False),
        ("stopped", False, False),
    ]
    assert json.loads(json.dumps(attrs.asdict(runtime.statistics()["q"])))["state"] == "stopped"


@pytest.mark.parametrize("detaches", [True, False])
async def test_wait_until_sees_a_pause_take_effect(detaches, monkeypatch, autojump_clock):
    monkeypatch.setattr(MemoryLink, "detaches_on_pause", detaches)
    broker = MemoryBroker()
    broker.fill("q", numbered(5))
    async with open_runtime(Subscription(broker.queue("q"), answers(taking=1))) as runtime:
        await trio.sleep(1.5)
        runtime.pause()
        with trio.fail_after(60):
            await runtime.wait_until(lambda: runtime.statistics()["q"].state == "paused")
        assert runtime.statistics()["q"].attached is not detaches
        runtime.resume()
        await runtime.wait_for("q", acked=5, within=60)


@pytest.mark.slow
@pytest.mark.parametrize("detaches", [True, False])
@pytest.mark.parametrize("after", [-1, 0, 30])
async def test_a_paused_subscription_never_gives_up(after, detaches, monkeypatch, autojump_clock):
    monkeypatch.setattr(MemoryLink, "detaches_on_pause", detaches)
    broker = MemoryBroker()
    async with open_runtime(Subscription(broker.queue("q"), answers())) as runtime:
        if after < 0:
            runtime.pause()
            await trio.sleep(1)
        broker.refuse("q")
        broker.sever("q")
        await trio.sleep(max(after, 0))
        runtime.pause()
        await trio.sleep(3600)
        assert (runtime.health().ready, runtime.health().problems) == (True, ())
        runtime.resume()
        await trio.sleep(590)  # the time of the pause is no part of the outage
        assert not runtime.health().ready
        broker.admit("q")
        broker.fill("q", [b"x"])
        await runtime.wait_for("q", acked=1, within=60)


@pytest.mark.slow
async def test_a_paused_subscription_whose_queue_needs_a_consumer_keeps_trying(monkeypatch, autojump_clock):
    monkeypatch.setattr(MemoryLink, "detaches_on_pause", False)
    monkeypatch.setattr(MemoryLink, "needs_consumer", True)
    broker = MemoryBroker()
    async with open_runtime(Subscription(broker.queue("q"), answers())) as runtime:
        runtime.pause()
        broker.refuse("q")
        broker.sever("q")
        await trio.sleep(3600)
        assert runtime.health().problems
        broker.admit("q")
        broker.fill("q", [b"x"])
        await trio.sleep(60)
        statistics = runtime.statistics()["q"]
        assert (statistics.state, statistics.attached, runtime.ledger("q").received) == ("paused", True, 0)
        assert runtime.health().problems == ()
        runtime.resume()
        await runtime.wait_for("q", acked=1, within=60)


@pytest.mark.slow
@pytest.mark.parametrize("other_is_paused", [True, False])
async def test_a_connection_gives_up_only_if_a_subscription_needs_it(other_is_paused, caplog, autojump_clock):
    broker = MemoryBroker()
    with nullcontext() if other_is_paused else pytest.RaisesGroup(LinkGaveUp):
        async with open_runtime(*(Subscription(broker.queue(name), answers()) for name in "qr")) as runtime:
            runtime.pause(None if other_is_paused else "q")
            start_outage(broker, "connection")
            await trio.sleep(3600)
            runtime.resume()
            await trio.sleep(300)
            broker.admit_connection()
            broker.fill("q", [b"x"])
            await runtime.wait_for("q", acked=1, within=60)
    assert caplog.text.count("trying again") < 300


@pytest.mark.parametrize("end", ["pause", "drain"])
@pytest.mark.parametrize("failing", ["link", "settlement"])
async def test_giving_up_on_an_operation_is_not_reported_as_a_recovery(failing, end, caplog, autojump_clock):
    broker, events = MemoryBroker(), []
    async with open_runtime(Subscription(broker.queue("q"), answers()), observers=[events.append]) as runtime:
        if failing == "link":
            broker.refuse("q")
            broker.sever("q")
        else:
            broker.refuse_settlements("q", 10**6)
            broker.fill("q", [b"x"])
        await runtime.wait_until(lambda: runtime.health().degraded)
        getattr(runtime, end)()
        await trio.sleep(1)
    assert "' is over" not in caplog.text
    assert all(event.abandoned for event in events if isinstance(event, Recovered))


# --- restart limits


def start_outage(broker, what):
    if what == "link":
        broker.refuse("q")
        broker.sever("q")
    else:
        broker.refuse_connection()
        broker.sever_connection()


@pytest.mark.parametrize("what", ["link", "connection"])
@pytest.mark.parametrize(("options", "limit"), [({}, 600), ({"outage_timeout": timedelta(seconds=90)}, 90)])
async def test_an_outage_stops_the_runtime_after_the_timeout(what, options, limit, autojump_clock):
    broker = MemoryBroker()
    with pytest.RaisesGroup(pytest.RaisesExc(LinkGaveUp, check=lambda e: isinstance(e.__cause__, LinkRefused))):
        async with open_runtime(Subscription(broker.queue("q"), answers()), **options):
            start_outage(broker, what)
            await trio.sleep(YEAR)
    assert limit < trio.current_time() < limit + 31


@pytest.mark.parametrize(("options", "failures"), [({}, 6), ({"max_restarts": 0}, 1), ({"max_restarts": 7}, 8)])
async def test_a_flapping_link_stops_the_runtime_after_its_restarts(options, failures, autojump_clock):
    broker, calls = MemoryBroker(), []

    async def sever(delivery):
        calls.append(delivery)
        broker.sever("q")

    broker.fill("q", [b"x"])
    with pytest.RaisesGroup(pytest.RaisesExc(LinkGaveUp, match="flapping")):
        async with open_runtime(Subscription(broker.queue("q"), sever), **options):
            await trio.sleep(YEAR)
    assert len(calls) == failures


@pytest.mark.slow
@pytest.mark.parametrize("what", ["link", "connection"])
@pytest.mark.parametrize("outer", [False, True])
async def test_without_limits_a_runtime_never_gives_up(what, outer, autojump_clock):
    broker, never = MemoryBroker(), {"max_restarts": None, "outage_timeout": None}
    subscription = Subscription(broker.queue("q"), answers())
    async with connected(broker if outer else MemoryBroker(), **never), open_runtime(subscription, **never) as runtime:
        start_outage(broker, what)
        await trio.sleep(3600)
        broker.admit("q")
        broker.admit_connection()
        for count in range(1, 20):
            broker.fill("q", [b"x"])
            await runtime.wait_for("q", acked=count, within=60)
            broker.sever("q") if what == "link" else broker.sever_connection()


@pytest.mark.slow
async def test_a_link_is_not_charged_for_its_connection(autojump_clock):
    broker = MemoryBroker()
    async with (
        connected(broker, max_restarts=None, outage_timeout=None),
        open_runtime(Subscription(broker.queue("q"), answers())) as runtime,
    ):
        await trio.sleep(86_400)
        start_outage(broker, "connection")
        broker.break_attaches("q", 3)
        await trio.sleep(3600)
        broker.admit_connection()
        broker.fill("q", [b"x"])
        await runtime.wait_for("q", acked=1, within=60)


@pytest.mark.parametrize(
    "options", [{"max_restarts": -1}, {"max_restarts": 1.5}, {"max_restarts": True}, {"outage_timeout": -1}]
)
def test_an_invalid_limit_is_refused(options):
    with pytest.raises(ValueError, match=next(iter(options))):
        Runtime(Subscription(MemoryBroker().queue("q"), answers()), **options)


@pytest.mark.parametrize(
    ("error", "level"),
    [(LinkBroken("x"), logging.WARNING), (ConnectionBroken("x"), logging.WARNING), (LinkRefused("x"), logging.ERROR)],
)
@pytest.mark.parametrize("bug", [False, True])
async def test_only_a_transient_failure_leads_to_a_restart(*, error, level, bug, monkeypatch, caplog, autojump_clock):
    async def fail_once(link):
        monkeypatch.undo()
        raise ExceptionGroup("", [ExceptionGroup("", [error, *([ZeroDivisionError()] if bug else [])])])

    async def run():
        broker = MemoryBroker()
        monkeypatch.setattr(MemoryLink, "until_broken", fail_once)
        async with open_runtime(Subscription(broker.queue("q"), answers())) as runtime:
            await trio.sleep(120)
            return runtime.statistics()["q"]

    if bug:
        with pytest.RaisesGroup(ZeroDivisionError):
            await run()
    else:
        statistics = await run()
        assert (statistics.restarts, statistics.state) == (1, "consuming")
        assert [record.levelno for record in caplog.records if record.getMessage().startswith("q: x;")] == [level]


# --- the rest of the runtime's contract


async def test_the_steps_after_a_settlement_run_without_a_declared_capacity(autojump_clock):
    queue = ScriptedQueue(ScriptedBroker(), [b"x"], planner=rejected)
    queue.copies = 0
    async with open_runtime(Subscription(queue, answers(RetryAfter(1)))) as runtime:
        await runtime.wait_for("q", published=1, within=60)


async def test_an_instrument_runs_while_the_brokers_are_open(autojump_clock):
    broker, seen = MemoryBroker(), []

    class Watching(Instrument):
        async def run_alongside(self, runtime):
            seen.append(runtime.health().state)
            try:
                await trio.sleep_forever()
            finally:
                seen.append(broker.is_open)

    async with open_runtime(Subscription(broker.queue("q"), answers()), instruments=[Watching()]):
        await trio.sleep(1)
    assert seen == ["running", True]


async def test_health_is_not_clean_while_a_failed_link_closes(autojump_clock) -> None:
    class Failing(ScriptedLink):
        async def until_broken(self):
            await trio.sleep(1)
            self.degraded("claiming", "no reply")
            raise LinkBroken("gone")

    queue = ScriptedQueue(ScriptedBroker(), link=Failing, detaching=1.0)
    async with open_runtime(Subscription(queue, answers())) as runtime:
        await trio.sleep(1.5)
        assert (queue.sessions, runtime.health().degraded) == (1, True)
