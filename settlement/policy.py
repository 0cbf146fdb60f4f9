"""Policies for retry limits, dead letters and handler failures. A policy decides; the runtime acts."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from enum import Enum
from types import CoroutineType, MappingProxyType
from typing import Any, TypeAlias

import attrs

from settlement.backoff import Backoff
from settlement.callables import sync_call_problem
from settlement.delivery import Delivery, Destination, name_of
from settlement.groups import leaves
from settlement.outcomes import Ack, DeadLetter, Drop, Retry, RetryAfter, describe_invalid


def positive(name: str, value: object) -> int:
    """Validate a positive integer, and return it. An error calls the argument `name`.

    Raises:
        ValueError: If `value` is not an `int` of at least 1, or is a `bool`.
    """
    if isinstance(value, bool) or not isinstance(value, int) or value < 1:
        raise ValueError(f"{name} must be a whole number, 1 or more, not {value!r}")
    return value


@attrs.frozen
class FailFast:
    """A failure action that leaves the delivery unsettled and stops the runtime with `HandlerFailed`.

    Use it in a `Policy`. A handler cannot return it.
    """


Answer: TypeAlias = Ack | Retry | RetryAfter | Drop | DeadLetter | FailFast
"""A failure action, which is an outcome or `FailFast`."""

FailureAnswer: TypeAlias = Answer | Callable[[Delivery[Any], Exception], Answer]
"""A failure action, or a synchronous function of `(delivery, error)` that returns one."""

DEFAULT_RETRY = Retry()
"""The default `on_error`. Its identity tells it from a `Retry()` that the user chose."""
DEFAULT_FAIL_FAST = FailFast()
"""The default `on_error` of a policy with neither a retry limit nor a dead-letter destination."""

_ANSWERS = (Ack, Retry, RetryAfter, Drop, DeadLetter, FailFast)
_CHOICES = "Ack(), Retry(), RetryAfter(delay), Drop(), DeadLetter() or FailFast()"


class RetryDecision(Enum):
    """What happens to a delivery whose outcome is `Retry` or `RetryAfter`.

    Attributes:
        BACK: The message is retried.
        DEAD_LETTER: The message is moved to the dead-letter destination.
        DISCARD: The message is rejected. The broker deletes it, or dead-letters it if configured to.
    """

    BACK = "back to the subscription"
    DEAD_LETTER = "to the dead letter"
    DISCARD = "refused without requeue: the broker's own policy decides"


def _frozen(failures: Mapping[type[Exception], FailureAnswer]) -> Mapping[type[Exception], FailureAnswer]:
    return MappingProxyType(dict(failures))


@attrs.frozen(kw_only=True)
class Policy:
    """The retry limit, dead-letter destination and failure handling of a subscription.

    Set `max_attempts` and `dead_letter` together. SQL and Pub/Sub subscriptions require both or neither. AMQP and
    in-memory subscriptions accept each combination:

    * Both: a message is retried until attempt `max_attempts`, and is then dead-lettered.
    * Only `max_attempts`: after the last attempt the message is **deleted**, unless the broker dead-letters it.
    * Only `dead_letter`: **nothing is retried**. The first `Retry` or `RetryAfter`, and by default the first exception,
      dead-letters the message. Set `max_attempts` to allow retries.
    * Neither: retries are unlimited, and by default an exception stops the runtime.

    `on_error`, `on_undecodable` and the values of `failures` are *failure actions*: `Ack()`, `Retry()`,
    `RetryAfter(delay)`, `Drop()`, `DeadLetter()` or `FailFast()`. Each can also be a synchronous function that takes
    the delivery and the exception, and returns an action. `Backoff` is such a function::

        Policy(max_attempts=5, dead_letter="orders.dead", on_error=Backoff())

    If that function raises or returns anything else, the runtime stops and the delivery stays unsettled.

    Raises:
        ValueError: If `max_attempts` is less than 1, `dead_letter` is empty, an action or exception class is invalid,
            `DeadLetter()` or `record_failure` is used without `dead_letter`, or a function is async or cannot take two
            arguments.

    Attributes:
        max_attempts: The retry limit: the number of attempts per message, including the first. None by default; see
            above.
        dead_letter: The dead-letter destination: a name on the subscription's broker, or a publisher on any broker.
            None by default.
        on_error: The action when the handler raises. Defaults to `Retry()`, which does not wait, if `max_attempts` or
            `dead_letter` is set, and to `FailFast()` otherwise.
        on_undecodable: The action when a message cannot be decoded; the handler is not called. Defaults to
            `DeadLetter()` if `dead_letter` is set, and to `Drop()` otherwise. With the latter default a bug in a
            decoder drops every message, so the runtime warns at start-up. `FailFast()` keeps the message, and an
            explicit `Drop()` silences the warning.
        failures: Actions for specific exception classes, which take precedence over `on_error`. The closest class in
            the exception's MRO wins.
        record_failure: Whether to add a `FailureRecord` to the headers of each dead letter. It includes the text of the
            exception. A queue table needs a `headers` column. False by default.
        isolate_crashes: Whether to dead-letter a message that keeps killing the process. A delivery one past
            `max_attempts` is handled alone, and a later one is dead-lettered without a call. True by default, but it
            applies only with `max_attempts` and `dead_letter`, on a source that counts crashes as attempts. Row locks
            do not count them, and neither does an AMQP source with `count="copies"`. RabbitMQ's classic queues from 4.3
            on and Artemis's queues count them only for an `App`. Before a delivery is handled alone, the subscription
            finishes or returns its other messages. Other subscriptions and processes keep consuming.
    """

    max_attempts: int | None = None
    dead_letter: str | Destination | None = None
    on_error: FailureAnswer | None = None
    on_undecodable: FailureAnswer | None = None
    failures: Mapping[type[Exception], FailureAnswer] = attrs.field(default=MappingProxyType({}), converter=_frozen)
    record_failure: bool = False
    isolate_crashes: bool = True

    def __attrs_post_init__(self) -> None:
        if self.max_attempts is not None:
            positive("max_attempts", self.max_attempts)
        if self.dead_letter is not None:
            if not isinstance(self.dead_letter, str | Destination):
                raise ValueError(f"dead_letter must be a name or a publisher, not {self.dead_letter!r}")
            if not name_of(self.dead_letter):
                raise ValueError("dead_letter must not be an empty name")
        for name in ("record_failure", "isolate_crashes"):
            value = getattr(self, name)
            if not isinstance(value, bool):
                raise ValueError(f"{name} must be True or False, not {value!r}")
        if self.record_failure and self.dead_letter is None:
            raise ValueError("record_failure=True requires Policy(dead_letter=...)")

        for error in self.failures:
            if not (isinstance(error, type) and issubclass(error, Exception)):
                raise ValueError(f"the keys of failures must be Exception subclasses, not {error!r}")
        if self.on_undecodable is not None:
            self._check("on_undecodable", self.on_undecodable)
        if self.on_error is not None:
            self._check("on_error", self.on_error)
        for error, answer in self.failures.items():
            self._check(f"failures[{error.__name__}]", answer)

    def _check(self, name: str, answer: object) -> None:
        """Raise `ValueError` unless the option `name` is a usable failure action, or a function that can return one."""
        is_function = callable(answer) and not isinstance(answer, type)
        if not isinstance(answer, _ANSWERS) and not is_function:
            raise ValueError(
                f"{name} must be {_CHOICES}, or a function of (delivery, error) that returns one of them, "
                f"not {describe_invalid(answer, (*_ANSWERS, Backoff))}"
            )
        if callable(answer):
            problem = sync_call_problem(answer, "delivery", "error")
            if problem:
                raise ValueError(f"{name} must be a synchronous function of (delivery, error), but {problem}")
        if isinstance(answer, DeadLetter) and self.dead_letter is None:
            raise ValueError(f"{name}=DeadLetter() requires Policy(dead_letter=...)")

    @property
    def dead_letter_name(self) -> str | None:
        """The name of the dead-letter destination, or None if there is none."""
        return None if self.dead_letter is None else name_of(self.dead_letter)

    @property
    def drops_undecodable_by_default(self) -> bool:
        """Whether an undecodable message is dropped only because neither `on_undecodable` nor `dead_letter` is set."""
        return self.on_undecodable is None and self.dead_letter is None

    def retry_decision(self, attempt: int) -> RetryDecision:
        """Apply the retry limit to a requested retry.

        Args:
            attempt: The attempt number of the delivery.

        Returns:
            Whether to retry, dead-letter or discard the message.
        """
        if self.max_attempts is None:
            return RetryDecision.BACK if self.dead_letter is None else RetryDecision.DEAD_LETTER
        if attempt < self.max_attempts:
            return RetryDecision.BACK
        return RetryDecision.DISCARD if self.dead_letter is None else RetryDecision.DEAD_LETTER

    def overrun(self, delivery: Delivery[Any]) -> int:
        """Count the redeliveries past the retry limit, for `isolate_crashes`.

        Args:
            delivery: A delivery that has just arrived.

        Returns:
            0 to handle the delivery normally, 1 to handle it alone, and more to dead-letter it without a call.
        """
        if not self.isolate_crashes or self.max_attempts is None or self.dead_letter is None:
            return 0
        # A retry-count header can come from another queue, so it is no evidence of a crash.
        return max(0, min(delivery.attempt - self.max_attempts, delivery.redelivery_count or 0))

    def failed(self, delivery: Delivery[Any], error: Exception) -> Answer:
        """Choose the action for an exception that the handler raised.

        For an exception group, each contained exception is looked up separately. If their actions differ, `on_error`
        decides for the whole group. An exception from a policy function propagates, and the runtime then stops as it
        does for `FailFast`.

        Args:
            delivery: The delivery that was being handled.
            error: The handler's exception.

        Returns:
            The action from `failures`, from `on_error`, or the default.

        Raises:
            TypeError: If a policy function returns something other than an action.
            ValueError: If a policy function returns `DeadLetter()` and `dead_letter` is not set.
        """
        answers = [self._evaluate(self._configured_for(leaf), delivery, leaf) for leaf in leaves(error)]
        if all(answer == answers[0] for answer in answers):
            return answers[0]
        if all(isinstance(answer, DeadLetter) for answer in answers):  # Only their reasons differ.
            return answers[0]
        return self._evaluate(self._default, delivery, error)

    def undecodable(self, delivery: Delivery[Any], error: Exception) -> Answer:
        """Choose the action for a message that cannot be decoded.

        Args:
            delivery: The undecoded delivery.
            error: The decoding error.

        Returns:
            The action from `on_undecodable`, or the default.

        Raises:
            TypeError: If a policy function returns something other than an action.
            ValueError: If a policy function returns `DeadLetter()` and `dead_letter` is not set.
        """
        answer = self.on_undecodable
        if answer is None:
            answer = Drop() if self.drops_undecodable_by_default else DeadLetter()
        return self._evaluate(answer, delivery, error)

    @property
    def _default(self) -> FailureAnswer:
        """The failure action for an exception that `failures` does not cover."""
        if self.on_error is not None:
            return self.on_error
        return DEFAULT_FAIL_FAST if self.max_attempts is None and self.dead_letter is None else DEFAULT_RETRY

    def _configured_for(self, error: Exception) -> FailureAnswer:
        for cls in type(error).__mro__:
            if cls in self.failures:
                return self.failures[cls]
        return self._default

    def _evaluate(self, answer: FailureAnswer, delivery: Delivery[Any], error: Exception) -> Answer:
        """Return a configured failure action. If it is a function, call it and validate its result."""
        action: object = answer if isinstance(answer, _ANSWERS) else answer(delivery, error)
        if not isinstance(action, _ANSWERS):
            if isinstance(action, CoroutineType):
                action.close()
            raise TypeError(
                f"a function in on_error, on_undecodable or failures must return {_CHOICES}, "
                f"not {describe_invalid(action, _ANSWERS)}"
            ) from error
        if isinstance(action, DeadLetter) and self.dead_letter is None:
            raise ValueError(
                "a policy function returned DeadLetter(), which requires Policy(dead_letter=...)"
            ) from error
        return action


def is_uncounted(outcome: RetryAfter, delivery: Delivery[Any], policy: Policy) -> bool:
    """Return whether a `RetryAfter` leaves the attempt unchanged, as `counted=False` requests.

    For a delivery that is isolated because it is past the retry limit, a delay always uses an attempt. Otherwise each
    return of the message would start crash isolation again.
    """
    return not outcome.counted and not policy.overrun(delivery)
