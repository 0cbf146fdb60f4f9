"""A cancelled job starts nothing more, and keeps its lease until its handler has ended, in memory and on databases."""

import asyncio
import contextlib
import threading
from functools import partial

import pytest
import trio

from actors import App, Job, Limit
from actors.admin import Filter, SetProgress
from links.errors import PublishNotAccepted
from links.sql import SqlBroker, insert, replace, transaction
from links.sql.leases.link import LeaseLink
from links.sql.leases.store import LeaseStore
from links.sql.sets.store import SqlSetStore
from settlement import DeadLetter, Retry
from settlement.sets import HEARTBEAT
from tests.promises.growing_sets import connect, insert_all
from tests.promises.test_job_sets import CLOSE, ENDED, HOUR, INNER, PART, closing, until_empty, with_sets
from tests.promises.test_scenarios import TRANSPORTS
from tests.support.sql_databases import DATABASES
from tests.support.sql_variants import record_calls
from tests.support.waiting import PATIENCE, block_until, until

pytestmark = pytest.mark.slow

on_databases = pytest.mark.parametrize("transport", [pytest.param(name, marks=TRANSPORTS[name]) for name in DATABASES])

HOLDER = "SELECT 1 FROM page WHERE unique_key = 'cursor'"


def new_app(server):
    return App(server.broker() if server.url is None else SqlBroker(server.url, poll_interval=0.05), grace=0)


@pytest.fixture
def app(server):
    return new_app(server)


def assert_nothing_alarming(runtime, job, caplog):
    ledger = runtime.ledger(job.name)
    assert (ledger.superseded, ledger.unsettled, ledger.unknown) == (0, 0, 0)
    assert ledger.balanced
    assert not runtime.health().degraded
    assert [each.getMessage() for each in caplog.records if each.levelname != "INFO" and "lease" in each.msg] == []


async def cancel_the_set(app, job):
    assert await app.job_set("album").cancel() == 1


async def delete_the_job(app, job):
    report = await app.jobs(job).delete(Filter(contains=b"cancelled"), running=True)
    assert report.done == 1


@with_sets
@pytest.mark.parametrize("cancel", [cancel_the_set, delete_the_job])
@pytest.mark.parametrize("kind", ["fair", "ordered"])
async def test_a_cancelled_thread_keeps_its_key_until_it_has_ended(app, server, cancel, kind, caplog):
    job = Job("part", str, member=True, unique_key=True, **{kind: True})
    limits = [Limit("tenant", concurrency=1, per_key=True)] if kind == "fair" else []
    events = []
    is_cancelled = threading.Event()
    may_end = threading.Event()

    @app.handle(job, concurrency=4, limited_by=limits)
    def part(delivery):
        events.append(delivery.message)
        if delivery.message != "cancelled":
            return None
        while not may_end.wait(0.01):
            try:
                trio.from_thread.check_cancelled()
            except trio.Cancelled:
                is_cancelled.set()
        events.append("ended")
        return Retry() if kind == "fair" else DeadLetter()

    async def call_cancel():
        await cancel(app, job)
        if cancel is cancel_the_set:
            assert "ended" in events

    async with app.open(create=True) as runtime, trio.open_nursery() as nursery:
        try:
            await app.publish(job, "cancelled", key="ada", member_of="album", unique_key="cover")
            await until(lambda: events)
            nursery.start_soon(call_cancel)
            await until(is_cancelled.is_set)
            await until(lambda: app.publish(job, "next", key="ada", unique_key="cover"))
            await app.publish(job, "of another key", key="bob")
            await until(lambda: "of another key" in events)
        finally:
            may_end.set()
        await runtime.wait_for(job.name, cancelled=1, acked=2, within=PATIENCE)
        await until_empty(server, job)
        assert_nothing_alarming(runtime, job, caplog)

    assert events == ["cancelled", "of another key", "ended", "next"]
    assert server.dead_letters(job) == 0


