"""The checker passes a sound history, and fails each one in which a defect is planted."""

import attrs
import pytest

from tests.chaos import limits, soak
from tests.chaos.checker import check
from tests.chaos.configurations import BREAKER_MAX_WAIT, JOBS, MAX_ATTEMPTS, of_server
from tests.chaos.history import FAILED, Call, Episode, Exit, History, Leftovers, Publish, Sample
from tests.chaos.messages import (
    BAD,
    DELAY,
    DELAYED,
    LONG_DELAY,
    OUTLASTS,
    PLAIN,
    POISON,
    POSTPONED,
    RETRY,
    THROTTLED,
    TWIN,
)

pytestmark = pytest.mark.long

CONFIGURATIONS = of_server("pubsub") | of_server("rabbitmq") | of_server("postgres")
CONFIGURATIONS |= {each.name: each for each in JOBS}
CONFIGURATIONS["alone"] = attrs.evolve(CONFIGURATIONS["job-trio"], name="alone", workers=("a",))
CONFIGURATIONS["one-key"] = attrs.evolve(CONFIGURATIONS["lease-tx"], name="one-key", ordered=True, keys=1)
CONFIGURATIONS["api-apart"] = next(each for each in limits.CONFIGURATIONS if each.name == "api-apart")
INJECTED, HEALED, ENDED = 10.0, 50.0, 200.0


class Story:
    """A history with one configuration and one fault, after which a probe is published and handled."""

    def __init__(self, name="lease", **effects):
        self.name, self.history = name, History({name: CONFIGURATIONS[name]})
        self.episode = Episode("fault", 0.0, INJECTED, HEALED, ENDED, emptied={name: HEALED + 2}, **effects)
        self.history.episodes.append(self.episode)
        self.server = self.history.leftovers[name]
        self.history.ticks.append((name, 1.0, "first", "1"))

    def publish(self, message, time=1.0, kind=PLAIN, result="confirmed"):
        self.history.add_publish(Publish(message, self.name, "fault", kind, time, time + 0.01, result))

    def call(self, message, start, outcome="Ack", *, seconds=0.1, process="a-1", attempt=1, **fields):
        self.history.calls[message].append(Call(message, process, attempt, start, start + seconds, outcome, **fields))

    def handled(self, message, time=1.0):
        self.publish(message, time)
        self.call(message, time + 0.5)
        if CONFIGURATIONS[self.name].transaction:
            self.server.effects.append(message)
        if CONFIGURATIONS[self.name].inbox:
            self.server.records.append(message)

    def health(self, start, end, *, ready=True, degraded=False):
        self.history.samples += [Sample("a-1", self.name, t, ready, degraded) for t in range(int(start), int(end))]

    def judge(self):
        self.handled("probe", HEALED)
        (cell,) = check(self.history)
        return cell

    def missed(self):
        return [miss.check for miss in self.judge().misses]


@pytest.mark.parametrize("name", CONFIGURATIONS)
def test_a_sound_history_passes(name):
    story = Story(name)
    story.handled("plain")
    story.publish("poison", 2, POISON)
    story.call("poison", 3, "DeadLetter")
    story.server.dead.append("poison")
    story.publish("never confirmed", 4, result="unknown")
    story.health(0, ENDED)
    cell = story.judge()
    assert cell.misses == ()
    assert (cell.messages, cell.unconfirmed, cell.lost, cell.duplicates, cell.seconds_to_recover) == (3, 1, 0, 0, 2)


@pytest.mark.parametrize("outcome", [None, "Cancelled", "RetryAfter"])
def test_a_planted_loss_is_found(outcome):
    story = Story(interrupts=("a",))
    story.publish("m")
    story.call("m", 2, outcome)
    cell = story.judge()
    assert (cell.lost, [miss.check for miss in cell.misses]) == (1, ["nothing lost"])


@pytest.mark.parametrize(("name", "kind", "outcome"), [("lease-tx", PLAIN, "Ack"), ("lease", POISON, "DeadLetter")])
def test_an_outcome_that_the_server_does_not_show_is_a_loss(name, kind, outcome):
    story = Story(name)
    story.publish("m", kind=kind)
    story.call("m", 2, outcome)
    assert story.missed() == ["nothing lost"]


@pytest.mark.parametrize(
    ("name", "killed", "documented"), [("copies", True, True), ("copies", False, False), ("hold", True, False)]
)
def test_only_a_copy_that_waited_in_a_killed_process_may_be_lost(name, killed, documented):
    story = Story(name, interrupts=("a",))
    story.publish("m", kind=RETRY)
    story.call("m", INJECTED - 1, "RetryAfter")
    story.history.exits += [Exit("a-1", INJECTED)] * killed
    cell = story.judge()
    assert (cell.lost, cell.lost_as_documented, not cell.misses) == (1, documented, documented)


