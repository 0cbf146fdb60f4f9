"""Due times and leases use the server's clock, regardless of the client's clock or the session's time zone."""

import time
from collections.abc import AsyncGenerator, Callable, Generator
from contextlib import asynccontextmanager
from pathlib import Path
from urllib.parse import quote

import pytest
import trio

from links.abc import Link
from links.sql import Lease, SqlQueue
from settlement import RetryAfter
from tests.support.postgres_tables import PostgresTables
from tests.support.sql_consumer import FAKETIME, Child, consumer_process, message
from tests.support.sql_links import bodies, finish, nothing_lost, open_link, order
from tests.support.waiting import until

pytestmark = [pytest.mark.postgres, pytest.mark.servers]

AHEAD = 600.0


async def assert_clock_ahead(child: Child, report_measurement: Callable[[str], None]) -> None:
    """Check that the child process's clock is ahead."""
    _, by_time, by_datetime, _ = await child.until("ready")
    assert by_time - time.time() > AHEAD - 60
    if FAKETIME.exists():
        assert by_datetime - time.time() > AHEAD - 60
    else:
        report_measurement("libfaketime is not installed, so only Python's time module was shifted")


@pytest.mark.long
@pytest.mark.parametrize("lease", [30.0, None], ids=["lease", "row lock"])
async def test_a_clock_ten_minutes_ahead_claims_nothing_early(
    lease: float | None, database: str, tmp_path: Path, report_measurement: Callable[[str], None]
) -> None:
    tables = PostgresTables(database, leased=lease is not None).create()
    later = "INSERT INTO jobs (payload, retry_after) VALUES (%s, clock_timestamp() + interval '0.5 s')"
    async with consumer_process(tmp_path, ahead=AHEAD, lease=lease, url=database, concurrency=4) as child:
        await assert_clock_ahead(child, report_measurement)
        began = time.monotonic()
        tables.run(later, message("later"))
        tables.add(message("now"), message("delayed", outcomes=("after",)))
        await child.until("ended", "later")
        await until(lambda: child.events_of("ended", "now") and len(child.events_of("ended", "delayed")) == 2)
        *_, at = child.events_of("began", "later")[0]
        assert at - began >= 0.5
        assert len(child.events_of("ended", "now")) == 1
        (ledger,) = await child.ledgers()
        assert (ledger["acked"], ledger["delayed"]) == (3, 1)


async def test_a_clock_ten_minutes_ahead_steals_no_lease(
    database: str, tmp_path: Path, report_measurement: Callable[[str], None]
) -> None:
    tables = PostgresTables(database).create()
    tables.add(message("ours"))
    queue = tables.broker(0.02).queue(tables.table(), claim=Lease(60.0))
    async with open_link(queue) as link:
        (received,) = await link.receive(1)
        async with consumer_process(tmp_path, ahead=AHEAD, lease=30.0, url=database, concurrency=4) as child:
            await assert_clock_ahead(child, report_measurement)
            tables.add(message("theirs"))
            await child.until("ended", "theirs")
            assert await link.extend([received]) == []
            tables.add(message("theirs too"))
            await child.until("ended", "theirs too")
            assert child.events_of("began", "ours") == []
            assert list(await link.settle(finish([received]))) == [None]
            (ledger,) = await child.ledgers()
            assert (ledger["acked"], ledger["superseded"]) == (2, 0)


@pytest.mark.long
async def test_a_consumer_with_a_clock_ahead_keeps_its_lease(
    database: str, tmp_path: Path, report_measurement: Callable[[str], None]
) -> None:
    """The consumer schedules renewals by elapsed time, and the server computes the expiry."""
    tables = PostgresTables(database).create()
    tables.add(message("theirs", hold=3600.0))
    async with consumer_process(tmp_path, ahead=AHEAD, lease=6.0, url=database) as child:
        await assert_clock_ahead(child, report_measurement)
        await child.until("began", "theirs")
        first = tables.row()["locked_until"]
        await until(lambda: tables.row()["locked_until"] != first)
        ((ahead,),) = tables.run("SELECT extract(epoch FROM locked_until - clock_timestamp())::float8 FROM jobs")
        assert 0 < ahead <= 6.0
        assert (tables.row()["attempt"], child.events_of("cancelled")) == (2, [])


ZONES = ["Pacific/Kiritimati", "America/St_Johns", "UTC+12", "<-0330>+03:30"]
"""UTC+14, UTC-3:30 with daylight saving time, and two POSIX zones, whose sign is inverted."""


@asynccontextmanager
async def linked(queue: SqlQueue[bytes]) -> AsyncGenerator[Link[bytes]]:
    async with queue.broker.connect(), queue.attach("test", nothing_lost, 5.0, limit=1) as link:
        yield link


@pytest.fixture
def role(postgres: str, database: str) -> Generator[str]:
    """Create a temporary superuser role."""
    name, server = f"u_{database.rpartition('_')[2]}", PostgresTables(postgres)
    server.run(f"CREATE ROLE {name} LOGIN SUPERUSER")
    yield name
    server.run(f"DROP ROLE {name}")


@pytest.mark.parametrize("by", ["the URL", "the role"])
@pytest.mark.parametrize("zone", ZONES)
@pytest.mark.parametrize("leased", [True, False], ids=["lease", "row lock"])
async def test_session_time_zone_is_irrelevant(leased: bool, zone: str, by: str, database: str, role: str) -> None:
    tables = PostgresTables(database, leased=leased).create()
    url = database
    if by == "the URL":
        url += f"?options={quote(f'-c timezone={zone}')}"
    else:
        tables.run(f"ALTER ROLE {role} SET timezone = '{zone}'")
        url = database.replace("postgres@", f"{role}@")
    away = PostgresTables(url, leased=leased)
    assert away.run("SHOW timezone") == [(zone,)]
    claim = Lease(60.0) if leased else None
    there, here = (each.broker(0.02).queue(each.table(), claim=claim) for each in (away, tables))
    tables.add(b"a")
    async with linked(there) as link:
        with trio.fail_after(10):
            (received,) = await link.receive(1)
        link.stop()
        tables.run("INSERT INTO jobs (payload, retry_after) VALUES ('b', clock_timestamp() + interval '1 hour')")
        async with linked(here) as other:
            with trio.move_on_after(0.1):
                raise AssertionError(bodies(await other.receive(1)))
            if leased:
                assert await link.extend([received]) == []
            settled = time.monotonic()
            assert list(await link.settle([order(there, received, RetryAfter(0.15))])) == [None]
            with trio.fail_after(10):
                (again,) = await other.receive(1)
            assert time.monotonic() - settled >= 0.15
            assert (again.delivery.body, again.delivery.attempt) == (b"a", 2)
            assert list(await other.settle(finish([again]))) == [None]
    assert [row["payload"] for row in tables.rows()] == [b"b"]
