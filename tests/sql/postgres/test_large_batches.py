"""Two large batches are settled at once, if the server has connections to spare."""

from collections import Counter
from contextlib import asynccontextmanager
from types import SimpleNamespace

import attrs
import psycopg
import pytest
import trio

from actors import BatchSubscription, Subscription, open_runtime
from links.sql import Lease, SqlBroker, Table
from links.sql.consuming.look_ahead import LookAhead
from settlement import Ack, Retry
from tests.support.postgres_tables import PostgresTables
from tests.support.waiting import PATIENCE, until

pytestmark = [pytest.mark.postgres, pytest.mark.servers]

SIZE, ROWS = 200, 1400
JOBS, OTHER = attrs.evolve(Table.standard("jobs"), group="grp"), Table.standard("other")
GATE = """
CREATE FUNCTION gate() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0 AS
    'BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN NULL; END';
CREATE TRIGGER gate BEFORE DELETE ON jobs FOR EACH STATEMENT EXECUTE FUNCTION gate()"""
SESSIONS = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND "


@pytest.fixture(autouse=True)
def no_look_ahead(monkeypatch):
    """Its query could be queued between two settlements, and the second would then wait for the first."""
    monkeypatch.setattr(LookAhead, "consider", lambda _: None)


async def accept(_):
    pass


@asynccontextmanager
async def backlog(database, handler, *, concurrency=2, lease=600, groups=(), **options):
    """Consume a backlog in the group "large", whose settlements wait on the server until `open` is called."""
    broker, run = SqlBroker(database, poll_interval=600, **options), PostgresTables(database).run
    for table in (JOBS, OTHER):
        await broker.create(table)
    run(GATE)
    large = broker.queue(JOBS, group="large", claim=Lease(lease))
    subscriptions = [
        BatchSubscription(large, handler, size=SIZE, concurrency=concurrency, name="large"),
        *(Subscription(broker.queue(JOBS, group=group), accept, name=group) for group in groups),
        Subscription(broker.queue(OTHER), accept, name="other"),
    ]

    async def other_table_works():
        acked = runtime.ledger("other").acked
        await broker.publisher(OTHER).publish(b"a")
        await runtime.wait_for("other", acked=acked + 1, within=PATIENCE)

    with psycopg.connect(database, autocommit=True) as gate:
        gate.execute("SELECT pg_advisory_lock(1)")
        async with open_runtime(*subscriptions) as runtime:
            await until(lambda: options.get("listen_notify") is False or run(SESSIONS + "query LIKE 'LISTEN%'"))
            await broker.publisher(JOBS, group="large").publish_many([b"%d" % n for n in range(ROWS)])
            try:
                yield SimpleNamespace(
                    broker=broker,
                    runtime=runtime,
                    run=run,
                    settling=lambda: [pid for (pid,) in run(SESSIONS + "wait_event = 'advisory'")],
                    other_table_works=other_table_works,
                    open=gate.close,
                )
            finally:
                gate.close()


@pytest.mark.parametrize(("listen_notify", "connections"), [(None, 2), (False, 1), (True, 1)])
async def test_a_second_connection_is_used_only_if_the_server_is_known_to_have_room(
    database, listen_notify, connections
):
    async with backlog(database, accept, concurrency=4, listen_notify=listen_notify) as it:
        await until(lambda: len(it.settling()) >= connections)
        await it.other_table_works()
        assert len(it.settling()) == connections
        it.open()
        await it.runtime.wait_for("large", acked=ROWS, within=PATIENCE)


@pytest.mark.parametrize("event", ["nothing", "pause", "one connection lost", "both lost"])
async def test_each_row_is_handled_once_for_each_attempt(database, event):
    calls = Counter()

    async def retry_some(batch):
        calls.update((each.body, each.attempt) for each in batch)
        return [Retry() if each.attempt == 1 and each.body.endswith(b"0") else Ack() for each in batch]

    async with backlog(database, retry_some) as it:
        await until(lambda: len(it.settling()) == 2)
        for pid in it.settling()[: {"one connection lost": 1, "both lost": 2}.get(event, 0)]:
            it.run("SELECT pg_terminate_backend(%s, 30000)", pid)
        if event == "pause":
            it.runtime.pause("large")
        it.open()
        if event == "pause":
            await until(lambda: it.run("SELECT count(*), count(locked_until) FROM jobs") == [(ROWS - 360, 0)])
            it.runtime.resume("large")
        await it.runtime.wait_for("large", acked=ROWS, within=PATIENCE)
        assert it.run("SELECT count(*) FROM jobs") == [(0,)]
    assert calls == {(b"%d" % n, attempt): 1 for n in range(ROWS) for attempt in ([1] if n % 10 else [1, 2])}


async def test_a_drain_releases_what_both_settlements_have_claimed(database):
    async with backlog(database, accept) as it:
        await until(lambda: len(it.settling()) == 2, within=30)
        it.runtime.drain()
    assert it.runtime.ledger("large").acked == 2 * SIZE
    assert it.run("SELECT count(*), locked_until, attempt FROM jobs GROUP BY 2, 3") == [(ROWS - 2 * SIZE, None, 1)]


async def test_leases_are_renewed_while_both_settlements_wait(database):
    finish = trio.Event()

    async def hold_the_first(batch):
        if batch[0].body == b"0":
            await finish.wait()

    async with backlog(database, hold_the_first, concurrency=3, lease=9) as it:
        await until(lambda: len(it.settling()) == 2)
        before = it.run(expiry := "SELECT locked_until FROM jobs WHERE body = '0'")
        await until(lambda: it.run(expiry) > before)
        assert len(it.settling()) == 2
        finish.set()
        it.open()
        await it.runtime.wait_for("large", acked=ROWS, within=PATIENCE)


async def test_a_settlement_does_not_overtake_another_group(database):
    """Otherwise a long backlog could keep the table's connections busy all the time."""
    finish = trio.Event()

    async def hold_the_first(batch):
        if batch[0].body == b"0":
            await finish.wait()

    async with backlog(database, hold_the_first, groups=["small"]) as it:
        await until(it.settling)
        await it.broker.publisher(JOBS, group="small").publish(b"a")
        await it.other_table_works()
        finish.set()
        await it.other_table_works()
        assert len(it.settling()) == 1
        it.open()
        await it.runtime.wait_for("small", acked=1, within=PATIENCE)


async def test_a_release_does_not_wait_behind_a_slow_settlement(database):
    """The leases could expire meanwhile, and each row would lose an attempt without reaching a handler."""
    broker, run = SqlBroker(database), PostgresTables(database).run
    await broker.create(JOBS)
    run(GATE)
    with psycopg.connect(database, autocommit=True) as gate:
        gate.execute("SELECT pg_advisory_lock(1)")
        async with broker.connect():
            await broker.publisher(JOBS, group="a").publish_many([b"a"] * 3)
        async with open_runtime(Subscription(broker.queue(JOBS, group="a", limit=3), accept), grace=600) as runtime:
            await until(lambda: run(SESSIONS + "wait_event = 'advisory'"), within=30)
            runtime.drain()
            await until(lambda: run("SELECT count(*) FROM jobs WHERE attempt = 1") == [(2,)], within=30)
            gate.close()
