"""Publishing to PostgreSQL: due times and bulk inserts."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta, timezone
from typing import Any

import psycopg
import pytest
import trio

from links.errors import LinkBroken, PublishNotAccepted
from links.sql import Table
from settlement import OutgoingMessage
from tests.faults.schedule import sized
from tests.support.postgres_tables import PostgresTables
from tests.support.sqlite_fixtures import bodies, open_link, until

pytestmark = [pytest.mark.postgres, pytest.mark.servers]


def count_statements(tables: PostgresTables, table: str = "jobs") -> None:
    """Record each later INSERT statement on `table` as a row in `calls`."""
    tables.run("CREATE TABLE calls (what text)")
    tables.run(
        "CREATE FUNCTION called() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN INSERT INTO calls VALUES (TG_OP); "
        "RETURN NULL; END $$"
    )
    tables.run(f"CREATE TRIGGER calls AFTER INSERT ON {table} FOR EACH STATEMENT EXECUTE FUNCTION called()")


# --- due times


async def test_delay_and_due_set_the_due_time(database: str) -> None:
    """`delay` is relative to the server's clock. `due` is an instant in any time zone."""
    tables = PostgresTables(database).create()
    broker = tables.broker()
    instant = datetime(2031, 5, 6, 7, 8, 9, 123456, timezone(timedelta(hours=-7, minutes=-30)))
    async with broker.connect():
        publisher = broker.publisher(tables.table())
        await publisher.publish(b"float", delay=100.0)
        await publisher.publish(b"timedelta", {"a": b"b"}, key="k", delay=timedelta(minutes=2))
        await publisher.publish(b"due", due=instant)
        await publisher.publish(b"past", due=datetime(1, 1, 1, tzinfo=UTC))
        await publisher.publish(b"far", due=datetime.max.replace(tzinfo=timezone(timedelta(hours=-14))))
        assert await publisher.publish_once(77, b"once", delay=100.0)
        assert await publisher.publish_once(78, b"once", due=instant)
        assert not await publisher.publish_once(78, b"again", delay=0.0)
    due = dict(tables.run("SELECT payload, extract(epoch FROM retry_after - now())::float8 FROM jobs WHERE id <> 78"))
    assert 80 < due[b"float"] <= 100
    assert 100 < due[b"timedelta"] <= 120
    assert 80 < due[b"once"] <= 100
    ((same,),) = tables.run("SELECT count(*) FROM jobs WHERE retry_after = %s", instant)
    assert same == 2
    async with open_link(tables.broker().queue(tables.table())) as link:
        assert bodies(await link.receive(9)) == [b"past"]


INVALID_TIMES: dict[str, dict[str, Any]] = {
    "both": {"delay": 1.0, "due": datetime(2031, 1, 1, tzinfo=UTC)},
    "a naive time": {"due": datetime(2031, 1, 1)},  # noqa: DTZ001 -- that is the point
    "not a datetime": {"due": 5.0},
    "a negative delay": {"delay": -1.0},
    "a timedelta below 0": {"delay": timedelta(seconds=-1)},
    "not a number": {"delay": float("nan")},
    "a string": {"delay": "5"},
}


@pytest.mark.parametrize("kind", INVALID_TIMES)
async def test_an_invalid_delay_or_due_time_raises_value_error(kind: str, database: str) -> None:
    tables = PostgresTables(database).create()
    broker = tables.broker()
    async with broker.connect():
        publisher = broker.publisher(tables.table())
        with pytest.raises(ValueError, match=r"delay|due"):
            await publisher.publish(b"x", **INVALID_TIMES[kind])
        with pytest.raises(ValueError, match=r"delay|due"):
            await publisher.publish_once(1, b"x", **INVALID_TIMES[kind])
    assert tables.rows() == []


@pytest.mark.parametrize("roles", [{"retry_after": None}, {"generated": ["id", "retry_after"]}])
async def test_a_delay_that_the_table_cannot_hold_is_not_accepted(roles: dict[str, Any], database: str) -> None:
    """The `retry_after` column is either missing or generated."""
    tables = PostgresTables(database).create()
    broker = tables.broker()
    async with broker.connect():
        publisher = broker.publisher(tables.table(**roles))
        times: list[dict[str, Any]] = [{"delay": 1.0}, {"due": datetime(2031, 1, 1, tzinfo=UTC)}]
        for when in times:
            with pytest.raises(PublishNotAccepted, match="cannot store a delay"):
                await publisher.publish(b"x", **when)
        with pytest.raises(PublishNotAccepted, match=r"message 2 of 2: .*cannot store a delay"):
            await publisher.publish_many([b"x", OutgoingMessage(b"y", deliver_after=1.0)])
    assert tables.rows() == []


