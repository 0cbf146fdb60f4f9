"""The fragment in docs/without-trio.md. `test_guide` runs the page's program."""

from dataclasses import dataclass

from actors import Subscription, from_json, open_runtime, to_json
from links.memory import MemoryBroker
from tests.support.manual_pages import Page


@dataclass
class Order:
    item: str


@dataclass
class Refund:
    cents: int


async def test_a_header_chooses_the_decoder():
    broker, handled = MemoryBroker(), []

    async def handle(delivery):
        handled.append(delivery.message)

    names = {each.__name__: each for each in (Subscription, from_json, Order, Refund, handle)}
    names["queue"] = broker.queue("events")
    exec(Page("without-trio").blocks("py")[0].replace("\nSub", "\nshown = Sub"), names)  # noqa: S102 -- our own page

    async with open_runtime(names["shown"]) as runtime:
        await broker.publisher("events").publish(to_json(Order("lamp")), {"type": b"order"})
        await broker.publisher("events").publish(to_json(Refund(250)), {"type": b"refund"})
        await runtime.wait_for("events", acked=2, within=30)

    assert handled == [Order("lamp"), Refund(250)]
