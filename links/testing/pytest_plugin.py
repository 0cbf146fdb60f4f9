"""Broker fixtures for pytest. Enable them with `pytest_plugins = ["links.testing.pytest_plugin"]` in `conftest.py`.

There is deliberately no `pytest11` entry point. It would import this package into every pytest run of the environment,
and would fail in a project that has its own package named `links`, `actors` or `settlement`.

Each test gets empty brokers that are not connected yet. A transport is imported only when a test asks for it.
"""

# ruff: noqa: PLC0415
# pyright: reportUnusedImport=false

from __future__ import annotations

import os
import sqlite3
import uuid
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from typing import TYPE_CHECKING, Any

import pytest

# pytest finds these by their names in this module.
from links.testing.repeating import (  # noqa: F401
    crash,
    pytest_runtest_call,
    pytest_runtest_protocol,
    pytest_runtest_teardown,
)

if TYPE_CHECKING:
    import psycopg

    from links.amqp import AmqpBroker, EmbeddedBroker
    from links.memory import MemoryBroker
    from links.pubsub import EmbeddedPubSub, PubSubBroker
    from links.sql import SqlBroker


@pytest.fixture
def memory_broker() -> MemoryBroker:
    """A `MemoryBroker`. It works in virtual time."""
    from links.memory import MemoryBroker

    return MemoryBroker()


@pytest.fixture
def sqlite_connection(tmp_path_factory: pytest.TempPathFactory) -> Iterator[sqlite3.Connection]:
    """An autocommit connection to the database of `sqlite_broker`, for creating and inspecting tables."""
    with closing(sqlite3.connect(tmp_path_factory.mktemp("sqlite") / "queues.db", isolation_level=None)) as connection:
        connection.execute("PRAGMA journal_mode = WAL")  # so that the test's reads never block the broker
        yield connection


@pytest.fixture
def sqlite_broker(sqlite_connection: sqlite3.Connection) -> SqlBroker:
    """A `SqlBroker` on a temporary SQLite file without tables. It polls every 10 ms, and needs real time."""
    from links.sql import SqlBroker

    _, _, path = sqlite_connection.execute("PRAGMA database_list").fetchone()
    return SqlBroker(f"sqlite:///{path}", poll_interval=0.01)


@pytest.fixture
def postgres_server() -> str:
    """The URL in `TEST_POSTGRES_URL`, without which the test is skipped. Override this fixture to supply your own."""
    url = os.environ.get("TEST_POSTGRES_URL")
    if not url:
        pytest.skip("set TEST_POSTGRES_URL to a database for tests")
    return url


@pytest.fixture
def postgres_schema(postgres_server: str) -> Iterator[str]:
    """A URL for psycopg or SQLAlchemy whose search path has only a new schema, which is dropped after the test."""
    from links.errors import LinkError
    from links.sql.postgres.scratch import scratch_schema

    try:
        with scratch_schema(postgres_server, f"test_{uuid.uuid4().hex}") as url:
            yield url
    except (LinkError, ValueError) as error:
        problem = str(error)
    else:
        return
    pytest.fail(f"postgres_schema: {problem}", pytrace=False)  # a traceback would show the password


@pytest.fixture
def postgres_connection(postgres_schema: str) -> Iterator[psycopg.Connection[Any]]:
    """An autocommit connection to `postgres_schema`, for creating and inspecting tables."""
    import psycopg

    with psycopg.connect(postgres_schema, autocommit=True) as connection:
        yield connection


@pytest.fixture
def postgres_broker(postgres_schema: str) -> SqlBroker:
    """A `SqlBroker` on `postgres_schema`, which has no tables. It polls every 10 ms, and needs real time."""
    from links.sql import SqlBroker

    return SqlBroker(postgres_schema, poll_interval=0.01)


@pytest.fixture
def embedded_amqp() -> EmbeddedBroker:
    """The `EmbeddedBroker` that `amqp_broker` runs. Override this fixture to set queue policies."""
    from links.amqp import EmbeddedBroker

    return EmbeddedBroker()


@pytest.fixture
async def amqp_broker(embedded_amqp: EmbeddedBroker) -> AsyncIterator[AmqpBroker]:
    """An `AmqpBroker` for `embedded_amqp`, in a pytest-trio test. It opens no socket, and works in virtual time."""
    from links.amqp import AmqpBroker

    async with embedded_amqp.running():
        yield AmqpBroker("amqp://localhost", connect=embedded_amqp.connect)


@pytest.fixture
def embedded_pubsub() -> EmbeddedPubSub:
    """The `EmbeddedPubSub` that `pubsub_broker` runs, for injecting faults and inspecting subscriptions."""
    from links.pubsub import EmbeddedPubSub

    return EmbeddedPubSub()


@pytest.fixture
async def pubsub_broker(embedded_pubsub: EmbeddedPubSub) -> AsyncIterator[PubSubBroker]:
    """A `PubSubBroker` for `test-project` on `embedded_pubsub`, in a pytest-trio test. It needs real time."""
    from links.pubsub import PubSubBroker

    async with embedded_pubsub.serve() as address:
        yield PubSubBroker("test-project", emulator=address)
