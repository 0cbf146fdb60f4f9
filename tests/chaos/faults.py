"""The faults. Each is a function that calls `lab.inject()` when the fault begins, and returns when it is over.

Most first make worker a hold a delivery of every configuration, so that the fault meets work in progress.
"""

import signal
import time
from functools import partial

import attrs

from tests.chaos.checker import BACKLOG_WAIT, SETTLING
from tests.chaos.configurations import AMQP, BROKER_RECOVERY, LEASE, SERVERS
from tests.chaos.history import NOTICE
from tests.chaos.lab import EVERYONE, START_TIMEOUT, WORKERS
from tests.chaos.messages import DELAYED, LONG_DELAY, MIX, PLAIN, POISON, POSTPONED, RETRY, THROTTLED
from tests.chaos.network import Proxy

A = ("a",)
SHORT = 10.0
"""The seconds that a fault lasts."""
LONG = NOTICE + 3.0
"""The same, if health has to show it."""
ROUND_TRIP = 0.5
"""Ample time for a request or a reply to arrive and be dealt with."""
SLOW_COMMIT = 2.5
LONG_DELAYS = 12
"""How many retries and how many delayed jobs of each app wait for `LONG_DELAY`."""


@attrs.frozen
class Fault:
    name: str
    apply: object
    needs: str = ""
    """What the backend must be able to do; see `Backend.lacks`."""
    effects: dict = attrs.field(factory=dict)
    """Fields of the fault's `Episode`, which tell the checker what may follow from it."""
    gentle: bool = False
    """Whether it must spare even a message on its last attempt. Some are then brought there first."""
    servers: tuple = SERVERS
    """The servers for which it has a meaning."""
    lead_in: bool = True
    """Whether messages flow before it is applied. Otherwise it chooses their kinds itself."""


def nothing(lab):
    lab.inject()
    lab.wait(3)


# --- processes


def replace_worker(lab):
    """Kill worker a, discard what its proxy still holds, and start another."""
    lab.kill("a")
    lab.network.apply(A, Proxy.cut)
    lab.network.apply(A, Proxy.heal)
    lab.start("a")


def restart_worker(lab, role):
    lab.drain(role)
    lab.start(role)
    lab.wait(START_TIMEOUT, lab.have_started)


def _let_die(lab, event, *, release):
    child = lab.children["a"]
    child.doomed = True
    child.tell("die_when", event=event)
    if release:
        lab.release()
    lab.wait(3, lambda: not child.running)


def kill_when_received(lab):
    lab.hold("received", PLAIN)
    lab.inject()
    _let_die(lab, "received", release=False)
    replace_worker(lab)


def kill_in_handler(point, lab):
    lab.hold(point, PLAIN)
    lab.inject()
    replace_worker(lab)


def kill_while_settling(kind, transfers, event, lab):
    """Let the held handlers return, let this many transfers pass (a request, then its reply), and kill the worker.

    Without a network, the worker kills itself at the first such `event` instead.
    """
    lab.hold("done", kind)
    lab.inject()
    if lab.backend.url:
        lab.network.apply(A, Proxy.freeze_to_client if transfers else Proxy.freeze_to_server)
        lab.release()
        lab.wait(ROUND_TRIP)
        if transfers == 2:
            lab.network.apply(A, Proxy.freeze_to_server)
            lab.network.apply(A, lambda proxy: proxy.to_client.thaw())
            lab.wait(ROUND_TRIP)
    else:
        _let_die(lab, event, release=True)
    replace_worker(lab)


def kill_during_delay(lab):
    lab.hold("done", RETRY)
    lab.release()
    lab.wait(SETTLING + ROUND_TRIP)
    lab.inject()
    replace_worker(lab)


def kill_during_drain(lab):
    lab.hold("running", PLAIN)
    lab.inject()
    lab.signal("a", signal.SIGTERM)
    lab.wait(1)
    replace_worker(lab)


def freeze(lab):
    lab.hold("running", PLAIN)
    lab.inject()
    lab.signal("a", signal.SIGSTOP)
    lab.wait(LEASE + 4)
    lab.release()
    lab.signal("a", signal.SIGCONT)


def rolling_update(lab):
    lab.hold("running", PLAIN)  # these handlers outlast the grace period
    lab.inject()
    for role in WORKERS:
        restart_worker(lab, role)


