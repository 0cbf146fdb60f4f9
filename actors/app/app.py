"""`App`, which collects an application's handlers and schedules, runs them, and publishes its jobs."""

# ruff: noqa: SLF001 -- the functions below the class are its interface to the command
# pyright: reportPrivateUsage=false

# A `TrackedJob` is a `Job`, but its overloads return other types.
# mypy: disable-error-code="overload-overlap"
# pyright: reportOverlappingOverload=false

import inspect
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Generator, Hashable, Iterable, Mapping
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    contextmanager,
    nullcontext,
)
from datetime import datetime, tzinfo
from functools import partial
from typing import Any, Literal, Unpack, cast, overload

from actors.app.building import (
    DeclaredHandler,
    DeclaredSchedule,
    placed_schedule,
    placed_subscription,
    subscription_without_handler,
)
from actors.app.choice import Choice
from actors.app.following import Follower, check_not_own
from actors.app.handlers import check_annotation
from actors.app.inventory import Inventory, unhandled_jobs
from actors.app.job_log import with_job_log
from actors.app.job_sets import check_one_store, store_of
from actors.app.limiting import check_together, limits_of
from actors.app.placement import Placement, PlacementForTest, PlacementInHarness
from actors.app.publishing import Publishing, sending
from actors.app.service import Service
from actors.app.signatures import (
    BatchDecorator,
    Decorator,
    HandlerOptions,
    PublishOptions,
    RuntimeOptions,
    TrackedDecorator,
)
from actors.calling.app_functions import Loop
from actors.delivery.stored_delay_relay import relay_subscriptions
from actors.reporting.calls import deliveries_of_caller
from actors.reporting.job_output import JobOutput
from actors.runtime import Instrument, Runtime, follow_pauses, leave_out, unconsumed
from actors.schedules.schedule import Schedule
from actors.subscription import AnySubscription, BatchSubscription, Middleware, Subscription
from links.abc import Broker, History, LimitTables, PauseTable, Publisher
from links.either_loop import call_under_trio
from links.errors import NotConnected
from links.job import Job, set_roles
from links.runtime import resources_of
from links.tracked_job import TrackedJob
from settlement.breaker import Breaker
from settlement.callables import sync_call_problem
from settlement.delivery import NO_HEADERS, Delivery, Destination
from settlement.failures import FailureRecord
from settlement.limits import Limit
from settlement.many import PerMessage
from settlement.outcomes import Duration
from settlement.policy import FailureAnswer, Policy
from settlement.statuses import Status, result_of
from settlement.tickets import Ticket, check_ticket
lazy from actors.admin import DeadLetters, Jobs, JobSet
lazy from actors.admin.creating import create_all
lazy from actors.app.testing.added import added_in_harness
lazy from actors.app.testing.crash.run import CrashPoint
lazy from actors.app.testing.harness import AppParts, Harness
lazy from actors.app.testing.tickets import TicketCalls
lazy from links.memory import MemoryBroker

type Lifespan[T] = Callable[[], AbstractAsyncContextManager[T, Any]]
type OnDeadLetter[T, S] = (
    Callable[[Delivery[T], FailureRecord], object] | Callable[[Delivery[T], FailureRecord, S], object]
)


