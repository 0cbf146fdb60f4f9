"""The interface to the place where processes share their limits, and its implementation within one process."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import NamedTuple

import trio

from links.abc import Broker
from settlement.limits import Limit
from settlement.shares import Answer, LimitUse, Request, State, renew, use_of


class Renewal(NamedTuple):
    """The result of a renewal. The store has read its clock and the limit's state between two times on trio's clock.

    Attributes:
        answer: The shares.
        asked_at: A time before that reading.
        read_at: A time after it.
    """

    answer: Answer
    asked_at: float
    read_at: float


class LimitStore(ABC):
    """Keeps the state of the limits without keys. `settlement.shares` decides how it changes.

    The async methods raise `LinkRefused` if the store is unusable, and another `LinkError` if it is unavailable.

    Attributes:
        broker: The broker through which it is reached.
        name: The name that its tables are named after.
        spacing: The least seconds between two renewals of a limit by one process.
    """

    broker: Broker
    name: str
    spacing: float

    @abstractmethod
    async def check(self) -> None:
        """Raise `LinkRefused` if limits cannot be stored. The broker must be open. Cancellation: no effect."""

    @abstractmethod
    async def tidy(self) -> None:
        """Forget the limits whose state no longer matters. The broker must be open. Cancellation: some may remain."""

    @abstractmethod
    async def renew(self, limit: Limit, request: Request) -> Renewal:
        """Apply one process's request to a limit, atomically. The broker must be open, and is waited for.

        Cancellation:
            The request may be applied nevertheless, even after a later one.
        """

    @abstractmethod
    async def use(self) -> dict[str, LimitUse]:
        """Return how full each limit is, by name. One that is not listed is unused. No worker needs to be running.

        Cancellation:
            Has no effect.
        """


class LimitTables:
    """What `SqlBroker.limits` returns. See `links.sql.Limits`, which the runtime may not import."""

    _store: LimitStore


class LocalLimitStore(LimitStore):
    """Limits that the runtimes of one process share, on trio's clock. They are unavailable while `broker` is."""

    spacing = 0.0

    def __init__(self, broker: Broker, name: str) -> None:
        self.broker = broker
        self.name = name
        self._states: dict[str, State] = {}
        self._clock: trio.abc.Clock | None = None
        self._offset = 0.0
        self._latest = 0.0

    async def check(self) -> None:
        """Do nothing, because there is nothing that could be missing. Cancellation: no effect."""
        await trio.lowlevel.checkpoint()

    async def tidy(self) -> None:
        """Do nothing, because the limits of one process are few. Cancellation: no effect."""
        await trio.lowlevel.checkpoint()

    async def renew(self, limit: Limit, request: Request) -> Renewal:
        """Apply a request to a limit. Cancellation: it is not applied."""
        asked_at = trio.current_time()
        await trio.lowlevel.checkpoint()
        await self.broker.until_up()
        before = trio.current_time()
        now = self._now()
        read_at = trio.current_time()
        state, answer = renew(limit, self._states.get(limit.name, State()), request.delayed(read_at - asked_at), now)
        self._states[limit.name] = state
        return Renewal(answer, before, read_at)

    async def use(self) -> dict[str, LimitUse]:
        """Return how full each limit is, by name. Cancellation: no effect."""
        await trio.lowlevel.checkpoint()
        return {name: use_of(state, self._now()) for name, state in self._states.items()}

    def _now(self) -> float:
        """Return a time that goes on from where it was in an earlier `trio.run`, whose clock had another origin."""
        clock = trio.lowlevel.current_clock()
        if clock is not self._clock:
            self._clock = clock
            self._offset = self._latest - clock.current_time()
        self._latest = clock.current_time() + self._offset
        return self._latest