# --- publish_many


async def test_publish_many_keeps_the_order_and_uses_few_statements(database: str) -> None:
    """A message that sets different columns starts a new statement."""
    tables = PostgresTables(database, grouped=True).create()
    count_statements(tables)
    messages: list[OutgoingMessage | bytes] = [b"%d" % number for number in range(19_990)]
    messages += [
        OutgoingMessage(b"%d" % number, {"n": b"\xff%d" % number}, f"k{number}", 100.0)
        for number in range(19_990, 20_000)
    ]
    broker = tables.broker()
    async with broker.connect():
        await broker.publisher(tables.table(), group="g'\"%s").publish_many(messages)
    rows = tables.rows()
    assert [row["payload"] for row in rows] == [b"%d" % number for number in range(20_000)]
    assert [row["id"] for row in rows] == sorted(row["id"] for row in rows)
    assert {row["grp"] for row in rows} == {"g'\"%s"}
    assert {(row["headers"], row["lane"], row["attempt"]) for row in rows[:-10]} == {(None, None, 1)}
    assert [row["lane"] for row in rows[-10:]] == [f"k{number}" for number in range(19_990, 20_000)]
    assert tables.run("SELECT count(*) FROM calls") == [(21,)]
    async with open_link(tables.broker().queue(tables.table(), group="g'\"%s")) as link:
        assert len(await link.receive(100)) == 100
    ((late,),) = tables.run("SELECT count(*) FROM jobs WHERE retry_after BETWEEN now() + '80 s' AND now() + '100 s'")
    assert late == 10


async def test_publish_many_mixes_headers_keys_and_delays(database: str) -> None:
    tables = PostgresTables(database).create()
    shapes = [
        OutgoingMessage(
            b"%d" % n, {"n": b"%d" % n} if n & 1 else {}, f"k{n}" if n & 2 else None, 50.0 if n & 4 else None
        )
        for n in [*range(8), *range(8), 7, 7, 0, 0]
    ]
    broker = tables.broker()
    async with broker.connect():
        await broker.publisher(tables.table()).publish_many(shapes)
    found = tables.run("SELECT payload, headers->>'n', lane, retry_after > now() FROM jobs ORDER BY id")
    assert found == [
        (
            message.body,
            message.headers["n"].decode() if message.headers else None,
            message.key,
            message.deliver_after is not None,
        )
        for message in shapes
    ]


COLUMNS = {
    "name": "text",
    "short": "varchar(3)",
    "code": "char(4)",
    "n": "numeric(6, 2)",
    "big": "bigint",
    "yes": "boolean",
    "at": "timestamptz",
    "day": "date",
    "ids": "int[]",
    "what": "jsonb",
    "raw": "bytea",
    "mood": "mood",
    "positive": "positive",
    "place": "point",
    "uid": "uuid",
    "bits": "bit(3)",
    "pair": "pair",
}

ROWS = b"""{"name": "a%sb'", "short": "abc", "code": "x", "n": 1.239, "big": 9007199254740993, "yes": true,
"at": "2031-01-01 00:00:00+02", "day": "0044-03-15 BC", "ids": "{1,NULL,3}", "what": "{\\"a\\": [1]}",
"raw": {"base64": "/w=="}, "mood": "sad", "positive": 5, "place": "(1,2)",
"uid": "0193c2a4-0000-7000-8000-000000000000", "bits": "101", "pair": "(1,x)"}"""


