"""What a dialect must provide for an outbox: its statements on the record table, and whose turn it is to send again."""

from __future__ import annotations

from collections.abc import Awaitable, Sequence
from typing import Any, NamedTuple, Protocol

from links.sql.inserting import Style, Written
from links.sql.jobs import Call
from settlement.delivery import OutgoingMessage

__all__ = ["Record", "Records", "Turn"]


class Record(NamedTuple):
    """A record as it is stored.

    Attributes:
        id: The primary key.
        name: The registered name.
        payload: Bytes or text.
        headers: JSON text, or None.
        key: The partition key, or None.
        processed: Non-zero if the record is marked.
        origin: Identifies the table, whatever URL was used to reach it.
    """

    id: int
    name: str
    payload: Any
    headers: Any
    key: Any
    processed: int
    origin: str


class Turn(Protocol):
    """One process at a time; let go of when that ends, however it does."""

    async def tried(self) -> bool:
        """Is it ours now? False: somebody else has it. Raises `LinkRefused`, `ConnectionBroken`.

        Cancellation: ours or not; `leave` lets go of it.
        """
        ...

    async def holds(self) -> bool:
        """Is it ours still? Cancellation: nothing was done."""
        ...

    def leave(self) -> None:
        """Let go of it, also where it is not ours. A plain call."""
        ...


class Records(Protocol):
    """One record table. What is a `Call` is run by a job of the dialect, in a transaction; the rest does no I/O."""

    driver: str
    """The package that a connection to this database comes from."""

    def ddl(self) -> str:
        """A table that fits, as SQL text with its reasons."""
        ...

    def look(self, age: float) -> Call[Any]:
        """May the table be one? Gives the instant `age` seconds ago, by the database's clock. Raises `LinkRefused`."""
        ...

    def add(self, name: str, letter: OutgoingMessage) -> Call[int]:
        """Write a record; its id. Raises `PublishNotAccepted`."""
        ...

    def one(self, key: int) -> Call[Record | None]:
        """Read a record, marked or not; None if there is none."""
        ...

    def page(self, names: Sequence[str], until: Any, after: int | None, room: int) -> Call[list[Record]]:
        """Up to `room` records that are not processed, sent until then or at no time, in the order of their ids.

        From the one behind `after` on; None: from the first.
        """
        ...

    def sent(self, keys: Sequence[int]) -> Call[None]:
        """These were sent now."""
        ...

    def mark(self, name: str, key: int) -> Call[None]:
        """It is processed now, or deleted; a record that is there no more is left alone."""
        ...

    def mark_with_headers(self, name: str, key: int, old: Any, new: str) -> Call[bool]:
        """Mark a record and replace its headers, provided that they are still `old`; tell whether they were.

        An earlier `processed_at` is kept. The table must have both roles.
        """
        ...

    def record(self, connection: Any, what: Written) -> int | Awaitable[int]:
        """Write one by a connection of the user's; its id, awaited where the connection is asynchronous."""
        ...

    def record_statement(self, what: Written, style: Style) -> tuple[str, dict[str, Any]]:
        """The statement of that, and its parameters."""
        ...

    def turn(self) -> Turn:
        """To send records again; not ours yet."""
        ...
