"""Decide whether a table can be a queue, a dead-letter table, an outbox or an inbox.

What would lose or misdeliver messages raises `LinkRefused`. What is only slow or surprising gives a warning.

Queues of the same `Shape` share a validation, so `Catalog.shapes` must cover whatever a new check of a queue reads.
"""

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, Final

import attrs

from links.errors import LinkRefused
from links.sql.model.additions import ADDED_COLUMNS, RUN_CREATE, may_add_to, missing_columns_problem
from links.sql.model.ddl import Ddl, IndexSpec, claim_index, dead_letter_indexes, history_indexes, order_indexes
from links.sql.model.history import history_of
from links.sql.model.schema import Column, ForeignKey, TableSchema
from links.sql.model.session import Failure, Parameters, Session, StatementFailed
from links.sql.model.statements import QueueSpec, Statements, key_columns, no_unique_index
from links.sql.schemas.catalog import GRANT, Catalog
from links.sql.tables.roles import ROLES
from links.sql.tables.table import InboxColumns, OutboxTable, Table, fields_of, keys_take_turns, split_name, time_format
from links.sql.tables.times import parse_format
from settlement.delivery import MAX_UNIQUE_KEY
from settlement.policy import Policy
from settlement.sql import AdvisoryLock

CREATE_TABLE: Final = "create it first, for example with broker.create(table), `trio-settlement create` or ddl()"
CREATE_OWN_TABLE: Final = "create it with `trio-settlement create` or a migration"
_CREATE_INBOX: Final = (
    "create it with broker.create(table), or in a migration with the InboxTable's to_sqlalchemy() or ddl(); "
    "`trio-settlement create` makes it only for a handler that Inbox.tracked wraps"
)
"""The remedy for a missing table of pauses or limits."""
RENAME_JOB: Final = "give the job or its table another name"
_MOVE: Final = "the statement that moves dead letters"
_IN_PLACE: Final = (
    "keep dead letters in this table: name a nullable time column in both Table(…, dead_at=…) and "
    "Policy(…, dead_letter=…)"
)
_KEEP_ROWS: Final = "keep finished rows in this table with Table(…, processed_at=…)"


def times_hint(column: Column) -> str:
    """Return the end of an error message that suggests the values of `Table(times=…)` that fit a column, if any."""
    names = ("UTC", "iso8601", "seconds", "milliseconds", "microseconds")
    options = " or ".join(f"times={name!r}" for name in names if column.time_in(parse_format(name)))
    options = options.replace("'UTC'", "'UTC' (or another zone)")
    if not options:
        return ""
    return f"; to use the column as it is, state what it holds in the table definition: {options}"


def taken_name_problem(table: Table[Any], schema: TableSchema[Column]) -> str | None:
    """Check that a standard definition has not met an unrelated table of the same name.

    An application's table can happen to have a column such as `body` or `due`. So a table counts as a queue that only
    needs a migration if it has most of the standard columns, or no other columns.
    """
    standard = Table.standard(table.name).roles
    if not standard.items() <= table.roles.items():  # the application has described this table itself
        return None
    expected = [name for role, name in standard.items() if role != "id"]
    missing = [name for name in expected if name not in schema]
    other_columns = schema.columns.keys() - {schema.fold(name) for name in table.roles.values()}
    if len(missing) < len(expected) / 2 or not other_columns:
        return None
    return (
        f"the name {schema.name!r} is taken by a table that is not a queue ({schema.listing}), which was left as it "
        f"is; {RENAME_JOB}"
    )


def history_problem(ddl: Ddl, table: Table[Any], schema: TableSchema[Column]) -> str | None:
    """Check that the table which has the name of a tracked job's history is one."""
    ours = [each.name for each in ddl.history_layout(table).columns]
    if missing := [name for name in ours if name not in schema]:
        return (
            f"table {schema.name!r} cannot be the job's history, because it lacks the columns {', '.join(missing)}; it "
            f"was left as it is; if it is another table of yours, {RENAME_JOB}"
        )
    for each in schema.writable:
        if schema.fold(each.name) not in ours and each.required and not schema.fills(each.name):
            return (
                f"history table {schema.name!r}: column {each.name!r} is NOT NULL without a default, so no job could "
                "end; give the column a default"
            )
    return None


