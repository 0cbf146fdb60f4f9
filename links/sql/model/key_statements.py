"""The queries that find each key's next row in an ordered table.

A key's *head* is the row that has a lease, even an expired one, or else its row with the lowest id. Only a head is
claimed, so at most one row of a key has a lease, also if a lower id commits late. Two claims that see different heads
exclude each other with a short lock on the key, which each dialect's `claim_heads` takes before it looks again.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from typing import Any, ClassVar, TypeAlias

from links.sql.model.ddl import IndexSpec, claim_index, key_index, lease_index
from links.sql.model.schema import Column
from links.sql.model.session import Query, Result, Session
from links.sql.model.statements import Statements

# ruff: noqa: S608 -- identifiers are quoted, values are bound


Rows: TypeAlias = Sequence[Sequence[Any]]


class KeyStatements:
    """Each query selects keys, each with the id of its head if that can be claimed, and otherwise NULL."""

    PAGE: ClassVar[int] = 128
    """The most keys or rows that one query examines."""

    def __init__(self, queue: Statements[Any]) -> None:
        self._queue = queue
        self._roles = queue.table.roles
        self._table = queue.schema.sql
        self.key: Column = queue.schema[self._roles["partition_key"]]

    def _rows(self, alias: str, index: IndexSpec, condition: str) -> str:
        """Return FROM and WHERE clauses for the unfinished rows that an index finds."""
        return f"FROM {self._table} AS {alias}{self._hint(index)} WHERE {self._queue.unfinished} AND {condition}"

    def _hint(self, index: IndexSpec) -> str:
        return ""

    def _oldest(self, key: str) -> str:
        """Return the clauses that sort a key's rows by id."""
        return f"{self._rows('h', key_index(self._roles), f'h.{self.key.sql} = {key}')} ORDER BY h.{self._queue.id.sql}"

    def head(self, key: str) -> str:
        """Return the id of a key's head. If an unordered consumer has left several leases, an unexpired one counts."""
        queue = self._queue
        row_id = f"h.{self._queue.id.sql}"
        leased = self._rows(
            "h", lease_index(self._roles), f"h.{self.key.sql} = {key} AND {queue.lease.sql} IS NOT NULL"
        )
        return (
            f"COALESCE((SELECT {row_id} {leased} ORDER BY {queue.unexpired} DESC, {row_id} LIMIT 1), "
            f"(SELECT {row_id} {self._oldest(key)} LIMIT 1))"
        )

    @cached_property
    def claimable(self) -> str:
        """A condition that holds if row `j` can be claimed. The CASE keeps it from deciding which index is used."""
        is_head = f"{self._queue.id.ref} = {self.head(self.key.ref)}"
        return f"CASE WHEN {self._queue.claimable} THEN {is_head} END"

    def _select(self, keys: str, rest: str = "") -> str:
        """`keys` is a query whose column has the key column's name."""
        queue = self._queue
        key = f"w.{self.key.sql}"
        row = f"FROM {queue.schema.by_key(queue.table.id)} WHERE {queue.id.ref} = {self.head(key)}"
        head = f"(SELECT CASE WHEN {queue.claimable} THEN {queue.id.as_id} END {row})"
        return f"SELECT {self.key.as_id.replace(self.key.ref, key)}, {head}{rest} FROM ({keys}) AS w"

    async def page(self, session: Session, after: Any, *also: Query) -> tuple[Rows, Any, list[Result]]:
        """Read the keys that follow one, or with None the first keys, in the order of the index.

        Returns them, the key to continue after or None at the end, and the results of further queries.
        """
        sql = self.first_keys if after is None else self.next_keys
        found, *others = await session.pipeline(self._query(sql, after), *also)
        return found.rows, found.rows[-1][0] if len(found.rows) == self.PAGE else None, others

    async def latest(self, session: Session, *also: Query) -> tuple[Rows, bool, list[Result]]:
        """Read the keys of the rows that have become due last.

        Returns them, whether no other key has a row that is due, and the results of further queries.
        """
        found, *others = await session.pipeline(self._query(self.latest_keys), *also)
        return found.rows, sum(count for *_, count in found.rows) < self.PAGE, others

    async def look_up(self, session: Session, keys: Sequence[Any]) -> Rows:
        """Read some keys, as far as they have rows."""
        results = await session.pipeline(*(self._query(self.one_key, key) for key in keys))
        return [row for result in results for row in result.rows]

    @property
    def newest(self) -> Query:
        """A query for the highest id in the table."""
        row_id = self._queue.id
        return f"SELECT {row_id.as_id} FROM {self._table} AS j ORDER BY {row_id.ref} DESC LIMIT 1", {}

    async def is_locked(self, session: Session, row_id: Any, key: Any) -> bool:
        """Return whether a row is its key's head, and only another transaction's lock keeps it from being claimed."""
        queue = self._queue
        parameters = {"group": self._queue.spec.group, "id": row_id, "key": key}
        row = f"FROM {queue.schema.by_key(queue.table.id)} WHERE {queue.id.equals('id')}"
        is_ready = f"CASE WHEN {queue.claimable} THEN {queue.id.ref} = {self.head(self.key.bound('key'))} END"
        free, ready = await session.pipeline(
            (f"SELECT 1 {row}{queue.claim_lock}", parameters), (f"SELECT {is_ready} {row}", parameters)
        )
        return bool(ready.value and not free.rows)

    def _query(self, sql: str, key: Any = None) -> Query:
        return sql, {"group": self._queue.spec.group, "key": key}

    def _page(self, start: str) -> str:
        """Jump from each key to the next, so that the number of rows per key does not matter."""
        key = self.key.sql
        walk = "trio_settlement_keys"
        index = key_index(self._roles)
        first, following = (
            f"(SELECT h.{key} {self._rows('h', index, f'h.{key} {condition}')} ORDER BY h.{key} LIMIT 1)"
            for condition in (start, f"> {walk}.{key}")
        )
        keys = (
            f"WITH RECURSIVE {walk}({key}, {walk}) AS (SELECT {first}, 1 UNION ALL SELECT {following}, {walk} + 1 "
            f"FROM {walk} WHERE {key} IS NOT NULL AND {walk} < {self.PAGE}) SELECT * FROM {walk}"
        )
        return f"{self._select(keys)} WHERE w.{key} IS NOT NULL ORDER BY w.{walk}"

    @cached_property
    def first_keys(self) -> str:
        """Select the first keys, in the order of the index."""
        return self._page("IS NOT NULL")

    @cached_property
    def next_keys(self) -> str:
        """The same, after `key`."""
        return self._page(f"> {self.key.bound('key')}")

    @cached_property
    def one_key(self) -> str:
        """Select only `key`, if it has rows."""
        return self._select(f"SELECT h.{self.key.sql} {self._oldest(self.key.bound('key'))} LIMIT 1")

    @property
    def peek(self) -> str:
        """Select a row that is due and not leased, with or without a key. If there is none, no head can be claimed."""
        queue = self._queue
        source = f"FROM {self._table} AS j{self._hint(claim_index(self._roles, queue.order))}"
        return f"SELECT 1 {source} WHERE {queue.claimable} {queue.order_by} LIMIT 1"

    @cached_property
    def _latest(self) -> str:
        """Select the keys of the rows that have become due last, and how many of those rows each has."""
        queue = self._queue
        key = self.key.sql
        order = ", ".join(f"h.{queue.schema[name].sql} DESC" for name in queue.order)
        source = f"FROM {self._table} AS h{self._hint(claim_index(self._roles, queue.order))}"
        rows = f"SELECT h.{key} {source} WHERE {queue.claimable} ORDER BY {order} LIMIT {self.PAGE}"
        return f"SELECT {key}, COUNT(*) AS trio_settlement_rows FROM ({rows}) AS r GROUP BY {key}"

    @cached_property
    def latest_keys(self) -> str:
        """The query of `latest`, whose last column counts rows."""
        return self._select(self._latest, ", w.trio_settlement_rows")

    def built_in(self) -> dict[str, str]:
        """Return the queries by name, for validation."""
        return {name: getattr(self, name) for name in ("first_keys", "next_keys", "one_key", "latest_keys")}
