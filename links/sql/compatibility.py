"""Keeps the earlier constructors of `SqlQueue` and `SqlPublisher` working: they took the broker, not its database."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any, TypeVar, cast

__all__ = ["accepts_broker"]

F = TypeVar("F", bound=Callable[..., None])


def accepts_broker(constructor: F) -> F:
    """Let a constructor whose first parameter is `database` take a `SqlBroker` there, or as `broker=`."""

    @wraps(constructor)
    def wrapper(self: object, *arguments: Any, **keywords: Any) -> None:
        if "broker" in keywords:
            arguments = (keywords.pop("broker"), *arguments)
        database = [getattr(first, "_database", first) for first in arguments[:1]]
        constructor(self, *database, *arguments[1:], **keywords)

    return cast("F", wrapper)
