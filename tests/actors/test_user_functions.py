"""A mistake in a decoder, a handler's signature or a policy function is reported before it can drop messages."""

import dataclasses
import inspect
import json
import operator
from functools import partial, wraps
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from actors import BatchSubscription, HandlerFailed, Runtime, Subscription, open_runtime
from links.memory import MemoryBroker
from settlement import Drop, FailFast, Policy
from tests.actors.doubles import Clock, numbered, stored

KINDS = pytest.mark.parametrize("kind", [Subscription, partial(BatchSubscription, size=2)], ids=["single", "batch"])


@dataclasses.dataclass(kw_only=True)
class Model:
    id: int


class AsyncCallable:
    def __init__(self, message: object = None) -> None: ...

    async def __call__(self, *arguments: object) -> None: ...


async def is_async(*arguments: object) -> None: ...


async def needs_database(delivery: object, database: object) -> None: ...


def declares_two(*arguments: object) -> None: ...


declares_two.__signature__ = inspect.signature(needs_database)

UNUSABLE = pytest.mark.parametrize(
    ("function", "why"),
    [
        (is_async, "is_async is async"),
        (AsyncCallable(), "AsyncCallable is async"),
        (partial(AsyncCallable(), "secret"), "AsyncCallable is async"),
        (AsyncMock(), "is async"),
        (lambda: None, "too many positional arguments"),
        (partial(lambda _a, _b, _c, _d: None, "secret"), "missing a required"),
        (lambda *_, key: key, "'key'"),
        (partial(Model), "Model cannot be called"),
    ],
)


@UNUSABLE
def test_an_unusable_function_is_refused_wherever_it_is_given(function: Any, why: str) -> None:
    queue = MemoryBroker().queue("q")
    for error, name, declare in [
        (TypeError, "decode", lambda: Subscription(queue, is_async, decode=function)),
        (TypeError, "decode", lambda: BatchSubscription(queue, is_async, size=2, decode=function)),
        (TypeError, "observer", lambda: Runtime(Subscription(queue, is_async), observers=[function])),
        (ValueError, "on_error", lambda: Policy(on_error=function)),
        (ValueError, "on_undecodable", lambda: Policy(on_undecodable=function)),
        (ValueError, "failures", lambda: Policy(failures={KeyError: function})),
    ]:
        with pytest.raises(error, match=f"{name}.*{why}") as caught:
            declare()
        assert "secret" not in str(caught.value)


def test_a_policy_function_needs_both_arguments() -> None:
    with pytest.raises(ValueError, match=r"on_error must be a synchronous function of \(delivery, error\)"):
        Policy(on_error=lambda _: Drop())


@KINDS
def test_a_handler_must_accept_one_argument(kind: Any) -> None:
    @wraps(needs_database)
    async def injected(delivery: object) -> None: ...

    queue = MemoryBroker().queue("q")
    kind(queue, injected)
    kind(queue, partial(needs_database, database=None))
    with pytest.raises(TypeError, match=r"handler must accept one argument.*'database'"):
        kind(queue, needs_database)


def test_usable_decoders_are_accepted() -> None:
    built_in = [json.loads, int, str, dict, bytes.decode, memoryview, list[int], operator.itemgetter("id")]
    for decode in [*built_in, Mock(), AsyncCallable, declares_two, wraps(needs_database)(lambda body: body)]:
        Subscription(MemoryBroker().queue("q"), is_async, decode=decode)


@KINDS
@pytest.mark.parametrize(
    ("decode", "on_undecodable", "advice"),
    [
        (lambda body: is_async(body, 1), None, "make decode synchronous"),
        (lambda body: is_async(body, 1), Drop(), "make decode synchronous"),
        (json.load, FailFast(), "fix the decoder"),
        (json.load, lambda *_: is_async(), "fix the Policy function"),
    ],
)
async def test_a_mistake_at_run_time_keeps_every_message(
    kind: Any, decode: Any, on_undecodable: Any, advice: str, autojump_clock: Clock
) -> None:
    broker = MemoryBroker()
    broker.fill("q", numbered(5))
    policy = Policy(on_error=Drop(), on_undecodable=on_undecodable)
    with pytest.RaisesGroup(pytest.RaisesExc(HandlerFailed, match=advice)):
        async with open_runtime(kind(broker.queue("q"), is_async, decode=decode, policy=policy)):
            await trio.sleep(1)
    assert stored(broker, "q") == numbered(5)
