"""Follows a Django project into its tests and out again, in a process of its own, because the settings are global.

The argument is the URL of the project's database. The output has the result of each step.
"""

import json
import sys
from importlib import import_module
from urllib.parse import urlsplit

import django
import trio
from django.conf import settings
from django.db import connection
from django.test import SimpleTestCase, utils

from actors import App, Job, connected
from links.errors import LinkRefused
from links.sql import Inbox, InboxTable, SqlBroker, insert, transaction
from settlement.groups import leaves
from tests.support.waiting import PATIENCE

URL = urlsplit(sys.argv[1])
SHIP = Job("ship", str)
handled = []
results = {}

# All of this is declared before Django has any settings.
broker = SqlBroker.from_django()
app = App(broker, pauses=broker.pauses())
inbox = Inbox(InboxTable.standard("seen"), broker)


async def ship(delivery):
    async with transaction(delivery):
        handled.append(delivery.message)


tracked = inbox.tracked(ship, consumer="ship", id=lambda delivery: delivery.message)
app.handle(SHIP, concurrency=2)(tracked)


def url_of(name):
    return f"sqlite:///{name}" if URL.scheme == "sqlite" else URL._replace(path=f"/{name}").geturl()


async def outcome(function, *arguments):
    """Return the text of the refusal, or None."""
    refusal = None
    try:
        await function(*arguments)
    except* LinkRefused as group:
        refusal = str(next(iter(leaves(group))))
    return refusal


async def publish(through, message):
    other = App(through)
    async with other.open(consume=False):
        await other.publish(SHIP, message)


async def create():
    async with app.open(consume=False, create=True):
        pass


async def work(count):
    handled.clear()
    async with app.open() as runtime:
        await runtime.wait_for("ship", acked=count, within=PATIENCE)
    return [*handled]


async def in_a_test_without_a_database():
    class Test(SimpleTestCase):
        pass

    Test.setUpClass()
    try:
        return await outcome(create)
    finally:
        Test.doClassCleanups()


async def main():
    results["before the settings"] = await outcome(create)
    engine = {"sqlite": "sqlite3", "mariadb": "mysql"}.get(URL.scheme, URL.scheme)
    if engine == "mysql":
        import_module("pymysql").install_as_MySQLdb()
    name = URL.path[1:]
    login = {"HOST": URL.hostname or "", "PORT": URL.port, "USER": URL.username, "PASSWORD": URL.password}
    tests = {"NAME": f"{name}.test"} if engine == "sqlite3" else {}
    database = {"ENGINE": f"django.db.backends.{engine}", "NAME": name, "TEST": tests, **login}
    settings.configure(DATABASES={"default": database})
    django.setup()
    await create()
    await publish(broker, "real")

    early = SqlBroker(url_of(name))
    async with connected(early):
        utils.setup_test_environment()
        results["a test without a database"] = await in_a_test_without_a_database()
        old = utils.setup_databases(verbosity=0, interactive=False)
        results["publishing through an open broker"] = await outcome(early.publisher(SHIP).publish, b'"wrong"')
    try:
        results["publishing"] = await outcome(publish, SqlBroker(url_of(name)), "wrong")
        results["creating"] = await outcome(SqlBroker(url_of(name)).create, SHIP)
        await create()
        insert(connection, SHIP, "inserted")
        results["first test"] = await work(1)
        await publish(SqlBroker(url_of(connection.settings_dict["NAME"])), "through the URL of the copy")
        results["second test"] = await work(1)
    finally:
        utils.teardown_databases(old, verbosity=0)
        utils.teardown_test_environment()
    results["afterwards"] = await work(1)


trio.run(main)
json.dump(results, sys.stdout)
