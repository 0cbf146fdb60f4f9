"""Tells a message that kills the process from those that were only in flight with it.

A crash leaves no evidence but the attempt count, which rises for every message that the link held. A *suspect* is a
delivery one past the retry limit. It is handled while its subscription holds no other message, not even a prefetched
one. A message that is two past the limit has therefore failed alone, and is dead-lettered without a handler call.

A session that receives a suspect stops receiving, and continues in one of two ways:

* If it can change links at once, it releases the suspect uncounted, and the next session has room for one delivery.
  That is so if no handler is running and no delivery is ahead of the suspect.
* Otherwise it keeps the suspect, releases the rest, and handles the suspect when the running handlers have finished.
  Released earlier, the suspect would go from process to process and stop each of them.

At concurrency 1 it always changes links, after handling the deliveries that are ahead of the suspect. That keeps the
order of the messages and delays none. The subscriptions of a process isolate one at a time, but none waits for the
others for longer than `LOCK_TIMEOUT`.

The suspect of another subscription would lose its extra attempt in a crash, without ever being called. So before a
suspect starts, the other subscriptions of the process release theirs, and keep none until that isolation has ended
or they have stopped waiting for it. A suspect is still at risk while it is on its way to or from the process, and
from the ordinary messages of other subscriptions, which go on meanwhile.

A queue whose keys take turns may give the next session another message, or none in time. After such an isolation, the
next suspect is kept. It may then start after the turn that the limit of its key has given it.

For example, with `max_attempts=3` and concurrency 4, a handler is running when A (attempt 1), S (attempt 4) and B
(attempt 2) arrive. The session releases A and B, keeps S, and handles it after the running handler has finished. If S
kills the process, it comes back with attempt 5 and is dead-lettered, while A and B have lost no attempt.
"""

from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any, Final

import attrs
import trio

from actors.reporting.recorder import LedgerRecorder
from links.abc import Received, log, log_fields
from settlement.policy import Policy

QUIET: Final = 1.0
"""The seconds without a crash suspect after which isolation ends. Doubled after each isolation that got none."""
MAX_QUIET: Final = 8.0
"""The most seconds for which an isolated session waits for a crash suspect."""
WIND_DOWN: Final = 10.0
"""The seconds for which an ending session waits for held delays and failing settlements, after its last handler.

A drain has its own limits instead. On a link that keeps its leases, the time begins anew after an outage.
"""
LOCK_TIMEOUT: Final = 60.0
"""Seconds to wait for the isolation of other subscriptions, which may be stuck or depend on this one."""
REPORT_AFTER: Final = 10.0
"""The seconds for which a crash suspect may wait to be handled alone before the subscription is degraded."""
OPERATION: Final = "crash isolation"


@attrs.define(eq=False)
class _Shared:
    """What the subscriptions of a process know of each other's crash suspects.

    Attributes:
        lock: Lets one subscription at a time handle a suspect.
        acquisition: A new object each time the lock is acquired, which tells one isolation from the next.
        is_calling: Whether the lock's owner has started a suspect, or is about to.
        holding: The subscriptions that have unstarted suspects, each with the scope that makes it release them.
        let_go: Where a subscription waits until another has left `holding`.
    """

    lock: trio.Lock = attrs.Factory(trio.Lock)
    acquisition: object = attrs.Factory(object)
    is_calling: bool = False
    holding: dict[Isolation, trio.CancelScope] = attrs.Factory(dict["Isolation", trio.CancelScope])
    let_go: trio.lowlevel.ParkingLot = attrs.Factory(trio.lowlevel.ParkingLot)


_SHARED = trio.lowlevel.RunVar[_Shared]("isolation")


def _shared() -> _Shared:
    shared = _SHARED.get(_Shared())
    _SHARED.set(shared)
    return shared


@attrs.frozen
class Split:
    """What a session does with its unstarted deliveries, now that the suspect of a crash is among them.

    Attributes:
        handle: The deliveries to handle as usual.
        keep: The suspects to keep until the running handlers have finished.
        release: The deliveries to release now.
    """

    handle: Sequence[Received[Any]] = ()
    keep: Sequence[Received[Any]] = ()
    release: Sequence[Received[Any]] = ()


