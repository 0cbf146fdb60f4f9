"""Load tests on one MariaDB or MySQL table, with eight consumers in two processes and four producers."""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path

import pymysql
import pytest
import trio

from tests.servers.mysql import Kind
from tests.support.mysql_fixtures import Mysqls, a_database
from tests.support.mysql_tables import MysqlTables
from tests.support.sql_consumer import message
from tests.support.sql_load import CLAIMERS, Sent, asked, claimers, handled, overlaps, produce
from tests.support.sqlite_fixtures import until

pytestmark = [pytest.mark.mysql, pytest.mark.servers, pytest.mark.slow]

SECONDS = [1.0, pytest.param(60.0, marks=pytest.mark.long)]
each_claim = pytest.mark.parametrize("lease", [20.0, None, "{id}"], ids=["lease", "row lock", "advisory"])


def count_claimed(tables: MysqlTables, lease: float | str | None) -> int:
    """Count the claimed rows, as the server sees them."""
    if lease is None:
        free = tables.run("SELECT id, lane FROM jobs FOR UPDATE SKIP LOCKED")
        return len({*tables.run("SELECT id, lane FROM jobs")} - {*free})
    lock = "IS_USED_LOCK(CONCAT(LOWER(DATABASE()), '.', id)) IS NOT NULL"
    condition = "locked_until > UTC_TIMESTAMP(6)" if tables.leased else lock
    return len(tables.run(f"SELECT id FROM jobs WHERE {condition}"))  # noqa: S608 -- literals


@each_claim
@pytest.mark.parametrize("kind", ["mariadb", pytest.param("mysql", marks=pytest.mark.long)])
@pytest.mark.parametrize("seconds", SECONDS)
async def test_eight_claimers_and_four_producers(  # noqa: PLR0917 -- parameters
    seconds: float,
    kind: Kind,
    lease: float | str | None,
    mysqls: Mysqls,
    tmp_path: Path,
    caplog: pytest.LogCaptureFixture,
    report_measurement: Callable[[str], None],
) -> None:
    """Every row is handled, never by two consumers at once, and no deadlock or other unexpected error is logged."""
    with a_database(mysqls.url(kind)) as url:
        tables = MysqlTables(url, leased=isinstance(lease, float)).create()
        sent, holding = Sent(), list[str]()

        def all_hold_a_row() -> bool:
            if len(tables.rows()) < CLAIMERS:
                more = [f"holding {len(holding) + number}" for number in range(CLAIMERS)]
                holding.extend(more)
                tables.add(*[message(name, hold=0.5) for name in more])
            return count_claimed(tables, lease) >= CLAIMERS

        async with claimers(tmp_path, url, lease) as children:
            await until(all_hold_a_row, 60)
            async with trio.open_nursery() as nursery:
                for producer in range(4):
                    await nursery.start(produce, tables, producer, seconds, sent)
            await until(lambda: tables.run("SELECT count(*) FROM jobs") == [(0,)], 60)
            ledgers = [each for child in children for each in await child.ledgers()]
            logs = caplog.text + "".join(child.errors for child in children)
            counts = handled(children)
            assert overlaps(children) == []

        tolerated = ("another transaction has locked the row", "settling is no longer failing")
        assert [line for line in logs.splitlines() if not any(each in line for each in tolerated)] == []
        assert all(each["balanced"] for each in ledgers)
        total = {name: sum(each[name] for each in ledgers) for name in ("received", "acked", "superseded", "unknown")}
        names = {*sent.confirmed, *holding}
        assert names <= {*counts} <= {*names, *sent.unknown}
        assert counts == {name: 1 + len(asked(name)) for name in counts}
        assert (total["acked"], total["superseded"], total["unknown"]) == (len(counts), 0, 0)
        report_measurement(
            f"{len(counts)} rows by {CLAIMERS} claimers in {seconds:g} s on {kind}, {total['received']} deliveries"
        )


@each_claim
@pytest.mark.parametrize("kind", ["mariadb", pytest.param("mysql", marks=pytest.mark.long)])
@pytest.mark.parametrize("seconds", SECONDS)
async def test_killing_connections_under_load_loses_no_messages(  # noqa: PLR0917 -- parameters
    seconds: float,
    kind: Kind,
    lease: float | str | None,
    mysqls: Mysqls,
    tmp_path: Path,
    report_measurement: Callable[[str], None],
) -> None:
    with a_database(mysqls.url(kind)) as url:
        tables = MysqlTables(url, leased=isinstance(lease, float)).create()
        sent = Sent()
        killed: dict[str, int] = defaultdict(int)
        own = "DB = DATABASE() AND ID <> CONNECTION_ID()"
        victims = {"sleeping": f"{own} AND COMMAND = 'Sleep'", "busy": f"{own} AND COMMAND = 'Query'", "any": own}
        async with claimers(tmp_path, url, 3.0 if tables.leased else lease) as children:
            async with trio.open_nursery() as nursery:
                for producer in range(4):
                    await nursery.start(produce, tables, producer, seconds, sent)
                end = trio.current_time() + seconds
                for victim in itertools.islice(itertools.cycle(victims), 3000):
                    if trio.current_time() > end and killed["sleeping"] and killed["any"]:
                        break
                    query = f"SELECT ID FROM information_schema.PROCESSLIST WHERE {victims[victim]} "  # noqa: S608
                    for (number,) in tables.run(query + "ORDER BY RAND() LIMIT 2"):
                        try:
                            tables.run(f"KILL {number}")
                        except pymysql.OperationalError:  # already closed
                            continue
                        killed[victim] += 1
                    await trio.sleep(0.1)
            await until(lambda: tables.run("SELECT count(*) FROM jobs") == [(0,)], 60)
            ledgers = [each for child in children for each in await child.ledgers()]
            counts = handled(children)
            logs = "".join(child.errors for child in children)

        assert all(each["balanced"] for each in ledgers)
        assert sent.confirmed <= {*counts} <= {*sent.confirmed, *sent.unknown}, "handled and published differ"
        assert "Traceback" not in logs
        assert "eadlock" not in logs
        assert killed["sleeping"]
        assert killed["any"]
        report_measurement(
            f"{len(counts)} rows, {sum(killed.values())} connections killed, {len(sent.unknown)} publishes unconfirmed"
        )
