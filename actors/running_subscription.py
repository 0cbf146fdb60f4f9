"""The loop of one subscription: it runs one link session after another, beside the delay timer, which outlives them.

Cancellation ends the link session first. The delay timer then has one close timeout to publish its retry copies.
"""

import heapq
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from operator import attrgetter
from typing import Final

import trio

from actors.admission.breaker import BreakerMember
from actors.admission.isolation import Isolation
from actors.admission.limits import Admission
from actors.admission.throttle import Throttle
from actors.delivery.caller import Caller
from actors.delivery.delay_timer import DelayTimer
from actors.delivery.link_actor import LinkActor
from actors.delivery.publishing import Publishers
from actors.delivery.services import Services
from actors.delivery.stragglers import Stragglers
from actors.errors import LinkGaveUp
from actors.events import EventDispatcher, StateChanged
from actors.reporting.blocking import BlockingWatch
from actors.reporting.handler_problems import HandlerProblems
from actors.reporting.health import RunningCall, Statistics
from actors.reporting.recorder import LedgerRecorder
from actors.sets import sets_of_current_call
from actors.state import (
    TRANSITIONS,
    Cause,
    Facts,
    LinkState,
    SessionEnd,
    decide,
    is_attached,
    is_ready,
    is_suspended,
    state_after,
)
from actors.subscription import AnySubscription
from actors.supervision.drain import Drain
from actors.supervision.startup import StartUp
from actors.supervision.supervisor import RestartLimits, Supervisor, unless_broken
from links.abc import LINK, Broker, ConnectionState, Publisher, in_background, log, log_fields
from links.base.background import if_slow
from links.errors import ConnectionBroken, LinkError, LinkRefused
from links.runtime import FIND_OWN_SETS, PROBLEMS, resources_of
from settlement.ledger import Ledger

RECONNECT_WAIT: Final = 60.0
"""The seconds that a link waits for a new connection after finding its own broken, before it tries that again."""
SLOW_ATTACH: Final = 5.0
"""Seconds after which a subscription that is changing links, or has been resumed, is degraded."""
_WAITING: Final = "waiting for handlers"
"""The name under which health reports that the handlers of a failed link keep a new one from attaching."""
LISTED: Final = 5
"""The most running calls that are listed for a subscription, and the most ids for a batch."""


