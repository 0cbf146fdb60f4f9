"""`app.jobs` on every database and in memory."""

import copy
import inspect
import itertools
from collections import Counter
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from random import Random

import pytest
import trio

from actors import App, Job, connected
from actors.admin import Filter, depth
from links.abc import Depth
from links.errors import OperationFailed
from links.memory import MemoryBroker
from links.memory.jobs import MemoryJobs
from links.memory.log import replay
from links.sql import SqlBroker, Table
from settlement import DeadLetter, RetryAfter
from tests.support.broker_urls import broker_at
from tests.support.sql_databases import MARKS, url_of
from tests.support.sql_variants import Backend
from tests.support.waiting import until

pytestmark = pytest.mark.every_case

ORDERS = Job("orders", str, unique_key=True)
LATER = 3600
DATABASES = [pytest.param(name, marks=marks) for name, marks in MARKS.items()]
on_databases = pytest.mark.parametrize("new_broker", DATABASES, indirect=True)


@pytest.fixture(params=["memory", *DATABASES])
def new_broker(request):
    """A function that returns a broker for the same queues, with connections of its own as in another process."""
    if request.param == "memory":
        memory = MemoryBroker(log=True)
        yield lambda: memory
        replay(memory.log)  # It raises if the log is inconsistent.
    else:
        url = url_of(Backend.of(f"{request.param} lease", 1, request))
        yield lambda: SqlBroker(url, poll_interval=0.05)


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr("links.sql.admin.jobs._STRETCH", 7)
    monkeypatch.setattr("actors.admin.jobs._IDS_AT_ONCE", 4)
    monkeypatch.setattr("actors.admin.jobs._JOBS_AT_ONCE", 3)


@asynccontextmanager
async def publishing(broker, job=ORDERS):
    app = App(broker)
    app.add(job)
    async with app.open(consume=False, create=True):
        yield app


async def messages(jobs, select=Filter()):
    return [ORDERS.decode(job.body) for job in await jobs.list(select, limit=None)]


@pytest.mark.slow
async def test_a_job_shows_what_its_handler_has_or_will_get(new_broker):
    app = App(new_broker())
    jobs = app.jobs(ORDERS)
    seen = []

    @app.handle(ORDERS, on_error=RetryAfter(LATER))
    async def ship(delivery):
        seen.append((delivery, await jobs.show(delivery.id)))
        if delivery.attempt < 3:
            raise OSError(f"failure {delivery.attempt}")

    async with app.open(create=True) as runtime:
        await app.publish(ORDERS, "lamp", delay=LATER, key="ada", unique_key="order-7", headers={"tenant": b"\xff"})
        [job] = await jobs.list(Filter(unique_key="order-7"))
        assert (job.state, job.attempt, job.key, job.unique_key, job.failure) == (
            "scheduled",
            1,
            "ada",
            "order-7",
            None,
        )
        assert abs(job.due - datetime.now(UTC) - timedelta(seconds=LATER)) < timedelta(minutes=2)
        for failures in (1, 2):
            assert (await jobs.run_now(Filter(ids=[job.id]))).done == 1
            await runtime.wait_for("orders", delayed=failures)
            [job] = await jobs.list(Filter(state="retrying", error_type="OSError"))
            assert (job.attempt, job.failure.reason) == (failures + 1, f"failure {failures}")
        await jobs.run_now(Filter(reason="failure 2"))
        await runtime.wait_for("orders", acked=1)
    assert await jobs.show(job.id) is None
    assert [(job.state, job.attempt) for _, job in seen] == [("running", 1), ("running", 2), ("running", 3)]
    for delivery, job in seen:
        assert (job.id, job.attempt, job.body) == (delivery.id, delivery.attempt, delivery.body)
        assert job.headers == delivery.headers == {"tenant": b"\xff"}


