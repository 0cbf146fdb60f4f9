"""A subscription on any transport. As a program, it replays the dead letters and prints its progress."""

import sys
from pathlib import Path

import trio

from actors import Subscription
from actors.admin import DeadLetters
from links.memory import MemoryBroker
from links.sql import SqlBroker, Table
from settlement import Policy

ROLES = ("id", "payload", "headers", "partition_key", "attempt", "retry_after", "locked_until")


def on(*kinds, others=()):
    """Restrict the `site` fixture of a test to these kinds, and `other_site` to `others`."""

    def restrict(test):
        test.kinds, test.other_kinds = kinds, others
        return test

    return restrict


def table(name, **more):
    return Table(name, generated="id", **{role: role for role in ROLES} | more)


def queues(url, *names):
    """Return sources on one new broker."""
    if url.startswith("amqp"):
        from links.amqp import AmqpBroker  # noqa: PLC0415 -- slow to import

        return map(AmqpBroker(url, durable=True).queue, names)
    if url.startswith("pubsub"):
        from links.pubsub import PubSubBroker  # noqa: PLC0415

        broker = PubSubBroker("shop", emulator=url.partition("//")[2])
        return [broker.subscription(name, ack_deadline=10) for name in names]
    return map(MemoryBroker().queue, names) if url == "memory" else map(SqlBroker(url).queue, map(table, names))


async def ack(delivery):
    pass


def subscribe(source, dead, handler=ack, *, record=True, **options):
    policy = Policy(max_attempts=5, dead_letter=dead, record_failure=record)
    return Subscription(source, handler, policy=policy, **options)


async def main(url, name, dead, idle):
    def show(report):
        sys.stdout.write(f"{report.done}\n")
        sys.stdout.flush()

    queue, short_leases = queues(url, name, dead)
    source = short_leases if url.startswith("pubsub") else None
    report = await DeadLetters(subscribe(queue, dead), source=source, idle=float(idle)).replay(progress=show)
    assert not report.failed, report


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
    sys.stdout.write(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0])  # peak KiB
