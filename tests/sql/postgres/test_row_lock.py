"""The row-lock claim strategy on PostgreSQL: a claim opens a transaction, and settlement commits it."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Any

import attrs
import psycopg
import pytest
import trio

from actors import Subscription, open_runtime
from links.abc import Link, Received
from links.errors import LeaseLost, LinkRefused, NotApplied, SettlementUnknown
from links.sql import AdvisoryLock, Lease, RowLock, SqlQueue, Table, transaction
from links.sql.model.timing import TIMING
from settlement import Ack, Delivery, Policy, Retry, RetryAfter
from settlement.ledger import FinalStatus
from tests.support.postgres_tables import PostgresTables
from tests.support.sql_links import bodies, broker_of, order
from tests.support.waiting import PATIENCE, until

pytestmark = [pytest.mark.postgres, pytest.mark.servers]

LIBRARY_SESSIONS = "FROM pg_stat_activity WHERE application_name = 'trio-settlement' AND datname = current_database()"


@attrs.define
class Losses:
    """Records the deliveries that a link reports as lost."""

    reported: list[tuple[bytes, FinalStatus]] = attrs.Factory(list[tuple[bytes, FinalStatus]])

    def __call__(self, received: Received[Any], status: FinalStatus) -> None:
        self.reported.append((received.delivery.body, status))


def create_tables(database: str, **shape: bool) -> PostgresTables:
    return PostgresTables(database, leased=False, **shape).create()


def queue_of(tables: PostgresTables, group: str | None = None) -> SqlQueue[bytes]:
    return tables.broker().queue(tables.table(), group=group)


@asynccontextmanager
async def linked(
    queue: SqlQueue[Any], losses: Losses | None = None, *, limit: int = 4, close_timeout: float = 5.0
) -> AsyncGenerator[Link[Any]]:
    async with queue.broker.connect(), queue.attach("test", losses or Losses(), close_timeout, limit=limit) as link:
        yield link


async def receive_exactly(link: Link[Any], count: int) -> list[Received[Any]]:
    """Receive `count` deliveries and return them in order."""
    found: list[Received[Any]] = []
    with trio.fail_after(10):
        while len(found) < count:
            found += await link.receive(count - len(found))
    return found


ONE_ATTEMPT = Policy(max_attempts=1, dead_letter="dead")


async def test_without_an_attempt_column_a_retry_is_a_rollback(database: str) -> None:
    tables = create_tables(database, counts=False)
    tables.add(b"a")
    before = tables.run("SELECT xmin::text, ctid::text FROM jobs")
    queue = queue_of(tables)
    async with linked(queue) as link:
        for _ in range(2):
            (received,) = await receive_exactly(link, 1)
            assert received.delivery.attempt == 1
            assert list(await link.settle([order(queue, received, Retry())])) == [None]
            assert tables.run("SELECT xmin::text, ctid::text FROM jobs") == before


async def test_connection_loss_does_not_count_as_an_attempt(database: str) -> None:
    tables = create_tables(database)
    tables.add(b"a")
    before = tables.row()
    losses = Losses()
    queue = queue_of(tables)
    async with linked(queue, losses, limit=1) as link:
        (received,) = await receive_exactly(link, 1)
        assert tables.run("SELECT id FROM jobs FOR UPDATE SKIP LOCKED") == []
        tables.run(f"SELECT pg_terminate_backend(pid) {LIBRARY_SESSIONS} AND state = 'idle in transaction'")
        await until(lambda: losses.reported)
        assert losses.reported == [(b"a", FinalStatus.UNSETTLED)]
        (verdict,) = await link.settle([order(queue, received, Ack())])
        assert isinstance(verdict, LeaseLost)
        (again,) = await receive_exactly(link, 1)
        assert again.delivery.attempt == 1
    assert tables.row() == before


async def test_the_handler_of_a_lost_claim_is_cancelled(database: str) -> None:
    """The link watches the socket while the handler runs."""
    tables = create_tables(database)
    tables.add(b"a")
    ended: list[str] = []

    async def handler(delivery: Delivery[bytes]) -> None:
        if not ended:
            tables.run(f"SELECT pg_terminate_backend(pid) {LIBRARY_SESSIONS} AND state = 'idle in transaction'")
            try:
                await trio.sleep(30)
            finally:
                ended.append("cancelled")
        ended.append("handled")

    async with open_runtime(Subscription(queue_of(tables), handler)) as runtime:
        await until(lambda: not tables.rows(), 15)
        await until(lambda: runtime.ledger("jobs").acked, 5)
        assert (runtime.ledger("jobs").unsettled, ended) == (1, ["cancelled", "handled"])


async def test_each_delivery_in_flight_has_its_own_transaction(database: str) -> None:
    tables = create_tables(database)
    tables.add(*[b"%d" % number for number in range(20)])
    queue = queue_of(tables)
    async with linked(queue, limit=8) as link:
        received = await receive_exactly(link, 8)
        assert {*bodies(received)} == {b"%d" % number for number in range(8)}
        assert tables.run(f"SELECT count(*) {LIBRARY_SESSIONS} AND state = 'idle in transaction'") == [(8,)]
        with trio.move_on_after(0.3) as scope:
            await link.receive(1)
        assert scope.cancelled_caught, "all eight slots should be in use"
        await link.settle([order(queue, each, Ack()) for each in received])
        assert len(await receive_exactly(link, 8)) == 8
    assert len(tables.rows()) == 12


async def test_two_claimers_never_have_the_same_row(database: str) -> None:
    tables = create_tables(database)
    tables.add(*[b"%d" % number for number in range(200)])
    seen: list[bytes] = []

    async def handler(delivery: Delivery[bytes]) -> None:
        seen.append(delivery.body)
        await trio.sleep(0.001)

    first, second = (Subscription(queue_of(tables), handler, concurrency=4) for _ in range(2))
    async with open_runtime(first) as one, open_runtime(second) as other:
        await until(lambda: len(seen) >= 200)
        await until(lambda: one.ledger("jobs").acked + other.ledger("jobs").acked == 200)
    assert sorted(seen, key=int) == [b"%d" % number for number in range(200)]
    assert tables.rows() == []


async def test_a_failed_settlement_keeps_the_claim(database: str) -> None:
    """The row is relocked immediately, so it is not redelivered."""
    tables = create_tables(database)
    tables.add(b"a")
    tables.run("ALTER TABLE jobs ADD CHECK (attempt < 2) NOT VALID")
    queue = queue_of(tables)
    async with linked(queue) as link:
        (received,) = await receive_exactly(link, 1)
        (verdict,) = await link.settle([order(queue, received, Retry())])
        assert isinstance(verdict, NotApplied)
        assert tables.run("SELECT id FROM jobs FOR UPDATE SKIP LOCKED") == []
        assert list(await link.settle([order(queue, received, Ack())])) == [None]
    assert tables.rows() == []


@pytest.mark.parametrize("action", ["RAISE 'no'", "RETURN NULL"])
async def test_a_table_can_be_fixed_between_settlement_retries(database: str, action: str) -> None:
    """Waiting DDL gets its lock at the next retry. The settlement then succeeds without a second handler call."""
    tables = create_tables(database)
    tables.run(f"CREATE FUNCTION say() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {action}; END $$")
    tables.run("CREATE TRIGGER say BEFORE DELETE ON jobs FOR EACH ROW EXECUTE FUNCTION say()")
    tables.add(b"a")
    calls = 0

    async def handler(_: Delivery[bytes]) -> None:
        nonlocal calls
        calls += 1

    async with open_runtime(Subscription(queue_of(tables), handler, name="jobs")) as runtime:
        await until(lambda: runtime.ledger("jobs").in_flight == 1 and calls == 1)
        with trio.fail_after(PATIENCE):
            await trio.to_thread.run_sync(tables.run, "DROP TRIGGER say ON jobs")
        await until(lambda: runtime.ledger("jobs").acked == 1)  # The retries back off.
    assert (calls, tables.rows()) == (1, [])


async def test_a_row_is_skipped_after_its_commit_fails(database: str) -> None:
    tables = create_tables(database)
    tables.run("CREATE TABLE notes (job bigint REFERENCES jobs DEFERRABLE INITIALLY DEFERRED)")
    tables.add(b"a", b"b")
    tables.run("INSERT INTO notes SELECT min(id) FROM jobs")
    queue = queue_of(tables)
    async with linked(queue, limit=1) as link:
        (received,) = await receive_exactly(link, 1)
        (verdict,) = await link.settle([order(queue, received, Ack())])
        assert isinstance(verdict, LeaseLost)
        assert "rolled back" in str(verdict)
        assert bodies(await receive_exactly(link, 1)) == [b"b"]
    assert [row["payload"] for row in tables.rows()] == [b"a", b"b"]


@pytest.mark.parametrize("action", ["RETURN NULL", "RAISE 'no'"])
async def test_a_settlement_blocked_by_a_trigger_is_not_applied(database: str, action: str) -> None:
    """The claim is kept, so another settlement can follow."""
    tables = create_tables(database)
    tables.add(b"a")
    tables.run(f"CREATE FUNCTION say() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {action}; END $$")
    tables.run("CREATE TRIGGER say BEFORE DELETE ON jobs FOR EACH ROW EXECUTE FUNCTION say()")
    queue = queue_of(tables)
    async with linked(queue) as link:
        (received,) = await receive_exactly(link, 1)
        (verdict,) = await link.settle([order(queue, received, Ack())])
        assert isinstance(verdict, NotApplied)
        assert list(await link.settle([order(queue, received, Retry())])) == [None]
    assert tables.row()["attempt"] == 2


async def test_a_dead_letter_gets_a_new_id_if_its_id_is_taken(database: str) -> None:
    tables = create_tables(database)
    tables.add(b"a")
    tables.run("INSERT INTO dead (id, payload) SELECT id, 'other' FROM jobs")
    queue = queue_of(tables)
    async with linked(queue) as link:
        (received,) = await receive_exactly(link, 1)
        (verdict,) = await link.settle([order(queue, received, Retry(), ONE_ATTEMPT)])
        while isinstance(verdict, NotApplied):  # the identity begins at the same number
            (verdict,) = await link.settle([order(queue, received, Retry(), ONE_ATTEMPT)])
        assert verdict is None
    assert tables.rows() == []
    assert sorted(row["payload"] for row in tables.rows("dead")) == [b"a", b"other"]


async def test_closing_releases_all_rows_and_connections(database: str) -> None:
    tables = create_tables(database)
    tables.add(b"a", b"b", b"c")
    before = tables.rows()
    async with linked(queue_of(tables), limit=3) as link:
        await receive_exactly(link, 1)
    assert tables.rows() == before
    assert len(tables.run("SELECT id FROM jobs FOR UPDATE SKIP LOCKED")) == 3
    await until(lambda: tables.run(f"SELECT count(*) {LIBRARY_SESSIONS}") == [(0,)], within=30)


async def test_a_cancelled_settlement_that_exceeds_the_close_timeout_is_unknown(
    database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An uncommitted foreign-key reference blocks the DELETE."""

    async def cancel_when_blocked(scope: trio.CancelScope) -> None:
        await until(lambda: tables.run("SELECT 1 FROM pg_locks WHERE NOT granted"))
        scope.cancel()

    monkeypatch.setattr(TIMING, "statement", 3600)  # Only the close timeout is to end the wait.
    tables = create_tables(database)
    tables.run("CREATE TABLE notes (job bigint REFERENCES jobs)")
    tables.add(b"a")
    queue = queue_of(tables)
    async with linked(queue, close_timeout=0.5) as link:
        (received,) = await receive_exactly(link, 1)
        with psycopg.connect(database) as other:
            other.execute(b"INSERT INTO notes SELECT id FROM jobs")
            async with trio.open_nursery() as nursery:
                nursery.start_soon(cancel_when_blocked, nursery.cancel_scope)
                (verdict,) = await link.settle([order(queue, received, Ack())])
        assert isinstance(verdict, SettlementUnknown)
    assert len(tables.rows()) == 1


