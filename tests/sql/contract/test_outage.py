"""A service recovers after its database server restarts or is temporarily read-only.

A private server is expensive, so each test runs all three claim strategies side by side on one.
"""

import re
import socket
import time
from collections.abc import AsyncGenerator, Generator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any
from urllib.parse import urlsplit

import attrs
import pytest
import trio

from actors import Runtime, Subscription, open_runtime
from links.errors import LinkRefused
from links.sql import SqlBroker, SqlQueue
from links.sql.model.timing import TIMING
from settlement import Delivery
from tests.faults.schedule import sized
from tests.servers.postgres import running_server
from tests.support.faulty_network import reset
from tests.support.inbox_fixtures import Shop
from tests.support.mysql_fixtures import own_server
from tests.support.mysql_tables import MysqlTables
from tests.support.postgres_tables import PostgresTables
from tests.support.sql_databases import MARKS, STRATEGIES, sessions, terminate, url_of
from tests.support.sql_links import open_link
from tests.support.sql_variants import Backend
from tests.support.waiting import until

pytestmark = pytest.mark.slow

RECOVERY_TIMEOUT = 90.0


class PrivateServer:
    """A server with one database for each claim strategy. `backends` can write even while it is read-only."""

    def __init__(self, kind: str, process: Any) -> None:
        self.process, self.postgres = process, kind == "postgres"
        self._admin = (PostgresTables if self.postgres else MysqlTables)(process.url)
        if self.postgres:
            self._admin.run("CREATE ROLE service LOGIN SUPERUSER PASSWORD 'service'")
            self._admin.run("ALTER ROLE CURRENT_USER SET default_transaction_read_only = off")
        else:
            self._admin.run("CREATE USER service@'%' IDENTIFIED BY 'service'")
        self.backends: dict[str, Backend] = {}
        for strategy in STRATEGIES:
            name = strategy.replace(" ", "_")
            self._admin.run(f"CREATE DATABASE {name}" + ("" if self.postgres else " CHARACTER SET utf8mb4"))
            if not self.postgres:
                self._admin.run(f"GRANT ALL ON {name}.* TO service@'%'")
            url = urlsplit(process.url)._replace(path=f"/{name}").geturl()
            tables = attrs.evolve(self._admin, url=url, leased=strategy == "lease")
            self.backends[name] = Backend(f"{kind} {strategy}", 1, tables).create()

    def service_url(self, name: str) -> str:
        url = urlsplit(url_of(self.backends[name]))
        return url._replace(netloc=f"service:service@{url.hostname}:{url.port}").geturl()

    def queue(self, name: str) -> SqlQueue[bytes]:
        backend = self.backends[name]
        return SqlBroker(self.service_url(name), poll_interval=0.05).queue(backend.table(), claim=backend.claim)

    async def set_read_only(self, value: str) -> None:
        if self.postgres:
            self._admin.run(f"ALTER SYSTEM SET default_transaction_read_only = {value}")
            self._admin.run("SELECT pg_reload_conf()")
            service = PostgresTables(self.service_url("lease"))
            await until(lambda: service.run("SHOW default_transaction_read_only") == [(value,)])
        else:
            await trio.to_thread.run_sync(self._admin.run, f"SET GLOBAL read_only = {value}")  # waits for writes


