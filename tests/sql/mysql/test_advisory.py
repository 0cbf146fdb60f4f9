"""The advisory form on MySQL and MariaDB: what one look has found serves many claims, and is checked by each."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

import pytest
import trio

from actors import Subscription, open_runtime
from links.abc import Link, Received, Verdict
from links.errors import LeaseLost
from links.sql import AdvisoryLock
from links.sql.mysql import advisory
from links.sql.mysql.session import Answer, MysqlSession
from settlement import Ack, Delivery, RetryAfter
from settlement.policy import Ending
from tests.support.mysql_fixtures import connect
from tests.support.mysql_tables import MysqlTables
from tests.support.sqlite_fixtures import bodies, nothing_lost, order, until

pytestmark = [pytest.mark.mysql, pytest.mark.servers]

KEY = AdvisoryLock("order-{lane}")


@pytest.fixture(autouse=True)
def fresh_for_ever(monkeypatch: pytest.MonkeyPatch) -> None:
    """What a look has found is stale as soon as somebody writes, and nobody looks again by the clock."""
    monkeypatch.setattr(advisory, "_FRESH", 3600.0)


@asynccontextmanager
async def linked(tables: MysqlTables, limit: int = 2) -> AsyncGenerator[Link[bytes], None]:
    queue = tables.broker().queue(tables.table(), claim=KEY)
    async with queue.broker.connect(), queue.attach("test", nothing_lost, 5.0, limit=limit) as link:
        yield link


def made(url: str, *lanes: str) -> MysqlTables:
    """A row for each lane, with that as its body."""
    tables = MysqlTables(url, leased=False).create()
    for lane in lanes:
        tables.run("INSERT INTO jobs (payload, lane) VALUES (%s, %s)", lane.encode(), lane)
    return tables


async def one(link: Link[bytes]) -> Received[bytes]:
    with trio.fail_after(30):
        (received,) = await link.receive(1)
    return received


async def settled(tables: MysqlTables, link: Link[bytes], received: Received[bytes], outcome: Ending) -> Verdict:
    queue = tables.broker().queue(tables.table(), claim=KEY)
    (verdict,) = await link.settle([order(queue, received, outcome)])
    return verdict


async def test_one_look_serves_many_claims(mysql_database: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """DESIGN 7: a claim does not sort the table's due rows anew for each row."""
    looks: list[str] = []
    execute = MysqlSession.say

    def counted(self: MysqlSession, *texts: str) -> list[Answer]:
        looks.extend(text for text in texts if "IS_FREE_LOCK" in text and "EXPLAIN" not in text)
        return execute(self, *texts)

    tables = made(mysql_database, *(f"lane {number}" for number in range(40)))
    seen: list[bytes] = []

    async def handler(delivery: Delivery[bytes]) -> None:
        seen.append(delivery.body)

    queue = tables.broker().queue(tables.table(), claim=KEY)
    monkeypatch.setattr(MysqlSession, "say", counted)
    async with open_runtime(Subscription(queue, handler, name="jobs")) as runtime:
        await until(lambda: runtime.ledger("jobs").acked == 40, 20)
        assert len(looks) < 10
    assert seen == [b"lane %d" % number for number in range(40)]


async def test_a_key_that_changes_behind_the_look(mysql_database: str) -> None:
    """S-2.7: what is locked is the key that the row has then."""
    tables = made(mysql_database, "a", "b")
    async with linked(tables) as link:
        first = await one(link)
        tables.run("UPDATE jobs SET lane = 'a' WHERE lane = 'b'")
        with trio.move_on_after(0.15) as waited:
            await link.receive(1)
        assert waited.cancelled_caught
        assert tables.rows()[1]["attempt"] == 1
        assert await settled(tables, link, first, Ack()) is None
        second = await one(link)
        assert (second.delivery.body, second.delivery.attempt) == (b"b", 1)


async def test_rows_that_are_gone_behind_the_look(mysql_database: str) -> None:
    """S-3.2: they are no deliveries; the lock of each is free again at once."""
    tables = made(mysql_database, "a", "b", "c")
    async with linked(tables, limit=1) as link:
        first = await one(link)
        tables.run("DELETE FROM jobs WHERE lane = 'b'")
        tables.run("UPDATE jobs SET retry_after = UTC_TIMESTAMP(6) + INTERVAL 1 HOUR WHERE lane = 'c'")
        assert await settled(tables, link, first, Ack()) is None
        tables.run("INSERT INTO jobs (payload, lane) VALUES ('d', 'd')")
        fourth = await one(link)
        assert fourth.delivery.body == b"d"
        name = f"{mysql_database.rpartition('/')[2]}.order-"
        free = [tables.run("SELECT IS_FREE_LOCK(%s)", name + lane) == [(1,)] for lane in "abcd"]
        assert free == [True, True, True, False]


async def test_a_lock_that_somebody_else_has_got_behind_the_look(mysql_database: str) -> None:
    """S-2.7: the row is passed over while it is held, and had when it is free."""
    tables = made(mysql_database, "a", "b", "c")
    name = f"{mysql_database.rpartition('/')[2]}.order-b"
    with connect(mysql_database) as other, other.cursor() as cursor:
        async with linked(tables, limit=1) as link:
            first = await one(link)
            cursor.execute("SELECT GET_LOCK(%s, 0)", [name])
            assert cursor.fetchone() == (1,)
            assert await settled(tables, link, first, Ack()) is None
            third = await one(link)
            assert third.delivery.body == b"c"
            cursor.execute("SELECT RELEASE_LOCK(%s)", [name])
            assert await settled(tables, link, third, Ack()) is None
            second = await one(link)
            assert (second.delivery.body, second.delivery.attempt) == (b"b", 1)


@pytest.mark.parametrize("behind", [False, True], ids=["alone", "behind a settlement"])
async def test_a_connection_that_breaks_amid_the_claim_of_a_batch(
    behind: bool, mysql_database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """S-2.7: the server has released what was locked by then, so this process may have it, too."""
    tables = made(mysql_database, *(["first"] if behind else ["a", "b"]))
    queue = tables.broker().queue(tables.table(), claim=KEY)
    execute, locks, found = MysqlSession.say, list[str](), list[bytes]()

    def breaking(self: MysqlSession, *texts: str) -> list[Answer]:
        if texts[0].startswith("SET @won = GET_LOCK"):
            locks.append(texts[0])
            if len(locks) == 2 + behind:
                self.close()
        return execute(self, *texts)

    monkeypatch.setattr(MysqlSession, "say", breaking)
    async with queue.broker.connect(), queue.attach("test", nothing_lost, 5.0, limit=2, size=2) as link:
        if behind:
            first = await one(link)
            for lane in ("a", "b"):
                tables.add_to("jobs", payload=lane.encode(), lane=lane)
            assert await settled(tables, link, first, Ack()) is None
        with trio.fail_after(30):
            while len(found) < 2:
                found += bodies(await link.receive(2))
    assert sorted(found) == [b"a", b"b"]


@pytest.mark.parametrize("outcome", [Ack(), RetryAfter(9)], ids=str)
async def test_a_row_that_somebody_has_deleted(outcome: Ending, mysql_database: str) -> None:
    """S-3.2: there was nothing to finish or to delay any more."""
    tables = made(mysql_database, "a", "b")
    async with linked(tables, limit=1) as link:
        first = await one(link)
        tables.run("DELETE FROM jobs WHERE lane = 'a'")
        verdict = await settled(tables, link, first, outcome)
        assert type(verdict) is LeaseLost
        assert "the row was deleted" in str(verdict)
        assert (await one(link)).delivery.body == b"b"
