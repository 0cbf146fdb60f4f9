"""The application of every scenario, and the journal in which its handlers record what they do.

Its retries, leases, prefetch and dead letters have their defaults. Only the two time limits of a drain are set.
"""

import os
import signal
import time
from collections import defaultdict
from dataclasses import dataclass

import trio

from actors import App, Job
from tests.support.waiting import PATIENCE

MAX_ATTEMPTS = 5
"""The default of an `App`."""
CONCURRENCY = 8
"""That of `Shop.images` and `Shop.postings`. `Shop.mails` has the default of one."""
LAST_ATTEMPT = 1.0
"""The seconds before a job kills its process for the last time.

The other jobs receive their own suspects as the worker starts. A crash before they have returned them would use up
their extra attempt.
"""

HEALTHY = "healthy"
FAILS_ONCE = "fails once"
FAILS = "fails"
KILLS = "kills its process"


@dataclass
class Task:
    """A message. Its name is unique in a test, and its kind tells the handler what to do."""

    name: str
    kind: str


@dataclass
class Call:
    """One call of a handler. Its times are seconds since the Unix epoch, and `failed` is None unless it has failed."""

    attempt: int
    started: float
    failed: float | None = None


class Journal:
    """A file of events, each with a subject, that outlives a killed process."""

    def __init__(self, path):
        self.path = path
        path.touch()

    def write(self, event, subject):
        with self.path.open("a") as file:
            file.write(f"{event} {subject}\n")

    def events(self):
        """Return every event with its subject, without a last line that is still being written."""
        lines = self.path.read_text().split("\n")[:-1]
        return [tuple(line.split()) for line in lines]

    def subjects(self, wanted):
        """Return the subjects of one kind of event, in order."""
        return [subject for event, subject in self.events() if event == wanted]


class Shop:
    """An app with three jobs.

    Attributes:
        seconds_of_work: How long a call takes.
        running: How many calls are in progress.
        calls: By the name of a task, its calls in this process.
    """

    def __init__(self, broker, prefix, journal, grace=0):
        self.prefix = prefix
        self.journal = journal
        self.seconds_of_work = 0
        self.running = 0
        self.calls = defaultdict(list)
        self.mails = Job(f"{prefix}_mails", Task)
        self.images = Job(f"{prefix}_images", Task)
        self.postings = Job(f"{prefix}_postings", Task, ordered="ordered" in broker.job_options)
        self.jobs = (self.mails, self.images, self.postings)
        self.app = App(broker, grace=grace, close_timeout=PATIENCE)  # a busy machine must not cut the closing short
        self.app.handle(self.mails)(self._handle)
        self.app.handle(self.images, concurrency=CONCURRENCY)(self._handle)
        self.app.handle(self.postings, concurrency=CONCURRENCY)(self._handle)

    async def _handle(self, delivery):
        task = delivery.message
        call = Call(delivery.attempt, time.time())
        self.calls[task.name].append(call)
        self.journal.write("started", task.name)
        self.journal.write("attempt", delivery.attempt)
        if task.kind == KILLS:
            if delivery.attempt > MAX_ATTEMPTS:
                await trio.sleep(LAST_ATTEMPT)
            os.kill(os.getpid(), signal.SIGKILL)
        self.running += 1
        try:
            await trio.sleep(self.seconds_of_work)
        finally:
            self.running -= 1
        if self._fails(task):
            call.failed = time.time()
            self.journal.write("failed", task.name)
            raise ConnectionError("the customer's server is down")
        self.journal.write("finished", task.name)

    def _fails(self, task):
        """Decide by the journal, because `delivery.attempt` is under test."""
        if task.kind == FAILS_ONCE:
            return task.name not in self.journal.subjects("failed")
        return task.kind == FAILS