def split(
    waiting: Sequence[Received[Any]], policy: Policy, *, concurrency: int, busy: bool, must_keep: bool = False
) -> Split:
    """Decide which waiting deliveries to handle, keep and release, now that a crash suspect is among them.

    `busy` is whether a handler is running, and `must_keep` whether a released suspect is unlikely to come next.
    """
    suspects = {each: index for index, each in enumerate(waiting) if policy.overrun(each.delivery) == 1}
    first = next(iter(suspects), None)
    ahead = 0 if first is None else suspects[first]
    if must_keep or (concurrency > 1 and (busy or ahead)):
        return Split(keep=[*suspects], release=[each for each in waiting if each not in suspects])
    if first is not None and first.claim is not None:  # the deliveries of a claim are handled together
        ahead = [each.claim for each in waiting].index(first.claim)
    return Split(handle=waiting[:ahead], release=waiting[ahead:])


class Isolation:
    """Times and reports one subscription's crash isolations, and keeps them apart from other subscriptions'."""

    def __init__(self, recorder: LedgerRecorder, policy: Policy) -> None:
        self.quiet = QUIET
        """The seconds for which a session with room for one delivery waits for a crash suspect to arrive."""
        self._name = recorder.subscription
        self._recorder = recorder
        self._policy = policy
        self._saw_suspect = False
        self._timed_out_on: object = None
        """The acquisition of the shared lock, by another subscription, that this one has given up waiting for."""

    @property
    def was_in_vain(self) -> bool:
        """Whether the latest isolation got no suspect."""
        return self.quiet > QUIET

    @asynccontextmanager
    async def exclusively(self) -> AsyncGenerator[None]:
        """Run the block after the isolation of the other subscriptions in this process. Cancellation: no effect."""
        shared = _shared()
        lock = shared.lock
        self._saw_suspect = False
        try:
            # Waiting for the same holder again would let one long handler call stop every queue.
            has_timed_out = lock.locked() and shared.acquisition is self._timed_out_on
            if not has_timed_out:
                with trio.move_on_after(LOCK_TIMEOUT):
                    await self.wait_for(lock.acquire, "another subscription of this process has handled its own")
                if lock.statistics().owner is trio.lowlevel.current_task():
                    shared.acquisition = object()
                else:
                    self._timed_out_on = shared.acquisition
            yield
        finally:
            if lock.statistics().owner is trio.lowlevel.current_task():
                shared.is_calling = False
                lock.release()
        self.quiet = QUIET if self._saw_suspect else min(self.quiet * 2, MAX_QUIET)
        log.info("%s: crash isolation has ended", self._name, extra=log_fields(self._name))

    def hold(self) -> trio.CancelScope:
        """Note that this subscription has unstarted suspects, until `let_go` is called.

        Return a scope that is cancelled when they must be released, because another subscription's suspect starts.
        """
        shared = _shared()
        scope = shared.holding[self] = trio.CancelScope()
        # Unless the next session waits for the lock, it could release and meet the same suspect again and again.
        if shared.is_calling and shared.acquisition is not self._timed_out_on:
            scope.cancel()
        return scope

    def let_go(self) -> None:
        """Note that this subscription's suspects have started or been released. A second call has no effect."""
        shared = _shared()
        shared.holding.pop(self, None)
        shared.let_go.unpark_all()

    async def before_call(self) -> None:
        """Have the other subscriptions release their suspects, because one of this subscription is about to start.

        Call this inside `exclusively`. It is a checkpoint only if there are such suspects, and waits for at most
        `WIND_DOWN`. Cancellation: they are released all the same.
        """
        shared = _shared()
        shared.is_calling |= shared.lock.statistics().owner is trio.lowlevel.current_task()
        with trio.move_on_after(WIND_DOWN):
            while others := [scope for holder, scope in shared.holding.items() if holder is not self]:
                for scope in others:
                    scope.cancel()
                await shared.let_go.park()

    async def wait_for(self, wait: Callable[[], Awaitable[None]], until: str) -> None:
        """Call `wait`, with the subscription degraded if that takes long. Cancellation: the report is withdrawn."""

        async def report() -> None:
            await trio.sleep(REPORT_AFTER)
            problem = (
                f"a message is past its retry limit and must be handled alone, so nothing is received until {until}"
            )
            self._recorder.degrade(OPERATION, problem, self, retrying=False)

        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(report)
                await wait()
                nursery.cancel_scope.cancel()
            self._recorder.recover(OPERATION)
        finally:
            self._recorder.withdraw(OPERATION, self)

    def found(self, received: Received[Any]) -> None:
        """Note a delivery past the retry limit during isolation, and warn if its handler is about to be called."""
        self._saw_suspect = True
        delivery = received.delivery
        if self._policy.overrun(delivery) == 1:
            log.warning(
                "%s: delivery %s is past max_attempts=%d, probably after a crash, so it is handled alone; if this "
                "attempt does not finish either, the message will be dead-lettered",
                self._name,
                delivery.id,
                self._policy.max_attempts,
                extra=log_fields(self._name, delivery),
            )