class App[S]:
    """An application: the handlers and schedules of some jobs, and the broker that carries them.

    An app builds a `Subscription` for each handler and runs them in a `Runtime`, with settings that lose no message: a
    failed job is retried with `Backoff()`, and after five attempts it becomes a dead letter with its cause. Messages
    are durable, and delays survive a crash. Creating an app does no I/O. Run it with `open`, or with `trio-settlement
    run`.

    Args:
        broker: The broker of every job that names no other.
        lifespan: A function that returns an async context manager, such as `httpx.AsyncClient`. It is entered before
            the first delivery and left after the drain, in the task that opens the app, and can publish throughout. A
            handler with a second parameter gets its value, unless that has a default other than None. Of the
            commands, only `run` enters the lifespan.
        loop: The event loop of the lifespan, async handlers, middleware, `on_dead_letter` and scheduled functions:
            `"trio"` or `"asyncio"`. An added `Subscription` and its middleware run on trio in either case. An asyncio
            handler that is cancelled gets `close_timeout` to clean up. asyncio stops its loop if a task that a handler
            has started raises `SystemExit` or `KeyboardInterrupt`. `trio-settlement run` then resumes the loop, but a
            program that opens the app itself ends.
        on_dead_letter: The default for this option of `handle`.
        pauses: The result of `pauses()` of any `SqlBroker`. Workers then obey `trio-settlement pause` and `resume`.
            They do not start until they have read that table.
        limits: The result of `limits()` of any `SqlBroker`, in whose database workers share the limits that handlers
            are `limited_by`. An app on a database or in memory keeps them there by default. An app on another broker
            needs this for a `Limit` without keys. The tables are created and checked only if a handler has a limit.
        **options: Those of `Runtime`: `grace`, `close_timeout`, `observers`, `instruments`, `max_restarts` and
            `outage_timeout`.

    Attributes:
        broker: The broker.
        instruments: The instruments.

    Raises:
        TypeError: An argument has the wrong type, or an option is unknown.
        ValueError: `loop` is invalid.
    """

    @overload
    def __init__(
        self: App[None],
        broker: Broker,
        *,
        lifespan: None = None,
        loop: Loop = "trio",
        on_dead_letter: Callable[[Delivery[Any], FailureRecord], object] | None = None,
        pauses: PauseTable | None = None,
        limits: LimitTables | None = None,
        **options: Unpack[RuntimeOptions],
    ) -> None: ...
    @overload
    def __init__[V](
        self: App[V],
        broker: Broker,
        *,
        lifespan: Lifespan[V],
        loop: Loop = "trio",
        on_dead_letter: OnDeadLetter[Any, V] | None = None,
        pauses: PauseTable | None = None,
        limits: LimitTables | None = None,
        **options: Unpack[RuntimeOptions],
    ) -> None: ...
    def __init__(
        self,
        broker: Broker,
        *,
        lifespan: Lifespan[Any] | None = None,
        loop: Loop = "trio",
        on_dead_letter: Callable[..., object] | None = None,
        pauses: PauseTable | None = None,
        limits: LimitTables | None = None,
        **options: Unpack[RuntimeOptions],
    ) -> None:
        _check_broker(broker)
        if loop not in ("trio", "asyncio"):
            raise ValueError(f"loop must be 'trio' or 'asyncio', not {loop!r}")
        _check_lifespan(lifespan)
        if pauses is not None and not isinstance(pauses, PauseTable):
            raise TypeError(f"pauses must be the result of a SqlBroker's pauses(), not a {type(pauses).__name__}")
        if limits is not None and not isinstance(limits, LimitTables):
            raise TypeError(f"limits must be the result of a SqlBroker's limits(), not a {type(limits).__name__}")
        if unknown := sorted(options.keys() - RuntimeOptions.__annotations__.keys()):
            raise TypeError(f"App() has no option {', '.join(unknown)}; pass those of a job to handle()")

        self.broker = broker
        self._in_production = Placement(broker)
        """The queues that tests replace. They are kept, so that not every test has to define all of their tables."""
        self._lifespan = lifespan
        self._on_dead_letter = on_dead_letter
        self._loop: Loop = loop
        self._pauses = pauses
        self._limit_store = None if limits is None else limits.store
        self._options: dict[str, Any] = {**options}
        # Every run reads these options, so an iterator would be used up by the first.
        for name in ("observers", "instruments"):
            self._options[name] = tuple(self._options.get(name, ()))
        self.instruments: tuple[Instrument, ...] = self._options["instruments"]
        self._jobs: dict[str, Job[Any]] = {}
        self._handlers: dict[str, DeclaredHandler] = {}
        self._schedules: dict[str, DeclaredSchedule] = {}
        self._added: list[AnySubscription | Schedule] = []
        self._open: tuple[Service, Placement] | None = None
        """While the app is open, its current run and the queues that carry its jobs."""

    def __repr__(self) -> str:
        return f"<App on {self.broker.name}: {', '.join(self._jobs) or 'no jobs'}>"

    @overload
    def handle[T, R](
        self,
        job: TrackedJob[T, R],
        *,
        on_dead_letter: OnDeadLetter[T, S] | None = ...,
        serial_by: Callable[[Delivery[T]], Hashable] | None = None,
        **options: Unpack[HandlerOptions],
    ) -> TrackedDecorator[Delivery[T], S, R]: ...
    # These overloads spell out every option, because Jedi does not complete the keys of `Unpack[HandlerOptions]`.
    @overload
    def handle[T](
        self,
        job: Job[T],
        *,
        concurrency: int = 1,
        rate: float | None = None,
        limited_by: Limit | Iterable[Limit] | None = None,
        within: Duration | None = None,
        max_attempts: int = 5,
        on_error: FailureAnswer = ...,
        failures: Mapping[type[Exception], FailureAnswer] = ...,
        on_undecodable: FailureAnswer = ...,
        dead_letter: str | Destination = ...,
        on_dead_letter: OnDeadLetter[T, S] | None = ...,
        record_failure: bool | None = None,
        isolate_crashes: bool = True,
        policy: Policy = ...,
        breaker: Breaker | None = None,
        lease: Duration | None = None,
        stuck_after: Duration | None = 300.0,
        claim_ahead: bool | None = None,
        middleware: Iterable[Middleware] = (),
        serial_by: Callable[[Delivery[T]], Hashable] | None = None,
    ) -> Decorator[Delivery[T], S]: ...
    @overload
    def handle[T](
        self,
        job: Job[T],
        *,
        size: int,
        wait: Duration = 0.01,
        isolate_failures: bool = True,
        concurrency: int = 1,
        rate: float | None = None,
        limited_by: Limit | Iterable[Limit] | None = None,
        within: Duration | None = None,
        max_attempts: int = 5,
        on_error: FailureAnswer = ...,
        failures: Mapping[type[Exception], FailureAnswer] = ...,
        on_undecodable: FailureAnswer = ...,
        dead_letter: str | Destination = ...,
        on_dead_letter: OnDeadLetter[T, S] | None = ...,
        record_failure: bool | None = None,
        isolate_crashes: bool = True,
        policy: Policy = ...,
        breaker: Breaker | None = None,
        lease: Duration | None = None,
        stuck_after: Duration | None = 300.0,
        claim_ahead: bool | None = None,
        middleware: Iterable[Middleware] = (),
    ) -> BatchDecorator[list[Delivery[T]], S]: ...
    def handle(self, job: Job[Any], **options: Any) -> Any:  # noqa: D417 -- each option is described by its name
        """Return a decorator that makes a function the handler of a job, and leaves the function as it is.

        The handler takes a `Delivery`, and the value of the lifespan if it has a second parameter. It returns None or
        an outcome. An `async def` runs on the app's event loop. A `def` runs in a thread, and its outcome counts even
        if it outlasts `within` or a drain. It cannot set signal handlers, because those need the main thread.

        The handler of a `TrackedJob` returns its result instead of None. It cannot have `size` or `dead_letter`.

        Django's connections are closed after each call in a thread or on asyncio. On trio, Django's ORM raises
        `SynchronousOnlyOperation` in an async handler, in middleware and in `on_dead_letter`.

        Whatever the handler raises fails only its own delivery. The policy gets an exception such as `SystemExit` as
        the `__cause__` of a `RuntimeError`. A result that is not an outcome makes the message a dead letter at once.

        A duration is a number of seconds or a `timedelta`. A *response* is an outcome, `FailFast()`, or a synchronous
        function of the delivery and the exception that returns one of those.

        Args:
            job: The job.
            concurrency: How many calls each worker runs at once. The default is 1.
            rate: How many deliveries each worker starts per second, evenly spaced. By default there is no limit. On a
                table with leases, a worker with a rate takes its rows about one second before it starts them.
            limited_by: A `Limit` or a list of them, which hold across all workers. One of them may have `per_key=True`,
                and only one of the others a rate. By default there is none.
            within: How long a call may take. It is then cancelled, and fails with `trio.TooSlowError` on either
                loop. In `failures` and `breaker`, `TimeoutError` matches that too, but `OSError` does not. If
                `failures` has both, `trio.TooSlowError` wins. By default there is no limit.
            max_attempts: How many attempts a message gets before it becomes a dead letter. The default is 5.
            on_error: The response to an exception. The default is `Backoff()`, which retries after a growing delay.
            failures: Responses by the exception's class, which take precedence over `on_error`. By default there are
                none. The exceptions in an exception group are looked up one by one, and `on_error` decides if their
                responses differ.
            on_undecodable: The response to a message that does not fit the job's type. The default is `DeadLetter()`.
            dead_letter: Where dead letters go: a name on the job's broker, or a publisher. The default is the table
                `dead_<name>` in a database, and `<name>.dead` elsewhere.
            on_dead_letter: A function of the delivery and its `FailureRecord`, which is called before a message becomes
                a dead letter. It runs as the handler does, and gets the value of the lifespan if it has a third
                parameter. The default is the app's.
            record_failure: Whether dead letters keep their cause, which includes the exception's text. By default they
                do, wherever the queue can store it.
            isolate_crashes: Whether a message that keeps killing its worker becomes a dead letter. The default is True.
            policy: A `Policy`, as another way to pass the options that it has. Those that it leaves out keep the
                defaults above.
            breaker: A `Breaker` that stops the calls while a service that they need is down. By default there is none.
            lease: How long a delivery stays reserved without a renewal. It does not limit how long a handler runs. The
                default is 30 seconds on a queue table. On Pub/Sub it is the ack deadline, which is 60 seconds by
                default and can be 10 to 600 whole seconds. AMQP queues and tables without a `locked_until` column have
                no leases, and refuse this option.
            stuck_after: How long a call or a stall may last before it is reported, or None for no report. Nothing is
                cancelled. The default is 300 seconds.
            claim_ahead: Whether a worker in a database may hold up to 63 jobs more than its concurrency, so that
                quick handlers need not wait for each commit. It holds only as many as they finish in a few round trips,
                and returns those that wait for over 0.2 s. A crash can repeat the ones that had finished. By default
                it may, unless `max_attempts` is 1, where two crashes could make a dead letter of a job that has never
                started. This has no effect on batches, ordered or fair jobs and job sets, nor with a limit, `rate`,
                `breaker`, `serial_by`, `isolate_crashes=False`, or a source's own `limit`.
            middleware: Async functions `(call_next, delivery)` that wrap the handler, outermost first. One that
                returns None passes on the handler's outcome or exception. They run on the app's event loop. If a
                call is cancelled while a `def` handler runs, `call_next` waits for the thread, and still returns its
                outcome or raises its exception. On asyncio, middleware that calls trio stops the worker. By default
                there are none.
            serial_by: A function that returns a delivery's key. A worker handles deliveries with equal keys one at a
                time. By default there is none, and a batch handler cannot have one.
            size: With this option, the handler takes a list of up to this many deliveries.
            wait: How long a batch waits to fill after its first delivery. The default is 0.01 seconds.
            isolate_failures: Whether the deliveries of a failed batch are handled again one by one, so that only those
                that fail alone use an attempt. The default is True. Answer a service's rate limit by returning
                `RetryAfter`, because raising would make one more call for every delivery.

        Returns:
            The decorator.

        Raises:
            TypeError: The handler's parameters or annotation do not fit the job, an option is unknown, or middleware
                for an app on asyncio is evidently written for trio.
            ValueError: The job has a handler already, an option is invalid, or the transport lacks one. `lease` is
                also refused if the job's rows are claimed with locks, or its own `source` decides the lease. A limit is
                refused if a different one has its name, if it has keys and the job is not `fair` or shares it with a
                job on another broker, or if it has none and the app has no database for it; see `limits` of `App`.
            RuntimeError: The app is open.
        """
        self._check_job(job)
        on_dead_letter = options.pop("on_dead_letter", self._on_dead_letter)
        # Every run reads this option, so an iterator would be used up by the first.
        if "middleware" in options:
            options["middleware"] = tuple(options["middleware"])
        limits = limits_of(job.name, options.pop("limited_by", None))

        def decorate(function: Callable[..., Any]) -> Callable[..., Any]:
            self._check_job(job)
            if job.name in self._handlers:
                first = getattr(self._handlers[job.name].function, "__qualname__", "another function")
                raise ValueError(f"job {job.name!r} is already handled by {first}; declare a job for each handler")
            declared = DeclaredHandler(job, function, on_dead_letter, options, limits, self._limit_store)
            handlers = {**self._handlers, job.name: declared}
            check_together(
                {name: each.limits for name, each in handlers.items()},
                lambda name: Placement(self.broker).queue(handlers[name].job).source.broker,
            )
            check_annotation(job, function, batches="size" in options)
            self._built(declared, Placement(self.broker))  # to raise its errors now
            self._jobs[job.name] = job
            self._handlers[job.name] = declared
            return function

        return decorate

    def schedule[T](
        self,
        job: Job[T],
        when: str | Duration,
        message: Callable[[datetime], T] | T,
        *,
        zone: str | tzinfo = "UTC",
        name: str | None = None,
        headers: Mapping[str, bytes] = NO_HEADERS,
        priority: int | None = None,
        overlap: bool = True,
    ) -> None:
        """Publish a job at regular times, once for each tick however many processes run the app. See `Schedule`.

        Args:
            job: A job with `unique_key=True`, on a SQL or memory broker.
            when: A cron expression such as `"0 3 * * *"`, which needs the `cron` extra, or an interval in seconds or as
                a `timedelta`.
            message: The message, or a synchronous function that makes it from the tick, a `datetime` in `zone`. It is
                called when the message is published, which is up to one interval ahead.
            zone: The time zone of a cron expression, such as `"Europe/Berlin"`.
            name: The schedule's name, which is the job's by default. A second schedule of a job needs its own.
            headers: The message's headers.
            priority: The message's priority.
            overlap: With False, a tick is skipped while an earlier one is waiting, running or being retried. A message
                that you publish yourself is not a tick, so it can still run beside one.

        Raises:
            TypeError: The message has the wrong type.
            ValueError: An argument is invalid, the name is in use, or the job or its transport has no unique keys.
            RuntimeError: The app is open.
        """
        self._check_job(job)
        if callable(message) and (problem := sync_call_problem(message, "tick")):
            raise TypeError(f"job {job.name!r}: message must be a message or a function of the tick, but {problem}")
        options: dict[str, Any] = {"zone": zone, "headers": headers, "overlap": overlap}
        if priority is not None:
            options["priority"] = priority
        declared = DeclaredSchedule(job, job.name if name is None else name, when, message, options)
        declared.build(Placement(self.broker))  # to raise its errors now
        if declared.name in self._schedules:
            raise ValueError(f"two schedules are named {declared.name!r}: give one a different name=")
        self._jobs[job.name] = job
        self._schedules[declared.name] = declared

    def add(self, *items: Job[Any] | AnySubscription | Schedule) -> None:
        """Add subscriptions and schedules that you have built yourself, or jobs that this app only publishes.

        Args:
            *items: Subscriptions and schedules keep their own defaults. A schedule's function runs on the app's event
                loop. Adding a job makes `create` cover it, and opens its broker if it has one of its own.

        Raises:
            TypeError: An item is none of these.
            RuntimeError: The app is open.
        """
        for item in items:
            if isinstance(item, Subscription | BatchSubscription | Schedule):
                self._check_closed()
                self._added.append(item)
            else:
                self._check_job(item)
                Placement(self.broker).queue(item)  # to raise its errors now
                self._jobs[item.name] = item

    def subscription[T](self, job: Job[T]) -> AnySubscription:
        """Build the subscription that the app runs for a job, for the tools in `actors.admin`.

        Args:
            job: A job that has a handler in this app.

        Returns:
            A subscription for tools. Run the app instead of it, because its handler gets nothing from the lifespan.

        Raises:
            KeyError: The job has no handler.
        """
        _check_is_job(job)
        if job.name not in self._handlers:
            raise KeyError(f"job {job.name!r} has no handler in this app; available: {', '.join(self._handlers)}")
        return self._built(self._handlers[job.name], self._placement())

    def dead_letters(self, job: Job[Any]) -> DeadLetters:
        """Return an object that lists, replays and deletes a job's dead letters. This does no I/O.

        Its methods work under trio and under asyncio, whether the app is open or not, and also in a handler. During a
        test, this returns the dead letters on the test's broker.

        Args:
            job: The job. If it has no handler in this app, its dead letters must be in their default place.

        Returns:
            The job's dead letters.

        Raises:
            ValueError: The transport lacks an option of the job.
        """
        return DeadLetters(self._for_tools(job))

    def jobs(self, job: Job[Any]) -> Jobs:
        """Return an object that lists, hastens and deletes a job's unfinished messages. This does no I/O.

        Its methods work wherever those of `dead_letters` do, but only for a queue table or an in-memory queue.

        Args:
            job: The job, which needs no handler in this app.

        Returns:
            The job's waiting and running messages.

        Raises:
            ValueError: The transport lacks an option of the job.
        """
        return Jobs(self._for_tools(job))

    def job_set(self, name: str) -> JobSet:
        """Return an object that shows the progress of a job set, and cancels it. This does no I/O.

        Its methods work wherever those of `dead_letters` do.

        Args:
            name: The name that was passed as `member_of=` and `after=`.

        Returns:
            The set.

        Raises:
            ValueError: The name is invalid, or the app's broker has no sets.
        """
        return JobSet(store_of(self._jobs.values(), self._placement()), name)

    def _for_tools(self, job: Job[Any]) -> AnySubscription:
        """Describe a job's queue and dead letters, whether or not it has a handler in this app."""
        _check_is_job(job)
        if job.name in self._handlers:
            return self.subscription(job)
        return subscription_without_handler(job, self._placement())

    def _placement(self) -> Placement:
        """Return the queues that carry the jobs now. During a test, they are not on the app's own brokers."""
        opened = self._open
        if opened is None:
            return Placement(self.broker)
        _, placement = opened
        return placement

    def _built(
        self, declared: DeclaredHandler, placement: Placement, service: Service | None = None
    ) -> AnySubscription:
        """Build a handler's subscription. Without `service`, the handler gets None as the value of the lifespan."""

        def lifespan_value() -> object:
            return None if service is None else service.value

        value = None if self._lifespan is None else lifespan_value
        return declared.build(placement, self._loop, value)

    def _check_job(self, job: Job[Any]) -> None:
        self._check_closed()
        _check_is_job(job)
        if self._jobs.get(job.name, job) is not job:
            raise ValueError(f"two jobs are named {job.name!r}: declare it once, or give one a different name")
        if any(set_roles(job)):
            check_one_store([*self._jobs.values(), job], Placement(self.broker))

    def _check_closed(self) -> None:
        if self._open is not None:
            self._open[0].check_same_process()
            raise RuntimeError("the app is already open; declare its handlers first, and open it only once at a time")

    @overload
    def publish[T, R](
        self, job: TrackedJob[T, R], message: T, **options: Unpack[PublishOptions]
    ) -> Coroutine[Any, Any, Ticket[R]]: ...
    @overload
    def publish[T](
        self,
        job: Job[T],
        message: T,
        *,
        headers: Mapping[str, bytes] = NO_HEADERS,
        key: str | None = None,
        delay: Duration | None = None,
        due: datetime | None = None,
        priority: int | None = None,
        unique_key: str | None = None,
        member_of: str | None = None,
        after: str | None = None,
    ) -> Coroutine[Any, Any, bool]: ...
    def publish(
        self,
        job: Job[Any],
        message: Any,
        *,
        headers: Mapping[str, bytes] = NO_HEADERS,
        key: str | None = None,
        delay: Duration | None = None,
        due: datetime | None = None,
        priority: int | None = None,
        unique_key: str | None = None,
        member_of: str | None = None,
        after: str | None = None,
    ) -> Coroutine[Any, Any, Any]:
        """Publish a job and wait for the broker to confirm it. Await the result, while the app is open.

        If the broker is reconnecting, the call waits for it, so use `trio.fail_after` or `asyncio.timeout` where that
        must not take long. To publish in a database transaction of your own, use `links.sql.insert`.

        A handler in a thread calls this through `asyncio.run` or Django's `async_to_sync`, and fails if it discards the
        result. `trio.from_thread.run(app.publish, job, message)` works too, but it cancels the handler once `within` or
        the grace period has passed.

        Args:
            job: The job, which needs no handler in this app.
            message: An instance of the job's model.
            headers: The message's headers.
            key: The ordering or partition key.
            delay: How long to postpone delivery, in seconds or as a `timedelta`.
            due: The earliest delivery time, as a timezone-aware `datetime`.
            priority: Lower values are handled first. Needs `Job(…, priority=True)`.
            unique_key: Skip the message if one with this key is in the queue. Needs `Job(…, unique_key=True)`.
            member_of: The name of the job set that the message joins. Needs `Job(…, member=True)`.
            after: The name of the job set that the message closes. It is handled once that set has no member, so
                publish it after the members. Needs `Job(…, closing=True)`.

        Returns:
            True, or False if the message was skipped because of its `unique_key`. A `TrackedJob` returns a `Ticket`
            with that truth, which after a skip is the ticket of the message that has the key.

        Raises:
            TypeError: The message has the wrong type, or would not arrive unchanged. Nothing was published.
            ValueError: An option is invalid, or the job or its transport lacks it. Nothing was published.
            NotConnected: The app is not open. Nothing was published.
            PublishNotAccepted: The broker refused the message, its set has a closing job already, or a job outside
                its set has its unique key.
            LinkBroken: The connection was lost, and the message may or may not have been published.

        Cancellation:
            The message may or may not have been published.
        """
        return self._publishing(job).one(
            job,
            message,
            headers=headers,
            key=key,
            delay=delay,
            due=due,
            priority=priority,
            unique_key=unique_key,
            member_of=member_of,
            after=after,
        )

    @overload
    def publish_many[T, R](
        self,
        job: TrackedJob[T, R],
        messages: Iterable[T],
        *,
        headers: PerMessage[T, Mapping[str, bytes]] = NO_HEADERS,
        key: PerMessage[T, str | None] = None,
        delay: PerMessage[T, Duration | None] = None,
        due: PerMessage[T, datetime | None] = None,
        priority: PerMessage[T, int | None] = None,
        unique_key: PerMessage[T, str | None] = None,
        member_of: PerMessage[T, str | None] = None,
    ) -> Coroutine[Any, Any, list[Ticket[R]]]: ...
    @overload
    def publish_many[T](
        self,
        job: Job[T],
        messages: Iterable[T],
        *,
        headers: PerMessage[T, Mapping[str, bytes]] = NO_HEADERS,
        key: PerMessage[T, str | None] = None,
        delay: PerMessage[T, Duration | None] = None,
        due: PerMessage[T, datetime | None] = None,
        priority: PerMessage[T, int | None] = None,
        unique_key: None = None,
        member_of: PerMessage[T, str | None] = None,
    ) -> Coroutine[Any, Any, None]: ...
    @overload
    def publish_many[T](
        self,
        job: Job[T],
        messages: Iterable[T],
        *,
        headers: PerMessage[T, Mapping[str, bytes]] = NO_HEADERS,
        key: PerMessage[T, str | None] = None,
        delay: PerMessage[T, Duration | None] = None,
        due: PerMessage[T, datetime | None] = None,
        priority: PerMessage[T, int | None] = None,
        unique_key: Callable[[T], str | None] | str,
        member_of: PerMessage[T, str | None] = None,
    ) -> Coroutine[Any, Any, list[bool]]: ...
    def publish_many[T](
        self,
        job: Job[T],
        messages: Iterable[T],
        *,
        headers: PerMessage[T, Mapping[str, bytes]] = NO_HEADERS,
        key: PerMessage[T, str | None] = None,
        delay: PerMessage[T, Duration | None] = None,
        due: PerMessage[T, datetime | None] = None,
        priority: PerMessage[T, int | None] = None,
        unique_key: PerMessage[T, str | None] = None,
        member_of: PerMessage[T, str | None] = None,
    ) -> Coroutine[Any, Any, Any]:
        """Publish several messages of a job without a round trip for each. Await the result, as for `publish`.

        The options are those of `publish`, except for `after`. Each is a value for all the messages, or a function that
        is called with each message and returns its value. `links.sql.insert_many` takes the same ones, and publishes in
        a database transaction of your own. It describes how unique keys affect the order of rows.

        All messages are encoded and checked before the first is sent, so divide a stream that does not fit in memory.
        See `links.abc.Publisher.publish_many` for their order, and for what is published after an error.

        Args:
            job: The job, which needs no handler in this app.
            messages: Instances of the job's model.
            headers: The headers.
            key: The ordering or partition key.
            delay: How long to postpone delivery, in seconds or as a `timedelta`.
            due: The earliest delivery time, as a timezone-aware `datetime`. No message can have a delay too.
            priority: Lower values are handled first. Needs `Job(…, priority=True)`.
            unique_key: Skip a message if one with this key is in the queue, or comes earlier in this call. So with one
                string, all but the first are skipped. Needs `Job(…, unique_key=True)`.
            member_of: The name of the job set to join. Needs `Job(…, member=True)`.

        Returns:
            For a `TrackedJob`, a ticket for each message. That of a skipped one is false, and is the ticket of the
            message that has the key. For another job, None or, with `unique_key`, whether each message was published.

        Raises:
            TypeError: A message has the wrong type, or would not arrive unchanged. Nothing was published.
            ValueError: An option is invalid, or the job or its transport lacks it. Nothing was published.
            LinkError: As for `publish`. Its `confirmed` has the indexes of the messages that the broker confirmed.

        Cancellation:
            Any of the messages may have been published, but none without the earlier ones of its key.
        """
        return self._publishing(job).many(
            job,
            messages,
            headers=headers,
            key=key,
            delay=delay,
            due=due,
            priority=priority,
            unique_key=unique_key,
            member_of=member_of,
        )

    def _publishing(self, job: Job[Any]) -> Publishing:
        _check_is_job(job)
        return Publishing(self._open, self.broker, self.instruments)

    async def status[R](self, ticket: Ticket[R]) -> Status[R] | None:
        """Read what has become of a tracked job, while the app is open. As for `publish`, it waits in an outage.

        Args:
            ticket: The job's ticket. The job needs no handler in this app.

        Returns:
            Its status, or None if no job has this ticket.

        Raises:
            TypeError: `ticket` is not a `Ticket`.
            NotConnected: The app is not open.
            LinkError: The database has refused the query, for example because a table is missing.

        Cancellation:
            Has no effect on the job.
        """
        stored = await self._follow(ticket, lambda follower: follower.read(ticket))
        return None if stored is None else Status(ticket, stored)

    async def result[R](self, ticket: Ticket[R]) -> R:
        """Wait until a tracked job has ended, and return its result. Use `trio.fail_after` or `asyncio.timeout`.

        This polls, with pauses that grow from 2 ms to half a second. All of a job's callers share one statement.

        Under `testing`, it skips delays in order, as `AppTest.finished` does, but only until this job has ended. It
        raises `TimeoutError` there if for 30 s the app can do nothing for the job, as when that has no handler.

        Args:
            ticket: The job's ticket.

        Returns:
            What the handler has returned.

        Raises:
            NoResult: The job has failed, or was cancelled or dropped.
            UnknownTicket: No job has this ticket.
            ValueError: The stored result does not fit the job's type. See `status` for other errors.
            RuntimeError: The caller is the job's own handler.

        Cancellation:
            The job goes on.
        """
        check_ticket(ticket)
        check_not_own(ticket, "result")
        wait = self._following(ticket)[0].wait_for_job
        deliveries = deliveries_of_caller()
        return result_of(ticket, await self._follow(ticket, lambda follower: wait(follower, ticket, deliveries)))

    async def cancel(self, ticket: Ticket[Any]) -> bool:
        """Cancel a tracked job, and wait until it has ended.

        An async handler is cancelled within about a quarter of a second. A `def` handler stops at its next call of
        `set_progress`. If the job's worker has died or is cut off, the job ends when its lease does, although
        a cut-off `def` handler may then still be in its step. So may a thread that asyncio has abandoned, as it does
        when `asyncio.to_thread` is cancelled.

        Args:
            ticket: The job's ticket.

        Returns:
            True if the job has ended as cancelled. Its handler, with its child tasks and `finally` blocks, has then
            stopped, its `transaction` was rolled back, and it will never run again. False if it has ended otherwise,
            for example because its handler has succeeded first.

        Raises:
            UnknownTicket: No job has this ticket. See `status` for other errors.
            RuntimeError: The caller is the job's own handler.

        Cancellation:
            The request may or may not be stored. If it is, workers carry it out.
        """
        check_ticket(ticket)
        check_not_own(ticket, "cancel")
        return await self._follow(ticket, lambda follower: follower.cancel(ticket))

    def _following(self, ticket: Ticket[Any]) -> tuple[Service, History]:
        """Return the open service and the history of a ticket's job, or raise why it cannot be followed."""
        check_ticket(ticket)
        job = cast("Job[Any]", ticket.job)
        if self._open is None:
            raise NotConnected(
                f"job {job.name!r} cannot be followed or cancelled, because the app is not open; enter `async with "
                "app.open(consume=False)` once, when the program starts. In a synchronous web server, use status, "
                "result and cancel from links.sql, which need no open app"
            )
        service, placement = self._open
        return service, cast("History", placement.queue(job).source.history)

    async def _follow[V](self, ticket: Ticket[Any], function: Callable[[Follower], Awaitable[V]]) -> V:
        """Call a trio function with the follower of a ticket's job. Cancellation: it is cancelled too."""
        service, history = self._following(ticket)

        async def call() -> V:
            if history not in service.followers:
                service.followers[history] = Follower(history)
            return await function(service.followers[history])

        return await service.call(call)

    @overload
    def open(
        self,
        *,
        consume: Literal[True] = True,
        create: bool = False,
        broker: Broker | None = None,
        lifespan: Lifespan[S] | None = None,
        log_jobs: bool = False,
    ) -> AbstractAsyncContextManager[Runtime, None]: ...
    @overload
    def open(
        self,
        *,
        consume: bool,
        create: bool = False,
        broker: Broker | None = None,
        lifespan: Lifespan[S] | None = None,
        log_jobs: bool = False,
    ) -> AbstractAsyncContextManager[Runtime | None, None]: ...
    def open(
        self,
        *,
        consume: bool = True,
        create: bool = False,
        broker: Broker | None = None,
        lifespan: Lifespan[S] | None = None,
        log_jobs: bool = False,
    ) -> AbstractAsyncContextManager[Runtime | None, Any]:
        """Run the app in the background of an `async with` block. Leaving the block normally drains it.

        A failure of the runtime cancels the block, which then raises it. Under asyncio, that cancels the task that has
        entered the block, as `asyncio.TaskGroup` does. If that task has ended, leaving the block still raises it.

        While a test has the app open on another broker, a further block joins that run and does not end it. So a web
        server's own lifespan works in a test.

        Args:
            consume: With False, the app only publishes: its lifespan, handlers and schedules do not run. That works
                under either event loop. Once it has connected, it reconnects for as long as it is open.
            create: Whether to first create the missing tables, queues and topics, as `trio-settlement create` does.
            broker: A broker to use in place of the app's, such as one on a test's database. If both are SQL
                brokers, sources, dead letters, schedules, inboxes and `SqlBroker.transaction` move to it too. Any other
                use of the app's broker raises an error. Pauses move in the same way, or else are not followed.
                Limits without keys move too, or else hold only within this run.
            lifespan: A lifespan to use in place of the app's, such as one that yields a test's client.
            log_jobs: Whether to log a line for each delivery of each handler call, as `run --log-jobs` does. The lines
                are INFO records of the logger `trio_settlement.jobs`, whatever the level of the root logger. They go
                to standard error if no log handler takes INFO.

        Returns:
            An async context manager that yields the running `Runtime`, or None if the app only publishes.

        Raises:
            RuntimeError: The app is open already, or the caller is not on the app's event loop.
            ValueError: There is nothing to run, or the transport lacks an option.
            LinkRefused: A broker refused a connection or a queue is missing. See `open_runtime` for other errors.

        Cancellation:
            Deliveries in flight are left unsettled. The lifespan is left after the handlers have been cancelled.
        """
        placement = Placement(self.broker)
        if broker is not None and broker is not self.broker:
            _check_broker(broker)
            placement = PlacementForTest(broker, [self.broker])
        return self._opened(placement, lifespan, consume=consume, create=create, log_jobs=log_jobs)

    def testing(
        self, *, broker: Broker | None = None, lifespan: Lifespan[S] | None = None, crash: CrashPoint | None = None
    ) -> Harness:
        """Run the app's lifespan and handlers for a test, during an `async with` block or a plain `with` block.

        Every job is on the test's broker, even one that has a broker of its own. `publish` still refuses what the job's
        real broker would with its default settings. Schedules run only during `AppTest.advance`. Pauses, `rate` and
        `breaker` are left out, and a handler's dead letters go to their default place. Code that uses another broker of
        the app, its jobs, subscriptions, pauses or limits gets a `RuntimeError`, and so does the test. Inboxes and
        `SqlBroker.transaction` move to the test's broker instead, if it is a SQL broker.

        Added subscriptions run too, except those whose handler is `links.sql.forward`. On a database, their source
        must be a table without custom statements, or they are left out. An app with nothing to run only publishes, as
        with `open(consume=False)`.

        The concurrency of each `Limit` is enforced, but its rate and `slow_down=` make nothing wait. The test keeps
        limits without keys to itself, so it does not use the database of the app's `limits`.

        In memory, `lease` is left out too, and `links.sql.insert` refuses the app's jobs. On a database, missing tables
        are created, and `dead_letter=Drop()` is left out. `insert` writes through your own connection, which must reach
        that database, and must commit.

        The queues of the app's jobs, their dead letters and the histories of tracked jobs must be empty at first. What
        is left in them is deleted once the app has stopped, even after a failure. An inbox keeps its records. Django's
        flush between tests also deletes what `insert`, `cancel` and `InboxTable.record` have written through Django's
        connections.

        Args:
            broker: A `SqlBroker` or a `MemoryBroker`. The default is a new `MemoryBroker`, and never the app's own.
            lifespan: A lifespan to use in place of the app's, such as one that yields a test's client.
            crash: The `crash` fixture, or an item of `actors.testing.crash_points`. Each job then has a concurrency of
                one, and a partial batch waits for `finished`, so that every run takes the same path. A crash keeps the
                last progress that a tracked job has reported, although a real one may lose some. That exposes both a
                step that is reported before it is done, and one that is not safe to repeat.

        Returns:
            A context manager. `async with` yields an `actors.testing.AppTest`. A plain `with`, for a synchronous test,
            runs the app in a thread and yields an `actors.testing.BlockingAppTest`.

        Raises:
            ValueError: The broker is of another transport, or a table has custom statements.
            RuntimeError: A queue is not empty, a test on a database is inside Django's `atomic`, or a plain `with` is
                used on an event loop. Nothing was consumed or deleted. See `open` for other errors.

        Cancellation:
            As for `open`. Emptying the queues then takes up to ten seconds.
        """
        if broker is not None:
            _check_broker(broker)
        parts = AppParts(
            handlers=self._handlers,
            observers=self._options["observers"],
            without_handlers=self._without_handlers,
            subscriptions=self._added_subscriptions,
            schedules=self._placed_schedules,
            place=self._placement_in_harness,
            build=partial(self._service, lifespan=lifespan),
            create=self._create,
            publish=self.publish,
            publish_many=self.publish_many,
            tickets=TicketCalls(self.status, self.result, self.cancel),
        )
        return Harness(parts, broker, crash)

    def _placement_in_harness(self, broker: Broker | None) -> PlacementInHarness:
        """Put every job on a test's broker, which is a new `MemoryBroker` by default. Raises `ValueError`."""
        if broker is None:
            broker = MemoryBroker()
        real = [self.broker]
        if self._pauses is not None:
            real.append(self._pauses.broker)
        if self._limit_store is not None:
            real.append(self._limit_store.broker)
        added = [each for each in self._added if not isinstance(each, Schedule)]
        real += [each.source.broker for each in added]
        in_memory = isinstance(broker, MemoryBroker)
        if not in_memory:  # In memory, an inbox has nowhere to move to, so the test may have given it a database.
            real += [inbox.broker for each in self._handlers.values() for inbox in resources_of(each.function)]
            real += [inbox.broker for each in added for inbox in resources_of(each.handler)]
        if self._in_production.broker is not self.broker:
            self._in_production = Placement(self.broker)
        return PlacementInHarness(broker, self._in_production, real, self._jobs.values(), in_memory=in_memory)

    @asynccontextmanager
    async def _opened(
        self, placement: Placement, lifespan: Lifespan[S] | None, *, consume: bool, create: bool, log_jobs: bool
    ) -> AsyncGenerator[Runtime | None]:
        """Run the app during a block, or join the run that a test has opened. Cancellation: as for `open`."""
        running = self._service_of_test()
        replaces_nothing = placement.broker is self.broker and lifespan is None
        if running is not None and replaces_nothing and (running.runtime is not None or not consume):
            yield running.runtime if consume else None
            return
        with placement.enforced():
            service = self._service(placement, lifespan, consume=consume, job_output=JobOutput() if log_jobs else None)
            if create:
                await self._create(placement)
            async with service.open():
                yield service.runtime

    def _service_of_test(self) -> Service | None:
        """Return the app's current run, if a test has opened it on another broker."""
        if self._open is None:
            return None
        service, placement = self._open
        service.check_same_process()
        return service if isinstance(placement, PlacementForTest) else None

    async def _create(self, placement: Placement) -> None:
        if not (self._jobs or self._added):
            raise ValueError("the app knows no job, so it can create nothing; call app.add(job) for those it publishes")
        await call_under_trio(placement.broker, partial(create_all, *everything_of(self, placement)))

    @contextmanager
    def _publishing_to(self, placement: Placement, service: Service) -> Generator[None]:
        """Mark the app as open during a block, so that `publish` uses this run and these queues."""
        self._check_closed()
        self._open = service, placement
        try:
            yield
        finally:
            self._open = None

    def _parts(
        self, placement: Placement, service: Service | None, handlers: Iterable[DeclaredHandler] | None = None
    ) -> tuple[list[AnySubscription], list[Schedule]]:
        """Build the app's subscriptions and schedules. `testing` has its versions of `handlers`, and no schedules."""
        if handlers is None:
            handlers = self._handlers.values()
        subscriptions = [self._built(each, placement, service) for each in handlers]
        subscriptions += self._added_subscriptions(placement)
        return subscriptions, [] if placement.in_harness else self._placed_schedules(placement)

    def _added_subscriptions(self, placement: Placement) -> list[AnySubscription]:
        added = [each for each in self._added if not isinstance(each, Schedule)]
        if isinstance(placement, PlacementInHarness):
            return added_in_harness(added, placement)
        return [placed_subscription(each, placement) for each in added]

    def _placed_schedules(self, placement: Placement) -> list[Schedule]:
        schedules = [each.build(placement) for each in self._schedules.values()]
        schedules += [
            placed_schedule(each, placement, self._loop) for each in self._added if isinstance(each, Schedule)
        ]
        return schedules

    def _without_handlers(self) -> list[Job[Any]]:
        return [job for name, job in self._jobs.items() if name not in self._handlers]

    def _service(
        self,
        placement: Placement,
        lifespan: Lifespan[S] | None = None,
        *,
        consume: bool = True,
        choice: Choice = Choice(),
        job_output: JobOutput | None = None,
        handlers: Iterable[DeclaredHandler] | None = None,
        **overrides: Any,
    ) -> Service:
        """Build one run of the app, with a runtime unless it only publishes. This does no I/O."""
        options = {**self._options, **overrides}
        if job_output is not None:
            options = with_job_log(options, job_output)
        _check_lifespan(lifespan)
        service = Service(
            self._loop, lifespan or self._lifespan or nullcontext, options, partial(self._publishing_to, placement)
        )
        brokers = [placement.broker, *(placement.queue(job).publisher.broker for job in self._jobs.values())]
        if consume:
            subscriptions, schedules = self._parts(placement, service, handlers)
            if not subscriptions and not schedules:
                raise ValueError(
                    "the app has no handler, so there is nothing to run; import the modules that declare its handlers, "
                    "or open it with consume=False"
                )
            unhandled = unhandled_jobs(self._without_handlers(), placement, subscriptions)
            chosen, left_out = choice.split(subscriptions, unhandled)
            service.runtime = Runtime(*chosen, schedules=schedules, **options)
            leave_out(service.runtime, left_out)
            unconsumed(service.runtime).extend(job.subscription for job in unhandled.values())
            brokers += [each.source.broker for each in left_out]  # Handlers may publish to them.
            if (pauses := placement.pauses(self._pauses)) is not None:
                follow_pauses(service.runtime, pauses)
        service.brokers = [*dict.fromkeys(brokers)]
        return service


