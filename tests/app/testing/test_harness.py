"""`App.testing` means the same on every broker, under both event loops, and in a synchronous test."""

import re
import sqlite3
import sys
import time
from contextlib import asynccontextmanager, closing, nullcontext

import anyio
import pytest
import trio

from actors import App, Job, Schedule, Subscription
from actors.app.testing.finishing import Finisher
from links.memory import MemoryBroker
from links.memory.tested import TestedStores as MemoryQueues
from links.sql import Inbox, InboxTable, SqlBroker, insert, replace, transaction
from links.sql.testing import delays
from settlement import Breaker, DeadLetter, RetryAfter
from tests.support.own_tables import Site
from tests.support.programs import python
from tests.support.sql_variants import BACKENDS, Backend, backends
from tests.support.waiting import PATIENCE, UNTIL_FULL, block_until

MINUTE = 60
HOUR = 3600
DAY = 86400
FIRST = Job("first", int)
SECOND = Job("second", int)
UNHANDLED = Job("unhandled", int, priority=True)
ORDERED = Job("in_order", int, ordered=True)
KEYED = Job("keyed", int, unique_key=True)

MEMORY = pytest.param("memory", marks=pytest.mark.memory)
SQLITE = pytest.param("sqlite lease", marks=pytest.mark.sqlite)
everywhere = pytest.mark.parametrize("variant", [MEMORY, *(each for each in BACKENDS if "lease" in str(each.id))])
locally = pytest.mark.parametrize("variant", [MEMORY, SQLITE])
on_sqlite = pytest.mark.parametrize("variant", [SQLITE])
on_databases = backends("lease")
pytestmark = pytest.mark.slow


@pytest.fixture
def site(variant, request):
    return None if variant == "memory" else Site(Backend.of(variant, 1, request).create())


@pytest.fixture
def broker(site):
    """The test's broker. Its own poll interval would outlast the test."""
    return MemoryBroker() if site is None else SqlBroker(site.url, poll_interval=HOUR)


def new_app(**options):
    """Return an app whose own broker a test must not touch, and which has every option of a job."""
    return App(SqlBroker("sqlite:////nonexistent/real.db"), **options)


def recording(app, job, **options):
    seen = []

    @app.handle(job, **options)
    async def record(delivery):
        seen.append([each.message for each in delivery] if "size" in options else delivery.message)

    return seen


async def give_up(_delivery):
    return DeadLetter()


def insert_into(site, job, message, **options):
    with site.connection() as connection:
        insert(connection, job, message, **options)
        connection.commit()


# --- finished


@everywhere
@pytest.mark.every_case
def test_a_day_of_delays_passes_in_virtual_order(loop, broker, site):
    app = new_app(loop=loop.name)
    seen = []

    @app.handle(FIRST)
    async def first(delivery):
        seen.append(f"first {delivery.message}, attempt {delivery.attempt}")
        if delivery.attempt == 1:
            return RetryAfter(45 * MINUTE)
        if site is None:
            await app.publish(SECOND, 2, delay=DAY)
        return None

    @app.handle(SECOND)
    async def second(delivery):
        seen.append(f"second {delivery.message}")

    @app.handle(ORDERED, concurrency=4)
    async def ordered(delivery):
        seen.append(f"ordered {delivery.message}, attempt {delivery.attempt}")
        if (delivery.message, delivery.attempt) == (1, 1):
            return RetryAfter(2 * HOUR)
        return None

    @loop.run
    async def _():
        async with app.testing(broker=broker) as test:
            await app.publish(FIRST, 1, delay=HOUR)
            await app.publish(SECOND, 1, delay=90 * MINUTE)
            await app.publish_many(ORDERED, [1, 2], key=lambda _: "key")
            if site is not None:
                insert_into(site, SECOND, 2, delay=DAY)
            await test.finished(within=PATIENCE)

    delayed = ["first 1, attempt 1", "second 1", "first 1, attempt 2"]
    assert seen == ["ordered 1, attempt 1", *delayed, "ordered 1, attempt 2", "ordered 2, attempt 1", "second 2"]


