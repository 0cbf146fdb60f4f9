"""Workers: each takes deliveries from the backlog, calls the handler, and passes on the plan for its outcome.

A handler runs in a cancel scope that the end of the grace period, a lost lease or a revoked delivery can cancel. A
scope costs more than the rest of the dispatch, so consecutive deliveries share one where possible. It is cancelled only
on behalf of the current delivery, and the worker then continues in a new scope.

The rule of a `SingleWorker` is to stay on its fast path, in one scope, while each outcome needs only a settlement. It
leaves the scope for anything else: an exception, an undecodable message, a transaction to commit, or a plan with a
wait, a publish or something to log. `_apply_outcomes` deals with those. A call that was cancelled has no outcome,
even if the handler swallows `Cancelled` and returns, and its exceptions are only logged. The time limit `within` is
different: it raises `trio.TooSlowError`, which goes to the policy like any other exception.

For example, the backlog holds A, B, C and D:

1. The handler returns None for A. The worker submits the ack, and starts B in the same scope. If A's lease is lost
   now, `cancel` returns False and B runs on.
2. The handler raises `ValueError` for B. The worker leaves the scope, asks the policy, and passes on its plan.
3. C starts in a second scope, and its lease is lost. That scope is cancelled, and C is not settled.
4. D starts in a third scope.

Cancellation: the handler has no outcome, so its delivery stays unsettled.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from functools import partial
from typing import Any, NoReturn, cast

import attrs
import trio

from actors.admission.breaker import BreakerMember
from actors.admission.limits import Admission
from actors.calling.event_loops import NeverBegan, name_remedy
from actors.calling.raised import RAISED, Raised
from actors.calling.task_context import AFTER_CALL, TaskContext
from actors.calling.threads import THREAD_CALLS, UNINTERRUPTIBLE, HandlerThreads, ThreadCalls
from actors.delivery.backlog import Backlog
from actors.delivery.in_flight import InFlight
from actors.delivery.lease_keeper import LeaseKeeper, margin
from actors.delivery.outcomes import Handled, Outcomes, describe, fields_of
from actors.delivery.postponer import Postponer
from actors.delivery.pre_settlement import PreSettlement
from actors.delivery.settler import Settler
from actors.errors import HandlerFailed
from actors.reporting.calls import CALL_REPORT, CallReport, keep_context
from actors.reporting.json_log import named_in_log
from actors.reporting.recorder import CONSEQUENCES, LedgerRecorder
from actors.sets import when_set_has_ended
from actors.subscription import AnySubscription, OfJob, Subscription
from actors.supervision.drain import Drain
from links.abc import Received, Settlement, log
from links.runtime import CleanupLimit
from settlement.circuit import Charge
from settlement.delivery import Delivery
from settlement.groups import raise_bare
from settlement.ledger import FinalStatus
from settlement.outcomes import SKIPPED, Ack, Drop, Retry, RetryAfter, is_outcome, is_postponement
from settlement.plans import Plan, Wait

ACK = Ack()
_IDLE: Any = None
"""What an idle worker assigns to its local variables, so that its last delivery can be freed."""
_ON_DEAD_LETTER_LIMIT = 30.0
"""The seconds after which a call of `on_dead_letter` is cancelled."""
_ALWAYS_VALID = frozenset({Ack, Drop})
"""The outcome types that a worker can pass straight to `Outcomes.plan`, whatever the policy and the transport.