async def test_bulk_and_single_inserts_store_the_same_values(database: str) -> None:
    tables = PostgresTables(database)
    tables.run("CREATE TYPE mood AS ENUM ('sad', 'happy')")
    tables.run("CREATE DOMAIN positive AS int CHECK (VALUE > 0)")
    tables.run("CREATE TYPE pair AS (a int, b text)")
    columns = ", ".join(f"{name} {kind}" for name, kind in COLUMNS.items())
    tables.run(f"CREATE TABLE jobs (id serial PRIMARY KEY, locked_until timestamptz, {columns})")
    row_table = Table("jobs", id="id", locked_until="locked_until", generated=["id"])
    broker = tables.broker()
    async with broker.connect():
        publisher = broker.publisher(row_table)
        await publisher.publish(ROWS)
        await publisher.publish_many([ROWS, ROWS, b"{}", b'{"big": null}', b'{"big": 70000}', b'{"big": 1}', b"{}"])
    texts = ", ".join(f"{name}::text" for name in COLUMNS)
    one, *many = tables.run(f"SELECT {texts} FROM jobs ORDER BY id")  # noqa: S608
    assert many[:2] == [one, one]
    assert one[3:5] == ("1.24", "9007199254740993")
    big = list(COLUMNS).index("big")
    assert [row[big] for row in many[2:]] == [None, None, "70000", "1", None]
    assert {value for row in many[2:] for number, value in enumerate(row) if number != big} == {None}


@pytest.mark.parametrize(
    "bad", [b'{"short": "abcd"}', b'{"positive": 0}', b'{"nope": 1}', b'{"yes": 1}', b'{"mood": "?"}']
)
async def test_bulk_and_single_inserts_reject_the_same_values(bad: bytes, database: str) -> None:
    """The casts in a bulk insert must be as strict as an assignment."""
    tables = PostgresTables(database)
    tables.run("CREATE TYPE mood AS ENUM ('sad', 'happy')")
    tables.run("CREATE DOMAIN positive AS int CHECK (VALUE > 0)")
    tables.run(
        "CREATE TABLE jobs (id serial PRIMARY KEY, locked_until timestamptz, short varchar(3), positive positive, "
        "yes boolean, mood mood)"
    )
    broker = tables.broker()
    async with broker.connect():
        publisher = broker.publisher(Table("jobs", id="id", locked_until="locked_until", generated=["id"]))
        with pytest.raises(PublishNotAccepted):
            await publisher.publish(bad)
        with pytest.raises(PublishNotAccepted, match="message 1 of 2"):
            await publisher.publish_many([bad, bad])
    assert tables.rows() == []


@pytest.mark.parametrize("position", [1, 1500, 2500])
async def test_a_check_violation_identifies_the_message(position: int, database: str) -> None:
    """Covers the first statement, the middle of the second, and the end of the last."""
    tables = PostgresTables(database).create()
    tables.run("ALTER TABLE jobs ADD CHECK (payload <> 'bad')")
    messages = [b"bad" if number == position else b"good" for number in range(1, 2501)]
    broker = tables.broker()
    async with broker.connect():
        publisher = broker.publisher(tables.table())
        with pytest.raises(PublishNotAccepted, match=rf"'jobs', message {position} of 2500: .*violates check"):
            await publisher.publish_many(messages)
        assert tables.rows() == []
        await publisher.publish_many([b"good", b"better"])
    assert len(tables.rows()) == 2


async def test_a_unique_violation_identifies_the_duplicate_message(database: str) -> None:
    tables = PostgresTables(database).create()
    tables.run("CREATE UNIQUE INDEX one ON jobs (lane)")
    messages = [OutgoingMessage(b"x", key=f"k{number % 30}") for number in range(40)]
    broker = tables.broker()
    async with broker.connect():
        with pytest.raises(PublishNotAccepted, match=r"message 31 of 40: .*duplicate key"):
            await broker.publisher(tables.table()).publish_many(messages)
    assert tables.rows() == []


async def test_a_deferred_constraint_violation_identifies_no_message(database: str) -> None:
    tables = PostgresTables(database).create()
    tables.run("ALTER TABLE jobs ADD CONSTRAINT one UNIQUE (lane) DEFERRABLE INITIALLY DEFERRED")
    broker = tables.broker()
    async with broker.connect():
        publisher = broker.publisher(tables.table())
        with pytest.raises(PublishNotAccepted, match="duplicate key") as caught:
            await publisher.publish_many([OutgoingMessage(b"x", key="k")] * 3)
        assert ", message " not in str(caught.value)
        await publisher.publish(b"y")
    assert [row["payload"] for row in tables.rows()] == [b"y"]


