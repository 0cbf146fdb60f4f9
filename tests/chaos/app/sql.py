"""The queue tables of a configuration, and its route through them."""

from actors import Subscription
from links.sql import AdvisoryLock, InboxTable, Lease, Outbox, OutboxTable, RowLock, SqlBroker, Table, forward
from settlement import Backoff, FailFast, Policy
from tests.chaos.app.jobs import Jobs
from tests.chaos.app.process import Route
from tests.chaos.configurations import LEASE


def queue_table(configuration):
    if configuration.style:
        return Table.standard(configuration.queue, ordered=configuration.ordered)
    return Table(
        configuration.queue,
        id="id",
        payload="body",
        headers="headers",
        retry_after="due",
        attempt="attempt",
        locked_until="locked_until" if configuration.claim == "lease" else None,
        partition_key="partition_key" if configuration.keys else None,
        ordered=configuration.ordered,
        unique_key="unique_key" if configuration.jobs else None,
        priority="priority" if configuration.jobs == "replace" else None,
    )


def queue_tables(configuration):
    if configuration.app_jobs:
        return [Table.standard(name, fair=bool(configuration.tenants)) for name in configuration.queues]
    return [queue_table(configuration)]


def ticks_table(configuration):
    return Table.standard(f"{configuration.queue}_ticks", unique_key=True)


def relay_table(configuration):
    """Return the table that the messages pass through first, if there is one."""
    name = f"{configuration.queue}_relay"
    if configuration.relay == "outbox":
        return OutboxTable(
            name, id="id", name="name", payload="body", sent_at="sent_at", headers="headers", processed_at="done_at"
        )
    return Table.standard(name) if configuration.relay else None


def effects_table(configuration):
    return f"{configuration.queue}_effects"


def inbox_table(configuration):
    return InboxTable.standard(f"{configuration.queue}_seen")


def side_file(configuration, folder):
    """Return the SQLite file that holds whichever of a configuration's queue, inbox and limit is not on the server."""
    return folder / f"{configuration.queue}-aside.db"


def jobs(configuration, url, folder):
    broker = SqlBroker(side_file(configuration, folder) if configuration.limits_apart else url)
    limits = SqlBroker(url).limits() if configuration.limits_apart else None
    return Jobs(configuration, broker, lambda name: broker.queue(Table.standard(name), claim=Lease(LEASE)), limits)


def route(configuration, url, folder):
    if configuration.app_jobs:
        return Route(None, jobs(configuration, url, folder))
    database, table, first = SqlBroker(url), queue_table(configuration), relay_table(configuration)
    broker = SqlBroker(side_file(configuration, folder)) if configuration.queue_is_aside else database
    claims = {"lease": Lease(LEASE), "row lock": RowLock(), "advisory lock": AdvisoryLock(table.name + "-{id}")}
    source = broker.queue(table, claim=claims[configuration.claim])
    publisher = broker.publisher(table)
    if configuration.relay == "outbox":
        outbox = Outbox(first, broker, min_age=LEASE, max_interval=1.5 * LEASE)
        return Route(source, outbox.register(source.name, publisher), outbox=outbox)
    if configuration.relay == "forward":
        policy = Policy(on_error=Backoff(), on_undecodable=FailFast())
        relay = Subscription(broker.queue(first, claim=Lease(LEASE)), forward(publisher), policy=policy, concurrency=4)
        return Route(source, broker.publisher(first), relays=(relay,))
    return Route(source, publisher, database=database)