@pytest.mark.costly
@pytest.mark.slow
async def test_a_list_a_dry_run_and_a_deletion_select_what_the_filter_says(new_broker):
    random = Random(1)  # noqa: S311 -- seeded
    words = ["lamp", "Lamp", "l%p", "l_mp", "it's", "ü", "lamp "]
    numbers = itertools.count()
    async with publishing(new_broker()) as app:
        jobs = app.jobs(ORDERS)
        for _ in range(8):
            for number in itertools.islice(numbers, 20 - len(await jobs.list())):
                await app.publish(
                    ORDERS,
                    random.choice(words),
                    key=random.choice(words),
                    unique_key=f"{random.choice(words)}{number}",
                    delay=random.choice([None, LATER]),
                    headers={"odd": b"%d" % (number % 2)},
                )
            before = await jobs.list()
            one = random.choice(before)
            conditions = {
                "ids": [one.id, "999999", *(job.id for job in random.sample(before, 9))],
                "contains": one.body[1:-1],
                "key": one.key,
                "unique_key": one.unique_key,
                "state": one.state,
                "headers": one.headers,
            }
            for name, value in conditions.items():
                select = Filter(**{name: value})
                assert (await jobs.delete(select, dry_run=True)).matched == sum(map(select.matches, before))
            select = Filter(**dict(random.sample([*conditions.items()], random.choice([1, 1, 2]))))
            limit = random.choice([None, 2, 5])
            expected = [job.id for job in before if select.matches(job)][:limit]
            assert [job.id for job in await jobs.list(select, limit=limit)] == expected
            report = await jobs.delete(select, limit=limit)
            assert (report.matched, report.done, report.failed, report.incomplete) == (
                len(expected),
                len(expected),
                0,
                None,
            )
            assert limit or report.scanned == report.total
            assert [job.id for job in await jobs.list()] == [job.id for job in before if job.id not in expected]


async def test_a_job_that_failed_without_using_an_attempt_is_retrying(new_broker):
    app = App(new_broker())

    @app.handle(ORDERS, on_error=RetryAfter(LATER, counted=False))
    async def ship(_delivery):
        raise OSError("too many requests")

    async with app.open(create=True) as runtime:
        await app.publish(ORDERS, "campaign", delay=LATER, headers={"note": b'"x-retry-cause": {'})
        await app.publish(ORDERS, "receipt")
        await runtime.wait_for("orders", delayed=1)
    assert await messages(app.jobs(ORDERS), Filter(state="retrying")) == ["receipt"]
    assert await messages(app.jobs(ORDERS), Filter(state="scheduled")) == ["campaign"]


@on_databases
async def test_a_table_that_keeps_finished_jobs_lists_them_on_request(new_broker):
    roles = ("id", "payload", "headers", "attempt", "retry_after", "locked_until", "processed_at")
    job = Job("orders", str, table=Table("orders", generated="id", **{role: role for role in roles}))
    app = App(new_broker())

    @app.handle(job)
    async def ship(_delivery): ...

    async with app.open(create=True) as runtime:
        await app.publish(job, "lamp")
        await app.publish(job, "sofa", delay=LATER)
        await runtime.wait_for("orders", acked=1)
    [lamp] = await app.jobs(job).list(Filter(state="finished"))
    assert (lamp.body, lamp.state, lamp.attempt) == (b'"lamp"', "finished", 1)
    assert abs(lamp.finished_at - datetime.now(UTC)) < timedelta(minutes=2)
    assert [(each.body, each.finished_at) for each in await app.jobs(job).list()] == [(b'"sofa"', None)]
    assert await app.jobs(job).show(lamp.id) is None


@on_databases
async def test_jobs_and_dead_letters_show_their_unique_key_and_priority(new_broker):
    job = Job("orders", str, unique_key=True, priority=True)
    app = App(new_broker())

    @app.handle(job)
    async def ship(_delivery):
        return DeadLetter()

    async with app.open(create=True, consume=False):
        await app.publish(job, "lamp", unique_key="order-7", priority=-5)
    [waiting] = await app.jobs(job).list()
    async with app.open() as runtime:
        await runtime.wait_for("orders", dead_lettered=1)
    [dead] = await app.dead_letters(job).list()
    assert (waiting.unique_key, waiting.priority) == ("order-7", -5)
    assert (dead.unique_key, dead.priority) == ("order-7", -5)


