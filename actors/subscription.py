"""Subscriptions: immutable declarations of a source, its handler and its failure policy."""

import contextlib
import functools
import inspect
import math
import re
import typing
from collections.abc import Awaitable, Callable, Hashable, Iterable, Mapping, Sequence
from types import BuiltinFunctionType, FunctionType, MethodType
from typing import Any, Final, overload

import attrs

from links.abc import LimitStore, Publisher, SettlementMode, Source
from links.job_format.codec import is_job_decoder
from settlement.breaker import Breaker
from settlement.callables import argument_problem, decoder_problem, signature_of, sync_call_problem, wants_headers
from settlement.delivery import Delivery
from settlement.failures import FailureRecord
from settlement.limits import Limit
from settlement.outcomes import Duration, Outcome, seconds
from settlement.policy import Policy, positive

type AnyHandler = Callable[[Any], Awaitable[Any]]
type Middleware = Callable[[AnyHandler, Any], Awaitable[Any]]
type OnDeadLetter[T] = Callable[[Delivery[T], FailureRecord], Awaitable[object]]
_SERIAL_ROOM: Final = 4
"""How many times its usual default limit a source gets with `serial_by`, so that one key does not fill every slot."""


@attrs.frozen(init=False, eq=False)
class Subscription[T]:
    """A source, and a handler that is called with one delivery at a time. Creating one does no I/O.

    Each call of the handler, the decoder or a function of the policy starts with the context variables that were set
    when the runtime was opened. Values that a call sets are discarded when it ends.

    Raises:
        TypeError: The handler is neither async nor annotated to return an awaitable, `decode` or `serial_by` is
            async, one of them takes the wrong arguments, or `source`, `policy` or `breaker` has the wrong type.
        ValueError: A name or number is out of range, or the transport cannot apply the policy. For example,
            `max_attempts` needs `dead_letter`, and `serial_by` cannot be used with row locks or advisory locks.

    Attributes:
        source: A broker's queue, topic, table or subscription.
        handler: An async function that takes a `Delivery` and returns an outcome. None means `Ack()`.
        name: The name used in logs, errors and `Runtime.ledger`. Defaults to the source's name.
        decode: A synchronous function that converts the body or row into `Delivery.message`. If it requires a second
            argument, that is `Delivery.headers`. If it raises, `Policy.on_undecodable` applies. If it returns a
            coroutine, the runtime stops and the delivery stays unsettled.
        policy: The retry limit, the dead-letter destination and the response to exceptions.
        concurrency: The number of handlers that run at once. At 1, deliveries are handled and settled in arrival order.
        within: A time limit for each handler call, or None. A call that exceeds it is cancelled, and the policy handles
            a `trio.TooSlowError`. If the call returns anyway, its outcome counts, so never swallow `trio.Cancelled`.
        rate: The most deliveries to start per second in this runtime, evenly spaced, or None for no limit.
        middleware: Async functions `(call_next, delivery)` that wrap the handler, outermost first. One that returns
            None passes on the outcome or exception of its last `await call_next(delivery)`, and fails if it made none.
        stuck_after: How long the subscription may be unable to start a handler, with no delivery ending, before
            `Runtime.health` reports a problem. Any call that runs this long is also logged once. None turns both off.
            Nothing is cancelled; `within` does that.
        breaker: A `Breaker` that stops the handlers while a service that they need is down, or None.
        serial_by: A synchronous function that returns a hashable key for a decoded delivery. Deliveries with equal keys
            are handled one at a time, in arrival order, and a key of None waits for nothing. A retried message can be
            overtaken. If the function raises, `Policy.on_undecodable` applies. A delivery that waits for its key
            occupies no handler, and the wait does not count towards `within`. A delivery keeps its key while its dead
            letter waits to be published. Other processes can handle the same key at the same time. To prevent that in
            a queue table, use an ordered table or an `AdvisoryLock` instead.
        on_dead_letter: An async function of the delivery and its `FailureRecord`, which is called before the delivery
            is dead-lettered, and again if that has to be repeated. It gets 30 seconds. Its errors are logged and stop
            nothing. It is not called for a message that is undecodable, keeps crashing the process, or is moved by the
            broker on its own.
    """

    source: Source[Any]
    handler: Callable[[Delivery[T]], Awaitable[Outcome | None]]
    name: str
    decode: Callable[..., T] | None
    policy: Policy
    concurrency: int
    within: float | None
    rate: float | None
    middleware: tuple[Middleware, ...]
    stuck_after: float | None
    breaker: Breaker | None
    serial_by: Callable[[Delivery[T]], Hashable] | None
    on_dead_letter: OnDeadLetter[T] | None

    @overload
    def __init__[R](
        self: Subscription[R],
        source: Source[R],
        handler: Callable[[Delivery[R]], Awaitable[Outcome | None]],
        *,
        name: str | None = None,
        decode: None = None,
        policy: Policy = Policy(),
        concurrency: int = 1,
        within: Duration | None = None,
        rate: float | None = None,
        middleware: Iterable[Middleware] = (),
        stuck_after: Duration | None = 300.0,
        breaker: Breaker | None = None,
        serial_by: Callable[[Delivery[R]], Hashable] | None = None,
        on_dead_letter: OnDeadLetter[R] | None = None,
    ) -> None: ...

    @overload
    def __init__[M, R](
        self: Subscription[M],
        source: Source[R],
        handler: Callable[[Delivery[M]], Awaitable[Outcome | None]],
        *,
        name: str | None = None,
        decode: Callable[[R], M] | Callable[[R, Mapping[str, bytes]], M],
        policy: Policy = Policy(),
        concurrency: int = 1,
        within: Duration | None = None,
        rate: float | None = None,
        middleware: Iterable[Middleware] = (),
        stuck_after: Duration | None = 300.0,
        breaker: Breaker | None = None,
        serial_by: Callable[[Delivery[M]], Hashable] | None = None,
        on_dead_letter: OnDeadLetter[M] | None = None,
    ) -> None: ...

    def __init__(
        self,
        source: Source[Any],
        handler: Callable[[Delivery[Any]], Awaitable[Outcome | None]],
        *,
        name: str | None = None,
        decode: Callable[..., Any] | None = None,
        policy: Policy = Policy(),
        concurrency: int = 1,
        within: Duration | None = None,
        rate: float | None = None,
        middleware: Iterable[Middleware] = (),
        stuck_after: Duration | None = 300.0,
        breaker: Breaker | None = None,
        serial_by: Callable[[Delivery[Any]], Hashable] | None = None,
        on_dead_letter: OnDeadLetter[Any] | None = None,
    ) -> None:
        self.__attrs_init__(  # pyright: ignore[reportUnknownMemberType, reportAttributeAccessIssue]  # attrs makes it
            source,
            handler,
            _validate(source, handler, decode, name, policy),
            decode,
            policy,
            positive("concurrency", concurrency),
            _time_limit("within", within),
            _check_rate(rate),
            check_middleware(source.name, middleware),
            _time_limit("stuck_after", stuck_after),
            _check_breaker(source.name, breaker),
            _check_serial_by(source, serial_by),
            _check_on_dead_letter(source.name, on_dead_letter),
        )
        in_flight_limit(self)  # raises if the source cannot serve this concurrency