# Starlette, asgiref and `mock.patch` await only a function that has this mark.
inspect.markcoroutinefunction(App[Any].publish)
inspect.markcoroutinefunction(App[Any].publish_many)


def service_of(app: App[Any], choice: Choice = Choice(), **overrides: Any) -> Service:
    """Internal. Build what the app runs, with other options for its runtime. This does no I/O."""
    return app._service(Placement(app.broker), choice=choice, **overrides)


def inventory_of_app(app: App[Any]) -> Inventory:
    """Internal. List what the app knows, even if it has nothing to run. Raises `ValueError` for duplicate names."""
    placement = Placement(app.broker)
    subscriptions, schedules = app._parts(placement, None)
    consumed = Runtime(*subscriptions).subscriptions if subscriptions else ()
    return Inventory(consumed, schedules, unhandled_jobs(app._without_handlers(), placement, consumed), app._pauses)


def jobs_of(app: App[Any]) -> Mapping[str, Job[Any]]:
    """Internal. Return the jobs that the app handles, schedules or has added, by name."""
    return app._jobs


def instrumented_sending(
    app: App[Any], publisher: Publisher, headers: Mapping[str, bytes]
) -> AbstractContextManager[Mapping[str, bytes]]:
    """Internal. Tell the app's instruments that a block publishes. The block gets the headers to send."""
    return sending(app.instruments, publisher, headers)


