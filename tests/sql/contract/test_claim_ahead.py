"""Quick handlers work while their earlier jobs are committed and their next ones are claimed, and keep all promises."""

import time
from contextlib import asynccontextmanager

import anyio
import pytest
import trio

from actors import App, Job, Limit, TrackedJob
from actors.admin import Filter
from actors.calling import brief_waits
from actors.delivery import claim_ahead
from actors.errors import HandlerFailed
from links.sql import SqlBroker, insert, transaction
from links.sql.leases import claims as lease_claims
from settlement import FailFast, Policy, RetryAfter, extra_slots
from tests.faults.schedule import sized, steps
from tests.support.programs import python
from tests.support.sql_variants import backends
from tests.support.waiting import PATIENCE, until

pytestmark = pytest.mark.slow
on_every_database = backends("lease", long=())

WORK = Job("work", int)
COUNT = 400
FULL = 12
"""How many jobs a worker holds when a test takes its extra slots to be in use."""


@pytest.fixture(autouse=True)
def every_call_is_quick(monkeypatch):
    """On a loaded machine, a call can take any time. Each test that needs it sets the patience itself."""
    monkeypatch.setattr(extra_slots, "_LONGEST_WORK", 1000)
    monkeypatch.setattr(extra_slots, "_TRIPS", 10_000)
    monkeypatch.setattr(extra_slots, "_WORTH_TAKING", 0)
    monkeypatch.setattr(extra_slots, "_WORTH_KEEPING", 0)
    monkeypatch.setattr(claim_ahead, "PATIENCE", 1000)


def new_app(site):
    return App(SqlBroker(site.url, poll_interval=0.05))


async def fill(site, job=WORK, count=COUNT, **options):
    app = new_app(site)
    app.add(job)
    async with app.open(consume=False, create=True):
        return await app.publish_many(job, range(count), **options)


class Watched:
    """Lets an app's handlers read its ledger."""

    def __init__(self, app):
        self.app = app
        self.runtime = None

    @asynccontextmanager
    async def open(self):
        async with self.app.open() as self.runtime:
            yield self.runtime

    async def ledger(self):
        await until(lambda: self.runtime is not None)
        return self.runtime.ledger("work")


def leased(site):
    return site.run("SELECT count(*) FROM work WHERE locked_until IS NOT NULL")[0][0]


class Stalling(Watched):
    """Has a handler that stalls once, in a call behind which jobs are waiting in the worker."""

    def __init__(self, site, job=WORK, **options):
        super().__init__(new_app(site))
        self.calls = []
        self.attempts = set()
        self.stalled = trio.Event()
        self.goes_on = trio.Event()

        @self.app.handle(job, **options)
        async def work(delivery):
            self.calls.append(delivery.message)
            self.attempts.add(delivery.attempt)
            ledger = await self.ledger()
            if ledger.received - len(self.calls) >= FULL and not self.stalled.is_set():
                self.stalled.set()
                await self.goes_on.wait()

    @asynccontextmanager
    async def until_stalled(self):
        async with self.open() as runtime:
            await until(self.stalled.is_set)
            yield runtime


