"""Random histories that cross the runtime's features. See checks.py for what must hold."""

import json
import os
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
import trio

from links.abc import Depth
from links.errors import LinkRefused
from links.memory.store import MemoryStore
from links.sql.connections.transactions import Transaction
from links.sql.consuming.handler_transactions import InboxTransaction
from links.sql.inbox.store import InboxStore
from settlement import FinalStatus, OutgoingMessage
from settlement.key_limits import KeyUse
from settlement.memory import Accept, PutBack
from settlement.plans import Plan
from settlement.tracking import Ending
from tests.faults.schedule import chosen, sized
from tests.simulation.actions import ACTIONS, ONLY_WITH_LIMITS
from tests.simulation.checks import CHECKS, is_acknowledged
from tests.simulation.history import History, Step, draw, explain, play, shrink
from tests.simulation.known_faults import RELEASE, RELEASED, UNRELEASED
from tests.simulation.world import World
from tests.support.programs import ROOT
from tests.support.releases import unpack

pytestmark = [pytest.mark.memory, pytest.mark.slow]

FULL = 35
SEEDS = chosen("SETTLEMENT_SEED", range(sized(fast=10, full=FULL, long=10_000)))
FULL_WITH_INBOX = (*range(11), 28)
"""Seed 28 is the first with the shortest `slow_database`."""
SEEDS_WITH_INBOX = chosen("SETTLEMENT_SEED", sized(fast=range(3), full=FULL_WITH_INBOX, long=range(2000)))
FULL_WITH_KEYS = 15
SEEDS_WITH_KEYS = chosen("SETTLEMENT_SEED", range(3, 3 + sized(fast=3, full=FULL_WITH_KEYS, long=2000)))
"""Seed 2 passes too, but its breaker probes for hours of virtual time, which is slow."""
FULL_WITH_JOBS = 10
SEEDS_WITH_JOBS = chosen("SETTLEMENT_SEED", range(sized(fast=3, full=FULL_WITH_JOBS, long=2000)))
FULL_WITH_OUTAGES = 15
SEEDS_WITH_OUTAGES = chosen("SETTLEMENT_SEED", range(sized(fast=3, full=FULL_WITH_OUTAGES, long=1000)))
FULL_WITH_LIMITS = (18, 26, 32, 5, 51, 56, 133, 152, 156, 175, 184, 199)
"""These few make every choice that concerns limits."""
SEEDS_WITH_LIMITS = chosen("SETTLEMENT_SEED", sized(fast=FULL_WITH_LIMITS[:3], full=FULL_WITH_LIMITS, long=range(1000)))
FULL_WITH_SETS = (106, 120, 135, 13, 19, 33, 49, 103, 108, 127, 146, 154, 162)
"""These are quick, and make every choice that concerns job sets. Most of them park a closing job again."""
SEEDS_WITH_SETS = chosen("SETTLEMENT_SEED", sized(fast=FULL_WITH_SETS[:3], full=FULL_WITH_SETS, long=range(1000)))
FULL_WITH_TICKETS = (4, 14, 56, 1, 2, 3, 5, 8, 11, 15, 18, 40, 46)
"""These are quick, and make every choice that concerns tracked jobs."""
SEEDS_WITH_TICKETS = chosen(
    "SETTLEMENT_SEED", sized(fast=FULL_WITH_TICKETS[:3], full=FULL_WITH_TICKETS, long=range(1000))
)
FULL_WITH_EXTRA_SLOTS = range(6)
SEEDS_WITH_EXTRA_SLOTS = chosen("SETTLEMENT_SEED", sized(fast=range(1), full=FULL_WITH_EXTRA_SLOTS, long=range(500)))


@pytest.mark.parametrize("seed", SEEDS)
def test_the_promises_hold(seed: int) -> None:
    history = draw(seed)
    if failure := play(history):
        pytest.fail(explain(history, failure), pytrace=False)


