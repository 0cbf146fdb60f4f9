"""The Django and FastAPI programs of docs/recipes.md, as real processes on PostgreSQL."""

import re
import signal
import socket
from contextlib import contextmanager

import httpx  # noqa: ASYNC127 -- the client that the tests lock
import psycopg
import pytest

from tests.docs.processes import running, succeed, wait_until
from tests.support.manual_pages import Page

pytestmark = [pytest.mark.postgres, pytest.mark.servers]

SETTINGS = """
import os, psycopg
url = psycopg.conninfo.conninfo_to_dict(os.environ["DATABASE_URL"])
database = {{"ENGINE": "django.db.backends.postgresql", "NAME": url.pop("dbname"), "OPTIONS": url}}
DATABASES, INSTALLED_APPS = {{"default": database | {options}}}, ["shop"]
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

from shop.jobs import place_order

with transaction.atomic():
    place_order("rolled back")
    transaction.set_rollback(True)
for number in range(12):
    place_order(f"lamp {number}")
"""
CLOSING_WORKER = """
import os, psycopg, worker
from settlement import DeadLetter

def app():
    worker.django.setup()
    from django.db import connection
    from shop import jobs

    def ship(delivery, original=jobs.ship):
        original(delivery)
        with psycopg.connect(os.environ["DATABASE_URL"]) as other:
            other.execute("SELECT pg_terminate_backend(%s, 30000)", [connection.connection.info.backend_pid])

    jobs.ship, worker.Backoff = ship, DeadLetter
    return worker.app()
"""
"""The recipe, except that the server closes Django's connection after every job, and no failure is retried."""


@pytest.fixture
def connection(database, tmp_path, monkeypatch):
    """Save the page's files, and yield a connection to their database."""
    monkeypatch.setenv("DATABASE_URL", database)
    for block in Page("recipes").blocks("python"):
        path = tmp_path / re.match(r"# (\S+)\n", block)[1]
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(block)
    with psycopg.connect(database, autocommit=True) as connection:
        yield connection


def count(connection, rows):
    return connection.execute(f"SELECT count(*) FROM {rows}").fetchone()[0]  # noqa: S608 -- constants


def work_off_twelve_orders(folder, connection, monkeypatch, options):
    """Return how many orders were shipped and how many were dead-lettered, and the worker's log."""
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")
    for name, text in {
        "settings.py": SETTINGS.format(options=options),
        "closing.py": CLOSING_WORKER,
        "shop/__init__.py": "",
        "shop/migrations/__init__.py": "",
        "shop/models.py": MODELS,
    }.items():
        (folder / name).write_text(text)
    succeed(folder, "-c", SHOP)
    assert count(connection, "jobs") == 12
    with running(folder, "-m", "actors.cli", "run", "closing:app") as worker:
        wait_until(lambda: count(connection, "jobs") == 0, worker)
        worker.send_signal(signal.SIGTERM)
        assert worker.wait(30) == 0
    return count(connection, "shop_order WHERE shipped"), count(connection, "dead_jobs"), (folder / "log").read_text()


@pytest.mark.parametrize("options", [{}, {"CONN_MAX_AGE": 600, "CONN_HEALTH_CHECKS": True}], ids=["default", "reused"])
@pytest.mark.costly
def test_django_jobs_go_on_after_the_server_closes_a_connection(connection, options, tmp_path, monkeypatch):
    shipped, dead, log = work_off_twelve_orders(tmp_path, connection, monkeypatch, options)
    assert (shipped, dead) == (12, 0), log


def test_django_jobs_are_dead_lettered_without_close_old_connections(connection, tmp_path, monkeypatch):
    worker = tmp_path / "worker.py"
    worker.write_text(worker.read_text().replace("close_old_connections()", "pass"))
    shipped, dead, log = work_off_twelve_orders(tmp_path, connection, monkeypatch, {})
    assert dead == 12 - shipped > 0
    assert "the connection is closed" in log


@contextmanager
def fastapi_service(folder):
    """Create the tables, and yield the service on Hypercorn's asyncio worker and a client for it."""
    succeed(folder, "-m", "actors.cli", "create", "service:orders")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url, fd = f"http://127.0.0.1:{listener.getsockname()[1]}", listener.fileno()
        command = "-m", "hypercorn", "--workers", "0", "--bind", f"fd://{fd}", "service:app"
        with (
            running(folder, *command, pass_fds=[fd]) as server,
            httpx.Client(base_url=url, trust_env=False, timeout=30) as client,
        ):
            assert client.get("/live").status_code == 200
            yield server, client


def test_fastapi_ships_an_order_and_stops_on_sigterm(connection, tmp_path):
    with fastapi_service(tmp_path) as (server, client):
        assert client.post("/orders", json={"item": "lamp"}).status_code == 202
        assert server.stdout.readline() == "shipping lamp\n"
        server.send_signal(signal.SIGTERM)
        assert server.wait(30) == 0
    assert (count(connection, "orders"), count(connection, "dead_orders")) == (0, 0)


def test_the_liveness_probe_fails_once_the_runtime_has_failed(connection, tmp_path):
    service = tmp_path / "service.py"
    service.write_text(service.read_text().replace("Backoff", "FailFast").replace("message.item", "message.missing"))
    with fastapi_service(tmp_path) as (server, client):
        connection.execute("""INSERT INTO orders (body) VALUES ('{"item": "lamp"}')""")
        wait_until(lambda: client.get("/live").status_code == 503, server)
    assert count(connection, "orders") == 1