@on_databases
@pytest.mark.parametrize("cancel", [cancel_the_set, delete_the_job])
async def test_the_lease_of_a_cancelled_thread_is_renewed(app, server, cancel, monkeypatch):
    monkeypatch.setattr("links.sql.queue.SqlQueue.renewal", lambda _: 0.4)
    started = threading.Event()
    may_end = threading.Event()

    @app.handle(PART)
    def part(_):
        started.set()
        may_end.wait(PATIENCE)

    def lease():
        return [tuple(row) for row in server.backend.run("SELECT locked_until FROM part")]

    async with app.open(create=True) as runtime, trio.open_nursery() as nursery:
        try:
            await app.publish(PART, "cancelled", member_of="album")
            await until(started.is_set)
            nursery.start_soon(cancel, app, PART)
            for _ in range(4):
                await until(lambda before=lease(): lease() not in (before, []))
        finally:
            may_end.set()
        await runtime.wait_for(PART.name, cancelled=1, within=PATIENCE)
        await until_empty(server, PART)


@with_sets
async def test_nothing_starts_that_a_cancelled_member_adds_and_the_name_can_be_used_again(app, server, caplog):
    closed = closing(app, CLOSE, INNER)
    calls = []

    @app.handle(PART, concurrency=4)
    async def part(delivery):
        calls.append(delivery.message)
        if delivery.message != "first":
            return
        try:
            await trio.sleep_forever()
        finally:
            with trio.fail_after(PATIENCE, shield=True):
                await app.publish_many(PART, ["late"] * 20, member_of="inner")
                await app.publish(PART, "late", member_of="innermost", delay=HOUR)
                await app.publish(INNER, "", after="innermost", member_of="inner")
                await app.publish(PART, "late", member_of="album")
                await app.publish(CLOSE, "", after="album")
                await app.publish(PART, "of no set")
                await until(lambda: "of no set" in calls)

    async with app.open(create=True) as runtime:
        await app.publish(PART, "first", member_of="inner")
        await app.publish(INNER, "", after="inner", member_of="album")
        await until(lambda: calls)
        assert await app.job_set("album").cancel() >= 2
        assert calls == ["first", "of no set"]
        assert [server.count(job.name) for job in (INNER, CLOSE)] == [0, 0]

        await app.publish(PART, "again", member_of="album")
        await app.publish(CLOSE, "", after="album")
        await until_empty(server, PART, CLOSE)
        assert_nothing_alarming(runtime, PART, caplog)

    assert calls == ["first", "of no set", "again"]
    assert closed == [("album", ENDED)]


@with_sets
async def test_a_new_set_is_refused_until_an_interrupted_cancellation_of_its_name_has_ended(app, server):
    closed = closing(app, CLOSE)
    started = threading.Event()
    is_cancelled = threading.Event()
    may_end = threading.Event()

    @app.handle(PART)
    def part(delivery):
        started.set()
        while delivery.message == "old" and not may_end.wait(0.01):
            try:
                trio.from_thread.check_cancelled()
            except trio.Cancelled:
                is_cancelled.set()

    async def insert_member():
        async with app.broker.transaction() as connection:
            await insert(connection, PART, "new", member_of="album")

    publishes = [
        partial(app.publish, PART, "new", member_of="album"),
        partial(app.publish_many, PART, ["new"], member_of="album"),
        partial(app.publish, CLOSE, "", after="album"),
        *([insert_member] if server.url else []),
    ]
    async with app.open(create=True):
        try:
            await app.publish(PART, "old", member_of="album")
            await until(started.is_set)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(app.job_set("album").cancel)
                await until(is_cancelled.is_set)
                nursery.cancel_scope.cancel()
            for publish in publishes:
                with pytest.raises(PublishNotAccepted, match="'album'"):
                    await publish()
        finally:
            may_end.set()
        await app.job_set("album").cancel()
        for publish in publishes[:3]:
            await publish()
        await until(lambda: closed)


