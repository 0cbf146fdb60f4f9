"""The link actor: attaches a link, feeds its deliveries to the workers, and settles their outcomes.

Mailbox: `SettlementBatch`, served by the actor's settler task (`actors.session.settler`).

Restart rule: the tasks of a link session, including its lease keeper and dead-letter publisher, fail together. After a
transient failure the subscription starts a new session with backoff, within the runtime's restart limits. Any other
error stops the runtime.

A drain closes the stages in order, each when its senders are done: backlog, workers, pre-settlement, settler,
confirmer. A pause ends the session in the same way, but only once every started delivery is settled. A stopped link
cannot receive again, so stopping it earlier would make a resume wait for the slowest handler. Crash isolation
(`actors.supervision.isolation`) also ends the session. An open breaker ends it as a pause does, and each probe then
has a session with room for one delivery, because some brokers count every release. None of these is a restart.

Cancellation: deliveries in flight are recorded as unsettled, or as unknown if their settlement was being sent. Closing
the link returns them to the broker.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence
from enum import Enum, auto
from functools import partial
from typing import Any, Final

import attrs
import trio

from actors.messages import AwaitingConfirmation
from actors.reporting.blocking import BlockingWatch
from actors.reporting.recorder import LedgerRecorder
from actors.session.attach import attach
from actors.session.backlog import Backlog, RateLimitedBacklog
from actors.session.batch_worker import BatchWorker
from actors.session.collector import BatchCollector
from actors.session.confirmer import Confirmer
from actors.session.dead_letter_publisher import DeadLetterPublisher
from actors.session.decoding import Decoder
from actors.session.in_flight import InFlight
from actors.session.lease_keeper import LeaseKeeper
from actors.session.postponer import Postponer
from actors.session.pre_settlement import PreSettlement
from actors.session.prober import probe
from actors.session.progress import Load, watch_progress
from actors.session.serial import SerialKeys
from actors.session.settler import Settler
from actors.session.worker import SingleWorker, Worker, WorkerContext
from actors.state import Cause, StateMachine
from actors.subscription import AnySubscription, BatchSubscription, in_flight_limit
from actors.supervision.breaker import BreakerMember
from actors.supervision.delay_timer import DelayTimer
from actors.supervision.drain import Drain
from actors.supervision.isolation import QUIET, WIND_DOWN, Isolation, split
from actors.supervision.publishing import Publishers
from actors.supervision.restart_policy import backoff
from actors.supervision.supervisor import TRANSIENT
from actors.supervision.throttle import Throttle
from links.abc import Link, Received, SettlementMode, log, log_fields
from links.errors import LinkBroken, LinkError, OperationFailed
from settlement.circuit import Phase
from settlement.delivery import Delivery
from settlement.groups import leaves
from settlement.ledger import FinalStatus

__all__ = ["Ending", "LinkActor", "Services"]

MAX_RECEIVE_FAILURES: Final = 5
"""Consecutive `receive` failures after which the link closes and its restart policy applies."""

HEALTHY_AFTER: Final = 60.0
"""Seconds after which an idle link counts as healthy."""


class Ending(Enum):
    """Why a session ended, if it did not fail.

    Attributes:
        DRAINED: The runtime is draining.
        PAUSED: The subscription was paused.
        TRIPPED: The breaker opened.
        PROBED: It had room for one delivery, for a probe, and the breaker needs no more probes.
        SUSPECT: It released a suspect, so the next session must have room for only one delivery.
        ISOLATED: It has no more suspects to handle.
    """

    DRAINED = auto()
    PAUSED = auto()
    TRIPPED = auto()
    PROBED = auto()
    SUSPECT = auto()
    ISOLATED = auto()


_WINDING_DOWN: Final = {Ending.PAUSED: Cause.PAUSING, Ending.TRIPPED: Cause.TRIPPING}


@attrs.frozen
class Services:
    """What a subscription's link sessions share.

    Attributes:
        subscription: The user's declaration.
        recorder: The subscription's ledger.
        publishers: The subscription's publishers.
        timer: The subscription's delay timer.
        drain: The shutdown state.
        throttle: The pause switch and rate limit.
        isolation: The turns that subscriptions take to handle a suspect.
        state: The subscription's state, which an attached session keeps current.
        blocking: Warns of a blocked event loop.
        breaker: The subscription's part in its breaker, if it has one.
    """

    subscription: AnySubscription
    recorder: LedgerRecorder
    publishers: Publishers
    timer: DelayTimer
    drain: Drain
    throttle: Throttle
    isolation: Isolation
    state: StateMachine
    blocking: BlockingWatch
    breaker: BreakerMember | None = None


class LinkActor:
    """One link session, from attach to detach. With `isolated`, or for a probe, it has room for one delivery.

    `failing` is called at once if the link fails while handlers are running, because they may be slow to end.
    """

    _link: Link[Any]
    """Set when attached."""

    def __init__(self, services: Services, failing: Callable[[LinkError], None], *, isolated: bool) -> None:
        self._services, self._failing, self._failed = services, failing, False
        self._subscription = subscription = services.subscription
        self._drain, self._throttle = services.drain, services.throttle
        self._isolated = isolated
        source = subscription.source
        self._for_probe = self._throttle.phase is Phase.PROBING and self._throttle.postpones
        single = isolated or self._for_probe
        size = subscription.size if isinstance(subscription, BatchSubscription) and not single else 1
        limit = 1 if single else in_flight_limit(subscription)
        self._size = size
        default_status = FinalStatus.REFUSED if source.at_most_once else FinalStatus.UNSETTLED
        held = source.held if isinstance(source.held, int) else None  # an older transport may use this name itself
        self.in_flight = InFlight(limit, services.recorder, services.timer, default_status, held)
        self.in_flight.last_attempt = subscription.policy.max_attempts or math.inf
        self._keeper = None
        if source.lease is not None:
            self._keeper = LeaseKeeper(
                subscription.name, source.lease, source.renewal, self.in_flight, services.blocking
            )
        self._activity = Cause.ALONE if isolated else Cause.RECEIVING
        """What the session does, unless a pause, the breaker or a drain overrides it."""
        self._ending: Ending | None = None
        """Set when the session decides to stop receiving."""
        self._intake = trio.CancelScope()
        """The scope of whatever fills the backlog."""
        self._suspects: Sequence[Received[Any]] = ()
        self._backlog: Backlog | None = None
        self._unstarted: Sequence[Received[Any]] = ()
        """Deliveries that were taken out of the workers' reach, and are about to be released."""
        self._workers: list[Worker] = []
        self._pre_settlement: PreSettlement | None = None

    @property
    def publishing(self) -> bool:
        """During a drain, whether a delivery still has to be published before it is settled."""
        return self._pre_settlement is not None and self._pre_settlement.busy

    @property
    def oldest_handler(self) -> float | None:
        """The seconds for which the longest-running handler has run, if any is running. Any thread may read this."""
        since = min((worker.since for worker in self._workers if worker.in_handler), default=None)
        return None if since is None else max(self.in_flight.now() - since, 0.0)

    # --- the state

    def update_state(self) -> None:
        """Act on a pause, the breaker or a drain, and set the subscription's state. The session must be attached."""
        if self._failed:
            return
        phase = self._throttle.phase
        if self._for_probe and self._ending is None and phase is not Phase.PROBING:
            self._link.stop()  # now, or the probe's settlement would make room for another delivery
            self._ending = Ending.TRIPPED if phase is Phase.OPEN else Ending.PROBED
            if self._ending is Ending.PROBED and self._backlog and self._subscription.concurrency > 1:
                self._unstarted = self._backlog.take_all()  # a long job would keep the other workers idle
            self._intake.cancel()
        self._services.state.enter(self._cause())

    def _cause(self) -> Cause:
        throttle, ending = self._throttle, self._detaching or self._ending
        if self._drain.requested.is_set():
            return Cause.DRAINING
        if ending in _WINDING_DOWN:
            return _WINDING_DOWN[ending]
        if throttle.paused:
            return Cause.PAUSED_ATTACHED
        if throttle.phase is Phase.OPEN:
            return Cause.TRIPPED_ATTACHED
        if throttle.phase is Phase.PROBING or ending is Ending.PROBED:
            return Cause.PROBING
        recovering = throttle.phase is Phase.RECOVERING and self._activity is Cause.RECEIVING
        return Cause.RECOVERING if recovering else self._activity

    def _end(self, ending: Ending) -> None:
        """Stop filling the backlog."""
        self._ending = ending
        self._intake.cancel()
        self.update_state()

    @property
    def _can_detach(self) -> bool:
        return self._link.detaches_on_pause and not self._subscription.source.at_most_once

    @property
    def _detaching(self) -> Ending | None:
        """The reason to detach once the started deliveries are settled, if there is one."""
        if self._throttle.paused and self._can_detach:
            return Ending.PAUSED
        return Ending.TRIPPED if self._throttle.tripped else None

    @property
    def _running_handlers(self) -> int:
        return sum(worker.in_handler for worker in self._workers)

    def _unfinished(self, backlog: Backlog) -> int:
        """Count the deliveries that a worker has taken and that still have their slots."""
        return self.in_flight.taken - len(backlog) - len(self.in_flight.aside) - len(self._suspects)

    def _load(self, backlog: Backlog) -> Load | None:
        probing = len(self._workers) > self._subscription.concurrency  # the others wait for it
        idle_workers = 0 if probing else backlog.idle_workers
        if self._drain.requested.is_set() or (backlog.stopped and idle_workers):
            return None
        in_flight, now = self.in_flight, self.in_flight.now()
        prefetch: object = self._link.prefetch  # an older link may use the name for something else
        room = min(in_flight.limit, prefetch) if type(prefetch) is int and prefetch else in_flight.limit
        return Load(
            idle_workers=idle_workers,
            running=self._running_handlers,
            waiting=len(backlog) - backlog.waiting_for_keys,
            may_receive=self._ending is None and in_flight.free_slots > 0,
            since_work=now - max([in_flight.last_freed, *(worker.since for worker in self._workers)]),
            since_arrival=now - in_flight.last_arrival,
            crowded=idle_workers > 0 and backlog.waiting_for_keys >= room / 2,
        )

    # --- the session

    async def run(self, attached: Callable[[], None], progressed: Callable[[], None], gate: trio.Event) -> Ending:
        """Attach, wait for `gate`, process deliveries, detach, and return why.

        Calls `attached` once, and `progressed` whenever deliveries arrive and after `HEALTHY_AFTER` seconds. Raises
        the link's errors and `HandlerFailed`.
        """
        subscription, recorder = self._subscription, self._services.recorder
        link: Link[Any] | None = None
        try:
            async with attach(
                subscription.source,
                subscription.name,
                self._lost,
                self._drain.step_timeout,
                subscription.policy,
                limit=self.in_flight.limit,
                size=self._size,
            ) as link:
                self._link = link
                await trio.lowlevel.checkpoint_if_cancelled()  # a pause or a drain may have overtaken the attach
                self.in_flight.bind(self._link)
                self._throttle.postpones = self._can_detach and subscription.source.refunds is True
                self._link.degraded = partial(recorder.link_degraded, self._link)
                self.update_state()
                attached()
                try:
                    async with trio.open_nursery() as nursery:
                        nursery.start_soon(self._reporting_failure, self._link.until_broken)
                        await gate.wait()
                        if ending := self._detaching:
                            self._end(ending)
                        else:
                            await self._consume(progressed)
                        nursery.cancel_scope.cancel()
                finally:
                    self.in_flight.close()
                    self._link.degraded = lambda _operation, _reason: None  # nobody would withdraw a later report
        finally:
            recorder.link_closed(link)  # only now, or health would be clean while a link that has failed is closing
            self._workers, self._pre_settlement, self._backlog = [], None, None  # they refer to this actor
        return self._ending or Ending.ISOLATED

    async def _reporting_failure(self, uses_link: Callable[[], Awaitable[object]]) -> None:
        try:
            await uses_link()
        except Exception as error:
            if self._running_handlers and not self._failed and isinstance(first := leaves(error)[0], TRANSIENT):
                self._failed = True
                self._failing(first)
            raise

    async def _consume(self, progressed: Callable[[], None]) -> None:
        services, stuck_after = self._services, self._subscription.stuck_after
        async with trio.open_nursery() as background:
            background.start_soon(self._watch_drain)
            background.start_soon(_report_idle_progress, progressed)
            if self._keeper is not None:
                background.start_soon(self._keeper.run, self._link)
            dead_letters = DeadLetterPublisher(
                services.publishers,
                self.in_flight,
                self._keeper,
                services.recorder,
                self._drain,
                return_refused=self._link.broker_dead_letters is True,  # an older link may use the name
            )
            background.start_soon(dead_letters.run)
            batch_size = min(self._size, self.in_flight.limit)  # a larger batch could never fill
            link, subscription = self._link, self._subscription
            decoder, keys = Decoder(subscription, lambda: link.counts_crashes is True), None
            if not isinstance(subscription, BatchSubscription) and subscription.serial_by is not None:
                keys = SerialKeys(subscription.serial_by, decoder)
            self._backlog = backlog = self._new_backlog(background, batch_size, keys)
            if keys is not None:
                self.in_flight.free_keys = backlog.free_keys
            background.start_soon(self._watch_pause, backlog)
            if stuck_after is not None:
                load = partial(self._load, backlog)
                background.start_soon(watch_progress, stuck_after, load, self.in_flight, services.recorder)
            await self._work(backlog, batch_size, (keys or decoder).read, dead_letters, progressed)
            background.cancel_scope.cancel()

    def _new_backlog(self, background: trio.Nursery, batch_size: int, keys: SerialKeys | None) -> Backlog:
        rate, source, maximum = self._subscription.rate, self._subscription.source, self.in_flight.limit
        if rate is None:
            return Backlog(spreads=self._link.spreads, throttle=self._throttle, batch_size=batch_size, keys=keys)
        if source.lease is None and source.settles is SettlementMode.TOGETHER:
            # Nothing renews these deliveries, and the broker may time them out. Start with one second's worth.
            self.in_flight.limit = min(maximum, self._size * math.ceil(rate / self._size))
        starved = partial(self.in_flight.grow, self._size, maximum)
        backlog = RateLimitedBacklog(self._throttle, starved, self.in_flight.open, keys)
        background.start_soon(backlog.run)
        return backlog

    async def _work(
        self,
        backlog: Backlog,
        batch_size: int,
        read: Callable[[Received[Any]], Delivery[Any] | Exception],
        dead_letters: DeadLetterPublisher,
        progressed: Callable[[], None],
    ) -> None:
        subscription, link, recorder = self._subscription, self._link, self._services.recorder
        serial, breaker = subscription.concurrency == 1, self._services.breaker
        to_confirmer, unconfirmed = trio.open_memory_channel[AwaitingConfirmation](math.inf)
        settler = Settler(
            link, self.in_flight, recorder, self._drain, to_confirmer, mode=subscription.source.settles, serial=serial
        )
        self._pre_settlement = pre_settlement = PreSettlement(
            link, self.in_flight, settler, self._services.timer, dead_letters
        )
        source = subscription.source if self._throttle.postpones else None
        postponer = Postponer(source, self.in_flight, backlog, pre_settlement, settler)
        context = WorkerContext(
            subscription,
            recorder,
            self.in_flight,
            backlog,
            self._keeper,
            settler,
            self._drain,
            pre_settlement,
            self._release,
            awaits_settlement=serial and link.pipelines is not True,  # an older link may use the name
            read=read,
            breaker=breaker,
            postponer=postponer,
        )
        self._workers = self._new_workers(context, subscription.concurrency, batch_size)

        async def run_workers() -> None:
            async with trio.open_nursery() as workers:
                for worker in self._workers:
                    workers.start_soon(worker.run)
                if breaker is not None:
                    await probe(
                        *(breaker, backlog, self._throttle, self._drain),
                        is_full=lambda: self._running_handlers >= subscription.concurrency,
                        handle=partial(self._handle_alone, context),
                        postpone=postponer.postpone,
                    )
            pre_settlement.close()
            if backlog:  # meant to be handled before crash isolation, but held back, or kept since
                await self._release(backlog.take_all())
            if not self._drain.requested.is_set():
                nursery.cancel_scope.relative_deadline = WIND_DOWN

        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(run_workers)
                nursery.start_soon(pre_settlement.run)
                nursery.start_soon(self._reporting_failure, settler.run)
                if link.proves:
                    nursery.start_soon(Confirmer(link, self.in_flight).run, unconfirmed)
                try:
                    await self._reporting_failure(partial(self._feed, backlog, postponer, progressed))
                except BaseException:
                    nursery.cancel_scope.cancel()  # trio would too, but leave the tasks' frames in a reference cycle
                    raise
        finally:
            pre_settlement.cancel_all()

    def _new_workers(self, context: WorkerContext, count: int, batch_size: int) -> list[Worker]:
        if not isinstance(self._subscription, BatchSubscription):
            return [SingleWorker(context) for _ in range(count)]
        collector = BatchCollector(context.backlog, batch_size, self._subscription.wait)
        return [BatchWorker(context, collector) for _ in range(count)]

    async def _handle_alone(self, context: WorkerContext, received: Received[Any]) -> None:
        """Handle one delivery in a worker of its own, which the throttle does not stop."""
        backlog = Backlog(spreads=False)
        backlog.put([received])
        backlog.close()
        (worker,) = self._new_workers(attrs.evolve(context, backlog=backlog), 1, 1)
        self._workers = [*self._workers, worker]
        try:
            await worker.run()
        finally:
            self._workers = self._workers[:-1]

    async def _watch_pause(self, backlog: Backlog) -> None:
        async with trio.open_nursery() as nursery:
            while True:
                backlog.wake()
                detaching, changed = trio.CancelScope(), self._throttle.changed
                if self._detaching:
                    nursery.start_soon(self._detach_when_finished, backlog, detaching)
                await changed.wait()
                detaching.cancel()

    async def _detach_when_finished(self, backlog: Backlog, scope: trio.CancelScope) -> None:
        with scope:
            while self._unfinished(backlog):
                await self.in_flight.changed()
            if (ending := self._detaching) and self._ending is not Ending.DRAINED:
                self._end(ending)

    async def _watch_drain(self) -> None:
        await self._drain.requested.wait()
        self._end(Ending.DRAINED)
        await self._drain.grace_over.wait()
        self.in_flight.interrupt()
        for worker in self._workers:
            worker.stop()

    # --- filling the backlog

    async def _feed(self, backlog: Backlog, postponer: Postponer, progressed: Callable[[], None]) -> None:
        """Fill the backlog until the session must end, then release what is not to be handled, and close it."""
        try:
            with self._intake:
                await self._receive(backlog, progressed)
            self._link.stop()
            if self._ending is Ending.SUSPECT:
                await self._prepare_isolation(backlog)
            else:
                if self._for_probe and self._ending is Ending.TRIPPED and self._services.breaker is not None:
                    for received in backlog.take_all():  # another subscription had the probe, and may have each one
                        postponer.postpone(received, self._services.breaker.circuit.search)
                self._ending = self._ending or Ending.ISOLATED  # no suspect arrived in time
                await self._release([*self._unstarted, *backlog.take_all()])
        finally:
            backlog.close()

    async def _receive(self, backlog: Backlog, progressed: Callable[[], None]) -> None:
        """Receive until a delivery ends the session. Cancellation: the link releases a partly received batch."""
        link, in_flight, failures = self._link, self.in_flight, 0
        while True:
            free_slots = await in_flight.wait_for_slots()
            if self._drain.requested.is_set():  # the drain itself freed this slot
                self._end(Ending.DRAINED)
                return
            if self._isolated:
                self._intake.deadline = min(self._intake.deadline, in_flight.now() + self._services.isolation.quiet)
            try:
                batch = await link.receive(free_slots)
            except OperationFailed as error:
                failures += 1
                if failures >= MAX_RECEIVE_FAILURES:
                    raise LinkBroken(f"receiving failed {failures} times in a row: {error}") from error
                name = self._subscription.name
                log.warning("%s: receiving failed and will be retried: %s", name, error, extra=log_fields(name))
                await trio.sleep(backoff(failures, 0.5))
                continue
            failures = 0
            in_flight.take(batch)  # no await between `receive` and here, or cancellation could lose the batch
            if batch and batch[0].claim is not None:
                in_flight.claim_size = min(self._size, in_flight.limit)
            if self._keeper is not None:
                self._keeper.watch(batch)
            backlog.put(batch)
            progressed()
            if link.counts_crashes is True:
                self._screen(batch)
            if self._ending is not None:
                return
            del batch  # or its bodies would stay in memory until the next one arrives

    def _screen(self, batch: Sequence[Received[Any]]) -> None:
        """End a normal session at a suspect, and an isolated one at a message that need not wait its turn."""
        policy, isolation = self._subscription.policy, self._services.isolation
        if self._ending is not None or (limit := policy.max_attempts) is None:
            return
        if not self._isolated:
            if any(each.delivery.attempt > limit and policy.overrun(each.delivery) == 1 for each in batch):
                self._activity = Cause.SUSPECT
                self._end(Ending.SUSPECT)
        elif overrun := policy.overrun(batch[0].delivery):
            isolation.found(batch[0])
            self._intake.deadline = math.inf if overrun == 1 else self.in_flight.now() + isolation.quiet
        elif self._subscription.concurrency > 1:  # a long job would keep the other workers idle
            self._end(Ending.ISOLATED)

    async def _prepare_isolation(self, backlog: Backlog) -> None:
        subscription = self._subscription
        busy = self._running_handlers > 0
        parts = split(backlog.take_all(), subscription.policy, concurrency=subscription.concurrency, busy=busy)
        self._suspects, self._intake = parts.keep, trio.CancelScope()
        await self._release(parts.release)
        backlog.put(parts.handle)
        if self._suspects:
            with self._intake:
                await self._isolate_here(backlog)
            unstarted, self._suspects = [*backlog.take_all(), *self._suspects], ()
            await self._release(unstarted)

    async def _isolate_here(self, backlog: Backlog) -> None:
        """Handle the first suspect once nothing else is in flight. Cancellation: the caller releases what is left."""
        await trio.sleep(QUIET)  # the stopped link releases the messages that were on their way
        await self._services.isolation.wait_for(self._until_handlers_have_ended, "the running handlers have finished")
        with trio.move_on_after(WIND_DOWN):
            while self._unfinished(backlog):
                await self.in_flight.changed()
        if self.in_flight.taken > len(self._suspects):
            return  # only detaching returns the others, so the next session handles the suspect
        await trio.sleep_until(self._throttle.next_start)
        async with self._services.isolation.turn():
            await trio.lowlevel.checkpoint_if_cancelled()
            suspect, *others = self._suspects
            self._suspects, self._activity = [suspect], Cause.ALONE
            self._ending = Ending.SUSPECT if others else Ending.ISOLATED
            self.update_state()
            await self._release(others)
            await self._link.flush()
            self._services.isolation.found(suspect)
            self._suspects = ()
            backlog.put([suspect])
            backlog.close()  # so that a batch does not wait for more
            while backlog or self._running_handlers:
                await self._until_a_handler_may_have_ended()

    async def _until_handlers_have_ended(self) -> None:
        while self._running_handlers:
            await self._until_a_handler_may_have_ended()

    async def _until_a_handler_may_have_ended(self) -> None:
        with trio.move_on_after(QUIET):  # a handler whose delivery is then held frees no slot
            await self.in_flight.changed()

    async def _release(self, unsettled: Sequence[Received[Any]]) -> None:
        """Return deliveries to the broker unsettled. Cancellation: they return when the link closes."""
        try:
            if still_open := self.in_flight.end_unsettled(unsettled):
                with trio.move_on_after(self._drain.close_timeout):
                    await self._link.give_back(still_open)
        except OperationFailed as error:
            name = self._subscription.name
            log.warning(
                "%s: could not release %d unsettled message(s); they will be redelivered when the link closes or "
                "their lease ends: %s",
                *(name, len(unsettled), error),
                extra=log_fields(name),
            )
        finally:
            self.in_flight.free(unsettled, released=True)

    def _lost(self, received: Received[Any], status: FinalStatus = FinalStatus.UNSETTLED) -> None:
        """See `links.abc.Lost`."""
        self.in_flight.lose(status, received)


async def _report_idle_progress(progressed: Callable[[], None]) -> None:
    await trio.sleep(HEALTHY_AFTER)
    progressed()