@on_databases
async def test_dead_letters_are_listed_from_a_table_that_predates_their_unique_keys(new_broker):
    app = App(new_broker())
    plain = Job("orders", str)
    await app.broker.create(plain)
    async with connected(app.broker):
        await app.broker.publisher(Table.standard("dead_orders")).publish(b'"lamp"')
    [dead] = await app.dead_letters(ORDERS).list()
    assert (dead.body, dead.unique_key, dead.priority) == (b'"lamp"', None, None)


async def test_a_job_that_is_due_after_the_last_year_of_the_calendar_is_listed():
    async with publishing(MemoryBroker()) as app:
        await app.publish(ORDERS, "lamp", delay=10_000 * 366 * 86400)
        [job] = await app.jobs(ORDERS).list()
    assert (job.state, job.due.year) == ("scheduled", 9999)


async def test_a_filter_with_a_condition_that_has_no_value_changes_nothing():
    app = App(MemoryBroker())
    conditions = inspect.signature(Filter).parameters.keys() - {"any_origin"}
    empty = {"contains": b"", "headers": {}}
    missing = [(name, empty.get(name)) for name in conditions]
    missing += [(name, "") for name in ("reason", "error_type", "key", "unique_key", "schedule")]
    missing += [("ids", ["1", ""]), ("headers", None), ("headers", {"tenant": None}), ("headers", {"tenant": b""})]
    others = [{}, {"any_origin": True}, {"where": bool}, {"contains": b"a"}]
    filters = [(name, Filter(**other | {name: value})) for name, value in missing for other in others]
    filters += [("ids", copy.copy(Filter(ids=None))), ("key", Filter(**{name: empty.get(name) for name in conditions}))]

    @app.handle(ORDERS)
    async def ship(_delivery):
        return DeadLetter()

    async with app.open() as runtime:
        await app.publish(ORDERS, "lamp")
        await app.publish(ORDERS, "sofa", delay=LATER)
        await runtime.wait_for("orders", dead_lettered=1)
        jobs = app.jobs(ORDERS)
        dead = app.dead_letters(ORDERS)
        for change in (jobs.delete, jobs.run_now, dead.delete, dead.replay):
            for (name, select), dry_run in itertools.product(filters, (False, True)):
                with pytest.raises(ValueError, match=rf"\b{name}\b"):
                    await change(select, dry_run=dry_run)
        assert [job.state for job in await jobs.list(Filter(key=None))] == ["scheduled"]
        assert (await jobs.delete(Filter(state="scheduled"))).done == 1
        assert (await dead.delete(Filter(any_origin=True))).done == 1


async def test_a_lookup_examines_no_other_job(new_broker):
    async with publishing(new_broker()) as app:
        for name in ("lamp", "sofa"):
            await app.publish(ORDERS, name, unique_key=name)
        for select in (Filter(ids=["2"]), Filter(unique_key="sofa")):
            report = await app.jobs(ORDERS).run_now(select)
            assert (report.scanned, report.done) == (1, 1)


async def test_large_bodies_are_read_a_few_at_a_time(monkeypatch):
    monkeypatch.setattr("actors.admin.jobs._BYTES_AT_ONCE", 100)
    reports = []
    async with publishing(MemoryBroker()) as app:
        await app.publish_many(ORDERS, ["large" * 100] * 5 + ["small"] * 4)
        await app.jobs(ORDERS).scan(lambda _: None, progress=reports.append)
    assert [report.scanned for report in reports] == [0, 3, 4, 5, 6, 9]