@pytest.mark.parametrize(
    ("due", "unanswered", "missed"),
    [(INJECTED + 1, ("a",), []), (INJECTED - 2, ("a",), ["nothing lost"]), (INJECTED + 1, (), ["nothing lost"])],
)
def test_an_overdue_copy_may_be_lost_only_if_its_worker_got_no_replies(due, unanswered, missed):
    story = Story("copies", interrupts=("a",), unanswered=unanswered)
    story.publish("m", kind=RETRY)
    story.call("m", due - DELAY, "RetryAfter")
    story.history.exits.append(Exit("a-1", INJECTED + 5))
    assert story.missed() == missed


@pytest.mark.parametrize(("called", "missed"), [(INJECTED + 5, []), (HEALED - 2, ["progress"])])
def test_a_consumer_that_waits_until_it_can_publish_is_found(called, missed):
    story = Story("hold", refused=(INJECTED, HEALED - 1))
    story.publish("m")
    story.call("m", called)
    story.health(INJECTED, HEALED, degraded=True)
    assert story.missed() == missed


def test_a_lost_header_is_found():
    story = Story()
    story.handled("m")
    story.history.calls["m"][0].intact = False
    assert story.missed() == ["nothing lost"]


@pytest.mark.parametrize("dead_letter", [(None, "m"), ("m", None), (None, None)])
def test_a_dead_letter_without_its_body_or_header_is_found(dead_letter):
    story = Story()
    story.publish("m", kind=POISON)
    story.call("m", 2, "DeadLetter")
    story.history.leftovers["lease"] = Leftovers.of([], [dead_letter])
    assert story.missed() == ["nothing lost"]


def test_a_planted_double_effect_is_found():
    story = Story("lease-tx", interrupts=("a",))
    story.handled("m")
    story.server.effects.append("m")
    assert story.missed() == ["effects once"]


def test_an_effect_of_a_dead_letter_is_found():
    story = Story("lease-tx")
    story.publish("m", kind=POISON)
    story.call("m", 2, "DeadLetter")
    story.server.dead.append("m")
    story.server.effects.append("m")
    assert story.missed() == ["effects once"]


@pytest.mark.parametrize(
    ("degraded", "missed"), [(False, ["time to recover", "progress"]), (True, ["time to recover"])]
)
def test_a_planted_stall_is_found(degraded, missed):
    story = Story()
    story.publish("m", HEALED)
    story.call("m", HEALED + 45)
    story.health(HEALED, HEALED + 39, degraded=degraded)
    assert story.missed() == missed


def test_a_message_that_stays_in_its_queue_is_a_stall_and_no_loss():
    story = Story()
    story.publish("m")
    story.server.waiting.append("m")
    cell = story.judge()
    assert (cell.lost, cell.seconds_to_recover) == (0, None)
    assert {miss.check for miss in cell.misses} == {"time to recover", "progress"}


@pytest.mark.parametrize(
    ("name", "seconds", "late"), [("lease", 39, False), ("lease", 41, True), ("row-lock", 31, True)]
)
def test_sql_recovers_within_the_lease_and_thirty_seconds(name, seconds, late):
    story = Story(name)
    story.episode.emptied[name] = HEALED + seconds
    assert story.missed() == ["time to recover"] * late


def test_a_publisher_that_never_recovers_is_found():
    (cell,) = check(Story().history)
    assert [miss.check for miss in cell.misses] == ["time to recover"]


@pytest.mark.parametrize(
    ("server_down", "ready", "degraded", "false"),
    [(False, True, False, True), (False, True, True, False), (True, True, True, True), (True, False, True, False)],
)
def test_a_planted_false_ready_is_found(server_down, ready, degraded, false):
    story = Story(isolates=("a",), server_down=server_down)
    story.health(INJECTED + 5, HEALED, ready=ready, degraded=degraded)
    cell = story.judge()
    assert [miss.check for miss in cell.misses] == ["reports"] * false
    assert cell.seconds_to_show == (5 if degraded else None)


@pytest.mark.parametrize(("clean_from", "missed"), [(HEALED - 6, ["reports"]), (HEALED - 4, [])])
def test_health_may_be_clean_only_once_a_killed_server_is_starting(clean_from, missed):
    story = Story(isolates=("a",), server_down=True, server_starting=HEALED - 5)
    story.health(INJECTED, clean_from, ready=False, degraded=True)
    story.health(clean_from, HEALED)
    assert story.missed() == missed


def test_a_problem_that_outlasts_its_cause_is_found():
    story = Story()
    story.health(INJECTED, ENDED, degraded=True)
    assert story.missed() == ["reports"]


