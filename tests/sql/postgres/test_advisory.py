"""The advisory-lock claim strategy on PostgreSQL: a session locks the key of each row in flight."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import AsyncMock

import attrs
import psycopg
import pytest
import trio

import links.sql
from actors import BatchSubscription, Subscription, open_runtime
from links.abc import Link, Received
from links.errors import LeaseLost, LinkRefused, SettlementUnknown, TransactionEnded
from links.sql import AdvisoryLock, SqlQueue
from links.sql.postgres import advisory
from settlement import Ack, Delivery, Drop, Outcome, Policy, Retry, RetryAfter
from settlement.ledger import FinalStatus
from settlement.policy import DeadLetter, Ending
from tests.support.postgres_tables import PostgresTables
from tests.support.sqlite_fixtures import bodies, order, until

pytestmark = [pytest.mark.postgres, pytest.mark.servers]

KEY = AdvisoryLock("order-{lane}")
ONE_ATTEMPT = Policy(max_attempts=1, dead_letter="dead")
HELD = """SELECT (classid::bigint << 32) | objid::bigint FROM pg_locks JOIN pg_database d ON d.oid = database
    WHERE locktype = 'advisory' AND datname = current_database() ORDER BY 1"""
LIBRARY_SESSIONS = "FROM pg_stat_activity WHERE application_name = 'trio-settlement' AND datname = current_database()"


@attrs.define
class Losses:
    """Records the deliveries that a link reports as lost."""

    reported: list[tuple[bytes, FinalStatus]] = attrs.Factory(list[tuple[bytes, FinalStatus]])

    def __call__(self, received: Received[Any], status: FinalStatus) -> None:
        self.reported.append((received.delivery.body, status))


def tables_of(database: str, **shape: bool) -> PostgresTables:
    return PostgresTables(database, leased=False, **shape).create()


def queue_of(tables: PostgresTables, group: str | None = None, key: AdvisoryLock = KEY) -> SqlQueue[bytes]:
    return tables.broker().queue(tables.table(), group=group, claim=key)


@asynccontextmanager
async def linked(
    queue: SqlQueue[Any], losses: Losses | None = None, *, limit: int = 4, size: int = 1
) -> AsyncGenerator[Link[Any], None]:
    async with queue.broker.connect(), queue.attach("test", losses or Losses(), 5.0, limit=limit, size=size) as link:
        yield link


async def receive_exactly(link: Link[Any], count: int) -> list[Received[Any]]:
    found: list[Received[Any]] = []
    with trio.fail_after(10):
        while len(found) < count:
            found += await link.receive(count - len(found))
    return found


async def receives_nothing(link: Link[Any], seconds: float = 0.3) -> bool:
    """Return whether the link delivers nothing within `seconds`."""
    with trio.move_on_after(seconds):
        return not await link.receive(1)
    return True


def add(tables: PostgresTables, lane: str | None, *payloads: bytes) -> None:
    for payload in payloads:
        tables.run("INSERT INTO jobs (payload, lane) VALUES (%s, %s)", payload, lane)


@pytest.mark.parametrize(
    ("outcome", "policy", "left", "dead"),
    [
        (Ack(), Policy(), None, False),
        (Drop(), Policy(), None, False),
        (Retry(), Policy(), {"attempt": 2}, False),
        (RetryAfter(3600.0), Policy(), {"attempt": 2}, False),
        (Retry(), ONE_ATTEMPT, None, True),
        (RetryAfter(9.0), ONE_ATTEMPT, None, True),
        (DeadLetter(), ONE_ATTEMPT, None, True),
    ],
)
@pytest.mark.parametrize("marks", [False, True])
async def test_row_state_after_each_outcome(  # noqa: PLR0917 -- parameters
    database: str, outcome: Ending, policy: Policy, left: dict[str, Any] | None, dead: bool, marks: bool
) -> None:
    """The attempt is counted when the row is claimed."""
    tables = tables_of(database, marks=marks)
    add(tables, "seven", b"a")
    before = tables.row()
    queue = queue_of(tables)
    async with linked(queue) as link:
        (received,) = await receive_exactly(link, 1)
        assert (received.delivery.attempt, received.delivery.body) == (1, b"a")
        assert tables.row() == before | {"attempt": 2}, "the attempt count should be committed"
        (held,) = tables.run(HELD)
        assert [held] == tables.run("SELECT hashtextextended('order-seven', 0)"), "expected the key hashed with seed 0"
        link.stop()
        assert list(await link.settle([order(queue, received, outcome, policy)])) == [None]
        await until(lambda: tables.run(HELD) == [])  # A concurrent claim may briefly hold the key.
    if dead:
        assert (tables.rows(), tables.rows("dead")) == ([], [before | {"attempt": 2}])
    elif left is None and marks:
        row = tables.row()
        assert row.pop("processed_at") is not None
        assert row == {name: value for name, value in before.items() if name != "processed_at"} | {"attempt": 2}
    elif left is None:
        assert tables.rows() == []
    else:
        row = tables.row()
        if isinstance(outcome, RetryAfter):
            (ahead,) = tables.run("SELECT extract(epoch FROM retry_after - clock_timestamp())::float8 FROM jobs")
            assert 3300 < ahead[0] <= 3600
            row["retry_after"] = before["retry_after"]
        assert row == before | left


async def test_retry_limit_moves_the_row_to_the_dead_letter_group(database: str) -> None:
    tables = tables_of(database, grouped=True)
    tables.add(b"a", group="mail")
    queue = queue_of(tables, "mail")
    async with linked(queue) as link:
        (received,) = await receive_exactly(link, 1)
        assert list(await link.settle([order(queue, received, Retry(), ONE_ATTEMPT)])) == [None]
    assert (tables.row()["grp"], tables.row()["attempt"]) == ("dead", 2)


async def test_rows_with_the_same_key_are_never_in_flight_together(database: str) -> None:
    """Other keys are not blocked, and the waiting row is found without a poll."""
    tables = tables_of(database)
    add(tables, "a", b"1", b"2")
    add(tables, "b", b"3")
    add(tables, None, b"4", b"5")
    broker = tables.broker(poll_interval=60.0)
    queue = broker.queue(tables.table(), claim=KEY)
    async with linked(queue) as link:
        first = await receive_exactly(link, 3)
        assert sorted(bodies(first)) == [b"1", b"3", b"4"]
        assert await receives_nothing(link)
        (one,) = [received for received in first if received.delivery.body == b"1"]
        assert list(await link.settle([order(queue, one, Ack())])) == [None]
        (second,) = await receive_exactly(link, 1)
        assert second.delivery.body == b"2"


async def test_a_key_locked_by_another_session_is_skipped(database: str) -> None:
    tables = tables_of(database)
    add(tables, "a", b"1")
    add(tables, "b", b"2")
    with psycopg.connect(database, autocommit=True) as other:
        other.execute("SELECT pg_advisory_lock(hashtextextended('order-a', 0))")
        async with linked(queue_of(tables)) as link:
            (received,) = await receive_exactly(link, 1)
            assert received.delivery.body == b"2"
            other.execute("SELECT pg_advisory_unlock_all()")
            (received,) = await receive_exactly(link, 1)
            assert received.delivery.body == b"1"


async def test_a_claim_skips_ten_thousand_rows_of_a_locked_key(database: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The claim takes two statements and locks one key."""
    statements = AsyncMock(wraps=advisory.results)
    monkeypatch.setattr(advisory, "results", statements)
    tables = tables_of(database)
    tables.run("INSERT INTO jobs (payload, lane) SELECT 'x', 'held' FROM generate_series(1, 10000)")
    add(tables, "free", b"found")
    tables.run("ANALYZE jobs")
    with psycopg.connect(database, autocommit=True) as other:
        other.execute("SELECT pg_advisory_lock(hashtextextended('order-held', 0))")
        queue = queue_of(tables)
        async with linked(queue, limit=1) as link:
            (received,) = await receive_exactly(link, 1)
            assert received.delivery.body == b"found"
            assert len(tables.run(HELD)) == 2
            assert statements.await_count == 2


