"""Everything that the checker knows of a run: the processes' journals, and what the server held at the end."""

import math
from collections import defaultdict

import attrs

from tests.chaos.messages import DELAY, ServiceError

NOTICE = 30.0
"""The seconds within which health must show that a worker cannot use its server."""
CONCLUSIVE = ("Ack", "DeadLetter")
FAILED = ServiceError.__name__
"""The outcome of a call that met a bad message, or an outage of the downstream service."""


@attrs.define
class Publish:
    message: str
    configuration: str
    fault: str
    kind: str
    start: float
    end: float = math.inf
    result: str = "unknown"
    """`confirmed`, `refused` or `unknown`."""

    @property
    def confirmed(self):
        return self.result == "confirmed"


@attrs.define
class Call:
    """One call of a handler, for one message."""

    message: str
    process: str
    attempt: int
    start: float
    end: float = math.inf
    outcome: str | None = None
    """The name of the outcome or of the exception, or None if the process ended first."""
    intact: bool = True
    """Whether the header and the key were those that were published."""
    size: int = 1
    """The number of messages in its batch."""
    copy: str = ""
    """The server's id, which tells apart the copies that a relay or a repeated publish has made. AMQP has none."""
    stamp: str = ""
    """On AMQP, the publish that it came from. Unlike `copy`, it changes when a retry replaces the message."""
    delay: float = DELAY
    counted: bool = True
    """Like `delay`, a field of the outcome if that is `RetryAfter`."""
    skipped: bool = False
    """Whether an inbox acknowledged it as a duplicate."""
    slows_down: bool = False
    """Whether its outcome slows the limit down for `delay`."""

    @property
    def worker(self):
        return role_of(self.process)


@attrs.frozen
class Sample:
    """One reading of the health of a configuration's runtime."""

    process: str
    configuration: str
    time: float
    ready: bool
    degraded: bool
    problems: tuple = ()

    @property
    def worker(self):
        return role_of(self.process)

    @property
    def clean(self):
        return self.ready and not self.degraded


@attrs.frozen
class Exit:
    process: str
    time: float
    problem: str = ""
    """Why the process should not have ended this way, if so."""


@attrs.define
class Episode:
    """One fault, from the first message that is published for it until the queues are empty again."""

    fault: str
    began: float
    injected: float = math.inf
    healed: float = math.inf
    ended: float = math.inf
    interrupts: tuple = ()
    """The workers whose deliveries the fault may cut short."""
    isolates: tuple = ()
    """The workers that cannot use the server at all between `injected` and `healed`."""
    unanswered: tuple = ()
    """The workers that get no reply from the server between `injected` and their death."""
    outage: bool = False
    """Whether the fault only keeps workers from their server, so that no process stops and no lease is taken."""
    planned: float | None = None
    """The seconds that it is meant to last. The lab's own lateness then excuses nothing."""
    notice: float = NOTICE
    """The seconds within which health must show it in the workers that it `isolates`."""
    resumes_within: float | None = None
    """The seconds after `healed` within which each configuration must start a message that was waiting."""
    lease_left: float | None = None
    """The seconds that the oldest lease had left at `injected`."""
    server_down: bool = False
    server_starting: float = math.inf
    """When the lab began to start a killed server again."""
    service_down: bool = False
    """Whether the handlers' downstream service is down between `injected` and `healed`."""
    refused: tuple = (0.0, 0.0)
    """From when until when both workers were running while the broker refused or blocked publishes."""
    invisible: bool = False
    """Whether no surviving process can see the fault."""
    long_delays: bool = False
    """Whether each configuration has messages of its `long_delays` waiting."""
    calm_from: float = 0.0
    """When the deploys, the kill and the restart that those messages must wait through were over."""
    refuses_calls: bool = False
    """Whether the handlers' API answers 429 for a while, so that they slow their limit down."""
    limits_down: bool = False
    """Whether the limits' database is unusable from `injected` until `server_starting`."""
    turn_within: float | None = None
    """The seconds within which each job that has a message waiting must get a call."""
    filled: float | None = None
    """A time at which long calls must occupy every slot of a limit."""
    held: set = attrs.field(factory=set)
    """The configurations of which worker a held a delivery at the chosen point."""
    emptied: dict = attrs.field(factory=dict)
    """By configuration, since when the publisher had finished and the server held nothing."""