def test_a_delivery_of_a_refused_message_is_found():
    story = Story()
    story.publish("m", result="refused")
    story.call("m", 2)
    assert story.missed() == ["reports"]


def test_a_healthy_dead_letter_is_found():
    story = Story(interrupts=("a",))
    story.publish("m")
    story.server.dead.append("m")
    cell = story.judge()
    assert (cell.healthy_dead_lettered, [miss.check for miss in cell.misses]) == (1, ["attempts"])


@pytest.mark.parametrize(("interrupts", "missed"), [((), ["attempts"]), (("a",), [])])
def test_a_duplicate_needs_a_failure(interrupts, missed):
    story = Story(interrupts=interrupts)
    story.handled("m")
    story.call("m", 20)
    cell = story.judge()
    assert (cell.duplicates, [miss.check for miss in cell.misses]) == (1, missed)


def test_a_crash_is_found():
    story = Story()
    story.history.exits.append(Exit("a-1", 20, "A process crashed."))
    assert story.missed() == ["progress"]


@pytest.mark.parametrize(("name", "missed"), [("one-key", ["order"]), ("lease", [])])
def test_overtaking_is_found_where_order_is_promised(name, missed):
    story = Story(name)
    story.publish("first", 1)
    story.handled("second", 2)
    story.call("first", 5)
    if CONFIGURATIONS[name].transaction:
        story.server.effects.insert(0, "first")
    assert story.missed() == missed


@pytest.mark.parametrize(("second", "missed"), [("m5", ["order"]), ("m1", [])])
def test_an_ordered_table_keeps_the_order_of_each_key_even_after_a_delay(second, missed):
    story = Story("ordered")
    assert (CONFIGURATIONS["ordered"].key_of(second) == CONFIGURATIONS["ordered"].key_of("m7")) == bool(missed)
    story.publish("m7", 1, RETRY)
    story.call("m7", 1.5, "RetryAfter")
    story.handled(second, 2)
    story.call("m7", 6, attempt=2)
    assert story.missed() == missed


@pytest.mark.parametrize(("process", "missed"), [("a-1", ["order"]), ("b-1", [])])
def test_serial_by_allows_a_key_once_per_process(process, missed):
    story = Story("serial")
    for message, where in (("m7", "a-1"), ("m5", process)):
        story.publish(message)
        story.call(message, 2, process=where)
    assert story.missed() == missed


@pytest.mark.parametrize(("interrupts", "missed"), [(("a",), []), ((), ["attempts", "one holder"])])
def test_an_ordered_key_runs_twice_in_a_process_only_after_its_lease_is_lost(interrupts, missed):
    story = Story("ordered", interrupts=interrupts)
    story.publish("m7", 1)
    story.publish("m5", 2)
    story.call("m7", INJECTED - 1, seconds=15)
    story.call("m7", INJECTED + 10, process="b-1", attempt=2)
    story.call("m5", INJECTED + 13.95)
    assert sorted(set(story.missed())) == missed


def test_an_ordered_key_that_overlaps_in_one_process_under_a_valid_lease_is_found():
    story = Story("ordered")
    story.publish("m7", 1)
    story.publish("m5", 2)
    story.call("m7", 3, seconds=2)
    story.call("m5", 4)
    assert sorted(set(story.missed())) == ["one holder", "order"]


@pytest.mark.parametrize(("rows", "missed"), [("11", []), ("12", ["ticks"]), ("", ["ticks"])])
def test_a_tick_may_be_delivered_twice_but_not_published_twice(rows, missed):
    story = Story("serial")
    story.history.ticks = [("serial", 2.0, "tick", row) for row in rows]
    assert story.missed() == missed


def test_effects_out_of_order_are_found():
    story = Story("one-key")
    story.handled("first", 1)
    story.handled("second", 2)
    story.server.effects.reverse()
    assert story.missed() == ["order"]


@pytest.mark.parametrize(
    ("interrupts", "start", "shared"),
    [(("a",), INJECTED + 2, True), (("a",), INJECTED + 9, False), (("b",), INJECTED + 9, True)],
)
def test_a_second_holder_needs_an_expired_lease(interrupts, start, shared):
    story = Story(interrupts=interrupts)
    story.publish("m")
    story.call("m", INJECTED - 1, "Cancelled", seconds=15)
    story.call("m", start, process="b-1", attempt=2)
    assert story.missed() == ["one holder"] * shared


@pytest.mark.parametrize(
    ("name", "before_fault", "after", "early"),
    [
        ("lease", 2, DELAY + 0.2, False),
        ("lease", 2, DELAY - 1, True),
        ("lease", 0.5, 1, False),  # the settlement may not have arrived
        ("hold", 2, DELAY - 1, False),  # the worker kept the delivery
        ("hold", 8, DELAY - 1, True),
    ],
)
def test_an_early_retry_needs_a_documented_cause(name, before_fault, after, early):
    story = Story(name, interrupts=("a",))
    story.publish("m", kind=RETRY)
    story.call("m", INJECTED - before_fault, "RetryAfter")
    story.call("m", INJECTED - before_fault + after, attempt=2)
    assert story.missed() == ["no early retry"] * early


