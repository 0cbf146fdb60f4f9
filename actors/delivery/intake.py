"""Fills a link session's backlog from its link, and releases what is left when the session ends.

A link that fails to receive may still hold its leases, as `actors.delivery.lease_keeper` explains. So after such a
failure, `ReceiveFailures` decides whether the session goes on.
"""

import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

import attrs
import trio

from actors.delivery.backlog import Backlog
from actors.delivery.claim_ahead import ClaimAhead
from actors.delivery.in_flight import InFlight
from actors.delivery.lease_keeper import LeaseKeeper
from actors.delivery.limited_backlog import LimitedBacklog
from actors.delivery.postponer import Postponer
from actors.delivery.services import Services
from actors.delivery.worker_pool import WorkerPool
from actors.errors import LinkGaveUp
from actors.state import Activity, SessionEnd
from actors.supervision.supervisor import EAGER_BACKOFF, TRANSIENT
from links.abc import LINK, ConnectionState, Link, Received, Source, log, log_fields
from links.base.backoff import backoff
from links.errors import LinkBroken, LinkError, OperationFailed

_TOLERATED: Final = 4
"""How many `OperationFailed` in a row are only logged. After that, the link counts as unable to receive."""


class ReceiveFailures:
    """The failures of one link's `receive` since it last worked. It calls `changed` when `is_lasting` changes."""

    def __init__(self, services: Services, link: object, changed: Callable[[], None], *, keeps_leases: bool) -> None:
        self.is_lasting = False
        """Whether the link is reported as unable to receive."""
        self._services = services
        self._link = link
        self._changed = changed
        self._keeps_leases = keeps_leases
        self._count = 0
        self._since: float | None = None
        """When the time began that counts towards `outage_timeout`."""

    def clear(self) -> None:
        """Note that the link has received deliveries, or has learned that there are none."""
        self._count = 0
        self._since = None
        if self.is_lasting:
            self.is_lasting = False
            self._services.recorder.recover(LINK)
            self._changed()

    async def wait_to_retry(self, error: LinkError) -> None:
        """Report a failure, and wait until `receive` is to be called again.

        Raises the error that ends the session, if the link does not keep its leases. Raises `LinkGaveUp` if a plain
        subscription has been unable to receive for `outage_timeout`. Cancellation: the report stays.
        """
        name = self._services.subscription.name
        self._count += 1
        if isinstance(error, OperationFailed) and self._count <= _TOLERATED and not self.is_lasting:
            log.warning("%s: receiving failed and will be retried: %s", name, error, extra=log_fields(name))
            await trio.sleep(backoff(self._count, jitter=0.5))
            return
        if not self._keeps_leases:
            if isinstance(error, OperationFailed):
                raise LinkBroken(f"receiving failed {self._count} times in a row: {error}") from error
            raise error

        self._services.recorder.degrade(LINK, error, self._link)
        if not self.is_lasting:
            self.is_lasting = True
            self._changed()
        broker = self._services.subscription.source.broker
        if broker.state is ConnectionState.UP:
            self._check_limit(error)
            await trio.sleep(backoff(self._count, random.random(), maximum=EAGER_BACKOFF))  # noqa: S311
        else:
            self._since = None  # The loss of a connection counts against that connection, and not against its links.
            await broker.until_up()
            await trio.lowlevel.checkpoint()

    def _check_limit(self, error: LinkError) -> None:
        """Tell the subscription if the link has been unable to receive for longer than `outage_timeout`."""
        services = self._services
        now = trio.current_time()
        if self._since is None or services.throttle.paused:
            self._since = now
        elif now - self._since > services.outage_timeout:
            why = f"attached but unable to receive for {now - self._since:.0f} s (outage); last error: {error}"
            gave_up = LinkGaveUp(services.subscription.name, why)
            gave_up.__cause__ = error
            services.limit_exceeded(LINK, gave_up)


@attrs.frozen
class SessionParts:
    """The parts of an attached link session.

    Attributes:
        link: The link.
        source: The source to which the link is attached.
        in_flight: The deliveries that have no final status yet.
        backlog: The deliveries that wait for a worker.
        keeper: The lease keeper, if the source has leases.
        pool: The workers.
        size: The most deliveries per handler call.
        for_probe: Whether the session has room for only one delivery, which a circuit breaker will try.
        isolated: Whether the session has room for only one delivery, which may have crashed a process.
        ahead: The extra slots for quick handlers, if the session may have any.
    """

    link: Link[Any]
    source: Source[Any]
    in_flight: InFlight
    backlog: Backlog
    keeper: LeaseKeeper | None
    pool: WorkerPool
    size: int
    for_probe: bool
    isolated: bool
    ahead: ClaimAhead | None = None

    @property
    def can_detach(self) -> bool:
        """Whether a pause may release the prefetched deliveries and close the link."""
        return self.link.detaches_on_pause and not self.source.at_most_once

    @property
    def keeps_leases(self) -> bool:
        """Whether the link stays attached during an outage."""
        return self.link.keeps_leases and self.source.lease is not None


