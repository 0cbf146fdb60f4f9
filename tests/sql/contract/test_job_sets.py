"""What job sets need from each database. `tests/promises/test_job_sets.py` has what they do on every transport."""

import threading
from contextlib import AsyncExitStack
from functools import partial

import pytest
import trio

from actors import App, Job, Subscription
from actors.admin import Filter, SetProgress, check
from links.errors import LinkRefused, OperationFailed, PublishNotAccepted
from links.sql import SqlBroker, Table, insert, insert_many, transaction
from links.sql.model.timing import TIMING
from links.sql.sets.store import SqlSetStore
from settlement import DeadLetter
from tests.support.own_tables import everywhere, on_servers
from tests.support.sql_variants import backends, record_calls
from tests.support.waiting import PATIENCE, until

# ruff: noqa: S608 -- the tests' own names

pytestmark = pytest.mark.slow

PART = Job("part", int, member=True)
OTHER = Job("other", int, member=True)
CLOSE = Job("finish", str, closing=True)
INNER = Job("inner_set", str, closing=True, member=True)


@pytest.fixture(autouse=True)
def frequent_sweeps(monkeypatch):
    monkeypatch.setattr("actors.sets.pause_after_sweep", lambda _: 0)
    monkeypatch.setattr("actors.sets.SPACING", 0.05)


def app_on(site, *jobs):
    app = App(SqlBroker(site.url, poll_interval=0.02), grace=0)
    app.add(*jobs)
    return app


def closer(site, *jobs):
    """Return an app that handles only closing jobs, and the list of the sets that it has closed."""
    app = app_on(site, *jobs)
    closed = []

    @app.handle(CLOSE)
    async def close(delivery):
        closed.append(delivery.after)

    return app, closed


async def skip(_delivery):
    pass


async def create(site, *jobs):
    for job in jobs:
        await site.broker().create(job)


async def swept(app, closed):
    """Wait until the app has looked at every parked job, by closing a set without members."""
    name = f"marker {trio.current_time()}"
    await app.publish(CLOSE, "", after=name)
    await until(lambda: name in closed)
    closed.remove(name)


@everywhere
async def test_a_set_is_published_with_the_applications_transaction(site):
    await create(site, PART, CLOSE)
    app, closed = closer(site)
    handled = []

    @app.handle(PART, concurrency=3)
    async def part(delivery):
        handled.append((delivery.member_of, delivery.message, [*closed]))

    with site.connection() as connection:
        for name, end in (("rolled back", connection.rollback), ("album", connection.commit)):
            insert_many(connection, PART, [1, 2], member_of=name)
            insert(connection, PART, 3, member_of=name)
            insert(connection, CLOSE, "", after=name)
            end()

    async with app.open():
        await until(lambda: closed)

    assert sorted(handled) == [("album", number, []) for number in (1, 2, 3)]
    assert closed == ["album"]


@everywhere
async def test_a_second_closing_job_is_refused_and_leaves_the_transaction_usable(site):
    await create(site, CLOSE, INNER)

    with site.connection() as connection:
        insert(connection, CLOSE, "first", after="album")
        for job in (CLOSE, INNER):
            with pytest.raises(PublishNotAccepted, match="set 'album' already has a closing job in 'finish'"):
                insert(connection, job, "second", after="album")
        connection.commit()

    assert site.bodies("finish") == [b'"first"']
    assert site.bodies("inner_set") == []


@on_servers
async def test_the_first_member_of_a_table_makes_no_other_publisher_wait(site):
    await create(site, PART)

    with site.connection() as first, site.connection() as second:
        insert(first, PART, 1, member_of="a")
        insert(second, PART, 2, member_of="b")
        second.commit()

    assert await app_on(site).job_set("b").progress() == SetProgress(waiting=1, failed=0)


@everywhere
async def test_a_worker_waits_for_a_kind_of_member_that_is_newer_than_itself(site):
    app, closed = closer(site)

    async with app.open(create=True):
        await swept(app, closed)
        await create(site, OTHER)
        with site.connection() as connection:
            insert(connection, OTHER, 1, member_of="album")
            insert(connection, CLOSE, "", after="album")
            connection.commit()
        await app.jobs(CLOSE).run_now(Filter())
        await swept(app, closed)
        assert closed == []

        site.run("DELETE FROM other")
        await until(lambda: closed)


