"""`Backend` runs a test on any database and claim strategy, with single deliveries or batches."""

import sqlite3
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Sequence
from contextlib import asynccontextmanager, closing, contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import attrs
import psycopg
import pymysql
import pytest
import trio

from actors import BatchSubscription, Runtime, Subscription, open_runtime
from links.abc import Link, Lost, Received, Verdict
from links.sql import AdvisoryLock, Lease, RowLock, SqlBroker, SqlQueue, Table
from links.sql.model.timing import TIMING
from settlement import Delivery, Outcome, Policy
from settlement.ledger import Ledger
from settlement.sql import ClaimStrategy, Finish, SettlementAction
from tests.servers.mysql import KINDS
from tests.support.mysql_fixtures import connect
from tests.support.mysql_tables import MysqlTables
from tests.support.postgres_tables import PostgresTables
from tests.support.sql_links import nothing_lost, settlement_for
from tests.support.sqlite_fixtures import Database, seconds, stored

__all__ = [
    "BACKENDS",
    "ON_MYSQL",
    "ON_POSTGRES",
    "Backend",
    "backends",
    "cases",
    "linked",
    "receive",
    "record_calls",
    "serving",
    "set_schema_check_interval",
    "settle",
    "shorten_retry_delays",
]

Handler = Callable[[Delivery[Any]], Awaitable[Outcome | None]]

_POSTGRES = [pytest.mark.postgres, pytest.mark.servers]
ON_POSTGRES = [
    pytest.param(name, marks=_POSTGRES, id=name)
    for name in ("postgres lease", "postgres row lock", "postgres advisory")
]
ON_MYSQL = [
    pytest.param(f"{kind} {strategy}", marks=[pytest.mark.mysql, pytest.mark.servers, *marks], id=f"{kind} {strategy}")
    for kind, marks in (("mariadb", []), ("mysql", [pytest.mark.long]))
    for strategy in ("lease", "row lock", "advisory")
]
"""Includes MariaDB."""
BACKENDS = [
    *ON_POSTGRES,
    pytest.param("sqlite lease", marks=pytest.mark.sqlite, id="sqlite lease"),
    pytest.param("sqlite advisory", marks=pytest.mark.sqlite, id="sqlite advisory"),
    *ON_MYSQL,
]


def _select(words: Sequence[str], long: Sequence[str]) -> list[tuple[str, list[Any]]]:
    """Return the names and marks of the backends whose name contains one of `words`."""
    found = []
    for each in BACKENDS:
        name = str(each.id)
        if any(word in name for word in words):
            marks = [mark for mark in each.marks if mark.name != "long"]
            found.append((name, [*marks, pytest.mark.long] if any(word in name for word in long) else marks))
    assert found, f"no backend matches {words}"
    return found


def backends(*words: str, long: Sequence[str] = ("mysql",)) -> pytest.MarkDecorator:
    """Parametrize `variant` over the backends whose name contains one of `words`, or over all of them.

    Those whose name contains a word in `long` run only under `--long`. By default that is MySQL, for which
    MariaDB stands in: "mysql" does not match it. Pass `long=()` if the two may differ in what the test checks. A plain
    `tests/run` still runs only one of the servers, unless the test is marked `every_case`.
    """
    selected = _select(words or [""], long)
    return pytest.mark.parametrize("variant", [pytest.param(name, marks=marks) for name, marks in selected])


def cases(names: str, *rows: tuple[Any, ...], long: Sequence[str] = ("mysql",)) -> pytest.MarkDecorator:
    """Parametrize `variant` and `names`. Each row is a word for `backends`, followed by the values for `names`."""
    found = [
        pytest.param(name, *values, marks=marks) for word, *values in rows for name, marks in _select([word], long)
    ]
    return pytest.mark.parametrize(f"variant, {names}", found, ids=str)


