"""Publishing to a queue table: stored values, due times, deduplication by id, rejected messages and batches."""

import json
import time
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta, timezone
from typing import Any

import pytest
import trio

from links.errors import LinkBroken, NotConnected, PublishNotAccepted
from links.sql import SqlPublisher, Table
from settlement import OutgoingMessage
from tests.support.sql_databases import MARKS, due_times, sessions, terminate, uncommitted
from tests.support.sql_links import bodies, open_link
from tests.support.sql_variants import Backend, backends
from tests.support.waiting import until
from tests.support.wall_clock import since

each_database = backends("lease", long=())
each_dialect = backends("lease")
INSTANT = datetime(2031, 5, 6, 7, 8, 9, 123456, timezone(timedelta(hours=-7, minutes=-30)))
DUPLICATE = "(duplicate key|Duplicate entry|UNIQUE constraint)"


@pytest.fixture
def backend(variant: str, request: pytest.FixtureRequest) -> Backend:
    return Backend.of(variant, 1, request).create()


@asynccontextmanager
async def publishing(
    backend: Backend, table: Table[Any] | None = None, group: str | None = None
) -> AsyncGenerator[SqlPublisher]:
    broker = backend.broker()
    async with broker.connect():
        yield broker.publisher(table or backend.table(), group=group)


# --- stored values


@each_dialect
async def test_a_published_message_arrives_byte_for_byte(backend: Backend) -> None:
    """The headers include an empty value and invalid UTF-8."""
    headers = {f"h{n}": bytes([n, 255 - n]) for n in range(22)} | {"empty": b"", "ünï": "ö".encode()}
    broker = backend.broker()
    async with open_link(broker.queue(backend.table())) as link:
        for body in (b"\x00\xff\xfe", b"", "text ä".encode()):
            await broker.publisher("jobs").publish(body, headers, key="k/1")
            (received,) = await link.receive(1)
            delivery = received.delivery
            assert (delivery.body, delivery.message, delivery.key) == (body, body, "k/1")
            assert (dict(delivery.headers), received.unreadable) == (headers, None)


@backends("lease")
async def test_a_new_row_has_the_table_defaults_and_the_publishers_group(
    variant: str, request: pytest.FixtureRequest
) -> None:
    backend = Backend.of(variant, 1, request, grouped=True, marks=True).create()
    backend.tables.add(b"x", group="mail")
    async with publishing(backend, group="mail") as publisher:
        await publisher.publish(b"x")
    inserted, published = backend.rows()
    assert published == inserted | {"id": 2}


@each_dialect
async def test_row_mode_requires_a_json_object_of_columns(backend: Backend) -> None:
    async with publishing(backend, Table("jobs", id="id", locked_until="locked_until")) as publisher:
        await publisher.publish(b'{"id": 7, "lane": "k", "payload": {"base64": "/w=="}}')
        for body in (b"no json", b'{"lane": ' + b"[" * 200_000):
            with pytest.raises(PublishNotAccepted, match="must be a JSON object of column values"):
                await publisher.publish(body)
    assert [(row["id"], row["lane"], row["payload"]) for row in backend.rows()] == [(7, "k", b"\xff")]


@each_dialect
async def test_concurrent_publishes_are_all_committed(backend: Backend) -> None:
    async with publishing(backend) as publisher, trio.open_nursery() as nursery:
        for number in range(100):
            nursery.start_soon(publisher.publish, b"%d" % number)
    assert sorted(map(int, backend.payloads())) == list(range(100))


@each_dialect
async def test_a_publisher_needs_an_open_broker(backend: Backend) -> None:
    publisher = backend.broker().publisher(backend.table())
    with pytest.raises(NotConnected):
        await publisher.publish(b"before")
    async with publisher.broker.connect():
        await publisher.publish(b"x")
    with pytest.raises(NotConnected):
        await publisher.publish(b"after")
    assert backend.payloads() == [b"x"]


# --- due times

TIME_COLUMNS = {
    "postgres timestamptz": {},
    **{f"{kind} DATETIME": {} for kind in ("mariadb", "mysql")},
    **{f"{kind} TIMESTAMP": {"stamps": True} for kind in ("mariadb", "mysql")},
    **{f"sqlite {times}": {"times": times} for times in ("REAL", "INTEGER", "TEXT")},
}