async def test_a_required_column_without_a_default_fails_the_publish(database: str) -> None:
    """The error names the column. GENERATED ALWAYS columns are supported."""
    tables = PostgresTables(database)
    tables.run(
        "CREATE TABLE jobs (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, payload bytea, "
        "locked_until timestamptz, shop text NOT NULL, twice text GENERATED ALWAYS AS (shop || shop) STORED, "
        '"%s ""x"" :y" int DEFAULT 7)'
    )
    table = Table("jobs", id="id", payload="payload", locked_until="locked_until", generated=["id"])
    broker = tables.broker()
    async with broker.connect():
        publisher = broker.publisher(table)
        with pytest.raises(PublishNotAccepted, match=r'message 1 of 2: .*column "shop"'):
            await publisher.publish_many([b"x", b"y"])
        tables.run("ALTER TABLE jobs ALTER COLUMN shop SET DEFAULT 's'")
        await publisher.publish_many([b"x", b"y"])
        assert await publisher.publish_once(99, b"z")
        row_table = Table("jobs", id="id", locked_until="locked_until", partition_key='%s "x" :y')
        await broker.publisher(row_table).publish_many(
            [b'{"id": 50, "%s \\"x\\" :y": 5}', b'{"id": 51, "%s \\"x\\" :y": 6}']
        )
    last = [row[:1] + row[-1:] for row in tables.run("SELECT * FROM jobs WHERE id >= 50 ORDER BY id")]
    assert last == [(50, 5), (51, 6), (99, 7)]
    assert tables.run("SELECT payload, shop, twice FROM jobs WHERE id < 50") == [(b"x", "s", "ss"), (b"y", "s", "ss")]


async def test_publish_many_quotes_unusual_identifiers(database: str) -> None:
    tables = PostgresTables(database)
    tables.run('CREATE SCHEMA "select"')
    tables.run(
        'CREATE TABLE "select"."or%s""der:x" ("user" serial PRIMARY KEY, "%(v0)s" bytea, "group" text, '
        '"a:b" timestamptz, "he""ad" jsonb)'
    )
    table = Table(
        'select.or%s"der:x', id="user", payload="%(v0)s", group="group", locked_until="a:b", headers='he"ad',
        generated="user",
    )  # fmt: skip
    broker = tables.broker()
    async with broker.connect():
        await broker.publisher(table, group="g").publish_many(
            [OutgoingMessage(b"%d" % n, {"%s": b":v0"}) for n in range(3)]
        )
    with psycopg.connect(database) as connection:
        rows = connection.execute(b'SELECT * FROM "select"."or%s""der:x" ORDER BY 1').fetchall()
    assert rows == [(n + 1, b"%d" % n, "g", None, {"%s": ":v0"}) for n in range(3)]


async def test_an_insert_suppressed_by_a_trigger_fails_the_whole_batch(database: str) -> None:
    """The error identifies the message, and the trigger's writes are rolled back."""
    tables = PostgresTables(database).create()
    tables.run("CREATE TABLE audit (what bytea)")
    tables.run(
        "CREATE FUNCTION deaf() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN INSERT INTO audit VALUES (NEW.payload); "
        "IF NEW.payload = '7' THEN RETURN NULL; END IF; RETURN NEW; END $$"
    )
    broker = tables.broker()
    async with broker.connect():
        publisher = broker.publisher(tables.table())
        await publisher.publish_many([b"known", b"already"])
        tables.run("CREATE TRIGGER deaf BEFORE INSERT ON jobs FOR EACH ROW EXECUTE FUNCTION deaf()")
        with pytest.raises(PublishNotAccepted, match=r"message 8 of 20: .*a trigger suppressed the INSERT"):
            await publisher.publish_many([b"%d" % n for n in range(20)])
    assert tables.run("SELECT count(*) FROM audit") == [(0,)]
    assert [row["payload"] for row in tables.rows()] == [b"known", b"already"]


async def test_publish_many_accepts_messages_larger_than_the_batch_size(database: str) -> None:
    tables = PostgresTables(database).create()
    large = bytes(range(256)) * (sized(fast=16, full=16, long=50) * 4096)
    broker = tables.broker()
    async with broker.connect():
        with trio.fail_after(120):
            await broker.publisher(tables.table()).publish_many([b"a", large, large, b"b", b"c", large])
    assert tables.run("SELECT length(payload), md5(payload) FROM jobs WHERE length(payload) > 1") == tables.run(
        "SELECT %s::int, md5(%s) FROM generate_series(1, 3)", len(large), large
    )
    assert tables.run("SELECT count(*) FROM jobs") == [(6,)]