def everything_of(
    app: App[Any], placement: Placement | None = None
) -> tuple[list[AnySubscription], list[Schedule], PauseTable | None]:
    """Internal. Build what `create` covers: a subscription for every job, the schedules, and the pauses."""
    placement = placement or Placement(app.broker)
    subscriptions, schedules = app._parts(placement, None)
    subscriptions += [subscription_without_handler(job, placement) for job in app._without_handlers()]
    return [*subscriptions, *relay_subscriptions(subscriptions)], schedules, placement.pauses(app._pauses)


def _check_broker(broker: object) -> None:
    if not isinstance(broker, Broker):  # it could be a URL with a password
        raise TypeError(f"broker must be a broker, such as SqlBroker(url), not a {type(broker).__name__}")


def _check_lifespan(lifespan: object) -> None:
    if lifespan is not None and not _is_lifespan(lifespan):
        raise TypeError(
            "lifespan must be a function without arguments that returns an async context manager, such as "
            "httpx.AsyncClient or one decorated with @contextlib.asynccontextmanager"
        )


def _is_lifespan(lifespan: object) -> bool:
    """Return whether an object can be a function without arguments that returns an async context manager."""
    if not callable(lifespan) or isinstance(lifespan, AbstractAsyncContextManager):
        return False
    if inspect.isasyncgenfunction(lifespan):
        return False
    return not sync_call_problem(lifespan) and not sync_call_problem(_undecorated(lifespan))


def _undecorated(lifespan: Any) -> Any:
    """Return the generator function behind `asynccontextmanager`, or else `lifespan` itself.

    The wrapper takes any arguments, so its own signature shows nothing.
    """
    inner = getattr(lifespan, "__wrapped__", None)
    if not inspect.isasyncgenfunction(inner):
        return lifespan
    return partial(inner, lifespan.__self__) if inspect.ismethod(lifespan) else inner


def _check_is_job(job: object) -> None:
    if not isinstance(job, Job):
        raise TypeError(f"expected a Job(name, model), not a {type(job).__name__}")
