"""From a letter to the columns of a row, the same for every dialect. Pure.

Left out, so that the database gives the value: generated columns, and every role with a default. What has no default
and may not be NULL gets one here: an id that is a text (a random one), retry_after (now), attempt (1).
"""

from __future__ import annotations

import uuid
from collections.abc import Callable, Mapping
from datetime import datetime
from typing import Any, Protocol, TypeAlias

import attrs

from links.errors import PublishNotAccepted
from links.sql.headers import dump, load_row
from links.sql.table import Table
from settlement.delivery import OutgoingMessage
from settlement.outcomes import Duration, seconds

__all__ = ["Column", "Columns", "DueLetter", "When", "dated", "moment", "row_of"]

When: TypeAlias = float | datetime
"""So many seconds from now by the database's clock, or an instant."""


def moment(delay: Duration | None, due: datetime | None) -> When | None:
    """When a letter is due; None: at once. Raises `ValueError` for both, and for a `due` without a time zone."""
    if due is None:
        return None if delay is None else seconds("delay", delay)
    if delay is not None:
        raise ValueError("pass either delay or due, not both")
    if not isinstance(due, datetime) or due.utcoffset() is None:
        raise ValueError(f"due must be a datetime with a time zone, such as datetime.now(UTC), not {due!r}")
    return due


@attrs.frozen(eq=False)
class DueLetter(OutgoingMessage):
    """A letter that is due at an instant.

    Attributes:
        body: As of every letter, and so what follows.
        headers: None by default.
        key: None by default.
        deliver_after: None.
        original: None.
        durable: Ignored; every row is durable.
        due: With a time zone; in the past it is due now. None by default: at once.
    """

    due: datetime | None = None


def dated(
    body: bytes, headers: Mapping[str, bytes], key: str | None, delay: Duration | None, due: datetime | None
) -> OutgoingMessage:
    """A letter, due then. Raises `ValueError` as `moment`."""
    when = moment(delay, due)
    if isinstance(when, datetime):
        return DueLetter(body, headers, key, due=when)
    return OutgoingMessage(body, headers, key, when)


class Column(Protocol):
    """What counts of a column."""

    @property
    def required(self) -> bool:
        """NOT NULL, and nothing fills it."""
        ...

    @property
    def textual(self) -> bool:
        """Does it hold texts?"""
        ...

    @property
    def computed(self) -> bool:
        """Can it not be inserted?"""
        ...


class Columns(Protocol):
    """The columns of a table, by name."""

    def __getitem__(self, name: str) -> Column: ...

    def __contains__(self, name: str) -> bool: ...

    def fills(self, name: str) -> bool:
        """Is there something that gives this column a value where an insert leaves it out?"""
        ...


def row_of(
    table: Table[Any],
    columns: Columns,
    letter: OutgoingMessage,
    key: Any,
    *,
    group: str | None,
    due: Callable[[str, When], Any],
    fills: str,
) -> dict[str, Any]:
    """The columns that are written, each with its value.

    `due(column, when)`: the value of a time column. `fills`: how a key is declared that
    the database fills, for the error. Raises `PublishNotAccepted` where the table cannot hold the letter.
    """
    strangers = [column for column in table.roles.values() if column not in columns]
    if strangers:
        raise PublishNotAccepted(f"table {table.name!r} has no column {strangers[0]!r}")
    row = _message(table, columns, letter)
    if table.group:
        row[table.group] = group
    if letter.headers:
        row[_column(table, "headers", "headers")] = dump(letter.headers)
    if letter.key is not None:
        row[_column(table, "partition_key", "a key")] = letter.key
    when = letter.due if isinstance(letter, DueLetter) else letter.deliver_after
    if when is not None:
        column = _column(table, "retry_after", "a delay")
        row[column] = due(column, when)
    for column in table.generated:
        row.pop(column, None)
    if key is not None:
        row[table.id] = key

    def lacks(column: str) -> bool:
        return column not in row and column not in table.generated and not columns[column].computed

    if table.retry_after and lacks(table.retry_after) and columns[table.retry_after].required:
        row[table.retry_after] = due(table.retry_after, 0.0)
    if table.attempt and lacks(table.attempt) and columns[table.attempt].required:
        row[table.attempt] = 1
    if table.id in table.generated and table.id not in row and not columns.fills(table.id):
        raise PublishNotAccepted(
            f"table {table.name!r}: column {table.id!r} (id) is listed in generated=(…), but the database does not "
            f"generate it; declare it {fills}"
        )
    if lacks(table.id) and not columns.fills(table.id):
        if not columns[table.id].textual:
            raise PublishNotAccepted(
                f"table {table.name!r}: column {table.id!r} (id) needs a value; use publish_once(id, …), or let the "
                "database generate it and list it in generated=(…)"
            )
        row[table.id] = uuid.uuid4().hex
    return row


def _message(table: Table[Any], columns: Columns, letter: OutgoingMessage) -> dict[str, Any]:
    column = table.payload
    if column is None:
        try:
            return load_row(letter.body)
        except (ValueError, RecursionError) as error:
            raise PublishNotAccepted(
                f"table {table.name!r} has no payload column, so the body must be a JSON object of column values: "
                f"{error}"
            ) from error
    if columns[column].textual:
        try:
            return {column: letter.body.decode()}
        except UnicodeDecodeError:
            pass
    return {column: letter.body}


def _column(table: Table[Any], role: str, what: str) -> str:
    column: str | None = getattr(table, role)
    if column is None:
        raise PublishNotAccepted(
            f"table {table.name!r} cannot store {what}: it has no {role} column; add one and name it in the table "
            "definition"
        )
    if column in table.generated:
        raise PublishNotAccepted(
            f"table {table.name!r} cannot store {what}: column {column!r} ({role}) is listed in generated=(…), so "
            "inserts omit it"
        )
    return column
