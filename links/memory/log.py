"""What was said in a `MemoryBroker`, as an append-only list of small values: the truth at the queue.

`replay` reads one from its beginning, and proves that every message was finished once at most, never handed out to two
at once, and never lost from sight.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypeAlias

import attrs

from settlement.memory import PutBack, Reject, Verb

__all__ = ["Delivered", "Entry", "FinalStates", "Published", "Returned", "Settled", "SettlementFailed", "replay"]


@attrs.frozen
class Published:
    """The message was stored.

    Attributes:
        queue: Its name.
        id: The message's.
    """

    queue: str
    id: str


@attrs.frozen
class Delivered:
    """The message was handed over: it is unsettled from here.

    Attributes:
        queue: Its name.
        id: The message's.
        attempt: 1 or more.
    """

    queue: str
    id: str
    attempt: int


@attrs.frozen
class Settled:
    """The verb was carried out (whether its sayer learnt of it or not).

    Attributes:
        queue: Its name.
        id: The message's.
        verb: What was carried out.
    """

    queue: str
    id: str
    verb: Verb


@attrs.frozen
class SettlementFailed:
    """The verb was not carried out, and that was not for a lost lease: the message stays unsettled.

    Attributes:
        queue: Its name.
        id: The message's.
        why: In words.
    """

    queue: str
    id: str
    why: str


@attrs.frozen
class Returned:
    """Nobody said a verb, and the message is back at its old place.

    Attributes:
        queue: Its name.
        id: The message's.
        why: In words.
        counted: Does the next delivery count this one? Not where no handler was called for it, and the link could say
            so.
    """

    queue: str
    id: str
    why: str
    counted: bool = True


Entry: TypeAlias = Published | Delivered | Settled | SettlementFailed | Returned


@attrs.frozen
class FinalStates:
    """Where each message of a log is at its end, by id: in exactly one of these, in order of getting there.

    Attributes:
        stored: In the queue: ready, or waiting for its time.
        unsettled: In somebody's hands.
        accepted: Gone, handled or copied elsewhere.
        rejected: Gone, refused.
    """

    stored: tuple[str, ...]
    unsettled: tuple[str, ...]
    accepted: tuple[str, ...]
    rejected: tuple[str, ...]


def replay(log: Iterable[Entry]) -> FinalStates:
    """Follow every message through a whole log. Raises `ValueError` at the first entry that cannot be."""
    states: dict[str, str] = {}

    def move(entry: Entry, before: str, after: str) -> None:
        if states.pop(entry.id, "new") != before:
            raise ValueError(f"inconsistent log: {entry!r} refers to a message that is not {before}")
        states[entry.id] = after

    for entry in log:
        match entry:
            case Published():
                move(entry, "new", "stored")
            case Delivered():
                move(entry, "stored", "unsettled")
            case SettlementFailed():
                move(entry, "unsettled", "unsettled")
            case Returned() | Settled(verb=PutBack()):
                move(entry, "unsettled", "stored")
            case Settled(verb=Reject()):
                move(entry, "unsettled", "rejected")
            case Settled():
                move(entry, "unsettled", "accepted")

    def ids_in(state: str) -> tuple[str, ...]:
        return tuple(id for id, current in states.items() if current == state)  # noqa: A001 -- as Delivery.id

    return FinalStates(ids_in("stored"), ids_in("unsettled"), ids_in("accepted"), ids_in("rejected"))