@pytest.mark.sqlite
@pytest.mark.parametrize("seed", SEEDS_WITH_INBOX)
def test_the_promises_hold_with_an_inbox(seed: int) -> None:
    history = draw(seed, inbox=True)
    if failure := play(history):
        pytest.fail(explain(history, failure), pytrace=False)


@pytest.mark.parametrize("seed", SEEDS_WITH_KEYS)
def test_the_promises_hold_with_serial_by(seed: int) -> None:
    history = draw(seed, inbox=seed % 5 == 4, keys=True)
    if failure := play(history):
        pytest.fail(explain(history, failure), pytrace=False)


@pytest.mark.parametrize("seed", SEEDS_WITH_JOBS)
def test_the_promises_hold_with_unique_keys_and_schedules(seed: int) -> None:
    history = draw(seed, keys=seed % 3 == 2, jobs=True)
    if failure := play(history):
        pytest.fail(explain(history, failure), pytrace=False)


@pytest.mark.parametrize("seed", SEEDS_WITH_OUTAGES)
def test_the_promises_hold_in_outages_that_leases_survive(seed: int) -> None:
    history = draw(seed, keys=seed % 4 == 3, outages=True)
    if failure := play(history):
        pytest.fail(explain(history, failure), pytrace=False)


def with_limits(seed: int) -> History:
    return draw(seed, keys=seed % 7 == 6, outages=seed % 2 == 1, limits=True)


@pytest.mark.parametrize("seed", SEEDS_WITH_LIMITS)
def test_the_promises_hold_with_fair_jobs_and_limits(seed: int) -> None:
    history = with_limits(seed)
    if failure := play(history):
        pytest.fail(explain(history, failure), pytrace=False)


def with_sets(seed: int) -> History:
    return draw(seed, keys=seed % 7 == 6, outages=seed % 4 == 3, limits=seed % 10 == 9, sets=True)


@pytest.mark.parametrize("seed", SEEDS_WITH_SETS)
def test_the_promises_hold_with_job_sets(seed: int) -> None:
    history = with_sets(seed)
    if failure := play(history):
        pytest.fail(explain(history, failure), pytrace=False)


async def always(*_arguments: object) -> bool:
    return True


def lose_the_set(store: MemoryStore, outgoing: OutgoingMessage) -> None:
    store.add(outgoing)


PLANTED_IN_SETS = {
    "no_set_closes_early": ("links.memory.sets.MemorySets.may_close", always),
    "a_set_that_has_ended_has_no_parked_job": ("links.memory.store.MemoryStore.unpark", lambda *_: None),
    "every_set_closes": ("actors.delivery.caller.when_set_has_ended", lambda *_: do_no_work),
    "deliveries_name_their_sets": ("links.memory.store.MemoryStore.add_sent", lose_the_set),
    "a_cancelled_set_leaves_no_job": ("links.memory.cancelling.Cancellations.cancel", lambda *_: 0),
}


async def do_no_work(_delivery: object) -> None:
    return None


@pytest.mark.parametrize("check", PLANTED_IN_SETS)
def test_a_planted_bug_is_found_in_job_sets(check: str, monkeypatch: pytest.MonkeyPatch) -> None:
    steps = [
        ("start", {"queues": "ab", "concurrency": 2}),
        ("open_set", {"seconds": 30, "result": "dead letter", "then": 2}),
        ("run_now", {"then": 100}),
        ("replay", {"then": 100}),
        ("open_set", {"seconds": 30, "then": 2}),
        ("cancel_set", {"then": 2}),
    ]
    assert play(History(0, 3, steps)) is None
    monkeypatch.setattr(*PLANTED_IN_SETS[check])
    assert play(History(0, 3, steps), [check]).check == check


def with_tickets(seed: int) -> History:
    return draw(seed, outages=seed % 4 == 3, limits=seed % 10 == 9, sets=seed % 3 == 2, tickets=True)


