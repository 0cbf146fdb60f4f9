"""Outages of a database, which an app with default settings must ride out while its handlers run.

Each has a server and processes of its own. It begins in the worst phase: just before the first leases are renewed.
"""

import time
from contextlib import contextmanager

import attrs

from tests.chaos.backends.outages import LOCK_TIMEOUT, POOLER, REPLICA, backend_for
from tests.chaos.checker import Case
from tests.chaos.configurations import DEFAULT_LEASE, SQL_SERVERS
from tests.chaos.faults import A, Fault
from tests.chaos.lab import EVERYONE, START_TIMEOUT, WORKERS, open_lab
from tests.chaos.messages import COMES_DUE, ENDS_DURING, LONG_KINDS, MIX, OUTLASTS
from tests.chaos.network import Proxy

SURGE = (OUTLASTS, OUTLASTS, ENDS_DURING, ENDS_DURING, COMES_DUE)
"""The first messages of every job."""
SLOWDOWN = 6
"""Gives each job a further message about every two seconds."""
BEFORE_RENEWAL = 0.3
"""The seconds between the start of an outage and the renewal that it prevents."""
RESUMES_WITHIN = 3.0
NOTICE = 8.0
"""The seconds within which health must show an outage that causes errors. A broker reports none for the first five."""
LOGIN_RETRY = 15.0
"""PgBouncer's default `server_login_retry`: how long it refuses its clients after a login to the server has failed."""
WATCH = 8.0
"""The least seconds for which long calls go on after an outage."""


def _until(lab, moment):
    lab.wait(moment - time.monotonic() - 0.1)
    time.sleep(max(moment - time.monotonic(), 0))


# Each of these context managers begins a fault, and ends it on exit. Where a server takes time to return, the proxies
# refuse connections until the end, so that the fault's length does not depend on the machine.


@contextmanager
def restart(lab):
    lab.backend.stop()
    lab.network.apply(EVERYONE, Proxy.refuse)
    lab.backend.start()
    yield
    lab.network.apply(EVERYONE, Proxy.heal)


@contextmanager
def restart_behind_pooler(lab):
    lab.backend.stop()
    yield
    lab.backend.start()


@contextmanager
def switchover(lab):
    with lab.backend.switching_over():
        yield
    lab.network.apply(EVERYONE, Proxy.lead_to, lab.backend.server.url)


@contextmanager
def _replaced(lab):
    """Promote the replica of a server that no process reaches. As with a synchronous one, no commit is lost."""
    old = lab.backend.server
    lab.wait(0.5)  # for the statements that it has received
    lab.backend.promote()
    old.stop(crash=True)
    yield
    lab.network.apply(EVERYONE, Proxy.lead_to, lab.backend.server.url)
    lab.network.apply(EVERYONE, Proxy.heal)


def promotion(lab):
    lab.network.apply(EVERYONE, Proxy.refuse)
    lab.network.apply(EVERYONE, Proxy.cut)
    return _replaced(lab)


def silent_promotion(lab):
    """The server's machine vanishes: open connections fall silent for ever, and new ones hang until the end."""
    lab.network.apply(EVERYONE, Proxy.freeze)
    lab.network.apply(EVERYONE, Proxy.abandon, "client")
    return _replaced(lab)


def migration(lab):
    return lab.backend.migrating()


@contextmanager
def revoked_grant(lab):
    lab.backend.set_revoked(on=True)
    yield
    lab.backend.set_revoked(on=False)


@contextmanager
def cut_off(lab):
    lab.network.apply(A, Proxy.black_hole, "server")
    yield
    lab.network.apply(A, Proxy.heal)