@pytest.mark.costly
@everywhere
async def test_a_chain_across_two_queues_is_followed_to_its_end(broker, site):
    app = new_app()
    seen = []

    def hop_to(job):
        async def hop(delivery):
            seen.append(delivery.message)
            if delivery.message == 200:
                return
            if site is None or delivery.message % 3:
                await app.publish(job, delivery.message + 1, delay=None if delivery.message % 20 else HOUR)
            else:
                async with transaction(delivery) as connection:
                    await insert(connection, job, delivery.message + 1)

        return hop

    app.handle(FIRST)(hop_to(SECOND))
    app.handle(SECOND)(hop_to(FIRST))
    async with app.testing(broker=broker) as test:
        await app.publish(FIRST, 1)
        await test.finished(within=PATIENCE)
        assert seen == [*range(1, 201)]


@on_sqlite
async def test_a_job_that_moves_while_the_tables_are_read_is_not_missed(broker, site, monkeypatch):
    app = new_app()
    seen = recording(app, FIRST)

    @app.handle(SECOND)
    async def second(delivery):
        async with transaction(delivery) as connection:
            await insert(connection, FIRST, 1, delay=HOUR)

    tables = type(broker.queues_for_test())
    has_work = tables.has_work

    async def run_a_job_first(self, source, held):
        if source.name == "second" and not test.runtime.ledger("second").acked:
            await app.publish(SECOND, 1)
            await test.runtime.wait_for("second", acked=1, within=PATIENCE)
        return await has_work(self, source, held)

    monkeypatch.setattr(tables, "has_work", run_a_job_first)
    async with app.testing(broker=broker) as test:
        await test.finished(within=PATIENCE)
        assert seen == [1]


@everywhere
async def test_many_delays_keep_their_order_among_retries_and_new_jobs(broker, monkeypatch):
    monkeypatch.setattr("links.sql.testing.delays._ROWS_PER_LOOK", 1)  # so that few rows count as many
    app = new_app()
    hours = []

    @app.handle(FIRST)
    async def first(delivery):
        hour = delivery.message + 15 * (delivery.attempt - 1)
        hours.append(hour)
        if hour == 20:
            await app.publish(FIRST, 47, delay=27 * HOUR)
        return RetryAfter(15 * HOUR) if hour in (10, 30) else None

    async with app.testing(broker=broker) as test:
        for hour in range(120, 0, -10):
            await app.publish(FIRST, hour, delay=hour * HOUR)
        await test.finished(within=PATIENCE)
    assert hours == sorted([*range(10, 121, 10), 25, 45, 47])


async def test_the_work_for_each_delay_does_not_grow_with_a_queue_in_memory(autojump_clock):
    async def calls_for_ten_jobs(waiting):
        app = new_app()
        calls = []

        @app.handle(FIRST)
        async def stop_at_the_tenth(delivery):
            if delivery.message == 10:
                scope.cancel()

        async with app.testing() as test:
            for number in range(1, waiting):
                await app.publish(FIRST, number, delay=number * HOUR)
            sys.setprofile(lambda *_: calls.append(None))
            try:
                with trio.CancelScope() as scope:
                    await test.finished()
            finally:
                sys.setprofile(None)
        return len(calls)

    # trio's random schedule varies each count by a tenth. One call for each waiting message would nearly double it.
    assert await calls_for_ten_jobs(1000) < 1.5 * await calls_for_ten_jobs(20)


@on_sqlite
async def test_the_rows_read_for_each_delay_do_not_grow_with_the_table(broker, monkeypatch):
    monkeypatch.setattr(delays, "_ROWS_PER_LOOK", 2)
    read = []
    rows = delays._rows

    async def counting(*arguments):
        found = await rows(*arguments)
        read.extend(found)
        return found

    monkeypatch.setattr(delays, "_rows", counting)
    app = new_app()
    seen = recording(app, FIRST)
    async with app.testing(broker=broker) as test:
        for number in range(1, 41):
            await app.publish(FIRST, number, delay=number * HOUR)
        await test.finished(within=PATIENCE)
    assert seen == [*range(1, 41)]
    assert len(read) < 6 * len(seen)


