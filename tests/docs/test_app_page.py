"""The claims of the README and docs/app.md about `App`. `test_guide` runs their programs."""

import ast
import inspect
import json
import re
import sqlite3
import sys
import textwrap
from contextlib import closing
from importlib import import_module

import pytest
import trio

import actors
import links.sql
import settlement
from tests.compat.public_api import PACKAGES
from tests.support.manual_pages import Page
from tests.support.programs import ROOT, python

PAGE = Page("app")
FIRST = PAGE.blocks("python")[0]


def test_the_first_program_has_at_most_20_lines_and_4_names_of_ours():
    imports = [each for each in ast.walk(ast.parse(FIRST)) if isinstance(each, ast.Import | ast.ImportFrom)]

    assert {each.module.partition(".")[0] for each in imports} == {*PACKAGES}
    assert sum(len(each.names) for each in imports) <= 4
    assert sum(bool(line.strip()) for line in FIRST.splitlines()) <= 20
    assert (FIRST.count("Job("), FIRST.count("@app.handle("), FIRST.count("app.schedule(")) == (3, 3, 1)
    assert not re.search(r"cast|Any|;|#", FIRST)


@pytest.mark.slow
@pytest.mark.parametrize("checker", ["ruff", "mypy", pytest.param("pyright", marks=pytest.mark.long)])
def test_the_first_program_is_formatted_and_passes_strict_type_checks(checker, tmp_path, monkeypatch):
    monkeypatch.setenv("PYRIGHT_PYTHON_IGNORE_WARNINGS", "1")
    (first := tmp_path / "first.py").write_text(FIRST)
    settings = {"typeCheckingMode": "strict", "extraPaths": [str(ROOT)]}
    (tmp_path / "pyrightconfig.json").write_text(json.dumps(settings))
    arguments = {
        "ruff": ["format", "--isolated", "--no-cache", "--diff"],
        "mypy": ["--strict"],
        "pyright": ["--pythonpath", sys.executable, "--project", tmp_path],
    }

    result = python(ROOT, "-m", checker, *arguments[checker], first, timeout=600)

    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.sqlite
async def test_the_readme_shows_the_subscription_that_its_app_builds(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    program, by_hand = re.findall(r"```py(?:thon)?\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)
    names = {**vars(settlement), **vars(actors), **vars(links.sql), "__name__": __name__}
    exec(program.replace("trio.run(main)", "") + by_hand.replace("\nSub", "\nshown = Sub"), names)  # noqa: S102 -- our own page
    shown = names["shown"]

    async with names["app"].open(create=True) as runtime:
        (built,) = runtime.subscriptions

    assert (built.source.table, built.policy) == (shown.source.table, shown.policy)
    assert inspect.unwrap(built.handler) is shown.handler


@pytest.mark.sqlite
async def test_a_process_that_only_publishes(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    names = {"trio": trio}
    exec(f"{FIRST}\nasync def publish():\n{textwrap.indent(PAGE.blocks('py')[0], '    ')}", names)  # noqa: S102 -- our own page
    async with names["app"].open(consume=False, create=True):
        pass

    await names["publish"]()

    with closing(sqlite3.connect("jobs.db")) as connection:
        assert connection.execute("SELECT body FROM emails").fetchall() == [(b'"ada@example.com"',)]


@pytest.mark.parametrize(
    ("row", "module", "name"),
    [
        ("[SQL]", "sql", "SqlBroker"),
        pytest.param("[AMQP]", "amqp", "AmqpBroker", marks=pytest.mark.amqp),
        pytest.param("[Pub/Sub]", "pubsub", "PubSubBroker", marks=pytest.mark.pubsub),
        ("Memory", "memory", "MemoryBroker"),
    ],
)
def test_the_table_lists_the_options_of_each_transport(row, module, name):
    if module == "amqp":
        pytest.importorskip("proton", reason="python-qpid-proton is not installed")
    options = getattr(import_module(f"links.{module}"), name).job_options
    (line,) = (each for each in PAGE.text.splitlines() if each.startswith(f"| {row}"))
    timed, ordered = (cell == "yes" for cell in line[2:-2].split(" | ")[-2:])

    assert {each in options for each in ("delay", "due", "priority", "unique_key")} == {timed}
    assert ("ordered" in options) == ordered
