"""A consumer waits out a server restart or a read-only period, and then handles every row."""

from __future__ import annotations

import re
from collections.abc import Callable, Generator
from pathlib import Path

import psycopg
import pytest
import trio

from tests.servers.postgres import Server, running_server
from tests.support.postgres_tables import PostgresTables
from tests.support.sql_consumer import Child, consumer_process, message
from tests.support.sqlite_fixtures import until

pytestmark = [pytest.mark.postgres, pytest.mark.servers, pytest.mark.slow]

DOWN = [1.0, pytest.param(120.0, marks=pytest.mark.long)]
"""Seconds that the outage lasts after the consumer logs it. Longer than the consumer's `reconnect`."""
STRATEGIES = pytest.mark.parametrize("lease", [2.0, None, "{id}"], ids=["lease", "row lock", "advisory"])
RECOVERY_TIMEOUT = 45.0
"""Seconds allowed for recovery: up to 30 s between reconnects, plus lease expiry."""


@pytest.fixture(scope="module")
def private_server() -> Generator[Server, None, None]:
    """Run a server that only this module uses."""
    with running_server(max_connections="50", fsync="off", full_page_writes="off") as instance:
        yield instance


@pytest.fixture
def tables(private_server: Server, lease: float | str | None) -> Generator[PostgresTables, None, None]:
    tables = PostgresTables(private_server.url, leased=isinstance(lease, float)).create()
    yield tables
    tables.run("DROP TABLE jobs, dead")


def publish(tables: PostgresTables, *names: str) -> None:
    tables.add(*[message(name) for name in names])


async def all_are_done(tables: PostgresTables, child: Child, names: set[str], within: float) -> None:
    """Wait until the table is empty, and check that every message was handled."""
    await until(lambda: tables.run("SELECT count(*) FROM jobs") == [(0,)], within)
    with trio.move_on_after(5):  # Some of the child's output may still be unread.
        await until(lambda: {line[1] for line in child.events_of("ended")} >= names)
    assert {line[1] for line in child.events_of("ended")} == names, f"{child.events} {child.errors}"


@STRATEGIES
@pytest.mark.parametrize("crash", [False, True], ids=["is stopped", "crashes"])
@pytest.mark.parametrize("down", DOWN)
async def test_a_consumer_survives_a_server_restart(  # noqa: PLR0917 -- parameters
    down: float,
    crash: bool,
    lease: float | str | None,
    private_server: Server,
    tables: PostgresTables,
    tmp_path: Path,
    report_measurement: Callable[[str], None],
) -> None:
    """The consumer uses little CPU while it waits, and then handles both old and new rows."""
    before = {f"before {number}" for number in range(20)}
    async with consumer_process(tmp_path, url=private_server.url, lease=lease, concurrency=4, reconnect=0.3) as child:
        tables.add(*[message(name, hold=1.0) for name in ("held", "held too")])
        publish(tables, *before)
        await child.until("began", "held")
        private_server.stop(crash=crash)
        try:
            await until(lambda: child.errors, RECOVERY_TIMEOUT)
            spent = child.seconds
            await trio.sleep(down)
            spent = child.seconds - spent
        finally:
            private_server.start()
        publish(tables, "after")
        await all_are_done(tables, child, {*before, "held", "held too", "after"}, RECOVERY_TIMEOUT)
        (ledger,) = await child.ledgers()
    assert ledger["balanced"]
    assert spent < 0.1 + 0.1 * down, "seconds of CPU"
    report_measurement(f"{spent / down:.1%} of a CPU in {down:g} s without a server")


@STRATEGIES
@pytest.mark.parametrize("ended", [False, True], ids=["connections stay", "connections are ended"])
async def test_a_consumer_survives_a_read_only_period(
    ended: bool, lease: float | str | None, private_server: Server, tables: PostgresTables, tmp_path: Path
) -> None:
    """After startup, a read-only server is a transient failure. Deliveries in flight are settled or redelivered.

    A row-lock transaction that began earlier can still commit.
    """
    async with consumer_process(tmp_path, url=private_server.url, lease=lease, concurrency=4, reconnect=0.3) as child:
        tables.add(message("held", hold=1.0))
        publish(tables, "before")
        await child.until("ended", "before")
        await child.until("began", "held")
        tables.run("ALTER SYSTEM SET default_transaction_read_only = on")
        try:
            tables.run("SELECT pg_reload_conf()")
            await until(lambda: tables.run("SHOW default_transaction_read_only") == [("on",)])
            with psycopg.connect(
                private_server.url, autocommit=True, options="-c default_transaction_read_only=off"
            ) as admin:
                admin.execute(b"INSERT INTO jobs (payload) VALUES (%s)", [message("meanwhile")])
                if ended:
                    ours = b"FROM pg_stat_activity WHERE application_name = 'trio-settlement'"
                    admin.execute(b"SELECT pg_terminate_backend(pid) " + ours)
            # Only the first cause of a degraded state is logged. That is the termination if it interrupts a claim.
            noticed = "read-only|reconnecting failed" + ("|is degraded: claiming" if ended else "")
            await until(lambda: re.search(noticed, child.errors), RECOVERY_TIMEOUT)
            await until(
                lambda: child.events_of("ended", "held") or child.events_of("cancelled", "held"), RECOVERY_TIMEOUT
            )
            assert child.events_of("began", "meanwhile") == []
        finally:
            with psycopg.connect(
                private_server.url, autocommit=True, options="-c default_transaction_read_only=off"
            ) as admin:
                admin.execute(b"ALTER SYSTEM RESET default_transaction_read_only")
                admin.execute(b"SELECT pg_reload_conf()")
        await until(lambda: tables.run("SHOW default_transaction_read_only") == [("off",)])
        publish(tables, "after")
        await all_are_done(tables, child, {"before", "held", "meanwhile", "after"}, RECOVERY_TIMEOUT)
        (ledger,) = await child.ledgers()
    assert ledger["balanced"]
    assert "Traceback" not in child.errors
    if lease is None and not ended:  # The transaction began while the server was writable.
        assert [line[2] for line in child.events_of("began", "held")] == [1]
