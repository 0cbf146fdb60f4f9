"""Django's own runner on a project whose real SQLite database has a job."""

import sqlite3
from contextlib import closing

import pytest

from links.sql import Table
from tests.support.programs import python

pytestmark = pytest.mark.slow

PROJECT = {
    # Before version 6, a worker that is not forked finds its clone only if the test database has this name.
    "settings.py": """
SECRET_KEY = "x"
INSTALLED_APPS = ["shop"]
copy = {"NAME": "default.sqlite3"}
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "real.db", "TEST": copy}}
""",
    "manage.py": """
import multiprocessing, os, sys
from django.core.management import execute_from_command_line

os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
if __name__ == "__main__":
    multiprocessing.set_start_method("spawn")
    execute_from_command_line(sys.argv)
""",
    "worker.py": """
from actors import App, Job, TrackedJob
from links.sql import SqlBroker

SHIP = Job("ship", int)
app = App(SqlBroker.from_django())
shipped = []
app.handle(SHIP)(lambda delivery: shipped.append(delivery.message))
PACK = TrackedJob("pack", int)
app.add(PACK)
""",
    "shop/__init__.py": "",
    "shop/migrations/__init__.py": "",
    "shop/migrations/0001_jobs.py": """
from django.db import migrations
from links.sql import Table

class Migration(migrations.Migration):
    operations = [migrations.RunSQL(Table.standard("ship").ddl_statements("sqlite"))]
""",
    "test_shipping.py": """
from django.db import connection
from django.test import TransactionTestCase
from links.sql import cancel, insert
from worker import PACK, SHIP, app, shipped

class Ordinary(TransactionTestCase):
    def test_one(self):
        shipped.clear()
        with app.testing(broker=app.broker) as test:
            insert(connection, SHIP, 2)
            test.finished()
        assert shipped == [2]
        insert(connection, SHIP, 3)  # This is left for the flush.
        cancel(connection, insert(connection, PACK, 4))  # So is its history.

    test_two = test_one

class Serialized(Ordinary):
    serialized_rollback = True

class SomeApps(Ordinary):
    available_apps = ["shop"]
""",
    "test_plain.py": """
import unittest
from unittest import mock
import trio
from django.db import connection, transaction
from django.test import utils
from actors import App
from links.errors import LinkRefused
from links.sql import InboxTable, SqlBroker, Table, cancel, insert, insert_many, replace
from worker import SHIP

async def publish(broker):
    app = App(broker)
    async with app.open(consume=False):
        await app.publish(SHIP, 2)

KEYED = Table.standard("ship", unique_key=True)
WRITES = [
    lambda: insert(connection, SHIP, 2),
    lambda: insert_many(connection, SHIP, [2]),
    lambda: replace(connection, KEYED, "key", b"2"),
    lambda: cancel(connection, KEYED, "key"),
    lambda: InboxTable.standard("inbox").record(connection, consumer="shipping", id=2),
]

class Plain(unittest.TestCase):
    def test_writes_are_refused(self):
        for write in WRITES:
            with self.assertRaises(LinkRefused), transaction.atomic():
                write()

    def test_brokers_are_refused(self):
        for broker in (SqlBroker.from_django(), SqlBroker("sqlite:///real.db")):
            with self.assertRaises(LinkRefused):
                trio.run(publish, broker)

    def test_without_the_private_class(self):
        with mock.patch.dict(vars(utils)):
            del utils._TestState
            self.test_brokers_are_refused()

    def test_without_its_attribute(self):
        with mock.patch.multiple(utils, _TestState=object, setup_test_environment=lambda: None):
            self.test_brokers_are_refused()
""",
    "test_in_memory.py": """
import logging
from django.test import TestCase, TransactionTestCase
from actors import App, Job
from links.sql import SqlBroker
from settlement import DeadLetter

JOB = Job("job", str)
app = App(SqlBroker.from_django())

@app.handle(JOB)
def handle(delivery):
    if delivery.message == "raise":
        raise LookupError
    return DeadLetter() if delivery.message == "give up" else None

class InTransaction(TestCase):
    advised = 1

    def advice(self, message):
        with self.assertLogs("trio_settlement") as logs, self.assertRaises(ZeroDivisionError) as failure:
            logging.getLogger("trio_settlement").info("started")
            with app.testing() as test:
                test.publish(JOB, message)
                test.finished()
                1 / 0
        notes = getattr(failure.exception, "__notes__", [])
        return [sum("TransactionTestCase" in each for each in texts) for texts in (logs.output, notes)]

    def test_only_a_failed_job_brings_advice(self):
        self.assertEqual(self.advice("succeed"), [0, 0])
        for message in ("raise", "give up"):
            self.assertEqual(self.advice(message), [self.advised] * 2)

    def test_a_job_may_be_meant_to_fail(self):
        with app.testing() as test:
            test.publish(JOB, "raise")
            test.finished()
        assert test.dead(JOB) == ["raise"]

class OutsideTransaction(TransactionTestCase):
    advised = 0
    advice = InTransaction.advice
    test_no_job_brings_advice = InTransaction.test_only_a_failed_job_brings_advice
""",
}


def run_tests(folder, *arguments, files=None):
    """Run the project's tests, check that they pass and leave the real database alone, and return the output."""
    (folder / "shop" / "migrations").mkdir(parents=True)
    for name, text in (PROJECT | (files or {})).items():
        (folder / name).write_text(text)
    with closing(sqlite3.connect(folder / "real.db", isolation_level=None)) as real:
        real.executescript(Table.standard("ship").ddl("sqlite"))
        real.execute("INSERT INTO ship (body) VALUES (?)", [b"1"])
        done = python(folder, "manage.py", "test", "--noinput", *arguments)
        assert done.returncode == 0, done.stderr
        assert real.execute("SELECT body FROM ship").fetchall() == [(b"1",)]
    return done.stderr


def test_nothing_reaches_a_database_that_the_runner_has_not_copied(tmp_path):
    assert "Ran 4 tests" in run_tests(tmp_path, "test_plain")


def test_a_job_that_fails_in_memory_beside_the_tests_transaction_brings_advice(tmp_path):
    assert "Ran 3 tests" in run_tests(tmp_path, "test_in_memory")


def test_every_flush_removes_the_inserted_jobs(tmp_path):
    assert "Ran 6 tests" in run_tests(tmp_path, "test_shipping")


@pytest.mark.long
@pytest.mark.parametrize("package", ["", "import worker"], ids=["broker of the tests", "broker of an installed app"])
def test_parallel_workers_that_are_not_forked_use_their_own_files(tmp_path, package):
    assert "Ran 6 tests" in run_tests(tmp_path, "test_shipping", "--parallel=2", files={"shop/__init__.py": package})
    assert [*tmp_path.glob("default*")] == []
