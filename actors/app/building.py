"""Turns what an application has declared into subscriptions and schedules, without I/O."""

import copy
from collections.abc import Callable, Mapping, Sequence
from itertools import takewhile
from typing import Any, Final, cast

import attrs

from actors.app.handlers import adapted
from actors.app.limiting import placed_limits
from actors.app.placement import Placement, PlacementInHarness, check_options
from actors.app.signatures import HandlerOptions
from actors.calling.app_functions import Loop, is_asyncio_function, scheduled_on_asyncio
from actors.schedules.schedule import JobSchedule, Schedule
from actors.subscription import (
    NO_LIMITS,
    AnyHandler,
    AnySubscription,
    BatchSubscription,
    Limiting,
    Middleware,
    Subscription,
    check_middleware,
)
from actors.tracked_jobs import taking_results
from links.abc import DEFAULT_LIMITS, Broker, LimitStore, SchedulingPublisher, Source
from links.job import Job, check_can_encode, set_roles
from links.runtime import is_trio_function, resources_of, with_resources
from links.tracked_job import TrackedJob, is_tracked_job
from settlement.limits import Limit
from settlement.outcomes import Drop, seconds
from settlement.policy import Policy, options_of
lazy from actors.calling.asyncio_middleware import with_asyncio_middleware

MAX_ATTEMPTS: Final = 5
"""The attempts of a job, unless it has other settings."""
_POLICY_OPTIONS: Final = tuple(field.alias for field in attrs.fields(Policy))
_REAL_WORLD: Final = ("rate", "breaker")
"""The options that `App.testing` leaves out, because they would wait in real time."""
_DECIDED_BY_THE_JOB: Final = {
    "decode": "pass decode= to Job instead",
    "encode": "pass encode= to Job instead",
    "name": "its subscription has the job's name. To use a queue with another name, pass table= or source= to Job",
    "source": "pass source= to Job instead",
    "fair": "pass fair=True to Job instead",
    "member": "pass member=True to Job instead",
    "closing": "pass closing=True to Job instead",
}
"""The arguments of a `Subscription` or `Job` that `App.handle` does not take, each with what to do instead."""


@attrs.frozen(init=False, eq=False)
class _JobSubscription(Subscription[Any]):
    """The subscription of a job whose handler takes one delivery at a time."""

    limiting: Limiting = attrs.field(default=NO_LIMITS, init=False, repr=False)
    claim_ahead: bool = attrs.field(default=False, init=False, repr=False)


@attrs.frozen(init=False, eq=False)
class _JobBatchSubscription(BatchSubscription[Any]):
    """The subscription of a job whose handler takes batches."""

    limiting: Limiting = attrs.field(default=NO_LIMITS, init=False, repr=False)


