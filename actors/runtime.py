"""The root of the actor tree: it opens the brokers, runs the subscriptions and times the drain.

Cancellation ends the links first, then the delay timers and the shares of limits, then the connections, within twice
`close_timeout`.
"""

import contextlib
import copy
from collections.abc import AsyncGenerator, Awaitable, Callable, Hashable, Iterable, Mapping, Sequence
from contextvars import copy_context
from functools import partial
from typing import Any, cast

import trio

from actors.admission.pauses import PauseFollower
from actors.admission.share_keeper import StoreCheck, keepers_of
from actors.calling.brief_waits import note_request
from actors.calling.django_guard import guarding_django
from actors.calling.event_loops import RUN_IN_ASYNCIO, needs_asyncio
from actors.calling.middleware import with_middleware
from actors.delivery.stored_delay_relay import StoredDelayRelay, is_optional_relay, relay_subscriptions
from actors.errors import LinkGaveUp
from actors.events import DrainStarted, EventDispatcher, Observer
from actors.reporting.blocking import BlockingWatch
from actors.reporting.health import Health, Problem, RunningCall, Statistics
from actors.running_subscription import RunningSubscription
from actors.schedules.schedule import Schedule
from actors.schedules.scheduler import RunningSchedule, Scheduler, schedulers_of, warn_of_doubtful_times
from actors.sets import wakers_of
from actors.subscription import AnyHandler, AnySubscription, BatchSubscription, Subscription, limiting_of
from actors.supervision.cancellation import Cancellation
from actors.supervision.connection import Connection
from actors.supervision.drain import Drain
from actors.supervision.startup import StartUp
from actors.supervision.supervisor import RestartLimits, Supervisor
from actors.tracked_jobs import keep_purging
from actors.waiting import wait_for, wait_until
from links.abc import Broker, ConnectionState, PauseTable, Publisher, log, require_trio
from links.base.cleanup import CleanupLimit
from links.base.sharing import Role
from links.either_loop import current_loop
from links.errors import LinkError
from links.runtime import OPEN_BROKER, resources_of, with_resources
from settlement.delivery import NO_HEADERS
from settlement.groups import alone, leaves, raise_bare
from settlement.ledger import Ledger
from settlement.outcomes import Duration


class Instrument:
    """The base class of objects that watch a whole runtime, such as those in `actors.monitoring`.

    A runtime calls `wrap` and `bind` while it is being created. By default no method has an effect.
    """

    def wrap(self, subscription: AnySubscription, handler: AnyHandler) -> AnyHandler:  # noqa: ARG002 -- for overrides
        """Return the async function to call instead of `handler`, which includes the subscription's middleware."""
        return handler

    def bind(self, runtime: Runtime) -> None:
        """Receive the runtime, after `wrap` was called for each of its subscriptions."""

    def sending(
        self,
        to: Publisher,  # noqa: ARG002 -- for overrides
        headers: Mapping[str, bytes] = NO_HEADERS,
    ) -> contextlib.AbstractContextManager[Mapping[str, bytes]]:
        """Return a context manager that encloses a call of `App.publish`, and yields the headers to send."""
        return contextlib.nullcontext(headers)

    def _describe_sending(self, *, count: int | None = None, message_id: str | None = None) -> None:
        """Internal. Inside `sending`, receive the size of a batch, or the id that the broker has given a message."""

    async def run_alongside(self, runtime: Runtime) -> None:
        """Do background work, in a task that the runtime starts after start-up. An exception stops the runtime.

        Cancellation:
            The runtime cancels the task when its subscriptions have stopped, before it closes the brokers.
        """