async def test_publishing_wakes_the_link_without_a_poll(database: str) -> None:
    tables = create_tables(database)
    queue = tables.broker(poll_interval=60.0).queue(tables.table())
    async with linked(queue) as link:
        with trio.move_on_after(0.3):
            await link.receive(1)
        await broker_of(queue).publisher(tables.table()).publish(b"a")
        with trio.fail_after(5):
            assert bodies(await link.receive(1)) == [b"a"]


async def test_a_due_time_wakes_the_link_without_a_poll(database: str) -> None:
    tables = create_tables(database)
    tables.add(b"a")
    queue = tables.broker(poll_interval=60.0).queue(tables.table())
    async with linked(queue) as link:
        (received,) = await receive_exactly(link, 1)
        await link.settle([order(queue, received, RetryAfter(0.3))])
        with trio.fail_after(5):
            (again,) = await link.receive(1)
        assert again.delivery.attempt == 2


async def test_row_mode_delivers_the_whole_row(database: str) -> None:
    tables = create_tables(database)
    tables.add(b"a")
    table = Table("jobs", id="id", attempt="attempt", retry_after="retry_after", generated=["id"])
    async with linked(tables.broker().queue(table)) as link:
        (received,) = await receive_exactly(link, 1)
        assert received.delivery.message["payload"] == b"a"
        assert {*received.delivery.message} == {*tables.row()}