async def test_a_row_being_settled_elsewhere_is_not_claimed(database: str) -> None:
    """If the claim's snapshot predates the owner's COMMIT, the claim releases the key and skips the row."""
    tables = tables_of(database)
    add(tables, "a", b"1")
    with psycopg.connect(database) as owner:
        owner.execute("DELETE FROM jobs")  # Uncommitted, and the key is not locked.
        async with linked(queue_of(tables), limit=1) as link:
            assert await receives_nothing(link)
            await until(lambda: tables.run(HELD) == [])  # A concurrent claim may briefly hold the key.
            owner.rollback()
            (received,) = await receive_exactly(link, 1)
            assert received.delivery.attempt == 1, "skipping a row should not count as an attempt"


async def test_a_forgotten_delivery_releases_its_key_and_uses_an_attempt(database: str) -> None:
    tables = tables_of(database)
    add(tables, "a", b"1")
    queue = queue_of(tables)
    async with linked(queue, limit=1) as link:
        (received,) = await receive_exactly(link, 1)
        received.started = True
        link.forget(received)
        (received,) = await receive_exactly(link, 1)
        assert received.delivery.attempt == 2
        await link.give_back([received])
        assert tables.row()["attempt"] in (2, 3), "the count should be restored before the next claim"
    await until(lambda: tables.run(f"SELECT 1 {LIBRARY_SESSIONS}") == [])  # The server takes a moment to notice.
    assert (tables.run(HELD), tables.row()["attempt"]) == ([], 2)


