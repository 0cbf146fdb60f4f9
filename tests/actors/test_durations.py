"""The runtime's durations accept `timedelta`."""

import math
from datetime import timedelta

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from actors import BatchSubscription, Subscription, connected, open_runtime
from tests.actors.doubles import ScriptedBroker, ScriptedQueue, answers

MINUTE = timedelta(minutes=1)


def test_subscriptions_store_seconds():
    queue = ScriptedQueue(ScriptedBroker())
    batch = BatchSubscription(queue, answers(), size=2, wait=MINUTE, within=2 * MINUTE)
    assert (Subscription(queue, answers(), within=MINUTE).within, batch.wait, batch.within) == (60, 60, 120)
    with pytest.raises(ValueError, match="within"):
        Subscription(queue, answers(), within=-MINUTE)


async def test_grace_and_close_timeout_bound_a_drain(autojump_clock):
    queue = ScriptedQueue(ScriptedBroker(), [b"job"], settling=math.inf)
    async with open_runtime(Subscription(queue, answers()), grace=MINUTE, close_timeout=2 * MINUTE):
        await wait_all_tasks_blocked()
    assert trio.current_time() == 180


async def test_close_timeout_bounds_a_connection(autojump_clock):
    async with connected(ScriptedBroker(closing=math.inf), close_timeout=MINUTE):
        pass
    assert trio.current_time() == 60
