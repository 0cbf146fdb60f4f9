"""The link actor: attaches a link, starts the tasks that use it, and reports what `actors.state` needs to know.

A *link session* lasts from one attach to its detach. Many tasks share its link, and stopping them all at once would
lose the outcomes of finished handlers. So the tasks form a pipeline, whose stages close in order, each when its senders
are done:

1. The intake receives deliveries into the backlog. When it stops, it releases those that have not started.
2. The workers call the handler.
3. The pre-settlement carries out any wait or publish that must precede a settlement.
4. The settler sends the settlements.
5. The confirmer waits until the broker has read them, on links where they get no reply.

The subscription says when the intake stops, through `carry_out`:

* A drain stops it at once. Handlers that still run when the grace period ends are cancelled, except that
  threads are waited for.
* A pause stops it only once every started delivery is settled, and no handler starts meanwhile. A resume before then
  keeps the session. So does a pause on a link that cannot return its deliveries without harm.
* An open breaker acts as a pause does. Each *probe*, the one delivery that the breaker tries, then has a session with
  room for one delivery, because some brokers count every release.

Crash isolation (`actors.admission.isolation`) also ends the session, and so does a long wait for a limit. None of
these is a restart.

For example, at concurrency 2, the handlers of A and B are running and C is in the backlog when a drain begins with a
grace period of 15 s. C is released at once. A returns after 3 s, and is acknowledged. B is cancelled after 15 s, and
stays unsettled. The remaining stages close, the link detaches, and `run` returns `SessionEnd.DRAINED`.

Mailboxes: `SettlementBatch`, served by the actor's settler task (`actors.delivery.settler`), and one for `LeasesLost`
and `Cancellations`. That has a task of its own, because a settlement can take long.

Restart rule: the tasks of a link session, including its lease keeper and dead-letter publisher, fail together. After a
transient failure the subscription starts a new session with backoff, within the runtime's restart limits. Any other
error stops the runtime. A link that `keeps_leases` does not fail in an outage; see `actors.delivery.lease_keeper`.

A failed session does not wait for handlers in threads; see `actors.delivery.stragglers`.

Cancellation: deliveries in flight are recorded as unsettled, or as unknown if their settlement was being sent. Closing
the link returns them to the broker.
"""

import math
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import Any, Final

import trio

from actors.admission.isolation import QUIET, WIND_DOWN
from actors.calling.threads import HandlerThreads
from actors.delivery.backlog import Backlog, RateLimitedBacklog
from actors.delivery.caller import Caller
from actors.delivery.capacity import Capacity
from actors.delivery.claim_ahead import ClaimAhead
from actors.delivery.confirmer import Confirmer
from actors.delivery.dead_letter_publisher import DeadLetterPublisher
from actors.delivery.decoding import Decoder
from actors.delivery.in_flight import InFlight
from actors.delivery.intake import Intake, SessionParts
from actors.delivery.lease_keeper import LeaseKeeper
from actors.delivery.limited_backlog import LimitedBacklog
from actors.delivery.messages import AwaitingConfirmation, Cancellations, LeasesLost, SettlementBatch
from actors.delivery.postponer import Postponer
from actors.delivery.pre_settlement import PreSettlement
from actors.delivery.progress import watch_progress
from actors.delivery.serial import SerialKeys
from actors.delivery.services import Services
from actors.delivery.settler import SettlementRetrier, Settler
from actors.delivery.suspect_intake import SuspectIntake
from actors.delivery.worker_context import WorkerContext
from actors.delivery.worker_pool import WorkerPool
from actors.reporting.recorder import LOGGED_AT_ONCE
from actors.state import Decision, SessionEnd, SessionFacts
from actors.subscription import BatchSubscription, claims_ahead, in_flight_limit
from actors.supervision.supervisor import TRANSIENT
from links.abc import LINK, ConnectionState, Link, Received, SettlementMode, log, log_fields
from links.errors import LinkError
from settlement.circuit import Phase
from settlement.groups import leaves
from settlement.ledger import FinalStatus