@attrs.define
class Leftovers:
    """What the server held of one configuration after the run, as message ids."""

    waiting: list = attrs.field(factory=list)
    dead: list = attrs.field(factory=list)
    damaged: list = attrs.field(factory=list)
    """The dead letters that lack their body or their header."""
    effects: list = attrs.field(factory=list)
    """In the order in which they were written."""
    records: list = attrs.field(factory=list)
    """Those in the inbox's table."""

    @classmethod
    def of(cls, waiting, dead, effects=(), records=()):
        """Sort messages that were read from a server, each as the id in its body and the id in its header, or None."""
        return cls(
            [body or header for body, header in waiting],
            [body or header for body, header in dead],
            [body or header for body, header in dead if body != header],
            list(effects),
            list(records),
        )


@attrs.define
class History:
    configurations: dict
    episodes: list = attrs.field(factory=list)
    publishes: dict = attrs.field(factory=dict)
    """By message, in the order of publishing."""
    calls: dict = attrs.field(factory=lambda: defaultdict(list))
    """By message."""
    samples: list = attrs.field(factory=list)
    exits: list = attrs.field(factory=list)
    leftovers: dict = attrs.field(factory=lambda: defaultdict(Leftovers))
    """By configuration."""
    ticks: list = attrs.field(factory=list)
    """For each delivery of a schedule's message: the configuration, when it came, its tick and its row's id."""
    _by_case: dict = attrs.field(factory=lambda: defaultdict(dict))
    """An index of `publishes`. The lab asks several times a second, and shares the CPU with the workers."""
    _running: dict = attrs.field(factory=dict)

    def add(self, record):
        """Add a journal's record, if it is of a kind that the checker reads."""
        time, process = record["time"], record["process"]
        match record:
            case {"event": "publishing", "message": message}:
                self.add_publish(Publish(message, record["configuration"], record["fault"], record["kind"], time))
            case {"event": "published", "message": message}:
                self.publishes[message].end, self.publishes[message].result = time, record["result"]
            case {"event": "called", "message": message}:
                fields = {each: record[each] for each in ("intact", "size", "copy", "stamp")}
                call = Call(message, process, record["attempt"], time, **fields)
                self.calls[message].append(call)
                self._running[process, record["call"]] = call
            case {"event": "returned"}:
                call = self._running.pop((process, record["call"]))
                call.end, call.outcome = time, record["outcome"]
                call.delay, call.counted = record.get("delay", DELAY), record.get("counted", True)
                call.skipped = record["skipped"]
                call.slows_down = record.get("slows_down", False)
            case {"event": "tick"}:
                self.ticks.append((record["configuration"], time, record["tick"], record["row"]))
            case {"event": "health", "health": health}:
                for name, state in health.items():
                    problems = tuple(each for each in record["problems"] if each.startswith(f"{name}: "))
                    self.samples.append(Sample(process, name, time, *state, problems))

    def add_publish(self, publish):
        self.publishes[publish.message] = publish
        self._by_case[publish.configuration, publish.fault][publish.message] = publish

    def add_exit(self, ended):
        """Add the end of a process, after its last record."""
        self.exits.append(ended)
        for key in [key for key in self._running if key[0] == ended.process]:
            self._running.pop(key).end = ended.time

    def published(self, configuration, fault):
        return [*self._by_case[configuration, fault].values()]

    def conclusions(self, message):
        """Return the calls that acknowledged or dead-lettered a message, in the order in which they returned."""
        calls = (call for call in self.calls.get(message, ()) if call.outcome in CONCLUSIVE)
        return sorted(calls, key=lambda call: call.end)


def role_of(process):
    """Return `a` for the process `a-3`, which is the third that has played that role."""
    return process.rpartition("-")[0]