@pytest.mark.parametrize("taken", [False, True])
async def test_cancellation_restores_the_attempt_count_of_unstarted_rows(database: str, *, taken: bool) -> None:
    tables = tables_of(database)
    add(tables, "a", b"1")
    add(tables, "b", b"2")
    before = tables.rows()
    with trio.CancelScope() as scope:
        async with linked(queue_of(tables), limit=2) as link:
            await until(lambda: len(link._ready) == 2)  # type: ignore[attr-defined]
            if taken:
                for received in await receive_exactly(link, 2):
                    received.started = received.delivery.body == b"1"
            scope.cancel()
            await trio.sleep_forever()
    await until(lambda: tables.run(HELD) == [])
    assert tables.rows() == [before[0] | {"attempt": 1 + taken}, before[1]]


async def test_connection_loss_releases_the_row(database: str) -> None:
    tables = tables_of(database)
    add(tables, "a", b"1")
    losses = Losses()
    queue = queue_of(tables)
    async with linked(queue, losses, limit=1) as link:
        (received,) = await receive_exactly(link, 1)
        tables.run("SELECT pg_terminate_backend(pid) FROM pg_locks WHERE locktype = 'advisory'")
        await until(lambda: losses.reported == [(b"1", FinalStatus.UNSETTLED)])
        assert [type(each) for each in await link.settle([order(queue, received, Ack())])] == [LeaseLost]
        (again,) = await receive_exactly(link, 1)
        assert again.delivery.attempt == 2


async def test_connection_loss_found_while_releasing_part_of_a_batch(database: str) -> None:
    """The remaining delivery is reported as unsettled, and the whole batch is redelivered."""
    tables = tables_of(database)
    add(tables, "a", b"1")
    add(tables, "b", b"2")
    losses = Losses()
    async with linked(queue_of(tables), losses, limit=2, size=2) as link:
        first, _ = await receive_exactly(link, 2)
        tables.run(
            "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity "
            "WHERE pid IN (SELECT pid FROM pg_locks WHERE locktype = 'advisory')"
        )
        link.forget(first)
        await until(lambda: losses.reported == [(b"2", FinalStatus.UNSETTLED)])
        assert sorted(bodies(await receive_exactly(link, 2))) == [b"1", b"2"]


async def test_a_failed_settlement_releases_the_lock(database: str) -> None:
    """The row stays as the claim left it, and is skipped for one second."""
    tables = tables_of(database)
    add(tables, "a", b"1")
    tables.run("CREATE TABLE refers (id bigint REFERENCES jobs)")
    tables.run("INSERT INTO refers SELECT id FROM jobs")
    before = tables.row()
    queue = queue_of(tables)
    async with linked(queue, limit=1) as link:
        (received,) = await receive_exactly(link, 1)
        began = trio.current_time()
        (verdict,) = await link.settle([order(queue, received, Ack())])
        assert isinstance(verdict, LeaseLost)
        assert "settlement failed and the lock was released" in str(verdict)
        assert (tables.run(HELD), tables.row()) == ([], before | {"attempt": 2})
        (received,) = await receive_exactly(link, 1)
        assert trio.current_time() - began >= 1.0, "the row should have been skipped"
        tables.run("DELETE FROM refers")
        assert list(await link.settle([order(queue, received, Ack())])) == [None]
    assert tables.rows() == []


async def test_settlement_is_unknown_if_the_backend_dies(database: str) -> None:
    tables = tables_of(database)
    add(tables, "a", b"1")
    tables.run(
        "CREATE FUNCTION die() RETURNS trigger LANGUAGE plpgsql AS "
        "$$ BEGIN PERFORM pg_terminate_backend(pg_backend_pid()); RETURN OLD; END $$"
    )
    tables.run("CREATE TRIGGER die BEFORE DELETE ON jobs FOR EACH ROW EXECUTE FUNCTION die()")
    queue = queue_of(tables)
    async with linked(queue, limit=1) as link:
        (received,) = await receive_exactly(link, 1)
        verdicts = await link.settle([order(queue, received, Ack())])
        assert [type(verdict) for verdict in verdicts] == [SettlementUnknown]
    assert len(tables.rows()) == 1


