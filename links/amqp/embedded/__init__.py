"""`EmbeddedBroker`, an in-process AMQP 1.0 broker for tests and examples."""

from links.amqp.embedded.broker import EmbeddedBroker as EmbeddedBroker
from links.amqp.embedded.store import QueuePolicy as QueuePolicy
