"""A failed combined transaction is replayed in separate ones. A fault at any statement leaves true verdicts."""

import sqlite3
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from links.abc import Verdict
from links.errors import ConnectionBroken, NotApplied, SettlementUnknown
from settlement.sql import MoveToTable
from tests.support.sql_links import finish, open_limited_link, receive_exactly, settlement_for
from tests.support.sqlite_fixtures import Database, Unleased
from tests.support.virtual_clock import VirtualClock

pytestmark = [pytest.mark.sqlite, pytest.mark.slow]

CODES = {"busy": sqlite3.SQLITE_BUSY, "full": sqlite3.SQLITE_FULL, "broken": sqlite3.SQLITE_IOERR}


class Failing(sqlite3.Connection):
    """Fails the statement that brings `countdown` to zero."""

    fault, countdown = "", 0

    def _step(self, sql: str) -> None:
        if sql.startswith("ROLLBACK") or (self.fault == "busy" and self.in_transaction):
            return
        Failing.countdown -= 1
        if Failing.countdown:
            return
        if self.fault == "memory":
            raise MemoryError  # how the sqlite3 module reports SQLITE_NOMEM
        if self.fault == "full":
            self.rollback()  # as SQLite may
        elif sql == "COMMIT":
            self.commit()
        error = sqlite3.OperationalError(self.fault)
        error.sqlite_errorcode = CODES[self.fault]
        raise error

    def execute(self, sql: str, parameters: Any = (), /) -> sqlite3.Cursor:
        self._step(sql)
        return super().execute(sql, parameters)

    def executemany(self, sql: str, parameters: Any, /) -> sqlite3.Cursor:
        self._step(sql)
        return super().executemany(sql, parameters)


async def settle(database: Database, step: int) -> tuple[list[Verdict], bool]:
    """Finish rows 1 and 2 and move row 3. Returns the verdicts, and whether the fault was injected."""
    verdicts: list[Verdict] = [SettlementUnknown("the connection broke")] * 3
    injected = False
    try:
        async with open_limited_link(database.queue(), limit=3, size=3) as link:
            *first, last = await receive_exactly(link, 3)
            if isinstance(database, Unleased):
                link.stop()  # its next claim would race with the end of the countdown
            Failing.countdown = step
            try:
                verdicts = [*await link.settle([*finish(first), settlement_for(last, MoveToTable("dead"))])]
            finally:
                injected, Failing.countdown = Failing.countdown <= 0, 0
    except* ConnectionBroken:
        assert Failing.fault == "broken"
    return verdicts, injected


@pytest.mark.parametrize("fault", [*CODES, "memory"])
@pytest.mark.parametrize(
    "kind", [pytest.param(Database, marks=pytest.mark.every_case), Unleased], ids=["lease", "advisory"]
)
@pytest.mark.costly
async def test_verdicts_match_the_rows_after_a_fault_at_any_statement(
    virtual_clock: VirtualClock, kind: type[Database], fault: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=Failing))
    monkeypatch.setattr(Failing, "fault", fault)
    for step in range(1, 200):
        database = kind(tmp_path / f"{step}.db").create()
        database.add(b"1", b"2", b"3", b"4")
        database.run("UPDATE jobs SET lane = id")
        database.run("CREATE TRIGGER no BEFORE DELETE ON jobs WHEN OLD.id = 2 BEGIN SELECT RAISE(ABORT, 'no'); END")
        verdicts, injected = await settle(database, step)
        queued = {row["id"]: row for row in database.rows()}
        for row_id, verdict in enumerate(verdicts, 1):
            is_unknown = isinstance(verdict, SettlementUnknown) or (
                isinstance(verdict, NotApplied) and verdict.uncertain
            )
            if not (fault == "broken" and is_unknown):
                assert (verdict is None) == (row_id not in queued), (step, row_id, verdict)
        assert (3 in queued) + len(database.rows("dead")) == 1, step
        if fault != "broken":
            assert (queued[4]["attempt"], queued[4].get("locked_until")) == (1, None), step
        if fault == "busy" or not injected:
            assert [*queued] == [2, 4], step
        if not injected:
            assert step > 4
            return
    pytest.fail("the settlement ran too many statements")