def test_the_claim_strategy_must_match_the_table(database: str) -> None:
    """A table with `locked_until` requires a lease. Other tables default to a row lock."""
    broker = PostgresTables(database).broker()
    plain, leased = Table("jobs", id="id", payload="p"), Table("jobs", id="id", payload="p", locked_until="u")
    assert broker.queue(plain).lease is None
    assert broker.queue(plain, claim=RowLock()).lease is None
    assert broker.queue(leased).lease == 30.0
    for table, claim, why in (
        (plain, Lease(), "needs a locked_until column"),
        (leased, RowLock(), r"claim must be Lease\(seconds\), not RowLock\("),
        (leased, AdvisoryLock("k"), r"claim must be Lease\(seconds\), not AdvisoryLock"),
    ):
        with pytest.raises(ValueError, match=why):
            broker.queue(table, claim=claim)


async def test_a_missing_table_is_refused(database: str) -> None:
    tables = PostgresTables(database)
    with pytest.raises(LinkRefused, match="subscription 'test', table 'nowhere': there is no such table"):
        async with linked(tables.broker().queue(Table("nowhere", id="id", payload="p"))):
            pass


async def test_a_claim_is_refused_after_a_column_is_renamed(database: str) -> None:
    tables = create_tables(database)
    queue = queue_of(tables)
    async with linked(queue) as link:
        tables.run("ALTER TABLE jobs RENAME payload TO body")
        tables.add_to("jobs", body=b"a")
        with trio.fail_after(10), pytest.raises(LinkRefused, match="no column 'payload'"):
            await link.receive(1)
    assert tables.row()["attempt"] == 1


