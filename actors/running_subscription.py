"""The actors of one subscription: the supervised link actor, and the delay timer, which outlives link sessions.

Cancellation ends the link session first. The delay timer then has one close timeout to publish its retry copies.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import attrs
import trio

from actors.events import EventDispatcher
from actors.reporting.recorder import LedgerRecorder
from actors.session.link_actor import LinkActor
from actors.subscription import AnySubscription
from actors.supervision.delay_timer import DelayTimer
from actors.supervision.drain import Drain
from actors.supervision.publishing import Publishers
from actors.supervision.startup import StartUp
from actors.supervision.supervisor import Supervisor
from actors.supervision.throttle import Throttle
from links.abc import Broker, ConnectionState, Publisher, log, log_fields
from links.errors import ConnectionBroken, LinkError, LinkRefused
from settlement.aliases import renamed_field
from settlement.ledger import Ledger

__all__ = ["RunningSubscription", "Statistics"]

RECONNECT_WAIT: Final = 60.0
"""Seconds after which a link tries the same connection again, if only the link found it broken."""


@renamed_field("in_hand", "in_flight")
@attrs.frozen
class Statistics:
    """A snapshot of one subscription's state.

    Attributes:
        attached: Whether the link is attached.
        degraded: A description of each failing operation; empty if there is none.
        in_flight: Deliveries that were received and have no final status yet.
        waiting: Retry copies that this process has yet to publish.
        restarts: How often the link has been restarted.
        paused: Whether the subscription is paused.
    """

    attached: bool
    degraded: tuple[str, ...]
    in_hand: int = attrs.field(alias="in_flight")
    waiting: int
    restarts: int
    paused: bool = False

    @property
    def in_flight(self) -> int:
        """Deliveries that were received and have no final status yet."""
        return self.in_hand


def warn_of_default_drop(subscription: AnySubscription) -> None:
    """Log a warning if the subscription drops undecodable messages without having chosen to."""
    decodes = subscription.decode is not None or subscription.source.decodes
    if decodes and subscription.policy.drops_undecodable_by_default:
        log.warning(
            "%s: messages that cannot be decoded will be dropped, so a decoding bug can empty the queue. To keep "
            "them, set dead_letter or on_undecodable=FailFast() in the Policy; to drop them without this warning, "
            "set on_undecodable=Drop()",
            subscription.name,
            extra=log_fields(subscription.name),
        )


class RunningSubscription:
    """The runtime's side of a `Subscription`."""

    def __init__(self, subscription: AnySubscription, drain: Drain, dispatch: EventDispatcher) -> None:
        self.subscription = subscription
        self.source = subscription.source
        self.drain = drain
        self.dispatch = dispatch
        self.recorder = LedgerRecorder(subscription.name, dispatch)
        self.publishers = Publishers(self.source.broker)
        self.timer = DelayTimer(self.source.copies, self.publishers, self.recorder, drain)
        self.throttle = Throttle(subscription.rate)
        self.suspended = False
        """Whether the link was detached for a pause, and has neither attached nor failed since."""
        self._supervisor = Supervisor(subscription.name, dispatch, subscription=subscription.name)
        self._link_actor: LinkActor | None = None
        self._link_scope = trio.CancelScope()
        self._stalled = False
        """The last session attached but made no progress, so attaching again does not show recovery."""

    async def run(self, startup: StartUp) -> None:
        """Run until drained. Raises `LinkGaveUp` and `HandlerFailed`."""
        warn_of_default_drop(self.subscription)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.timer.run)
            try:
                with self._link_scope:
                    async with trio.open_nursery() as background:
                        background.start_soon(self._stop_attaching)
                        await self._supervise(startup)
                        background.cancel_scope.cancel()
                self.timer.close()
                await self.timer.finished()
            finally:
                self.timer.close()
                self.timer.finish(trio.current_time() + self.drain.close_timeout)

    async def _supervise(self, startup: StartUp) -> None:
        name, broker = self.subscription.name, self.source.broker
        current_connection = broken_connection = 0

        async def reconnected() -> None:
            if broker.presence is not ConnectionState.UP and not startup.includes(broker):
                startup.failed(name)  # the broker was opened outside this runtime and is reconnecting
            with trio.move_on_after(RECONNECT_WAIT):
                await broker.until_up(after=broken_connection)
                return
            await broker.until_up()

        async def session(attached: Callable[[], None], progressed: Callable[[], None]) -> None:
            nonlocal current_connection
            current_connection = broker.lives
            stalled, self._stalled = self._stalled, False

            def on_attached() -> None:
                nonlocal broken_connection
                broken_connection = 0  # the connection works after all, or has been replaced
                if not stalled:
                    self.recorder.recover("the link")
                self._stalled, self.suspended = True, False
                attached()
                startup.attached(name)

            def on_progress() -> None:
                if self._stalled:
                    self._stalled = False
                    progressed()
                    self.recorder.recover("the link")

            self._link_actor = LinkActor(
                self.subscription, self.recorder, self.publishers, self.timer, self.drain, self.throttle
            )
            try:
                await self._link_actor.run(on_attached, on_progress, startup.gate)
            finally:
                self._link_actor = None

        async def failed(error: LinkError) -> None:
            nonlocal broken_connection
            self.suspended = False
            if isinstance(error, ConnectionBroken):
                broken_connection = current_connection
                self._stalled = False  # the link was not at fault
            if not startup.gate.is_set():
                if isinstance(error, LinkRefused):
                    startup.refused(name, error)
                    await trio.sleep_forever()  # `StartUp.complete` raises it with the other refusals
                startup.failed(name)
            self.recorder.degrade("the link", error, self)

        while True:
            await self._supervisor.run(
                session, failed=failed, pause=self.drain.unless_requested, reconnected=reconnected
            )
            if self.drain.requested.is_set():
                return
            self._stalled, self.suspended = False, True
            self.recorder.recover("the link")
            while self.throttle.paused:
                await self.throttle.changed.wait()

    def set_paused(self, paused: bool) -> None:
        """Pause or resume, and log a change."""
        if paused != self.throttle.paused:
            self.throttle.set_paused(paused)
            name = self.subscription.name
            log.info("%s: %s", name, "paused" if paused else "resumed", extra=log_fields(name))

    @property
    def ready(self) -> bool:
        """Whether the link is attached, paused, or being attached after a pause."""
        resuming = self.suspended and self.source.broker.presence is ConnectionState.UP
        return self._supervisor.attached or self.throttle.paused or resuming

    @property
    def brokers(self) -> list[Broker]:
        """The brokers that must be open."""
        destination = self.subscription.policy.dead_letter
        return [
            self.source.broker,
            *self.source.brokers(),
            *([destination.broker] if isinstance(destination, Publisher) else []),
        ]

    async def _stop_attaching(self) -> None:
        """End the attempts to attach when a drain begins: a detached link has nothing to finish."""
        await self.drain.requested.wait()
        if not self._supervisor.attached:
            self._link_scope.cancel()

    @property
    def publishing(self) -> bool:
        """Whether a retry copy or a dead letter has yet to be published."""
        return self.timer.waiting > 0 or (self._link_actor is not None and self._link_actor.publishing)

    def stop(self) -> None:
        """Cancel the link session after the grace period and close timeout. Its retry copies get one closing step."""
        now = trio.current_time()
        self.timer.finish(now if self._link_actor is None else now + self.drain.step_timeout)
        self._link_scope.cancel()

    @property
    def ledger(self) -> Ledger:
        """A snapshot of the ledger."""
        return self.recorder.ledger.snapshot(in_flight=self._in_flight_count, waiting=self.timer.waiting)

    @property
    def statistics(self) -> Statistics:
        """A snapshot of the subscription's state."""
        return Statistics(
            attached=self._supervisor.attached,
            degraded=tuple(f"{what}: {why}" for what, why in self.recorder.degraded.copy().items()),
            in_flight=self._in_flight_count,
            waiting=self.timer.waiting,
            restarts=self._supervisor.restarts,
            paused=self.throttle.paused,
        )

    @property
    def _in_flight_count(self) -> int:
        actor = self._link_actor  # read once, because other threads take snapshots too
        return 0 if actor is None else len(actor.in_flight.open)
