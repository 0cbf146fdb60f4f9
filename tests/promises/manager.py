"""A process manager for the application: `python -m tests.promises.manager URL PREFIX JOURNAL`.

Each byte on standard input starts a worker, whose status goes to the journal when it has exited. The end of the input
drains the worker and ends the manager. Workers are forked, because importing the library costs more than their work.
"""

import gc
import multiprocessing
import os
import sys
from pathlib import Path

import trio

from tests.promises.application import MAX_ATTEMPTS, Journal, Shop
from tests.support.broker_urls import broker_at

STANDARD_INPUT = 0
SLOW = 1.0
"""The seconds that a job takes in the first workers, so that the same healthy jobs are in flight at each crash."""
QUICK = 0.01
"""The same in the later ones."""


async def work(shop):
    async with shop.app.open():
        await trio.lowlevel.wait_readable(STANDARD_INPUT)


def main(url, prefix, path):
    journal = Journal(Path(path))
    shop = Shop(broker_at(url), prefix, journal)
    gc.freeze()  # or each worker's first collection would copy all memory
    while os.read(STANDARD_INPUT, 1):
        crashes = len(journal.subjects("exited"))
        shop.seconds_of_work = SLOW if crashes < MAX_ATTEMPTS else QUICK
        worker = multiprocessing.get_context("fork").Process(target=trio.run, args=(work, shop))
        worker.start()
        worker.join()
        journal.write("exited", worker.exitcode)


if __name__ == "__main__":
    main(*sys.argv[1:])