@on_databases
@pytest.mark.parametrize("rows_per_look", [0.01, 100])
async def test_a_replaced_job_runs_at_its_new_time(broker, monkeypatch, rows_per_look):
    monkeypatch.setattr("links.sql.testing.delays._ROWS_PER_LOOK", rows_per_look)
    app = new_app()
    seen = recording(app, KEYED)

    @app.handle(FIRST)
    async def postpone(delivery):
        async with transaction(delivery) as connection:
            await replace(connection, KEYED, "key", 9, delay=8 * HOUR)

    async with app.testing(broker=broker) as test:
        await app.publish(FIRST, 1, delay=HOUR)
        await app.publish(KEYED, 2, delay=2 * HOUR, unique_key="key")
        assert not await app.publish(KEYED, 0, unique_key="key")
        await app.publish(KEYED, 5, delay=5 * HOUR)
        await test.finished(within=PATIENCE)
    assert seen == [5, 9]


@everywhere
async def test_a_partial_batch_starts_only_when_nothing_else_can_add_to_it(broker):
    app = new_app()
    batches = recording(app, SECOND, size=4, wait=UNTIL_FULL)

    @app.handle(FIRST)
    async def slowly(delivery):
        await trio.sleep(0.02)
        await app.publish(SECOND, delivery.message)

    async with app.testing(broker=broker) as test:
        await app.publish_many(FIRST, range(6))
        for number in (6, 7, 8):
            await app.publish(SECOND, number, delay=HOUR)
        await test.finished(within=PATIENCE)
    assert batches == [[0, 1, 2, 3], [4, 5], [6, 7, 8]]


@on_databases
async def test_a_batch_does_not_wait_for_rows_that_cannot_join_it(broker):
    app = new_app()
    ordered = recording(app, ORDERED, size=3, wait=UNTIL_FULL)
    async with app.testing(broker=broker) as test:
        await app.publish_many(ORDERED, [1, 2, 3], key=lambda number: str(number % 2))
        await test.finished(within=PATIENCE)
    assert [sorted(batch) for batch in ordered] == [[1, 2], [3]]


@backends("postgres row lock", "mariadb row lock", "sqlite advisory")
async def test_a_source_with_locks_is_followed_too(site):
    app = App(site.broker())
    job = Job("mail", int, source=app.broker.queue(site.backend.table(), claim=site.backend.claim))

    @app.handle(job, max_attempts=2)
    async def fail(_delivery):
        return RetryAfter(HOUR)

    async with app.testing(broker=app.broker) as test:
        await app.publish(job, 1)
        await test.finished(within=PATIENCE)
        assert test.dead(job) == [1]


@on_sqlite
async def test_custom_statements_are_refused(broker):
    app = App(broker)
    source = broker.queue(FIRST, custom={"ack": "DELETE FROM first WHERE id = :id"})
    recording(app, Job("first", int, source=source))
    with pytest.raises(ValueError, match="custom statements decide"):
        async with app.testing(broker=broker):
            pytest.fail("the app has started")


@locally
async def test_a_job_that_never_ends_is_named(broker):
    app = new_app()
    recording(app, FIRST)
    app.handle(SECOND)(lambda _: RetryAfter(HOUR, counted=False))
    async with app.testing(broker=broker) as test:
        await app.publish(SECOND, 1)
        with pytest.raises(TimeoutError, match="the jobs of second had not finished"):
            await test.finished(within=0.1)


