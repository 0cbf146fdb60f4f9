"""Random faults on `links.memory`, in virtual time. See history.py for the invariants."""

from __future__ import annotations

import pytest

from tests.faults.memory_world import MemoryWorld
from tests.faults.planted_bugs import MISTAKES, noticed
from tests.faults.runner import run_seed
from tests.faults.schedule import chosen, sized

pytestmark = pytest.mark.memory

SEEDS = chosen("SETTLEMENT_SEED", range(sized(fast=5, full=50, long=5000)))
"""The seeds of a full run draw every kind of fault at least once."""
FIRST_SEED = {
    "unknown_called_unsettled": 29,
    "taken_back_and_acked": 30,
    "copy_dropped_when_unknown": 22,
    "verb_not_repeated": 19,
}


@pytest.mark.parametrize("seed", SEEDS)
def test_weather(seed: int) -> None:
    run_seed(MemoryWorld, seed)


@pytest.mark.slow
@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_planted_mistake_is_noticed(mistake: str, monkeypatch: pytest.MonkeyPatch) -> None:
    MISTAKES[mistake](monkeypatch)
    assert noticed(MemoryWorld, FIRST_SEED.get(mistake, 0)), "the bug was not detected"
