"""The effect of each settlement on a leased PostgreSQL row, for every table shape."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

import attrs
import psycopg
import pytest
import trio

from actors import Subscription, open_runtime
from links.abc import Received
from links.errors import LeaseLost, NotApplied
from links.memory import MemoryBroker
from links.sql import Lease
from links.sql.postgres.lease import PostgresLease
from settlement import Ack, DeadLetter, Delivery, Drop, Outcome, Policy, Retry, RetryAfter
from settlement.policy import Ending
from settlement.sql import Delay, Finish, MoveToGroup, MoveToTable, PutBack
from tests.support.postgres_tables import PostgresTables
from tests.support.sqlite_fixtures import attached, bodies, finish, now, open_link, order, settlement_for, until

pytestmark = [pytest.mark.postgres, pytest.mark.servers]

DEFAULT_DUE = datetime(1970, 1, 1, tzinfo=UTC)
FRESH = {"id": 1, "payload": b"body", "headers": None, "lane": None, "retry_after": DEFAULT_DUE, "locked_until": None}
"""The row as it was inserted, without the columns that only some tables have."""


@attrs.frozen
class Shape:
    """The optional columns of a table, and whether it is read in row mode."""

    counts: bool = True
    grouped: bool = False
    marks: bool = False
    row_mode: bool = False

    def tables(self, url: str) -> PostgresTables:
        return PostgresTables(url, counts=self.counts, grouped=self.grouped, marks=self.marks).create()

    @property
    def group(self) -> str | None:
        return "mail" if self.grouped else None

    def fresh(self, **changes: Any) -> dict[str, Any]:
        row: dict[str, Any] = dict(FRESH)
        if self.counts:
            row["attempt"] = 1
        if self.grouped:
            row["grp"] = "mail"
        if self.marks:
            row["processed_at"] = None
        return row | changes

    def claimed(self, **changes: Any) -> dict[str, Any]:
        """Return the expected row after one delivery."""
        return self.fresh(**({"attempt": 2} if self.counts else {}), **changes)


SHAPES = {
    "plain": Shape(),
    "marks": Shape(marks=True),
    "groups": Shape(grouped=True),
    "no attempt": Shape(counts=False),
    "row mode": Shape(row_mode=True),
    "groups, marks": Shape(grouped=True, marks=True),
    "no attempt, marks": Shape(counts=False, marks=True),
    "row mode, groups": Shape(row_mode=True, grouped=True),
}


def shapes(**required: bool) -> pytest.MarkDecorator:
    """Parametrize over the shapes that match `required`."""
    found = {name: each for name, each in SHAPES.items() if required.items() <= attrs.asdict(each).items()}
    return pytest.mark.parametrize("shape", [pytest.param(each, id=name) for name, each in found.items()])


def queue_of(tables: PostgresTables, shape: Shape, lease: float = 30.0, **roles: Any) -> Any:
    table: Any = tables.table(**roles)
    if shape.row_mode:
        table = attrs.evolve(table, payload=None)
    return tables.broker().queue(table, group=shape.group, claim=Lease(lease))


async def settle(tables: PostgresTables, shape: Shape, *outcomes: Ending, policy: Policy | None = None) -> float:
    """Insert a row, then claim and settle it once per outcome. Return the time before the last claim."""
    tables.add(b"body", group=shape.group)
    queue = queue_of(tables, shape)
    before = now()
    async with open_link(queue) as link:
        for number, outcome in enumerate(outcomes):
            before = now()
            (received,) = await link.receive(1)
            assert received.delivery.attempt == (number + 1 if shape.counts else 1)
            assert list(await link.settle([order(queue, received, outcome, policy)])) == [None]
    return before


# --- outcomes


@shapes(marks=True)
@pytest.mark.parametrize("outcome", [Ack(), Drop("a poison message leaves")], ids=["ack", "drop"])
async def test_finish_marks_the_row(outcome: Ending, shape: Shape, database: str) -> None:
    tables = shape.tables(database)
    before = await settle(tables, shape, outcome)
    row = tables.row()
    assert before - 0.05 <= row["processed_at"].timestamp() <= now()
    assert row == shape.claimed(processed_at=row["processed_at"])
    assert tables.rows("dead") == []


@shapes(marks=False)
@pytest.mark.parametrize("outcome", [Ack(), Drop()], ids=["ack", "drop"])
async def test_finish_deletes_the_row(outcome: Ending, shape: Shape, database: str) -> None:
    tables = shape.tables(database)
    await settle(tables, shape, outcome)
    assert (tables.rows(), tables.rows("dead")) == ([], [])


@shapes()
async def test_retry_releases_the_row(shape: Shape, database: str) -> None:
    """The claim has already counted the attempt."""
    tables = shape.tables(database)
    await settle(tables, shape, Retry())
    assert tables.row() == shape.claimed()


@shapes()
async def test_retry_after_sets_the_due_time(shape: Shape, database: str) -> None:
    tables = shape.tables(database)
    before = await settle(tables, shape, RetryAfter(90.5))
    row = tables.row()
    assert before - 0.05 <= row["retry_after"].timestamp() - 90.5 <= now()
    assert row == shape.claimed(retry_after=row["retry_after"])


async def test_rows_settled_together_get_separate_delays(database: str) -> None:
    tables = Shape().tables(database)
    tables.add(b"a", b"b", b"c")
    queue = queue_of(tables, Shape())
    async with open_link(queue) as link:
        received = await link.receive(3)
        before = now()
        settlements = [order(queue, each, RetryAfter(d)) for each, d in zip(received, (300, 100, 200), strict=True)]
        assert list(await link.settle(settlements)) == [None, None, None]
    for row, delay in zip(tables.rows(), (300, 100, 200), strict=True):
        assert before - 0.05 <= row["retry_after"].timestamp() - delay <= now()


async def test_retry_after_without_its_column_is_a_retry(database: str) -> None:
    shape = Shape()
    tables = shape.tables(database)
    tables.add(b"body")
    queue = queue_of(tables, shape, retry_after=None)
    async with open_link(queue) as link:
        (received,) = await link.receive(1)
        settlement = order(queue, received, RetryAfter(90))
        assert settlement.plan.notice is not None
        assert list(await link.settle([settlement])) == [None]
    assert tables.row() == shape.claimed()


@shapes(grouped=True)
async def test_retry_limit_moves_the_row_to_the_dead_letter_group(shape: Shape, database: str) -> None:
    tables = shape.tables(database)
    policy = Policy(max_attempts=3, dead_letter="dead mail")
    await settle(tables, shape, Retry(), RetryAfter(0), Retry(), policy=policy)
    row = tables.row()
    assert DEFAULT_DUE < row["retry_after"] < datetime.now(UTC), "the second outcome should have set the due time"
    assert row == shape.fresh(attempt=4, grp="dead mail", retry_after=row["retry_after"])


@shapes(grouped=False, counts=True)
async def test_retry_limit_moves_the_row_to_the_dead_letter_table(shape: Shape, database: str) -> None:
    """The row keeps its values, and is neither leased nor marked as processed."""
    tables = shape.tables(database)
    due = datetime(2001, 9, 9, 1, 46, 40, 250_000, tzinfo=UTC)
    tables.run(
        "INSERT INTO jobs (payload, headers, lane, retry_after, attempt) VALUES (%s, %s, %s, %s, 3)",
        *(b"body", '{"a": "b"}', "k", due),
    )
    queue = queue_of(tables, shape)
    policy = Policy(max_attempts=3, dead_letter="dead")
    async with open_link(queue) as link:
        (received,) = await link.receive(1)
        assert received.delivery.attempt == 3
        assert list(await link.settle([order(queue, received, RetryAfter(5), policy)])) == [None]
    assert tables.rows() == []
    assert tables.row("dead") == shape.fresh(headers={"a": "b"}, lane="k", retry_after=due, attempt=4)


async def test_dead_letter_outcome_moves_the_row_before_the_retry_limit(database: str) -> None:
    """Also covers a schema-qualified dead-letter table."""
    tables = Shape().tables(database)
    await settle(tables, Shape(), DeadLetter(), policy=Policy(max_attempts=9, dead_letter="public.dead"))
    assert (tables.rows(), tables.row("dead")) == ([], Shape().claimed())


async def test_dead_letter_destination_can_be_on_another_broker(database: str) -> None:
    tables = Shape().tables(database)
    tables.run("INSERT INTO jobs (payload, headers, lane) VALUES ('body', '{\"a\": \"b\"}', 'k')")
    memory = MemoryBroker()
    policy = Policy(max_attempts=2, dead_letter=memory.publisher("dead"))
    attempts: list[int] = []

    async def fails(delivery: Delivery[bytes]) -> Outcome:
        attempts.append(delivery.attempt)
        return Retry()

    async with memory.connect():
        async with open_runtime(Subscription(queue_of(tables, Shape()), fails, name="jobs", policy=policy)):
            await until(lambda: memory.ready("dead"))
            await until(lambda: not tables.rows())
        (message,) = memory.ready("dead")
    assert attempts == [1, 2]
    assert (message.body, message.headers["a"], message.key) == (b"body", b"b", "k")


@shapes()
@pytest.mark.parametrize("started", [True, False], ids=["started", "not started"])
async def test_closing_the_link_releases_an_unsettled_lease(started: bool, shape: Shape, database: str) -> None:
    """The attempt counts only if a handler has started."""
    tables = shape.tables(database)
    tables.add(b"body", group=shape.group)
    async with open_link(queue_of(tables, shape)) as link:
        (received,) = await link.receive(1)
        received.started = started
        assert tables.row()["locked_until"] > datetime.now(UTC)
    assert tables.row() == (shape.claimed() if started else shape.fresh())


async def test_a_generated_column_is_not_copied(database: str) -> None:
    tables = Shape().tables(database)
    for table in ("jobs", "dead"):
        tables.run(f"ALTER TABLE {table} ADD COLUMN size integer GENERATED ALWAYS AS (length(payload)) STORED")
    await settle(tables, Shape(), DeadLetter(), policy=Policy(max_attempts=9, dead_letter="dead"))
    assert tables.row("dead") == Shape().claimed(size=4)


async def test_an_identity_is_kept_by_the_move(database: str) -> None:
    tables = Shape().tables(database)
    for table in ("jobs", "dead"):
        tables.run(f"ALTER TABLE {table} ALTER id SET GENERATED ALWAYS")
    tables.run("ALTER TABLE jobs ALTER id RESTART WITH 77")
    await settle(tables, Shape(), DeadLetter(), policy=Policy(max_attempts=9, dead_letter="dead"))
    assert tables.row("dead") == Shape().claimed(id=77)


# --- lease tokens


ACTIONS = [Finish(), PutBack(count=False), Delay(5.0, count=False), MoveToTable("dead")]
LOST = [
    *((shape, action) for shape in ("plain", "no attempt", "marks", "row mode") for action in ACTIONS),
    *(("groups", action) for action in (Finish(), MoveToGroup("dead"))),
    ("groups, marks", MoveToGroup("dead")),
]


@pytest.mark.parametrize(("name", "action"), LOST, ids=[f"{name}, {type(action).__name__}" for name, action in LOST])
async def test_settling_a_row_leased_by_another_consumer_changes_nothing(name: str, action: Any, database: str) -> None:
    shape = SHAPES[name]
    tables = shape.tables(database)
    tables.add(b"body", group=shape.group)
    first, second = queue_of(tables, shape, 0.05), queue_of(tables, shape)
    async with open_link(first) as link, open_link(second) as other:
        (lost,) = await link.receive(1)
        with trio.fail_after(5):
            (kept,) = await other.receive(1)
        before = tables.row()
        (verdict,) = await link.settle([settlement_for(lost, action)])
        assert isinstance(verdict, LeaseLost)
        assert (tables.row(), tables.rows("dead")) == (before, [])
        assert kept.delivery.attempt == (2 if shape.counts else 1)
        assert list(await other.settle([settlement_for(kept, Finish())])) == [None]
    assert [row["processed_at"] is None for row in tables.rows()] == [False] * shape.marks


@shapes()
@pytest.mark.parametrize("started", [True, False], ids=["started", "not started"])
async def test_closing_the_link_does_not_release_another_consumers_lease(
    started: bool, shape: Shape, database: str
) -> None:
    tables = shape.tables(database)
    tables.add(b"body", group=shape.group)
    second = queue_of(tables, shape)
    async with open_link(second) as other:
        async with open_link(queue_of(tables, shape, 0.05)) as link:
            (lost,) = await link.receive(1)
            lost.started = started
            with trio.fail_after(5):
                (kept,) = await other.receive(1)
            before = tables.row()
        assert tables.row() == before
        assert list(await other.extend([kept])) == []
        assert tables.row()["locked_until"] > before["locked_until"]


async def test_extend_returns_lost_leases_and_renews_the_rest(database: str) -> None:
    tables = Shape().tables(database)
    tables.add(b"a", b"b")
    async with open_link(queue_of(tables, Shape())) as link:
        lost, kept = await link.receive(2)
        tables.run("UPDATE jobs SET attempt = 9 WHERE id = 1")
        before = tables.rows()
        assert list(await link.extend([lost, kept])) == [lost]
        after = tables.rows()
        assert (after[0], after[1]["locked_until"] > before[1]["locked_until"]) == (before[0], True)
        verdicts = await link.settle(finish([lost, kept]))
        assert [type(verdict) for verdict in verdicts] == [LeaseLost, type(None)]


async def test_expired_lease_can_be_settled_if_the_row_was_not_claimed_again(database: str) -> None:
    """The token still matches the row."""
    tables = Shape().tables(database)
    tables.add(b"body")
    async with open_link(queue_of(tables, Shape(), 0.02)) as link:
        (received,) = await link.receive(1)
        await until(lambda: tables.run("SELECT 1 FROM jobs WHERE locked_until < clock_timestamp()"))
        assert list(await link.settle([settlement_for(received, Finish())])) == [None]
    assert tables.rows() == []


async def test_settlement_error_names_the_action_row_queue_and_table(database: str) -> None:
    tables = Shape().tables(database)
    tables.add(b"body")
    async with open_link(queue_of(tables, Shape())) as link:
        (received,) = await link.receive(1)
        tables.run("DELETE FROM jobs")
        (verdict,) = await link.settle([settlement_for(received, Finish())])
    assert "Finish of row 1 of 'jobs', table 'jobs'" in str(verdict)


# --- failed settlements


async def test_failed_settlement_does_not_affect_the_rest_of_its_batch(database: str) -> None:
    tables = Shape().tables(database)
    tables.run("CREATE UNIQUE INDEX once ON dead (lane)")
    tables.run("INSERT INTO dead (id, lane) VALUES (99, 'taken')")
    for lane in ("a", "taken", "b"):
        tables.run("INSERT INTO jobs (payload, lane) VALUES ('x', %s)", lane)
    async with open_link(queue_of(tables, Shape())) as link:
        received = await link.receive(3)
        verdicts = await link.settle([settlement_for(each, MoveToTable("dead")) for each in received])
        assert [type(verdict) for verdict in verdicts] == [type(None), NotApplied, type(None)]
        assert isinstance(verdicts[1], NotApplied)
        assert isinstance(verdicts[1].__cause__, psycopg.errors.UniqueViolation)
        assert (tables.row()["lane"], tables.row()["attempt"]) == ("taken", 2)
        assert tables.row()["locked_until"] > datetime.now(UTC)
    assert [row["lane"] for row in tables.rows("dead")] == ["a", "b", "taken"]


async def test_a_row_whose_settlement_failed_is_kept_and_settled_again(database: str) -> None:
    """Meanwhile its lease can be extended and later rows are delivered."""
    tables = Shape().tables(database)
    tables.add(b"bad", b"good")
    async with open_link(queue_of(tables, Shape())) as link:
        (bad,) = await link.receive(1)
        (verdict,) = await link.settle([settlement_for(bad, MoveToTable("nowhere"))])
        assert isinstance(verdict, NotApplied)
        assert bodies(await link.receive(5)) == [b"good"]
        expiry = tables.rows()[0]["locked_until"]
        assert list(await link.extend([bad])) == []
        assert tables.rows()[0]["locked_until"] > expiry
        tables.add(b"later")
        assert bodies(await link.receive(5)) == [b"later"]
        assert tables.rows()[0]["attempt"] == 2
        tables.run("CREATE TABLE nowhere AS SELECT * FROM dead")
        assert list(await link.settle([settlement_for(bad, MoveToTable("nowhere"))])) == [None]
    assert tables.run("SELECT payload FROM nowhere") == [(b"bad",)]


@pytest.mark.parametrize("action", ACTIONS, ids=lambda each: type(each).__name__)
async def test_a_row_that_another_transaction_has_locked_is_not_waited_for(action: Any, database: str) -> None:
    """The row gets `NotApplied`, stays unchanged and can be settled later."""
    tables = Shape().tables(database)
    tables.add(b"locked", b"free")
    async with open_link(queue_of(tables, Shape())) as link:
        received = await link.receive(2)
        with psycopg.connect(database) as other:
            other.execute("SELECT FROM jobs WHERE id = 1 FOR UPDATE")
            before = tables.rows()[0]
            with trio.fail_after(10):
                verdicts = await link.settle([settlement_for(each, action) for each in received])
            assert [type(verdict) for verdict in verdicts] == [NotApplied, type(None)]
            assert tables.rows()[0] == before
        assert list(await link.settle([settlement_for(received[0], action)])) == [None]
    assert [row["locked_until"] for row in tables.rows()] in ([], [None, None])


@pytest.mark.parametrize("action", [*ACTIONS, "extend", "settle and claim", "release"], ids=str)
async def test_operation_on_a_briefly_locked_row_is_retried_immediately(
    action: Any, database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A concurrent claim briefly locks rows that were due when it began, even if they have since been leased."""
    tables = Shape().tables(database)
    tables.add(b"a", b"b", b"c", b"d")
    checks, holds = 0, PostgresLease.holds
    async with open_link(queue_of(tables, Shape())) as link:
        received = await link.receive(2 if action == "settle and claim" else 3)
        until = max(row["locked_until"] for row in tables.rows() if row["locked_until"])
        with psycopg.connect(database, autocommit=False) as other:
            other.execute("SELECT FROM jobs WHERE id = 1 FOR UPDATE")

            async def holds_then_unlock(lease: PostgresLease, connection: Any, tokens: Sequence[Any]) -> set[int]:
                nonlocal checks
                checks += 1
                ours = await holds(lease, connection, tokens)
                other.rollback()
                return ours

            monkeypatch.setattr(PostgresLease, "holds", holds_then_unlock)
            if action == "extend":
                assert list(await link.extend(received)) == []
                assert min(row["locked_until"] for row in tables.rows()[:3]) > until
            elif action == "release":
                await link.give_back(received)
                assert [row["locked_until"] for row in tables.rows()] == [None] * 4
            else:
                action = Finish() if action == "settle and claim" else action
                assert list(await link.settle([settlement_for(each, action) for each in received])) == [None] * len(
                    received
                )
    assert checks == 1, "the locked row should have caused one ownership check"


