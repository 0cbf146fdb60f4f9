"""The table of pauses on every database, and what a worker does when it cannot read it."""

import json
import uuid
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from urllib.parse import urlsplit

import pytest
import trio
from click.testing import CliRunner

from actors import App, Job, LinkGaveUp
from actors.cli.commands import command
from actors.cli.terminal import Terminal
from actors.events import Disconnected
from links.errors import LinkRefused
from links.memory import MemoryBroker
from links.sql import SqlBroker
from links.sql.model.timing import TIMING
from tests.app.conftest import run_asyncio
from tests.support.sql_databases import dialect_of, holding, run_script, uncommitted, url_of
from tests.support.sql_variants import backends, record_calls
from tests.support.waiting import PATIENCE, until

pytestmark = pytest.mark.slow


EMAILS = Job("emails", int)
ORDERS = Job("orders", int)
every_server = backends("postgres lease", "mariadb lease", "mysql lease")


@pytest.fixture(autouse=True)
def _quick(monkeypatch):
    monkeypatch.setattr("actors.admission.pauses.INTERVAL", 0.05)


@pytest.fixture
def pauses(backend):
    """An operator's view of the table, which exists."""
    table = SqlBroker(url_of(backend)).pauses()
    run_script(backend, table.ddl(dialect_of(backend)))
    return table


def worker(database, broker=None, **options):
    async def accept(delivery): ...

    app = App(broker or database, pauses=database.pauses(), **options)
    for job in (EMAILS, ORDERS):
        app.handle(job)(accept)
    return app


def is_degraded(runtime):
    """Look where the metric does, and in the health."""
    in_statistics = any("reading the pauses" in each for each in runtime.statistics()["emails"].degraded)
    return in_statistics and runtime.health().degraded


async def handles_only_orders(app, runtime):
    await app.publish(EMAILS, 1)
    await app.publish(ORDERS, 1)
    await runtime.wait_for("orders", acked=1, within=PATIENCE)
    assert runtime.statistics()["emails"].paused
    assert runtime.ledger("emails").received == 0


async def follows_again(pauses, runtime):
    await pauses.resume(EMAILS)
    await runtime.wait_for("emails", acked=1, within=PATIENCE)
    await until(lambda: not runtime.health().degraded)


def invoke(app, line, monkeypatch):
    monkeypatch.setattr("actors.cli.application.load", lambda _: app)
    return CliRunner().invoke(command, [*line.split(), "shop:app"], catch_exceptions=False)


@backends("lease")
@pytest.mark.parametrize("run", [trio.run, run_asyncio])
def test_the_table_is_a_set_of_exact_names(pauses, run):
    names = ["emails", "Emails", "emails ", "émails", "'; %s \\ 😀"]

    @run
    async def _():
        for name in names:
            assert not await pauses.resume(name)
            assert await pauses.pause(name)
        found = await pauses.paused()
        assert set(found) == set(names)
        assert abs(found["emails"] - datetime.now(UTC)) < timedelta(minutes=5)
        assert not await pauses.pause(EMAILS)
        assert await pauses.paused() == found
        assert await pauses.resume(EMAILS)
        assert set(await pauses.paused()) == set(names[1:])


@backends("lease")
async def test_a_missing_or_unsuitable_table_refuses_the_start(backend):
    async def refused(reason):
        with pytest.raises(LinkRefused, match=reason):
            async with worker(SqlBroker(url_of(backend)), MemoryBroker()).open():
                pass

    await refused("no such table.*trio-settlement create")
    backend.run("CREATE TABLE paused_jobs (job varchar(50))")
    await refused("pass a different name")
    time = backend.choose(postgres="timestamptz", mysql="DATETIME(6)", sqlite="REAL")
    backend.run(f"ALTER TABLE paused_jobs ADD paused_at {time}")
    await refused("compares names exactly")


@backends("lease")
async def test_a_worker_keeps_its_state_while_the_table_is_gone(backend, pauses):
    await pauses.pause(EMAILS)
    app = worker(SqlBroker(url_of(backend)))
    async with app.open(create=True) as runtime:
        await backend.alter("ALTER TABLE paused_jobs RENAME TO moved")
        await until(lambda: is_degraded(runtime))
        await handles_only_orders(app, runtime)
        await backend.alter("ALTER TABLE moved RENAME TO paused_jobs")
        await follows_again(pauses, runtime)


@every_server
async def test_a_worker_keeps_its_state_while_the_table_is_locked(backend, pauses, monkeypatch):
    monkeypatch.setattr("actors.admission.pauses.SLOW", 0.2)
    await pauses.pause(EMAILS)
    app = worker(SqlBroker(url_of(backend)))
    async with app.open(create=True) as runtime:
        with await trio.to_thread.run_sync(holding, backend, "paused_jobs"):
            await until(lambda: is_degraded(runtime))
            await handles_only_orders(app, runtime)
        await follows_again(pauses, runtime)


