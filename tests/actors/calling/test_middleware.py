"""Middleware counts as part of the handler."""

from functools import partial

import pytest
import trio

from actors import BatchSubscription, Instrument, Runtime, Subscription, open_runtime
from links.memory import MemoryBroker
from settlement import Drop, Policy
from tests.actors.doubles import answers


@pytest.mark.parametrize("kind", [Subscription, partial(BatchSubscription, size=2)])
async def test_instruments_wrap_middleware_which_wraps_the_handler(kind, autojump_clock):
    broker, order, handler = MemoryBroker(), [], answers(Drop())
    broker.fill("q", [b"1"])

    async def note(name, call_next, delivery):
        order.append(name)
        return await call_next(delivery)

    class Noting(Instrument):
        def wrap(self, subscription, handler):
            return partial(note, subscription.name, handler)

    subscription = kind(broker.queue("q"), handler, middleware=[partial(note, "a"), partial(note, "b")])
    async with open_runtime(subscription, instruments=[Noting()]) as runtime:
        await broker.until_empty("q")
    assert (order, runtime.ledger("q").dropped, subscription.handler) == (["q", "a", "b"], 1, handler)


async def test_the_time_limit_and_the_policy_apply(autojump_clock):
    broker = MemoryBroker()
    broker.fill("q", [b"1"])

    async def stuck(call_next, delivery):
        await trio.sleep_forever()

    options = {"middleware": [stuck], "within": 1, "policy": Policy(on_error=Drop())}
    async with open_runtime(Subscription(broker.queue("q"), answers(), **options)) as runtime:
        await broker.until_empty("q")
    assert runtime.ledger("q").dropped == 1


@pytest.mark.parametrize("middleware", [answers(), [answers()], [lambda _a, _b: None], [None]])
def test_invalid_middleware_is_refused(middleware):
    with pytest.raises(TypeError, match="q: middleware"):
        Subscription(MemoryBroker().queue("q"), answers(), middleware=middleware)


def test_an_instrument_class_is_refused():
    with pytest.raises(TypeError, match="Instrument objects"):
        Runtime(Subscription(MemoryBroker().queue("q"), answers()), instruments=[Instrument])