def no_table(table: Table[Any]) -> str:
    """Return the error text for a write to a table that does not exist."""
    return f"there is no table {table.name!r}; {CREATE_TABLE}"


def label_problem(column: Column | None, group: object) -> str | None:
    """Return an error text if a group column is an enum that lacks this group's name, and otherwise None."""
    if column is None or not column.labels or not isinstance(group, str) or group in column.labels:
        return None
    return f"column {column.name!r} (group) is an enum without the value {group!r}; use one of {list(column.labels)}"


def _order_problem(catalog: Catalog[Any, Any], statements: Statements[Any]) -> str | None:
    """Check that a key keeps the order of insertion, which needs increasing ids."""
    table = statements.table
    key = statements.id
    if not table.ordered:
        return None
    if key.integer or table.id_type != "integer":  # The ids are numbers, or the library's own increasing UUIDs.
        return None
    return (
        f"the rows of a key are delivered in the order of column {key.name!r} (id), which is {key.type}; unless its "
        f"values increase, that is not the order of insertion; declare it {catalog.advice['id']}"
    )


async def unique_key_problem(
    catalog: Catalog[Any, Any], session: Session, schema: TableSchema[Column], table: Table[Any]
) -> str | None:
    """Check that the database lets one row have each unique key, and any number have none."""
    if (name := table.unique_key) is None:
        return None
    inexact = await catalog.inexact_columns(session, schema, key_columns(table))
    if inexact is None:
        problem = "has no unique index, so duplicates would not be detected"
        if may_add_to(table, schema):
            return f"column {name!r} (unique_key) {problem}; {RUN_CREATE}"
    elif name in inexact:
        problem = f"{inexact[name]}, so different keys can count as equal"
    elif not schema[name].nullable:
        problem = "is NOT NULL, but a row must be able to give up its key"
    else:
        return None
    return no_unique_index(table, problem, catalog.advice["unique_key"])