@pytest.mark.parametrize("transport", [pytest.param("postgres", marks=TRANSPORTS["postgres"])])
async def test_cancelling_waits_for_a_publish_that_a_member_was_cancelled_in(app, server):
    late = Job("late", str, member=True)
    calls = []
    app.handle(late)(calls.append)

    @app.handle(PART)
    async def part(delivery):
        await app.publish(late, "", member_of=delivery.member_of)

    def is_committing():
        sessions = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database()"
        return server.backend.run(f"{sessions} AND wait_event IN ('advisory', 'PgSleep')")

    async def hold_up_the_commit(task_status):  # noqa: ASYNC114 -- it is started only below
        """Keep the trigger's delay from passing before the cancellation is stored."""
        with server.backend.other_transaction() as run:
            run("SELECT pg_advisory_xact_lock(1)")
            task_status.started()
            await until(lambda: server.backend.run("SELECT 1 FROM job_set_tables WHERE kind = 'cancelled'"))

    async with app.open(create=True), trio.open_nursery() as nursery:
        body = "BEGIN PERFORM pg_advisory_xact_lock(1); PERFORM pg_sleep(2); RETURN NULL; END"
        server.backend.run(f"CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS '{body}'")
        when = "AFTER INSERT ON late INITIALLY DEFERRED FOR EACH ROW"
        server.backend.run(f"CREATE CONSTRAINT TRIGGER slow {when} EXECUTE FUNCTION slow()")
        await nursery.start(hold_up_the_commit)
        await app.publish(PART, "", member_of="album")
        await until(is_committing)
        await app.job_set("album").cancel()
        assert not is_committing()
        assert server.count(late.name) == 0
    assert calls == []


@with_sets
async def test_a_cancelled_member_cannot_escape_by_replacing_itself(app, server):
    job = Job("page", int, member=True, unique_key=True)
    calls, refusals = [], []
    publisher = app.broker.publisher(job.name if server.url is None else job)

    @app.handle(job)
    async def page(delivery):
        calls.append(delivery.message)
        try:
            await trio.sleep_forever()
        finally:
            with trio.move_on_after(PATIENCE, shield=True):
                # Only a cancellation that has freed the key could lose the link to the set.
                await until(lambda: server.url is None or not server.backend.run(HOLDER))
                with pytest.raises(PublishNotAccepted, match="'album' is still being cancelled"):
                    await publisher.replace("cursor", job.encode(1))
                refusals.append("publisher")
                if server.url is not None:
                    async with app.broker.transaction() as connection:  # It commits after the refusal.
                        with pytest.raises(PublishNotAccepted, match="'album' is still being cancelled"):
                            await replace(connection, job, "cursor", 1)
                    refusals.append("connection")

    async with app.open(create=True):
        await app.publish(job, 0, member_of="album", unique_key="cursor")
        await until(lambda: calls)
        await app.job_set("album").cancel()
        assert server.count(job.name) == 0
    assert calls == [0]
    assert len(refusals) == (1 if server.url is None else 2)


@with_sets
def test_a_thread_that_outlives_its_cancelled_handler_adds_no_member(server):
    app = App(new_app(server).broker, loop="asyncio", grace=0)
    started, may_publish, errors = threading.Event(), threading.Event(), []

    def add(publish):
        try:
            publish()
        except PublishNotAccepted as error:
            errors.append(str(error))
        else:
            errors.append("none")

    ways = [lambda: asyncio.run(app.publish(PART, "late", member_of="album"))]
    ways += [] if server.url is None else [partial(insert_all, server.url, [(PART, "late", {"member_of": "album"})])]

    def split():
        started.set()
        may_publish.wait(PATIENCE)
        for way in ways:
            add(way)

    @app.handle(PART)
    async def part(delivery):
        await asyncio.to_thread(split)

    async def main():
        async with app.open(create=True):
            await app.publish(PART, "first", member_of="album")
            await asyncio.to_thread(started.wait, PATIENCE)
            await app.job_set("album").cancel()
            may_publish.set()
            await asyncio.to_thread(block_until, lambda: len(errors) >= len(ways))

    asyncio.run(main())
    assert ["has been cancelled" in each for each in errors] == [True] * len(ways), errors


