"""FIFO groups: leases and row locks on each database server, and leases on SQLite."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import psycopg
import pytest
import trio

from actors import BatchSubscription, Subscription, open_runtime
from links.errors import LeaseLost
from links.sql import AdvisoryLock, Lease, RowLock, SqlBroker, Table
from links.sql.model.timing import TIMING
from settlement import Ack, Delivery, Drop, Outcome, Policy, Retry, RetryAfter
from settlement.sql import Finish
from tests.faults.schedule import sized
from tests.servers.mysql import KINDS
from tests.support.fifo_tables import VARIANTS, FifoTable, linked, nothing, receive_from_any, some
from tests.support.mysql_fixtures import connect
from tests.support.sql_links import finish, order, settlement_for
from tests.support.sql_variants import shorten_retry_delays
from tests.support.waiting import PATIENCE, until

pytestmark = pytest.mark.costly

SERVER = [pytest.mark.postgres, pytest.mark.servers]
MARKS: dict[str, list[pytest.MarkDecorator]] = {
    "lease": SERVER,
    "row lock": SERVER,
    "sqlite": [pytest.mark.sqlite, pytest.mark.slow],
    **{f"mariadb {variant}": [pytest.mark.mysql, pytest.mark.servers] for variant in ("lease", "row lock")},
    **{
        f"mysql {variant}": [pytest.mark.mysql, pytest.mark.servers, pytest.mark.long]
        for variant in ("lease", "row lock")
    },
}
ONE_ATTEMPT = Policy(max_attempts=1, dead_letter="dead")


@pytest.fixture
def fifo(request: pytest.FixtureRequest, tmp_path: Path) -> FifoTable:
    variant: str = request.param
    if variant == "sqlite":
        return FifoTable.of(variant, tmp_path, None)
    kind = variant.partition(" ")[0]
    if kind in KINDS:
        return FifoTable.of(variant, None, request.getfixturevalue("mysql_databases")(kind))
    return FifoTable.of(variant, None, request.getfixturevalue("database"))


def for_variants(*names: str) -> pytest.MarkDecorator:
    """Parametrize `fifo` with the named variants and their MySQL and MariaDB equivalents, or with all variants."""
    found = [
        variant for variant in VARIANTS if not names or variant.removeprefix("mariadb ").removeprefix("mysql ") in names
    ]
    params = [pytest.param(variant, marks=MARKS[variant]) for variant in found]
    return pytest.mark.parametrize("fifo", params, indirect=True)


# --- only the head of a group is claimed


@for_variants()
async def test_a_group_has_one_row_in_flight_across_all_consumers(fifo: FifoTable) -> None:
    fifo.add(b"a", b"b", b"c")
    fifo.add(b"other", group="h")
    one, two, other = fifo.queue(), fifo.queue(), fifo.queue("h")
    async with linked(one) as first, linked(two) as second, linked(other) as third:
        for body in (b"a", b"b", b"c"):
            link, received = await receive_from_any(first, second)
            assert received.delivery.body == body
            await nothing(first)
            await nothing(second)
            assert await link.settle([order(one, received, Ack())]) == [None]
        assert (await some(third)).delivery.body == b"other"


@for_variants()
@pytest.mark.parametrize("outcome", [Ack(), Drop(), Retry()], ids=str)
async def test_settling_the_head_unblocks_the_group(fifo: FifoTable, outcome: Outcome) -> None:
    fifo.add(b"a", b"b")
    queue = fifo.queue()
    async with linked(queue) as link:
        received = await some(link)
        assert await link.settle([order(queue, received, outcome)]) == [None]
        again = await some(link)
        expected = (b"a", 2) if isinstance(outcome, Retry) else (b"b", 1)
        assert (again.delivery.body, again.delivery.attempt) == expected


@for_variants()
async def test_a_delayed_head_is_overtaken_by_rows_due_earlier(fifo: FifoTable) -> None:
    """Rows of the same priority are ordered by due time."""
    fifo.add(b"a", b"b")
    queue = fifo.queue()
    async with linked(queue) as link:
        received = await some(link)
        start = trio.current_time()
        assert await link.settle([order(queue, received, RetryAfter(0.3))]) == [None]
        received = await some(link)
        assert received.delivery.body == b"b"
        assert await link.settle([order(queue, received, Ack())]) == [None]
        received = await some(link)
        assert (received.delivery.body, received.delivery.attempt) == (b"a", 2)
        assert trio.current_time() > start + 0.25  # a lower bound, which a slow machine cannot break


@for_variants()
async def test_a_delayed_head_that_is_still_first_blocks_its_group(fifo: FifoTable) -> None:
    """A row of lower priority does not overtake it."""
    fifo.add(b"urgent", rank=0)
    fifo.add(b"later", rank=1)
    queue = fifo.queue()
    async with linked(queue) as link:
        received = await some(link)
        assert await link.settle([order(queue, received, RetryAfter(3600.0))]) == [None]
        await nothing(link)
        ((due,),) = fifo.run("SELECT due FROM jobs WHERE prio = 1")
        fifo.run("UPDATE jobs SET due = ?", due)
        assert (await some(link)).delivery.body == b"urgent"


@for_variants()
async def test_a_higher_priority_row_waits_for_the_row_in_flight(fifo: FifoTable) -> None:
    fifo.add(b"a", b"b", rank=1)
    one, two = fifo.queue(), fifo.queue()
    async with linked(one) as first, linked(two) as second:
        link, received = await receive_from_any(first, second)  # under row locks, a link claims as soon as it attaches
        assert received.delivery.body == b"a"
        fifo.add(b"urgent", rank=0)
        await nothing(first)
        await nothing(second)
        assert await link.settle([order(one, received, Retry())]) == [None]
    async with linked(fifo.queue()) as link:
        assert (await some(link)).delivery.body == b"urgent"


@for_variants()
async def test_dead_lettering_unblocks_the_group_and_keeps_the_order(fifo: FifoTable) -> None:
    """The dead-letter destination is another FIFO group of the same table."""
    fifo.add(b"a", b"b")
    queue = fifo.queue()
    async with linked(queue) as link, linked(fifo.queue("dead")) as dead:
        for body in (b"a", b"b"):
            received = await some(link)
            assert received.delivery.body == body
            assert await link.settle([order(queue, received, Retry(), ONE_ATTEMPT)]) == [None]
        assert (await some(dead)).delivery.body == b"a"
        await nothing(dead)


@for_variants()
async def test_closing_a_link_preserves_order_and_attempts(fifo: FifoTable) -> None:
    """This holds both for a row that was delivered and for one that was only prefetched."""
    fifo.add(b"a", b"b")
    queue = fifo.queue()
    async with linked(queue) as link:
        received = await some(link)
        assert await link.settle([order(queue, received, Ack())]) == [None]
    assert fifo.run("SELECT attempt FROM jobs") == [(1,)]
    fifo.add(b"c")
    async with linked(fifo.queue()) as link:
        await some(link)
    async with linked(fifo.queue()) as link:
        received = await some(link)
        assert (received.delivery.body, received.delivery.attempt) == (b"b", 1)


@for_variants()
async def test_a_runtime_handles_a_group_in_order_despite_retries(fifo: FifoTable) -> None:
    """The poll interval is long, so progress depends on the claim that is sent with each settlement."""
    fifo.add(*[b"%d" % number for number in range(30)])
    seen: list[tuple[bytes, int]] = []

    async def handler(delivery: Delivery[bytes]) -> Outcome:
        seen.append((delivery.body, delivery.attempt))
        return Retry() if int(delivery.body) % 3 == 0 and delivery.attempt == 1 else Ack()

    subscription = Subscription(fifo.queue(poll_interval=30.0), handler, policy=Policy(on_error=Retry()))
    async with open_runtime(subscription) as runtime:
        await until(lambda: runtime.ledger("g").acked == 30, 20)
    expected = [(b"%d" % number, attempt) for number in range(30) for attempt in ((1, 2) if number % 3 == 0 else (1,))]
    assert (seen, fifo.left()) == (expected, [])


# --- expired leases and rows that cannot be claimed


@for_variants("lease", "sqlite")
async def test_the_head_is_reclaimed_after_its_lease_expires(fifo: FifoTable) -> None:
    """A crash costs the row an attempt but not its position. The former holder's settlement has no effect."""
    fifo.add(b"a", b"b")
    fifo.lease = 0.3
    one, two = fifo.queue(), fifo.queue()
    async with linked(one) as first, linked(two) as second:
        received = await some(first)
        again = await some(second)
        assert (again.delivery.body, again.delivery.attempt) == (b"a", 2)
        (verdict,) = await first.settle([order(one, received, Ack())])
        assert isinstance(verdict, LeaseLost)
        assert fifo.left() == [b"a", b"b"]


