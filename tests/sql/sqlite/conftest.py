"""Fixtures for the SQLite tests."""

import pytest

from tests.support.virtual_clock import VirtualClock


@pytest.fixture
def virtual_clock(monkeypatch: pytest.MonkeyPatch) -> VirtualClock:
    """pytest-trio runs a test on this clock if the test takes it as an argument."""
    return VirtualClock(monkeypatch)