@attrs.frozen
class Outage:
    name: str
    lasting: object
    """A function of the lab that returns the fault as a context manager."""
    seconds: float
    extra: str | None = None
    """What the server needs; see `Production`."""
    lease: float = DEFAULT_LEASE
    workers: tuple = WORKERS
    effects: dict = attrs.field(factory=dict)
    """The fields in which its `Episode` differs from that of other outages."""
    servers: tuple = SQL_SERVERS

    def play(self, server, jobs, folder, seed):
        """Run a server and the processes under this outage, and return the history."""
        jobs = {each.name: attrs.evolve(each, lease_length=self.lease, workers=self.workers) for each in jobs}
        effects = {"outage": True, "planned": self.seconds, "notice": NOTICE, "resumes_within": RESUMES_WITHIN}
        effects |= {"interrupts": self.workers, "isolates": self.workers, **self.effects}
        backend = backend_for(server, jobs, folder, self.extra)
        with backend.running(), open_lab(backend, folder, seed) as lab:
            lab.play(Fault(self.name, self._apply, effects=effects, lead_in=False))
            return lab.finish()

    def _apply(self, lab):
        episode = lab.episode
        self._start_long_calls(lab)
        lab.publish("slow_down", factor=SLOWDOWN)
        lab.publish("use", kinds=MIX)
        lease_ends = lab.backend.shortest_lease() + time.monotonic()
        _until(lab, lease_ends - self.lease * 2 / 3 - BEFORE_RENEWAL)
        lab.inject()
        episode.lease_left = lease_ends - episode.injected
        with self.lasting(lab):
            lab.wait(1)
            lab.end_long_calls(ENDS_DURING)
            _until(lab, episode.injected + self.seconds)
            episode.server_starting = time.monotonic()
        episode.healed = time.monotonic()
        _until(lab, max(lease_ends + 2, episode.healed + WATCH))
        lab.end_long_calls(OUTLASTS)

    def _start_long_calls(self, lab):
        """Have every job's long messages handled by the workers that the outage will reach."""
        spared = [lab.children[role] for role in lab.workers if role not in lab.episode.interrupts]

        def all_are_running():
            long = [each.message for each in lab.history.publishes.values() if each.kind in LONG_KINDS]
            expected = sum(kind in LONG_KINDS for kind in SURGE) * len(lab.history.configurations)
            return sum(message in lab.history.calls for message in long) == expected

        for worker in spared:
            worker.tell("pause")
        lab.wait(len(spared))
        lab.publish("surge", kinds=SURGE, delay=self.lease / 3 + 1)
        assert lab.wait(START_TIMEOUT, all_are_running), "the long calls did not start"
        for worker in spared:
            worker.tell("resume")


_DOWN = {"server_down": True}
_SILENT = {"notice": 30.0}
OUTAGES = {
    each.name: each
    for each in (
        Outage("restart", restart, 15, effects=_DOWN),
        Outage(
            "pooled-restart",
            restart_behind_pooler,
            2,
            POOLER,
            effects={"resumes_within": LOGIN_RETRY + RESUMES_WITHIN},
            servers=("postgres",),
        ),
        Outage("switchover", switchover, 12, REPLICA),
        Outage("promotion", promotion, 15, REPLICA, effects=_DOWN),
        Outage("silent-promotion", silent_promotion, 15, REPLICA, effects=_SILENT),
        Outage("migration", migration, 10, LOCK_TIMEOUT),
        Outage("revoked-grant", revoked_grant, 5, effects={"notice": 3.0}),
        Outage("long-lease", restart, 90, lease=180, effects=_DOWN),
        Outage("one-worker", restart, 90, workers=A, effects=_DOWN),
        Outage("cut-off", cut_off, 35, effects={**_SILENT, "interrupts": A, "isolates": A, "resumes_within": None}),
    )
}

_COLUMNS = ("Outage", "Seconds", "Lease left", "Messages", "Lost", "Repeats", "Attempts used", "Seconds to resume")
_COLUMNS += ("Health", "Jobs")
HEADING = f"| {' | '.join(_COLUMNS)} |\n|{' --- |' * len(_COLUMNS)}"


def line(history, cells):
    """Return an outage's line in the table under `HEADING`. Handlers that lost their transaction are no repeats."""
    (episode,) = history.episodes
    cases = [Case(history, episode, each) for each in history.configurations.values()]
    repeated = [call for case in cases for call in case.repeated()]
    cancelled = sum(call.outcome == "Cancelled" for call in repeated)
    missed = sum(bool(cell.misses) for cell in cells)
    figures = [
        f"`{episode.fault}`",
        f"{episode.healed - episode.injected:.1f}",
        f"{episode.lease_left:.1f}",
        sum(cell.messages for cell in cells),
        sum(cell.lost for cell in cells),
        f"{len(repeated)} ({cancelled} cancelled)" if cancelled else len(repeated),
        sum(len(case.overcharged()) for case in cases),
        f"{max(case.seconds_to_resume() for case in cases):.1f}" if episode.resumes_within else "–",
        "**false**" if any(miss.check == "reports" for cell in cells for miss in cell.misses) else "true",
        f"**{missed} of {len(cells)} miss**" if missed else f"{len(cells)} of {len(cells)} pass",
    ]
    return f"| {' | '.join(map(str, figures))} |"