@pytest.mark.parametrize("how", ["fails", "ignored"])
async def test_an_unclaimable_row_is_skipped_and_reported(database: str, how: str) -> None:
    tables = tables_of(database)
    add(tables, "a", b"1")
    add(tables, "b", b"2")
    if how == "fails":
        tables.run("ALTER TABLE jobs ADD CHECK (payload <> '1' OR attempt < 2)")
    else:
        tables.run("CREATE FUNCTION no() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RETURN NULL; END $$")
        tables.run(
            "CREATE TRIGGER no BEFORE UPDATE ON jobs FOR EACH ROW WHEN (OLD.payload = '1') EXECUTE FUNCTION no()"
        )
    reported: list[str | None] = []
    async with linked(queue_of(tables), limit=1) as link:
        link.degraded = lambda what, why: reported.append(why) if what == "claiming rows" else None
        (received,) = await receive_exactly(link, 1)
        assert received.delivery.body == b"2"
        assert len(tables.run(HELD)) == 1
    assert any(why is not None and "row 1 skipped" in why for why in reported)


async def test_a_claim_writes_nothing_without_an_attempt_column(database: str) -> None:
    tables = tables_of(database, counts=False)
    add(tables, "a", b"1")
    before = tables.run("SELECT xmin::text, ctid::text FROM jobs")
    queue = queue_of(tables)
    async with linked(queue, limit=1) as link:
        for _ in range(2):
            (received,) = await receive_exactly(link, 1)
            assert received.delivery.attempt == 1
            assert list(await link.settle([order(queue, received, Retry())])) == [None]
        assert tables.run("SELECT xmin::text, ctid::text FROM jobs") == before


async def test_a_batch_has_one_row_of_each_key(database: str) -> None:
    tables = tables_of(database)
    for lane in ("a", "b", "c"):
        add(tables, lane, *(b"%s%d" % (lane.encode(), n) for n in range(2)))
    queue = queue_of(tables)
    async with linked(queue, limit=6, size=6) as link:
        batch = await receive_exactly(link, 3)
        assert bodies(batch) == [b"a0", b"b0", b"c0"]
        assert len(tables.run(HELD)) == 3
        assert list(await link.settle([order(queue, batch[0], Ack())])) == [None]
        assert len(tables.run(HELD)) == 2, "the other keys should stay locked"
        link.stop()
        assert list(await link.settle([order(queue, each, Ack()) for each in batch[1:]])) == [None, None]
        await until(lambda: tables.run(HELD) == [])
    assert [row["payload"] for row in tables.rows()] == [b"a1", b"b1", b"c1"]


async def test_two_runtimes_never_handle_the_same_key_concurrently(database: str) -> None:
    tables = tables_of(database)
    tables.run("INSERT INTO jobs (payload, lane) SELECT n::text::bytea, n % 10 FROM generate_series(1, 200) n")
    busy: set[str] = set()
    seen: list[bytes] = []

    async def handle(delivery: Delivery[bytes]) -> Outcome:
        assert delivery.key is not None
        assert delivery.key not in busy
        busy.add(delivery.key)
        await trio.sleep(0.002)
        busy.remove(delivery.key)
        seen.append(delivery.body)
        return Retry() if int(delivery.body) % 7 == 0 and delivery.attempt == 1 else Ack()

    with trio.fail_after(60):
        async with (
            open_runtime(Subscription(queue_of(tables), handle, concurrency=4)) as one,
            open_runtime(Subscription(queue_of(tables), handle, concurrency=4)) as two,
        ):
            while one.ledger("jobs").acked + two.ledger("jobs").acked < 200:  # noqa: ASYNC110 -- bounded above
                await trio.sleep(0.02)
    assert (tables.rows(), len(seen), len(set(seen))) == ([], 228, 200)
    await until(lambda: tables.run(HELD) == [])


async def test_batch_handlers_receive_distinct_keys(database: str) -> None:
    tables = tables_of(database)
    tables.run("INSERT INTO jobs (payload, lane) SELECT n::text::bytea, n % 10 FROM generate_series(1, 100) n")

    async def handle(batch: list[Delivery[bytes]]) -> Outcome:
        keys = [delivery.key for delivery in batch]
        assert len(set(keys)) == len(keys)
        return Ack()

    with trio.fail_after(60):
        async with open_runtime(BatchSubscription(queue_of(tables), handle, size=20, concurrency=2)) as runtime:
            while runtime.ledger("jobs").acked < 100:  # noqa: ASYNC110 -- bounded above
                await trio.sleep(0.02)
    assert tables.rows() == []