HEALTHY_AFTER: Final = 60.0
"""Seconds after which an idle link counts as healthy."""
LONG_WAIT: Final = 60.0
"""Seconds after which deliveries without a lease go back to the broker if a limit has let none of them start."""
_LOST: Final = "%s: the lease of delivery %s was lost, so its processing is cancelled. "
_LOST_IN_THREAD: Final = (
    "%s: the lease of delivery %s was lost, but its handler runs on in a thread and can still have effects, until it "
    "returns or calls trio.from_thread.check_cancelled(). "
)
_LOST_WHILE_SETTLING: Final = "%s: the lease of delivery %s was lost before its outcome could be applied. "
_OUTCOME_IGNORED: Final = "Its outcome will be ignored. "
_OUTCOME_OFFERED: Final = "Its outcome counts only if no other consumer has taken the message by then. "
_AFTER_LOSS: Final = (
    "Unless the message was deleted, it may be handled again. If this recurs while the broker is reachable, use a "
    "longer lease and check that no handler blocks the event loop"
)


class LinkActor:
    """One link session, from attach to detach. With `isolated`, or for a probe, it has room for one delivery.

    `changed` is called when `facts` have changed. `failing` is called at once if the link fails while handlers are
    running, because they may be slow to end.
    """

    _session: SessionParts
    """The parts of the session. Set when the link is attached."""
    _intake: Intake
    """The receiving side of the session. Set when the link is attached."""
    _incoming: trio.MemoryReceiveChannel[LeasesLost | Cancellations]
    """The lease keeper's messages. Set when a link that has leases is attached."""

    def __init__(
        self, services: Services, changed: Callable[[], None], failing: Callable[[LinkError], None], *, isolated: bool
    ) -> None:
        self._services = services
        self._subscription = services.subscription
        self._drain = services.drain
        self._changed = changed
        self._failing = failing
        self._failed = False
        self._isolated = isolated
        self._for_probe = services.throttle.phase is Phase.PROBING and services.throttle.postpones
        subscription = services.subscription
        if isolated or self._for_probe:
            self._size = 1
            self._limit = 1
        else:
            self._size = subscription.size if isinstance(subscription, BatchSubscription) else 1
            self._limit = in_flight_limit(subscription)
        self._pool = WorkerPool(services)
        self._in_flight: InFlight | None = None
        self._pre_settlement: PreSettlement | None = None
        self._end_when_finished: SessionEnd | None = None
        """Why the session is to end once its started deliveries are settled, or None if it is to go on."""
        self._end_requested = trio.Event()
        self._unused = trio.CancelScope()
        """The scope in which a first session waits for `Link.until_used`."""
        self._workers_ended = trio.Event()
        """Set when the last worker has ended, unless a drain is the reason."""

    # --- reports; any thread may use `count`

    def count(self) -> int:
        """Return the number of deliveries that have no final status yet."""
        return 0 if self._in_flight is None else self._in_flight.count()

    @property
    def facts(self) -> SessionFacts:
        """The facts about this session from which the subscription's state is decided. The link must be attached."""
        intake = self._intake
        return SessionFacts(intake.activity, self._for_probe, self._session.can_detach, intake.end, self.cannot_receive)

    @property
    def keeps_leases(self) -> bool:
        """Whether the link stays attached during an outage. The link must be attached."""
        return self._session.keeps_leases

    @property
    def cannot_receive(self) -> bool:
        """Whether the link stays attached although it, or its broker's connection, is failing. It must be attached."""
        is_connected = self._subscription.source.broker.state is ConnectionState.UP
        return self.keeps_leases and (self._intake.failures.is_lasting or not is_connected)

    @property
    def publishing(self) -> bool:
        """During a drain, whether a delivery still has to be published before it is settled."""
        return self._pre_settlement is not None and self._pre_settlement.busy

    @property
    def pool(self) -> WorkerPool:
        """The session's workers."""
        return self._pool

    def was_busy_since(self, time: float) -> bool:
        """Return whether a delivery has been in flight since `time`, on trio's clock."""
        if self._in_flight is None:
            return False
        capacity = self._in_flight.capacity
        return capacity.taken > 0 or capacity.last_freed >= time

    def has_received_since(self, time: float) -> bool:
        """Return whether a delivery has arrived since `time`, on trio's clock, or the link has attached."""
        return self._in_flight is not None and self._in_flight.capacity.last_arrival > time

    def carry_out(self, decision: Decision) -> None:
        """Stop receiving if and when `actors.state.decide` says so."""
        if decision.end_now is not None:
            self._intake.stop(decision.end_now)
        if decision.end_when_finished is not self._end_when_finished:
            self._end_when_finished = decision.end_when_finished
            self._end_requested.set()
        if decision.end_now is not None or decision.end_when_finished is not None:
            self._unused.cancel()

    # --- the session

    async def run(self, attached: Callable[[], None], progressed: Callable[[], None], gate: trio.Event) -> SessionEnd:
        """Attach, wait for `gate`, process deliveries, detach, and return why the session has ended.

        Calls `attached` once, and `progressed` whenever deliveries arrive and after `HEALTHY_AFTER` seconds. Raises
        the link's errors and `HandlerFailed`.
        """
        subscription = self._subscription
        recorder = self._services.recorder
        link: Link[Any] | None = None
        try:
            async with subscription.source.attach(
                subscription.name,
                self._lost,
                self._drain.step_timeout,
                subscription.policy,
                limit=self._limit,
                size=self._size,
            ) as link:
                await trio.lowlevel.checkpoint_if_cancelled()  # a pause or a drain may have overtaken the attach
                reader = self._prepare(link)
                link.degraded = partial(self._link_degraded, link)
                attached()
                try:
                    if gate.is_set() or await self._until_needed(link):
                        await self._use(link, reader, progressed, gate)
                finally:
                    self._session.in_flight.close()
                    link.degraded = lambda _operation, _reason: None  # nobody would withdraw a later report
        finally:
            # If its reports were withdrawn sooner, health would be clean while a link that has failed is closing.
            recorder.link_closed(link)
            self._pool.forget_workers()
            self._pre_settlement = None  # It would keep this session in a reference cycle.
        return self._intake.end or SessionEnd.ISOLATED

    async def _use(
        self, link: Link[Any], reader: Decoder | SerialKeys, progressed: Callable[[], None], gate: trio.Event
    ) -> None:
        """Wait for `gate` and process deliveries, unless the link breaks first."""
        async with trio.open_nursery() as nursery:
            self._start(nursery, "link watcher", self._reporting_failure, link.until_broken)
            await gate.wait()
            if self._end_when_finished is not None:
                self._end(self._end_when_finished)
            else:
                await self._consume(reader, progressed)
            nursery.cancel_scope.cancel()

    async def _until_needed(self, link: Link[Any]) -> bool:
        """Wait until the first session's link is used or breaks. Return False if the session is stopped meanwhile.

        A test of an app uses few of its jobs, and starting the tasks of all the others would be most of its cost.
        """
        if not self._services.admission.applies:
            with self._unused:
                await link.until_used()
        return not self._unused.cancelled_caught or self._intake.end is None

    def _link_degraded(self, link: Link[Any], operation: str, reason: str | None) -> None:
        self._services.recorder.link_degraded(link, operation, reason)
        if operation == LINK and reason is None:
            self._intake.failures.clear()

    def _prepare(self, link: Link[Any]) -> Decoder | SerialKeys:
        """Create the session's parts, and return the object whose `read` gives workers their decoded deliveries."""
        services = self._services
        subscription = self._subscription
        source = self._subscription.source
        capacity = Capacity(self._limit, services.timer, source.held)
        status = FinalStatus.REFUSED if source.at_most_once else FinalStatus.UNSETTLED
        self._in_flight = InFlight(link, capacity, services.recorder, status)
        keeper = None
        if source.lease is not None:
            mailbox, self._incoming = trio.open_memory_channel[LeasesLost | Cancellations](math.inf)
            keeper = LeaseKeeper(
                subscription.name,
                source.lease,
                source,
                self._in_flight,
                services.blocking,
                link_actor=mailbox,
            )

        decoder = Decoder(subscription, lambda: link.counts_crashes)
        keys = None
        if not isinstance(subscription, BatchSubscription) and subscription.serial_by is not None:
            keys = SerialKeys(subscription.serial_by, decoder)
        backlog = self._new_backlog(link, self._in_flight, keys)
        if keys is not None:
            capacity.free_keys = backlog.free_keys

        ahead = None
        if link.takes_extra_slots and claims_ahead(subscription) and not (self._isolated or services.admission.applies):
            ahead = ClaimAhead(
                link, self._in_flight, backlog, subscription.concurrency, subscription.policy.max_attempts
            )
            link.use_extra_slots(ahead)
        self._session = SessionParts(
            link,
            source,
            self._in_flight,
            backlog,
            keeper,
            self._pool,
            self._size,
            self._for_probe,
            self._isolated,
            ahead,
        )
        services.throttle.postpones = self._session.can_detach and source.refunds
        services.throttle.needs_consumer = link.needs_consumer
        intake = Intake if subscription.policy.max_attempts is None else SuspectIntake
        self._intake = intake(services, self._session, self._changed)
        return keys or decoder

    def _new_backlog(self, link: Link[Any], in_flight: InFlight, keys: SerialKeys | None) -> Backlog:
        """Create the backlog. Under a rate limit, this may also lower the number of slots until more are needed."""
        rate = self._subscription.rate
        source = self._subscription.source
        throttle = self._services.throttle
        admission = self._services.admission
        if admission.applies:
            return LimitedBacklog(self._services, link, in_flight, min(self._size, self._limit), keys)
        if rate is None:
            return Backlog(spreads=link.spreads, throttle=throttle, batch_size=min(self._size, self._limit), keys=keys)
        if source.settles is SettlementMode.TOGETHER and (
            source.lease is None or "priority" in source.broker.job_options
        ):
            # A delivery that waits here can time out without a lease, and keeps its place before more urgent messages.
            # Start with one second's worth.
            in_flight.capacity.limit = min(self._limit, self._size * math.ceil(rate / self._size))
        starved = partial(in_flight.capacity.grow, self._size, self._limit)
        return RateLimitedBacklog(throttle, starved, in_flight.open, keys)

    def _start(self, nursery: trio.Nursery, role: str, task: Callable[..., Awaitable[object]], *arguments: Any) -> None:
        nursery.start_soon(task, *arguments, name=self._services.task_name(role))

    async def _consume(self, reader: Decoder | SerialKeys, progressed: Callable[[], None]) -> None:
        """Process deliveries until the session ends, beside the background tasks that run until they are cancelled."""
        services = self._services
        session = self._session
        services.timer.start()
        dead_letters = DeadLetterPublisher(
            services.publishers,
            session.in_flight,
            session.keeper,
            services.recorder,
            self._drain,
            return_refused=session.link.broker_dead_letters,
        )
        async with trio.open_nursery() as background:
            self._start(background, "dead-letter publisher", dead_letters.run)
            if session.keeper is not None:
                self._start(
                    background, "lease keeper", self._reporting_failure, partial(session.keeper.run, session.link)
                )
                self._start(background, "lost leases and cancellations", self._serve_mailbox)
                if session.link.has_heartbeat:
                    beat = partial(session.keeper.run_heartbeat, session.link)
                    self._start(background, "heartbeat", self._reporting_failure, beat)
            self._start(background, "backlog", session.backlog.run)
            if session.ahead is not None:
                self._start(background, "waiting jobs", session.ahead.run)
            if isinstance(session.backlog, LimitedBacklog):
                release_missed = partial(session.backlog.release_missed, self._intake.release)
                self._start(background, "missed turns", self._reporting_failure, release_missed)
                if session.keeper is None and not session.link.releases_freely:
                    self._start(background, "long waits", self._end_long_wait, session.backlog)
            self._start(background, "wind-down", self._wind_down)
            self._start(background, "grace period", self._end_grace_period)
            self._start(background, "idle timer", _report_idle_progress, progressed)
            if self._subscription.stuck_after is not None:
                self._start(background, "progress watcher", watch_progress, services, session, self._intake)
            with trio.CancelScope() as pipeline:
                self._start(background, "last settlements", self._limit_last_settlements, pipeline)
                await self._work(reader, dead_letters, progressed, background)
            background.cancel_scope.cancel()

    async def _work(
        self,
        reader: Decoder | SerialKeys,
        dead_letters: DeadLetterPublisher,
        progressed: Callable[[], None],
        background: trio.Nursery,
    ) -> None:
        """Run the pipeline from the intake to the confirmer, until each of its stages has closed."""
        services = self._services
        subscription = self._subscription
        session = self._session
        link = session.link
        in_flight = session.in_flight
        backlog = session.backlog
        serial = subscription.concurrency == 1
        source = subscription.source
        recorder = services.recorder

        to_confirmer, unconfirmed = trio.open_memory_channel[AwaitingConfirmation](math.inf)
        gather: Callable[[SettlementBatch], Awaitable[None]] | None
        gather = backlog.gather if isinstance(backlog, LimitedBacklog) and link.spreads and not serial else None
        if session.ahead is not None:
            gather = session.ahead.gather
        settler = Settler(
            link,
            in_flight,
            recorder,
            self._drain,
            to_confirmer,
            mode=source.settles,
            serial=serial,
            gather=gather,
            ahead=session.ahead,
        )
        if session.ahead is not None:
            self._start(background, "finished jobs", settler.send_at_cancellation, session.ahead)
        self._pre_settlement = pre_settlement = PreSettlement(link, in_flight, settler, services.timer, dead_letters)
        postponer = Postponer(
            source,
            subscription.policy,
            in_flight,
            backlog,
            pre_settlement,
            settler,
            returns=services.throttle.postpones,
        )
        context = WorkerContext(
            services,
            in_flight,
            backlog,
            session.keeper,
            read=reader.read,
            threads=HandlerThreads(services.task_name("handler thread"), is_serial=self._subscription.concurrency == 1),
            pre_settlement=pre_settlement,
            postponer=postponer,
            settler=settler,
            release=self._intake.release,
            awaits_settlement=serial and not link.pipelines,
            ahead=session.ahead,
        )

        async def run_workers() -> None:
            try:
                await self._pool.run(context, min(self._size, self._limit))  # a larger batch could never fill
            except BaseException:
                in_flight.abort_transactions()
                raise
            pre_settlement.close()
            # Deliveries are left if the throttle held them back before crash isolation, or if they have since been
            # postponed into the backlog.
            if backlog:
                await self._intake.release(backlog.take_all())
            if not self._drain.requested.is_set():
                self._workers_ended.set()

        try:
            async with trio.open_nursery() as nursery:
                self._start(nursery, "worker pool", run_workers)
                self._start(nursery, "pre-settlement", pre_settlement.run)
                self._start(nursery, "settler", self._reporting_failure, settler.run)
                if link.proves:
                    confirm = partial(Confirmer(link, in_flight).run, unconfirmed)
                    self._start(nursery, "confirmer", self._reporting_failure, confirm)
                try:
                    await self._reporting_failure(partial(self._intake.run, progressed, postponer))
                except BaseException:
                    # trio would cancel the nursery too, but would leave the tasks' frames in a reference cycle.
                    nursery.cancel_scope.cancel()
                    raise
        finally:
            pre_settlement.cancel_all()

    async def _reporting_failure(self, uses_link: Callable[[], Awaitable[object]]) -> None:
        """Run a task that uses the link. Report the first transient failure at once if handlers are running."""
        try:
            await uses_link()
        except Exception as error:
            if self._pool.running and not self._failed:
                first = leaves(error)[0]
                if isinstance(first, TRANSIENT):
                    self._failed = True
                    self._failing(first)
                    self._leave_stragglers()
            raise

    def _leave_stragglers(self) -> None:
        """Let the failed session end without waiting for its threads, if `actors.delivery.stragglers` allows that."""
        subscription = self._subscription
        is_serial = not isinstance(subscription, BatchSubscription) and subscription.serial_by is not None
        if is_serial or subscription.source.settles is SettlementMode.ALONE:
            return
        if count := self._pool.leave_stragglers():
            log.warning(
                "%s: %d handler(s) run on in threads although their link has failed, and keep their slots. Their "
                "outcomes will be ignored, and their messages can be handled again meanwhile. To let them stop "
                "sooner, call trio.from_thread.check_cancelled() between their steps",
                subscription.name,
                count,
                extra=log_fields(subscription.name),
            )

    # --- ending

    def _end(self, end: SessionEnd) -> None:
        self._intake.stop(end)
        self._changed()

    async def _wind_down(self) -> None:
        """Stop the intake once the started deliveries are settled, if a pause or the breaker still asks for that."""
        while True:
            await self._end_requested.wait()
            self._end_requested = trio.Event()
            while self._end_when_finished is not None and self._intake.unfinished:
                await self._session.in_flight.capacity.changed()
            if self._end_when_finished is not None:
                self._end(self._end_when_finished)

    async def _limit_last_settlements(self, pipeline: trio.CancelScope) -> None:
        """Cancel the pipeline once its held delays and failing settlements have had `WIND_DOWN` seconds to end.

        A link that keeps its leases has that time anew after an outage, which must not discard a handler's outcome.
        """
        await self._workers_ended.wait()
        broker = self._subscription.source.broker
        deadline = trio.current_time() + WIND_DOWN
        while trio.current_time() < deadline:
            await trio.sleep_until(min(trio.current_time() + QUIET, deadline))
            is_connected = broker.state is ConnectionState.UP
            if self.keeps_leases and (self._session.in_flight.is_sending or not is_connected):
                deadline = trio.current_time() + WIND_DOWN
        pipeline.cancel()

    async def _end_long_wait(self, backlog: LimitedBacklog) -> None:
        """End the session if a limit keeps its deliveries waiting for long, because they have no lease to renew.

        A broker would time them out. Only detaching also returns those in the link's buffer.
        """
        while self._intake.end is None:
            await trio.sleep(LONG_WAIT / 4)
            is_idle = self._intake.end is None and not (self._intake.unfinished or self._isolated or self._for_probe)
            is_held = backlog.held_for >= LONG_WAIT and self._services.admission.waiting_for is not None
            if is_idle and is_held and self._session.can_detach:
                self._services.admission.expects_work = True
                self._end(SessionEnd.LIMITED)

    async def _end_grace_period(self) -> None:
        await self._drain.grace_over.wait()
        self._session.in_flight.interrupt()
        for caller in self._pool.callers:
            caller.stop()

    # --- lost and cancelled deliveries

    def _lost(self, received: Received[Any], status: FinalStatus = FinalStatus.UNSETTLED) -> None:
        """End a delivery that the broker has taken back. The link calls this; see `links.abc.Lost`."""
        if self._in_flight is None:
            return
        if status is FinalStatus.CANCELLED:
            self._cancel(self._in_flight, received)
        else:
            self._in_flight.lose(status, received)
        self._free_ended([received])

    async def _serve_mailbox(self) -> None:
        async for message in self._incoming:
            if isinstance(message, LeasesLost):
                self._supersede(message)
            else:
                self._cancel(self._session.in_flight, *message.deliveries)
            self._free_ended(message.deliveries)
            del message  # or its bodies would stay in memory until the next one arrives

    def _free_ended(self, deliveries: Iterable[Received[Any]]) -> None:
        """Free the slots of those deliveries that have ended while they were waiting for their `serial_by` keys.

        A worker frees any other slot when it takes the delivery. These would keep the idle workers from getting other
        messages, for as long as their keys are in use.
        """
        in_flight = self._session.in_flight
        if ended := self._session.backlog.take_from_keys(each for each in deliveries if each not in in_flight.open):
            in_flight.capacity.free(ended, released=True)

    @staticmethod
    def _cancel(in_flight: InFlight, *deliveries: Received[Any]) -> None:
        """Stop the handlers of cancelled deliveries, and end those that have not started.

        One whose handler has ended is left to its settlement, so that `on_dead_letter` can cancel its own set.
        """
        for received in deliveries:
            holder = in_flight.holder_of(received)
            if not received.started:
                in_flight.lose(FinalStatus.CANCELLED, received)
            elif isinstance(holder, Caller) and holder.in_handler and holder.withdraw(received):
                in_flight.cancelled.add(received)

    def _supersede(self, message: LeasesLost) -> None:
        """Stop the work on deliveries whose leases are lost, unless a settlement will decide."""
        in_flight = self._session.in_flight
        name = self._subscription.name
        finished = {each for each in message.deliveries if isinstance(in_flight.holder_of(each), SettlementRetrier)}
        if message.confirmed:
            lost = [each for each in message.deliveries if in_flight.lose(FinalStatus.SUPERSEDED, each)]
        else:
            lost = [stopped for each in message.deliveries for stopped in self._expire(each)]
        message.done.set()
        in_threads = self._pool.deliveries_in_threads()
        for received in lost[:LOGGED_AT_ONCE]:
            text = _LOST_WHILE_SETTLING if received in finished else _LOST
            if received in in_threads:
                text = _LOST_IN_THREAD + (_OUTCOME_OFFERED if received in in_flight.open else _OUTCOME_IGNORED)
            text += _AFTER_LOSS
            log.warning(text, name, received.delivery.id, extra=log_fields(name, received.delivery))
        if more := len(lost[LOGGED_AT_ONCE:]):
            log.warning("%s: %d more lease(s) were lost at the same time", name, more, extra=log_fields(name))

    def _expire(self, received: Received[Any]) -> Sequence[Received[Any]]:
        """Stop the work on a delivery whose lease has run out by the local clock. Return the deliveries to report."""
        in_flight = self._session.in_flight
        holder = in_flight.holder_of(received)
        if self.keeps_leases and isinstance(holder, Caller):
            return holder.lapse(received)
        return [received] if in_flight.expire(received, lapses=self.keeps_leases) else []


async def _report_idle_progress(progressed: Callable[[], None]) -> None:
    await trio.sleep(HEALTHY_AFTER)
    progressed()
