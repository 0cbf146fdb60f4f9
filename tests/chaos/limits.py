"""Trials of limits, each with a server, three workers and a backlog of its own."""

import time
from contextlib import contextmanager

import attrs

from tests.chaos.backends.choose import open_backend
from tests.chaos.checker import SHARE_EXPIRY, Case
from tests.chaos.configurations import SQL, Configuration
from tests.chaos.faults import Fault, replace_worker, restart_worker
from tests.chaos.lab import ALL_WORKERS, START_TIMEOUT, open_lab
from tests.chaos.messages import OUTLASTS, PLAIN

SERVERS = (*SQL, "rabbitmq")
BACKLOG = 2000
WARM_UP = 3.0
"""The seconds for which the workers use their limits before anything happens to them."""
SLOW_DOWN = 10.0
OUTAGE = 60.0
FILLING = 5.0
"""The seconds within which waiting messages must occupy every slot that is free."""
WORKING_OFF = 180.0


def _on_each_server(name, **fields):
    """Return an app with a limit on the databases, and on RabbitMQ too unless it needs a queue table."""
    fields |= {"workers": ALL_WORKERS, "concurrency": 8, "work": 0.05}
    on_databases = Configuration(name, SQL, claim="lease", **fields)
    if on_databases.tenants or on_databases.limits_apart:
        return [on_databases]
    return [on_databases, Configuration(name, ("rabbitmq",), delays="Native", **fields | {"limits_apart": True})]


CONFIGURATIONS = (
    *_on_each_server("slots", app_jobs=2, slots=4),
    *_on_each_server("rate", app_jobs=2, slots=10, rate=50),
    *_on_each_server("key-slots", app_jobs=1, tenants=2, slots=2),
    *_on_each_server("key-rate", app_jobs=1, tenants=10, slots=2, rate=5),
    *_on_each_server("api", app_jobs=2, rate=20),
    *_on_each_server("key-api", app_jobs=1, tenants=2, rate=10),
    *_on_each_server("api-apart", app_jobs=2, slots=10, rate=20, limits_apart=True),
    *_on_each_server("shared", app_jobs=2, slots=10),
)


def _flood(lab, count, kind=PLAIN, job=None):
    """Publish so many messages to each configuration, and wait for the server's answers."""

    def answered():
        return sum(each.end <= time.monotonic() for each in lab.history.publishes.values())

    expected = answered() + count * len(lab.history.configurations)
    lab.publish("flood", count=count, kind=kind, job=job)
    assert lab.wait(START_TIMEOUT, lambda: answered() >= expected), "the backlog was not published"


@contextmanager
def _paused(lab):
    for role in lab.workers:
        lab.children[role].tell("pause")
    yield
    for role in lab.workers:
        lab.children[role].tell("resume")


def _start_with_backlog(lab, count, job=None):
    with _paused(lab):
        _flood(lab, count, job=job)
    lab.wait(WARM_UP)
    lab.inject()


def _work_off(lab):
    def is_done():
        time.sleep(0.5)  # looking is work, and the workers need the CPU
        return all(lab.history.conclusions(each.message) for each in lab.history.publishes.values() if each.confirmed)

    lab.wait(WORKING_OFF, is_done)


def kill_and_deploy(lab):
    """Kill one worker and replace each in turn. Then let long calls show how many slots there are."""
    _start_with_backlog(lab, BACKLOG)
    replace_worker(lab)
    expired = time.monotonic() + SHARE_EXPIRY
    lab.wait(START_TIMEOUT, lab.have_started)
    for role in reversed(lab.workers):
        restart_worker(lab, role)
    _work_off(lab)
    lab.wait(expired - time.monotonic())
    _flood(lab, 60, OUTLASTS)
    lab.wait(FILLING)
    lab.episode.filled = time.monotonic()
    lab.end_long_calls(OUTLASTS)
    _work_off(lab)


def too_many_requests(lab):
    """The API that the handlers call answers 429, and says for how long."""
    _start_with_backlog(lab, 200)
    lab.refuse_calls(SLOW_DOWN)
    lab.wait(SLOW_DOWN)
    _work_off(lab)


def database_down(lab):
    _start_with_backlog(lab, 200)
    with lab.backend.without_limits():
        lab.inject()
        lab.wait(OUTAGE)
        lab.episode.server_starting = time.monotonic()


def second_job(lab):
    """One job fills the limit, and then the other gets work too."""
    _start_with_backlog(lab, BACKLOG, job=0)
    _flood(lab, BACKLOG // 2, job=1)
    _work_off(lab)


@attrs.frozen
class Trial:
    name: str
    apply: object
    configurations: tuple
    effects: dict
    servers: tuple = SERVERS

    def play(self, server, configurations, folder, seed):
        """Run a server and the processes with those of the configurations that belong here, and return the history."""
        chosen = {each.name: each for each in configurations if each.name in self.configurations}
        with open_backend(server, chosen, folder) as backend, open_lab(backend, folder, seed) as lab:
            lab.play(Fault(self.name, self.apply, effects=self.effects, lead_in=False))
            return lab.finish()


_DOWN = {"limits_down": True, "interrupts": ALL_WORKERS}
TRIALS = {
    each.name: each
    for each in (
        Trial("kill-and-deploy", kill_and_deploy, ("slots", "rate", "key-slots", "key-rate"), {"interrupts": ("a",)}),
        Trial("too-many-requests", too_many_requests, ("api", "key-api"), {"refuses_calls": True}),
        Trial("database-down", database_down, ("api", "key-api", "api-apart"), _DOWN),
        Trial("second-job", second_job, ("shared",), {"turn_within": 5.0}),
    )
}

_COLUMNS = ("Trial", "Configuration", "Messages", "Most at once", "Most in a second", "Seconds into a slow-down")
_COLUMNS += ("Longest wait of a job", "Dead letters", "Result")
HEADING = f"| {' | '.join(_COLUMNS)} |\n|{' --- |' * len(_COLUMNS)}"


def line(history, cells):
    """Return a trial's lines in the table under `HEADING`."""
    (episode,) = history.episodes
    lines = []
    for cell in cells:
        case = Case(history, episode, history.configurations[cell.configuration])
        late = max((seconds for _, seconds in case.starts_in_slow_downs()), default=0.0)
        figures = [
            f"`{episode.fault}`",
            f"`{cell.configuration}`",
            cell.messages,
            f"{max((count for _, count in case.calls_at_once()), default=0)} of {case.configuration.slots or '–'}",
            f"{max((count for _, count in case.starts_in_a_second()), default=0)} of {case.configuration.rate or '–'}",
            f"{late:.2f}" if episode.refuses_calls else "–",
            f"{case.longest_wait_of_a_job():.1f}" if episode.turn_within else "–",
            len(case.leftovers.dead),
            "**miss**" if cell.misses else "passes",
        ]
        lines.append(f"| {' | '.join(map(str, figures))} |")
    return "\n".join(lines)
