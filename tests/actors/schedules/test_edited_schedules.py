"""Processes with different definitions of a schedule share a queue."""

from datetime import UTC, datetime, timedelta
from random import Random

import pytest
import trio

from actors import Schedule, open_runtime
from links.memory import MemoryBroker
from links.memory.log import replay

pytestmark = [pytest.mark.memory, pytest.mark.slow]

START = datetime(2027, 1, 1, 0, 0, 30, tzinfo=UTC)
SETTLED = 600
"""The seconds after which the manual promises that only the remaining definition has a tick."""


class Deployment:
    def __init__(self, nursery):
        self.broker, self._nursery = MemoryBroker(log=True), nursery
        self.broker.set_time(START)

    def schedule(self, when):
        return Schedule("tick", when, self.broker.publisher("jobs"), lambda tick: tick.isoformat().encode())

    async def start(self, when):
        async def run(task_status):
            async with open_runtime(schedules=[self.schedule(when)]) as runtime:
                task_status.started(runtime)
                await runtime.finished()

        runtime = await self._nursery.start(run)
        await trio.sleep(1)
        return runtime

    async def start_released(self, when):
        """Do what a process of version 0.2.0 does."""
        schedule = self.schedule(when)

        async def run(task_status):
            with trio.CancelScope() as scope:
                async with self.broker.connect():
                    task_status.started(scope)
                    while True:
                        tick = schedule.next_tick(now := self.broker.current_time())
                        await schedule.target.publish_ahead(schedule.unique_key(tick), schedule.message(tick), tick)
                        await trio.sleep((tick - now).total_seconds())

        scope = await self._nursery.start(run)
        await trio.sleep(1)
        return scope

    def ticks(self, when, since, until):
        schedule, found = self.schedule(when), []
        while (since := schedule.next_tick(since)) <= until:
            found.append(since)
        return found

    def due(self):
        return sorted(datetime.fromisoformat(each.body.decode()) for each in self.broker.ready("jobs"))

    def waiting(self):
        return sorted(datetime.fromisoformat(each.body.decode()) for each in self.broker.delayed("jobs"))


@pytest.fixture
async def deployment(nursery):
    return Deployment(nursery)


@pytest.mark.parametrize("seed", range(12))
async def test_a_definition_loses_no_tick_while_it_runs_and_leaves_none_behind(deployment, seed, autojump_clock):
    """Old and new processes start in any order, and either kind may be the one that stays."""
    rng, now = Random(seed), deployment.broker.current_time  # noqa: S311
    stays, goes = rng.sample([45, 300, "*/10 * * * *", "7,37 * * * *", "20 0 * * *", "@monthly"], 2)
    released, leaving, starts, since = seed % 3 == 0, [], [], None
    for when in rng.sample([stays, stays, goes, goes], 4):
        starts.append(now())
        if when == stays:
            await deployment.start(when)
            since = since or now()
        elif released:
            leaving.append((await deployment.start_released(when)).cancel)
        else:
            leaving.append((await deployment.start(when)).drain)
        await trio.sleep(rng.choice((0, 5, 100, 700)))
    for stop in leaving:
        stop()
    await trio.sleep(SETTLED)
    settled = now()
    assert deployment.waiting() == [deployment.schedule(stays).next_tick(settled)]
    await trio.sleep(1200)
    due = deployment.due()
    assert len(due) == len({*due})
    assert [each for each in due if each > settled] == deployment.ticks(stays, settled, now())
    for lost in {*deployment.ticks(stays, since, now())} - {*due}:  # only a process that has just started can do that
        assert any(timedelta(0) <= lost - start <= timedelta(seconds=10) for start in starts)


@pytest.mark.parametrize("old", ["0 3 1 * *", "*/3 * * * *"])
async def test_old_processes_never_cancel_the_tick_of_a_new_one(deployment, old, autojump_clock):
    before = [await deployment.start(old) for _ in range(3)]
    await trio.sleep(4000)
    await deployment.start("0 4 1 * *")
    new = str(deployment.broker.published)
    assert deployment.waiting() == [datetime(2027, 1, 1, 4, tzinfo=UTC)]
    await trio.sleep(100)
    assert len(replay(deployment.broker.log).withdrawn) <= 2
    await trio.sleep(3600)
    for runtime in before:
        runtime.drain()
    await trio.sleep(60)
    assert deployment.waiting() == [datetime(2027, 1, 1, 4, tzinfo=UTC)]
    assert new not in replay(deployment.broker.log).withdrawn


async def test_a_cancelled_tick_returns_while_a_process_has_its_schedule(deployment, autojump_clock):
    await deployment.start("@monthly")
    (tick,) = deployment.waiting()
    schedule = deployment.schedule("@monthly")
    assert await schedule.target.cancel(schedule.unique_key(tick))
    await trio.sleep(SETTLED)
    assert deployment.waiting() == [tick]


@pytest.mark.parametrize("lifetime", [0.5, 1.5, 2.5])
async def test_a_process_that_stops_halfway_leaves_a_tick_and_the_next_one_finishes(
    deployment, lifetime, autojump_clock
):
    (await deployment.start("0 3 1 * *")).drain()
    deployment.broker.store("jobs").faults.slow_publishes = 1
    async with open_runtime(schedules=[deployment.schedule("0 4 1 * *")]):
        await trio.sleep(lifetime)
    assert deployment.waiting()
    await deployment.start("0 4 1 * *")
    await trio.sleep(3)
    assert deployment.waiting() == [datetime(2027, 1, 1, 4, tzinfo=UTC)]