@everywhere
@pytest.mark.parametrize("checks", [250, pytest.param(2500, marks=pytest.mark.long)])
async def test_a_member_that_keeps_moving_between_two_tables_is_never_missed(site, checks):
    await create(site, PART, OTHER, CLOSE)
    with site.connection() as connection:
        insert(connection, PART, 0, member_of="album")
        insert(connection, OTHER, 0, member_of="another")
        insert(connection, CLOSE, "", after="album")
        connection.commit()
    stop = threading.Event()
    moves = []

    def move():
        with site.connection() as connection:
            while not stop.is_set():
                for source, target in (("part", OTHER), ("other", PART)):
                    insert(connection, target, 0, member_of="album")
                    connection.cursor().execute(f"DELETE FROM {source} WHERE member_of = 'album'")
                    connection.commit()
                    moves.append(source)
                stop.wait(0.001)  # SQLite would let nobody else write.

    broker = site.broker()
    store = broker.job_queue(CLOSE.name, None, closing=True).source.in_sets().store
    async with broker.connect(), trio.open_nursery() as nursery:
        nursery.start_soon(trio.to_thread.run_sync, move)
        try:
            await until(lambda: moves)
            woken = [await store.wake(["album"]) for _ in range(checks)]
        finally:
            stop.set()

    assert not any(woken)


@everywhere
@pytest.mark.parametrize("remedy", ["renamed back", "renamed in the list", "retired"])
async def test_no_set_closes_while_a_table_of_members_is_missing(site, remedy):
    await create(site, OTHER)
    with site.connection() as connection:
        insert(connection, OTHER, 1, member_of="album")
        connection.commit()
    app, closed = closer(site)

    async with app.open(create=True) as runtime:
        await app.publish(CLOSE, "", after="album")
        site.run("ALTER TABLE other RENAME TO renamed")
        await until(lambda: "'other'" in str(runtime.health()))
        await app.jobs(CLOSE).run_now(Filter())
        await runtime.wait_for(CLOSE.name, delayed=1, within=PATIENCE)
        for call in (app.job_set("album").progress, app.job_set("album").cancel):
            with pytest.raises(OperationFailed, match="'other'"):
                await call()
        [finding] = await check(Subscription(site.broker().queue(Table.standard("finish", closing=True)), skip))
        assert (finding.level, "'other'" in str(finding)) == ("error", True)
        assert closed == []

        if remedy == "retired":
            site.run("DELETE FROM job_set_tables WHERE name = 'other'")
        elif remedy == "renamed back":
            site.run("ALTER TABLE renamed RENAME TO other")
        else:
            site.run("UPDATE job_set_tables SET name = 'renamed' WHERE name = 'other'")
        await swept(app, closed)
        await until(lambda: not runtime.health().degraded)

        if remedy != "retired":
            assert await app.job_set("album").progress() == SetProgress(waiting=1, failed=0)
            assert closed == []
            site.run(f"DELETE FROM {'other' if remedy == 'renamed back' else 'renamed'}")
        await until(lambda: closed == ["album"])


@everywhere
async def test_closing_jobs_are_woken_in_a_table_that_was_dropped_and_made_again(site, monkeypatch):
    monkeypatch.setattr("links.sql.sets.store._BETWEEN_CHECKS_FOR_MISSING", 0)
    await create(site, INNER)
    with site.connection() as connection:
        insert(connection, INNER, "", after="gone")
        connection.commit()
    site.run("DROP TABLE inner_set")
    app, _ = closer(site)

    async with app.open(create=True):
        await create(site, INNER)
        with site.connection() as connection:
            insert(connection, INNER, "", after="album")
            connection.commit()
        await until(partial(app.jobs(INNER).list, Filter(state="ready")))


@everywhere
async def test_cancelling_ends_members_that_multiply_in_their_transactions(site):
    app, closed = closer(site, INNER)
    calls = []

    async def multiply(delivery):
        calls.append(delivery.id)
        async with transaction(delivery) as connection:
            await insert(connection, PART, 0, member_of=delivery.member_of)
            inner = f"{delivery.source} {delivery.id}"
            await insert(connection, OTHER, 0, member_of=inner)
            await insert(connection, INNER, "", after=inner, member_of=delivery.member_of)

    concurrency = 3
    app.handle(PART, concurrency=concurrency)(multiply)
    app.handle(OTHER, concurrency=concurrency)(multiply)

    async with app.open(create=True):
        await app.publish(PART, 0, member_of="album")
        await app.publish(CLOSE, "", after="album")
        await until(lambda: len(calls) > 30)
        assert await app.job_set("album").cancel() > 2
        await swept(app, closed)

    assert [site.bodies(table) for table in ("part", "other", "inner_set", "finish")] == [[]] * 4
    assert closed == []