async def test_a_job_that_is_delayed_again_while_the_queues_are_read_is_named(monkeypatch):
    app = new_app()
    recording(app, FIRST)
    may_go_on = trio.Event()

    @app.handle(SECOND)
    async def second(_):
        return RetryAfter(HOUR, counted=False)

    async def never_steps(_finisher, _end):
        await may_go_on.wait()

    has_work = MemoryQueues.has_work

    async def after_another_attempt(queues, source, held):
        if source.name == SECOND.name and not may_go_on.is_set():
            may_go_on.set()
            await app.publish(SECOND, 1)
            await test.runtime.wait_for(SECOND.name, delayed=1)
        return await has_work(queues, source, held)

    async with app.testing() as test:
        with monkeypatch.context() as patch:
            patch.setattr(Finisher, "_step", never_steps)
            patch.setattr("actors.app.testing.finishing._REPORT_TIMEOUT", PATIENCE)
            patch.setattr(MemoryQueues, "has_work", after_another_attempt)
            with pytest.raises(TimeoutError, match="the jobs of second had not finished"):
                await test.finished(within=0.01)


# --- dead and waiting


@everywhere
def test_dead_and_waiting_are_current_and_in_order(loop, broker):
    app = new_app(loop=loop.name)
    app.add(UNHANDLED)
    app.handle(FIRST)(give_up)

    @loop.run
    async def _():
        async with app.testing(broker=broker) as test:
            assert test.waiting(UNHANDLED) == []
            await app.publish(UNHANDLED, 4, delay=DAY, priority=-1)
            await app.publish(UNHANDLED, 3, delay=HOUR)
            await app.publish(UNHANDLED, 2, priority=5)
            await app.publish(UNHANDLED, 1, priority=1)
            assert test.waiting(UNHANDLED) == [1, 2, 3, 4]

            await app.publish(FIRST, 2, delay=HOUR)
            await app.publish(FIRST, 1)
            await test.runtime.wait_for("first", dead_lettered=1, within=PATIENCE)
            assert test.dead(FIRST) == [1]
            assert test.waiting(FIRST) == [2]
            await test.finished(within=PATIENCE)
            assert test.dead(FIRST) == [1, 2]
        assert test.dead(FIRST) == [1, 2]
        assert test.waiting(UNHANDLED) == [1, 2, 3, 4]


@everywhere
async def test_a_running_job_is_not_waiting_and_its_transaction_blocks_no_reading(broker, site):
    app = new_app()
    running = trio.Event()
    released = trio.Event()

    @app.handle(FIRST)
    async def hold(delivery):
        async with nullcontext() if site is None else transaction(delivery) as connection:
            if site is not None:
                await insert(connection, FIRST, 2, delay=HOUR)
            running.set()
            await released.wait()

    async with app.testing(broker=broker) as test:
        await app.publish(FIRST, 1)
        await running.wait()
        assert test.waiting(FIRST) == []
        released.set()


# --- what a test leaves out


@locally
async def test_nothing_waits_or_ticks_by_itself_and_every_job_is_on_the_tests_broker(broker):
    other = MemoryBroker("other")
    other.refuse_connection()
    app = App(SqlBroker("sqlite:////nonexistent/real.db"), pauses=SqlBroker("sqlite:////nonexistent/p.db").pauses())
    own_broker = Job("own_broker", int, broker=other)
    own_source = Job("own_source", int, source=other.queue("elsewhere"))
    seen = recording(app, own_broker, rate=0.001, breaker=Breaker(on=OSError, after=1))
    app.handle(own_source, dead_letter=other.publisher("dead"))(give_up)
    app.add(KEYED, Subscription(other.queue("added"), give_up), Schedule("tick", 0.001, other.publisher("ticks")))
    app.schedule(KEYED, HOUR, 1)

    async with app.testing(broker=broker) as test:
        await app.publish_many(own_broker, [1, 2])
        await app.publish(own_source, 3)
        await test.finished(within=PATIENCE)
        assert seen == [1, 2]
        assert test.dead(own_source) == [3]
        assert test.waiting(KEYED) == []


