"""Google Pub/Sub in this process: `EmbeddedPubSub`. What it keeps is pure; what it says goes over the real protocol."""

from links.pubsub.embedded.faults import Faults as Faults
from links.pubsub.embedded.server import EmbeddedPubSub as EmbeddedPubSub

# Released names; see docs/compatibility.md.
Weather = Faults
