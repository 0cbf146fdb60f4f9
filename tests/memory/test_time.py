"""Delays and leases of the in-memory broker."""

import math
from datetime import timedelta
from random import Random

import pytest
import trio
import trio.testing

from links.errors import LeaseLost, SettlementUnknown
from links.memory import MemoryBroker
from links.memory.log import Delivered, Published, Returned, Settled, replay
from settlement import OutgoingMessage
from settlement.memory import Accept, PutBack, Reject, SettlementAction
from tests.support.memory_fixtures import attached, bodies, kinds, settlement_for, settlements_for

pytestmark = pytest.mark.memory


async def test_a_delayed_message_is_delivered_when_due(autojump_clock: trio.testing.MockClock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    async with broker.connect(), attached(broker.queue("q")) as link:
        for attempt in (1, 2):
            (received,) = await link.receive(1)
            assert received.delivery.attempt == attempt
            await link.settle([settlement_for(received, PutBack(7200.0))])
            assert (broker.ready("q"), bodies(broker.delayed("q")), broker.unsettled("q")) == ([], [b"x"], 0)
        assert trio.current_time() == 7200.0
        await trio.sleep(7200.0)
        assert (bodies(broker.ready("q")), broker.delayed("q")) == ([b"x"], [])


async def test_a_waiting_link_receives_a_message_that_another_link_delayed(
    autojump_clock: trio.testing.MockClock,
) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    async with broker.connect(), attached(broker.queue("q")) as one, attached(broker.queue("q")) as two:
        (received,) = await one.receive(1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(two.receive, 1)
            await trio.testing.wait_all_tasks_blocked()
            await one.settle([settlement_for(received, PutBack(60.0))])
        assert trio.current_time() == 60.0


async def test_a_delayed_message_does_not_block_later_messages(autojump_clock: trio.testing.MockClock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [OutgoingMessage(b"later", deliver_after=10.0), b"1", b"2"])
    async with broker.connect(), attached(broker.queue("q")) as link:
        assert bodies(await link.receive(1)) == [b"1"]
        broker.fill("q", [OutgoingMessage(b"much later", deliver_after=20.0), b"3"])
        assert bodies(broker.delayed("q")) == [b"later", b"much later"]
        await trio.sleep(10.0)
        assert bodies(await link.receive(2)) == [b"later", b"2"]
        assert bodies(await link.receive(2)) == [b"3"]
        assert bodies(await link.receive(2)) == [b"much later"]
    assert trio.current_time() == 20.0


async def test_a_due_message_keeps_its_position(autojump_clock: trio.testing.MockClock) -> None:
    broker = MemoryBroker()
    async with broker.connect(), attached(broker.queue("q")) as link:
        broker.fill("q", [b"1", OutgoingMessage(b"2", deliver_after=10.0), b"3"])
        await trio.sleep(10.0)
        assert bodies(broker.ready("q")) == [b"1", b"2", b"3"]
        assert bodies(await link.receive(2)) == [b"1", b"2"]


async def test_another_link_can_claim_an_expired_delivery(autojump_clock: trio.testing.MockClock) -> None:
    broker = MemoryBroker(log=True)
    broker.fill("q", [b"0", b"1"])
    async with broker.connect(), attached(broker.queue("q", lease=30.0)) as one:
        first = await one.receive(2)
        assert [each.expires for each in first] == [30.0, 30.0]
        await trio.sleep(29.0)
        assert await one.settle([settlement_for(first[0])]) == [None]
        async with attached(broker.queue("q", lease=30.0)) as two:
            (second,) = await two.receive(1)
            assert (trio.current_time(), second.expires) == (30.0, 60.0)
            assert (second.delivery.body, second.delivery.attempt) == (b"1", 2)
            (verdict,) = await one.settle([settlement_for(first[1])])
            assert isinstance(verdict, LeaseLost)
            assert await two.settle([settlement_for(second)]) == [None]
    assert Returned("q", "2", "lease expired") in (broker.log or [])
    assert replay(broker.log or []).accepted == ("1", "2")


@pytest.mark.parametrize("action", [Accept(), PutBack()])
async def test_a_late_settlement_succeeds_if_no_other_link_claimed_the_message(
    action: SettlementAction, autojump_clock: trio.testing.MockClock
) -> None:
    broker = MemoryBroker(log=True)
    broker.fill("q", [b"x"])
    async with broker.connect(), attached(broker.queue("q", lease=30.0)) as link:
        (received,) = await link.receive(1)
        with trio.move_on_after(100.0):
            await link.receive(1)
            pytest.fail("taken twice")
        assert await link.settle([settlement_for(received, action)]) == [None]
        assert bodies(broker.ready("q")) == ([b"x"] if action == PutBack() else [])
    assert [type(entry) for entry in broker.log or []] == [Published, Delivered, Settled]


async def test_a_forgotten_delivery_is_redelivered_after_its_lease(autojump_clock: trio.testing.MockClock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"early", b"late"])
    async with broker.connect(), attached(broker.queue("q", lease=30.0)) as link:
        early, late = await link.receive(2)
        link.forget(early)
        again = await link.receive(1)
        assert (trio.current_time(), bodies(again), again[0].delivery.attempt) == (30.0, [b"early"], 2)
        link.forget(late)
        again = await link.receive(1)
        assert (trio.current_time(), bodies(again), again[0].delivery.attempt) == (30.0, [b"late"], 2)


async def test_a_failed_settlement_after_lease_expiry_requeues_immediately(
    autojump_clock: trio.testing.MockClock,
) -> None:
    broker = MemoryBroker(rng=Random(2), log=True)  # noqa: S311 -- reproducible
    broker.fill("q", [b""] * 20)
    async with broker.connect(), attached(broker.queue("q", lease=5.0)) as link:
        received = await link.receive(20)
        await trio.sleep(6.0)
        broker.break_calls("q")
        assert kinds(await link.settle(settlements_for(received))) == [SettlementUnknown] * 20
        accepted = len(replay(broker.log or []).accepted)
        assert 0 < accepted < 20
        assert len(await link.receive(20)) == 20 - accepted


async def test_a_link_claims_expired_deliveries_only_up_to_its_limit(autojump_clock: trio.testing.MockClock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"0", b"1", b"2"])
    queue = broker.queue("q", lease=30.0)
    async with broker.connect(), attached(queue) as one, attached(queue) as two:
        held = await one.receive(3)
        (taken,) = await two.receive(1)
        assert (trio.current_time(), taken.delivery.body, taken.delivery.attempt) == (30.0, b"0", 2)
        assert kinds(await one.settle(settlements_for(held))) == [LeaseLost, type(None), type(None)]