@attrs.frozen(init=False, eq=False)
class BatchSubscription[T]:
    """A source, and a handler that is called with lists of deliveries. Creating one does no I/O.

    The handler returns one outcome for the whole batch, or a sequence with one outcome per delivery. If the handler
    raises, or the sequence has the wrong length, it is called again for each delivery alone; see `isolate_failures`.
    Undecodable messages are left out of the batch.

    Raises:
        TypeError: As for `Subscription`.
        ValueError: As for `Subscription`.

    Attributes:
        source: A broker's queue, topic, table or subscription.
        handler: An async function that takes a list of deliveries.
        size: The largest number of deliveries in a batch.
        wait: How long to wait for a batch to fill after its first delivery.
        name: The name used in logs, errors and `Runtime.ledger`. Defaults to the source's name.
        decode: A synchronous function that is called for each delivery, as for `Subscription`.
        policy: The retry limit, the dead-letter destination and the response to exceptions.
        concurrency: The number of batches that are handled at once.
        within: A time limit for each handler call, or None.
        rate: The most deliveries per second, or None. After a batch of n, the next waits for n / `rate` seconds.
        middleware: As for `Subscription`, but called with the list of deliveries.
        stuck_after: As for `Subscription`.
        breaker: As for `Subscription`. A call that acknowledges any delivery is a success, and a probe has only one.
        isolate_failures: Whether a handler that raises for several deliveries is next called for each of them alone,
            with the same `attempt`. The policy then applies only to those that fail alone. Exceeding `within` counts as
            raising. The single calls come in order, before any other batch, and a breaker counts only them. True by
            default. If it is False, the policy applies to every delivery of the failed batch.
        on_dead_letter: As for `Subscription`. It is called for one delivery at a time.
    """

    source: Source[Any]
    handler: Callable[[list[Delivery[T]]], Awaitable[Outcome | Sequence[Outcome | None] | None]]
    size: int
    wait: float
    name: str
    decode: Callable[..., T] | None
    policy: Policy
    concurrency: int
    within: float | None
    rate: float | None
    middleware: tuple[Middleware, ...]
    stuck_after: float | None
    breaker: Breaker | None
    isolate_failures: bool
    on_dead_letter: OnDeadLetter[T] | None

    @overload
    def __init__[R](
        self: BatchSubscription[R],
        source: Source[R],
        handler: Callable[[list[Delivery[R]]], Awaitable[Outcome | Sequence[Outcome | None] | None]],
        *,
        size: int,
        wait: Duration = 0.01,
        name: str | None = None,
        decode: None = None,
        policy: Policy = Policy(),
        concurrency: int = 1,
        within: Duration | None = None,
        rate: float | None = None,
        middleware: Iterable[Middleware] = (),
        stuck_after: Duration | None = 300.0,
        breaker: Breaker | None = None,
        isolate_failures: bool = True,
        on_dead_letter: OnDeadLetter[R] | None = None,
    ) -> None: ...

    @overload
    def __init__[M, R](
        self: BatchSubscription[M],
        source: Source[R],
        handler: Callable[[list[Delivery[M]]], Awaitable[Outcome | Sequence[Outcome | None] | None]],
        *,
        size: int,
        wait: Duration = 0.01,
        name: str | None = None,
        decode: Callable[[R], M] | Callable[[R, Mapping[str, bytes]], M],
        policy: Policy = Policy(),
        concurrency: int = 1,
        within: Duration | None = None,
        rate: float | None = None,
        middleware: Iterable[Middleware] = (),
        stuck_after: Duration | None = 300.0,
        breaker: Breaker | None = None,
        isolate_failures: bool = True,
        on_dead_letter: OnDeadLetter[M] | None = None,
    ) -> None: ...

    def __init__(
        self,
        source: Source[Any],
        handler: Callable[[list[Delivery[Any]]], Awaitable[Outcome | Sequence[Outcome | None] | None]],
        *,
        size: int,
        wait: Duration = 0.01,
        name: str | None = None,
        decode: Callable[..., Any] | None = None,
        policy: Policy = Policy(),
        concurrency: int = 1,
        within: Duration | None = None,
        rate: float | None = None,
        middleware: Iterable[Middleware] = (),
        stuck_after: Duration | None = 300.0,
        breaker: Breaker | None = None,
        isolate_failures: bool = True,
        on_dead_letter: OnDeadLetter[Any] | None = None,
    ) -> None:
        self.__attrs_init__(  # pyright: ignore[reportUnknownMemberType, reportAttributeAccessIssue]  # attrs makes it
            source,
            handler,
            positive("size", size),
            seconds("wait", wait),
            _validate(source, handler, decode, name, policy),
            decode,
            policy,
            positive("concurrency", concurrency),
            _time_limit("within", within),
            _check_rate(rate),
            check_middleware(source.name, middleware),
            _time_limit("stuck_after", stuck_after),
            _check_breaker(source.name, breaker),
            isolate_failures,
            _check_on_dead_letter(source.name, on_dead_letter),
        )
        if not isinstance(isolate_failures, bool):
            raise ValueError(f"isolate_failures must be True or False, not {isolate_failures!r}")
        in_flight_limit(self)  # raises if the source cannot serve this concurrency


