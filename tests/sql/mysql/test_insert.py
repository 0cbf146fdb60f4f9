"""`links.sql.insert` on a PyMySQL connection: time zones, deduplication, result conversion and privileges."""

# ruff: noqa: S608 -- SQL is built from test constants

import datetime as dt
import itertools
from collections.abc import Generator
from decimal import Decimal
from typing import Any
from urllib.parse import urlsplit

import pymysql
import pytest
from pymysql.converters import conversions

from actors import Job, TrackedJob
from links.errors import PublishNotAccepted
from links.sql import Table, cancel, insert, insert_many, replace
from tests.servers.mysql import KINDS
from tests.support.mysql_fixtures import a_database, connect, own_server, run
from tests.support.mysql_tables import MysqlTables

pytestmark = [pytest.mark.mysql, pytest.mark.servers]

each_time_type = pytest.mark.parametrize("stamps", [False, True], ids=["DATETIME", "TIMESTAMP"])
INSTANT = dt.datetime(2031, 5, 6, 7, 8, 9, 125001, dt.UTC)


# --- standard tables


REMIND = TrackedJob("remind", int, unique_key=True)
CLOSE = Job("close", int, closing=True)
WRITES_OF_TIMES = {
    "delay": lambda connection, _: insert(connection, REMIND, 1, delay=60),
    "due": lambda connection, _: insert(connection, REMIND, 1, due=INSTANT),
    "many": lambda connection, _: insert_many(connection, REMIND, [1, 2], delay=60),
    "closing job": lambda connection, key: insert(connection, CLOSE, 1, after=key),
    "replace": lambda connection, key: replace(connection, REMIND, key, 1, delay=60),
    "cancel": lambda connection, key: cancel(connection, REMIND, key),
}


def create_standard_tables(url: str) -> None:
    for table in (Table.standard("remind", unique_key=True, tracked=True), Table.standard("close", closing=True)):
        for statement in filter(str.strip, table.ddl("mysql").split(";\n")):
            run(url, statement)