@pytest.mark.parametrize("outcome", [Ack(), Retry(), Drop(), RetryAfter(60.0), None])
async def test_handler_writes_commit_only_on_ack(database: str, outcome: Outcome | None) -> None:
    """If `outcome` is None, the handler raises."""
    tables = tables_of(database)
    add(tables, "a", b"1")
    tables.run("CREATE TABLE written (body bytea)")

    async def handle(delivery: Delivery[bytes]) -> Outcome:
        async with links.sql.transaction(delivery) as connection:
            await connection.execute("INSERT INTO written VALUES (%s)", [delivery.body])
        if outcome is None:
            raise ValueError("no")
        return outcome if delivery.attempt == 1 else Drop()

    subscription = Subscription(queue_of(tables), handle, policy=Policy(on_error=Drop()))
    with trio.fail_after(20):
        async with open_runtime(subscription) as runtime:
            await until(lambda: runtime.ledger("jobs").received > runtime.ledger("jobs").in_flight)
    assert tables.run("SELECT * FROM written") == ([(b"1",)] if outcome == Ack() else [])


async def test_a_commit_by_the_handler_is_reported_and_the_lock_released(database: str) -> None:
    tables = tables_of(database)
    add(tables, "a", b"1")
    queue = queue_of(tables)
    async with linked(queue, limit=1) as link:
        (received,) = await receive_exactly(link, 1)
        async with links.sql.transaction(received.delivery) as connection:
            await connection.execute("COMMIT")
        (verdict,) = await link.settle([order(queue, received, Ack())])
        assert isinstance(verdict, TransactionEnded)
        assert (tables.run(HELD), tables.row()["attempt"]) == ([], 2)


async def test_an_unlock_by_the_handler_closes_the_connection(database: str) -> None:
    """The library's unlock fails, but the row is still settled."""
    tables = tables_of(database)
    add(tables, "a", b"1")
    queue = queue_of(tables)
    async with linked(queue, limit=1) as link:
        (received,) = await receive_exactly(link, 1)
        async with links.sql.transaction(received.delivery) as connection:
            await connection.execute("SELECT pg_advisory_unlock_all()")
            pid = connection.info.backend_pid
        link.stop()
        assert list(await link.settle([order(queue, received, Ack())])) == [None]
        await until(lambda: not tables.run(f"SELECT 1 {LIBRARY_SESSIONS} AND pid = {pid}"))
    assert tables.rows() == []


@pytest.mark.parametrize(
    ("key", "why"),
    [
        ("order-{customer}", "there is no column 'customer' for the advisory lock key 'order-{customer}'"),
        ("order-{Lane}", "there is no column 'Lane'"),
    ],
)
async def test_a_key_with_an_unknown_column_is_refused(database: str, key: str, why: str) -> None:
    """The error lists the existing columns."""
    tables = tables_of(database)
    queue = queue_of(tables, key=AdvisoryLock(key))
    async with queue.broker.connect():
        with pytest.raises(LinkRefused, match=f"'test', table 'jobs': {why}.*lane"):
            async with queue.attach("test", Losses(), 5.0):
                pass


@pytest.mark.parametrize("kind", ["timestamptz", "bytea", "uuid", "double precision", "date"])
async def test_keys_do_not_depend_on_session_settings(database: str, kind: str) -> None:
    values = {
        "timestamptz": "2026-11-30 12:00+00",
        "bytea": "\\x00ff",
        "uuid": "00000000-0000-0000-0000-000000000001",
        "double precision": "0.1",
        "date": "2026-11-30",
    }
    tables = tables_of(database)
    tables.run(f"ALTER TABLE jobs ADD odd {kind}")
    add(tables, "a", b"1")
    tables.run(f"UPDATE jobs SET odd = %s::{kind}", values[kind])  # noqa: S608
    name = database.rsplit("/", maxsplit=1)[-1]
    keys: set[Any] = set()
    for zone, output in (("UTC", "hex"), ("Asia/Tokyo", "escape")):
        tables.run(f"ALTER ROLE CURRENT_USER IN DATABASE {name} SET timezone = '{zone}'")
        tables.run(f"ALTER ROLE CURRENT_USER IN DATABASE {name} SET bytea_output = '{output}'")
        async with linked(queue_of(tables, key=AdvisoryLock("it's 100%{odd}")), limit=1) as link:
            await receive_exactly(link, 1)
            keys.update(tables.run(HELD))
    assert len(keys) == 1