@for_variants("lease", "sqlite")
async def test_an_expired_lease_still_blocks_the_link_that_holds_the_row(fifo: FifoTable) -> None:
    """The row's handler may still be running."""
    fifo.add(b"a", b"b", rank=1)
    fifo.lease = 0.3
    queue = fifo.queue()
    async with linked(queue) as link:
        received = await some(link)
        fifo.add(b"urgent", rank=0)
        await fifo.until_over()
        await nothing(link)
        assert await link.settle([settlement_for(received, Finish())]) == [None]
        assert (await some(link)).delivery.body == b"urgent"


@for_variants("lease", "sqlite")
async def test_an_expired_lease_is_not_renewed(fifo: FifoTable) -> None:
    """A row of higher priority may already be in flight on another link."""
    fifo.add(b"a", rank=1)
    async with linked(fifo.queue()) as link:
        assert await link.extend([await some(link)]) == []
    fifo.lease = 0.3
    one, two = fifo.queue(), fifo.queue()
    async with linked(one) as first, linked(two) as second:
        received = await some(first)
        fifo.add(b"urgent", rank=0)
        await fifo.until_over()
        assert (await some(second)).delivery.body == b"urgent"
        before = fifo.run("SELECT locked_until, attempt FROM jobs WHERE id = 1")
        assert await first.extend([received]) == [received]
        assert fifo.run("SELECT locked_until, attempt FROM jobs WHERE id = 1") == before


