"""What the runtime and the built-in transports share beyond the transport interface. None of it is public."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager, suppress
from contextvars import ContextVar
from functools import partial, wraps
from typing import Any, Final, Protocol, TypeVar, cast

from links.abc import Broker, Link, Received, Source
from links.base.cleanup import CleanupLimit as CleanupLimit  # noqa: PLC0414 -- for the runtime and the transports
from links.base.cleanup import cleaning_up as cleaning_up  # noqa: PLC0414 -- the same
from links.base.replacing import Replacement as Replacement  # noqa: PLC0414 -- for the runtime
from links.base.replacing import check_not_in_memory as check_not_in_memory  # noqa: PLC0414 -- for the transports
from links.base.replacing import check_not_replaced as check_not_replaced  # noqa: PLC0414 -- for the transports
from links.base.replacing import redirected as redirected  # noqa: PLC0414 -- for the transports
from links.base.sharing import Role as Role  # noqa: PLC0414 -- for the runtime
from links.base.sharing import SharedConnection
from links.either_loop import SHARED_RUN as SHARED_RUN  # noqa: PLC0414 -- for the runtime
from links.either_loop import call_under_trio as call_under_trio  # noqa: PLC0414 -- for the runtime
from links.either_loop import current_loop as current_loop  # noqa: PLC0414 -- for the runtime
from links.either_loop import on_either_loop as on_either_loop  # noqa: PLC0414 -- for the runtime
from links.limit_store import LimitStore, LimitTables
from settlement.delivery import Delivery
from settlement.failures import FailureRecord
from settlement.limits import Limit
from settlement.plans import Plan
from settlement.policy import Policy

F = TypeVar("F", bound=Callable[..., Any])
_RESOURCES: Final = "_settlement_resources"
_TRIO_FUNCTION: Final = "_settlement_trio_function"


def connection_of(broker: Broker) -> SharedConnection:
    """Return a broker's shared connection."""
    return broker._shared_connection  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]


def adopt(broker: Broker, queue: object) -> object:
    """Return `broker`'s equivalent of another broker's source or publisher, or None if that is unclear."""
    return broker._adopt(queue)  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]


def using(
    broker: Broker, close_timeout: float, waiting: AbstractContextManager[None]
) -> AbstractAsyncContextManager[None]:
    """Keep a broker open during an `async with` block, without reconnecting, as `Broker.connect` does.

    `waiting` encloses any wait for an earlier user of the broker to connect it.
    """
    return connection_of(broker).visit(close_timeout, waiting)


LINK: Final = "the link"
"""The name of the operation under which a link's failure is reported.

A link calls `degraded(LINK, None)` when the server replies that it has no messages. The runtime would otherwise wait
for a delivery, or for a minute, before it counts the link as working.
"""

DEFAULT_LIMITS: Final = "job_limits"
"""The name after which the tables of limits are named, unless `SqlBroker.limits` is given another."""

READING_POLICY: Final = Policy()
"""The policy of a link that only reads dead letters, to which advice about retries does not apply."""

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


class Resource(Hashable, Protocol):
    """A table that a handler needs, such as an inbox. Start-up opens its broker and checks it."""

    @property
    def broker(self) -> Broker:
        """The broker whose database has the table."""
        ...

    def review(self, source: Source[Any], limit: int, size: int) -> None:
        """Raise `ValueError` if the table cannot serve `limit` deliveries in flight, with `size` per handler call."""

    async def check(self) -> None:
        """Wait for the broker, and raise `LinkRefused` if the table is unsuitable. Cancellation: no effect."""