@pytest.mark.parametrize("write", WRITES_OF_TIMES)
def test_only_the_first_time_in_a_standard_table_needs_the_catalog(
    write: str, mysql_database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    create_standard_tables(mysql_database)
    queries: list[str] = []
    with connect(mysql_database, autocommit=False) as connection:
        WRITES_OF_TIMES[write](connection, "first")
        query = connection.query
        monkeypatch.setattr(connection, "query", lambda sql: (queries.append(str(sql)), query(sql))[1])
        WRITES_OF_TIMES[write](connection, "second")
    assert queries
    assert [each for each in queries if "information_schema" in each] == []


@pytest.mark.parametrize(
    ("kind", "stored"), [("DATETIME(6)", (9, 125001)), ("DATETIME", (10, 0)), ("TIMESTAMP(6)", (9, 125001))]
)
def test_a_standard_table_gets_the_right_time_whatever_its_column_has_become(
    kind: str, stored: tuple[int, int], mysql_database: str
) -> None:
    create_standard_tables(mysql_database)
    run(mysql_database, f"ALTER TABLE remind MODIFY due {kind} NOT NULL")
    with connect(mysql_database, init_command="SET time_zone = '-03:30'") as connection, connection.cursor() as cursor:
        insert(connection, REMIND, 1, due=INSTANT)
        insert_many(connection, REMIND, [2], due=INSTANT)
        cursor.execute("SET time_zone = '+00:00'")
        cursor.execute("SELECT due FROM remind")
        assert cursor.fetchall() == ((dt.datetime(2031, 5, 6, 7, 8, *stored),),) * 2  # noqa: DTZ001 -- as stored


# --- time zones


SPRING = dt.datetime(2027, 3, 28, 1, tzinfo=dt.UTC)
AUTUMN = dt.datetime(2027, 10, 31, 1, tzinfo=dt.UTC)
"""The clock goes from 2:00 to 3:00, and from 3:00 to 2:00."""


@pytest.fixture(params=KINDS)
def dst_server(request: pytest.FixtureRequest) -> Generator[str]:
    """A server with daylight saving time in both its system time zone and the named zone "Test/Summer"."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        with own_server(request.param) as server:
            run(server.url, "INSERT INTO mysql.time_zone (Time_zone_id, Use_leap_seconds) VALUES (900, 'N')")
            run(server.url, "INSERT INTO mysql.time_zone_name (Name, Time_zone_id) VALUES ('Test/Summer', 900)")
            kinds = "(900, 0, 3600, 0, 'W'), (900, 1, 7200, 1, 'S')"
            run(server.url, f"INSERT INTO mysql.time_zone_transition_type VALUES {kinds}")
            for moment, summer in ((0, 0), (SPRING.timestamp(), 1), (AUTUMN.timestamp(), 0)):
                run(server.url, "INSERT INTO mysql.time_zone_transition VALUES (900, %s, %s)", int(moment), summer)
            yield server.url


NIGHTS = {
    "spring": (SPRING - dt.timedelta(hours=12), 86400),
    "autumn": (AUTUMN - dt.timedelta(hours=12), 86400),
    "repeated hour, first": (AUTUMN - dt.timedelta(minutes=30), 60),
    "repeated hour, second": (AUTUMN + dt.timedelta(minutes=30), 60),
}


@pytest.mark.slow
@pytest.mark.costly
def test_due_time_is_never_early_across_a_dst_change(dst_server: str) -> None:
    """Delays are exact, except that a row due in the repeated hour may be an hour late.

    The cases are one test so that only one worker starts the private server.
    """
    for stamps in (False, True):
        with a_database(dst_server) as url:
            tables = MysqlTables(url, stamps=stamps).create()
            for night, zone in itertools.product(NIGHTS, ["SYSTEM", "Test/Summer", "+05:30"]):
                ambiguous = stamps and zone != "+05:30" and night.startswith("repeated hour")
                allowed = [{0.0}, {3600.0}] if ambiguous else [{0.0}]
                assert seconds_late(tables, zone, *NIGHTS[night]) in allowed, (stamps, night, zone)


def seconds_late(tables: MysqlTables, zone: str, now: dt.datetime, delay: int) -> set[float]:
    """Insert one row by delay and one by due time, return how late they are due, and roll back."""
    due = now + dt.timedelta(seconds=delay)
    with connect(tables.url, autocommit=False) as connection, connection.cursor() as cursor:
        cursor.execute("SET time_zone = %s, timestamp = %s", (zone, int(now.timestamp())))
        insert(connection, tables.table(), b"a", delay=float(delay))
        insert(connection, tables.table(), b"b", due=due)
        cursor.execute("SET time_zone = '+00:00'")
        cursor.execute("SELECT retry_after FROM jobs")
        return {(found.replace(tzinfo=dt.UTC) - due).total_seconds() for (found,) in cursor.fetchall()}


@each_time_type
@pytest.mark.parametrize(("precision", "stored"), [(0, (10, 0)), (3, (9, 126000)), (6, (9, 125001))])
def test_due_time_is_rounded_up_to_the_column_precision(
    precision: int, stored: tuple[int, int], stamps: bool, mysql_database: str
) -> None:
    tables = MysqlTables(mysql_database, stamps=stamps).create()
    kind = "TIMESTAMP" if stamps else "DATETIME"
    tables.run(f"ALTER TABLE jobs MODIFY retry_after {kind}({precision}) NULL")
    for zone in ("+00:00", "-03:30"):
        with connect(mysql_database, init_command=f"SET time_zone = '{zone}'") as connection:
            insert(connection, tables.table(), b"a", due=INSTANT)
    with connect(mysql_database, init_command="SET time_zone = '+00:00'") as connection, connection.cursor() as cursor:
        cursor.execute("SELECT retry_after FROM jobs")
        assert cursor.fetchall() == ((dt.datetime(2031, 5, 6, 7, 8, *stored),),) * 2  # noqa: DTZ001 -- as stored


@each_time_type
def test_distant_past_is_due_now_and_distant_future_is_rejected(stamps: bool, mysql_database: str) -> None:
    """An out-of-range time must not be stored as NULL, which would be due immediately."""
    tables = MysqlTables(mysql_database, stamps=stamps).create()
    tables.run(f"ALTER TABLE jobs MODIFY retry_after {'TIMESTAMP' if stamps else 'DATETIME'} NULL")
    early = dt.datetime.min.replace(tzinfo=dt.timezone(dt.timedelta(hours=14)))
    far = dt.datetime.max.replace(tzinfo=dt.timezone(dt.timedelta(hours=-14)))
    with connect(mysql_database) as connection:
        insert(connection, tables.table(), b"a", due=dt.datetime(1960, 1, 1, tzinfo=dt.UTC))
        insert(connection, tables.table(), b"b", due=early)
        with pytest.raises(PublishNotAccepted, match="cannot store a time as late as 9999"):
            insert(connection, tables.table(), b"c", due=far)
        with pytest.raises(pymysql.MySQLError):
            insert(connection, tables.table(), b"d", due=dt.datetime.max.replace(tzinfo=dt.UTC))
    found = tables.run("SELECT payload, retry_after <= UTC_TIMESTAMP() FROM jobs ORDER BY id")
    assert found == [(b"a", 1), (b"b", 1)]


@pytest.mark.parametrize("kind", ["BIGINT", "VARCHAR(3)", "DATE"])
def test_insert_fails_if_the_due_column_has_the_wrong_type(kind: str, mysql_database: str) -> None:
    tables = MysqlTables(mysql_database).create()
    tables.run(f"ALTER TABLE jobs DROP retry_after, ADD due {kind} NULL")
    with connect(mysql_database) as connection, pytest.raises(pymysql.MySQLError):
        insert(connection, tables.table(retry_after="due"), b"a", delay=5.0)
    assert tables.rows() == []


# --- once


@pytest.mark.parametrize("zero", [0, Decimal(0)], ids=repr)
def test_id_zero_requires_no_auto_value_on_zero(zero: Any, mysql_database: str) -> None:
    """Without that SQL mode the server generates a new id instead."""
    tables = MysqlTables(mysql_database).create()
    table = tables.table(generated=[])
    raises = pytest.raises(
        PublishNotAccepted, match="id 0 with the next AUTO_INCREMENT value; add NO_AUTO_VALUE_ON_ZERO"
    )
    with connect(mysql_database) as connection, raises:
        insert(connection, table, b"a", id=zero)
    assert tables.rows() == []
    mode = "STRICT_TRANS_TABLES,NO_AUTO_VALUE_ON_ZERO"
    with connect(mysql_database, sql_mode=mode) as connection:
        assert insert(connection, table, b"a", id=zero)
    assert [row["id"] for row in tables.rows()] == [0]


# --- connections and privileges


ENCODERS_ONLY = {kind: each for kind, each in conversions.items() if not isinstance(kind, int)}
CONVERSIONS: dict[str, dict[str, Any]] = {
    "strings as bytes": {"use_unicode": False},
    "no decoders": {"conv": ENCODERS_ONLY},
}


@pytest.mark.parametrize("kind", CONVERSIONS)
def test_insert_is_independent_of_the_connections_result_conversion(kind: str, mysql_database: str) -> None:
    options = CONVERSIONS[kind]
    tables = MysqlTables(mysql_database).create()
    with connect(mysql_database, **options) as connection:
        assert insert(connection, tables.table(), "x", delay=5.0)
    with (
        connect(mysql_database, sql_mode="", **options) as connection,
        pytest.raises(PublishNotAccepted, match="strict"),
    ):
        insert(connection, tables.table(), "y")
    assert [row["payload"] for row in tables.rows()] == [b"x"]


def test_insert_needs_only_the_insert_privilege(mysql_database: str) -> None:
    tables = MysqlTables(mysql_database).create()
    parts = urlsplit(mysql_database)
    user, name = f"producer_{parts.path[-8:]}", parts.path.lstrip("/")
    url = parts._replace(netloc=f"{user}:hush@{parts.hostname}:{parts.port}").geturl()
    table = tables.table(generated=[])
    run(mysql_database, f"CREATE USER {user}@'%' IDENTIFIED BY 'hush'")
    try:
        run(mysql_database, f"GRANT INSERT ON {name}.jobs TO {user}@'%'")
        with connect(url) as connection:
            assert insert(connection, table, b"x", {"a": b"b"}, key="k", delay=1.0, id=5)
    finally:
        run(mysql_database, f"DROP USER {user}@'%'")
    assert len(tables.rows()) == 1