@for_variants("lease", "sqlite")
async def test_a_head_that_cannot_be_claimed_blocks_its_group(fifo: FifoTable, monkeypatch: pytest.MonkeyPatch) -> None:
    shorten_retry_delays(monkeypatch)
    fifo.add(b"bad", b"b")
    if fifo.mysql:  # no partial indexes
        fifo.run("UPDATE jobs SET attempt = 5 WHERE payload = 'b'")
        fifo.run("CREATE UNIQUE INDEX one ON jobs (attempt)")
    else:
        fifo.run("CREATE UNIQUE INDEX one ON jobs (attempt) WHERE locked_until IS NOT NULL")
    fifo.run(
        "INSERT INTO jobs (payload, grp, attempt, locked_until) SELECT payload, 'x', 2, due FROM jobs WHERE id = 1"
    )
    reports: list[str | None] = []
    async with linked(fifo.queue()) as link:
        link.degraded = lambda what, why: reports.append(why) if what == "claiming rows" else None
        with trio.fail_after(PATIENCE):
            while not reports:
                await nothing(link)
        assert "row 1" in (reports[-1] or "")
        fifo.run("DROP INDEX one ON jobs" if fifo.mysql else "DROP INDEX one")
        received = await some(link)
        assert (received.delivery.body, received.delivery.attempt) == (b"bad", 1)
        assert reports[-1] is None
        assert await link.settle(finish([received])) == [None]
        assert (await some(link)).delivery.body == b"b"


# --- the index of leased rows


@for_variants("lease", "sqlite")
async def test_a_missing_index_is_logged_with_a_statement_that_fixes_it(
    fifo: FifoTable, caplog: pytest.LogCaptureFixture
) -> None:
    async with linked(fifo.queue()):
        assert caplog.messages == []
    fifo.run("DROP INDEX jobs_in_work ON jobs" if fifo.mysql else "DROP INDEX jobs_in_work")
    async with linked(fifo.queue()):
        (line,) = caplog.messages
    assert line.startswith("subscription 'test', table 'jobs': each claim reads every row of its FIFO group")
    caplog.clear()
    fifo.run(line.partition("create the index: ")[2])
    async with linked(fifo.queue()):
        assert caplog.messages == []


@for_variants("row lock")
async def test_row_locks_need_no_extra_index(fifo: FifoTable, caplog: pytest.LogCaptureFixture) -> None:
    """The lock on the group shows whether a row is in flight."""
    assert "in_work" not in fifo.table().ddl("postgresql")
    async with linked(fifo.queue()):
        assert caplog.messages == []


# --- validation


def test_fifo_needs_a_group_column() -> None:
    with pytest.raises(ValueError, match="fifo=True needs a group column, but 'jobs' has none"):
        Table("jobs", id="id", payload="body", fifo=True)
    assert Table("jobs", id="id", group="grp", fifo=True).renamed("dead").fifo


@pytest.mark.parametrize("url", ["sqlite:///q.db", pytest.param("postgresql://h/d", marks=pytest.mark.postgres)])
def test_advisory_locks_are_refused(url: str) -> None:
    """The error suggests using the group as the lock key instead."""
    table = Table("jobs", id="id", payload="body", group="grp", locked_until="lock", fifo=True)
    with pytest.raises(ValueError, match=r"for the FIFO table 'jobs', not .*AdvisoryLock\('queue-\{grp\}'\)"):
        SqlBroker(url).queue(table, group="g", claim=AdvisoryLock("order-{lane}"))


@pytest.mark.sqlite
def test_concurrency_batch_size_and_limit_must_be_one() -> None:
    table = Table("jobs", id="id", payload="body", group="grp", locked_until="lock", fifo=True)
    broker = SqlBroker("sqlite:///q.db")

    async def one(delivery: Delivery[bytes]) -> None: ...

    async def many(deliveries: list[Delivery[bytes]]) -> None: ...

    queue = broker.queue(table, group="g", limit=1)
    Subscription(queue, one)
    BatchSubscription(queue, many, size=1)
    for make in (
        lambda: Subscription(queue, one, concurrency=2),
        lambda: BatchSubscription(queue, many, size=2),
        lambda: broker.queue(table, group="g", limit=2),
    ):
        with pytest.raises(
            ValueError, match=r"must be 1, not 2: table 'jobs' is FIFO, so its group 'g' is processed one row at a time"
        ):
            make()


