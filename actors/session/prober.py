"""The prober of a link session: while the breaker lets no worker start, it picks the one delivery that is tried.

Deliveries stay in the backlog until one is tried or postponed, so a pause or a drain finds them there.

Cancellation: a probe that is running has no outcome, so its delivery stays unsettled.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from typing import Any, Final

import trio

from actors.session.backlog import Backlog
from actors.supervision.breaker import BreakerMember
from actors.supervision.drain import Drain
from actors.supervision.throttle import Throttle
from links.abc import Received

__all__ = ["probe"]

BUSY_CHECK: Final = 1.0
"""The seconds between checks for room for a probe, while earlier calls use up the subscription's concurrency."""


async def probe(
    breaker: BreakerMember,
    backlog: Backlog,
    throttle: Throttle,
    drain: Drain,
    *,
    is_full: Callable[[], bool],
    handle: Callable[[Received[Any]], Awaitable[None]],
    postpone: Callable[[Received[Any], float], None],
) -> None:
    """Pass a delivery to `handle` whenever the breaker wants to try one, until the backlog is closed.

    `handle` must call the handler before its first checkpoint.
    """
    circuit = breaker.circuit
    while not backlog.closed:
        first = backlog.first
        now = trio.current_time()
        start = math.inf
        if first is not None and circuit.wants_probe and not (throttle.paused or drain.requested.is_set()):
            key = breaker.key(first)
            room_at = now + BUSY_CHECK if is_full() else now
            start = max(circuit.offer_at(key), throttle.next_start, room_at)
            if start <= now and not backlog.admits():
                start = math.inf
            elif start <= now:
                backlog.remove_first()
                if circuit.choose(key, now):
                    backlog.count_start()
                    await handle(first)
                else:
                    postpone(first, circuit.search)
                await trio.lowlevel.checkpoint()
                continue
        with trio.move_on_at(start):
            await backlog.changed()
