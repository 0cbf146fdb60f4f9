"""What no handler began goes back at once, as *released*, which is no try; what one began says what it answers."""

from __future__ import annotations

import pytest
import trio
from trio.abc import Clock

pytest.importorskip("proton", reason="python-qpid-proton is not installed")

from actors import BatchSubscription, Subscription, open_runtime
from links.abc import Link
from links.amqp import link as link_module
from links.amqp.engine.events import State
from settlement import Ack, Delivery, Outcome
from settlement.amqp import AT_MOST_ONCE
from tests.support.amqp_fixtures import (
    WAIT_TIMEOUT,
    Backend,
    Hanging,
    LeftError,
    backends,
    dropped,
    never_lost,
    take,
    until,
)
from tests.support.amqp_trace import DISPOSITION, FLOW, Trace, Wire, ids

pytestmark = pytest.mark.amqp

RELEASED, ACCEPTED = int(State.RELEASED), int(State.ACCEPTED)
BODIES = (b"a", b"b", b"c", b"d")
LONG = 2 * WAIT_TIMEOUT
"""Half of a goodbye may be spent on a drain."""


def said(trace: Trace) -> list[int]:
    """What we said of deliveries, one each, in order."""
    found: list[int] = []
    for each in trace(DISPOSITION, ours=True):
        if each.is_receiver:
            assert each.settled
            found += [each.state[0]] * len(ids(each))
    return found


async def filled(backend: Backend) -> str:
    name = await backend.queue()
    broker = backend.broker()
    async with broker.connect():
        for body in BODIES:
            await broker.publisher(name).publish(body)
    backend.trace.frames.clear()
    return name


async def test_a_drain_releases_what_waits_before_the_handler_ends(backend: Backend, clock: Clock) -> None:
    """The others are ready for somebody else while the handler that runs still runs; none of them has lost a try."""
    name = await filled(backend)
    broker = backend.broker()
    began, go_on = trio.Event(), trio.Event()

    async def handler(_: Delivery[bytes]) -> Outcome:
        began.set()
        await go_on.wait()
        return Ack()

    with trio.fail_after(40):
        async with open_runtime(Subscription(broker.queue(name, credit=4), handler)) as runtime:
            await began.wait()
            await until(lambda: runtime.ledger(name).received == 4)
            runtime.drain()
            await backend.until_ready(name, 3)
            go_on.set()
            await runtime.finished()
    assert said(backend.trace) == [RELEASED] * 3 + [ACCEPTED]
    assert (runtime.ledger(name).acked, runtime.ledger(name).unsettled) == (1, 3)
    async with broker.connect():
        assert sorted((each.body, each.attempt) for each in await take(broker, name, 3)) == [
            (body, 1) for body in (b"b", b"c", b"d")
        ]


async def test_a_drop_releases_what_no_handler_began(backend: Backend, clock: Clock) -> None:
    """An exception of the block drops: what a handler began goes by the detach, the others are released before it."""
    name = await filled(backend)
    handler = Hanging()
    with trio.fail_after(40):
        async with dropped(Subscription(backend.broker().queue(name, credit=4), handler)) as runtime:
            await until(lambda: runtime.ledger(name).received == 4)
            await handler.has(b"a")
        await backend.until_ready(name, 4)
    assert said(backend.trace) == [RELEASED] * 3


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """A goodbye of `LONG` waits as long as it takes for a drain's answer: one that came too late would be a try."""
    monkeypatch.setattr(link_module, "DRAIN_TIMEOUT", WAIT_TIMEOUT)


async def test_a_polite_drain_uses_up_no_try(backend: Backend, clock: Clock, patient: None) -> None:
    """As often as somebody drains, the message that waited is still at its first attempt."""
    name = await filled(backend)
    for _ in range(3):
        broker = backend.broker()
        async with broker.connect(), broker.queue(name).attach("s", never_lost, LONG) as link:
            while len(await link.receive(4)) < 1:
                pass
            link.stop()
    broker = backend.broker()
    async with broker.connect():
        assert [each.attempt for each in await take(broker, name, 4)] == [1] * 4


