"""Failed, refused and slow calls on an in-memory link, and deliveries with dedicated connections."""

import math
from random import Random

import pytest
import trio
import trio.testing

from links.abc import Link, Received, SettlementMode, Verdict
from links.errors import (
    LeaseLost,
    NotApplied,
    OperationFailed,
    SettlementUnknown,
)
from links.memory import MemoryBroker
from links.memory.log import SettlementFailed, replay
from settlement.ledger import FinalStatus
from settlement.memory import PutBack
from tests.support.memory_fixtures import attached, bodies, call, kinds, log_of, raises_promptly, settlements_for

pytestmark = pytest.mark.memory


# --- failed calls


@pytest.mark.parametrize("name", ["receive", "extend"])
@pytest.mark.parametrize("in_flight", [False, True])
async def test_a_failed_call_changes_nothing_and_the_link_stays_usable(
    name: str, in_flight: bool, autojump_clock: trio.testing.MockClock
) -> None:
    broker = MemoryBroker(log=True)
    broker.fill("q", [b"1"])
    async with broker.connect(), attached(broker.queue("q", lease=30.0)) as link:
        received = [*await link.receive(1)]
        await trio.sleep(1.0)

        async def expect_failure() -> None:
            with raises_promptly(OperationFailed):
                await call(link, name, received)

        if in_flight:
            broker.slow_extensions("q", math.inf)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(expect_failure)
                await trio.testing.wait_all_tasks_blocked()
                broker.break_calls("q")
            broker.slow_extensions("q", 0)
        else:
            broker.fill("q", [b"2"])
            broker.break_calls("q", 2)
            await expect_failure()
            await expect_failure()
        assert (broker.held("q"), received[0].expires) == (["1"], 30.0)
        broker.fill("q", [b"3"])
        assert await call(link, name, received) is not None


@pytest.mark.parametrize("in_flight", [False, True])
async def test_a_failed_settle_call_has_unknown_results(
    in_flight: bool, autojump_clock: trio.testing.MockClock
) -> None:
    """Some settlements are applied. The other messages are requeued when their leases expire."""
    broker = MemoryBroker(rng=Random(1), log=True)  # noqa: S311 -- reproducible
    broker.fill("q", [b""] * 100)
    async with broker.connect(), attached(broker.queue("q", lease=30.0)) as link:
        received = await link.receive(100)
        verdicts: list[Verdict] = []

        async def settle() -> None:
            verdicts.extend(
                await link.settle([*settlements_for(received[:50]), *settlements_for(received[50:], PutBack())])
            )

        async with trio.open_nursery() as nursery:
            broker.slow_settlements("q", 5.0 if in_flight else 0.0)
            nursery.start_soon(settle)
            if in_flight:
                await trio.testing.wait_all_tasks_blocked()
            broker.break_calls("q")
        assert kinds(verdicts) == [SettlementUnknown] * 100
        states = replay(log_of(broker))
        assert 10 < len(states.accepted) < 40
        assert 10 < len(states.stored) < 40
        assert len(states.unsettled) == broker.unsettled("q") == 100 - len(states.accepted) - len(states.stored)
        assert {entry.why for entry in log_of(broker) if isinstance(entry, SettlementFailed)} == {"call broken"}
        before = await link.receive(len(broker.ready("q")))
        assert broker.most_unsettled("q") == 100  # abandoned deliveries are not in flight
        await trio.sleep(30.0)
        assert len(broker.ready("q")) == 100 - len(states.accepted) - len(before)


async def test_a_refused_settlement_changes_nothing_and_can_be_retried() -> None:
    broker = MemoryBroker(log=True)
    broker.fill("q", [b"1", b"2", b"3", b"4"])
    async with broker.connect(), attached(broker.queue("q")) as link:
        received = await link.receive(3)
        broker.refuse_settlements("q", 2)
        verdicts = await link.settle(settlements_for(received))
        assert kinds(verdicts) == [NotApplied, NotApplied, type(None)]
        assert (broker.held("q"), SettlementFailed("q", "1", "refused") in log_of(broker)) == (["1", "2"], True)
        await link.receive(1)
        assert broker.most_unsettled("q") == 3
        assert await link.settle(settlements_for(received[:1])) == [None]
        broker.fill("q", [b"5", b"6", b"7"])
        await link.receive(3)
        assert broker.most_unsettled("q") == 5  # message 2 stays in flight, because it can be retried
    assert replay(log_of(broker)).accepted == ("3", "1")
    assert bodies(broker.ready("q")) == [b"2", b"4", b"5", b"6", b"7"]


async def test_a_lost_lease_does_not_use_up_an_injected_refusal() -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"1", b"2"])
    async with broker.connect(), attached(broker.queue("q", lease=30.0)) as link:
        old = await link.receive(2)
        broker.expire("q")
        assert broker.unsettled("q") == 0
        new = await link.receive(2)
        broker.refuse_settlements("q")
        assert kinds(await link.settle([*settlements_for(old), *settlements_for(new)])) == [
            LeaseLost,
            LeaseLost,
            NotApplied,
            type(None),
        ]


