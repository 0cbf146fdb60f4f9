"""A process manager for the application: `python -m tests.promises.manager URL PREFIX JOURNAL`.

Each line of standard input starts a worker, and gives the seconds that its jobs take. The worker's exit status goes to
the journal. The end of the input drains the worker and ends the manager. Workers are forked, because importing the
library costs more than their work.
"""

import gc
import multiprocessing
import sys
from pathlib import Path

import trio

from tests.promises.application import Journal, Shop
from tests.support.broker_urls import broker_at

STANDARD_INPUT = 0
"""The descriptor, because `multiprocessing` replaces a worker's `sys.stdin`."""


async def work(shop):
    async with shop.app.open():
        await trio.lowlevel.wait_readable(STANDARD_INPUT)


def main(url, prefix, path):
    journal = Journal(Path(path))
    shop = Shop(broker_at(url), prefix, journal)
    gc.freeze()  # or each worker's first collection would copy all memory
    for line in sys.stdin:
        shop.seconds_of_work = float(line)
        worker = multiprocessing.get_context("fork").Process(target=trio.run, args=(work, shop))
        worker.start()
        worker.join()
        journal.write("exited", worker.exitcode)


if __name__ == "__main__":
    main(*sys.argv[1:])
