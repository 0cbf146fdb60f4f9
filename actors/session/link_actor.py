"""The link actor: attaches a link, feeds its deliveries to the workers, and settles their outcomes.

Mailbox: `SettlementBatch`, served by the actor's settler task (`actors.session.settler`).

Restart rule: the tasks of a link session, including its lease keeper and dead-letter publisher, fail together. After a
transient failure the supervisor starts a new session with backoff, within the limits of its restart policy. Any
other error stops the runtime.

A drain closes the stages in order, each when its senders are done: backlog, workers, pre-settlement, settler,
confirmer. A pause ends the session in the same way, but only once every started delivery is settled. A stopped link
cannot receive again, so stopping it earlier would make a resume wait for the slowest handler. The change to and from an
isolated session (`actors.session.isolation`) also ends the session, and is not a restart.

Cancellation: deliveries in flight are recorded as unsettled, or as unknown if their settlement was being sent. Closing
the link returns them to the broker.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import attrs
import trio

from actors.messages import AwaitingConfirmation
from actors.reporting.recorder import LedgerRecorder
from actors.session.attach import attach
from actors.session.backlog import Backlog, RateLimitedBacklog
from actors.session.batch_worker import BatchWorker
from actors.session.confirmer import Confirmer
from actors.session.dead_letter_publisher import DeadLetterPublisher
from actors.session.in_flight import InFlight
from actors.session.isolation import WIND_DOWN, Isolation
from actors.session.lease_keeper import LeaseKeeper
from actors.session.pre_settlement import PreSettlement
from actors.session.settler import Settler
from actors.session.worker import SingleWorker, Worker, WorkerContext
from actors.subscription import AnySubscription, BatchSubscription
from actors.supervision.delay_timer import DelayTimer
from actors.supervision.drain import Drain
from actors.supervision.publishing import Publishers
from actors.supervision.restart_policy import backoff
from actors.supervision.throttle import Throttle
from links.abc import Link, Received, SettlementMode, log, log_fields
from links.errors import LinkBroken, OperationFailed
from settlement.ledger import FinalStatus

__all__ = ["LinkActor"]

MAX_RECEIVE_FAILURES = 5
"""Consecutive `receive` failures after which the link closes and its restart policy applies."""

HEALTHY_AFTER = 60.0
"""Seconds after which an idle link counts as healthy."""

PAUSE_POLL = 0.05
"""Seconds between checks of whether a paused link can detach. An event would add work to every settlement."""


@attrs.define(eq=False)
class LinkActor:
    """One link session, from attach to detach.

    Attributes:
        subscription: The user's declaration.
        recorder: The subscription's ledger.
        publishers: The subscription's publishers.
        timer: The subscription's delay timer.
        drain: The shutdown state.
        throttle: The pause switch and rate limit.
        in_flight: The session's deliveries.
    """

    subscription: AnySubscription
    recorder: LedgerRecorder
    publishers: Publishers
    timer: DelayTimer
    drain: Drain
    throttle: Throttle
    in_flight: InFlight = attrs.field(init=False)
    _size: int = attrs.field(default=1, init=False)
    _keeper: LeaseKeeper | None = attrs.field(default=None, init=False)
    _link: Link[Any] = attrs.field(init=False)
    _intake: trio.CancelScope = attrs.field(init=False)
    _workers: list[Worker] = attrs.field(factory=list[Worker], init=False)
    _pre_settlement: PreSettlement | None = attrs.field(default=None, init=False)
    _isolation: Isolation = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        self._isolation = Isolation(self.subscription.name, self.subscription.policy, self.drain)
        self._prepare()

    def _prepare(self) -> None:
        source, subscription = self.subscription.source, self.subscription
        self._size = subscription.size if isinstance(subscription, BatchSubscription) else 1
        default_status = FinalStatus.REFUSED if source.at_most_once else FinalStatus.UNSETTLED
        held = source.held if isinstance(source.held, int) else None  # an older transport may use this name itself
        limit = source.limit(subscription.concurrency, self._size)
        if self._isolation.active:
            limit = self._size = 1
        self.in_flight = InFlight(limit, self.recorder, self.timer, default_status, held)
        self._intake = trio.CancelScope()
        if source.lease is not None:
            self._keeper = LeaseKeeper(subscription.name, source.lease, source.renewal, self.in_flight)

    @property
    def publishing(self) -> bool:
        """During a drain, whether a delivery still has to be published before it is settled."""
        return self._pre_settlement is not None and self._pre_settlement.busy

    async def run(self, attached: Callable[[], None], progressed: Callable[[], None], gate: trio.Event) -> None:
        """Attach, wait for `gate`, then process deliveries until drained or paused.

        Calls `attached` once, and `progressed` whenever deliveries arrive and after `HEALTHY_AFTER` seconds. Raises
        the link's errors and `HandlerFailed`.
        """
        await self._session(attached, progressed, gate)
        while self._isolation.needed and self._should_reattach:
            async with self._isolation.session():
                await self._reattach(progressed, gate)
            await self._reattach(progressed, gate)

    @property
    def _should_reattach(self) -> bool:
        return not (self.drain.requested.is_set() or self._should_detach)

    async def _reattach(self, progressed: Callable[[], None], gate: trio.Event) -> None:
        if self._should_reattach:
            self._prepare()
            await self._session(lambda: None, progressed, gate)

    async def _session(self, attached: Callable[[], None], progressed: Callable[[], None], gate: trio.Event) -> None:
        name, source = self.subscription.name, self.subscription.source
        async with attach(
            source,
            name,
            self._lost,
            self.drain.step_timeout,
            self.subscription.policy,
            limit=self.in_flight.limit,
            size=self._size,
        ) as self._link:
            self.in_flight.needs_confirmation, self.in_flight.forget = self._link.proves, self._link.forget
            self._link.degraded = partial(self.recorder.link_degraded, self._link)
            attached()
            await gate.wait()
            try:
                async with trio.open_nursery() as background:
                    background.start_soon(self._watch_drain)
                    background.start_soon(self._link.until_broken)
                    background.start_soon(_report_idle_progress, progressed)
                    if self._keeper is not None:
                        background.start_soon(self._keeper.run, self._link)
                    dead_letters = DeadLetterPublisher(
                        self.publishers,
                        self._keeper,
                        self.recorder,
                        self.drain,
                        return_refused=self._link.broker_dead_letters is True,  # an older link may use the name
                    )
                    background.start_soon(dead_letters.run)
                    backlog = self._new_backlog(background)
                    background.start_soon(self._watch_pause, backlog)
                    if not self._should_detach:
                        await self._work(backlog, dead_letters, progressed)
                    background.cancel_scope.cancel()
            finally:
                self.in_flight.close()
                self.recorder.link_closed(self._link)

    def _new_backlog(self, background: trio.Nursery) -> Backlog:
        rate, source, maximum = self.subscription.rate, self.subscription.source, self.in_flight.limit
        if rate is None:
            return Backlog(spreads=self._link.spreads, throttle=self.throttle)
        if source.lease is None and source.settles is SettlementMode.TOGETHER:
            # Nothing renews these deliveries, and the broker may time them out. Start with one second's worth.
            self.in_flight.limit = min(maximum, self._size * math.ceil(rate / self._size))
        backlog = RateLimitedBacklog(self.throttle, partial(self.in_flight.grow, self._size, maximum))
        background.start_soon(backlog.run)
        return backlog

    @property
    def _should_detach(self) -> bool:
        return self.throttle.paused and self._link.detaches_on_pause and not self.subscription.source.at_most_once

    async def _watch_pause(self, backlog: Backlog) -> None:
        while not self._should_detach or self.in_flight.taken > len(backlog) + len(self.in_flight.aside):
            backlog.wake()
            with trio.move_on_after(PAUSE_POLL if self._should_detach else math.inf):
                await self.throttle.changed.wait()
        self._intake.cancel()

    async def _work(self, backlog: Backlog, dead_letters: DeadLetterPublisher, progressed: Callable[[], None]) -> None:
        subscription, concurrency = self.subscription, self.subscription.concurrency
        worker_class = BatchWorker if isinstance(subscription, BatchSubscription) else SingleWorker
        to_confirmer, unconfirmed = trio.open_memory_channel[AwaitingConfirmation](math.inf)
        settler = Settler(
            self._link,
            self.in_flight,
            self.recorder,
            self.drain,
            to_confirmer,
            inline=(concurrency == 1 and self._link.pipelines is not True)  # an older link may use the name
            or subscription.source.settles is SettlementMode.ALONE,
            serial=concurrency == 1,
        )
        self._pre_settlement = pre_settlement = PreSettlement(
            self._link, self.in_flight, settler, self.timer, dead_letters
        )
        context = WorkerContext(
            subscription,
            self.recorder,
            self.in_flight,
            self._keeper,
            settler,
            self.drain,
            pre_settlement,
            self._release,
        )
        self._workers = [worker_class(context) for _ in range(concurrency)]

        async def run_worker(worker: Worker) -> None:
            await worker.run(backlog)
            self._workers.remove(worker)
            if not self._workers:
                pre_settlement.close()
                if backlog:  # kept at the start of isolation, but held back by a pause or the rate limit
                    await self._release(backlog.take_all())
                if not self.drain.requested.is_set():
                    nursery.cancel_scope.relative_deadline = WIND_DOWN

        try:
            async with trio.open_nursery() as nursery:
                for worker in self._workers:
                    nursery.start_soon(run_worker, worker)
                nursery.start_soon(pre_settlement.run)
                nursery.start_soon(settler.run)
                if self._link.proves:
                    nursery.start_soon(Confirmer(self._link, self.in_flight).run, unconfirmed)
                await self._receive(backlog, progressed)
        finally:
            pre_settlement.cancel_all()

    async def _receive(self, backlog: Backlog, progressed: Callable[[], None]) -> None:
        """Fill the backlog until the session must end. Cancellation: the link releases a partly received batch."""
        link, in_flight = self._link, self.in_flight
        failures = 0
        try:
            with self._intake:
                while True:
                    free_slots = await in_flight.wait_for_slots()
                    if self.drain.requested.is_set():  # the drain itself freed this slot
                        break
                    self._isolation.before_receive(self._intake)
                    try:
                        batch = await link.receive(free_slots)
                    except OperationFailed as error:
                        failures += 1
                        if failures >= MAX_RECEIVE_FAILURES:
                            raise LinkBroken(f"receiving failed {failures} times in a row: {error}") from error
                        name = self.subscription.name
                        log.warning("%s: receiving failed and will be retried: %s", name, error, extra=log_fields(name))
                        await trio.sleep(backoff(failures, 0.5))
                        continue
                    failures = 0
                    in_flight.take(batch)  # no await between `receive` and here, or cancellation could lose the batch
                    if self._keeper is not None:
                        self._keeper.watch(batch)
                    backlog.put(batch)
                    progressed()
                    if link.counts_crashes is True and self._isolation.screen(batch, self._intake):
                        break
                    del batch  # or its bodies would stay in memory until the next one arrives
            link.stop()
            waiting = backlog.take_all()
            kept = self._isolation.count_before_suspect(waiting)
            await self._release(waiting[kept:])
            backlog.put(waiting[:kept])
        finally:
            backlog.close()

    async def _release(self, unsettled: Sequence[Received[Any]]) -> None:
        """Return deliveries to the broker unsettled. Cancellation: they return when the link closes."""
        still_open = [received for received in unsettled if received in self.in_flight.open]
        self.in_flight.ended(self.in_flight.default_status, still_open)
        if still_open:
            with trio.move_on_after(self.drain.close_timeout):
                try:
                    await self._link.give_back(still_open)
                except OperationFailed as error:
                    name = self.subscription.name
                    log.warning(
                        "%s: could not release %d unsettled message(s); they will be redelivered when the link closes "
                        "or their lease ends: %s",
                        *(name, len(still_open), error),
                        extra=log_fields(name),
                    )
        self.in_flight.free(unsettled)

    def _lost(self, received: Received[Any], status: FinalStatus = FinalStatus.UNSETTLED) -> None:
        """See `links.abc.Lost`."""
        self.in_flight.lose(status, received)

    async def _watch_drain(self) -> None:
        await self.drain.requested.wait()
        self._intake.cancel()
        await self.drain.grace_over.wait()
        for worker in self._workers:
            worker.stop()


async def _report_idle_progress(progressed: Callable[[], None]) -> None:
    await trio.sleep(HEALTHY_AFTER)
    progressed()
