"""`tests/run` and `tests/lint`, in a checkout where every tool is a stub that records its arguments."""

import json
import os
import re
import shutil
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests.support.programs import ROOT

pytestmark = pytest.mark.servers


class Checkout:
    def __init__(self, folder):
        self.folder = folder
        for each in ("docs", "locks", "tests", ".venv/tests/bin"):
            (folder / each).mkdir(parents=True)
        (folder / "locks/venv.sh").write_text("make_venv() { :; }\nvenv_extra() { :; }\nvenv_beside() { :; }\n")
        (folder / "a.py").write_text("async def a")
        for script in ("run", "lint"):
            shutil.copy(Path(__file__).with_name(script), folder / "tests")
        for name in ("python", "ruff", "flake8", "mypy", "pyright", "lint-imports", "docs", "count_words"):
            self.stub(name)
        (folder / "docs/run").symlink_to(folder / ".venv/tests/bin/docs")
        (folder / "docs/count_words.py").symlink_to(folder / ".venv/tests/bin/count_words")

    def stub(self, name, body=""):
        script = self.folder / ".venv/tests/bin" / name
        script.write_text(f'#!/bin/sh\necho "{name} $*" >>calls\n{body}\n')
        script.chmod(0o755)

    def run(self, *arguments, **variables):
        (self.folder / "calls").write_text("")
        environment = {"PATH": os.defpath, "HOME": str(self.folder), **variables}
        command = ["env", "--default-signal=INT", self.folder / "tests/run", *arguments]  # background jobs ignore it
        return subprocess.run(command, env=environment, check=False, capture_output=True, text=True, timeout=120)

    def arguments_of(self, command):
        calls = (self.folder / "calls").read_text().splitlines()
        return [word for call in calls if call.startswith(command) for word in call.removeprefix(command).split()]

    def parts(self):
        """Return the parts that --help lists."""
        return re.findall(r"^    (\S+)", self.run("--help").stdout.partition("PART is one of:")[2], re.MULTILINE)

    def work(self, *arguments):
        """Run, and count the calls of pytest, as (size, MySQL version, markers, part), and those of mypy."""
        self.stub("python", '[ "$3" != -n ] || echo "run $SETTLEMENT_TESTS,$TEST_MYSQL_VERSION,$7,${10}" >>calls')
        assert self.run(*arguments).returncode == 0
        calls = (self.folder / "calls").read_text().splitlines()
        runs = [tuple(call.removeprefix("run ").split(",")) for call in calls if call.startswith("run ")]
        return Counter(runs + ["mypy" for call in calls if call.startswith("mypy")])


@pytest.fixture
def checkout(tmp_path):
    return Checkout(tmp_path)


@pytest.mark.parametrize(
    ("arguments", "variables", "servers"),
    [
        (["--fast"], {}, []),
        (["--only", "memory"], {}, []),
        (["--only", "amqp"], {}, ["rabbitmq-4.3", "artemis"]),
        (["--only", "amqp"], {"TEST_AMQP_URL": "amqp://localhost"}, ["artemis"]),
        (["--long", "simulation"], {}, []),
        (["--long", "postgres"], {}, ["postgres", "pgbouncer", "pgpool"]),
        (["--long", "faults", "--only", "mysql"], {}, ["mysql", "mariadb"]),
    ],
)
def test_only_the_needed_servers_are_installed(checkout, arguments, variables, servers):
    assert checkout.run(*arguments, **variables).returncode == 0
    assert checkout.arguments_of("python -m tests.servers install") == servers


def test_rabbitmq_4_2_replaces_an_unavailable_4_3(checkout):
    checkout.stub("python", 'echo "$4 is unavailable"; [ "$2" != pytest ] || [ "$TEST_RABBITMQ_VERSION" = 4.2 ]')
    assert checkout.run("--only", "amqp").returncode == 0
    assert checkout.arguments_of("python -m tests.servers install") == ["rabbitmq-4.3", "artemis", "rabbitmq-4.2"]


@pytest.mark.parametrize(("tool", "culprit"), [("python", "pytest"), ("mypy", "the linters"), ("docs", "the linters")])
def test_a_failing_tool_fails_the_run(checkout, tool, culprit):
    checkout.stub(tool, '[ "$2" = tests.servers ] || { echo some details; exit 1; }')
    done = checkout.run()
    assert done.returncode == 1
    assert "some details" in done.stdout
    assert done.stdout.endswith(f": {culprit};\n")


@pytest.mark.parametrize("arguments", [[], ["--coverage"], ["--fast"], ["--only", "sqlite"], ["--", "-k", "drain"]])
def test_only_a_run_that_selects_nothing_takes_a_sample(checkout, arguments):
    assert checkout.run(*arguments).returncode == 0
    assert ("--sample" in checkout.arguments_of("python -m pytest")) == (arguments in ([], ["--coverage"]))


def test_a_fast_run_does_not_build_the_docs(checkout):
    checkout.stub("docs", "exit 1")
    assert checkout.run("--fast").returncode == 0


def test_flake8_skips_only_files_that_passed_under_the_same_rules(checkout):
    checkout.stub("flake8", 'shift 2; ! grep -q bad "$@"')

    def checked(text, rules=""):
        (checkout.folder / "b.py").write_text(f"async def {text}")
        (checkout.folder / ".flake8").write_text(rules)
        return checkout.run().returncode, checkout.arguments_of("flake8 --select ASYNC")

    assert checked("good") == (0, ["./a.py", "./b.py"])
    assert checked("good") == (0, [])
    assert checked("bad") == (1, ["./b.py"])
    assert checked("bad") == (1, ["./b.py"])
    assert checked("good", "other rules") == (0, ["./a.py", "./b.py"])


