"""Write and delete the records of an inbox. A record says that a consumer has handled a message."""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from links.errors import LinkRefused
from links.sql.engine.catalog import Catalog
from links.sql.engine.inbox_ids import Unstorable, length_problem
from links.sql.engine.schema import Column, TableSchema
from links.sql.engine.session import Failure, Parameters, Session, StatementFailed
from links.sql.engine.statements import all_of
from links.sql.engine.tables import Purge
from links.sql.engine.validate import Validator
from links.sql.table import InboxTable

# ruff: noqa: S608 -- identifiers are quoted, values are bound

_SAVEPOINT: Final = "SAVEPOINT recording"


class _Statements(NamedTuple):
    schema: TableSchema[Column]
    insert: str
    find: str
    delete: str


def _validator(catalog: Catalog[Any, Any], table: InboxTable, session: Session) -> Validator:
    return Validator(session, catalog, f"inbox table {table.name!r}")


class InboxStore:
    """The records of one consumer."""

    def __init__(self, catalog: Catalog[Any, Any], table: InboxTable, consumer: str) -> None:
        self._catalog, self._table, self._consumer = catalog, table, consumer
        self._statements: _Statements | None = None
        self._fingerprint: object = None

    async def validate(self, session: Session) -> _Statements:
        """Check the table and this user's privileges. Raises `LinkRefused`."""
        table, validator = self._table, _validator(self._catalog, self._table, session)
        self._statements = None
        if self._catalog.cheap_fingerprint:
            self._fingerprint = await self._catalog.fingerprint(session, ())
        schema = await validator.inbox(table)
        if problem := length_problem(self._consumer, schema[table.consumer]):
            raise LinkRefused(f"inbox table {table.name!r}: the consumer name {problem}; shorten it, or widen that")
        key = {name: schema[name].exact(role) for role, name in table.key.items()}
        stamp = {table.processed_at: schema[table.processed_at].time.stamp} if table.processed_at else {}
        row = key | stamp
        where = all_of(*(f"{schema[name].sql} = {value}" for name, value in key.items()))
        insert = schema.insert(row, f"VALUES ({', '.join(row.values())})") + schema.unless_duplicate([*key])
        find = f"SELECT {', '.join(schema[name].as_name for name in key)} FROM {schema.sql} AS j WHERE {where}"
        await validator.permitted(insert, self._parameters(schema, ""))
        await validator.permitted(find, self._parameters(schema, ""))
        self._statements = _Statements(schema, insert, find, f"DELETE FROM {schema.sql} WHERE {where}")
        return self._statements

    @property
    def checked(self) -> bool:
        """Whether the next call relies on an earlier check of the table."""
        return self._statements is not None

    def invalidate(self) -> None:
        """Make the next call check the table again."""
        self._statements = None

    def _parameters(self, schema: TableSchema[Column], message_id: str) -> Parameters:
        return {"consumer": schema.exact_text(self._consumer), "message_id": schema.exact_text(message_id)}

    async def record(self, message_id: str, session: Session) -> bool:
        """Insert a record into a handler's transaction, or begin one with it. Returns False if it exists.

        It waits for another transaction that has inserted the same record. If that commits, none has begun here.
        """
        if self._catalog.cheap_fingerprint and await self._catalog.fingerprint(session, ()) != self._fingerprint:
            self._statements = None
        schema, insert, find, _ = self._statements or await self.validate(session)
        if problem := length_problem(message_id, schema[self._table.message_id]):
            raise Unstorable(f"it {problem}")
        parameters, joined = self._parameters(schema, message_id), session.in_handler
        failure = StatementFailed("a trigger, rule or policy suppressed the insert")
        try:
            statement = insert, parameters
            results = await (session.batch(_SAVEPOINT, statement) if joined else session.enter_handler(statement))
            if results[-1].rowcount > 0:
                return True
        except StatementFailed as error:
            if Failure.DUPLICATE not in error.failure or session.transaction_failed:
                raise
            failure = error
        # Compared here too, so that no message is ever skipped because of a collation that was changed later.
        (found,) = await session.batch((find + schema.latest, parameters))
        if (self._consumer, message_id) not in {tuple(map(_text, row)) for row in found.rows}:
            raise failure
        if not joined:
            await session.rollback()
        return False

    async def undo(self, session: Session) -> None:
        """Roll back a record that was inserted into a handler's transaction, and all that has followed it."""
        await session.batch(f"ROLLBACK TO {_SAVEPOINT}")

    async def delete(self, message_id: str, session: Session) -> None:
        """Delete a committed record."""
        schema, _, _, delete = self._statements or await self.validate(session)
        await session.execute(delete, self._parameters(schema, message_id))


def _text(value: object) -> object:
    return value.decode(errors="replace") if isinstance(value, bytes) else value


class InboxPurge:
    """Deletes old records in batches. See `SqlBroker.purge`."""

    def __init__(
        self, catalog: Catalog[Any, Any], table: InboxTable, age: float, consumer: str | None, dead_since: str | None
    ) -> None:
        if table.processed_at is None or dead_since is not None:
            raise ValueError(
                f"the records of inbox table {table.name!r} are purged by the column that InboxTable(…, "
                "processed_at=…) names; name one, and do not pass dead_since"
            )
        if consumer is not None:
            table.queue_table.check_group(consumer)
        self._catalog, self._table, self._age, self._consumer = catalog, table, age, consumer
        self._column = table.processed_at

    async def batch(self, after: Any, session: Session) -> tuple[int, Any]:
        """Delete one batch. Returns its size, and what the next call needs or None."""
        table = self._table
        schema: TableSchema[Column] = after or await _validator(self._catalog, table, session).inbox(table)
        age, consumer = schema[self._column], schema[table.consumer]
        old = all_of(
            age.older_than("age"),
            None if self._consumer is None else f"{consumer.sql} = {consumer.exact('consumer')}",
        )
        parameters = {"age": age.time.offset(-self._age), "consumer": schema.exact_text(self._consumer or "")}
        deleted = await session.execute(schema.delete_some([*table.key.values()], old, Purge.BATCH), parameters)
        return deleted.rowcount, schema if deleted.rowcount >= Purge.BATCH else None
