"""`insert_many`. See `test_insert_adapters.py` for other kinds of connection."""

from datetime import UTC, datetime

import attrs
import psycopg
import pytest

from links.errors import OperationFailed
from links.sql import NOW, Table, insert, insert_many
from tests.support.outbox_fixtures import BOTH, made

pytestmark = pytest.mark.slow

JOBS = Table.standard("jobs", priority=True)
DUE = datetime(2031, 1, 2, 3, 4, 5, 678, tzinfo=UTC)
ROWS = attrs.evolve(JOBS, payload=None, defaults={"body": b"default"})


@pytest.fixture(params=BOTH)
def tables(request, tmp_path):
    tables = made(request.param, tmp_path, request)
    tables.run(JOBS.ddl_statements(request.param)[0])
    return tables


def test_it_writes_the_rows_that_single_inserts_write(tables):
    tables.run(
        "ALTER TABLE jobs ADD note varchar(20)", "ALTER TABLE jobs ADD amount integer", "ALTER TABLE jobs ADD doc json"
    )
    rows = [{"note": "a", "amount": None}, {"amount": 1, "note": None}, {"amount": None}, {"doc": {"a": 1}}, {}]
    cases = [
        (JOBS, [b"", b"\xff\\", "é%s".encode()], {"headers": {"a": b"\xff"}, "key": "k", "priority": -1}),
        (attrs.evolve(JOBS, payload="note", defaults={"body": b""}), ["é\\".encode(), "text"], {}),
        (attrs.evolve(JOBS, payload="doc", defaults={"body": b""}), [b"[1]", '{"a": 2}'], {}),
        (ROWS, rows, {}),
        (JOBS, [b"\xff" * 5000, b"small"], {"priority": 1}),
        (JOBS, [], {}),
    ]
    with tables.connection() as connection:
        for table, bodies, options in cases:
            insert_many(connection, table, iter(bodies), due=DUE, **options)
        for table, bodies, options in cases:
            for body in bodies:
                insert(connection, table, body, due=DUE, **options)
    written = [row[1:] for row in tables.run("SELECT * FROM jobs ORDER BY id")]
    assert (len(written), written[:14]) == (28, written[14:])


def test_each_row_gets_its_own_id_and_defaults(tables):
    keys = iter("abc")
    table = attrs.evolve(Table.standard("own", id_type="uuid"), defaults={"partition_key": keys.__next__, "due": NOW})
    tables.run(*table.ddl_statements(tables.url.partition(":")[0]))
    with tables.connection() as connection:
        insert_many(connection, table, [b"1", b"2", b"3"])
    assert tables.run("SELECT body, partition_key FROM own ORDER BY id") == [(b"1", "a"), (b"2", "b"), (b"3", "c")]


@pytest.mark.parametrize("tables", BOTH[:1], indirect=True)
def test_sqlite_needs_a_statement_for_each_999_values(tables):
    statements = []
    with tables.connection() as connection:
        connection.set_trace_callback(statements.append)
        insert_many(connection, JOBS, [b"%d" % number for number in range(1500)], delay=1)
    assert sum(each.startswith("INSERT") for each in statements) == 2
    assert [int(body) for (body,) in tables.run("SELECT body FROM jobs ORDER BY id")] == [*range(1500)]


@pytest.mark.parametrize("tables", BOTH[1:2], indirect=True)
@pytest.mark.parametrize(("count", "statements"), [(1500, 1), pytest.param(70_000, 3, marks=pytest.mark.long)])
def test_postgresql_needs_a_statement_for_each_32767_values(tables, count, statements):
    with tables.connection() as connection:
        insert_many(connection, JOBS, [b"%d" % number for number in range(count)], delay=1)
    rows = tables.run("SELECT body, cmin FROM jobs ORDER BY id")
    assert ([int(body) for body, _ in rows], len({command for _, command in rows})) == ([*range(count)], statements)


@pytest.mark.long
@pytest.mark.parametrize("tables", BOTH[2:], indirect=True)
def test_mysql_is_sent_no_more_than_its_largest_packet(tables):
    ((packet,),) = tables.run("SELECT @@max_allowed_packet")
    with tables.connection() as connection:
        insert_many(connection, JOBS, [b"\0" * (packet // 16)] * 9)
    assert tables.run("SELECT count(*) FROM jobs") == [(9,)]


@pytest.mark.parametrize("tables", BOTH[1:2], indirect=True)
def test_postgresql_does_not_convert_a_body_of_the_wrong_type(tables):
    tables.run("ALTER TABLE jobs ADD note text")
    for table, body in ((JOBS, "\\x00"), (attrs.evolve(JOBS, payload="note", defaults={"body": b""}), b"\xff")):
        for bodies in ([b"fine", body], [body, body], [body * 5000, body]):
            with pytest.raises(psycopg.ProgrammingError), tables.connection() as connection:
                insert_many(connection, table, bodies)


@pytest.mark.parametrize("tables", BOTH[:1], indirect=True)
def test_a_suppressed_row_is_reported(tables):
    tables.run("CREATE TRIGGER skip BEFORE INSERT ON jobs WHEN NEW.body = x'32' BEGIN SELECT RAISE(IGNORE); END")
    with pytest.raises(OperationFailed, match="suppressed 1 "), tables.connection() as connection:
        insert_many(connection, JOBS, [b"1", b"2"])
