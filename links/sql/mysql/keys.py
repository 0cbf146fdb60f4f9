"""Find the keys of an ordered table on MySQL and MariaDB.

A correlated subquery would read all the rows of its key, and DISTINCT skips them only while the table's statistics
happen to favor that. So a fixed number of index entries is read. If those have few keys, each further key is found by a
statement of its own, in which the previous key is a constant.

These queries select a key's oldest row, even if a later one has a lease. The claim then finds the head.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from typing import Any, Final

from links.sql.model.ddl import IndexSpec, key_index
from links.sql.model.key_statements import KeyStatements, Rows
from links.sql.model.session import Query, Result, Session
from links.sql.model.statements import Statements

# ruff: noqa: S608 -- identifiers are quoted, values are bound

_ENTRIES: Final = 4
"""How many index entries a page reads, as a multiple of `PAGE`."""
_SEEK: Final = 16
"""From this many rows per key on, a statement for each key takes fewer round trips and little more time."""


class MysqlKeys(KeyStatements):
    """`hint` returns the clause that forces an index."""

    def __init__(self, queue: Statements[Any], hint: Callable[[IndexSpec], str]) -> None:
        super().__init__(queue)
        self._forced = hint
        self._known: dict[int, list[str]] = {}

    def _hint(self, index: IndexSpec) -> str:
        return self._forced(index)

    def _entries(self, condition: str, columns: str, limit: int) -> str:
        key = f"h.{self.key.sql}"
        row_id = f"h.{self._queue.id.sql}"
        rows = self._rows("h", key_index(self._roles), f"{key} {condition}")
        return f"SELECT {key}, {columns} {rows} ORDER BY {key}, {row_id} LIMIT {limit}"

    def _page(self, start: str) -> str:
        """Select the keys of some index entries, and as a third column how many of those each has."""
        queue = self._queue
        key = self.key.sql
        row_id = self._queue.id.sql
        entries = self._entries(start, f"h.{row_id}", _ENTRIES * self.PAGE)
        keys = f"SELECT {key}, MIN({row_id}) AS found_0, COUNT(*) AS found_1 FROM ({entries}) AS r GROUP BY {key}"
        rows = f"({keys}) AS w STRAIGHT_JOIN {queue.schema.by_key(queue.table.id)} ON {queue.id.ref} = w.found_0"
        head = f"CASE WHEN {queue.claimable} THEN {queue.id.ref} END"
        return f"SELECT w.{key}, {head}, w.found_1 FROM {rows} ORDER BY w.{key}"

    def _seek(self, condition: str) -> str:
        return self._entries(condition, f"CASE WHEN {self._queue.claimable} THEN h.{self._queue.id.sql} END", 1)

    @cached_property
    def one_key(self) -> str:
        return self._seek("= %(key)s")

    @cached_property
    def latest_keys(self) -> str:
        return self._latest

    async def latest(self, session: Session, *also: Query) -> tuple[Rows, bool, list[Result]]:
        counts, saw_all, others = await super().latest(session, *also)
        return await self.look_up(session, [key for key, _ in counts if key is not None]), saw_all, others

    async def page(self, session: Session, after: Any, *also: Query) -> tuple[Rows, Any, list[Result]]:
        found, _, others = await super().page(session, after, *also)
        rows = [*found]
        after = rows[-1][0] if sum(count for *_, count in rows) == _ENTRIES * self.PAGE else None
        if len(rows) * _SEEK < _ENTRIES * self.PAGE:
            for count in (2, self.PAGE // 8, self.PAGE):  # a few at first, in case there are no more
                if after is not None:
                    (values,) = (await session.batch(*(self._query(sql, after) for sql in self._seeks(count))))[-1].rows
                    rows += [row for row in zip(values[:count], values[count:], strict=True) if row[0] is not None]
                    after = values[count - 1]
        return rows, after, others

    def _seeks(self, count: int) -> list[str]:
        """Return statements of which the last selects one row: `count` keys after `key` or NULLs, then their ids."""
        if count not in self._known:
            keys, ids = ([f"@{name}{number}" for number in range(count)] for name in ("key", "id"))
            conditions = ["> %(key)s", *(f"> {key} AND {key} IS NOT NULL" for key in keys[:-1])]
            self._known[count] = [
                "SET " + ", ".join(f"{name} = NULL" for name in keys),
                *(
                    f"{self._seek(each)} INTO {key}, {row}"
                    for each, key, row in zip(conditions, keys, ids, strict=True)
                ),
                f"SELECT {', '.join((*keys, *ids))}",
            ]
        return self._known[count]