@on_databases
def test_a_thread_that_outlives_its_cancelled_handler_can_replace_a_job_that_is_no_member(server):
    app = App(new_app(server).broker, loop="asyncio", grace=0)
    draft = Job("draft", str, unique_key=True)
    app.add(draft)
    started, may_replace, has_ended = threading.Event(), threading.Event(), threading.Event()

    def save():
        started.set()
        may_replace.wait(PATIENCE)
        try:
            with contextlib.closing(connect(server.url)) as connection:
                replace(connection, draft, "key", "late")
                connection.commit()
        finally:
            has_ended.set()

    @app.handle(PART)
    async def part(delivery):
        await asyncio.to_thread(save)

    async def main():
        async with app.open(create=True):
            await app.publish(PART, "first", member_of="album")
            await asyncio.to_thread(started.wait, PATIENCE)
            await app.job_set("album").cancel()
            may_replace.set()
            await asyncio.to_thread(has_ended.wait, PATIENCE)

    asyncio.run(main())
    assert server.count(draft.name) == 1


@on_databases
async def test_workers_complete_a_cancellation_whose_caller_has_gone(app, server, monkeypatch):
    closed = closing(app, CLOSE, INNER)
    calls = []
    app.handle(PART)(calls.append)

    async with app.open(consume=False, create=True):
        await app.publish_many(PART, ["due"] * 5, member_of="inner")
        await app.publish(PART, "delayed", member_of="inner", delay=HOUR)
        await app.publish(INNER, "", after="inner", member_of="album")
        await app.publish(INNER, "", after="empty", member_of="album")
        await app.publish(CLOSE, "", after="album")
        with monkeypatch.context() as patch, trio.CancelScope() as scope:

            async def interrupted(*_):
                scope.cancel()
                await trio.lowlevel.checkpoint()

            patch.setattr(SqlSetStore, "delete_cancelled", interrupted)
            await app.job_set("album").cancel()
    assert server.count(PART.name) == 6

    async with app.open():
        await until(lambda: not server.backend.run("SELECT 1 FROM job_set_tables WHERE kind = 'cancelled'"))
    assert [server.count(job.name) for job in (PART, INNER, CLOSE)] == [0, 0, 0]
    assert (calls, closed) == ([], [])


@on_databases
async def test_a_slow_pass_leaves_the_next_set_of_that_name_alone(app, server, monkeypatch):
    app.add(PART, CLOSE)
    other = new_app(server)
    other.add(PART, CLOSE)
    select = SqlSetStore._call
    steps = []

    async def overtaken(self, *arguments, **options):
        if self.broker is app.broker:
            steps.append(None)
            if len(steps) == 3:  # after the request, and the first look at the set
                await other.job_set("album").cancel()
                await other.publish(PART, "new", member_of="album")
                await other.publish(CLOSE, "", after="album")
        return await select(self, *arguments, **options)

    async with app.open(consume=False, create=True), other.open(consume=False):
        await app.publish(PART, "old", member_of="album")
        monkeypatch.setattr(SqlSetStore, "_call", overtaken)
        await app.job_set("album").cancel()

    assert len(steps) > 3
    assert [server.count(job.name) for job in (PART, CLOSE)] == [1, 1]


@with_sets
async def test_sets_that_wait_for_each_other_can_be_cancelled(app, server):
    app.add(PART, INNER)
    async with app.open(consume=False, create=True):
        await app.publish(PART, "", member_of="egg")
        await app.publish(INNER, "", after="egg", member_of="hen")
        await app.publish(INNER, "", after="hen", member_of="egg")
        with trio.fail_after(PATIENCE):
            await app.job_set("hen").cancel()
    assert [server.count(job.name) for job in (PART, INNER)] == [0, 0]


@with_sets
@pytest.mark.parametrize("caller", ["async", "def", "on_dead_letter"])
async def test_a_member_can_cancel_its_own_set(app, server, caller, monkeypatch):
    monkeypatch.setattr("actors.sets._BETWEEN_LOOKS_FOR_CANCELLATIONS", HOUR)
    closed = closing(app, CLOSE)

    async def cancel(delivery, *_):
        await app.job_set(delivery.member_of).cancel()

    if caller == "async":
        app.handle(PART)(cancel)
    elif caller == "def":
        app.handle(PART)(lambda delivery: asyncio.run(cancel(delivery)))
    else:
        app.handle(PART, on_dead_letter=cancel)(lambda _: DeadLetter())

    async with app.open(consume=False, create=True):
        await app.publish(PART, "first", member_of="album")
        await app.publish(PART, "delayed", member_of="album", delay=HOUR)
        await app.publish(CLOSE, "", after="album")
    async with app.open():
        await until_empty(server, PART, CLOSE)
        progress = await app.job_set("album").progress()

    assert progress == SetProgress(waiting=0, failed=int(caller == "on_dead_letter"))
    assert closed == []


