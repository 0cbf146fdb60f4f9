"""Wall-clock steps while rows are leased. Stored times use the wall clock; lease durations use trio's."""

import itertools
from collections.abc import Callable
from pathlib import Path

import pytest
import trio

from links.errors import LeaseLost
from links.sql import Lease
from links.sql.sqlite import statements
from settlement.sql import Delay, PutBack
from tests.support.sql_links import bodies, finish, open_link, settlement_for
from tests.support.sqlite_fixtures import Database
from tests.support.virtual_clock import VirtualClock

pytestmark = pytest.mark.sqlite


@pytest.fixture
def step(virtual_clock: VirtualClock, monkeypatch: pytest.MonkeyPatch) -> Callable[[float], None]:
    """Return a function that offsets the wall clock by a number of seconds."""
    real = statements.now

    def set_by(seconds: float) -> None:
        monkeypatch.setattr(statements, "now", lambda: real() + round(seconds * 1e6))

    return set_by


@pytest.mark.parametrize("counts", [True, False], ids=["attempt", "no attempt"])
async def test_a_link_does_not_reclaim_its_own_rows(
    counts: bool, virtual_clock: VirtualClock, tmp_path: Path, step: Callable[[float], None]
) -> None:
    """The clock jumps past every lease, but rows in flight can still be extended and settled."""
    database = Database(tmp_path / "q.db", counts=counts).create()
    database.add(*[b"%d" % number for number in range(6)])
    async with open_link(database.broker(0.02).queue(database.table(), claim=Lease(5.0))) as link:
        held = [*await link.receive(3)]
        step(3600)
        assert bodies(await link.receive(2)) == [b"3", b"4"]
        assert bodies(await link.receive(9)) == [b"5"]
        with trio.move_on_after(0.2):
            raise AssertionError(bodies(await link.receive(9)))
        assert await link.extend(held) == []
        assert await link.settle(finish(held)) == [None, None, None]


async def test_prefetched_rows_are_delivered_once_after_a_forward_step(
    virtual_clock: VirtualClock, tmp_path: Path, step: Callable[[float], None]
) -> None:
    database = Database(tmp_path / "q.db").create()
    database.add(*[b"%d" % number for number in range(6)])
    async with open_link(database.broker().queue(database.table(), claim=Lease(5.0))) as link:
        first = await link.receive(2)
        assert await link.settle(finish(first)) == [None, None]
        step(3600)
        seen = [*bodies(await link.receive(2)), *bodies(await link.receive(2))]
        assert seen == [b"2", b"3", b"4", b"5"]


async def test_a_forward_step_lets_another_broker_claim_a_leased_row(
    virtual_clock: VirtualClock, tmp_path: Path, step: Callable[[float], None]
) -> None:
    database = Database(tmp_path / "q.db").create()
    database.add(b"a")
    queues = [database.broker(0.02).queue(database.table(), claim=Lease(5.0)) for _ in range(2)]
    async with open_link(queues[0]) as one, open_link(queues[1]) as other:
        first = await one.receive(1)
        step(3600)
        with trio.fail_after(20):
            second = await other.receive(1)
        (verdict,) = await one.settle(finish(first))
        assert isinstance(verdict, LeaseLost)
        assert await other.settle(finish(second)) == [None]


async def test_a_backward_step_only_postpones_delayed_rows(
    virtual_clock: VirtualClock, tmp_path: Path, step: Callable[[float], None]
) -> None:
    database = Database(tmp_path / "q.db").create()
    database.add(b"a", b"b", b"c")
    async with open_link(database.broker(0.02).queue(database.table(), claim=Lease(5.0))) as link:
        one, two, three = await link.receive(3)
        assert await link.settle([settlement_for(two, Delay(0.01, count=False))]) == [None]
        step(-3600)
        assert await link.extend([one, three]) == []
        assert await link.settle([settlement_for(one, PutBack(count=False)), *finish([three])]) == [None, None]
        (again,) = await link.receive(3)
        assert (again.delivery.body, again.delivery.attempt) == (b"a", 2)
        with trio.move_on_after(0.2):
            raise AssertionError(bodies(await link.receive(3)))
        step(0)
        with trio.fail_after(20):
            assert bodies(await link.receive(3)) == [b"b"]


async def test_a_step_during_a_write_is_not_mistaken_for_a_trigger(
    virtual_clock: VirtualClock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the table has triggers, a new lease is read back. It may have expired by then."""
    database = Database(tmp_path / "q.db").create()
    database.add(b"a")
    database.run("CREATE TRIGGER harmless AFTER UPDATE ON jobs BEGIN SELECT 1; END")
    monkeypatch.setattr(statements, "now", itertools.count(statements.now(), 60_000_000).__next__)
    async with open_link(database.queue(Lease(5.0))) as link:
        with trio.fail_after(0.5):
            held = await link.receive(1)
        assert await link.extend(held) == []
        assert await link.settle(finish(held)) == [None]


async def test_an_expired_lease_is_usable_if_no_other_link_claimed_the_row(
    virtual_clock: VirtualClock, tmp_path: Path
) -> None:
    """This happens when the event loop is blocked. The link must not claim the row again itself."""
    database = Database(tmp_path / "q.db").create()
    database.add(b"a")
    async with open_link(database.broker(0.02).queue(database.table(), claim=Lease(0.1))) as link:
        held = await link.receive(1)
        with trio.move_on_after(0.4):
            raise AssertionError(bodies(await link.receive(1)))
        assert await link.extend(held) == []
        with trio.move_on_after(0.4):
            raise AssertionError(bodies(await link.receive(1)))
        assert await link.settle(finish(held)) == [None]
    assert database.rows() == []
