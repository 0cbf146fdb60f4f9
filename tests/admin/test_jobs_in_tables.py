"""`app.jobs` on tables of the application's own, and beside its other transactions."""

import sqlite3
import uuid
from functools import partial

import pytest
import trio

from actors import App, Job
from actors.admin import Filter
from links.sql import Table, transaction
from links.sql.admin.jobs import TableJobs
from settlement.sql import Lease
from tests.support.sql_databases import insert_committed, uncommitted
from tests.support.sql_variants import Backend, backends


@pytest.fixture
def backend(variant, request):
    return Backend.of(variant, 1, request)


def jobs_of(queue):
    return App(queue.broker).jobs(Job("jobs", bytes, source=queue))


@pytest.mark.slow
@backends("lease", long=())
async def test_only_the_unfinished_rows_of_the_group_count_and_a_marked_table_keeps_them(backend):
    roles = {role: role for role in ("payload", "attempt", "locked_until", "processed_at", "dead_at", "unique_key")}
    table = Table("shared", id="id", group="queue", retry_after="due", **roles)
    mail = Job("mail", str, table=table)
    other = Job("other", str, table=table)
    app = App(backend.broker())
    app.add(mail, other)
    async with app.open(consume=False, create=True):
        for job, name in ((mail, "done"), (mail, "dead"), (other, "waiting"), (mail, "waiting")):
            await app.publish(job, name, unique_key=name, delay=3600)
        backend.run("UPDATE shared SET processed_at = due WHERE unique_key = 'done'")
        backend.run("UPDATE shared SET dead_at = due WHERE unique_key = 'dead'")
        before = backend.rows("shared")
        for select in (Filter(), Filter(unique_key="waiting"), Filter(ids=["1", "2", "3", "4"])):
            assert (await app.jobs(mail).run_now(select)).done == 1
        assert (await app.jobs(mail).delete(Filter())).done == 1
        *others, deleted = backend.rows("shared")
        assert others == before[:3]
        assert deleted["processed_at"] is not None
        assert await app.publish(mail, "again", unique_key="waiting")
        with pytest.raises(ValueError, match="no partition_key column"):
            await app.jobs(mail).delete(Filter(key="ada"))


@backends("lease", long=())
@pytest.mark.parametrize("id_type", ["text", "uuid"])
async def test_ids_that_the_application_chooses(backend, id_type, monkeypatch):
    monkeypatch.setattr("links.sql.admin.jobs._STRETCH", 2)
    table = Table.standard("orders", id_type=id_type)
    job = Job("orders", bytes, table=table)
    ids = [str(uuid.UUID(int=0xABC + number)) for number in range(5)]
    app = App(backend.broker())
    app.add(job)
    async with app.open(consume=False, create=True):
        for each in ids:
            insert_committed(backend, table, b"lamp", id=each)
        assert (await app.jobs(job).delete(Filter(ids=[ids[0].upper()]))).done == 1
        assert [each.id for each in await app.jobs(job).list()] == ids[1:]


@backends("lease", long=())
@pytest.mark.parametrize("select", [Filter(contains=b"junk"), Filter(where=lambda job: job.body == b"junk")])
async def test_a_row_that_changes_after_it_was_selected_is_left_and_reported(backend, select, monkeypatch):
    backend.create().add(*[b"junk"] * 5)
    change = TableJobs.change

    async def change_late(*args, **kwargs):
        backend.run("UPDATE jobs SET payload = ? WHERE id = 1", b"good")
        backend.run("UPDATE jobs SET locked_until = ? WHERE id = 2", backend.from_seconds(2_100_000_000))
        backend.run("DELETE FROM jobs WHERE id = 3")
        backend.run("UPDATE jobs SET locked_until = ? WHERE id = 4", backend.from_seconds(1_000_000_000))
        return await change(*args, **kwargs)

    monkeypatch.setattr(TableJobs, "change", change_late)
    report = await jobs_of(backend.queue()).delete(select)
    assert (report.matched, report.done, report.failed) == (5, 2, 3)
    assert [error[:13] for error in report.errors] == ["1: it has cha", "2: it is runn", "3: it has run"]
    assert [row["id"] for row in backend.rows()] == [1, 2]


