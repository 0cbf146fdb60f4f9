"""How the runtime and the library's code that runs inside it reach each other without a call of `links.abc`.

Such code is a handler that a transport has made, such as an inbox's, or a transport's method that a handler or a check
calls. Context variables tell it about the runtime, and marks on a handler tell the runtime about it. None of this is
public.
"""

from collections.abc import Callable, Collection, Hashable, Sequence
from contextlib import suppress
from contextvars import ContextVar
from functools import partial, wraps
from typing import Any, Final, Protocol, cast

from links.abc import Broker

_RESOURCES: Final = "_settlement_resources"
_TRIO_FUNCTION: Final = "_settlement_trio_function"
_FORWARDER: Final = "_settlement_forwarder"


CHECKING: ContextVar[dict[object, Any] | None] = ContextVar("checking", default=None)
"""The links of the running `actors.admin.check`, which never receive, or None outside a check.

A transport that allows one consumer per queue registers its link here, so that it conflicts only with the other links
of that check.
"""

OPEN_BROKER: ContextVar[Callable[[Broker], None] | None] = ContextVar("open_broker", default=None)
"""In a handler, a function that makes the runtime keep one more broker connected until the runtime stops."""


def keep_open(broker: Broker) -> None:
    """Make the calling handler's runtime keep a broker connected until the runtime stops.

    This does nothing outside a handler, or if another `trio.run` has the broker open.
    """
    if (open_broker := OPEN_BROKER.get()) is not None:
        with suppress(RuntimeError):
            open_broker(broker)


class Problems(Protocol):
    """The record of a subscription's failing operations, which make it degraded."""

    def degrade(self, operation: str, reason: object, reporter: object) -> None:
        """Note that an operation is failing for `reporter`."""

    def withdraw(self, operation: str, reporter: object) -> None:
        """Note that `reporter` no longer attempts an operation that it has reported as failing."""

    def recover(self, operation: str) -> None:
        """Note that a failing operation works again."""

    def linger(self, operation: str, reason: object, seconds: float) -> None:
        """Count an operation as failing for `seconds`, unless it recovers sooner. An earlier reason is kept."""

    def unavailable(self, operation: str, reason: object) -> None:
        """Note that an operation got no connection. The runtime stops if that lasts for `outage_timeout`."""

    def available(self, operation: str) -> None:
        """Note that an operation got a connection, so that its earlier failures no longer count as an outage."""


PROBLEMS: ContextVar[Problems | None] = ContextVar("problems", default=None)
"""In a subscription's tasks, its record of failing operations, where library code can report why a handler waits."""

FIND_OWN_SETS: ContextVar[Callable[[], Collection[str]]] = ContextVar("find_own_sets", default=tuple)
"""In a subscription to members or closing jobs, the function behind `own_sets`. Other handler calls pay nothing."""


def own_sets() -> Collection[str]:
    """Return the sets of the jobs whose handler or `on_dead_letter` is calling, which are none outside a worker.

    Raises `PublishNotAccepted` in a thread or a task that has outlived its cancelled asyncio handler.
    """
    return FIND_OWN_SETS.get()()


def refuse_abandoned_caller() -> None:
    """Raise `PublishNotAccepted` in a thread or a task that has outlived the cancelled asyncio handler of a member."""
    own_sets()


class Resource(Hashable, Protocol):
    """A table that a handler needs, such as an inbox. Start-up opens its broker and checks it."""

    @property
    def broker(self) -> Broker:
        """The broker whose database has the table."""
        ...

    async def check(self) -> None:
        """Wait for the broker, and raise `LinkRefused` if the table is unsuitable. Cancellation: no effect."""


def trio_function[F: Callable[..., Any]](handler: F) -> F:
    """Mark a handler that this library has made, so that it runs on trio in an asyncio app too."""
    setattr(handler, _TRIO_FUNCTION, True)
    return handler


def is_trio_function(handler: object) -> bool:
    """Return whether `trio_function` has marked a handler. `functools.wraps` preserves the mark."""
    return _TRIO_FUNCTION in getattr(handler, "__dict__", {})


def forwarder[F: Callable[..., Any]](handler: F) -> F:
    """Mark a handler that only publishes its deliveries elsewhere, so that `App.testing` leaves it out."""
    setattr(handler, _FORWARDER, True)
    return handler


def is_forwarder(handler: object) -> bool:
    """Return whether `forwarder` has marked a handler. `functools.wraps` preserves the mark."""
    return _FORWARDER in getattr(handler, "__dict__", {})


def resources_of(handler: object) -> tuple[Resource, ...]:
    """Return the tables that a handler needs, such as an inbox, also through `functools.partial` and `wraps`."""
    found: tuple[Resource, ...] = getattr(handler, "__dict__", {}).get(_RESOURCES, ())
    if not found and isinstance(handler, partial):
        return resources_of(cast("Any", handler).func)
    return found


def with_resources[F: Callable[..., Any]](handler: F, resources: Sequence[Resource]) -> F:
    """Return a handler that calls `handler` and is marked as needing these tables, which `resources_of` reads."""
    if not resources and not resources_of(handler):
        return handler

    @wraps(handler)
    async def wrapper(argument: object, *further: object) -> object:
        return await handler(argument, *further)

    setattr(wrapper, _RESOURCES, tuple(resources))
    return cast("F", wrapper)