class Validator:
    """Checks that one table suits its purpose, or raises `LinkRefused`. Errors and warnings start with `subject`."""

    def __init__(self, session: Session, catalog: Catalog[Any, Any], subject: str) -> None:
        self._session = session
        self._catalog = catalog
        self._subject = subject

    def _refuse(self, problems: Iterable[str | None]) -> None:
        """Raise one `LinkRefused` that lists all the problems, if there are any."""
        if text := ". Also: ".join(filter(None, problems)):
            raise LinkRefused(f"{self._subject}: {text}")

    async def describe(self, name: str, columns: Iterable[str] = (), remedy: str = CREATE_TABLE) -> TableSchema[Column]:
        """Read the schema of a table that must exist and be safe to write."""
        self._refuse(map(self._catalog.name_problem, (*split_name(name), *columns)))
        schema: TableSchema[Column] | None = await self._catalog.describe(self._session, name)
        if schema is None:
            kind = await self._catalog.kind_of(self._session, name)
            detail = f" (the name refers to {kind})" if kind else ""
            raise LinkRefused(f"{self._subject}: there is no such table{detail}; {remedy}")
        self._refuse([self._catalog.table_problem(schema)])
        return schema

    async def queue(self, spec: QueueSpec) -> TableSchema[Column]:
        """Check the columns of a queue table."""
        table = spec.table
        strategy = spec.strategy
        schema = (await self.describe(table.name, table.roles.values())).with_times(table)
        self._refuse([taken_name_problem(table, schema), await self._reserved_name_problem(schema)])

        problems = await self._role_problems(schema, table, table.roles, "Table")
        if table.row is not None:
            problems += [
                f"there is no column {name!r} for the required field of that name in {table.row.__name__}; "
                f"{schema.listing}; add the column, or give the field a default"
                for name, (_, required) in fields_of(table.row).items()
                if required and name not in schema.names
            ]
        if isinstance(strategy, AdvisoryLock):
            problems += [
                f"there is no column {name!r} for the advisory lock key {strategy.key!r}; {schema.listing}"
                for name in strategy.columns
                if name not in schema
            ]

        present = {role: schema[name] for role, name in table.roles.items() if name in schema}
        lease = present.get("locked_until")
        counts_attempts = table.attempt and "claim" not in spec.custom
        if lease and lease.temporal and not lease.time.precise and not counts_attempts:
            remedy = "remove custom['claim']" if table.attempt else "name a column with Table(…, attempt=…)"
            problems.append(
                f"column {lease.name!r} (locked_until) is {lease.type}, but needs microsecond precision to distinguish "
                "one lease from the next, unless the built-in claim counts attempts; "
                f"{remedy}, or declare it {self._catalog.declaration('locked_until', lease)}"
            )

        first = await self._first_attempt(table, present.get("attempt"))
        if first not in (0, 1, None):
            problems.append(
                f"column {table.attempt!r} (attempt) has the default {present['attempt'].default}, but must start at 0 "
                f"or 1, so max_attempts would be miscounted; declare it {self._catalog.advice['attempt']}"
            )
        self._refuse([*problems, label_problem(present.get("group"), spec.group)])
        return attrs.evolve(schema, first_attempt=0 if first == 0 else 1)

    async def _reserved_name_problem(self, schema: TableSchema[Column]) -> str | None:
        """Check that a name such as `Dead_orders` is not, in this database, the dead-letter table of `orders`.

        A job's name cannot begin with `dead_`, but SQLite and some MySQL servers ignore case.
        """
        prefix, _, queue = schema.name.partition("_")
        if prefix == "dead" or prefix.lower() != "dead" or not queue:
            return None
        dead = await self._catalog.describe(self._session, f"dead_{queue}")
        if dead is None or dead.location != schema.location:
            return None
        if await self._catalog.describe(self._session, queue) is None:
            return None
        return (
            f"this database ignores case in table names, so {schema.name!r} is the dead-letter table of {queue!r}, "
            f"whose dead letters would be consumed; {RENAME_JOB}. If you mean to consume them, write {dead.name!r}"
        )

    async def _first_attempt(self, table: Table[Any], column: Column | None) -> Any:
        """Return the value of the attempt column in a new row, or None if it has no default that can be evaluated."""
        if table.attempt and table.attempt in table.defaults:
            return table.defaults[table.attempt]
        if not (column and column.integer and column.default):
            return None
        try:
            return await self._catalog.default_value(self._session, column)
        except StatementFailed as error:
            if Failure.TRANSIENT in error.failure:  # a guess would be kept for as long as the schema is
                raise
            return None  # some defaults can be evaluated only by an insert

    async def history(self, table: Table[Any]) -> list[str]:
        """Check the history of a tracked job for a worker, which also purges it, and return the warnings."""
        schema = await self.history_schema(table)
        await self._of_history(table).permitted(schema.delete("n"), {"ids": list[Any]()})
        return await self.history_warnings(table, schema)

    def _of_history(self, table: Table[Any]) -> Validator:
        return Validator(self._session, self._catalog, f"{self._subject}: history table {history_of(table.name)!r}")

    async def history_schema(self, table: Table[Any]) -> TableSchema[Column]:
        """Read the schema of a tracked job's history, which must have all its columns."""
        name = history_of(table.name)
        schema = await self._of_history(table).describe(name, remedy=CREATE_OWN_TABLE)
        self._refuse([history_problem(self._catalog.ddl, table, schema)])
        return schema

    async def history_warnings(self, table: Table[Any], schema: TableSchema[Column]) -> list[str]:
        """Return what makes a tracked job's history unsafe or slow."""
        missing_index = await self._missing_index(table, schema, history_indexes(table))
        warnings = [self._catalog.durability_problem(schema), missing_index]
        return [f"{self._subject}: history table {schema.name!r}: {line}" for line in warnings if line]

    async def outbox(self, table: OutboxTable) -> TableSchema[Column]:
        """Check an outbox table."""
        schema = (await self.describe(table.table, table.roles.values())).with_times(table.queue_table)
        problems = [self._catalog.durability_problem(schema)]
        roles = dict(table.roles)
        if table.id in schema and not self._catalog.generates_integer_id(schema, table.id):
            del roles["id"]
            problems.append(
                f"column {table.id!r} (id) must be an integer generated by the database; declare it "
                f"{self._catalog.advice['id']}"
            )
        self._refuse([*problems, *await self._role_problems(schema, table.queue_table, roles, "OutboxTable")])
        return schema

    async def inbox(self, table: InboxColumns) -> TableSchema[Column]:
        """Check an inbox table. A key that takes two ids for equal would make it skip a new message."""
        catalog = self._catalog
        key = [*table.key.values()]
        schema = (await self.describe(table.name, table.roles.values(), _CREATE_INBOX)).with_times(table.queue_table)
        self._refuse(
            f"there is no column {name!r} for the role {role}; {schema.listing}"
            for role, name in table.roles.items()
            if name not in schema
        )

        inexact = await catalog.inexact_columns(self._session, schema, key)
        names = f"({', '.join(key)})"
        problems = [catalog.durability_problem(schema)]
        if inexact is None:
            problems.append(
                f"it has no unique key on {names}, so duplicates would not be detected; add one that is not partial "
                "or deferrable, and covers both columns in full"
            )
        problems += [
            f"column {name!r} {why}, so different texts can count as equal and a new message would be skipped; "
            f"declare it {catalog.ddl.exact_text}"
            for name, why in (inexact or {}).items()
        ]
        problems += [
            f"it is also unique by ({', '.join(sorted(other)) or 'an expression'}), so one record would block others; "
            f"keep only the key on {names}"
            for other in schema.unique
            if other < {*map(schema.fold, key)} and inexact is not None
        ]
        problems += [
            f"column {column.name!r} is NOT NULL without a default, so no record can be inserted; give it a default"
            for column in schema.writable
            if column.required and not schema.triggers
            if schema.fold(column.name) not in map(schema.fold, table.roles.values())
        ]
        if table.processed_at:
            problem = await self._time_type_problem(schema, table.queue_table, table.processed_at)
            if problem:
                problems.append(f"column {table.processed_at!r} (processed_at) {problem}")
        self._refuse(problems)
        return schema

    async def permitted(self, sql: str, parameters: Parameters) -> None:
        """Raise `LinkRefused` if a statement is invalid or this user may not run it. It is not executed."""
        await self._dry_run(f"its {sql.partition(' ')[0]} statement", sql, parameters, custom=True)

    async def _role_problems(
        self, schema: TableSchema[Column], table: Table[Any], roles: Mapping[str, str], definition: str
    ) -> list[str]:
        """List what is wrong with the columns that a definition names. `definition` is its class, for the advice."""
        time_columns = table.times if isinstance(table.times, Mapping) else ()
        problems = [
            f"there is no column {name!r}, which times or defaults lists; {schema.listing}"
            for name in (*table.defaults, *time_columns)
            if name not in schema
        ]
        if to_create := missing_columns_problem(table, schema):
            problems.append(f"there is {to_create}")
        for role, name in roles.items():
            if name not in schema and to_create and name in ADDED_COLUMNS:
                continue
            if name not in schema and role == "priority" and may_add_to(table, schema):
                problems.append(f"there is no column {name!r}; run `trio-settlement create`, which prints the SQL")
                continue
            if name not in schema:
                or_job = " or Job(…)" if definition == "Table" else ""
                problems.append(
                    f"there is no column {name!r} for the role {role}; {schema.listing}; add the column in a "
                    f"migration, or remove the role from {definition}(…){or_job}"
                )
                continue
            if role == "id":
                problem = await self._id_problem(schema, table)
            elif ROLES[role].is_time:
                problem = await self._time_problem(schema, table, role, name)
            else:
                problem = self._value_problem(schema, role, schema[name])
                if not problem:
                    problem = self._catalog.column_problem(schema, role, name)
                if not problem and role == "partition_key" and keys_take_turns(table):
                    problem = self._catalog.key_problem(self._session, schema[name])
            if problem:
                problems.append(f"column {name!r} ({role}) {problem}")
        return problems

    async def _id_problem(self, schema: TableSchema[Column], table: Table[Any]) -> str | None:
        if problem := await self._catalog.id_problem(self._session, schema, table):
            return problem
        if table.id_type != "integer" and schema[table.id].integer:
            return f"is {schema[table.id].type}, but the definition has id_type={table.id_type!r}; remove that option"
        if schema.typed and schema[table.id].nullable:
            return "is nullable, and a row with a NULL id could never be settled; declare it NOT NULL"
        if table.id in table.generated and not schema.fills(table.id):
            return (
                "is not generated by the database, so a row inserted without an id is rejected; declare it "
                f"{self._catalog.advice['id']}, or remove it from generated=(…)"
            )
        return None

    async def _knows_zone(self, column: Column) -> bool:
        """Return whether the server can convert times to the zone of a column."""
        try:
            return (await self._session.execute(f"SELECT {column.time.exact(column.time.now)}")).value is not None
        except StatementFailed as error:
            if Failure.BAD_ROW not in error.failure:
                raise
            return False

    def _time_remedy(self, role: str, column: Column) -> str:
        return f"declare it {self._catalog.declaration(role, column)}"

    async def _time_type_problem(
        self, schema: TableSchema[Column], table: Table[Any], name: str, role: str = "processed_at"
    ) -> str | None:
        """Check that the library can write times to a column."""
        catalog = self._catalog
        column = schema[name]
        stored = time_format(table, name)
        remedy = self._time_remedy(role, column)
        if not column.temporal:
            return f"is {column.type}, but must be {catalog.time_types}; {remedy}{times_hint(column)}"
        if stored and stored.zone and not await self._knows_zone(column):
            return f"is in the zone {stored.name!r}, which the server does not know; load its time zone data"
        if column.computed:
            return f"is a generated column, so the library cannot write it; use an ordinary column and {remedy}"
        return catalog.column_problem(schema, role, column.name)

    async def _time_problem(self, schema: TableSchema[Column], table: Table[Any], role: str, name: str) -> str | None:
        """Return why the type, default or nullability of a time column does not suit its role, or None."""
        if problem := await self._time_type_problem(schema, table, name, role):
            return problem
        catalog = self._catalog
        column = schema[name]
        remedy = self._time_remedy(role, schema[name])
        if role == "sent_at" and name not in table.defaults:
            remedy += f", or pass defaults={{{name!r}: links.sql.NOW}}"
            if column.default is None:
                return f"has no default, so the age of a record would be unknown; {remedy}"
            if not await catalog.default_is_now(self._session, column):
                return f"has the default {column.default}, which is not the current time; {remedy}"
        elif not ROLES[role].defaults_to_now:
            leased = role == "locked_until"
            if not column.nullable:
                row = "a row that is not leased" if leased else "an unfinished row"
                return f"is NOT NULL, but must be NULL for {row}; remove the NOT NULL constraint"
            if catalog.default_sets_time(role, column):
                state = "leased" if leased else "finished"
                return f"has the default {column.default}, so every new row would count as {state}; remove the default"
        return None

    def _value_problem(self, schema: TableSchema[Column], role: str, column: Column) -> str | None:
        """Return why the type of a column that holds neither ids nor times does not suit its role, or None."""
        remedy = f"declare it {self._catalog.advice[role]}"
        if role == "attempt":
            if not column.integer:
                return f"is {column.type}, but must have an integer type; {remedy}"
        elif role in ("ticket", "progress"):
            fits = column.binary if role == "progress" else column.textual or column.type == "uuid"
            if not column.nullable or (schema.typed and not fits):
                return f"is {column.type}, which a tracked job cannot use; {remedy}"
        elif role == "member_of":
            if not column.textual or not column.nullable or (column.length or MAX_UNIQUE_KEY) < MAX_UNIQUE_KEY:
                return f"must accept NULL and any text of up to {MAX_UNIQUE_KEY} characters; {remedy}"
        elif schema.typed and not column.textual:
            if role in ("group", "name") and not column.labels:
                return f"is {column.type}, but must have a text type; {remedy}"
            if role == "headers" or (role == "payload" and not column.binary):
                return f"is {column.type}; {remedy}"
        return None

    async def statements(self, statements: Statements[Any]) -> list[str]:
        """Try every statement of a queue, check its indexes, and return the warnings."""
        session = self._session
        catalog = self._catalog
        spec = statements.spec
        built_in = {name: (sql, statements.sample_parameters()) for name, sql in statements.built_in().items()}
        if not await self._all_valid([*built_in.values()]):
            for name, (sql, parameters) in built_in.items():
                await self._dry_run(f"the built-in {name!r} statement", sql, parameters)
        for event, sql in spec.custom.items():
            if not sql.lower().startswith("call"):  # a procedure has no plan
                statement = statements.custom(sql, statements.sample_parameters())
                await self._dry_run(f"custom[{event!r}]", *statement, custom=True)

        table = spec.table
        schema = statements.schema
        warnings = [catalog.durability_problem(schema), _order_problem(catalog, statements)]
        warnings.append(await self._sequence_problem(statements))
        warnings.append(await unique_key_problem(catalog, session, schema, table))
        for role, cost in (("priority", ""), ("retry_after", ", and claims cannot use an index on it")):
            column = schema.get(table.roles.get(role))
            if column and table.roles[role] not in statements.order:
                warnings.append(
                    f"column {table.roles[role]!r} ({role}) is nullable, so it is ignored when ordering the queue"
                    f"{cost}; declare it {catalog.declaration(role, column)}"
                )
        scans_claim_index = "claim" not in spec.custom and not table.fair  # A fair claim reads the index of its turns.
        if scans_claim_index and (scan := await catalog.claim_scan(session, statements)):
            nullable = table.retry_after is not None and table.retry_after not in statements.order
            also = " (and declare retry_after NOT NULL)" if nullable else ""
            index = await catalog.index_advice(session, schema, claim_index(table.roles, statements.order))
            warnings.append(
                f"each claim {scan}, so claims slow down as the table grows; create the index{also}: {index}"
            )
        warnings.append(await self._index_problem(statements))
        warnings.append(await self._missing_index(table, schema, dead_letter_indexes(table)))
        return [f"{self._subject}: {line}" for line in warnings if line]

    async def _sequence_problem(self, statements: Statements[Any]) -> str | None:
        """Return a warning if ids decide the order within a key, but may not be generated in order."""
        table = statements.table
        if not table.ordered:
            return None
        if problem := await self._catalog.sequence_problem(self._session, statements.schema, table.id):
            return f"column {table.id!r} (id) {problem}"
        return None

    async def _index_problem(self, statements: Statements[Any]) -> str | None:
        """Check the indexes that `ordered` or `fair` needs."""
        session = self._session
        catalog = self._catalog
        schema = statements.schema
        if not (needed := order_indexes(statements.table, statements.order)):
            return None
        if statements.table.fair:  # Polls still read this one.
            needed.append(claim_index(statements.table.roles, statements.order))
        existing = await catalog.indexes(session, schema)
        missing = [index for index in needed if not any(index.is_served_by(*each) for each in existing)]
        if not missing:
            return None
        remedy = await self._index_remedy(statements.table, schema, missing)
        option = "fair" if statements.table.fair else "ordered"
        return f"{option}=True lacks an index, so claims read many rows and slow down as the table grows; {remedy}"

    async def _index_remedy(self, table: Table[Any], schema: TableSchema[Column], missing: Sequence[IndexSpec]) -> str:
        if may_add_to(table, schema):
            return RUN_CREATE
        return "run: " + " ".join([await self._catalog.index_advice(self._session, schema, each) for each in missing])

    async def _missing_index(
        self, table: Table[Any], schema: TableSchema[Column], needed: Sequence[IndexSpec]
    ) -> str | None:
        """Check the indexes by which job sets and tickets find their rows."""
        for index in needed:
            existing = await self._catalog.indexes(self._session, schema)
            if not any(index.is_served_by(*each) for each in existing):
                remedy = await self._index_remedy(table, schema, [index])
                return f"it lacks the index that {index.comment}, so each such search reads all rows; {remedy}"
        return None

    async def _all_valid(self, statements: Sequence[tuple[str, Parameters]]) -> bool:
        """Try built-in statements together. After False, `_dry_run` must check each, which names the one that fails."""
        if self._session.in_transaction:  # a failure could abort it
            return False
        try:
            await self._catalog.dry_run_together(self._session, statements)
        except StatementFailed as error:
            if Failure.TRANSIENT in error.failure and Failure.READ_ONLY not in error.failure:
                raise
            return False
        return True

    async def _dry_run(self, what: str, sql: str, parameters: Parameters, *, custom: bool = False) -> None:
        try:
            await self._catalog.dry_run(self._session, sql, parameters, custom=custom)
        except StatementFailed as error:
            remedy = f"; {GRANT}" if Failure.DENIED in error.failure else ""
            if Failure.READ_ONLY in error.failure:
                remedy = "; the server is read-only; connect to the primary"
            elif Failure.TRANSIENT in error.failure:
                raise
            raise LinkRefused(f"{self._subject}: {what} cannot be prepared: {error}{remedy}") from error.__cause__

    async def dead_letter(self, name: str, statements: Statements[Any]) -> tuple[TableSchema[Column], list[str]]:
        """Check that rows can move to a dead-letter table. Returns its schema and the warnings."""
        source: TableSchema[Column] = statements.schema
        dead = await self.describe(name, remedy=f"create it with the columns of {source.name!r}")
        self._refuse([taken_name_problem(statements.table, dead)])
        if to_create := missing_columns_problem(statements.table, dead):
            self._refuse([f"there is {to_create}"])
        lease = statements.locked_until
        problems = [
            f"there is no writable column {column.name!r}, but dead letters are moved with all their columns; declare "
            f"it as in {source.name!r}"
            for column in source.writable
            if column.name not in dead or dead[column.name].computed
        ]
        problems += [
            f"column {column.name!r} is NOT NULL without a default, and {source.name!r} has no such column, so moving "
            "a dead letter would fail; give the column a default"
            for column in dead.writable
            if column.required and (column.name not in source or source[column.name].computed)
        ]
        if lease and lease.name in dead and not dead[lease.name].nullable:
            problems.append(
                f"column {lease.name!r} (locked_until) is NOT NULL, but is set to NULL when a dead letter is moved; "
                "remove the NOT NULL constraint"
            )
        self._refuse(problems)
        warnings = [self._catalog.durability_problem(dead)] + [
            f"column {column.name!r} has a different type than in {source.name!r} ({dead[column.name].type}, "
            f"{column.type}), so {_conversion(statements, column, dead[column.name])}; use the same type in both tables"
            for column in source.writable
            if column is not lease and dead[column.name].storage != column.storage
        ]
        warnings += (_collision(statements, dead, key) for key in dead.unique)
        table = statements.table
        warnings.append(await self._missing_index(table, dead, dead_letter_indexes(table)))
        return dead, [f"{self._subject}: {line}" for line in warnings if line]

    async def move(self, statements: Statements[Any], dead: TableSchema[Column]) -> list[str]:
        """Try the statements of a dead-letter move, and return the warnings."""
        _, (copy,), delete = statements.move(dead, ())
        finish = [*delete, (statements.ids_in(dead), {"ids": list[Any]()})]
        if await self._all_valid([copy, *finish]):
            return []
        await self._dry_run(_MOVE, *copy)
        try:
            for statement in finish:
                await self._dry_run(_MOVE, *statement)
        except LinkRefused as error:
            if self._catalog.requires_move_privileges:
                raise
            return [f"{error}; until then, dead letters stay in the queue"]
        return []

    async def connections(self, dedicated: int, shared: int) -> None:
        """Check that the server allows a connection for each concurrent claim, besides the broker's own."""
        limit, settings = await self._catalog.connection_limit(self._session) or (math.inf, "")
        if dedicated + shared > limit:
            raise LinkRefused(
                f"{self._subject}: needs {dedicated} connections for concurrent claims and {shared} for the broker "
                f"itself, but the server allows this user {limit} ({settings}); lower the concurrency, raise that "
                "limit, or use Lease(seconds), which shares one connection"
            )


