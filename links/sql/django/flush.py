"""Has Django's flush between two tests also empty the tables that `insert` and `record` have written.

Django flushes only the tables of its models. A job that one test has inserted would have every later `App.testing`
refused, and an inbox record would make a later test skip its writes.
"""

from __future__ import annotations

from importlib import import_module
from typing import Any, Final

from links.sql.django.while_testing import are_running

_WRITTEN: Final[dict[str, set[str]]] = {}
"""By the alias of a database, the tables that have been written since it was last flushed."""


def note_written(alias: str, table: str) -> None:
    """Note that a table is written through one of Django's connections. Outside Django's tests, do nothing."""
    if are_running():
        _WRITTEN.setdefault(alias, set()).add(table)
        import_module("django.db.models.signals").post_migrate.connect(_after_flush, dispatch_uid=__name__)


def _after_flush(using: str, **arguments: Any) -> None:
    """Empty the written tables. Django sends this signal after a flush, and with a `plan` after a migration."""
    if "plan" in arguments or not are_running():
        return
    written = _WRITTEN.pop(using, None)
    if not written:
        return
    connection = import_module("django.db").connections[using]
    # That leaves out a qualified name, which on MySQL can belong to another database than the tests' own.
    tables = written.intersection(connection.introspection.table_names())
    with connection.cursor() as cursor:
        for table in tables:
            cursor.execute(f"DELETE FROM {connection.ops.quote_name(table)}")  # noqa: S608 -- it is quoted
