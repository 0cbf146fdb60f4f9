"""Describe the public API, and compare two descriptions.

To record a release, run this file with the release first on the path and every extra installed:

    PYTHONPATH=path/to/release python tests/compat/public_api.py > tests/compat/api/RELEASE.json

A description maps dotted names to plain values. It leaves out type annotations and everything inherited from outside
the project, because those differ between Python versions.
"""

from __future__ import annotations

import ast
import functools
import importlib
import importlib.util
import inspect
import json
import sys
from collections.abc import Iterator, Mapping
from enum import Enum
from types import ModuleType
from typing import Any

import attrs

PACKAGES = ("actors", "links", "settlement")
MODULES = (
    "actors",
    "actors.admin",
    "actors.errors",
    "actors.events",
    "actors.monitoring.metrics",
    "actors.monitoring.status",
    "actors.monitoring.tracing",
    "actors.portal",
    "actors.testing",
    "links.abc",
    "links.amqp",
    "links.errors",
    "links.memory",
    "links.pubsub",
    "links.pubsub.embedded",
    "links.sql",
    "links.testing",
    "settlement",
    "settlement.amqp",
    "settlement.attempts",
    "settlement.backoff",
    "settlement.breaker",
    "settlement.delays",
    "settlement.delivery",
    "settlement.failures",
    "settlement.groups",
    "settlement.ledger",
    "settlement.memory",
    "settlement.outcomes",
    "settlement.plans",
    "settlement.policy",
    "settlement.pubsub",
    "settlement.sql",
)
INTERNAL = {"settlement.delivery.made", "settlement.policy.Turn"}
SPECIAL_METHODS = {"__call__", "__enter__", "__aenter__", "__iter__", "__aiter__", "__len__", "__getitem__"}
RETURNS_COROUTINE = "returns a coroutine"

Entry = dict[str, Any]


def describe(module: ModuleType) -> dict[str, Entry]:
    """Describe what a module exports, and the members of its classes."""
    entries: dict[str, Entry] = {}
    for name in _exports(module):
        path, value = f"{module.__name__}.{name}", getattr(module, name)
        if path in INTERNAL:
            continue
        if inspect.isclass(value) and _is_ours(value):
            entries[path] = _class(value)
            entries |= {f"{path}.{member}": entry for member, entry in _members(value).items()}
        elif inspect.isfunction(value):
            entries[path] = _function(value)
        else:
            entries[path] = {"value": _value(value)}
    return entries


def _exports(module: ModuleType) -> list[str]:
    if hasattr(module, "__all__"):
        return module.__all__
    return [name for name, value in vars(module).items() if name[0] != "_" and not inspect.ismodule(value)]


def _is_ours(cls: type) -> bool:
    return cls.__module__.partition(".")[0] in PACKAGES


def _class(cls: type) -> Entry:
    entry: Entry = {"abstract": sorted(getattr(cls, "__abstractmethods__", ()))}
    if issubclass(cls, BaseException):
        entry["caught_as"] = sorted(name for base in cls.__mro__[1:-2] for name in _aliases(base))
    if attrs.has(cls):
        entry["match_args"] = list(cls.__match_args__)
    if inspect.isfunction(cls.__init__) and cls.__init__.__module__ not in {"enum", "typing"}:
        entry["parameters"] = _parameters(cls.__init__)[1:]
    elif cls.__init__ is object.__init__ and not issubclass(cls, Enum):
        entry["parameters"] = []
    return entry


def _aliases(cls: type) -> list[str]:
    return [name for name, value in vars(sys.modules[cls.__module__]).items() if value is cls]


def _members(cls: type) -> dict[str, Entry]:
    members: dict[str, Entry] = {}
    for base in filter(_is_ours, reversed(cls.__mro__)):
        members |= {name: {} for name in _attributes(base.__module__).get(base.__name__, ())}
        for name, value in vars(base).items():
            function = getattr(value, "__func__", value)
            bound = not isinstance(value, staticmethod)
            members[name] = _function(function, bound=bound) if inspect.isfunction(function) else {}
    if issubclass(cls, Enum):
        members |= {name: {"value": _value(member.value)} for name, member in cls.__members__.items()}
    return {name: entry for name, entry in members.items() if name[0] != "_" or name in SPECIAL_METHODS}


