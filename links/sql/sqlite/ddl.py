"""The table that a queue on SQLite is best served by, as text with its reasons. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

from links.sql.sqlite.times import DEFAULTS

__all__ = ["ddl", "in_work_index", "index", "outbox_ddl", "plain"]

_PLAIN = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_KEYWORDS = """ABORT ACTION ADD AFTER ALL ALTER ALWAYS ANALYZE AND AS ASC ATTACH AUTOINCREMENT BEFORE BEGIN BETWEEN BY
CASCADE CASE CAST CHECK COLLATE COLUMN COMMIT CONFLICT CONSTRAINT CREATE CROSS CURRENT CURRENT_DATE CURRENT_TIME
CURRENT_TIMESTAMP DATABASE DEFAULT DEFERRABLE DEFERRED DELETE DESC DETACH DISTINCT DO DROP EACH ELSE END ESCAPE EXCEPT
EXCLUDE EXCLUSIVE EXISTS EXPLAIN FAIL FALSE FILTER FIRST FOLLOWING FOR FOREIGN FROM FULL GENERATED GLOB GROUP GROUPS
HAVING IF IGNORE IMMEDIATE IN INDEX INDEXED INITIALLY INNER INSERT INSTEAD INTERSECT INTO IS ISNULL JOIN KEY LAST LEFT
LIKE LIMIT MATCH MATERIALIZED NATURAL NO NOT NOTHING NOTNULL NULL NULLS OF OFFSET ON OR ORDER OTHERS OUTER OVER
PARTITION PLAN PRAGMA PRECEDING PRIMARY QUERY RAISE RANGE RECURSIVE REFERENCES REGEXP REINDEX RELEASE RENAME REPLACE
RESTRICT RETURNING RIGHT ROLLBACK ROW ROWS SAVEPOINT SELECT SET TABLE TEMP TEMPORARY THEN TIES TO TRANSACTION TRIGGER
TRUE UNBOUNDED UNION UNIQUE UPDATE USING VACUUM VALUES VIEW VIRTUAL WHEN WHERE WINDOW WITH WITHOUT"""

_COLUMNS: Mapping[str, tuple[str, str]] = {
    "id": (
        "INTEGER PRIMARY KEY AUTOINCREMENT",
        "ids are never reused, so a row can keep its id in the dead-letter table",
    ),
    "group": ("TEXT NOT NULL", "queue name, so that several queues can share the table"),
    "priority": ("INTEGER NOT NULL DEFAULT 0", "lower values are claimed first (must be NOT NULL to affect the order)"),
    "retry_after": (
        f"REAL NOT NULL DEFAULT {DEFAULTS['REAL']}",
        "earliest delivery time in Unix seconds, now by default (must be NOT NULL to affect the order)",
    ),
    "attempt": ("INTEGER NOT NULL DEFAULT 1", "number of the next delivery attempt, starting at 1"),
    "locked_until": ("REAL", "lease expiry in Unix seconds (NULL or in the past if the row is not leased)"),
    "processed_at": ("REAL", "when the row was finished, in Unix seconds (NULL until then)"),
    "partition_key": ("TEXT", "message key"),
    "headers": ("TEXT", "message headers, as a JSON object"),
    "payload": ("BLOB NOT NULL", "the message body (last, so that the other columns can be read without it)"),
}
"""Each role's declaration and its reason, in the order of the columns."""


def plain(name: str) -> str:
    """The identifier as a person would write it: in double quotes where it must be."""
    if _PLAIN.fullmatch(name) and not re.search(rf"\b{name}\b", _KEYWORDS, re.IGNORECASE):
        return name
    return '"' + name.replace('"', '""') + '"'


def index(parts: Sequence[str], roles: Mapping[str, str], order: Sequence[str], *, new: bool = True) -> str:
    """The CREATE INDEX that a claim walks along. `parts`: schema, if any, and table; `order`: the queue's columns.

    Not `new`: an index of this name may be there, and stays.
    """
    *schema, table = parts
    columns = [roles["group"], *order] if "group" in roles else list(order)
    name = ".".join(map(plain, (*schema, f"{table}_due")))
    where = f" WHERE {plain(roles['processed_at'])} IS NULL" if "processed_at" in roles else ""
    create = "CREATE INDEX" if new else "CREATE INDEX IF NOT EXISTS"
    return f"{create} {name} ON {plain(table)} ({', '.join(map(plain, columns))}){where};"


