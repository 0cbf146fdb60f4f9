"""The Django and FastAPI programs of docs/recipes.md, as real processes on PostgreSQL."""

import re
import shutil
import signal
import sys

import psycopg
import pytest

from actors import Job
from links.sql import Table, insert_many
from tests.docs.processes import running, succeed
from tests.support.manual_pages import Page
from tests.support.programs import ROOT, python
from tests.support.recipes import COMBINED, Store, carrier, count, save_files
from tests.support.waiting import block_until

pytestmark = [pytest.mark.postgres, pytest.mark.servers]

SETTINGS = """
import os, psycopg
url = psycopg.conninfo.conninfo_to_dict(os.environ["DATABASE_URL"])
database = {"ENGINE": "django.db.backends.postgresql", "NAME": url.pop("dbname"), "OPTIONS": url, "CONN_MAX_AGE": 60}
DATABASES, INSTALLED_APPS = {"default": database}, ["shop"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
"""
MODELS = """
from django.db import models

class Order(models.Model):
    item = models.TextField()
    shipped = models.BooleanField(default=False)
"""
SHOP = """
import pathlib, django
from django.core.management import call_command
from django.db import transaction

django.setup()
recipe = pathlib.Path("shop/migrations/0002_jobs.py").rename("later")
call_command("makemigrations", "shop")
recipe.rename("shop/migrations/0002_jobs.py")
call_command("migrate")
call_command("migrate", "shop", "0001")
assert not {"ship", "dead_ship"} & {*django.db.connection.introspection.table_names()}
call_command("migrate")

from shop.jobs import place_order

with transaction.atomic():
    place_order("rolled back")
    transaction.set_rollback(True)
for number in range(12):
    place_order(f"lamp {number}")
"""
CLOSING_WORKER = """
import os, psycopg
from django.db import connection
from django.db.models import QuerySet
from worker import app

def update(self, original=QuerySet.update, **values):
    original(self, **values)
    with psycopg.connect(os.environ["DATABASE_URL"]) as other:
        other.execute("SELECT pg_terminate_backend(%s, 30000)", [connection.connection.info.backend_pid])

QuerySet.update = update
"""
"""The recipe, except that the server closes Django's connection after every job."""


@pytest.fixture
def connection(database, monkeypatch):
    monkeypatch.setenv("DATABASE_URL", database)
    with psycopg.connect(database, autocommit=True) as connection:
        yield connection


def add_handler_option(path, option):
    text = path.read_text()
    assert text.count("handle(SHIP, ") == 1
    path.write_text("import settlement\n" + text.replace("handle(SHIP, ", f"handle(SHIP, {option}, "))


def place_twelve_orders(folder, connection, monkeypatch):
    """Set up the Django recipe, in which nothing is retried."""
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")
    save_files(folder)
    add_handler_option(folder / "worker.py", "on_error=settlement.DeadLetter()")
    for name, text in {
        "settings.py": SETTINGS,
        "closing.py": CLOSING_WORKER,
        "shop/__init__.py": "",
        "shop/migrations/__init__.py": "",
        "shop/models.py": MODELS,
    }.items():
        (folder / name).write_text(text)
    succeed(folder, "-c", SHOP)
    assert count(connection, "ship") == 12


def work_off_twelve_orders(folder, connection, monkeypatch):
    """Return how many orders were shipped and how many were dead-lettered, and the worker's log."""
    place_twelve_orders(folder, connection, monkeypatch)
    with running(folder, "-m", "actors.cli", "run", "closing:app") as process:
        block_until(lambda: count(connection, "ship") == 0, process)
        process.send_signal(signal.SIGTERM)
        assert process.wait(30) == 0
    return count(connection, "shop_order WHERE shipped"), count(connection, "dead_ship"), (folder / "log").read_text()


def test_django_jobs_go_on_after_the_server_closes_a_connection(connection, tmp_path, monkeypatch):
    shipped, dead, log = work_off_twelve_orders(tmp_path, connection, monkeypatch)
    assert (shipped, dead) == (12, 0), log


RUNNERS = {
    "django": ["django", "test", "--noinput"],
    "pytest": ["pytest", "-ppytest_django.plugin", "-Werror"],
}
PARALLEL_RUNNERS = {
    "django": [*RUNNERS["django"], "--parallel=2"],
    "pytest": [*RUNNERS["pytest"], "-pxdist.plugin", "-n2"],
}


