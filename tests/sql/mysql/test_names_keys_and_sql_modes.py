"""Names, keys, values, SQL modes that nobody planned for, on MySQL and MariaDB: right, in each form."""

# ruff: noqa: S608 -- the tests' own names

from __future__ import annotations

import datetime as dt
from collections.abc import Callable, Sequence
from decimal import Decimal
from typing import Any

import pytest
import trio

from actors import Subscription, open_runtime
from links.abc import Received
from links.sql import AdvisoryLock, Lease, RowLock, SqlQueue, Table
from settlement import Ack, Delivery, Outcome, Policy, Retry, RetryAfter
from settlement.sql import ClaimStrategy
from tests.support.mysql_fixtures import run
from tests.support.mysql_tables import MysqlTables
from tests.support.sqlite_fixtures import broker_of, nothing_lost, order, until

pytestmark = [pytest.mark.mysql, pytest.mark.servers]

FORMS = {"lease": Lease(30.0), "row lock": RowLock(), "advisory": AdvisoryLock("job-{id}")}
forms = pytest.mark.parametrize("claim", FORMS.values(), ids=FORMS)


class Twice:
    """A handler that asks for a second try of each, by a delay where `bad` is the body; then that is dead."""

    def __init__(self) -> None:
        self.calls: list[tuple[bytes, int]] = []

    async def __call__(self, delivery: Delivery[bytes]) -> Outcome:
        self.calls.append((delivery.body, delivery.attempt))
        if delivery.body == b"bad":
            return RetryAfter(0.01)
        return Retry() if delivery.attempt == 1 else Ack()


async def served(queue: SqlQueue[Any], table: Table[Any], dead: str | None) -> None:
    """Published, retried, acked and, with `dead`, one dead-lettered."""
    handler = Twice()
    policy = Policy(max_attempts=2, dead_letter=dead) if dead else Policy(max_attempts=9, dead_letter="elsewhere")
    async with open_runtime(Subscription(queue, handler, policy=policy, name="billing")) as runtime:
        publisher = broker_of(queue).publisher(table, group=queue.group)
        await publisher.publish(b"good", headers={"a": b"b"})
        if dead:
            await publisher.publish_many([b"bad"])
        await until(lambda: runtime.ledger("billing").acked == 1, 20)
        if dead:
            await until(lambda: runtime.ledger("billing").dead_lettered == 1, 20)
    expected = [(b"good", 1), (b"good", 2), *([(b"bad", 1), (b"bad", 2)] if dead else [])]
    assert sorted(handler.calls) == sorted(expected)


# --- names


@forms
async def test_odd_names(claim: ClaimStrategy, mysql_database: str) -> None:
    """S-1.5: backticks, signs of a format, spaces, upper case, 64 characters; in another database than the URL's."""
    other = f"{mysql_database.rpartition('/')[2]}_o`d%s"
    quoted = other.replace("`", "``")
    tables = MysqlTables(mysql_database)
    names: dict[str, Any] = {
        "id": "I`d %s", "payload": "select", "headers": "%(ids)s", "attempt": "Tries " + "x" * 58,
        "retry_after": "d'u\"e",
    }  # fmt: skip
    kinds = {
        "id": "BIGINT AUTO_INCREMENT PRIMARY KEY", "payload": "LONGBLOB", "headers": "JSON",
        "attempt": "INT NOT NULL DEFAULT 1", "retry_after": "DATETIME(6) NOT NULL DEFAULT '2000-01-01'",
    }  # fmt: skip
    if isinstance(claim, Lease):
        names["locked_until"], kinds["locked_until"] = "lea\\se", "DATETIME(6) NULL"
    columns = ", ".join(f"`{name.replace('`', '``')}` {kinds[role]}" for role, name in names.items())
    run(mysql_database, f"CREATE DATABASE `{quoted}`")
    try:
        for table in ("Jo`bs %d", "De'ad " + "y" * 58):
            name = table.replace("`", "``")
            tables.run(f"CREATE TABLE `{quoted}`.`{name}` ({columns}, INDEX `d %s` (`d'u\"e`))")
        made: Table[Any] = Table(f"{other}.Jo`bs %d", generated=[names["id"]], **names)
        queue = tables.broker().queue(
            made, claim=AdvisoryLock("{I`d %s}") if isinstance(claim, AdvisoryLock) else claim
        )
        await served(queue, made, f"{other}.De'ad " + "y" * 58)
        assert tables.run(f"SELECT `select` FROM `{quoted}`.`De'ad {'y' * 58}`") == [(b"bad",)]
        assert tables.run(f"SELECT * FROM `{quoted}`.`Jo``bs %d`") == []
    finally:
        run(mysql_database, f"DROP DATABASE `{quoted}`")