@pytest.mark.slow
async def test_extending_moves_the_expiry(autojump_clock: trio.testing.MockClock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"0", b"1"])
    async with broker.connect(), attached(broker.queue("q", lease=30.0)) as link:
        kept, lost = await link.receive(2)
        await trio.sleep(20.0)
        assert list(await link.extend([kept])) == []
        assert (kept.expires, lost.expires) == (50.0, 30.0)
        await trio.sleep(15.0)
        async with attached(broker.queue("q", lease=30.0)) as other:
            assert bodies(await other.receive(2)) == [b"1"]
            assert list(await link.extend([kept, lost])) == [lost]
        for _ in range(1000):
            await trio.sleep(20.0)
            assert list(await link.extend([kept])) == []
        await trio.sleep(29.5)
        assert await link.settle([settlement_for(kept)]) == [None]


async def test_a_stale_delivery_cannot_settle_or_extend_the_redelivery(autojump_clock: trio.testing.MockClock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"x"])
    async with broker.connect(), attached(broker.queue("q", lease=10.0)) as link:
        (old,) = await link.receive(1)
        link.forget(old)
        (new,) = await link.receive(1)
        assert (old.delivery.id, trio.current_time()) == (new.delivery.id, 10.0)
        await trio.sleep(1.0)
        assert list(await link.extend([old])) == [old]
        (verdict,) = await link.settle([settlement_for(old, Reject())])
        assert isinstance(verdict, LeaseLost)
        assert (new.expires, broker.unsettled("q")) == (20.0, 1)
        assert await link.settle([settlement_for(new)]) == [None]


@pytest.mark.slow
async def test_leases_of_settled_deliveries_do_not_accumulate() -> None:
    broker = MemoryBroker()
    async with broker.connect(), attached(broker.queue("q", lease=3600.0)) as link:
        for _ in range(100):
            broker.fill("q", [b""] * 50)
            await link.settle(settlements_for(await link.receive(50)))
        assert len(broker.store("q").leases) < 500
        assert broker.store("q").next_time() == math.inf


async def test_extend_requires_a_lease() -> None:
    broker = MemoryBroker()
    async with broker.connect(), attached(broker.queue("q")) as link:
        with pytest.raises(NotImplementedError):
            await link.extend([])


async def test_durations_accept_timedelta(autojump_clock: trio.testing.MockClock) -> None:
    minute = timedelta(minutes=1)
    broker = MemoryBroker()
    broker.slow_publishes("q", minute)
    broker.slow_extensions("q", minute)
    broker.slow_settlements("q", minute)
    async with broker.connect(), attached(broker.queue("q", lease=10 * minute)) as link:
        await broker.publisher("q").send(OutgoingMessage(b"x", deliver_after=minute))
        received = await link.receive(1)
        assert (trio.current_time(), received[0].expires) == (120.0, 720.0)
        await link.extend(received)
        await link.settle(settlements_for(received))
        assert trio.current_time() == 240.0


async def test_connect_passes_a_timedelta_to_the_transport_as_seconds() -> None:
    timeouts: list[float] = []

    class RecordingBroker(MemoryBroker):
        async def run(  # noqa: ASYNC128 -- it passes task_status on
            self, close_timeout: float = 5.0, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
        ) -> None:
            timeouts.append(close_timeout)
            await super().run(close_timeout, task_status=task_status)

    async with RecordingBroker().connect(timedelta(minutes=1)):
        assert timeouts == [60.0]
