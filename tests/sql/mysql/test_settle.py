"""The effect of each settlement on a MySQL or MariaDB row, for every claim strategy and table shape."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Any

import attrs
import pytest
import trio

from links.abc import Link, Received
from links.errors import LeaseLost
from links.sql import AdvisoryLock, Lease, RowLock, SqlQueue
from settlement import Ack, Drop, Policy, Retry, RetryAfter
from settlement.policy import Ending
from settlement.sql import ClaimStrategy
from tests.servers.mysql import KINDS
from tests.support.mysql_fixtures import Mysqls, a_database
from tests.support.mysql_tables import MysqlTables
from tests.support.sqlite_fixtures import nothing_lost, open_link, order

pytestmark = [pytest.mark.mysql, pytest.mark.servers]

DEFAULT_DUE = datetime(2000, 1, 1)  # noqa: DTZ001 -- stored without a time zone
CLAIMS: dict[str, ClaimStrategy] = {"lease": Lease(30.0), "row lock": RowLock(), "advisory": AdvisoryLock("job-{id}")}


@attrs.frozen
class Shape:
    """The optional columns of a table, and whether it is read in row mode."""

    counts: bool = True
    grouped: bool = False
    marks: bool = False
    row_mode: bool = False


SHAPES = {
    "plain": Shape(),
    "groups, marks": Shape(grouped=True, marks=True),
    "row mode, no attempt": Shape(row_mode=True, counts=False),
    "row mode, marks": Shape(row_mode=True, marks=True),
    "groups": Shape(grouped=True),
}
QUICK = ("plain", "groups, marks", "row mode, no attempt")


@attrs.define
class Scenario:
    """A claim strategy combined with a table shape."""

    strategy: str
    shape: Shape
    tables: MysqlTables

    @property
    def claim(self) -> ClaimStrategy:
        return CLAIMS[self.strategy]

    @property
    def group(self) -> str | None:
        return "mail" if self.shape.grouped else None

    def queue(self, **roles: Any) -> SqlQueue[Any]:
        table: Any = self.tables.table(**roles)
        if self.shape.row_mode:
            table = attrs.evolve(table, payload=None)
        return self.tables.broker().queue(table, group=self.group, claim=self.claim)

    def add(self, *payloads: bytes) -> None:
        self.tables.add(*payloads, group=self.group)

    def row(self, attempt: int = 1, **changes: Any) -> dict[str, Any]:
        """Return the expected row: the inserted values with `changes` applied."""
        row: dict[str, Any] = {"id": 1, "payload": b"body", "headers": None, "lane": None, "retry_after": DEFAULT_DUE}
        if self.strategy == "lease":
            row["locked_until"] = None
        if self.shape.counts:
            row["attempt"] = attempt
        if self.shape.grouped:
            row["grp"] = "mail"
        if self.shape.marks:
            row["processed_at"] = None
        return row | changes

    def now(self) -> datetime:
        ((moment,),) = self.tables.run("SELECT UTC_TIMESTAMP(6)")
        found: datetime = moment
        return found

    async def settle(self, *outcomes: Ending, policy: Policy | None = None) -> datetime:
        """Insert a row, then claim and settle it once per outcome. Return the server time before the last outcome."""
        self.add(b"body")
        queue, before = self.queue(), self.now()
        async with open_link(queue) as link:
            for number, outcome in enumerate(outcomes):
                received = await receive_one(link)
                assert received.delivery.attempt == (number + 1 if self.shape.counts else 1)
                before = self.now()
                if outcome is outcomes[-1]:
                    link.stop()  # prevents another claim after the settlement
                assert list(await link.settle([order(queue, received, outcome, policy)])) == [None]
        return before


async def receive_one(link: Link[Any]) -> Received[Any]:
    with trio.fail_after(30):
        (received,) = await link.receive(1)
    return received


@pytest.fixture
def scenario(request: pytest.FixtureRequest, mysqls: Mysqls) -> Any:
    kind, strategy, shape = request.param
    with a_database(mysqls.url(kind)) as url:
        tables = MysqlTables(
            url, counts=shape.counts, grouped=shape.grouped, marks=shape.marks, leased=strategy == "lease"
        ).create()
        yield Scenario(strategy, shape, tables)


def scenarios(**required: bool) -> pytest.MarkDecorator:
    """Parametrize over servers, claim strategies and the shapes matching `required`. Most are marked `long`."""
    shapes = {name: each for name, each in SHAPES.items() if required.items() <= attrs.asdict(each).items()}
    found = [
        pytest.param(
            (kind, strategy, shape),
            marks=[] if kind == "mariadb" and name in QUICK else [pytest.mark.long],
            id=f"{kind} {strategy}, {name}",
        )
        for kind in KINDS
        for strategy in CLAIMS
        for name, shape in shapes.items()
    ]
    return pytest.mark.parametrize("scenario", found, indirect=True)


def shortly_after(moment: datetime, expected: datetime) -> bool:
    """Return whether `moment` is in the five seconds starting at `expected`."""
    return expected <= moment < expected + timedelta(seconds=5)


@scenarios(marks=True)
@pytest.mark.parametrize("outcome", [Ack(), Drop("poison")], ids=["ack", "drop"])
async def test_finish_marks_the_row(outcome: Ending, scenario: Scenario) -> None:
    """Leases and advisory locks increment the attempt when they claim. Row locks do so only on a retry."""
    before = await scenario.settle(outcome)
    row = scenario.tables.row()
    assert shortly_after(row["processed_at"], before)
    assert row == scenario.row(1 if scenario.strategy == "row lock" else 2, processed_at=row["processed_at"])
    assert scenario.tables.rows("dead") == []


@scenarios(marks=False)
@pytest.mark.parametrize("outcome", [Ack(), Drop()], ids=["ack", "drop"])
async def test_finish_deletes_the_row(outcome: Ending, scenario: Scenario) -> None:
    await scenario.settle(outcome)
    assert (scenario.tables.rows(), scenario.tables.rows("dead")) == ([], [])


@scenarios()
async def test_retry_releases_the_row_and_counts_one_attempt(scenario: Scenario) -> None:
    await scenario.settle(Retry())
    assert scenario.tables.row() == scenario.row(2)


@scenarios()
async def test_retry_after_sets_the_due_time(scenario: Scenario) -> None:
    before = await scenario.settle(RetryAfter(90.5))
    row = scenario.tables.row()
    assert shortly_after(row["retry_after"], before + timedelta(seconds=90.5))
    assert row == scenario.row(2, retry_after=row["retry_after"])


@scenarios(grouped=True, counts=True)
async def test_retry_limit_moves_the_row_to_the_dead_letter_group(scenario: Scenario) -> None:
    await scenario.settle(Retry(), RetryAfter(0), Retry(), policy=Policy(max_attempts=3, dead_letter="dead mail"))
    row = scenario.tables.row()
    assert DEFAULT_DUE < row["retry_after"] <= scenario.now()
    attempt = 3 if scenario.strategy == "row lock" else 4
    assert row == scenario.row(attempt, grp="dead mail", retry_after=row["retry_after"])


@scenarios(grouped=False, counts=True)
async def test_retry_limit_moves_the_row_to_the_dead_letter_table(scenario: Scenario) -> None:
    """The row keeps its id and values, and is neither leased nor marked as processed."""
    due = datetime(2001, 9, 9, 1, 46, 40, 250_000)  # noqa: DTZ001 -- stored without a time zone
    scenario.tables.add_to(
        "jobs", id=7, payload=b"body", headers='{"a": "b"}', lane="k", retry_after=due, attempt=3
    )  # fmt: skip
    queue = scenario.queue()
    policy = Policy(max_attempts=3, dead_letter="dead")
    async with queue.broker.connect(), queue.attach("test", nothing_lost, 5.0, policy, limit=1) as link:
        received = await receive_one(link)
        assert received.delivery.attempt == 3
        assert list(await link.settle([order(queue, received, RetryAfter(5), policy)])) == [None]
    assert scenario.tables.rows() == []
    attempt = 3 if scenario.strategy == "row lock" else 4
    (row,) = scenario.tables.rows("dead")
    assert row.pop("headers").replace(" ", "") == '{"a":"b"}'
    expected = scenario.row(attempt, id=7, lane="k", retry_after=due)
    del expected["headers"]
    assert row == expected


@scenarios()
async def test_closing_the_link_releases_unsettled_rows(scenario: Scenario) -> None:
    """The attempt counts only if a handler has started, and never under a row lock."""
    scenario.add(b"body", b"other")
    queue = scenario.queue()
    async with queue.broker.connect(), queue.attach("test", nothing_lost, 5.0, limit=2) as link:
        received = await receive_one(link)
        received.started = True
        assert received.delivery.id == "1"
        assert (await receive_one(link)).delivery.id == "2"
    started, fresh = scenario.tables.rows()
    assert started == scenario.row(1 if scenario.strategy == "row lock" else 2)
    assert fresh == scenario.row(1, id=2, payload=b"other")
    queue = scenario.queue()
    async with queue.broker.connect(), queue.attach("test", nothing_lost, 5.0, limit=2) as link:  # nothing is locked
        assert {(await receive_one(link)).delivery.id, (await receive_one(link)).delivery.id} == {"1", "2"}


@scenarios(counts=True, grouped=False, marks=False, row_mode=False)
async def test_a_delay_without_its_column_is_a_retry(scenario: Scenario) -> None:
    scenario.tables.run("ALTER TABLE jobs DROP INDEX due")
    scenario.add(b"body")
    queue = scenario.queue(retry_after=None)
    async with open_link(queue) as link:
        received = await receive_one(link)
        settlement = order(queue, received, RetryAfter(90))
        assert settlement.plan.notice is not None
        link.stop()
        assert list(await link.settle([settlement])) == [None]
    assert scenario.tables.row() == scenario.row(2)


@pytest.mark.parametrize("outcome", [Ack(), Retry(), RetryAfter(9)], ids=str)
async def test_settling_a_deleted_row_reports_lease_lost(outcome: Ending, mariadb_database: str) -> None:
    scenario = Scenario("lease", Shape(), MysqlTables(mariadb_database).create())
    scenario.add(b"body")
    queue = scenario.queue()
    async with open_link(queue) as link:
        received = await receive_one(link)
        scenario.tables.run("DELETE FROM jobs")
        (verdict,) = await link.settle([order(queue, received, outcome)])
        assert type(verdict) is LeaseLost
    assert scenario.tables.rows() == []