@pytest.mark.parametrize("column", [pytest.param(name, marks=MARKS[name.split()[0]]) for name in TIME_COLUMNS])
async def test_delay_and_due_set_the_due_time(column: str, request: pytest.FixtureRequest) -> None:
    """A due time may be in any time zone, or in the past."""
    backend = Backend.of(f"{column.split(maxsplit=1)[0]} lease", 1, request, **TIME_COLUMNS[column]).create()
    before = time.time()
    async with publishing(backend) as publisher:
        await publisher.publish(b"1000", delay=1000.0)
        await publisher.publish(b"3600", {"a": b"b"}, key="k", delay=timedelta(hours=1))
        await publisher.send(OutgoingMessage(b"2000", deliver_after=2000.0))
        await publisher.publish(b"due", due=INSTANT)
        for zone in (UTC, timezone(timedelta(hours=14))):
            await publisher.publish(b"past", due=datetime.min.replace(tzinfo=zone))
        if not backend.mysql:  # which rejects a time beyond the column's range
            await publisher.publish(b"far", due=datetime.max.replace(tzinfo=timezone(timedelta(hours=-14))))
    payloads = [payload for (payload,) in backend.run("SELECT payload FROM jobs ORDER BY id")]
    due = dict(zip(payloads, due_times(backend), strict=True))
    for delay in (1000, 2000, 3600):
        assert since(before, due[b"%d" % delay] - delay)
    assert due[b"due"] == INSTANT.timestamp()
    assert backend.mysql or due[b"far"] > due[b"due"]
    async with open_link(backend.queue()) as link:
        assert bodies(await link.receive(9)) == [b"past", b"past"]


@each_dialect
async def test_an_invalid_delay_or_due_time_raises_value_error(backend: Backend) -> None:
    invalid: list[dict[str, Any]] = [
        {"delay": 1.0, "due": INSTANT},
        *({"due": due} for due in (INSTANT.replace(tzinfo=None), 5.0)),
        *({"delay": delay} for delay in (-1.0, timedelta(seconds=-1), float("nan"), "5")),
    ]
    async with publishing(backend) as publisher:
        for arguments in invalid:
            with pytest.raises(ValueError, match=r"delay|due"):
                await publisher.publish(b"x", **arguments)
    assert backend.rows() == []


@each_dialect
@pytest.mark.parametrize(
    ("roles", "reason"),
    [
        pytest.param({"retry_after": None}, "cannot store a delay: it has no retry_after column", id="missing"),
        pytest.param({"generated": ["id", "retry_after"]}, "cannot store a delay", id="generated"),
    ],
)
async def test_a_delay_needs_a_writable_column(backend: Backend, roles: dict[str, Any], reason: str) -> None:
    delayed = OutgoingMessage(b"y", deliver_after=1.0)
    async with publishing(backend, backend.table(**roles)) as publisher:
        for arguments in ({"delay": 1.0}, {"due": INSTANT}):
            with pytest.raises(PublishNotAccepted, match=reason):
                await publisher.publish(b"x", **arguments)
        with pytest.raises(PublishNotAccepted, match=reason):
            await publisher.send(delayed)
        with pytest.raises(PublishNotAccepted, match=f"message 2 of 2: .*{reason}"):
            await publisher.publish_many([b"x", delayed])
    assert backend.rows() == []


# --- rejected messages


@each_dialect
async def test_a_message_that_the_table_cannot_store_is_not_accepted(backend: Backend) -> None:
    tables = {
        "cannot store headers: it has no headers column; add one and name it in the table": backend.table(headers=None),
        "cannot store a key: it has no partition_key column": backend.table(partition_key=None),
        "no table 'none'": backend.table("none"),
        "has no column 'nope'": backend.table(headers="nope"),
    }
    broker = backend.broker()
    async with broker.connect():
        for reason, table in tables.items():
            with pytest.raises(PublishNotAccepted, match=reason):
                await broker.publisher(table).publish(b"x", {"a": b"b"}, key="k")
    assert backend.rows() == []


