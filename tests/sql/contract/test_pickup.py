"""A row starts when it is committed or due, without waiting for a regular poll."""

import random

import attrs
import pytest
import trio

from actors import Subscription, connected, open_runtime
from links.sql import Lease, SqlBroker, Table, insert
from links.sql.consuming import polling
from links.sql.consuming.look_ahead import Upcoming
from links.sql.consuming.polling import PollSchedule, eager_interval
from links.sql.leases.claims import Claim
from settlement import Ack, RetryAfter
from tests.support.sql_databases import application_connection, blocked, holding, url_of
from tests.support.sql_variants import backends, record_calls, serving
from tests.support.waiting import PATIENCE, until

pytestmark = pytest.mark.slow


each_database = backends("lease")
NEVER = 600.0


@pytest.fixture(autouse=True)
def no_regular_polls(monkeypatch):
    """Make the default interval of one second so long that no test can find a row with it."""
    monkeypatch.setattr(polling, "jitter", lambda interval: NEVER if interval >= 1 else interval)


class Handled(list):
    async def __call__(self, delivery):
        self.append(delivery.body)
        return Ack()


async def until_idle(looks):
    """Wait until a link has polled, and has then looked ahead."""
    await until(lambda: looks and looks[-1][0].read_at > 0)


@pytest.fixture
def looks(monkeypatch):
    return record_calls(monkeypatch, Upcoming, "run_merged")


@backends()
async def test_delayed_rows_start_when_they_are_due(backend):
    """There are more due times than one query reads."""
    broker, handled = SqlBroker(url_of(backend), poll_interval=NEVER), Handled()
    async with serving(backend, handled, queue=broker.queue(backend.table(), claim=backend.claim)):
        publisher = broker.publisher(backend.table())
        await publisher.publish(b"later", delay=3600)
        for number in range(40):
            await publisher.publish(b"%d" % number, delay=0.5 + number / 100)
        await until(lambda: len(handled) == 40, within=30)
    assert backend.payloads() == [b"later"]


@backends()
async def test_a_new_worker_knows_when_stored_rows_are_due(backend):
    async with connected(producer := backend.broker()):
        await producer.publisher(backend.table()).publish(b"a", delay=1.5)
    queue = SqlBroker(url_of(backend), poll_interval=NEVER).queue(backend.table(), claim=backend.claim)
    async with serving(backend, Handled(), queue=queue) as (runtime, _):
        await runtime.wait_for("billing", acked=1, within=30)


@each_database
@pytest.mark.parametrize("options", [{"priority": True}, {"ordered": True}, {"group": True}], ids=str)
@pytest.mark.costly
async def test_due_times_are_found_in_every_kind_of_table(site, options):
    """Future rows of a more urgent priority, or of another key or group, come first in the index."""
    table = Table.standard("work", **{name: True for name in options if name != "group"})
    table = await site.create(attrs.evolve(table, group="queue") if "group" in options else table)
    groups = ["a", "b", "c"] if table.group else [None]
    broker, handled = SqlBroker(site.url, poll_interval=NEVER), Handled()
    async with broker.connect(), broker.transaction() as connection:
        for _ in range(520):
            urgent = {"priority": -1} if table.priority else {}
            await insert(connection, table, b"later", key="busy", group=groups[0], delay=3600, **urgent)
        for group in groups:
            await insert(connection, table, b"soon", key="other", group=group, delay=2.0)
    async with open_runtime(*(Subscription(broker.queue(table, group=group), handled) for group in groups)):
        await until(lambda: len(handled) == len(groups), within=30)
    assert set(handled) == {b"soon"}


@each_database
async def test_a_short_retry_is_on_time_after_more_long_ones_than_are_remembered(backend, monkeypatch):
    monkeypatch.setattr(polling, "_MAX_TRACKED", 4)

    async def handle(delivery):
        if delivery.body == b"long":
            return RetryAfter(3600)
        return RetryAfter(0.3) if delivery.attempt == 1 else Ack()

    broker = SqlBroker(url_of(backend), poll_interval=NEVER)
    async with serving(backend, handle, queue=broker.queue(backend.table()), concurrency=8) as (runtime, _):
        await broker.publisher(backend.table()).publish_many([b"long"] * 30 + [b"short"] * 30 + [b"long"] * 30)
        await runtime.wait_for("billing", acked=30, within=30)


@backends("postgres", "sqlite")
async def test_another_processs_rows_are_noticed_with_the_defaults(backend, looks):
    queue, handled = SqlBroker(url_of(backend)).queue(backend.table(), claim=backend.claim), Handled()
    async with serving(backend, handled, queue=queue), connected(producer := SqlBroker(url_of(backend))):
        for count, delay in enumerate((None, None, 0.3, None), 1):
            await until_idle(looks)
            looks.clear()
            await producer.publisher(backend.table()).publish(b"a", delay=delay)
            await until(lambda count=count: len(handled) == count)


