"""An in-process Pub/Sub server with fault injection, for tests and experiments."""

from links.pubsub.embedded.errors import ServiceError
from links.pubsub.embedded.faults import Faults
from links.pubsub.embedded.server import EmbeddedPubSub

__all__ = ["EmbeddedPubSub", "Faults", "ServiceError"]
