"""The AMQP 1.0 transport.

It is tested against RabbitMQ 4, ActiveMQ Artemis and ActiveMQ Classic. It requires python-qpid-proton, which the
`amqp` extra installs. Start with `AmqpBroker`. `EmbeddedBroker` is an in-process broker for tests and examples.
"""

from links.base import extras as _extras

try:
    import proton  # noqa: F401  # pyright: ignore[reportUnusedImport] -- checks that the extra is installed
except ModuleNotFoundError as missing:
    raise _extras.missing_extra("amqp", "links.amqp", missing) from missing

from links.amqp.addresses import Queue, Raw, Topic
from links.amqp.broker import AmqpBroker
from links.amqp.embedded.broker import EmbeddedBroker
from links.amqp.embedded.store import QueuePolicy
from links.amqp.metadata import Metadata
from links.amqp.publisher import AmqpPublisher
from links.amqp.source import AmqpSource
from links.amqp.vendors.management import Management
from links.amqp.vendors.rabbitmq import QueueInfo
from settlement.amqp import AT_LEAST_ONCE, AT_MOST_ONCE

__all__ = [
    "AT_LEAST_ONCE",
    "AT_MOST_ONCE",
    "AmqpBroker",
    "AmqpPublisher",
    "AmqpSource",
    "EmbeddedBroker",
    "Management",
    "Metadata",
    "Queue",
    "QueueInfo",
    "QueuePolicy",
    "Raw",
    "Topic",
]