@every_server
async def test_a_worker_does_not_start_behind_a_locked_table(backend, pauses, monkeypatch):
    monkeypatch.setattr(TIMING, "statement", 1.0)
    app = worker(SqlBroker(url_of(backend)), MemoryBroker(), outage_timeout=0.5)
    app.broker.fill("emails", [b"1"])
    with holding(backend, "paused_jobs"), pytest.raises(LinkGaveUp, match="the pauses were unreadable"):
        async with app.open():
            pass
    assert len(app.broker.ready("emails")) == 1


@every_server
async def test_an_outage_of_a_database_with_only_the_pauses_stops_no_worker(shop, pauses, monkeypatch):
    monkeypatch.setattr("actors.admission.pauses.SLOW", 0.2)
    monkeypatch.setattr(TIMING, "reconnect", 0.2)
    await pauses.pause(EMAILS)
    events = []
    async with shop.behind_proxy() as (network, database):
        app = worker(database, MemoryBroker(), max_restarts=0, outage_timeout=0.01, observers=[events.append])
        async with app.open() as runtime:
            network.refuse()
            network.cut()
            await until(lambda: is_degraded(runtime) and sum(isinstance(each, Disconnected) for each in events) > 2)
            await handles_only_orders(app, runtime)
            assert runtime.health().ready
            network.admit()
            await follows_again(pauses, runtime)


@backends("sqlite lease")
async def test_reading_needs_no_write_lock(backend, pauses):
    await pauses.pause(EMAILS)
    app = worker(SqlBroker(url_of(backend)), MemoryBroker())
    async with app.open() as runtime:
        database = next(each for each in runtime.brokers if isinstance(each, SqlBroker))
        with uncommitted(backend, "DELETE FROM paused_jobs"):
            assert [*await database.pauses().paused()] == ["emails"]


@contextmanager
def new_user(backend):
    """Yield the name and URL of a PostgreSQL role without privileges."""
    name = f"user_{uuid.uuid4().hex}"
    backend.run(f"CREATE ROLE {name} LOGIN PASSWORD 'test'")
    url = urlsplit(url_of(backend))
    try:
        yield name, url._replace(netloc=f"{name}:test@{url.hostname}:{url.port}").geturl()
    finally:
        backend.run(f"DROP OWNED BY {name}; DROP ROLE {name}")


@backends("postgres lease")
def test_check_and_stats_need_only_to_publish_and_to_read_the_pauses(backend, pauses, monkeypatch):
    trio.run(pauses.broker.create, EMAILS)
    with new_user(backend) as (user, url):
        database = SqlBroker(url)
        app = App(database, pauses=database.pauses())
        app.add(EMAILS)
        refusals = invoke(app, "check", monkeypatch).stdout
        assert "cannot publish to 'emails'" in refusals
        assert "workers need SELECT" in refusals
        backend.run(f"GRANT SELECT, INSERT ON emails TO {user}; GRANT SELECT ON paused_jobs TO {user}")
        for line in ("check --strict", "stats"):
            result = invoke(app, line, monkeypatch)
            assert result.exit_code == 0, result.output
        assert "also need INSERT" in invoke(app, "pause -s emails", monkeypatch).stderr
        backend.run("ALTER TABLE paused_jobs ENABLE ROW LEVEL SECURITY")
        with pytest.raises(LinkRefused, match="hides every pause"):
            trio.run(database.pauses().paused)


@every_server
@pytest.mark.parametrize("locked", ["emails", "paused_jobs"])
def test_stats_connects_once_and_shows_the_others_while_a_table_is_locked(backend, pauses, locked, monkeypatch):
    monkeypatch.setattr("actors.cli.stats.STALLED_AFTER", 0.1)
    app = worker(pauses.broker)
    invoke(app, "create", monkeypatch)
    trio.run(pauses.pause, ORDERS)
    connections = record_calls(monkeypatch, SqlBroker, "run")
    write = Terminal.json

    def write_and_unlock(terminal, row):
        write(terminal, row)
        if row["subscription"] == "orders":
            lock.close()

    monkeypatch.setattr(Terminal, "json", write_and_unlock)
    with holding(backend, locked) as lock:
        result = invoke(app, "stats --json", monkeypatch)
    assert result.exit_code == 0, result.output
    rows = {row["subscription"]: row for row in map(json.loads, result.stdout.splitlines())}
    assert rows["emails"]["ready"] == rows["orders"]["ready"] == 0
    assert rows["orders"]["paused"] or "orders: paused since" in result.stderr
    assert rows["orders"]["paused"] is not False
    assert len(connections) == 1
