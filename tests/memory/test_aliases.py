"""Released names of `links.abc`, `links.memory`, `links.testing` and `settlement` still work."""

import importlib
import pydoc
from random import Random
from types import ModuleType
from typing import Any

import attrs
import pytest

import links.memory
import settlement
from links.abc import ConnectionState
from links.memory import MemoryBroker
from links.testing import CHECKS, CheckContext


async def test_a_broker_reports_its_state_under_both_names() -> None:
    broker = MemoryBroker()
    async with broker.connect():
        assert (broker.state, broker.connection_count) == (broker.presence, broker.lives) == (ConnectionState.UP, 1)


async def test_an_existing_broker_subclass_may_use_the_new_names_for_something_else() -> None:
    broker: Any = MemoryBroker()
    broker.state, broker.connection_count = "custom", -1
    async with broker.connect():
        await broker.publisher("q").publish(b"")
        assert (broker.state, broker.connection_count, broker.is_open) == ("custom", -1, True)


def test_memory_broker_accepts_released_keywords() -> None:
    rng = Random(1)  # noqa: S311 -- reproducible
    broker: Any = MemoryBroker(dice=rng)  # type: ignore[call-arg]
    broker.fill("q", letters=[b""])
    assert (broker.dice, broker.published) == (rng, 1)
    assert broker.store("q").weather is broker.store("q").faults


def test_conformance_names_are_unchanged() -> None:
    assert str(CHECKS[0]) == "K-1-arrives_in_order"
    assert attrs.evolve(CHECKS[0], says="a rule").description == "a rule"  # type: ignore[call-arg]
    assert importlib.import_module("links.testing.trial").CheckContext is CheckContext


@pytest.mark.parametrize(("package", "name"), [(settlement, "Policy"), (links.memory, "MemoryBroker")])
def test_help_lists_the_public_classes(package: ModuleType, name: str) -> None:
    assert f"class {name}(" in pydoc.plain(pydoc.render_doc(package))
