"""Google Pub/Sub as a broker: a project, its subscriptions and topics."""

from __future__ import annotations

from links.pubsub.base_broker import ConnectingBroker
from links.pubsub.names import resource_name
from links.pubsub.publisher import PubSubPublisher
from links.pubsub.source import PubSubSource

__all__ = ["PubSubBroker"]


class PubSubBroker(ConnectingBroker):
    """The topics and subscriptions of a Google Cloud project.

    gRPC needs asyncio, so all brokers of one `trio.run` share an asyncio loop: the enclosing trio-asyncio loop if there
    is one, otherwise one that the first broker opens. Without trio-asyncio (Python 3.14) that loop runs in a thread.

    Args:
        project: The project's id, such as `my-project`. Topics and subscriptions of others are named in full.
        endpoint: `host` or `host:port` (443 by default) of the service, such as `europe-west1-pubsub.googleapis.com`,
            where messages of ordering keys should stay in one region; pubsub.googleapis.com by default.
        credentials: Of google-auth; by default the Application Default Credentials
            (https://cloud.google.com/docs/authentication/application-default-credentials), looked up when it connects.
        emulator: `host:port` of an emulator, in plain text and without credentials. By default the environment's
            PUBSUB_EMULATOR_HOST, where neither `endpoint` nor `credentials` is given.

    Raises:
        ValueError: For a malformed project, endpoint or emulator, and for an emulator beside one of the other two.
    """

    def subscription(
        self,
        name: str,
        *,
        create_with_topic: str | None = None,
        max_outstanding: int = 1000,
        max_bytes: int = 100 * 2**20,
        max_lease: float = 3600.0,
        ack_deadline: int = 60,
    ) -> PubSubSource:
        """A subscription as a source: its short id, or `projects/PROJECT/subscriptions/NAME`.

        A policy with `max_attempts` (5 to 100) and `dead_letter` (a topic) declares the subscription's dead-letter
        policy: it is set there. Without, the service's own is read and heeded.

        Args:
            name: It must exist, unless `create_with_topic` is given.
            create_with_topic: A topic's name. Topic, dead-letter topic and subscription are created where they are
                missing, the subscription with message ordering. None, the default: nothing is created.
            max_outstanding: Messages that may be unsettled at once, held ones among them; 1000 by default.
            max_bytes: Bytes of them, above which reading pauses; 100 MiB by default.
            max_lease: Seconds for which a handler may have a message, give or take the time between two extensions;
                and again as many for which it is held by `RetryAfter`, whose delay may be no longer. 3600 by default;
                `ack_deadline` or more.
            ack_deadline: Seconds after which the service sends a message again that nobody speaks for, 10 to 600; 60 by
                default. It is extended while we have the message, so a handler may take longer.

        Raises:
            ValueError: For a malformed name, or a number out of its range.
        """
        return PubSubSource(
            self,
            name,
            create_with_topic=create_with_topic,
            max_outstanding=max_outstanding,
            max_bytes=max_bytes,
            max_lease=max_lease,
            ack_deadline=ack_deadline,
        )

    def publisher(self, to: str) -> PubSubPublisher:
        """A publisher to a topic: its short id, or `projects/PROJECT/topics/NAME`. `ValueError` for a malformed one."""
        return PubSubPublisher(self, to, resource_name("topic", to, self.project))