@attrs.frozen
class DeclaredHandler:
    """A call of `App.handle`.

    Attributes:
        job: The job.
        function: Its handler.
        on_dead_letter: The function to call before a delivery is dead-lettered, or None.
        options: The options of the subscription and of its policy, and the lease.
        limits: What it is `limited_by`.
        store: The store of the app's `limits=`, or None if it has none.
    """

    job: Job[Any]
    function: Callable[..., Any]
    on_dead_letter: Callable[..., Any] | None
    options: Mapping[str, Any]
    limits: tuple[Limit, ...] = ()
    store: LimitStore | None = None

    def build(self, placement: Placement, loop: Loop, value: Callable[[], object] | None) -> AnySubscription:
        """Make the subscription. `value` returns the lifespan's value. Raises `ValueError` and `TypeError`."""
        job = self.job
        options = dict(self.options)
        lease = options.pop("lease", None)
        if lease is not None:
            lease = seconds(f"job {job.name!r}: lease", lease, zero=False)
        claim_ahead = options.pop("claim_ahead", None)
        if not isinstance(claim_ahead, bool | None):
            raise TypeError(f"job {job.name!r}: claim_ahead must be True or False, not {claim_ahead!r}")
        queue = placement.queue(job, lease)
        if self.options:
            self._check_option_names()
        if "policy" in options:
            of_policy = _chosen(options.pop("policy"))
            options = {**of_policy, **options}
        if is_tracked_job(job):
            self._check_tracked(job, options)
        if placement.in_harness:
            options = {name: each for name, each in options.items() if name not in _REAL_WORLD}
            # Dead letters go where the test can read them. A job without any keeps that, but a table cannot discard.
            to = options.get("dead_letter")
            if to is not None and not (isinstance(to, Drop) and placement.in_memory):
                del options["dead_letter"]

        of_job: dict[str, Any] = {"max_attempts": MAX_ATTEMPTS, "dead_letter": queue.dead_letter}
        chosen = {name: options.pop(name) for name in _POLICY_OPTIONS if name in options}
        policy = _placed_policy(Policy(**{**of_job, **chosen}), job.name, placement)

        source = queue.source
        tables = DEFAULT_LIMITS if self.store is None else self.store.name
        limiting = placed_limits(job.name, self.limits, self.store, source.broker, placement)
        for limit in limiting.enforced:
            if limit.per_key:
                source = source.with_key_limit(job.name, limit, tables)

        if self.on_dead_letter is not None:
            options["on_dead_letter"] = adapted(self.on_dead_letter, loop, value, is_handler=False)
        # An inbox that a test cannot reach fails when it is used, so that the app's other jobs can still be tested.
        resources = [each for each in resources_of(self.function) if not placement.replaces(each.broker)]
        middleware = check_middleware(source.name, options.pop("middleware", ()))
        # Crash points put a middleware of their own first, which stays on trio.
        on_trio = middleware if loop == "trio" else tuple(takewhile(is_trio_function, middleware))
        options["middleware"] = on_trio
        handler = with_resources(self._handler(source, loop, value, middleware[len(on_trio) :]), resources)
        kind: Any = _JobBatchSubscription if "size" in options else _JobSubscription
        built: AnySubscription = kind(source, handler, name=job.name, decode=job.decode, policy=policy, **options)
        object.__setattr__(built, "limiting", limiting)
        if kind is _JobSubscription:
            if claim_ahead is None:
                claim_ahead = built.policy.max_attempts != 1  # Whoever allows one attempt wants the fewest repeats.
            object.__setattr__(built, "claim_ahead", claim_ahead)
        if built.within is not None:
            queue.source.check_within(built.within)
        return built

    def _handler(
        self, source: Source[Any], loop: Loop, value: Callable[[], object] | None, on_asyncio: Sequence[Middleware]
    ) -> AnyHandler:
        """Return the trio function that calls the handler, inside any middleware that runs `on_asyncio`."""
        shares_task = bool(on_asyncio) and is_asyncio_function(self.function, loop)
        call = adapted(self.function, loop, value, is_handler=True, from_asyncio=shares_task)
        if is_tracked_job(self.job):
            call = taking_results(call, self.job)
        if not on_asyncio:
            return call
        batches = "size" in self.options
        return with_asyncio_middleware(
            call, on_asyncio, source.guarded, batches=batches, handler_on_asyncio=shares_task
        )

    def _check_tracked(self, job: TrackedJob[Any, Any], options: Mapping[str, Any]) -> None:
        """Raise `ValueError` if the handler could not keep the promises of a tracked job, on any broker."""
        refusal = f"job {job.name!r} is tracked, so its handler cannot have"
        if "size" in options:
            raise ValueError(
                f"{refusal} size=, because cancelling one message would stop the others of its batch; remove the "
                "option, or make the batch one message"
            )
        if "dead_letter" in options:
            raise ValueError(
                f"{refusal} dead_letter=, because its status is read from its own dead letters; remove the option, and "
                "use on_dead_letter to hear of them"
            )
        if resources_of(self.function):
            raise ValueError(
                f"{refusal} an inbox, whose record would not commit with the result; write in "
                "links.sql.transaction(delivery), which takes effect once too"
            )

    def _check_option_names(self) -> None:
        kind: Any = BatchSubscription if "size" in self.options else Subscription
        for option, remedy in _DECIDED_BY_THE_JOB.items():
            if option in self.options:
                raise TypeError(
                    f"job {self.job.name!r}: handle() takes no {option}=, because the job decides that; {remedy}"
                )
        known = {*HandlerOptions.__annotations__, *(field.name for field in attrs.fields(kind))}
        if unknown := sorted(self.options.keys() - known):
            raise TypeError(
                f"job {self.job.name!r}: a {kind.__name__} has no option {', '.join(unknown)}; the usual ones are "
                "concurrency, limited_by, within, max_attempts and on_error"
            )