@pytest.fixture(
    params=[
        pytest.param("postgres", marks=MARKS["postgres"]),
        pytest.param("mariadb", marks=MARKS["mariadb"]),
        pytest.param("mysql", marks=[*MARKS["mysql"], pytest.mark.long]),
    ]
)
def server(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Generator[PrivateServer]:
    """A server whose commits survive the crash of its process."""
    monkeypatch.setattr(TIMING, "reconnect", 0.2)
    with (
        running_server(max_connections="50", fsync="off", full_page_writes="off")
        if request.param == "postgres"
        else own_server(request.param, innodb_flush_log_at_trx_commit="2")
    ) as process:
        yield PrivateServer(request.param, process)


class Service:
    """One subscription for each claim strategy. The handlers of b"held" wait for `release`."""

    def __init__(self, server: PrivateServer) -> None:
        self._server = server
        self.release = trio.Event()
        self.sent: set[tuple[str, bytes]] = set()
        self.started: list[tuple[str, bytes]] = []
        self.ended: set[tuple[str, bytes]] = set()

    def publish(self, *bodies: bytes) -> None:
        for name, backend in self._server.backends.items():
            backend.add(*bodies)
            self.sent.update((name, body) for body in bodies)

    def _subscription(self, name: str) -> Subscription:
        async def handler(delivery: Delivery[bytes]) -> None:
            self.started.append((name, delivery.body))
            if delivery.body == b"held":
                await self.release.wait()
            self.ended.add((name, delivery.body))

        return Subscription(self._server.queue(name), handler, name=name, concurrency=3)

    @asynccontextmanager
    async def recovering(self) -> AsyncGenerator[Runtime]:
        """Run the block with a delivery in flight on each queue, then check that every message gets handled."""
        backends = self._server.backends
        self.publish(b"held", b"before")
        async with open_runtime(*map(self._subscription, backends)) as runtime:
            await until(lambda: set(self.started) == self.sent, RECOVERY_TIMEOUT)
            yield runtime
            self.publish(b"after")
            await until(lambda: self.ended == self.sent, RECOVERY_TIMEOUT)
            await until(lambda: not any(backend.rows() for backend in backends.values()), RECOVERY_TIMEOUT)
        assert all(runtime.ledger(name).balanced for name in backends)


async def until_each_reports(pattern: str, runtime: Runtime, caplog: pytest.LogCaptureFixture) -> None:
    """Wait until every subscription has reported this error. Only the first of a series is logged."""

    def reports(name: str) -> object:
        return re.search(
            pattern, str([runtime.statistics()[name], *(line for line in caplog.messages if name in line)])
        )

    for name in runtime.statistics():
        await until(partial(reports, name), RECOVERY_TIMEOUT)


async def count_connection_attempts(url: str, seconds: float) -> int:
    """Listen on a stopped server's port, and close every connection at once."""
    count = 0
    (listener,) = await trio.open_tcp_listeners(urlsplit(url).port, host="127.0.0.1")
    async with listener:
        with trio.move_on_after(seconds):
            while True:
                reset(socket.socket(fileno=(await listener.accept()).socket.detach()))
                count += 1
    return count


@pytest.mark.costly
async def test_a_service_recovers_after_the_server_stops_or_crashes(
    server: PrivateServer, caplog: pytest.LogCaptureFixture
) -> None:
    """The outage outlasts the broker's own attempts to reconnect. The service pauses between attempts."""
    seconds = sized(fast=1, full=1, long=120)
    for crash in (False, True):
        service = Service(server)
        async with service.recovering() as runtime:
            service.publish(*[b"%d" % number for number in range(20)])
            caplog.clear()
            server.process.stop(crash=crash)
            service.release.set()
            await until_each_reports("refused", runtime, caplog)
            await until(lambda: "reconnecting failed" in caplog.text, RECOVERY_TIMEOUT)
            cpu = time.process_time()
            assert await count_connection_attempts(server.process.url, seconds) < 50 + 20 * seconds
            assert time.process_time() - cpu < len(STRATEGIES) * (0.1 + 0.1 * seconds)
            server.process.start()
            server.backends["lease"].run("UPDATE jobs SET locked_until = NULL")  # instead of waiting for the leases
        assert "Traceback" not in caplog.text


@pytest.mark.costly
async def test_a_service_recovers_after_the_server_was_read_only(
    server: PrivateServer, caplog: pytest.LogCaptureFixture
) -> None:
    """A new link is refused. An attached link waits, even if its connections are terminated."""
    for disconnect in (False, True):
        service = Service(server)
        async with service.recovering() as runtime:
            caplog.clear()
            await server.set_read_only("on")
            service.publish(b"meanwhile")
            if disconnect:
                for backend in server.backends.values():
                    terminate(backend, *sessions(backend))
            service.release.set()
            await until_each_reports("read-only", runtime, caplog)
            with pytest.raises(LinkRefused, match=r"is read-only.*connect to the primary"):
                async with open_link(server.queue("lease")):
                    pass
            claimed = {name for name, body in service.started if body == b"meanwhile"}
            assert claimed <= (set() if server.postgres else {"row_lock"})  # MySQL does not count that as a write
            await server.set_read_only("off")
        assert "Traceback" not in caplog.text
        assert service.started.count(("lease", b"held")) == 1
        if server.postgres and not disconnect:  # a transaction that began earlier can still commit
            assert service.started.count(("row_lock", b"held")) == 1


async def test_an_inbox_waits_while_the_server_is_down_or_read_only(server: PrivateServer) -> None:
    """Each message has one attempt, and is published twice. The fault comes in the middle of a transaction."""
    shop, release = Shop(server.backends["lease"]), trio.Event()

    async def handler(delivery: Delivery[bytes]) -> None:
        await shop.write(delivery)
        if delivery.body == b"held":
            await release.wait()

    tracked = shop.tracked(handler, SqlBroker(server.service_url("lease")))
    async with open_runtime(shop.subscription(tracked, b"before", b"held", concurrency=3)) as runtime:
        await until(lambda: len(shop.calls) == 2 and runtime.ledger("orders").acked, RECOVERY_TIMEOUT)
        server.process.stop(crash=True)
        release.set()
        shop.memory.fill("orders", [b"before", b"held", b"down", b"down"])
        await until(lambda: "not connected" in str(runtime.health().problems), RECOVERY_TIMEOUT)
        server.process.start()
        await shop.until_empty()
        await server.set_read_only("on")
        if server.postgres:  # an open session notices the setting only after its next statement has begun
            terminate(shop.backend, *sessions(shop.backend))
        shop.memory.fill("orders", [b"read-only", b"read-only"])
        await until(lambda: re.search("read-only|not connected", str(runtime.health().problems)), RECOVERY_TIMEOUT)
        await server.set_read_only("off")
        await shop.until_empty()
        await until(lambda: not runtime.health().degraded, RECOVERY_TIMEOUT)
    ledger = runtime.ledger("orders")
    assert (shop.notes(), ledger.received, ledger.acked) == (["before", "down", "held", "read-only"], 8, 8)