async def test_an_invalid_or_empty_filter_changes_nothing(new_broker):
    async with publishing(new_broker()) as app:
        jobs = app.jobs(ORDERS)
        await app.publish(ORDERS, "lamp")
        for bad in ("1x", "1 OR 1=1", "1.0", "\0"):
            with pytest.raises(ValueError, match=r"cannot be an id .* nothing was changed"):
                await jobs.delete(Filter(ids=["1", bad]))
        for select in (None, Filter(contains=""), Filter(contains=None), Filter(key=0), Filter(headers={"a": "b"})):
            with pytest.raises(TypeError, match="must be"):
                await jobs.delete(select)
        with pytest.raises(ValueError, match="one of ready"):
            Filter(state="waiting")
        with pytest.raises(ValueError, match="only waiting jobs"):
            await app.dead_letters(ORDERS).delete(Filter(unique_key="order-7"))
        assert (await jobs.delete(Filter(ids=[]))).matched == 0
        assert await messages(jobs) == ["lamp"]


@pytest.mark.slow
async def test_a_running_job_is_deleted_only_on_request(new_broker):
    app = App(new_broker())
    jobs = app.jobs(ORDERS)
    started = trio.Event()
    finish = trio.Event()

    @app.handle(ORDERS)
    async def ship(_delivery):
        started.set()
        await finish.wait()

    async with app.open(create=True) as runtime:
        await app.publish(ORDERS, "lamp", unique_key="order-7")
        await started.wait()
        for method, dry_run in itertools.product((jobs.delete, jobs.run_now), (True, False)):
            report = await method(Filter(), dry_run=dry_run)
            assert (report.done, report.failed, report.errors) == (0, 1, ["1: it is running"])
        assert (await jobs.delete(Filter(state="running"), running=True)).done == 1
        finish.set()
        await runtime.wait_for("orders", cancelled=1)
        assert await app.publish(ORDERS, "sofa", unique_key="order-7")
        await runtime.wait_for("orders", acked=1)


@pytest.mark.costly
@pytest.mark.slow
@on_databases
@pytest.mark.parametrize(("ordered", "expected"), [(False, "dbac"), (True, "abcd")])
async def test_run_now_overtakes_a_backlog_but_not_its_own_key(new_broker, ordered, expected):
    job = Job("orders", str, ordered=ordered)
    async with publishing(new_broker(), job) as app:
        await app.publish_many(job, ["a", "b", "c"], key=lambda _: "ada")
        await app.publish(job, "d", key="ada", delay=LATER)
    for letter in (b"b", b"d"):
        assert (await app.jobs(job).run_now(Filter(contains=letter, key="ada"))).done == 1
    handled = []

    @app.handle(job)
    async def ship(delivery):
        handled.append(delivery.message)

    async with app.open() as runtime:
        await runtime.wait_for("orders", acked=4)
    assert "".join(handled) == expected


@pytest.mark.parametrize("hastened", [["new", "later"], ["old", "new"], ["old", "older", "new", "later"], [""]])
async def test_run_now_makes_neither_a_job_nor_its_queue_look_older_or_younger(new_broker, hastened):
    now = datetime.now(UTC)
    hours = {"old": -4, "older": -5, "new": 0, "later": 1}
    async with publishing(new_broker()) as app:
        jobs = app.jobs(ORDERS)
        for name, offset in hours.items():
            await app.publish(ORDERS, name, due=now + timedelta(hours=offset))
        for name in hastened:
            assert (await jobs.run_now(Filter(contains=f'{name}"'.encode()))).done

        in_memory = isinstance(app.broker, MemoryBroker)
        if not in_memory:
            age = (await depth(app.broker.queue(Table.standard("orders", unique_key=True)))).oldest_age
            assert age == pytest.approx(5 * 3600, abs=600)
        report = await jobs.delete(Filter(due_before=now - timedelta(hours=3)))
        left = set(await messages(jobs))
    assert {"new", "later"} <= left
    assert in_memory or "older" not in left
    assert "old" not in left or report.incomplete


