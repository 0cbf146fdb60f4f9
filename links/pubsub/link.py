"""A link session on a Pub/Sub subscription. `Reader` receives the messages and `Outstanding` tracks them.

The runtime's lease keeper calls `extend` for messages that `receive` has returned. The link itself extends the leases
of buffered messages, which are waiting for capacity or for their ordering key.

The first extension after a message arrives is its *receipt*. With exactly-once delivery, `receive` returns a message
only after Pub/Sub has confirmed the receipt.

`stop` nacks the buffered messages immediately. `close` nacks all remaining ones within the close timeout.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final, NoReturn

import trio

from links.abc import Link, Received, Settlement, Verdict
from links.errors import ConnectionBroken, LeaseLost, LinkError, NotApplied, OperationFailed
from links.pubsub.ack_batcher import Verbs
from links.pubsub.connection import ConnectionLife
from links.pubsub.outstanding import Held, Holdings
from links.pubsub.reader import Reader
from settlement.pubsub import Acknowledge

__all__ = ["PubSubLink"]

_LINGER: Final = 0.05
"""Seconds to wait before sending receipts. Messages that are settled in this time need none."""
_AGAIN: Final = 0.5
"""Seconds to wait before retrying a failed receipt."""
_UNREAD: Final = 1.0
"""Maximum seconds that `close` waits for messages still in transit on the stream."""
_MANY: Final = 1_000

_log = logging.getLogger("trio_settlement")


class PubSubLink(Link[bytes]):
    """The link that `PubSubSource.attach` yields.

    `name` is the subscription's resource name. `renewal` returns the seconds until buffered messages are next extended.
    `retry_limit` returns the number of attempts after which Pub/Sub dead-letters a message.
    """

    spreads = True

    def __init__(
        self,
        life: ConnectionLife,
        name: str,
        holdings: Holdings,
        *,
        lease: float,
        max_lease: float,
        renewal: Callable[[], float],
        cap: Callable[[], int | None],
        close_timeout: float,
        reader: Callable[[PubSubLink], Reader],
    ) -> None:
        self.holdings = holdings
        self._life = life
        self._name = name
        self._lease = lease
        self._verbs = Verbs(life, name, lease, holdings.holds)
        self._max_lease = max_lease
        self._renewal = renewal
        self._cap = cap
        self._goodbye = close_timeout
        self.reader = reader(self)
        self._unsaid: list[Received[bytes]] = []
        """Deliveries abandoned without a settlement. `close` nacks those whose lease has not expired."""
        self._changed = trio.lowlevel.ParkingLot()
        """`receive` waits here."""
        self._to_tend = trio.Event()
        self._giving_back = trio.Lock()
        """Held while buffered messages are being nacked."""
        self._stopped = False
        self._over: LinkError | None = None
        self._broken = trio.Event()
        self._left = trio.Event()

    # --- receiving

    def arrived(self, response: Any) -> None:
        """Buffer the messages of a streaming pull response. Called in trio's thread."""
        if response.HasField("subscription_properties"):
            self.learn(
                exact=response.subscription_properties.exactly_once_delivery_enabled,
                ordered=response.subscription_properties.message_ordering_enabled,
            )
        if fresh := self.holdings.arrived(response.received_messages, trio.current_time()):
            if not self._verbs.exact:
                self._confirm(fresh)
            self._to_tend.set()

    def _confirm(self, fresh: Sequence[Received[bytes]]) -> None:
        self.holdings.confirmed(fresh)
        self._changed.unpark_all()

    def learn(self, *, exact: bool, ordered: bool, backoff: float | None = None) -> None:
        """Apply the subscription's settings. `backoff` is its maximum retry backoff, or None if unchanged."""
        self._verbs.exact = exact
        if ordered:
            self.holdings.keep_order(backoff)

    async def receive(self, room: int) -> Sequence[Received[bytes]]:
        """Return up to `limit` buffered messages, waiting until at least one is ready.

        Raises the `LinkError` that ended the session. Cancellation: no message is taken.
        """
        while True:
            await trio.lowlevel.checkpoint_if_cancelled()
            self.check()
            if not self._stopped and (taken := self.holdings.take(room, trio.current_time())):
                return taken
            wakes = self.holdings.wakes()
            with trio.move_on_at(math.inf if wakes is None else wakes):
                await self._changed.park()

    def check(self) -> None:
        """Raise the error that ended this link session, if any."""
        if self._over is not None:
            raise self._over

    async def until_broken(self) -> NoReturn:
        """Wait for the link to fail and raise the error. Cancellation: has no effect on the link."""
        await self._broken.wait()
        assert self._over is not None, "the error is stored before the event is set"  # noqa: S101 -- internal invariant
        raise self._over

    # --- settlement

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Verdict]:
        """Ack or nack the deliveries in as few calls as possible.

        Raises `ConnectionBroken`. Cancellation: the results are unknown.
        """
        if self._left.is_set():
            reason = f"the link to {self._name!r} closed before settlement; the message will be redelivered"
            return [LeaseLost(reason) for _ in settlements]
        acks = [each.received for each in settlements if type(each.plan.verb) is Acknowledge]
        if len(acks) == len(settlements):
            return await self._acknowledge(acks)
        nacks = [each.received for each in settlements if type(each.plan.verb) is not Acknowledge]
        said: dict[Received[Any], Verdict] = dict(zip(nacks, await self._nack(nacks), strict=True))
        if acks:
            said.update(zip(acks, await self._acknowledge(acks), strict=True))
        return [said[each.received] for each in settlements]

    async def _acknowledge(self, batch: Sequence[Received[bytes]]) -> list[Verdict]:
        for received in batch:
            received.token.acking = True
        verdicts = await self._verbs.acknowledge(batch)
        while came := [index for index, received in enumerate(batch) if received.token.again is not None]:
            for index in came:  # already handled, so acknowledge the redelivery too
                token: Held = batch[index].token
                token.ack_id, token.again = token.again.ack_id, None
            later = await self._verbs.acknowledge([batch[index] for index in came])
            for index, said in zip(came, later, strict=True):
                verdicts[index] = said
        over = batch
        if any(verdicts):
            over = [
                received for received, said in zip(batch, verdicts, strict=True) if not isinstance(said, NotApplied)
            ]
            for received in batch:
                received.token.acking = False
        self.holdings.ended(over, trio.current_time())
        self._gone()
        return verdicts

    async def _nack(self, batch: Sequence[Received[bytes]]) -> list[Verdict]:
        """Nack the deliveries. Remove them first, because a redelivery can arrive before the response.

        Cancellation: `close` repeats the nack.
        """
        now, cap = trio.current_time(), self._cap()
        for received in batch:  # a message on its last attempt is dead-lettered, so its key must not wait
            self.holdings.ended([received], now, again=cap is None or received.token.attempt < cap)
        self._gone()  # even if the call fails or is cancelled
        try:
            verdicts = await self._verbs.nack(batch)
        except trio.Cancelled:
            self._unsaid += batch
            raise
        for received, said in zip(batch, verdicts, strict=True):
            if isinstance(said, NotApplied):
                self.holdings.back(received)
        return verdicts

    # --- leases

    async def extend(self, held: Sequence[Received[bytes]]) -> Sequence[Received[bytes]]:
        """Extend the leases, retrying until cancelled. Return the deliveries that are lost or past `max_lease`.

        `max_lease` counts from the first extension after the handler has started, so time spent waiting is excluded.

        Raises `OperationFailed` or `ConnectionBroken`. Cancellation: the previous expiry times apply.
        """
        now = trio.current_time()
        self._limit(held, now)
        ours = [each for each in held if each.token.until > now and self.holdings.holds(each)]
        lost = [each for each in held if each.token.until <= now or not self.holdings.holds(each)]
        return lost + await self._verbs.extend(ours)

    def _limit(self, held: Sequence[Received[bytes]], now: float) -> None:
        for received in held:
            if received.started and received.token.until == math.inf:
                # The lease keeper cancels a handler a tenth of a lease before expiry, so add that margin.
                received.token.until = now + self._max_lease + self._lease / 10

    def undo(self, received: Received[bytes]) -> None:
        """Restart `max_lease` for a delivery that stays held after its handler has finished."""
        token: Held = received.token
        token.until = trio.current_time() + self._max_lease + self._lease

    def forget(self, received: Received[bytes]) -> None:
        """Abandon a delivery. Pub/Sub redelivers it when its lease expires or `close` nacks it."""
        now = trio.current_time()
        self.holdings.ended([received], now, again=True)
        if len(self._unsaid) > _MANY:
            self._unsaid = [each for each in self._unsaid if (each.expires or 0.0) > now]
        self._unsaid.append(received)
        self._gone()

    async def give_back(self, unsettled: Sequence[Received[bytes]]) -> None:
        """Nack the deliveries.

        Raises `ConnectionBroken`. Cancellation: any that were not nacked are redelivered when their leases expire.
        """
        for received, said in zip(unsettled, await self._nack(unsettled), strict=True):
            if isinstance(said, NotApplied):  # the caller will not retry the nack
                self.forget(received)

    def _gone(self) -> None:
        """Resume reading if there is capacity, and wake `receive` in case an ordering key became free."""
        if not self.holdings.full:
            self.reader.go_on()
        if self.holdings.ordered:
            self._changed.unpark_all()

    # --- buffered messages

    async def _tend(self) -> NoReturn:
        """Send receipts and extend buffered messages, or nack them after `stop`. Runs until cancelled."""
        renewal = receipts = trio.current_time() + self._renewal()
        while True:
            with trio.move_on_at(min(renewal, receipts)):
                await self._to_tend.wait()
            self._to_tend = trio.Event()
            if self._stopped:
                renewal = receipts = math.inf
                async with self._giving_back:
                    await self._nack(self.holdings.drop_waiting())
                continue
            if not self._verbs.exact:
                await trio.sleep(_LINGER)
            receipts = math.inf if await self._give_receipts() else trio.current_time() + _AGAIN
            if trio.current_time() >= renewal:
                renewal = trio.current_time() + self._renewal()
                # Skip new arrivals: they would count as confirmed, and `_send_receipts` would never mark them ready.
                await self._extend_here([each for each in self.holdings.waiting() if each.token.heard])

    async def _give_receipts(self) -> bool:
        """Send receipts for new messages and return whether Pub/Sub confirmed all of them."""
        new = self.holdings.unheard()
        await self._extend_here(new)
        here = [each for each in new if self.holdings.holds(each)]
        heard = [each for each in here if each.token.heard]
        self._confirm(heard if self._verbs.exact else here)
        return len(heard) == len(here)

    async def _extend_here(self, batch: Sequence[Received[bytes]]) -> None:
        """Try once to extend the leases, and remove buffered messages whose lease is lost."""
        now = trio.current_time()
        self._limit(batch, now)
        lost = [received for received in batch if (received.expires or 0.0) <= now]
        batch = [received for received in batch if (received.expires or 0.0) > now]
        if batch:
            with trio.move_on_at(min(received.expires or 0.0 for received in batch)):
                try:
                    lost += await self._verbs.extend(batch, once=True)
                except OperationFailed as error:
                    _log.warning(
                        "cannot extend the leases of received messages (%s); retrying, but any whose lease expires "
                        "will be redelivered",
                        error,
                    )
        for received in lost:
            self.holdings.lost(received, trio.current_time())
        if lost:
            self._gone()

    # --- lifecycle

    async def run(self) -> None:
        """Read the stream and maintain the buffer. Cancellation: shielded until `close` finishes or times out."""
        with trio.CancelScope(shield=True):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._read)
                nursery.start_soon(self._tend)
                await self._left.wait()
                nursery.cancel_scope.cancel()

    async def _read(self) -> None:
        self._over = await self.reader.run()
        if self._over is not None:
            self._broken.set()
            self._changed.unpark_all()

    def stop(self) -> None:
        """Stop receiving, and nack the messages that are buffered or still in transit."""
        self._stopped = True
        self.reader.stop()
        self._to_tend.set()

    async def leave(self) -> None:
        """Nack all remaining messages. Cancellation: shielded for up to the close timeout."""
        self.stop()
        try:
            with trio.move_on_after(self._goodbye, shield=True):
                with trio.move_on_after(min(_UNREAD, self._goodbye / 3)):
                    await self.reader.ended.wait()
                now, held = trio.current_time(), self.holdings.held
                unsaid = [each for each in self._unsaid if (each.expires or 0.0) > now and each.delivery.id not in held]
                with suppress(ConnectionBroken):  # the leases expire instead
                    await self._nack([*held.values(), *unsaid])
                async with self._giving_back:
                    pass  # wait for any nack that `_maintain_buffer` has started
        finally:
            self._left.set()