@pytest.mark.parametrize("seed", SEEDS_WITH_TICKETS)
def test_the_promises_hold_with_tracked_jobs(seed: int) -> None:
    history = with_tickets(seed)
    if failure := play(history):
        pytest.fail(explain(history, failure), pytrace=False)


def forget_the_claim(state: Any) -> None:
    state.received = None
    state.claim = None


PLANTED_IN_TICKETS = {
    "a_ticket_is_in_one_place": ("links.memory.tickets.Tickets.defers", lambda *_: False),
    "an_ending_agrees_with_the_handlers": ("settlement.tracking.Tracking.ending", lambda _, state: Ending(state)),
    "an_attempt_goes_on_from_the_last_progress": ("links.memory.message.TrackedState.end_claim", forget_the_claim),
    "cancel_tells_how_a_job_has_ended": ("actors.app.following.Follower.cancel", always),
}


@pytest.mark.parametrize("check", PLANTED_IN_TICKETS)
def test_a_planted_bug_is_found_in_tracked_jobs(check: str, monkeypatch: pytest.MonkeyPatch) -> None:
    steps = [
        ("start", {"concurrency": 4}),
        ("track", {"result": "dead letter"}),
        ("track", {"result": "raise"}),
        ("track", {"seconds": 1000, "then": 20}),
        ("cancel_ticket", {"then": 2}),
    ]
    assert play(History(0, 3, steps)) is None
    monkeypatch.setattr(*PLANTED_IN_TICKETS[check])
    assert play(History(0, 3, steps), [check]).check == check


def with_extra_slots(seed: int) -> History:
    return draw(seed, outages=seed % 4 == 3, tickets=seed % 3 == 2, extra_slots=True)


@pytest.mark.parametrize("seed", SEEDS_WITH_EXTRA_SLOTS)
def test_the_promises_hold_with_extra_slots(seed: int) -> None:
    history = with_extra_slots(seed)
    if failure := play(history):
        pytest.fail(explain(history, failure), pytrace=False)


PLANTED_IN_EXTRA_SLOTS = {
    "extra_slots_are_few_and_brief": (
        {"seconds": 1},
        "actors.delivery.claim_ahead.ClaimAhead._watch",
        lambda *_: None,
    ),
    "a_crash_costs_its_neighbours_one_attempt": (
        {"result": "crash", "times": 99},
        "actors.delivery.claim_ahead.unexplained_attempts",
        lambda _: 0,
    ),
}


@pytest.mark.parametrize("check", PLANTED_IN_EXTRA_SLOTS)
def test_a_planted_bug_is_found_in_extra_slots(check: str, monkeypatch: pytest.MonkeyPatch) -> None:
    unusual, *bug = PLANTED_IN_EXTRA_SLOTS[check]
    history = History(0, 3, [("start", {}), ("backlog", {**unusual, "before": 70, "then": 100})])
    assert play(history) is None
    monkeypatch.setattr(*bug)
    assert play(history, [check]).check == check


async def do_nothing(*_arguments: object) -> None:
    await trio.sleep_forever()


PLANTED_IN_CUT_OFF = {
    "a_short_outage_costs_nothing": (30, "actors.delivery.intake.SessionParts.keeps_leases", False),
    "a_long_outage_costs_only_what_others_take": (100, "actors.delivery.intake.SessionParts.keeps_leases", False),
    "a_worker_that_is_cut_off_stops_first": (100, "actors.delivery.lease_keeper.LeaseKeeper.run", do_nothing),
}


@pytest.mark.parametrize("check", PLANTED_IN_CUT_OFF)
def test_a_planted_bug_is_found_in_a_worker_that_is_cut_off(check: str, monkeypatch: pytest.MonkeyPatch) -> None:
    seconds, *bug = PLANTED_IN_CUT_OFF[check]
    steps = [
        ("publish", {"seconds": 1}),
        ("publish", {"seconds": 1000}),
        ("start", {"lease": 60, "concurrency": 2, "then": 0.5}),
        *([("start", {"worker": 1, "process": 1, "concurrency": 2})] if "stops_first" in check else []),
        ("cut_off", {"seconds": seconds, "then": 700}),
    ]
    assert play(History(0, 3, steps)) is None
    monkeypatch.setattr(*bug)
    assert play(History(0, 3, steps), [check]).check == check


