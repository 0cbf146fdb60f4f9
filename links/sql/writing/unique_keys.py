"""Insert, replace and cancel rows by `unique_key`, on the library's connections or the application's.

The unique index decides between concurrent calls. A row is *waiting* if it is unfinished and has no lease, not even an
expired one, which its consumer may still settle. Each write checks that itself, once it has locked the row.

For example, `replace` is called for the key "k". If row 7 has that key and is waiting, the INSERT's conflict clause
overwrites row 7. If row 7 is leased, the clause only sets its key to NULL. `insert_keyed` then finds that no row has
the key, and repeats the INSERT, which adds row 8.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from enum import Enum
from typing import Any, Final, TypeAlias

from links.errors import OperationFailed, PublishNotAccepted
from links.sql.model.session import Parameters, Query, Result
from links.sql.model.statements import all_of, key_columns
from links.sql.tables.table import Table, split_name

# ruff: noqa: S608 -- identifiers are quoted, values are bound

Run: TypeAlias = Callable[[str, Parameters], Awaitable[Result]]
Now: TypeAlias = Callable[[str, Any], str]
"""Returns SQL for the current time, given a column and a `Binding`."""
_TRIES: Final = 10
"""How often an INSERT with a unique key is tried before a trigger or another constraint is blamed."""
_CANCEL_TRIES: Final = 100
"""How often `cancel` tries to finish a row. Each concurrent replacement that gets the row first costs one try."""


class KeyAction(Enum):
    """What a call does about an existing row with its unique key. Each value names the call, for errors.

    Attributes:
        KEEP: Keep it, and insert nothing.
        REPLACE: Overwrite it if it is waiting, and otherwise take its key.
        REPLACE_KEEPING_DUE: Like `REPLACE`, but a waiting row never becomes due later.
        CANCEL: Finish it if it is waiting.
    """

    KEEP = "publish_unique"
    REPLACE = "replace"
    REPLACE_KEEPING_DUE = "replace(keep_due=True)"
    CANCEL = "cancel"


def check_table_for(table: Table[Any], action: KeyAction) -> None:
    """Raise `PublishNotAccepted` if the definition lacks a role that the action needs."""
    if table.unique_key is None or table.unique_key in table.generated:
        raise PublishNotAccepted(
            f"table {table.name!r} has no writable unique_key column, so nothing was written; add one with a unique "
            "index and name it in the definition, as Table.standard(name, unique_key=True) does"
        )
    if table.closing and action in (KeyAction.REPLACE, KeyAction.REPLACE_KEEPING_DUE):
        raise PublishNotAccepted(
            f"the rows of table {table.name!r} close job sets, so none can be replaced, and nothing was written; "
            "cancel the set, or give the new one another name"
        )
    if action is not KeyAction.KEEP and table.locked_until is None:
        raise PublishNotAccepted(
            f"table {table.name!r} has no locked_until column, which {action.value} needs to tell whether a row is in "
            "flight, so nothing was written; add one, and consume the table with leases"
        )


class UniqueKeySql:
    """The SQL for one key, with the syntax of PostgreSQL and SQLite. It needs only the table's definition.

    Args:
        table: The definition, which has passed `check_table_for`.
        group: The group, if the table has groups.
        key: The unique key.
        bind: Returns a new `Binding`.
    """

    latest = ""
    """The suffix of a SELECT that makes it see the row with which an insert has just collided."""

    def __init__(self, table: Table[Any], group: str | None, key: str, bind: Callable[[], Any]) -> None:
        self.table = table
        self._bind = bind
        self._name: Callable[..., str] = bind().name
        self._values = dict(zip(key_columns(table), [key] if group is None else [group, key], strict=True))
        """The values of the unique index, by column: the group if there is one, and last the key."""
        self._source = self._name(*split_name(table.name))

    def _stored(self, column: str) -> str:
        """Return SQL for a column of the row that is already in the table."""
        return self._name(split_name(self.table.name)[-1], column)

    def _proposed(self, column: str) -> str:
        """Return SQL, for a conflict clause, for a column of the row that was to be inserted."""
        return f"EXCLUDED.{self._name(column)}"

    def _has_key(self, bind: Any) -> str:
        return all_of(*(f"{self._name(column)} = {bind.value(value)}" for column, value in self._values.items()))

    @property
    def waiting(self) -> str:
        """The SQL condition that a row is waiting: it is not finished or dead, and has no lease."""
        marks = (self.table.locked_until, self.table.processed_at, self.table.dead_at)
        return all_of(*(f"{self._stored(column)} IS NULL" for column in marks if column))

    def on_conflict(self, action: KeyAction, columns: Iterable[str]) -> str:
        """Return the conflict clause that applies `action`, for an INSERT of these columns."""
        target = f" ON CONFLICT ({', '.join(map(self._name, self._values))}) DO"
        return f"{target} NOTHING" if action is KeyAction.KEEP else f"{target} UPDATE SET {self._set(action, columns)}"

    def _set(self, action: KeyAction, columns: Iterable[str], same_key: str = "") -> str:
        """Return the assignments of an upsert that overwrites a waiting row, and clears the key of any other row.

        `same_key` is a further condition, for a database whose upsert also applies to other unique indexes.
        """
        table = self.table
        waiting = all_of(same_key, self.waiting)
        roles = (table.headers, table.partition_key, table.priority, table.attempt, table.retry_after)
        assignments: list[str] = []
        # A role that the INSERT omits is overwritten too, with its default.
        for column in dict.fromkeys((*columns, *filter(None, roles))):
            if column not in (table.id, *self._values, *table.generated):
                old = self._stored(column)
                new = self._proposed(column)
                condition = waiting
                if column == table.retry_after and action is KeyAction.REPLACE_KEEPING_DUE:
                    condition += f" AND ({new} IS NULL OR {new} < {old})"
                assignments.append(f"{self._name(column)} = CASE WHEN {condition} THEN {new} ELSE {old} END")

        # The key comes last, because MySQL assigns from left to right.
        key = [*self._values][-1]
        busy = all_of(same_key, f"NOT ({self.waiting})")
        return ", ".join([*assignments, f"{self._name(key)} = CASE WHEN {busy} THEN NULL ELSE {self._stored(key)} END"])

    def lock(self) -> Query | None:
        """Return a statement that locks the key's row before it is changed, or None if the database needs none."""
        return None

    def holder(self, condition: str = "") -> Query:
        """Return a query that finds the row with the unique key, if that row meets `condition`."""
        bind = self._bind()
        return f"SELECT 1 FROM {self._source} WHERE {all_of(self._has_key(bind), condition)}{self.latest}", bind.values

    def cancel(self, now: Now) -> Query:
        """Return a statement that finishes the key's waiting row as `Drop` does, and frees the key."""
        bind = self._bind()
        return f"{self._finish(now, bind)} WHERE {self._has_key(bind)} AND {self.waiting}", bind.values

    def _finish(self, now: Now, bind: Any) -> str:
        """Return the DELETE or UPDATE that cancels rows, without its WHERE clause."""
        if not (done := self.table.processed_at):
            return f"DELETE FROM {self._source}"
        key = self._name([*self._values][-1])
        return f"UPDATE {self._source} SET {self._name(done)} = {now(done, bind)}, {key} = NULL"


