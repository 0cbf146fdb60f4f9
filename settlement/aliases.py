"""Keep released keyword, attribute and field names working after a rename. The API reference lists them."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import wraps
from operator import attrgetter
from typing import Any, Generic, TypeVar, cast

from settlement.callables import signature_of

__all__ = [
    "AttributeAlias",
    "InheritsKeywordAliases",
    "ShadowableAlias",
    "keyword_aliases",
    "link_overrides",
    "renamed_field",
]

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])
C = TypeVar("C", bound=type[Any])


def keyword_aliases(**pairs: str) -> Callable[[F], F]:
    """Make a function accept both keywords of each `current="released"` pair, whichever of the two it declares."""

    def decorate(function: F) -> F:
        declared = signature_of(function).parameters
        targets: dict[str, str] = {}
        for current, released in pairs.items():
            if current in declared and released not in declared:
                targets[released] = current
            elif released in declared and current not in declared:
                targets[current] = released
        if not targets:
            return function

        def translate(keywords: dict[str, Any]) -> dict[str, Any]:
            for alias in targets.keys() & keywords.keys():
                name = targets[alias]
                if name in keywords:
                    raise TypeError(f"{function.__qualname__}() got both {name}= and its alias {alias}=; pass only one")
                keywords[name] = keywords.pop(alias)
            return keywords

        def call(*arguments: Any, **keywords: Any) -> Any:
            return function(*arguments, **translate(keywords))

        async def call_async(*arguments: Any, **keywords: Any) -> Any:
            if not keywords:
                return await function(*arguments)
            return await function(*arguments, **translate(keywords))

        wrapper = wraps(function)(call_async if inspect.iscoroutinefunction(function) else call)
        vars(wrapper)["__keyword_aliases__"] = pairs
        return cast("F", wrapper)

    return decorate


class InheritsKeywordAliases:
    """A base class that applies the `keyword_aliases` of each method to its overrides."""

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        for name, override in list(vars(cls).items()):
            if inspect.isfunction(override):
                for base in cls.__mro__[1:]:
                    if pairs := getattr(vars(base).get(name), "__keyword_aliases__", None):
                        setattr(cls, name, keyword_aliases(**pairs)(override))
                        break


def link_overrides(cls: type, **pairs: str) -> None:
    """Make an override of either method of each `current="released"` pair override the other too.

    Call this from `__init_subclass__` of the class that assigns `released = current`.
    """
    for pair in pairs.items():
        nearest_definer = next(base for base in cls.__mro__ if not vars(base).keys().isdisjoint(pair))
        members = vars(nearest_definer)
        for name, other in (pair, pair[::-1]):
            if name not in members:
                setattr(cls, name, members[other])


class AttributeAlias:
    """A class attribute that reads and writes the instance attribute `target`, which may be a dotted path."""

    def __init__(self, target: str) -> None:
        self._read = attrgetter(target)
        self._owner, _, self._name = target.rpartition(".")
        self.__doc__ = f"An alias of `{self._name}`."

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        return self if instance is None else self._read(instance)

    def __set__(self, instance: object, value: Any) -> None:
        owner = attrgetter(self._owner)(instance) if self._owner else instance
        setattr(owner, self._name, value)


class ShadowableAlias(Generic[T]):
    """A class attribute that reads the instance attribute `target`, unless the instance has assigned its own value.

    Use it for a new name on a base class, which an existing subclass may already use for something else. For the same
    reason, library code that accepts any subclass must read `target`.
    """

    def __init__(self, target: str) -> None:
        self._read = attrgetter(target)

    def __get__(self, instance: object, owner: type | None = None) -> T:
        return cast("T", self if instance is None else self._read(instance))


def renamed_field(released: str, current: str) -> Callable[[C], C]:
    """Finish the rename of an attrs field that is declared as `released = attrs.field(alias=current)`.

    The field keeps its released name, because programs read the keys of `attrs.asdict`. This decorator restores the
    released constructor keyword and shows the current name in `repr`. The class defines the `current` property itself.
    """

    def decorate(cls: C) -> C:
        members = vars(cls)
        initialize = members["__init__"]
        represent = members["__repr__"]

        @wraps(initialize)
        def with_either_keyword(*arguments: Any, **keywords: Any) -> None:
            # The released keyword takes precedence, because `attrs.evolve` adds the unchanged value as `current`.
            if released in keywords:
                keywords[current] = keywords.pop(released)
            initialize(*arguments, **keywords)

        def with_current_name(self: object) -> str:
            return f" {current}=".join(represent(self).rsplit(f" {released}=", 1))

        vars(with_either_keyword)["__keyword_aliases__"] = {current: released}
        for name, method in (("__init__", with_either_keyword), ("__repr__", with_current_name)):
            setattr(cls, name, method)
        return cls

    return decorate