class Runtime:
    """Runs subscriptions until it is drained, is cancelled or fails.

    Most programs use `open_runtime`. Create a `Runtime` to start it in a nursery of your own, with `await
    nursery.start(runtime.run)`. Creating one does no I/O, and it can run only once.

    For each table that holds `Stored` delays, the runtime adds a subscription that publishes the due rows. It is named
    after the table, as in `delays (stored)`, and has its own ledger and statistics.

    Args:
        *subscriptions: Subscriptions with distinct names. There must be one, unless there are `schedules`.
        grace: The time that a drain allows running handlers before cancelling them. A cancelled attempt is given back
            wherever the transport can do so. In a database that needs a write, which a lock or an outage can prevent.
        close_timeout: The time allowed after the grace period for remaining settlements and publishes, and again for
            closing links and connections; greater than 0.
        observers: Synchronous functions that are called with each event from `actors.events`. If one raises, the
            runtime stops with `ObserverFailed`.
        instruments: Metrics, tracing or other `Instrument` objects, outermost first.
        max_restarts: How often a working link or connection may fail within a minute before the runtime stops with
            `LinkGaveUp`, or None for no limit.
        outage_timeout: How long a link or connection may be unusable before the runtime stops with `LinkGaveUp`, or
            None for no limit. Once started, it stops only if a connection or all subscriptions of a broker exceed one
            of these two limits, and it drains first.
        schedules: `Schedule` objects with distinct names. They run from start-up until a drain, also during a pause.

    Attributes:
        block: The scope to cancel if the runtime fails; set by `open_runtime`.

    Raises:
        ValueError: There is no subscription, two have the same name, or a duration is out of range.
        TypeError: An argument is not a subscription, or an observer is not a synchronous function of one argument.
    """

    def __init__(
        self,
        *subscriptions: AnySubscription,
        grace: Duration = 15.0,
        close_timeout: Duration = 5.0,
        observers: Iterable[Observer] = (),
        instruments: Iterable[Instrument] = (),
        max_restarts: int | None = 5,
        outage_timeout: Duration | None = 600.0,
        schedules: Iterable[Schedule] = (),
    ) -> None:
        self._schedules: dict[str, RunningSchedule] = {}
        for schedule in schedules:
            if not isinstance(schedule, Schedule):
                raise TypeError(f"schedules must be a list of Schedule objects, not of {type(schedule).__name__}")
            if schedule.name in self._schedules:
                raise ValueError(f"two schedules are named {schedule.name!r}: give one a different name")
            self._schedules[schedule.name] = RunningSchedule(schedule)
        self._schedulers = schedulers_of(self._schedules.values())
        if not subscriptions and not self._schedulers:
            raise ValueError("a runtime needs at least one subscription")

        self._cleanup = CleanupLimit()
        self._drain = Drain(grace, close_timeout)
        self._relays: list[StoredDelayRelay] = []
        self._limits = RestartLimits.of(max_restarts, outage_timeout)
        self._dispatch = EventDispatcher(tuple(observers))
        self._instruments = tuple(instruments)
        for instrument in self._instruments:
            if not isinstance(instrument, Instrument):
                raise TypeError(f"instruments must be Instrument objects, such as Metrics(), not {instrument!r}")

        self._subscriptions: dict[str, RunningSubscription] = {}
        self._unconsumed: list[AnySubscription] = []
        self._left_out: set[Hashable] = set()
        """The places of the queues that the worker's options leave to other workers."""
        self._paused_by_program: set[str] = set()
        self._follower: PauseFollower | None = None
        self._on_asyncio: list[str] = []
        """The subscriptions whose handlers need an asyncio loop."""
        self._from_asyncio: Callable[..., Awaitable[Any]] | None = None
        """Calls an async function in the runtime's thread, if an asyncio program has opened the runtime."""
        self._tasks: dict[trio.lowlevel.Task, str] = {}
        """The subscription's name for each task that runs one, so that a blocked event loop can be traced to it."""
        self._blocking = BlockingWatch(self._tasks, self._busy_since)
        for subscription in subscriptions:
            if isinstance(cast("object", subscription), Schedule):
                raise TypeError(f"pass {subscription!r} in schedules=[…], not among the subscriptions")
            if not isinstance(subscription, Subscription | BatchSubscription):
                raise TypeError(f"pass each Subscription as a separate argument (*subscriptions), not {subscription!r}")
            if subscription.name in self._subscriptions:
                raise ValueError(f"two subscriptions are named {subscription.name!r}: give one a different name=")
            self._add(subscription)
        for relay in relay_subscriptions(subscriptions):
            self._add(relay)
        self._share_keepers = keepers_of(
            (running.admission, limiting_of(running.subscription).store) for running in self._subscriptions.values()
        )
        self._set_wakers = wakers_of((running.source, running.recorder) for running in self._subscriptions.values())

        self._ran = self._started = False
        self._gave_up: LinkGaveUp | None = None
        """The error that the runtime raises once it has drained."""
        self._connections: dict[Broker, Connection] = {}
        self._trio_token: trio.lowlevel.TrioToken | None = None
        self._finished = trio.Event()
        self._cancelled = Cancellation()
        """Set as soon as the runtime is cancelled or gives up on a broker, although its threads may still run."""
        self.block: trio.CancelScope | None = None
        for instrument in self._instruments:
            instrument.bind(self)

    def _wrapped(self, subscription: AnySubscription) -> AnySubscription:
        """Return the subscription, or a copy whose handler includes the middleware and instruments."""
        handler = with_middleware(subscription)
        for instrument in reversed(self._instruments):
            handler = instrument.wrap(subscription, handler)
        if handler is not subscription.handler:
            subscription = copy.copy(subscription)
            object.__setattr__(subscription, "handler", with_resources(handler, resources_of(subscription.handler)))
        return subscription

    def _add(self, subscription: AnySubscription) -> None:
        running = RunningSubscription(
            self._wrapped(subscription),
            self._drain,
            self._dispatch,
            RestartLimits.of(None, None) if is_optional_relay(subscription) else self._limits,
            self._blocking,
            exhausted=self._exhausted,
        )
        if isinstance(subscription.handler, StoredDelayRelay):
            subscription.handler.recorder = running.recorder
            self._relays.append(subscription.handler)
        self._subscriptions[subscription.name] = running
        if needs_asyncio(subscription.handler):
            self._on_asyncio.append(subscription.name)

    def drain(self) -> None:
        """Start a graceful shutdown: stop receiving, and allow running handlers the grace period to finish.

        Returns at once; `finished` waits for the end. It is safe to call this repeatedly and from any thread.
        """
        self._call_in_trio(self._begin_drain, idempotent=True)

    def _call_in_trio(self, function: Callable[[], None], *, idempotent: bool = False) -> None:
        """Call a function in the runtime's thread: at once from there or before `run`, and otherwise soon."""
        if self._trio_token is None or _runs_in(self._trio_token):
            function()
        else:
            with contextlib.suppress(trio.RunFinishedError):  # the runtime has stopped
                self._trio_token.run_sync_soon(function, idempotent=idempotent)
            note_request()

    def _begin_drain(self) -> None:
        if not self._drain.requested.is_set():
            self._drain.requested.set()
            self._dispatch(DrainStarted())
            self._update_states()

    @property
    def _essential(self) -> list[RunningSubscription]:
        """The subscriptions without the optional relays, whose state must not decide that of the runtime."""
        return [running for running in self._subscriptions.values() if not is_optional_relay(running.subscription)]

    def _exhausted(self, running: RunningSubscription, error: LinkGaveUp) -> None:
        """Give up if all subscriptions of this one's broker have exceeded their limits. One must not stop the rest."""
        if all(each.is_exhausted for each in self._essential if each.source.broker is running.source.broker):
            self._give_up(error)

    def _give_up(self, error: LinkGaveUp) -> None:
        """Stop with this error. Once started, the runtime drains first, so that its handlers can finish."""
        if not self._started:
            raise error
        if self._gave_up is None:
            self._gave_up = error
            log.error("%s: %s; the worker drains, and then stops", error.name, error.why)
            self._begin_drain()

    def _update_states(self) -> None:
        for running in self._subscriptions.values():
            running.update_state()

    @property
    def draining(self) -> bool:
        """Whether a drain has started."""
        return self._drain.requested.is_set()

    def pause(self, name: str | None = None) -> None:
        """Start no more handlers until `resume`. Running handlers finish, and their outcomes are applied.

        Prefetched deliveries then return to the broker or, where that would use up an attempt or lose them, are kept.
        They are kept on Pub/Sub and AMQP topics, for example. If other processes must take them before a long handler
        ends, drain instead. The subscription stays attached to a queue that would expire, unless a RabbitMQ policy or a
        missing permission on Artemis hides that setting. Such a queue can lose its messages during a pause.

        Returns at once. It is safe to call this repeatedly, before `run`, and from any thread.

        Args:
            name: The subscription's name, or None for all subscriptions.

        Raises:
            KeyError: No subscription has this name.
        """
        self._set_paused(name, paused=True)

    def resume(self, name: str | None = None) -> None:
        """Undo `pause`. Returns at once, and is safe to call repeatedly and from any thread.

        A job that an operator has paused through `App(…, pauses=…)` stays paused.

        Args:
            name: The subscription's name, or None for all subscriptions.

        Raises:
            KeyError: No subscription has this name.
        """
        self._set_paused(name, paused=False)

    def _set_paused(self, name: str | None, *, paused: bool) -> None:
        def request(name: str) -> None:
            if paused:
                self._paused_by_program.add(name)
            else:
                self._paused_by_program.discard(name)
            self._update_pause(name)

        names = [*self._subscriptions] if name is None else [name]
        if name is None and paused:  # An optional relay goes on, or resuming its job by name would not be enough.
            names = [running.subscription.name for running in self._essential]
        for each in names:
            self._named(each)  # to raise its error in the caller's thread
            self._call_in_trio(partial(request, each))

    def _update_pause(self, name: str) -> None:
        """Pause a subscription while the program or an operator wants that, so that neither overrules the other."""
        by_operator = self._follower is not None and name in self._follower.paused
        self._subscriptions[name].set_paused(by_operator or name in self._paused_by_program)

    def _follow(self, table: PauseTable) -> None:
        recorders = {name: running.recorder for name, running in self._subscriptions.items()}
        if recorders:
            self._follower = PauseFollower(table, recorders, self._update_pause, self._limits.outage_timeout)

    def health(self) -> Health:
        """Take a snapshot of the runtime's health. This does no I/O, and is safe to call from any thread.

        Returns:
            Whether the runtime is live and ready, and what is failing.
        """
        if self._finished.is_set():
            return Health("stopped", ready=False)
        problems = self._list_problems()
        if self.draining:
            return Health("draining", ready=False, problems=problems)
        if not self._started:
            return Health("starting", ready=False, problems=problems)
        ready = all(running.ready for running in self._essential)
        waits = [(name, running.waiting_for_limit) for name, running in self._subscriptions.items()]
        limited = tuple((name, limit) for name, limit in waits if limit is not None)
        return Health("running", ready, problems, limited)

    def _list_problems(self) -> tuple[Problem, ...]:
        """List what is failing in the connections, subscriptions and schedules. Any thread may call this."""
        problems = [
            Problem(broker.name, "the connection", "not connected")
            for broker in self.brokers
            if broker.state is ConnectionState.DOWN
        ]
        for name, running in self._subscriptions.items():
            degraded = running.recorder.degraded.copy()
            problems += [Problem(name, operation, cause) for operation, cause in degraded.items()]
        for name, schedule in self._schedules.items():
            problem = schedule.problem  # It is read once, because the runtime's thread may clear it.
            if problem is not None:
                operation, cause = problem
                problems.append(Problem(name, operation, cause))
        return tuple(problems)

    @property
    def brokers(self) -> tuple[Broker, ...]:
        """The brokers of sources, stored delays, inboxes, dead letters, schedules, pauses, limits and later calls."""
        declared = self._brokers_of_messages()
        if self._follower is not None:
            declared.append(self._follower.table.broker)
        declared += [keeper.store.broker for keeper in self._share_keepers]
        return tuple(dict.fromkeys([*declared, *self._connections.copy()]))

    def _brokers_of_messages(self) -> list[Broker]:
        """Return the brokers that the subscriptions and schedules declare, without those only for pauses or limits."""
        brokers = [broker for running in self._subscriptions.values() for broker in running.brokers]
        return brokers + [each.broker for each in self._schedulers if isinstance(each, Scheduler)]

    @property
    def subscriptions(self) -> tuple[AnySubscription, ...]:
        """The subscriptions, including those added for `Stored` delays."""
        return tuple(running.subscription for running in self._subscriptions.values())

    @property
    def schedules(self) -> tuple[Schedule, ...]:
        """The schedules that this runtime runs."""
        return tuple(each.schedule for each in self._schedules.values())

    @property
    def instruments(self) -> tuple[Instrument, ...]:
        """The instruments, outermost first."""
        return self._instruments

    async def finished(self) -> None:
        """Wait until the runtime has stopped, for whatever reason.

        Cancellation:
            Only the wait is cancelled.
        """
        await self._wait("Runtime.finished()", self._finished.wait)

    async def _wait[R](self, what: str, function: Callable[[], Awaitable[R]]) -> R:
        """Await a trio function for the public method `what`, also if an asyncio program has called that."""
        if self._from_asyncio is not None and current_loop() != "trio":
            return cast("R", await self._from_asyncio(function))
        require_trio(what)
        return await function()

    async def wait_for(self, name: str, /, *, within: Duration | None = None, **counts: int) -> Ledger:
        """Wait until a subscription's ledger reaches all the given counts, as in `wait_for("orders", acked=2)`.

        Args:
            name: The subscription's name.
            within: A time limit, or None.
            **counts: Minimum values of `Ledger` attributes. For `in_flight` and `waiting`, they are maximum values.

        Returns:
            The snapshot that has those counts.

        Raises:
            trio.TooSlowError: The time limit passed. The error shows the ledger.
            RuntimeError: The runtime stopped first.
            KeyError: No subscription has this name.

        Cancellation:
            Only the wait is cancelled.
        """
        wait = partial(wait_for, self._dispatch, self._finished, partial(self.ledger, name), counts, within)
        return await self._wait("Runtime.wait_for()", wait)

    async def wait_until(self, condition: Callable[[], object]) -> None:
        """Wait until a condition on the ledgers or statistics is true. A state that lasts only briefly can be missed.

        Args:
            condition: A synchronous function, called now and again whenever there have been events (`actors.events`).

        Raises:
            RuntimeError: The runtime stopped first.

        Cancellation:
            Only the wait is cancelled.
        """
        await self._wait("Runtime.wait_until()", partial(wait_until, self._dispatch, self._finished, condition))

    def ledger(self, name: str) -> Ledger:
        """Take a snapshot of a subscription's ledger. This also works after the runtime has stopped.

        Args:
            name: The subscription's name, which defaults to the name of its source.

        Returns:
            The counts since the runtime started.

        Raises:
            KeyError: No subscription has this name.
        """
        return self._named(name).ledger

    def _named(self, name: str) -> RunningSubscription:
        if name not in self._subscriptions:
            raise KeyError(f"no subscription is named {name!r}; available: {', '.join(self._subscriptions)}")
        return self._subscriptions[name]

    def statistics(self) -> dict[str, Statistics]:
        """Take a snapshot of the state of every subscription.

        Returns:
            The statistics by subscription name.
        """
        return {name: running.statistics for name, running in self._subscriptions.items()}

    async def run(  # noqa: ASYNC128 -- `_run` calls started
        self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Run the subscriptions until the runtime is drained.

        Args:
            task_status: Notified when every link is attached, or when a drain starts before that.

        Raises:
            LinkRefused: A broker refused a connection or link at start-up. Several refusals form an `ExceptionGroup`.
            LinkGaveUp: A broker stayed unreachable at start-up.
            ExceptionGroup: The runtime failed after start-up. The group is flat and normally holds `HandlerFailed`,
                `LinkGaveUp` or `ObserverFailed`.
            RuntimeError: The runtime has already run, the caller is not running under trio, or there is no asyncio loop
                for an `in_asyncio` handler.

        Cancellation:
            Deliveries in flight are left unsettled. Waiting retry copies are published early, within `close_timeout`,
            and then the connections are closed.
        """
        require_trio("Runtime.run()")
        if self._ran:
            raise RuntimeError("a Runtime can run only once; create a new one")
        self._ran = True
        self._trio_token = trio.lowlevel.current_trio_token()
        followers = [] if self._follower is None else [self._follower]
        startup = StartUp([*self._subscriptions, *self.brokers, *followers])
        failed = True
        try:
            if self._on_asyncio and RUN_IN_ASYNCIO.get() is None:
                raise RuntimeError(
                    f"{', '.join(self._on_asyncio)}: an in_asyncio() handler cannot run without an asyncio loop, so "
                    "nothing was received; run it in an AsyncioPortal, or with `trio-settlement run`"
                )
            with self._cleanup.applied(), guarding_django():
                await self._run(startup, task_status.started)
            if self._gave_up is not None:
                raise ExceptionGroup("the runtime gave up", [self._gave_up])
            if self._dispatch.failure is not None:  # an observer failed during the shutdown
                raise ExceptionGroup("an observer failed", [self._dispatch.failure])
            failed = False
        except BaseExceptionGroup as group:
            raise_bare(_flatten(group, bare=not startup.gate.is_set()))
        finally:
            if failed and self.block is not None:
                self.block.cancel()
            self._finished.set()

    async def _run(self, startup: StartUp, started: Callable[[], None]) -> None:
        dependents: dict[Broker, list[str]] = {broker: [] for broker in self.brokers}
        for name, running in self._subscriptions.items():
            dependents[running.source.broker].append(name)
        context = copy_context()
        stopped = trio.Event()
        trio_token = trio.lowlevel.current_trio_token()
        async with trio.open_nursery() as nursery:

            def connect(broker: Broker) -> None:
                """Keep a broker connected until the runtime stops, unless that is being done already.

                A handler may call this, even from a task that outlives the runtime, or from another `trio.run`.
                """
                if not stopped.is_set() and broker not in self._connections and _runs_in(trio_token):
                    connection = self._new_connection(broker, dependents.get(broker))
                    context.run(connection.start, nursery, startup)
                    self._connections[broker] = connection

            nursery.start_soon(self._note_cancellation, stopped)
            token = OPEN_BROKER.set(connect)
            try:
                for broker in dependents:
                    connect(broker)
                await self._run_with_shares(startup, started)
            finally:
                stopped.set()
                OPEN_BROKER.reset(token)
                self._blocking.close()
                for connection in self._connections.values():
                    connection.finish()

    async def _note_cancellation(self, stopped: trio.Event) -> None:
        try:
            await stopped.wait()
        except trio.Cancelled:
            self._cancelled.set()
            raise

    async def _run_with_shares(self, startup: StartUp, started: Callable[[], None]) -> None:
        """Run the subscriptions beside the keepers of their limits' shares, which outlast the last handler."""
        if not self._share_keepers:
            await self._run_subscriptions(startup, started)
            return
        async with trio.open_nursery() as nursery:
            for keeper in self._share_keepers:
                nursery.start_soon(keeper.run, name=f"{keeper.name}: share keeper")
            try:
                await self._run_subscriptions(startup, started)
            finally:
                for keeper in self._share_keepers:
                    keeper.finish(self._drain.step_timeout)

    async def _run_subscriptions(self, startup: StartUp, started: Callable[[], None]) -> None:
        async def run(running: RunningSubscription) -> None:
            self._tasks[trio.lowlevel.current_task()] = running.subscription.name
            try:
                await running.run(startup)
            except BaseException:
                self._hurry()
                raise

        async with trio.open_nursery() as watchers:
            watchers.start_soon(self._dispatch.until_failed)
            async with trio.open_nursery() as nursery:
                starting = trio.CancelScope()
                watchers.start_soon(self._watch_drain, startup, starting)
                for running in self._subscriptions.values():
                    nursery.start_soon(run, running, name=f"{running.subscription.name}: link actor")
                    for resource in resources_of(running.subscription.handler):
                        startup.check(resource, watchers)
                for keeper in self._share_keepers[:1]:  # All the limits of an app are in one store.
                    startup.check(StoreCheck(keeper.store), watchers)
                for schedule in self.schedules:
                    warn_of_doubtful_times(schedule)
                for scheduler in self._schedulers:
                    # Leaving out a job must get a worker past that job's broken queue.
                    if isinstance(scheduler, Scheduler) and scheduler.place not in self._left_out:
                        startup.check(scheduler, watchers)
                if self._follower is not None:
                    watchers.start_soon(self._follower.run, startup)
                with starting:
                    await startup.complete()

                self._started = True
                self._update_states()
                self._dispatch.wake_waiters()
                started()
                if starting.cancel_called:  # drained before any delivery was received
                    nursery.cancel_scope.cancel()
                else:
                    if self._subscriptions:
                        log.info("consuming from: %s", ", ".join(self._subscriptions))
                    if self._schedulers:
                        log.info("running the schedules: %s", ", ".join(self._schedules))
                        nursery.start_soon(self._run_schedules)
                    for instrument in self._instruments:
                        watchers.start_soon(instrument.run_alongside, self)
                    for waker in self._set_wakers:
                        where = waker.store.broker.name
                        watchers.start_soon(waker.run, name=f"{where}: waker of closing jobs")
                        watchers.start_soon(waker.complete_cancellations, name=f"{where}: canceller of job sets")
                    for name, running in self._subscriptions.items():
                        if (history := running.source.history) is not None:
                            watchers.start_soon(keep_purging, history, running.recorder, name=f"{name}: purge")
                    for relay in self._relays:
                        watchers.start_soon(relay.withdraw_stale_reports)
            watchers.cancel_scope.cancel()

    async def _run_schedules(self) -> None:
        async with trio.open_nursery() as nursery:
            for scheduler in self._schedulers:
                nursery.start_soon(scheduler.run)
            await self._drain.requested.wait()
            nursery.cancel_scope.cancel()

    def _busy_since(self, time: float) -> list[str]:
        return [name for name, running in self._subscriptions.items() if running.was_busy_since(time)]

    def _hurry(self) -> None:
        """Shorten the time that each cancelled operation, such as a SQL statement, gets to clean up.

        Several may follow one another, and the shutdown must still stay within its limit.
        """
        self._cleanup.lower(self._drain.close_timeout / 4)

    async def _watch_drain(self, startup: StartUp, starting: trio.CancelScope) -> None:
        """Wait for a drain, and time its grace period and close timeout. A drain during start-up cancels that."""
        drain = self._drain
        try:
            await drain.requested.wait()
            names = ", ".join(self._subscriptions or self._schedules)
            log.info("draining %s: running handlers have %g s to finish", names, drain.grace)
            if not startup.gate.is_set():
                starting.cancel()
                return
            await trio.sleep(drain.grace)
        finally:  # also if the runtime is cancelled
            self._hurry()
        drain.grace_over.set()
        if self._gave_up is not None:  # The drain waits for threads, which may be waiting for the broker.
            self._cancelled.set()
        async with trio.open_nursery() as nursery:
            for running in self._subscriptions.values():
                nursery.start_soon(running.stop_after_close_timeout)

    def _new_connection(self, broker: Broker, dependents: list[str] | None) -> Connection:
        """Create the connection for a declared broker or, without `dependents`, for one that a handler asked for."""
        has_no_messages = dependents is not None and broker not in self._brokers_of_messages()
        keepers = [keeper for keeper in self._share_keepers if keeper.store.broker is broker]

        consumers = [self._subscriptions[name] for name in dependents or ()]

        def on_failure(error: LinkError) -> None:
            for running in consumers:
                running.connection_failed(error)

        def on_connected() -> None:
            for running in consumers:
                running.connection_restored()

        def needed() -> bool:
            if dependents is None or has_no_messages:  # A handler may be waiting for it.
                return True
            if any(keeper.has_work for keeper in keepers):
                return True
            return any(running.needs_connection for running in self._subscriptions.values())

        def paused() -> bool:
            if has_no_messages:  # It holds only pauses or limits, so its outage never stops the runtime.
                return True
            users = [each for each in self._essential if dependents is None or broker in each.brokers]
            return bool(users) and all(each.paused for each in users)

        return Connection(
            broker,
            self._drain.step_timeout,
            self._drain,
            Supervisor(broker.name, self._dispatch, self._limits, limit_exceeded=self._give_up),
            role=Role.SUPERVISES if self._limits.are_default else Role.DECIDES,
            dependents=tuple(dependents or ()),
            on_failure=on_failure,
            on_connected=on_connected,
            needed=needed,
            paused=paused,
            eager=bool(keepers) or any(running.source.lease is not None for running in consumers),
        )


def uses_asyncio(runtime: Runtime) -> bool:
    """Internal. Return whether a handler needs an asyncio loop."""
    return bool(runtime._on_asyncio)  # noqa: SLF001 # pyright: ignore[reportPrivateUsage]


def running_schedules(runtime: Runtime) -> Mapping[str, RunningSchedule]:
    """Internal. Return what is known about each schedule, by name."""
    return runtime._schedules  # noqa: SLF001 # pyright: ignore[reportPrivateUsage]


def longest_calls(runtime: Runtime, name: str) -> list[RunningCall]:
    """Internal. Return a subscription's longest running calls, oldest first. Any thread may call this."""
    return runtime._named(name).longest_calls()  # noqa: SLF001 # pyright: ignore[reportPrivateUsage]


def unconsumed(runtime: Runtime) -> list[AnySubscription]:
    """Internal. Return the list of the jobs that the app knows but this runtime does not consume, for monitoring.

    The app fills it before the runtime starts, but after `Instrument.bind`. These subscriptions never run.
    """
    return runtime._unconsumed  # noqa: SLF001 # pyright: ignore[reportPrivateUsage]


def leave_out(runtime: Runtime, subscriptions: Sequence[AnySubscription]) -> None:
    """Internal. Tell a runtime that has not started which subscriptions its worker's options have left out.

    They are `unconsumed`. Their schedules still run, but do not hold up start-up.
    """
    unconsumed(runtime).extend(subscriptions)
    runtime._left_out.update(each.source.place for each in subscriptions)  # noqa: SLF001 # pyright: ignore[reportPrivateUsage]


def follow_pauses(runtime: Runtime, table: PauseTable) -> None:
    """Internal. Make a runtime that has not started obey a table of pauses."""
    runtime._follow(table)  # noqa: SLF001 # pyright: ignore[reportPrivateUsage]


def cancelled_with(runtime: Runtime) -> contextlib.AbstractContextManager[None]:
    """Internal. Cancel a block, in any task, once a runtime is cancelled or gives up on a broker."""
    return runtime._cancelled.applied()  # noqa: SLF001 # pyright: ignore[reportPrivateUsage]


def running_subscriptions(runtime: Runtime) -> list[RunningSubscription]:
    """Internal. Return what runs each subscription, for a test that waits until they are idle."""
    return [*runtime._subscriptions.values()]  # noqa: SLF001 # pyright: ignore[reportPrivateUsage]


def add_instrument(runtime: Runtime, instrument: Instrument) -> None:
    """Internal. Add an instrument that wraps no handler, to a runtime that has not started."""
    for subscription in runtime.subscriptions:
        instrument.wrap(subscription, subscription.handler)
    instrument.bind(runtime)
    runtime._instruments += (instrument,)  # noqa: SLF001 # pyright: ignore[reportPrivateUsage]


def _runs_in(token: trio.lowlevel.TrioToken) -> bool:
    return trio.lowlevel.in_trio_run() and trio.lowlevel.current_trio_token() is token


def _flatten(group: BaseException, *, bare: bool = False) -> BaseException:
    """Flatten a group, keeping at most one `Cancelled`. Unwrap a lone `Cancelled`, and with `bare` any lone error."""
    found = leaves(group)
    errors = [leaf for leaf in found if not isinstance(leaf, trio.Cancelled)]
    cancelled = [leaf for leaf in found if isinstance(leaf, trio.Cancelled)]
    if not errors:
        return cancelled[0]
    if bare and len(errors) == 1 and not cancelled:
        return errors[0]
    return BaseExceptionGroup("the runtime failed", [*errors, *cancelled[:1]])


@contextlib.asynccontextmanager
async def open_runtime(
    *subscriptions: AnySubscription,
    grace: Duration = 15.0,
    close_timeout: Duration = 5.0,
    observers: Iterable[Observer] = (),
    instruments: Iterable[Instrument] = (),
    max_restarts: int | None = 5,
    outage_timeout: Duration | None = 600.0,
    schedules: Iterable[Schedule] = (),
) -> AsyncGenerator[Runtime]:
    """Run subscriptions in the background of an `async with` block.

    The block is entered when every link is attached. Leaving it normally drains the runtime. If the runtime fails, the
    block is cancelled; a drain does not cancel it. An exception from the block cancels the runtime and, unless the
    runtime failed too, is not wrapped in a group.

    Args:
        *subscriptions: Subscriptions with distinct names. There must be one, unless there are `schedules`.
        grace: The time that a drain allows running handlers before cancelling them.
        close_timeout: The time allowed after the grace period for remaining settlements and publishes, and again for
            closing links and connections; greater than 0.
        observers: Synchronous functions that are called with each event from `actors.events`.
        instruments: Metrics, tracing or other `Instrument` objects, outermost first.
        max_restarts: How often a working link or connection may fail within a minute before the runtime stops with
            `LinkGaveUp`, or None for no limit.
        outage_timeout: How long a link or connection may be unusable before the runtime stops with `LinkGaveUp`, or
            None for no limit.
        schedules: `Schedule` objects with distinct names. They run from start-up until a drain, also during a pause.

    Yields:
        The running `Runtime`.

    Raises:
        LinkRefused: A broker refused a connection or link at start-up. Several refusals form an `ExceptionGroup`.
        ExceptionGroup: The runtime failed after start-up. See `Runtime` and `Runtime.run` for all errors.

    Cancellation:
        Deliveries in flight are left unsettled. Waiting retry copies are published early, within `close_timeout`, and
        then the connections are closed.
    """
    require_trio("open_runtime()")
    runtime = Runtime(
        *subscriptions,
        grace=grace,
        close_timeout=close_timeout,
        observers=observers,
        instruments=instruments,
        max_restarts=max_restarts,
        outage_timeout=outage_timeout,
        schedules=schedules,
    )
    async with run_during_block(runtime):
        yield runtime


@contextlib.asynccontextmanager
async def run_during_block(runtime: Runtime) -> AsyncGenerator[None]:
    """Internal. Run an existing runtime in the background of a block. Cancellation: as for `open_runtime`."""
    try:
        async with trio.open_nursery() as nursery:
            await nursery.start(runtime.run)
            runtime.block = nursery.cancel_scope
            yield
            runtime.drain()
    except BaseExceptionGroup as group:
        only = alone(group)
        raise_bare(_flatten(group) if only is group else only)
