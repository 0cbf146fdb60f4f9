"""The job sets of a database. `statements` has their SQL, and `writing.set_listing` explains the list of tables."""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import partial
from typing import Any, Final, TypeVar, cast

from links.abc import SetStore, Source
from links.errors import LinkError, LinkRefused, OperationFailed
from links.sql.connections.submissions import Call
from links.sql.database import Database
from links.sql.model.codec import name_of
from links.sql.model.ddl import CLOSING_JOBS, MEMBERS, in_schema_of, set_listing_of
from links.sql.model.operation import Lane, Merged
from links.sql.model.schema import Column, TableSchema
from links.sql.model.session import Failure, Query, Session, StatementFailed
from links.sql.sets.statements import AT_ONCE, LIST_HAS_GROWN, Listed, SetStatements
from links.sql.sets.tables import has_reappeared, read_statements
from links.sql.tables.table import Table, split_name
from settlement.delivery import Delivery
from settlement.sets import Deletion, SetProgress

T = TypeVar("T")
_TRIES: Final = 10
"""How often an operation is tried if the tables keep changing. Each newly listed table costs one try at most."""
_BETWEEN_CHECKS_FOR_MISSING: Final = 10.0
"""The seconds for which waking, which is only a hint, assumes that a dropped table has not been created again."""


class _Outdated(StatementFailed):
    """The statements have left out a table that takes part in sets, so their answer does not count.

    It is a `StatementFailed`, because only that undoes a block of a transaction that SQLite's operations share.
    """

    def __init__(self) -> None:
        super().__init__("the list of tables has grown", Failure.SCHEMA_CHANGED)


class _Check(Call[bool]):
    """The operation of `may_close`. Jobs are often woken together, so the checks that are waiting share a statement.

    `read` returns the ids of the closing jobs whose sets have ended, given the names of some sets.
    """

    def __init__(
        self, read: Callable[[Collection[str], Session], Awaitable[set[str]]], deliveries: Sequence[Delivery[Any]]
    ) -> None:
        super().__init__(self._alone, idempotent=True)
        self._read = read
        self.names = {each.after for each in deliveries if each.after is not None}
        self.ids = {each.id for each in deliveries}

    async def _alone(self, session: Session) -> bool:
        return self.ids <= await self._read(self.names, session)

    async def run_merged(self, session: Session, operations: Sequence[_Check]) -> Merged:
        try:
            ended = await self._read({name for each in operations for name in each.names}, session)
        except (StatementFailed, LinkError):
            return Merged()  # Each then runs alone, and gets the error.
        for each in operations:
            each.result = each.ids <= ended
        return Merged(operations)


def set_store(database: Database, table: str) -> SqlSetStore:
    """Return the sets in the schema of a table. Each schema of a database has one such object."""
    listing = set_listing_of(table)
    key = database.dialect.canonical(listing)
    if key not in database.set_stores:
        database.set_stores[key] = SqlSetStore(database, listing)
    return cast("SqlSetStore", database.set_stores[key])