# --- uncounted delays and failed batches


@pytest.mark.parametrize(
    ("name", "attempts", "after", "missed"),
    [
        ("lease", (1, 1), DELAY, []),
        ("lease", (1, 2), DELAY, ["attempts"]),
        ("hold", (MAX_ATTEMPTS, MAX_ATTEMPTS + 1), DELAY, ["attempts"]),
        ("hold", (3, 2), DELAY, ["attempts"]),
        ("lease", (1, 1), DELAY - 1, ["no early retry"]),
        ("plain", (1, 2), DELAY, []),  # Pub/Sub counts every nack
        ("plain", (1, 2), DELAY - 1, ["no early retry"]),
    ],
)
def test_an_uncounted_delay_keeps_its_attempt_and_its_length(name, attempts, after, missed):
    story = Story(name)
    story.publish("m", kind=THROTTLED)
    story.call("m", 2, "RetryAfter", attempt=attempts[0], counted=False)
    story.call("m", 2.1 + after, attempt=attempts[1])
    assert story.missed() == missed


@pytest.mark.parametrize(
    ("name", "delayed", "returned", "missed"),
    [("hold", 2, 7, True), ("hold", 8, 12.5, False), ("lease", 8, 12.5, True), ("lease", 8, 22, False)],
)
def test_only_a_delivery_that_a_fault_may_have_cut_short_explains_a_higher_attempt(name, delayed, returned, missed):
    story = Story(name, interrupts=("a",))
    story.publish("m", kind=THROTTLED)
    story.call("m", delayed, "RetryAfter", counted=False)
    story.call("m", returned, attempt=2)
    assert story.missed() == ["attempts"] * missed


def test_a_message_that_is_dead_lettered_instead_of_delayed_is_found():
    story = Story()
    story.publish("m", kind=THROTTLED)
    story.call("m", 2, "RetryAfter", attempt=MAX_ATTEMPTS, counted=False)
    story.server.dead.append("m")
    cell = story.judge()
    assert [miss.check for miss in cell.misses] == ["attempts"]
    assert cell.exercised == {"uncounted": 1, "uncounted_on_last_attempt": 1}


@pytest.mark.parametrize(
    ("stamp", "interrupts", "shared"), [("2", ("a",), False), ("1", ("a",), True), ("2", (), True)]
)
def test_two_handlers_may_hold_only_different_copies_that_a_fault_has_left(stamp, interrupts, shared):
    story = Story("hold", interrupts=interrupts)
    story.publish("m", kind=THROTTLED)
    story.call("m", INJECTED - DELAY, "RetryAfter", counted=False)
    story.call("m", INJECTED + 1, process="b-1", stamp="1")
    story.call("m", INJECTED + 1, process="b-1", stamp=stamp)
    assert ("one holder" in story.missed()) == shared


@pytest.mark.parametrize(("copy", "missed"), [("1", ["one holder", "no early retry"]), ("2", [])])
def test_a_publish_that_pubsub_stored_twice_is_two_messages(copy, missed):
    story = Story("plain", interrupts=("b",))
    story.publish("m", INJECTED, THROTTLED)
    story.call("m", INJECTED + 1, "RetryAfter", counted=False, copy="1")
    story.call("m", INJECTED + 1, "Cancelled", copy=copy)
    story.call("m", INJECTED + 2, copy=copy)
    assert story.missed() == missed


@pytest.mark.parametrize(("attempt", "dead", "misses"), [(1, False, 0), (2, False, 1), (None, True, 1)])
def test_the_neighbour_of_a_bad_message_pays_nothing(attempt, dead, misses):
    story = Story("lease-batch")
    story.publish("m")
    story.call("m", 2, FAILED, size=2)
    if attempt:
        story.call("m", 3, attempt=attempt)
    story.server.dead += ["m"] * dead
    assert story.missed() == ["attempts"] * misses


@pytest.mark.parametrize(
    ("attempts", "place", "missed"),
    [
        (MAX_ATTEMPTS, "dead", set()),
        (MAX_ATTEMPTS - 1, "dead", {"attempts"}),
        (MAX_ATTEMPTS + 1, "dead", {"attempts"}),
        (1, "waiting", {"progress", "time to recover"}),
        (MAX_ATTEMPTS, None, {"nothing lost"}),
    ],
)
def test_a_bad_message_is_dead_lettered_at_its_limit(attempts, place, missed):
    story = Story("breaker-batch")
    story.publish("m", kind=BAD)
    for attempt in range(1, attempts + 1):
        story.call("m", 1 + attempt, FAILED, attempt=attempt)
    if place:
        getattr(story.server, place).append("m")
    assert set(story.missed()) == missed