STRATEGIES: dict[str, Any] = {"lease": Lease(1.0), "row lock": RowLock()}


@pytest.mark.postgres
@pytest.mark.parametrize("variant", STRATEGIES)
def test_postgresql_supports_fifo_with_leases_and_row_locks(variant: str) -> None:
    lock = "lock" if variant == "lease" else None
    table: Table[bytes] = Table("jobs", id="id", payload="body", group="grp", locked_until=lock, fifo=True)
    assert SqlBroker("postgresql://h/d").queue(table, group="g", claim=STRATEGIES[variant]).limit(1) == 1


# --- competing sessions


@for_variants("lease", "row lock")
@pytest.mark.parametrize("deleted", [False, True])
async def test_a_head_locked_by_another_transaction_is_reported_and_not_overtaken(fifo, deleted, monkeypatch):
    monkeypatch.setattr(TIMING, "stall_report", 0.1)
    fifo.add(*([b"a"] if deleted else [b"a", b"b"]))
    broker, handled = SqlBroker(fifo.url, poll_interval=0.02), []

    async def handler(delivery):
        handled.append((delivery.body, delivery.attempt))

    groups = [Subscription(broker.queue(fifo.table(), group=name), handler, name=name) for name in ("g", "idle")]
    open_connection = connect if fifo.mysql else psycopg.connect
    with open_connection(fifo.url, autocommit=False) as other:
        other.cursor().execute("DELETE FROM jobs WHERE id = 1")
        async with open_runtime(*groups) as runtime:
            await until(lambda: "row 1 of table 'jobs' is due, but another" in problems(runtime))
            assert "group 'idle'" not in problems(runtime)
            assert handled == []
            (other.commit if deleted else other.rollback)()
            await until(lambda: not (problems(runtime) or fifo.left()))
    assert handled == ([] if deleted else [(b"a", 1), (b"b", 1)])


def problems(runtime):
    return " ".join(problem.cause for problem in runtime.health().problems)


@for_variants("lease", "row lock")
async def test_a_head_that_waits_for_another_consumer_is_not_reported(fifo, monkeypatch):
    monkeypatch.setattr(TIMING, "stall_report", 0.02)
    fifo.add(b"a", rank=1)
    reports = []
    async with linked(fifo.queue()) as first:
        await some(first)
        async with linked(fifo.queue()) as second:
            second.degraded = lambda what, why: reports.append(why) if "head" in what else None
            await nothing(second)
            fifo.add(b"urgent", rank=0)
            await nothing(second)
    assert reports == []


@for_variants()
async def test_eight_workers_never_overlap_and_never_overtake(fifo: FifoTable) -> None:
    """Despite random retries and delays, each row in flight is the head of its group."""
    groups, count = tuple("abcd"), sized(fast=20, full=20, long=60)
    for group in groups:
        fifo.add(*[b"%d" % number for number in range(count)], group=group)
    rng = random.Random(7)  # noqa: S311 -- not used for security
    outcomes: list[Outcome] = [Ack(), Retry(), RetryAfter(0.02)]
    working = dict.fromkeys(groups, 0)
    violations: list[str] = []
    calls = 0

    async def handler(delivery: Delivery[bytes]) -> Outcome:
        nonlocal calls
        calls += 1
        group = delivery.source
        working[group] += 1
        head = "SELECT id FROM jobs WHERE grp = ? ORDER BY prio, due, id LIMIT 1"
        ((first,),) = await trio.to_thread.run_sync(fifo.run, head, group)
        if working[group] != 1 or str(first) != delivery.id:
            violations.append(f"{group}: {working[group]} in flight, {delivery.id} before {first}")
        await trio.sleep(rng.random() * 0.004)
        working[group] -= 1
        return rng.choices(outcomes, [70, 15, 15])[0]

    policy = Policy(on_error=Retry())
    one, two = (
        [Subscription(queue, handler, policy=policy) for queue in queues_of_one_broker(fifo, groups)] for _ in range(2)
    )
    async with open_runtime(*one), open_runtime(*two):
        await until(lambda: not fifo.left())
    assert violations == []
    assert calls > len(groups) * count


def queues_of_one_broker(fifo: FifoTable, groups: tuple[str, ...]) -> list[Any]:
    first = fifo.queue(groups[0])
    claim = Lease(30.0) if fifo.leased else RowLock()
    broker: Any = first.broker
    return [first, *[broker.queue(fifo.table(), group=group, claim=claim) for group in groups[1:]]]
