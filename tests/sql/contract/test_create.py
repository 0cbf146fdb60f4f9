"""`Table.standard`, `SqlBroker.create` and `ddl_statements`."""

import pytest
import trio

from actors import Subscription, open_runtime
from links.errors import LinkRefused
from links.sql import SqlBroker, Table, insert
from settlement import Policy, RetryAfter
from tests.support.outbox_fixtures import BOTH, RECORDS, answering, made
from tests.support.waiting import until

pytestmark = pytest.mark.slow

JOBS = Table.standard("jobs")


@pytest.fixture(params=BOTH)
def tables(request, tmp_path):
    return made(request.param, tmp_path, request)


async def test_concurrent_starts_get_a_working_queue_and_outbox(tables, caplog):
    async with trio.open_nursery() as nursery:
        for table in [JOBS, RECORDS] * 4:
            nursery.start_soon(tables.broker().create, table)
    outbox, handler = tables.outbox(), answering(RetryAfter(0.01))
    queue, policy = outbox.broker.queue(JOBS, poll_interval=0.02), Policy(max_attempts=2, dead_letter="dead_jobs")
    async with open_runtime(Subscription(queue, handler, policy=policy)) as runtime:
        assert await outbox.republish() == 0
        assert caplog.messages == []
        await outbox.broker.publisher(JOBS).publish(b"a", {"x": b"1"}, key="k")
        await until(lambda: runtime.ledger("jobs").dead_lettered)
    assert handler.calls == [b"a", b"a"]
    assert tables.run("SELECT body, partition_key FROM dead_jobs") == [(b"a", "k")]


@pytest.mark.parametrize("tables", BOTH[1:], indirect=True)
async def test_an_open_insert_does_not_delay_the_next_start(tables):
    await tables.broker().create(JOBS)
    tables.run("DROP TABLE dead_jobs")
    with tables.connection() as connection:
        insert(connection, JOBS, b"a")
        await tables.broker().create(JOBS)
    assert tables.run("SELECT body FROM jobs UNION SELECT body FROM dead_jobs") == [(b"a",)]


@pytest.mark.parametrize("tables", BOTH[1:2], indirect=True)
@pytest.mark.parametrize("cancel", [False, True])
async def test_waiting_for_another_process_that_creates_the_table(tables, cancel):
    async with trio.open_nursery() as nursery:
        with tables.connection() as other:
            other.execute(JOBS.ddl_statements("postgresql")[0])
            nursery.start_soon(tables.broker().create, JOBS)
            await until(lambda: tables.run("SELECT 1 FROM pg_locks WHERE NOT granted"))
            if cancel:
                nursery.cancel_scope.cancel()
    assert tables.run("SELECT to_regclass('dead_jobs') IS NULL") == [(cancel,)]


async def test_refusals(tables):
    with pytest.raises(LinkRefused, match=r"cannot create table 'absent\.jobs'"):
        await tables.broker().create(Table.standard("absent.jobs"))
    with pytest.raises(ValueError, match="no payload column"):
        await tables.broker().create(Table("rows", id="id"))
    with pytest.raises(TypeError, match="table must be"):
        await tables.broker().create("jobs")


@pytest.mark.sqlite
async def test_a_sqlite_file_is_created_but_not_its_directory(tmp_path):
    await SqlBroker(tmp_path / "new.db").create(JOBS)
    assert (tmp_path / "new.db").stat().st_size
    with pytest.raises(LinkRefused, match="directory exists"):
        await SqlBroker(tmp_path / "absent" / "new.db").create(JOBS)


def test_each_statement_runs_on_a_plain_cursor(tables):
    tables.run(*JOBS.ddl_statements(tables.url.partition(":")[0]), *tables.outbox().ddl_statements())
    assert tables.run("SELECT count(*) FROM jobs, dead_jobs, outbox") == [(0,)]
