"""Turns what an application has declared into subscriptions and schedules, with safe defaults and no I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from datetime import datetime
from typing import Any, Final

import attrs

from actors._app.handlers import Loop, adapted
from actors._app.signatures import HandlerOptions
from actors.schedule import Schedule
from actors.subscription import AnySubscription, BatchSubscription, Subscription
from links._job import Job
from links.abc import Broker, JobQueue
from settlement.backoff import Backoff
from settlement.policy import Policy

_MAX_ATTEMPTS: Final = 5
_POLICY_OPTIONS: Final = tuple(field.name for field in attrs.fields(Policy))
_REAL_WORLD: Final = ("rate", "breaker", "dead_letter")
"""The options that a test in memory leaves out, because they would wait in real time or reach another broker."""


def check_options(job: Job[Any], broker: Broker, options: Iterable[str]) -> None:
    """Raise `ValueError` if the transport lacks one of these options."""
    if missing := [each for each in options if each not in broker.job_options]:
        raise ValueError(
            f"job {job.name!r} uses {' and '.join(missing)}, which {type(broker).__name__} does not support; nothing "
            "was published or received. Remove the option, or give the job a SQL broker with Job(…, broker=…)"
        )


@attrs.frozen
class Placement:
    """Decides which queue carries each job.

    Attributes:
        broker: The broker of the jobs that name none.
        in_memory: Whether it is a test's broker, which carries every job.
    """

    broker: Broker
    in_memory: bool = False
    _queues: dict[Job[Any], JobQueue] = attrs.field(factory=dict[Job[Any], JobQueue], init=False)

    def queue(self, job: Job[Any]) -> JobQueue:
        """Return a job's queue. Raises `ValueError` for an option that its transport lacks."""
        if job not in self._queues:
            if self.in_memory:
                self._queues[job] = self.broker.job_queue(job.name, None)
            else:
                broker = job.broker or self.broker
                check_options(job, broker, job.options)
                self._queues[job] = broker.job_queue(job.name, job.source, **job.options)
        return self._queues[job]


@attrs.frozen
class DeclaredHandler:
    """A call of `App.handle`.

    Attributes:
        job: The job.
        function: Its handler.
        on_dead_letter: The function to call before a delivery is dead-lettered, or None.
        options: The options of the subscription and of its policy.
    """

    job: Job[Any]
    function: Callable[..., Any]
    on_dead_letter: Callable[..., Any] | None
    options: Mapping[str, Any]

    def build(self, placement: Placement, loop: Loop, value: Callable[[], object] | None) -> AnySubscription:
        """Make the subscription. `value` returns that of the lifespan. Raises `ValueError` and `TypeError`."""
        job, queue, options = self.job, placement.queue(self.job), dict(self.options)
        kind: Any = BatchSubscription if "size" in options else Subscription
        known = {*HandlerOptions.__annotations__, *(field.name for field in attrs.fields(kind))} - {"name", "decode"}
        if unknown := sorted(options.keys() - known):
            raise TypeError(
                f"job {job.name!r}: a {kind.__name__} has no option {', '.join(unknown)}; the usual ones are "
                "concurrency, within, max_attempts and on_error"
            )
        options = {**_chosen(options.pop("policy", Policy())), **options}
        if placement.in_memory:
            options = {name: each for name, each in options.items() if name not in _REAL_WORLD}
            if job.options.get("ordered"):
                options["concurrency"] = 1
        safe: dict[str, Any] = {"max_attempts": _MAX_ATTEMPTS, "on_error": Backoff(), "dead_letter": queue.dead_letter}
        safe["record_failure"] = queue.record_failure
        policy = Policy(**{**safe, **{name: options.pop(name) for name in _POLICY_OPTIONS if name in options}})
        if self.on_dead_letter is not None:
            options["on_dead_letter"] = adapted(self.on_dead_letter, ("delivery", "cause"), loop, value)
        handler = adapted(self.function, ("delivery",), loop, value)
        built: AnySubscription = kind(queue.source, handler, name=job.name, decode=job.decode, policy=policy, **options)
        return built


def _chosen(policy: Policy) -> dict[str, Any]:
    """Return the options of a policy that differ from the defaults of the lower level."""
    if not isinstance(policy, Policy):
        raise TypeError(f"policy must be a Policy, not {policy!r}")
    return {name: value for name in _POLICY_OPTIONS if (value := getattr(policy, name)) != getattr(Policy(), name)}


@attrs.frozen
class DeclaredSchedule:
    """A call of `App.schedule`.

    Attributes:
        job: The job.
        name: The schedule's name.
        when: Its cron expression or interval.
        message: The message, or the function that makes it.
        options: The other options of the `Schedule`.
    """

    job: Job[Any]
    name: str
    when: Any
    message: Any
    options: Mapping[str, Any]

    def build(self, placement: Placement) -> Schedule:
        """Make the schedule. Raises `ValueError` and `TypeError`."""
        job, message, publisher = self.job, self.message, placement.queue(self.job).publisher
        check_message_options(job, publisher.broker, ["unique_key", *(["priority"] * ("priority" in self.options))])

        def body(tick: datetime) -> bytes:
            return job.encode(message(tick))

        content = body if callable(message) else job.encode(message)
        return Schedule(self.name, self.when, publisher, content, **self.options)


def check_message_options(job: Job[Any], broker: Broker, options: list[str]) -> None:
    """Raise `ValueError` unless the job's messages can have these options, so that every broker refuses the same."""
    check_options(job, broker, options)
    if job.source is None and "table" not in job.options:
        for option in {"unique_key", "priority"}.intersection(options) - job.options.keys():
            raise ValueError(
                f"job {job.name!r} needs {option} for this schedule or message, so nothing was published; declare it "
                f"as Job(…, {option}=True), which adds a column to its table"
            )
