"""Every failure record of an app names the process in which the job has failed."""

import json
import socket
import subprocess
import sys

import pytest

from tests.support.programs import ROOT
from tests.support.waiting import PATIENCE

FAIL_BEFORE_AND_AFTER_A_FORK = """
import json, os, sys, trio
from actors import App, Job
from links.memory import MemoryBroker
from links.sql import SqlBroker
from settlement import DeadLetter, RetryAfter

async def main():
    orders = Job("orders", str)
    records = []

    async def announce(delivery, record):
        records.append(record)

    url = f"sqlite:///{sys.argv[2]}/{os.getpid()}.db"
    app = App(MemoryBroker() if sys.argv[1] == "memory" else SqlBroker(url), on_dead_letter=announce)

    @app.handle(orders)
    async def handle(delivery):
        return RetryAfter(3600) if delivery.message == "later" else DeadLetter()

    async with app.open(create=True) as runtime:
        await app.publish_many(orders, ["later", "never"])
        await runtime.wait_for("orders", delayed=1, dead_lettered=1, within=30)
        records += [each.failure for each in await app.jobs(orders).list()]
        records += [each.failure for each in await app.dead_letters(orders).list()]
    print(json.dumps([os.getpid(), [[each.host, each.pid] for each in records]]), flush=True)

trio.run(main)
if os.fork():
    os.wait()
else:
    trio.run(main)
"""


@pytest.mark.slow
@pytest.mark.parametrize("transport", ["memory", pytest.param("sqlite", marks=pytest.mark.sqlite)])
def test_a_retry_a_dead_letter_and_its_callback_name_the_process_also_after_a_fork(transport, tmp_path):
    command = [sys.executable, "-c", FAIL_BEFORE_AND_AFTER_A_FORK, transport, tmp_path]
    done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, timeout=PATIENCE, check=True)
    parent, child = map(json.loads, done.stdout.splitlines())
    for pid, origins in (parent, child):
        assert origins == [[socket.gethostname(), pid]] * 3
