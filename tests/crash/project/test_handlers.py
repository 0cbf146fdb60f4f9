"""The same test for every handler, under pytest-trio, under pytest-asyncio, and without an event loop."""

import inspect
from contextlib import nullcontext

import pytest
from shop import right, wrong

from actors import App, Job
from links.memory import MemoryBroker
from links.sql import Inbox, InboxTable

PAY = Job("pay", int)


def handlers(*prefixes):
    cases = [
        pytest.param(function, id=f"{function.__module__}.{name}")
        for module in (right, wrong)
        for name, function in inspect.getmembers(module, inspect.isfunction)
        if name.startswith(prefixes)
    ]
    return pytest.mark.parametrize("handler", cases)


def app_with(handler, world, loop="trio", **options):
    app = App(MemoryBroker(), lifespan=lambda: nullcontext(world), loop=loop)
    app.handle(PAY, **options)(handler)
    return app


@pytest.mark.trio
@handlers("with_", "for_", "in_", "before_")
async def test_on_trio(handler, crash, world, sqlite_broker):
    name = handler.__name__
    orders = [7, 8, 9] if name == "for_batches" else [7]
    options = {"size": 10} if name == "for_batches" else {}
    if name == "with_inbox":
        inbox = Inbox(InboxTable.standard("seen"), sqlite_broker)
        handler = inbox.tracked(handler, consumer="pay", id=lambda delivery: delivery.message)
    app = app_with(handler, world, **options)
    broker = sqlite_broker if name in ("with_transaction", "with_inbox", "for_batches") else None

    async with app.testing(broker=broker, crash=crash) as test:
        for order in orders:
            await app.publish(PAY, order)
        await test.finished()
        assert world.charges == orders
        assert world.recorded() == orders


@pytest.mark.asyncio
@handlers("asyncio_")
async def test_on_asyncio(handler, crash, world):
    app = app_with(handler, world, "asyncio")
    async with app.testing(crash=crash) as test:
        await app.publish(PAY, 7)
        await test.finished()
    assert world.charges == [7]
    assert world.recorded() == [7]


@handlers("def_")
def test_without_a_loop(handler, crash, world):
    with app_with(handler, world).testing(crash=crash) as test:
        test.publish(PAY, 7)
        test.finished()
        assert world.charges == [7]
        assert world.recorded() == [7]
