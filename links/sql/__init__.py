"""Use tables in SQLite, PostgreSQL, MySQL or MariaDB as message queues.

Define a table, then get a queue and a publisher for it from a `SqlBroker`::

    orders = Table.standard("orders")
    broker = SqlBroker("sqlite:///shop.db")
    await broker.create(orders)
    queue = broker.queue(orders)
    publisher = broker.publisher(orders)

For an existing table, name its columns with `Table`. Only `SqlBroker.create` creates tables, and nothing alters them.

A consumer claims rows with one of three strategies: `Lease`, `RowLock` or `AdvisoryLock`. A handler can use
`transaction` to commit its writes together with its `Ack`. On any other transport, an `Inbox` makes those writes take
effect once per message.

To commit application data and an outgoing message together, either `insert` the message into a queue table (`forward`
can relay it to another transport) or record it in an `Outbox`.
"""

from links.sql.broker import SqlBroker
from links.sql.inbox.inbox import Inbox
from links.sql.inbox_table import InboxTable
from links.sql.inserting import cancel, insert, insert_many, insert_statement, replace
from links.sql.limits import Limits
from links.sql.outbox.outbox import OUTBOX_ID, Outbox, OutboxPublisher
from links.sql.pauses import Pauses
from links.sql.publisher import SqlPublisher, forward
from links.sql.queue import SqlQueue
from links.sql.table import OutboxTable, Table
from links.sql.times import NOW
from links.sql.transaction import SqlConnection, transaction
from settlement.sql import AdvisoryLock, Lease, RowLock

__all__ = [
    "NOW",
    "OUTBOX_ID",
    "AdvisoryLock",
    "Inbox",
    "InboxTable",
    "Lease",
    "Limits",
    "Outbox",
    "OutboxPublisher",
    "OutboxTable",
    "Pauses",
    "RowLock",
    "SqlBroker",
    "SqlConnection",
    "SqlPublisher",
    "SqlQueue",
    "Table",
    "cancel",
    "forward",
    "insert",
    "insert_many",
    "insert_statement",
    "replace",
    "transaction",
]