@backends(
    "postgres lease", "postgres row lock", "mariadb lease", "mariadb row lock", "mysql lease", "mysql row lock", long=()
)
async def test_a_locked_row_is_skipped_without_waiting(backend):
    backend.create().add(b"a", b"b", b"c")
    jobs = jobs_of(backend.queue())
    with uncommitted(backend, "SELECT 1 FROM jobs WHERE id = 2 FOR UPDATE"):
        for method in (jobs.run_now, partial(jobs.delete, running=True)):
            report = await method(Filter())
            assert (report.done, report.failed) == (2, 1)
    assert backend.payloads() == [b"b"]
    report = await jobs.scan(print, Filter(state="running"))
    assert (report.incomplete is None) == backend.leased


@backends("lease", long=())
async def test_a_row_that_a_trigger_keeps_does_not_stop_the_others(backend):
    backend.create().add(b"a", b"bad", b"c")
    backend.create_trigger("BEFORE DELETE", "raise" if backend.mysql else "ignore")
    report = await jobs_of(backend.queue()).delete(Filter())
    assert (report.done, report.failed, backend.payloads()) == (2, 1, [b"bad"])


@backends("sqlite advisory", long=())
async def test_tables_whose_running_rows_cannot_be_told_are_refused(backend):
    backend.create().add(b"a")
    custom = backend.broker().queue(
        backend.table(), claim=backend.claim, custom={"ack": "DELETE FROM jobs WHERE id = :id"}
    )
    for queue, text in ((backend.queue(), "advisory locks"), (custom, "custom statements")):
        with pytest.raises(ValueError, match=text):
            await jobs_of(queue).delete(Filter())
    assert (await jobs_of(backend.queue()).delete(Filter(), running=True)).done == 1


@backends("postgres lease", "mariadb lease", "mysql lease", long=())
@pytest.mark.slow
async def test_deleting_a_running_job_cancels_its_handler_and_its_writes(backend):
    backend.run("CREATE TABLE shipments (id integer)")
    broker = backend.broker()
    job = Job("orders", str, source=broker.queue(Table.standard("orders"), claim=Lease(600)))
    app = App(broker)
    written = trio.Event()

    @app.handle(job)
    async def ship(delivery):
        async with transaction(delivery) as connection:
            await backend.execute(connection, "INSERT INTO shipments VALUES (1)")
        written.set()
        await trio.sleep_forever()

    async with app.open(create=True) as runtime:
        await app.publish(job, "lamp")
        await written.wait()
        while await app.jobs(job).list():  # A renewal may have the row locked.
            await app.jobs(job).delete(Filter(), running=True)
        await runtime.wait_for("orders", cancelled=1)
    assert backend.rows("shipments") == []


@pytest.mark.slow
@backends("sqlite lease", long=())
async def test_the_work_of_a_search_grows_in_proportion_to_the_group(backend, monkeypatch):
    steps = []
    connect = sqlite3.connect

    def connect_and_count(*args, **kwargs):
        connection = connect(*args, **kwargs)
        connection.set_progress_handler(lambda: steps.append(None), 100)
        return connection

    monkeypatch.setattr(sqlite3, "connect", connect_and_count)
    monkeypatch.setattr("links.sql.admin.jobs._STRETCH", 50)
    roles = {role: role for role in ("payload", "attempt", "locked_until", "retry_after")}
    job = Job("mail", str, table=Table("shared", id="id", group="queue", **roles))
    app = App(backend.broker())
    app.add(job)
    work = []
    async with app.open(consume=False, create=True):
        for _ in range(2):
            await app.publish_many(job, ["good"] * 1000)
            steps.clear()
            assert await app.jobs(job).list(Filter(contains=b"junk")) == []
            work.append(len(steps))
    assert work[1] < 2.5 * work[0]
