"""Publishing to SQLite queue tables."""

from datetime import UTC, datetime, timedelta, timezone
from pathlib import Path
from typing import Any, NoReturn

import pytest
import trio
import trio.testing

from links.errors import ConnectionBroken, LinkBroken, NotConnected, PublishNotAccepted
from links.sql import SqlPublisher, Table
from links.sql.jobs import Insert
from settlement import DeadLetter, OutgoingMessage, Policy
from settlement.sql import MoveToTable
from tests.support.sqlite_fixtures import (
    TIMES,
    Database,
    Gate,
    WriteLockHolder,
    attached,
    bodies,
    now,
    open_link,
    order,
    seconds,
    settlement_for,
    since,
    until,
)
from tests.support.virtual_clock import VirtualClock

pytestmark = pytest.mark.sqlite


def minimal_table(name: str = "jobs", **roles: Any) -> Table[bytes]:
    given: dict[str, Any] = {"id": "id", "payload": "payload", "locked_until": "locked_until", **roles}
    return Table(name, **given)


async def publish(database: Database, table: Table[Any], body: bytes, **arguments: Any) -> None:
    broker = database.broker()
    async with broker.connect():
        await broker.publisher(table).publish(body, **arguments)


async def test_a_published_message_arrives_byte_for_byte(tmp_path: Path) -> None:
    """The headers include an empty value and invalid UTF-8."""
    database = Database(tmp_path / "q.db").create()
    headers = {f"h{number}": bytes([number, 255 - number]) for number in range(22)} | {
        "empty": b"",
        "ünï": "ö".encode(),
    }
    broker = database.broker()
    async with open_link(broker.queue(database.table())) as link:
        for body in (b"\x00\xff\xfe", b"", "text ä".encode()):
            await broker.publisher("jobs").publish(body, headers, key="k/1")
            (received,) = await link.receive(1)
            delivery = received.delivery
            assert (delivery.body, delivery.message, delivery.key, dict(delivery.headers)) == (
                body,
                body,
                "k/1",
                headers,
            )
            assert received.unreadable is None


