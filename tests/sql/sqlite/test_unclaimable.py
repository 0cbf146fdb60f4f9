"""Rows whose claim is rejected by a constraint, index or trigger are skipped and reported."""

import sqlite3
from collections.abc import Iterable
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from links.abc import Received
from links.sql import Lease, Table
from links.sql.consuming.claims import ClaimRequest, ClaimResult
from links.sql.consuming.polling import PollSchedule
from links.sql.consuming.set_aside import SetAside
from links.sql.consuming.store import QueueStore
from links.sql.model.statements import QueueSpec
from links.sql.sqlite.session import SqliteSession
from settlement import Delivery
from tests.support.sql_links import bodies, finish, open_link
from tests.support.sqlite_fixtures import Database, Gate
from tests.support.virtual_clock import VirtualClock

pytestmark = [pytest.mark.sqlite, pytest.mark.slow]

BAD = "UPDATE ON jobs WHEN OLD.payload = x'626164' BEGIN"
REFUSALS = {
    "abort": f"CREATE TRIGGER no BEFORE {BAD} SELECT RAISE(ABORT, 'not this one'); END",
    "rollback": f"CREATE TRIGGER no BEFORE {BAD} SELECT RAISE(ROLLBACK, 'not this one'); END",
}
"""Each refuses the row `bad`."""


class DegradedReports:
    """Records a link's calls to `degraded`."""

    def __init__(self) -> None:
        self.lines: list[tuple[str, str | None]] = []

    def __call__(self, what: str, why: str | None) -> None:
        self.lines.append((what, why))

    @property
    def last(self) -> str | None:
        return self.lines[-1][1]


async def test_prefetching_skips_an_unclaimable_row(tmp_path: Path) -> None:
    """The settlement in the same transaction still succeeds."""
    database = Database(tmp_path / "q.db").create()
    database.add(b"1", b"bad", b"2")
    database.run(REFUSALS["rollback"])
    async with open_link(database.broker().queue(database.table())) as link:
        first = await link.receive(1)
        assert await link.settle(finish(first)) == [None]
        with trio.fail_after(20):
            assert bodies(await link.receive(1)) == [b"2"]
    assert [row["payload"] for row in database.rows()] == [b"bad", b"2"]


@pytest.mark.parametrize("kind", ["abort", "rollback"])
async def test_many_unclaimable_rows_cause_no_busy_loop(
    virtual_clock: VirtualClock, kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each is retried at most once a second, none is forgotten, and the row after them is delivered."""
    database = Database(tmp_path / "q.db").create()
    count = 1200 if kind == "abort" else 60
    database.add(*[b"bad"] * count, b"good")
    database.run(REFUSALS[kind])
    gate = Gate(monkeypatch)
    async with open_link(database.broker(poll_interval=3600.0).queue(database.table())) as link:
        reports = DegradedReports()
        link.degraded = reports
        began = trio.current_time()
        with trio.fail_after(20):
            (good,) = await link.receive(4)
        assert good.delivery.body == b"good"
        transactions = gate.entered
        assert transactions < 10
        with trio.move_on_after(0.5):
            await link.receive(4)
        seconds = trio.current_time() - began
        assert gate.entered <= transactions * (1 + seconds) + 2, seconds
        database.run("DROP TRIGGER no")
        with trio.fail_after(30):
            found = 0
            while found < count:
                received = await link.receive(500)
                found += len(received)
                await link.settle(finish(received))
        assert reports.last is None


async def test_a_full_disk_fails_the_claim_without_skipping_rows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    database = Database(tmp_path / "q.db").create()
    database.add(b"a")
    reports = DegradedReports()

    def full(session: SqliteSession, *_: object) -> None:
        error = sqlite3.OperationalError("database or disk is full")
        error.sqlite_errorcode = sqlite3.SQLITE_FULL
        raise session._translate(error)

    async with open_link(database.broker().queue(database.table())) as link:
        link.degraded = reports
        with monkeypatch.context() as patch:
            patch.setattr(SqliteSession, "write_many", full)
            with pytest.raises(Exception, match="disk is full"):
                await link.receive(1)
        with trio.fail_after(20):
            assert bodies(await link.receive(1)) == [b"a"]
    assert not reports.lines  # no row was reported as skipped


# --- retry delays


class Retries(PollSchedule):
    """Records the polls that `SetAside` schedules."""

    def __init__(self) -> None:
        super().__init__(3600.0)
        spec = QueueSpec(Table("jobs", id="id", locked_until="lease"), None, Lease(30.0), "test", None, {})
        self.aside = SetAside(
            QueueStore(SimpleNamespace(spec=spec, table=spec.table)), self, SimpleNamespace(degraded=DegradedReports())
        )
        self._polls: list[float] = []

    def wake_at(self, when: float) -> None:
        self._polls.append(when)

    def after(self, failed: Iterable[int], *, complete: bool = True) -> list[float]:
        """Return the times of the polls that follow a claim in which these rows failed."""
        result, self._polls = ClaimResult((), dict.fromkeys(failed, ValueError("no")), complete), []
        self.aside.after_claim(ClaimRequest(1), result, succeeded=True)
        return self._polls


async def test_the_retry_delay_doubles_up_to_a_minute(autojump_clock: trio.abc.Clock) -> None:
    """The delay is reset once the row has been gone for a while."""
    retries = Retries()
    delays = []
    for _ in range(8):
        (again,) = retries.after([1])
        assert retries.aside.skipped() == {1}
        delays.append(again - trio.current_time())
        await trio.sleep_until(again)
        assert retries.aside.skipped() == frozenset()
    assert delays == [1, 2, 4, 8, 16, 32, 60, 60]
    await trio.sleep(70)
    retries.after([])
    (again,) = retries.after([1])
    assert again - trio.current_time() == 1


async def test_a_full_skip_list_defers_to_the_next_poll(
    autojump_clock: trio.abc.Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An incomplete claim is repeated immediately, but only while it adds rows to the list."""
    monkeypatch.setattr("links.sql.consuming.set_aside._MAX_TRACKED", 700)
    retries = Retries()
    now = trio.current_time()
    first = retries.after(range(500), complete=False)
    assert first == [now + 1, now]
    second = retries.after(range(500, 1000), complete=False)
    assert second == [now]  # their retry is already scheduled
    assert retries.after(range(1000, 1500), complete=False) == []
    assert len(retries.aside.skipped()) == 700


async def test_an_incomplete_claim_continues_when_rows_fail_again(autojump_clock: trio.abc.Clock) -> None:
    """The delay grows each time, so even a claim that outlasts it makes progress."""
    retries = Retries()
    retries.after(range(500), complete=False)
    await trio.sleep(3)
    assert retries.after(range(500), complete=False) == [trio.current_time() + 2, trio.current_time()]


def test_received_is_compared_by_identity() -> None:
    """A link must distinguish two deliveries of the same row."""
    delivery = Delivery(
        body=b"", message=b"", headers={}, attempt=1, redelivery_count=None, source="jobs", id="1", key=None
    )
    assert Received(delivery) != Received(delivery)
