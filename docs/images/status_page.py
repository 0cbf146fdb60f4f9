"""Run a small shop on SQLite for four minutes, and take the README's screenshot of its status page.

From the repository's root, after `tests/run --fast`: `.venv/tests/bin/python docs/images/status_page.py`
"""

import logging
import random
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import trio

from actors import App, Job
from actors.monitoring.status import StatusApp
from links.sql import SqlBroker
from settlement import DeadLetter
from tests.support.chromium import render

PICTURE = Path(__file__).resolve().with_name("status-page.png")
ORDERS, EMAILS, THUMBNAILS, REPORTS = (Job(name, int) for name in ("orders", "emails", "thumbnails", "reports"))
INVOICES = Job("invoices", int)
SECONDS = 242
MAIL_FAILS_FROM = 660
"""The number of the first email that cannot be sent."""


async def _ship(delivery):
    await trio.sleep(0.1)
    return DeadLetter("no such item") if delivery.message in {10, 20} else None


async def _send(delivery):
    await trio.sleep(0.1)
    if delivery.message >= MAIL_FAILS_FROM:
        raise ConnectionError("the mail server hung up")


async def _work(_delivery):
    await trio.sleep(0.25)


async def _keep_publishing(app, job, rate):
    for number in range(2 * SECONDS * rate):
        await app.publish(job, number)
        await trio.sleep(random.expovariate(rate))


async def _main(folder):
    status = StatusApp(depth_interval=5)
    app = App(SqlBroker(f"sqlite:///{folder}/shop.db"), instruments=[status])
    app.handle(ORDERS, concurrency=8)(_ship)
    app.handle(EMAILS, concurrency=8, max_attempts=25)(_send)
    app.handle(THUMBNAILS, concurrency=4)(_work)
    app.handle(REPORTS)(_work)
    app.handle(INVOICES)(_work)
    async with app.open(create=True) as runtime, trio.open_nursery() as nursery:
        runtime.pause("reports")
        for job, rate in ((ORDERS, 25), (EMAILS, 4), (THUMBNAILS, 10), (REPORTS, 1), (INVOICES, 2)):
            nursery.start_soon(_keep_publishing, app, job, rate)
        [url] = await nursery.start(status.serve, 0)
        await trio.sleep(SECONDS)
        flags = ("--virtual-time-budget=500", "--window-size=1280,785", "--hide-scrollbars")
        await render(url, folder, *flags, f"--screenshot={PICTURE}")
        nursery.cancel_scope.cancel()


if __name__ == "__main__":
    logging.disable()
    with TemporaryDirectory() as temporary, patch("socket.gethostname", return_value="worker-1"):
        trio.run(_main, Path(temporary))