async def test_move_is_atomic(database: str) -> None:
    tables = Shape().tables(database)
    tables.run("CREATE FUNCTION kept() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'kept'; END $$")
    tables.run("CREATE TRIGGER keep AFTER DELETE ON jobs FOR EACH ROW EXECUTE FUNCTION kept()")
    tables.add(b"a")
    async with open_link(queue_of(tables, Shape())) as link:
        (verdict,) = await link.settle([settlement_for(each, MoveToTable("dead")) for each in await link.receive(1)])
        assert isinstance(verdict, NotApplied)
    assert (tables.row()["payload"], tables.rows("dead")) == (b"a", [])


# --- claims


async def test_two_claimers_never_get_the_same_row(database: str) -> None:
    tables = Shape().tables(database)
    tables.run("INSERT INTO jobs (payload) SELECT n::text::bytea FROM generate_series(1, 200) n")
    seen: list[list[bytes]] = [[], []]
    both = trio.Event()

    async def consume(number: int) -> None:
        queue = queue_of(tables, Shape())
        async with queue.broker.connect(), attached(queue) as link:
            while len(seen[0]) + len(seen[1]) < 200:
                received: Sequence[Received[Any]] = ()
                with trio.move_on_after(0.2):
                    received = await link.receive(7)
                seen[number] += bodies(received)
                if all(seen):
                    both.set()
                if received:  # unsettled rows would be redelivered when this link closes
                    await both.wait()
                    assert not any(await link.settle(finish(received)))

    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(consume, 0)
            nursery.start_soon(consume, 1)
    assert sorted(seen[0] + seen[1]) == sorted(b"%d" % number for number in range(1, 201))
    assert all(seen)