For retries, see `SingleWorker._is_plain_retry`.
"""


@attrs.frozen
class WorkerContext:
    """The parts of a link session that its workers use.

    Attributes:
        subscription: The user's declaration.
        recorder: Reports failures and decisions.
        in_flight: The session's deliveries.
        backlog: The deliveries that wait for a worker.
        keeper: The lease keeper, if the source has leases.
        settler: Sends settlements.
        drain: The shutdown state.
        pre_settlement: Runs the steps that precede a settlement.
        release: Returns deliveries to the broker unsettled.
        awaits_settlement: Whether the next handler call waits for the previous settlement.
        outcomes: Applies the policy, and makes plans.
        breaker: The subscription's part in its breaker, if it has one.
        admission: The job's limits.
        postponer: Deals with the deliveries whose failures the breaker does not count.
        threads: Runs the `def` handler of a job.
    """

    subscription: AnySubscription
    recorder: LedgerRecorder
    in_flight: InFlight
    backlog: Backlog
    keeper: LeaseKeeper | None
    settler: Settler
    drain: Drain
    pre_settlement: PreSettlement
    release: Callable[[Sequence[Received[Any]]], Awaitable[None]]
    awaits_settlement: bool
    outcomes: Outcomes
    breaker: BreakerMember | None
    admission: Admission
    postponer: Postponer
    threads: HandlerThreads


class Worker:
    """The base of single and batch workers."""

    _context: TaskContext
    """The context variables with which each handler call starts. Set by `run`, in the worker's own task."""

    def __init__(self, context: WorkerContext) -> None:
        self._subscription = context.subscription
        self._source = context.subscription.source
        self._policy = context.subscription.policy
        self._recorder = context.recorder
        self._in_flight = context.in_flight
        self._capacity = context.in_flight.capacity
        self._keeper = context.keeper
        self._settler = context.settler
        self._drain = context.drain
        self._pre_settlement = context.pre_settlement
        self._release = context.release
        self._backlog = context.backlog
        self._serial = context.subscription.concurrency == 1
        self._awaits_settlement = context.awaits_settlement
        self._last_attempt = self._policy.max_attempts or math.inf
        self._outcomes = context.outcomes
        self._breaker = context.breaker
        self._admission = context.admission
        self._postponer = context.postponer
        self._charges: dict[Received[Any], Charge] = {}
        """The breaker's decision on whether each delivery of the latest call uses an attempt.

        It is empty unless that call raised an exception that the breaker matches.
        """
        self.in_handler = False
        self.since = -math.inf
        """When the latest handler call began."""
        self._scope: trio.CancelScope | None = None
        self._current: Sequence[Received[Any]] = ()
        """The deliveries that the worker is processing in its current cancel scope."""
        self._members: Collection[Received[Any]] = ()
        """The current batch as a set, built on demand, because `cancel` may be called for each of thousands."""
        self._cancelled = False
        """Whether the worker's current cancel scope was cancelled."""
        self._cleanup = CleanupLimit()
        """Limits the library's shielded waits in the current work, such as the wait for a cancelled statement."""
        self.thread_calls = ThreadCalls(context.threads)
        self._other_threads: list[None] = []
        self._raised = Raised()
        self._report = CallReport(context.recorder, self)

    @property
    def deliveries(self) -> Sequence[Received[Any]]:
        """The deliveries of the running handler call. This is valid only while `in_handler` is true."""
        return self._current

    @property
    def in_thread(self) -> bool:
        """Whether the handler is running in a thread, which cancellation cannot interrupt."""
        return self.thread_calls.running or bool(self._other_threads)

    async def run(self) -> None:
        """Handle deliveries until the backlog ends. Raises `HandlerFailed`, and the link's errors."""
        raise NotImplementedError

    def _set_up_context(self) -> None:
        """Fix the context variables with which each handler call starts. Call this in the worker's own task."""
        if isinstance(self._subscription, OfJob):
            THREAD_CALLS.set(self.thread_calls)
        self._cleanup.apply()
        CALL_REPORT.set(self._report)
        UNINTERRUPTIBLE.set(self._other_threads)
        RAISED.set(self._raised)
        self._context = TaskContext(CALL_REPORT, THREAD_CALLS, UNINTERRUPTIBLE, RAISED)

    def _end_call(self) -> None:
        """End the report of a call whose outcome has been passed on, and free the variables that it has left."""
        self._report.end()
        if not self._raised:
            return
        if isinstance(sys.exception(), HandlerFailed):
            self._raised.clear()  # The runtime stops, and a debugger or an error tracker can still use the variables.
        else:
            self._raised.free_variables()

    def _end_report_unless_committing(self, batch: Iterable[Received[Any]]) -> None:
        """End the report of a call that can no longer fail, so that its span does not wait for the settlement."""
        if self._report.listeners and not any(received.commits for received in batch):
            self._report.end()

    def cancel(self, received: Received[Any]) -> bool:
        """Cancel the current work if this delivery is part of it, and return whether it is."""
        if not self._is_current(received):
            return False
        self._hurry()
        self._cancel_scope()
        return True

    def lapse(self, received: Received[Any]) -> Sequence[Received[Any]]:
        """Stop the current work if this delivery, whose lease has run out, is part of it.

        The work's deliveries stay in flight until it has ended, and the outcome of a job's thread still counts. Return
        those that had not lapsed before.
        """
        if not self._is_current(received):
            return ()
        self._hurry()
        if self.thread_calls.running:
            self.thread_calls.interrupt(self._cancel_scope)
        else:
            self._cancel_scope()
        if received.lapsed:
            return ()
        for each in self._current:
            each.lapsed = True
        return self._current

    def _hurry(self) -> None:
        """Make work that has lost its lease end within the margin, even if it has to give up a silent connection."""
        if self._source.lease is not None:
            # Stopping a statement can take three waits in a row.
            self._cleanup.lower(margin(self._source.lease) / 4)

    def _is_current(self, received: Received[Any]) -> bool:
        if len(self._current) > 1 and not self._members:
            self._members = {*self._current}
        return received in (self._members or self._current)

    def stop(self) -> None:
        """Cancel the current handler call, with a warning, because the grace period is over."""
        if self.thread_calls.running and not self._cancelled:
            log.warning(
                "%s: the grace period of %g s ended, but the handler for %s runs in a thread, so the drain waits for "
                "it and its outcome counts. Killing the process now uses an attempt. To stop sooner, call "
                "trio.from_thread.check_cancelled() between the handler's steps",
                self._subscription.name,
                self._drain.grace,
                describe(self._current),
                extra=fields_of(self._subscription.name, self._current),
            )
            self.thread_calls.ask_to_stop(self._cancel_scope)
            return
        if self._current and not self._cancelled:
            log.warning(
                "%s: the grace period of %g s ended, so the processing of %s is cancelled; %s. "
                "Increase grace to let such handlers finish",
                self._subscription.name,
                self._drain.grace,
                describe(self._current),
                CONSEQUENCES[self._in_flight.default_status],
                extra=fields_of(self._subscription.name, self._current),
            )
        self._cancel_scope()

    def _cancel_scope(self) -> None:
        self._cancelled = True
        if self._scope is not None:
            self._scope.cancel()

    def _new_scope(self) -> trio.CancelScope:
        """Return a cancel scope for the next piece of work. After the grace period, it is usually cancelled."""
        self._scope = scope = trio.CancelScope()
        self._cleanup.seconds = math.inf
        # The outcome of a thread that has outlasted the grace period is carried out within the close timeout.
        self._cancelled = self._drain.grace_over.is_set() and not self.thread_calls.asked_to_stop
        if self._cancelled:
            scope.cancel()
        return scope

    def _may_start(self, received: Received[Any]) -> bool:
        """Return whether the handler may start. If the delivery was revoked or its lease expired, abandon it."""
        if received in self._in_flight.open and (self._keeper is None or not self._keeper.expired(received)):
            return True
        self._in_flight.abandon(received, FinalStatus.SUPERSEDED)
        return False

    async def _apply_outcomes(self, batch: Sequence[Handled]) -> None:
        """Compute the plan for each outcome and pass it on.

        At concurrency 1, wait until each delivery is settled or held, to preserve order. Cancellation: deliveries whose
        settlement was not sent stay unsettled.
        """
        batch = [*map(self._outcomes.checked, batch)]
        for handled in batch:
            answer = handled.before_breaker or handled.ending
            if isinstance(answer, RetryAfter) and answer.slow_down is not None:
                self._admission.slow_down(handled.received, answer.slow_down, answer.delay)
        self._end_report_unless_committing(handled.received for handled in batch)
        if self._subscription.on_dead_letter is not None:
            batch = [handled for handled in batch if await self._announce(handled)]

        ready: list[Settlement] = []
        unblocked: list[trio.Event] = []
        for handled in batch:
            received = handled.received
            if handled.postponed:
                self._postponer.postpone(received, cast("RetryAfter", handled.ending).delay)
                continue
            plan = self._outcomes.decide(handled)
            if plan.before:
                waits = isinstance(plan.before[0], Wait)
                if waits:
                    unblocked += self._submit(ready)
                    if not await self._reserve(received, self._hold):
                        continue
                conclude = None
                if self._pre_settlement.tentative(plan):
                    conclude = partial(self._outcomes.conclude, handled, plan)
                self._pre_settlement.start(Settlement(received, plan), conclude)
                if waits:
                    self._capacity.free_keys([received])
                elif self._serial and not self._may_be_overtaken(plan):
                    unblocked.append(self._capacity.unblocked(received))
                continue
            if plan.after:
                # The ready settlements go first, because their reservations may use up the room that this one needs.
                unblocked += self._submit(ready)
                if not await self._reserve(received, self._capacity.reserve_copy):
                    continue
            ready.append(Settlement(received, plan))
        unblocked += self._submit(ready)
        await self._until_unblocked(unblocked)

    def _may_be_overtaken(self, plan: Plan[Any]) -> bool:
        """Return whether the next call need not wait for a plan's publish, because a job's delayed copy goes behind."""
        return plan.line is FinalStatus.DELAYED and isinstance(self._subscription, OfJob)

    async def _announce(self, handled: Handled) -> bool:
        """Call `on_dead_letter` if this is a dead letter. Return False if it is cancelled, ending the delivery."""
        received = handled.received
        function = self._subscription.on_dead_letter
        if function is None:
            return True
        arguments = self._outcomes.dead_letter(handled)
        if arguments is None:
            return True

        self._pre_settlement.defer(received)
        self._current = (received,)
        try:
            with self._new_scope(), trio.move_on_after(_ON_DEAD_LETTER_LIMIT) as limit:
                try:
                    await function(*arguments)
                finally:
                    if AFTER_CALL.get(None) is not None:
                        await self._clean_up_call()  # noqa: ASYNC102 -- not a cancellation point
            if limit.cancelled_caught:
                raise trio.TooSlowError(f"it was cancelled after {_ON_DEAD_LETTER_LIMIT:g} s")
        except Exception as error:  # noqa: BLE001 -- its errors stop nothing
            self._raised.append(error)
            name_remedy(error)
            log.exception(
                "%s: on_dead_letter failed for %s, which does not keep it from being dead-lettered",
                self._subscription.name,
                describe(self._current),
                extra=fields_of(self._subscription.name, self._current),
            )

        self._current = ()
        if self._context.changed():
            await self._context.restore()
        if self._cancelled:
            await self._end_cancelled(received)
        return not self._cancelled

    async def _end_cancelled(self, received: Received[Any]) -> None:
        """End a delivery without a settlement. If that must not use an attempt, the link has to release it."""
        if received.counts:
            self._in_flight.abandon(received)
        else:
            await self._release([received])

    async def _until_unblocked(self, events: Sequence[trio.Event]) -> None:
        """Wait for these events from `Capacity.unblocked`, and restore the context variables for the next call."""
        for event in events:
            if event is events[0] or not event.is_set():  # a checkpoint for each delivery of a batch would be slow
                await event.wait()
        # Reporting may have called user code that sets variables, such as a log filter.
        if self._context.changed():
            await self._context.restore()

    def _submit(self, ready: list[Settlement]) -> list[trio.Event]:
        """Move the settlements in `ready` to the settler, and return the events that this worker must wait for."""
        if not ready:
            return []
        self._settler.submit(*ready)
        awaited = ready if self._awaits_settlement else [each for each in ready if each.received.commits]
        events = [self._capacity.unblocked(each.received) for each in awaited]
        ready.clear()
        return events

    async def _hold(self, received: Received[Any]) -> None:
        """Wait for room to hold a delivery during its delay. Cancellation: nothing is reserved."""
        if not self._capacity.can_hold and isinstance(self._subscription, OfJob):
            self._recorder.hold_filled()
        await self._capacity.hold(received)

    async def _reserve(self, received: Received[Any], take: Callable[[Received[Any]], Awaitable[None]]) -> bool:
        """Wait for capacity. Abandon the delivery and return False if it is revoked or the grace period ends."""
        self._current = (received,)
        with self._new_scope() as scope:
            await take(received)
        self._current = ()
        if scope.cancelled_caught:
            self._in_flight.abandon(received)
            return False
        return True

    async def _call(
        self, handler: Callable[[Any], Awaitable[object]], argument: Any, batch: Sequence[Received[Any]]
    ) -> tuple[object, Exception | None] | None:
        """Call the handler in a new scope. Return its result and exception, or None if it was cancelled."""
        called: tuple[object, Exception | None] | None = None
        self._current = batch
        with self._new_scope():
            called = await self._invoke(handler, argument, batch)
        self._current = self._members = ()
        return await self._unless_cancelled(called, batch)

    async def _invoke(
        self, handler: Callable[[Any], Awaitable[object]], argument: Any, batch: Sequence[Received[Any]]
    ) -> tuple[object, Exception | None]:
        """Return the handler's result and exception. Cancellation: an exception raised along with it is logged."""
        for received in batch:
            self._in_flight.start(received, self)
        self.since = self._capacity.now()
        self.in_handler = True
        try:
            try:
                return await self._wrapped(handler)(argument), None
            finally:
                self.in_handler = False
                if self._context.changed():
                    await self._clean_up_call()  # noqa: ASYNC102 -- not a cancellation point
        except Exception as error:  # noqa: BLE001 -- the policy handles any exception
            self._raised.append(error)
            return None, error
        except BaseExceptionGroup as group:
            self._raise_rest(group, batch)

    async def _clean_up_call(self) -> None:
        """Restore the context variables that a call has set, and run its `AFTER_CALL`. Cancellation: not raised here.

        The error from `AFTER_CALL` is raised unless the call is already ending with an exception.
        """
        keep_context()
        after_call = AFTER_CALL.get(None)
        error = None if after_call is None else after_call()
        await self._context.restore()
        if error is not None and sys.exception() is None:
            raise error

    def _wrapped(self, handler: Callable[[Any], Awaitable[object]]) -> Callable[[Any], Awaitable[object]]:
        """Wrap the handler in the time limit, the check of a job set, the breaker's reports, and limits' slots."""
        limited = self._with_time_limit(named_in_log(self._subscription.name, handler))
        checked = when_set_has_ended(limited, self._source, self._recorder)
        # The check waits for the server. The breaker must know of the call by then, or it would admit another.
        return self._with_slots(self._with_breaker(checked))

    def _with_slots(self, handler: Callable[[Any], Awaitable[object]]) -> Callable[[Any], Awaitable[object]]:
        """Make each call occupy a slot of the job's limits. A call in a thread is waited for, even if cancelled."""
        admission = self._admission
        if not admission.shares:
            return handler

        async def in_slots(argument: Any) -> object:
            admission.call_began()
            try:
                return await handler(argument)
            finally:
                try:
                    # This lets other tasks run. None of them may take the slot before a slow-down is noticed.
                    if self._context.changed():
                        await self._clean_up_call()  # noqa: ASYNC102 -- not a cancellation point
                finally:
                    admission.call_ended()

        return in_slots

    def _with_breaker(self, limited: Callable[[Any], Awaitable[object]]) -> Callable[[Any], Awaitable[object]]:
        """Report each call to the breaker, which must see the error of the time limit."""
        breaker = self._breaker
        if breaker is None:
            return limited

        async def reported(argument: Any) -> object:
            batch = self._current
            ticket = breaker.begin()
            self._charges = {}
            try:
                result = await limited(argument)
            except BaseException as error:
                # If a failed batch is handled again one by one, the breaker counts only those single calls.
                final = not (self._cancelled or self._isolates(batch))
                if final and isinstance(error, Exception) and breaker.breaker.matches(error):
                    self._charges = breaker.failed(ticket, batch, error)
                else:
                    breaker.end(ticket)
                raise
            acked = () if self._cancelled else self._acked(batch, result)
            if acked:
                breaker.succeeded(ticket, acked)
            else:
                breaker.end(ticket)
            return result

        return reported

    def _acked(self, batch: Sequence[Received[Any]], result: object) -> Sequence[Received[Any]]:
        """Return the deliveries that a handler's result shows to have succeeded."""
        if result is None or (type(result) is Ack and result is not SKIPPED):
            return batch
        return ()

    def _isolates(self, batch: Sequence[Received[Any]]) -> bool:  # noqa: ARG002 -- for overrides
        """Return whether an exception makes the worker call the handler again for each of these deliveries."""
        return False

    def _with_time_limit(self, handler: Callable[[Any], Awaitable[object]]) -> Callable[[Any], Awaitable[object]]:
        """Wrap the handler in the subscription's time limit."""
        name = self._subscription.name
        within = self._subscription.within
        if within is None:
            return handler

        async def limited(argument: Any) -> object:
            with trio.move_on_after(within):
                return await handler(argument)
            raise trio.TooSlowError(f"{name}: the handler was cancelled because it ran longer than within={within:g} s")

        return limited

    def _raise_rest(self, group: BaseExceptionGroup[BaseException], batch: Sequence[Received[Any]]) -> NoReturn:
        """Log the errors of a cancelled handler, and raise the rest of the group."""
        self._raised.append(group)
        errors, rest = group.split(Exception)
        if group.subgroup(NeverBegan) is None:
            self._log_error_after_cancellation(batch, errors)
        else:
            for received in batch:
                received.started = False
        # `rest` is not None, or the group would have been caught as an `Exception`.
        raise_bare(cast("BaseException", rest))

    async def _unless_cancelled(
        self, called: tuple[object, Exception | None] | None, batch: Sequence[Received[Any]]
    ) -> tuple[object, Exception | None] | None:
        """Return a handler's result and exception, or None if its scope was cancelled.

        A handler that swallows `Cancelled` therefore has no outcome.
        """
        failure = None
        if called is not None:
            _, failure = called
        try:
            await trio.lowlevel.checkpoint_if_cancelled()
        except trio.Cancelled:
            self._log_error_after_cancellation(batch, failure)
            raise
        if self._cancelled:
            self._log_error_after_cancellation(batch, failure)
            return None
        return called

    def _log_error_after_cancellation(self, batch: Sequence[Received[Any]], error: Exception | None) -> None:
        """Log the exception of a cancelled handler, to which the policy does not apply."""
        if error is not None:
            self._report.fail(error)
            self._report.handler_context().run(
                log.error,
                "%s: the handler for %s failed while it was being cancelled; no settlement is sent",
                self._subscription.name,
                describe(batch),
                exc_info=error,
                extra=fields_of(self._subscription.name, batch),
            )