async def test_expire_affects_only_leased_deliveries() -> None:
    broker = MemoryBroker(log=True)
    broker.fill("q", [b"1", b"2"])
    leasing, plain = broker.queue("q", lease=3600.0), broker.queue("q")
    async with broker.connect(), attached(leasing) as leased, attached(plain) as without:
        (one,) = await leased.receive(1)
        (two,) = await without.receive(1)
        broker.expire("q")
        assert bodies(broker.ready("q")) == [b"1"]
        assert list(await leased.extend([one])) == [one]
        assert kinds(await leased.settle(settlements_for([one]))) == [LeaseLost]
        assert await without.settle(settlements_for([two])) == [None]


# --- latency


async def test_a_slow_settlement_is_applied_at_the_end_of_the_call(autojump_clock: trio.testing.MockClock) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"1"])
    broker.slow_settlements("q", 2.0)
    async with broker.connect(), attached(broker.queue("q")) as link:
        received = await link.receive(1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(link.settle, settlements_for(received))
            await trio.sleep(1.5)
            assert broker.unsettled("q") == 1
        assert (trio.current_time(), broker.unsettled("q"), broker.ready("q")) == (2.0, 0, [])


async def test_a_cancelled_settlement_is_not_applied(autojump_clock: trio.testing.MockClock) -> None:
    broker = MemoryBroker(log=True)
    broker.fill("q", [b"1"])
    async with broker.connect(), attached(broker.queue("q")) as link:
        received = await link.receive(1)
        for seconds in (0.0, 2.0):
            broker.slow_settlements("q", seconds)
            with trio.move_on_after(seconds / 2) as scope:
                await link.settle(settlements_for(received))
            assert scope.cancelled_caught
            assert broker.held("q") == ["1"]
    assert replay(log_of(broker)).stored == ("1",)


async def test_a_settlement_that_outlasts_its_lease_succeeds_unless_the_message_was_reclaimed(
    autojump_clock: trio.testing.MockClock,
) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"1"])
    broker.slow_settlements("q", 2.0)
    async with broker.connect(), attached(broker.queue("q", lease=1.0)) as link:
        assert await link.settle(settlements_for(await link.receive(1))) == [None]
        broker.fill("q", [b"2"])
        received = await link.receive(1)
        async with attached(broker.queue("q", lease=1.0)) as other, trio.open_nursery() as nursery:
            nursery.start_soon(other.receive, 1)
            assert kinds(await link.settle(settlements_for(received))) == [LeaseLost]


# --- a connection per delivery


async def test_losing_a_dedicated_connection_requeues_only_its_delivery() -> None:
    broker = MemoryBroker(log=True)
    broker.fill("q", [b"1", b"2"])
    lost: list[tuple[Received[bytes], FinalStatus]] = []
    async with (
        broker.connect(),
        broker.queue("q", settles=SettlementMode.ALONE).attach(
            "s", lambda *arguments: lost.append(arguments), 5.0
        ) as link,
    ):
        one, two = await link.receive(2)
        assert broker.sever_delivery("q", one.delivery.id)
        assert (lost, bodies(broker.ready("q")), broker.held("q")) == ([(one, FinalStatus.UNSETTLED)], [b"1"], ["2"])
        assert not broker.sever_delivery("q", one.delivery.id)
        assert kinds(await link.settle(settlements_for([one]))) == [NotApplied]
        assert await link.settle(settlements_for([two])) == [None]
        (again,) = await link.receive(1)
        assert (again.delivery.id, again.delivery.attempt) == ("1", 2)
        assert await link.settle(settlements_for([again])) == [None]
    assert replay(log_of(broker)).accepted == ("2", "1")


async def test_a_delivery_lost_while_it_is_settled_is_unknown(autojump_clock: trio.testing.MockClock) -> None:
    broker = MemoryBroker(log=True)
    broker.fill("q", [b"1", b"2"])
    broker.slow_settlements("q", 5.0)
    verdicts: dict[str, tuple[float, list[type[object]]]] = {}

    async def settle(link: Link[bytes], received: Received[bytes]) -> None:
        found = kinds(await link.settle(settlements_for([received])))
        verdicts[received.delivery.id] = (trio.current_time(), found)

    queue = broker.queue("q", settles=SettlementMode.ALONE)
    async with broker.connect(), queue.attach("s", lambda *_: None, 5.0) as link, trio.open_nursery() as nursery:
        for received in await link.receive(2):
            nursery.start_soon(settle, link, received)
        await trio.sleep(1.0)
        broker.sever_delivery("q", "1")
    assert verdicts == {"1": (1.0, [SettlementUnknown]), "2": (5.0, [type(None)])}
    assert (replay(log_of(broker)).stored, replay(log_of(broker)).accepted) == (("1",), ("2",))


async def test_a_connection_lost_after_a_cancelled_settlement_gives_not_applied(
    autojump_clock: trio.testing.MockClock,
) -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"1"])
    queue = broker.queue("q", settles=SettlementMode.ALONE)
    async with broker.connect(), queue.attach("s", lambda *_: None, 5.0) as link:
        received = await link.receive(1)
        broker.slow_settlements("q", 5.0)
        with trio.move_on_after(1.0):
            await link.settle(settlements_for(received))
        assert broker.sever_delivery("q", "1")
        assert kinds(await link.settle(settlements_for(received))) == [NotApplied]


async def test_deliveries_that_share_a_connection_are_not_severed_alone() -> None:
    broker = MemoryBroker()
    broker.fill("q", [b"1"])
    async with broker.connect(), attached(broker.queue("q")) as link:
        await link.receive(1)
        assert not broker.sever_delivery("q", "1")
        assert broker.held("q") == ["1"]
