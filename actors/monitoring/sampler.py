"""Counts the messages in a runtime's queues and dead-letter destinations, at a bounded cost.

It uses only connections that the runtime has open, and receives no message. One count runs at a time.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

import trio

from actors.monitoring.pace import TIMEOUT, CountPacer
from actors.runtime import Runtime, unconsumed
from actors.subscription import AnySubscription
from links.abc import Broker, ConnectionState, Depth, Publisher, log, log_fields
from links.runtime import connection_of
from settlement.outcomes import Duration, seconds

INTERVAL: Final = 15.0
"""The default for the least seconds between two counts of a queue."""


class Sample(NamedTuple):
    """The latest count of a queue's messages, and the seconds since it began. Figures that are not known are None."""

    depth: Depth = Depth()
    age: float | None = None

    @property
    def stored(self) -> int | None:
        """The messages that no consumer holds, as `DeadLetters.count` reports them."""
        return None if self.depth.ready is None else self.depth.ready + (self.depth.delayed or 0)


class _Key(NamedTuple):
    """Identifies what is counted: a subscription's queue or, with `dead`, its dead letters."""

    subscription: str
    dead: bool


class _NextCount(NamedTuple):
    """The next count of a queue. Of those that have been put off to the same time, the most overdue sorts first."""

    time: float
    due: float
    key: _Key


def check_interval(interval: Duration | None) -> float:
    """Convert a `depth_interval` to seconds, with infinity for None. Raises `ValueError`."""
    return math.inf if interval is None else seconds("depth_interval", interval, zero=False)


def monitored(runtime: Runtime) -> list[AnySubscription]:
    """Return the runtime's subscriptions, and then one for each job of its app that it does not consume."""
    by_name = {each.name: each for each in runtime.subscriptions}
    for each in unconsumed(runtime):
        by_name.setdefault(each.name, each)  # a subscription from `App.add` may consume the job
    return list(by_name.values())


def _table_of(subscription: AnySubscription) -> str:
    """Name the table of a SQL queue, which the queues of other groups may share, or else the queue itself."""
    table = getattr(subscription.source, "table", None)
    return getattr(table, "name", subscription.source.name)


class Sampler:
    """Counts one runtime's queues, and keeps the results for its instruments. They can be read from any thread."""

    def __init__(self) -> None:
        self.requested: list[float] = []
        """The values of `depth_interval`, in seconds, that instruments have set instead of the default."""
        self._samples: dict[_Key, tuple[Depth, float]] = {}
        """The latest count of each queue, and the time at which that count began."""
        self._warned: set[Broker] = set()
        self._now: Callable[[], float] = float
        """Reads the runtime's clock from any thread. It returns 0.0 until `run` starts."""
        self._running = False

    @staticmethod
    def of(runtime: Runtime, interval: float = INTERVAL) -> Sampler:
        """Return the runtime's sampler. Of the intervals that differ from the default, the longest applies."""
        sampler = _SAMPLERS.setdefault(runtime, Sampler())
        if interval != INTERVAL:
            sampler.requested.append(interval)
        return sampler

    @property
    def interval(self) -> float:
        """The least time between two counts of a queue. Infinity means that nothing is counted."""
        return max(self.requested, default=INTERVAL)

    def sample(self, subscription: str, *, dead: bool = False) -> Sample:
        """Return the latest count of a subscription's queue, or of its dead letters."""
        found = self._samples.get(_Key(subscription, dead))
        if found is None:
            return Sample()
        depth, counted_at = found
        return Sample(depth, self._now() - counted_at)

    async def run(self, runtime: Runtime) -> None:
        """Count the queues until the runtime drains, unless another task does. Cancellation: the counts are lost."""
        await trio.lowlevel.checkpoint()
        if self._running or self.interval == math.inf:
            return
        self._running = True
        self._now = trio.lowlevel.current_clock().current_time
        try:
            await self._count_repeatedly(runtime)
            await trio.sleep_forever()  # the samples remain during the drain
        finally:
            self._running = False
            self._samples.clear()

    async def _count_repeatedly(self, runtime: Runtime) -> None:
        subscriptions = {each.name: each for each in monitored(runtime)}
        pace = CountPacer(self.interval)
        keys = [_Key(name, dead=False) for name in subscriptions]
        keys += [_Key(name, dead=True) for name in subscriptions]
        upcoming = sorted(_NextCount(-math.inf, -math.inf, key) for key in keys)
        while upcoming:  # a runtime may have only schedules
            time, due, key = upcoming[0]
            await trio.sleep_until(max(time, pace.earliest))
            if runtime.draining:
                return
            subscription = subscriptions[key.subscription]
            table = _table_of(subscription)
            start = trio.current_time()
            if start >= pace.earliest_for(table):
                failed = await self._take(key, subscription)
                due = pace.counted(key, table, start, trio.current_time(), failed=failed)
            allowed_at = max(due, pace.earliest_for(table))
            heapq.heapreplace(upcoming, _NextCount(allowed_at, due, key))

    async def _take(self, key: _Key, subscription: AnySubscription) -> bool:
        """Count a queue and store the result, or else forget its old one. Return whether a count was tried in vain."""
        to = subscription.policy.dead_letter
        start = trio.current_time()
        depth = Depth()
        broker = to.broker if key.dead and isinstance(to, Publisher) else subscription.source.broker
        if connection_of(broker).state is not ConnectionState.UP:
            self._samples.pop(key, None)
            return False
        try:
            with trio.fail_after(TIMEOUT):
                depth = await self._count(subscription, dead=key.dead)
        except Exception as error:  # noqa: BLE001 -- logged; monitoring must not stop the consumer
            self._warn(key, broker, error)
        if depth == Depth():
            self._samples.pop(key, None)
            return True
        self._samples[key] = depth, start
        return False

    async def _count(self, subscription: AnySubscription, *, dead: bool) -> Depth:
        source = subscription.source
        policy = subscription.policy
        admin = source.broker.admin(source)
        if dead:
            to = policy.dead_letter
            elsewhere = isinstance(to, Publisher) and to.broker is not source.broker
            if not elsewhere and self.sample(subscription.name).age is None:
                return Depth()  # this broker does not count, so do not ask it for the destination
            try:
                admin = await admin.dead_letters(policy)
            except ValueError:  # no known destination
                return Depth()
        return await admin.depth()

    def _warn(self, key: _Key, broker: Broker, error: Exception) -> None:
        if broker not in self._warned:
            self._warned.add(broker)
            if isinstance(error, trio.TooSlowError):
                cause = f"no result within {TIMEOUT:g} s"
            else:
                cause = str(error) or repr(error)
            log.warning(
                "%s: cannot count its %s (%s), so monitoring shows the figure as unknown. Consuming is not affected, "
                "and further failures on %s are not logged; `trio-settlement stats` shows them, and "
                "depth_interval=None turns counting off",
                key.subscription,
                "dead letters" if key.dead else "queue",
                cause,
                broker.name,
                extra=log_fields(key.subscription),
            )


_SAMPLERS: Final = WeakKeyDictionary[Runtime, Sampler]()
