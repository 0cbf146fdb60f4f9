"""The jobs of an app share their round trips, and a lock or an error concerns only the calls that meet it."""

from collections import Counter
from functools import partial

import pytest
import trio

from actors import App, Job
from links.errors import LinkBroken, PublishNotAccepted
from links.sql import SqlBroker, insert
from links.sql.connections.batches import ServerRun
from links.sql.connections.scheduling import Role
from links.sql.leases.claims import Claim
from links.sql.model.timing import TIMING
from settlement import Ack, DeadLetter, Drop, Retry, RetryAfter
from tests.support.sql_databases import application_connection, blocked, holding, url_of
from tests.support.sql_variants import backends
from tests.support.waiting import PATIENCE, until

# ruff: noqa: S608 -- the names are constants

pytestmark = [backends("postgres lease", "mariadb lease", "mysql lease"), pytest.mark.every_case]
JOBS = [Job(f"job_{number}", int) for number in range(6)]
KEYED = Job("keyed", int, unique_key=True)


@pytest.fixture
def runs(monkeypatch):
    """The batches that have run. Nothing counts as slow, however slow the machine is."""
    monkeypatch.setattr(TIMING, "age_step", 600.0)
    monkeypatch.setattr(TIMING, "shared_statement", 600.0)
    found, run = [], ServerRun.run
    monkeypatch.setattr(ServerRun, "run", lambda self: found.append(self) or run(self))
    return found


def most_tables(runs, kind):
    """Return the greatest number of tables for which one batch has completed an operation of a kind."""
    results = [run.results.copy() for run in runs.copy()]  # a thread may still be adding to them
    return max(len({each.lane.table for each in ended if type(each.operation).__name__ == kind}) for ended in results)


def app_with(backend, jobs, handler, **options):
    app = App(SqlBroker(url_of(backend)))
    for job in jobs:
        app.handle(job, **options)(handler)
    return app


async def accept(delivery): ...


async def together(*calls):
    async with trio.open_nursery() as nursery:
        for call in calls:
            nursery.start_soon(call)


async def test_publishes_and_settlements_of_every_outcome_share_a_transaction(backend, runs):
    calls, go = Counter(), trio.Event()

    async def handle(delivery):
        calls[delivery.source, delivery.message] += 1
        await go.wait()
        return outcome if delivery.attempt == 1 else Ack()

    app = app_with(backend, JOBS, handle)
    outcomes = [Ack(), Drop(), DeadLetter("no"), RetryAfter(600), Retry()]
    async with app.open(create=True) as runtime:
        for number, outcome in enumerate(outcomes, 1):  # noqa: B007 -- the handler reads it
            go = trio.Event()
            await together(*(partial(app.publish, job, number) for job in JOBS))
            await until(lambda: len(calls) == number * len(JOBS))  # noqa: B023 -- called now
            assert number == 1 or most_tables(runs, "Insert") > 1  # the first publish reads its table's schema
            runs.clear()
            go.set()
            await until(lambda: all(runtime.statistics()[job.name].in_flight == 0 for job in JOBS))
            assert most_tables(runs, "Settle") > 1
            runs.clear()
        for job in JOBS:
            await runtime.wait_for(job.name, acked=2, dropped=1, dead_lettered=1, within=PATIENCE)
    for job in JOBS:
        assert [calls[job.name, number] for number in range(1, 6)] == [1, 1, 1, 1, 2]
        assert backend.run(f"SELECT count(*), (SELECT count(*) FROM dead_{job.name}) FROM {job.name}") == [(1, 1)]


@pytest.mark.parametrize("fault", ["lock", "error"])
async def test_the_fault_of_one_busy_table_fails_and_repeats_no_work(backend, fault):
    calls, go = Counter(), trio.Event()

    async def handle(delivery):
        calls[delivery.source, delivery.message, delivery.attempt] += 1
        await go.wait()

    async def publish_to_faulty():
        if fault == "lock":
            await app.publish(faulty, 20)
        else:
            with pytest.raises(PublishNotAccepted, match="no_more"):
                await app.publish(faulty, 20)

    *healthy, faulty = JOBS
    app = app_with(backend, JOBS, handle)
    async with app.open(create=True) as runtime, trio.open_nursery() as nursery:
        await together(*(partial(app.publish_many, job, range(20)) for job in JOBS))
        await until(lambda: len(calls) == len(JOBS))
        if fault == "error":
            await backend.alter(f"ALTER TABLE {faulty.name} ADD CONSTRAINT no_more CHECK (body <> '20')")
        with await trio.to_thread.run_sync(holding, backend, *[faulty.name] * (fault == "lock")):
            go.set()
            for job in healthy:
                nursery.start_soon(app.publish, job, 20)
            nursery.start_soon(publish_to_faulty)
            for job in healthy:
                await runtime.wait_for(job.name, acked=21, within=PATIENCE)
        await runtime.wait_for(faulty.name, acked=20 + (fault == "lock"), within=PATIENCE)
    assert {(attempt, count) for (*_, attempt), count in calls.items()} == {(1, 1)}
    assert all(backend.run(f"SELECT count(*) FROM {job.name}") == [(0,)] for job in JOBS)


