"""The pages about the runtime's structure agree with the code."""

import ast
import inspect
import re
import tomllib

import pytest

import links.abc
from actors.state import TRANSITIONS
from tests.support.programs import ROOT
from tests.support.public_api import PACKAGES


def read(name):
    return (ROOT / "docs" / name).read_text()


def members_of(name):
    """Return the public members of a class of `links.abc`, including the attributes that only its instances have."""
    kind = getattr(links.abc, name)
    (definition,) = ast.parse(inspect.getsource(kind)).body
    names = {*vars(kind), *inspect.get_annotations(kind)}
    for node in ast.walk(definition):
        match node:
            case ast.Attribute(ast.Name("self"), attribute, ast.Store()):
                names.add(attribute)
    return {each for each in names if not each.startswith("_")}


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
    members = members_of(name)
    kind = getattr(links.abc, name)
    described = {each for each, value in vars(kind).items() if inspect.isfunction(value) and value.__doc__}
    described |= {each for each, value in vars(kind).items() if isinstance(value, property) and value.__doc__}
    described |= set(re.findall(r"(?m)^ +(\w+): ", kind.__doc__))
    assert members
    assert members - described == set()


def paths_in_tree():
    tree = read("architecture.md").partition("```text\n")[2].partition("```")[0]
    paths, parents = [], []
    for indent, name in re.findall(r"(?m)^( *)(\S+)", tree):
        parents[len(indent) // 2 :] = [name]
        paths.append("".join(parents))
    return paths


def test_the_tree_has_every_folder_and_only_paths_that_exist():
    folders = {
        f"{path.parent.relative_to(ROOT)}/" for package in PACKAGES for path in (ROOT / package).rglob("__init__.py")
    }
    assert {path for path in paths_in_tree() if path.endswith("/")} == folders
    assert [path for path in paths_in_tree() if not (ROOT / path).exists()] == []


@pytest.mark.parametrize("package", ["actors", "links.amqp", "links.pubsub", "links.sql"])
def test_the_tree_is_in_the_order_of_the_import_contract(package):
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    (layers,) = (each["layers"] for each in contracts if each.get("containers") == [package])
    layer_of = {name: index for index, layer in enumerate(layers) for name in re.findall(r"\w+", layer)}
    shown = re.findall(rf"(?m)^{package.replace('.', '/')}/(\w+)(?:/|\.py)$", "\n".join(paths_in_tree()))
    assert shown
    assert shown == sorted(shown, key=layer_of.get)


def test_the_transport_guide_names_only_members_that_exist():
    named = set(re.findall(r"`(Broker|Source|Link|Received)\.(\w+)`", read("writing-a-transport.md")))
    assert named
    assert [(kind, member) for kind, member in named if member not in members_of(kind)] == []
