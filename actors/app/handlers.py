"""Checks the signatures of an application's functions, and passes them the value of the lifespan."""

import contextlib
import functools
import inspect
import typing
from collections.abc import Callable
from typing import Any

from actors.calling.app_functions import AsyncFunction, Loop, asyncio_caller, trio_caller
from links.job import Job
from settlement.callables import argument_problem, signature_of
from settlement.delivery import Delivery


def adapted(
    function: Callable[..., Any],
    loop: Loop,
    value: Callable[[], object] | None,
    *,
    is_handler: bool,
    from_asyncio: bool = False,
) -> AsyncFunction:
    """Return a trio function that calls a handler, or else an `on_dead_letter` function.

    It adds `value()` to the arguments if `function` has a parameter for that. Raises `TypeError` if `function` cannot
    be called in that way. With `from_asyncio`, both `function` and the result are asyncio functions.
    """
    arguments = ("delivery",) if is_handler else ("delivery", "cause")
    if not callable(function):
        raise TypeError(f"expected a function of ({', '.join(arguments)}), not a {type(function).__name__}")
    if value is not None and not _takes_value(function, arguments):
        value = None
    if value is None and (problem := argument_problem(function, *arguments)):
        raise TypeError(f"{problem}. One more parameter is allowed if the App has a lifespan, whose value it gets")
    call = asyncio_caller(function) if from_asyncio else trio_caller(function, loop, is_handler=is_handler)
    if value is not None:
        call = _with_value(call, value)
    # Instruments can then name the handler. Its attributes are not copied, because a test may leave out its inbox.
    return functools.update_wrapper(call, function, updated=())


def _with_value(call: AsyncFunction, value: Callable[[], object]) -> AsyncFunction:
    async def call_with_value(*given: object) -> object:
        return await call(*given, value())

    return call_with_value


def _takes_value(function: Callable[..., object], arguments: tuple[str, ...]) -> bool:
    """Return whether a function has a parameter for the value of the lifespan, after those for `arguments`.

    A decorator that passes on any arguments is judged by the function that it wraps.
    """
    further = _parameters(function)[len(arguments) :]
    if not further or argument_problem(function, *arguments, "value"):
        return False
    # A parameter such as `everything=False` is an option of the function. `client=None` only lets a test omit it.
    default = further[0].default
    return default is inspect.Parameter.empty or default is None


def _parameters(function: Callable[..., object]) -> list[inspect.Parameter]:
    """Return a function's named positional parameters."""
    try:
        return [each for each in signature_of(function).parameters.values() if each.kind < each.VAR_POSITIONAL]
    except TypeError, ValueError:  # many built-in functions have no signature
        return []


def check_annotation(job: Job[Any], handler: Callable[..., object], *, batches: bool) -> None:
    """Raise `TypeError` if the annotation of the handler's first parameter certainly does not fit the job."""
    declared: Any = Any
    with contextlib.suppress(Exception):  # such as a name that only a type checker imports
        declared = typing.get_type_hints(handler).get(_parameters(handler)[0].name, Any)
    name = getattr(job.model, "__qualname__", repr(job.model))
    wrong = _misfit(declared, job.model, batches=batches)
    if wrong is not None:
        given = f"list[Delivery[{name}]]" if batches else f"Delivery[{name}]"
        raise TypeError(f"the handler of job {job.name!r} gets a {given}, but its parameter is annotated {wrong}")


def _misfit(declared: Any, model: object, *, batches: bool) -> str | None:
    """Describe how a handler's annotation contradicts the job's model, for an error. Return None if it may fit."""
    origin = typing.get_origin(declared) or declared
    item: Any = next(iter(typing.get_args(declared)), object)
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