@pytest.mark.parametrize("outcome", [Ack(), DeadLetter("no")], ids=["ack", "dead letter"])
async def test_a_settlement_waits_for_its_own_table_instead_of_failing(backend, outcome):
    """With a foreign key or a dead-letter table, a lock could be another table's, for which it would not wait."""
    started, go, job = trio.Event(), trio.Event(), JOBS[0]

    async def handle(delivery):
        started.set()
        await go.wait()
        return outcome

    app = app_with(backend, [job], handle)
    await app.broker.create(job)
    if outcome == Ack():
        backend.run(f"CREATE TABLE notes (job bigint, FOREIGN KEY (job) REFERENCES {job.name} (id))")
    async with app.open() as runtime:
        scheduler = app.broker.database.connections.queues._scheduler
        await app.publish(job, 1)
        await started.wait()
        with await trio.to_thread.run_sync(holding, backend, job.name):
            go.set()
            await until(lambda: any(batch.awaits_lock for batch in scheduler.running))
            assert "dead-letter table" not in str(runtime.statistics()[job.name].degraded)
        await until(lambda: runtime.statistics()[job.name].in_flight == 0)
    assert backend.run(f"SELECT count(*) FROM {job.name}") == [(0,)]


async def test_giving_up_on_a_locked_table_is_not_reported_as_a_recovery(backend, monkeypatch, caplog):
    monkeypatch.setattr(TIMING, "stall_report", 0.05)
    monkeypatch.setattr(TIMING, "late_timer", 600.0)  # no check counts as late
    job = JOBS[0]
    app = app_with(backend, [job], accept)

    def waiting_claim():
        tries = (batch.operations[0] for batch in scheduler.running if batch.awaits_lock)
        return next((each for each in tries if isinstance(each.operation, Claim)), None)

    async with app.open(create=True) as runtime:
        scheduler = app.broker.database.connections.queues._scheduler
        with await trio.to_thread.run_sync(holding, backend, job.name):
            await until(lambda: waiting_claim() and runtime.statistics()[job.name].degraded)
            first = waiting_claim()
            first.blocked_at = trio.current_time() - TIMING.statement
            caplog.clear()
            await until(lambda: waiting_claim() not in (None, first))
            assert "gave up after waiting" in caplog.text
            assert "' is over" not in caplog.text
        await app.publish(job, 1)
        await runtime.wait_for(job.name, acked=1, within=PATIENCE)
        await until(lambda: not runtime.statistics()[job.name].degraded)


async def test_held_keys_delay_only_their_own_calls_and_are_reported(backend, monkeypatch):
    monkeypatch.setattr(TIMING, "stall_report", 0.2)
    app, keys, results = app_with(backend, [KEYED], accept), [f"secret-{number}" for number in range(20)], {}

    async def publish(key):
        results[key] = await app.publish(KEYED, 1, unique_key=key, delay=600)

    def report():
        return str(runtime.statistics()["keyed"].degraded)

    async with app.open(create=True) as runtime:
        await publish("a-first")
        async with trio.open_nursery() as nursery:
            with application_connection(backend) as connection:
                for key in keys:
                    insert(connection, KEYED, 0, unique_key=key)
                for key in (*keys, "a-free"):
                    nursery.start_soon(publish, key)
                await until(lambda: "a-free" in results and "lock on table 'keyed'" in report())
                assert "secret" not in report()
                await until(lambda: len(blocked(backend)) <= 2)
                await app.publish(KEYED, 2)
                assert await app.broker.publisher(KEYED).cancel("a-first")
                await runtime.wait_for("keyed", acked=1, within=PATIENCE)
                assert results.keys() == {"a-first", "a-free"}
        assert "lock on table" not in report()
    assert results == dict.fromkeys((*keys, "a-first", "a-free"), True)


@pytest.mark.parametrize("ending", ["cancelled", "limit"])
async def test_a_call_that_stops_waiting_for_a_key_writes_nothing(backend, monkeypatch, ending):
    monkeypatch.setattr(TIMING, "long_try_after", 0.2 if ending == "cancelled" else 600.0)
    role = Role.LONG_TRY if ending == "cancelled" else Role.TRY
    app = app_with(backend, [KEYED], accept)
    publish = partial(app.publish, KEYED, 1, unique_key="held", delay=600)
    async with app.open(create=True):
        scheduler = app.broker.database.connections.publishing._scheduler

        async def end_the_wait(nursery):
            await until(lambda: any(batch.role is role for batch in scheduler.running))
            if ending == "cancelled":
                nursery.cancel_scope.cancel()
            for batch in scheduler.running if ending == "limit" else ():
                batch.operations[0].blocked_at = trio.current_time() - TIMING.statement

        with application_connection(backend) as connection:
            insert(connection, KEYED, 0, unique_key="held")
            async with trio.open_nursery() as nursery:
                nursery.start_soon(end_the_wait, nursery)
                try:
                    await publish()
                except LinkBroken as error:
                    failure = str(error)
            await until(lambda: scheduler.idle and not blocked(backend))
    assert ending == "cancelled" or "end that transaction and try again; nothing was changed" in failure
    assert backend.run("SELECT count(*) FROM keyed") == [(0,)]


async def test_one_statement_answers_all_calls_for_one_key(backend, runs):
    app, results = app_with(backend, [KEYED], accept), []

    async def publish():
        results.append(await app.publish(KEYED, 1, unique_key="one", delay=600))

    async with app.open(create=True):
        await together(*[publish] * 100)
    assert Counter(results) == {True: 1, False: 99}
    assert sum(run.batch.lane.row is not None for run in runs) <= 3