class SqlSetStore(SetStore):
    """The sets of the tables that are listed in the table `listing`, which are those of one schema.

    The methods that take a session change nothing but a cache, because the executor may repeat them.
    """

    wakes_at_once = AT_ONCE

    def __init__(self, database: Database, listing: str) -> None:
        self.broker = database.broker
        self._database = database
        self._listing = listing
        self._own: frozenset[Listed] = frozenset()
        """The tables that this process consumes. They count even if someone deletes them from the list."""
        self._cached: tuple[object, SetStatements] | None = None
        """The latest statements, with the connections on which they were read. Later ones may reach another server."""
        self._next_check_for_missing = -math.inf

    async def _call(
        self, function: Callable[[SetStatements, Session], Awaitable[T]], doing: str, *, idempotent: bool = True
    ) -> T:
        """Run a function with current statements. It raises `_Outdated` if it finds that they are not."""
        return await self._database.call(
            partial(self._run, function), doing, idempotent=idempotent, table=self._listing
        )

    async def _run(self, function: Callable[[SetStatements, Session], Awaitable[T]], session: Session) -> T:
        try:
            return await self._with_statements(function, session)
        except StatementFailed as error:
            if Failure.DENIED not in error.failure:
                raise
            raise LinkRefused(
                f"{error}; grant this user SELECT on {self._listing!r}, on the tables that it lists and on their dead "
                "letters, UPDATE on those of closing jobs, and DELETE and UPDATE on those whose sets it cancels"
            ) from error.__cause__

    async def _with_statements(self, function: Callable[[SetStatements, Session], Awaitable[T]], session: Session) -> T:
        for _ in range(_TRIES):
            cached = self._cached
            connections = self._database.connections
            is_new = cached is None or cached[0] is not connections or not self._own <= {*cached[1].listed}
            if cached is None or is_new:
                statements = await read_statements(self._database.dialect.catalog, session, self._listing, self._own)
                cached = (connections, statements)
                self._cached = cached
            try:
                return await function(cached[1], session)
            except _Outdated:
                self._cached = None
            except StatementFailed as error:
                if error.failure & (Failure.TRANSIENT | Failure.CONFLICT):
                    raise
                self._cached = None  # A table may have been dropped or altered.
                if is_new:
                    raise
        raise OperationFailed(
            f"the tables that {self._listing!r} lists keep changing, or this job's own table has been dropped; try "
            "again, and run `trio-settlement check` if this recurs"
        )

    async def _select(self, session: Session, query: Query) -> Sequence[Sequence[Any]]:
        return (await self._database.dialect.catalog.through_indexes(session, query)).rows

    async def _select_from_all(self, statements: SetStatements, session: Session, query: Query) -> list[Sequence[Any]]:
        """Run a query that counts the tables it has missed, and return its other columns. Raises `_Outdated`."""
        rows = await self._select(session, query)
        if any(unread for unread, *_ in rows):
            raise _Outdated
        if await has_reappeared(self._database.dialect.catalog, session, statements):
            raise _Outdated
        return [row[1:] for row in rows]

    async def check(self, table: Table[Any]) -> None:
        """Raise `LinkRefused` if a consumer of this table could not follow its sets. Cancellation: no effect."""
        name = split_name(table.name)[-1]
        if table.member_of is not None:
            self._own |= {Listed(name, MEMBERS)}
        if table.closing:
            self._own |= {Listed(name, CLOSING_JOBS)}

        async def read(statements: SetStatements, session: Session) -> None:
            await self._find_ended([""], statements, session)

        await self._call(read, "cannot read the job sets")

    async def may_close(self, source: Source[Any], deliveries: Sequence[Delivery[Any]]) -> bool:
        table = in_schema_of(self._listing, split_name(source.name)[-1])

        async def read(names: Collection[str], session: Session) -> set[str]:
            return await self._run(partial(self._ids_of_ended, table, names), session)

        lane = Lane(self._listing, max_connections=2, merge_keys=((self, table),), may_only_read=True)
        return await self._database.result_of(_Check(read, deliveries), lane, "cannot tell whether a job set has ended")

    async def _ids_of_ended(
        self, table: str, names: Collection[str], statements: SetStatements, session: Session
    ) -> set[str]:
        """Return the ids of those closing jobs in a table whose sets are among `names`, and have ended."""
        closing = next((each for each in statements.closing if each.name == table), None)
        if closing is None:
            raise _Outdated
        rows = await self._select_from_all(statements, session, statements.check(closing, names))
        return {name_of(row_id) for row_id, has_ended in rows if has_ended}

    async def wake(self, names: Collection[str] | None) -> int:
        found = await self._call(partial(self._find_ended, names), "cannot look for job sets that have ended")
        for table, ended in found.items():
            await self._call(partial(self._make_due, table, ended), f"cannot wake the closing jobs of {table!r}")
            self._database.published(table, None)
        return sum(map(len, found.values()))

    async def _find_ended(
        self, names: Collection[str] | None, statements: SetStatements, session: Session
    ) -> dict[str, list[str]]:
        """Return the names of the sets that have ended, by the table in which their closing jobs are parked."""
        if statements.missing and time.monotonic() >= self._next_check_for_missing:
            self._next_check_for_missing = time.monotonic() + _BETWEEN_CHECKS_FOR_MISSING
            if await has_reappeared(self._database.dialect.catalog, session, statements):
                raise _Outdated
        found = defaultdict[str, list[str]](list)
        for position, name in await self._select(session, statements.ended(names)):
            if position == LIST_HAS_GROWN:
                raise _Outdated
            found[statements.closing[int(position)].name].append(name)
        return found

    async def _make_due(self, table: str, names: Sequence[str], statements: SetStatements, session: Session) -> None:
        for closing in statements.closing:
            if closing.name == table:
                async with session.atomic():
                    locked = await self._select(session, statements.lock_parked(closing, names))
                    if locked:
                        await self._select(session, statements.make_due(closing, [row_id for (row_id,) in locked]))

    async def progress(self, name: str) -> SetProgress:
        async def count(statements: SetStatements, session: Session) -> SetProgress:
            [(waiting, failed)] = await self._select_from_all(statements, session, statements.progress(name))
            return SetProgress(int(waiting), int(failed))

        return await self._call(count, f"cannot count the members of set {name!r}")

    async def delete_some(self, names: Collection[str]) -> Deletion:
        async def delete(statements: SetStatements, session: Session) -> tuple[Deletion, list[str]]:
            async with session.atomic():
                deletion = await self._delete_some(names, statements, session)
            return deletion, [each.name for each in statements.members]

        deletion, tables = await self._call(delete, "cannot cancel the job set", idempotent=False)
        if deletion.deleted:
            for table in tables:  # In an ordered table, a deletion lets the next row of its key start.
                self._database.published(table, None)
        return deletion

    async def _delete_some(self, names: Collection[str], statements: SetStatements, session: Session) -> Deletion:
        """Delete members and then closing jobs, in the caller's transaction.

        A member that is being acknowledged may be adding the set's closing job. Deleting that member waits for its
        commit, and the closing job is found afterwards. So a cancelled set never looks as if it had ended.
        """
        deleted = 0
        nested: set[str] = set()
        for table in statements.members:
            rows = await self._select(session, statements.some_members(table, names))
            nested.update(closes for _, closes in rows if closes is not None)
            if rows:
                deleted += await self._delete_members(table, [row_id for row_id, _ in rows], statements, session)
        for table in statements.closing:
            rows = await self._select(session, statements.closing_jobs(table, names))
            if rows:
                deleted += (await session.execute(table.delete("id"), {"ids": [row_id for (row_id,) in rows]})).rowcount
        left = await self._select_from_all(statements, session, statements.any_left({*names, *nested}))
        return Deletion(deleted, nested, is_complete=not any(is_left for (is_left,) in left))

    @staticmethod
    async def _delete_members(
        table: TableSchema[Column], ids: list[Any], statements: SetStatements, session: Session
    ) -> int:
        """Delete members, or revoke those that keep a slot of their key, and return how many there were.

        Deleting comes first, so that a row which is claimed between the two statements is revoked.
        """
        count = (await session.execute(*statements.delete_unless_in_slot(table, ids))).rowcount
        if count < len(ids):
            count += (await session.execute(*statements.revoke(table, ids))).rowcount
        return count