@everywhere
async def test_a_row_that_release_0_5_has_cancelled_is_never_delivered(site):
    app = app_on(site)
    handled = []

    @app.handle(PART)
    async def part(delivery):
        handled.append(delivery.message)

    async with app.open(consume=False, create=True):
        await app.publish(PART, 1, member_of="album")
        site.run("UPDATE part SET locked_until = due, attempt = 3, member_of = 'trio-settlement: cancelled'")
        await app.publish(PART, 2)

    async with app.open():
        await until(lambda: not site.bodies("part"))
    assert handled == [2]


@backends("postgres lease")
async def test_a_locked_table_of_other_members_keeps_no_worker_from_starting(site, monkeypatch):
    monkeypatch.setattr(TIMING, "check_of_sets", 0.1)
    app = app_on(site, OTHER)
    app.handle(PART)(lambda _: None)
    async with app.open(consume=False, create=True):
        await app.publish(OTHER, 0, member_of="album")
        await app.publish(PART, 0, member_of="album")

    with site.connection() as connection:
        connection.execute("LOCK TABLE other")
        with trio.fail_after(PATIENCE):
            async with app.open() as runtime:
                await runtime.wait_for("part", acked=1, within=PATIENCE)


@everywhere
async def test_cancelling_covers_the_tables_that_were_listed_since_the_last_call(site):
    app = app_on(site, PART, OTHER, INNER, CLOSE)

    async with app.open(consume=False, create=True):
        await app.publish(PART, 0, member_of="inner")
        await app.publish(INNER, "", after="inner", member_of="album")
        assert await app.job_set("album").progress() == SetProgress(waiting=1, failed=0)
        await app.publish(OTHER, 0, member_of="album")
        await app.publish(CLOSE, "", after="album")

        assert await app.job_set("album").cancel() == 4

    assert [site.bodies(table) for table in ("part", "other", "inner_set", "finish")] == [[]] * 4


@everywhere
async def test_closing_jobs_that_are_checked_together_each_get_their_own_answer(site):
    await create(site, PART, CLOSE)
    with site.connection() as connection:
        for number in range(16):
            insert(connection, CLOSE, "", after=str(number))
        for number in range(1, 16, 2):
            insert(connection, PART, 0, member_of=str(number))
        connection.commit()
    app = app_on(site)
    closed = []

    @app.handle(CLOSE, concurrency=16)
    async def close(delivery):
        closed.append(int(delivery.after))

    await app.jobs(CLOSE).run_now(Filter())
    async with app.open() as runtime:
        await runtime.wait_for("finish", acked=8, delayed=8, within=PATIENCE)

    assert sorted(closed) == [*range(0, 16, 2)]


@everywhere
async def test_names_are_compared_exactly(site):
    names = ["a", "A", "a ", "é", "e", "%s", "'", "\\", "{a,b}", "NULL", "🙂" * 255]
    app, closed = closer(site, PART)

    async with app.open(create=True):
        for name in names:
            await app.publish(PART, 0, member_of=name)
            await app.publish(CLOSE, "", after=name)
        for name in names:
            assert await app.job_set(name).progress() == SetProgress(waiting=1, failed=0)
            assert await app.job_set(name).cancel() == 2

    assert closed == []


@everywhere
async def test_a_member_wakes_its_set_without_a_sweep_or_knowing_the_closing_job(site, monkeypatch):
    monkeypatch.setattr("actors.sets.pause_after_sweep", lambda _: 3600)
    await create(site, PART, CLOSE)
    with site.connection() as connection:
        for name in ("acked", "dead"):
            insert(connection, PART, len(name), member_of=name)
            insert(connection, CLOSE, "", after=name)
        insert(connection, CLOSE, "", after="empty")
        connection.commit()
    closing, closed = closer(site)
    members = app_on(site)

    @members.handle(PART)
    async def part(delivery):
        return DeadLetter() if delivery.member_of == "dead" else None

    async with AsyncExitStack() as stack:
        await stack.enter_async_context(closing.open())
        await until(lambda: closed)  # Its only sweep has ended.
        await stack.enter_async_context(members.open())
        await until(lambda: len(closed) == 3)


