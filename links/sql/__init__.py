"""Use tables in SQLite, PostgreSQL, MySQL or MariaDB as message queues.

Describe a table with `Table`, then get a queue and a publisher for it from a `SqlBroker`::

    orders = Table(
        "orders", id="id", payload="body", headers="headers", partition_key="customer", attempt="attempt",
        retry_after="retry_after", locked_until="locked_until", processed_at="processed_at", generated=["id"],
    )
    broker = SqlBroker("sqlite:///shop.db")
    queue, publisher = broker.queue(orders), broker.publisher(orders)

The library never creates or alters tables. `Table.ddl` returns suitable SQL for each database. On SQLite, this schema
matches the definition above::

    CREATE TABLE orders (
        id INTEGER PRIMARY KEY AUTOINCREMENT,
        body BLOB NOT NULL,
        headers TEXT,
        customer TEXT,
        attempt INTEGER NOT NULL DEFAULT 1,
        retry_after REAL NOT NULL DEFAULT (julianday('now') * 86400.0 - 210866760000.0),
        locked_until REAL,
        processed_at REAL
    );
    CREATE INDEX orders_due ON orders (retry_after, id) WHERE processed_at IS NULL;

If the table has group or priority columns, put them first in the index, in that order. Leave `locked_until` and
`attempt` out of it, because every claim updates them.

A consumer claims rows with one of three strategies: `Lease`, `RowLock` or `AdvisoryLock`. A handler can use
`transaction` to commit its writes together with its `Ack`.

To commit application data and an outgoing message together, either `insert` the message into a queue table (`forward`
can relay it to another transport) or record it in an `Outbox`.
"""

from links.sql.broker import SqlBroker
from links.sql.inserting import insert, insert_statement
from links.sql.outbox import OUTBOX_ID, Outbox, OutboxPublisher
from links.sql.publisher import SqlPublisher, forward
from links.sql.queue import SqlQueue
from links.sql.table import OutboxTable, Table
from links.sql.times import NOW
from links.sql.transaction import transaction
from settlement.sql import AdvisoryLock, Lease, RowLock

__all__ = [
    "NOW",
    "OUTBOX_ID",
    "AdvisoryLock",
    "Lease",
    "Outbox",
    "OutboxPublisher",
    "OutboxTable",
    "RowLock",
    "SqlBroker",
    "SqlPublisher",
    "SqlQueue",
    "Table",
    "forward",
    "insert",
    "insert_statement",
    "transaction",
]
