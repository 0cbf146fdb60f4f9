"""The route of a configuration through an AMQP queue."""

import secrets

from links.amqp import AmqpBroker
from links.amqp.publisher import AmqpPublisher
from links.amqp.wire.messages import with_annotation
from links.sql import Lease, SqlBroker, Table
from settlement import Copies, Hold, Native, Scheduled, Stored
from tests.chaos.app.jobs import Jobs
from tests.chaos.app.process import Route
from tests.chaos.app.sql import side_file
from tests.chaos.configurations import LEASE
from tests.chaos.messages import STAMP, crowded_file

HEARTBEAT = 10.0
DELAYS = Table.standard("delays")


def delays_file(folder):
    return folder / "delays.db"


def _stamped(publisher, message, encoded=AmqpPublisher.encoded):
    """Mark each publish, also a repeated one. An annotation is no part of what a breaker knows a message by."""
    return with_annotation(encoded(publisher, message), STAMP, secrets.randbits(62))


def jobs(configuration, url, folder):
    limits = SqlBroker(side_file(configuration, folder)).limits() if configuration.limits_apart else None
    return Jobs(configuration, AmqpBroker(url, heartbeat=HEARTBEAT), limits=limits)


def route(configuration, url, folder):
    AmqpPublisher.encoded = _stamped  # only the lab's own processes call this function
    if configuration.app_jobs:
        return Route(None, jobs(configuration, url, folder), key="key")
    # Each process reaches the broker through another port, so stored delays need the identity.
    broker = AmqpBroker(url, durable=True, heartbeat=HEARTBEAT, identity="lab")
    crowded = crowded_file(folder).exists()
    delays = {
        "Copies": Copies,
        "Hold": lambda: Hold(1 if crowded else 100),
        "Native": Native,
        "Scheduled": lambda: Scheduled("x-opt-delivery-delay"),
        "Stored": lambda: Stored(SqlBroker(delays_file(folder)).queue(DELAYS, claim=Lease(LEASE))),
    }[configuration.delays]()
    source = broker.queue(configuration.queue, delays=delays, credit=1 if crowded else None)
    return Route(source, broker.publisher(configuration.queue), key="key")
