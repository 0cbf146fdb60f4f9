"""What is here wears out for nobody: what waits, what comes again meanwhile, and what nobody has at the end."""

from __future__ import annotations

import time
from typing import Any, cast

import pytest
import trio
import trio.testing

from actors import Subscription, open_runtime
from actors.lease_keeper import margin
from links.errors import OperationFailed
from links.pubsub import EmbeddedPubSub, PubSubBroker, ordering, outstanding
from links.pubsub.ack_results import Failure
from links.pubsub.connection import CallFailed, ConnectionLife
from links.pubsub.embedded.backlog import KeptBacklog
from links.pubsub.embedded.errors import ServiceError
from links.pubsub.link import PubSubLink
from links.pubsub.wire import raw
from settlement import Ack, Delivery, Outcome, Policy, Retry
from tests.faults.schedule import sized
from tests.support.pubsub_clock import FastClock
from tests.support.pubsub_fixtures import PROJECT, Handler, full, make, new_name, publish_numbers, until

pytestmark = [pytest.mark.pubsub, pytest.mark.servers]

LEASE = 10


async def test_what_waits_for_a_handler_does_not_wear_out(
    embedded: EmbeddedPubSub, address: str, fast_clock: FastClock
) -> None:
    """Eight messages and one handler, which take longer than `max_lease`: each is delivered once."""
    broker, name, handler = PubSubBroker(PROJECT, emulator=address), new_name(), Handler(takes=4.0)
    async with broker.connect():
        await make(broker, name)
        await publish_numbers(broker, name, 8)
        queue = broker.subscription(name, ack_deadline=LEASE, max_lease=15.0)
        async with open_runtime(Subscription(queue, handler, name="slow")) as runtime:
            await until(lambda: runtime.ledger("slow").acked == 8)
    assert len(handler.seen) == 8
    assert embedded.size(full("subscription", name)) == 0


async def test_a_handler_that_blocks_from_its_first_moment_is_called_once(address: str, fast_clock: FastClock) -> None:
    """The message comes again meanwhile: the link has it still, and hands it over to nobody else."""
    broker, name = PubSubBroker(PROJECT, emulator=address), new_name()
    calls = 0

    async def handle(delivery: Delivery[bytes]) -> None:
        nonlocal calls
        calls += 1
        fast_clock.jump(LEASE * 1.5)
        await trio.sleep(LEASE / 2)
        assert delivery.body

    async with broker.connect():
        await make(broker, name)
        await broker.publisher(name).publish(b"x")
        queue = broker.subscription(name, ack_deadline=LEASE)
        async with open_runtime(Subscription(queue, handle, name="blocked", concurrency=4)) as runtime:
            await until(lambda: runtime.ledger("blocked").acked == 1)
    assert calls == 1


async def test_a_drain_waits_without_a_busy_loop(address: str, fast_clock: FastClock) -> None:
    """It lasts longer than the time to the next renewal."""
    broker, name, handler = PubSubBroker(PROJECT, emulator=address), new_name(), Handler(takes=LEASE * 1.5)
    async with broker.connect():
        await make(broker, name)
        await broker.publisher(name).publish(b"x")
        async with open_runtime(Subscription(broker.subscription(name, ack_deadline=LEASE), handler)) as runtime:
            await handler.sees(1)
            runtime.drain()
            await trio.sleep(LEASE)
            await trio.testing.wait_all_tasks_blocked(0.002)
            assert runtime.ledger(name).in_flight == 1, "trio was never idle during the drain"
            await runtime.finished()


