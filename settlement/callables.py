"""Checks that a user's function can be called as the library will call it. The function itself is never called."""

import contextlib
import functools
import inspect
from annotationlib import Format
from collections.abc import Callable
from types import FunctionType, MethodType


def signature_of(function: Callable[..., object], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return `inspect.signature(function)`, even if an annotation names a type that only a type checker imports."""
    return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)


def argument_problem(function: Callable[..., object], *arguments: str) -> str | None:
    """Return why `function` rejects these positional arguments, or None if it accepts them or that is unknown.

    A decorator may supply arguments, so a wrapper is not judged by the signature of the function that it wraps.
    """
    if _plainly_takes(function, len(arguments)):
        return None
    target = _without_partials(function)
    if not isinstance(target, type) and hasattr(target, "__signature__"):
        return None
    try:
        signature = signature_of(function, follow_wrapped=False)
    except TypeError, ValueError:  # many built-in functions have no signature
        return None
    try:
        signature.bind(*arguments)
    except TypeError as error:
        return f"{_name(target)} cannot be called with ({', '.join(arguments)}): {error}"
    return None


def sync_call_problem(function: Callable[..., object], *arguments: str) -> str | None:
    """Return why `function` cannot be called synchronously with these positional arguments, or None."""
    target = _without_partials(function)
    if inspect.iscoroutinefunction(target) or inspect.iscoroutinefunction(type(target).__call__):
        return f"{_name(target)} is async and would never be awaited; define it with def"
    return argument_problem(function, *arguments)


def decoder_problem(decode: Callable[..., object]) -> str | None:
    """Return why a function can be called neither with a message, nor with that and its headers, or else None."""
    if sync_call_problem(decode, "message") and (problem := sync_call_problem(decode, "message", "headers")):
        return (
            f"decode must be a synchronous function of one argument, or of the message and its headers, but {problem}"
        )
    return None


def wants_headers(decode: Callable[..., object]) -> bool:
    """Return whether an application's decoder, which is known to be valid, needs the headers as its second argument.

    A decorator may supply arguments itself, so behind one that takes any, the parameter must be named `headers`.
    """
    if argument_problem(decode, "message", "headers"):
        return False
    if argument_problem(decode, "message"):
        return True
    with contextlib.suppress(TypeError, ValueError):  # many built-in functions have no signature
        parameters = [*signature_of(decode).parameters.values()]
        if len(parameters) > 1:
            second = parameters[1]
            is_positional = second.kind < second.VAR_POSITIONAL
            return second.name == "headers" and second.default is second.empty and is_positional
    return False


def _plainly_takes(function: Callable[..., object], count: int) -> bool:
    """Return whether `function` is written in Python, takes `count` positional arguments, and has no keyword-only one.

    Most functions are. Building a signature for each would noticeably delay the start of an app with many jobs.
    """
    if not isinstance(function, FunctionType | MethodType | type):
        function = getattr(function, "__call__", function)  # noqa: B004 -- not a test of whether it is callable
    if isinstance(function, MethodType):
        function = function.__func__
        count += 1
    if not isinstance(function, FunctionType):
        return False
    code = function.__code__
    has_enough = count >= code.co_argcount - len(function.__defaults__ or ())
    has_room = count <= code.co_argcount or bool(code.co_flags & inspect.CO_VARARGS)
    return has_enough and has_room and not code.co_kwonlyargcount


def _without_partials(function: Callable[..., object]) -> Callable[..., object]:
    while isinstance(function, functools.partial):
        function = function.func
    return function


def _name(function: object) -> str:
    """Name a callable without its repr, which may show a key or a password that is bound to it."""
    return getattr(function, "__qualname__", type(function).__qualname__)