# --- the inboxes


@pytest.mark.parametrize(
    ("effects", "records", "missed"),
    [
        (1, 1, []),
        (2, 1, ["effects once"]),
        (1, 0, ["effects once"]),
        (0, 1, ["nothing lost", "effects once"]),
        (0, 0, ["nothing lost"]),
    ],
)
def test_twins_have_one_effect_and_one_record(effects, records, missed):
    story = Story("inbox-pool")
    for message in ("m", "m" + TWIN):
        story.publish(message)
        story.call(message, 2, skipped=message != "m")
    story.server.effects += ["m"] * effects
    story.server.records += ["m"] * records
    assert story.missed() == missed


def test_an_effect_does_not_hide_the_loss_of_a_twin():
    story = Story("inbox-pool")
    story.handled("m")
    story.publish("m" + TWIN)
    assert story.missed() == ["nothing lost"]


@pytest.mark.parametrize(("outcome", "missed"), [("Cancelled", []), ("OperationFailed", ["attempts"])])
def test_an_inbox_waits_for_its_database(outcome, missed):
    story = Story("inbox-pool", interrupts=("a",), isolates=("a",))
    story.handled("m", HEALED)
    story.call("m", INJECTED, outcome)
    assert story.missed() == missed


@pytest.mark.parametrize("degraded", [False, True])
def test_a_worker_that_has_lost_only_its_inbox_may_be_ready_but_not_clean(degraded):
    story = Story("inbox-pool", isolates=("a",), server_down=True)
    story.health(INJECTED, HEALED, degraded=degraded)
    assert story.missed() == ["reports"] * (not degraded)


# --- the breakers


def outage(*, interval=BREAKER_MAX_WAIT, name="breaker-batch", **health):
    """Return a story in which three failures open the breaker, and probes follow at this interval."""
    story = Story(name, service_down=True)
    probes = [INJECTED + 1 + number * interval for number in range(int((HEALED - INJECTED - 2) / interval))]
    for number, time in enumerate([INJECTED + 0.1, INJECTED + 0.2, INJECTED + 0.3, *probes]):
        story.publish(f"m{number}", time)
        story.call(f"m{number}", time, FAILED)
        story.call(f"m{number}", HEALED + 1)
    story.health(INJECTED + 1, HEALED, **{"degraded": True} | health)
    return story


def reasons(story):
    return [miss.reason for miss in story.judge().misses]


def test_a_sound_outage_passes():
    cell = outage().judge()
    assert (cell.misses, cell.exercised) == ((), {"calls_in_outage": 22})


def test_too_many_calls_in_an_outage_are_found():
    assert reasons(outage(interval=1)) == ["A service that was down got too many calls."]


@pytest.mark.parametrize(
    ("name", "process", "found"), [("inbox", "a-1", 1), ("inbox", "b-1", 0), ("inbox-pool", "a-1", 0)]
)
def test_a_call_that_ignores_a_shared_breaker_is_found(name, process, found):
    """The fifth call of a round is one too many."""
    story = outage()
    story.history.configurations[name] = CONFIGURATIONS[name]
    story.history.add_publish(Publish("other", name, "fault", PLAIN, INJECTED))
    for number in (1, 2, 3):
        story.publish(f"new{number}", INJECTED)
        story.call(f"new{number}", INJECTED + 5 + number / 5, FAILED)
        story.call(f"new{number}", HEALED + 1)
    story.call("other", INJECTED + 5.8, FAILED, process=process)
    story.handled("probe", HEALED)
    cell, _ = check(story.history)
    assert [miss.reason for miss in cell.misses] == ["An open breaker did not wait between two calls."] * found


def test_a_breaker_that_has_had_nothing_to_try_may_recover():
    story = outage(interval=HEALED)
    story.history.samples[2:] = []
    story.health(INJECTED + 3, INJECTED + 20)
    for message in ("first", "second"):
        story.publish(message, INJECTED + 20)
        story.call(message, INJECTED + 20, FAILED)
        story.call(message, HEALED + 1)
    assert reasons(story) == []


def test_an_outage_that_health_hides_is_found():
    assert reasons(outage(degraded=False)) == ["Health did not show an outage of the service."]


def test_an_outage_that_health_forgets_is_found():
    story = outage()
    story.health(HEALED - 5, HEALED)
    assert reasons(story) == ["Health did not show an outage of the service."]


def test_a_worker_that_an_outage_makes_unready_is_found():
    assert reasons(outage(ready=False)) == ["A worker was unready during an outage of the service."]