@on_databases
@pytest.mark.parametrize("whose", ["the test's", "the app's", "the inbox's own"])
async def test_an_inbox_and_a_transaction_are_on_the_tests_database(broker, whose):
    app = new_app() if whose == "the test's" else App(broker)
    app.add(SECOND)

    async def once(delivery):
        async with transaction(delivery) as connection:
            await insert(connection, SECOND, delivery.message)

    database = SqlBroker("sqlite:////nonexistent/inbox.db") if whose == "the inbox's own" else app.broker
    inbox = Inbox(InboxTable.standard("seen"), database)
    app.handle(FIRST)(inbox.tracked(once, consumer="first", id=lambda delivery: delivery.message))
    async with app.testing(broker=broker) as test:
        async with app.broker.transaction() as connection:
            await insert(connection, FIRST, 1)
            await insert(connection, FIRST, 1)
        await test.finished(within=PATIENCE)
        assert test.waiting(SECOND) == [1]


@on_sqlite
async def test_a_job_that_the_app_does_not_know_fails_a_test_on_a_database(broker):
    app = new_app()
    app.handle(FIRST, max_attempts=1)(lambda _: trio.from_thread.run(app.publish, SECOND, 1) and None)
    async with app.testing(broker=broker) as test:
        await app.publish(FIRST, 1)
        with pytest.raises(RuntimeError, match=r"job 'second'.* app\.add\(job\)"):
            await test.finished(within=PATIENCE)


async def test_another_transport_is_refused():
    amqp = pytest.importorskip("links.amqp")
    app = new_app()
    recording(app, FIRST)
    broker = amqp.AmqpBroker("amqp://localhost:1")
    with pytest.raises(ValueError, match="cannot use AmqpBroker"):
        async with app.testing(broker=broker):
            pytest.fail("the app has started")
    assert broker.connection_count == 0


# --- empty queues


@everywhere
def test_a_test_is_refused_if_its_queues_have_messages_and_removes_nothing(loop, broker, site):
    entered = []
    app = new_app(loop=loop.name, lifespan=lambda: nullcontext(entered.append(True)))
    seen = recording(app, FIRST)
    app.add(SECOND)
    if site is None:
        broker.fill("first", [b"1", b"2"])
        broker.fill("second.dead", [b"3"])
    else:
        trio.run(broker.create, FIRST)
        trio.run(broker.create, SECOND)
        site.run("INSERT INTO first (body) VALUES (?), (?)", b"1", b"2")
        site.run("INSERT INTO dead_second (id, body) VALUES (1, ?)", b"3")

    async def attempt():
        with pytest.raises(RuntimeError, match=r"2 in 'first', 1 in '(second.dead|dead_second)'\. Nothing was"):
            async with app.testing(broker=broker):
                pytest.fail("the app has started")

    loop.run(attempt)
    loop.run(attempt)  # It finds the same.
    assert seen == entered == []


@everywhere
@pytest.mark.parametrize("ending", ["pass", "fail", "cancel"])
def test_a_test_removes_what_it_has_left(loop, broker, ending):
    @asynccontextmanager
    async def lifespan():
        try:
            yield
        finally:
            if ending == "pass":
                await app.publish(UNHANDLED, 2)  # noqa: ASYNC102 -- nothing is cancelled in this case

    app = new_app(loop=loop.name, lifespan=lifespan, grace=0)
    app.add(UNHANDLED)
    app.handle(FIRST)(give_up)
    recording(app, KEYED, size=2, wait=UNTIL_FULL)

    @app.handle(SECOND)
    async def never_ends(_delivery):
        await loop.sleep(HOUR)

    @loop.run
    async def _():
        with pytest.raises(ZeroDivisionError) if ending == "fail" else anyio.CancelScope() as scope:
            async with app.testing(broker=broker) as test:
                for job in (FIRST, SECOND, KEYED, UNHANDLED):
                    await app.publish(job, 1)
                await app.publish(FIRST, 2, delay=HOUR)
                await test.runtime.wait_for("first", dead_lettered=1, within=PATIENCE)
                await test.runtime.wait_for("second", received=1, within=PATIENCE)
                if ending == "fail":
                    raise ZeroDivisionError
                if ending == "cancel":
                    scope.cancel()
                    await loop.sleep(HOUR)
        async with app.testing(broker=broker, lifespan=nullcontext) as test:
            assert test.waiting(UNHANDLED) == []


