"""Runs the processes, restarts them as a process manager would, and plays one fault after another."""

import math
import signal
import time
from collections import Counter
from contextlib import ExitStack, contextmanager

import attrs

from tests.chaos.children import GAVE_UP, STOP_TIMEOUT, Child
from tests.chaos.configurations import BREAKER_MAX_WAIT, LEASE
from tests.chaos.history import Episode, Exit, History
from tests.chaos.journal import Reader
from tests.chaos.messages import BAD, DELAY, LAST, MIX, crowded_file, outage_file, refusal_file, release_file
from tests.chaos.network import NoNetwork, Proxy, proxied

WORKERS = ("a", "b")
EVERYONE = (*WORKERS, "publisher")
ALL_WORKERS = (*WORKERS, "c")
"""Only the trials of limits have the third."""

TICK = 0.05
START_TIMEOUT = 180.0
LEAD_IN = 1.5
"""The seconds of undisturbed traffic before a fault."""
ONE_EACH = 0.6
"""The seconds in which every stream publishes a message."""
HOLD_TIMEOUT = 6.0
"""How long worker a gets to receive a message of every configuration."""
REATTACH = 0.5
OVERTIME = 4.0
"""How long the lab waits beyond the time allowed for recovery."""
RESTORE_TIMEOUT = 25.0
MAX_STARTS = 100