def test_a_dead_letter_from_an_outage_is_found():
    story = outage()
    story.history.calls["m0"].pop()
    story.server.dead.append("m0")
    assert reasons(story) == ["A healthy message was dead-lettered."]


@pytest.mark.parametrize(("seconds", "bad_probe", "late"), [(4, False, False), (6, False, True), (6, True, False)])
def test_work_resumes_within_the_longest_wait(seconds, bad_probe, late):
    story = outage()
    story.handled("probe", HEALED)
    for calls in story.history.calls.values():
        calls[-1].start, calls[-1].end = HEALED + seconds, HEALED + seconds + 0.1
    if bad_probe:
        story.publish("bad", kind=BAD)
        story.call("bad", HEALED + 1, FAILED, attempt=MAX_ATTEMPTS)
        story.server.dead.append("bad")
    (cell,) = check(story.history)
    assert [miss.check for miss in cell.misses] == ["time to recover"] * late


def test_a_call_ends_with_its_process():
    history = History({})
    record = {"event": "called", "time": 1, "process": "a-1", "call": 0, "message": "m", "attempt": 1, "intact": True}
    history.add(record | {"size": 1, "copy": "", "stamp": ""})
    history.add_exit(Exit("a-1", 5))
    assert history.calls["m"] == [Call("m", "a-1", 1, 1, 5, None)]


LEVEL = soak.Usage("a-1", descriptors=50, threads=5, tasks=200, megabytes=80)


def test_a_soak_ignores_the_warm_up():
    assert soak.judge([attrs.evolve(LEVEL, megabytes=40, tasks=9)] * 6 + [LEVEL] * 24)[1] == []


@pytest.mark.parametrize("figure", ["descriptors", "threads", "tasks", "megabytes"])
def test_a_soak_finds_one_leak_per_reconnect(figure):
    usage = [attrs.evolve(LEVEL, **{figure: getattr(LEVEL, figure) + number}) for number in range(30)]
    assert len(soak.judge(usage)[1]) == 1


def test_a_soak_does_not_pass_by_restarting():
    assert soak.judge([LEVEL] * 15 + [attrs.evolve(LEVEL, process="a-2")] * 15)[1] == ["The process was replaced."]


@pytest.mark.parametrize(("job", "missed"), [(0, []), (9, ["attempts", "one holder"])])
def test_an_app_may_have_two_copies_only_of_a_message_that_a_job_has_forwarded(job, missed):
    message = next(each for each in map(str, range(100)) if CONFIGURATIONS["app"].job_of(each) == job)
    story = Story("app")
    story.publish(message)
    story.call(message, 2)
    story.call(message, 2, process="b-1")
    assert story.missed() == missed


@pytest.mark.parametrize(("attempt", "missed"), [(4, ["attempts"]), (5, []), (MAX_ATTEMPTS, ["attempts"])])
def test_an_app_dead_letters_a_bad_message_at_its_default_limit(attempt, missed):
    story = Story("app")
    story.publish("m", kind=BAD)
    story.call("m", 2, FAILED, attempt=attempt)
    story.server.dead.append("m")
    assert story.missed() == missed


def without_server(name, seconds, **effects):
    """Return a story in which both workers lose their server for this long, with the message `m` in its queue."""
    story = Story(name, outage=True, interrupts=("a", "b"), **effects)
    story.episode.injected = HEALED - seconds
    story.publish("m")
    if CONFIGURATIONS[name].transaction:
        story.server.effects.append("m")
    return story


@pytest.mark.parametrize("first", ["Ack", "Cancelled"])
@pytest.mark.parametrize(
    ("name", "seconds", "missed"),
    [
        ("job-trio", 15, ["repeats", "attempts"]),
        ("job-def-batch", 15, ["repeats", "attempts"]),
        ("job-trio", 16, []),
        ("lease", 3, ["repeats", "attempts"]),
        ("lease", 4, []),
        ("plain", 0, ["repeats"]),
        ("row-lock", 0, []),
        ("hold", 0, []),
    ],
)
def test_a_planted_repeat_within_the_margin_of_a_lease_is_found(name, seconds, first, missed):
    story = without_server(name, seconds)
    story.call("m", 2, first, seconds=HEALED - 2)
    story.call("m", HEALED + 9, attempt=2, process="b-1")
    assert story.missed() == missed


def test_a_planned_outage_is_judged_even_if_the_lab_ends_it_late():
    story = without_server("job-trio", 16, planned=15)
    story.call("m", 2, "Cancelled")
    story.call("m", HEALED)
    assert story.missed() == ["repeats"]


