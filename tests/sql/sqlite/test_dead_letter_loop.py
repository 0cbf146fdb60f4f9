"""A queue cannot be its own dead-letter destination under any name, because messages would loop forever."""

import threading
from pathlib import Path
from typing import Any

import pytest
import trio
from trio.testing import MockClock

from actors import Subscription, open_runtime
from links.errors import LinkRefused, NotConnected
from links.sql import SqlBroker
from links.sql.sqlite.dialect import SqliteDialect
from settlement import Ack, Delivery, Policy
from tests.support.sql_links import attached
from tests.support.sqlite_fixtures import Database

pytestmark = pytest.mark.sqlite


async def handler(delivery: Delivery[Any]) -> Ack:
    return Ack()


def dead_letter_policy(dead: Any) -> Policy:
    return Policy(max_attempts=2, dead_letter=dead)


@pytest.mark.parametrize("name", ["jobs", "JOBS", "main.jobs"])
async def test_a_publisher_to_the_same_queue_is_refused(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The check needs no I/O, even for another broker or another spelling of the path."""
    database = Database(tmp_path / "q.db")
    broker = database.broker()
    monkeypatch.chdir(tmp_path)
    for other in (broker, database.broker(), SqlBroker("sqlite:///q.db"), SqlBroker(f"sqlite:///{tmp_path}/x/../q.db")):
        with pytest.raises(
            ValueError, match="dead_letter must not be the subscription's own queue 'jobs'; name another table or group"
        ):
            Subscription(
                broker.queue(database.table()),
                handler,
                policy=dead_letter_policy(other.publisher(database.table(name))),
            )
    with pytest.raises(ValueError, match="dead_letter must not be the subscription's own queue"):
        Subscription(broker.queue(database.table()), handler, policy=dead_letter_policy(name))


async def test_only_the_same_group_is_refused(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db", grouped=True)
    broker = database.broker()
    queue = broker.queue(database.table(), group="mail")
    with pytest.raises(
        ValueError, match="dead_letter must not be the subscription's own queue 'mail'; name another table or group"
    ):
        Subscription(queue, handler, policy=dead_letter_policy(broker.publisher(database.table(), group="mail")))
    Subscription(queue, handler, policy=dead_letter_policy(broker.publisher(database.table(), group="dead")))
    Subscription(queue, handler, policy=dead_letter_policy("dead"))


async def test_an_ungrouped_queue_cannot_dead_letter_to_a_group_of_its_table(tmp_path: Path) -> None:
    """A queue without a group reads every row of the table."""
    database = Database(tmp_path / "q.db", grouped=True)
    broker = database.broker()
    queue = broker.queue(database.table(group=None))
    with pytest.raises(
        ValueError, match="dead_letter must not be the subscription's own queue 'jobs'; name another table or group"
    ):
        Subscription(queue, handler, policy=dead_letter_policy(broker.publisher(database.table(), group="dead")))


async def test_the_same_table_name_in_another_file_is_accepted(tmp_path: Path) -> None:
    one, other = Database(tmp_path / "a.db").create(), Database(tmp_path / "b.db").create()
    policy = dead_letter_policy(other.broker().publisher(other.table()))
    async with open_runtime(Subscription(one.broker().queue(one.table()), handler, policy=policy)):
        pass


async def test_a_symlink_to_the_same_file_is_refused_at_start_up(tmp_path: Path) -> None:
    database = Database(tmp_path / "q.db").create()
    name = tmp_path / "same.db"
    name.symlink_to(database.path)
    policy = dead_letter_policy(SqlBroker(f"sqlite:///{name}").publisher(database.table()))
    with pytest.raises(LinkRefused, match="is this same queue, reached through a different URL"):
        async with open_runtime(Subscription(database.broker().queue(database.table()), handler, policy=policy)):
            raise AssertionError("started")


async def test_attach_continues_if_the_same_database_check_times_out(
    tmp_path: Path, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`NotConnected` shows that `attach` went on to wait for the broker."""
    unblock = threading.Event()
    monkeypatch.setattr(SqliteDialect, "is_same_database", lambda *_: unblock.wait(30))
    database = Database(tmp_path / "q.db")
    policy = dead_letter_policy(SqlBroker("sqlite:///other.db").publisher(database.table()))
    try:
        with trio.fail_after(60), pytest.raises(NotConnected):
            async with attached(database.broker().queue(database.table()), policy=policy):
                raise AssertionError
    finally:
        unblock.set()