@attrs.define
class Backend:
    """A database with the tables `jobs` and `dead` for one claim strategy.

    `size` is the batch size, or 1 for single deliveries.
    """

    name: str
    size: int
    tables: PostgresTables | MysqlTables | Database

    @classmethod
    def of(cls, name: str, size: int, request: pytest.FixtureRequest, **shape: Any) -> Backend:
        """Return a backend with an empty database."""
        if name.startswith("postgres"):
            return cls(name, size, PostgresTables(request.getfixturevalue("database"), leased="lease" in name, **shape))
        for kind in KINDS:
            if name.startswith(f"{kind} "):
                url = request.getfixturevalue("mysql_databases")(kind)
                return cls(name, size, MysqlTables(url, leased="lease" in name, **shape))
        path: Path = request.getfixturevalue("tmp_path")
        return cls(name, size, Database(path / "q.db", **shape))

    @property
    def leased(self) -> bool:
        return "lease" in self.name

    @property
    def row_lock(self) -> bool:
        return "row lock" in self.name

    @property
    def sqlite(self) -> bool:
        return isinstance(self.tables, Database)

    @property
    def postgres(self) -> bool:
        return isinstance(self.tables, PostgresTables)

    @property
    def mysql(self) -> bool:
        """Whether the server is MySQL or MariaDB."""
        return isinstance(self.tables, MysqlTables)

    @property
    def claim(self) -> ClaimStrategy:
        match self.name.partition(" ")[2]:
            case "lease":
                return Lease(30.0)
            case "row lock":
                return RowLock()
            case _:
                return AdvisoryLock("job-{id}")

    @property
    def group(self) -> str | None:
        """A group name, if the tables have a group column."""
        return "mail" if self.tables.grouped else None

    @property
    def driver(self) -> Any:
        """The driver's module, for its exception classes."""
        return self.choose(postgres=psycopg, mysql=pymysql, sqlite=sqlite3)

    def choose(self, **by_dialect: Any) -> Any:
        """Return the argument that is named after the dialect: `postgres`, `mysql` or `sqlite`."""
        return by_dialect["postgres" if self.postgres else "mysql" if self.mysql else "sqlite"]

    def to_seconds(self, value: Any) -> float:
        """Convert the value of a time column to Unix seconds."""
        return seconds(value) if self.sqlite else value.replace(tzinfo=value.tzinfo or UTC).timestamp()

    def from_seconds(self, moment: float) -> Any:
        """Convert Unix seconds to a value for a time column."""
        if isinstance(self.tables, Database):
            return stored(moment, self.tables.times)
        return datetime.fromtimestamp(moment, UTC)

    def create(self) -> Backend:
        self.tables.create()
        if isinstance(self.tables, Database) and not self.leased:
            for name in ("jobs", "dead"):
                self.run(f"ALTER TABLE {name} DROP COLUMN locked_until")
        return self

    def table(self, name: str = "jobs", **roles: Any) -> Table[Any]:
        return self.tables.table(name, **{**({} if self.leased else {"locked_until": None}), **roles})

    def broker(self) -> SqlBroker:
        return self.tables.broker(0.05)

    def queue(self, table: Table[Any] | None = None, group: str | None = None) -> SqlQueue[Any]:
        return self.broker().queue(self.table() if table is None else table, claim=self.claim, group=group)

    def run(self, statement: str, *values: Any) -> list[tuple[Any, ...]]:
        """Execute a statement in autocommit on a separate connection. Use `?` for placeholders."""
        if isinstance(self.tables, PostgresTables | MysqlTables):
            return self.tables.run(statement.replace("?", "%s"), *values)
        return self.tables.run(statement, *values)

    async def alter(self, statement: str) -> None:
        """Call `run` in a thread, because the statement may wait for locks held by deliveries in flight."""
        await trio.to_thread.run_sync(self.run, statement)

    async def execute(self, connection: Any, statement: str, *values: Any) -> list[tuple[Any, ...]]:
        """Execute a statement on a handler's connection and return its rows. Use `?` for placeholders."""
        result = await connection.execute(statement if self.sqlite else statement.replace("?", "%s"), values)
        if self.postgres:
            return await result.fetchall() if result.description else []
        return result

    @contextmanager
    def other_transaction(self) -> Generator[Callable[[str], object]]:
        """Yield a function that executes statements in a separate transaction, which commits after the block."""
        if isinstance(self.tables, Database):
            connection: Any = sqlite3.connect(self.tables.path, timeout=30.0, check_same_thread=False)
        else:
            connection = (psycopg.connect if self.postgres else connect)(self.tables.url, autocommit=False)
        with closing(connection):
            yield connection.cursor().execute
            connection.commit()

    def add(self, *payloads: bytes, group: str | None = None) -> None:
        self.tables.add(*payloads, group=group)

    def row(self, table: str = "jobs") -> dict[str, Any]:
        return self.tables.row(table)

    def rows(self, table: str = "jobs") -> list[dict[str, Any]]:
        return self.tables.rows(table)

    def payloads(self, table: str = "jobs") -> list[bytes]:
        return [row["payload"] for row in self.rows(table)]

    def create_trigger(self, event: str, effect: str, table: str = "jobs") -> None:
        """Create a trigger on `event`, such as BEFORE UPDATE, for rows with the payload "bad".

        `effect` is "raise", "ignore" (not on MySQL or MariaDB) or a statement.
        """
        effect = self.choose(
            postgres={"raise": "RAISE 'not this one'", "ignore": "RETURN NULL"},
            mysql={"raise": "SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'not this one'"},
            sqlite={"raise": "SELECT RAISE(ABORT, 'not this one')", "ignore": "SELECT RAISE(IGNORE)"},
        ).get(effect, effect)
        payload = "NEW.payload" if "INSERT" in event else "OLD.payload"
        create = f"CREATE TRIGGER veto {event} ON {table} FOR EACH ROW"
        if self.sqlite:
            self.run(f"{create} WHEN {payload} = X'626164' BEGIN {effect}; END")
        elif self.mysql:
            self.run(f"{create} IF {payload} = 'bad' THEN {effect}; END IF")
        else:
            body = f"BEGIN IF {payload} = 'bad' THEN {effect}; END IF; RETURN COALESCE(NEW, OLD); END"
            self.run(f"CREATE FUNCTION veto() RETURNS trigger LANGUAGE plpgsql AS $$ {body} $$")
            self.run(f"{create} EXECUTE FUNCTION veto()")

    async def drop_trigger(self) -> None:
        """Undo `create_trigger`."""
        await self.alter("DROP FUNCTION veto CASCADE" if self.postgres else "DROP TRIGGER veto")

    def refuse(self, action: str, when: str, table: str = "jobs") -> None:
        """Create a trigger that rejects the payload "bad" while the table `refusing` has a row.

        `action` is "raise" or "ignore". Disable the trigger with DELETE FROM refusing, because DROP TRIGGER would wait
        for row locks. MySQL and MariaDB triggers cannot suppress a statement, so there "ignore" keeps the old lease and
        attempt instead.
        """
        self.run("CREATE TABLE refusing AS SELECT 1 AS one")
        if self.mysql:
            kept = "".join(
                f"SET NEW.{column} = OLD.{column}; " for column in ("attempt", "locked_until")[: 1 + self.leased]
            )
            effect = "SIGNAL SQLSTATE '45000' SET MESSAGE_TEXT = 'not today'; " if action == "raise" else kept
            bad = "OLD.payload = 'bad' AND EXISTS (SELECT 1 FROM refusing)"
            self.run(f"CREATE TRIGGER say {when} ON {table} FOR EACH ROW BEGIN IF {bad} THEN {effect}END IF; END")
            return
        bad = "OLD.payload = 'bad'" if self.postgres else "OLD.payload = X'626164'"
        condition = bad + " AND EXISTS (SELECT 1 FROM refusing)"  # noqa: S608 -- literals
        if self.postgres:
            effect = "RAISE 'not today'" if action == "raise" else "RETURN NULL"
            body = f"BEGIN IF {condition} THEN {effect}; END IF; RETURN COALESCE(NEW, OLD); END"
            self.run(f"CREATE FUNCTION say() RETURNS trigger LANGUAGE plpgsql AS $$ {body} $$")
            self.run(f"CREATE TRIGGER say {when} ON {table} FOR EACH ROW EXECUTE FUNCTION say()")
        else:
            effect = "RAISE(ABORT, 'not today')" if action == "raise" else "RAISE(IGNORE)"
            self.run(f"CREATE TRIGGER say {when} ON {table} FOR EACH ROW WHEN {condition} BEGIN SELECT {effect}; END")