class RunningSubscription:
    """Runs one subscription in a runtime: it attaches and restarts its links, and keeps its state and ledger.

    `exhausted` is called whenever it fails beyond its restart limits after start-up. It is retried nevertheless.
    """

    def __init__(
        self,
        subscription: AnySubscription,
        drain: Drain,
        dispatch: EventDispatcher,
        limits: RestartLimits,
        blocking: BlockingWatch,
        *,
        exhausted: Callable[[RunningSubscription, LinkGaveUp], None],
    ) -> None:
        name = subscription.name
        self.subscription = subscription
        self.source = subscription.source
        self.recorder = LedgerRecorder(name, dispatch)
        self._drain = drain
        self._dispatch = dispatch
        self._exhausted = exhausted
        self._throttle = Throttle(subscription.rate)
        self.admission = Admission(subscription, self.recorder, drain)
        self._cause = Cause.STARTING
        """Why the subscription is in its present state, which follows from this. Other threads may read it."""
        self._link: LinkActor | LinkState = LinkState.NONE
        """The session while it is attached and has not failed, or else why there is no link."""
        publishers = Publishers(self.source.broker)
        self._timer = DelayTimer(self.source.copies, publishers, self.recorder, drain)
        isolation = Isolation(self.recorder, subscription.policy)
        self._breaker: BreakerMember | None = None
        if (breaker := subscription.breaker) is not None:
            self._breaker = BreakerMember(breaker, subscription, self._throttle, self.recorder, self._breaker_changed)
        self._stragglers = Stragglers()
        self._services = Services(
            subscription,
            self.recorder,
            publishers,
            self._timer,
            drain,
            self._throttle,
            self.admission,
            isolation,
            blocking,
            self._stragglers,
            limits.outage_timeout,
            self._limit_exceeded,
            self._breaker,
        )
        self._supervisor = Supervisor(
            name, dispatch, limits, subscription=name, limit_exceeded=partial(self._limit_exceeded, LINK)
        )
        self._restarts = 0
        self._session: LinkActor | None = None
        self._gate: trio.Event | None = None
        self._loop_scope = trio.CancelScope()
        self._pass_scope: trio.CancelScope | None = None
        """The scope of the current pass through the loop, if any. It is cancelled only while there is no link."""
        self._connection_in_use = 0
        """The number of the broker's connection on which the latest session began. It rises with each reconnect."""
        self._now: Callable[[], float] = float
        """Reads the runtime's clock from any thread. It returns 0.0 until `run` starts."""

    async def run(self, startup: StartUp) -> None:
        """Run until drained. Raises `LinkGaveUp` and `HandlerFailed`."""
        self._gate = startup.gate
        self._now = trio.lowlevel.current_clock().current_time
        try:
            async with trio.open_nursery() as nursery:
                problems = HandlerProblems(
                    self.recorder,
                    nursery,
                    self._services.outage_timeout,
                    limit_exceeded=self._limit_exceeded,
                    paused=lambda: self.paused,
                    was_busy_since=self.was_busy_since,
                    has_received_since=self._has_received_since,
                )
                self._stragglers.nursery = nursery
                self._timer.nursery = nursery
                PROBLEMS.set(problems)  # for this task and its handlers
                if any(self.source.set_roles):
                    FIND_OWN_SETS.set(sets_of_current_call)
                try:
                    with self._loop_scope:
                        breaker = in_background(self._breaker.run) if self._breaker else nullcontext()
                        async with breaker:
                            await self._loop(startup)
                    self._set_link(LinkState.STOPPED)
                    self._timer.close()
                    await self._timer.finished()
                finally:
                    problems.close()
                    self._timer.close()
                    self._timer.finish(trio.current_time() + self._drain.close_timeout)
        finally:
            if self._link is not LinkState.STOPPED:
                self._set_link(LinkState.STOPPED)

    async def _loop(self, startup: StartUp) -> None:
        """Run link sessions until a drain. Each pass waits out a pause or an open breaker, or runs one session."""
        self._supervisor.reset()
        previous: SessionEnd | LinkError | None = None
        delay = 0.0
        while not self._drain.requested.is_set():
            self._pass_scope = trio.CancelScope()
            self.update_state()
            ended: SessionEnd | LinkError | None = None
            with self._pass_scope:
                if is_suspended(self._cause):
                    await trio.sleep_forever()
                await self._wait_to_attach(previous, delay)
                ended = await unless_broken(self._run_session(startup, isolated=previous is SessionEnd.SUSPECT))
            self._pass_scope = None
            if isinstance(ended, LinkError):
                delay = await self._failed(ended, startup)
            elif ended is None:  # a pause or a breaker's wait began or ended
                self._supervisor.reset()
            else:
                self._set_link(LinkState.NONE)
            previous = ended

    async def _wait_to_attach(self, previous: SessionEnd | LinkError | None, delay: float) -> None:
        """Wait out the backoff after a failure, and then for a free slot and a connection."""
        broker = self.source.broker
        if isinstance(previous, LinkError):
            await trio.sleep(delay)
            self._restarts += 1
        began = trio.current_time()
        await self._until_a_slot_is_free()
        if isinstance(previous, ConnectionBroken):
            with trio.move_on_after(RECONNECT_WAIT):
                await broker.until_up(after=self._connection_in_use)
        await broker.until_up()
        self._connection_in_use = broker.connection_count
        self._supervisor.history.exclude_time(trio.current_time() - began)

    async def _until_a_slot_is_free(self) -> None:
        """Wait while stragglers have all slots, so that a link does not take messages that it cannot start."""
        try:
            while (count := len(self._stragglers.callers)) >= self.subscription.concurrency:
                self._report_waiting(count)
                with self._stragglers.until_one_ends():
                    await trio.sleep_forever()
        finally:
            self.recorder.recover(_WAITING)

    def _report_waiting(self, handlers: int) -> None:
        problem = (
            f"{handlers} handler(s) of the failed link are still running, and no message is received until they end. "
            "A thread can stop sooner if it calls trio.from_thread.check_cancelled() between its steps"
        )
        self.recorder.degrade(_WAITING, problem, self, retrying=False)

    async def _run_session(self, startup: StartUp, *, isolated: bool) -> SessionEnd:
        isolation = self._services.isolation.exclusively() if isolated else nullcontext()
        async with isolation:
            ended = trio.Event()
            failing = partial(self._failing, ended)
            self._session = session = LinkActor(self._services, self.update_state, failing, isolated=isolated)
            try:
                watch = if_slow(SLOW_ATTACH, self._report_slow_attach) if startup.gate.is_set() else nullcontext()
                async with watch:
                    return await session.run(partial(self._attached, session, startup), self._progressed, startup.gate)
            finally:
                self._session = None
                ended.set()
                self.recorder.recover(_WAITING)

    async def _report_slow_handlers(self, session_ended: trio.Event) -> None:
        """Report the handlers that keep a failed session from ending."""
        with trio.move_on_after(SLOW_ATTACH):
            await session_ended.wait()
        if not session_ended.is_set() and self._session is not None and (count := self._session.pool.running):
            self._report_waiting(count)

    def _report_slow_attach(self) -> None:
        if self._cause in (Cause.RESUMED, Cause.DETACHED) and LINK not in self.recorder.degraded:
            problem = (
                f"attaching has taken more than {SLOW_ATTACH:g} s, so no message is received; check that the server "
                "responds, and that no transaction has locked a queue's table"
            )
            self.recorder.degrade(LINK, problem, self, retrying=False)

    def _attached(self, session: LinkActor, startup: StartUp) -> None:
        self._set_link(session)
        if not self._supervisor.history.stalled:
            self.recorder.recover(LINK)
        self._supervisor.attached()
        startup.attached(self.subscription.name)

    def _progressed(self) -> None:
        if self._supervisor.history.stalled:
            self.recorder.recover(LINK)
        self._supervisor.history.progressed()

    def _failing(self, session_ended: trio.Event, error: LinkError) -> None:
        self._stragglers.nursery.start_soon(self._report_slow_handlers, session_ended)
        self._set_link(LinkState.FAILED)
        self.recorder.degrade(LINK, error, self)

    async def _failed(self, error: LinkError, startup: StartUp) -> float:
        """Report a session's failure, and return the seconds until the next. Raises `LinkGaveUp`."""
        self._set_link(LinkState.FAILED)
        if not startup.gate.is_set():
            if isinstance(error, LinkRefused):
                startup.refused(self.subscription.name, error)
                await trio.sleep_forever()  # `StartUp.complete` raises it with the other refusals
            startup.failed(self.subscription.name)
        self.recorder.degrade(LINK, error, self)
        return self._supervisor.failed(error, paused=self.paused and startup.gate.is_set())

    def _limit_exceeded(self, operation: str, error: LinkGaveUp) -> None:
        """Report that an operation has exceeded a restart limit, or raise its error during start-up."""
        if self._gate is None or not self._gate.is_set():
            raise error
        if operation not in self.recorder.degraded:
            return
        is_new = not self.is_exhausted
        self.recorder.overdue.add(operation)
        self._exhausted(self, error)
        if is_new and not self._drain.requested.is_set():
            name = self.subscription.name
            log.error(
                "%s keeps failing: %s. It stays degraded and is retried, because other queues of its broker work; "
                "fix the cause, and it recovers without a restart",
                name,
                error.why,
                extra=log_fields(name),
            )

    @property
    def is_exhausted(self) -> bool:
        """Whether this subscription is still failing after it has exceeded a restart limit."""
        return bool(self.recorder.overdue)

    def connection_failed(self, error: LinkError) -> None:
        """Show the connection's latest error as the link's, unless the subscription needs no link."""
        if not is_suspended(self._cause) and self._cause is not Cause.STOPPED:
            if self._link is LinkState.NONE:
                self._set_link(LinkState.FAILED)
            elif self.keeps_leases:
                self.update_state()
            self.recorder.update_cause(LINK, error, self)

    def connection_restored(self) -> None:
        """End the report of a link that has stayed attached while its broker reconnected, unless it still fails."""
        link = self._link
        if isinstance(link, LinkActor) and link.keeps_leases:
            if link.cannot_receive:
                self.recorder.withdraw(LINK, self)
            else:
                self.recorder.recover(LINK)
            self.update_state()

    @property
    def keeps_leases(self) -> bool:
        """Whether a link is attached that stays attached during an outage."""
        return isinstance(self._link, LinkActor) and self._link.keeps_leases

    def set_paused(self, paused: bool) -> None:
        """Pause or resume, and log a change."""
        if paused != self._throttle.paused:
            self._throttle.set_paused(paused)
            name = self.subscription.name
            log.info("%s: %s", name, "paused" if paused else "resumed", extra=log_fields(name))
            self.update_state()
            self._dispatch.wake_waiters()  # `Statistics.paused` has changed, even if the state has not

    def _breaker_changed(self) -> None:
        self.update_state()
        self._dispatch.wake_waiters()  # `Statistics.breaker` has changed, even if the state has not

    def update_state(self) -> None:
        """Decide the state from the facts, and act on it. Call this whenever one of them has changed."""
        if self._gate is None:
            return
        link = self._link
        throttle = self._throttle
        facts = Facts(
            link=link if isinstance(link, LinkState) else link.facts,
            started=self._gate.is_set(),
            draining=self._drain.requested.is_set(),
            paused=throttle.paused,
            phase=throttle.phase,
            postpones=throttle.postpones,
            needs_consumer=throttle.needs_consumer,
        )
        decision = decide(self._cause, facts)
        if not isinstance(link, LinkState):
            link.carry_out(decision)
        elif decision.interrupt and self._pass_scope is not None:
            self._pass_scope.cancel()
        if is_suspended(decision.cause):  # it needs no link, so none has failed
            self._link = LinkState.NONE
            self.recorder.withdraw(LINK, self)
        self._enter(decision.cause)

    def _set_link(self, link: LinkActor | LinkState) -> None:
        self._link = link
        self.update_state()

    def _enter(self, cause: Cause) -> None:
        if cause is not self._cause:
            sources, state = TRANSITIONS[cause]
            if state_after(self._cause) not in sources:
                raise AssertionError(f"a subscription cannot change from {self._cause} to {cause}; this is a bug")
            self._cause = cause
            self._dispatch(StateChanged(self.subscription.name, state, cause.value))

    @property
    def filling(self) -> int:
        """The number of deliveries in a batch that only waits for more of them, or 0 if there is no such batch."""
        return 0 if self._session is None else self._session.pool.filling

    def skip_batch_wait(self) -> None:
        """Start the batch that is being filled, if there is one, without waiting for more deliveries."""
        if self._session is not None:
            self._session.pool.skip_batch_wait()

    async def stop_after_close_timeout(self) -> None:
        """Cancel the link session if it outlasts the close timeout. Call this when the grace period ends.

        For a job, the timeout begins when its threads have ended, so that their leases are renewed until then. The
        session's retry copies get one more closing step. Cancellation: the session is left running.
        """
        if self._session is not None:
            await self._session.pool.until_threads_ended()
        await trio.sleep(self._drain.close_timeout)
        now = trio.current_time()
        self._timer.finish(now if self._session is None else now + self._drain.step_timeout)
        self._loop_scope.cancel()

    def was_busy_since(self, time: float) -> bool:
        """Return whether a delivery has been in flight since `time`, on trio's clock."""
        session = self._session
        return session is not None and session.was_busy_since(time)

    def _has_received_since(self, time: float) -> bool:
        session = self._session
        return session is not None and session.has_received_since(time)

    def _busy_callers(self) -> list[Caller]:
        """Return the callers that are in the handler, including stragglers. Any thread may call this."""
        session = self._session
        current = () if session is None else session.pool.callers
        return [caller for caller in dict.fromkeys((*self._stragglers.callers, *current)) if caller.in_handler]

    def longest_calls(self) -> list[RunningCall]:
        """Return the few handler calls that have been running longest, oldest first. Any thread may call this."""
        calls: list[RunningCall] = []
        for caller in heapq.nsmallest(LISTED, self._busy_callers(), key=attrgetter("since")):
            since = caller.since
            batch = caller.deliveries
            # In the runtime's thread, the worker may have gone on to another call meanwhile.
            if batch and caller.in_handler and caller.since == since:
                ids = tuple(received.delivery.id for received in batch[:LISTED])
                calls.append(RunningCall(ids, len(batch), self._now() - since))
        return sorted(calls, key=attrgetter("age"), reverse=True)

    @property
    def paused(self) -> bool:
        """Whether a pause has been requested."""
        return self._throttle.paused

    @property
    def waiting_for_limit(self) -> str | None:
        """The name of the limit without keys that holds back this job's next call, or None. Any thread may read it."""
        return self.admission.waiting_for

    @property
    def ready(self) -> bool:
        """Whether the link is attached, paused, or detached although nothing has failed."""
        return is_ready(self._cause, connected=self.source.broker.state is ConnectionState.UP)

    @property
    def brokers(self) -> list[Broker]:
        """The brokers that must be open for this subscription's source, handler and dead letters."""
        destination = self.subscription.policy.dead_letter
        brokers = [
            self.source.broker,
            *self.source.brokers(),
            *(resource.broker for resource in resources_of(self.subscription.handler)),
        ]
        if isinstance(destination, Publisher):
            brokers.append(destination.broker)
        return brokers

    @property
    def needs_connection(self) -> bool:
        """During a drain, whether something has yet to be published, or a link that keeps its leases is attached."""
        return self._timer.waiting > 0 or self.keeps_leases or (self._session is not None and self._session.publishing)

    @property
    def in_flight(self) -> int:
        """The number of deliveries that have no final status yet."""
        session = self._session  # read once, because other threads take snapshots too
        return 0 if session is None else session.count()

    @property
    def is_in_handler(self) -> bool:
        """Whether a call of the handler is running."""
        return bool(self._busy_callers())

    @property
    def ledger(self) -> Ledger:
        """A snapshot of the ledger."""
        return self.recorder.ledger.snapshot(in_flight=self.in_flight, waiting=self._timer.waiting)

    @property
    def statistics(self) -> Statistics:
        """A snapshot of the subscription's state."""
        cause = self._cause
        in_flight = self.in_flight
        oldest_start = min((caller.since for caller in self._busy_callers()), default=None)
        oldest_handler = None if oldest_start is None else max(self._now() - oldest_start, 0.0)
        return Statistics(
            attached=is_attached(cause),
            degraded=tuple(f"{what}: {why}" for what, why in self.recorder.degraded.copy().items()),
            in_flight=in_flight,
            waiting=self._timer.waiting,
            restarts=self._restarts,
            paused=self._throttle.paused,
            state=state_after(cause),
            reason=cause.value,
            oldest_handler=oldest_handler,
            breaker=None if self._breaker is None else self._throttle.phase.value,
            duplicates=self.recorder.duplicates,
            latest_error=self.recorder.latest_error(),
            failures=self.recorder.failures,
            failed_calls=self.recorder.failed_calls,
        )
