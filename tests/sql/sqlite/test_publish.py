"""Publishing on SQLite: required columns, the write lock, a deleted file, and waking consumers."""

from pathlib import Path
from typing import Any, NoReturn

import pytest
import trio
import trio.testing

from links.errors import ConnectionBroken, LinkBroken, PublishNotAccepted
from links.sql import Table
from links.sql.connections.submissions import Call
from links.sql.model.operation import Lane
from links.sql.model.session import Session
from links.sql.model.timing import TIMING
from settlement import DeadLetter, OutgoingMessage, Policy
from settlement.sql import MoveToTable
from tests.support.sql_links import attached, bodies, order, settlement_for
from tests.support.sqlite_fixtures import TIMES, Database, Gate, WriteLockHolder, seconds
from tests.support.virtual_clock import VirtualClock
from tests.support.waiting import until
from tests.support.wall_clock import now, since

pytestmark = pytest.mark.sqlite


def minimal_table(name: str = "jobs", **roles: Any) -> Table[bytes]:
    given: dict[str, Any] = {"id": "id", "payload": "payload", "locked_until": "locked_until", **roles}
    return Table(name, **given)


async def publish(database: Database, table: Table[Any], body: bytes, **arguments: Any) -> None:
    broker = database.broker()
    async with broker.connect():
        await broker.publisher(table).publish(body, **arguments)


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


async def test_a_rejected_publish_does_not_affect_the_others_in_its_transaction(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    database = Database(tmp_path / "q.db").create()
    database.run("CREATE UNIQUE INDEX once ON jobs (payload)")
    gate = Gate(monkeypatch)
    broker = database.broker()

    async def rejected() -> None:
        with pytest.raises(PublishNotAccepted, match="message 2 of 2"):
            await publisher.publish_many([OutgoingMessage(b"half"), OutgoingMessage(b"first")])

    async with broker.connect():
        publisher = broker.publisher(database.table())
        gate.shut()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(publisher.publish, b"first")
            await until(lambda: gate.entered)
            nursery.start_soon(publisher.publish, b"second")
            await trio.testing.wait_all_tasks_blocked()
            nursery.start_soon(rejected)
            await trio.testing.wait_all_tasks_blocked()
            nursery.start_soon(publisher.publish, b"third")
            await trio.testing.wait_all_tasks_blocked()
            gate.open()
        assert gate.entered == 2
    assert [row["payload"] for row in database.rows()] == [b"first", b"second", b"third"]


async def test_a_bug_in_a_job_is_rolled_back_and_raised_by_the_broker(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    broker = database.broker()

    async def bug(session: Session) -> NoReturn:
        await session.execute("INSERT INTO jobs (payload) VALUES ('half')")
        raise RuntimeError("a bug")

    with pytest.RaisesGroup(RuntimeError, flatten_subgroups=True, allow_unwrapped=True):
        async with broker.connect():
            await broker.database.execute(Call(bug), Lane())
            await trio.sleep_forever()
    assert database.rows() == []


async def test_publish_fails_if_no_id_is_given_or_generated(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db")
    database.run("CREATE TABLE jobs (id INT PRIMARY KEY, payload BLOB, locked_until REAL)")
    with pytest.raises(PublishNotAccepted, match=r"'id' .id. needs a value"):
        await publish(database, minimal_table(), b"x")
    with pytest.raises(
        PublishNotAccepted, match=r"'id' .id. is listed in generated=.*but the database does not generate it"
    ):
        await publish(database, minimal_table(generated=["id"]), b"x")
    assert database.rows() == []


@pytest.mark.slow
async def test_publish_is_not_accepted_after_a_lock_timeout(
    virtual_clock: VirtualClock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(TIMING, "locked_database", 0.2)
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