def offer_every_slot(_limit: object, _state: object, _name: str, wish: Any, _now: float) -> int:
    return wish.slots


def serve_the_first_key(room: int, keys: Iterable[str]) -> dict[str, int]:
    return dict.fromkeys(sorted(keys)[:1], room) if room else {}


SLOTS = (1, None)
RATE = (None, 0.5)
PLANTED_IN_LIMITS = [
    ("no_limit_has_too_many_calls", {"vendor": SLOTS}, [], "settlement.shares._offer", offer_every_slot),
    ("no_limit_has_too_many_calls", {"tenant": SLOTS}, [], "links.memory.turns.Turns._use", lambda *_: KeyUse()),
    ("no_limit_has_too_many_starts", {"vendor": RATE}, [], "settlement.shares.State.next_turn", lambda *_: 0),
    ("no_limit_has_too_many_starts", {"tenant": RATE}, [], "settlement.key_limits.Pace.latest_start", lambda *_: -1e9),
    (
        "a_slow_down_is_obeyed",
        {"vendor": RATE},
        [("publish", {"count": 3, "slows": "vendor", "then": 20})],
        "actors.admission.share_keeper.ShareKeeper.slow_down",
        lambda *_: None,
    ),
    (
        "a_slow_down_is_obeyed",
        {"tenant": RATE},
        [("publish", {"count": 3, "tenants": 1, "slows": "tenant", "then": 20})],
        "links.memory.turns.Turns.slow_down",
        lambda *_: None,
    ),
    (
        "nothing_starts_without_the_limits_database",
        {"vendor": SLOTS},
        [("stop_limits", {"then": 20})],
        "actors.admission.share.FRESH",
        100,
    ),
    (
        "progress_or_a_reason",
        {"vendor": SLOTS},
        [("kill", {}), ("kill", {"process": 1, "then": 40})],
        "settlement.shares.EXPIRY",
        70,
    ),
    (
        "health_names_the_limit",
        {"vendor": SLOTS},
        [("kill", {}), ("kill", {"process": 1, "then": 40})],
        "actors.running_subscription.RunningSubscription.waiting_for_limit",
        None,
    ),
    (
        "a_worker_gives_its_slots_back",
        {"vendor": SLOTS, "grace": 0},
        [("drain", {}), ("drain", {"worker": 1, "then": 2})],
        "actors.admission.share.Share.call_ended",
        lambda *_: None,
    ),
    (
        "only_failures_use_up_attempts",
        {"tenant": SLOTS, "vendor": SLOTS},
        [("resume", {"then": 15}), ("publish", {"count": 4, "seconds": 1, "tenants": 2, "then": 5})],
        "links.abc.Received.counts",
        True,
    ),
    (
        "keys_take_turns",
        {"fair": True, "limit": 1},
        [("publish", {"count": 9, "seconds": 1, "tenants": 2, "then": 20})],
        "links.memory.turns.divide",
        serve_the_first_key,
    ),
]