@pytest.mark.parametrize(
    ("first", "fields", "attempt"),
    [("Retry", {}, 2), ("RetryAfter", {}, 2), ("RetryAfter", {"counted": False}, 1), (FAILED, {}, 2)],
)
@pytest.mark.parametrize("extra", [0, 1])
def test_only_a_failure_uses_an_attempt_in_a_short_outage(first, fields, attempt, extra):
    story = without_server("job-trio", 15)
    story.call("m", 2, first, **fields)
    story.call("m", HEALED, attempt=attempt + extra)
    assert story.missed() == ["attempts"] * extra


def test_an_attempt_that_no_handler_saw_is_found():
    story = without_server("job-trio", 15)
    story.call("m", HEALED, attempt=2)
    assert story.missed() == ["attempts"]


@pytest.mark.parametrize(
    ("name", "first", "ended", "attempt", "missed"),
    [
        ("job-tx", "OperationalError", HEALED + 8, 1, []),
        ("job-tx", "Ack", HEALED - 5, 1, []),
        ("job-tx", "OperationalError", HEALED + 8, 2, ["attempts"]),
        ("job-tx", "Ack", 3, 1, ["repeats"]),
        ("job-tx-last", "OperationFailed", HEALED - 5, 1, []),
        ("job-tx-last", "Cancelled", HEALED - 5, 1, ["repeats"]),
        ("job-tx-last", "Ack", HEALED + 8, 1, ["repeats"]),
    ],
)
def test_only_a_handler_inside_its_transaction_is_called_again(name, first, ended, attempt, missed):
    story = without_server(name, 15)
    story.call("m", 2, first, seconds=ended - 2)
    story.call("m", HEALED + 9, attempt=attempt)
    assert story.missed() == missed


@pytest.mark.parametrize(
    ("first", "attempt", "missed"), [("Cancelled", 1, []), ("Cancelled", 2, ["attempts"]), ("Ack", 1, ["repeats"])]
)
def test_the_only_worker_repeats_no_finished_job_after_a_long_outage(first, attempt, missed):
    story = without_server("alone", 40)
    story.call("m", 2, first, seconds=30)
    story.call("m", HEALED, attempt=attempt)
    assert story.missed() == missed


@pytest.mark.parametrize(
    ("called", "clean", "missed"), [(2.9, 5, []), (3.1, 5, ["time to recover"]), (2.9, 7, ["reports"])]
)
def test_a_late_return_to_work_is_found(called, clean, missed):
    story = without_server("job-trio", 15, resumes_within=3)
    story.call("m", HEALED + called)
    story.health(HEALED - 10, HEALED + clean, degraded=True)
    (cell,) = check(story.history)  # without the probe, which would be work
    assert [miss.check for miss in cell.misses if not miss.reason.startswith("Recovery")] == missed


@pytest.mark.parametrize(
    ("name", "ended", "missed"), [("job-asyncio", 39, []), ("job-asyncio", 41, ["one holder"]), ("job-def", 41, [])]
)
def test_a_worker_that_is_cut_off_must_give_up_first(name, ended, missed):
    story = Story(name, interrupts=("a",), isolates=("a",))
    story.publish("m")
    story.call("m", 2, "Cancelled", seconds=ended - 2)
    story.call("m", 40, attempt=2, process="b-1")
    assert story.missed() == missed


@pytest.mark.parametrize(("same_key", "missed"), [(True, ["order"]), (False, [])])
def test_the_effects_of_each_key_keep_their_order(same_key, missed):
    story = Story("job-tx-ordered")
    key_of = CONFIGURATIONS["job-tx-ordered"].key_of
    story.handled("m", 1)
    story.handled(next(each for each in map(str, range(100)) if (key_of(each) == key_of("m")) == same_key), 2)
    story.server.effects.reverse()
    assert story.missed() == missed


def ids_where(function, value, count):
    """Return so many ids for which a method of a configuration has this value."""
    return [each for each in map(str, range(1000)) if function(each) == value][:count]


def limited(name, starts, seconds=0.01, kind=PLAIN, **effects):
    """Return a story with a call at each of these times. Under a limit for each key, all have one key."""
    story = Story(name, **effects)
    key_of = CONFIGURATIONS[name].key_of
    for message, start in zip(ids_where(key_of, key_of("0"), len(starts)), starts, strict=True):
        story.publish(message, start - 0.5, kind)
        story.call(message, start, seconds=seconds)
    return story


@pytest.mark.parametrize("name", ["limit", "limit-keys"])
@pytest.mark.parametrize(("extra", "missed"), [(0, []), (1, ["limits"])])
def test_a_call_beyond_a_limits_slots_is_found(name, extra, missed):
    starts = [2 + number / 5 for number in range(CONFIGURATIONS[name].slots + extra)]
    assert limited(name, starts, seconds=2).missed() == missed