# --- keys

FIRST = dt.datetime(2020, 1, 1)  # noqa: DTZ001 -- as a column holds it
KEYS: dict[str, tuple[str, Sequence[Any]]] = {
    "varchar that folds": ("VARCHAR(60) CHARACTER SET utf8mb4 COLLATE utf8mb4_unicode_ci", ["Ä'\\ %s", "b", "😀"]),
    "latin1": ("VARCHAR(60) CHARACTER SET latin1", ["ä", "b'", "c\\"]),
    "binary": ("BINARY(4)", [b"\0\xff'\\", b"abcd", b"%s%%"]),
    "varbinary": ("VARBINARY(40)", [b"", b"\xff\xfe", b"a "]),
    "decimal": ("DECIMAL(30, 5)", [Decimal("1.50000"), Decimal("12345678901234567890.12345"), Decimal("-1.00000")]),
    "unsigned": ("BIGINT UNSIGNED", [18446744073709551615, 0, 9223372036854775808]),
    "datetime": ("DATETIME(6)", [FIRST, FIRST.replace(microsecond=1), FIRST.replace(year=1000)]),
    "timestamp": ("TIMESTAMP(6)", [FIRST, dt.datetime(2020, 7, 1, 1, 2, 3, 4)]),  # noqa: DTZ001
    "date": ("DATE", [dt.date(2020, 1, 1), dt.date(1, 1, 1)]),
    "enum": ("ENUM('x', 'y')", ["y", "x"]),
    "char": ("CHAR(10)", ["a", "ab", ""]),
}  # fmt: skip


@forms
@pytest.mark.parametrize("kind", KEYS)
async def test_ids_of_each_type(claim: ClaimStrategy, kind: str, mariadb_database: str) -> None:
    """Found again as it was read: retried, renewed or counted, moved with its id, and finished."""
    await ids(claim, kind, mariadb_database)


@forms
@pytest.mark.parametrize("kind", KEYS)
@pytest.mark.long
async def test_ids_of_each_type_on_mysql(claim: ClaimStrategy, kind: str, mysql_databases: Any) -> None:
    """The same."""
    await ids(claim, kind, mysql_databases("mysql"))


async def ids(claim: ClaimStrategy, kind: str, url: str) -> None:
    declared, values = KEYS[kind]
    lock = "locked_until DATETIME(6), " if isinstance(claim, Lease) else ""
    tables = MysqlTables(url, leased=bool(lock))
    for name in ("jobs", "dead"):
        tables.run(
            f"CREATE TABLE {name} (id {declared} NOT NULL PRIMARY KEY, payload BLOB, {lock}"
            "attempt INT NOT NULL DEFAULT 1)"
        )
    for value in values:
        tables.add_to("jobs", id=value, payload=repr(value).encode())
    table: Table[Any] = Table(
        "jobs", id="id", payload="payload", attempt="attempt", locked_until="locked_until" if lock else None
    )
    policy = Policy(max_attempts=2, dead_letter="dead")
    queue = tables.broker().queue(table, claim=claim)
    count = len(values)
    async with queue.broker.connect(), queue.attach("test", nothing_lost, 5.0, policy, limit=count) as link:
        for number in (1, 2):
            held: list[Received[Any]] = []
            with trio.fail_after(30):
                while len(held) < count:
                    held += await link.receive(count)
            assert {each.delivery.attempt for each in held} == {number}
            assert list(await link.extend(held) if lock else []) == []
            if number == 2:
                link.stop()
                first, *others = held
                orders = [order(queue, first, Ack()), *(order(queue, each, Retry(), policy) for each in others)]
                assert list(await link.settle(orders)) == [None] * count
            else:
                assert list(await link.settle([order(queue, each, Retry(), policy) for each in held])) == [None] * count
    assert tables.rows() == []
    dead = {row["id"]: row["payload"] for row in tables.rows("dead")}
    assert len(dead) == count - 1
    assert all(payload == repr(key).encode() or kind == "binary" for key, payload in dead.items())


# --- SQL modes

