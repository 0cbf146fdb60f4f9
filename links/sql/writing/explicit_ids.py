"""Detect explicit row ids that can collide with generated ids, or reorder the messages of a key.

After a collision, `publish_once` would mistake an unrelated row for an earlier copy of its message.

On MySQL, MariaDB and SQLite, generated ids continue from the highest id in the table, so any positive id can collide.
On PostgreSQL, only an id that the sequence has reached can collide.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Mapping
from typing import Any, Final
from uuid import UUID

import attrs

from links.abc import log
from links.errors import PublishNotAccepted
from links.sql.model.codec import body_of
from links.sql.model.once import warn_once
from links.sql.model.schema import Column, TableSchema
from links.sql.model.session import Session
from links.sql.schemas.catalog import Catalog
from links.sql.tables.table import Table

NEAR: Final = 1_000_000
"""A sequence is expected to reach the ids that are less than this far ahead of it."""
_REMEMBERED: Final = 10_000
"""How many recent ids, and how many recent partition keys, are remembered for each table."""
_UNORDERED_UUID_VERSIONS: Final = (3, 4, 5)
"""The UUID versions that are hashed or random, so that a later id may be lower."""


def _remedy(table: Table[Any]) -> str:
    if table.ordered:
        return "let the table generate the ids, and detect duplicates with a unique key, as publish_unique does"
    return "use negative ids, or a table with text ids such as Table.standard(name, id_type='text')"


def review_insert(table: Table[Any], row_id: Any, key: object) -> None:
    """Warn if an id for `insert(once=True)` could collide or overtake, judging only by the table's definition."""
    if table.ordered and key is not None:
        _review_order(table, row_id)
    if type(row_id) is not int or row_id <= 0:
        return
    options: dict[str, Any] = {"priority": None, "unique_key": None, "ordered": False, "fair": False}
    plain = attrs.evolve(table, **options)  # type: ignore[misc]  # as in `renamed`
    if table.id in table.generated or plain == Table.standard(table.name):
        warn_once(
            f"table {table.name!r}: insert(once=True) was given an id that the database can also generate; if the "
            f"table gets rows without an id too, a new message can be mistaken for a duplicate; {_remedy(table)}"
        )


def _review_order(table: Table[Any], row_id: Any, previous: Any = None) -> None:
    """Warn of an id that is lower than its key's `previous` one, or of a kind that does not increase."""
    never_increases = type(row_id) is int and row_id < 0
    if type(row_id) in (str, UUID):
        with contextlib.suppress(ValueError):
            never_increases = UUID(str(row_id)).version in _UNORDERED_UUID_VERSIONS
    comparable = type(row_id) is type(previous) and type(row_id) in (int, str, UUID)
    if never_increases or (comparable and row_id < previous):
        warn_once(
            f"table {table.name!r} is ordered by id, but a message was inserted with an id that may be lower than "
            f"earlier ones, so it can overtake earlier messages of its key; {_remedy(table)}"
        )


def _remember(recent: dict[Any, Any], key: object, value: object) -> None:
    """Add an entry to a dictionary, and drop the oldest entry if there are then too many."""
    recent[key] = value
    if len(recent) > _REMEMBERED:
        recent.pop(next(iter(recent)), None)


class ExplicitIds:
    """Remembers the ids that one broker's `publish_once` has written to a table, and reports unsafe ids."""

    def __init__(self, catalog: Catalog[Any, Any], table: Table[Any]) -> None:
        self._catalog = catalog
        self._table = table
        self.also_generated = table.id in table.generated
        """Whether the table is known to get rows without an explicit id."""
        self._written: dict[int, None] = {}
        """The recent explicit ids that the database could also have generated, oldest first."""
        self._latest: dict[object, Any] = {}
        """In an ordered table, the latest explicit id of each pair of group and partition key."""
        self._reviewed = False

    def _number(self, schema: TableSchema[Column], row_id: Any) -> int | None:
        """Return a row's id as an integer if the database could generate that id, and otherwise None."""
        column = schema[self._table.id]
        with contextlib.suppress(TypeError, ValueError, OverflowError):
            if column.integer and column.filled and int(row_id) > 0:
                return int(row_id)
        return None

    async def review(self, session: Session, schema: TableSchema[Column], row_id: Any) -> None:
        """Before an insert, warn of the first id in the generated range."""
        if self._reviewed:
            return
        number = self._number(schema, row_id)
        if number is None:
            return
        upcoming = await self._catalog.next_id(session, schema, self._table.id)
        self._reviewed = True
        if upcoming is None or number < upcoming + NEAR:
            log.warning(
                "table %r: publish_once was given the id %d, which the database can also generate; if the table gets "
                "rows without an id too, a new message can be mistaken for a duplicate; %s",
                schema.name,
                number,
                _remedy(self._table),
            )

    def inserted(self, schema: TableSchema[Column], row_id: Any, key: tuple[str | None, str | None]) -> None:
        """Remember that an id was explicit. In an ordered table, warn if it goes before others of its group and key."""
        if (number := self._number(schema, row_id)) is not None:
            _remember(self._written, number, None)
        _, partition_key = key
        if self._table.ordered and partition_key is not None:
            _review_order(self._table, row_id, self._latest.pop(key, None))
            _remember(self._latest, key, row_id)

    async def check_duplicate(self, session: Session, schema: TableSchema[Column], row: Mapping[str, Any]) -> None:
        """Warn if the row that has this row's id may be an unrelated message, and raise if it probably is."""
        table = self._table
        number = self._number(schema, row[table.id])
        if number is None or number in self._written:
            return
        upcoming = await self._catalog.next_id(session, schema, table.id)
        if upcoming is not None and number >= upcoming:  # The sequence cannot have generated this id yet.
            return
        if not await self._differs(session, schema, row):
            return

        problem = f"table {schema.name!r}: the id {number} belongs to a different message, and may have been generated"
        if self.also_generated:
            raise PublishNotAccepted(f"{problem}; nothing was written; {_remedy(table)}")
        log.warning("%s; publish_once has reported a duplicate and written nothing; %s", problem, _remedy(table))

    async def _differs(self, session: Session, schema: TableSchema[Column], row: Mapping[str, Any]) -> bool:
        """Return whether the stored row with the id of `row` has another body or group."""
        table = self._table
        names = [table.payload] if table.payload else [name for name in row if type(row[name]) in (str, bytes, int)]
        names += filter(None, [table.group])
        columns = ", ".join(schema[name].as_content for name in names)
        query = f"SELECT {columns} FROM {schema.sql} AS j WHERE {schema[table.id].equals('id')}"  # noqa: S608 -- quoted
        found = await session.execute(query, {"id": row[table.id]})
        for stored in found.rows:
            if not all(_same(row[name], value) for name, value in zip(names, stored, strict=True)):
                return True
        return False


def _same(given: Any, stored: Any) -> bool:
    """Return whether a column holds a given value, apart from JSON formatting.

    NULL never matches. Any other stored type than text, bytes and integers always matches.
    """
    if stored is None:
        return False
    if type(stored) is int:
        return str(stored) == str(given)
    if not isinstance(stored, str | bytes):
        return True
    if not isinstance(given, str | bytes):
        given = str(given)
    with contextlib.suppress(ValueError, RecursionError):
        return body_of(given) == body_of(stored) or json.loads(given) == json.loads(stored)
    return False