async def test_a_claim_blocked_by_a_table_lock_times_out(database: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """No connection is leaked."""
    tables = create_tables(database)
    tables.add(b"a")
    reported: list[str | None] = []
    async with linked(queue_of(tables)) as link:
        link.degraded = lambda _, why: reported.append(why)
        with psycopg.connect(database) as other, monkeypatch.context() as patch:
            patch.setattr(TIMING, "statement", 0.5)  # Any earlier, it would also limit connecting and attaching.
            other.execute(b"LOCK TABLE jobs IN ACCESS EXCLUSIVE MODE")
            await until(lambda: reported, within=30)
        (received,) = await receive_exactly(link, 1)
        assert received.delivery.body == b"a"
    await until(lambda: tables.run(f"SELECT count(*) {LIBRARY_SESSIONS}") == [(0,)], within=30)


def test_read_uncommitted_is_rejected(database: str) -> None:
    """PostgreSQL does not implement this isolation level."""
    broker = PostgresTables(database).broker()
    with pytest.raises(ValueError, match="must be 'read committed' or stricter: PostgreSQL"):
        broker.queue(Table("jobs", id="id", payload="p"), claim=RowLock("read uncommitted"))


@pytest.mark.parametrize("isolation", ["repeatable read", "serializable"])
async def test_the_handler_runs_at_the_requested_isolation_level(database: str, isolation: str) -> None:
    """The policy gets a serialization failure at COMMIT."""
    tables = create_tables(database)
    tables.run("CREATE TABLE sums (who text, value int)")
    tables.add(b"one", b"two")
    queue = tables.broker().queue(tables.table(), claim=RowLock(isolation))
    levels: set[str] = set()
    together = [trio.Event(), trio.Event()]
    written = [trio.Event(), trio.Event()]

    async def handle(delivery: Delivery[bytes]) -> None:
        async with transaction(delivery) as connection:
            (level,) = await (await connection.execute("SHOW transaction_isolation")).fetchone()
            levels.add(level)
            (total,) = await (await connection.execute("SELECT count(*) FROM sums")).fetchone()
            index = 0 if delivery.body == b"one" else 1
            together[index].set()
            await together[1 - index].wait()  # Both read before either writes, so they cannot be serialized.
            await connection.execute("INSERT INTO sums VALUES (%s, %s)", [delivery.body.decode(), total])
            written[index].set()
            await written[1 - index].wait()  # Both write before either commits, so the failure is at COMMIT.

    with trio.fail_after(PATIENCE):
        policy = Policy(failures={psycopg.errors.SerializationFailure: Retry()})
        async with open_runtime(Subscription(queue, handle, policy=policy, concurrency=2)) as runtime:
            await until(lambda: runtime.ledger("jobs").acked == 2)
            ledger = runtime.ledger("jobs")
    assert levels == {isolation}
    assert tables.rows() == []
    sums = sorted(value for (value,) in tables.run("SELECT value FROM sums"))
    assert (sums, ledger.retried + ledger.superseded) == (([0, 1], 1) if isolation == "serializable" else ([0, 0], 0))


@pytest.mark.parametrize("isolation", ["repeatable read", "serializable"])
async def test_serialization_failures_of_claims_are_retried_silently(
    database: str, isolation: str, caplog: pytest.LogCaptureFixture
) -> None:
    tables = create_tables(database)
    tables.run("INSERT INTO jobs (payload) SELECT n::text::bytea FROM generate_series(1, 100) n")

    async def handle(delivery: Delivery[bytes]) -> None:
        await trio.sleep(0.001)

    with trio.fail_after(40):
        queues = [tables.broker().queue(tables.table(), claim=RowLock(isolation)) for _ in range(2)]
        async with (
            open_runtime(Subscription(queues[0], handle, concurrency=2)) as one,
            open_runtime(Subscription(queues[1], handle, concurrency=2)) as two,
        ):
            await until(lambda: one.ledger("jobs").acked + two.ledger("jobs").acked >= 100, 35.0)
    assert tables.rows() == []
    assert "degraded" not in caplog.text