@pytest.mark.slow
async def test_a_cancelled_deletion_reports_exactly_what_it_did(new_broker):
    reports = []

    async def cancel_soon(scope, steps):
        for _ in range(steps):
            await trio.lowlevel.checkpoint()
        scope.cancel()

    def progress(report):
        reports.append(report)
        if report.done:
            nursery.start_soon(cancel_soon, nursery.cancel_scope, steps)

    async with publishing(new_broker()) as app:
        jobs = app.jobs(ORDERS)
        await app.publish_many(ORDERS, ["junk"] * 200)
        left = 200
        for steps in range(0, 16, 2):  # noqa: B007 -- `progress` reads it
            async with trio.open_nursery() as nursery:
                await jobs.delete(Filter(), progress=progress)
            left -= reports[-1].done
            assert reports[-1].incomplete is None
        assert 0 < left == len(await messages(jobs))


async def test_an_error_says_what_earlier_batches_have_changed(monkeypatch):
    async def fail(*_, **__):
        raise OperationFailed("the database is locked; nothing was changed")

    def progress(report):
        if report.done:
            monkeypatch.setattr(MemoryJobs, "change", fail)

    async with publishing(MemoryBroker()) as app:
        await app.publish_many(ORDERS, ["junk"] * 5)
        with pytest.raises(OperationFailed, match="has changed 3 messages"):
            await app.jobs(ORDERS).delete(Filter(), progress=progress)


async def test_a_cancelled_deletion_ends_and_says_so_if_the_server_does_not_answer(autojump_clock, monkeypatch):
    async def never_answer(*_, **__):
        await trio.sleep_forever()

    monkeypatch.setattr(MemoryJobs, "change", never_answer)
    reports = []
    async with publishing(MemoryBroker()) as app:
        await app.publish_many(ORDERS, ["a", "b"])
        with trio.move_on_after(1) as scope:
            await app.jobs(ORDERS).delete(Filter(), progress=reports.append)
    assert scope.cancelled_caught
    assert autojump_clock.current_time() == 6
    assert "whether it changed a further 2" in reports[-1].incomplete


@pytest.mark.costly
@on_databases
@pytest.mark.slow
@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("count", [120, pytest.param(2000, marks=pytest.mark.long)])
async def test_in_a_race_each_job_is_either_deleted_or_handled_in_order(new_broker, ordered, count):
    job = Job("orders", str, ordered=ordered)
    random = Random(2)  # noqa: S311 -- seeded
    published = [f"{number:04} {random.choice(['junk', 'good'])} {number % 8}" for number in range(count)]
    deleted = Counter()
    deleted_by_id = set()
    started_although_deleted = []
    handled = []

    async def ship(delivery):
        if delivery.id in deleted_by_id:
            started_although_deleted.append(delivery.id)
        if delivery.attempt == 1 and delivery.message[3] == "7":
            raise OSError("only run_now brings this job back")
        handled.append(delivery.message)

    async def work():
        app = App(new_broker())
        app.handle(job, concurrency=3, on_error=RetryAfter(LATER))(ship)
        async with app.open():
            await finished.wait()

    async def operate(operation):
        async with publishing(new_broker(), job) as app:
            while not finished.is_set():
                await operation(app.jobs(job))
                await trio.sleep(0.03)

    async def delete_by_content(jobs):
        report = await jobs.delete(Filter(contains=b"junk"), limit=5)
        deleted["by content"] += report.done

    async def delete_by_id(jobs):
        for each in await jobs.list(Filter(contains=b"junk"), limit=4):
            if (await jobs.delete(Filter(ids=[each.id]))).done:
                deleted_by_id.add(each.id)
                deleted["by id"] += 1

    async def hasten(jobs):
        await jobs.run_now(Filter(state="retrying"))

    finished = trio.Event()
    async with publishing(new_broker(), job) as app, trio.open_nursery() as nursery:
        for operation in (delete_by_content, delete_by_id, hasten):
            nursery.start_soon(operate, operation)
        for start in range(0, count, 20):
            await app.publish_many(job, published[start : start + 20], key=lambda message: message[-1])
            if start == 0:
                # Workers that started first could finish every job before an operator has connected.
                await until(deleted.total)
                nursery.start_soon(work)
                nursery.start_soon(work)
            await until(lambda: len(handled) + deleted.total() >= start - 20)  # noqa: B023 -- called at once
        await until(lambda: len(handled) + deleted.total() >= count)
        finished.set()
    assert await app.jobs(job).list() == []
    assert not started_although_deleted
    assert len(handled) == len(set(handled)) == count - deleted.total() < count
    assert {message for message in published if "good" in message} <= set(handled)
    if ordered:
        for key in "01234567":
            of_key = [message for message in handled if message[-1] == key]
            assert of_key == sorted(of_key)


