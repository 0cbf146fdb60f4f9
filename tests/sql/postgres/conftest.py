"""Fixtures for all PostgreSQL tests."""

import pytest

from links.sql.engine.timing import TIMING
from tests.support.postgres_tables import reusing_connections


@pytest.fixture(autouse=True)
def quick_connections(monkeypatch):
    """Shorten the pause before a reconnect, and do not start a server process for each statement of a test."""
    monkeypatch.setattr(TIMING, "reconnect_interval", 0.05)
    with reusing_connections():
        yield