async def insert_keyed(
    sql: UniqueKeySql, action: KeyAction, write: Callable[[], Awaitable[object]], now: Now, run: Run
) -> bool:
    """Insert or replace a row, and return whether it was written.

    `write` runs an INSERT that ends with `on_conflict`, and returns a false value if that was skipped. It is repeated,
    because a row that is not waiting only gives up its key, and one that was in the way may be gone before it is seen.

    Cancellation: as for the statements, each of which leaves a valid state.
    """
    replaces = action is not KeyAction.KEEP
    if replaces and (lock := sql.lock()):
        await run(*lock)

    # With its old id, the message would overtake later rows of its key. Writing it in place first makes sure that the
    # table accepts it before the old row is cancelled.
    moves = action is KeyAction.REPLACE and sql.table.ordered
    if moves:
        holder = await run(*sql.holder())
        if holder.rows and await write():
            await _cancel_once(sql, now, run)

    for _ in range(_TRIES):
        written = await write()
        if replaces:
            # If no row has the key now, the write has only taken it from a row that was not waiting.
            if written and (await run(*sql.holder())).rows:
                return True
        elif written:
            return True
        elif (await run(*sql.holder())).rows:
            return False
    raise PublishNotAccepted(
        f"table {sql.table.name!r}: no row was written: a trigger or another unique constraint rejects the INSERT"
    )


async def cancel_keyed(sql: UniqueKeySql, now: Now, run: Run) -> bool:
    """Finish a waiting row, and return whether there was one.

    In an ordered table, a replacement is a new row. A statement that has waited for the old row may not see the new
    one, so it is repeated while a waiting row has the key.

    Cancellation: as for the statements, of which only the last changes anything.
    """
    for _ in range(_CANCEL_TRIES):
        if await _cancel_once(sql, now, run):
            return True
        if not sql.table.ordered or not (await run(*sql.holder(sql.waiting))).rows:
            return False
    raise OperationFailed(
        f"table {sql.table.name!r}: the message could not be cancelled and is still waiting, because it is constantly "
        "being replaced, or a trigger or policy keeps its row; call again, or change that trigger or policy"
    )


async def _cancel_once(sql: UniqueKeySql, now: Now, run: Run) -> bool:
    if lock := sql.lock():
        await run(*lock)
    return (await run(*sql.cancel(now))).rowcount > 0