@pytest.mark.amqp
async def test_a_broker_is_refused_without_connecting(monkeypatch):
    monkeypatch.delattr("actors.admin.jobs.reaching")
    with pytest.raises(ValueError, match="the broker's own tools"):
        await App(broker_at("amqp://127.0.0.1:1")).jobs(Job("orders", str)).list()


PART = Job("part", str, member=True)
CLOSE = Job("finish", str, closing=True)


@pytest.mark.slow
async def test_a_closing_job_is_parked_and_no_backlog_until_its_set_has_ended(new_broker):
    app = App(new_broker())
    app.add(PART)
    jobs = app.jobs(CLOSE)
    closed = []

    @app.handle(CLOSE)
    async def close(delivery):
        closed.append(delivery.after)

    async def check_parked():
        [job] = await jobs.list(Filter(state="parked", due_since=datetime.now(UTC)))
        assert (job.after, job.due, job.attempt, job.failure) == ("album", None, 1, None)
        assert await jobs.list(Filter(state="scheduled")) == []
        overdue = await jobs.delete(Filter(due_before=datetime.now(UTC)))
        assert (overdue.matched, overdue.incomplete) == (0, None)
        assert await depth(runtime.subscriptions[0].source) == Depth(0, 1, 0, None)

    async with app.open(create=True) as runtime:
        await app.publish(PART, "", member_of="album")
        await app.publish(CLOSE, "", after="album")
        await check_parked()
        assert (await jobs.run_now(Filter(state="parked"))).done == 1
        await runtime.wait_for("finish", delayed=1)
        await check_parked()
        assert closed == []
        await app.jobs(PART).delete(Filter(member_of="album"))
        await until(lambda: closed)


@pytest.mark.slow
async def test_members_are_selected_by_the_exact_name_of_their_set_and_stay_in_it_when_replayed(new_broker):
    app = App(new_broker())
    names = ["album", "ALBUM", "album ", "älbum", "alb%m", None]
    album = Filter(member_of="album")

    @app.handle(PART)
    async def fail(delivery):
        return DeadLetter()

    async with app.open(create=True) as runtime:
        for name in names:
            await app.publish(PART, "failed", member_of=name)
            await app.publish(PART, "later", member_of=name, delay=LATER)
        await runtime.wait_for("part", dead_lettered=len(names))

    for tool in (app.jobs(PART), app.dead_letters(PART)):
        for name in filter(None, names):
            assert [each.member_of for each in await tool.list(Filter(member_of=name))] == [name]
    assert (await app.dead_letters(PART).replay(album)).done == 1
    assert sorted(await messages(app.jobs(PART), album)) == ["failed", "later"]
    assert (await app.jobs(PART).delete(album)).done == 2
    assert Counter(job.member_of for job in await app.jobs(PART).list()) == Counter(names[1:])
    for tool in (app.jobs(ORDERS), app.dead_letters(ORDERS)):
        with pytest.raises(ValueError, match="not declared with member=True"):
            await tool.delete(album)
    for missing in (None, ""):
        with pytest.raises(ValueError, match="member_of"):
            await app.jobs(PART).delete(Filter(member_of=missing))