@pytest.mark.parametrize(
    ("name", "later", "missed"),
    [("limit", 20, ["limits"]), ("limit", 30, []), ("limit-keys", 2, ["limits"]), ("limit-keys", 7, [])],
)
def test_a_worker_that_is_frozen_keeps_its_slots_until_they_expire(name, later, missed):
    story = limited(name, [INJECTED - 1] * CONFIGURATIONS[name].slots + [INJECTED + later], 35, interrupts=("a",))
    assert [each for each in story.missed() if each == "limits"] == missed


@pytest.mark.parametrize("name", ["limit", "limit-keys"])
@pytest.mark.parametrize(("extra", "missed"), [(1, []), (2, ["limits"])])
def test_a_second_with_too_many_starts_is_found(name, extra, missed):
    starts = [2 + number / 50 for number in range(CONFIGURATIONS[name].rate + extra)]
    assert limited(name, starts).missed() == missed


@pytest.mark.parametrize(("last", "missed"), [(20, []), (23, ["limits"])])
def test_a_slot_that_has_not_come_back_is_found(last, missed):
    assert limited("limit", [20, 20, last], seconds=2, kind=OUTLASTS, filled=21).missed() == missed


@pytest.mark.parametrize("name", ["limit", "limit-keys"])
@pytest.mark.parametrize(
    ("start", "attempt", "missed"), [(20.9, 1, []), (21.2, 1, ["limits"]), (30.1, 1, []), (30.1, 2, ["attempts"])]
)
def test_a_slow_down_stops_calls_and_uses_no_attempt(name, start, attempt, missed):
    story = limited(name, [31, start], refuses_calls=True)
    refused, other = story.history.calls
    story.call(refused, 20, "RetryAfter", delay=10, counted=False, slows_down=True)
    story.history.calls[other][0].attempt = attempt
    assert story.missed() == missed


@pytest.mark.parametrize(
    ("start", "problem", "missed"),
    [(0.5, "limit 'api-apart'", []), (2, "limit 'api-apart'", ["limits"]), (0.5, "something else", ["reports"])],
)
def test_a_limit_must_wait_for_its_database_and_say_so(start, problem, missed):
    story = limited("api-apart", [INJECTED + start], limits_down=True, server_starting=HEALED)
    for worker in "abc":
        story.history.samples.append(Sample(f"{worker}-1", story.name, HEALED - 1, True, True, (problem,)))
    assert story.missed() == missed


@pytest.mark.parametrize(("start", "missed"), [(24, []), (26, ["progress"])])
def test_a_job_that_gets_nothing_of_a_shared_limit_is_found(start, missed):
    story = Story("limit", turn_within=5)
    job_of = CONFIGURATIONS["limit"].job_of
    for second, message in enumerate(ids_where(job_of, 0, 10)):
        story.handled(message, 20 + second)
    (starved,) = ids_where(job_of, 1, 1)
    story.publish(starved, 20)
    story.call(starved, start)
    assert story.missed() == missed


@pytest.mark.parametrize("kind", [POSTPONED, DELAYED])
@pytest.mark.parametrize(
    ("waited", "extra_attempts", "missed"),
    [(LONG_DELAY + 1, 0, []), (LONG_DELAY - 1, 0, ["no early retry"]), (LONG_DELAY + 1, 1, ["attempts"])],
)
def test_a_long_delay_keeps_its_due_time_and_its_attempt_in_any_copy(kind, waited, extra_attempts, missed):
    story = Story("app", interrupts=("a", "b"), long_delays=True)
    story.history.configurations["app"] = of_server("pubsub")["app"]
    story.health(0, HEALED + 70, degraded=True)  # excuses the wait, because the story has no other traffic
    story.publish(POSTPONED, kind=POSTPONED)
    story.call(POSTPONED, 1.1, "RetryAfter", delay=LONG_DELAY, copy="original")
    story.publish(DELAYED, kind=DELAYED)
    for each, attempt in ((POSTPONED, 2), (DELAYED, 1)):
        if each == kind:
            story.call(each, 1 + waited, attempt=attempt + extra_attempts, copy="returned")
        else:
            story.call(each, 2 + LONG_DELAY, attempt=attempt, copy="returned")
    assert story.missed() == missed


def test_a_run_without_long_delays_shows_nothing_about_them():
    story = Story("app-classic", long_delays=True)
    assert story.missed() == ["no early retry"]


def test_a_long_delay_must_outlast_the_faults():
    story = Story("app-classic", long_delays=True, calm_from=LONG_DELAY + 5)
    story.publish("m", kind=POSTPONED)
    story.call("m", 1.1, "RetryAfter", delay=LONG_DELAY)
    story.call("m", LONG_DELAY + 2, attempt=2)
    assert story.missed() == ["no early retry"]