@backends("embedded", "4.3-classic")
async def test_what_comes_behind_the_drain_is_released(backend: Backend, clock: Clock) -> None:
    """Deliveries that were never taken, also those that come while the link stops, are not left to the detach."""
    name = await filled(backend)
    broker = backend.broker()
    async with broker.connect(), broker.queue(name).attach("s", never_lost, 5.0) as link:
        receiver = link._receiver  # type: ignore[attr-defined]
        receiver.grant(4)
        link.stop()
        await until(lambda: not receiver.outstanding)
        await backend.until_ready(name, 4)
    assert set(said(backend.trace)) <= {RELEASED}
    async with broker.connect():
        assert [each.attempt for each in await take(broker, name, 4)] == [1] * 4


async def on_the_way(backend: Backend, name: str, link: Link[bytes]) -> Wire:
    """Let the broker send all of the queue, and keep that on the wire."""
    wire = backend.wires[-1]
    wire.deafen()
    receiver = link._receiver  # type: ignore[attr-defined]
    receiver.grant(4)
    await backend.until_ready(name, 0)
    return wire


async def test_a_goodbye_waits_for_what_is_on_its_way(backend: Backend, clock: Clock, patient: None) -> None:
    """A detach that overtook it would be a try to 4.3 classic; the drain's answer tells that nothing more comes."""
    name = await filled(backend)
    broker = backend.broker()
    async with broker.connect(), trio.open_nursery() as nursery:

        async def hear_the_drain(wire: Wire) -> None:
            await until(lambda: any(flow.drain for flow in backend.trace(FLOW, ours=True)))
            wire.hear()

        async with broker.queue(name).attach("s", never_lost, LONG) as link:
            wire = await on_the_way(backend, name, link)
            nursery.start_soon(hear_the_drain, wire)
        await backend.until_ready(name, 4)
    assert said(backend.trace) == [RELEASED] * 4
    broker = backend.broker()
    async with broker.connect():
        assert [each.attempt for each in await take(broker, name, 4)] == [1] * 4


@backends("embedded", "4.3-classic")
async def test_a_goodbye_waits_no_longer_than_it_may(backend: Backend, clock: Clock) -> None:
    """A peer that does not answer a drain is left all the same, within the goodbye: the messages are ready again."""
    name = await filled(backend)
    broker = backend.broker()
    async with broker.connect(), trio.open_nursery() as nursery:
        leave = trio.Event()
        wires: list[Wire] = []

        async def attached() -> None:
            async with broker.queue(name).attach("s", never_lost, 60.0) as link:
                wires.append(await on_the_way(backend, name, link))
                await leave.wait()

        nursery.start_soon(attached)
        await until(lambda: bool(wires))
        leave.set()
        with trio.fail_after(WAIT_TIMEOUT):  # a third of the goodbye
            await backend.until_ready(name, 4)
        wires[0].hear()
    assert set(said(backend.trace)) <= {RELEASED}


@backends("embedded", "4.3-quorum")
async def test_a_batch_that_never_began_is_released(backend: Backend, clock: Clock) -> None:
    """A drain that comes while a batch still fills up gives its deliveries back before the link's end."""
    name = await filled(backend)

    async def handler(_: list[Delivery[bytes]]) -> Outcome:
        raise LeftError

    source = backend.broker().queue(name)
    with trio.fail_after(40):
        async with open_runtime(BatchSubscription(source, handler, size=10, wait=30.0)) as runtime:
            await until(lambda: runtime.ledger(name).received == 4)
            runtime.drain()
            await runtime.finished()
        await backend.until_ready(name, 4)
    assert said(backend.trace) == [RELEASED] * 4


@backends("embedded", "4.3-quorum")
async def test_at_most_once_nothing_is_released_that_was_accepted(backend: Backend, clock: Clock) -> None:
    """What was accepted on arrival is gone; nothing is said of it a second time."""
    name = await filled(backend)
    handler = Hanging()
    async with dropped(Subscription(backend.broker().queue(name, settle=AT_MOST_ONCE, credit=2), handler)) as runtime:
        await until(lambda: runtime.ledger(name).received >= 2)
        await handler.has(b"a")
    assert set(said(backend.trace)[:2]) == {ACCEPTED}
    assert RELEASED not in said(backend.trace)[:2]
