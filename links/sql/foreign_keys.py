"""Decide what foreign keys that refer to a queue table mean for the settlements that delete its rows. Pure.

A dead letter is unfinished work, so the rows that refer to it must survive. A finished row is different: there an
ON DELETE action does what the schema asks for.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Any, Final

import attrs

from links.sql.table import Table
from settlement.policy import Policy

__all__ = ["ForeignKey", "Review", "blocked_move", "destructive_move", "listed", "moves_dead_letters", "review"]

_IN_PLACE: Final = (
    "keep dead letters in this table: add a text column with the default 'live', and use Table(…, group=that column), "
    "queue(…, group='live') and Policy(…, dead_letter='dead')"
)
_KEEP_ROWS: Final = "keep finished rows in this table with Table(…, processed_at=…)"


@attrs.frozen
class ForeignKey:
    """A foreign key that refers to a queue table.

    Attributes:
        table: The referring table, which may be the queue table itself.
        on_delete: CASCADE, SET NULL, SET DEFAULT, RESTRICT or NO ACTION; "unknown" counts as destructive.
        enforced: Whether the database applies the key on the library's connections; True by default.
    """

    table: str
    on_delete: str
    enforced: bool = True

    @property
    def restricts(self) -> bool:
        """Whether the key forbids deleting a referenced row, instead of changing the referring rows."""
        return self.on_delete in {"RESTRICT", "NO ACTION"}


@attrs.frozen
class Review:
    """What a subscription must be told at start-up.

    Attributes:
        refusal: Why it must not start, or None.
        warnings: One line for each problem that does not prevent the start.
    """

    refusal: str | None
    warnings: Sequence[str]


def listed(keys: Iterable[ForeignKey]) -> str:
    """Name the referring tables and their actions, for a message."""
    return ", ".join(sorted({f"{key.table!r} (ON DELETE {key.on_delete})" for key in keys}))


def moves_dead_letters(table: Table[Any], policy: Policy, custom: Collection[str]) -> bool:
    """Return whether the library moves this queue's dead letters to another table."""
    return isinstance(policy.dead_letter, str) and table.group is None and "dead_letter" not in custom


def _destructive(keys: Iterable[ForeignKey], action: str, remedy: str) -> str | None:
    names = listed(key for key in keys if not key.restricts)
    if not names:
        return None
    return (
        f"{action} deletes its row, which would delete or orphan the rows that refer to it by foreign key in {names}; "
        f"nothing was deleted; {remedy}"
    )


def destructive_move(keys: Iterable[ForeignKey]) -> str | None:
    """Return why no row may move to a dead-letter table, or None if a move cannot damage referring rows."""
    return _destructive(keys, "moving a dead letter to another table", _IN_PLACE)


def blocked_move(keys: Iterable[ForeignKey]) -> str:
    """Explain that these restricting keys keep a referenced row from moving."""
    return (
        f"a row cannot move to the dead-letter table while rows refer to it by foreign key in {listed(keys)}; it "
        f"stays in the queue and the move is retried, which can stall the subscription; {_IN_PLACE}"
    )


def review(keys: Sequence[ForeignKey], table: Table[Any], policy: Policy, custom: Collection[str]) -> Review:
    """Check every way in which a subscription deletes rows. `custom` names the events with the user's own SQL."""
    refusal: str | None = None
    warnings: list[str] = []
    if moves_dead_letters(table, policy, custom):
        refusal = destructive_move(keys)
        if restricting := [key for key in keys if key.restricts]:
            warnings.append(blocked_move(restricting))
    if table.processed_at is not None:
        return Review(refusal, warnings)
    publishes = not isinstance(policy.dead_letter, str | None) and "dead_letter" not in custom
    if publishes:
        refusal = _destructive(keys, "publishing a dead letter", _KEEP_ROWS)
    if publishes or "ack" not in custom or "drop" not in custom:
        if names := listed(key for key in keys if not key.enforced):
            warnings.append(
                f"finishing a row deletes it and orphans the rows that refer to it in {names}, because foreign keys "
                f"are not enforced on the library's connections; {_KEEP_ROWS}"
            )
        if names := listed(key for key in keys if key.enforced and key.restricts):
            warnings.append(
                f"finishing a row deletes it, which fails while rows refer to it by foreign key in {names}; the "
                f"settlement is retried, which can stall the subscription; {_KEEP_ROWS}"
            )
    return Review(refusal, warnings)
