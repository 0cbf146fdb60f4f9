"""Calls `Source.attach` with the arguments that the source's version of it accepts."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from typing import TypeVar

from links.abc import Link, Lost, Source
from settlement.callables import signature_of
from settlement.policy import Policy

__all__ = ["attach"]

R = TypeVar("R")


def attach(
    source: Source[R], subscription: str, lost: Lost, close_timeout: float, policy: Policy, **options: int
) -> AbstractAsyncContextManager[Link[R]]:
    """Call `source.attach`, leaving out the options (`limit`, `size`) that an older transport does not declare."""
    declared = signature_of(source.attach).parameters
    if not any(parameter.kind is parameter.VAR_KEYWORD for parameter in declared.values()):
        options = {name: value for name, value in options.items() if name in declared}
    return source.attach(subscription, lost, close_timeout, policy, **options)