type AnySubscription = Subscription[Any] | BatchSubscription[Any]


@attrs.frozen
class Limiting:
    """Internal. The limits of a job's handler, and where they are kept.

    Attributes:
        limits: All that the handler is `limited_by`.
        store: Keeps those without keys. It is None if the job has none to enforce.
        key_store: The store on the job's own broker, if the job has a limit for each key. It is only created through
            this, because the job's link uses it.
        waits: Whether rates and slow-downs apply. Under `App.testing` they do not.
    """

    limits: tuple[Limit, ...] = ()
    store: LimitStore | None = None
    key_store: LimitStore | None = None
    waits: bool = True

    @property
    def enforced(self) -> list[Limit]:
        """The limits as they apply. Where nothing `waits`, they have no rate, and some are therefore left out."""
        if self.waits:
            return [*self.limits]
        return [attrs.evolve(limit, rate=None) for limit in self.limits if limit.concurrency is not None]

    @property
    def shared(self) -> list[Limit]:
        """Those of the `enforced` limits that have no keys, in the order of their names."""
        return sorted((limit for limit in self.enforced if not limit.per_key), key=lambda limit: limit.name)


NO_LIMITS: Final = Limiting()


def claims_ahead(subscription: AnySubscription) -> bool:
    """Return whether a subscription is a job's, and lets its quick handlers have extra slots.

    A rate, a breaker and `serial_by` decide when a delivery may start. Without crash isolation, a job that has only
    waited for its last attempt would become a dead letter.
    """
    if not getattr(subscription, "claim_ahead", False) or isinstance(subscription, BatchSubscription):
        return False
    is_held_back = subscription.rate is not None or subscription.breaker or subscription.serial_by is not None
    return subscription.policy.isolate_crashes and not is_held_back