async def test_the_queue_is_ordered_by_priority_then_due_then_id(database: str) -> None:
    tables = Shape().tables(database)
    tables.run("ALTER TABLE jobs ADD COLUMN rank integer NOT NULL DEFAULT 5")
    for body, rank, due in [("e", 5, 20), ("f", 5, 20), ("a", 1, 90), ("d", 5, 10), ("b", 2, 40), ("c", 2, 50)]:
        tables.run(
            "INSERT INTO jobs (payload, rank, retry_after) VALUES (%s, %s, to_timestamp(%s))", body.encode(), rank, due
        )
    tables.run("INSERT INTO jobs (payload, rank, retry_after) VALUES ('later', 0, now() + interval '1 hour')")
    queue = queue_of(tables, Shape(), priority="rank")
    async with open_link(queue) as link:
        first = bodies(await link.receive(4))
        second = bodies(await link.receive(1))
        assert [*first, *second, *bodies(await link.receive(9))] == [b"a", b"b", b"c", b"d", b"e", b"f"]
        assert (len(first), len(second)) == (4, 1)


async def test_a_slow_handler_keeps_its_row(database: str) -> None:
    """The lease is renewed while the handler runs, so a competing consumer gets nothing."""
    tables = Shape().tables(database)
    tables.add(b"body")
    lease, calls = 6.0, 0
    tokens: set[Any] = set()

    async def slow(_: Delivery[bytes]) -> None:
        nonlocal calls
        calls += 1
        while len(tokens) < 3:
            tokens.add(tables.row()["locked_until"])
            await trio.sleep(0.1)

    rival = tables.broker(0.2).queue(tables.table())
    async with open_link(rival) as link, trio.open_nursery() as nursery:
        async with open_runtime(Subscription(queue_of(tables, Shape(), lease), slow, name="jobs")):
            await until(lambda: calls)
            nursery.start_soon(link.receive, 1)
            with trio.fail_after(30):
                while await trio.to_thread.run_sync(tables.rows):
                    await trio.sleep(0.1)  # noqa: ASYNC110 -- polls the database
        nursery.cancel_scope.cancel()
    assert calls == 1
    assert None not in tokens