@pytest.fixture
def no_timers(monkeypatch):
    """A worker sweeps only once, and the longest pause after a check outlasts the test."""
    monkeypatch.setattr("actors.sets.pause_after_sweep", lambda _: 3600)
    monkeypatch.setattr("actors.sets.SPACING", 3600)


@everywhere
@pytest.mark.usefixtures("no_timers")
async def test_small_sets_close_one_after_another_without_waiting_for_a_timer(site):
    app, closed = closer(site)
    may_end = trio.Semaphore(0)

    @app.handle(PART, concurrency=3)
    async def part(_delivery):
        await may_end.acquire()

    async with app.open(create=True):
        for name in "abcd":
            await app.publish_many(PART, range(3), member_of=name)
            await app.publish(CLOSE, "", after=name)
            await until(partial(app.jobs(CLOSE).list, Filter(state="parked")))
            for _ in range(3):
                may_end.release()
            await until(lambda name=name: name in closed)

    assert closed == [*"abcd"]


@everywhere
@pytest.mark.usefixtures("no_timers")
async def test_the_members_of_a_large_set_share_their_checks(site, monkeypatch):
    members = 500
    checks = record_calls(monkeypatch, SqlSetStore, "wake")
    app = app_on(site)
    handled = []
    handled_at_close = []
    has_closing_job = trio.Event()

    @app.handle(PART)
    async def part(delivery):
        await has_closing_job.wait()  # Only a sweep would wake a closing job that arrives after the last member's end.
        handled.append(delivery.message)

    @app.handle(CLOSE)
    async def close(_delivery):
        handled_at_close.append(len(handled))

    async with app.open(create=True):
        await app.publish_many(PART, range(members), member_of="album")
        await app.publish(CLOSE, "", after="album")
        has_closing_job.set()
        await until(lambda: handled_at_close)

    assert handled_at_close == [members]
    assert len(checks) < members / 5


@everywhere
async def test_open_sets_are_neither_claimed_nor_written_by_an_idle_worker(site, monkeypatch):
    await create(site, PART, CLOSE)
    with site.connection() as connection:
        for number in range(20):
            insert(connection, PART, number, member_of=str(number))
            insert(connection, CLOSE, "", after=str(number))
        connection.commit()
    before = site.run("SELECT id, due, attempt FROM finish ORDER BY id")
    sweeps = record_calls(monkeypatch, SqlSetStore, "wake")
    app, _ = closer(site)

    async with app.open() as runtime:
        await until(lambda: len(sweeps) > 2)

    assert runtime.ledger("finish").received == 0
    assert site.run("SELECT id, due, attempt FROM finish ORDER BY id") == before


@everywhere
async def test_an_existing_job_becomes_a_member_through_create(site, caplog):
    await site.create(Table.standard("part"))
    await create(site, CLOSE)
    app, closed = closer(site)
    app.handle(PART)(lambda _: None)
    with pytest.raises(LinkRefused, match=r"'member_of'.*trio-settlement create"):
        async with app.open():
            pass

    await create(site, PART)
    caplog.clear()

    async with app.open():
        await app.publish(PART, 1, member_of="album")
        await app.publish(CLOSE, "", after="album")
        await until(lambda: closed)
    assert [record.message for record in caplog.records if record.levelname != "INFO"] == []


@on_servers
async def test_a_column_that_compares_names_differently_is_refused(site):
    await site.create(Table.standard("part"))
    await create(site, CLOSE)
    for table in ("part", "dead_part"):
        site.run(f"ALTER TABLE {table} ADD member_of varchar(255)")
    app = app_on(site)
    app.handle(PART)(lambda _: None)

    with pytest.raises(LinkRefused, match=r"column 'member_of' \(member_of\) .* declare it"):
        async with app.open():
            pass


@everywhere
async def test_a_missing_list_of_tables_is_reported_before_anything_is_written(site):
    await create(site, PART, CLOSE)
    site.run("DROP TABLE job_set_tables")
    app, _ = closer(site, PART)

    with pytest.raises(LinkRefused, match=r"'job_set_tables' for job sets: there is no such table; create it"):
        async with app.open():
            pass
    async with app.open(consume=False):
        with pytest.raises(PublishNotAccepted, match="INSERT on table 'job_set_tables'"):
            await app.publish(PART, 1, member_of="album")
    assert site.bodies("part") == []

    async with app.open(create=True):
        await app.publish(PART, 1, member_of="album")
