"""The pages about the runtime's structure agree with the code."""

import inspect
import re
import tomllib

import pytest

import links.abc
from actors.state import TRANSITIONS
from tests.compat.public_api import describe
from tests.support.programs import ROOT

ALIASES = {"undo", "check_home", "lives", "presence"}


def read(name):
    return (ROOT / "docs" / name).read_text()


def test_the_diagram_has_every_transition_but_the_sudden_stops():
    expected = {
        (source, target)
        for sources, target in TRANSITIONS.values()
        for source in sources
        if source != target and (target != "stopped" or source == "winding down")
    }
    assert set(re.findall(r'"([a-z ]+)" -> "([a-z ]+)"', read("diagrams/states.dot"))) == expected
    assert set(re.findall(r"<title>([a-z ]+)&#45;&gt;([a-z ]+)</title>", read("diagrams/states.svg"))) == expected


@pytest.mark.parametrize(
    "name", ["Broker", "Publisher", "Source", "Link", "Received", "Settlement", "QueueAdmin", "Browser", "Depth"]
)
def test_the_reference_describes_every_member(name):
    prefix = f"links.abc.{name}."
    members = {path.removeprefix(prefix) for path in describe(links.abc) if path.startswith(prefix)}
    kind = getattr(links.abc, name)
    described = {each for each, value in vars(kind).items() if inspect.isfunction(value) and value.__doc__}
    described |= {each for each, value in vars(kind).items() if isinstance(value, property) and value.__doc__}
    described |= set(re.findall(r"(?m)^ +(\w+): ", kind.__doc__))
    assert members
    assert members - ALIASES - described == set()


def test_the_picture_has_the_layers_of_the_import_contract():
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    (layers,) = (each["layers"] for each in contracts if each.get("containers") == ["links.sql"])
    not_drawn = {"pauses", "frameworks", "inbox_table", "jobs", "connection_types", "layout", "sqlalchemy_tables"}
    not_drawn |= {"django_database", "django_flush", "django_settings", "django_tests", "limits", "own_tables"}
    expected = [", ".join(name for name in re.findall(r"\w+", layer) if name not in not_drawn) for layer in layers]
    assert re.findall(r"<b>(.*?)</b>", read("diagrams/sql-layers.dot")) == expected
    assert all(f">{layer}<" in read("diagrams/sql-layers.svg") for layer in expected)


def test_the_transport_guide_names_only_members_that_exist():
    named = set(re.findall(r"`((?:Broker|Source|Link|Received)\.\w+)`", read("writing-a-transport.md")))
    assert named
    assert {f"links.abc.{each}" for each in named} <= set(describe(links.abc))
