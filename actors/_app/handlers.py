"""Adapts an application's functions to the runtime: their event loop or thread, and the value of the lifespan."""

from __future__ import annotations

import contextlib
import sys
import typing
from collections.abc import Awaitable, Callable
from typing import Any, Literal, TypeAlias, cast

from actors.subscription import is_async
from actors.threads import in_thread
from links._job import Job
from links._runtime import resources_of, with_resources
from settlement.callables import argument_problem, signature_of
from settlement.delivery import Delivery

Loop: TypeAlias = Literal["trio", "asyncio"]


def adapted(
    function: Callable[..., Any], arguments: tuple[str, ...], loop: Loop, value: Callable[[], object] | None
) -> Callable[..., Awaitable[Any]]:
    """Return a trio function of `arguments` that calls `function`, with `value()` if that has one more parameter.

    Raises `TypeError` if it cannot be called in that way.
    """
    if not callable(function):
        raise TypeError(f"expected a function of ({', '.join(arguments)}), not a {type(function).__name__}")
    shared = value if _takes_one_more(function, arguments) else None
    if shared is None and (problem := argument_problem(function, *arguments)):
        raise TypeError(f"{problem}. One more parameter is allowed if the App has a lifespan, whose value it gets")

    def call(given: tuple[object, ...]) -> Any:
        return function(*given) if shared is None else function(*given, shared())

    async def awaited(given: tuple[object, ...]) -> object:
        return await call(given)

    run: Callable[[tuple[object, ...]], Awaitable[object]] | None
    if not is_async(function):
        run = in_thread(_with_django_connections(call))
    elif loop == "asyncio":
        from actors.portal import in_asyncio  # noqa: PLC0415 -- importing asyncio takes time

        run = in_asyncio(awaited)
    elif shared is None:
        return function
    else:
        run = None

    async def adapter(*given: object) -> object:
        return await (function(*given, cast("Any", shared)()) if run is None else run(given))

    adapter.__qualname__ = getattr(function, "__qualname__", type(function).__qualname__)
    return with_resources(adapter, resources_of(function))


def _takes_one_more(function: Callable[..., object], arguments: tuple[str, ...]) -> bool:
    """A decorator that passes on any arguments is judged by the function that it wraps."""
    return not argument_problem(function, *arguments, "value") and len(_parameters(function)) > len(arguments)


def _parameters(function: Callable[..., object]) -> list[str]:
    try:
        return [name for name, each in signature_of(function).parameters.items() if each.kind < each.VAR_POSITIONAL]
    except (TypeError, ValueError):  # many built-in functions have no signature
        return []


def _with_django_connections(call: Callable[[Any], object]) -> Callable[[Any], object]:
    """Do what Django does around a request. A thread would otherwise keep a connection that the server has closed."""

    def wrapper(given: object) -> object:
        database, conf = sys.modules.get("django.db"), sys.modules.get("django.conf")
        if database is None or conf is None or not conf.settings.configured:
            return call(given)
        database.close_old_connections()
        try:
            return call(given)
        finally:
            database.close_old_connections()

    return wrapper


def check_annotation(job: Job[Any], handler: Callable[..., object], *, batches: bool) -> None:
    """Raise `TypeError` if the annotation of the handler's first parameter certainly does not fit the job."""
    declared: Any = None
    with contextlib.suppress(Exception):  # such as a name that only a type checker imports
        declared = typing.get_type_hints(handler).get(_parameters(handler)[0])
    name = getattr(job.model, "__qualname__", repr(job.model))
    if (wrong := _misfit(declared, job.model, batches=batches)) is not None:
        raise TypeError(
            f"the handler of job {job.name!r} gets a {f'list[Delivery[{name}]]' if batches else f'Delivery[{name}]'}, "
            f"but its parameter is annotated {wrong}"
        )


def _misfit(declared: Any, model: object, *, batches: bool) -> str | None:
    origin, item = typing.get_origin(declared) or declared, next(iter(typing.get_args(declared)), None)
    if declared == model and declared not in (Any, object):
        return "as the message itself; read that from delivery.message"
    if origin is list:
        return _misfit(item, model, batches=False) if batches else "as a list; pass size= to get batches"
    if origin is Delivery and batches:
        return "as one delivery; remove size= to get one at a time"
    if origin is Delivery and isinstance(item, type) and isinstance(model, type) and item is not Any:
        with contextlib.suppress(TypeError):  # a protocol or a TypedDict
            return None if issubclass(model, item) else f"for {item.__qualname__}"
    return None
