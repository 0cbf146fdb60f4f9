"""A service that runs unchanged on version 0.4.0 and on today's library. Each handler writes in its transaction.

An order adds a shipment, and a shipment adds an entry to an ordered job. Each job inserts a row into `effects`. The
environment has `DATABASE_URL`, and the worker's name in `WORKER`. With the argument `publish`, the worker also keeps up
a backlog of orders, and records them in `placed`. With `create`, it creates the queues. With `long-lease`, its leases
outlast any stall of a busy machine.

SIGTERM drains the worker. After SIGUSR1, the next handler that has written prints its job and message, and sends
SIGKILL to its own process from inside its transaction.
"""
# ruff: noqa: S608 -- the values in the statements are the test's own names and numbers

import os
import signal
import sys
from functools import partial

import trio

from actors import App, Job
from links.sql import Lease, SqlBroker, Table, insert, transaction
from settlement import RetryAfter

URL = os.environ["DATABASE_URL"]
WORKER = os.environ["WORKER"]
BACKLOG = 15
"""The number of orders whose entries are still to be written."""
RETRY_EVERY = 5
LEASE = 600 if "long-lease" in sys.argv else 2
"""It is short by default, so that a killed worker's messages return soon."""

broker = SqlBroker(URL, poll_interval=0.2)
app = App(broker, close_timeout=60)
must_die = trio.Event()


def declare(name, **options):
    """Return a job whose source has the lease, because 0.4.0 has no `lease=`."""
    return Job(name, int, source=broker.queue(Table.standard(name, **options), claim=Lease(LEASE)))


ORDERS = declare("orders")
SHIPMENTS = declare("shipments")
ENTRIES = declare("entries", ordered=True)


async def handle(job, delivery):
    number = delivery.message
    await trio.sleep(0.1)  # leaves the CPU, and SQLite's lock, to the other processes
    async with transaction(delivery) as connection:
        await connection.execute(f"INSERT INTO effects VALUES ('{job.name}', {number}, '{WORKER}')")
        if job is ORDERS:
            await insert(connection, SHIPMENTS, number)
        if job is SHIPMENTS:
            await insert(connection, ENTRIES, number, key=f"account-{number % 7}")
        if must_die.is_set():
            print(job.name, number, flush=True)  # noqa: T201
            os.kill(os.getpid(), signal.SIGKILL)
    if number % RETRY_EVERY == 0 and delivery.attempt == 1:
        return RetryAfter(0.1)
    return None


for each in (ORDERS, SHIPMENTS, ENTRIES):
    # On a busy machine, short leases expire and use up attempts.
    app.handle(each, concurrency=1 if URL.startswith("sqlite") else 2, max_attempts=50)(partial(handle, each))


async def publish():
    while True:
        async with broker.transaction() as connection:
            [(last,)] = await connection.fetch("SELECT COALESCE(MAX(number), 0) FROM placed")
            [(finished,)] = await connection.fetch("SELECT COUNT(*) FROM effects WHERE job = 'entries'")
            for number in range(last + 1, finished + BACKLOG + 1):
                await connection.execute(f"INSERT INTO placed VALUES ({number})")
                await insert(connection, ORDERS, number)
        await trio.sleep(0.25)


async def main():
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGUSR1) as signals:
        async with app.open(create="create" in sys.argv), trio.open_nursery() as nursery:
            if "publish" in sys.argv:
                nursery.start_soon(publish)
            print(sys.modules["actors"].__file__, flush=True)  # noqa: T201
            while await anext(signals) == signal.SIGUSR1:
                must_die.set()
            nursery.cancel_scope.cancel()


if __name__ == "__main__":
    trio.run(main)
