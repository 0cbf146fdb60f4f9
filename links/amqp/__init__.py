"""The AMQP 1.0 transport.

It is tested against RabbitMQ 4, ActiveMQ Artemis and ActiveMQ Classic. It requires python-qpid-proton, which the
`amqp` extra installs. Start with `AmqpBroker`. `EmbeddedBroker` is an in-process broker for tests and examples.
"""

from links.base import extras as _extras

try:
    import proton  # noqa: F401  # pyright: ignore[reportUnusedImport] -- checks that the extra is installed
except ModuleNotFoundError as missing:
    raise _extras.missing_extra("amqp", "links.amqp", missing) from missing

from links.amqp.addresses import Queue as Queue
from links.amqp.addresses import Raw as Raw
from links.amqp.addresses import Topic as Topic
from links.amqp.broker import AmqpBroker as AmqpBroker
from links.amqp.embedded.broker import EmbeddedBroker as EmbeddedBroker
from links.amqp.embedded.store import QueuePolicy as QueuePolicy
from links.amqp.metadata import Metadata as Metadata
from links.amqp.publisher import AmqpPublisher as AmqpPublisher
from links.amqp.source import AmqpSource as AmqpSource
from settlement.amqp import AT_LEAST_ONCE as AT_LEAST_ONCE
from settlement.amqp import AT_MOST_ONCE as AT_MOST_ONCE