def shorten_retry_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    """Retry refused settlements and unclaimable rows after 0.1 s instead of 1 s, and at least once a second."""
    monkeypatch.setattr("actors.delivery.settler.FIRST_WAIT", 0.1)
    monkeypatch.setattr("actors.delivery.settler.LONGEST_WAIT", 1.0)
    monkeypatch.setattr(TIMING, "skip_first", 0.1)
    monkeypatch.setattr(TIMING, "skip_longest", 1.0)


def set_schema_check_interval(monkeypatch: pytest.MonkeyPatch, interval: float) -> None:
    """Set how long a server's table definitions are cached. SQLite notices every change at once."""
    monkeypatch.setattr(TIMING, "schema_cache", interval)


@asynccontextmanager
async def linked(
    queue: SqlQueue[Any], policy: Policy = Policy(), *, lost: Lost = nothing_lost, limit: int = 1, size: int = 1
) -> AsyncGenerator[Link[Any]]:
    """Connect the queue's broker and attach the link "test", with a close timeout that allows for slow machines."""
    async with queue.broker.connect(), queue.attach("test", lost, 30.0, policy, limit=limit, size=size) as link:
        yield link


async def receive(link: Link[Any], count: int = 1) -> list[Received[Any]]:
    """Receive exactly `count` deliveries."""
    found: list[Received[Any]] = []
    with trio.fail_after(30):
        while len(found) < count:
            found += await link.receive(count - len(found))
    return found


