"""Use tables in SQLite, PostgreSQL, MySQL or MariaDB as message queues.

Give a `SqlBroker` to an `App`, and each `Job` is a table. `insert` publishes a job in a transaction of your own::

    SHIP_ORDER = Job("ship_order", Order)
    app = App(SqlBroker("sqlite:///shop.db"))
    insert(connection, SHIP_ORDER, Order("lamp"))

For an existing table, name its columns with `Table`. `SqlBroker.queue` and `SqlBroker.publisher` take one, for a plain
`Subscription`. Tables are created only on request, as by `SqlBroker.create`, and nothing alters them.

A consumer claims rows with one of three strategies: `Lease`, `RowLock` or `AdvisoryLock`. A handler can use
`transaction` to commit its writes together with its `Ack`. On any other transport, an `Inbox` makes those writes take
effect once per message.

To commit application data and an outgoing message together, either `insert` the message into a queue table (`forward`
can relay it to another transport) or record it in an `Outbox`.
"""

from links.sql.broker import SqlBroker
from links.sql.publisher import SqlPublisher, forward
from links.sql.queue import SqlQueue
from links.sql.tables.table import OutboxTable, Table
from links.sql.tables.times import NOW
from links.sql.transaction import SqlConnection, transaction
from settlement.sql import AdvisoryLock, Lease, RowLock
lazy from links.sql.following import result, status
lazy from links.sql.inbox.inbox import Inbox
lazy from links.sql.inserting import cancel, insert, insert_many, insert_statement, replace
lazy from links.sql.outbox.outbox import OUTBOX_ID, Outbox, OutboxPublisher
lazy from links.sql.own_tables.inbox import InboxTable
lazy from links.sql.own_tables.limits import Limits
lazy from links.sql.own_tables.pauses import Pauses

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
    "result",
    "status",
    "transaction",
]