@pytest.mark.parametrize("planted", PLANTED_IN_LIMITS, ids=lambda each: f"{each[0]}-{next(iter(each[1]))}")
def test_a_planted_bug_is_found_in_a_limit(planted: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    check, options, steps, *bug = planted
    starts = [("start", {"worker": number, "process": number, "concurrency": 2, **options}) for number in (0, 1)]
    history = History(0, 3, [*starts, ("publish", {"count": 9, "seconds": 1, "tenants": 2, "then": 0.5}), *steps])
    assert play(history) is None
    monkeypatch.setattr(*bug)
    assert play(history, [check]).check == check


def test_a_key_that_another_job_has_slowed_down_is_owed_no_turn() -> None:
    steps = [
        ("start", {"queues": "ab", "tenant": (3, 20)}),
        ("publish", {"tenants": 1, "slows": "tenant"}),
        ("publish", {"queue": "b", "count": 9, "tenants": 2}),
    ]
    assert play(History(277, 1, steps)) is None


def test_a_suspect_is_handled_although_its_key_has_a_slow_rate(monkeypatch: pytest.MonkeyPatch) -> None:
    def the_suspect_has_been_handled(world: World) -> None:
        (message,) = world.messages.values()
        assert message.visits[-1].finished < 100

    monkeypatch.setitem(CHECKS, "end", [*CHECKS["end"], the_suspect_has_been_handled])
    steps = [("publish", {"result": "crash"}), ("start", {"tenant": (None, 0.05), "then": 100})]
    assert play(History(0, 1, steps)) is None


def test_a_runtime_that_one_queue_stops_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    check = "one_broken_queue_does_not_stop_a_runtime"
    start = ("start", {"queues": "ab", "then": 2})
    history = History(0, 3, [("publish", {}), start, ("refuse_link", {"seconds": 900, "then": 4000})])
    assert play(history) is None
    monkeypatch.setattr("actors.running_subscription.RunningSubscription.is_exhausted", True)
    assert play(history, [check]).check == check


def test_a_drain_that_uses_an_attempt_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    history = History(0, 3, [("publish", {"seconds": 1000}), ("start", {"then": 2}), ("drain", {"then": 100})])
    assert play(history) is None
    monkeypatch.setattr("actors.delivery.in_flight.InFlight.spare", lambda *_: None)
    assert play(history).check == "only_failures_use_up_attempts"


PLANTED_IN_JOBS = {
    "the_latest_call_decides_a_key": ("links.memory.store.MemoryStore._waiting_with", lambda *_: None),
    "no_tick_is_published_twice": ("links.memory.store.MemoryStore.add_unique", lambda self, new, _: self.add(new)),
    "no_tick_is_early": ("links.memory.MemoryPublisher._delay", lambda *_: 1),
    "the_next_tick_is_waiting": ("actors.schedules.scheduler.Scheduler.run", do_nothing),
}


@pytest.mark.parametrize("check", PLANTED_IN_JOBS)
def test_a_planted_bug_is_found_in_jobs(check: str, monkeypatch: pytest.MonkeyPatch) -> None:
    starts = [("start", {"worker": number, "schedule": True, "then": 100}) for number in (0, 1)]
    history = History(0, 3, [*starts, *[("job", {"call": "replace", "delay": 500, "then": 2})] * 2])
    assert play(history) is None
    monkeypatch.setattr(*PLANTED_IN_JOBS[check])
    assert play(history, [check]).check == check


def test_a_key_that_is_ignored_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    history = History(0, 3, [("publish", {"count": 9}), ("start", {"keys": 1, "concurrency": 2})])
    assert play(history) is None
    monkeypatch.setattr("actors.delivery.serial.SerialKeys._key_of", lambda *_: None)
    assert play(history).check == "equal_keys_take_turns"


@pytest.mark.costly
@pytest.mark.parametrize(
    "history",
    [
        *(draw(seed, keys=seed % 3 == 2, jobs=True) for seed in (545, 600, 718)),
        *(draw(seed, inbox=seed % 5 == 4, keys=True) for seed in (174, 1626)),
        *map(draw, (1160, 3596, 4622, 4810, 4950)),
    ],
    ids=lambda history: str(history.seed),
)
def test_a_history_that_a_check_once_misjudged_passes(history: History) -> None:
    assert play(history) is None


def test_only_an_unknown_result_frees_a_key_before_its_settlement(monkeypatch: pytest.MonkeyPatch) -> None:
    def disturbed(fault: str) -> History:
        publish = ("publish", {"count": 2, "seconds": 1})
        start = ("start", {"keys": 1, "concurrency": 2, "limit": 2, "then": 0.5})  # full, so only settling can fail
        return History(0, 3, [publish, start, ("disturb", {"what": (fault, 2), "then": 20})])

    assert play(disturbed("broken_calls")) is None
    assert play(disturbed("refused_settlements")) is None
    monkeypatch.setattr("links.errors.NotApplied.frees_slot", True)
    assert play(disturbed("refused_settlements")).check == "equal_keys_take_turns"


def test_a_fault_of_a_schedules_queue_excuses_only_the_schedule(monkeypatch: pytest.MonkeyPatch) -> None:
    def failed_check(text: str, *steps: Step) -> str:
        async def refuse(_scheduler: object) -> None:
            raise LinkRefused(text)

        monkeypatch.setattr("actors.schedules.scheduler.Scheduler.check", refuse)
        return play(History(0, 1, [*steps])).check

    close, start = ("disturb", {"what": ("closed", True)}), ("start", {"queues": "b", "schedule": True, "then": 2})
    assert play(History(0, 1, [close, start])) is None
    assert failed_check("schedule 'tick': closed", start) == "a_runtime_stops_only_for_a_reason"
    assert failed_check("worker0.b: closed", close, start) == "a_runtime_stops_only_for_a_reason"


@pytest.mark.parametrize("name", RELEASED | UNRELEASED)
def test_a_known_fault_stays_fixed(name: str) -> None:
    assert play((RELEASED | UNRELEASED)[name][1]) is None


# fmt: off
ALLOWED = {
    "a draining worker has the turn when it returns its suspect": History(1286, 2, [
        ("start", {"worker": 1, "concurrency": 4, "keys": 1}),
        ("start", {}),
        ("publish", {"seconds": 1000, "ticks": 8}),
        ("restart", {"ticks": 2}),
        ("publish", {"seconds": 7200}),
        ("stop_service", {"seconds": 7200}),
        ("publish", {"then": 4000}),
        ("break_link", {}),
        ("restart", {"then": 0.5}),
        ("restart", {}),
        ("abandon_call", {"then": 700}),
    ]),
    "an open breaker hides that two subscriptions isolate": History(1757, 1, [
        ("start", {"worker": 2, "queues": "ab", "concurrency": 2, "breaker": True, "keys": 1}),
        ("start", {"worker": 1, "queues": "ab", "stuck_after": 40, "breaker": True}),
        ("start", {"process": 2, "queues": "ab", "concurrency": 2, "stuck_after": 40, "breaker": True, "keys": 5,
                   "then": 0.001}),
        ("publish", {"count": 3, "process": 1}),
        ("start", {}),
        ("kill", {}),
        ("stop_service", {}),
        ("stop_service", {"seconds": 7200, "then": 700}),
        ("stop_service", {}),
        ("stop_service", {}),
        ("publish", {"seconds": 30, "result": "crash", "times": 2}),
        ("kill", {"then": 20, "ticks": 2}),
        ("publish", {"count": 9, "seconds": 30, "process": 0, "then": 700}),
        ("list_dead", {}),
        ("publish", {"queue": "b", "process": 0, "then": 2}),
        ("refuse_dead_letters", {"then": 100, "ticks": 2}),
        ("publish", {"count": 9, "seconds": 1000, "result": "throttled"}),
        ("publish", {"then": 100}),
        ("hold", {"then": 700}),
        ("kill", {}),
        ("stop_service", {"then": 700}),
        ("hold", {}),
    ]),
    "a subscription that has stopped waiting keeps suspects between its isolations": History(7872, 1, [
        ("start", {"worker": 2, "process": 2, "queues": "ab", "concurrency": 2, "size": 5, "breaker": True}),
        ("start", {"queues": "ab", "concurrency": 2, "rate": 5}),
        ("publish", {"result": "crash"}),
        ("publish", {"count": 9, "seconds": 1000, "then": 20}),
        ("publish", {"queue": "b", "count": 9, "seconds": 1000}),
        ("start", {"then": 700}),
        ("publish", {"then": 700}),
        ("stop_service", {"then": 700}),
    ]),
}
# fmt: on


@pytest.mark.parametrize("name", ALLOWED)
def test_the_checks_accept_a_rare_but_correct_isolation(name: str) -> None:
    assert play(ALLOWED[name]) is None


@pytest.mark.long
def test_the_checks_find_the_known_faults_of_a_release(tmp_path: Path) -> None:
    path = os.pathsep.join([str(unpack(RELEASE)), str(ROOT)])
    command = [sys.executable, "-m", "tests.simulation.known_faults"]
    output = subprocess.check_output(command, cwd=tmp_path, env={**os.environ, "PYTHONPATH": path}, timeout=100)
    assert json.loads(output) == {name: check for name, (check, _) in RELEASED.items()}


async def no_depth(_admin: object) -> Depth:
    return Depth(0, 0, 0)


PLANTED = {
    "nothing_is_lost": ("links.memory.MemoryPublisher._store", lambda *_: None),
    "messages_stay_intact": ("settlement.OutgoingMessage.of", lambda delivery: OutgoingMessage(delivery.body)),
    "only_a_fault_repeats_work": ("settlement.memory._ACK", Plan(FinalStatus.RETRIED, PutBack())),
    "ledgers_agree_with_the_server": ("settlement.memory._ACK", Plan(FinalStatus.DROPPED, Accept())),
    "tools_say_what_they_missed": ("links.memory.admin.MemoryAdmin.depth", no_depth),
}


@pytest.mark.parametrize("check", PLANTED)
def test_a_planted_bug_is_found(check: str, monkeypatch: pytest.MonkeyPatch) -> None:
    steps = [("publish", {}), ("publish", {"result": "dead letter"}), ("ask_depth", {"then": 2}), ("start", {})]
    assert play(History(0, 3, steps)) is None
    monkeypatch.setattr(*PLANTED[check])
    failure = play(History(0, 3, steps))
    assert failure is not None
    assert failure.check == check


PLANTED_IN_OUTAGE = {
    "no_healthy_message_is_dead_lettered": ("settlement.circuit.Charge.spares", lambda *_: False),
    "an_open_breaker_keeps_probing": ("tests.simulation.world.MAX_WAIT", 1000),
    "an_open_breaker_starts_only_a_probe": ("settlement.circuit.Circuit.admits", True),
    "an_uncounted_delay_uses_no_attempt": ("settlement.memory.is_uncounted", lambda *_: False),
}


@pytest.mark.parametrize("check", PLANTED_IN_OUTAGE)
def test_a_planted_bug_is_found_in_an_outage(check: str, monkeypatch: pytest.MonkeyPatch) -> None:
    start = ("start", {"breaker": True, "concurrency": 2, "then": 4000})
    steps = [("stop_service", {"seconds": 900}), ("publish", {"count": 9}), start, ("publish", {"result": "throttled"})]
    assert play(History(0, 2, steps)) is None
    monkeypatch.setattr(*PLANTED_IN_OUTAGE[check])
    assert play(History(0, 2, steps), [check]).check == check


async def no_record(_store: object, ids: Any, session: Any) -> list[str]:
    await session.handler.enter()
    return [*ids]


async def commit_nothing(transaction: InboxTransaction, *, keep: bool) -> Any:
    return await Transaction.finish(transaction, keep=False)


async def commit_anyway(transaction: InboxTransaction, *, keep: bool) -> Any:
    return await Transaction.finish(transaction, keep=True)


PLANTED_IN_INBOX = {
    "a_write_commits_at_most_once": (InboxStore, "record", no_record),
    "an_acknowledged_message_has_its_write": (InboxTransaction, "finish", commit_nothing),
    "only_an_ack_commits_a_write": (InboxTransaction, "finish", commit_anyway),
    "records_agree_with_the_writes": (InboxStore, "record", no_record),
}


@pytest.mark.sqlite
@pytest.mark.parametrize("check", PLANTED_IN_INBOX)
def test_a_planted_bug_is_found_in_an_inbox(check: str, monkeypatch: pytest.MonkeyPatch) -> None:
    steps = [("publish", {"ids": "twice"}), ("publish", {"result": "dead letter"}), ("start", {})]
    assert play(History(0, 3, steps, inbox=True)) is None
    monkeypatch.setattr(*PLANTED_IN_INBOX[check])
    assert play(History(0, 3, steps, inbox=True), [check]).check == check


@pytest.mark.sqlite
@pytest.mark.parametrize("how", ["kill", "sever", "expire"])
def test_a_fault_after_the_commit_leads_to_a_skipped_redelivery(how: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def the_redelivery_is_skipped(world: World) -> None:
        (message,) = world.messages.values()
        assert [is_acknowledged(visit) for visit in message.visits] == [False, True]
        assert message.visits[1].result == "skipped"

    monkeypatch.setitem(CHECKS, "end", [*CHECKS["end"], the_redelivery_is_skipped])
    steps = [("interrupt_commit", {"how": how}), ("publish", {}), ("start", {"lease": 60, "then": 100})]
    assert play(History(0, 3, steps, inbox=True)) is None


def test_a_full_run_makes_every_choice_of_every_action() -> None:
    steps = [step for seed in range(FULL) for step in draw(seed).steps]
    steps += [step for seed in FULL_WITH_INBOX for step in draw(seed, inbox=True).steps]
    steps += [step for seed in range(3, 3 + FULL_WITH_KEYS) for step in draw(seed, keys=True).steps]
    steps += [step for seed in range(FULL_WITH_JOBS) for step in draw(seed, keys=seed % 3 == 2, jobs=True).steps]
    steps += [step for seed in range(FULL_WITH_OUTAGES) for step in draw(seed, keys=seed % 4 == 3, outages=True).steps]
    for name, given in (step for seed in FULL_WITH_LIMITS for step in with_limits(seed).steps):
        # Their other times are shortened.
        steps.append((name, {key: value for key, value in given.items() if {name, key} & ONLY_WITH_LIMITS}))
    # Histories with limits are left out, because their times are shortened.
    steps += [step for seed in FULL_WITH_SETS if seed % 10 != 9 for step in with_sets(seed).steps]
    steps += [step for seed in FULL_WITH_TICKETS if seed % 10 != 9 for step in with_tickets(seed).steps]
    steps += [step for seed in FULL_WITH_EXTRA_SLOTS for step in with_extra_slots(seed).steps]
    for name, action in ACTIONS.items():
        for key in action.choices.keys() - {"then", "ticks"}:
            values = action.choices[key]
            assert {given.get(key, values[0]) for each, given in steps if each == name} == set(values), (name, key)


@pytest.mark.parametrize("inbox", [False, pytest.param(True, marks=pytest.mark.sqlite)])
def test_a_history_repeats_exactly(inbox: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    def record(world: World) -> None:
        visits = [visit for message in world.messages.values() for visit in message.visits]
        records.append([(str(visit), visit.received, visit.started, visit.ended) for visit in visits])
        records.append(inbox and world.database.writes())

    records: list[object] = []
    monkeypatch.setitem(CHECKS, "end", [record])
    for seed in [*range(1, sized(fast=3, full=3, long=6))] * 2:
        play(draw(seed, inbox=inbox), ["record"])
    assert any(records)
    assert records[: len(records) // 2] == records[len(records) // 2 :]


def test_a_failure_shrinks_to_its_cause(monkeypatch: pytest.MonkeyPatch) -> None:
    def nothing_is_published(world: World) -> None:
        assert not world.messages

    monkeypatch.setitem(CHECKS, "idle", [nothing_is_published])
    assert shrink(draw(1), "nothing_is_published").steps == [("publish", {})]
