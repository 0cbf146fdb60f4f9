"""Replays in real processes: killed at random points, and measured."""

import random
import signal
import subprocess
import sys

import pytest
import trio

from actors.admin import Filter, depth
from tests.support.dead_letter_app import on
from tests.support.programs import ROOT
from tests.support.sql_databases import DATABASES

pytestmark = [pytest.mark.long, pytest.mark.servers]


def command(site, kind):
    # A killed process keeps its leases for 10 s. Google's emulator can take a minute to redeliver.
    idle = {"pubsub": "20", "emulator": "90"}.get(kind, "5")
    return [sys.executable, "-m", "tests.support.dead_letter_app", site.url, site.queue.name, site.dead.name, idle]


def kill_during_replay(site, kind, rng):
    """Kill a replay at a random time soon after its first batch. Return False if it ended first."""
    with subprocess.Popen(command(site, kind), cwd=ROOT, stdout=subprocess.PIPE) as process:
        any(int(line) for line in process.stdout)
        trio.from_thread.run(trio.sleep, rng.uniform(0, 0.25) ** 2)
        process.kill()
        return process.wait() == -signal.SIGKILL


@pytest.mark.timeout(600)
@on(*DATABASES, "amqp", "4.3-quorum", "4.3-classic", "4.0-quorum", "artemis", "pubsub", "emulator")
async def test_killed_replays_lose_nothing(site, kind, report_measurement):
    await site.fill(1000)
    rng = random.Random(kind)  # noqa: S311 -- reproducible
    runs = 2 if kind == "emulator" else 6  # there, each run waits for redelivery
    kills = sum([await trio.to_thread.run_sync(kill_during_replay, site, kind, rng) for _ in range(runs)])
    assert kills
    last = await trio.run_process(command(site, kind), cwd=ROOT, capture_stdout=True)
    ready = (await depth(site.queue)).ready
    report_measurement(f"{kills} kills, {int(last.stdout.split()[-2])} left for the last run, {ready} in the queue")
    assert ready == 1000 or kind not in DATABASES
    assert sorted(map(int, await site.take(1000))) == list(range(1000))
    assert await site.letters(idle=1).list() == []


@on("4.3-quorum", "artemis", "pubsub")
async def test_a_filter_reaches_past_thousands_of_held_messages(site):
    await site.fill(3000)
    report = await site.letters(idle=10).replay(Filter(contains=b"999"))
    assert (report.scanned, report.done, report.incomplete) == (3000, 3, None)


@pytest.mark.timeout(1200)
@on("sqlite", "postgres", "mariadb", "4.3-quorum", "pubsub")
async def test_memory_is_flat(site, kind, report_measurement):
    peaks = []
    for count in (10_000, 100_000):
        await site.fill(count, b" " * 200)
        *_, done, peak = (await trio.run_process(command(site, kind), cwd=ROOT, capture_stdout=True)).stdout.split()
        assert int(done) >= count
        peaks.append(int(peak) / 1024)
    report_measurement(f"peak RSS {peaks[0]:.1f} MiB for 10,000 and {peaks[1]:.1f} MiB for 100,000")
    assert peaks[1] < peaks[0] + 5  # less than 60 bytes per message