class TestedQueues(Protocol):
    """What one run of `App.testing` needs from its broker, beyond the operator's tools.

    The async methods need the broker to be open, except for `read`. Cancelling one that only reads has no effect.
    """

    def polled_often(self, source: Source[Any]) -> Source[Any]:
        """Return a source like this one that soon notices messages which nothing announces. This does no I/O."""
        ...

    def received(self, source: Source[Any], deliveries: Sequence[Delivery[Any]]) -> None:
        """Note that these messages have been delivered, so that they may get new delays."""

    async def next_delay(self, sources: Sequence[Source[Any]]) -> float | None:
        """Return the seconds of virtual time until the first delay in these queues ends, or None if there is none."""

    async def skip_delay(self, sources: Sequence[Source[Any]]) -> None:
        """Advance virtual time to the end of the delay that `next_delay` has found. Cancellation: it may have ended."""

    async def has_work(self, source: Source[Any], held: int) -> bool:
        """Return whether more than `held` messages of a queue are claimed, or could be claimed now."""
        ...

    async def read(self, source: Source[Any], dead_letters: Policy | None) -> list[bytes]:
        """Return the bodies of a queue's ready and then its delayed messages, or with a policy its dead letters."""
        ...

    def read_blocking(self, source: Source[Any], dead_letters: Policy | None) -> list[bytes]:
        """Do what `read` does, from any thread, even while that blocks the broker's event loop."""
        ...


def queues_for_test(broker: Broker) -> TestedQueues | None:
    """Return a new view of a broker for one test, or None if the transport cannot skip delays."""
    hook = getattr(broker, "_queues_for_test", None)
    return None if hook is None else cast("TestedQueues", hook())


def guarded(source: Source[Any], handler: F) -> F:
    """Let a source wrap a handler or middleware, so that its database writes are undone unless it acknowledges."""
    return source._guarded(handler)  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]


def unpublished(source: Source[Any], plan: Plan[Any], delivery: Delivery[Any], policy: Policy) -> Plan[Any]:
    """Return a source's plan for a dead letter that could not be published, and is left to the broker."""
    return source._unpublished(plan, delivery, policy)  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]


def with_retry_cause(source: Source[Any], plan: Plan[Any], failure: FailureRecord) -> Plan[Any]:
    """Make a retry's plan store `failure` with the waiting message, if the source can."""
    return source._with_retry_cause(plan, failure)  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]


def check_within(source: Source[Any], within: float) -> None:
    """Raise `ValueError` if a handler cannot keep a delivery from this source for `within` seconds."""
    source._check_within(within)  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]


def with_key_limit(source: Source[Any], job: str, limit: Limit, tables: str) -> Source[Any]:
    """Return a copy of a job's source that enforces a limit with `per_key=True`. Raises `ValueError` if it cannot.

    `tables` is the name that the app's tables of limits are named after.
    """
    return source._with_key_limit(job, limit, tables)  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]


def claim_only_when_asked(link: Link[Any]) -> None:
    """Make a link claim no message ahead of a call of `receive`."""
    link._claim_only_when_asked()  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]


def work_has_stopped(link: Link[Any], received: Received[Any]) -> None:
    """Let a link know that no handler runs any more for a delivery that has ended without a settlement."""
    link._work_has_stopped(received)  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]


def limit_store_of(broker: Broker, name: str) -> LimitStore | None:
    """Return the store of limits that has this name on a broker, or None if its transport cannot store limits."""
    hook = getattr(broker, "_limit_store", None)
    return None if hook is None else cast("LimitStore", hook(name))


def store_behind(tables: LimitTables) -> LimitStore:
    """Return the store of the tables that `SqlBroker.limits` has returned."""
    return tables._store  # noqa: SLF001  # pyright: ignore[reportPrivateUsage]


def trio_function(handler: F) -> F:
    """Mark a handler that this library has made, so that it runs on trio in an asyncio app too."""
    setattr(handler, _TRIO_FUNCTION, True)
    return handler


def is_trio_function(handler: object) -> bool:
    """Return whether `trio_function` has marked a handler. `functools.wraps` preserves the mark."""
    return _TRIO_FUNCTION in getattr(handler, "__dict__", {})


def resources_of(handler: object) -> tuple[Resource, ...]:
    """Return the tables that a handler needs, such as an inbox, also through `functools.partial` and `wraps`."""
    found: tuple[Resource, ...] = getattr(handler, "__dict__", {}).get(_RESOURCES, ())
    if not found and isinstance(handler, partial):
        return resources_of(cast("Any", handler).func)
    return found


def with_resources(handler: F, resources: Sequence[Resource]) -> F:
    """Return a handler that calls `handler` and is marked as needing these tables, which `resources_of` reads."""
    if not resources:
        return handler

    @wraps(handler)
    async def wrapper(argument: object, *further: object) -> object:
        return await handler(argument, *further)

    setattr(wrapper, _RESOURCES, tuple(resources))
    return cast("F", wrapper)
