"""A worker gives up only when no job or subscription of a broker works, and then it drains first."""

import pytest
import trio

from actors import App, Job, LinkGaveUp, Subscription
from links.memory import MemoryBroker

FIRST, SECOND, EXPORT = Job("first", int), Job("second", int), Job("export", int)
LIMIT = 100


@pytest.fixture(params=["jobs", "subscriptions"])
def idle_jobs(request):
    async def work(_delivery):
        await trio.lowlevel.checkpoint()

    def build(broker):
        app = App(broker, outage_timeout=LIMIT)
        for job in (FIRST, SECOND):
            if request.param == "jobs":
                app.handle(job)(work)
            else:
                app.add(job, Subscription(broker.queue(job.name), work))
        return app

    return build


def remove_queue(broker, job):
    broker.refuse(job.name)
    broker.sever(job.name)


async def test_a_broken_job_stays_degraded_beside_the_others_and_recovers(idle_jobs, autojump_clock, caplog):
    broker = MemoryBroker()
    app = idle_jobs(broker)
    async with app.open() as runtime:
        remove_queue(broker, FIRST)
        await trio.sleep(20 * LIMIT)
        await app.publish(FIRST, 1)
        await app.publish(SECOND, 1)
        await runtime.wait_for(SECOND.name, acked=1, within=1)
        assert {problem.name for problem in runtime.health().problems} == {FIRST.name}

        broker.admit(FIRST.name)
        await runtime.wait_for(FIRST.name, acked=1, within=31)
        assert not runtime.health().degraded
    assert caplog.text.count("first keeps failing") == 1


async def test_a_flapping_job_does_not_stop_the_others(idle_jobs, autojump_clock):
    broker = MemoryBroker()
    app = idle_jobs(broker)
    async with app.open() as runtime:
        for count in range(1, 11):
            await app.publish(FIRST, count)
            await runtime.wait_for(FIRST.name, acked=count, within=31)
            broker.sever(FIRST.name)
        assert runtime.health().state == "running"


async def test_a_short_fault_beside_a_broken_job_does_not_stop_the_worker(idle_jobs, autojump_clock):
    broker = MemoryBroker()
    async with idle_jobs(broker).open() as runtime:
        remove_queue(broker, FIRST)
        await trio.sleep(2 * LIMIT)
        remove_queue(broker, SECOND)
        await trio.sleep(LIMIT / 2)
        broker.admit(SECOND.name)
        await trio.sleep(2 * LIMIT)
        assert runtime.health().state == "running"


async def test_a_job_that_has_recovered_gets_the_whole_limit_again(idle_jobs, autojump_clock):
    broker = MemoryBroker()
    app = idle_jobs(broker)
    async with app.open() as runtime:
        remove_queue(broker, FIRST)
        await trio.sleep(2 * LIMIT)
        broker.admit(FIRST.name)
        await app.publish(FIRST, 1)
        await runtime.wait_for(FIRST.name, acked=1, within=31)
        remove_queue(broker, SECOND)
        await trio.sleep(2 * LIMIT)
        remove_queue(broker, FIRST)
        await trio.sleep(LIMIT / 2)
        assert runtime.health().state == "running"


@pytest.mark.parametrize("broken", ["every job", "the connection"])
async def test_a_worker_that_gives_up_lets_its_other_handlers_finish(idle_jobs, autojump_clock, broken):
    failing, healthy = MemoryBroker(), MemoryBroker()
    app = idle_jobs(failing)
    export = Job(EXPORT.name, int, source=healthy.queue(EXPORT.name))
    healthy.fill(export.name, [b"1"])
    runtimes = []

    @app.handle(export, within=None)
    async def finish_during_the_drain(_delivery):
        await trio.sleep(1)
        await runtimes[0].wait_until(lambda: runtimes[0].draining)
        await trio.sleep(10)

    async def run():
        async with app.open() as runtime:
            runtimes.append(runtime)
            if broken == "every job":
                remove_queue(failing, FIRST)
                remove_queue(failing, SECOND)
            else:
                failing.refuse_connection()
                failing.sever_connection()
            await trio.sleep(2 * LIMIT)

    with pytest.RaisesGroup(pytest.RaisesExc(LinkGaveUp, match="outage"), flatten_subgroups=True):
        await run()
    assert runtimes[0].ledger(export.name).acked == 1
