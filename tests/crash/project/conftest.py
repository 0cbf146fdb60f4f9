import sqlite3
from contextlib import closing

import django
import pytest
from django.conf import settings
from fakes import World

pytest_plugins = ["links.testing.pytest_plugin"]


@pytest.fixture(scope="session")
def orm_database(tmp_path_factory):
    path = tmp_path_factory.mktemp("orm") / "shop.db"
    settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": path}})
    django.setup()
    return path


@pytest.fixture
def world(orm_database, sqlite_connection):
    """A new gateway and store. Django's database and the broker's each have an empty table `paid`."""
    with closing(sqlite3.connect(orm_database, isolation_level=None, timeout=0)) as connection:
        connection.execute("DROP TABLE IF EXISTS paid")
        for each in (connection, sqlite_connection):
            each.execute("CREATE TABLE paid (id integer)")
        yield World(orm_database, [connection, sqlite_connection])