async def test_publish_many_follows_schema_changes(database: str) -> None:
    tables = PostgresTables(database)
    tables.run("CREATE TABLE jobs (id serial PRIMARY KEY, payload text, locked_until timestamptz)")
    table = Table("jobs", id="id", payload="payload", locked_until="locked_until", generated=["id"])
    broker = tables.broker()
    async with broker.connect():
        publisher = broker.publisher(table)
        for _ in range(7):
            await publisher.publish_many([b"a", b"b", b"\\x41"])
        tables.run("ALTER TABLE jobs ALTER COLUMN payload TYPE bytea USING convert_to(payload, 'UTF8')")
        await publisher.publish_many([b"\\x41", b"\xff", b"d"])
        found = tables.run("SELECT payload FROM jobs ORDER BY id")
        assert found == [(b"a",), (b"b",), (b"\\x41",)] * 7 + [(b"\\x41",), (b"\xff",), (b"d",)]
        tables.run("DROP TABLE jobs")
        with pytest.raises(PublishNotAccepted, match=r"^there is no table 'jobs'"):
            await publisher.publish_many([b"1", b"2", b"3"])
        tables.run("CREATE TABLE jobs (id serial PRIMARY KEY, payload jsonb, locked_until timestamptz)")
        await publisher.publish_many([b"1", b"{}", b"[2]"])
        tables.run("ALTER TABLE jobs RENAME COLUMN locked_until TO gone")
        with pytest.raises(PublishNotAccepted, match="has no column 'locked_until'"):
            await broker.publisher(table.renamed("public.jobs")).publish_many([b"1", b"2"])
    assert [row["payload"] for row in tables.rows()] == [1, {}, [2]]


async def test_backslashes_survive_a_change_from_text_to_bytea(database: str) -> None:
    """If the payload were still sent as text, the server would read it as a bytea escape sequence."""
    tables = PostgresTables(database)
    tables.run("CREATE TABLE jobs (id serial PRIMARY KEY, payload text, locked_until timestamptz)")
    table = Table("jobs", id="id", payload="payload", locked_until="locked_until", generated=["id"])
    broker = tables.broker()
    async with broker.connect():
        publisher = broker.publisher(table)
        await publisher.publish(b"\\x41")
        tables.run("ALTER TABLE jobs ALTER COLUMN payload TYPE bytea USING convert_to(payload, 'UTF8')")
        await publisher.publish(b"\\x41")
    assert [row["payload"] for row in tables.rows()] == [b"\\x41", b"\\x41"]


@pytest.mark.parametrize("ended", ["cancelled", "killed"])
async def test_publish_many_is_atomic(ended: str, database: str) -> None:
    """While the insert waits for a lock, cancellation lets every row commit, and connection loss commits none."""
    tables = PostgresTables(database).create()
    tables.run("CREATE UNIQUE INDEX one ON jobs (lane)")
    messages = [OutgoingMessage(b"x", key=f"k{number}") for number in range(3000)]
    broker = tables.broker()
    errors: list[LinkBroken] = []

    async def publish() -> None:
        try:
            await broker.publisher(tables.table()).publish_many(messages)
        except LinkBroken as error:
            errors.append(error)

    async with broker.connect():
        with psycopg.connect(database) as other:
            other.execute("INSERT INTO jobs (lane) VALUES ('k2500')")
            async with trio.open_nursery() as nursery:
                nursery.start_soon(publish)
                await until(lambda: tables.run("SELECT count(*) FROM pg_locks WHERE NOT granted") == [(1,)])
                if ended == "cancelled":
                    nursery.cancel_scope.cancel()
                else:
                    tables.run("SELECT pg_terminate_backend(pid) FROM pg_locks WHERE NOT granted")
            other.rollback()
        await broker.publisher(tables.table()).publish(b"after")
    found = dict(tables.run("SELECT payload, count(*) FROM jobs GROUP BY payload"))
    assert found == ({b"x": 3000, b"after": 1} if ended == "cancelled" else {b"after": 1})
    assert len(errors) == (ended == "killed")