async def test_a_new_row_has_the_table_defaults_and_the_publishers_group(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db", grouped=True, marks=True).create()
    broker = database.broker()
    async with broker.connect():
        await broker.publisher(database.table(), group="mail").publish(b"x")
    assert database.row() == {
        "id": 1,
        "payload": b"x",
        "headers": None,
        "lane": None,
        "retry_after": 0,
        "locked_until": None,
        "attempt": 1,
        "grp": "mail",
        "processed_at": None,
    }


@pytest.mark.parametrize("times", TIMES)
async def test_required_columns_without_defaults_are_filled(times: str, tmp_path: Path) -> None:
    """The row is due now, has attempt 1 and a random id, and stores its payload as text."""
    database = Database(tmp_path / "q.db", times)
    database.run(
        f"CREATE TABLE jobs (id TEXT PRIMARY KEY, payload TEXT, due {times} NOT NULL, n INTEGER NOT NULL, "
        f"locked_until {times})"
    )
    before = now()
    await publish(database, minimal_table(retry_after="due", attempt="n"), b"x")
    row = database.row()
    assert since(before, seconds(row["due"]))
    assert (row["payload"], row["n"], len(row["id"])) == ("x", 1, 32)


@pytest.mark.parametrize("times", TIMES)
async def test_deliver_after_is_stored_in_retry_after(times: str, tmp_path: Path) -> None:
    """A table without that column cannot accept a delayed message."""
    database = Database(tmp_path / "q.db", times).create()
    broker = database.broker()
    before = now()
    async with broker.connect():
        await broker.publisher(database.table()).send(OutgoingMessage(b"x", deliver_after=50.0))
        with pytest.raises(PublishNotAccepted, match="cannot store a delay: it has no retry_after column"):
            await broker.publisher(database.table(retry_after=None)).send(OutgoingMessage(b"x", deliver_after=50.0))
    assert since(before, seconds(database.row()["retry_after"]) - 50)


@pytest.mark.parametrize("times", TIMES)
async def test_publish_accepts_a_delay_or_a_due_time(times: str, tmp_path: Path) -> None:
    """A delay is in seconds or a `timedelta`. A due time may be in any time zone, or in the past."""
    database = Database(tmp_path / "q.db", times).create()
    broker = database.broker()
    instant = datetime(2031, 5, 6, 7, 8, 9, 125000, timezone(timedelta(hours=-7, minutes=-30)))
    before = now()
    async with broker.connect():
        publisher = broker.publisher(database.table())
        await publisher.publish(b"float", delay=50.0)
        await publisher.publish(b"timedelta", {"a": b"b"}, key="k", delay=timedelta(minutes=2))
        await publisher.publish(b"due", due=instant)
        await publisher.publish(b"past", due=datetime.min.replace(tzinfo=UTC))
        await publisher.publish(b"far", due=datetime.max.replace(tzinfo=timezone(timedelta(hours=-14))))
        assert await publisher.publish_once(9, b"once", due=instant)
        assert not await publisher.publish_once(9, b"once", delay=0.0)
        mistakes: list[dict[str, Any]] = [
            {"delay": 1.0, "due": instant},
            {"due": datetime(2031, 1, 1)},  # noqa: DTZ001
            {"delay": -1.0},
        ]
        for wrong in mistakes:
            with pytest.raises(ValueError, match=r"delay|due"):
                await publisher.publish(b"x", **wrong)
        with pytest.raises(PublishNotAccepted, match="cannot store a delay"):
            await broker.publisher(database.table(retry_after=None)).publish(b"x", due=instant)
    due = {row["payload"]: seconds(row["retry_after"]) for row in database.rows()}
    assert since(before, due[b"float"] - 50)
    assert since(before, due[b"timedelta"] - 120)
    assert due[b"due"] == due[b"once"] == instant.timestamp()
    assert sorted(due) == [b"due", b"far", b"float", b"once", b"past", b"timedelta"]
    async with open_link(database.broker().queue(database.table())) as link:
        assert bodies(await link.receive(9)) == [b"past"]


async def test_a_message_that_the_table_cannot_store_is_not_accepted(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    with pytest.raises(
        PublishNotAccepted,
        match="cannot store headers: it has no headers column; add one and name it in the table definition",
    ):
        await publish(database, minimal_table(), b"x", headers={"a": b"b"})
    with pytest.raises(PublishNotAccepted, match="cannot store a key: it has no partition_key column"):
        await publish(database, minimal_table(), b"x", key="k")
    with pytest.raises(PublishNotAccepted, match="no table 'none'"):
        await publish(database, minimal_table("none"), b"x")
    with pytest.raises(PublishNotAccepted, match="has no column 'nope'"):
        await publish(database, minimal_table(headers="nope"), b"x")
    assert database.rows() == []


@pytest.mark.parametrize(
    ("message", "reason"),
    [
        (OutgoingMessage("text"), "the message body must be bytes, not str"),  # type: ignore[arg-type]
        (OutgoingMessage(b"x", {"a": "b"}), "the value of header 'a' must be bytes, not str"),  # type: ignore[dict-item]
        (OutgoingMessage(b"x", {("a",): b"b"}), "header names must be str, not tuple"),  # type: ignore[dict-item]
        (OutgoingMessage(b"x", [b"a"]), "headers must be a mapping of str to bytes, not list"),  # type: ignore[arg-type]
        (OutgoingMessage(b"x", key=("k",)), "the message key must be a str or None, not tuple"),  # type: ignore[arg-type]
        (OutgoingMessage(b"x", deliver_after=float("nan")), "deliver_after must be a finite number"),
        (OutgoingMessage(b"x", key="\ud800"), "surrogates not allowed"),
    ],
)
async def test_an_invalid_message_fails_only_its_own_publish(
    message: OutgoingMessage, reason: str, tmp_path: Path
) -> None:
    database = Database(tmp_path / "q.db").create()
    broker = database.broker()
    async with broker.connect():
        publisher = broker.publisher(database.table())
        with pytest.raises(PublishNotAccepted, match=reason):
            await publisher.send(message)
        with pytest.raises(PublishNotAccepted, match=reason):
            await publisher.publish_many([b"x", message])
        assert database.rows() == []
        await publisher.publish(b"good")
    assert database.row()["payload"] == b"good"


async def test_an_exception_in_one_job_does_not_affect_other_jobs(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    database = Database(tmp_path / "q.db").create()
    gate = Gate(monkeypatch)
    broker = database.broker()

    class Bug(dict[str, bytes]):
        def items(self) -> NoReturn:
            raise RuntimeError("a bug")

    async with broker.connect():
        publisher = broker.publisher(database.table())
        gate.shut()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(publisher.publish, b"first")
            await until(lambda: gate.entered)
            nursery.start_soon(publisher.publish, b"second")
            messages = [(None, OutgoingMessage(b"half")), (None, OutgoingMessage(b"", Bug(a=b"")))]
            bad = Insert(database.table(), None, messages, 5.0)
            nursery.start_soon(broker.connection.publishing.carry_out, bad)
            nursery.start_soon(publisher.publish, b"third")
            await trio.testing.wait_all_tasks_blocked()
            gate.open()
        assert isinstance(bad.error, RuntimeError)
        await publisher.publish(b"fourth")
    assert sorted(row["payload"] for row in database.rows()) == [b"first", b"fourth", b"second", b"third"]


async def test_publish_once_ignores_a_duplicate_id(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db")
    database.run("CREATE TABLE jobs (id TEXT PRIMARY KEY, payload BLOB, locked_until REAL)")
    broker = database.broker()
    async with broker.connect():
        publisher: SqlPublisher = broker.publisher(minimal_table())
        assert await publisher.publish_once("order-1", b"first") is True
        assert await publisher.publish_once("order-1", b"second") is False
    assert [(row["id"], row["payload"]) for row in database.rows()] == [("order-1", b"first")]


async def test_publish_many_is_atomic(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    database.run("CREATE UNIQUE INDEX once ON jobs (lane)")
    broker = database.broker()
    async with broker.connect():
        publisher = broker.publisher(database.table())
        await publisher.publish_many([b"a", OutgoingMessage(b"b", key="k"), b"c"])
        with pytest.raises(PublishNotAccepted, match="UNIQUE"):
            await publisher.publish_many([b"d", OutgoingMessage(b"e", key="k"), b"f"])
        await publisher.publish_many([])
    assert [row["payload"] for row in database.rows()] == [b"a", b"b", b"c"]


async def test_row_mode_requires_a_json_object_of_columns(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    rows: Table[dict[str, Any]] = Table("jobs", id="id", locked_until="locked_until")
    await publish(database, rows, b'{"id": 7, "lane": "k", "payload": {"base64": "/w=="}}')
    assert (database.row()["id"], database.row()["lane"], database.row()["payload"]) == (7, "k", b"\xff")
    for body in (b"no json", b'{"lane": ' + b"[" * 200_000):
        with pytest.raises(PublishNotAccepted, match="must be a JSON object of column values"):
            await publish(database, rows, body)


async def test_publish_fails_if_no_id_is_given_or_generated(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db")
    database.run("CREATE TABLE jobs (id INT PRIMARY KEY, payload BLOB, locked_until REAL)")
    with pytest.raises(PublishNotAccepted, match="needs a value; use publish_once"):
        await publish(database, minimal_table(), b"x")
    with pytest.raises(
        PublishNotAccepted, match=r"'id' .id. is listed in generated=.*but the database does not generate it"
    ):
        await publish(database, minimal_table(generated=["id"]), b"x")
    assert database.rows() == []


async def test_publishers_need_an_open_broker(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    broker = database.broker()
    publisher = broker.publisher(database.table())
    with pytest.raises(NotConnected):
        await publisher.publish(b"before")
    async with broker.connect():
        await publisher.publish(b"x")
    with pytest.raises(NotConnected):
        await publisher.publish(b"after")
    assert database.row()["payload"] == b"x"


async def test_publish_is_not_accepted_after_a_lock_timeout(
    virtual_clock: VirtualClock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("links.sql.publisher.PATIENCE", 0.2)
    database = Database(tmp_path / "q.db").create()
    broker = database.broker()
    async with broker.connect():
        publisher = broker.publisher(database.table())
        with WriteLockHolder(database), pytest.raises(PublishNotAccepted, match="kept the database locked") as caught:
            await publisher.publish(b"x")
        assert "database is locked" not in str(caught.getrepr())
        await publisher.publish(b"y")
    assert [row["payload"] for row in database.rows()] == [b"y"]


async def publish_to_deleted_file(database: Database) -> None:
    broker = database.broker()
    async with broker.connect():
        publisher = broker.publisher(database.table())
        await publisher.publish(b"x")
        for path in database.path.parent.iterdir():
            path.unlink()
        with pytest.raises(LinkBroken, match="may or may not have been committed"):
            await publisher.publish(b"y")
        await trio.sleep_forever()


async def test_an_insert_with_an_unknown_result_raises_link_broken(tmp_path: Path) -> None:
    """The file disappears before the insert is confirmed. The library does not repeat the insert."""
    with pytest.raises(ConnectionBroken):
        await publish_to_deleted_file(Database(tmp_path / "q.db").create())


async def test_concurrent_publishes_are_all_committed(tmp_path: Path) -> None:
    """Publishes that are ready at the same time share a transaction."""
    database = Database(tmp_path / "q.db").create()
    broker = database.broker()
    async with broker.connect():
        publisher = broker.publisher(database.table())
        async with trio.open_nursery() as nursery:
            for number in range(100):
                nursery.start_soon(publisher.publish, b"%d" % number)
    assert sorted(int(row["payload"]) for row in database.rows()) == list(range(100))


async def test_a_publish_waiting_for_the_lock_can_be_cancelled(virtual_clock: VirtualClock, tmp_path: Path) -> None:
    """The publish is withdrawn unless it has already started."""
    database = Database(tmp_path / "q.db").create()
    broker = database.broker()
    async with broker.connect():
        with WriteLockHolder(database), trio.move_on_after(0.2) as scope:
            await broker.publisher(database.table()).publish(b"x")
        assert scope.cancelled_caught
        await broker.publisher(database.table()).publish(b"y")
    payloads = [row["payload"] for row in database.rows()]
    assert payloads in ([b"y"], [b"x", b"y"])  # an attempt that is already running may still commit


async def test_a_custom_dead_letter_statement_wakes_the_destination(
    virtual_clock: VirtualClock, tmp_path: Path
) -> None:
    database = Database(tmp_path / "q.db", grouped=True).create()
    database.add(b"x", group="mail")
    broker = database.broker(poll_interval=3600.0)
    custom = {"dead_letter": "UPDATE jobs SET grp = :group, locked_until = NULL WHERE id = :id"}
    mail = broker.queue(database.table(), group="mail", custom=custom)
    async with broker.connect(), attached(mail) as link, attached(broker.queue(database.table(), group="dead")) as dead:
        with trio.move_on_after(0.1):
            await dead.receive(1)
        (received,) = await link.receive(2)
        policy = Policy(max_attempts=9, dead_letter="dead")
        assert await link.settle([order(mail, received, DeadLetter(), policy)]) == [None]
        with trio.fail_after(5):
            assert bodies(await dead.receive(1)) == [b"x"]


async def test_moving_a_dead_letter_wakes_the_destination(virtual_clock: VirtualClock, tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    database.add(b"x")
    broker = database.broker(poll_interval=3600.0)
    found: list[bytes] = []

    async def read_dead() -> None:
        async with attached(broker.queue(database.table("dead"))) as dead:
            found.extend(bodies(await dead.receive(1)))

    async with broker.connect(), attached(broker.queue(database.table())) as link:
        with trio.fail_after(5):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(read_dead)
                (received,) = await link.receive(1)
                await trio.sleep(0.1)
                assert await link.settle([settlement_for(received, MoveToTable("dead"))]) == [None]
    assert found == [b"x"]
    await until(lambda: database.row("dead")["locked_until"] is None)
