"""The server and the application for the transport that a scenario has as its parameter."""

import uuid
from contextlib import ExitStack

import pytest

from tests.promises import servers
from tests.promises.application import Journal, Shop
from tests.servers import shared
from tests.support.availability import skip_if_unavailable
from tests.support.rabbitmq_fixtures import rabbit_of
from tests.support.sql_variants import Backend


@pytest.fixture
def server(transport, request, monkeypatch):
    with ExitStack() as stack:
        match transport.split():
            case ["memory"]:
                yield servers.Memory()
            case ["rabbitmq", version, kind]:
                yield servers.RabbitMq(stack.enter_context(rabbit_of(version, kind)))
            case ["artemis"]:
                with skip_if_unavailable("artemis"):
                    addresses = shared.addresses("artemis")
                yield servers.Artemis(*addresses)
            case ["pubsub"]:
                yield servers.PubSub(monkeypatch)
            case [database]:
                yield servers.Database(Backend.of(f"{database} lease", 1, request))


@pytest.fixture
def grace(request, transport):
    """The shop's grace period, which a test can set by transport. A slow job outlasts any, so the default is none."""
    return getattr(request, "param", {}).get(transport, 0)


@pytest.fixture
async def shop(server, tmp_path, grace):
    """The application, with queue names that no other test has."""
    async with server.serving():
        shop = Shop(server.broker(), f"shop_{uuid.uuid4().hex[:12]}", Journal(tmp_path / "journal"), grace)
        for job in shop.jobs:
            await server.prepare(job)
        yield shop
