"""An in-process Pub/Sub server with fault injection, for tests and experiments."""

from links.pubsub.embedded.errors import ServiceError as ServiceError
from links.pubsub.embedded.faults import Faults as Faults
from links.pubsub.embedded.server import EmbeddedPubSub as EmbeddedPubSub
