"""Lists the tables that take part in job sets, on the library's connections or the application's.

A set has ended when no table has a member of it, so a worker must know every such table, even that of a job which its
own deploy has never heard of. Whoever writes a member or a closing job therefore lists its table first.

The list has no unique key, and a table can be in it more than once. With a unique key, the first transaction that lists
a table would make all other publishers wait until it ends.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from itertools import product
from typing import Any, Final

import attrs

from links.errors import PublishNotAccepted
from links.sql.model.cancellation import CANCELLED_SET
from links.sql.model.ddl import CLOSING_JOBS, LISTED_KIND, LISTED_NAME, MEMBERS, in_schema_of, set_listing_of
from links.sql.model.session import as_text
from links.sql.tables.table import Table, split_name
from links.sql.writing.set_nesting import marks_covering
from links.sql.writing.unique_keys import Run, UniqueKeySql
from settlement.sets import refusal_while_cancelled, second_closing_job

# ruff: noqa: S608 -- identifiers are quoted, values are bound

_NAMES_AT_ONCE: Final = 500
"""The most sets that one statement asks about. Old versions of SQLite take 999 parameters."""


def needs_set_listing(table: Table[Any]) -> str:
    """Return the advice for a failure to list a table."""
    return (
        f"Job sets need SELECT and INSERT on table {set_listing_of(table.name)!r}, which `trio-settlement create` or a "
        "migration makes"
    )


def sets_to_check(names: Iterable[str | None], own: Collection[str]) -> list[str]:
    """Return those of some new jobs' sets that may refuse them. Whatever cancels a handler's `own` sets covers it."""
    return sorted({name for name in names if name is not None and name not in own})


@attrs.frozen
class SetListing:
    """The statements with which a writer of one table keeps the list of tables.

    Attributes:
        table: A table whose rows can be members or closing jobs.
        bind: Returns a new `Binding`.
        run: Runs a statement.
        column_query: The dialect's `Inserter.column_query`.
        reads_first: Whether to look at the list with a statement of its own; see `Inserter.locks_what_inserts_read`.
    """

    table: Table[Any]
    bind: Callable[[], Any]
    run: Run
    column_query: Callable[[Table[Any], str, str, Any], str]
    reads_first: bool

    def _listing(self, bind: Any) -> str:
        name: str = bind.name(*split_name(set_listing_of(self.table.name)))
        return name

    async def add(self) -> None:
        """List the table, unless it is listed. Cancellation: it may have been listed."""
        if self.table.member_of is not None:
            await self._add(MEMBERS)
        if self.table.closing:
            await self._add(CLOSING_JOBS)

    async def _add(self, kind: str) -> None:
        bind = self.bind()
        name = bind.value(split_name(self.table.name)[-1])
        listed = f"SELECT 1 FROM {self._listing(bind)} WHERE {LISTED_NAME} = {name} AND {LISTED_KIND} = '{kind}'"
        insert = f"INSERT INTO {self._listing(bind)} ({LISTED_NAME}, {LISTED_KIND})"
        if not self.reads_first:
            # On SQLite, a transaction that has begun with a read does not wait for other writers, but fails.
            new = bind.value(split_name(self.table.name)[-1])
            await self.run(f"{insert} SELECT {new}, '{kind}' WHERE NOT EXISTS ({listed})", bind.values)
        elif not (await self.run(listed, bind.values)).rows:
            await self.run(f"{insert} VALUES ({name}, '{kind}')", bind.values)

    async def refuse_cancelled(self, names: Sequence[str], own: Collection[str]) -> None:
        """Raise `PublishNotAccepted` if a cancellation covers one of these sets, and none of the caller's `own`.

        While no set is cancelled, this takes one statement. Cancellation: no effect.
        """
        if not names:
            return
        bind = self.bind()
        query = f"SELECT {LISTED_NAME} FROM {self._listing(bind)} WHERE {LISTED_KIND} = '{CANCELLED_SET}'"
        marked = {as_text(name) for (name,) in (await self.run(query, bind.values)).rows}
        if not marked:
            return
        links_up = partial(self._links_up, await self._nesting_tables())
        covering = await marks_covering({*names, *own}, marked, links_up)
        if refusal := refusal_while_cancelled(names, own, covering):
            raise PublishNotAccepted(refusal)

    async def check_replacement(self, name: str | None, own: Collection[str]) -> None:
        """Refuse a replacement in the set `name` as a new member, and one in no set if the caller is cancelled."""
        if name is None:
            await self.refuse_cancelled(sorted(own), ())
        else:
            await self.refuse_cancelled(sets_to_check([name], own), own)

    async def check_before_replacing(self, sql: UniqueKeySql, member_of: str | None, own: Collection[str]) -> None:
        """Do `check_replacement` before anything is written, because the application may commit after a refusal.

        `member_of` is the set that the caller has named. Cancellation: as for `add`.
        """
        if not self.reads_first:
            await self.add()  # This begins the transaction with a write, so that it waits for other writers.
        if (await self.run(f"SELECT {sql.any_set_is_cancelled}", {})).value:
            held = (await sql.read(sql.set_name, self.run)).value
            await self.check_replacement(member_of if held is None else as_text(held), own)

    async def _nesting_tables(self) -> list[Table[Any]]:
        """Return the tables whose closing jobs can be members too."""
        bind = self.bind()
        rows = f"{self._listing(bind)} WHERE {LISTED_KIND} IN ('{MEMBERS}', '{CLOSING_JOBS}')"
        query = f"SELECT {LISTED_NAME} FROM {rows} GROUP BY {LISTED_NAME} HAVING COUNT(DISTINCT {LISTED_KIND}) = 2"
        tables = [self._listed_table(name) for (name,) in (await self.run(query, bind.values)).rows]
        return [each for each in tables if await self._has(each, "unique_key") and await self._has(each, "member_of")]

    async def _links_up(self, tables: Sequence[Table[Any]], names: list[str]) -> list[tuple[str, str]]:
        """Return those of some sets whose closing jobs are members, each with the set that it is nested in."""
        links: list[tuple[str, str]] = []
        for table, start in product(tables, range(0, len(names), _NAMES_AT_ONCE)):
            bind = self.bind()
            among = ", ".join(map(bind.value, names[start : start + _NAMES_AT_ONCE]))
            rows = f"{bind.name(*split_name(table.name))} WHERE unique_key IN ({among}) AND member_of IS NOT NULL"
            try:
                found = await self.run(f"SELECT unique_key, member_of FROM {rows}", bind.values)
            except Exception as error:
                error.add_note(f"While a job set is being cancelled, a publisher needs SELECT on table {table.name!r}.")
                raise
            links += [(as_text(name), as_text(outer)) for name, outer in found.rows]
        return links

    def _listed_table(self, name: str | bytes) -> Table[Any]:
        return Table.standard(in_schema_of(self.table.name, as_text(name)), closing=True)

    async def _has(self, table: Table[Any], column: str) -> bool:
        """Return whether a listed table still has a column. On PostgreSQL, a failed read would end the transaction."""
        bind = self.bind()
        found = await self.run(self.column_query(table, column, "1 = 1", bind), bind.values)
        return any(int(value or 0) for (value,) in found.rows)

    async def refuse_other_closing_job(self, name: str) -> None:
        """Raise `PublishNotAccepted` if a set has a closing job in another table. Cancellation: no effect.

        Within one table, the unique index decides. Between tables, two open transactions cannot see each other, and
        both their jobs then run.
        """
        bind = self.bind()
        own = bind.value(split_name(self.table.name)[-1])
        where = f"{LISTED_KIND} = '{CLOSING_JOBS}' AND {LISTED_NAME} <> {own}"
        others = await self.run(f"SELECT DISTINCT {LISTED_NAME} FROM {self._listing(bind)} WHERE {where}", bind.values)
        for (listed,) in others.rows:
            other = self._listed_table(listed)
            if await self._has(other, "unique_key"):
                bind = self.bind()
                holder = f"SELECT 1 FROM {bind.name(*split_name(other.name))} WHERE unique_key = {bind.value(name)}"
                if (await self.run(holder, bind.values)).rows:
                    raise PublishNotAccepted(second_closing_job(name, other.name))