def _conversion(statements: Statements[Any], source: Column, target: Column) -> str:
    """Say what happens to a dead letter whose column has another type in the dead-letter table."""
    if source is not statements.id or not (source.textual and target.integer):
        return "a dead letter may be altered or rejected when it is moved"
    fate = "gets a new id, and its own back at a replay" if statements.headers else "stays in the queue"
    return f"it cannot hold an id such as '007'; such a row {fate}, and one whose id is no number may be rejected"


# --- Unique keys that can keep a dead letter in the queue.

_STAYS: Final = "stays in the queue, and the subscription is degraded, until the earlier one is replayed or deleted"


def _collision(statements: Statements[Any], dead: TableSchema[Column], key: frozenset[str]) -> str | None:
    """Return a warning if a unique key of the dead-letter table could reject a dead letter, and otherwise None."""
    has_id = dead.fold(statements.table.id) in key
    if not key <= statements.schema.columns.keys() or (has_id and statements.renumbers(dead)):
        return None
    names = ", ".join(sorted(dead[name].name for name in key)) or "an expression"
    remedy = "drop that constraint from the dead-letter table"
    if has_id and statements.headers is None:
        remedy += ", or name a column with Table(…, headers=…), which can keep the id of a row that is given a new one"
    return f"it is unique by ({names}), so a row that has the same values as an earlier dead letter {_STAYS}; {remedy}"


