"""`job.py TRANSPORT ADDRESS NAME`: acknowledge, retry and dead-letter a message with the installed library."""

# ruff: noqa: PLC0415 -- only one transport's dependencies are installed

import sys
from pathlib import Path

import trio

import actors
from settlement import Ack, DeadLetter, Policy, Retry


def open_queue(transport, address, name):
    """Return a source and a publisher for it."""
    if transport == "amqp":
        from links.amqp import AmqpBroker

        broker = AmqpBroker(address, durable=True)
        return broker.queue(name), broker.publisher(name)
    if transport == "pubsub":
        from links.pubsub import PubSubBroker

        broker = PubSubBroker("shop", emulator=address)
        return broker.subscription(name, create_with_topic=name), broker.publisher(name)
    from links.sql import SqlBroker

    broker = SqlBroker(address, poll_interval=0.05)
    return broker.queue(table(name)), broker.publisher(table(name))


def table(name):
    from links.sql import Table

    return Table(name, id="id", payload="body", attempt="attempt", retry_after="due", locked_until="locked_until")


async def main(transport, address, name):
    source, publisher = open_queue(transport, address, name)
    handled = []

    async def handle(delivery):
        handled.append(delivery.message)
        return Ack() if handled.count(delivery.message) >= delivery.message else Retry()

    policy = Policy(max_attempts=5, dead_letter=f"dead_{name}", on_undecodable=DeadLetter())
    with trio.fail_after(120):
        async with actors.open_runtime(
            actors.Subscription(source, handle, name="job", decode=int, policy=policy)
        ) as runtime:
            for body in (b"1", b"2", b"not a number"):
                await publisher.publish(body)
            while runtime.ledger("job").received < 4 or runtime.ledger("job").acked < 2:
                await trio.sleep(0.02)
    ledger = runtime.ledger("job")
    assert sorted(handled) == [1, 2, 2]
    assert (ledger.acked, ledger.retried, ledger.dead_lettered, ledger.balanced) == (2, 1, 1, True), ledger


if __name__ == "__main__":
    assert Path(actors.__file__).is_relative_to(sys.prefix), "the library was not imported from the new environment"
    trio.run(main, *sys.argv[1:])