class Lab:
    def __init__(self, backend, network, folder, seed):
        self.backend, self.network, self.children = backend, network, {}
        self.history = History(backend.configurations)
        self.workers = sorted({role for each in backend.configurations.values() for role in each.workers})
        self.episode = None
        self.deadline = math.inf
        """The time at which all waiting ends."""
        self.latest = {}
        """By process, its latest record of health."""
        self.tasks = {}
        """By process, its latest number of trio tasks."""
        self._folder, self._seed, self._reader, self._starts = folder, seed, Reader(folder), Counter()
        self._connected, self._finished = Counter(), set()
        self._publishing = []
        """The commands that a new publisher needs to go on where the last one stopped."""

    # --- processes

    def start(self, role):
        self._starts[role] += 1
        assert self._starts[role] <= MAX_STARTS, f"{role} keeps exiting; see {self._folder}"
        addresses = {
            name: self.network.url(role, self.backend.address(each))
            for name, each in self.history.configurations.items()
            if role in (*each.workers, "publisher")
        }
        arguments = {"name": f"{role}-{self._starts[role]}", "seed": self._seed, "addresses": addresses}
        arguments["configurations"] = [attrs.asdict(self.history.configurations[name]) for name in addresses]
        arguments |= {"server": self.backend.name, "transport": self.backend.transport}
        self.children[role] = Child("worker" if role in ALL_WORKERS else "publisher", self._folder, arguments)
        if role == "publisher":
            for method, options in self._publishing:
                self.children[role].tell(method, **options)

    def kill(self, role, problem=""):
        """Kill a process unless it has ended, and record its end."""
        child = self.children.pop(role)
        child.kill()
        ended = time.monotonic()
        self._read_journals()
        self.history.add_exit(Exit(child.name, ended, problem))

    def signal(self, role, number):
        self.children[role].doomed |= number == signal.SIGTERM
        self.children[role].process.send_signal(number)

    def drain(self, role):
        child = self.children[role]
        self.signal(role, signal.SIGTERM)
        if not self.wait(STOP_TIMEOUT, lambda: not child.running):
            self.kill(role, "A drain took longer than its limit.")
        else:
            self.kill(role, "A drain ended with an error." if child.process.returncode else "")

    def have_started(self):
        connected = self._connected[self.children["publisher"].name] == len(self.history.configurations)
        return connected and all(self.children[role].name in self.latest for role in self.workers)

    def wait(self, seconds, condition=lambda: False):
        """Wait until the condition holds, or for this long, and return whether it does."""
        deadline = min(time.monotonic() + seconds, self.deadline)
        while True:
            self._read_journals()
            self._restart_the_exited()
            if (holds := condition()) or time.monotonic() >= deadline:
                return holds
            time.sleep(TICK)

    def _restart_the_exited(self):
        for role, child in list(self.children.items()):
            if not child.running and not child.doomed:
                self.kill(role, "" if child.process.returncode == GAVE_UP else "A process crashed.")
                self.start(role)

    def _read_journals(self):
        for record in self._reader.new_records():
            self.history.add(record)
            match record["event"]:
                case "health":
                    self.latest[record["process"]] = record
                case "tasks":
                    self.tasks[record["process"]] = record["count"]
                case "connected":
                    self._connected[record["process"]] += 1
                case "finished":
                    self._finished.add((record["fault"], record["configuration"]))
                case "held":
                    self.episode.held.add(record["configuration"])

    # --- for the faults

    def publish(self, method, **options):
        """Call a method of the publisher's `Streams`."""
        self._publishing = [*(() if method == "begin" else self._publishing), (method, options)]
        self.children["publisher"].tell(method, **options)

    def hold(self, point, kind):
        """Make worker a hold a message of this kind at the point, in every configuration that it gets one of."""

        def all_held():
            return self.episode.held == set(self.history.configurations)

        self.publish("use", kinds=[kind])
        self.children["a"].tell("close", point=point, kind=kind)
        if not self.wait(HOLD_TIMEOUT / 3, all_held):  # some servers keep preferring one consumer
            self.children["b"].tell("pause", but=list(self.episode.held))
            self.wait(HOLD_TIMEOUT * 2 / 3, all_held)
            self.children["b"].tell("resume")
            self.wait(REATTACH)
        self.publish("use", kinds=MIX)

    def release(self, only=None):
        self.children["a"].tell("open", only=only)

    def set_service(self, *, down):
        """Begin or end an outage of the handlers' downstream service."""
        file = outage_file(self._folder)
        file.touch() if down else file.unlink()

    def refuse_calls(self, seconds):
        """Make the API that the handlers call answer 429 for this long."""
        draft = self._folder / "draft"
        draft.write_text(str(time.monotonic() + seconds))
        draft.rename(refusal_file(self._folder))  # so that no handler reads half of it

    def set_crowded(self, *, on):
        """Slow the handlers down, and give the AMQP workers that start meanwhile the least credit."""
        file = crowded_file(self._folder)
        file.touch() if on else file.unlink()

    def end_long_calls(self, kind):
        """Let the handlers of one of the `LONG_KINDS` return, from now on."""
        release_file(self._folder, kind).touch()

    def inject(self):
        """Note that the fault begins now."""
        self.episode.injected = time.monotonic()

    # --- episodes

    def play(self, fault):
        """Publish, apply a fault, and wait until everything has recovered or is overdue.

        Return False, and record no episode, if the deadline cuts that short.
        """
        if time.monotonic() >= self.deadline:
            return False
        self.episode = episode = Episode(fault.name, time.monotonic(), **fault.effects)
        self.publish("begin", fault=fault.name, kinds=MIX if fault.lead_in else ())
        if fault.gentle:
            self.publish("use", kinds=[LAST])
            self.wait(ONE_EACH)
            self.publish("use", kinds=MIX)
        self.wait(LEAD_IN)
        fault.apply(self)
        episode.healed = min(episode.healed, time.monotonic())  # a fault may go on to watch what follows its end
        self.publish("finish")
        patience = max(each.recovery_limit for each in self.history.configurations.values()) + OVERTIME
        recovered = self._wait_for_recovery(patience, episode.emptied)
        episode.ended = time.monotonic()
        with (self._folder / "episodes.txt").open("a") as file:  # to find a fault's place in the logs
            file.write(f"{episode}\n")
        self.network.apply(EVERYONE, Proxy.forget)
        if episode.ended >= self.deadline:
            return False
        self.history.episodes.append(episode)
        if not recovered and not self._wait_for_recovery(DELAY, {}):  # the resets may be enough
            self._restore()
        return True

    def _wait_for_recovery(self, seconds, emptied):
        def recovered():
            time.sleep(4 * TICK)  # counting is work for the server
            self._feed_probes()
            finished = [name for name in self.history.configurations if (self.episode.fault, name) in self._finished]
            empty = {name for name in self.backend.empty(finished) if not self._has_bad_messages(name)}
            for name in self.history.configurations:
                if name in empty:
                    emptied.setdefault(name, time.monotonic())
                else:
                    emptied.pop(name, None)
            return all(self._is_over(name, emptied.get(name, math.inf)) for name in self.history.configurations)

        return self.wait(seconds, recovered)

    def _feed_probes(self):
        """Go on publishing while a breaker needs a message that succeeds, to close or to find another one bad."""
        reports = [self.latest.get(self.children[role].name, {}) for role in self.workers]
        tripped = {name for each in reports for name in each.get("tripped", ())}
        for name in tripped.union(filter(self._spares_a_bad_message, self.history.configurations)):
            if (self.episode.fault, name) in self._finished:
                self._finished.remove((self.episode.fault, name))
                self.children["publisher"].tell("prolong", name=name)

    def _spares_a_bad_message(self, name):
        """Return whether a bad message has just been repeated without an attempt, as if its service were down."""
        if not self.history.configurations[name].breaker:
            return False
        calls = [self.history.calls[each.message] for each in self._confirmed(name) if each.kind == BAD]
        lately = time.monotonic() - BREAKER_MAX_WAIT
        return any(len(each) > 1 and each[-1].attempt == each[-2].attempt and each[-1].start > lately for each in calls)

    def _confirmed(self, name):
        return [each for each in self.history.published(name, self.episode.fault) if each.confirmed]

    def _has_bad_messages(self, name):
        """No handler concludes a bad message, so only the dead letters show its end if the server cannot count."""
        bad = set() if self.backend.counts else {each.message for each in self._confirmed(name) if each.kind == BAD}
        return bool(bad) and not self.backend.has_dead_lettered(self.history.configurations[name], bad)

    def _is_over(self, name, emptied):
        now, episode = time.monotonic(), self.episode
        reports = [self.latest.get(self.children[role].name) for role in self.history.configurations[name].workers]
        if emptied > now or not all(each and each["health"][name] == [True, False] for each in reports):
            return False
        concluded = all(self.history.conclusions(each.message) for each in self._confirmed(name) if each.kind != BAD)
        if not self.backend.counts:  # give the leases time to expire, so that duplicates fall into this episode
            return concluded and (not episode.interrupts or now > episode.healed + LEASE + 2)
        return concluded or now > emptied + 2 * DELAY  # the rest is lost or dead-lettered

    def _restore(self):
        """Replace all processes and connections, so that the next fault does not inherit a stall."""
        roles = list(self.children)
        for role in roles:
            self.kill(role)
        self.network.apply(EVERYONE, Proxy.cut)
        self._finished.clear()
        for role in roles:
            self.start(role)
        self._wait_for_recovery(RESTORE_TIMEOUT, {})

    def finish(self):
        """Stop the processes, read what the server holds, and return the history."""
        self.deadline = math.inf
        self.kill("publisher")
        for role in self.workers:
            self.drain(role)
        for name, configuration in self.history.configurations.items():
            self.history.leftovers[name] = self.backend.leftovers(configuration)
        return self.history


@contextmanager
def open_lab(backend, folder, seed):
    """Start the proxies and the processes for a running backend, and end them when the block exits."""
    with ExitStack() as stack:
        network = stack.enter_context(proxied(backend.url, (*ALL_WORKERS, "publisher"))) if backend.url else NoNetwork()
        lab = Lab(backend, network, folder, seed)
        stack.callback(lambda: [child.kill() for child in lab.children.values()])
        for role in (*lab.workers, "publisher"):
            lab.start(role)
        lab.wait(START_TIMEOUT, lambda: lab.have_started() or lab.history.exits)
        assert lab.have_started(), f"the processes did not start; see {folder}"
        yield lab
