"""A consumer that sets as little as it can: `python -m tests.promises.defaults URL NAME KIND JOURNAL TASK...`."""

import sys
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

import trio

from actors import App, Job, Subscription, from_json
from links.pubsub import PubSubBroker
from links.sql import SqlBroker, Table
from settlement import Backoff, Policy, RetryAfter
from settlement.policy import KEEP
from tests.promises.application import FAILS, MAX_ATTEMPTS, Journal, Task
from tests.support.broker_urls import broker_at
from tests.support.waiting import PATIENCE

JOB = "job"
SUBSCRIPTION = "subscription"
WITH_DEAD_LETTERS = "subscription with dead letters"

HANGS = "hangs"
DELAY = 1.0
"""Replaces the default delays. It is long enough for a retry to be waiting when its worker ends."""


@contextmanager
def short_delays():
    """Transports know `KEEP` by its identity, so it is changed in place."""
    delay = KEEP.delay
    object.__setattr__(KEEP, "delay", DELAY)
    try:
        with patch.object(Backoff, "__call__", lambda *_arguments: RetryAfter(DELAY)):
            yield
    finally:
        object.__setattr__(KEEP, "delay", delay)


def plain_source(broker, name):
    """Return the source and the name of the dead letters that a program without jobs would use for a job's queue."""
    if isinstance(broker, SqlBroker):
        return broker.queue(Table.standard(name)), f"dead_{name}"
    source = broker.subscription(name) if isinstance(broker, PubSubBroker) else broker.queue(name)
    return source, f"{name}.dead"


def consumer(broker, name, kind, journal, *, model=Task, troubled=()):
    """Return an app that consumes a queue. Its handler fails or hangs only for the tasks that `troubled` names."""

    async def handle(delivery):
        task = delivery.message
        task = task if isinstance(task, Task) else Task(task, "text")
        journal.write("started", task.name)
        if task.kind == HANGS and task.name in troubled:
            await trio.sleep_forever()
        if task.kind == FAILS and task.name in troubled:
            journal.write("failed", task.name)
            raise ConnectionError("the customer's server is down")
        journal.write("finished", task.name)

    app = App(broker, grace=0, close_timeout=PATIENCE)
    if kind == JOB:
        app.handle(Job(name, model))(handle)
        return app
    source, dead = plain_source(broker, name)
    policy = Policy(max_attempts=MAX_ATTEMPTS, dead_letter=dead) if kind == WITH_DEAD_LETTERS else Policy()
    app.add(Subscription(source, handle, decode=from_json(model), policy=policy))
    return app


async def main(url, name, kind, path, *troubled):
    async with consumer(broker_at(url), name, kind, Journal(Path(path)), troubled=troubled).open():
        await trio.sleep(2 * PATIENCE)  # It is killed long before.


if __name__ == "__main__":
    with short_delays():
        trio.run(main, *sys.argv[1:])
