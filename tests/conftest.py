"""Fixtures and hooks for all tests."""

from __future__ import annotations

import gc
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import hypothesis
import pytest

from tests.servers import shared
from tests.support.availability import pytest_runtest_makereport
from tests.support.mysql_fixtures import mariadb_database, mysql_database, mysql_databases, mysqls
from tests.support.postgres_fixtures import database, databases, pooled, pooler, postgres
from tests.support.rabbitmq_fixtures import rabbit

__all__ = [
    "database",
    "databases",
    "mariadb_database",
    "mysql_database",
    "mysql_databases",
    "mysqls",
    "pooled",
    "pooler",
    "postgres",
    "pytest_runtest_makereport",
    "rabbit",
]

hypothesis.settings.register_profile(
    "busy machine",
    hypothesis.settings.default,
    deadline=None,
    derandomize=True,
    suppress_health_check=[hypothesis.HealthCheck.too_slow],
)
hypothesis.settings.load_profile("busy machine")


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Keep the garbage collector from scanning ten thousand collected tests again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run the slow tests first, keeping their random order, so that all workers finish at about the same time."""
    items.sort(key=lambda item: "faults" not in item.path.parts and item.get_closest_marker("slow") is None)


def pytest_configure(config: pytest.Config) -> None:
    stack = ExitStack()
    stack.enter_context(shared.sharing())
    config.add_cleanup(stack.close)


@pytest.fixture
def report_measurement(record_property: Callable[[str, object], None]) -> Callable[[str], None]:
    """Return a function that adds a measurement to the summary at the end of the run."""

    def record(line: str) -> None:
        record_property("measurement", line)

    return record


def pytest_terminal_summary(terminalreporter: Any) -> None:
    for reports in terminalreporter.stats.values():
        for report in reports:
            for name, line in getattr(report, "user_properties", ()):
                if name == "measurement" and report.when == "call":
                    terminalreporter.write_line(f"{report.nodeid.rpartition('/')[2]}: {line}")
