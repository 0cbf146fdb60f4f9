"""A transport written against commit bb138da runs. All but the `settlements` keyword also passes on that commit."""

from functools import partial
from typing import Any

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from actors import BatchSubscription, Subscription, open_runtime
from links.abc import Order, Settles
from links.errors import LeaseLost, LetGo, PublishNotAccepted, SettlementError
from links.memory import MemoryBroker
from settlement import Ack, Ledger, Letter, Line, Plan, Policy, Retry
from settlement.plans import Publish
from tests.compat.old_transport import OldBroker, OldLink, OldPublisher, OldQueue


async def ack(argument: Any) -> None: ...


async def run(subscription: Any) -> Ledger:
    async with open_runtime(subscription) as runtime:
        for body in (b"a", b"b"):
            await subscription.source.broker.publisher("q").publish(body)
        await wait_all_tasks_blocked()
    assert runtime.ledger("q").balanced
    return runtime.ledger("q")


@pytest.mark.parametrize("concurrency", [1, 3])
@pytest.mark.parametrize("kind", [Subscription, partial(BatchSubscription, size=1)], ids=["single", "batch"])
async def test_messages_are_retried_and_acknowledged(kind: Any, concurrency: int) -> None:
    async def handler(argument: Any) -> Ack | Retry:
        delivery = argument if kind is Subscription else argument[0]
        return Retry() if delivery.attempt == 1 else Ack()

    queue = OldQueue(OldBroker())
    ledger = await run(kind(queue, handler, concurrency=concurrency))
    assert (ledger.retried, ledger.acked, queue.held, queue.link.released) == (2, 2, [], [])


async def test_let_go_follows_each_at_most_once_delivery() -> None:
    queue = OldQueue(OldBroker(), at_most_once=True)
    await run(Subscription(queue, ack))
    assert queue.link.released == [b"a", b"b"]


@pytest.mark.parametrize(
    ("verdict", "status"), [(LetGo, "refused"), (LeaseLost, "superseded"), (SettlementError, "unsettled")]
)
async def test_verdicts_keep_their_meaning(verdict: type[SettlementError], status: str) -> None:
    ledger = await run(Subscription(OldQueue(OldBroker(), verdict=verdict("no")), ack))
    assert getattr(ledger, status) == 2


async def test_lost_takes_the_delivery_alone() -> None:
    async def handler(delivery: Any) -> None:
        queue.link.lose_one()
        await trio.sleep_forever()

    queue = OldQueue(OldBroker())
    queue.settles = Settles.ALONE
    ledger = await run(Subscription(queue, handler))
    assert (ledger.unsettled, queue.link.released) == (2, [])


async def test_a_source_that_forwards_its_keywords_runs() -> None:
    class Forwarding(OldQueue):
        def attach(self, *arguments: Any, **_options: Any) -> Any:
            return super().attach(*arguments)

    assert (await run(Subscription(Forwarding(OldBroker()), ack))).acked == 2


@pytest.mark.parametrize("keyword", ["orders", "settlements"])
@pytest.mark.parametrize("built_in", [True, False])
async def test_settle_accepts_both_keywords(keyword: str, built_in: bool) -> None:
    queue = MemoryBroker().queue("q") if built_in else OldQueue(OldBroker())
    async with queue.broker.connect(), queue.attach("q", lambda _: None, 1.0) as link:
        await queue.broker.publisher("q").publish(b"a")
        (received,) = await link.receive(1)
        order = Order(received, queue.decide(Ack(), received.delivery, Policy()))
        assert await link.settle(**{keyword: [order]}) == [None]


async def test_a_built_in_link_accepts_a_lost_function_of_one_argument() -> None:
    broker, lost = MemoryBroker(), []
    broker.fill("q", [b"a"])
    async with broker.connect(), broker.queue("q", settles=Settles.ALONE).attach("q", lost.append, 1.0) as link:
        (received,) = await link.receive(1)
        broker.sever_delivery("q", received.delivery.id)
    assert lost == [received]


async def test_an_unrelated_pipelines_attribute_is_ignored(monkeypatch: Any, autojump_clock: Any) -> None:
    queue, steps, settle = OldQueue(OldBroker()), [], OldLink.settle

    async def settle_slowly(link: OldLink, orders: Any) -> Any:
        await trio.sleep(1)
        steps.append("settled")
        return await settle(link, orders)

    async def handler(delivery: Any) -> None:
        steps.append("handled")

    monkeypatch.setattr(OldLink, "pipelines", ["a client's pipeline"], raising=False)
    monkeypatch.setattr(OldLink, "settle", settle_slowly)
    monkeypatch.setattr(queue, "limit", lambda *_: 2)
    async with open_runtime(Subscription(queue, handler)):
        queue.broker.put(b"a")
        queue.broker.put(b"b")
        await trio.sleep(10)
    assert steps == ["handled", "settled"] * 2


async def test_an_unrelated_broker_dead_letters_attribute_is_ignored(monkeypatch: Any, autojump_clock: Any) -> None:
    queue, refusals = OldQueue(OldBroker()), [PublishNotAccepted("full")]

    async def refuse_once(*_: Any) -> None:
        if refusals:
            raise refusals.pop()

    plan = Plan(Line.DEAD_LETTERED, "ack", before=(Publish(Letter(b"a"), "dead"),))
    monkeypatch.setattr(OldLink, "broker_dead_letters", "a queue name", raising=False)
    monkeypatch.setattr(OldPublisher, "send", refuse_once)
    monkeypatch.setattr(queue, "decide", lambda *_: plan)
    async with open_runtime(Subscription(queue, ack)) as runtime:
        queue.broker.put(b"a")
        await trio.sleep(60)
    assert runtime.ledger("q").dead_lettered == 1