@on_every_database
@pytest.mark.parametrize("kind", ["async", "def"])
async def test_calls_of_uneven_length_stay_one_at_a_time_and_in_order(site, kind, monkeypatch):
    monkeypatch.setattr(claim_ahead, "PATIENCE", 0.003)  # The waiting jobs go back at many different moments.
    monkeypatch.setattr(extra_slots, "WARM_UP", 2)
    await fill(site)
    app, calls, attempts = new_app(site), [], set()

    async def work(delivery):
        calls.append(delivery.message)
        attempts.add(delivery.attempt)
        await trio.sleep(0.002 * (delivery.message % 7) if delivery.message % 19 == 0 else 0)
        calls.append(delivery.message)

    app.handle(WORK)(work if kind == "async" else lambda delivery: trio.from_thread.run(work, delivery))
    async with app.open() as runtime:
        ledger = await runtime.wait_for("work", acked=COUNT, within=PATIENCE)
    assert calls == [number // 2 for number in range(2 * COUNT)]
    assert attempts == {1}
    assert ledger.released > 0


@on_every_database
async def test_a_worker_holds_at_most_64_jobs_and_a_drain_returns_those_that_wait(site):
    await fill(site)
    worker = Stalling(site)
    async with worker.until_stalled() as runtime:
        assert FULL < leased(site) <= 64
        runtime.drain()
        worker.goes_on.set()
    assert site.run("SELECT count(*), max(attempt), count(locked_until) FROM work") == [
        (COUNT - len(worker.calls), 1, 0)
    ]


@backends("sqlite lease")
@pytest.mark.parametrize("loop", ["trio", "asyncio"])
@pytest.mark.parametrize("kind", ["async", "def"])
def test_no_job_starts_after_a_handler_has_asked_for_a_drain(site, loop, kind, monkeypatch):
    monkeypatch.setattr(brief_waits, "_LONGEST_WAIT", 0.05)
    monkeypatch.setattr(brief_waits, "_LONGEST_TURN", 1000)
    trio.run(fill, site)
    app, calls, runtimes = App(SqlBroker(site.url), loop=loop), [], []

    def work(delivery):
        calls.append(delivery.message)
        if delivery.message == 200:
            runtimes[0].drain()

    async def async_work(delivery):
        while not runtimes:  # noqa: ASYNC110 -- on either loop
            await anyio.sleep(0.01)
        work(delivery)

    def blocking_work(delivery):
        while not runtimes:
            time.sleep(0.01)
        work(delivery)

    async def main():
        async with app.open() as runtime:
            runtimes.append(runtime)
            await runtime.finished()

    app.handle(WORK)(async_work if kind == "async" else blocking_work)
    anyio.run(main, backend=loop)
    assert calls == [*range(201)]


@backends("sqlite lease")
async def test_a_retry_does_not_wait_for_other_settlements_to_gather(site, monkeypatch):
    monkeypatch.setattr(claim_ahead, "_LONGEST_GATHERING", 1000)
    await fill(site)
    app = new_app(site)

    @app.handle(WORK)
    async def work(delivery):
        return RetryAfter(3600) if delivery.message % 10 == 9 else None

    async with app.open() as runtime:
        ledger = await runtime.wait_for("work", delayed=COUNT // 10, within=PATIENCE)
    assert ledger.acked == COUNT - COUNT // 10


@on_every_database
async def test_another_worker_gets_the_jobs_that_wait_behind_a_slow_call(site, monkeypatch):
    monkeypatch.setattr(claim_ahead, "PATIENCE", 0.1)
    await fill(site)
    slow, other = Stalling(site, lease=3600), Stalling(site)
    other.stalled.set()
    async with slow.until_stalled(), other.open():
        await until(lambda: len(site.bodies()) == 1)
        slow.goes_on.set()
    assert sorted(slow.calls + other.calls) == [*range(COUNT)]
    assert other.attempts == {1}


@on_every_database
async def test_an_urgent_job_waits_only_for_the_call_behind_which_the_others_have_waited(site, monkeypatch):
    monkeypatch.setattr(claim_ahead, "PATIENCE", 0.1)
    job = Job("work", int, priority=True)
    await fill(site, job)
    worker = Stalling(site, job)
    async with worker.until_stalled() as runtime:
        before = len(worker.calls)
        await worker.app.publish(job, -1, priority=-1)
        await until(lambda: leased(site) == 1)
        worker.goes_on.set()
        await runtime.wait_for("work", acked=COUNT + 1, within=PATIENCE)
    assert worker.calls == [*range(before), -1, *range(before, COUNT)]


@on_every_database
async def test_a_tracked_job_that_waits_in_a_worker_never_starts_once_it_is_cancelled(site):
    job = TrackedJob("work", int)
    tickets = await fill(site, job)
    worker = Stalling(site, job)
    async with worker.until_stalled() as runtime:
        cancelled = worker.calls[-1] + 2
        with trio.fail_after(PATIENCE):
            assert await worker.app.cancel(tickets[cancelled])
        worker.goes_on.set()
        await runtime.wait_for("work", acked=COUNT - 1, within=PATIENCE)
        assert (await worker.app.status(tickets[cancelled])).state == "cancelled"
    assert worker.calls == [number for number in range(COUNT) if number != cancelled]


@on_every_database
async def test_a_failure_that_stops_the_worker_repeats_no_finished_job(site):
    await fill(site)
    worker, calls = Watched(new_app(site)), []

    @worker.app.handle(WORK, failures={KeyError: FailFast()})
    async def work(delivery):
        if delivery.message >= 200 and (await worker.ledger()).in_flight >= FULL:
            raise KeyError
        calls.append(delivery.message)

    with pytest.RaisesGroup(HandlerFailed, allow_unwrapped=True, flatten_subgroups=True):
        async with worker.open() as runtime:
            await runtime.wait_for("work", acked=COUNT, within=PATIENCE)
    assert [*calls, *map(int, site.bodies())] == [*range(COUNT)]


@on_every_database
async def test_handler_transactions_commit_once_also_if_they_begin_while_jobs_wait(site):
    effect = Job("effect", int)
    await fill(site)
    await fill(site, effect, 0)
    app, calls = new_app(site), []

    @app.handle(WORK)
    async def work(delivery):
        calls.append(delivery.message)
        if delivery.message >= 300:
            async with transaction(delivery) as tx:
                await insert(tx, effect, delivery.message)

    async with app.open() as runtime:
        await runtime.wait_for("work", acked=COUNT, within=PATIENCE)
    assert calls == [*range(COUNT)]
    assert [*map(int, site.bodies("effect"))] == [*range(300, COUNT)]


@on_every_database
@pytest.mark.parametrize("action", ["cancel", "drain"])
def test_a_cancellation_or_drain_at_any_step_loses_no_job_and_charges_none_that_has_not_started(site, action):
    count = 150

    async def run_until(step):
        """Interrupt a worker at this step after its warm-up. Return its calls, and whether it got that far."""
        await fill(site, count=count)
        app, calls, scope = new_app(site), [], trio.CancelScope()
        counter = steps(step, scope.cancel if action == "cancel" else lambda: runtime.drain())  # noqa: PLW0108 -- not open yet
        trio.lowlevel.add_instrument(counter)

        @app.handle(WORK)
        async def work(delivery):
            await is_open.wait()
            calls.append(delivery.message)
            if len(calls) == extra_slots.WARM_UP:
                counter.start()
            if len(calls) == count:
                counter.stop()
                runtime.drain()

        is_open = trio.Event()
        with trio.fail_after(PATIENCE), scope:
            async with app.open() as runtime:
                is_open.set()
                await runtime.finished()
        return calls, counter.taken >= step

    for step in range(1, 5_000, sized(fast=97, full=97, long=1)):
        calls, was_interrupted = trio.run(run_until, step)
        rows = site.run("SELECT body, attempt, locked_until FROM work ORDER BY id")
        left = {int(bytes(body)): (attempt, locked_until) for body, attempt, locked_until in rows}
        assert calls == [*range(len(calls))], f"at step {step}"
        # A cancellation may reach a call before its first line has run.
        unstarted = range(len(calls) + (action == "cancel"), count)
        assert {left.get(number) for number in unstarted} <= {(1, None)}, f"at step {step}"
        assert len(calls) in (*left, count), f"at step {step}"
        # Only the latest call can be repeated, as without extra slots.
        assert not left.keys() & (calls[:-1] if action == "cancel" else calls), f"at step {step}"
        if not was_interrupted:
            break
        site.run("DELETE FROM work")
    assert 1 < step < 4_000


@backends("sqlite lease")
async def test_large_bodies_take_fewer_slots(site):
    job, size = Job("work", str), 100_000
    app, most = new_app(site), 0
    worker = Watched(app)

    @app.handle(job)
    async def work(_delivery):
        nonlocal most
        most = max(most, (await worker.ledger()).in_flight)

    async with app.open(consume=False, create=True):
        await app.publish_many(job, ["x" * size] * 60)
    async with worker.open() as runtime:
        await runtime.wait_for("work", acked=60, within=PATIENCE)
    assert 1 < most <= 1 + extra_slots.MOST_BYTES // size


@on_every_database
async def test_large_bodies_that_follow_small_ones_are_not_fetched_together(site, monkeypatch):
    monkeypatch.setattr(extra_slots, "MOST_BYTES", 10_000)
    job = Job("work", str)
    messages = [f"{number}".ljust(20_000 if 200 <= number < 230 or number == 300 else 1) for number in range(COUNT)]
    app, calls, batches = new_app(site), [], []
    make_result = lease_claims.leased

    def leased(found, limit):
        batches.append([len(row.payload) for row in found])
        return make_result(found, limit)

    monkeypatch.setattr(lease_claims, "leased", leased)

    @app.handle(job)
    async def work(delivery):
        calls.append((delivery.message, delivery.attempt))

    async with app.open(consume=False, create=True):
        await app.publish_many(job, messages)
    async with app.open() as runtime:
        await runtime.wait_for("work", acked=COUNT, within=PATIENCE)
    assert calls == [(message, 1) for message in messages]
    assert max(map(len, batches)) >= FULL
    assert max(map(sum, batches)) < 50_000


WITHOUT_EXTRA_SLOTS = {
    "turned off": ({}, {"claim_ahead": False}),
    "one attempt": ({}, {"max_attempts": 1}),
    "no isolation": ({}, {"policy": Policy(isolate_crashes=False)}),
    "rate": ({}, {"rate": 1e6}),
    "limit": ({}, {"limited_by": Limit("vendor", concurrency=50)}),
    "ordered": ({"ordered": True}, {}),
    "fair": ({"fair": True}, {}),
    "member": ({"member": True}, {}),
}


@backends("sqlite lease")
@pytest.mark.parametrize("case", WITHOUT_EXTRA_SLOTS)
async def test_a_job_whose_starts_are_decided_one_by_one_has_no_extra_slots(site, case):
    of_job, of_handler = WITHOUT_EXTRA_SLOTS[case]
    job, app, counts = Job("work", int, **of_job), new_app(site), set()
    worker = Watched(app)

    @app.handle(job, **of_handler)
    async def work(_delivery):
        counts.add((await worker.ledger()).in_flight)

    async with app.open(consume=False, create=True):
        await app.publish_many(job, range(60), key=str if of_job.keys() & {"ordered", "fair"} else None)
    async with worker.open() as runtime:
        await runtime.wait_for("work", acked=60, within=PATIENCE)
    assert counts == {1}


CRASHING = """
import os, sys
import trio
from actors import App, Job
from links.sql import SqlBroker
from settlement import extra_slots

extra_slots._LONGEST_WORK, extra_slots._TRIPS = 1000, 10_000
extra_slots._WORTH_TAKING = extra_slots._WORTH_KEEPING = 0
WORK = Job("work", int)
app = App(SqlBroker(sys.argv[1], poll_interval=0.05))

@app.handle(WORK, lease=1, max_attempts=int(sys.argv[2]), claim_ahead=True)
async def work(delivery):
    os.write(1, b"%d\\n" % delivery.message)
    if delivery.message == 200:
        os._exit(9)

async def main():
    async with app.open():
        while await app.jobs(WORK).list(limit=1):
            await trio.sleep(0.1)

trio.run(main)
"""


@pytest.mark.costly
@on_every_database
@pytest.mark.parametrize("attempts", [2, 1], ids=["first attempt", "last attempt"])
def test_a_job_that_kills_its_workers_is_the_only_dead_letter(site, tmp_path, attempts):
    trio.run(fill, site)
    runs = []
    while len(runs) < 8 and (not runs or runs[-1].returncode):
        runs.append(python(tmp_path, "-c", CRASHING, site.url, str(attempts)))
        assert runs[-1].returncode in (0, 9), runs[-1].stderr
    assert runs[-1].returncode == 0
    assert site.bodies("dead_work") == [b"200"]
    calls = [int(line) for run in runs for line in run.stdout.split() if line != "200"]
    assert {*calls} == {*range(COUNT)} - {200}
    assert len(calls) < COUNT + 64 * (len(runs) - 1)


@on_every_database
async def test_a_job_that_one_more_crash_would_make_a_dead_letter_is_never_claimed_beside_a_call(site):
    await fill(site)
    suspects = {150, 151, 300}
    ids = ", ".join(str(number + 1) for number in suspects)
    site.run(f"UPDATE work SET attempt = 3 WHERE id IN ({ids})")  # noqa: S608 -- the test's own numbers
    app, calls, at_risk = new_app(site), [], set()

    @app.handle(WORK, max_attempts=2)
    async def work(delivery):
        calls.append(delivery.message)
        await trio.lowlevel.checkpoint()
        claimed = {int(bytes(body)) for (body,) in site.run("SELECT body FROM work WHERE attempt > 3")}
        at_risk.update(claimed - {*calls})

    async with app.open() as runtime:
        await runtime.wait_for("work", acked=COUNT, within=PATIENCE)
    assert at_risk == set()
    assert calls == [*range(COUNT)]


@on_every_database
async def test_a_crash_in_one_extra_try_would_not_use_up_that_of_another_job(site):
    other = Job("other", int)
    await fill(site, count=2, delay=3600)
    await fill(site, other, count=1, delay=3600)
    app, is_running, rows_at_the_crash = new_app(site), trio.Event(), []
    site.run("UPDATE work SET attempt = 3 WHERE id = 2")
    site.run("UPDATE other SET attempt = 3")

    @app.handle(WORK, max_attempts=2, concurrency=2)
    async def work(_delivery):
        is_running.set()
        await until(lambda: rows_at_the_crash)

    @app.handle(other, max_attempts=2)
    async def may_crash(_delivery):
        rows_at_the_crash.extend(site.run("SELECT attempt, locked_until FROM work WHERE id = 2"))

    async with app.open() as runtime:
        await app.jobs(WORK).run_now(Filter(ids=["1"]))
        await until(is_running.is_set)
        await app.jobs(WORK).run_now(Filter(ids=["2"]))
        await until(lambda: runtime.ledger("work").received == 2)
        await app.jobs(other).run_now(Filter(ids=["1"]))
        await runtime.wait_for("work", acked=2, within=PATIENCE)
    assert rows_at_the_crash == [(3, None)]