LEAVING_ROWS = """
from django.db import connection, transaction
from django.test import TransactionTestCase

from links.sql import InboxTable
from shop.jobs import place_order
from worker import app

SEEN = InboxTable.standard("seen")


class LeavingRows(TransactionTestCase):
    def test_one(self):
        with app.testing(broker=app.broker):
            pass
        place_order("a job that nobody handles")
        with connection.cursor() as cursor:
            cursor.execute(SEEN.ddl("postgresql"))
        with transaction.atomic():
            assert SEEN.record(connection, consumer="ship", id=1)

    test_two = test_one
"""


@pytest.mark.long
@pytest.mark.parametrize("runners", [RUNNERS, pytest.param(PARALLEL_RUNNERS, marks=pytest.mark.long)])
def test_the_recipes_test_passes_and_leaves_the_development_jobs_alone(runners, connection, tmp_path, monkeypatch):
    place_twelve_orders(tmp_path, connection, monkeypatch)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTEST_ADDOPTS", "")
    shutil.copy(tmp_path / "shop" / "test_shipping.py", tmp_path / "shop" / "test_again.py")
    (tmp_path / "shop" / "test_leaving_rows.py").write_text(LEAVING_ROWS)
    for runner in runners.values():
        done = python(tmp_path, "-m", *runner)
        assert done.returncode == 0, done.stdout + done.stderr
        assert re.search(r"Ran 4 tests|4 passed", done.stdout + done.stderr)
    assert count(connection, "ship WHERE attempt = 1") == 12


RESTARTING = """
import itertools, restarting, time
from actors import App, Job
from links.sql import SqlBroker

restarting.calls = itertools.count(995)
app = App(SqlBroker({url!r}))
# The command waits 0.1 s for a repeat of the signal, in which an empty handler would finish every job.
app.handle(Job("ship", int), middleware=[restarting.restart])(lambda delivery: time.sleep(0.02))
"""


def test_a_worker_that_restarts_itself_uses_no_attempts(connection, database, tmp_path):
    save_files(tmp_path)
    (tmp_path / "leaky.py").write_text(RESTARTING.format(url=database))
    connection.execute(Table.standard("ship").ddl("postgresql"))
    insert_many(connection, Job("ship", int), range(500))
    succeed(tmp_path, "-m", "actors.cli", "run", "leaky:app")
    assert 0 < count(connection, "ship") <= 494
    assert count(connection, "ship WHERE attempt > 1") == 0


@pytest.fixture
def store(connection, tmp_path):
    """The FastAPI recipe, migrated."""

    def programs(name):
        return [sys.executable, "-m", "actors.cli" if name == "trio-settlement" else name]

    with carrier() as url:
        store = Store(tmp_path, programs, PYTHONPATH=str(ROOT), CARRIER_URL=url)
        store.migrate()
        yield store


@pytest.mark.long
def test_fastapi_commits_a_job_with_its_order_and_either_process_ships_it(store, connection):
    store.ship_an_order(connection)
    with store.serving(*COMBINED) as (server, client):
        assert client.post("/orders", json={"item": "sofa"}).status_code == 202
        block_until(lambda: count(connection, "parcels") == 2, server)
        assert client.get("/live").status_code == 200
        server.send_signal(signal.SIGTERM)
        assert server.wait(30) == 0
    assert (count(connection, "ship"), count(connection, "dead_ship")) == (0, 0)


@pytest.mark.long
def test_the_testing_guide_tests_the_fastapi_recipe(store, connection):
    (block,) = Page("testing").blocks("py")
    (store.folder / "test_store.py").write_text(block)
    store.environment.update(PYTEST_DISABLE_PLUGIN_AUTOLOAD="1", PYTEST_ADDOPTS="")
    store.run("pytest", "-pasyncio", "-oasyncio_mode=auto", "test_store.py")
    assert count(connection, "parcels") == 1


@pytest.mark.long
def test_the_liveness_probe_fails_once_the_runtime_has_failed(store, connection):
    add_handler_option(store.folder / "store" / "worker.py", "on_error=settlement.FailFast()")
    with store.serving(*COMBINED) as (server, client):
        assert client.get("/live").status_code == 200
        connection.execute("""INSERT INTO ship (body) VALUES ('{"order_id": 1}')""")  # there is no such order
        block_until(lambda: client.get("/live").status_code == 503, server)
    assert count(connection, "ship") == 1
