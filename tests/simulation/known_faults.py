"""Short histories of faults that the library once had, each with the check that found it.

Run as a program, this prints which of the histories in `RELEASED` fail their checks on the code in PYTHONPATH.
"""

import json
import sys

from tests.simulation.history import History, play

RELEASE = "e3fbd54"

# fmt: off
RELEASED = {
    "an operator's call closes a runtime's connection": ("a_runtime_stops_only_for_a_reason", History(82, 2, [
        ("replay", {"ticks": 8}),
        ("start", {}),
    ])),
    "operators' calls close each other's connection": ("an_operators_call_fails_only_for_a_fault", History(172, 1, [
        ("list_dead", {}),
        ("replay", {}),
    ])),
    "a paused subscription gives up": ("a_runtime_stops_only_for_a_reason", History(131, 1, [
        ("start", {"then": 100}),
        ("refuse_link", {"seconds": 900}),
        ("pause", {"then": 700}),
    ])),
    "isolation stops the intake in silence": ("progress_or_a_reason", History(0, 1, [
        ("start", {"process": 1, "limit": 1, "then": 2}),
        ("publish", {"seconds": 7200, "then": 2}),
        ("start", {"worker": 1, "concurrency": 4, "then": 2}),
        ("publish", {"seconds": 7200, "then": 2}),
        ("drain", {"then": 20}),
        ("publish", {"count": 9, "then": 700}),
    ])),
    "isolation waits to fill a batch of one": ("a_batch_that_cannot_grow_does_not_wait", History(20, 2, [
        ("start", {"size": 3, "wait": 45}),
        ("publish", {"count": 9, "result": "crash"}),
    ])),
    "one suspect stops every worker": ("one_message_stops_at_most_one_worker", History(0, 1, [
        ("start", {"process": 1, "limit": 1, "then": 2}),
        ("publish", {"seconds": 7200, "then": 2}),
        ("start", {"worker": 1, "concurrency": 4, "rate": 0.2, "then": 2}),
        ("start", {"worker": 2, "concurrency": 4, "rate": 0.2, "then": 2}),
        ("publish", {"count": 3, "seconds": 7200, "then": 20}),
        ("drain", {}),
        ("kill", {"process": 1, "then": 20}),
        ("publish", {"count": 9, "then": 700}),
    ])),
    "restarts dead-letter a healthy job": ("no_healthy_message_is_dead_lettered", History(16, 1, [
        ("publish", {"seconds": 7200}),
        ("start", {"then": 2}),
        ("restart", {"then": 100}),
        ("drain", {"then": 100}),
    ])),
}