def limiting_of(subscription: AnySubscription) -> Limiting:
    """Internal. Return the limits of a subscription. Only that of a job can have any."""
    return getattr(subscription, "limiting", NO_LIMITS)


def in_flight_limit(subscription: AnySubscription) -> int:
    """Return the most deliveries that a subscription has in flight. Raises `ValueError` as `Source.limit` does."""
    source = subscription.source
    concurrency = subscription.concurrency
    if isinstance(subscription, BatchSubscription):
        return source.limit(concurrency, subscription.size)
    if subscription.serial_by is not None and concurrency > 1:
        with contextlib.suppress(ValueError):  # the source has an explicit limit, or serves one delivery per handler
            return source.limit(concurrency, _SERIAL_ROOM)
    return source.limit(concurrency)


def records_failures(subscription: AnySubscription) -> bool:
    """Return whether a subscription's dead letters get a failure record. By default they do if they have headers."""
    policy = subscription.policy
    if policy.record_failure or not policy.may_record_failure:
        return bool(policy.record_failure)
    to = policy.dead_letter
    return (to if isinstance(to, Publisher) else subscription.source).has_headers


def takes_headers(decode: Callable[..., object] | None) -> bool:
    """Return whether a decoder, which is known to be valid, is given the headers as its second argument."""
    return decode is not None and (is_job_decoder(decode) or wants_headers(decode))


def check_handler(name: str, handler: object) -> None:
    """Raise `TypeError` unless `handler` takes one argument and is async or annotated to return an awaitable.

    A synchronous function is refused up front, because each call would have its side effects and then count as failed.
    """
    if not callable(handler):
        raise TypeError(f"{name}: handler must be an async function, not {handler!r}")
    if not is_async(handler):
        raise TypeError(
            f"{name}: handler {_name_of(handler)} must be an async function (async def), or be declared to return an "
            "Awaitable; to run blocking code, wrap it in actors.in_thread(...), which uses trio.to_thread.run_sync"
        )
    if problem := argument_problem(handler, "delivery"):
        raise TypeError(f"{name}: handler must accept one argument (a delivery, or a batch of them), but {problem}")


def _time_limit(option: str, limit: Duration | None) -> float | None:
    """Convert an optional time limit to seconds, and check that it is greater than 0."""
    return None if limit is None else seconds(option, limit, zero=False)


def _check_rate(rate: float | None) -> float | None:
    if rate is None:
        return None
    is_number = isinstance(rate, int | float) and not isinstance(rate, bool)
    if not is_number or not 0 < rate < math.inf:
        raise ValueError(f"rate must be a number of deliveries per second greater than 0, or None, not {rate!r}")
    return rate


def _check_breaker(name: str, breaker: Breaker | None) -> Breaker | None:
    if breaker is not None and not isinstance(breaker, Breaker):
        raise TypeError(f"{name}: breaker must be a Breaker(on=...) or None, not {breaker!r}")
    return breaker


def _check_serial_by(source: Source[Any], serial_by: Callable[..., Hashable] | None) -> Callable[..., Hashable] | None:
    if serial_by is None:
        return None
    problem = sync_call_problem(serial_by, "delivery") if callable(serial_by) else f"it is {serial_by!r}"
    if problem:
        raise TypeError(f"{source.name}: serial_by must be a synchronous function of a delivery, but {problem}")
    if source.settles is SettlementMode.ALONE:
        raise ValueError(
            f"{source.name}: serial_by cannot be used with row locks or advisory locks, because each delivery that "
            "waits for its key would occupy a connection; use claim=Lease(seconds)"
        )
    return serial_by