def long_delays(lab):
    """Deploy twice, kill a worker and restart the server while the apps' retries and delayed jobs wait.

    The kill follows the deploys, because a crash may end the delay of a retry that is held where it has failed. The
    fault ends when the last message is due. Other messages flow slowly until all have been handled.
    """

    def published(*kinds):
        return [each for each in lab.history.publishes.values() if each.kind in kinds and each.confirmed]

    def all_wait():
        has_all = len(published(POSTPONED, DELAYED)) == expected
        calls = [lab.history.calls.get(each.message) for each in published(POSTPONED)]
        return has_all and all(each and each[-1].outcome == "RetryAfter" for each in calls)

    def all_handled():
        return all(lab.history.conclusions(each.message) for each in published(POSTPONED, DELAYED))

    expected = LONG_DELAYS * sum(len(each.long_delays) for each in lab.history.configurations.values())
    lab.publish("slow_down", factor=5)
    lab.children["publisher"].tell("postpone", count=LONG_DELAYS)
    lab.wait(NOTICE, all_wait)
    due = time.monotonic() + LONG_DELAY
    lab.wait(SETTLING)
    lab.inject()
    for role in 2 * WORKERS:
        restart_worker(lab, role)
    replace_worker(lab)
    lab.wait(START_TIMEOUT, lab.have_started)
    if not lab.backend.lacks("restart"):
        lab.backend.stop()
        lab.backend.start()
    lab.episode.calm_from = time.monotonic()
    lab.wait(due - time.monotonic())
    lab.episode.healed = time.monotonic()
    lab.wait(BROKER_RECOVERY, all_handled)
    lab.publish("slow_down", factor=1)


def lose_machine(lab):
    lab.hold("running", PLAIN)
    lab.inject()
    lab.network.apply(A, Proxy.freeze_to_client)  # so that some claims are half done
    lab.wait(1.5)
    lab.network.apply(A, Proxy.abandon, "server")
    replace_worker(lab)


# --- the network and the server


def _under_held_handlers(lab, begin, seconds=0.0):
    lab.hold("running", PLAIN)
    lab.inject()
    begin()
    lab.release()
    lab.wait(seconds)


def reset(lab):
    _under_held_handlers(lab, partial(lab.network.apply, EVERYONE, Proxy.cut))


def reset_after_commit(lab):
    """Withhold the reply to an inbox's commit, or to a settlement, so that a worker that lives on is left in doubt."""
    lab.hold("done", PLAIN)
    lab.inject()
    lab.network.apply(A, Proxy.freeze_to_client)
    lab.release()
    lab.wait(ROUND_TRIP)
    lab.network.apply(A, Proxy.cut)
    lab.network.apply(A, Proxy.heal)


def delay(lab):
    _under_held_handlers(lab, partial(lab.network.apply, EVERYONE, Proxy.delay, 0.15), SHORT)
    lab.network.apply(EVERYONE, Proxy.heal)


def black_hole(towards, lab):
    _under_held_handlers(lab, partial(lab.network.apply, ("a", "publisher"), Proxy.black_hole, towards), LONG)
    lab.network.apply(EVERYONE, Proxy.heal)


def failover(lab):
    _under_held_handlers(lab, partial(lab.network.apply, EVERYONE, Proxy.abandon, "client"))


def kill_server(lab):
    _under_held_handlers(lab, lab.backend.kill, LONG)
    lab.episode.server_starting = time.monotonic()
    lab.backend.start()


def restart_server(lab):
    _under_held_handlers(lab, lab.backend.stop)
    lab.backend.start()


def read_only(lab):
    _under_held_handlers(lab, partial(lab.backend.set_read_only, on=True), SHORT)
    lab.backend.set_read_only(on=False)


def full_disk(lab):
    def fill():
        lab.backend.fill_disk()
        lab.publish("use", kinds=MIX, padding=120_000)  # servers have space in reserve, which small messages never fill

    _under_held_handlers(lab, fill, SHORT)
    lab.publish("use", kinds=MIX)
    lab.backend.free_disk()


def slow_commits(lab):
    lab.hold("done", PLAIN)
    if getattr(lab.backend, "dialect", "") in (
        "mysql",
        "mariadb",
    ):  # its lock would wait for the insert of a copy, which waits for a held handler
        lab.release(only=["inbox", "inbox-pool"])
        lab.wait(1)
    lab.inject()
    while time.monotonic() < min(lab.episode.injected + SHORT, lab.deadline):
        with lab.backend.slow_commits(SLOW_COMMIT):
            lab.release()
            lab.wait(SLOW_COMMIT)
        lab.wait(0.2)


