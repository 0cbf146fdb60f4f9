"""Released names keep working after their renames."""

import importlib
import math
import re
from pathlib import Path

import attrs
import pytest
import trio

from actors import Runtime, Statistics, Subscription, connected, open_runtime
from links.memory import MemoryBroker
from settlement import Ledger, Letter, Policy
from settlement.policy import Turn

PAGE = (Path(__file__).parents[2] / "docs" / "compatibility.md").read_text()
TABLE = PAGE.partition("## Renamed classes and functions")[2].partition("##")[0]
ROWS = [[re.findall(r"`(.+?)`", cell) for cell in row.split("|")[1:-1]] for row in re.findall(r"(?m)^\| `.*", TABLE)]


async def ack(delivery): ...


@pytest.mark.parametrize(
    ("module", "old", "new"),
    [(module, *pair) for modules, old, new in ROWS for module in modules for pair in zip(old, new, strict=True)],
)
def test_an_earlier_name_is_the_same_object(module, old, new):
    if module.startswith("links.amqp"):
        pytest.importorskip("proton")
    names = vars(importlib.import_module(module))
    assert names[old] is names[new]


async def test_earlier_keywords_take_effect(autojump_clock):
    broker = MemoryBroker()
    broker.slow_settlements("q", math.inf)
    async with connected(broker, goodbye=1), open_runtime(Subscription(broker.queue("q"), ack), grace=0, goodbye=60):
        await broker.publisher("q").send(letter=Letter(b"job"))
        await trio.sleep(1)
    assert trio.current_time() == 61


def test_a_keyword_and_its_alias_exclude_each_other():
    with pytest.raises(TypeError, match="both close_timeout= and its alias goodbye="):
        Runtime(Subscription(MemoryBroker().queue("q"), ack), goodbye=1, close_timeout=2)


@pytest.mark.parametrize("keyword", ["in_hand", "in_flight"])
@pytest.mark.parametrize("value", [Ledger(), Statistics(True, (), 0, 0, 0)], ids=["ledger", "statistics"])
def test_the_in_flight_count_has_both_names(value, keyword):
    changed = attrs.evolve(value, **{keyword: 3})
    assert changed.in_hand == changed.in_flight == attrs.asdict(changed)["in_hand"] == 3
    assert "in_flight=3" in repr(changed)


def test_an_override_under_the_earlier_name_is_called():
    class Unlimited(Policy):
        def turn(self, _attempt):
            return Turn.BACK

    assert Unlimited(max_attempts=1).retry_decision(1) is Turn.BACK