def test_flake8_keeps_its_progress_although_a_later_file_fails(checkout):
    checkout.stub("flake8", 'shift 2; ! grep -q bad "$@"')
    for number in range(40):
        (checkout.folder / f"good{number}.py").write_text("async def good")
    (checkout.folder / "z.py").write_text("async def bad")
    checkout.run()

    assert checkout.run().returncode == 1
    assert "./a.py" not in checkout.arguments_of("flake8 --select ASYNC")


def test_a_long_run_does_the_work_of_every_part_once(checkout):
    work = {part: checkout.work("--long", part) for part in checkout.parts()}
    assert checkout.work("--long") == sum(work.values(), Counter())
    assert work.pop("lint") == {"mypy": 1}
    assert work.pop("rounds") == {("fast", "", "not servers and not slow and not long", ""): 10}
    assert work.pop("mysql-8.0") == {("long", "8.0.33", "mysql", "-k"): 2}
    assert work == {part: {("long", "", "", f"--part={part}"): 1} for part in work}
    command = [sys.executable, "-m", "pytest", "--help"]
    usage = subprocess.check_output(command, cwd=ROOT, text=True, timeout=120)
    assert {*re.search(r"--part=\{(.*?)\}", usage)[1].split(",")} == work.keys()


COLLECT = """
import json, pathlib, sys, pytest

class Parts:
    @pytest.hookimpl(wrapper=True)
    def pytest_collection_modifyitems(self, config, items):
        (conftest,) = (each for each in config.pluginmanager.get_plugins() if hasattr(each, "part_of"))
        found = {"all": [item.nodeid for item in items]}
        for config.option.part in sys.argv[2:]:
            conftest.pytest_collection_modifyitems(config, selected := [*items])
            found[config.option.part] = [item.nodeid for item in selected]
        pathlib.Path(sys.argv[1]).write_text(json.dumps(found))
        config.option.part = None
        return (yield)

sys.exit(pytest.main(["--collect-only", "-qqq", "-p", "no:cacheprovider"], [Parts()]))
"""


@pytest.mark.long
def test_every_test_is_in_exactly_one_part(checkout, tmp_path):
    """Collecting takes a quarter of a minute, so all parts select from one collection."""
    parts = [run[3].removeprefix("--part=") for run in checkout.work("--long").elements() if run[:2] == ("long", "")]
    command = [sys.executable, "-c", COLLECT, tmp_path / "found.json", *parts]
    subprocess.run(command, cwd=ROOT, env={**os.environ, "SETTLEMENT_TESTS": "long"}, check=True, timeout=600)
    found = json.loads((tmp_path / "found.json").read_text())
    assert [part for part, tests in found.items() if not tests] == []
    assert Counter(test for part in parts for test in found[part]) == Counter(found["all"])


@pytest.mark.parametrize(
    ("part", "failing"),
    [("faults", '[ "${10}" != --part=faults ]'), ("rounds", '[ "$(grep -c "not slow" calls)" != 3 ] || [ "$4" != 2 ]')],
)
def test_a_long_run_goes_on_after_a_failed_part_and_reports_each(checkout, part, failing):
    checkout.stub("python", failing)
    expected = [(each, "FAILED" if each == part else "passed") for each in checkout.parts()]
    done = checkout.run("--long")
    assert done.returncode == 1
    assert re.findall(r"^part (\S+): (\w+) in \d+ s$", done.stdout, re.MULTILINE) == expected
    assert done.stdout.endswith(f": {part};\n")


def test_a_part_without_tests_fails_unless_a_whole_run_was_limited_to_a_transport(checkout):
    checkout.stub("python", '[ "${10}" != --part=amqp ] || exit 5')
    done = checkout.run("--long", "--only", "memory")
    assert done.returncode == 0
    assert re.findall(r"^part (\S+): not run", done.stdout, re.MULTILINE) == ["lint", "mysql-8.0", "amqp"]
    assert checkout.run("--long").returncode == 1
    assert checkout.run("--long", "amqp", "--only", "memory").returncode == 1


def test_an_interrupt_ends_a_long_run(checkout):
    checkout.stub("python", '[ "${10}" != --part=core ] || { kill -INT $PPID; exit 2; }')
    done = checkout.run("--long")
    assert done.returncode == 130
    assert done.stdout.endswith("--- part core\n")


def test_a_long_run_passes_arguments_to_one_run_of_pytest(checkout):
    assert checkout.work("--long", "--", "-x") == {("long", "", "", "-x"): 1, "mypy": 1}
    assert checkout.work("--long", "core", "--", "-x") == {("long", "", "", "--part=core"): 1}
    assert checkout.arguments_of("python -m pytest -n")[-1] == "-x"


@pytest.mark.parametrize(
    ("arguments", "variables", "error"),
    [
        (["--long", "sim"], {}, "no such part: 'sim' (one of: lint rounds "),
        (["--long", ""], {}, "no such part: ''"),
        (["--fast", "core"], {}, "unknown option: core"),
        (["--long", "lint", "--only", "memory"], {}, "--only leaves out the linters"),
        (["--long", "mysql-8.0"], {"TEST_MYSQL_URL": "mysql://localhost"}, "TEST_MYSQL_URL selects another server"),
    ],
)
def test_a_part_that_cannot_run_is_refused(checkout, arguments, variables, error):
    done = checkout.run(*arguments, **variables)
    assert done.returncode == 2
    assert error in done.stderr