async def settle(
    link: Link[Any], received: Sequence[Received[Any]], action: SettlementAction = Finish()
) -> list[Verdict]:
    """Settle deliveries with the same action, in one call."""
    return [*await link.settle([settlement_for(each, action) for each in received])]


@asynccontextmanager
async def serving(
    backend: Backend,
    handler: Handler,
    policy: Policy = Policy(),
    queue: SqlQueue[Any] | None = None,
    concurrency: int = 1,
) -> AsyncGenerator[tuple[Runtime, Callable[[], Ledger]]]:
    """Run the subscription "billing", and yield the runtime and a function that returns its ledger.

    For batches, `handler` is called once per delivery.
    """

    async def batch(deliveries: Sequence[Delivery[Any]]) -> Sequence[Outcome | None]:
        return [await handler(delivery) for delivery in deliveries]

    source = backend.queue() if queue is None else queue
    subscription: Any
    if backend.size == 1:
        subscription = Subscription(source, handler, policy=policy, name="billing", concurrency=concurrency)
    else:
        subscription = BatchSubscription(
            source, batch, size=backend.size, policy=policy, name="billing", concurrency=concurrency
        )
    async with open_runtime(subscription, close_timeout=30.0) as runtime:  # allow for slow machines
        yield runtime, lambda: runtime.ledger("billing")


def record_calls(monkeypatch: pytest.MonkeyPatch, owner: Any, name: str) -> list[tuple[Any, ...]]:
    """Return a list that collects the positional arguments of each call."""
    calls, original = list[tuple[Any, ...]](), getattr(owner, name)

    def recording(*arguments: Any, **options: Any) -> Any:
        calls.append(arguments)
        return original(*arguments, **options)

    monkeypatch.setattr(owner, name, recording)
    return calls