@on_sqlite
async def test_queues_that_cannot_be_emptied_are_reported_in_time(broker, site, monkeypatch, caplog):
    monkeypatch.setattr("actors.app.testing.queues._EMPTYING_TIMEOUT", 0.1)
    monkeypatch.setattr("actors.admin.passes._TIME_TO_FINISH", 0.1)
    app = new_app(close_timeout=0.1)
    app.add(SECOND)
    recording(app, FIRST)
    with site.connection() as connection:
        async with app.testing(broker=broker):
            await app.publish(SECOND, 1)
            insert(connection, SECOND, 2)  # It locks the database.
    assert "could not delete the messages that a test has left" in caplog.text


# --- synchronous tests


@everywhere
def test_a_synchronous_test_runs_either_kind_of_app(loop, broker, site):
    app = new_app(loop=loop.name)
    app.add(UNHANDLED)
    app.handle(SECOND)(lambda _: DeadLetter())

    @app.handle(FIRST)
    async def first(delivery):
        await loop.sleep(0)
        await app.publish(SECOND, delivery.message, delay=DAY)

    with app.testing(broker=broker) as test:
        assert test.publish(FIRST, 1, delay=HOUR)
        test.publish_many(UNHANDLED, iter([2, 3]))
        assert test.waiting(FIRST) == [1]
        test.finished(within=PATIENCE)
        assert test.dead(SECOND) == [1]
        assert test.waiting(UNHANDLED) == [2, 3]
        if site is not None:
            insert_into(site, SECOND, 4)
            block_until(lambda: test.runtime.ledger("second").dead_lettered == 2)

    with pytest.raises(RuntimeError, match="the app has stopped"):
        test.finished()


@locally
def test_a_synchronous_test_that_fails_cancels_the_app_and_leaves_nothing(loop, broker):
    app = new_app(loop=loop.name, grace=HOUR)

    @app.handle(FIRST)
    async def never_ends(_delivery):
        await loop.sleep(HOUR)

    for _ in range(2):
        with pytest.raises(ZeroDivisionError), app.testing(broker=broker) as test:  # noqa: PT012
            test.publish(FIRST, 1)
            block_until(lambda: test.runtime.ledger("first").received)
            raise ZeroDivisionError


def test_a_synchronous_test_gets_the_apps_failures(loop):
    def failing():
        raise ZeroDivisionError

    def observer(event):
        if getattr(event, "deliveries", None):
            failing()

    app = new_app(loop=loop.name, observers=[observer])
    recording(app, FIRST)
    with pytest.raises(ZeroDivisionError), app.testing(lifespan=failing):
        pytest.fail("the app has started")
    with pytest.raises(ExceptionGroup) as caught, app.testing() as test:  # noqa: PT012
        test.publish(FIRST, 1, delay=HOUR)
        test.finished(within=PATIENCE)
    assert "observer" in str(caught.value.exceptions[0])


def test_a_synchronous_tests_own_thread_cannot_reach_a_replaced_broker(loop):
    app = new_app(loop=loop.name)
    recording(app, FIRST)
    with app.testing():
        with pytest.raises(RuntimeError, match="this test has replaced"):
            trio.run(app.broker.create, FIRST)
        with closing(sqlite3.connect(":memory:")) as connection, pytest.raises(RuntimeError, match="never see it"):
            insert(connection, FIRST, 1)


def test_a_plain_with_is_refused_on_an_event_loop(loop):
    app = new_app(loop=loop.name)
    recording(app, FIRST)

    @loop.run
    async def _():
        with pytest.raises(RuntimeError, match="use `async with"), app.testing():
            pytest.fail("the app has started")