@backends("postgres lease", "sqlite lease")
@pytest.mark.parametrize("table_options", [{"grouped": True}], ids=["grouped"])
async def test_an_applications_insert_is_noticed_when_it_commits(backend, looks):
    queue, handled = SqlBroker(url_of(backend)).queue(backend.table(), group="mail"), Handled()
    async with serving(backend, handled, queue=queue):
        for count in (1, 2, 3):
            await until_idle(looks)
            looks.clear()
            with application_connection(backend) as connection:
                insert(connection, backend.table(), b"a", group="mail", notify=True)
                connection.commit()
            await until(lambda count=count: len(handled) == count)


@backends("sqlite lease")
async def test_writes_to_other_tables_cause_no_claim(backend, looks, monkeypatch):
    """A claim would take the write lock from the application."""
    backend.run("CREATE TABLE other (n)")
    async with serving(backend, Handled(), queue=SqlBroker(url_of(backend)).queue(backend.table())):
        await until_idle(looks)
        claims = record_calls(monkeypatch, Claim, "run")
        for _ in range(3):
            looks.clear()
            backend.run("INSERT INTO other VALUES (1)")
            await until_idle(looks)
        assert claims == []


@backends("mariadb", "mysql")
async def test_a_queue_that_has_had_a_row_is_polled_more_often(backend, monkeypatch):
    monkeypatch.setattr(polling, "_IDLE_POLLS", 600)
    backend.add(b"first")
    queue, handled = SqlBroker(url_of(backend)).queue(backend.table(), claim=backend.claim), Handled()
    async with serving(backend, handled, queue=queue) as (runtime, _):
        for count in (1, 2, 3):
            await runtime.wait_for("billing", acked=count, within=30)
            await trio.sleep(0.1)  # let the claim that follows the settlement end
            backend.add(b"next")
        await runtime.wait_for("billing", acked=4, within=30)


@each_database
async def test_an_explicit_poll_interval_is_obeyed(backend, looks):
    backend.add(b"first")
    broker, handled = SqlBroker(url_of(backend), poll_interval=1.0, listen_notify=False), Handled()
    async with serving(backend, handled, queue=broker.queue(backend.table()), concurrency=2) as (runtime, _):
        await runtime.wait_for("billing", acked=1, within=30)
        await until_idle(looks)
        backend.add(b"second")
        await trio.sleep(0.3)
        assert handled == [b"first"]


@backends("postgres lease", "mariadb lease", "mysql lease")
async def test_a_claim_that_waits_out_its_lease_costs_no_attempt(backend, caplog):
    attempts = []

    async def handle(delivery):
        attempts.append(delivery.attempt)

    queue = backend.broker().queue(backend.table(), claim=Lease(2.0))
    async with serving(backend, handle, queue=queue) as (runtime, _):
        await queue.broker.publisher(backend.table()).publish(b"first")
        await runtime.wait_for("billing", acked=1, within=PATIENCE)
        await queue.broker.publisher(backend.table()).publish(b"second", delay=1.0)
        with await trio.to_thread.run_sync(holding, backend, "jobs"):
            await until(lambda: blocked(backend))
            await trio.sleep(2.5)
            caplog.clear()  # A stall of the machine may really have delayed the renewal timer of the first message.
        await runtime.wait_for("billing", acked=2, within=PATIENCE)
    assert attempts == [1, 1]
    assert "event loop" not in caplog.text


def test_an_eager_interval_grows_with_idleness_and_queues_up_to_the_usual_one():
    chance = random.Random(1)  # noqa: S311 -- not used for security
    for _ in range(1000):
        idle, queues = chance.expovariate(0.1), chance.randint(1, 400)
        interval = eager_interval(idle, queues, 1.0)
        assert interval in [1 / 2**step for step in range(6)]
        assert interval == 1.0 or queues / interval <= 256
        assert eager_interval(2 * idle, queues, 1.0) >= interval <= eager_interval(idle, 2 * queues, 1.0)
    assert [eager_interval(idle, 1, 1.0) for idle in (0, 1, 8, 32, float("inf"))] == [1 / 32, 1 / 32, 1 / 4, 1, 1]


async def test_the_earliest_due_times_are_kept(autojump_clock):
    schedule = PollSchedule(NEVER)
    for _ in range(50_000):
        schedule.wake_at(3600)
    schedule.wake_at(2)
    schedule.polling()
    await schedule.until_due()
    assert trio.current_time() == 2
