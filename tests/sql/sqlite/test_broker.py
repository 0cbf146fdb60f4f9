"""The SQLite broker: start-up checks and closing the connection."""

import os
import re
import sqlite3
import tempfile
import threading
import time
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

from actors import App, Job
from links.errors import ConnectionBroken, LinkRefused, NotConnected
from links.sql import SqlBroker, Table, transaction
from links.sql.model.timing import TIMING
from links.sql.sqlite.session import SqliteSession
from settlement import Delivery, Policy
from settlement.sql import Finish, MoveToTable
from tests.support.programs import python
from tests.support.sql_links import attached, bodies, open_link, settlement_for
from tests.support.sqlite_fixtures import Database, WriteLockHolder
from tests.support.virtual_clock import VirtualClock
from tests.support.waiting import PATIENCE

pytestmark = pytest.mark.sqlite


def minimal_table(name: str = "jobs", **roles: Any) -> Table[bytes]:
    given: dict[str, Any] = {"id": "id", "payload": "payload", "locked_until": "locked_until", **roles}
    return Table(name, **given)


# --- the file


async def connect_error(broker: SqlBroker) -> str:
    with pytest.raises(LinkRefused) as caught, trio.fail_after(20):
        async with broker.connect():
            raise AssertionError("connected")
    return str(caught.value)


async def test_a_missing_file_is_not_created(tmp_path: Path) -> None:
    """The error names the file and the remedy."""
    path = tmp_path / "none.db"
    message = await connect_error(SqlBroker(f"sqlite:///{path}"))
    assert str(path) in message
    assert "create the database and its tables first" in message
    assert list(tmp_path.iterdir()) == []


async def test_a_folder_is_refused(tmp_path: Path) -> None:
    assert "the path is a directory" in await connect_error(SqlBroker(f"sqlite:///{tmp_path}"))


@pytest.mark.parametrize("content", [b"this is a text, and a long one" * 100, b"short", bytes(5000)])
async def test_a_non_database_file_is_refused_and_left_unchanged(content: bytes, tmp_path: Path) -> None:
    path = tmp_path / "q.db"
    path.write_bytes(content)
    assert "not a SQLite database" in await connect_error(SqlBroker(f"sqlite:///{path}"))
    assert path.read_bytes() == content


@pytest.mark.parametrize("wal", [False, True])
async def test_a_read_only_file_is_refused_on_connect(wal: bool) -> None:
    """Root ignores file permissions, so the test switches to another user."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        database = Database(folder / "q.db").create()
        if wal:
            database.run("PRAGMA journal_mode = WAL")
        user = os.geteuid()
        try:
            database.path.chmod(0o444)
            folder.chmod(0o555)
            if user == 0:
                os.seteuid(65534)  # nobody
            assert "write permission" in await connect_error(database.broker())
        finally:
            os.seteuid(user)
            folder.chmod(0o755)


async def test_a_relative_path_is_resolved_from_the_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Three slashes introduce a relative path. Characters that are special in URLs are taken literally."""
    database = Database(tmp_path / "ä %20#.db").create()
    database.add(b"a")
    monkeypatch.chdir(tmp_path)
    queue = SqlBroker("sqlite:///ä %20#.db").queue(database.table())
    async with open_link(queue) as link:
        assert bodies(await link.receive(1)) == [b"a"]


