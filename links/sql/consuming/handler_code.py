"""Finds out, without calling a handler, whether its code names a function.

The search follows decorators, and the functions that the code names as globals, as variables of an enclosing function
or as attributes of modules. It cannot follow the methods of other objects, and does not know which branches run.
"""

from __future__ import annotations

import dis
import sys
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Final

_NOT_SEARCHED: Final = frozenset({"actors", "links", "settlement", "trio", *sys.stdlib_module_names})
"""The top-level packages whose functions are not the application's."""
_MOST_FUNCTIONS: Final = 200
"""How many functions are searched, beginning with the nearest. The others are likely to be a framework's."""


def names_function(handler: object, wanted: object) -> bool:
    """Return whether a handler, or a function that it names, names `wanted`."""
    waiting = deque([handler])
    seen = {id(handler)}
    for _ in range(_MOST_FUNCTIONS):
        if not waiting:
            break
        for value in _named_by(waiting.popleft()):
            if value is wanted:
                return True
            # `isinstance` would make a lazy object, such as Django's settings, load itself.
            if type(value) in (FunctionType, MethodType, partial) and id(value) not in seen:
                seen.add(id(value))
                waiting.append(value)
    return False


def _named_by(function: Any) -> Iterator[object]:
    """Yield the function that a callable wraps, and the values that its own code names."""
    yield getattr(function, "__wrapped__", None)
    if type(function) is partial:
        yield function.func  # pyright: ignore[reportUnknownMemberType]
    elif type(function) is MethodType:
        yield function.__func__
    elif type(function) is FunctionType:
        package, _, _ = str(function.__globals__.get("__name__")).partition(".")
        if package not in _NOT_SEARCHED:
            yield from _loaded_by(function.__code__, function.__globals__, _enclosed_variables(function))


def _enclosed_variables(function: FunctionType) -> dict[str, object]:
    variables: dict[str, object] = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # The variable has not been assigned yet.
            variables[name] = cell.cell_contents
    return variables


def _loaded_by(code: CodeType, global_names: Mapping[str, object], enclosed: Mapping[str, object]) -> Iterator[object]:
    """Yield the values that some code, or a function that is defined inside it, is known to load."""
    value: object = None
    for instruction in dis.get_instructions(code):
        match instruction.opname:
            case "LOAD_GLOBAL":
                value = global_names.get(instruction.argval)
            case "LOAD_DEREF":
                value = enclosed.get(instruction.argval)
            case "LOAD_ATTR" | "LOAD_METHOD" if type(value) is ModuleType:
                value = vars(value).get(instruction.argval)
            case _:
                value = None
        yield value
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _loaded_by(constant, global_names, enclosed)
