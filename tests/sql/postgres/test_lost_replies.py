"""Connection loss during a statement: nothing is applied twice, and an uncertain result is reported as unknown."""

from __future__ import annotations

from collections.abc import Generator
from typing import Any

import pytest
import trio

from links.abc import Received
from links.errors import LeaseLost, LinkBroken, OperationFailed, SettlementUnknown
from links.sql import Lease
from settlement.sql import Delay, Finish, MoveToTable, PutBack
from tests.faults.postgres_faults import Faults, faulty_connections
from tests.support.postgres_tables import PostgresTables
from tests.support.sqlite_fixtures import bodies, broker_of, finish, open_link, settlement_for

pytestmark = [pytest.mark.postgres, pytest.mark.servers]

ACTIONS = [Finish(), PutBack(count=False), Delay(5.0, count=False), MoveToTable("dead")]


@pytest.fixture
def faults(database: str) -> Generator[Faults, None, None]:
    faults = Faults()
    with faulty_connections({database.rpartition("/")[2]: faults}):
        yield faults


@pytest.mark.parametrize("action", ACTIONS[:-1], ids=lambda each: type(each).__name__)
async def test_a_settlement_with_a_lost_reply_is_unknown(action: Any, faults: Faults, database: str) -> None:
    """The retry on a new connection affects no row, which must not be reported as a lost lease."""
    tables = PostgresTables(database).create()
    tables.add(b"a")
    async with open_link(tables.broker().queue(tables.table())) as link:
        (received,) = await link.receive(1)
        faults.order("lose_answer")
        (verdict,) = await link.settle([settlement_for(received, action)])
        assert isinstance(verdict, SettlementUnknown)
    assert faults.happened == ["lose_answer"]
    left = [row["locked_until"] for name in ("jobs", "dead") for row in tables.rows(name)]
    assert left == [None] * (not isinstance(action, Finish))


@pytest.mark.parametrize(
    "action", [PutBack(count=False), Delay(0.2, count=False)], ids=lambda each: type(each).__name__
)
async def test_a_requeue_with_a_lost_reply_wakes_the_link(action: Any, faults: Faults, database: str) -> None:
    tables = PostgresTables(database).create()
    tables.add(b"a")
    async with open_link(tables.broker(poll_interval=3600.0).queue(tables.table())) as link:
        (received,) = await link.receive(2)
        faults.order("lose_answer")
        (verdict,) = await link.settle([settlement_for(received, action)])
        assert isinstance(verdict, SettlementUnknown)
        with trio.fail_after(20):
            assert bodies(await link.receive(2)) == [b"a"]


async def test_a_move_interrupted_before_commit_is_retried(faults: Faults, database: str) -> None:
    """A move is a transaction of several statements, so losing a reply partway rolls it back."""
    tables = PostgresTables(database).create()
    tables.add(b"a")
    async with open_link(tables.broker().queue(tables.table())) as link:
        (received,) = await link.receive(1)
        faults.order("lose_answer")
        assert list(await link.settle([settlement_for(received, MoveToTable("dead"))])) == [None]
    assert faults.happened == ["lose_answer"]
    assert (tables.rows(), [row["locked_until"] for row in tables.rows("dead")]) == ([], [None])


@pytest.mark.parametrize("action", ACTIONS, ids=lambda each: type(each).__name__)
async def test_an_unsent_settlement_is_retried_on_a_new_connection(action: Any, faults: Faults, database: str) -> None:
    tables = PostgresTables(database).create()
    tables.add(b"a")
    async with open_link(tables.broker().queue(tables.table())) as link:
        (received,) = await link.receive(1)
        faults.order("sever")
        assert list(await link.settle([settlement_for(received, action)])) == [None]
    assert faults.happened == ["sever"]


async def test_only_the_statement_with_the_lost_reply_is_unknown(faults: Faults, database: str) -> None:
    tables = PostgresTables(database).create()
    tables.add(b"a", b"b", b"lost")
    async with open_link(tables.broker().queue(tables.table())) as link:
        first, second, lost = await link.receive(3)
        tables.run("UPDATE jobs SET attempt = 9 WHERE payload = 'lost'")
        faults.order("lose_answer")
        verdicts = await link.settle(
            [
                settlement_for(first, Finish()),
                settlement_for(second, PutBack(count=False)),
                settlement_for(lost, PutBack(count=False)),
            ]
        )
        assert [type(verdict) for verdict in verdicts] == [SettlementUnknown, type(None), LeaseLost]
    assert [row["payload"] for row in tables.rows()] == [b"b", b"lost"]


@pytest.mark.parametrize("fault", ["lose_answer", "sever"])
async def test_an_interrupted_renewal_keeps_the_lease(fault: str, faults: Faults, database: str) -> None:
    """Tokens are read back by id and attempt. Only the row that another consumer has claimed is lost."""
    tables = PostgresTables(database).create()
    tables.add(b"a", b"taken")
    async with open_link(tables.broker().queue(tables.table())) as link:
        kept, taken = await link.receive(2)
        tables.run("UPDATE jobs SET attempt = 9 WHERE payload = 'taken'")
        faults.order(fault)
        assert list(await link.extend([kept, taken])) == [taken]
        assert list(await link.settle(finish([kept]))) == [None]
    assert faults.happened == [fault]


async def test_a_claim_with_a_lost_reply_is_redelivered_after_its_lease(faults: Faults, database: str) -> None:
    """The lost claim counts as an attempt."""
    tables = PostgresTables(database).create()
    tables.add(b"a", b"b")
    queue = tables.broker().queue(tables.table(), claim=Lease(0.5))
    faults.order("lose_answer")
    async with open_link(queue) as link:
        with pytest.raises(OperationFailed):
            await link.receive(5)
        assert [row["attempt"] for row in tables.rows()] == [2, 2]
        received: list[Received[Any]] = []
        with trio.fail_after(5):
            while len(received) < 2:  # The leases expire at different times.
                received += await link.receive(5)
        assert [each.delivery.attempt for each in received] == [2, 2]
        assert list(await link.settle(finish(received))) == [None, None]


async def test_a_release_with_a_lost_reply_restores_the_attempt_count_once(
    faults: Faults, database: str, caplog: pytest.LogCaptureFixture
) -> None:
    tables = PostgresTables(database).create()
    tables.add(b"a")
    async with open_link(tables.broker().queue(tables.table())) as link:
        assert bodies(await link.receive(1)) == [b"a"]
        faults.order("lose_answer")
    assert (tables.row()["attempt"], tables.row()["locked_until"]) == (1, None)
    assert "could not release" not in caplog.text


async def test_publishing_recovers_after_an_idle_connection_is_terminated(database: str) -> None:
    tables = PostgresTables(database).create()
    queue = tables.broker().queue(tables.table())
    async with queue.broker.connect():
        publisher = broker_of(queue).publisher(tables.table())
        await publisher.publish(b"a")
        tables.run("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'trio-settlement'")
        with trio.fail_after(10):
            sent = False
            while not sent:
                try:
                    await publisher.publish(b"b")
                    sent = True
                except LinkBroken:
                    assert tables.run("SELECT count(*) FROM jobs WHERE payload = 'b'") == [(0,)], "unexpected row"
    assert sorted(row["payload"] for row in tables.rows()) == [b"a", b"b"]