@each_dialect
async def test_an_invalid_message_fails_only_its_own_publish(backend: Backend) -> None:
    invalid = {
        "the message body must be bytes, not str": OutgoingMessage("text"),
        "the value of header 'a' must be bytes, not str": OutgoingMessage(b"x", {"a": "b"}),
        "header names must be str, not tuple": OutgoingMessage(b"x", {("a",): b"b"}),
        "headers must be a mapping of str to bytes, not list": OutgoingMessage(b"x", [b"a"]),
        "the message key must be a str or None, not tuple": OutgoingMessage(b"x", key=("k",)),
        "deliver_after must be a finite number": OutgoingMessage(b"x", deliver_after=float("nan")),
        "surrogates not allowed": OutgoingMessage(b"x", key="\ud800"),
    }
    async with publishing(backend) as publisher:
        for reason, message in invalid.items():
            with pytest.raises(PublishNotAccepted, match=reason):
                await publisher.send(message)
            with pytest.raises(PublishNotAccepted, match=reason):
                await publisher.publish_many([b"x", message])
            await publisher.publish(b"good")
    assert backend.payloads() == [b"good"] * len(invalid)


# --- publish_many


@pytest.mark.slow
@backends("lease", long=())
async def test_publish_many_keeps_the_order_and_each_messages_optional_fields(
    variant: str, request: pytest.FixtureRequest
) -> None:
    backend = Backend.of(variant, 1, request, grouped=True).create()
    group = "g'\"%s\\"
    plain = [b"%d" % number for number in range(4990)]
    mixed = [
        OutgoingMessage(
            b"%d" % n, {"n": b"%d" % n} if n & 1 else {}, f"k{n}" if n & 2 else None, 900.0 if n & 4 else None
        )
        for n in [*range(8), *range(8), 7, 7, 0, 0]
    ]
    before = time.time()
    async with publishing(backend, group=group) as publisher:
        await publisher.publish_many([*plain, *mixed])
    for message, row, due in zip(
        [*map(OutgoingMessage, plain), *mixed], backend.rows(), due_times(backend), strict=True
    ):
        assert (row["payload"], row["lane"], row["grp"], row["attempt"]) == (message.body, message.key, group, 1)
        headers = json.loads(row["headers"]) if isinstance(row["headers"], str) else row["headers"]
        assert headers == ({"n": message.body.decode()} if message.headers else None)
        assert since(before, due - 900) if message.deliver_after else due < before
    async with open_link(backend.queue(group=group)) as link:
        assert bodies(await link.receive(100)) == plain[:100]


@each_dialect
async def test_publish_many_stores_binary_headers(backend: Backend) -> None:
    headers = [{"n": b"\xff%d" % number} for number in range(3)]
    async with publishing(backend) as publisher:
        await publisher.publish_many([OutgoingMessage(b"x", each) for each in headers])
    async with open_link(backend.queue()) as link:
        assert [each.delivery.headers for each in await link.receive(3)] == headers


@pytest.mark.slow
@each_database
async def test_a_check_violation_identifies_the_message_and_inserts_nothing(backend: Backend) -> None:
    """The batch is large enough to need several statements."""
    column = backend.choose(postgres="", mysql="", sqlite="COLUMN unused")
    backend.run(f"ALTER TABLE jobs ADD {column} CONSTRAINT long_enough CHECK (length(payload) > 3)")
    async with publishing(backend) as publisher:
        for position in (1, 1500, 2500):
            with pytest.raises(PublishNotAccepted, match=f"'jobs', message {position} of 2500: .*long_enough"):
                await publisher.publish_many([b"bad" if number == position else b"good" for number in range(1, 2501)])
        await publisher.publish_many([b"good", b"better"])
    assert backend.payloads() == [b"good", b"better"]


