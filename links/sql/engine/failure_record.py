"""Adds a failure record to the headers of a row, in the transaction that dead-letters it."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from links.sql.engine.codec import dump_headers, load_headers
from links.sql.engine.session import Failure, Session, StatementFailed
from links.sql.engine.statements import Statements
from links.sql.engine.tables import PreparedQueue
from settlement.failures import FailureRecord


async def record_failure(session: Session, queue: PreparedQueue[Any], row_id: Any, failure: FailureRecord) -> None:
    """Update a row that the open transaction holds. If the row cannot take the record, warn and leave it unchanged."""
    statements: Statements[Any] = queue.statements
    schema, ids, record = statements.schema, {"ids": [row_id]}, failure.headers
    column = schema[queue.table.headers]
    select = f"SELECT {column.as_content} FROM {schema.sql} AS j WHERE {statements.by_ids}{schema.for_update}"  # noqa: S608
    update = schema.update(f"{column.sql} = {column.bound('headers')}", statements.by_ids)
    try:
        async with session.atomic():
            for (stored,) in (await session.execute(select, ids)).rows:
                merged = _merged(stored, record)
                value = merged.encode() if column.binary and not column.textual else merged
                await session.execute(update, {**ids, "headers": value})
            for (written,) in (await session.execute(select, ids)).rows:
                load_headers(written)  # a cast or a lax SQL mode can truncate without an error
    except (StatementFailed, ValueError, RecursionError) as error:
        if isinstance(error, StatementFailed) and not (
            error.failure & (Failure.BAD_ROW | Failure.DENIED) and session.in_transaction
        ):
            raise
        queue.warn(
            "%s: row %s is dead-lettered without its failure record (%s); check that column %r is writable, holds a "
            "JSON object and has room for the record",
            *(queue.spec, row_id, error, column.name),
        )


def _merged(stored: Any, record: Mapping[str, bytes]) -> str:
    """Return the column's JSON with the record added. Raises `ValueError` if it does not hold headers."""
    existing, added = load_headers(stored), dump_headers(record)
    if not existing:
        return added
    if existing.keys() & record.keys():
        return json.dumps(json.loads(stored) | json.loads(added))
    text: str = stored if isinstance(stored, str) else stored.decode()
    return f"{text.rstrip()[:-1]}, {added[1:]}"  # parsing would round long decimals
