"""The Google Pub/Sub transport, over gRPC. Requires google-cloud-pubsub (the `pubsub` extra)."""

import os as _os

from links.base import extras as _extras

# gRPC's fork handlers restart its threads in the child, where they abort the workers of a process pool. gRPC has no
# other switch, and reads this one when any library first uses it, which may be before our first connection.
_os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")

try:
    import google.pubsub_v1  # noqa: F401  # pyright: ignore[reportUnusedImport] -- fail early if it is missing
except ModuleNotFoundError as missing:
    raise _extras.missing_extra("pubsub", "links.pubsub", missing) from missing

from links.pubsub.broker import PubSubBroker
from links.pubsub.consuming.metadata import publish_time
from links.pubsub.embedded.server import EmbeddedPubSub
from links.pubsub.publisher import PubSubPublisher
from links.pubsub.source import PubSubSource

__all__ = ["EmbeddedPubSub", "PubSubBroker", "PubSubPublisher", "PubSubSource", "publish_time"]