MODES = [
    "",
    "ANSI_QUOTES,NO_BACKSLASH_ESCAPES,PIPES_AS_CONCAT,IGNORE_SPACE,HIGH_NOT_PRECEDENCE",
    "TRADITIONAL,ANSI,PAD_CHAR_TO_FULL_LENGTH",
]
OF_MARIADB = ["ORACLE", "EMPTY_STRING_IS_NULL,SIMULTANEOUS_ASSIGNMENT"]


@pytest.fixture
def mode(request: pytest.FixtureRequest, server_default: Callable[[str], None]) -> None:
    server_default(f"sql_mode = '{request.param}'")


@forms
@pytest.mark.parametrize(
    "mode", [*MODES, *OF_MARIADB], ids=["none", "quotes", "traditional", "oracle", "empty"], indirect=True
)
@pytest.mark.usefixtures("mode")
async def test_sql_modes(claim: ClaimStrategy, mariadb_database: str) -> None:
    """Bad input: a claim and a settlement mean the same in each, and an empty text is one."""
    await in_mode(claim, mariadb_database)


@forms
@pytest.mark.parametrize("mode", MODES, ids=["none", "quotes", "traditional"], indirect=True)
@pytest.mark.usefixtures("mode")
@pytest.mark.long
async def test_sql_modes_on_mysql(claim: ClaimStrategy, mysql_databases: Any) -> None:
    """The same."""
    await in_mode(claim, mysql_databases("mysql"))


async def in_mode(claim: ClaimStrategy, url: str) -> None:
    tables = MysqlTables(url, leased=isinstance(claim, Lease), grouped=True).create()
    table = tables.table()
    if isinstance(claim, AdvisoryLock):
        claim = AdvisoryLock("q'\\%s-{lane}")
    seen: list[tuple[bytes, str | None, int]] = []

    async def handler(delivery: Delivery[bytes]) -> Outcome:
        seen.append((delivery.body, delivery.key, delivery.attempt))
        return Retry() if delivery.attempt == 1 else Ack()

    queue = tables.broker().queue(table, group="g\\'\"`%s", claim=claim)
    policy = Policy(max_attempts=3, dead_letter="dead")
    async with open_runtime(Subscription(queue, handler, policy=policy, name="billing")) as runtime:
        publisher = broker_of(queue).publisher(table, group="g\\'\"`%s")
        await publisher.publish(b"", key="")
        await publisher.publish_many([b"\\'\"%s", b"\xff\0"])
        await until(lambda: runtime.ledger("billing").acked == 3, 20)
    assert sorted(seen, key=str) == sorted(
        [
            (body, key, attempt)
            for body, key in ((b"", ""), (b"\\'\"%s", None), (b"\xff\0", None))
            for attempt in (1, 2)
        ],
        key=str,
    )
    assert tables.rows() == []


# --- the names of locks


@pytest.mark.parametrize(
    "lanes",
    [["x" * 100, "x" * 99 + "y"], ["ü" * 40, "ü" * 39 + "ö"], ["😀", "😁"], ["a", "A"], [None, ""], ["a\0b", "a\0c"]],
    ids=["long", "not ASCII", "four bytes", "case", "none", "zero bytes"],
)
async def test_keys_of_each_kind(lanes: list[Any], mysql_database: str) -> None:
    """S-2.7: each row is had, by two processes; one of the same key as another is not in work beside it."""
    tables = MysqlTables(mysql_database, leased=False).create()
    for lane in [*lanes, lanes[0]]:
        tables.add_to("jobs", payload=b"x", lane=lane)
    working: list[Any] = []
    both = trio.Event()
    gate = trio.Event()

    async def handler(delivery: Delivery[bytes]) -> None:
        assert delivery.key not in working
        working.append(delivery.key)
        if len(working) > 1:
            both.set()
        await gate.wait()
        working.remove(delivery.key)

    queues = [tables.broker().queue(tables.table(), claim=AdvisoryLock("lane-{lane}")) for _ in range(2)]
    async with (
        open_runtime(Subscription(queues[0], handler, name="a", concurrency=2)) as one,
        open_runtime(Subscription(queues[1], handler, name="b", concurrency=2)) as two,
    ):
        await until(lambda: len(working) >= 1)
        gate.set()
        await until(lambda: one.ledger("a").acked + two.ledger("b").acked == 3, 20)
    assert tables.rows() == []