@functools.cache
def _attributes(module: str) -> dict[str, set[str]]:
    """Find, by class, the attributes that exist only on instances: annotated in the class, or assigned to `self`."""
    found: dict[str, set[str]] = {}
    for cls in ast.parse(inspect.getsource(sys.modules[module])).body:
        if isinstance(cls, ast.ClassDef):
            names = found[cls.name] = {node.target.id for node in cls.body if isinstance(node, ast.AnnAssign)}
            for node in ast.walk(cls):
                match node:
                    case ast.Attribute(ast.Name("self"), name, ast.Store()):
                        names.add(name)
    return found


def _function(function: Any, *, bound: bool = False) -> Entry:
    return {"async": _is_async(function), "parameters": _parameters(function)[bound:]}


def _is_async(function: Any) -> bool | str:
    """Return True, False, or `RETURNS_COROUTINE` for a `def` whose annotation says that callers await its result."""
    if inspect.iscoroutinefunction(function):
        return True
    returned = str(function.__annotations__.get("return"))
    if returned.partition("[")[0].endswith("Coroutine"):
        return RETURNS_COROUTINE
    return False


def _parameters(function: Any) -> list[str]:
    """Write each as `name` or `name=default`, prefixed by `/` (positional only), `:` (keyword only), `*` or `**`.

    A parameter with two keywords is named `current|released`.
    """
    pairs = getattr(function, "__keyword_aliases__", {}).items()
    names = {name: "|".join(pair) for pair in pairs for name in pair}
    return [
        ("/", "", "*", ":", "**")[each.kind]
        + names.get(each.name, each.name)
        + ("" if each.default is each.empty else f"={_value(each.default)}")
        for each in inspect.signature(function).parameters.values()
    ]


def _value(value: Any) -> str:
    if isinstance(value, Enum):
        return value.name
    if value is None or isinstance(value, str | bytes | int | float):
        return repr(value)
    if isinstance(value, Mapping | tuple | frozenset) and not value:
        return "empty"
    if attrs.has(type(value)) and _is_ours(type(value)):
        given = [field.name for field in attrs.fields(type(value)) if getattr(value, field.name) != field.default]
        return f"{type(value).__name__}({', '.join(f'{name}={_value(getattr(value, name))}' for name in given)})"
    return "..."


def breaks(released: Mapping[str, Entry], current: Mapping[str, Entry]) -> Iterator[str]:
    """List the differences that can break a program written against `released`."""
    for path, old in released.items():
        if path in current:
            yield from (f"{path}: {change}" for change in _entry_breaks(old, current[path]))
        else:
            yield f"{path}: removed"


def _entry_breaks(old: Entry, new: Entry) -> Iterator[str]:
    for key, before in old.items():
        if key not in new:
            yield f"no longer has {key}"
        elif key == "parameters":
            yield from _parameter_breaks(before, new[key])
        elif key == "async" and before == RETURNS_COROUTINE and new[key] is True:
            continue  # callers already await it
        elif key == "abstract":
            yield from (f"{name} became abstract" for name in new[key] if name not in before)
        elif key == "caught_as":
            yield from (f"no longer a {name}" for name in before if name not in new[key])
        elif before != (new[key][: len(before)] if key == "match_args" else new[key]):
            yield f"{key} changed from {before} to {new[key]}"


def _parameter_breaks(old: list[str], new: list[str]) -> Iterator[str]:
    unmatched = dict(enumerate(map(_parsed, new)))
    for position, (kind, name, default) in enumerate(map(_parsed, old)):
        for new_position, (new_kind, new_name, new_default) in unmatched.items():
            same_place = kind not in {"/", ""} or new_position == position
            same_name = kind not in {":", ""} or set(name.split("|")) <= set(new_name.split("|"))
            if same_place and same_name and (new_kind == kind or (not new_kind and "*" not in kind)):
                if default and default != new_default:
                    yield f"default of {name} changed from {default} to {new_default or 'required'}"
                del unmatched[new_position]
                break
        else:
            yield f"parameter {name} removed or moved"
    for kind, name, default in unmatched.values():
        if not default and "*" not in kind:
            yield f"new required parameter {name}"


def _parsed(parameter: str) -> tuple[str, str, str]:
    head, _, default = parameter.partition("=")
    name = head.lstrip("/:*")
    return head.removesuffix(name), name, default


def main() -> None:
    blocks = []
    for name in MODULES:
        if importlib.util.find_spec(".".join(name.split(".")[:2])):  # an early release lacks some transports
            entries = sorted(describe(importlib.import_module(name)).items())
            lines = ",\n".join(f'  "{path}": {json.dumps(entry)}' for path, entry in entries)
            blocks.append(f' "{name}": {{\n{lines}\n }}')
    sys.stdout.write("{\n" + ",\n".join(blocks) + "\n}\n")


if __name__ == "__main__":
    main()
