"""`insert` builds a job's table and its statement once, and reuses them only for rows that they fit."""

import gc
import inspect
import sqlite3
import weakref
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC, datetime
from itertools import count

import pytest

from actors import Job, TrackedJob
from links.errors import PublishNotAccepted
from links.sql import Table, insert
from links.sql.inserting import application_row
from links.sql.tables.table import inserting_module
from links.sql.writing.kept_statements import MAX_FACTS
from tests.support.outbox_fixtures import BOTH, RecordTables, made

pytestmark = pytest.mark.slow

JOBS = Table.standard("jobs")
SHARED = Table("shared", id="id", payload="body", group="queue", generated=("id",))


@pytest.fixture(params=BOTH)
def dialect(request):
    return request.param


@pytest.fixture
def tables(dialect, request, tmp_path):
    tables = made(dialect, tmp_path, request)
    tables.run(*JOBS.ddl_statements(dialect), *SHARED.ddl_statements(dialect))
    return tables


def counting(monkeypatch, owner, name):
    """Return a list that gets an item for each call of a function."""
    calls = []
    function = getattr(owner, name)

    def counted(*arguments, **options):
        calls.append(arguments)
        return function(*arguments, **options)

    monkeypatch.setattr(owner, name, counted)
    return calls


def test_a_jobs_table_and_statement_are_built_once(tables, dialect, monkeypatch):
    job = Job("jobs", int)
    definitions = counting(monkeypatch, Table, "standard")
    statements = counting(monkeypatch, type(inserting_module(dialect).INSERTER), "statement")
    with tables.connection() as connection:
        for number in range(3):
            insert(connection, job, number)
    assert len(definitions) == 1
    assert len(statements) == 1
    assert tables.run("SELECT body FROM jobs ORDER BY id") == [(b"0",), (b"1",), (b"2",)]


def test_each_row_gets_its_own_values_and_result(tables):
    with tables.connection() as connection:
        results = [
            insert(connection, JOBS, b"a", key="first"),
            insert(connection, JOBS, b"b", key="second"),
            insert(connection, JOBS, b"c"),
            insert(connection, JOBS, b"d", return_id=True),
            insert(connection, JOBS, b"e", return_id=True),
            insert(connection, JOBS, b"f"),
        ]
    assert results == [True, True, True, "4", "5", True]
    rows = tables.run("SELECT body, partition_key FROM jobs ORDER BY id")
    assert rows == [(b"a", "first"), (b"b", "second"), (b"c", None), (b"d", None), (b"e", None), (b"f", None)]


def test_a_delayed_row_does_not_use_the_statement_of_one_that_is_due(tables):
    with tables.connection() as connection:
        insert(connection, JOBS, b"now")
        insert(connection, JOBS, b"in two hours", delay=7200)
        insert(connection, JOBS, b"in an hour", delay=3600)
    rows = tables.run(f"SELECT body FROM jobs ORDER BY {JOBS.retry_after}, id")  # noqa: S608 -- a constant
    assert rows == [(b"now",), (b"in an hour",), (b"in two hours",)]


@pytest.mark.parametrize("dialect", BOTH[:1], indirect=True)
def test_each_body_of_a_json_column_is_stored_as_text_unless_that_would_change_it(tables):
    tables.run("CREATE TABLE documents (id INTEGER PRIMARY KEY, body JSON)")
    documents = Table("documents", id="id", payload="body")
    with tables.connection() as connection:
        for body in (b"\xff", b"1.0", b"{}", b"2.0", b"[]"):
            insert(connection, documents, body)
    assert tables.run("SELECT body FROM documents ORDER BY id") == [(b"\xff",), (b"1.0",), ("{}",), (b"2.0",), ("[]",)]


def test_a_table_with_many_groups_keeps_few_statements(tables, dialect):
    groups = [f"group {number}" for number in range(2 * MAX_FACTS)]
    with tables.connection() as connection:
        for group in groups:
            insert(connection, SHARED, b"a", group=group)
        known = inserting_module(dialect).INSERTER.known(connection, SHARED.name)
    assert len(known) <= MAX_FACTS
    assert [group for (group,) in tables.run("SELECT queue FROM shared ORDER BY id")] == groups


@pytest.mark.parametrize("dialect", BOTH[:1], indirect=True)
def test_a_connection_does_not_keep_a_job_alive(tables, dialect):
    tables.run(*Table.standard("reports", tracked=True).ddl_statements(dialect))
    job = TrackedJob("reports", int)
    reference = weakref.ref(job)
    with tables.connection() as connection:
        insert(connection, job, 1)
        del job
        gc.collect()
        assert reference() is None


