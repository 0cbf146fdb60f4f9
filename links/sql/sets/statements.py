"""The SQL that reads and changes job sets, for one state of the list of their tables. No I/O.

Whether a set has ended is asked in one statement, so that all tables are read at one moment. A member that moves from
one table to another could otherwise be missed in both. The list of tables is read in that statement too, because the
member may have moved to a table that has only just been listed.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final, NamedTuple

import attrs

from links.sql.model.ddl import LISTED_KIND, LISTED_NAME
from links.sql.model.schema import Column, TableSchema
from links.sql.model.session import Query
from links.sql.model.statements import all_of, parked
from settlement.delivery import CANCELLED

# ruff: noqa: S608 -- identifiers are quoted, values are bound

AT_ONCE: Final = 1000
"""The most rows of a table that one statement wakes or deletes."""
LIST_HAS_GROWN: Final = -1
"""The position that `SetStatements.ended` selects if the list has a table that the statement has not read."""


class Listed(NamedTuple):
    """A row of the list of tables."""

    name: str
    kind: str


@attrs.frozen
class SetStatements:
    """The statements for some standard tables.

    Attributes:
        listing: The list of tables.
        listed: The rows of that list which these statements cover.
        members: The tables of members.
        dead: Their dead-letter tables.
        closing: The tables of closing jobs.
        missing: By the name of each listed or dead-letter table that is not in use, the columns that it lacks.
    """

    listing: TableSchema[Column]
    listed: Collection[Listed]
    members: Sequence[TableSchema[Column]]
    dead: Sequence[TableSchema[Column]]
    closing: Sequence[TableSchema[Column]]
    missing: Mapping[str, Collection[str]]

    @property
    def _unknown(self) -> str:
        """The FROM and WHERE clauses for the rows of the list that these statements do not cover."""
        known = [
            f"({LISTED_NAME} = %(listed{index})s AND {LISTED_KIND} = %(kind{index})s)"
            for index in range(len(self.listed))
        ]
        return f"FROM {self.listing.sql} WHERE NOT ({' OR '.join(known) or '1 = 0'})"

    def _query(self, sql: str, **parameters: Any) -> Query:
        for index, each in enumerate(self.listed):
            parameters[f"listed{index}"] = each.name
            parameters[f"kind{index}"] = each.kind
        return sql, parameters

    def _with_list_checked(self, columns: Sequence[str], rest: str = "", **parameters: Any) -> Query:
        """Return a query whose first column is the number of tables that it should have read, but has not."""
        return self._query(f"SELECT (SELECT COUNT(*) {self._unknown}), {', '.join(columns)}{rest}", **parameters)

    def _has_ended(self, closing: TableSchema[Column]) -> str:
        """Return a condition that holds if the set of the closing job `j` has no member."""
        name = closing["unique_key"].ref
        # For NOT EXISTS, a planner may choose a join that reads every member.
        probes = (
            f"(SELECT 1 FROM {table.by_index('member_of', 'm')} WHERE m.{table['member_of'].sql} = {name} LIMIT 1) "
            "IS NULL"
            for table in self.members
        )
        return all_of(*probes)

    def check(self, closing: TableSchema[Column], names: Collection[str]) -> Query:
        """Select for these sets' closing jobs: the number of unread tables, the id, and whether the set has ended."""
        rest = f" FROM {closing.by_key('unique_key')} WHERE {closing['unique_key'].among('ids')}"
        return self._with_list_checked([closing["id"].as_id, self._has_ended(closing)], rest, ids=[*names])

    def ended(self, names: Collection[str] | None) -> Query:
        """Select the position in `closing` and the set's name of each parked job whose set has ended.

        If the list has grown, there is also a row with the position `LIST_HAS_GROWN`.
        """
        parameters: dict[str, Any] = {} if names is None else {"ids": [*names]}
        parts: list[str] = []
        for position, table in enumerate(self.closing):
            key = table["unique_key"]
            is_parked, values = parked(table["due"], f"parked{position}")
            parameters |= values
            if names is None:
                rows = f"{table.sql} AS j WHERE {key.ref} IS NOT NULL"
            else:
                rows = f"{table.by_key('unique_key')} WHERE {key.among('ids')}"
            found = f"SELECT {key.as_name} AS name FROM {rows} AND {is_parked} AND {self._has_ended(table)}"
            parts.append(f"SELECT {position}, name FROM ({found} LIMIT {AT_ONCE}) AS found")
        return self._query(" UNION ALL ".join([*parts, f"SELECT {LIST_HAS_GROWN}, NULL {self._unknown}"]), **parameters)

    @staticmethod
    def lock_parked(closing: TableSchema[Column], names: Collection[str]) -> Query:
        """Lock the parked closing jobs of these sets, unless someone else has, and select their ids."""
        is_parked, values = parked(closing["due"], "parked")
        where = f"{closing['unique_key'].among('ids')} AND {is_parked}"
        sql = f"SELECT {closing['id'].as_id} FROM {closing.by_key('unique_key')} WHERE {where}{closing.skip_locked}"
        return sql, {"ids": [*names], **values}

    @staticmethod
    def make_due(closing: TableSchema[Column], ids: list[Any]) -> Query:
        """Make locked rows due now."""
        due = closing["due"]
        sql = closing.update_by_key(f"{due.sql} = {due.time.from_now('%(due)s')}", "id")
        return sql, {"ids": ids, "due": due.time.offset(0.0)}

    def progress(self, name: str) -> Query:
        """Select the numbers of unread tables, of a set's members, and of its dead letters."""

        def count(tables: Sequence[TableSchema[Column]]) -> str:
            counts = [
                f"(SELECT COUNT(*) FROM {table.by_index('member_of', 'j')} WHERE {table['member_of'].equals('name')})"
                for table in tables
            ]
            return " + ".join(counts) or "0"

        return self._with_list_checked([count(self.members), count(self.dead)], name=name)

    def some_members(self, table: TableSchema[Column], names: Collection[str]) -> Query:
        """Select the ids of some members of these sets, each with the set that it closes, or NULL."""
        closes = table["unique_key"].as_name if any(table is each for each in self.closing) else "NULL"
        rows = f"{table.by_index('member_of', 'j')} WHERE {table['member_of'].among('ids')}"
        return f"SELECT {table['id'].as_id}, {closes} FROM {rows} LIMIT {AT_ONCE}", {"ids": [*names]}

    @staticmethod
    def delete_unless_in_slot(table: TableSchema[Column], ids: list[Any]) -> Query:
        """Delete members, except those whose leases may be slots of their keys."""
        condition = f"({table['locked_until'].sql} IS NULL OR {table['partition_key'].sql} IS NULL)"
        return table.delete("id", condition), {"ids": ids}

    @staticmethod
    def revoke(table: TableSchema[Column], ids: list[Any]) -> Query:
        """Take members from their holders and their sets, but keep their leases; see `leases.cancelled_members`."""
        member_of = table["member_of"]
        attempt = table["attempt"].sql
        assignments = [f"{member_of.sql} = {member_of.bound('name')}", f"{attempt} = {attempt} + 1"]
        if "unique_key" in table:  # Otherwise a new message with this key would be skipped.
            assignments.append(f"{table['unique_key'].sql} = NULL")
        return table.update_by_key(", ".join(assignments), "id"), {"ids": ids, "name": CANCELLED}

    @staticmethod
    def closing_jobs(closing: TableSchema[Column], names: Collection[str]) -> Query:
        """Select the ids of these sets' closing jobs."""
        rows = f"{closing.by_key('unique_key')} WHERE {closing['unique_key'].among('ids')}"
        return f"SELECT {closing['id'].as_id} FROM {rows}", {"ids": [*names]}

    def any_left(self, names: Collection[str]) -> Query:
        """Select the number of unread tables, and whether these sets have any member or closing job.

        There may be a row for each name.
        """
        columns = [*((each, "member_of") for each in self.members), *((each, "unique_key") for each in self.closing)]
        found = [
            f"(SELECT 1 FROM {table.by_index(column, 'j')} WHERE {table[column].among('ids')} LIMIT 1) IS NOT NULL"
            for table, column in columns
        ]
        return self._with_list_checked([" OR ".join(found) or "1 = 0"], ids=[*names])
