"""Google Pub/Sub in this process: for tests, and for first steps before there is a project.

It speaks the real protocol over loopback, and Google's own clients get along with it. It keeps everything in memory.
It is no service to put anything on: nothing is durable, nothing is retained, and there are no filters, snapshots,
schemas and permissions.

    pubsub = EmbeddedPubSub()
    async with pubsub.serve() as address:
        broker = PubSubBroker("my-project", emulator=address)

What its `weather` holds, a test may let happen: calls that are denied, or fail, or whose answer is lost, streams that
end.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Any, Final

import grpc
import trio

from links.pubsub.asyncio_bridge import open_bridge
from links.pubsub.embedded.faults import Faults
from links.pubsub.embedded.service import Service
from settlement.aliases import AttributeAlias

__all__ = ["EmbeddedPubSub"]

_OPTIONS: Final = (
    ("grpc.max_receive_message_length", -1),
    ("grpc.max_send_message_length", -1),
    ("grpc.so_reuseport", 0),
    ("grpc.http2.min_ping_interval_without_data_ms", 5_000),
    ("grpc.keepalive_permit_without_calls", 1),
)


class EmbeddedPubSub:
    """A service; nothing runs before `serve`. What it keeps outlives a `serve`, as a restart.

    Attributes:
        weather: What goes wrong: see `Weather`.
        service: What it answers, and its store.
    """

    weather = AttributeAlias("faults")  # released name

    def __init__(self) -> None:
        self.faults = Faults()
        self.service = Service(self.faults)

    @asynccontextmanager
    async def serve(self, port: int = 0) -> AsyncGenerator[str, None]:
        """Listen on loopback for the block; gives `host:port`. 0: a free port.

        Raises `OSError` where the port is taken. Cancellation: as the end of the block, which cuts the connections.
        """
        async with open_bridge(5.0) as bridge:
            self.service.bridge = bridge
            server, port = await bridge.run(_started(self.service, port))
            try:
                yield f"127.0.0.1:{port}"
            finally:
                with trio.move_on_after(5.0, shield=True):
                    await bridge.run(server.stop(None))
                self.service.close()

    def end_streams(self) -> None:
        """End each stream that is open, as the service does now and then."""
        self.service.end_streams()

    def size(self, subscription: str) -> int:
        """How many messages a subscription keeps that are neither acknowledged nor moved; by its full name."""
        return len(self.service.store.subscription(subscription))

    def unsettled(self, subscription: str) -> int:
        """How many of them a client has."""
        return self.service.store.subscription(subscription).unsettled


async def _started(service: Service, port: int) -> tuple[Any, int]:
    server = grpc.aio.server(options=_OPTIONS)
    server.add_generic_rpc_handlers(service.handlers())
    try:
        bound = server.add_insecure_port(f"127.0.0.1:{port}")
    except RuntimeError as error:
        raise OSError(f"cannot listen on port {port}; choose another, or 0 for any free port") from error
    await server.start()
    return server, bound