@on_databases
@pytest.mark.parametrize("outcome", [None, Retry(), DeadLetter()], ids=str)
async def test_a_deleted_job_commits_nothing_although_it_ends_before_the_heartbeat(
    app, server, outcome, monkeypatch, caplog
):
    monkeypatch.setattr("actors.delivery.heartbeat.HEARTBEAT", HOUR)
    job = Job("plain", str)
    started = trio.Event()
    is_deleted = trio.Event()

    @app.handle(job)
    async def plain(delivery):
        started.set()
        await is_deleted.wait()
        async with transaction(delivery) as connection:
            await connection.execute("INSERT INTO effects VALUES (1)")
        return outcome

    server.backend.run("CREATE TABLE effects (n integer)")
    async with app.open(create=True) as runtime:
        await app.publish(job, "cancelled")
        await started.wait()
        await delete_the_job(app, job)
        is_deleted.set()
        await runtime.wait_for(job.name, cancelled=1, within=PATIENCE)
        await until_empty(server, job)
        assert_nothing_alarming(runtime, job, caplog)

    assert server.dead_letters(job) == 0
    assert not server.backend.run("SELECT * FROM effects")


@on_databases
async def test_a_deleted_job_whose_worker_has_died_is_never_delivered(app, server):
    job = Job("plain", str, unique_key=True)
    calls = []
    app.handle(job)(lambda delivery: calls.append(delivery.message))

    async with app.open(consume=False, create=True):
        await app.publish(job, "cancelled", unique_key="cover", delay=HOUR)
        server.backend.run("UPDATE plain SET locked_until = due")
        await delete_the_job(app, job)
        await delete_the_job(app, job)
        assert [(each.state, each.attempt) for each in await app.jobs(job).list()] == [("running", 1)]
        assert await app.publish(job, "next", unique_key="cover")
    await server.expire_leases([job])
    server.backend.run("UPDATE plain SET due = locked_until WHERE unique_key IS NULL")

    async with app.open():
        await until_empty(server, job)
    assert calls == ["next"]
    assert server.dead_letters(job) == 0


@on_databases
async def test_only_a_job_that_takes_long_has_a_heartbeat(app, server, monkeypatch):
    monkeypatch.setattr("actors.delivery.heartbeat.HEARTBEAT", 4 * HEARTBEAT)
    beats = record_calls(monkeypatch, LeaseStore, "marks")

    @app.handle(PART)
    async def part(delivery):
        if delivery.message == "long":
            await until(lambda: beats)

    async with app.open(create=True) as runtime:
        end = trio.current_time() + 6 * HEARTBEAT
        while trio.current_time() < end:
            published = trio.current_time()
            await app.publish(PART, "short", member_of="album")
            await until_empty(server, PART)
            # A stall can make any job last for the half of an interval that earns it a heartbeat.
            assert not beats or trio.current_time() - published >= 2 * HEARTBEAT
            beats.clear()

        await app.publish(PART, "long", member_of="album")
        await until_empty(server, PART)
        assert runtime.ledger(PART.name).cancelled == 0
    assert beats


@pytest.mark.parametrize("transport", [pytest.param("sqlite", marks=TRANSPORTS["sqlite"])])
async def test_slow_heartbeats_leave_most_of_the_time_to_other_work(app, monkeypatch):
    began = []

    async def slow_beat(link, held):
        began.append(trio.current_time())
        await trio.sleep(HEARTBEAT)
        return []

    monkeypatch.setattr(LeaseLink, "heartbeat", slow_beat)

    @app.handle(PART)
    async def part(delivery):
        await until(lambda: len(began) >= 2)

    async with app.open(create=True) as runtime:
        await app.publish(PART, "long", member_of="album")
        await runtime.wait_for(PART.name, acked=1, within=PATIENCE)
    assert began[1] - began[0] >= 4 * HEARTBEAT
