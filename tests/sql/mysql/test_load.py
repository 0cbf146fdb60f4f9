"""Eight claimers in two processes and four producers on one table of MariaDB or MySQL; connections are killed, too."""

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
FORMS = pytest.mark.parametrize("lease", [20.0, None, "{id}"], ids=["lease", "row lock", "advisory"])


def held(tables: MysqlTables, lease: float | str | None) -> int:
    """Count the claimed rows, as the server sees them."""
    if lease is None:
        free = tables.run("SELECT id, lane FROM jobs FOR UPDATE SKIP LOCKED")
        return len({*tables.run("SELECT id, lane FROM jobs")} - {*free})
    lock = "IS_USED_LOCK(CONCAT(LOWER(DATABASE()), '.', id)) IS NOT NULL"
    condition = "locked_until > UTC_TIMESTAMP(6)" if tables.leased else lock
    return len(tables.run(f"SELECT id FROM jobs WHERE {condition}"))  # noqa: S608 -- literals


@FORMS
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
    """S-2.11: no row is in work twice, rows in = rows out, and nobody hears of a deadlock or the like."""
    with a_database(mysqls.url(kind)) as url:
        tables = MysqlTables(url, leased=isinstance(lease, float)).create()
        sent, holding = Sent(), list[str]()

        def all_hold_a_row() -> bool:
            if len(tables.rows()) < CLAIMERS:
                more = [f"holding {len(holding) + number}" for number in range(CLAIMERS)]
                holding.extend(more)
                tables.add(*[message(name, hold=0.5) for name in more])
            return held(tables, lease) >= CLAIMERS

        async with claimers(tmp_path, url, lease) as children:
            await until(all_hold_a_row, 60)
            async with trio.open_nursery() as nursery:
                for who in range(4):
                    await nursery.start(produce, tables, who, seconds, sent)
            await until(lambda: tables.run("SELECT count(*) FROM jobs") == [(0,)], 60)
            books = [each for child in children for each in await child.books()]
            complaints = caplog.text + "".join(child.errors for child in children)
            counts = handled(children)
            assert overlaps(children) == []

        passing = ("another transaction has locked the row", "settling works again")
        assert [line for line in complaints.splitlines() if not any(each in line for each in passing)] == []
        assert all(each["balanced"] for each in books)
        total = {name: sum(each[name] for each in books) for name in ("received", "acked", "superseded", "unknown")}
        names = {*sent.confirmed, *holding}
        assert names <= {*counts} <= {*names, *sent.unknown}
        assert counts == {name: 1 + len(asked(name)) for name in counts}
        assert (total["acked"], total["superseded"], total["unknown"]) == (len(counts), 0, 0)
        report_measurement(
            f"{len(counts)} rows by {CLAIMERS} claimers in {seconds:g} s on {kind}, {total['received']} deliveries"
        )


@FORMS
@pytest.mark.parametrize("kind", ["mariadb", pytest.param("mysql", marks=pytest.mark.long)])
@pytest.mark.parametrize("seconds", SECONDS)
async def test_connections_are_killed_in_turn_under_load(  # noqa: PLR0917 -- parameters
    seconds: float,
    kind: Kind,
    lease: float | str | None,
    mysqls: Mysqls,
    tmp_path: Path,
    report_measurement: Callable[[str], None],
) -> None:
    """DESIGN 4: a claimer's, the writer's, a publisher's: each is had again, nothing is lost, and the books balance."""
    with a_database(mysqls.url(kind)) as url:
        tables = MysqlTables(url, leased=isinstance(lease, float)).create()
        sent = Sent()
        ended: dict[str, int] = defaultdict(int)
        own = "DB = DATABASE() AND ID <> CONNECTION_ID()"
        victims = {"sleeping": f"{own} AND COMMAND = 'Sleep'", "busy": f"{own} AND COMMAND = 'Query'", "any": own}
        async with claimers(tmp_path, url, 3.0 if tables.leased else lease) as children:
            async with trio.open_nursery() as nursery:
                for who in range(4):
                    await nursery.start(produce, tables, who, seconds, sent)
                end = trio.current_time() + seconds
                for victim in itertools.islice(itertools.cycle(victims), 3000):
                    if trio.current_time() > end and ended["sleeping"] and ended["any"]:
                        break
                    query = f"SELECT ID FROM information_schema.PROCESSLIST WHERE {victims[victim]} "  # noqa: S608
                    for (number,) in tables.run(query + "ORDER BY RAND() LIMIT 2"):
                        try:
                            tables.run(f"KILL {number}")
                        except pymysql.OperationalError:  # it has ended meanwhile
                            continue
                        ended[victim] += 1
                    await trio.sleep(0.1)
            await until(lambda: tables.run("SELECT count(*) FROM jobs") == [(0,)], 60)
            books = [each for child in children for each in await child.books()]
            counts = handled(children)
            complaints = "".join(child.errors for child in children)

        assert all(each["balanced"] for each in books)
        assert sent.confirmed <= {*counts} <= {*sent.confirmed, *sent.unknown}, "what was confirmed was handled"
        assert "Traceback" not in complaints
        assert "eadlock" not in complaints
        assert ended["sleeping"]
        assert ended["any"]
        report_measurement(
            f"{len(counts)} rows, {sum(ended.values())} connections killed, {len(sent.unknown)} publishings unknown"
        )
