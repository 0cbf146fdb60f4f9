"""Eight consumers in two processes and four producers share one table, with and without connection loss."""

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
STRATEGIES = pytest.mark.parametrize("lease", [2.0, None, "{id}"], ids=IDS)
STRATEGIES_WITH_LONG_LEASE = pytest.mark.parametrize("lease", [20.0, None, "{id}"], ids=IDS)
"""Without faults no lease needs to expire, so the lease is long enough to survive a busy machine."""
HELD = {
    float: "SELECT count(*) FROM jobs WHERE locked_until > clock_timestamp()",
    NoneType: "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() "
    "AND state = 'idle in transaction' AND query ~ '(SKIP LOCKED|EXECUTE claim_[0-9]+.*)$'",
    str: "SELECT count(*) FROM pg_locks l JOIN pg_database d ON d.oid = l.database "
    "WHERE datname = current_database() AND locktype = 'advisory' AND granted",
}
"""Queries that count the claimed rows on the server, keyed by the type of `lease`."""


@STRATEGIES_WITH_LONG_LEASE
@pytest.mark.parametrize("seconds", SECONDS)
async def test_eight_claimers_and_four_producers(  # noqa: PLR0917 -- parameters
    seconds: float,
    lease: float | str | None,
    database: str,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    report_measurement: Callable[[str], None],
) -> None:
    """Every row is handled, never by two consumers at once, and no deadlock or other error is logged."""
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
            for producer in range(4):
                nursery.start_soon(produce, tables, producer, seconds, sent)
            while nursery.child_tasks:
                await until(lambda: held() <= CLAIMERS, 30)  # a claim briefly holds locks that it does not need
                await trio.sleep(0.05)
        await until(lambda: tables.run("SELECT count(*) FROM jobs") == [(0,)], 60)
        ledgers = [each for child in children for each in await child.ledgers()]
        logs = caplog.text + "".join(child.errors for child in children)
        counts = handled(children)
        assert overlaps(children) == []

    # A claim briefly locks rows that turn out to be taken, which can make their settlement retry.
    harmless = ("another transaction has locked the row", "settling is no longer failing")
    assert [line for line in logs.splitlines() if not any(each in line for each in harmless)] == []
    assert all(each["balanced"] for each in ledgers)
    total = {name: sum(each[name] for each in ledgers) for name in ("received", "acked", "superseded", "unknown")}
    names = {*sent.confirmed, *holding}
    assert names <= {*counts} <= {*names, *sent.unknown}
    assert counts == {name: 1 + len(asked(name)) for name in counts}
    assert (total["acked"], total["superseded"], total["unknown"]) == (len(counts), 0, 0)
    report_measurement(f"{len(counts)} rows by {CLAIMERS} claimers, {total['received']} deliveries")


@STRATEGIES
@pytest.mark.parametrize("seconds", SECONDS)
async def test_no_message_is_lost_when_connections_are_terminated_under_load(
    seconds: float, lease: float | str | None, database: str, tmp_path: Path, report_measurement: Callable[[str], None]
) -> None:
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
            for producer in range(4):
                await nursery.start(partial(produce, tables, producer, seconds, sent, enough=done.is_set))
            for victim in [*victims] * round(2 * seconds):
                await until(partial(terminate, victim), 60)
                await until(lambda least=len(sent.confirmed) + 10: len(sent.confirmed) >= least, 60)
            done.set()
        await until(lambda: tables.run("SELECT count(*) FROM jobs") == [(0,)], 60)
        ledgers = [each for child in children for each in await child.ledgers()]
        counts = handled(children)
        logs = "".join(child.errors for child in children)

    assert all(each["balanced"] for each in ledgers)
    assert sent.confirmed <= {*counts} <= {*sent.confirmed, *sent.unknown}, "every confirmed row should be handled"
    assert "Traceback" not in logs
    assert "deadlock" not in logs
    report_measurement(
        f"{len(counts)} rows, {sum(ended.values())} connections terminated, {len(sent.unknown)} publishes unconfirmed"
    )
