"""Install the library as a user does, outside the checkout and without the locks, and use it on real servers.

Each test installs only its own extras into a new environment, so that no other package hides a missing dependency.
"""

import os
import re
import shutil
import sqlite3
import subprocess
import sys
from contextlib import chdir, closing
from pathlib import Path

import psycopg
import pytest
import trio
from hatchling.build import build_wheel
from pymysql.constants import CLIENT
from uv import find_uv_bin

from tests.install.job import table
from tests.servers.pubsub import running_emulator
from tests.support import mysql_fixtures, recipes
from tests.support.availability import skip_if_unavailable
from tests.support.manual_pages import Page
from tests.support.rabbitmq_fixtures import DEFAULT_VERSION, shapes

pytestmark = [pytest.mark.servers, pytest.mark.slow]
ROOT = Path(__file__).parents[2]
LONG_VARIANTS = ("lowest", "git")


class Environment:
    """A new virtual environment, in a folder that holds copies of the job and the examples."""

    def __init__(self, folder, variant):
        self.folder, self.variant, self.python = folder, variant, folder / ".venv" / "bin" / "python"
        shutil.copytree(ROOT / "examples", folder / "examples")
        shutil.copy(Path(__file__).with_name("job.py"), folder)
        self.run(find_uv_bin(), "venv", "--python", sys.executable, *(["--seed"] if variant == "git" else []))

    def run(self, *command):
        environment = {name: value for name, value in os.environ.items() if name not in ("PYTHONPATH", "VIRTUAL_ENV")}
        done = subprocess.run(
            command, cwd=self.folder, env=environment, check=False, capture_output=True, text=True, timeout=600
        )
        sys.stderr.write(done.stderr)  # on failure, pytest shows which versions were installed
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def add(self, *requirements):
        self.run(find_uv_bin(), "pip", "install", "--python", self.python, "--link-mode=copy", *requirements)

    def install(self, extra=""):
        name = f"trio-settlement[{extra}]"
        if self.variant == "git":
            self.run(self.python, "-m", "pip", "install", f"{name} @ git+{ROOT.as_uri()}")
            return
        if self.variant == "lowest":
            extras = [f"--extra={each}" for each in extra.split(",") if each]
            self.add("--resolution=lowest-direct", "-r", ROOT / "pyproject.toml", *extras)
        with chdir(ROOT):
            wheel = self.folder / build_wheel(str(self.folder))
        self.add(f"{name} @ {wheel.as_uri()}")

    def check_job(self, transport, address, name="jobs"):
        self.run(self.python, "job.py", transport, address, name)

    def check_example(self, name, *arguments):
        self.add("rich")
        assert self.run(self.python, "-m", f"examples.{name}", *arguments).strip().splitlines()[-1] == "ledger balances"


@pytest.fixture(params=["newest", *(pytest.param(each, marks=pytest.mark.long) for each in LONG_VARIANTS)])
def environment(request, tmp_path):
    return Environment(tmp_path, request.param)


@pytest.mark.long
@pytest.mark.sqlite
def test_sqlite(environment, tmp_path):
    with closing(sqlite3.connect(tmp_path / "jobs.db")) as connection:
        connection.executescript(table("jobs").ddl("sqlite"))
    environment.install()
    environment.check_job("sql", "sqlite:///jobs.db")
    environment.check_example("orders")


@pytest.mark.long
@pytest.mark.memory
def test_command(environment, tmp_path):
    (tmp_path / "shop.py").write_text(
        "from actors import Subscription\n"
        "from links.memory import MemoryBroker\n"
        "async def ship(delivery): ...\n"
        "app = Subscription(MemoryBroker().queue('orders'), ship)\n"
    )
    command = (environment.python.with_name("trio-settlement"), "stats", "shop:app")
    environment.install()
    with pytest.raises(AssertionError, match="needs the 'cli' extra"):
        environment.run(*command)
    environment.install("cli")
    assert "orders" in environment.run(*command)


@pytest.mark.memory
@pytest.mark.long
def test_a_scheduled_job(environment, tmp_path):
    shutil.copy(Path(__file__).with_name("scheduled_job.py"), tmp_path)
    environment.install("cron,json")
    environment.run(environment.python, "scheduled_job.py")


@pytest.mark.postgres
def test_postgres(environment, database):
    with psycopg.connect(database) as connection:
        connection.execute(table("jobs").ddl("postgresql"))
    environment.install("postgres")
    environment.check_job("sql", database)
    environment.check_example("own_table", "--url", database)


@pytest.mark.postgres
@pytest.mark.long
@pytest.mark.parametrize("source", ["newest", "git"])
def test_the_tutorial(source, database, tmp_path, monkeypatch):
    environment, tutorial = Environment(tmp_path, source), Page("tutorial")
    monkeypatch.setenv("DATABASE_URL", database)
    for code in tutorial.blocks("python"):
        (tmp_path / code.split()[1]).write_text(code)
    environment.install(re.search(r"trio-settlement\[(.*)\]", tutorial.text)[1])
    environment.add("pytest-trio")
    command = environment.python.with_name("trio-settlement")
    environment.run(command, "create", "orders:app")
    assert [environment.run(environment.python, "main.py")] == tutorial.blocks("text")
    environment.run(command, "check", "orders:app", "--strict")
    assert "LookupError" in environment.run(command, "dead", "list", "orders:app")
    assert "1 passed" in environment.run(environment.python, "-m", "pytest", "-o", "trio_mode=true", "test_orders.py")


@pytest.mark.postgres
@pytest.mark.long
def test_the_fastapi_recipe(environment, database, tmp_path):
    environment.install("cli,postgres")
    environment.add(*recipes.INSTALL[2:])
    with recipes.carrier() as url, psycopg.connect(database, autocommit=True) as connection:
        variables = {"DATABASE_URL": database, "CARRIER_URL": url}
        store = recipes.Store(tmp_path, lambda name: [environment.python.with_name(name)], **variables)
        store.migrate()
        store.run("alembic", "check")
        store.ship_an_order(connection)


@pytest.mark.mysql
@pytest.mark.costly
@pytest.mark.long
def test_mysql(environment, mysql_database):
    with (
        mysql_fixtures.connect(mysql_database, client_flag=CLIENT.MULTI_STATEMENTS) as connection,
        connection.cursor() as cursor,
    ):
        cursor.execute(table("jobs").ddl("mysql"))
    environment.install("mysql")
    environment.check_job("sql", mysql_database)


@pytest.mark.amqp
@shapes(DEFAULT_VERSION, "quorum")
@pytest.mark.long
def test_rabbitmq(environment, rabbit):
    name = trio.run(rabbit.queue)
    trio.run(rabbit.declare, f"dead_{name}")
    environment.install("amqp")
    environment.check_job("amqp", rabbit.url, name)
    # The example's queues have fixed names, so it gets a virtual host of its own.
    trio.run(rabbit.put, f"vhosts/{name}", {})
    trio.run(rabbit.put, f"permissions/{name}/{rabbit.user}", dict.fromkeys(("configure", "write", "read"), ".*"))
    environment.check_example("amqp_orders", "--url", f"{rabbit.url}/{name}")


@pytest.mark.pubsub
@pytest.mark.long
def test_pubsub(environment):
    with skip_if_unavailable("the Pub/Sub emulator"), running_emulator() as emulator:  # the example's names are fixed
        environment.install("pubsub")
        environment.check_job("pubsub", emulator)
        environment.check_example("pubsub_orders", "--emulator", emulator)
