"""Print the queues, topics and tables that carry an app's jobs on each transport. This connects to nothing.

PYTHONPATH=path/to/release python tests/compat/queue_names.py > tests/compat/queues/RELEASE.json
"""

# ruff: noqa: PLC0415 -- each transport is tested without the extras of the others

import json
import re
import sys

import attrs

import actors
from actors import App, Job
from links.abc import Broker
from links.memory import MemoryBroker
from links.sql import SqlBroker, Table

TRANSPORTS = ("memory", "sqlite", "postgresql", "mysql", "amqp", "pubsub")


def declare(transport: str) -> tuple[Broker, list[Job]]:
    """Return a broker, and a job for each way in which that broker chooses a queue."""
    jobs = [Job("emails", int), Job("Monthly-Report_2", int)]
    if transport == "memory":
        broker = MemoryBroker()
        source = broker.queue("legacy.orders")
    elif transport == "amqp":
        from links.amqp import AmqpBroker

        broker = AmqpBroker("amqp://localhost")
        source = broker.queue("legacy.orders")
    elif transport == "pubsub":
        from links.pubsub import PubSubBroker

        broker = PubSubBroker("shop", emulator="localhost:1")
        source = broker.subscription("legacy.orders")
    else:
        broker = SqlBroker("sqlite:///db" if transport == "sqlite" else f"{transport}://user@localhost/db")
        source = broker.queue(Table.standard("legacy_orders"))
        jobs += [
            Job("own_table", int, table=Table.standard("main.work")),
            Job("shared_table", int, table=attrs.evolve(Table.standard("shared"), group="queue")),
            Job("dead-in-place", int, table=attrs.evolve(Table.standard("marked"), dead_at="dead_at")),
        ]
    if transport not in ("amqp", "pubsub") and hasattr(actors, "TrackedJob"):  # Releases before 0.6.0 lack it.
        jobs.append(actors.TrackedJob("Tracked-Report", int))
    return broker, [*jobs, Job("own_source", int, source=source)]


def describe(transport: str) -> dict[str, dict[str, str]]:
    """Return the names that each job uses, by the job's name."""
    broker, jobs = declare(transport)
    app = App(broker)
    names = {}
    for job in jobs:
        app.handle(job)(lambda _delivery: None)
        subscription = app.subscription(job)
        creations = broker.creations(subscription.source, subscription.policy)
        creations = [each for each in creations if not getattr(each, "optional", False)]  # Releases lack the field.
        names[job.name] = {
            "publishes to": broker.job_queue(job.name, job.source, **job.options).publisher.name,
            "consumes": subscription.source.name,
            "dead letters": subscription.policy.dead_letter,
            "creates": ", ".join(sorted(f"{each.kind} {each.name}" for each in creations)),
        }
        if type(job) is not Job:  # A tracked job's history is part of its queue's creation, and is not named there.
            script = "".join(each.sql or "" for each in creations)
            names[job.name]["tables"] = ", ".join(re.findall(r"CREATE TABLE IF NOT EXISTS [\"`]?([\w-]+)", script))
    return names


if __name__ == "__main__":
    sys.stdout.write(json.dumps({transport: describe(transport) for transport in TRANSPORTS}, indent=1) + "\n")
