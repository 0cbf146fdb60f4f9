"""Worker processes that a test kills at random: `python -m tests.support.killed_workers ROLE URL JOURNAL`."""

import os
import random
import subprocess
import sys
import time
from contextlib import contextmanager

import trio

from actors import Schedule, Subscription, open_runtime
from links.sql import Lease, SqlBroker, Table
from settlement import Ack, Policy, Retry, RetryAfter
from tests.support.programs import ROOT

WORK = Table.standard("work", ordered=True, unique_key=True)
INTERVAL = 0.05
POLICY = Policy(max_attempts=100, dead_letter="dead_work")


@contextmanager
def killing(role, url, journal, lifetime):
    """Yield a function that waits, and then replaces one of three processes. The journal gets `killed PID`."""
    chance = random.Random(1)  # noqa: S311 -- not cryptography

    def start():
        return subprocess.Popen([sys.executable, "-m", __name__, role, url, journal], cwd=ROOT)

    def kill(process):
        process.kill()
        process.wait()
        with open(journal, "a") as file:  # noqa: PTH123
            file.write(f"killed {process.pid}\n")

    def replace_one():
        time.sleep(chance.uniform(0.5, 1.5) * lifetime / 3)
        assert all(each.poll() is None for each in processes), "a worker has crashed"
        kill(processes.pop(0))
        processes.append(start())

    processes = [start() for _ in range(3)]
    try:
        yield replace_one
    finally:
        for each in processes:
            kill(each)


async def main(role, url, path):
    journal, broker = os.open(path, os.O_WRONLY | os.O_APPEND), SqlBroker(url, poll_interval=0.01)

    async def handle(delivery):
        fields = f"{os.getpid()} {delivery.id} {delivery.body.decode()}\n"
        os.write(journal, f"start {fields}".encode())
        await trio.sleep(0 if role == "ticks" else random.random() / 100)  # noqa: S311 -- not cryptography
        retries = role == "keys" and random.random() < 0.1  # noqa: S311 -- not cryptography
        os.write(journal, f"{'retry' if retries else 'done'} {fields}".encode())
        return random.choice([Retry(), RetryAfter(0.05)]) if retries else Ack()  # noqa: S311 -- not cryptography

    ticks = Schedule("tick", INTERVAL, broker.publisher(WORK), lambda tick: tick.isoformat().encode())
    # The lease is long enough that only a kill ends it.
    subscription = Subscription(broker.queue(WORK, claim=Lease(6)), handle, concurrency=16, policy=POLICY)
    async with open_runtime(subscription, schedules=[ticks] if role == "ticks" else []) as runtime:
        await runtime.finished()


if __name__ == "__main__":
    trio.run(main, *sys.argv[1:])