class SingleWorker(Worker):
    """The worker of a `Subscription`, which calls the handler with one delivery at a time."""

    _subscription: Subscription[Any]

    def __init__(self, context: WorkerContext) -> None:
        super().__init__(context)
        self._handler = self._wrapped(self._subscription.handler)
        self._undecoded = self._subscription.decode is None and self._subscription.serial_by is None
        """Whether the handler gets deliveries as they arrive, because there is neither `decode` nor `serial_by`."""

    async def run(self) -> None:
        """Handle deliveries until the backlog ends. Raises `HandlerFailed`, and the link's errors."""
        self._set_up_context()
        backlog = self._backlog
        received = await backlog.receive()
        while received is not None:
            following: Received[Any] | None = None
            if self._drain.requested.is_set():
                await self._release([received])
            elif self._may_start(received):
                handling = self._handle(received, backlog)
                del received  # `_handle` may run for the worker's whole life, and must not keep this body in memory
                try:
                    following = await handling
                finally:
                    self._end_call()
            received = following or backlog.take() or await backlog.receive()

    async def _handle(self, received: Received[Any], backlog: Backlog) -> Received[Any] | None:  # noqa: PLR0915 -- inlined for speed
        """Handle this delivery, and further ones in the same scope for as long as each needs only a settlement.

        Return the delivery, if any, that was taken from the backlog but not started.
        """
        opened = self._in_flight.open
        plan_for = self._outcomes.plan
        keeper = self._keeper
        delivery = self._outcomes.decode(received)
        called: tuple[object, Exception | None] | None = None
        plan: Plan[Any] | None = None
        with self._new_scope():
            while isinstance(delivery, Delivery):
                # This repeats `_invoke`, to save a call for each delivery.
                called = plan = None
                self._current = (received,)
                self._in_flight.start(received, self)
                self.since = self._capacity.now()
                self.in_handler = True
                try:
                    try:
                        result = await self._handler(delivery)
                    finally:
                        self.in_handler = False
                        if self._context.changed():
                            await self._clean_up_call()  # noqa: ASYNC102 -- not a cancellation point
                except Exception as error:  # noqa: BLE001 -- the policy handles any exception
                    self._raised.append(error)
                    called = None, error
                    break
                except BaseExceptionGroup as group:
                    self._raise_rest(group, self._current)
                called = result, None
                await trio.lowlevel.checkpoint_if_cancelled()  # in case the handler swallowed `Cancelled`

                # An outcome that needs more than a settlement leaves the loop, for `_finish`.
                ending: Any = ACK if result is None else result
                if type(ending) not in _ALWAYS_VALID and not self._is_plain_retry(ending):
                    break
                plan = plan_for(ending, received.delivery)
                if not plan.plain or received.commits or ending is SKIPPED:
                    break
                if self._report.context is not None:
                    self._end_call()
                self._settler.submit(Settlement(received, plan))
                self._current = ()
                if self._awaits_settlement:
                    await self._capacity.unblocked(received).wait()

                if (following := backlog.take()) is None:
                    received = delivery = _IDLE  # an idle worker must not keep its last body in memory
                    following = await backlog.receive()
                if following is None or self._drain.requested.is_set():
                    return following
                if following not in opened or (keeper is not None and keeper.expired(following)):
                    return following  # `_may_start` abandons it
                received = following
                delivery = received.delivery
                if not self._undecoded or received.unreadable is not None or delivery.attempt > self._last_attempt:
                    delivery = self._outcomes.decode(received)

        if isinstance(delivery, Handled):
            await self._apply_outcomes([delivery])
        elif self._current:  # otherwise the grace period ended while the worker was idle
            await self._finish(received, called, plan)
        return None

    def _is_plain_retry(self, result: object) -> bool:
        """Return whether a handler's result is a retry to whose plan `Outcomes.decide` would add nothing."""
        if self._outcomes.records_retries:
            return False
        return type(result) is Retry or (type(result) is RetryAfter and result.counted and result.slow_down is None)

    async def _finish(
        self, received: Received[Any], called: tuple[object, Exception | None] | None, plan: Plan[Any] | None
    ) -> None:
        """Apply the result or exception of a handler call that has left the fast path of `_handle`."""
        self._current = ()
        called = await self._unless_cancelled(called, [received])
        if called is None:
            await self._end_cancelled(received)
            return

        result, failure = called
        if failure is not None:
            (handled,) = self._outcomes.failed([received], failure, self._charges)
        elif result is None or is_outcome(result):
            handled = Handled(received, result or ACK, None, plan, postponed=is_postponement(result))
        else:
            (handled,) = self._outcomes.invalid_result([received], result)
        await self._apply_outcomes([handled])
        if received.rolled_back is not None:
            await self._apply_outcomes(self._outcomes.after_rollback(received))
        elif result is SKIPPED:
            self._recorder.skipped(received.delivery)