async def test_connect_waits_for_a_locked_file(virtual_clock: VirtualClock, tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    with trio.fail_after(10):
        async with trio.open_nursery() as nursery:
            with WriteLockHolder(database):
                nursery.start_soon(connect_and_close, database)
                await trio.sleep(0.2)


async def connect_and_close(database: Database) -> None:
    async with database.broker().connect():
        pass


async def test_connect_fails_if_the_file_stays_locked(
    virtual_clock: VirtualClock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(TIMING, "locked_database", 0.2)
    database = Database(tmp_path / "q.db").create()
    with (
        WriteLockHolder(database),
        pytest.raises(ConnectionBroken, match="another connection has kept the database locked"),
    ):
        await connect_and_close(database)


def files_in(folder: Path) -> list[str]:
    return [each.name for each in folder.iterdir()]


async def test_the_broker_enables_wal_and_closes_the_file(tmp_path: Path) -> None:
    """No WAL file remains after the last close."""
    path = tmp_path / "q.db"
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("CREATE TABLE jobs (id INTEGER PRIMARY KEY, payload BLOB, locked_until REAL)")
    broker = SqlBroker(f"sqlite:///{path}")
    for _ in range(2):
        async with broker.connect():
            await broker.publisher(minimal_table()).publish(b"x")
        # This comes first, because closing the test's own connection would remove the log too.
        assert files_in(tmp_path) == ["q.db"]
    with closing(sqlite3.connect(path)) as connection:
        assert connection.execute("PRAGMA journal_mode").fetchone() == ("wal",)
        assert connection.execute("SELECT count(*) FROM jobs").fetchone() == (2,)


@pytest.mark.slow
@pytest.mark.parametrize("closes", ["at once", "late"])
async def test_the_file_has_a_handlers_writes_after_the_app_has_stopped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, closes: str
) -> None:
    """A transaction's connection is closed in the background, so it can be the last one."""
    close = SqliteSession.close

    def close_late(session: SqliteSession) -> None:
        time.sleep(0.3 if session.for_user else 0)
        close(session)

    if closes == "late":
        monkeypatch.setattr(SqliteSession, "close", close_late)
    job = Job("work", int)
    app = App(SqlBroker(tmp_path / "q.db"))

    @app.handle(job)
    async def work(delivery: Delivery[int]) -> None:
        async with transaction(delivery) as connection:
            await connection.execute("CREATE TABLE notes AS SELECT 7")

    async with app.open(create=True) as runtime:
        await app.publish(job, 1)
        await runtime.wait_for("work", acked=1, within=PATIENCE)
    assert files_in(tmp_path) == ["q.db"]
    with closing(sqlite3.connect(tmp_path / "q.db")) as connection:
        assert connection.execute("SELECT *, (SELECT count(*) FROM work) FROM notes").fetchall() == [(7, 0)]


@pytest.mark.slow
async def test_connections_that_close_together_take_turns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise each could find another still open, and none would write the log back."""
    database = Database(tmp_path / "q.db").create()
    alone = threading.Lock()
    overlaps: list[sqlite3.Connection] = []

    class Lingering(sqlite3.Connection):
        def close(self) -> None:
            if alone.acquire(blocking=False):
                time.sleep(0.05)
                alone.release()
            else:
                overlaps.append(self)
            super().close()

    async def serve(task_status: trio.TaskStatus[None]) -> None:
        broker = database.broker()
        async with broker.connect():
            await broker.publisher(database.table()).publish(b"x")
            task_status.started()
            await trio.sleep_forever()

    monkeypatch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=Lingering))
    async with trio.open_nursery() as nursery:
        for _ in range(2):
            await nursery.start(serve)
        nursery.cancel_scope.cancel()
    assert (overlaps, files_in(tmp_path)) == ([], ["q.db"])


@pytest.mark.slow
@pytest.mark.servers
def test_the_file_has_a_commands_writes_after_it_has_ended(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(
        "from actors import App, Job\n"
        "from links.sql import SqlBroker\n"
        "app = App(SqlBroker('sqlite:///data/q.db'))\n"
        "app.handle(Job('work', int))(print)\n"
    )
    (tmp_path / "data").mkdir()
    for line in ("create shop:app", "publish shop:app 1", "stats shop:app", "check shop:app"):
        result = python(tmp_path, "-m", "actors.cli", *line.split())
        assert (result.returncode, files_in(tmp_path / "data")) == (0, ["q.db"]), (line, result.stderr)
    with closing(sqlite3.connect(tmp_path / "data/q.db")) as connection:
        assert connection.execute("SELECT count(*) FROM work").fetchone() == (1,)


async def delete_files_while_claimed(database: Database) -> None:
    """Delete the database files while a row is claimed."""
    async with open_link(database.broker().queue(database.table())) as link:
        received = await link.receive(1)
        for path in database.path.parent.iterdir():
            path.unlink()
        (verdict,) = await link.settle([settlement_for(received[0], Finish())])
        assert "a database file is no longer accessible" in str(verdict)
        await trio.sleep_forever()


async def test_deleting_the_file_breaks_the_connection(tmp_path: Path) -> None:
    """The settlement fails, and the broker raises. SQLite itself would keep writing to the deleted file."""
    database = Database(tmp_path / "q.db").create()
    database.add(b"a", b"b")
    with pytest.raises(ConnectionBroken, match=re.escape(str(database.path))):
        await delete_files_while_claimed(database)


async def test_a_mock_clock_is_refused(autojump_clock: trio.abc.Clock, tmp_path: Path) -> None:
    """The clock would run ahead of the threads and cause misleading timeouts."""
    database = Database(tmp_path / "q.db").create()
    with pytest.raises(LinkRefused, match="has a mock clock"):
        async with database.broker().connect():
            raise AssertionError("connected")


@pytest.mark.parametrize("scheme", ["oracle", "h2.jdbc", "x-y"])
def test_an_unsupported_url_is_reported_by_scheme_only(scheme: str) -> None:
    """The rest of the URL may contain a password."""
    with pytest.raises(ValueError, match=f"not a URL with the scheme '{re.escape(scheme)}'") as caught:
        SqlBroker(f"{scheme}://user:secret@host/x.db")
    assert "secret" not in str(caught.value)


# --- the table


@pytest.mark.slow
@pytest.mark.parametrize(
    ("columns", "table", "reason"),
    [
        ("id INTEGER PRIMARY KEY", minimal_table("none"), "there is no such table"),
        ("id INTEGER PRIMARY KEY", minimal_table("other.jobs"), "there is no such table"),
        ("id INTEGER PRIMARY KEY, locked_until REAL", minimal_table(), "no column 'payload' for the role payload"),
        (
            "id INTEGER PRIMARY KEY, payload, locked_until",
            minimal_table(),
            "'locked_until' .* is declared without a type",
        ),
        (
            "id INTEGER PRIMARY KEY, payload, locked_until DATETIME",
            minimal_table(),
            "is DATETIME, but must be REAL",
        ),
        (
            "id INTEGER PRIMARY KEY, payload, locked_until REAL, due NUMERIC",
            minimal_table(retry_after="due"),
            "column 'due' .retry_after. is NUMERIC",
        ),
        (
            "id INTEGER PRIMARY KEY, payload, locked_until REAL, done BLOB",
            minimal_table(processed_at="done"),
            "column 'done' .processed_at. is BLOB",
        ),
        (
            "id INTEGER, payload, locked_until REAL",
            minimal_table(),
            "column 'id' .id. has no single-column unique constraint",
        ),
        (
            "id INTEGER, payload, locked_until REAL, PRIMARY KEY (id, payload)",
            minimal_table(),
            "no single-column unique constraint",
        ),
        (
            "id INTEGER PRIMARY KEY, payload, locked_until REAL NOT NULL",
            minimal_table(),
            "must be NULL for a row that is not leased",
        ),
        (
            "id INTEGER PRIMARY KEY, payload, locked_until REAL, tries TEXT",
            minimal_table(attempt="tries"),
            "column 'tries' .attempt. is TEXT, but must have an integer type; declare it INTEGER",
        ),
    ],
)
async def test_an_unsuitable_table_is_refused(columns: str, table: Table[bytes], reason: str, tmp_path: Path) -> None:
    """The error names the subscription, the table, the column and the remedy."""
    database = Database(tmp_path / "q.db")
    database.run(f"CREATE TABLE jobs ({columns})")
    broker = database.broker()
    async with broker.connect():
        with pytest.raises(LinkRefused, match=reason) as caught:
            async with attached(broker.queue(table)):
                pass
    assert f"subscription 'test', table '{table.name}'" in str(caught.value)


@pytest.mark.parametrize(
    "columns",
    [
        "id TEXT PRIMARY KEY, payload, locked_until REAL",
        "id TEXT UNIQUE, payload, locked_until real",
        "id TEXT COLLATE NOCASE PRIMARY KEY, payload, locked_until REAL",
        "id TEXT COLLATE RTRIM, payload, locked_until REAL, PRIMARY KEY (id)) WITHOUT ROWID --",
        "ID INT PRIMARY KEY NOT NULL, Payload BLOB, LOCKED_UNTIL Integer",
    ],
)
async def test_the_id_can_be_a_primary_key_or_a_unique_column(columns: str, tmp_path: Path) -> None:
    """Names and types are case-insensitive in SQLite."""
    database = Database(tmp_path / "q.db")
    database.run(f"CREATE TABLE jobs ({columns})")
    database.run("INSERT INTO jobs VALUES ('7', 'x', NULL)")
    async with open_link(database.broker().queue(minimal_table())) as link:
        (received,) = await link.receive(1)
        assert await link.settle([settlement_for(received, Finish())]) == [None]
    assert received.delivery.id == "7"


async def test_the_id_must_be_unique_under_its_column_collation(tmp_path: Path) -> None:
    """Otherwise settling 'a' would also settle 'A'."""
    database = Database(tmp_path / "q.db")
    database.run("CREATE TABLE jobs (id TEXT COLLATE NOCASE, payload, locked_until REAL)")
    database.run("CREATE UNIQUE INDEX plain ON jobs (id COLLATE BINARY)")
    broker = database.broker()
    async with broker.connect():
        with pytest.raises(
            LinkRefused, match=r"'id' .id. uses the collation NOCASE, but is unique only under BINARY"
        ) as caught:
            async with attached(broker.queue(minimal_table())):
                pass
        assert "subscription 'test', table 'jobs'" in str(caught.value)
        assert "make its unique index COLLATE NOCASE" in str(caught.value)
        database.run("CREATE UNIQUE INDEX as_told ON jobs (id COLLATE NOCASE)")
        async with attached(broker.queue(minimal_table())):
            pass


async def test_attach_inspects_the_dead_letter_table(tmp_path: Path) -> None:
    """A missing table or column is reported before any message reaches the retry limit."""
    database = Database(tmp_path / "q.db").create()
    database.run("CREATE TABLE few (id INTEGER PRIMARY KEY, payload BLOB)")
    broker = database.broker()
    queue = broker.queue(database.table())
    async with broker.connect():
        for name, reason in (
            ("dread", "there is no such table; create it"),
            ("few", "there is no writable column 'headers'"),
        ):
            policy = Policy(max_attempts=3, dead_letter=name)
            with pytest.raises(
                LinkRefused, match=f"subscription 'test', table 'jobs': dead-letter table '{name}': {reason}"
            ):
                async with attached(queue, policy=policy):
                    pass
        async with attached(queue, policy=Policy(max_attempts=3, dead_letter="MAIN.Dead")):
            pass


async def test_a_dead_letter_group_needs_no_table(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db", grouped=True).create()
    broker = database.broker()
    queue = broker.queue(database.table(), group="mail")
    async with broker.connect(), attached(queue, policy=Policy(max_attempts=3, dead_letter="no table")):
        pass


async def test_names_are_quoted(tmp_path: Path) -> None:
    """Names may be keywords or contain quotes and spaces."""
    database = Database(tmp_path / "q.db")
    columns = (
        '"select" INTEGER PRIMARY KEY, "a""b" BLOB, "lo ck" REAL, "group" TEXT, "order" INTEGER NOT NULL DEFAULT 1'
    )
    for name in ("my table", 'de"ad'):
        database.run(f'CREATE TABLE "{name.replace(chr(34), chr(34) * 2)}" ({columns})')
    table: Table[bytes] = Table(
        "my table", id="select", payload='a"b', locked_until="lo ck", partition_key="group", attempt="order"
    )
    broker = database.broker()
    queue = broker.queue(table)
    async with open_link(queue) as link:
        await broker.publisher(table).publish(b"x", key="k")
        (received,) = await link.receive(1)
        assert (received.delivery.key, await link.extend([received])) == ("k", [])
        assert await link.settle([settlement_for(received, MoveToTable('de"ad'))]) == [None]
    assert database.run('SELECT "group" FROM "de""ad"') == [("k",)]


async def test_a_broker_allows_one_subscription_per_queue(tmp_path: Path) -> None:
    """The spelling of the table name does not matter. Each group is a separate queue."""
    database = Database(tmp_path / "q.db", grouped=True).create()
    broker = database.broker()
    table, plain = database.table(), database.table("MAIN.Dead", group=None)
    async with broker.connect(), attached(broker.queue(table, group="a")):
        async with attached(broker.queue(table, group="b")), attached(broker.queue(plain)):
            for again in (broker.queue(table, group="b"), broker.queue(database.table("dead", group=None))):
                with pytest.raises(LinkRefused, match="already consumed on this broker by subscription 'test'"):
                    async with attached(again):
                        pass
        async with attached(broker.queue(table, group="b")):
            pass


async def test_a_link_needs_an_open_broker(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    with pytest.raises(NotConnected):
        async with attached(database.broker().queue(database.table())):
            pass


async def test_a_file_with_hard_links_is_refused(tmp_path: Path) -> None:
    """SQLite derives the WAL's name from the path, so a connection through another link would miss it."""
    database = Database(tmp_path / "q.db").create()
    (tmp_path / "other.db").hardlink_to(database.path)
    with pytest.raises(LinkRefused, match=r"q\.db: the file has 2 hard links.* remove the other links"):
        async with database.broker().connect():
            raise AssertionError("connected")
    (tmp_path / "other.db").unlink()
    async with database.broker().connect():
        pass
