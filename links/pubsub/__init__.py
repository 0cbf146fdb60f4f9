"""Google Pub/Sub, over gRPC. Needs google-cloud-pubsub (the extra `pubsub`)."""

from links import extras as _extras

try:
    import google.pubsub_v1  # noqa: F401  # pyright: ignore[reportUnusedImport] -- what is missing is called by its name
except ModuleNotFoundError as missing:
    raise _extras.missing_extra("pubsub", "links.pubsub", missing) from missing

from links.pubsub.broker import PubSubBroker as PubSubBroker
from links.pubsub.embedded.server import EmbeddedPubSub as EmbeddedPubSub
from links.pubsub.publisher import PubSubPublisher as PubSubPublisher
from links.pubsub.source import PubSubSource as PubSubSource