def regrouping_problem(statements: Statements[Any]) -> str | None:
    """Check that no unique key prevents two rows from being in the group of the dead letters."""
    schema = statements.schema
    group = statements.group
    cleared = schema.fold(statements.table.unique_key or "")
    if not group:
        return None
    for key in schema.unique:
        if cleared in key or schema.fold(statements.table.id) in key:
            continue
        if schema.fold(group.name) in key:
            return (
                f"the table is unique by ({', '.join(sorted(schema[name].name for name in key))}), so a row that has "
                f"the same values as an earlier dead letter {_STAYS}; {_IN_PLACE}"
            )
    return None


# --- Foreign keys. A dead letter is unfinished work, so the rows that refer to it must survive. For a finished row, an
# ON DELETE action does what the schema asks for.


def listed(keys: Iterable[ForeignKey]) -> str:
    """Format foreign keys for an error message, as the referring tables and their ON DELETE actions."""
    return ", ".join(sorted({f"{key.table!r} (ON DELETE {key.on_delete})" for key in keys}))


def moves_dead_letters(table: Table[Any], policy: Policy, custom: Collection[str]) -> bool:
    """Return whether the library moves this queue's dead letters to another table."""
    to = policy.dead_letter
    return isinstance(to, str) and to != table.dead_at and table.group is None and "dead_letter" not in custom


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
    """Return the message that these foreign keys keep a referenced row from moving to the dead-letter table."""
    return (
        f"a row cannot move to the dead-letter table while rows refer to it by foreign key in {listed(keys)}; it "
        f"stays in the queue, the subscription is degraded, and the move is retried; {_IN_PLACE}"
    )


def review_foreign_keys(
    keys: Sequence[ForeignKey], table: Table[Any], policy: Policy, custom: Collection[str]
) -> tuple[str | None, list[str]]:
    """Check every way in which a subscription deletes rows. `custom` names the events with the user's own SQL.

    Returns why it must not start, if so, and a warning for each other problem.
    """
    refusal: str | None = None
    warnings: list[str] = []
    if moves_dead_letters(table, policy, custom):
        refusal = destructive_move(keys)
        if restricting := [key for key in keys if key.restricts]:
            warnings.append(blocked_move(restricting))
    if table.processed_at is not None:
        return refusal, warnings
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
    return refusal, warnings


def inbox_validator(catalog: Catalog[Any, Any], table: InboxColumns, session: Session) -> Validator:
    """Return a validator whose errors name an inbox table."""
    return Validator(session, catalog, f"inbox table {table.name!r}")
