"""Plain SQL for the handlers' effects and the inboxes' records, on the server or in a SQLite file beside it."""
# ruff: noqa: S608 -- the names in the statements are the lab's own

import re
import sqlite3
from contextlib import closing, contextmanager

from links.sql import SqlBroker
from tests.chaos.app.sql import effects_table, inbox_table, side_file

TIMEOUT = 30
_SERIAL = {"postgresql": "bigserial", "sqlite": "INTEGER"} | dict.fromkeys(
    ["mysql", "mariadb"], "bigint AUTO_INCREMENT"
)


@contextmanager
def session_of(connection):
    """Yield a function that runs a statement and returns its rows, and close the connection afterwards."""
    with closing(connection), closing(connection.cursor()) as cursor:

        def execute(statement):
            cursor.execute(statement)
            return list(cursor.fetchall()) if cursor.description else []

        yield execute


@contextmanager
def side_session(configuration, folder):
    path = side_file(configuration, folder)
    is_new = not path.exists()
    with session_of(sqlite3.connect(path, isolation_level=None, timeout=TIMEOUT)) as execute:
        if is_new:
            execute("PRAGMA journal_mode = WAL")
        yield execute


def create_effects(execute, configuration, dialect):
    columns = f"id {_SERIAL[dialect]} PRIMARY KEY, message text, padding text"
    execute(f"CREATE TABLE {effects_table(configuration)} ({columns})")
    for statement in inbox_table(configuration).ddl_statements(dialect) if configuration.inbox else ():
        execute(statement)


def create_limits(execute, dialect):
    script = SqlBroker("sqlite:///never-opened.db").limits().ddl(dialect)
    for statement in re.split(r";$", script, flags=re.MULTILINE)[:-1]:
        execute(statement)


def read_effects(execute, configuration):
    """Return the ids of the effects in the order in which they were written, and the ids in the inbox."""
    effects = execute(f"SELECT message FROM {effects_table(configuration)} ORDER BY id")
    records = execute(f"SELECT message_id FROM {inbox_table(configuration).name}") if configuration.inbox else []
    return [each for (each,) in effects], [each.decode() if isinstance(each, bytes) else each for (each,) in records]