DJANGO_TEST = """
import django, pytest
from django.conf import settings
from django.db import transaction
from actors import App, Job
from links.sql import SqlBroker

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}})
django.setup()
app = App(SqlBroker("sqlite:///shop.db"))
app.handle(Job("ship", int))(print)
remedy = "use TransactionTestCase"

with transaction.atomic(), pytest.raises(RuntimeError, match=remedy), app.testing(broker=app.broker):
    pytest.fail("the app has started")
with app.testing(broker=app.broker) as test:
    with transaction.atomic(), pytest.raises(RuntimeError, match=remedy):
        test.finished()
    test.finished()
with transaction.atomic(), app.testing() as test:
    test.finished()
"""


@pytest.mark.servers
@pytest.mark.sqlite
def test_a_test_on_a_database_is_refused_inside_djangos_transaction(tmp_path):
    done = python(tmp_path, "-c", DJANGO_TEST)
    assert done.returncode == 0, done.stderr


# --- a frozen clock


def freeze(monkeypatch):
    """Stop the clocks as freezegun does, by replacing the function in each module that has imported it."""
    now = time.perf_counter()
    monkeypatch.setattr("trio._core._run.perf_counter", lambda: now)
    monkeypatch.setattr("time.perf_counter", lambda: now)


REMEDY = r"clock is frozen.*ignore=\['trio'\]"


@locally
def test_a_frozen_clock_is_reported_and_stops_no_delay_or_batch_of_a_test(loop, broker, monkeypatch, caplog):
    app = new_app(loop=loop.name)
    batches = recording(app, FIRST, size=2, wait=UNTIL_FULL)
    freeze(monkeypatch)
    with app.testing(broker=broker) as test:
        test.publish(FIRST, 1, delay=DAY)
        test.finished(within=PATIENCE)
    assert batches == [[1]]
    assert re.search(REMEDY, caplog.text)


@locally
async def test_a_time_limit_ends_although_the_clock_is_frozen(broker, monkeypatch):
    app = new_app()

    @app.handle(FIRST)
    async def sleep(_delivery):
        await trio.sleep(0.01)

    with trio.CancelScope() as scope:
        async with app.testing(broker=broker) as test:
            freeze(monkeypatch)
            await app.publish(FIRST, 1)
            with pytest.raises(TimeoutError, match=REMEDY):
                await test.finished(within=0.1)
            with pytest.raises(trio.TooSlowError, match=REMEDY):
                await test.runtime.wait_for("first", acked=1, within=0.1)
            scope.cancel()


@pytest.mark.parametrize("broker", [None, MemoryBroker()], ids=["default", "given"])
async def test_a_mock_clock_works_in_memory(broker, autojump_clock):
    app = new_app()
    app.add(SECOND)
    batches = recording(app, FIRST, size=2, wait=UNTIL_FULL)
    async with app.testing(broker=broker) as test:
        await app.publish(FIRST, 1, delay=DAY)
        await app.publish(SECOND, 1)
        await test.finished()
    assert batches == [[1]]
    assert test.waiting(SECOND) == [1]


def names_of_tasks(task):
    children = (child for nursery in task.child_nurseries for child in nursery.child_tasks)
    return [task.name, *(name for child in children for name in names_of_tasks(child))]


async def test_a_job_gets_its_workers_at_its_first_message_and_can_be_paused_before():
    app = App(SqlBroker("sqlite:///never_opened.db"))
    used, paused, unused = (Job(name, int) for name in ("used", "paused", "unused"))
    handled = []

    async def handle(delivery):
        handled.append(delivery.message)

    for job in (used, paused, unused):
        app.handle(job)(handle)

    async with app.testing() as test:
        await app.publish(used, 1)
        await test.finished()
        workers = [name for name in names_of_tasks(trio.lowlevel.current_root_task()) if name.endswith(": worker")]
        assert workers == ["used: worker"]

        test.runtime.pause("paused")
        await test.runtime.wait_until(lambda: test.runtime.statistics()["paused"].state == "paused")
        await app.publish(paused, 2)
        test.runtime.resume("paused")
        await test.finished()
        assert handled == [1, 2]
