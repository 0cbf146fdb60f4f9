"""The page on Django's tasks, followed from `startproject` on."""

import re
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing, contextmanager

import pytest

from tests.support.manual_pages import Page
from tests.support.waiting import PATIENCE, block_until

pytestmark = [pytest.mark.slow, pytest.mark.sqlite]

MODELS = """
from django.db import models

class Order(models.Model):
    item = models.TextField()
    shipped = models.BooleanField(default=False)
"""


@pytest.fixture
def site(project):
    """A new project with the app `shop`, to whose files each block of the page has been added."""
    shutil.rmtree(project.folder)
    project.folder.mkdir()
    assert project.python("-m", "django", "startproject", "mysite", ".").returncode == 0
    project.manage("startapp", "shop")
    project.environment["DJANGO_SETTINGS_MODULE"] = "mysite.settings"
    blocks = ["# settings.py\nINSTALLED_APPS += ['shop']\n", f"# shop/models.py{MODELS}"]
    for block in [*blocks, *Page("django").blocks("python")]:
        name = re.match(r"# (\S+)", block)[1].replace("settings.py", "mysite/settings.py")
        with (project.folder / name).open("a") as file:
            file.write(block)
    project.manage("makemigrations", "shop")
    project.manage("migrate")
    return project


@contextmanager
def running(site, *arguments):
    with subprocess.Popen([sys.executable, *arguments], cwd=site.folder, env=site.environment) as process:
        try:
            yield process
        finally:
            process.terminate()
    assert process.wait(PATIENCE) == 0


def count(site, rows):
    with closing(sqlite3.connect(site.folder / "db.sqlite3", timeout=PATIENCE)) as connection:
        return connection.execute(f"SELECT count(*) FROM {rows}").fetchone()[0]  # noqa: S608


def test_the_page_leads_to_tasks_that_run_and_a_test_that_passes(site):
    assert "Ran 1 test" in site.manage("test")
    site.manage("makemigrations", "--check")
    site.shell("for number in range(20): place_order(str(number))")

    with running(site, "manage.py", "run_tasks", "--concurrency", "4") as process:
        block_until(lambda: count(site, "done_tasks_default") == 20, process)
    assert count(site, "shop_order WHERE shipped") == 20


@pytest.mark.long
def test_an_app_of_ones_own_enqueues_on_a_schedule(site):
    worker = site.folder / "worker.py"
    worker.write_text(worker.read_text().replace("3600", "1"))
    site.shell("Order.objects.create(item='lamp')")
    assert site.python("-m", "actors.cli", "create", "worker:app").returncode == 0

    with running(site, "-m", "actors.cli", "run", "worker:app") as process:
        block_until(lambda: count(site, "shop_order WHERE shipped") == 1, process)
