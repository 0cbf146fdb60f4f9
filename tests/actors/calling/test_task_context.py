"""Context variables stay inside the call that set them. `links.testing.conformance.context` checks this on every
transport.
"""

import logging
from contextvars import ContextVar
from typing import Any

import pytest
import trio

from actors import BatchSubscription, Subscription, open_runtime
from links.memory import MemoryBroker
from settlement import Drop, Policy
from tests.actors.doubles import Clock, numbered

TENANT: ContextVar[Any] = ContextVar("tenant", default=None)
SHAPES = pytest.mark.parametrize("shape", [{}, {"concurrency": 2}, {"size": 2}], ids=str)


async def consume(handler: Any, observers: Any = (), **options: Any) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(6))
    kind = BatchSubscription if "size" in options else Subscription
    subscription = kind(broker.queue("q"), handler, policy=Policy(on_error=Drop()), **options)
    async with open_runtime(subscription, observers=observers):
        TENANT.set("set after the runtime was opened")
        await broker.until_empty("q")


def tenants_of_log_lines(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    tenants: list[Any] = []
    caplog.set_level(logging.INFO, "trio_settlement")
    monkeypatch.setattr(caplog.handler, "filters", [lambda _: not tenants.append(TENANT.get())])
    return tenants


@pytest.mark.slow
@SHAPES
@pytest.mark.parametrize("initial", [None, "opener"])
@pytest.mark.parametrize("ending", ["returns", "waits", "drops", "raises", "times out"])
async def test_values_reach_only_the_log_line_of_their_own_failure(
    *,
    shape: dict[str, int],
    initial: str | None,
    ending: str,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    autojump_clock: Clock,
) -> None:
    logged, seen = tenants_of_log_lines(caplog, monkeypatch), []

    async def handler(argument: Any) -> Drop | None:
        seen.append(TENANT.get())
        TENANT.set("handler")
        if ending in {"waits", "times out"}:
            await trio.sleep(1 if ending == "waits" else 9)
        if ending == "raises":
            raise ValueError
        return Drop("unwanted") if ending == "drops" else None

    if initial:
        TENANT.set(initial)
    await consume(handler, within=5, **shape)
    assert set(seen) == {initial}
    assert logged == ["handler" if record.exc_info else initial for record in caplog.records]


@SHAPES
async def test_a_cancelled_handler_leaves_no_values(
    shape: dict[str, int], caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, autojump_clock: Clock
) -> None:
    logged = tenants_of_log_lines(caplog, monkeypatch)

    async def handler(argument: Any) -> None:
        TENANT.set("handler")
        try:
            await trio.sleep_forever()
        finally:
            raise ValueError

    with trio.move_on_after(1) as scope:
        await consume(handler, **shape)
    assert scope.cancelled_caught
    assert "failed while it was being cancelled" in caplog.text
    assert logged == ["handler" if record.exc_info else None for record in caplog.records]


async def test_a_value_that_equals_the_initial_one_is_discarded_too() -> None:
    initial, seen = [], []

    async def handler(argument: Any) -> None:
        seen.append(TENANT.get() is initial)
        TENANT.set([])

    TENANT.set(initial)
    await consume(handler)
    assert seen == [True] * 6


async def test_observers_and_log_filters_leave_no_values(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen = []

    async def handler(argument: Any) -> None:
        seen.append(TENANT.get())
        raise ValueError

    monkeypatch.setattr(caplog.handler, "filters", [lambda _: TENANT.set("filter")])
    await consume(handler, observers=[lambda _: TENANT.set("observer")])
    assert seen == [None] * 6


async def test_within_a_call_values_follow_threads_and_can_be_reset() -> None:
    seen = []

    async def record() -> None:
        seen.append(TENANT.get())

    def in_thread() -> None:
        TENANT.set(f"{TENANT.get()}, thread")
        trio.from_thread.run(record)

    async def handler(argument: Any) -> None:
        token = TENANT.set("handler")
        await trio.to_thread.run_sync(in_thread)
        await record()
        TENANT.reset(token)
        await record()

    await consume(handler)
    assert seen == ["handler, thread", "handler", None] * 6
