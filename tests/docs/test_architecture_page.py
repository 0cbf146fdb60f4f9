"""The pages about the runtime's structure agree with the code."""

import re

import pytest

import links.abc
from actors import SubscriptionState
from actors.state import TRANSITIONS
from tests.compat.public_api import describe
from tests.support.programs import ROOT

RUNNING = [state for state in SubscriptionState if state != "stopped"]
ALIASES = {"undo", "check_home", "lives", "presence"}


def read(name):
    return (ROOT / "docs" / name).read_text()


def test_the_table_of_transitions_is_the_one_in_use():
    rows = re.findall(
        r"(?m)^\| (.+) \| (.+) \| (.+) \|$", read("architecture.md").split("| Reason | From")[1].split("##")[0]
    )
    names = {"any but stopped": RUNNING, "none": []}
    assert [(reason, names.get(sources, sources.split(", ")), target) for reason, sources, target in rows] == [
        (cause.value, [*sources], target) for cause, (sources, target) in TRANSITIONS.items()
    ]


def test_the_diagram_has_every_transition_but_the_sudden_stops():
    expected = {
        (source, target)
        for sources, target in TRANSITIONS.values()
        for source in sources
        if source != target and (target != "stopped" or source == "winding down")
    }
    assert set(re.findall(r'"([a-z ]+)" -> "([a-z ]+)"', read("diagrams/states.dot"))) == expected
    assert set(re.findall(r"<title>([a-z ]+)&#45;&gt;([a-z ]+)</title>", read("diagrams/states.svg"))) == expected


def test_every_state_is_explained():
    assert re.findall(r"(?m)^\| `([a-z ]+)` \|", read("operations.md").split("## States")[1].split("##")[0]) == [
        *SubscriptionState
    ]


@pytest.mark.parametrize(
    "name", ["Broker", "Publisher", "Source", "Link", "Received", "Settlement", "QueueAdmin", "Browser", "Depth"]
)
def test_the_transport_guide_covers_every_member(name):
    prefix = f"links.abc.{name}."
    members = {path.removeprefix(prefix) for path in describe(links.abc) if path.startswith(prefix)}
    prose = re.sub(r"(?s)```.*?```", "", read("writing-a-transport.md"))
    assert members
    assert members - ALIASES - set(re.findall(r"`(?:\w+\.)?(\w+)`", prose)) == set()
