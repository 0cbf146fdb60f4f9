"""A project of the service as far as it connects: one channel, what its subscriptions and publishers stand on."""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Generator
from contextlib import contextmanager
from typing import Any, Final, cast

import google.auth
import google.auth.credentials  # pyright: ignore[reportUnusedImport] -- used through `_auth`
import google.auth.transport.grpc  # pyright: ignore[reportUnusedImport] -- used through `_auth`
import google.auth.transport.requests  # pyright: ignore[reportUnusedImport] -- used through `_auth`
import grpc
import trio
from google.auth.exceptions import GoogleAuthError

from links.abc import Broker
from links.errors import ConnectionBroken, LinkRefused
from links.pubsub.asyncio_bridge import open_bridge
from links.pubsub.connection import ConnectionLife, connect
from links.pubsub.names import check_project
from links.pubsub.sender import Sender
from settlement.groups import alone, raise_bare

__all__ = ["ConnectingBroker"]

_log = logging.getLogger("trio_settlement")

_SERVICE: Final = "pubsub.googleapis.com:443"
_SCOPES: Final = ("https://www.googleapis.com/auth/pubsub",)
_EMULATOR: Final = "PUBSUB_EMULATOR_HOST"
_auth = cast("Any", google.auth)
"""It has few types."""
_TARGET: Final = re.compile(r"(\[[0-9A-Fa-f:.]+\]|[^\s/:@\[\]]+)(:[0-9]{1,5})?")


class ConnectingBroker(Broker):
    """A broker, by its project. Its options are `PubSubBroker`'s."""

    def __init__(
        self, project: str, *, endpoint: str | None = None, credentials: Any = None, emulator: str | None = None
    ) -> None:
        self.project = check_project(project)
        if emulator is not None and (endpoint is not None or credentials is not None):
            raise ValueError("emulator must be None where an endpoint or credentials are given: it takes neither")
        self._by_environment = emulator is None and endpoint is None and credentials is None
        if self._by_environment:
            emulator = os.environ.get(_EMULATOR) or None
            self._by_environment = emulator is not None
        self._plain = emulator is not None
        if emulator is not None:
            self._target = _target(_EMULATOR if self._by_environment else "emulator", emulator, None)
        else:
            self._target = _SERVICE if endpoint is None else _target("endpoint", endpoint, ":443")
        self._credentials = credentials
        self._declared: dict[str, list[object]] = {}
        self.life: ConnectionLife
        """The present connection, or the last one; for sources, behind `until_up`."""
        self.sender: Sender
        """As `life`, for publishers."""
        super().__init__(f"pubsub://{self._target}/{project}")

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name}: {self.presence.value}>"

    async def run(
        self, close_timeout: float = 5.0, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """As `Broker.run`. The channel connects again by itself: such weather ends no life.

        Raises `LinkRefused` where there are no credentials, `ConnectionBroken` where nobody is there, and where the
        program has closed the asyncio loop that was around.

        Cancellation: links say their goodbyes, messages that are being published get their answer, and the connection
        is closed, within `close_timeout`, shielded.
        """
        if self._by_environment:
            _log.info("%s: the emulator of PUBSUB_EMULATOR_HOST", self.name)
        credentials = None if self._plain else await trio.to_thread.run_sync(self._authenticated)
        async with open_bridge(close_timeout) as bridge:
            try:
                async with trio.open_nursery() as nursery:
                    async with connect(bridge, self._target, credentials, self.name, close_timeout) as self.life:
                        self.sender = Sender(self.life)
                        nursery.start_soon(self.sender.run)
                        with self.up():
                            task_status.started()
                            await bridge.closing.wait()
                    raise ConnectionBroken(f"{self.name}: the asyncio loop that it ran on was closed")
            except BaseExceptionGroup as group:
                raise_bare(alone(group))

    @contextmanager
    def declares(self, subscription: str, declared: object) -> Generator[None, None, None]:
        """A link declares this of a subscription, for the block. `LinkRefused` where another declares otherwise."""
        others = self._declared.setdefault(subscription, [])
        if any(other != declared for other in others):
            raise LinkRefused(f"{subscription!r} is declared twice, and differently: {others[0]} and {declared}")
        others.append(declared)
        try:
            yield
        finally:
            others.remove(declared)

    def _authenticated(self) -> grpc.ChannelCredentials:
        """In a thread: it may ask a server. Raises `LinkRefused`."""
        try:
            credentials = self._credentials
            if credentials is None:
                credentials, _ = _auth.default(scopes=_SCOPES)
            scoped = _auth.credentials.with_scopes_if_required(credentials, _SCOPES)
            plugin = _auth.transport.grpc.AuthMetadataPlugin(scoped, _auth.transport.requests.Request())
        except GoogleAuthError as error:
            raise LinkRefused(
                f"{self.name}: no credentials: {error}; run `gcloud auth application-default login`, set "
                "GOOGLE_APPLICATION_CREDENTIALS, or give credentials="
            ) from error
        return grpc.composite_channel_credentials(
            grpc.ssl_channel_credentials(), grpc.metadata_call_credentials(plugin)
        )


def _target(argument: str, given: str, port: str | None) -> str:
    """`host:port`; `port`: where none is given; None: it must be."""
    match = _TARGET.fullmatch(given) if isinstance(given, str) else None
    if match is None or (match[2] is None and port is None):
        raise ValueError(f"{argument} must be host:port, such as localhost:8085, not {given!r}")
    return given if match[2] else given + (port or "")
