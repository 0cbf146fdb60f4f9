"""Eight claimers in two processes and four producers on one table, in good weather and while connections are ended."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import NoneType

import pytest
import trio

from tests.support.postgres_tables import PostgresTables
from tests.support.sql_consumer import message
from tests.support.sql_load import CLAIMERS, Sent, asked, claimers, handled, overlaps, produce
from tests.support.sqlite_fixtures import until

pytestmark = [pytest.mark.postgres, pytest.mark.servers, pytest.mark.slow]

SECONDS = [1.0, pytest.param(60.0, marks=pytest.mark.long)]
IDS = ["lease", "row lock", "advisory"]
FORMS = pytest.mark.parametrize("lease", [2.0, None, "{id}"], ids=IDS)
CALM = pytest.mark.parametrize("lease", [20.0, None, "{id}"], ids=IDS)
"""Where nothing breaks no lease has to end, and none must because the machine is busy."""
HELD = {
    float: "SELECT count(*) FROM jobs WHERE locked_until > clock_timestamp()",
    NoneType: "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() "
    "AND state = 'idle in transaction' AND query ~ '(SKIP LOCKED|EXECUTE claim_[0-9]+.*)$'",
    str: "SELECT count(*) FROM pg_locks l JOIN pg_database d ON d.oid = l.database "
    "WHERE datname = current_database() AND locktype = 'advisory' AND granted",
}
"""As the server sees it: how many rows are held."""


@CALM
@pytest.mark.parametrize("seconds", SECONDS)
async def test_eight_claimers_and_four_producers(  # noqa: PLR0917 -- parameters
    seconds: float,
    lease: float | str | None,
    database: str,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    report_measurement: Callable[[str], None],
) -> None:
    """S-2.11: no row is in work twice, rows in = rows out, and nobody hears of a deadlock or the like."""
    tables = PostgresTables(database, leased=isinstance(lease, float)).create()
    sent, holding = Sent(), list[str]()

    def held() -> int:
        return tables.run(HELD[type(lease)])[0][0]

    def all_hold_a_row() -> bool:
        for _ in range(CLAIMERS - len(tables.rows())):
            holding.append(f"holding {len(holding)}")
            tables.add(message(holding[-1], hold=0.5))
        return held() >= CLAIMERS

    async with claimers(tmp_path, database, lease) as children:
        await until(all_hold_a_row, 60)
        async with trio.open_nursery() as nursery:
            for who in range(4):
                nursery.start_soon(produce, tables, who, seconds, sent)
            while nursery.child_tasks:
                await until(lambda: held() <= CLAIMERS, 30)  # a claim briefly holds locks that it does not need
                await trio.sleep(0.05)
        await until(lambda: tables.run("SELECT count(*) FROM jobs") == [(0,)], 60)
        books = [each for child in children for each in await child.books()]
        complaints = caplog.text + "".join(child.errors for child in children)
        counts = handled(children)
        assert overlaps(children) == []

    # a claim keeps a row locked to its end that it found taken when it had locked it: such a verb is said again
    passing = ("another transaction has locked the row", "settling works again")
    assert [line for line in complaints.splitlines() if not any(each in line for each in passing)] == []
    assert all(each["balanced"] for each in books)
    total = {name: sum(each[name] for each in books) for name in ("received", "acked", "superseded", "unknown")}
    names = {*sent.confirmed, *holding}
    assert names <= {*counts} <= {*names, *sent.unknown}
    assert counts == {name: 1 + len(asked(name)) for name in counts}
    assert (total["acked"], total["superseded"], total["unknown"]) == (len(counts), 0, 0)
    report_measurement(f"{len(counts)} rows by {CLAIMERS} claimers, {total['received']} deliveries")


@FORMS
@pytest.mark.parametrize("seconds", SECONDS)
async def test_connections_are_ended_in_turn_under_load(
    seconds: float, lease: float | str | None, database: str, tmp_path: Path, report_measurement: Callable[[str], None]
) -> None:
    """DESIGN 4: a claimer's, the writer's, a publisher's: each is had again, nothing is lost, and the books balance."""
    tables = PostgresTables(database, leased=isinstance(lease, float)).create()
    sent = Sent()
    ours = "application_name = 'trio-settlement' AND datname = current_database()"
    victims = {
        "claimer": f"{ours} AND query ~ '(SKIP LOCKED|EXECUTE claim|pg_try_advisory_lock)'",
        "publisher": f"{ours} AND query LIKE 'INSERT%'",
        "holder": f"{ours} AND state = 'idle in transaction'",
        "any": ours,
    }
    if lease is not None:  # only a row lock keeps a transaction open
        del victims["holder"]
    ended: dict[str, int] = defaultdict(int)
    done = trio.Event()

    def terminate(victim: str) -> int:
        chosen = f"SELECT pid FROM pg_stat_activity WHERE {victims[victim]} ORDER BY random() LIMIT 2"  # noqa: S608
        count = len(tables.run(f"SELECT pg_terminate_backend(pid) FROM ({chosen}) chosen"))  # noqa: S608
        ended[victim] += count
        return count

    async with claimers(tmp_path, database, lease) as children:
        async with trio.open_nursery() as nursery:
            for who in range(4):
                await nursery.start(partial(produce, tables, who, seconds, sent, enough=done.is_set))
            for victim in [*victims] * round(2 * seconds):
                await until(partial(terminate, victim), 60)
                await until(lambda least=len(sent.confirmed) + 10: len(sent.confirmed) >= least, 60)
            done.set()
        await until(lambda: tables.run("SELECT count(*) FROM jobs") == [(0,)], 60)
        books = [each for child in children for each in await child.books()]
        counts = handled(children)
        complaints = "".join(child.errors for child in children)

    assert all(each["balanced"] for each in books)
    assert sent.confirmed <= {*counts} <= {*sent.confirmed, *sent.unknown}, "what was confirmed was handled"
    assert "Traceback" not in complaints
    assert "deadlock" not in complaints
    report_measurement(
        f"{len(counts)} rows, {sum(ended.values())} connections ended, {len(sent.unknown)} publishings unknown"
    )
