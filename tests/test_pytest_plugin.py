"""The pytest plugin. The blocks of docs/testing.md use the memory, SQLite and AMQP fixtures under pytest-trio."""

import tomllib
from urllib.parse import urlsplit

import psycopg
import pytest

from actors import Subscription, open_runtime
from links.sql import Table
from links.testing.pytest_plugin import embedded_pubsub, pubsub_broker
from tests.support.programs import ROOT, python
from tests.support.waiting import PATIENCE

__all__ = ["embedded_pubsub", "pubsub_broker"]


def test_installing_the_library_registers_no_plugin():
    """An entry point would break pytest in any project with a package named `links`."""
    assert "pytest11" not in tomllib.loads((ROOT / "pyproject.toml").read_text())["project"].get("entry-points", {})


@pytest.mark.servers
def test_the_plugin_needs_neither_pytest_trio_nor_an_extra(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)
    (tmp_path / "test_it.py").write_text(
        "import sys\n"
        "def test_it(memory_broker):\n"
        "    assert not {'links.sql', 'links.amqp', 'links.pubsub', 'msgspec', 'pydantic'} & set(sys.modules)\n"
    )
    result = python(tmp_path, "-m", "pytest", "-Werror", "-p", "links.testing.pytest_plugin")
    assert result.returncode == 0, result.stdout + result.stderr


USES_AN_APP = """
from contextlib import asynccontextmanager

import pytest

from actors import App, Job
from links.sql import SqlBroker
from settlement import Backoff

@asynccontextmanager
async def lifespan():
    await sleep(0)
    yield "shared"
    await sleep(0)

app = App(SqlBroker("sqlite:///unused.db"), lifespan=lifespan, loop=LOOP)
MAIL, REPORTS = Job("mail", int), Job("reports", int)

@app.handle(MAIL, max_attempts=6)
@app.handle(REPORTS, max_attempts=6, on_error=Backoff(3 * 3600, maximum=24 * 3600))
async def succeed_on_an_attempt(delivery, shared):
    await sleep(0)
    assert (delivery.attempt, shared) == (delivery.message, "shared")

async def retry_five_times(test, job):
    for attempt in (6, 7):
        await app.publish(job, attempt)
    await test.finished()
    assert (test.dead(job), test.runtime.ledger(job.name).received) == ([7], 12)

async def test_the_default_backoff():
    async with app.testing() as test:
        await retry_five_times(test, MAIL)

@pytest.fixture
async def running():
    async with app.testing() as test:
        yield test

async def test_a_backoff_of_hours_with_a_fixture(running):
    await retry_five_times(running, REPORTS)
"""
SETTINGS = {
    "trio": ["-otrio_mode=true"],
    "asyncio": ["-oasyncio_mode=auto", "-oasyncio_default_fixture_loop_scope=function"],
}


@pytest.mark.servers
@pytest.mark.parametrize("loop", SETTINGS)
def test_the_retries_of_an_app_take_no_real_time(tmp_path, monkeypatch, loop):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)
    (tmp_path / "test_it.py").write_text(f"from {loop} import sleep\nLOOP = {loop!r}\n{USES_AN_APP}")
    result = python(tmp_path, "-m", "pytest", "-Werror", "-p", f"pytest_{loop}.plugin", *SETTINGS[loop])
    assert " 2 passed " in result.stdout, result.stdout + result.stderr
    assert not (tmp_path / "unused.db").exists()


@pytest.mark.pubsub
@pytest.mark.servers
async def test_the_pubsub_fixtures_share_a_service(pubsub_broker, embedded_pubsub):
    sizes = []

    async def handle(delivery):
        sizes.append(embedded_pubsub.size("projects/test-project/subscriptions/jobs"))

    async with open_runtime(Subscription(pubsub_broker.subscription("jobs", create_with_topic="jobs"), handle)) as r:
        await pubsub_broker.publisher("jobs").publish(b"job")
        await r.wait_for("jobs", acked=1, within=PATIENCE)
    assert sizes == [1]


USES_POSTGRES = """
from actors import Subscription, open_runtime
from links.sql import Table
import pytest

@pytest.mark.parametrize("again", range(2))
async def test_it(postgres_broker, postgres_connection, again):
    async def handle(delivery):
        assert delivery.body == b"new"

    await postgres_broker.create(table := Table.standard("jobs"))
    postgres_connection.execute("CREATE TABLE notes (); INSERT INTO jobs (body) VALUES ('new')")
    async with open_runtime(Subscription(postgres_broker.queue(table), handle)) as runtime:
        await runtime.wait_for("jobs", acked=1, within=60)

def test_sqlalchemy(postgres_schema, postgres_connection):
    import asyncio, sqlalchemy
    from sqlalchemy.ext.asyncio import create_async_engine

    async def write():
        async with create_async_engine(postgres_schema, poolclass=sqlalchemy.NullPool).begin() as connection:
            await connection.exec_driver_sql("INSERT INTO jobs VALUES (1)")

    with sqlalchemy.create_engine(postgres_schema, poolclass=sqlalchemy.NullPool).begin() as connection:
        connection.exec_driver_sql("CREATE TABLE jobs (own int)")
    asyncio.run(write())
    assert postgres_connection.execute("SELECT own FROM jobs").fetchall() == [(1,)]
"""


def run_with_postgres(folder, monkeypatch, url):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)
    monkeypatch.setenv("TEST_POSTGRES_URL", url)
    (folder / "test_it.py").write_text(USES_POSTGRES)
    plugins = ["-p", "pytest_trio.plugin", "-p", "links.testing.pytest_plugin"]
    return python(folder, "-m", "pytest", "-Werror", "--showlocals", "-o", "trio_mode=true", *plugins).stdout


@pytest.mark.postgres
@pytest.mark.servers
def test_each_test_gets_a_schema_that_hides_the_existing_tables_and_is_dropped(database, tmp_path, monkeypatch):
    with psycopg.connect(database, autocommit=True) as connection:
        connection.execute(Table.standard("jobs").ddl("postgresql"))
        connection.execute("INSERT INTO jobs (body) VALUES ('real')")
        assert " 3 passed " in run_with_postgres(tmp_path, monkeypatch, database)
        assert connection.execute("SELECT body FROM jobs").fetchall() == [(b"real",)]
        assert connection.execute("SELECT nspname FROM pg_namespace WHERE nspname ~ '^test_'").fetchall() == []


@pytest.mark.costly
@pytest.mark.postgres
@pytest.mark.servers
@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("", " 3 skipped "),
        ("mysql://nobody:hunter2@{}/none", "postgres_server must be a URL"),
        ("postgresql://nobody:hunter2@{}/none", 'role "nobody" does not exist'),
    ],
)
def test_without_a_usable_server_no_password_is_shown(database, tmp_path, monkeypatch, url, expected):
    output = run_with_postgres(tmp_path, monkeypatch, url.format(f"127.0.0.1:{urlsplit(database).port}"))
    assert expected in output
    assert "hunter2" not in output
