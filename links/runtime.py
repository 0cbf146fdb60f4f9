"""What the runtime and the built-in transports share beyond the transport interface. None of it is public."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, suppress
from contextvars import ContextVar
from functools import partial, wraps
from typing import Any, Final, Protocol, TypeVar, cast

from links.abc import Broker, Lost, Source
from links.cleanup import CleanupLimit as CleanupLimit  # noqa: PLC0414 -- for the runtime and the transports
from links.cleanup import cleaning_up as cleaning_up  # noqa: PLC0414 -- the same
from links.either_loop import SHARED_RUN as SHARED_RUN  # noqa: PLC0414 -- for the runtime
from links.either_loop import call_under_trio as call_under_trio  # noqa: PLC0414 -- for the runtime
from links.either_loop import current_loop as current_loop  # noqa: PLC0414 -- for the runtime
from links.either_loop import on_either_loop as on_either_loop  # noqa: PLC0414 -- for the runtime
from links.replacing import Replacement as Replacement  # noqa: PLC0414 -- for the runtime
from links.replacing import check_not_in_memory as check_not_in_memory  # noqa: PLC0414 -- for the transports
from links.replacing import check_not_replaced as check_not_replaced  # noqa: PLC0414 -- for the transports
from links.replacing import redirected as redirected  # noqa: PLC0414 -- for the transports
from links.sharing import Role as Role  # noqa: PLC0414 -- for the runtime
from links.sharing import SharedConnection
from settlement.callables import argument_problem
from settlement.delivery import Delivery
from settlement.failures import FailureRecord
from settlement.plans import Plan
from settlement.policy import Policy

F = TypeVar("F", bound=Callable[..., Any])
_RESOURCES: Final = "_settlement_resources"
_TRIO_FUNCTION: Final = "_settlement_trio_function"


def connection_of(broker: Broker) -> SharedConnection:
    """Code that accepts any broker reads its state here, because a subclass may have its own `state`."""
    return broker._shared_connection  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]


def adopt(broker: Broker, queue: object) -> object:
    """See `Broker._adopt`."""
    return broker._adopt(queue)  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]


def using(
    broker: Broker, close_timeout: float, waiting: AbstractContextManager[None]
) -> AbstractAsyncContextManager[None]:
    """Do what `Broker.connect` does; see `SharedConnection.visit`."""
    return connection_of(broker).visit(close_timeout, waiting)


def adapt_lost_callback(lost: Callable[..., None]) -> Lost:
    """Wrap a one-argument `lost(received)` callback so that it accepts a status. Return any other unchanged."""
    if argument_problem(lost, "received", "line"):
        return lambda received, _: lost(received)
    return lost


LINK: Final = "the link"
"""The name under which a link's failure is reported. A link passes it to `degraded` with None when the server
says that it has nothing. The runtime would otherwise wait for a delivery, or a minute, to believe that it works."""

READING_POLICY: Final = Policy()
"""The policy of a link that only reads dead letters, to which advice about retries does not apply."""

CHECKING: ContextVar[dict[object, Any] | None] = ContextVar("checking", default=None)
"""Set while `check` attaches a link that never receives. A transport that allows one consumer per queue
registers the link here, so that it conflicts only with the other links of that check."""

OPEN_BROKER: ContextVar[Callable[[Broker], None] | None] = ContextVar("open_broker", default=None)
"""In a handler, makes its runtime keep one more broker connected until it stops."""


def keep_open(broker: Broker) -> None:
    """In a handler, use `OPEN_BROKER`. Elsewhere, and if another `trio.run` has the broker, do nothing."""
    if (open_broker := OPEN_BROKER.get()) is not None:
        with suppress(RuntimeError):
            open_broker(broker)


class Problems(Protocol):
    """The operations that make a subscription degraded."""

    def degrade(self, operation: str, reason: object, reporter: object) -> None:
        """Note that an operation is failing for `reporter`."""

    def withdraw(self, operation: str, reporter: object) -> None:
        """Note that `reporter` no longer attempts it."""

    def recover(self, operation: str) -> None:
        """Note that it works again."""

    def linger(self, operation: str, reason: object, seconds: float) -> None:
        """Note that it is failing for `seconds`, unless it recovers sooner. A reason that is known already is kept."""

    def unavailable(self, operation: str, reason: object) -> None:
        """Note that it has failed for lack of a connection. The runtime stops if that lasts for `outage_timeout`."""

    def available(self, operation: str) -> None:
        """Note that it has had a connection."""


PROBLEMS: ContextVar[Problems | None] = ContextVar("problems", default=None)
"""In a handler, lets the library say why it is waiting."""


class Resource(Hashable, Protocol):
    """A table that a handler needs, such as an inbox. Start-up opens its broker and checks it."""

    @property
    def broker(self) -> Broker:
        """The broker that has it."""
        ...

    def review(self, source: Source[Any], limit: int, size: int) -> None:
        """Raise `ValueError` if it cannot serve a subscription with `limit` deliveries in flight, `size` per call."""

    async def check(self) -> None:
        """Wait for the broker, and raise `LinkRefused` if the table is unsuitable. Cancellation: no effect."""


def guarded(source: Source[Any], handler: F) -> F:
    """See `Source._guarded`."""
    return source._guarded(handler)  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]


def unpublished(source: Source[Any], plan: Plan[Any], delivery: Delivery[Any], policy: Policy) -> Plan[Any]:
    """See `Source._unpublished`."""
    return source._unpublished(plan, delivery, policy)  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]


def with_retry_cause(source: Source[Any], plan: Plan[Any], failure: FailureRecord) -> Plan[Any]:
    """See `Source._with_retry_cause`."""
    return source._with_retry_cause(plan, failure)  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]


def check_within(source: Source[Any], within: float) -> None:
    """See `Source._check_within`."""
    source._check_within(within)  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]


def trio_function(handler: F) -> F:
    """Mark a handler that this library has made, so that it runs on trio in an asyncio app too."""
    setattr(handler, _TRIO_FUNCTION, True)
    return handler


def is_trio_function(handler: object) -> bool:
    """Return whether `trio_function` has marked a handler. `functools.wraps` preserves the mark."""
    return _TRIO_FUNCTION in getattr(handler, "__dict__", {})


def resources_of(handler: object) -> tuple[Resource, ...]:
    """Return what a handler needs. `functools.partial` and `functools.wraps` preserve that."""
    found: tuple[Resource, ...] = getattr(handler, "__dict__", {}).get(_RESOURCES, ())
    return found or (resources_of(cast("Any", handler).func) if isinstance(handler, partial) else ())


def with_resources(handler: F, resources: Sequence[Resource]) -> F:
    """Return a handler for which `resources_of` returns these."""
    if not resources:
        return handler

    @wraps(handler)
    async def wrapper(argument: object) -> object:
        return await handler(argument)

    setattr(wrapper, _RESOURCES, tuple(resources))
    return cast("F", wrapper)
