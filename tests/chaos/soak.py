"""Run for a long time with regular reconnects, and check that the processes do not grow."""

import time

import attrs
import psutil

from tests.chaos.faults import Fault
from tests.chaos.lab import EVERYONE, WORKERS
from tests.chaos.messages import BAD, MIX
from tests.chaos.network import Proxy

PERIOD = 20.0
"""The seconds between reconnects. More than five a minute would count as flapping."""
SLACK = 4
"""How much a count may rise, because pools and thread caches vary. One leak per reconnect would exceed it."""
MEMORY_GROWTH = 0.10


@attrs.frozen
class Usage:
    process: str
    descriptors: int
    threads: int
    tasks: int
    megabytes: float


class Soak:
    def __init__(self, seconds):
        self.rounds = max(round(seconds / PERIOD), 1)
        self.seconds = round(self.rounds * PERIOD)
        self.usage = {role: [] for role in EVERYONE}
        """By role, one `Usage` from just before each reconnect."""
        self.fault = Fault("soak", self._apply, effects={"interrupts": WORKERS})

    def _apply(self, lab):
        lab.inject()
        start = time.monotonic()
        for number in range(1, self.rounds + 1):
            lab.publish("use", kinds=_kinds(number, self.rounds))
            lab.wait(start + number * PERIOD - time.monotonic())
            for role, child in lab.children.items():
                process, tasks = psutil.Process(child.process.pid), lab.tasks.get(child.name, 0)
                megabytes = process.memory_info().rss / 1e6
                self.usage[role].append(Usage(child.name, process.num_fds(), process.num_threads(), tasks, megabytes))
            _reconnect(lab)


def _reconnect(lab):
    """Reset every connection. SQLite has none that can fail, so there a pause makes the links attach again."""
    if lab.backend.url:
        lab.network.apply(EVERYONE, Proxy.cut)
        return
    for command in ("pause", "resume"):
        for role in WORKERS:
            lab.children[role].tell(command)
        lab.wait(1)


def _compared(rounds):
    """Return the round that ends the warm-up, and the last one, counting from 1.

    Nothing is published in these or in the round before each, because connections and threads follow the load. The
    first of the two rounds finishes the backlog, and its reconnect closes the connections that this needed.
    """
    return max(2 * rounds // 5, 1), rounds


def _kinds(number, rounds):
    """Return the kinds of message to publish in round `number` of `rounds`."""
    compared = _compared(rounds)
    if number in compared or number + 1 in compared:
        return ()
    if number + 2 in compared:
        # If only bad messages were left, a breaker would stay open, and the tasks of its links would not be counted.
        return tuple(kind for kind in MIX if kind != BAD)
    return MIX


def judge(usage):
    """Return each figure of one role after the warm-up and at the end, and the reasons for a miss."""
    figures = {
        name: [round(getattr(usage[number - 1], name), 1) for number in _compared(len(usage))]
        for name in ("descriptors", "threads", "tasks", "megabytes")
    }
    misses = ["The process was replaced."] if len({each.process for each in usage}) > 1 else []
    for name, (early, late) in figures.items():
        if name == "megabytes" and late > early * (1 + MEMORY_GROWTH):
            misses.append(f"Memory grew by more than {MEMORY_GROWTH:.0%}.")
        elif name != "megabytes" and late > early + SLACK:
            misses.append(f"The number of {name} grew.")
    return figures, misses