class Intake:
    """The receiving side of one link session. It calls `changed` when it changes a fact of the session by itself."""

    def __init__(self, services: Services, session: SessionParts, changed: Callable[[], None]) -> None:
        self.activity = Activity.ALONE if session.isolated else Activity.RECEIVING
        self.end: SessionEnd | None = None
        """Why the session has stopped receiving, or None while it receives."""
        self.failures = ReceiveFailures(services, session.link, changed, keeps_leases=session.keeps_leases)
        self._services = services
        self._subscription = services.subscription
        self._session = session
        self._link = session.link
        self._backlog = session.backlog
        self._capacity = session.in_flight.capacity
        self._changed = changed
        self._link_stopped = False
        self._release_failed = False
        """Whether the link may still hold deliveries that it was asked to release."""
        self._scope = trio.CancelScope()
        """The cancel scope of the code that fills the backlog. `stop` cancels it."""
        self._unstarted: Sequence[Received[Any]] = ()
        """Deliveries that were taken out of the workers' reach, and are about to be released."""

    @property
    def unfinished(self) -> int:
        """The number of deliveries that a worker has taken and that still have their slots."""
        return self._capacity.taken - len(self._backlog) - len(self._capacity.aside)

    def stop(self, end: SessionEnd) -> None:
        """Stop filling the backlog."""
        if self._session.for_probe and self.end is None and end in (SessionEnd.TRIPPED, SessionEnd.PROBED):
            # The link must stop now, or the probe's settlement would make room for another delivery.
            self._link.stop()
            if end is SessionEnd.PROBED and self._subscription.concurrency > 1:
                # This session has one slot, so a long handler call would keep the other workers idle.
                self._unstarted = [*self._unstarted, *self._backlog.take_all()]
        self.end = end
        self._scope.cancel()

    async def run(self, progressed: Callable[[], None], postponer: Postponer) -> None:
        """Fill the backlog until the session must end, then release what is not to be handled, and close it.

        Cancellation: the link releases a partly received batch.
        """
        try:
            with self._scope:
                await self._receive(progressed, postponer)
            self._stop_link()
            breaker = self._services.breaker
            if self._session.for_probe and self.end is SessionEnd.TRIPPED and breaker is not None:
                # Another subscription ran the shared breaker's probe, and may run every later one too.
                for received in self._backlog.take_all():
                    postponer.postpone(received, breaker.circuit.search)
            await self._wind_down()
        finally:
            self._backlog.close()

    def _stop_link(self) -> None:
        if not self._link_stopped:
            self._link_stopped = True
            self._link.stop()

    async def _wind_down(self) -> None:
        """Release the deliveries that have not started, once receiving has stopped."""
        # Receiving ends without a reason only if an isolated session got no suspect in time.
        self.end = self.end or SessionEnd.ISOLATED
        await self.release([*self._unstarted, *self._backlog.take_all()])

    async def _receive(self, progressed: Callable[[], None], postponer: Postponer) -> None:
        """Move deliveries from the link to the backlog whenever there are free slots, until the session ends."""
        session = self._session
        capacity = self._capacity
        throttle = self._services.throttle
        # A link that attaches only to keep its queue alive takes no messages, since its loss would cost them attempts.
        while session.link.needs_consumer and throttle.paused:
            await throttle.changed.wait()

        wait_for_room = capacity.wait_for_slots
        receive = self._link.receive
        if isinstance(self._backlog, LimitedBacklog):
            wait_for_room = partial(self._backlog.wait_for_room, lambda: self.failures.is_lasting)
            receive = self._backlog.receive_from_link
        while self.end is None:
            free_slots = await wait_for_room()
            if self.end is not None:  # the drain itself freed this slot
                return
            if session.isolated:
                self._scope.deadline = min(self._scope.deadline, capacity.now() + self._services.isolation.quiet)
            try:
                batch = await receive(free_slots)
            except (OperationFailed, *TRANSIENT) as error:
                await self.failures.wait_to_retry(error)
                continue
            if not batch:
                continue

            # There must be no await between `receive` and here, or a cancellation could lose the batch.
            session.in_flight.take(batch)
            if batch[0].claim is not None:
                capacity.claim_size = min(session.size, capacity.limit)
            if session.keeper is not None:
                session.keeper.watch(batch)
            if session.source.has_due_times:
                batch = postponer.take_early(batch)
            self._backlog.put(batch)
            self.failures.clear()
            progressed()
            if batch and (session.ahead is None or session.ahead.arrived(batch)):
                await self._screen(batch)
            del batch  # or its bodies would stay in memory until the next one arrives

    async def _screen(self, batch: Sequence[Received[Any]]) -> None:
        """Let a subclass inspect the deliveries that have just joined the backlog. By default, do nothing."""

    async def release(self, unsettled: Sequence[Received[Any]]) -> None:
        """Return deliveries to the broker unsettled. Cancellation: they return when the link closes."""
        if self._services.drain.requested.is_set():
            # A worker can notice the drain before `run` does. The link would then receive these messages once more.
            self._stop_link()
        try:
            if still_open := self._session.in_flight.end_unsettled(unsettled):
                with trio.move_on_after(self._services.drain.close_timeout):
                    await self._link.give_back(still_open)
        except OperationFailed as error:
            self._release_failed = True
            name = self._subscription.name
            log.warning(
                "%s: could not release %d unsettled message(s); they will be redelivered when the link closes or "
                "their lease ends: %s",
                name,
                len(unsettled),
                error,
                extra=log_fields(name),
            )
        finally:
            self._capacity.free(unsettled, released=True)
