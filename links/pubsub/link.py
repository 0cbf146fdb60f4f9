"""One life of a subscription: what it holds stands in `Holdings`, what arrives comes from its `Reader`.

Owns the messages from their receipt on. The runtime's keeper extends the leases of what was handed over, by `extend`;
what has just arrived, and what waits here for a place or for its key, is extended here. Under exactly-once delivery it
is handed over when the service has confirmed its receipt. After `stop` what nobody has yet is nacked at once; the
goodbye nacks all that is left, shielded, within its bound.
"""
# DESIGN 6; P-2.1 to P-2.5, P-4.1, P-5.1, P-5.2, P-7.1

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
"""Seconds from a message's arrival to its receipt, so that what was settled by then needs none."""
_AGAIN: Final = 0.5
"""Seconds until a receipt that the service did not take is given again."""
_UNREAD: Final = 1.0
"""Seconds of the goodbye, at most, for what is on its way still."""
_MANY: Final = 1_000

_log = logging.getLogger("trio_settlement")


class PubSubLink(Link[bytes]):
    """Made by `PubSubSource.attach`.

    `name`: the subscription's full name; `renewal`: seconds until the next extension of what waits here; `cap`: after
    so many attempts the service moves a message.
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
        """Nothing was said for these, and the goodbye nacks them, if it comes before their lease's end."""
        self._changed = trio.lowlevel.ParkingLot()
        """`receive` waits here."""
        self._to_tend = trio.Event()
        self._giving_back = trio.Lock()
        """Held while what nobody has is nacked."""
        self._stopped = False
        self._over: LinkError | None = None
        self._broken = trio.Event()
        self._left = trio.Event()

    # --- what arrives --------------------------------------------------------------------------------------------

    def arrived(self, response: Any) -> None:
        """A response of the stream has come. Called in trio's thread."""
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
        """How the subscription delivers; `backoff`: seconds, the longest of its retry policy; None: as before."""
        self._verbs.exact = exact
        if ordered:
            self.holdings.keep_order(backoff)

    async def receive(self, room: int) -> Sequence[Received[bytes]]:
        """Hand over what is here, else wait for it.

        Raises `LinkBroken`, `ConnectionBroken`. Cancellation: nothing was taken.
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
        """Raise what ended this life, if it has ended."""
        if self._over is not None:
            raise self._over

    async def until_broken(self) -> NoReturn:
        """As `Link.until_broken`. Cancellation: nothing was done."""
        await self._broken.wait()
        assert self._over is not None, "set before"  # noqa: S101 -- an invariant of ours
        raise self._over

    # --- verbs ---------------------------------------------------------------------------------------------------

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[Verdict]:
        """Acknowledge, or nack, by as few calls as there can be.

        Raises `ConnectionBroken`. Cancellation: each settlement is unknown.
        """
        if self._left.is_set():
            return [LeaseLost(f"{self._name!r}: the link has ended, and has nacked this one") for _ in settlements]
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
            for index in came:  # it came again meanwhile, and is done: the later delivery of it is acknowledged, too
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
        """The service may send them again before it answers: they are let go first.

        Cancellation: the goodbye says it again.
        """
        now, cap = trio.current_time(), self._cap()
        for received in batch:  # at its last attempt a message is moved, and its key goes on
            self.holdings.ended([received], now, again=cap is None or received.token.attempt < cap)
        self._gone()  # whatever becomes of the call
        try:
            verdicts = await self._verbs.nack(batch)
        except trio.Cancelled:
            self._unsaid += batch
            raise
        for received, said in zip(batch, verdicts, strict=True):
            if isinstance(said, NotApplied):
                self.holdings.back(received)
        return verdicts

    # --- leases --------------------------------------------------------------------------------------------------

    async def extend(self, held: Sequence[Received[bytes]]) -> Sequence[Received[bytes]]:
        """As `Link.extend`; tried again until cancelled. Those beyond `max_lease` are lost.

        That runs from the first time that a handler is seen to have it: what waits does not wear out.

        Raises `OperationFailed`, `ConnectionBroken`. Cancellation: the old expiry holds.
        """
        now = trio.current_time()
        self._limit(held, now)
        ours = [each for each in held if each.token.until > now and self.holdings.holds(each)]
        lost = [each for each in held if each.token.until <= now or not self.holdings.holds(each)]
        return lost + await self._verbs.extend(ours)

    def _limit(self, held: Sequence[Received[bytes]], now: float) -> None:
        for received in held:
            if received.started and received.token.until == math.inf:  # who keeps it stops the work a tenth before
                received.token.until = now + self._max_lease + self._lease / 10

    def undo(self, received: Received[bytes]) -> None:
        """Its handler has ended, and it is held: from now on it may be held for `max_lease` again."""
        token: Held = received.token
        token.until = trio.current_time() + self._max_lease + self._lease

    def forget(self, received: Received[bytes]) -> None:
        """As `Link.forget`: it comes again when its lease ends, or with the goodbye."""
        now = trio.current_time()
        self.holdings.ended([received], now, again=True)
        if len(self._unsaid) > _MANY:
            self._unsaid = [each for each in self._unsaid if (each.expires or 0.0) > now]
        self._unsaid.append(received)
        self._gone()

    async def give_back(self, unsettled: Sequence[Received[bytes]]) -> None:
        """Nack these. Raises `ConnectionBroken`. Cancellation: each was nacked, or its lease ends."""
        for received, said in zip(unsettled, await self._nack(unsettled), strict=True):
            if isinstance(said, NotApplied):  # nobody says it again
                self.forget(received)

    def _gone(self) -> None:
        """There is room for others, and keys go on."""
        if not self.holdings.full:
            self.reader.go_on()
        if self.holdings.ordered:
            self._changed.unpark_all()

    # --- what nobody has yet -------------------------------------------------------------------------------------

    async def _tend(self) -> NoReturn:
        """Give receipts, extend what waits here, and nack it after `stop`. Until cancelled."""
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
                # what has come just now gets its receipt first: it is handed over with that, and not without
                await self._extend_here([each for each in self.holdings.waiting() if each.token.heard])

    async def _give_receipts(self) -> bool:
        """Tell the service what is here; False: it did not take all of that."""
        new = self.holdings.unheard()
        await self._extend_here(new)
        here = [each for each in new if self.holdings.holds(each)]
        heard = [each for each in here if each.token.heard]
        self._confirm(heard if self._verbs.exact else here)
        return len(heard) == len(here)

    async def _extend_here(self, batch: Sequence[Received[bytes]]) -> None:
        """Try to extend these; what is lost is let go."""
        now = trio.current_time()
        self._limit(batch, now)
        lost = [received for received in batch if (received.expires or 0.0) <= now]
        batch = [received for received in batch if (received.expires or 0.0) > now]
        if batch:
            with trio.move_on_at(min(received.expires or 0.0 for received in batch)):
                try:
                    lost += await self._verbs.extend(batch, once=True)
                except OperationFailed as error:
                    _log.warning("%s", error)
        for received in lost:
            self.holdings.lost(received, trio.current_time())
        if lost:
            self._gone()

    # --- its end -------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Read, and tend what nobody has yet, until `leave` has ended: that bounds it, a cancellation is not heard."""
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
        """As `Link.stop`: what is on its way, and what nobody has yet, is nacked."""
        self._stopped = True
        self.reader.stop()
        self._to_tend.set()

    async def leave(self) -> None:
        """The goodbye: nack all that is left. Cancellation: shielded, at most its bound."""
        self.stop()
        try:
            with trio.move_on_after(self._goodbye, shield=True):
                with trio.move_on_after(min(_UNREAD, self._goodbye / 3)):
                    await self.reader.ended.wait()
                now, held = trio.current_time(), self.holdings.held
                unsaid = [each for each in self._unsaid if (each.expires or 0.0) > now and each.delivery.id not in held]
                with suppress(ConnectionBroken):  # then their leases end
                    await self._nack([*held.values(), *unsaid])
                async with self._giving_back:
                    pass  # what was taken from them before
        finally:
            self._left.set()