def _check_on_dead_letter(name: str, function: OnDeadLetter[Any] | None) -> OnDeadLetter[Any] | None:
    if function is None:
        return None
    if callable(function) and is_async(function) and not argument_problem(function, "delivery", "cause"):
        return function
    raise TypeError(f"{name}: on_dead_letter {_name_of(function)} must be an async function of (delivery, cause)")


def check_middleware(name: str, middleware: Iterable[Middleware]) -> tuple[Middleware, ...]:
    """Internal. Return middleware as a tuple, or raise `TypeError` with `name` if some of it cannot be called."""
    if not isinstance(middleware, Iterable):
        raise TypeError(f"{name}: middleware must be a list of async functions, not {middleware!r}")
    checked = tuple(middleware)
    for each in checked:
        if not callable(each) or not is_async(each) or argument_problem(each, "call_next", "delivery"):
            raise TypeError(f"{name}: middleware {_name_of(each)} must be an async function of (call_next, delivery)")
    return checked


def is_async(handler: Callable[..., object], *, follow_wrapped: bool = True) -> bool:
    """Return whether a function is async, or is declared to return an awaitable.

    With `follow_wrapped`, a `def` also counts if `functools.wraps` says that it decorates such a function.
    """
    while isinstance(handler, functools.partial | MethodType):
        handler = handler.func if isinstance(handler, functools.partial) else handler.__func__
    if not isinstance(handler, FunctionType | BuiltinFunctionType | type):
        if inspect.iscoroutinefunction(handler):  # marked as one
            return True
        handler = type(handler).__call__
    if inspect.iscoroutinefunction(handler):
        return True
    wrapped = getattr(handler, "__wrapped__", None)
    if wrapped is not None:
        return follow_wrapped and is_async(wrapped)
    return _is_awaitable(_return_annotation(handler))


def _return_annotation(function: Callable[..., object]) -> object:
    """Return a function's return annotation. A name that only a type checker imports is returned as a string."""
    if not isinstance(function, FunctionType):
        return None
    declared = signature_of(function).return_annotation
    if isinstance(declared, typing.ForwardRef):
        return declared.__forward_arg__
    return declared


def _is_awaitable(declared: object) -> bool:
    """Return whether an annotation, which may be a string, names an awaitable."""
    if isinstance(declared, str):
        return re.search(r"\b(Awaitable|Coroutine)\b", declared) is not None
    origin = typing.get_origin(declared) or declared
    return isinstance(origin, type) and issubclass(origin, Awaitable)


def _name_of(handler: object) -> str:
    return getattr(handler, "__qualname__", None) or repr(handler)


def _validate(source: Source[Any], handler: object, decode: object, name: str | None, policy: Policy) -> str:
    """Check the arguments that both kinds of subscription share, and return the subscription's name."""
    if not isinstance(source, Source):
        raise TypeError(f"source must come from a broker, such as broker.queue(...), not {source!r}")
    check_handler(source.name, handler)
    if decode is not None and not callable(decode):
        raise TypeError(f"{source.name}: decode must be a function, not {decode!r}")
    if decode is not None and (problem := decoder_problem(decode)):
        raise TypeError(f"{source.name}: {problem}")
    if not isinstance(policy, Policy):
        raise TypeError(f"{source.name}: policy must be a Policy, not {policy!r}")
    named = source.name if name is None else name
    if not isinstance(named, str) or not named:
        raise ValueError(f"name must be a non-empty string, not {named!r}")
    if policy.dead_letter is not None and not isinstance(policy.dead_letter, str | Publisher):
        raise ValueError(
            f"{named}: dead_letter must be a destination name on {source.broker.name} or broker.publisher(...), "
            f"not {policy.dead_letter!r}"
        )
    source.check(policy)
    if policy.max_attempts is not None and policy.dead_letter is None and not policy.discards:
        raise ValueError(
            f"{named}: max_attempts={policy.max_attempts} needs a place for the messages that reach it; set "
            "dead_letter to a name or a publisher, or to Drop() to have them rejected, which deletes them unless the "
            "queue has a dead-letter exchange or address"
        )
    if policy.discards and policy.max_attempts is None:
        raise ValueError(f"{named}: dead_letter=Drop() applies after the last attempt, so it needs max_attempts")
    return named
