"""What the watch asks of a connection to a server: whether it is waiting, and what other sessions are doing."""

from __future__ import annotations

import enum
import math
from abc import ABC, abstractmethod
from collections.abc import Hashable, Sequence
from typing import Any

from links.sql.model.timing import TIMING


class Activity(enum.Enum):
    """What a server says of a session whose client is waiting for a reply.

    Attributes:
        WORKING: It is running a statement.
        WAITING: It is waiting for another transaction's lock, or it may be one of several that are working.
        IDLE: It is waiting for its client, or no longer exists.
        ELSEWHERE: The session belongs to another server, or to this one before a restart.
        UNKNOWN: The server could not be asked, or cannot tell which session is meant.
    """

    WORKING = enum.auto()
    WAITING = enum.auto()
    IDLE = enum.auto()
    ELSEWHERE = enum.auto()
    UNKNOWN = enum.auto()


class Probe(ABC):
    """The `probe` of a session. The methods that are not async are called in trio, and must not block."""

    backend = ""
    """After `identify`, a condition that finds this session in the server's list of sessions, if there is one."""
    server = ""
    """After `identify`, what tells the server from others."""
    route: Hashable = None
    """Equal for the sessions that a `sibling` can see."""
    idle_limit: float = math.inf
    """After how many idle seconds the server ends the session."""
    logged_in = False
    unanswered = False
    """Whether the connection was closed while it was `waiting`."""

    @property
    @abstractmethod
    def broken(self) -> bool:
        """Whether the connection is closed because it was lost. The server may not have noticed that."""

    @property
    def heartbeat(self) -> float:
        """The seconds for which the connection may be idle."""
        return min(TIMING.heartbeat, self.idle_limit / 3)

    @property
    @abstractmethod
    def replies(self) -> int:
        """A number that changes whenever the server has sent something."""

    @property
    @abstractmethod
    def waiting(self) -> bool:
        """Whether a statement or a heartbeat is being sent or has no reply yet."""

    @property
    @abstractmethod
    def pinging(self) -> bool:
        """Whether a heartbeat has no reply yet. `Session.is_lost` looks for it."""

    @abstractmethod
    def ping(self) -> None:
        """Send a heartbeat, unless the connection is in use. A statement that follows waits for the reply."""

    def leave_timeouts_to_watch(self) -> None:  # noqa: B027 -- optional
        """Lift the driver's own limit on the wait for a reply."""

    @abstractmethod
    def sibling(self) -> Any:
        """Return an unopened session that connects in the same way."""

    @abstractmethod
    def fileno(self) -> int:
        """Return the socket of the open connection."""

    def descriptors(self) -> Sequence[int]:
        """Return all of this process's descriptors of that socket."""
        return [self.fileno()]

    @abstractmethod
    async def identify(self) -> None:
        """Set `backend` and `server`."""

    @abstractmethod
    async def activity_of(self, other: Any, ages: tuple[float, float]) -> Activity:
        """Look up the probe of another session of the same server, whose request is between so many seconds old."""

    @abstractmethod
    async def terminate(self, other: Any) -> None:
        """End another session of the same server, which is not `pooled`, if it is certainly still that session."""