@each_dialect
async def test_a_unique_violation_identifies_the_duplicate_and_inserts_nothing(backend: Backend) -> None:
    backend.run("CREATE UNIQUE INDEX one ON jobs (lane)")
    async with publishing(backend) as publisher:
        await publisher.publish_many([b"a", OutgoingMessage(b"b", key="k"), b"c"])
        with pytest.raises(PublishNotAccepted, match=f"message 2 of 3: .*{DUPLICATE}"):
            await publisher.publish_many([b"d", OutgoingMessage(b"e", key="k"), b"f"])
        with pytest.raises(PublishNotAccepted, match=f"message 31 of 40: .*{DUPLICATE}"):
            await publisher.publish_many([OutgoingMessage(b"x", key=f"k{number % 30}") for number in range(40)])
        await publisher.publish_many([])
    assert backend.payloads() == [b"a", b"b", b"c"]


@backends("postgres lease", "mariadb lease", "mysql lease", long=())
@pytest.mark.parametrize("interruption", ["cancelled", "disconnected"])
async def test_an_interrupted_publish_many_is_atomic(backend: Backend, interruption: str) -> None:
    """The batch is interrupted while it waits for a lock.

    If it is cancelled, a try that is under way may still commit in full. Between two tries, it is withdrawn.
    """
    backend.run("CREATE UNIQUE INDEX one ON jobs (lane)")
    waiting = backend.choose(postgres="wait_event_type = 'Lock'", mysql="INSTR(INFO, 'k2500')")

    async def publish() -> None:
        with pytest.raises(LinkBroken):
            await publisher.publish_many([OutgoingMessage(b"x", key=f"k{number}") for number in range(3000)])

    def disconnect() -> bool:  # repeated, because MySQL has no statement running between retries
        terminate(backend, *sessions(backend, waiting))
        return not nursery.child_tasks

    async with publishing(backend) as publisher:
        async with trio.open_nursery() as nursery:
            with uncommitted(backend, "INSERT INTO jobs (lane) VALUES ('k2500')"):
                nursery.start_soon(publish)
                await until(lambda: sessions(backend, waiting))
                if interruption == "cancelled":
                    nursery.cancel_scope.cancel()
                else:
                    await until(disconnect)
        await publisher.publish(b"after")
    payloads = backend.payloads()
    allowed = [0, 3000] if interruption == "cancelled" else [0]
    assert payloads.count(b"x") in allowed
    assert payloads.count(b"after") == 1


@backends("postgres lease", "mariadb lease", "mysql lease", long=())
async def test_a_publisher_follows_schema_changes(backend: Backend) -> None:
    time_type, json_type, to_binary = backend.choose(
        postgres=("timestamptz", "jsonb", "ALTER payload TYPE bytea USING convert_to(payload, 'UTF8')"),
        mysql=("DATETIME(6)", "JSON", "MODIFY payload LONGBLOB"),
    )
    create = f"CREATE TABLE orders (id SERIAL PRIMARY KEY, payload {{}}, locked_until {time_type})"
    backend.run(create.format("TEXT"))
    table = Table("orders", id="id", payload="payload", locked_until="locked_until", generated=["id"])
    async with publishing(backend, table) as publisher:
        for _ in range(7):  # often enough for the statement to be prepared
            await publisher.publish_many([b"a", b"b", b"\\x41"])
        backend.run(f"ALTER TABLE orders {to_binary}")
        await publisher.publish_many([b"\\x41", b"\xff", b"d"])
        await publisher.publish(b"\xfe")
        assert backend.payloads("orders") == [b"a", b"b", b"\\x41"] * 7 + [b"\\x41", b"\xff", b"d", b"\xfe"]
        backend.run("DROP TABLE orders")
        with pytest.raises(PublishNotAccepted, match=r"^there is no table 'orders'"):
            await publisher.publish_many([b"1", b"2", b"3"])
        with pytest.raises(PublishNotAccepted, match=r"^there is no table 'orders'"):
            await publisher.publish(b"1")
        backend.run(create.format(json_type))
        await publisher.publish_many([b"1", b"{}", b"[2]"])
        backend.run("ALTER TABLE orders RENAME COLUMN locked_until TO gone")
        same = table.renamed(backend.choose(postgres="public.orders", mysql="orders"))
        with pytest.raises(PublishNotAccepted, match="has no column 'locked_until'"):
            await publisher.broker.publisher(same).publish_many([b"{", b"2"])
    assert list(map(str, backend.payloads("orders"))) == ["1", "{}", "[2]"]