def subscription_without_handler(job: Job[Any], placement: Placement) -> AnySubscription:
    """Describe the queue and the dead letters of a job that another app handles. This is for tools, and never runs."""
    try:
        return DeclaredHandler(job, id, None, {}).build(placement, "trio", None)
    except ValueError:
        # The default policy does not suit this queue, which may count no attempts. Its consumer must have another
        # policy, so the place of the dead letters is unknown.
        return Subscription(placement.queue(job).source, _never_called, name=job.name)


async def _never_called(_delivery: object) -> None:
    raise NotImplementedError("this subscription only describes a queue")


def placed_subscription(subscription: AnySubscription, placement: Placement) -> AnySubscription:
    """Return a subscription from `App.add`, or a copy of it on a test's broker. Raises `ValueError`."""
    source = placement.moved(subscription.source, f"the source of subscription {subscription.name!r}")
    policy = _placed_policy(subscription.policy, subscription.name, placement)
    if source is subscription.source and policy is subscription.policy:
        return subscription
    placed: AnySubscription = attrs.evolve(cast("Any", subscription), source=source, policy=policy)
    return placed


def placed_schedule(schedule: Schedule, placement: Placement, loop: Loop) -> Schedule:
    """Return a schedule from `App.add`, or a copy of it for a test's broker or for asyncio. Raises `ValueError`."""
    target = schedule.target
    if isinstance(target, SchedulingPublisher):
        move = placement.publisher_for if isinstance(placement, PlacementInHarness) else placement.moved
        target = cast("SchedulingPublisher", move(target, f"the target of schedule {schedule.name!r}"))
    elif loop == "asyncio":
        target = scheduled_on_asyncio(target)
    if target is schedule.target:
        return schedule
    placed = copy.copy(schedule)
    placed.target = target
    return placed


def _placed_policy(policy: Policy, name: str, placement: Placement) -> Policy:
    dead_letter = placement.moved(policy.dead_letter, f"the dead-letter destination of {name!r}")
    if dead_letter is policy.dead_letter:
        return policy
    return attrs.evolve(policy, dead_letter=dead_letter)


def _chosen(policy: Policy) -> dict[str, Any]:
    """Return the options of a policy that differ from those of a plain `Policy()`."""
    if not isinstance(policy, Policy):
        raise TypeError(f"policy must be a Policy, not {policy!r}")
    return options_of(policy)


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
        job = self.job
        check_can_encode(job)
        publisher = placement.queue(self.job).publisher
        if set_roles(job).closing:
            raise ValueError(
                f"job {job.name!r} closes sets, so it cannot have a schedule; schedule one that opens a set"
            )
        needed = ["unique_key"]
        if "priority" in self.options:
            needed.append("priority")
        check_message_options(job, publisher.broker, needed)
        return JobSchedule(self.name, self.when, publisher, job, self.message, **self.options)


def check_message_options(job: Job[Any], broker: Broker, options: list[str]) -> None:
    """Raise `ValueError` unless the job's messages can have these options, so that every broker refuses the same."""
    check_options(job, broker, options)
    if job.source is None and "table" not in job.options:
        for option in {"unique_key", "priority"}.intersection(options) - job.options.keys():
            raise ValueError(
                f"job {job.name!r} needs {option} for this schedule or message, so nothing was published; declare it "
                f"as Job(…, {option}=True), which changes its queue or table"
            )
