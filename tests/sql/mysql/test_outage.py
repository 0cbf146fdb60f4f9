"""A service recovers after MariaDB or MySQL restarts or is temporarily read-only.

A private server is expensive, so each test runs all three claim strategies side by side on one.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Generator
from contextlib import asynccontextmanager, suppress
from functools import partial

import pymysql
import pytest
import trio

from actors import Runtime, Subscription, open_runtime
from links.errors import LinkRefused
from links.sql import AdvisoryLock, Lease, RowLock
from links.sql.mysql.session import MysqlSession
from settlement import Delivery
from tests.faults.schedule import sized
from tests.servers.mysql import Server
from tests.support.mysql_fixtures import own_server, run
from tests.support.mysql_tables import MysqlTables
from tests.support.sqlite_fixtures import open_link, until

pytestmark = [pytest.mark.mysql, pytest.mark.servers, pytest.mark.slow]

CLAIMS = {"lease": Lease(10.0), "row_lock": RowLock(), "advisory": AdvisoryLock("{id}")}
"""Each key names both a database and its subscription."""


def tables(server: Server, name: str, login: str = "tests:secret") -> MysqlTables:
    return MysqlTables(server.url.replace("tests:secret", login) + name, leased=name == "lease")


@pytest.fixture(params=["mariadb", pytest.param("mysql", marks=pytest.mark.long)])
def server(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Generator[Server, None, None]:
    """A private server whose commits survive its crash, with a user to whom `read_only` applies."""
    monkeypatch.setattr("links.sql.mysql.connection.RECONNECT", 0.2)
    with own_server(request.param, innodb_flush_log_at_trx_commit="2") as private:
        run(private.url, "CREATE USER plain@'%' IDENTIFIED BY 'plain'")
        for name in CLAIMS:
            run(private.url, f"CREATE DATABASE {name} CHARACTER SET utf8mb4")
            run(private.url, f"GRANT ALL ON {name}.* TO plain@'%'")
            tables(private, name).create()
        yield private


class Service:
    """One queue for each claim strategy. The handlers of b"held" wait for `release`."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self.release = trio.Event()
        self.sent: set[tuple[str, bytes]] = set()
        self.began: set[tuple[str, bytes]] = set()
        self.ended: set[tuple[str, bytes]] = set()

    def publish(self, *bodies: bytes) -> None:
        for name in CLAIMS:
            tables(self._server, name).add(*bodies)
            self.sent.update((name, body) for body in bodies)

    def _subscription(self, name: str) -> Subscription:
        async def handler(delivery: Delivery[bytes]) -> None:
            self.began.add((name, delivery.body))
            if delivery.body == b"held":
                await self.release.wait()
            self.ended.add((name, delivery.body))

        queue_tables = tables(self._server, name, "plain:plain")
        return Subscription(
            queue_tables.broker().queue(queue_tables.table(), claim=CLAIMS[name]), handler, name=name, concurrency=3
        )

    @asynccontextmanager
    async def recovering(self) -> AsyncGenerator[Runtime, None]:
        """Run the block with a delivery in flight on each queue, then check that every message gets handled."""
        self.publish(b"held", b"before")
        async with open_runtime(*map(self._subscription, CLAIMS)) as runtime:
            await until(lambda: self.began == self.sent, 60)
            yield runtime
            self.publish(b"after")
            await until(lambda: self.ended == self.sent, 90)
            await until(lambda: not any(tables(self._server, name).rows() for name in CLAIMS), 90)
        assert all(runtime.ledger(name).balanced for name in CLAIMS)


async def until_each_reports(text: str, runtime: Runtime, caplog: pytest.LogCaptureFixture) -> None:
    """Wait until every subscription has reported this error. Only the first of a series is logged."""

    def reports(name: str) -> bool:
        return text in str([runtime.statistics()[name], *(line for line in caplog.messages if name in line)])

    for name in CLAIMS:
        await until(partial(reports, name), 60)


async def test_service_recovers_after_the_server_stops_or_crashes(
    server: Server, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The outage outlasts the writer's own attempts to reconnect. The service pauses between attempts."""
    attempts: list[MysqlSession] = []
    connect = MysqlSession.open

    def counted(session: MysqlSession) -> None:
        attempts.append(session)
        connect(session)

    monkeypatch.setattr(MysqlSession, "open", counted)
    for crash in (False, True):
        service = Service(server)
        async with service.recovering() as runtime:
            service.publish(*[b"%d" % number for number in range(20)])
            caplog.clear()
            server.stop(crash=crash)
            attempts.clear()
            stopped = trio.current_time()
            service.release.set()
            await until_each_reports("refused", runtime, caplog)
            await until(lambda: "reconnecting failed" in caplog.text, 60)
            await trio.sleep(sized(fast=0, full=0, long=120))
            assert len(attempts) < 50 + 20 * (trio.current_time() - stopped)
            server.start()
            tables(server, "lease").run("UPDATE jobs SET locked_until = NULL")  # instead of waiting for them to end
        assert "Traceback" not in caplog.text


async def test_service_recovers_after_the_server_was_read_only(
    server: Server, caplog: pytest.LogCaptureFixture
) -> None:
    """A new link is refused. An attached link waits, even if its connections are killed."""
    plain = tables(server, "lease", "plain:plain")
    for kill in (False, True):
        service = Service(server)
        async with service.recovering() as runtime:
            caplog.clear()
            await trio.to_thread.run_sync(run, server.url, "SET GLOBAL read_only = 1")  # waits for running writes
            service.publish(b"meanwhile")
            if kill:
                for (number,) in run(server.url, "SELECT ID FROM information_schema.PROCESSLIST WHERE USER = 'plain'"):
                    with suppress(pymysql.OperationalError):  # already closed
                        run(server.url, f"KILL {number}")
            service.release.set()
            await until_each_reports("read-only", runtime, caplog)
            with pytest.raises(LinkRefused, match="is read-only; connect to the primary"):
                async with open_link(plain.broker().queue(plain.table())):
                    pass
            assert service.began.isdisjoint({("lease", b"meanwhile"), ("advisory", b"meanwhile")})  # these claims write
            run(server.url, "SET GLOBAL read_only = 0")
        assert "Traceback" not in caplog.text