def in_work_index(parts: Sequence[str], roles: Mapping[str, str], *, new: bool = True) -> str:
    """The CREATE INDEX by which a claim finds the rows of a group that are in work. Arguments as of `index`."""
    *schema, table = parts
    create = "CREATE INDEX" if new else "CREATE INDEX IF NOT EXISTS"
    name = ".".join(map(plain, (*schema, f"{table}_in_work")))
    return (
        f"{create} {name} ON {plain(table)} ({plain(roles['group'])}) WHERE {plain(roles['locked_until'])} IS NOT NULL;"
    )


def ddl(parts: Sequence[str], roles: Mapping[str, str], *, fifo: bool = False) -> str:
    """CREATE TABLE, the same for its dead letters, and the index, each column with its reason; what is there stays."""
    *schema, table = parts
    ordering = [roles[role] for role in ("priority", "retry_after", "id") if role in roles]
    queue = _create((*schema, table), roles)
    texts = [f"-- queue table{_ROWS if 'payload' not in roles else ''}\n{queue}"]
    if ordering != [roles["id"]] or "group" in roles or "processed_at" in roles:
        why = "-- index in claim order (omits the lease and attempt columns, which every claim updates)"
        if "processed_at" in roles:
            why += "\n-- finished rows are excluded, so they do not slow down claims"
        texts.append(f"{why}\n{index(parts, roles, ordering, new=False)}")
    if fifo and "locked_until" in roles:
        why = "-- lets a FIFO claim check whether a row of its group is in flight"
        texts.append(f"{why}\n{in_work_index(parts, roles, new=False)}")
    if "group" not in roles:
        why = "-- dead-letter table with the same columns (needs an index only if it is consumed as a queue)"
        texts.append(f"{why}\n{_create((*schema, f'dead_{table}'), roles)}")
    return "\n\n".join(texts) + "\n"


_ROWS = " (the whole row is the message: add your columns here and to any dead-letter table)"


_OUTBOX: Mapping[str, tuple[str, str]] = {
    "id": ("INTEGER PRIMARY KEY AUTOINCREMENT", "sent in a message header and never reused"),
    "name": ("TEXT NOT NULL", "the name passed to Outbox.register"),
    "sent_at": (
        f"REAL NOT NULL DEFAULT {DEFAULTS['REAL']}",
        "when the record was written or last republished, in Unix seconds (now by default)",
    ),
    "processed_at": ("REAL", "when a consumer processed the message, in Unix seconds (NULL until then)"),
    "partition_key": _COLUMNS["partition_key"],
    "headers": _COLUMNS["headers"],
    "payload": _COLUMNS["payload"],
}


def outbox_ddl(parts: Sequence[str], roles: Mapping[str, str]) -> str:
    """The record table of an outbox, and an index of those that wait; what is there stays."""
    *schema, table = parts
    texts = [f"-- outbox table\n{_create(parts, roles, _OUTBOX)}"]
    if "processed_at" in roles:
        name, where = ".".join(map(plain, (*schema, f"{table}_waiting"))), plain(roles["processed_at"])
        texts.append(
            f"-- index for finding the records to republish\nCREATE INDEX IF NOT EXISTS {name} ON {plain(table)} "
            f"({plain(roles['id'])}) WHERE {where} IS NULL;"
        )
    return "\n\n".join(texts) + "\n"


def _create(parts: Sequence[str], roles: Mapping[str, str], known: Mapping[str, tuple[str, str]] = _COLUMNS) -> str:
    columns = [
        f"    -- {reason}\n    {plain(roles[role])} {declared}"
        for role, (declared, reason) in known.items()
        if role in roles
    ]
    body = ",\n".join(columns)
    return f"CREATE TABLE IF NOT EXISTS {'.'.join(map(plain, parts))} (\n{body}\n);"
