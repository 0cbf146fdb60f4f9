"""The claims about JSON in docs/subscriptions.md and docs/jobs-and-apps.md."""

from dataclasses import dataclass
from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

import pydantic
import pytest

from actors import App, Job, Subscription, from_json, open_runtime, to_json
from links.memory import MemoryBroker
from tests.support.manual_pages import Page
from tests.support.waiting import PATIENCE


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
    exec(Page("subscriptions").blocks("py")[0].replace("\nSub", "\nshown = Sub"), names)  # noqa: S102 -- our own page

    async with open_runtime(names["shown"]) as runtime:
        await broker.publisher("events").publish(to_json(Order("lamp")), {"type": b"order"})
        await broker.publisher("events").publish(to_json(Refund(250)), {"type": b"refund"})
        await runtime.wait_for("events", acked=2, within=PATIENCE)

    assert handled == [Order("lamp"), Refund(250)]


@dataclass
class Reminder:
    at: datetime


class PydanticReminder(pydantic.BaseModel):
    at: datetime


@pytest.mark.parametrize("model", [Reminder, PydanticReminder])
async def test_a_datetime_keeps_its_instant_and_offset_but_not_its_zone(model):
    berlin = ZoneInfo("Europe/Berlin")
    sent = datetime(2027, 3, 27, 9, tzinfo=berlin)  # the clocks change during the next night
    job = Job("remind", model)
    app = App(MemoryBroker())
    received = []

    @app.handle(job)
    async def remind(delivery):
        received.append(delivery.message.at)

    async with app.testing() as test:
        await app.publish(job, model(at=sent))
        await test.finished()

    (arrived,) = received
    day = timedelta(days=1)
    assert arrived.isoformat() == sent.isoformat()
    assert arrived + day != sent + day
    assert arrived.astimezone(berlin) + day == sent + day
