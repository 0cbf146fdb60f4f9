"""Fixtures for the actor tests, including a check of all ledgers and brokers after each test."""

import random
from collections.abc import Iterator
from typing import Any

import pytest

from actors import Runtime
from links.memory import MemoryBroker
from links.memory.log import replay


@pytest.fixture(autouse=True)
def balanced(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """After each test, check that the ledgers balance and that no delivery is in flight or unsettled at a broker."""
    runtimes: list[Runtime] = []
    brokers: list[MemoryBroker] = []
    init_runtime, init_broker = Runtime.__init__, MemoryBroker.__init__

    def track_runtime(self: Runtime, *args: Any, **options: Any) -> None:
        init_runtime(self, *args, **options)
        runtimes.append(self)

    def track_broker(self: MemoryBroker, *args: Any, **options: Any) -> None:
        init_broker(self, *args, **{"log": True, **options})
        brokers.append(self)

    monkeypatch.setattr(Runtime, "__init__", track_runtime)
    monkeypatch.setattr(MemoryBroker, "__init__", track_broker)
    yield
    for runtime in runtimes:
        for name, statistics in runtime.statistics().items():
            ledger = runtime.ledger(name)
            assert ledger.balanced, f"{name}: {ledger.deliveries}; {ledger.copies}"
            assert (statistics.in_flight, statistics.waiting, statistics.attached) == (0, 0, False), name
    for broker in brokers:
        assert not broker.is_open
        for store in broker._stores.values():
            assert (store.unsettled, store.links) == (0, []), store.name
        assert broker.log is not None
        assert replay(broker.log).unsettled == ()


@pytest.fixture
def longest_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fix the jitter so that every backoff takes its maximum time."""
    monkeypatch.setattr(random, "random", lambda: 1.0)
