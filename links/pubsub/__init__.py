"""The Google Pub/Sub transport, over gRPC. Requires google-cloud-pubsub (the `pubsub` extra)."""

from links import extras as _extras

try:
    import google.pubsub_v1  # noqa: F401  # pyright: ignore[reportUnusedImport] -- fail early if it is missing
except ModuleNotFoundError as missing:
    raise _extras.missing_extra("pubsub", "links.pubsub", missing) from missing

from links.pubsub.broker import PubSubBroker as PubSubBroker
from links.pubsub.embedded.server import EmbeddedPubSub as EmbeddedPubSub
from links.pubsub.metadata import publish_time as publish_time
from links.pubsub.publisher import PubSubPublisher as PubSubPublisher
from links.pubsub.source import PubSubSource as PubSubSource