UNRELEASED = {
    "a suspect and another key take turns for ever": ("the run", History(0, 1, [
        ("publish", {"result": "crash", "seconds": 1}),
        ("start", {"tenant": (2, None), "concurrency": 2, "limit": 1, "then": 1.5}),
        ("publish", {"then": 20}),
    ])),
    "an empty release hides stuck handlers": ("stuck_handlers_are_reported", History(0, 1, [
        ("start", {"concurrency": 2, "process": 1, "then": 2}),
        ("publish", {"seconds": 7200, "then": 2}),
        ("publish", {"seconds": 7200, "then": 2}),
        ("start", {"worker": 1, "then": 700}),
        ("publish", {"result": "crash"}),
        ("publish", {"result": "crash", "then": 100}),
    ])),
    "runtimes that share a broker stop together": ("a_runtime_stops_only_for_a_reason", History(11, 1, [
        ("start", {"then": 2}),
        ("start", {"worker": 1, "queues": "ab", "then": 2}),
        ("drain", {"ticks": 1}),
        ("drain", {"worker": 1, "then": 20}),
    ])),
    "waits for the turn to isolate add up in silence": ("progress_or_a_reason", History(22, 2, [
        ("start", {"worker": 2, "process": 1, "lease": 600}),
        ("start", {"worker": 1, "queues": "ab", "concurrency": 2, "lease": 600, "then": 2}),
        ("publish", {"process": 0, "ticks": 8}),
        ("publish", {"count": 9, "seconds": 7200, "process": 0, "then": 700, "ticks": 3}),
        ("start", {"process": 1, "concurrency": 4, "limit": 3}),
        ("break_connection", {}),
        ("publish", {"then": 100}),
        ("kill", {"process": 1}),
        ("publish", {"then": 700}),
    ])),
    "a suspect runs beside a refused dead letter": ("a_suspect_is_handled_alone", History(0, 1, [
        ("start", {"concurrency": 2, "limit": 3, "process": 1, "then": 2}),
        ("start", {"worker": 1, "limit": 1, "then": 2}),
        ("refuse_dead_letters", {"seconds": 900}),
        ("publish", {"seconds": 30, "result": "dead letter", "then": 2}),
        ("publish", {"result": "crash", "seconds": 1, "then": 100}),
    ])),
    "a suspect runs although an outage keeps others leased": ("a_suspect_is_handled_alone", History(1010, 1, [
        ("publish", {"count": 9, "seconds": 1000, "result": "crash"}),
        ("start", {"concurrency": 4}),
        ("start", {"then": 4000}),
        ("start", {"worker": 1, "concurrency": 4, "lease": 600, "then": 0.5}),
        ("cut_off", {"disconnects": True}),
        ("start", {"then": 20}),
    ])),
    "wait_until misses a pause during a drain": ("states_agree_with_the_server", History(38, 3, [
        ("start", {}),
        ("watch", {}),
        ("publish", {"seconds": 1000, "then": 0.001}),
        ("restart", {"then": 0.001}),
        ("pause", {"then": 2}),
    ])),
    "a link that breaks during start-up is shown as attached": ("states_agree_with_the_server", History(112, 1, [
        ("publish", {}),
        ("start", {"concurrency": 4, "then": 2}),
        ("start", {"worker": 1, "queues": "ab", "ticks": 3}),
        ("break_connection", {}),
    ])),
    "an outage outlasts the end of an isolation": ("a_long_outage_costs_only_what_others_take", History(191, 3, [
        ("start", {"process": 1}),
        ("cut_off", {"seconds": 900, "then": 100}),
        ("pause", {"then": 2, "ticks": 3}),
        ("start", {"worker": 2, "queues": "ab", "limit": 3, "lease": 60, "patient": True}),
        ("resume", {"worker": 2, "then": 20}),
        ("publish", {"count": 3, "result": "crash", "process": 0, "then": 20}),
        ("publish", {"then": 700}),
        ("publish", {"process": 0, "then": 20}),
        ("publish", {"queue": "b", "count": 9, "seconds": 30}),
        ("watch", {"then": 100}),
        ("publish", {"then": 20}),
        ("watch", {"then": 20}),
        ("cut_off", {"seconds": 100, "then": 100}),
    ])),
    "turns that pass during an isolation excuse a late start": ("no_limit_has_too_many_starts", History(89, 1, [
        ("start", {"concurrency": 2, "tenant": (5, None), "vendor": (3, 20)}),
        ("cut_off", {}),
        ("publish", {"count": 9, "result": "crash", "slows": "vendor"}),
        ("break_link", {"then": 2}),
    ])),
    "a closing job becomes a second probe": ("an_open_breaker_starts_only_a_probe", History(177, 1, [
        ("start", {"queues": "ab", "lease": 60, "breaker": True}),
        ("start", {"worker": 2, "queues": "b", "breaker": True, "ticks": 8}),
        ("publish", {"result": "refused", "times": 99}),
        ("publish", {"queue": "b", "then": 700, "ticks": 2}),
        ("run_now", {}),
        ("open_set", {"count": 0}),
        ("publish", {"queue": "b", "seconds": 1000, "ticks": 5}),
    ])),
    "a full limit hides the end of an outage": ("states_agree_with_the_server", History(0, 1, [
        ("publish", {"seconds": 150}),
        ("start", {"vendor": (1, None), "then": 2}),
        ("start", {"worker": 1, "process": 1, "vendor": (1, None), "lease": 600, "then": 2}),
        ("cut_off", {"process": 1, "seconds": 20, "then": 10}),
        ("publish", {"then": 130}),
    ])),
    "a cancellation takes a job whose lease has expired": ("a_long_outage_costs_only_what_others_take", History(0, 3, [
        ("start", {"lease": 60}),
        ("track", {"seconds": 1, "then": 0.001}),
        ("cut_off", {"seconds": 100, "then": 20}),
        ("cancel_ticket", {"then": 41}),
    ])),
    "a running job is deleted during an outage": ("a_short_outage_costs_nothing", History(303, 2, [
        ("start", {"lease": 60}),
        ("open_set", {"seconds": 1000}),
        ("cut_off", {"then": 20}),
        ("delete_jobs", {"running": True, "then": 20}),
    ])),
    "cancelled jobs that wait for their keys fill the slots": ("progress_or_a_reason", History(895, 1, [
        ("start", {"concurrency": 4, "keys": 2}),
        ("publish", {"count": 9, "seconds": 7200}),
        ("open_set", {"count": 3}),
        ("open_set", {"adds": 3}),
        ("open_set", {"count": 3}),
        ("open_set", {}),
        ("restart", {"then": 700}),
        ("publish", {"count": 9}),
        ("publish", {"count": 9}),
        ("cancel_set", {"then": 20}),
        ("cut_off", {"then": 20}),
    ])),
    "a suspect that makes way is released again and again": ("progress_or_a_reason", History(676, 2, [
        ("start", {"queues": "ab", "size": 5, "lease": 60, "ticks": 5}),
        ("start", {"worker": 2, "process": 2, "queues": "b", "concurrency": 2, "then": 2}),
        ("replay", {}),
        ("cut_off", {"seconds": 300, "disconnects": True}),
        ("publish", {"queue": "b", "count": 9, "seconds": 1000, "result": "crash", "process": 0, "then": 4000}),
    ])),
}
# fmt: on

if __name__ == "__main__":
    failures = {name: play(history, [check]) for name, (check, history) in RELEASED.items()}
    json.dump({name: failure and failure.check for name, failure in failures.items()}, sys.stdout)
