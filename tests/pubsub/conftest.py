"""Fixtures for the Pub/Sub tests."""

import sys

import pytest

from tests.support.pubsub_kit import address, embedded, emulator, service, service_given

__all__ = ["address", "embedded", "emulator", "service", "service_given"]


@pytest.fixture(params=["trio-asyncio", "thread"] if sys.version_info < (3, 14) else ["thread"])
def bridge_mode(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Run the test with each way of hosting the asyncio loop that this Python supports."""
    if request.param == "thread":
        monkeypatch.setitem(sys.modules, "trio_asyncio", None)  # makes the import fail
    return str(request.param)