async def test_a_key_goes_on_behind_one_that_was_moved_while_it_was_in_hand(
    embedded: EmbeddedPubSub, address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It came again in our hands, for the last time: after the nack nobody waits for it."""
    broker, name = PubSubBroker(PROJECT, emulator=address), new_name()
    seen, here_again, came_again = list[tuple[bytes, int]](), trio.Event(), outstanding._came_again

    def noted(*arguments: Any) -> None:
        came_again(*arguments)
        here_again.set()

    monkeypatch.setattr(outstanding, "_came_again", noted)

    async def handle(delivery: Delivery[bytes]) -> Outcome:
        seen.append((delivery.body, delivery.attempt))
        if delivery.body == b"last":
            return Ack()
        if delivery.attempt == 4:  # for the service its lease is over
            kept = embedded.service.store.subscription(full("subscription", name))
            kept.modify([copy.ack_id for copy in kept._copies.values()], 0, time.time())
            await here_again.wait()
        return Retry()

    async with broker.connect():
        queue = broker.subscription(name, create_with_topic=name)
        policy = Policy(max_attempts=5, dead_letter=new_name("dead"))
        async with open_runtime(Subscription(queue, handle, name="moved", policy=policy)) as runtime:
            for body in (b"first", b"last"):
                await broker.publisher(name).publish(body, key="k")
            await until(lambda: runtime.ledger("moved").acked == 1)
    assert [body for body, _ in seen] == [b"first"] * 4 + [b"last"]


async def test_a_key_waits_as_long_as_the_retry_policy_says(
    address: str, monkeypatch: pytest.MonkeyPatch, fast_clock: FastClock
) -> None:
    """Its order holds though the message comes again later than messages do without such a policy."""
    monkeypatch.setattr(ordering, "ORDER_WAIT", 10.0)  # for a nack that takes its time, and shorter than the policy's
    monkeypatch.setattr("links.pubsub.outstanding.ORDER_WAIT", 10.0)
    broker, name, handler = PubSubBroker(PROJECT, emulator=address), new_name(), Handler({b"1": [Retry()]})
    backoff = {"minimum_backoff": {"seconds": 15}, "maximum_backoff": {"seconds": 15}}
    async with broker.connect():
        await make(broker, name, enable_message_ordering=True, retry_policy=raw("RetryPolicy")(**backoff))
        for body in (b"1", b"2"):
            await broker.publisher(name).publish(body, key="k")
        async with open_runtime(Subscription(broker.subscription(name), handler)):
            await handler.sees(3)
    assert handler.bodies == [b"1", b"1", b"2"]


async def test_a_receipt_that_fails_holds_up_no_other(
    embedded: EmbeddedPubSub, address: str, monkeypatch: pytest.MonkeyPatch, fast_clock: FastClock
) -> None:
    """Exactly once: a message whose receipt the service does not take for now waits alone."""
    broker, name, handler = PubSubBroker(PROJECT, emulator=address), new_name(), Handler()
    async with broker.connect():
        await make(broker, name, enable_exactly_once_delivery=True)
        backlog = embedded.service.store.subscription(full("subscription", name))
        modify, failing = backlog.modify, True

        def without_the_first(ids: list[str], seconds: int, now: float) -> dict[str, str]:
            first = [each for each in ids if failing and each.startswith("1:")]
            refused = modify([each for each in ids if each not in first], seconds, now)
            return refused | dict.fromkeys(first, "TRANSIENT_FAILURE_OTHER")

        monkeypatch.setattr(backlog, "modify", without_the_first)
        async with open_runtime(Subscription(broker.subscription(name), handler, concurrency=8)):
            for body in (b"1", b"2", b"3"):
                await broker.publisher(name).publish(body)
            await handler.sees(2)
            assert sorted(handler.bodies) == [b"2", b"3"]
            failing = False
            await handler.sees(3)


async def test_a_receipt_that_comes_too_late_makes_room(
    embedded: EmbeddedPubSub, address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Exactly once: the lease was over before the receipt. The link was full of that message, and reads it again."""
    broker, name, handler = PubSubBroker(PROJECT, emulator=address), new_name(), Handler()
    async with broker.connect():
        await make(broker, name, enable_exactly_once_delivery=True)
        backlog = embedded.service.store.subscription(full("subscription", name))
        modify, late = backlog.modify, True

        def too_late_at_first(ids: list[str], seconds: int, now: float) -> dict[str, str]:
            nonlocal late
            if late:
                late = False
                modify(ids, 0, now)
            return modify(ids, seconds, now)

        monkeypatch.setattr(backlog, "modify", too_late_at_first)
        async with open_runtime(Subscription(broker.subscription(name, max_outstanding=1), handler)):
            await broker.publisher(name).publish(b"x")
            await handler.sees(1)


async def test_a_nack_that_is_cut_short_makes_room(embedded: EmbeddedPubSub, address: str) -> None:
    """Whoever gives a message back has no time for the answer; the link was full of it, and reads on all the same."""
    broker, name = PubSubBroker(PROJECT, emulator=address), new_name()
    async with broker.connect():
        await make(broker, name)
        await broker.publisher(name).publish(b"x")
        async with broker.subscription(name).attach("full", lambda *_: None, 1.0, limit=1) as link:
            (first,) = await link.receive(1)
            embedded.faults.fail("ModifyAckDeadline", times=1000, carried_out=True)
            (copy,) = embedded.service.store.subscription(full("subscription", name))._copies.values()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(link.give_back, [first])
                await until(lambda: copy.attempt == 2)
                nursery.cancel_scope.cancel()
            with trio.fail_after(20):
                (again,) = await link.receive(1)
            assert (again is not first, again.delivery.id) == (True, first.delivery.id)


async def test_a_nack_that_is_refused_is_no_end(embedded: EmbeddedPubSub, address: str) -> None:
    """Who gives a message back does not say it again; when its lease has ended it comes again, and is handed over."""
    broker, name = PubSubBroker(PROJECT, emulator=address), new_name()
    async with broker.connect():
        await make(broker, name)
        await broker.publisher(name).publish(b"x")
        async with broker.subscription(name).attach("refused", lambda *_: None, 1.0, limit=2) as link:
            (first,) = await link.receive(2)
            embedded.faults.denied.add("ModifyAckDeadline")
            await link.give_back([first])
            embedded.faults.denied.clear()
            kept = embedded.service.store.subscription(full("subscription", name))
            kept.modify([copy.ack_id for copy in kept._copies.values()], 0, time.time())
            with trio.fail_after(20):
                (again,) = await link.receive(2)
            assert (again is not first, again.delivery.id) == (True, first.delivery.id)


@pytest.mark.parametrize("how", ["refused", "cancelled"])
async def test_a_nack_behind_an_extension_that_failed(embedded: EmbeddedPubSub, address: str, how: str) -> None:
    """It waits for one that is under way, and for no other: else nothing would ever be settled again."""
    broker, name = PubSubBroker(PROJECT, emulator=address), new_name()
    async with broker.connect():
        await make(broker, name)
        await broker.publisher(name).publish(b"x")
        async with broker.subscription(name).attach("failed", lambda *_: None, 1.0, limit=1) as link:
            (first,) = await link.receive(1)
            if how == "refused":
                embedded.faults.denied.add("ModifyAckDeadline")
                with pytest.raises(OperationFailed):
                    await link.extend([first])
                embedded.faults.denied.clear()
            else:
                with trio.CancelScope() as scope:
                    scope.cancel()
                    await link.extend([first])
            with trio.fail_after(20):
                await link.give_back([first])
                (again,) = await link.receive(1)
            assert again.delivery.id == first.delivery.id


async def test_a_nack_does_not_wait_for_the_extension_of_others(
    embedded: EmbeddedPubSub, address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Exactly once: one message cannot be extended for now, which is tried again and again."""
    broker, name = PubSubBroker(PROJECT, emulator=address), new_name()
    async with broker.connect():
        await make(broker, name, enable_exactly_once_delivery=True)
        for body in (b"1", b"2"):
            await broker.publisher(name).publish(body)
        backlog = embedded.service.store.subscription(full("subscription", name))
        modify, tried = backlog.modify, trio.Event()
        async with broker.subscription(name).attach("beside", lambda *_: None, 1.0, limit=2) as link:
            held = [*await link.receive(2)]
            if len(held) == 1:
                held += await link.receive(1)

            def without_the_first(ids: list[str], seconds: int, now: float) -> dict[str, str]:
                first = [each for each in ids if each.startswith("1:")]
                refused = modify([each for each in ids if each not in first], seconds, now)
                if first:
                    tried.set()
                return refused | dict.fromkeys(first, "TRANSIENT_FAILURE_OTHER")

            monkeypatch.setattr(backlog, "modify", without_the_first)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(link.extend, held)
                await tried.wait()
                with trio.fail_after(20):
                    await link.give_back([each for each in held if each.delivery.body == b"2"])
                nursery.cancel_scope.cancel()


async def test_a_single_place_that_is_free_is_filled(address: str) -> None:
    """The other handlers run for long. What the service sends for that place would wear out if nobody read it."""
    broker, name = PubSubBroker(PROJECT, emulator=address), new_name()
    seen, here, last = set[bytes](), trio.Event(), trio.Event()

    async def handle(delivery: Delivery[bytes]) -> None:
        seen.add(delivery.body)
        if len(seen) == 5:
            here.set()
        if delivery.body == b"5":
            last.set()
        await (here if delivery.body == b"0" else last).wait()

    async with broker.connect():
        await make(broker, name)
        for number in range(6):
            await broker.publisher(name).publish(b"%d" % number)
        queue = broker.subscription(name, max_outstanding=5)
        async with open_runtime(Subscription(queue, handle, name="long", concurrency=5), grace=0.0) as runtime:
            await until(lambda: runtime.ledger("long").acked == 6)


def test_what_waited_here_outlasts_the_time_to_the_next_renewal() -> None:
    """Whoever gets it has a keeper that may just have renewed all leases, and comes again after 60 % of one."""
    queue = PubSubBroker(PROJECT, emulator="localhost:1").subscription("orders", ack_deadline=10)
    link = queue._link(cast("ConnectionLife", None), 10, 1.0, "orders")
    for _ in range(1000):
        assert link._renewal() + queue.renewal() < 10.0 - margin(10.0)


class Slow:
    """A service that answers after a second, and refuses these ids then."""

    name = "slow"

    def __init__(self, why: str = "PERMANENT_FAILURE_INVALID_ACK_ID") -> None:
        self.gone = set[str]()
        self.said: list[int] = []
        """The deadlines that it was to set."""
        self._why = why

    async def call(self, _: Any, request: Any, **__: Any) -> None:
        self.said.append(request.ack_deadline_seconds)
        await trio.sleep(1.0)
        if refused := self.gone.intersection(request.ack_ids):
            raise CallFailed(Failure("INVALID_ARGUMENT", ids=dict.fromkeys(refused, self._why)))


def exact_link(slow: Slow) -> PubSubLink:
    queue = PubSubBroker(PROJECT, emulator="localhost:1").subscription("orders", ack_deadline=10)
    link = queue._link(cast("ConnectionLife", slow), 10, 1.0, "orders")
    link.learn(exact=True, ordered=False)
    return link


def arrives(link: PubSubLink, name: str, ack_id: str) -> None:
    response = raw("StreamingPullResponse")(
        received_messages=[{"ack_id": ack_id, "message": {"message_id": name, "data": b"x"}}],
        subscription_properties={"exactly_once_delivery_enabled": True},
    )
    link.arrived(response)


async def test_one_that_comes_during_a_receipt_gets_its_own(autojump_clock: trio.testing.MockClock) -> None:
    """Exactly once: what waits here is extended just then. That is no receipt: it would be kept here for ever."""
    link = exact_link(Slow())
    link._renewal = lambda: 0.5
    async with trio.open_nursery() as nursery:
        nursery.start_soon(link._tend)
        for name in ("1", "2"):
            arrives(link, name, f"{name}:1")
            await trio.sleep(0.7)
        with trio.fail_after(10):
            taken = [*await link.receive(10), *await link.receive(10)]
        assert [each.delivery.id for each in taken] == ["1", "2"]
        nursery.cancel_scope.cancel()


async def test_one_that_comes_again_during_its_receipt_is_here(autojump_clock: trio.testing.MockClock) -> None:
    """Exactly once: the older ack id is refused, and the later one is good."""
    slow = Slow()
    link = exact_link(slow)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(link._tend)
        arrives(link, "1", "1:1")
        await trio.sleep(0.5)
        arrives(link, "1", "1:2")
        slow.gone.add("1:1")
        with trio.fail_after(10):
            (received,) = await link.receive(10)
        assert received.token.ack_id == "1:2"
        nursery.cancel_scope.cancel()


async def test_a_nack_does_not_wait_for_the_next_try_of_an_extension(autojump_clock: trio.testing.MockClock) -> None:
    """Exactly once: this message cannot be extended for now, and behind its nack wait the verbs of all others."""
    slow = Slow("TRANSIENT_FAILURE_OTHER")
    link = exact_link(slow)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(link._tend)
        arrives(link, "1", "1:1")
        held = await link.receive(1)
        slow.gone.add("1:1")
        nursery.start_soon(link.extend, held)
        await trio.sleep(2.0)
        slow.said.clear()
        with trio.fail_after(5):
            await link.give_back(held)
        await trio.sleep(30.0)
        assert slow.said[-1] == 0
        nursery.cancel_scope.cancel()


async def test_an_ack_id_that_is_none_harms_no_other(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The service refuses the whole call and does not say which: that one is found."""
    broker, name, handler = PubSubBroker(PROJECT, emulator=address), new_name(), Handler(takes=0.3)
    acknowledge = KeptBacklog.acknowledge

    def refusing(self: KeptBacklog, ids: list[str], now: float) -> dict[str, str]:
        if any(each.startswith("5:") for each in ids):
            raise ServiceError("INVALID_ARGUMENT", "some acknowledgement ids in the request were invalid")
        return acknowledge(self, ids, now)

    monkeypatch.setattr(KeptBacklog, "acknowledge", refusing)
    async with broker.connect():
        await make(broker, name)
        async with open_runtime(
            Subscription(broker.subscription(name), handler, name="odd", concurrency=20)
        ) as runtime:
            await publish_numbers(broker, name, 20)
            await until(lambda: runtime.ledger("odd").acked == 19)
            await until(lambda: runtime.ledger("odd").superseded == 1)


@pytest.mark.parametrize("exact", [False, True])
async def test_nothing_stays_leased_to_nobody(
    embedded: EmbeddedPubSub, address: str, exact: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The runtime is cancelled again and again, whatever it is about: all that was here can be had at once."""
    monkeypatch.setattr("links.pubsub.link._UNREAD", 10.0)
    broker, name = PubSubBroker(PROJECT, emulator=address), new_name()

    async def handle(delivery: Delivery[bytes]) -> Outcome:
        await trio.sleep(0.005)
        return Retry() if delivery.body < b"3" else Ack()

    async with broker.connect():
        await make(broker, name, enable_exactly_once_delivery=exact, enable_message_ordering=True)
        async with trio.open_nursery() as nursery:
            for number in range(sized(fast=200, full=200, long=1000)):
                key = f"k{number % 50}" if number % 2 else None
                nursery.start_soon(lambda body, key: broker.publisher(name).publish(body, key=key), b"%d" % number, key)
        for number in range(0, 20, sized(fast=4, full=4, long=1)):
            with trio.move_on_after(0.02 + number * 0.005):
                async with open_runtime(
                    Subscription(broker.subscription(name), handle, concurrency=8), close_timeout=30.0
                ):
                    await trio.sleep_forever()
            await until(lambda: embedded.unsettled(full("subscription", name)) == 0)  # a lease lasts for 60 s
        assert embedded.size(full("subscription", name)) > 0