def refuse_publishes(how, lab):
    """Restart both workers in front of a backlog, which they must consume although they cannot publish to its queue.

    Their successors are slow and have little credit, so that a queue stays full and a few stuck deliveries stop them.
    """
    switch = getattr(lab.backend, how)
    lab.publish("use", kinds=[PLAIN, PLAIN, RETRY, THROTTLED, THROTTLED, POISON])
    for role in WORKERS:
        lab.children[role].tell("pause")
    lab.wait(3)
    lab.inject()
    switch(on=True)
    lab.set_crowded(on=True)
    replace_worker(lab)
    restart_worker(lab, "b")
    started = time.monotonic()
    lab.wait(2 * BACKLOG_WAIT + 4)
    lab.episode.refused = started, time.monotonic()
    switch(on=False)
    lab.set_crowded(on=False)
    lab.publish("use", kinds=MIX)
    for role in WORKERS:
        restart_worker(lab, role)


# --- the handlers' downstream service


def service_down(lab):
    _under_held_handlers(lab, partial(lab.set_service, down=True), SHORT)
    lab.set_service(down=False)


def service_down_with_restarts(lab):
    """Kill one worker and drain the other while their breakers are open. Their successors know of no outage."""
    _under_held_handlers(lab, partial(lab.set_service, down=True), SHORT / 2)
    replace_worker(lab)
    restart_worker(lab, "b")
    lab.wait(SHORT / 2)
    lab.set_service(down=False)


def _fault(name, apply, needs="", *, gentle=False, servers=SERVERS, lead_in=True, **effects):
    return name, Fault(name, apply, needs, effects, gentle, servers, lead_in)


def _refusal(name, how, servers):
    # A lead-in would leave bad messages behind. Two of them occupy a slow worker for longer than the checker waits for
    # a new message, because each has eight attempts.
    return _fault(name, partial(refuse_publishes, how), servers=servers, lead_in=False, interrupts=WORKERS)


FAULTS = dict(
    [
        _fault("none", nothing, gentle=True),
        _fault("kill-received", kill_when_received, interrupts=A),
        _fault("kill-handler-running", partial(kill_in_handler, "running"), interrupts=A),
        _fault("kill-handler-done", partial(kill_in_handler, "done"), interrupts=A),
        _fault("kill-after-inbox-commit", partial(kill_in_handler, "committed"), interrupts=A),
        _fault("kill-dead-letter-unconfirmed", partial(kill_while_settling, POISON, 1, "given up"), interrupts=A),
        _fault("kill-dead-letter-confirmed", partial(kill_while_settling, POISON, 2, "settled"), interrupts=A),
        _fault("kill-before-settlement", partial(kill_while_settling, PLAIN, 0, "returned"), interrupts=A),
        _fault("kill-after-settlement", partial(kill_while_settling, PLAIN, 1, "settled"), interrupts=A),
        _fault("kill-during-delay", kill_during_delay, interrupts=A),
        _fault("kill-during-drain", kill_during_drain, interrupts=A),
        _fault("freeze", freeze, interrupts=A),
        _fault("rolling-update", rolling_update, gentle=True, interrupts=WORKERS),
        _fault("machine-lost", lose_machine, "network", interrupts=A, invisible=True, unanswered=A),
        _fault("reset", reset, "network", interrupts=WORKERS, outage=True),
        _fault("reset-after-commit", reset_after_commit, "network", interrupts=A, outage=True),
        _fault("delay", delay, "network", gentle=True),
        _fault("black-hole-to-server", partial(black_hole, "server"), "network", interrupts=A, isolates=A),
        _fault("black-hole-to-client", partial(black_hole, "client"), "network", interrupts=A, isolates=A),
        _fault("failover", failover, "network", interrupts=WORKERS),
        _fault("server-kill", kill_server, "restart", interrupts=WORKERS, isolates=WORKERS, server_down=True),
        _fault("server-restart", restart_server, "restart", interrupts=WORKERS, outage=True),
        _fault("read-only", read_only, "read-only", interrupts=WORKERS),
        _fault("full-disk", full_disk, "disk", interrupts=WORKERS),
        _refusal("full-queue", "limit_queues", AMQP),
        _refusal("alarm", "set_alarm", ("rabbitmq",)),
        _fault("slow-commits", slow_commits, "slow commits", gentle=True),
        _fault("service-down", service_down, gentle=True, service_down=True),
        _fault("service-down-restarts", service_down_with_restarts, interrupts=WORKERS, service_down=True),
        _fault("long-delays", long_delays, servers=(*AMQP, "pubsub"), interrupts=WORKERS, long_delays=True),
    ]
)