@dataclass
class Order:
    number: int


def insert_a_mixture(path, connect):
    """Insert rows with and without options, each on the connection from `connect`. Return the results and the rows."""
    numbers = count()
    features = {"priority": True, "unique_key": True, "member": True}
    jobs = Table.standard("jobs", **features)
    orders = Job("jobs", Order, **features)
    numbered = Table("numbered", id="id", payload="body", defaults={"number": lambda: next(numbers)})
    named = Table("named", id="id", payload="body", id_type="text")
    tables = RecordTables(f"sqlite:///{path}")
    tables.run(*(statement for table in (jobs, SHARED, named) for statement in table.ddl_statements("sqlite")))
    tables.run("CREATE TABLE numbered (id INTEGER PRIMARY KEY, body BLOB, number INTEGER)")

    calls = []
    for number in range(3):
        body = str(number).encode()
        options = {"key": "k", "delay": 3600, "id": 100 * (number + 1), "priority": 1, "unique_key": "u"}
        options |= {"member_of": "set", "return_id": True, "headers": {"number": body}}
        options |= {"due": datetime(2100, 1, 1, tzinfo=UTC), "notify": False}
        # `group` is tried below. A table that takes `after` requires it, and so has no call without options to repeat.
        assert {"connection", "table", "body", "group", "after", *options} == {*inspect.signature(insert).parameters}
        for name, value in options.items():
            calls += (jobs, body, {}), (jobs, body, {name: value})
        calls += (orders, Order(number), {}), (orders, Order(-number), {}), (jobs, b"{}", {}), (jobs, b"\xff", {})
        calls += (SHARED, body, {"group": "a"}), (SHARED, body, {"group": "b"}), (numbered, body, {}), (named, body, {})
    results = []
    for table, message, options in calls:
        with connect(tables) as connection:
            results.append(insert(connection, table, message, **options))

    is_delayed = "due > CAST(strftime('%s', 'now') AS REAL) + 1800"
    queries = (
        f"SELECT id, body, headers, partition_key, priority, unique_key, member_of, {is_delayed} FROM jobs",  # noqa: S608
        "SELECT * FROM shared",
        "SELECT * FROM numbered",
        "SELECT body FROM named",
    )
    return results, [tables.run(f"{query} ORDER BY rowid") for query in queries]


def test_inserts_on_one_connection_store_what_they_would_on_a_new_one_each(tmp_path):
    """On SQLite, a call without options repeats an earlier one. A new connection has none to repeat."""
    with closing(sqlite3.connect(tmp_path / "one.db")) as connection:
        on_one = insert_a_mixture(tmp_path / "one.db", lambda _: connection)
    assert on_one == insert_a_mixture(tmp_path / "new.db", RecordTables.connection)


@pytest.mark.parametrize("dialect", BOTH[:1], indirect=True)
def test_only_a_small_body_repeats_an_insert_that_is_still_known(tables, dialect, monkeypatch):
    built = []

    def build(table, body, *arguments, **options):
        built.append(body)
        return application_row(table, body, *arguments, **options)

    monkeypatch.setattr("links.sql.inserting.application_row", build)
    large = b"x" * 100_000
    with tables.connection() as connection:
        for body in (b"first", b"repeated", large):
            insert(connection, JOBS, body)
        inserting_module(dialect).INSERTER.known(connection, JOBS.name).clear()
        insert(connection, JOBS, b"forgotten")
    assert built == [b"first", large, b"forgotten"]
    assert tables.run("SELECT count(*) FROM jobs") == [(4,)]


@pytest.mark.parametrize("dialect", BOTH[:1], indirect=True)
@pytest.mark.parametrize(
    ("change", "error", "text"),
    [
        ("DROP TABLE jobs", PublishNotAccepted, "no table 'jobs'"),
        ("CREATE TRIGGER t BEFORE INSERT ON jobs BEGIN SELECT RAISE(IGNORE); END", PublishNotAccepted, "suppressed"),
        (
            "CREATE TRIGGER t BEFORE INSERT ON jobs BEGIN SELECT RAISE(ABORT, 'shut'); END",
            sqlite3.IntegrityError,
            "shut",
        ),
    ],
    ids=["missing table", "suppressed", "aborted"],
)
def test_a_repeated_insert_fails_as_a_first_one_does(tables, dialect, change, error, text):
    with tables.connection() as connection:
        insert(connection, JOBS, b"a")
        insert(connection, JOBS, b"b")
        connection.execute(change)
        with pytest.raises(error, match=text):
            insert(connection, JOBS, b"c")
        assert not inserting_module(dialect).INSERTER.known(connection, JOBS.name)
